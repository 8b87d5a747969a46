//! Change streams, read from one replica after another.

use quorate_engine::changes::{ChangeId, State, Untold, Wanted};
use quorate_engine::config::Config;
use quorate_engine::ids::{LogIndex, NodeId, Slot};
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::message::Message;
use quorate_engine::slots::slot_of;
use quorate_engine::testing::cluster::Cluster;

use crate::support::{A, B, C, Calls, G, items, set, start, three};

/// A log that holds a hundred entries or so.
fn small() -> Config {
    Config { segment_bytes: 512, log_bytes: 16 * 512, key_bytes_max: 64, value_bytes_max: 64, ..Config::default() }
}

fn apply(cluster: &mut Cluster, command: Command<'_>) {
    cluster.execute(command);
    // By then the followers know that it is committed.
    cluster.run_for(10);
}

/// Reads up to `count` changes at a node and advances `after`. Returns them as text, and the state of the stream.
#[track_caller]
fn read(cluster: &Cluster, node: NodeId, after: &mut ChangeId, count: u64) -> (Vec<String>, State) {
    let wanted = Wanted { count, ..Wanted::behind(*after) };
    let mut changes = Vec::new();
    let progress = cluster.engine(node).changes(G, &wanted, |id, change| {
        assert!(id > *after, "ids grow");
        let key = String::from_utf8_lossy(change.key.unwrap_or(b"*"));
        let details = change.details.iter().map(|(_, value)| format!("={}", String::from_utf8_lossy(value)));
        changes.push(format!("{} {key}{}", change.event, details.collect::<String>()));
    });
    let progress = progress.expect("the node serves the stream");
    *after = progress.after;
    (changes, progress.state)
}

#[test]
fn writes_without_an_effect_are_not_reported() {
    let mut cluster = three();
    for (flags, value) in [(Flags::IF_PRESENT, "1"), (Flags::default(), "2"), (Flags::IF_ABSENT, "3")] {
        apply(&mut cluster, Command { flags, value: value.as_bytes(), ..Command::new(Op::Set, b"k") });
    }
    apply(&mut cluster, Command { value: &items(["none"]), ..Command::new(Op::Delete, b"") });
    // The same goes for hash fields.
    let hash = |cluster: &mut Cluster, op, flags, words: &[&str]| {
        apply(cluster, Command { flags, value: &items(words), ..Command::new(op, b"match") });
    };
    hash(&mut cluster, Op::HashSet, Flags::default(), &["home", "1"]);
    hash(&mut cluster, Op::HashSet, Flags::IF_ABSENT, &["home", "9"]);
    hash(&mut cluster, Op::HashDelete, Flags::default(), &["away"]);
    // Overwriting a value with itself is reported.
    apply(&mut cluster, set(b"k", b"2"));
    for node in [A, B, C] {
        let changes = read(&cluster, node, &mut ChangeId::START.clone(), 100);
        let expected = ["set k=2", "hset match=home=1", "set k=2"].map(str::to_owned).to_vec();
        assert_eq!(changes, (expected, State::AtEnd), "{node}");
    }
}

/// Other groups fill the log while this one is idle.
#[test]
fn a_reader_at_the_end_continues_after_the_log_is_evicted() {
    let mut cluster = Cluster::start(3, 40, 3, 2, Config { log_bytes: 16 << 10, ..small() });
    cluster.settle();
    cluster.run_for(100);
    let keys: Vec<String> = (0..).map(|number: u32| number.to_string()).take(400).collect();
    let first = |key: &&String| slot_of(key.as_bytes()) < Slot(410);
    let (own, others): (Vec<_>, Vec<_>) = keys.iter().partition(first);
    let own = own[0].as_bytes();
    apply(&mut cluster, set(own, b"1"));
    let mut after = ChangeId::START;
    assert_eq!(read(&cluster, A, &mut after, 100).0.len(), 1);
    for key in others {
        apply(&mut cluster, set(key.as_bytes(), &[b'x'; 64]));
        cluster.run_for(3);
    }
    apply(&mut cluster, set(own, b"2"));
    cluster.run_for(5);
    let changes = read(&cluster, A, &mut after, 100);
    assert_eq!(changes, (vec![format!("set {}=2", String::from_utf8_lossy(own))], State::AtEnd));
}

#[test]
fn a_reader_resumes_inside_an_entry_at_another_replica() {
    let mut cluster = three();
    let pairs = items(["{t}a", "1", "{t}b", "2", "{t}c", "3"]);
    apply(&mut cluster, Command { value: &pairs, ..Command::new(Op::SetMany, b"") });
    let mut after = ChangeId::START;
    for (node, expected) in [(A, "set {t}a=1"), (B, "set {t}b=2"), (C, "set {t}c=3")] {
        assert_eq!(read(&cluster, node, &mut after, 1).0, [expected]);
    }
    assert_eq!(read(&cluster, A, &mut after, 1), (Vec::new(), State::AtEnd));
}

