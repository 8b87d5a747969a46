mod triggers;

mod maps;
mod repair;
mod replay;
mod saving;

use core::time::Duration;

use super::*;
use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex};
use crate::base::slots::{SlotMap, slot_of};
use crate::base::time::LogTime;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::application::{ApplicationId, Contents};
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Op};
use crate::machine::extension::Encoded;
use crate::machine::snapshot::SnapshotSender;
use crate::machine::state::State;

const KEY: &[u8] = b"k";
const SECOND_NS: u64 = 1_000_000_000;

/// Appends each input to its text, and `SKEW` too. Some inputs misbehave.
struct Text<const SKEW: u8>(Vec<u8>);

impl<const SKEW: u8> Machine for Text<SKEW> {
    const NAME: &'static str = "text";
    const VERSIONS: RangeInclusive<u32> = 1..=2;

    fn create(_version: u32) -> Self {
        Self(Vec::new())
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        context.publish(b"inputs", input);
        match input {
            b"panic" => panic!("a line\r\nbreak"),
            b"skew" => self.0.push(b'0' + SKEW),
            b"swell" => self.0.resize(2_000, b'x'),
            b"clear" => self.0.clear(),
            b"timer" => context.set_timer(7, Duration::from_secs(5)),
            b"version" => self.0.extend(context.version().to_string().bytes()),
            _ => self.0.extend(input),
        }
        reply.extend(&self.0);
    }

    fn on_timer(&mut self, _context: &mut Context<'_>, id: u64) {
        self.0.extend(id.to_string().bytes());
    }

    fn query(&self, input: &[u8], reply: &mut Vec<u8>) {
        assert!(input.is_empty(), "unknown query");
        reply.extend(&self.0);
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        out.extend(&self.0);
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        if snapshot == b"unreadable" { Err("bad magic".into()) } else { Ok(Self(snapshot.into())) }
    }

    fn used_bytes(&self) -> usize {
        self.0.len()
    }

    fn growth(_version: u32, input: &[u8]) -> usize {
        if input == b"clear" { 0 } else { input.len() }
    }

    fn bytes_max(_version: u32) -> usize {
        1_000
    }
}

struct Replica {
    state: State,
    index: u64,
    time: LogTime,
}

fn machines<const SKEW: u8>() -> Machines {
    Machines::default().with::<Text<SKEW>>()
}

fn text_of(answer: &[u8]) -> String {
    match Answer::read(answer).map(|(answer, _)| answer) {
        Some(Answer::Bulk(text) | Answer::Error(text)) => String::from_utf8_lossy(text).into(),
        other => format!("{other:?}"),
    }
}

impl Replica {
    fn new(machines: &Machines) -> Self {
        let slots = SlotMap::new(1).unwrap().slots_of(GroupId(0));
        let state = State::new(slots).with_machines(machines);
        Self { state, index: 0, time: LogTime(0) }
    }

    fn apply(&mut self, command: &Command<'_>) -> String {
        command.validate().unwrap();
        self.index += 1;
        let (id, mut answer) = (EntryId { epoch: Epoch(1), index: LogIndex(self.index) }, Vec::new());
        self.state.apply(id, slot_of(command.routing_key()), self.time, command, &mut AnswerSink::into(&mut answer));
        self.state.check();
        text_of(&answer)
    }

    fn call_at(&mut self, version: i64, input: &str) -> String {
        self.apply(&Command { time: version, ..Call::new(KEY, "text", input.as_bytes()).encode().command() })
    }

    fn call(&mut self, input: &str) -> String {
        self.call_at(1, input)
    }

    fn maintain(&mut self, what: Maintenance) -> String {
        self.apply(&what.encode(KEY).command())
    }

    fn read(&self, read: &Encoded) -> String {
        let mut answer = Vec::new();
        self.state.read(self.time, &read.command(), &mut AnswerSink::into(&mut answer));
        text_of(&answer)
    }

    fn dump(&self) -> String {
        self.read(&Maintenance::Dump.encode(KEY))
    }

    fn instances(&self) -> &Instances {
        self.state.module()
    }

    /// Applies the entries that a leader appends at this time, here and on the others.
    fn lead_until(&mut self, second: u64, others: &mut [&mut Self]) {
        self.time = LogTime(second * SECOND_NS);
        while self.state.next_deadline().is_some_and(|due| due <= self.time) {
            let mut entry = Vec::new();
            self.state.ends_due(self.time, 1, |_, command| {
                if entry.is_empty() {
                    command.encode_into(&mut entry);
                }
            });
            self.apply(&Command::decode(&entry).unwrap());
            for other in others.iter_mut() {
                other.time = self.time;
                other.apply(&Command::decode(&entry).unwrap());
            }
        }
    }

    /// Takes a snapshot in chunks so small that the instance is a part of a pre-copy.
    fn copy(&mut self, machines: &Machines) -> Self {
        let (mut state, mut sender) =
            (State::uncovered(self.state.slots()).with_machines(machines), SnapshotSender::start());
        while !state.is_whole() {
            let mut chunk = Vec::new();
            let taken = sender.take(&mut self.state, 64, &mut chunk).unwrap();
            state.install(&chunk, taken.is_last).unwrap();
        }
        assert_eq!(state.digest(), self.state.digest());
        Self { state, ..*self }
    }
}

