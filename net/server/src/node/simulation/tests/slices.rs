//! What other clients see of a request that takes many turns.

use std::time::Duration;

use super::connection::Connection;
use super::{Reply, STANDALONE_PORT};
use crate::node::simulation::{Options, Simulation, address};

fn start() -> Simulation {
    let mut simulation = Simulation::new(Options {
        seed: 0,
        step: Duration::from_micros(50),
        delay_max: Duration::ZERO,
        has_scrub: false,
        send_total_bytes_max: None,
        settings: |node| format!("balance.leaders = ['1']\nlisten.standalone = '{}'", address(node, STANDALONE_PORT)),
    });
    simulation.settle("node 1 leads", |nodes| nodes[0].groups.iter().all(|group| group.is_led_here));
    simulation
}

#[test]
fn info_counts_a_database_as_before_a_half_applied_transaction() {
    const LEN: usize = 10_000;
    let simulation = &mut start();
    let [mut writer, mut observer] = [1; 2].map(|node| Connection::new(simulation.connect_to(node, STANDALONE_PORT)));
    writer.ask(simulation, "SET first v");
    writer.ask(simulation, &(0..LEN).fold("MULTI".to_owned(), |pipeline, key| pipeline + &format!(";SET {key} v")));
    writer.send("EXEC");
    let has_ended = (0..10_000).any(|_| {
        let info = observer.ask(simulation, "INFO")[0].text();
        let has_ended = info.contains(&format!("db0:keys={},", LEN + 1));
        assert!(has_ended || info.contains("db0:keys=1,"), "{info}");
        has_ended
    });
    assert!(has_ended);
}

#[test]
fn a_write_that_has_begun_ends_during_a_pause() {
    let simulation = &mut start();
    let [mut writer, mut operator] = [1; 2].map(|node| Connection::new(simulation.connect(node)));
    let shared = simulation.slot(1).as_ref().unwrap().shared();
    let answered = || shared.sum(|counters| &counters.engine_replies);
    let before = answered();
    writer.send(&(0..20_000).fold("DEL".to_owned(), |command, key| command + &format!(" {key}")));
    let has_begun = (0..10_000).any(|_| {
        simulation.step(|turn| turn());
        answered() > before
    });
    assert!(has_begun);
    assert_eq!(operator.ask(simulation, "CLIENT PAUSE 60000 WRITE"), [Reply::ok()]);
    let reply = (0..10_000).find_map(|_| {
        simulation.step(|turn| turn());
        writer.receive().pop()
    });
    assert_eq!(reply, Some(Reply::Int(0)));
}
