//! Pipelines whose replies are known, for the rules of order that random pipelines cannot judge.

use std::time::Duration;

use super::connection::Connection;
use super::{Reply, STANDALONE_PORT};
use crate::cpu::Gate;
use crate::io::clock;
use crate::node::simulation::{Simulation, WAIT_MAX};

/// Returns the rule that is the first to be broken without a gate.
pub(super) fn rule_of(gate: Gate) -> &'static str {
    match gate {
        Gate::Parsing => "a long pipeline takes several turns",
        Gate::Session => "a request waits for a blocking command before it",
        Gate::Following => "no message overtakes the confirmation of its subscription",
        Gate::Planning => "a write waits for the end of a pause",
        Gate::Serving => "INFO keyspace counts the writes before it",
        Gate::Blocking => "a blocking pop waits for the requests before it",
        Gate::Submitting => "a read sees the writes before it, and none after it",
    }
}

/// Checks every rule at one node of a cluster that has no other load.
pub(super) fn check(simulation: &mut Simulation, node: u8) {
    check_pipelines(simulation, node);
    check_pause(simulation, node);
    check_key_count(simulation, node);
    check_subscription(simulation, node);
    check_long_pipeline(simulation, node);
}

fn check_pipelines(simulation: &mut Simulation, node: u8) {
    use Reply::{Int, Nil};
    let mut client = Connection::new(simulation.connect(node));
    for (gate, pipeline, expected) in [
        (Gate::Submitting, "GET k; INCR k; GET k; INCR k", &[Nil, Int(1), Reply::bulk("1"), Int(2)][..]),
        (Gate::Session, "BLPOP k 0.02; RPUSH k x", &[Nil, Int(1)]),
        (Gate::Blocking, "DEL k; BLPOP k 0.02; RPUSH k x", &[Int(0), Nil, Int(1)]),
    ] {
        client.ask(simulation, "DEL k");
        assert_eq!(client.ask(simulation, pipeline), expected, "{}", rule_of(gate));
    }
}

fn check_pause(simulation: &mut Simulation, node: u8) {
    let (mut client, began) = (Connection::new(simulation.connect(node)), clock::now());
    assert_eq!(client.ask(simulation, "CLIENT PAUSE 30 WRITE; SET k 1"), [Reply::ok(), Reply::ok()]);
    assert!(clock::now().since(began) >= Duration::from_millis(30), "{}", rule_of(Gate::Planning));
}

fn check_key_count(simulation: &mut Simulation, node: u8) {
    let mut client = Connection::new(simulation.connect_to(node, STANDALONE_PORT));
    client.ask(simulation, "SELECT 9; DEL k");
    let info = client.ask(simulation, "SET k 1; INFO keyspace")[1].text();
    assert!(info.contains("db9:keys=1,"), "{}: {info}", rule_of(Gate::Serving));
}

fn check_subscription(simulation: &mut Simulation, node: u8) {
    let [mut subscriber, mut publisher] = [node; 2].map(|node| Connection::new(simulation.connect(node)));
    subscriber.send("SUBSCRIBE c");
    let (began, mut replies) = (clock::now(), Vec::new());
    while replies.len() < 2 && clock::now().since(began) < WAIT_MAX {
        publisher.send("PUBLISH c x");
        simulation.step(|turn| turn());
        replies.extend(subscriber.receive());
    }
    let event = |kind: &str, last| Reply::Array(vec![Reply::bulk(kind), Reply::bulk("c"), last]);
    let expected = [event("subscribe", Reply::Int(1)), event("message", Reply::bulk("x"))];
    assert!(replies.starts_with(&expected), "{}: {replies:?}", rule_of(Gate::Following));
}

fn check_long_pipeline(simulation: &mut Simulation, node: u8) {
    const LEN: usize = 3_500;
    let shared = simulation.slot(node).as_ref().unwrap().shared();
    let executed = || shared.sum(|counters| &counters.commands);
    let (mut client, began, mut answered) = (Connection::new(simulation.connect(node)), clock::now(), 0);
    client.send(&"PING;".repeat(LEN));
    while answered < LEN && clock::now().since(began) < WAIT_MAX {
        let before = executed();
        simulation.step(|turn| turn());
        assert!(executed() - before < LEN as u64, "{}", rule_of(Gate::Parsing));
        answered += client.receive().len();
    }
    assert_eq!(answered, LEN);
}
