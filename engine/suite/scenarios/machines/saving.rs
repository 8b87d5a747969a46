//! Instances whose snapshot is very large, or fails.

use std::cell::Cell;
use std::time::Duration;

use quorate_engine::config::Config;
use quorate_engine::ids::NodeId;
use quorate_engine::machine::custom::{
    Call, Context, INSTANCE_BYTES_MAX, Machine, Machines, Maintenance, RestoreError, SnapshotPart,
};
use quorate_engine::testing::cluster::Cluster;
use quorate_engine::wal::{Disk, Incomplete, Limits};

use crate::support::{A, B, C, G, assert_starts, short_log};

const KEY: &[u8] = b"{k}";
const ALL: &[NodeId] = &[A, B, C];

thread_local! {
    static PADDING_BYTES: Cell<usize> = const { Cell::new(0) };
    static IS_BROKEN: Cell<bool> = const { Cell::new(false) };
}

/// Counts its orders. Its snapshot ends with the count, and no audit takes one.
struct Book(u64);

impl Machine for Book {
    const NAME: &'static str = "book";

    fn create(_version: u32) -> Self {
        Self(0)
    }

    fn apply(&mut self, _context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        self.0 += 1;
        self.query(input, reply);
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.0.to_string().bytes());
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        assert!(!IS_BROKEN.get(), "as asked");
        *out = vec![1; PADDING_BYTES.get()];
        out.extend(self.0.to_le_bytes());
    }

    fn state_digest(&self, _version: u32) -> Option<u64> {
        Some(self.0)
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self(u64::from_le_bytes(snapshot.get(PADDING_BYTES.get()..).unwrap_or_default().try_into()?)))
    }

    fn used_bytes(&self) -> usize {
        size_of::<Self>()
    }
}

/// Starts with one order, which has left the log.
fn start(config: Config, padding_bytes: usize) -> Cluster {
    PADDING_BYTES.set(padding_bytes);
    IS_BROKEN.set(false);
    let mut cluster = Cluster::start_with_machines(config, Machines::default().with::<Book>());
    activate(&mut cluster);
    assert_eq!(order(&mut cluster), "1");
    for _ in 0..100 {
        cluster.set(b"filler", &[0; 1000]);
        cluster.run_for(1);
    }
    cluster
}

fn activate(cluster: &mut Cluster) {
    for node in ALL {
        cluster.engine_mut(*node).set_machine_versions([(Book::NAME.to_owned(), 1)].into());
    }
    cluster.run_for(5);
}

fn order(cluster: &mut Cluster) -> String {
    let token = cluster.submit(Call::new(KEY, Book::NAME, b"").command(&mut Vec::new()));
    cluster.run_for(5);
    cluster.told(token)
}

fn maintain(cluster: &mut Cluster, what: Maintenance) -> String {
    let token = cluster.submit(what.encode(KEY).command());
    cluster.run_for(5);
    cluster.told(token)
}

fn lead(cluster: &mut Cluster, node: NodeId) {
    cluster.take_over(G, node);
    cluster.run_for(500);
    assert_eq!(cluster.record(G).active().leader, node);
    activate(cluster);
}

/// Restarts a node empty, and runs until it is a member again.
fn rejoin(cluster: &mut Cluster, node: NodeId) {
    cluster.restart(node);
    let has_rejoined = (0..200).any(|_| {
        cluster.plan();
        cluster.run_for(5);
        cluster.core().current(node).is_some_and(|replica| cluster.record(G).active().counts(replica))
    });
    assert!(has_rejoined);
}

#[test]
fn a_snapshot_above_the_limit_of_an_instance_survives_a_rejoin_and_a_stop_of_all_nodes() {
    let mut cluster = start(Config { copy_rate: 1 << 30, ..short_log(64) }, INSTANCE_BYTES_MAX + 1);
    rejoin(&mut cluster, C);
    let stopped = [A, B, C].map(|node| cluster.stop(node));
    stopped.iter().for_each(|node| cluster.start_from(node).unwrap());
    lead(&mut cluster, C);
    assert_eq!(order(&mut cluster), "2");
    assert!(ALL.iter().all(|node| cluster.engine(*node).instance_without_state().is_none()));
    cluster.check();
}

#[test]
fn orders_that_arrive_between_the_pieces_of_a_snapshot_follow_it() {
    let config = Config { chunk_bytes: 8, chunks_in_flight: 2, ..short_log(64) };
    let (mut cluster, mut count) = (start(config, 100_000), 1);
    cluster.restart(C);
    // Each step delivers one message per link, and the snapshot has 49 pieces.
    let mut steps_while_installing = 0;
    for _ in 0..200 {
        cluster.submit(Call::new(KEY, Book::NAME, b"").command(&mut Vec::new()));
        count += 1;
        cluster.tick(1);
        for _ in 0..3 {
            cluster.step();
            steps_while_installing += u32::from(cluster.status(C, G).state == quorate_engine::GroupState::Installing);
        }
    }
    assert!(steps_while_installing >= 48, "{steps_while_installing}");
    cluster.run_for(100);
    cluster.plan();
    cluster.run_for(100);
    lead(&mut cluster, C);
    assert_eq!(order(&mut cluster), (count + 1).to_string());
    cluster.check();
}

