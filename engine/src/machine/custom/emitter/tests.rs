use super::*;
use crate::base::ids::{EntryId, Epoch};
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{NUMBER_AT, TIME_AT, edit_each};
use crate::machine::custom::{Call, Context, EVENT_BYTES_MAX, Machine, Machines, OutputStream, RestoreError};
use crate::machine::extension::revise_collections;
use crate::machine::legacy::{IDENTIFYING, REVISED, UNLIMITED};
use crate::machine::snapshot::SnapshotSender;
use crate::machine::state::State;

const KEY: &[u8] = b"{k}";
const STREAM: &[u8] = b"{k}:out";
/// The machine whose stream keeps three events.
const SHORT: u8 = 2;

/// Appends each input as an event. Some inputs then misbehave.
struct Echo<const SKEW: u8>;

impl<const SKEW: u8> Machine for Echo<SKEW> {
    const NAME: &'static str = "echo";

    fn create(_version: u32) -> Self {
        Self
    }

    fn output_streams(_version: u32, _key: &[u8]) -> Vec<OutputStream> {
        vec![OutputStream::new(STREAM, if SKEW == SHORT { 3 } else { u64::MAX }), OutputStream::new("{other}", 1)]
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], _reply: &mut Vec<u8>) {
        context.append(0, &[(&[SKEW], input)]);
        match input {
            b"panicked" => panic!("as asked"),
            b"another slot" => context.append(1, &[(input, input)]),
            b"declares" => context.append(2, &[(input, input)]),
            b"needs a field" => context.append(0, &[]),
            b"at most" => context.append(0, &[(input, &[0; EVENT_BYTES_MAX])]),
            b"not in their streams" => (0..1024).for_each(|_| context.append(0, &[(input, &[0; 60_000])])),
            _ => {}
        }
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

fn replica<const SKEW: u8>(new: fn(SlotRange) -> State) -> State {
    let (slot, machines) = (slot_of(KEY), Machines::default().with::<Echo<SKEW>>());
    new(SlotRange { first: slot, last: slot }).with_machines(&machines)
}

fn apply(state: &mut State, entry: &[u8]) -> String {
    let (id, mut answer) = (EntryId { epoch: Epoch(1), index: LogIndex(1) }, Vec::new());
    state.apply(id, slot_of(KEY), LogTime(0), &Command::check(entry).unwrap(), &mut AnswerSink::into(&mut answer));
    answer.escape_ascii().to_string()
}

fn call(state: &mut State, input: &[u8]) -> String {
    apply(state, Call::new(KEY, "echo", input).encode().with_time(1).as_bytes())
}

/// Returns the entries that a new leader would append.
fn entries(state: &State, entry_bytes_max: usize) -> Vec<Vec<u8>> {
    let scope = EmitScope { instances: state.module(), keys: state.keys(), entry_bytes_max };
    let (mut emitter, mut entry, mut all) = (Emitter::default(), Vec::new(), Vec::new());
    while emitter.next_entry(scope, &mut entry).is_some() {
        assert!(entry.len() <= entry_bytes_max);
        emitter.record_entry(LogIndex(1), &Command::decode(&entry).unwrap());
        all.push(entry.clone());
    }
    all
}

/// Clears these marks in the adds of an entry.
fn clear_marks(entry: &mut [u8], marks: i64) {
    edit_each(entry, &mut |bytes| {
        let number = Command::decode(bytes).unwrap().number & !marks;
        bytes[NUMBER_AT..TIME_AT].copy_from_slice(&number.to_le_bytes());
    });
}

/// Returns the last id of the stream.
fn emit(state: &mut State, entry_bytes_max: usize) -> u64 {
    for entry in entries(state, entry_bytes_max) {
        apply(state, &entry);
    }
    last_id(state.keys(), slot_of(KEY), STREAM).unwrap()
}

#[test]
fn a_callback_with_a_fault_emits_nothing_and_earlier_events_survive_it() {
    for reason in ["panicked", "another slot", "declares", "needs a field", "at most", "not in their streams"] {
        let mut state = replica::<0>(State::new);
        call(&mut state, b"sound");
        let answer = call(&mut state, reason.as_bytes());
        assert!(answer.contains("MACHINEFAULT") && answer.contains(reason), "{answer}");
        assert_eq!((emit(&mut state, 1 << 20), state.has_events()), (1, false));
        state.check();
    }
}

#[test]
fn a_replica_with_other_events_gets_the_leaders_stream_and_a_fault() {
    let (mut leader, mut odd) = (replica::<0>(State::new), replica::<1>(State::new));
    call(&mut leader, b"a");
    call(&mut odd, b"a");
    let entry = entries(&leader, 1 << 20).remove(0);
    apply(&mut leader, &entry);
    apply(&mut odd, &entry);
    assert_eq!((leader.digest(), leader.key_count()), (odd.digest(), 1));
    assert!(!call(&mut leader, b"b").contains("MACHINEFAULT"));
    assert!(call(&mut odd, b"b").contains("not deterministic"));
}

/// Only unlimited adds are applied as a run.
#[test]
fn a_run_of_events_has_the_effect_of_single_ones() {
    for count in [2, 3, 5, 200] {
        let [single, run] = [UNLIMITED, 0].map(|missing| {
            let mut state = replica::<SHORT>(State::new);
            (0..count).for_each(|len| _ = call(&mut state, &vec![0; len % 50]));
            let mut entry = entries(&state, 1 << 20).remove(0);
            clear_marks(&mut entry, missing);
            apply(&mut state, &entry);
            state.check();
            (state.digest(), state.used_bytes(), state.entry_details().side_effects.clone())
        });
        assert_eq!(single, run, "{count} events");
    }
}

#[test]
fn adds_have_the_marks_that_those_of_a_client_would_get() {
    let mut state = replica::<0>(State::new);
    (0..12).for_each(|len| _ = call(&mut state, &vec![0; len]));
    let logged = entries(&state, 1 << 20).remove(0);
    let mut sent = logged.clone();
    clear_marks(&mut sent, REVISED | UNLIMITED | IDENTIFYING);
    assert_ne!(sent, logged);
    revise_collections(&mut sent);
    assert_eq!(sent, logged);
}

#[test]
fn pending_events_survive_a_snapshot_and_wait_for_an_entry_that_fits() {
    let (mut state, mut copy) = (replica::<0>(State::new), replica::<0>(State::uncovered));
    for len in [300, 300, 300, 2_000, 1] {
        call(&mut state, &vec![0; len]);
    }
    let first = entries(&state, 1_000).remove(0);
    apply(&mut state, &first);
    let mut sender = SnapshotSender::start();
    while !copy.is_whole() {
        let mut chunk = Vec::new();
        let taken = sender.take(&mut state, 64, &mut chunk).unwrap();
        copy.install(&chunk, taken.is_last).unwrap();
    }
    assert_eq!([1_000, 1_000, 3_000].map(|bytes_max| emit(&mut copy, bytes_max)), [3, 3, 5]);
    copy.check();
}

/// Only an add without the mark *unlimited* has that limit.
#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn a_stream_at_the_size_limit_drops_its_oldest_events() {
    let mut state = replica::<0>(State::new);
    for id in 1..=1_300 {
        call(&mut state, &[0; 60_000]);
        let mut entry = entries(&state, 1 << 20).remove(0);
        clear_marks(&mut entry, UNLIMITED);
        apply(&mut state, &entry);
        assert_eq!(last_id(state.keys(), slot_of(KEY), STREAM), Some(id));
    }
    assert!(state.used_bytes() < 68 << 20);
}
