//! Reads at followers, and coherent writes, which wait for every reader that holds a lease.

use quorate_engine::changes::{ChangeId, Wanted};
use quorate_engine::config::Config;
use quorate_engine::ids::NodeId;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::output::Token;
use quorate_engine::sync::lines::leased::LeasedReader;
use quorate_engine::testing::cluster::Cluster;

use crate::support::{A, B, C, Calls, G, assert_starts, config, get, set, start};

/// The default read lease, in milliseconds.
pub(crate) const LEASE: u64 = 100;

/// The score is 1-0, and B and C may answer reads.
fn three_readers() -> Cluster {
    three_with(config())
}

fn three_with(config: Config) -> Cluster {
    let mut cluster = start(3, 3, 2, config);
    score_at_once(&mut cluster, "1-0");
    for node in [B, C] {
        assert_eq!(cluster.read_at(node, b"match"), None, "it requests a lease");
    }
    cluster.settle();
    assert_reads(&mut cluster, "1-0");
    cluster
}

pub(crate) fn score(cluster: &mut Cluster, text: &str) -> Token {
    cluster.submit_coherent(set(b"match", text.as_bytes()))
}

/// Sets the score, and asserts that the write waits for no lease.
#[track_caller]
pub(crate) fn score_at_once(cluster: &mut Cluster, text: &str) {
    let goal = score(cluster, text);
    cluster.settle();
    cluster.assert_done(goal);
}

/// Returns how many changes a node reports, or `None` if it refuses.
fn change_count(cluster: &Cluster, node: NodeId) -> Option<usize> {
    let mut count = 0;
    cluster.engine(node).changes(G, &Wanted::behind(ChangeId::START), |_, _| count += 1).ok().map(|_| count)
}

#[track_caller]
fn assert_reads(cluster: &mut Cluster, text: &str) {
    for node in [B, C] {
        assert_eq!(cluster.read_at(node, b"match").as_deref(), Some(text), "at {node}");
    }
}

#[test]
fn no_replica_serves_the_new_value_while_another_may_serve_the_old() {
    let mut cluster = three_readers();
    let goal = score(&mut cluster, "2-0");
    cluster.end_turn(A);
    cluster.deliver(A, B);
    cluster.deliver(B, A);
    // It is committed, but C has not received it.
    let read = cluster.submit_coherent(get(b"match"));
    cluster.end_turn(A);
    assert_eq!((cluster.end(goal), cluster.end(read)), (None, None));
    assert_eq!(cluster.read_at(B, b"match"), None, "a write is pending");
    assert_eq!(cluster.read_at(C, b"match").as_deref(), Some("1-0"));
    assert_eq!(cluster.read_at(B, b"another").as_deref(), Some("nil"), "no write to this key is pending");
    cluster.deliver(A, C);
    assert_eq!(cluster.read_at(C, b"match"), None);
    cluster.deliver(C, A);
    cluster.assert_done(goal);
    assert_eq!(cluster.told(read), "2-0");
    cluster.settle();
    assert_reads(&mut cluster, "2-0");
    cluster.check();
}

#[test]
fn changes_can_be_withheld_until_all_readers_agree() {
    let mut cluster = three_with(Config { tells_agreed: true, ..config() });
    assert_eq!([A, B, C].map(|node| change_count(&cluster, node)), [Some(1); 3]);
    score(&mut cluster, "2-0");
    cluster.end_turn(A);
    cluster.deliver(A, B);
    cluster.deliver(B, A);
    // It is committed, and C still serves the old value.
    assert_eq!((cluster.peek(A, b"match"), cluster.read_at(C, b"match").as_deref()), (b"2-0".to_vec(), Some("1-0")));
    assert_eq!([A, B].map(|node| change_count(&cluster, node)), [Some(1); 2]);
    cluster.settle();
    assert_eq!([A, B, C].map(|node| change_count(&cluster, node)), [Some(2); 3]);
}

#[test]
fn a_withheld_change_is_reported_when_a_lost_readers_lease_ends() {
    let mut cluster = three_with(Config { tells_agreed: true, ..config() });
    cluster.crash(C);
    cluster.write(b"match", b"2-0");
    assert_eq!(change_count(&cluster, A), Some(1));
    cluster.run_for(3 * LEASE);
    assert_eq!([A, B].map(|node| change_count(&cluster, node)), [Some(2); 2]);
}

#[test]
fn a_new_leader_withholds_a_change_while_a_reader_serves_the_old_value() {
    let mut cluster = three_with(Config { tells_agreed: true, ..config() });
    cluster.isolate(C);
    cluster.set(b"match", b"2-0");
    cluster.run_for(10);
    assert_eq!(cluster.peek(B, b"match"), b"2-0");
    cluster.take_over(G, B);
    let mut reads = 0;
    while cluster.read_at(C, b"match").as_deref() == Some("1-0") {
        reads += 1;
        assert!(change_count(&cluster, B).is_none_or(|count| count < 2), "C does not know of it");
        cluster.run_for(1);
    }
    assert!(reads > 10, "it reads under a lease");
    cluster.run_for(LEASE);
    assert_eq!(change_count(&cluster, B), Some(2));
}

#[test]
fn a_paused_reader_delays_only_coherent_writes_and_only_by_its_lease() {
    let mut cluster = three_readers();
    cluster.run_for(30);
    cluster.pause(C);
    let (goal, plain) = (score(&mut cluster, "2-0"), cluster.set(b"another", b"1"));
    cluster.settle();
    cluster.assert_done(plain);
    assert_eq!(cluster.end(goal), None);
    cluster.run_for(LEASE - 30);
    cluster.assert_done(goal);
    // Later writes do not wait.
    score_at_once(&mut cluster, "3-0");
    cluster.resume(C);
    assert_eq!(cluster.read_at(C, b"match"), None, "no stale read");
    assert_eq!(cluster.read_at(B, b"match"), None, "its unused lease has expired");
    cluster.settle();
    assert_reads(&mut cluster, "3-0");
    cluster.check();
}