#[test]
fn a_replica_without_the_state_says_so_and_cannot_resume_before_a_load() {
    let mut cluster = start(short_log(64), 0);
    IS_BROKEN.set(true);
    rejoin(&mut cluster, C);
    let lacking = |cluster: &Cluster| [A, B, C].map(|node| cluster.engine(node).instance_without_state());
    assert_eq!(lacking(&cluster), [None, None, Some("instance \"{k}\" (snapshot panicked: as asked)".to_owned())]);
    cluster.run_chores(ALL, 3, |_| {});
    assert_starts(&order(&mut cluster), "FROZEN the instance is frozen: snapshot panicked");

    lead(&mut cluster, C);
    let last = cluster.status(C, G).last;
    assert_starts(&maintain(&mut cluster, Maintenance::Resume), "ERR the instance has no state on its leader");
    assert_eq!(cluster.status(C, G).last, last);

    // The resumption is judged after the load that precedes it in a pipeline.
    IS_BROKEN.set(false);
    for (bytes, reply) in [(&b"short"[..], "ERR the instance has no state"), (&7_u64.to_le_bytes(), "1")] {
        cluster.submit(SnapshotPart { offset: 0, total: bytes.len() as u64, bytes }.encode(KEY).command());
        assert_starts(&maintain(&mut cluster, Maintenance::Resume), reply);
    }
    cluster.run_chores(ALL, 10, |_| {});
    assert_eq!((order(&mut cluster), lacking(&cluster)), ("8".to_owned(), [None, None, None]));
}

#[test]
fn a_resumption_copies_the_state_to_a_replica_that_lacks_it() {
    let mut cluster = start(short_log(64), 0);
    IS_BROKEN.set(true);
    rejoin(&mut cluster, C);
    cluster.run_chores(ALL, 3, |_| {});
    IS_BROKEN.set(false);
    assert_eq!(maintain(&mut cluster, Maintenance::Resume), "1");
    assert_eq!(cluster.run_chores(ALL, 20, |_| {}), [C]);
    assert_eq!(cluster.engine(C).instance_without_state(), None);
    lead(&mut cluster, C);
    assert_eq!(order(&mut cluster), "2");
}

/// Gives node A a log whose files are replaced after a few batches.
fn start_wal(cluster: &mut Cluster) {
    let limits = Limits { interval: Duration::from_millis(10), file_bytes: 16 << 10, ..Limits::default() };
    cluster.start_wal(A, 1 << 20, limits);
}

/// Records 20 rounds of `write`. Returns the oldest file.
fn record(cluster: &mut Cluster, write: impl Fn(&mut Cluster)) -> u64 {
    for _ in 0..20 {
        write(cluster);
        cluster.run_for(20);
    }
    cluster.disk_mut(A).files().expect("the disk is in memory").into_iter().min().expect("a log has a file")
}

/// Stops node A, and has it lead with its log. Returns the error of the stop, if any.
fn restart(cluster: &mut Cluster) -> Option<String> {
    let (stopped, closed) = cluster.close_wal(A);
    IS_BROKEN.set(false);
    cluster.start_from(&stopped).expect("the log is whole");
    lead(cluster, A);
    closed.err().map(|error| error.downcast::<Incomplete>().expect("no other error is injected").to_string())
}

fn set_key(cluster: &mut Cluster) {
    cluster.set(b"plain", b"1");
}

#[test]
fn a_failed_snapshot_does_not_replace_the_last_checkpoint() {
    let mut cluster = start(short_log(64), 0);
    start_wal(&mut cluster);
    assert!(record(&mut cluster, |cluster| drop(order(cluster))) > 0);
    IS_BROKEN.set(true);
    let oldest = record(&mut cluster, |cluster| drop(order(cluster)));
    assert_eq!(record(&mut cluster, set_key), oldest);
    assert_eq!(restart(&mut cluster), None);
    assert_eq!(order(&mut cluster), "42");
}

#[test]
fn checkpoints_go_on_once_the_instance_has_been_resumed_and_has_changed() {
    for is_first in [false, true] {
        let mut cluster = start(short_log(64), 0);
        start_wal(&mut cluster);
        IS_BROKEN.set(is_first);
        record(&mut cluster, set_key);
        IS_BROKEN.set(true);
        let oldest = record(&mut cluster, set_key);
        cluster.run_chores(ALL, 3, |_| {});
        assert_starts(&order(&mut cluster), "FROZEN");
        assert_eq!(maintain(&mut cluster, Maintenance::Resume), "1");
        cluster.run_chores(ALL, 10, |_| {});
        IS_BROKEN.set(false);
        assert_eq!(order(&mut cluster), "2");
        assert!(record(&mut cluster, set_key) > oldest);
        assert_eq!(restart(&mut cluster), None);
        assert_eq!(order(&mut cluster), "3");
    }
}

#[test]
fn a_log_that_lacks_an_instance_has_everything_else_and_its_stop_fails() {
    let mut cluster = start(short_log(64), 0);
    IS_BROKEN.set(true);
    start_wal(&mut cluster);
    let error = restart(&mut cluster).unwrap();
    assert_eq!(error, "the saved data lacks the state of instance \"{k}\" (snapshot panicked: as asked)");
    assert!(cluster.engine(A).instance_without_state().is_some());
    assert_eq!(cluster.status(A, G).key_count, 1);
}
