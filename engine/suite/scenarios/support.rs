//! Names, set-up and helpers that the scenarios share.

use std::time::Duration;

use quorate_engine::Level;
use quorate_engine::config::Config;
use quorate_engine::ids::{EntryId, Epoch, GroupId, LogIndex, NodeId};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Flags, Op, push_item};
use quorate_engine::machine::lease::LeaseVerb;
use quorate_engine::output::{Event, Token};
use quorate_engine::testing::cluster::Cluster;

pub(crate) const A: NodeId = NodeId(1);
pub(crate) const B: NodeId = NodeId(2);
pub(crate) const C: NodeId = NodeId(3);
pub(crate) const D: NodeId = NodeId(4);
pub(crate) const E: NodeId = NodeId(5);
/// With one partition, the only group. Its first leader is A.
pub(crate) const G: GroupId = GroupId(0);

/// The defaults with a 4 MiB log. A node touches its whole log at start, which would take longer than most tests.
pub(crate) fn config() -> Config {
    Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, ..Config::default() }
}

/// For tests that need a read lease which no read has asked for: every append renews a lease of 100 ms.
pub(crate) fn fixed_lease() -> Config {
    Config { is_lease_adaptive: false, ..config() }
}

/// A log that wraps after `kib` KiB, and values of up to 1 KiB.
pub(crate) fn short_log(kib: usize) -> Config {
    Config { log_bytes: kib << 10, segment_bytes: 1 << 10, value_bytes_max: 1 << 10, key_bytes_max: 256, ..config() }
}

/// Starts one group and delivers all messages.
pub(crate) fn start(nodes: u16, replicas: usize, write_quorum: usize, config: Config) -> Cluster {
    let mut cluster = Cluster::start(nodes, 1, replicas, write_quorum, config);
    cluster.settle();
    cluster
}

pub(crate) fn three() -> Cluster {
    start(3, 3, 2, config())
}

/// Starts three nodes and runs them for 5 ms, by when the followers know the commit index.
pub(crate) fn warm(config: Config) -> Cluster {
    let mut cluster = Cluster::start(3, 1, 3, 2, config);
    cluster.run_for(5);
    cluster
}

pub(crate) fn ns(ms: u64) -> i64 {
    i64::try_from(Duration::from_millis(ms).as_nanos()).expect("short")
}

pub(crate) fn set<'a>(key: &'a [u8], value: &'a [u8]) -> Command<'a> {
    Command { value, ..Command::new(Op::Set, key) }
}

pub(crate) fn get(key: &[u8]) -> Command<'_> {
    Command::new(Op::Get, key)
}

pub(crate) fn increment(key: &[u8]) -> Command<'_> {
    Command { number: 1, ..Command::new(Op::Increment, key) }
}

pub(crate) fn lease(verb: LeaseVerb, resource: &[u8]) -> Command<'_> {
    Command { flags: Flags(verb as u8), ..Command::new(Op::Lease, resource) }
}

pub(crate) fn grant<'a>(resource: &'a [u8], holder: &'a [u8], ttl_ms: u64) -> Command<'a> {
    Command { value: holder, number: ns(ttl_ms), ..lease(LeaseVerb::Grant, resource) }
}

/// Returns the fencing token in the reply to a lease request, if it was granted.
pub(crate) fn fencing_token(reply: &str) -> Option<EntryId> {
    let (epoch, index) = reply.strip_prefix("{token: ")?.split(',').next()?.split_once('-')?;
    Some(EntryId { epoch: Epoch(epoch.parse().ok()?), index: LogIndex(index.parse().ok()?) })
}

/// Encodes a list of arguments.
pub(crate) fn items(items: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let mut list = Vec::new();
    items.into_iter().for_each(|item| push_item(&mut list, item.as_ref()));
    list
}

pub(crate) fn encoded(command: Command<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode_into(&mut bytes);
    bytes
}

#[track_caller]
pub(crate) fn assert_starts(reply: &str, prefix: &str) {
    assert!(reply.starts_with(prefix), "{reply:?} does not start with {prefix:?}");
}

/// Shorthands for a [`Cluster`]. None of them advances the clock.
pub(crate) trait Calls {
    /// Submits a command, delivers all messages and returns the reply as text.
    fn call(&mut self, command: Command<'_>) -> String;

    /// Like `call`, but asserts that the command is executed.
    fn execute(&mut self, command: Command<'_>);

    /// Submits a command at [`Level::Coherent`].
    fn submit_coherent(&mut self, command: Command<'_>) -> Token;

    /// Delivers the leader's messages to one follower, and the replies back.
    fn exchange(&mut self, leader: NodeId, follower: NodeId);

    /// Returns the node of each matching event, in order.
    fn reporters(&self, is_match: impl Fn(&Event) -> bool) -> Vec<NodeId>;

    fn call_with_id(&mut self, id: impl AsRef<[u8]>, command: Command<'_>) -> String {
        self.call(Carried { fence: None, request: Some(id.as_ref()) }.around(&encoded(command)))
    }

    fn call_fenced(&mut self, token: EntryId, command: Command<'_>) -> String {
        self.call(Carried { fence: Some(token), request: None }.around(&encoded(command)))
    }

    fn read(&mut self, key: &[u8]) -> String {
        self.call(get(key))
    }

    #[track_caller]
    fn write(&mut self, key: &[u8], value: &[u8]) {
        self.execute(set(key, value));
    }
}

impl Calls for Cluster {
    fn call(&mut self, command: Command<'_>) -> String {
        let token = self.submit(command);
        self.settle();
        self.told(token)
    }

    #[track_caller]
    fn execute(&mut self, command: Command<'_>) {
        let token = self.submit(command);
        self.settle();
        self.assert_done(token);
    }

    fn submit_coherent(&mut self, command: Command<'_>) -> Token {
        self.submit_at(command, Level::Coherent, LogIndex(0))
    }

    fn exchange(&mut self, leader: NodeId, follower: NodeId) {
        self.end_turn(leader);
        self.deliver_at_once(leader, follower);
        self.deliver_at_once(follower, leader);
    }

    fn reporters(&self, is_match: impl Fn(&Event) -> bool) -> Vec<NodeId> {
        self.events().iter().filter(|(_, event)| is_match(event)).map(|(node, _)| *node).collect()
    }
}
