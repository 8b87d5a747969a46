//! Per-request quorums: what a read waits for, what a write promises, and changes of N and W.

mod deposed;

use quorate_engine::Level;
use quorate_engine::config::Config;
use quorate_engine::control::operation::{Outcome, Refusal};
use quorate_engine::ids::{EntryId, LogIndex};
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::extension::quorum::QuorumCommand;
use quorate_engine::machine::proposed::ACCEPTED;
use quorate_engine::output::Token;
use quorate_engine::quorum::{
    Advisor, QuorumConfig, QuorumError, QuorumPolicy, ReadOptions, ReadQuorum, ReadReply, WriteQuorum, WriteReply,
    WriteState,
};
use quorate_engine::testing::cluster::{Cluster, End};

use crate::support::{A, B, C, Calls, D, E, G, assert_starts, encoded, start};

/// Starts one group that A leads, with `k` set to `old` at index 2.
fn with_old_value(nodes: u16, replicas: usize, write_quorum: usize) -> Cluster {
    let config = Config { log_bytes: 1 << 20, value_bytes_max: 1 << 10, key_bytes_max: 64, ..Config::default() };
    let config = Config { segment_bytes: 1 << 12, request_timeout: std::time::Duration::from_secs(1), ..config };
    let mut cluster = start(nodes, replicas, write_quorum, config);
    cluster.set(b"k", b"old");
    cluster.run_for(5);
    cluster
}

#[track_caller]
fn answer(cluster: &Cluster, token: Token) -> (EntryId, &[u8]) {
    let Some(End::Done(id, answer)) = cluster.end(token) else { panic!("{}", cluster.told(token)) };
    (*id, answer)
}

#[track_caller]
fn written(cluster: &Cluster, token: Token) -> (WriteState, usize) {
    let reply = WriteReply::parse(answer(cluster, token).1).unwrap_or_else(|| panic!("{}", cluster.told(token)));
    (reply.state, reply.acks)
}

#[track_caller]
fn value(cluster: &Cluster, token: Token) -> String {
    let reply = ReadReply::parse(answer(cluster, token).1).unwrap_or_else(|| panic!("{}", cluster.told(token)));
    String::from_utf8_lossy(&reply.value.expect("the key exists")).into_owned()
}

#[track_caller]
fn read(cluster: &mut Cluster) -> String {
    let read = cluster.quorum_get(cluster.record(G).active().leader, b"k", ReadQuorum::Default);
    cluster.run_for(1);
    value(cluster, read)
}

#[test]
fn a_read_sees_a_commit_that_most_replicas_lack() {
    let mut cluster = with_old_value(4, 3, 2);
    cluster.pause(B);
    cluster.pause(C);
    cluster.change_members(G, &[A, B, C, D]);
    cluster.run_for(5);
    cluster.set(b"k", b"new");
    cluster.run_for(1);
    assert_eq!([B, C].map(|node| cluster.peek(node, b"k")), [b"old"; 2], "a poll of R = 2 would agree on this");

    let read = cluster.quorum_get(A, b"k", ReadQuorum::Count(3));
    cluster.run_for(5);
    assert_eq!(cluster.end(read), None);
    cluster.resume(B);
    cluster.run_for(1);
    assert_eq!(cluster.told(read), "{value: new, index: 4, acks: 3, maybe_stale: 0, repaired: [2]}");
}

#[test]
fn r_below_w_still_needs_w_confirmations() {
    let mut cluster = with_old_value(5, 5, 4);
    cluster.withhold_updates(A);
    [A, D, E].into_iter().for_each(|node| cluster.pause(node));
    cluster.take_over(G, B);
    cluster.settle();
    // B and C are a seal quorum; the read reaches only the others.
    for node in [A, D, E] {
        cluster.drop_messages(B, node);
        cluster.resume(node);
    }
    let read = cluster.quorum_get(A, b"k", ReadQuorum::Count(2));
    cluster.tick(1);
    cluster.exchange(A, D);
    cluster.exchange(A, E);
    assert_eq!(cluster.end(read), None);
}

#[test]
fn reads_agree_on_a_minority_write_whether_a_takeover_adopts_or_cuts_it() {
    for (successor, expected) in [(B, "new"), (C, "old")] {
        let mut cluster = with_old_value(5, 5, 3);
        assert_eq!(read(&mut cluster), "old");
        let write = cluster.quorum_set(A, b"k", b"new", WriteQuorum::Count(2));
        cluster.exchange(A, B);
        assert_eq!(written(&cluster, write), (WriteState::Accepted, 2));
        let early = cluster.quorum_get(A, b"k", ReadQuorum::Default);
        cluster.isolate(A);
        if successor != B {
            cluster.isolate(B);
        }
        cluster.take_over(G, successor);
        cluster.run_for(300);
        assert_starts(&cluster.told(early), "NOQUORUM have 1 need 3");
        assert_eq!(read(&mut cluster), expected);
        cluster.heal();
        cluster.run_for(300);
        assert_eq!(read(&mut cluster), expected);
        cluster.check();
    }
}

