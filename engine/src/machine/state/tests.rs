use proptest::prelude::*;

use super::super::automaton::{Chart, Occurrence, Rule};
use super::super::carried::Carried;
use super::super::command::{Flags, push_item};
use super::super::pending::{Said, Terms};
use super::*;
use crate::base::ids::{Epoch, GroupId, LogIndex};
use crate::base::slots::{SlotMap, hash_tag};
use crate::base::time::nanos;
use crate::machine::answer::Answer;
use crate::machine::idempotency::request::SESSION_NS;
use crate::machine::leases::lease::{LEASE_TTL_MIN, LeaseVerb};
use crate::machine::snapshot::{Damaged, SnapshotSender};

fn empty() -> State {
    State::new(SlotMap::new(1).expect("one partition").slots_of(GroupId(0)))
}

fn id(index: u64) -> EntryId {
    EntryId { epoch: Epoch(1), index: LogIndex(index) }
}

/// Appends a chunk, and returns whether it is the last one.
fn take(sender: &mut SnapshotSender, state: &mut State, bytes: usize, out: &mut Vec<u8>) -> Result<bool, Damaged> {
    sender.take(state, bytes, out).map(|taken| taken.is_last)
}

#[test]
fn what_memory_has_changed_is_given_to_nobody() {
    let mut state = empty();
    for number in 0..20 {
        let key = format!("{{slot}}{number}");
        let command = Command { value: b"value", ..Command::new(Op::Set, key.as_bytes()) };
        state.apply(id(1 + number), slot_of(b"slot"), LogTime(0), &command, &mut AnswerSink::discard());
    }
    assert_eq!(take(&mut SnapshotSender::start(), &mut state, usize::MAX, &mut Vec::new()), Ok(true));
    assert!(state.corrupt(b"{slot}7", Damage::Byte));
    assert_eq!(take(&mut SnapshotSender::start(), &mut state, usize::MAX, &mut Vec::new()), Err(Damaged));
}

/// What a replica lacks of a slot is sent at once, and so is a key: neither must become so long that no message takes it.
#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn a_slot_takes_no_more_than_can_be_sent() {
    let mut state = empty();
    let mut index = 0;
    let mut answer_to = |command: &Command<'_>| {
        index += 1;
        let mut told = Vec::new();
        state.apply(id(index), slot_of(b"slot"), LogTime(0), command, &mut AnswerSink::into(&mut told));
        match Answer::read(&told) {
            Some((Answer::Error(why), _)) => String::from_utf8_lossy(why).into_owned(),
            _ => "done".to_owned(),
        }
    };
    let name = |number: usize| format!("{{slot}}{number:0>900}");
    let mut put_field = |number: usize, value: &[u8]| {
        let mut list = Vec::new();
        [name(number).as_bytes(), value].iter().for_each(|item| push_item(&mut list, item));
        answer_to(&Command { value: &list, ..Command::new(Op::HashSet, b"{slot}") })
    };
    let (too_long, value) = ("ERR hash exceeds maximum allowed size (64 MiB)", vec![b'x'; 1 << 20]);
    // 64 MiB, less one field.
    assert!((0..63).all(|number| put_field(number, &value) == "done"));
    assert_eq!(put_field(63, &value), too_long);
    // What is there already can be written again.
    assert_eq!(put_field(5, &value), "done");
    let mut increment = |number: usize| {
        answer_to(&Command { number: 1, value: name(number).as_bytes(), ..Command::new(Op::HashIncrement, b"{slot}") })
    };
    assert_eq!((100..2_000).map(&mut increment).find(|told| told != "done").as_deref(), Some(too_long));
    let protect = |number: usize| {
        let flags = Flags(LeaseVerb::Protect as u8);
        answer_to(&Command { flags, ..Command::new(Op::Lease, name(number).as_bytes()) })
    };
    let refused = (0..200_000).map(protect).position(|told| told.starts_with("OVERLOAD the leases"));
    assert!(refused.is_some_and(|count| count > 100_000), "{refused:?}");
}

