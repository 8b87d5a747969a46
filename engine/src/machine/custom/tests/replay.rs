//! Journals, and their replay against the same and other builds.

use core::ops::RangeInclusive;
use core::time::Duration;

use super::{KEY, Replica, SECOND_NS};
use crate::base::feature::UpgradeStage;
use crate::base::slots::slot_of;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::caller;
use crate::machine::command::{Command, Op, push_item};
use crate::machine::custom::journal::{self, Replay, Switch};
use crate::machine::custom::{Call, Context, Machine, Machines, Maintenance, OutputStream, RestoreError, SnapshotPart};
use crate::machine::leases::lease::GRANT_SESSION;

const STREAM: &[u8] = b"{k}:journal";
const LEASE: &[u8] = b"{k}:session";

/// Emits all that it can see. Some inputs have outputs that depend on `BUILD`.
struct Witness<const BUILD: u8>(u64);

impl<const BUILD: u8> Witness<BUILD> {
    fn emit(&mut self, context: &mut Context<'_>, cause: &[u8]) {
        self.0 ^= context.random();
        let seen = format!("{:?}", (self.0, context.entry(), context.now(), context.wall_time(), context.user()));
        context.append(0, &[(cause, seen.as_bytes())]);
    }
}

impl<const BUILD: u8> Machine for Witness<BUILD> {
    const NAME: &'static str = "text";
    const VERSIONS: RangeInclusive<u32> = 1..=2;

    fn create(_version: u32) -> Self {
        Self(0)
    }

    fn output_streams(_version: u32, _key: &[u8]) -> Vec<OutputStream> {
        vec![OutputStream::new("{k}:out", 10)]
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        self.emit(context, input);
        let build: &[u8] = &[BUILD];
        match input {
            b"timer" => context.set_timer(7, Duration::from_secs(5)),
            b"watch" => context.watch_lease(LEASE).unwrap(),
            b"version" => reply.extend(context.version().to_string().bytes()),
            b"panic" => panic!("as asked"),
            b"fault" => assert_eq!(build, [0]),
            b"reply" => reply.push(BUILD),
            b"long" => reply.extend(core::iter::repeat_n(0, 1000).chain([BUILD])),
            b"event" => context.append(0, &[(input, build)]),
            b"message" => _ = context.publish(input, build),
            b"many" => (0..=200).for_each(|n| context.append(0, &[(input, if n < 200 { input } else { build })])),
            _ => {}
        }
    }

    fn on_timer(&mut self, context: &mut Context<'_>, _id: u64) {
        self.emit(context, b"fired");
    }

    fn on_lease_end(&mut self, context: &mut Context<'_>, name: &[u8]) {
        self.emit(context, name);
    }

    fn query(&self, _input: &[u8], _reply: &mut Vec<u8>) {}

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        out.extend(self.0.to_le_bytes());
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self(u64::from_le_bytes(snapshot.try_into()?)))
    }

    fn used_bytes(&self) -> usize {
        size_of::<Self>()
    }
}

fn machines<const BUILD: u8>() -> Machines {
    Machines::default().with::<Witness<BUILD>>()
}

fn switch(replica: &mut Replica, length_max: u64) -> String {
    replica.apply(&Switch { stream: STREAM, length_max }.encode(KEY).command())
}

fn dump_of(replica: &Replica, key: &[u8]) -> Vec<u8> {
    let mut answer = Vec::new();
    replica.state.read(replica.time, &journal::dump(key).command(), &mut AnswerSink::into(&mut answer));
    let Some((Answer::Bulk(dump), _)) = Answer::read(&answer) else { panic!("{}", answer.escape_ascii()) };
    dump.to_vec()
}

/// Returns an instance with a timer and one record, and its dump after entry 3.
fn journalled() -> (Replica, Vec<u8>) {
    let mut replica = Replica::new(&machines::<0>());
    replica.lead_until(1, &mut []);
    let clock = replica.state.key_clock().anchored(replica.time, (1000 * SECOND_NS).cast_signed());
    replica.state.set_key_clock(clock);
    replica.call("timer");
    switch(&mut replica, 100);
    replica.call("before");
    let dump = dump_of(&replica, KEY);
    (replica, dump)
}

/// No leader empties the outbox here.
fn records_of(replica: &Replica) -> Vec<Vec<u8>> {
    let mut records = Vec::new();
    for event in replica.instances().outbox(slot_of(KEY), KEY).unwrap().events().filter(|it| it.stream == STREAM) {
        let values = journal::FIELDS.map(|name| event.fields().find(|field| field.0 == name.as_bytes()).unwrap().1);
        records.push(values.concat());
    }
    records
}

fn report(replay: Replay<'_>, machines: &Machines) -> String {
    replay.run(machines).map_or_else(|error| error.to_string(), |(count, _)| format!("{count} equal"))
}

#[track_caller]
fn assert_replay<const BUILD: u8>(dump: &[u8], records: &[Vec<u8>], part: &str) {
    let text = report(Replay { dump, journal: &journal::file_of(records), version: None }, &machines::<BUILD>());
    assert!(text.contains(part) && !text.contains('\x1b'), "{text}");
}

