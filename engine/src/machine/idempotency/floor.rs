//! Frees the records of [sources](super::source).
//!
//! A producer that has had replies to all its numbers through some *floor* tells each group so. One record with the floor then
//! replaces those of all slots that are no higher, and still stops a late copy or a second producer that lags behind. It lies in the
//! group's first slot, which a snapshot reaches first, and every successor gets it.
//!
//! A command with a [scope](super::scope) raises only that user's floor. It forgets all records that the user's messages would see.
//!
//! # Bounds
//! A command looks at each slot of its group that has records.

use core::ops::Bound::Unbounded;

use super::request::REQUEST_ID_BYTES_MAX;
use super::scope::{Name, Scope, overlaps};
use super::source::{self, Message, SourceProgress, Turn};
use crate::base::ids::Slot;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Module, Opcode};
use crate::machine::descriptor::{Descriptor, Keys};
use crate::machine::extension::Encoded;
use crate::machine::growth::record_bytes;
use crate::machine::keys::kv::Kv;
use crate::machine::table::{Record, Table};
use crate::machine::versions::codec::key_in;

const RAISE: u8 = 0;
const FORGET: u8 = 1;
const FORGET_PREFIX: u8 = 2;
/// Begins the name of a floor's record. That of a source begins with a letter.
const MARKER: u8 = 0;

/// Returns the command that raises the floor of a source in the group of `slot`.
///
/// It answers the last slot of that group, as the others do.
#[must_use]
pub fn raise(slot: Slot, source: &[u8], floor: i64) -> Encoded {
    Encoded::new((Module::Floor, RAISE), key_in(slot), source, None).with_time(floor)
}

/// Returns the command after which the group of `slot` knows no number of a source.
#[must_use]
pub fn forget(slot: Slot, source: &[u8]) -> Encoded {
    Encoded::new((Module::Floor, FORGET), key_in(slot), source, None)
}

/// As [`forget`], for all sources whose names are `prefix` and digits.
#[must_use]
pub fn forget_all(slot: Slot, prefix: &[u8]) -> Encoded {
    Encoded::new((Module::Floor, FORGET_PREFIX), key_in(slot), prefix, None)
}

/// Whether it is a command of this module.
#[inline]
#[must_use]
pub fn is_command(command: &Command<'_>) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Floor, _))
}

/// Encodes a command of this module in a scope, unless all users share its source.
pub(in crate::machine) fn in_scope(command: &Command<'_>, scope: Scope) -> Option<Encoded> {
    let source = scope.encode_source(command.arguments())?;
    Some(Encoded::new((Module::Floor, command.subcommand()), command.key, &source, None).with_time(command.time))
}

pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    const FORGETS: Descriptor =
        Descriptor { is_valid: Some(is_valid), ..Descriptor::write("request.session", Keys::All, |_| 0) };
    match command.subcommand() {
        RAISE => Some(&const { Descriptor { growth: record_bytes, ..FORGETS } }),
        FORGET | FORGET_PREFIX => Some(&FORGETS),
        _ => None,
    }
}

fn is_valid(command: &Command<'_>) -> bool {
    let (_, source) = Scope::split(command.arguments());
    source.first().is_some_and(u8::is_ascii_alphabetic)
        && source.len() <= REQUEST_ID_BYTES_MAX
        && command.time >= 0
        && command.nested().next().is_none()
}

/// Applies a command to the slots that `kv` has. What becomes of a record depends on no other.
pub(in crate::machine) fn apply(
    sources: &mut Table<SourceProgress>,
    kv: &Kv,
    command: &Command<'_>,
    answer: &mut AnswerSink<'_>,
) {
    let ((scope, source), verb) = (Scope::split(command.arguments()), command.subcommand());
    let (first, floor, source) = (kv.slots().first, command.time.cast_unsigned(), Name::new(scope, source));
    let (own, mut ended) = (Name { kind: Some(MARKER), ..source }, Vec::new());
    let mut find = |slot: Slot, name: Name<'_>| {
        if verb == FORGET_PREFIX {
            let named = sources.range(slot, (Unbounded, Unbounded)).filter(|(stored, _)| has_prefix(stored, name));
            ended.extend(named.map(|(stored, _)| (slot, stored.to_vec())));
        } else {
            let named = name.visible(sources, slot);
            let named = named.filter(|(it, record)| verb == FORGET || (it.scope == scope && record.number() <= floor));
            ended.extend(named.map(|(it, _)| (slot, it.stored().to_vec())));
        }
    };
    sources.slots(..).for_each(|slot| find(slot, source));
    find(first, own);
    ended.iter().for_each(|(slot, name)| sources.change(*slot, name, |record| *record = None));
    if verb == RAISE && kv.coverage().reaches(first) {
        raise_record(sources, first, &own.stored(), floor);
    }
    answer.int(kv.slots().last.0.into());
}

/// Whether a record is visible in the scope of `prefix`, and its name is that prefix and digits.
fn has_prefix(stored: &[u8], prefix: Name<'_>) -> bool {
    let name = Name::read(prefix.kind, stored).filter(|name| overlaps(name.scope, prefix.scope));
    name.and_then(|name| name.name.strip_prefix(prefix.name)).is_some_and(|rest| rest.iter().all(u8::is_ascii_digit))
}

