//! The uses that a leader reports, and the streams that it keeps.

use core::time::Duration;

use crate::base::ids::{GroupId, LogIndex, NodeId};
use crate::config::Config;
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Flags, Op, resolve_absolute};
use crate::machine::custom::{Call, Context, Machine, Machines, OutputStream, RestoreError, SnapshotPart};
use crate::machine::events::{Heartbeat, NewEvent};
use crate::machine::extension::Encoded;
use crate::machine::extension::evaluation::Script;
use crate::machine::leases::lease::LeaseVerb;
use crate::testing::cluster::{Cluster, End};
use crate::testing::collections::Counting;

const LEADER: NodeId = NodeId(1);
const STREAM: &str = "{k}:out";

/// Each input appends an event at once, and another one 10 ms later.
struct Echo;

impl Machine for Echo {
    const NAME: &'static str = "echo";

    fn create(_version: u32) -> Self {
        Self
    }

    fn output_streams(_version: u32, _key: &[u8]) -> Vec<OutputStream> {
        vec![OutputStream::new(STREAM, 100)]
    }

    fn apply(&mut self, context: &mut Context<'_>, _input: &[u8], _reply: &mut Vec<u8>) {
        self.on_timer(context, 0);
        context.set_timer(0, core::time::Duration::from_millis(10));
    }

    fn on_timer(&mut self, context: &mut Context<'_>, _id: u64) {
        context.append(0, &[(b"f", b"v")]);
    }

    fn query(&self, _input: &[u8], _reply: &mut Vec<u8>) {}

    fn snapshot(&self, _version: u32, _out: &mut Vec<u8>) {}

    fn restore(_version: u32, _snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self)
    }

    fn used_bytes(&self) -> usize {
        0
    }
}

fn start() -> Cluster {
    start_with(Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, ..Config::default() })
}

fn start_with(config: Config) -> Cluster {
    let mut cluster = Cluster::start_with_machines(config, Machines::default().with::<Echo>());
    for node in 1..=3 {
        cluster.engine_mut(NodeId(node)).set_machine_versions([(Echo::NAME.to_owned(), 1)].into());
    }
    cluster.engine_mut(LEADER).reserve_for_eviction(0);
    cluster.run_for(5);
    cluster
}

fn input() -> Encoded {
    Call::new(b"{k}", Echo::NAME, b"").encode()
}

fn encoded(command: Command<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode_into(&mut bytes);
    resolve_absolute(&mut bytes, 1 << 50);
    bytes
}

/// Executes a command, and returns the uses that the leader records within 5 ms.
fn uses_of(cluster: &mut Cluster, command: Command<'_>) -> Vec<String> {
    let token = cluster.submit(Command::decode(&encoded(command)).expect("it was just encoded"));
    cluster.run_for(5);
    cluster.assert_done(token);
    drain(cluster)
}

fn drain(cluster: &mut Cluster) -> Vec<String> {
    let mut keys = Vec::new();
    cluster.engine_mut(LEADER).drain_uses(|key| keys.push(String::from_utf8_lossy(key).into_owned()));
    keys
}

#[test]
fn the_events_of_inputs_and_timers_use_their_stream() {
    let mut cluster = start();
    assert_eq!(uses_of(&mut cluster, input().command()), [STREAM]);
    cluster.run_for(20);
    assert_eq!(drain(&mut cluster), [STREAM]);
}

#[test]
fn a_stream_is_not_evicted_between_a_call_and_its_events() {
    let mut cluster = start();
    let evict = |cluster: &mut Cluster| {
        let now = cluster.now();
        cluster.engine_mut(LEADER).evict(now, GroupId(0), (LogIndex(u64::MAX), &[STREAM.as_bytes()][..]))
    };
    uses_of(&mut cluster, input().command());
    cluster.submit(input().command());
    assert!(!evict(&mut cluster), "the call is in flight");
    cluster.settle();
    assert!(!evict(&mut cluster), "its event is pending");
    cluster.run_for(5);
    assert!(evict(&mut cluster));
}