#[test]
fn a_replay_sees_the_same_times_callers_timers_lease_ends_versions_and_faults() {
    let (mut original, dump) = journalled();
    let mut replica = original.copy(&machines::<0>());
    let signed =
        caller::attribute(&Call::new(KEY, "text", b"signed").encode().command(), Some("ann"), UpgradeStage::Finalized)
            .unwrap();
    replica.apply(&Command { time: 1, ..Command::decode(&signed).unwrap() });
    let number = SECOND_NS.cast_signed();
    replica.apply(&Command { flags: GRANT_SESSION, number, value: b"ann", ..Command::new(Op::Lease, LEASE) });
    assert_eq!(replica.call("watch"), "");
    replica.lead_until(4, &mut []);
    replica.lead_until(9, &mut []);
    replica.call("panic");
    replica.maintain(Maintenance::Freeze);
    let frozen = dump_of(&replica, KEY);
    replica.maintain(Maintenance::Resume);
    switch(&mut replica, 200);
    assert_eq!(replica.call_at(2, "version"), "2");
    assert_replay::<0>(&dump, &records_of(&replica), "6 equal");
    assert_replay::<0>(&frozen, &records_of(&replica), "1 equal");
}

#[test]
fn the_first_difference_is_reported_with_its_position_and_escaped() {
    for (input, part) in [
        ("reply", r#"replayed: reply "\x1b""#),
        ("long", "(1001 bytes, digest"),
        ("event", r#"replayed: event 2 "{k}:out event=\x1b""#),
        ("message", r#"recorded: message 1 "message \x00""#),
        ("many", "after 128 equal outputs"),
        ("fault", "apply panicked"),
    ] {
        let (mut replica, dump) = journalled();
        for input in ["same", input, "reply"] {
            replica.call(input);
        }
        let records = records_of(&replica);
        assert_replay::<0>(&dump, &records, "3 equal");
        assert_replay::<0x1b>(&dump, &records, "record 3 (entry 1-5) differs");
        assert_replay::<0x1b>(&dump, &records, part);
    }
}

#[test]
fn a_replay_can_run_as_a_newer_version() {
    let (mut replica, dump) = journalled();
    replica.call("version");
    let file = journal::file_of(&records_of(&replica));
    let replay = |version| Replay { dump: &dump, journal: &file, version: Some(version) };
    for (version, part) in [(0, "never returns"), (1, "1 equal"), (2, r#"replayed: reply "2""#), (3, "lacks version 3")]
    {
        assert!(report(replay(version), &machines::<0>()).contains(part), "{version}");
    }
    assert!(report(replay(1), &Machines::default()).contains("lacks version 1 of state machine text"));
}

#[test]
fn every_gap_is_refused_with_its_position() {
    let (mut replica, dump) = journalled();
    assert_replay::<0>(&dump, &records_of(&replica), "no record after entry 1-3");
    replica.call("a");
    replica.call("b");
    assert_replay::<0>(&dump, &records_of(&replica)[2..], "gap between entry 1-3 and record 1 (entry 1-5)");

    switch(&mut replica, 0);
    replica.call("unrecorded");
    switch(&mut replica, 100);
    let restarted = dump_of(&replica, KEY);
    replica.call("c");
    assert_replay::<0>(&dump, &records_of(&replica), "gap between entry 1-5 and record 4 (entry 1-9)");

    replica.maintain(Maintenance::Freeze);
    replica.apply(&SnapshotPart { offset: 0, total: 8, bytes: &[0; 8] }.encode(KEY).command());
    let loaded = dump_of(&replica, KEY);
    replica.maintain(Maintenance::Resume);
    replica.call("d");
    assert_replay::<0>(&restarted, &records_of(&replica), "gap between entry 1-9 and record 5 (entry 1-13)");
    assert_replay::<0>(&loaded, &records_of(&replica), "1 equal");
}

#[test]
fn a_shortened_record_is_a_gap_unless_it_precedes_the_dump() {
    let (mut replica, dump) = journalled();
    replica.call("a");
    replica.call("b");
    for (index, part) in [(0, "2 equal"), (1, "gap between entry 1-3 and record 3"), (2, "ends with a gap: record 3")] {
        let mut records = records_of(&replica);
        records[index] = journal::SHORTENED.to_vec();
        assert_replay::<0>(&dump, &records, part);
    }
}

#[test]
fn damaged_truncated_and_foreign_files_are_refused() {
    let (mut replica, dump) = journalled();
    replica.call("a");
    let (mut records, machines) = (records_of(&replica), machines::<0>());
    let file = journal::file_of(&records);
    let damages = |intact: &[u8], at: usize| {
        [intact[..at].to_vec(), [&intact[..at], &[!intact[at]][..], &intact[at + 1..]].concat()]
    };
    for damaged in (0..dump.len()).flat_map(|at| damages(&dump, at)) {
        assert!(report(Replay { dump: &damaged, journal: &file, version: None }, &machines).contains("at byte"));
    }
    for damaged in (0..file.len()).flat_map(|at| damages(&file, at)) {
        assert!(report(Replay { dump: &dump, journal: &damaged, version: None }, &machines).contains("at byte"));
    }
    let mut image = Vec::new();
    push_item(&mut image, KEY);
    assert_replay::<0>(&journal::dump_file_of(&image), &records, "holds no instance");

    replica.apply(&Command { time: 1, ..Call::new(b"{k}2", "text", b"").encode().command() });
    replica.apply(&Switch { stream: STREAM, length_max: 1 }.encode(b"{k}2").command());
    assert_replay::<0>(&dump_of(&replica, b"{k}2"), &records, r#"the journal is of "k""#);
    records[1].push(0);
    assert_replay::<0>(&dump, &records, "record 2 of the journal is damaged");
}

#[test]
fn a_journal_in_another_slot_is_invalid() {
    assert!(Switch { stream: b"other", length_max: 1 }.encode(KEY).command().validate().is_err());
}
