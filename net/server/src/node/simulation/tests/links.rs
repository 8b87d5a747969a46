//! Large frames on the links between nodes.

use std::time::Duration;

use super::connection::Connection;
use crate::node::simulation::{Options, Simulation};

/// Sends a long pipeline, and returns how many writes to another partition are answered meanwhile.
fn count_passing(simulation: &mut Simulation, node: u8, pipeline: &str, last_reply: &str) -> usize {
    let [mut large, mut small] = [node; 2].map(|node| Connection::new(simulation.connect(node)));
    large.send(pipeline);
    let (mut replies, mut count) = (Vec::new(), 0);
    while replies.len() < pipeline.split(';').count() {
        assert!(count < 1_000, "no reply");
        // This needs the sources of scripts to stay in step on both ends of the link.
        let script = format!("{:?}", small.ask(simulation, "EVAL return(#KEYS) 1 {b}"));
        assert_eq!(script, "[Int(1)]");
        small.ask(simulation, "INCR {b}");
        replies.extend(large.receive());
        count += 1;
    }
    assert_eq!(format!("{:?}", replies.last().unwrap()), last_reply);
    count
}

#[test]
fn other_partitions_pass_a_large_append_request_or_reply_and_its_own_does_not() {
    let simulation = &mut Simulation::new(Options {
        seed: 0,
        step: Duration::from_micros(50),
        delay_max: Duration::ZERO,
        has_scrub: false,
        send_total_bytes_max: None,
        settings: |_| "balance.leaders = ['1']".to_owned(),
    });
    simulation.settle("node 1 leads", |nodes| nodes[0].groups.iter().all(|group| group.is_led_here));
    let value = "v".repeat(1_000_000);
    let write = (0..8).fold("MSET".to_owned(), |command, key| format!("{command} {{a}}{key} {value}"));
    let appended = count_passing(simulation, 1, &format!("{write}; APPEND {{a}}7 v"), "Int(1000001)");
    let script = "EVAL return(#KEYS) 1 {a}";
    let forwarded = count_passing(simulation, 2, &format!("{write}; {script}; APPEND {{a}}7 v"), "Int(1000001)");
    let swaps = (0..8).map(|key| format!("GETSET {{a}}{key} v; ")).collect::<String>();
    let answered = count_passing(simulation, 2, &format!("{swaps}APPEND {{a}}7 v"), "Int(2)");
    assert!(appended >= 5 && forwarded > appended && answered >= 4, "{appended}, {forwarded}, {answered}");
}