#[test]
fn another_entry_at_its_index_does_not_acknowledge_a_write() {
    let mut cluster = with_old_value(5, 5, 3);
    let write = cluster.quorum_set(A, b"k", b"lost", WriteQuorum::Count(2));
    cluster.withhold_updates(A);
    cluster.isolate(A);
    cluster.take_over(G, B);
    cluster.run_for(300);
    cluster.heal();
    cluster.deliver_updates(A);
    cluster.run_for(300);
    let Some(End::Unknown(id)) = cluster.end(write) else { panic!("{}", cluster.told(write)) };
    assert!(cluster.status(A, G).applied >= id.index);
    assert_eq!(read(&mut cluster), "old");
}

#[test]
fn a_sync_write_is_invisible_until_the_database_accepts_it() {
    let mut cluster = with_old_value(3, 3, 2);
    let set = QuorumCommand::Set { key: b"k", value: b"new", quorum: WriteQuorum::All }.encode();
    let bytes = encoded(set.command());
    let refusal = Command { value: b"a constraint fails", ..Command::new(Op::Settle, b"k") };
    for (verdict, expected) in [(refusal, "old"), (Command { flags: ACCEPTED, value: &bytes, ..refusal }, "new")] {
        let proposal = cluster.submit_at(set.command(), Level::Decided, LogIndex(0));
        assert_eq!(read(&mut cluster), "old");
        assert_eq!(read(&mut cluster), "old");
        let (id, _) = answer(&cluster, proposal);
        let verdict = Command { number: id.epoch.0.cast_signed(), time: id.index.0.cast_signed(), ..verdict };
        let settled = cluster.submit_coherent(verdict);
        cluster.settle();
        let reply = WriteReply::parse(answer(&cluster, settled).1).map(|reply| (reply.state, reply.acks));
        assert_eq!(reply, (expected == "new").then_some((WriteState::Committed, 3)));
        assert_eq!(read(&mut cluster), expected);
    }
}

#[test]
fn a_coherent_write_is_neither_acknowledged_nor_read_while_a_reader_may_serve_the_old_value() {
    let mut cluster = with_old_value(3, 3, 2);
    cluster.read_at(C, b"k");
    cluster.run_for(1);
    cluster.pause(C);
    let set = QuorumCommand::Set { key: b"k", value: b"new", quorum: WriteQuorum::Count(1) }.encode();
    let write = cluster.submit_coherent(set.command());
    cluster.run_for(1);
    let get = QuorumCommand::Get { key: b"k", options: ReadOptions::default() }.encode();
    let read = cluster.submit_coherent(get.command());
    cluster.run_for(10);
    assert_eq!(cluster.read_at(C, b"k").as_deref(), Some("old"));
    assert_eq!((cluster.end(write), cluster.end(read)), (None, None));
    cluster.run_for(100);
    assert_eq!((written(&cluster, write), value(&cluster, read)), ((WriteState::Committed, 2), "new".into()));
    cluster.check();
}

#[test]
fn a_paused_follower_fails_level_all_but_deposes_no_leader_and_is_repaired() {
    let mut cluster = with_old_value(3, 3, 2);
    cluster.pause(C);
    let write = cluster.quorum_set(A, b"k", b"new", WriteQuorum::All);
    cluster.run_for(1);
    let late = cluster.quorum_get(A, b"k", ReadQuorum::All);
    for _ in 0..110 {
        cluster.run_for(10);
        assert_eq!(cluster.unled(A), []);
    }
    assert_starts(&cluster.told(write), "UNDERREPLICATED have 2 need 3");
    assert_starts(&cluster.told(late), "NOQUORUM have 2 need 3");
    assert_eq!(read(&mut cluster), "new");

    let reads = [(); 2].map(|()| cluster.quorum_get(A, b"k", ReadQuorum::All));
    cluster.resume(C);
    cluster.run_for(60);
    for read in reads {
        assert_eq!(cluster.told(read), "{value: new, index: 3, acks: 3, maybe_stale: 0, repaired: [3]}");
    }
    assert_eq!(cluster.published(), [("quorum:repair".into(), "k 3".into())], "once a second");
    assert_eq!(cluster.peek(C, b"k"), b"new");
    cluster.check();
}

#[test]
fn a_lost_round_is_repeated() {
    let mut cluster = with_old_value(3, 3, 2);
    let read = cluster.quorum_get(A, b"k", ReadQuorum::All);
    cluster.tick(1);
    cluster.end_turn(A);
    cluster.drop_messages(A, C);
    cluster.run_for(60);
    assert_eq!(value(&cluster, read), "old");
}

#[test]
fn local_needs_only_the_leaders_zone_and_each_needs_every_zone() {
    let mut cluster = with_old_value(5, 5, 3);
    let refused = cluster.quorum_set(A, b"k", b"x", WriteQuorum::Local);
    assert!(cluster.told(refused).starts_with("ERR node 1 has no zone"));
    let zones = [(A, "west"), (B, "west"), (C, "east"), (D, "east"), (E, "east")];
    let zones = zones.map(|(node, zone)| (node, zone.to_owned()));
    cluster.set_quorum_policy(&QuorumPolicy::new(QuorumConfig::initial(5, 3)).with_zones(zones));

    let [local, each] = [WriteQuorum::Local, WriteQuorum::Each].map(|quorum| cluster.quorum_set(A, b"k", b"v", quorum));
    cluster.exchange(A, B);
    assert_eq!(written(&cluster, local), (WriteState::Accepted, 2));
    cluster.exchange(A, C);
    assert_eq!(
        (cluster.peek(A, b"k"), cluster.end(each)),
        (b"v".to_vec(), None),
        "committed, with one copy in the east"
    );
    cluster.exchange(A, E);
    assert_eq!(written(&cluster, each), (WriteState::Committed, 4));
}