/// What keys hold that a copy does not have yet decides nothing about the rest of their slot.
#[test]
fn a_copy_notes_what_its_source_notes() {
    let mut source = empty();
    let slot = slot_of(b"slot");
    let mut fields = Vec::new();
    [b"f", b"1"].iter().for_each(|item| push_item(&mut fields, *item));
    let hash = Command { value: &fields, ..Command::new(Op::HashSet, b"{slot}b") };
    for (index, command) in [(1, Command::new(Op::Set, b"{slot}a")), (2, hash)] {
        source.apply(id(index), slot, LogTime(0), &command, &mut AnswerSink::discard());
    }
    let (mut copy, mut sender, mut chunk) = (State::uncovered(source.slots()), SnapshotSender::start(), Vec::new());
    assert_eq!(take(&mut sender, &mut source, 1, &mut chunk), Ok(false));
    assert_eq!(copy.install(&chunk, false), Ok(()));
    // An error for whoever has the hash.
    let mut increment = Vec::new();
    Command { number: 1, ..Command::new(Op::Increment, b"{slot}b") }.encode_into(&mut increment);
    let numbered = Carried { fence: None, request: Some(b"feed#1") }.around(&increment);
    for state in [&mut source, &mut copy] {
        state.apply(id(3), slot, LogTime(0), &numbered, &mut AnswerSink::discard());
    }
    chunk.clear();
    assert_eq!(take(&mut sender, &mut source, usize::MAX, &mut chunk), Ok(true));
    assert_eq!(copy.install(&chunk, true), Ok(()));
    assert_eq!(copy.digest(), source.digest());
}

/// One random write of any kind, alone or with something that it brings.
fn any_write() -> impl Strategy<Value = Vec<u8>> {
    let carried = (write(), prop::option::of(0_u64..20), prop::option::of(0_u8..12));
    prop_oneof![6 => write(), 3 => record(), 3 => carried.prop_map(|(bytes, fence, request)| {
        if Command::check(&bytes).expect("generated well").op.is_keyless() {
            return bytes;
        }
        // Of a client, or of a source.
        let request = request.map(|number| if number < 6 { format!("0-{number}") } else { format!("s#{number}") });
        let carried = Carried { fence: fence.map(id), request: request.as_ref().map(|id| id.as_bytes()) };
        let mut out = Vec::new();
        carried.around(&bytes).encode_into(&mut out);
        out
    })]
}

/// Has a write that brings a low token bring the right one, if there is a lease.
fn proved(state: &State, time: LogTime, bytes: &[u8]) -> Vec<u8> {
    let command = Command::check(bytes).expect("generated well");
    let carried = (command.op == Op::Carry).then(|| Carried::read(&command)).flatten();
    let Some((carried, inner)) = carried.filter(|(carried, _)| carried.fence.is_some_and(|token| token.index.0 < 15))
    else {
        return bytes.to_vec();
    };
    let mut told = Vec::new();
    let resource = Command::new(Op::LeaseInfo, hash_tag(inner.routing_key()));
    state.read(time, &resource, &mut AnswerSink::into(&mut told));
    // It comes third in the map, behind "holder" and who that is, and is called "token".
    let nth = |number| {
        let (Answer::Map { mut rest, .. }, _) = Answer::read(&told)? else { return None };
        for _ in 0..number {
            rest = Answer::read(rest)?.1;
        }
        Answer::read(rest)
    };
    let Some((Answer::Bulk(text), _)) = nth(3) else { return bytes.to_vec() };
    let index = core::str::from_utf8(text).ok().and_then(|text| text.split_once('-')).expect("a place in the log").1;
    let fence = Some(id(index.parse().expect("a number")));
    let mut out = Vec::new();
    Carried { fence, ..carried }.around(command.value).encode_into(&mut out);
    out
}

