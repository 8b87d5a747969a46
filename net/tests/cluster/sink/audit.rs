//! The transitions of state machines in the database.

use super::*;
use crate::machines::{PRESS, connect};
use crate::rebalancing::cutovers::split_spread_and_merge;
use crate::rebalancing::with_long_handovers;

/// Makes one transition for each number, with that as its time, in one of five machines.
fn heat(client: &mut Resp, numbers: std::ops::Range<usize>) {
    let words: Vec<_> = numbers.map(|number| (format!("sensor:{}", number % 5), number.to_string())).collect();
    let applies = words
        .iter()
        .map(|(machine, at)| vec!["SM.APPLY", machine, "temperature", "VALUE", "100.5", "AT", at, "USING", "press"]);
    client.pipeline(applies).iter().for_each(|reply| assert_eq!(reply.number("moved"), 1));
}

/// Waits for the transitions of `heat` up to `count`: each once, and in order for each machine.
#[track_caller]
fn assert_audited(database: &Database, count: usize) {
    let query = "SELECT at_ns::text FROM quorate.transitions WHERE machine LIKE 'sensor:%' ORDER BY machine, entry";
    let rows = until("the database has them", || database.try_ask(query).ok().filter(|rows| rows.len() >= count));
    let expected = (0..5).flat_map(|machine| (machine..count).step_by(5)).map(|at| vec![at.to_string()]);
    assert_eq!(rows, Vec::from_iter(expected));
    assert_eq!(database.ask("SELECT count(*)::text FROM quorate.transition_gaps WHERE has_transitions"), [["0"]]);
}

#[test]
fn postgres_gets_each_transition_once() {
    on_one_server(&[
        the_leader_dies_with_a_backlog,
        groups_are_split_and_merged,
        a_slow_database_slows_the_writers_down,
    ]);
}

fn the_leader_dies_with_a_backlog(database: &Database) {
    let mut cluster = Cluster::start(&three(database));
    let leader = cluster.status(1).groups[0].leader;
    let mut client = connect(&cluster, leader % 3 + 1);
    assert_eq!(client.ask(&["SET", "k", "v", "ACK", "SINK"]), Reply::ok());
    assert_eq!(database.ask("SELECT (to_regclass('quorate.transitions') IS NULL)::text"), [["true"]]);
    assert_eq!(client.ask(&["SM", "SHARE", "press", PRESS]), Reply::ok());
    heat(&mut client, 0..100);
    assert_audited(database, 100);
    assert_eq!(cluster.connect(leader).ask(&["SINK", "PAUSE"]), Reply::ok());
    heat(&mut client, 100..1500);
    cluster.node_mut(leader).kill();
    wait_for_reply(&mut client, "SET k w", &Reply::ok());
    heat(&mut client, 1500..1600);
    assert_audited(database, 1600);

    client.ask(&["SM.APPLY", "'); --\0", "temperature", "VALUE", "1e300", "AT", "7", "USING", "press"]);
    let query =
        "SELECT machine, from_state, to_state, trigger, action, input::text FROM quorate.transitions WHERE input > 101";
    let rows = until("the row is there", || Some(database.ask(query)).filter(|rows| !rows.is_empty()));
    assert_eq!(rows, [[r"\'); --\x00", "running", "running", "temperature", "say \"hot\"\ntwice", "1e+300"]]);
}

/// The names are long, so that the transitions exceed both the queue and the log, and 200 of them fill a batch.
fn a_slow_database_slows_the_writers_down(database: &Database) {
    const COUNT: usize = 15_000;
    let cluster = Cluster::start(&alone(&database.address()).small_log());
    let mut client = connect(&cluster, 1);
    assert_eq!(client.ask(&["SM", "SHARE", "press", PRESS]), Reply::ok());
    database.ask("ALTER TABLE quorate.groups ADD CHECK (pg_sleep(0.4)::text = '')");
    let (name, mut count) = ("m".repeat(1000), 0);
    let apply = vec!["SM.APPLY", &name, "temperature", "VALUE", "100.5", "USING", "press"];
    until("the writes are refused for a while", || {
        let replies = client.pipeline(std::iter::repeat_n(apply.clone(), 500));
        count += replies.iter().filter(|reply| !reply.is_error("OVERLOAD")).count();
        (count >= COUNT || replies[0].is_error("OVERLOAD")).then_some(())
    });
    database.ask("ALTER TABLE quorate.groups DROP CONSTRAINT groups_check");
    wait_for_reply(&mut client, "SET k v ACK SINK", &Reply::ok());
    let stored = "SELECT count(*) FROM quorate.transitions; SELECT count(*) FROM quorate.transition_gaps";
    assert_eq!(database.ask(stored), [[count.to_string()], [String::from("0")]]);
}

fn groups_are_split_and_merged(database: &Database) {
    let cluster = Cluster::start(&with_long_handovers(three(database)).set("balance", "auto", false));
    let mut client = connect(&cluster, 2);
    assert_eq!(client.ask(&["SM", "SHARE", "press", PRESS]), Reply::ok());
    // The logs of a group's sources do not outlast the next cutover, so the database must be written between two.
    let await_database = || {
        for key in ["a", "b", "c"] {
            wait_for_reply(&mut cluster.connect(1), &format!("SET {key} 1 ACK SINK"), &Reply::ok());
        }
    };
    await_database();
    let count = std::thread::scope(|scope| {
        let (reshaping, mut count) = (scope.spawn(|| split_spread_and_merge(&cluster, await_database)), 0);
        while !reshaping.is_finished() && count < 20_000 {
            heat(&mut client, count..count + 5);
            count += 5;
        }
        count
    });
    assert_audited(database, count);
}

#[test]
fn a_file_keeps_its_transitions_across_a_restart() {
    let mut cluster = Cluster::start(&alone("redb"));
    let path = cluster.folder().join("data-1/keys.redb");
    let print = || run(quorate().args(["sink", "transitions"]).arg(&path));
    assert_eq!(cluster.connect(1).ask(&["SM", "SHARE", "press", PRESS]), Reply::ok());
    for count in [10, 20] {
        heat(&mut connect(&cluster, 1), count - 10..count);
        assert_eq!(cluster.connect(1).ask(&["SET", "k", "v", "ACK", "SINK"]), Reply::ok());
        assert!(matches!(print(), (1, output) if output.contains("stop the node first")));
        terminate(&mut cluster, &[1]);
        let (code, output) = print();
        let rows: Vec<serde_json::Value> = output.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let times = rows.iter().filter_map(|row| row["at_ns"].as_u64());
        assert_eq!((code, Vec::from_iter(times)), (0, Vec::from_iter(0..count as u64)));
        assert!(rows[0]["action"] == "say \"hot\"\ntwice" && rows.iter().all(|row| row["has_transitions"] != true));
        cluster.node_mut(1).start();
        until("it serves", || cluster.try_status(1)?.is_serving().then_some(()));
    }
}
