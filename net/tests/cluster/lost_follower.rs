//! A follower crashes or pauses. No write fails or is lost, and a resumed follower catches up from the log or from a
//! snapshot.

use std::io::Write as _;
use std::process::Stdio;

use serde_json::Value;

use super::daemons::{Cluster, Shape, quorate, until};
use super::load::Load;
use super::resp::Reply;

#[test]
fn killing_a_follower_during_a_replay_causes_no_error() {
    kill_during_a_replay(2, 3, "auto");
    kill_during_a_replay(3, 2, "mio");
}

fn kill_during_a_replay(killed: u16, survivor: u16, io: &'static str) {
    const ROWS: u64 = 4_000;
    let mut cluster = Cluster::start(&Shape::leader_and_followers().io(&[io; 3]));
    let bid = |row: u64| 61_000 + row * 7_919 % 977;
    let line = |row: u64| format!("{row},{0}.25,{0}.50,{1}\n", bid(row), row * 300_000);
    let [first, rest]: [String; 2] = [0..3_000, 3_000..ROWS].map(|rows| rows.map(line).collect());
    let flags = "--key tick:{id} --value {bid}/{ask} --key px:BTC --value {id} --time time_ns:ns --speed 1x --json";
    let mut replay = quorate();
    replay.args(["replay", "-", "--format", "csv", "--connect", &cluster.native(1)]).args(flags.split(' '));
    replay.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut replay = replay.spawn().expect("the binary was built");
    let mut input = replay.stdin.take().expect("it is piped");
    // The last rows are held back, so the replay cannot end before the kill.
    input.write_all(format!("id,bid,ask,time_ns\n{first}").as_bytes()).expect("it reads");
    until("a quarter of the rows are committed", || (cluster.status(1).groups[0].commit > ROWS / 2).then_some(()));
    cluster.node_mut(killed).kill();
    input.write_all(rest.as_bytes()).expect("it reads");
    drop(input);
    let ended = replay.wait_with_output().expect("it is our child");

    let output = String::from_utf8_lossy(&ended.stdout);
    assert_eq!((ended.status.code(), String::from_utf8_lossy(&ended.stderr).as_ref()), (Some(0), ""), "{output}");
    let summary: Value = output.lines().last().and_then(|line| serde_json::from_str(line).ok()).expect("a summary");
    let counts = ["errors", "unknown", "rows", "rows_acknowledged", "acknowledged"].map(|name| summary[name].as_u64());
    assert_eq!(counts, [0, 0, ROWS, ROWS, 2 * ROWS].map(Some), "{summary}");
    let names: Vec<String> = (0..ROWS).map(|row| format!("tick:{row}")).collect();
    let mut resp = cluster.connect(survivor);
    for (row, reply) in (0..).zip(resp.pipeline(names.iter().map(|name| vec!["GET", name]))) {
        assert_eq!(reply, Reply::bulk(format!("{0}.25/{0}.50", bid(row))), "row {row}");
    }
    assert_eq!(resp.ask(&["GET", "px:BTC"]), Reply::bulk((ROWS - 1).to_string()));
    cluster.assert_equal(&[1, survivor]);
    until("the leader reports the loss", || (cluster.status(1).groups[0].lost == [killed]).then_some(()));
}

/// The write quorum is three.
#[test]
fn writes_continue_without_two_of_five_nodes() {
    let mut cluster =
        Cluster::start(&Shape::leader_and_followers().cpus(&[1; 5]).io(&["auto", "mio", "auto", "mio", "auto"]));
    let load = Load::start(cluster.client(1), 100);
    load.advance(1_000);
    for lost in [&[5][..], &[2, 5]] {
        cluster.node_mut(lost[0]).kill();
        load.advance(2_000);
        until("the leader reports the loss", || (cluster.status(1).groups[0].lost == lost).then_some(()));
    }
    load.assert_undisturbed(&cluster, &[1, 3, 4]);
}

#[test]
fn a_paused_follower_blocks_no_write_and_catches_up_from_the_log() {
    // A write that waited for the paused node must time out before that node is declared down.
    let cluster = Cluster::start(&Shape::leader_and_followers().io(&["mio"; 3]).suspicion("1 min"));
    let load = Load::start(cluster.client(1), 0);
    load.advance(2_000);
    pause_and_resume(&cluster, &load, 20_000);
    load.assert_undisturbed(&cluster, &[1, 2, 3]);
    assert!(!cluster.node(1).log().contains("snapshot"), "the log still had the entries");
}

#[test]
fn a_follower_that_falls_behind_the_log_gets_a_snapshot() {
    // A write that waited for the paused node must time out before that node is declared down.
    let cluster = Cluster::start(&super::limits::small().suspicion("1 min"));
    write_of_every_kind(&cluster);
    let load = Load::start(cluster.client(1), 2_000);
    load.advance(500);
    pause_and_resume(&cluster, &load, 6_000);
    load.assert_undisturbed(&cluster, &[1, 2, 3]);
    assert!(cluster.node(1).log().contains("replica has installed its snapshot"), "{}", cluster.node(1).log());
}

/// Writes numbers, hashes, large values and deadlines, which a snapshot must also carry.
fn write_of_every_kind(cluster: &Cluster) {
    let mut resp = cluster.connect(1);
    let large = "l".repeat(60_000);
    for number in 0..20 {
        let name = |kind: &str| format!("{kind}{number}");
        assert_eq!(resp.ask(&["INCRBY", &name("number"), "1000000"]), Reply::Int(1_000_000));
        assert_eq!(resp.ask(&["SET", &name("large"), &large]), Reply::ok());
        assert_eq!(resp.ask(&["SET", &name("later"), "v", "EX", "1000"]), Reply::ok());
        assert_eq!(resp.ask(&["SET", &name("soon"), "v", "PX", "100"]), Reply::ok());
        for field in 0..20 {
            assert_eq!(resp.ask(&["HSET", &name("hash"), &format!("f{field}"), &large[..field * 50]]), Reply::Int(1));
        }
    }
}

/// Pauses node 2 for this many writes, and waits until it has caught up under load.
fn pause_and_resume(cluster: &Cluster, load: &Load, writes: u64) {
    cluster.node(2).pause();
    let before = cluster.status(1).groups[0].commit;
    load.advance(writes);
    cluster.node(2).resume();
    until("node 2 has what was committed meanwhile", || {
        (cluster.status(2).groups[0].applied > before + writes).then_some(())
    });
    until("the leader reports node 2 as up to date", || {
        let group = &cluster.status(1).groups[0];
        (group.lost.is_empty() && group.catching_up.is_empty()).then_some(())
    });
    // It was not demoted to a learner.
    assert!(cluster.status(1).groups[0].learners.is_empty());
}