#[test]
fn a_panic_freezes_the_instance_and_keeps_its_state() {
    let mut replica = Replica::new(&machines::<0>());
    replica.call("a");
    replica.state.clear_notifications();
    assert!(replica.call("panic").starts_with("MACHINEFAULT apply panicked: a line??break;"));
    assert!(replica.state.take_notices().is_empty(), "a failed entry publishes nothing");
    assert!(replica.call("b").starts_with("MACHINEFAULT"));

    let report = replica.instances().faults().next().unwrap().write;
    replica.apply(&report.command());
    assert!(replica.call("b").starts_with("FROZEN the instance is frozen: apply panicked"));
    assert!(replica.read(&Call::query(KEY, "text", b"").encode()).starts_with("FROZEN"));
    assert_eq!(replica.dump(), "a");
    assert_eq!(replica.apply(&Command::new(Op::Set, KEY)), "Some(Ok)");

    replica.maintain(Maintenance::Resume);
    assert_eq!(replica.apply(&report.command()), "Some(Int(0))", "a late report is ignored");
    assert_eq!(replica.call("c"), "ac");
}

#[test]
fn a_panic_in_a_query_fails_only_that_query() {
    let mut replica = Replica::new(&machines::<0>());
    replica.call("a");
    assert_eq!(replica.read(&Call::query(KEY, "text", b"?").encode()), "MACHINEFAULT query panicked: unknown query");
    assert_eq!(replica.call("b"), "ab");
}

#[test]
fn an_audit_finds_replicas_that_differ_and_the_group_digests_stay_equal() {
    let (mut leader, mut follower) = (Replica::new(&machines::<0>()), Replica::new(&machines::<1>()));
    let (mut call, id) = (Vec::new(), ApplicationId::encode(KEY, b"1", Contents::default(), Duration::from_secs(60)));
    Command { time: 1, ..Call::new(KEY, "text", b"skew").encode().command() }.encode_into(&mut call);
    let call = Carried { fence: None, request: id.as_deref() }.around(&call);
    assert_eq!([leader.apply(&call), follower.apply(&call), leader.apply(&call)], ["0", "1", "0"]);
    follower.apply(&call);
    // The states are equal again, but the replies were not.
    assert_eq!(leader.call("clear"), follower.call("clear"));

    leader.lead_until(2, &mut [&mut follower]);
    assert!(leader.instances().faults().next().is_none());
    assert!(follower.instances().faults().next().unwrap().fault.unwrap().contains("not deterministic"));
    assert_eq!(leader.state.digest(), follower.state.digest());
}

#[test]
fn a_full_instance_refuses_growth_and_one_that_outgrows_its_limit_has_a_fault() {
    let mut replica = Replica::new(&machines::<0>());
    let (empty, large) = (replica.state.used_bytes(), "x".repeat(900));
    replica.call(&large);
    assert_eq!(replica.state.used_bytes(), empty + OVERHEAD_BYTES + KEY.len() + 900);
    assert!(replica.call(&large).starts_with("OOM the instance uses 900 of 1000 bytes"));
    assert_eq!(replica.call("clear"), "");
    assert!(replica.call("swell").starts_with("MACHINEFAULT it has grown to 2000 bytes"));
    replica.maintain(Maintenance::Delete);
    assert_eq!((replica.state.used_bytes(), replica.state.digest()), (empty, 0));
}

#[test]
fn a_timer_survives_a_snapshot_and_waits_while_the_instance_is_frozen() {
    let mut original = Replica::new(&machines::<0>());
    original.call("timer");
    let mut replica = original.copy(&machines::<0>());
    replica.lead_until(4, &mut []);
    replica.maintain(Maintenance::Freeze);
    replica.lead_until(9, &mut []);
    assert_eq!(replica.dump(), "");
    replica.maintain(Maintenance::Resume);
    replica.lead_until(9, &mut []);
    assert_eq!((replica.dump(), replica.state.next_deadline().is_some()), ("7".into(), true));
    replica.lead_until(20, &mut []);
    assert_eq!(replica.state.next_deadline(), None, "an idle instance is not audited");
}

#[test]
fn versions_come_from_the_log_and_never_fall() {
    let mut replica = Replica::new(&machines::<0>());
    assert_eq!(replica.call_at(1, "version"), "1");
    let active = [(String::from("text"), 2)].into();
    let upgrade = replica.instances().upgrades(&active).next().unwrap().write;
    replica.apply(&Command { time: 2, ..upgrade.command() });
    assert!(replica.instances().upgrades(&active).next().is_none());
    assert_eq!(replica.call_at(1, "version"), "12");
    assert!(replica.call_at(3, "version").contains("lacks version 3 of state machine text"));
    assert_eq!(replica.instances().missing(), Some(("text", 3)));
}

#[test]
fn a_program_without_the_machine_passes_its_snapshot_on() {
    let mut original = Replica::new(&machines::<0>());
    original.call("abc");
    let mut stock = original.copy(&Machines::default());
    assert!(stock.read(&Call::query(KEY, "text", b"").encode()).starts_with("NOMACHINE"));
    assert_eq!((stock.instances().missing(), stock.state.next_deadline()), (None, None));
    assert_eq!(stock.copy(&machines::<0>()).call("d"), "abcd");
}

#[test]
fn a_snapshot_that_cannot_be_restored_is_kept() {
    let mut original = Replica::new(&machines::<0>());
    original.call("unreadable");
    let mut copy = original.copy(&machines::<0>());
    assert!(copy.call("a").starts_with("MACHINEFAULT restore failed: bad magic"));
    assert_eq!(copy.dump(), "unreadable");
}

#[test]
fn a_key_belongs_to_one_machine() {
    let mut replica = Replica::new(&machines::<0>());
    replica.call("a");
    assert!(replica.apply(&Call::new(KEY, "other", b"").encode().command()).starts_with("WRONGTYPE"));
    assert!(Call::new(KEY, "not a name", b"").encode().command().validate().is_err());
    let call = Call::new(KEY, "text", b"input");
    assert_eq!(call.command(&mut Vec::new()), call.encode().command());
}