fn raise_record(sources: &mut Table<SourceProgress>, first: Slot, name: &[u8], floor: u64) {
    if sources.get(first, name).is_none_or(|record| record.number() < floor) {
        source::raise(sources, first, name, (floor, None), Turn::InOrder);
    }
}

/// Whether a message is at or below the floor of its source, in the group that begins at `first`.
pub(super) fn covers(sources: &Table<SourceProgress>, first: Slot, Message { source, number }: Message<'_>) -> bool {
    Name { kind: Some(MARKER), ..source }.visible(sources, first).any(|(_, floor)| number <= floor.number())
}

/// Whether a record is a floor, which does not stay with its slot.
pub(in crate::machine) fn is_record(kind: u8, name: &[u8]) -> bool {
    kind == SourceProgress::KIND && name.first() == Some(&MARKER)
}

/// Gives a successor the floors of a source group. Each is given with its first slot. A floor holds for the whole cluster, so the
/// higher one of a merge does.
pub(in crate::machine) fn inherit(
    (own, first): (&mut Table<SourceProgress>, Slot),
    (theirs, their_first): (&Table<SourceProgress>, Slot),
) {
    let records = theirs.range(their_first, (Unbounded, Unbounded));
    for (name, floor) in records.take_while(|(name, _)| name.first() == Some(&MARKER)) {
        raise_record(own, first, name, floor.number());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{EntryId, Epoch, LogIndex};
    use crate::base::slots::{SlotRange, slot_of};
    use crate::base::time::LogTime;
    use crate::machine::answer::Answer;
    use crate::machine::carried::Carried;
    use crate::machine::command::Op;
    use crate::machine::state::State;

    const ALL: SlotRange = SlotRange { first: Slot(0), last: Slot(16_383) };

    fn run(state: &mut State, command: &Command<'_>) -> Vec<u8> {
        let (id, mut answer) = (EntryId { epoch: Epoch(1), index: LogIndex(1) }, Vec::new());
        command.validate().unwrap();
        state.apply(id, slot_of(command.routing_key()), LogTime(0), command, &mut AnswerSink::into(&mut answer));
        answer
    }

    /// Sends a write that stores no key to a slot; returns whether it is new.
    fn is_new(state: &mut State, slot: u16, id: &str) -> bool {
        let mut write = Vec::new();
        Command::new(Op::Persist, key_in(Slot(slot))).encode_into(&mut write);
        let answer = run(state, &Carried { fence: None, request: Some(id.as_bytes()) }.around(&write));
        Answer::read(&answer).unwrap().0 == Answer::Int(0)
    }

    #[test]
    fn a_floor_replaces_the_records_below_it_and_still_stops_their_messages() {
        let mut state = State::new(ALL);
        (1..=100).for_each(|n| assert!(is_new(&mut state, n, &format!("feed#{n}"))));
        let before = state.used_bytes();
        for floor in [99, 50] {
            run(&mut state, &raise(Slot(7), b"feed", floor).command());
        }
        assert!(state.used_bytes() < before / 40, "{} of {before}", state.used_bytes());
        let sent = [(99, "feed#99"), (100, "feed#100"), (99, "feed#101"), (99, "other#1")];
        assert_eq!(sent.map(|(slot, id)| is_new(&mut state, slot, id)), [false, false, true, true]);
    }

    #[test]
    fn a_floor_outlives_a_split_and_a_merge() {
        let mut whole = State::new(ALL);
        run(&mut whole, &raise(Slot(0), b"feed", 10).command());
        let [mut lower, mut upper] =
            [SlotRange { last: Slot(99), ..ALL }, SlotRange { first: Slot(100), ..ALL }].map(State::new);
        lower.inherit(&mut whole, 0).unwrap();
        upper.inherit(&mut whole, 0).unwrap();
        assert!(!is_new(&mut lower, 5, "feed#10") && !is_new(&mut upper, 200, "feed#10"));
        run(&mut upper, &raise(Slot(200), b"feed", 20).command());
        let mut merged = State::new(ALL);
        merged.inherit(&mut upper, 0).unwrap();
        merged.inherit(&mut lower, 0).unwrap();
        assert_eq!(merged.used_bytes(), whole.used_bytes());
        assert!(!is_new(&mut merged, 200, "feed#20") && is_new(&mut merged, 200, "feed#21"));
    }

    #[test]
    fn a_forgotten_source_leaves_nothing_and_others_stay() {
        let mut state = State::new(ALL);
        for id in ["feed#5", "feed.0#5", "feed.1#5", "feed.topic#5"] {
            assert!(is_new(&mut state, 3, id));
        }
        run(&mut state, &raise(Slot(0), b"feed.0", 2).command());
        let answer = run(&mut state, &forget_all(Slot(0), b"feed.").command());
        assert_eq!(Answer::read(&answer).unwrap().0, Answer::Int(16_383));
        for source in ["feed", "feed.topic"] {
            assert!(!is_new(&mut state, 3, &format!("{source}#5")), "{source}");
            run(&mut state, &forget(Slot(0), source.as_bytes()).command());
        }
        assert_eq!((state.used_bytes(), state.digest()), (State::new(ALL).used_bytes(), 0));
    }

    #[test]
    fn a_replica_that_has_no_slot_yet_stores_no_floor() {
        let mut state = State::uncovered(ALL);
        run(&mut state, &raise(Slot(9), b"feed", 10).command());
        assert_eq!(state.digest(), 0);
    }
}