#[test]
fn a_call_waits_for_the_room_that_its_machine_and_its_events_need() {
    let config =
        Config { log_bytes: 4 << 20, value_bytes_max: 8 << 10, memory_bytes_max: 16 << 10, ..Config::default() };
    let mut cluster = start_with(config);
    let is_done = |cluster: &mut Cluster, command: Command<'_>| {
        let token = cluster.submit(command);
        cluster.run_for(5);
        matches!(cluster.end(token), Some(End::Done(..)))
    };
    let (call, mut buffer) = (Call::new(b"{k}2", Echo::NAME, b"").with_id(b"1", Duration::from_secs(60)), Vec::new());
    let once = call.unwrap().command(&mut buffer);
    assert!(is_done(&mut cluster, once));
    assert!(is_done(&mut cluster, Command { value: &[0; 6_000], ..Command::new(Op::Set, b"victim") }));
    // It ends with some hundred bytes free, which is enough for the command alone.
    for key in (0..).map(|number| format!("key:{number}")) {
        if !is_done(&mut cluster, Command { value: &[0; 600], ..Command::new(Op::Set, key.as_bytes()) }) {
            break;
        }
    }
    assert!(!is_done(&mut cluster, input().command()), "it is refused while nothing can be evicted");

    cluster.engine_mut(LEADER).review_held_writes(true);
    assert!(is_done(&mut cluster, once), "a retry needs no room");
    let load = cluster.submit(SnapshotPart { offset: 0, total: 9_000, bytes: &[0; 2_000] }.encode(b"{k}2").command());
    assert!(cluster.end(load).is_some(), "nothing is evicted for an instance that is not frozen");
    let token = cluster.submit(input().command());
    cluster.run_for(5);
    assert!(cluster.end(token).is_none(), "{}", cluster.told(token));
    let now = cluster.now();
    assert!(cluster.engine_mut(LEADER).evict(now, GroupId(0), (LogIndex(u64::MAX), &[&b"victim"[..]][..])));
    cluster.run_for(5);
    cluster.engine_mut(LEADER).review_held_writes(true);
    cluster.run_for(5);
    cluster.assert_done(token);
}

#[test]
fn the_leader_counts_only_the_keys_that_a_request_does_not_name() {
    let mut cluster = start();
    for counting in [Counting::Add, Counting::Read] {
        assert_eq!(uses_of(&mut cluster, counting.of("sum").command()), ["sum"]);
    }
    let script = Script { sha: b"", source: &[Counting::Add as u8], caller: b"", is_read_only: false };
    let declared = script.encode(None, b"", [&b"1"[..], b"sum", b"sum"].into_iter());
    assert!(uses_of(&mut cluster, declared.command()).is_empty());
    assert!(uses_of(&mut cluster, Command::new(Op::Set, b"plain")).is_empty());
}

#[test]
fn a_staged_write_uses_its_key_when_it_is_released() {
    let mut cluster = start();
    let lease = |verb: LeaseVerb| Command { flags: Flags(verb as u8), ..Command::new(Op::Lease, b"k") };
    let stage = cluster.submit(Command { value: b"holder", number: 10_000_000_000, ..lease(LeaseVerb::Stage) });
    cluster.settle();
    let Some(&End::Done(token, _)) = cluster.end(stage) else { panic!("{}", cluster.told(stage)) };
    let fenced = Carried { fence: Some(token), request: None };
    assert!(uses_of(&mut cluster, fenced.around(&encoded(Command::new(Op::Set, b"{k}a")))).is_empty());
    assert_eq!(uses_of(&mut cluster, fenced.around(&encoded(lease(LeaseVerb::Release)))), ["{k}a"]);
}

#[test]
fn a_write_of_the_delay_buffer_uses_its_key_when_it_is_released() {
    let mut cluster = start();
    let event = NewEvent::new(b"buy").at(1_000).write(Command::new(Op::Set, b"{shop}:bill")).build(b"shop").unwrap();
    assert!(uses_of(&mut cluster, event.command()).is_empty());
    let heartbeat = Heartbeat::at(1 << 40).build(b"shop").unwrap();
    assert_eq!(uses_of(&mut cluster, heartbeat.command()), ["{shop}:bill"]);
}