#[test]
fn a_new_leader_waits_for_the_leases_of_unknown_readers() {
    let mut cluster = three_readers();
    // C is cut off, and still serves reads.
    cluster.isolate(C);
    cluster.take_over(G, B);
    cluster.run_for(LEASE / 2);
    assert_eq!(cluster.read_at(C, b"match").as_deref(), Some("1-0"));
    assert_eq!(cluster.record(G).active().leader, A, "B holds the log, and is not active yet");
    cluster.run_for(LEASE);
    score_at_once(&mut cluster, "2-0");
    assert_eq!(cluster.read_at(C, b"match"), None);
    cluster.heal();
    cluster.run_for(LEASE);
    assert_eq!(cluster.read_at(C, b"match"), None, "it asks the new leader for a lease");
    cluster.settle();
    assert_eq!(cluster.read_at(C, b"match").as_deref(), Some("2-0"));
    cluster.check();
}

#[test]
fn a_deposed_leader_ends_a_waiting_coherent_write_as_unknown() {
    let mut cluster = three_readers();
    cluster.pause(C);
    let (goal, read) = (score(&mut cluster, "2-0"), cluster.submit_coherent(get(b"match")));
    cluster.settle();
    cluster.take_over(G, B);
    cluster.settle();
    assert_starts(&cluster.told(goal), "Some(Unknown");
    assert!(cluster.told(read).starts_with("NOTLEADER") || cluster.told(read) == "1-0", "{}", cluster.told(read));
    cluster.check();
}

#[test]
fn a_group_without_reads_holds_no_leases() {
    let mut cluster = three_readers();
    cluster.run_for(2 * LEASE);
    cluster.pause(C);
    score_at_once(&mut cluster, "2-0");
}

/// A reader thread on each of the three nodes, which have published the score.
struct Threads([LeasedReader; 3]);

impl Threads {
    fn of(cluster: &mut Cluster) -> Self {
        let threads = Self([A, B, C].map(|node| cluster.engine_mut(node).begin_offers(16).remove(0).1));
        threads.assert(cluster, [None; 3]);
        Self::offer(cluster);
        threads.assert(cluster, [Some("1-0"); 3]);
        threads
    }

    fn offer(cluster: &mut Cluster) {
        let now = cluster.now();
        [A, B, C].into_iter().for_each(|node| cluster.engine_mut(node).offer(now, G, b"match"));
    }

    #[track_caller]
    fn assert(&self, cluster: &Cluster, expected: [Option<&str>; 3]) {
        let found = self.0.each_ref().map(|reader| {
            let mut answer = Vec::new();
            reader.read(b"match", &mut answer, || cluster.now())?;
            let Some((Answer::Bulk(text), _)) = Answer::read(&answer) else { panic!("no string: {answer:?}") };
            Some(String::from_utf8_lossy(text).into_owned())
        });
        assert_eq!(found.each_ref().map(Option::as_deref), expected);
    }
}

#[test]
fn other_threads_serve_neither_value_while_a_write_is_pending() {
    let mut cluster = three_readers();
    let threads = Threads::of(&mut cluster);
    cluster.set(b"another", b"1");
    cluster.settle();
    threads.assert(&cluster, [Some("1-0"); 3]);
    score(&mut cluster, "2-0");
    cluster.end_turn(A);
    cluster.deliver(A, B);
    cluster.deliver(B, A);
    // It is committed, but C has not received it.
    Threads::offer(&mut cluster);
    threads.assert(&cluster, [None, None, Some("1-0")]);
    cluster.settle();
    threads.assert(&cluster, [None; 3]);
    Threads::offer(&mut cluster);
    threads.assert(&cluster, [Some("2-0"); 3]);
    cluster.submit(Command::new(Op::Flush, b""));
    cluster.settle();
    threads.assert(&cluster, [None; 3]);
}

#[test]
fn other_threads_stop_serving_when_the_owner_is_paused() {
    let mut cluster = three_readers();
    let threads = Threads::of(&mut cluster);
    cluster.pause(C);
    let goal = score(&mut cluster, "2-0");
    cluster.run_for(LEASE / 4);
    threads.assert(&cluster, [None, None, Some("1-0")]);
    while cluster.end(goal).is_none() {
        cluster.run_for(1);
    }
    cluster.assert_done(goal);
    threads.assert(&cluster, [None; 3]);
}

#[test]
fn a_seal_stops_other_threads_before_their_lease_ends() {
    let mut cluster = three_readers();
    let threads = Threads::of(&mut cluster);
    cluster.take_over(G, B);
    cluster.settle();
    threads.assert(&cluster, [None; 3]);
}

/// When the others' clocks, slewed a twelfth fast, show the end of the lease, one that is a twelfth slow shows 11/13 of it.
#[test]
fn a_leader_with_a_slewed_clock_stops_answering_before_its_lease_ends_elsewhere() {
    let mut cluster = three_readers();
    cluster.write(b"other", b"renews the lease");
    [B, C].into_iter().for_each(|node| cluster.pause(node));
    cluster.run_for(LEASE * 11 / 13);
    let read = cluster.get(b"match");
    cluster.settle();
    assert_eq!(cluster.end(read), None);
}
