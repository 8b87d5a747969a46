use super::*;
use crate::base::ids::{Epoch, Slot};
use crate::base::slots::{SlotRange, slot_of};
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::command::{Command, Op};
use crate::machine::proposed;
use crate::machine::snapshot::SnapshotSender;
use crate::machine::state::State;
use crate::protocol::serial::Purpose;

const ALL: SlotRange = SlotRange { first: Slot(0), last: Slot(16_383) };
const INCREMENT: Command<'static> = Command { number: 1, ..Command::new(Op::Increment, b"n") };

fn serial(number: u64, acknowledged: u64) -> Serial {
    Serial::new(SenderId(2), (number, acknowledged), 0)
}

fn entry(index: u64) -> EntryId {
    EntryId { epoch: Epoch(1), index: LogIndex(index) }
}

/// Applies an entry as a follower does.
fn apply(state: &mut State, (index, seconds): (u64, u64), serial: Serial, command: &Command<'_>) {
    let at = (entry(index), slot_of(b"n"), LogTime(seconds * 1_000_000_000));
    state.apply_with_receipt(at, serial, command, &mut AnswerSink::discard());
}

/// Returns the verdicts on these numbers: the integer that the write has answered, or the name of another verdict.
fn verdicts<const N: usize>(state: &mut State, numbers: [u64; N]) -> [String; N] {
    numbers.map(|number| {
        let (at, mut answer) = ((entry(99), Slot(0), LogTime(0)), Vec::new());
        let inquiry = serial(number, 0).with_purpose(Purpose::Inquiry);
        state.apply_with_receipt(at, inquiry, &Command::new(Op::Tick, b""), &mut AnswerSink::into(&mut answer));
        match Verdict::read(&answer).unwrap() {
            Verdict::Executed(_, given) if let Some((Answer::Int(value), _)) = Answer::read(given) => value.to_string(),
            other @ (Verdict::Executed(..) | Verdict::Unexecuted | Verdict::Proposed | Verdict::Forgotten) => {
                format!("{other:?}")
            }
        }
    })
}

fn copy_of(state: &mut State) -> State {
    let (mut copy, mut sender) = (State::uncovered(state.slots()), SnapshotSender::start());
    loop {
        let mut chunk = Vec::new();
        let is_last = sender.take(state, 4096, &mut chunk).unwrap().is_last;
        copy.install(&chunk, is_last).unwrap();
        if is_last {
            return copy;
        }
    }
}

#[test]
fn a_reply_is_kept_until_its_sender_has_it_and_outside_the_digest() {
    let (mut state, mut plain) = (State::new(ALL), State::new(ALL));
    for (index, serial) in (1..).zip([serial(1, 0), serial(4, 0), serial(2, 1)]) {
        apply(&mut state, (index, 0), serial, &INCREMENT);
        apply(&mut plain, (index, 0), Serial::NONE, &INCREMENT);
    }
    assert_eq!(verdicts(&mut state, [1, 2, 3, 4, 5]), ["Forgotten", "3", "Unexecuted", "2", "Unexecuted"]);
    assert_eq!(state.digest(), plain.digest());
}

#[test]
fn receipts_follow_snapshots_splits_and_merges() {
    let mut state = State::new(ALL);
    apply(&mut state, (1, 0), serial(1, 0), &INCREMENT);
    let mut source = copy_of(&mut state);
    let mut merged = State::new(ALL);
    for (first, last) in [(0, 99), (100, 16_383)] {
        let mut half = State::new(SlotRange { first: Slot(first), last: Slot(last) });
        half.inherit(&mut source, 0).unwrap();
        assert_eq!(verdicts(&mut half, [1, 2]), ["1", "Unexecuted"]);
        merged.inherit(&mut half, 0).unwrap();
    }
    assert_eq!(verdicts(&mut merged, [1, 2]), ["1", "Unexecuted"]);
}

#[test]
fn a_snapshot_without_receipts_is_that_of_a_state_that_never_had_any() {
    let chunk_of = |serial, forgets| {
        let (mut state, mut chunk) = (State::new(ALL), Vec::new());
        apply(&mut state, (1, 0), serial, &INCREMENT);
        if forgets {
            state.forget_receipts();
        }
        assert!(SnapshotSender::start().take(&mut state, 1 << 20, &mut chunk).unwrap().is_last);
        chunk
    };
    let plain = chunk_of(Serial::NONE, false);
    assert!(chunk_of(serial(1, 0), false).len() > plain.len());
    assert!(chunk_of(serial(1, 0), true) == plain);
}

#[test]
fn a_proposed_write_has_the_reply_of_its_settlement() {
    let (mut state, mut write) = (State::new(ALL), Vec::new());
    INCREMENT.encode_into(&mut write);
    apply(&mut state, (1, 0), serial(1, 0), &proposed::proposing(&INCREMENT, &write));
    let mut copy = copy_of(&mut state);
    assert_eq!(verdicts(&mut copy, [1]), ["Proposed"]);
    apply(&mut copy, (2, 0), Serial::NONE, &proposed::settling(entry(1), b"n", Ok(&write)));
    assert_eq!(verdicts(&mut copy, [1]), ["1"]);
}

#[test]
fn an_undone_write_counts_as_unexecuted() {
    let mut state = State::new(ALL);
    apply(&mut state, (1, 0), serial(1, 0), &INCREMENT);
    apply(&mut state, (2, 0), serial(1, 0).with_purpose(Purpose::Undo), &Command { number: -1, ..INCREMENT });
    assert_eq!(verdicts(&mut state, [1]), ["Unexecuted"]);
}