#[test]
fn quorums_out_of_range_are_refused_without_effect() {
    let mut cluster = with_old_value(3, 3, 2);
    let last = cluster.status(A, G).last;
    for count in [0, 4, u8::MAX] {
        let write = cluster.quorum_set(A, b"k", b"x", WriteQuorum::Count(count));
        assert_eq!(cluster.told(write), "ERR W is out of range; use 1 to 3");
        let read = cluster.quorum_get(A, b"k", ReadQuorum::Count(count));
        assert_eq!(cluster.told(read), "ERR R is out of range; use 1 to 3");
    }
    let read = cluster.quorum_get(A, b"k", ReadQuorum::Count(1));
    assert_eq!(cluster.told(read), "NONINTERSECTING need r+w>3");
    let refused = Refusal::Quorum(QuorumError::TooFewNodes { have: 3, need: 4 });
    assert_eq!(cluster.configure_quorums(QuorumConfig::initial(4, 3)), Some(Outcome::Refused(refused)));
    assert_eq!((cluster.status(A, G).last, cluster.core().quorum_config()), (last, QuorumConfig::initial(3, 2)));
    cluster.check();
}

/// Changes N and W, and restarts the leader without its memory at step `kill_at`. Returns whether that step was
/// reached.
fn resize(cluster: &mut Cluster, (replicas, write_quorum): (usize, usize), kill_at: usize) -> bool {
    let outcome = cluster.configure_quorums(QuorumConfig::initial(replicas, write_quorum));
    assert!(matches!(outcome, Some(Outcome::Stored { .. })), "{outcome:?}");
    for step in 0..5_000 {
        if step == kill_at {
            cluster.restart(cluster.record(G).active().leader);
        }
        cluster.plan();
        let is_quiet = !cluster.step();
        let (record, core) = (cluster.record(G), cluster.core());
        let live = record.active().members.iter().filter(|member| member.replica() == core.current(member.node));
        let shape = (live.count(), record.active().members.len(), record.active().write_quorum);
        if is_quiet && record.pending().is_none() && shape == (replicas, replicas, write_quorum) {
            return step >= kill_at;
        }
        cluster.tick(1);
    }
    panic!("killed at step {kill_at}: {:?}", cluster.record(G));
}

#[test]
fn growing_and_shrinking_lose_nothing_whenever_the_leader_is_killed() {
    for kill_at in 0.. {
        let (mut cluster, mut has_killed) = (with_old_value(5, 3, 2), false);
        for (shape, text) in [((5, 4), "growing"), ((3, 2), "shrinking")] {
            let write =
                cluster.quorum_set(cluster.record(G).active().leader, b"k", text.as_bytes(), WriteQuorum::Default);
            cluster.settle();
            assert_eq!(written(&cluster, write).0, WriteState::Committed);
            has_killed |= resize(&mut cluster, shape, kill_at);
            assert_eq!(read(&mut cluster), text);
            cluster.check();
        }
        if !has_killed {
            return assert!(kill_at > 5, "only {kill_at} steps");
        }
    }
}

#[test]
fn a_lower_w_revives_a_group_that_has_lost_its_write_quorum() {
    let mut cluster = with_old_value(5, 5, 4);
    cluster.crash(A);
    cluster.crash(E);
    cluster.configure_quorums(QuorumConfig::initial(5, 3));
    cluster.plan();
    cluster.run_for(300);
    assert_eq!(read(&mut cluster), "old");
}

#[test]
fn a_default_r_does_not_wait_for_a_member_that_is_down() {
    let mut cluster = with_old_value(5, 5, 2);
    cluster.crash(D);
    cluster.crash(E);
    assert_eq!(read(&mut cluster), "old");
}

#[test]
fn advice_comes_from_the_acknowledgements_of_plain_writes() {
    let mut cluster = with_old_value(3, 3, 2);
    cluster.run_for(20);
    cluster.tick(60);
    cluster.set(b"k", b"timed");
    cluster.end_turn(A);
    for (follower, delay_ms) in [(B, 1), (C, 9)] {
        cluster.tick(delay_ms);
        cluster.exchange(A, follower);
    }
    let mut advisor = Advisor::default();
    advisor.record(cluster.engine_mut(A).take_round().unwrap());
    let rows = advisor.advise(3, cluster.now());
    let millis = rows.iter().map(|row| [row.read, row.write].map(|latency| latency.unwrap().p50.as_millis()));
    assert_eq!(millis.collect::<Vec<_>>(), [[10, 0], [1, 1], [10, 10]]);
}