/// One random command about a lease, a request or a business request, over the slots of the same few keys.
fn record() -> impl Strategy<Value = Vec<u8>> {
    (0_u8..20, 0_u8..12, 0_i64..400, 0_u8..3).prop_map(|(what, key, time, who)| {
        let name = format!("{{{}}}k{key}", key % 3).into_bytes();
        let tag = [b'0' + key % 3];
        let (who, none) = ([b'a' + who], Vec::new());
        let ttl = i64::try_from(nanos(LEASE_TTL_MIN)).expect("short");
        let mut value = Vec::new();
        let command = match what {
            0..=5 => {
                let value = if [0, 3].contains(&what) { &who[..] } else { b"" };
                let is_on_tag = time % 2 == 0 || [0, 4].contains(&what);
                let key = if is_on_tag { &tag[..] } else { &name };
                let number = if what == 0 { ttl } else { 0 };
                Command { flags: Flags(what), number, value, ..Command::new(Op::Lease, key) }
            }
            6 => Command { flags: Flags(6), time, ..Command::new(Op::Lease, &tag) },
            16 => Command { flags: Flags(7), number: ttl, value: &who, ..Command::new(Op::Lease, &tag) },
            18 => Command { flags: Flags(3), value: &who, ..Command::new(Op::Pending, &name) },
            19 => Command { flags: Flags(2), ..Command::new(Op::Machine, &name) },
            17 => Command { flags: Flags(8), ..Command::new(Op::Lease, &tag) },
            7 => Command { value: &who, ..Command::new(Op::LeaseRenew, b"") },
            8 => {
                let id = format!("0-{}", time % 6).into_bytes();
                value.extend(id);
                Command { value: &value, ..Command::new(Op::RequestClose, &name) }
            }
            9 | 10 => {
                let terms = Terms {
                    id: &who,
                    payload: &tag,
                    need: 2,
                    keep: 300,
                    parties: &none,
                    must: &none,
                    matching: &none,
                    fields: &none,
                };
                terms.encode(&mut value);
                Command { time, value: &value, ..Command::new(Op::Pending, &name) }
            }
            11 => {
                push_item(&mut value, &name);
                value.extend_from_slice(&who);
                Command { flags: Flags(2), time: 10 * time, value: &value, ..Command::new(Op::Pending, &name) }
            }
            13 => {
                value.extend(format!("0-{}", time % 6).into_bytes());
                // Answers are due at the end of their session, and as many nanoseconds later as their entries have numbers.
                let time = i64::try_from(SESSION_NS).expect("ten minutes") + time / 2;
                Command { number: i64::from(key), time, value: &value, ..Command::new(Op::RequestForget, b"") }
            }
            14 if time % 3 == 0 => {
                let mut rules = Vec::new();
                let rule = |from, to| Rule { from, event: b"e", to, action: b"", above: None, below: None, count: 0 };
                [rule(b"a", b"b"), rule(b"b", b"a")].iter().for_each(|rule| rule.push_into(&mut rules));
                Chart::new(b"a", &rules).encode(&mut value);
                Command { value: &value, ..Command::new(Op::Machine, &name) }
            }
            14 => {
                Occurrence { event: b"e", value: None, at_ns: 0 }.encode(&mut value);
                Command { flags: Flags(1), value: &value, ..Command::new(Op::Machine, &name) }
            }
            _ => {
                Said { id: &who, by: &tag, refusal: None, fields: &none }.encode(&mut value);
                Command { flags: Flags(1), value: &value, ..Command::new(Op::Pending, &name) }
            }
        };
        let mut bytes = Vec::new();
        command.encode_into(&mut bytes);
        bytes
    })
}

