use super::*;
use crate::machine::extension::transaction::Verdict;

#[test]
fn a_reused_draft_has_nothing_of_its_last_batch() {
    let (state, mut draft) = (State::new(SlotRange { first: Slot(0), last: Slot(16383) }), Draft::new(Slot(0)));
    for key in [b"a", b"b", b"a"] {
        draft.move_to(slot_of(key));
        let increment = Command { number: 1, ..Command::new(Op::Increment, key) };
        let expire = Command { time: 1000, ..Command::new(Op::Expire, key) };
        assert!([increment, expire].iter().all(|write| draft.replay(&state, LogTime(0), write)));
        draft.store_of(&state, key).with_text(key, |found| assert_eq!(found, Ok(Some(&b"1"[..]))));
        assert!(draft.keys.next_deadline().is_some());
        draft.keys.check();
        draft.clear(&mut Garbage::default());
        assert!(!draft.decides(key));
        assert_eq!((draft.keys.key_count(), draft.keys.next_deadline()), (0, None));
    }
}

#[test]
fn a_draft_executes_a_logged_transaction_by_its_verdict() {
    let slot = slot_of(b"t");
    let mut state = State::new(SlotRange { first: slot, last: slot });
    let set = Command { value: b"5", ..Command::new(Op::Set, b"{t}a") };
    state.apply(EntryId::START, slot, LogTime(0), &set, &mut AnswerSink::discard());
    let mut transfer = Transaction::default();
    transfer.push(&Command { number: -2, ..Command::new(Op::Increment, b"{t}a") });
    transfer.push(&Command { number: 2, ..Command::new(Op::Increment, b"{t}b") });
    let (transfer, mut draft) = (transfer.build(), Draft::new(slot));
    let limits = transaction::Limits { answer_bytes_max: 1 << 20, value_bytes_max: 1 << 20 };
    for verdict in [Verdict::Commit, Verdict::Abort] {
        let logged = transaction::decided(&transfer.command(), verdict, limits);
        assert!(draft.replay(&state, LogTime(0), &Command::decode(&logged).unwrap()));
        for (key, text) in [(b"{t}a", b"3"), (b"{t}b", b"2")] {
            draft.store_of(&state, key).with_text(key, |found| assert_eq!(found, Ok(Some(&text[..]))));
        }
    }
}

#[test]
fn the_keys_of_a_large_draft_are_freed_in_steps() {
    let slot = slot_of(b"t");
    let (state, mut draft) = (State::new(SlotRange { first: slot, last: slot }), Draft::new(slot));
    for number in 0..=KEYS_AT_ONCE {
        assert!(draft.replay(&state, LogTime(0), &Command::new(Op::Set, format!("{{t}}{number}").as_bytes())));
    }
    let mut garbage = Garbage::default();
    draft.clear(&mut garbage);
    assert!(!draft.decides(b"{t}0") && draft.keys.key_count() == 0);
    draft.keys.check();
    garbage.free(&mut Budget::of_steps(1));
    assert!(!garbage.is_empty());
    garbage.free(&mut { Budget::UNLIMITED });
    assert!(garbage.is_empty());
}