#[test]
fn a_write_whose_receipt_has_expired_is_never_denied() {
    let mut state = State::new(ALL);
    apply(&mut state, (1, 0), serial(1, 0), &INCREMENT);
    apply(&mut state, (2, 61), Serial::new(SenderId(4), (1, 0), 0), &INCREMENT);
    assert_eq!(verdicts(&mut copy_of(&mut state), [1, 2]), ["Forgotten", "Unexecuted"]);
}

#[test]
fn a_write_whose_receipt_found_no_room_is_never_denied() {
    let (mut receipts, mut answer, mut bytes) = (Receipts::default(), Vec::new(), Vec::new());
    AnswerSink::into(&mut answer).bulk(&vec![0; BYTES_MAX / 2]);
    (1..=2).for_each(|number| receipts.record(serial(number, 0), (entry(number), LogTime(0)), &answer));
    assert_eq!(receipts.verdict(serial(1, 0), &mut Vec::new()), Verdict::Forgotten);
    assert!(receipts.verdict(serial(2, 0), &mut Vec::new()) == Verdict::Executed(entry(2), &answer));
    assert_eq!(receipts.senders[0].answers.len(), answer.len());

    receipts.encode(&mut bytes);
    let (copy, _) = Receipts::decode(&bytes).unwrap();
    assert_eq!(copy.verdict(serial(2, 0), &mut Vec::new()), Verdict::Forgotten);
    assert!((0..bytes.len()).all(|len| Receipts::decode(&bytes[..len]).is_none()));
}

#[test]
fn writes_that_share_a_record_keep_their_own_verdicts() {
    let mut rng = fastrand::Rng::with_seed(1);
    let answers = [0, 1].map(|value| {
        let mut answer = Vec::new();
        AnswerSink::into(&mut answer).count(value);
        answer
    });
    let (mut receipts, mut model, mut index, mut answer) = (Receipts::default(), BTreeMap::new(), 0, &answers[0]);
    for number in 1..2_000_u64 {
        let acknowledged = number.saturating_sub(100);
        // Another sender's entry, another answer, a write that was lost and one that is undone each end a run.
        index += u64::from(rng.u8(..100) == 0);
        if rng.u8(..100) == 0 {
            answer = &answers[rng.usize(..2)];
        }
        if rng.u8(..100) > 0 {
            index += 1;
            receipts.record(serial(number, acknowledged), (entry(index), LogTime(0)), answer);
            model.insert(number, Verdict::Executed(entry(index), answer));
        }
        if rng.u8(..200) == 0 {
            let undone = rng.u64(acknowledged + 1..=number);
            receipts.undo(serial(undone, 0));
            model.remove(&undone);
        }
        if number % 50 == 0 {
            let mut bytes = Vec::new();
            receipts.encode(&mut bytes);
            let copy = Receipts::decode(&bytes).unwrap().0;
            assert!(copy.senders[0].receipts.len() < 30, "equal replies share records");
            for (receipts, asked) in itertools::iproduct!([&receipts, &copy], acknowledged + 1..=number + 1) {
                let expected = model.get(&asked).copied().unwrap_or(Verdict::Unexecuted);
                assert_eq!(receipts.verdict(serial(asked, 0), &mut Vec::new()), expected, "{asked} after {number}");
            }
        }
    }
}

#[test]
fn a_shared_record_ends_with_its_epoch_and_is_inherited_and_forgotten_whole() {
    let (mut receipts, mut short, mut long) = (Receipts::default(), Vec::new(), Vec::new());
    AnswerSink::into(&mut short).count(1);
    AnswerSink::into(&mut long).bulk(&vec![0; BYTES_MAX - 32]);
    let id = |number: u64| EntryId { epoch: Epoch(1 + number / 3), index: LogIndex(number) };
    (1..=4).for_each(|number| receipts.record(serial(number, 0), (id(number), LogTime(0)), &short));
    let mut heir = Receipts::default();
    heir.inherit(&receipts, 0);
    receipts.record(serial(5, 0), (id(5), LogTime(0)), &long);
    for number in 1..=4 {
        assert_eq!(heir.verdict(serial(number, 0), &mut Vec::new()), Verdict::Executed(id(number), &short));
        assert_eq!(receipts.verdict(serial(number, 0), &mut Vec::new()), Verdict::Forgotten);
    }
}

#[test]
fn a_sender_that_acknowledges_nothing_has_a_bounded_number_of_receipts() {
    let (mut receipts, mut answer) = (Receipts::default(), Vec::new());
    AnswerSink::into(&mut answer).count(1);
    (1..200_000).for_each(|number| receipts.record(serial(number, 0), (entry(number), LogTime(0)), &answer));
    assert!(receipts.senders[0].each().count() * size_of::<Receipt>() <= BYTES_MAX);
}

#[test]
fn a_group_without_writes_forgets_its_replies_by_the_clock_of_the_host() {
    let (mut state, at) = (State::new(ALL), |seconds: u64| Instant(seconds * 1_000_000_000));
    apply(&mut state, (1, 1), serial(1, 0), &INCREMENT);
    state.release_idle_receipts(at(100));
    apply(&mut state, (2, 2), serial(2, 0), &INCREMENT);
    [150, 200].into_iter().for_each(|seconds| state.release_idle_receipts(at(seconds)));
    assert_eq!(verdicts(&mut state, [1, 2, 3]), ["1", "2", "Unexecuted"]);
    state.release_idle_receipts(at(211));
    assert_eq!(verdicts(&mut state, [1, 2, 3]), ["Forgotten", "Forgotten", "Unexecuted"]);
}