#[test]
fn a_reader_behind_the_log_is_reset_to_a_new_position() {
    let mut cluster = start(3, 3, 2, small());
    apply(&mut cluster, set(b"k", b"first"));
    let mut after = ChangeId::START;
    assert_eq!(read(&cluster, B, &mut after, 100).0, ["set k=first"]);
    let before = after;
    for number in 0..500 {
        apply(&mut cluster, Command { value: format!("{number}").as_bytes(), ..Command::new(Op::Set, b"k") });
    }
    assert_eq!(read(&cluster, B, &mut after, 100), (Vec::new(), State::Lost));
    apply(&mut cluster, set(b"k", b"last"));
    assert_eq!(read(&cluster, C, &mut after, 100), (vec!["set k=last".to_owned()], State::AtEnd));
    // A reader may ask for the remaining changes instead.
    let left = Wanted { takes_what_is_left: true, ..Wanted::behind(before) };
    let mut count = 0;
    let progress = cluster.engine(A).changes(G, &left, |_, _| count += 1).expect("it leads the group");
    assert!(count > 10 && progress.after == after);
}

#[test]
fn an_id_of_another_log_is_not_resumed_from() {
    let [mut cluster, mut other] = [three(), three()];
    let (mut after, mut foreign) = (ChangeId::START, ChangeId::START);
    apply(&mut other, set(b"k", b"theirs"));
    assert_eq!(read(&other, A, &mut foreign, 100).0, ["set k=theirs"]);
    let applied = cluster.engine(A).applied(G).expect("it leads the group").index;
    assert_eq!(
        cluster.engine(A).changes(G, &Wanted::behind(foreign), |_, _| ()),
        Err(Untold::Ahead { group: G, after: foreign, applied })
    );
    apply(&mut cluster, set(b"k", b"ours"));
    assert_eq!(foreign.index, cluster.engine(A).applied(G).expect("it leads the group").index);
    assert_eq!(read(&cluster, A, &mut foreign, 100), (Vec::new(), State::Lost));
    // An id that does not identify its log is trusted.
    assert_eq!(read(&cluster, A, &mut after, 100).0, ["set k=ours"]);
    let mut stated = ChangeId { index: LogIndex(after.index.0), rest: 0 };
    assert_eq!(read(&cluster, A, &mut stated, 100).0, ["set k=ours"]);
}

#[test]
fn reading_from_the_end_returns_the_current_position() {
    let mut cluster = three();
    apply(&mut cluster, set(b"k", b"old"));
    let mut after = ChangeId::END;
    assert_eq!(read(&cluster, B, &mut after, 100), (Vec::new(), State::AtEnd));
    apply(&mut cluster, set(b"k", b"new"));
    assert_eq!(read(&cluster, C, &mut after, 100).0, ["set k=new"]);
}

#[test]
fn a_replica_built_from_a_snapshot_resets_a_reader_once() {
    let mut cluster = start(3, 3, 2, small());
    for number in 0..500 {
        apply(&mut cluster, Command { value: format!("{number}").as_bytes(), ..Command::new(Op::Set, b"k") });
    }
    cluster.crash(C);
    cluster.restart(C);
    cluster.settle();
    cluster.run_for(1_000);
    assert!(cluster.engine(C).hears(G));
    let mut after = ChangeId::START;
    // It has the state, but few or none of the entries.
    assert_eq!(read(&cluster, C, &mut after, 100), (Vec::new(), State::Lost));
    assert_eq!(read(&cluster, C, &mut after, 100), (Vec::new(), State::AtEnd));
    apply(&mut cluster, set(b"k", b"next"));
    cluster.run_for(100);
    assert_eq!(read(&cluster, C, &mut after, 100).0, ["set k=next"]);
}

#[test]
fn a_leader_without_a_quorum_is_not_current() {
    let mut cluster = three();
    cluster.crash(C);
    cluster.run_for(100);
    assert!([A, B].iter().all(|node| cluster.engine(*node).hears(G)));
    cluster.crash(B);
    cluster.run_for(100);
    assert!(!cluster.engine(A).hears(G));
}

#[test]
fn a_replica_resets_readers_for_entries_applied_during_its_snapshot() {
    let config = Config { chunk_bytes: 64, chunks_in_flight: 1, ..small() };
    let mut cluster = start(5, 5, 3, config);
    for number in 0..500 {
        apply(
            &mut cluster,
            Command { value: b"before", ..Command::new(Op::Set, format!("k{}", number % 50).as_bytes()) },
        );
    }
    cluster.keep_learners();
    [B, C].into_iter().for_each(|node| cluster.crash(node));
    cluster.restart(B);
    cluster.run_for(1_000);
    let mut after = ChangeId::START;
    assert_eq!(read(&cluster, B, &mut after, 100), (Vec::new(), State::Lost));
    // A second replica installs a snapshot, and applies a write meanwhile.
    cluster.restart(C);
    let is_chunk = |message: &Message<'_>| matches!(message, Message::Chunk(_));
    let is_copying = (0..1_000).any(|_| {
        let is_idle = !(cluster.deliver(A, C) | cluster.deliver(C, A));
        if is_idle {
            cluster.tick(1);
            [A, C].into_iter().for_each(|node| cluster.end_turn(node));
        }
        cluster.keep(A, C, is_chunk)
    });
    assert!(is_copying && !cluster.engine(C).hears(G));
    apply(&mut cluster, set(b"k49", b"meanwhile"));
    cluster.run_for(1_000);
    // It does not know the effect of that write.
    assert_eq!(read(&cluster, C, &mut after.clone(), 100), (Vec::new(), State::Lost));
    assert_eq!(read(&cluster, A, &mut after, 100).0, ["set k49=meanwhile"]);
}
