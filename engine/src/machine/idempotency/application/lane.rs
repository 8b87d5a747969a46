//! Request ids whose replies the client releases.
//!
//! A *lane* is a numbered sequence of one client's writes, each sent after the reply to the one before. A slot has one record per
//! lane. A higher number executes and replaces it, the same number gets its reply, and a lower one is refused with `FORGOTTEN`. So
//! a release needs no message or log entry of its own.
//!
//! The id is an [`ApplicationId`](super::ApplicationId) with a deadline. Its contents are the number, and its name begins with
//! another byte, so it never replaces the reply to an id that an application has chosen.
//!
//! # Invariants
//! - L1. A record lasts until the latest deadline of the requests that it has replaced, so none of them executes again.
//! - L2. A leader offers lanes in the name of a session, because clients of the previous release use them only then.
//! - L3. A client abandons a lane unless its write succeeds. That write may still be waiting for a database, and must not be
//!   overtaken.

use super::{Contents, Lifetime, SCOPE_BYTES, push_head};
use crate::base::time::LogTime;
use crate::machine::command::{Command, Op};

/// Begins the name of a lane's record.
pub(super) const MARKER: u8 = 1;
/// Older releases ignore the value of [`Op::SessionTime`].
const WANTED: &[u8] = b"lanes";
/// A suffix at or below this one offers positions. A higher negative one offers only lanes.
const ORDER_OFFERED: i64 = -(1 << 33);

/// Encodes the id of a lane's write. `name` has 1 to 64 bytes, and is unique in the slot. It must be hard to guess,
/// because a write to any key of the slot with the same name and number gets the stored reply.
#[must_use]
pub fn encode(name: &[u8], number: u64, deadline: LogTime) -> Vec<u8> {
    let mut id = Vec::with_capacity(32 + name.len());
    push_head(Lifetime::Until(deadline), Contents::numbered(number), &mut id);
    // All hash tags of a slot share the record.
    id.extend([MARKER; SCOPE_BYTES]);
    id.extend_from_slice(name);
    id
}

/// Returns the command that opens a session, and asks whether the cluster has lanes.
#[must_use]
pub fn open_session(key: &[u8]) -> Command<'_> {
    Command { value: WANTED, ..Command::new(Op::SessionTime, key) }
}

/// Returns the number that a leader puts at the end of a session's name. A negative one offers lanes, and one of
/// [`ORDER_OFFERED`] or less offers positions too.
pub(crate) fn session_suffix(command: &Command<'_>, group: i64) -> i64 {
    if command.value == WANTED { ORDER_OFFERED - group } else { group }
}

#[cfg(test)]
mod tests {
    use super::super::ApplicationId;
    use super::super::tests::{Replica, SECOND_NS};
    use super::*;
    use crate::base::ids::{EntryId, Epoch, LogIndex, Slot};
    use crate::base::slots::{SlotRange, slot_of};
    use crate::machine::answer::{Answer, AnswerSink};
    use crate::machine::carried::Carried;
    use crate::machine::state::State;

    const ENTRY: EntryId = EntryId { epoch: Epoch(1), index: LogIndex(1) };

    fn increment(id: &[u8], fence: Option<EntryId>) -> Vec<u8> {
        let (mut write, mut bytes) = (Vec::new(), Vec::new());
        Command { number: 1, ..Command::new(Op::Increment, b"k") }.encode_into(&mut write);
        Carried { fence, request: Some(id) }.around(&write).encode_into(&mut bytes);
        bytes
    }

    fn write(lane: &[u8], number: u64, deadline_s: u64) -> Vec<u8> {
        increment(&encode(lane, number, LogTime(deadline_s * SECOND_NS)), None)
    }

    #[test]
    fn a_write_releases_the_earlier_ones_of_its_lane_and_no_others() {
        let (mut replica, mut own) = (Replica::new(), Vec::new());
        ApplicationId::encode_into(b"k", b"a", Contents::default(), Lifetime::Until(LogTime(9 * SECOND_NS)), &mut own);
        let first = [increment(&own, None), write(b"b", 1, 9), write(b"a", 3, 9)];
        assert_eq!(first.each_ref().map(|bytes| replica.apply(1, bytes)), ["Int(1)", "Int(2)", "Int(3)"]);
        let before = replica.state.used_bytes();
        for number in [4, 4, 5, 6, 7, 7] {
            assert_eq!(replica.apply(1, &write(b"a", number, 9)), format!("Int({number})"));
        }
        assert_eq!(replica.state.used_bytes(), before);
        assert_eq!(first.map(|bytes| replica.apply(1, &bytes)), ["Int(1)", "Int(2)", "FORGOTTEN"]);
    }

    #[test]
    fn a_released_write_stays_refused_after_the_deadline_of_its_successor() {
        let (mut replica, released) = (Replica::new(), write(b"a", 1, 20));
        assert_eq!(replica.apply(1, &released), "Int(1)");
        assert_eq!(replica.apply(1, &write(b"a", 2, 10)), "Int(2)");
        assert_eq!([9, 10, 19, 20].map(|second| replica.apply(second, &released)), ["FORGOTTEN"; 4]);
    }

    #[test]
    fn a_refusal_is_final() {
        let (mut replica, id) = (Replica::new(), encode(b"a", 1, LogTime(9 * SECOND_NS)));
        assert_eq!([Some(ENTRY), None].map(|fence| replica.apply(1, &increment(&id, fence))), ["FENCED"; 2]);
    }

    #[test]
    fn a_lane_outlives_a_split_and_a_merge() {
        let (mut replica, writes) = (Replica::new(), [1, 2].map(|number| write(b"a", number, 9)));
        assert_eq!(writes.each_ref().map(|bytes| replica.apply(1, bytes)), ["Int(1)", "Int(2)"]);
        let all = replica.state.slots();
        for slots in [SlotRange { first: slot_of(b"k"), ..all }, all] {
            let mut source = core::mem::replace(&mut replica.state, State::new(slots));
            replica.state.inherit(&mut source, 0).unwrap();
            assert_eq!(writes.each_ref().map(|bytes| replica.apply(2, bytes)), ["FORGOTTEN", "Int(2)"]);
        }
    }

    #[test]
    fn lanes_and_positions_are_offered_on_request() {
        for (command, expected) in [(open_session(b"k"), true), (Command::new(Op::SessionTime, b"k"), false)] {
            for group in [0, 70] {
                let command = Command { number: session_suffix(&command, group), ..command };
                let mut reply = Vec::new();
                Replica::new().state.apply(ENTRY, Slot(0), LogTime(0), &command, &mut AnswerSink::into(&mut reply));
                let Some((Answer::Bulk(session), _)) = Answer::read(&reply) else { panic!("{reply:?}") };
                let suffix = str::from_utf8(session).unwrap().split_once('.').map(|(_, suffix)| suffix.parse::<i64>());
                assert_eq!(suffix.is_some_and(|suffix| suffix.unwrap() <= ORDER_OFFERED), expected);
            }
        }
    }
}