/// One random write over a few keys of all types.
fn write() -> impl Strategy<Value = Vec<u8>> {
    let ops = prop::sample::select(vec![
        Op::Set,
        Op::SetMany,
        Op::SetRange,
        Op::Append,
        Op::Increment,
        Op::IncrementFloat,
        Op::GetDelete,
        Op::GetExpire,
        Op::Delete,
        Op::Expire,
        Op::Persist,
        Op::HashSet,
        Op::HashDelete,
        Op::HashIncrement,
        Op::HashIncrementFloat,
        Op::Flush,
        Op::Expired,
    ]);
    (ops, any::<u8>(), -3_i64..200, 0_i64..200, 0_u8..12, prop::collection::vec(0_u8..4, 0..40)).prop_map(
        |(op, flags, number, time, key, value)| {
            let name = format!("{{{}}}k{key}", key % 3).into_bytes();
            let mut list = Vec::new();
            push_item(&mut list, if op.keys_are_items() { &name } else { b"f" });
            push_item(&mut list, if op == Op::Delete { &name } else { b"7" });
            let has_items =
                [Op::SetMany, Op::Delete, Op::HashSet, Op::HashDelete, Op::HashIncrementFloat].contains(&op);
            let value = if has_items {
                list
            } else if op == Op::IncrementFloat {
                b"1.5".to_vec()
            } else {
                value
            };
            // Flushing every seventeenth time would leave nothing to look at.
            let op = if op == Op::Flush && key > 0 { Op::Set } else { op };
            let flags = Flags(flags & !Flags::ABSOLUTE.0);
            let mut bytes = Vec::new();
            Command { op, flags, number, time, key: &name, value: &value }.encode_into(&mut bytes);
            bytes
        },
    )
}

proptest! {
    /// Whatever is written while a snapshot is under way, whatever the sizes of its chunks: the copy ends up equal.
    #[test]
    #[ignore = "slow; `.ci/run properties` runs it"]
    fn a_snapshot_converges_while_writes_go_on(
        before in prop::collection::vec(any_write(), 0..60),
        during in prop::collection::vec(any_write(), 0..60),
        chunk_bytes in 1_usize..200,
        writes_per_chunk in 0_usize..5,
    ) {
        let mut source = empty();
        let mut index = 0;
        let mut run = |states: &mut [&mut State], bytes: &[u8]| {
            index += 1;
            let proved = proved(&*states[0], LogTime(10 * index), bytes);
            let command = Command::check(&proved).expect("generated well");
            // That of the last answer which is forgotten.
            let forgets = (command.op == Op::RequestForget).then(|| b'0' + u8::try_from(command.number % 3).expect("small"));
            let of_key = || if command.op.is_keyless() { Slot(0) } else { slot_of(command.routing_key()) };
            let slot = forgets.map_or_else(of_key, |tag| slot_of(&[tag]));
            for state in states {
                state.apply(id(index), slot, LogTime(10 * index), &command, &mut AnswerSink::discard());
            }
        };
        for bytes in &before {
            run(&mut [&mut source], bytes);
        }
        source.check();
        let mut copy = State::uncovered(source.slots());
        let mut sender = SnapshotSender::start();
        let mut during = during.iter();
        loop {
            for bytes in during.by_ref().take(writes_per_chunk) {
                run(&mut [&mut source, &mut copy], bytes);
                // Whatever is written while the scrub goes on, it finds nothing.
                prop_assert_ne!(source.scrub(&mut 1), Scrubbed::Damaged);
                prop_assert_ne!(copy.scrub(&mut 2), Scrubbed::Damaged);
            }
            let mut chunk = Vec::new();
            let is_last = take(&mut sender, &mut source, chunk_bytes, &mut chunk).expect("no damage");
            prop_assert_eq!(copy.install(&chunk, is_last), Ok(()));
            copy.check();
            if is_last {
                break;
            }
        }
        for bytes in during {
            run(&mut [&mut source, &mut copy], bytes);
        }
        source.check();
        copy.check();
        prop_assert_eq!(copy.digest(), source.digest());
        prop_assert_eq!(copy.used_bytes(), source.used_bytes());
        prop_assert_eq!(copy.next_deadline(), source.next_deadline());
    }

    #[test]
    fn hostile_chunks_are_values(chunk in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut state = State::uncovered(empty().slots());
        let _ = state.install(&chunk, false);
        state.check();
    }
}
