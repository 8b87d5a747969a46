use core::time::Duration;

use super::*;
use crate::base::feature::UpgradeStage;
use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex};
use crate::base::slots::{SlotMap, SlotRange, slot_of};
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::application::{ApplicationId, Contents};
use crate::machine::custom::Call;
use crate::machine::state::State;
use crate::machine::{caller, proposed};

const SECOND_NS: u64 = 1_000_000_000;

struct Replica {
    state: State,
    last: EntryId,
    time: LogTime,
}

impl Replica {
    fn new() -> Self {
        let state = State::new(SlotMap::new(1).unwrap().slots_of(GroupId(0)));
        Self { state, last: EntryId { epoch: Epoch(1), index: LogIndex(0) }, time: LogTime(0) }
    }

    /// Returns the number or word, or the error's code.
    fn run(&mut self, command: &Command<'_>) -> String {
        let mut answer = Vec::new();
        self.last.index = self.last.index.next();
        self.state.apply(self.last, slot_of(b"k"), self.time, command, &mut AnswerSink::into(&mut answer));
        self.state.check();
        let (answer, _) = Answer::read(&answer).unwrap();
        if let Answer::Error(text) | Answer::Word(text) = answer {
            return String::from_utf8_lossy(text).split(' ').next().unwrap().to_owned();
        }
        format!("{answer:?}")
    }

    fn apply(&mut self, write: &[u8]) -> String {
        self.run(&Command::check(write).unwrap())
    }

    fn propose(&mut self, write: &[u8]) -> String {
        self.run(&proposed::proposing(&Command::check(write).unwrap(), write))
    }
}

fn position(number: u64, after: u64) -> Position {
    Position { client: [7; CLIENT_BYTES], number, after, deadline: LogTime(10 * SECOND_NS) }
}

fn increment(position: Position, id: Option<&str>) -> Vec<u8> {
    let mut write = Vec::new();
    Command { number: 1, ..Command::new(Op::Increment, b"k") }.encode_into(&mut write);
    let id = id.and_then(|id| ApplicationId::encode(b"k", id.as_bytes(), Contents::default(), Duration::from_secs(60)));
    encode_envelope(Carried { fence: None, request: id.as_deref() }, Some(position), &write)
}

#[test]
fn a_write_waits_for_its_predecessor_and_a_retry_gets_its_reply() {
    let mut replica = Replica::new();
    let [first, second] = [increment(position(4, 0), Some("a")), increment(position(9, 4), Some("b"))];
    let replies = [&second, &first, &second, &first, &second].map(|write| replica.apply(write));
    assert_eq!(replies, ["OUTOFORDER", "Int(1)", "Int(2)", "Int(1)", "Int(2)"]);
}

#[test]
fn a_write_that_was_given_up_never_follows_a_later_one() {
    for id in [None, Some("a")] {
        let (mut replica, delayed) = (Replica::new(), increment(position(1, 0), id));
        assert_eq!(replica.apply(&increment(position(2, 0), None)), "Int(1)");
        for second in [0, 9, 10, 11] {
            replica.time = LogTime(second * SECOND_NS);
            assert_eq!(replica.apply(&delayed), "FORGOTTEN");
        }
    }
}

#[test]
fn clients_do_not_wait_for_each_other() {
    let (mut replica, other) = (Replica::new(), Position { client: [8; CLIENT_BYTES], ..position(1, 0) });
    assert_eq!([position(5, 0), other].map(|it| replica.apply(&increment(it, None))), ["Int(1)", "Int(2)"]);
}

#[test]
fn the_order_outlives_a_split_and_a_merge() {
    let mut replica = Replica::new();
    assert_eq!(replica.apply(&increment(position(2, 0), None)), "Int(1)");
    let all = replica.state.slots();
    for slots in [SlotRange { first: slot_of(b"k"), ..all }, all] {
        let mut source = core::mem::replace(&mut replica.state, State::new(slots));
        replica.state.inherit(&mut source, 0).unwrap();
        assert_eq!(replica.apply(&increment(position(1, 0), None)), "FORGOTTEN");
    }
    assert_eq!(replica.apply(&increment(position(3, 2), None)), "Int(2)");
}

#[test]
fn a_write_that_waits_for_a_database_keeps_its_place() {
    let mut replica = Replica::new();
    let [first, second, third] =
        [1, 2, 3].map(|number| increment(position(number, number - 1), Some(&number.to_string())));
    assert_eq!(replica.propose(&second), "OUTOFORDER");
    let proposals = [&first, &second, &first].map(|write| {
        assert_eq!(replica.propose(write), "QUEUED");
        (replica.last, write)
    });
    assert_eq!(replica.apply(&third), "OUTOFORDER");
    let replies = proposals.map(|(id, write)| replica.run(&proposed::settling(id, b"k", Ok(write))));
    assert_eq!(replies, ["Int(1)", "Int(2)", "Int(1)"]);
    assert_eq!(replica.apply(&third), "Int(3)");
}

#[test]
fn a_position_needs_all_its_bytes() {
    let write = increment(position(1, 0), None);
    let write = Command::check(&write).unwrap();
    assert!(Command { key: &write.key[1..], ..write }.validate().is_err());
}

#[test]
fn a_call_keeps_its_position_when_a_node_adds_the_user() {
    let call = Call::new(b"k", "book", b"").encode();
    let sent = encode_envelope(Carried::default(), Some(position(2, 1)), call.as_bytes());
    let logged = caller::attribute(&Command::check(&sent).unwrap(), Some("ann"), UpgradeStage::Finalized).unwrap();
    assert_eq!(Position::of(&Command::check(&logged).unwrap()), Some(position(2, 1)));
}
