//! The load that a node reports to the balancer.

use std::time::Duration;

use super::connection::Connection;
use crate::node::simulation::{Options, Simulation};

/// The leader answers the first part at once, finds the reply too long for that, and queues both parts.
#[test]
fn a_read_that_falls_back_to_the_queue_counts_once() {
    let simulation = &mut Simulation::new(Options {
        seed: 0,
        step: Duration::from_micros(50),
        delay_max: Duration::ZERO,
        has_scrub: false,
        send_total_bytes_max: None,
        // An adaptive lease would end between the reads, so that no part is answered at once.
        settings: |_| "balance.leaders = ['1']\nreplication.read_lease = '100 ms'".to_owned(),
    });
    simulation.settle("node 1 leads", |nodes| nodes[0].groups.iter().all(|group| group.is_led_here));
    let mut client = Connection::new(simulation.connect(1));
    client.ask(simulation, &format!("SET a {}; SET b 1", "v".repeat(600 << 10)));
    simulation.run_for(Duration::from_secs(2));
    for _ in 0..44 {
        client.ask(simulation, "MGET a b");
        simulation.run_for(Duration::from_millis(50));
    }
    let load = simulation.processes[0].as_ref().unwrap().shared().exchange.load_report().remove(0);
    let ingress = load.ingress.iter().map(|(_, requests, _)| u64::from(*requests));
    let rates: Vec<u64> = ingress.chain(load.groups.iter().map(|group| group.requests)).collect();
    assert!(rates.len() == 4 && rates.iter().all(|rate| (18..=21).contains(rate)), "{load:?}");
}
