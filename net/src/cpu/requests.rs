//! Requests that are being executed somewhere, and who gets the answer.
//!
//! Every request that leaves the connection it came over, be it to the engine of this CPU, to another CPU or to another
//! node, is named by a key. Whoever executes it answers with that key, once. A key is used again only when its place in the
//! table has had 2^32 requests, so an answer that comes after its request was given up finds nothing and is dropped.
//!
//! # Time and units
//! Deadlines are on this node's monotonic clock, from when the request was sent on. They are only for requests executed
//! elsewhere: this node's own engine ends each of its requests itself.
//!
//! # Bounds
//! `limit` requests; one more is refused.

use std::collections::{BTreeSet, VecDeque};

use quorate_engine::Level;
use quorate_engine::ids::{CpuId, GroupId, LogIndex, NodeId, Slot};
use quorate_engine::time::Instant;

use super::Task;
use super::forwarding::{Lanes, Ticket};
use crate::transport::ConnId;

/// Names a request under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key(pub(crate) u64);

/// Who asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A RESP connection: part `part` of the request at place `place` of its queue.
    Resp { conn: ConnId, place: u64, part: u32 },
    /// A connection that speaks the native protocol, client or peer, under a number of its own.
    Native { conn: ConnId, number: u64 },
    /// Another CPU of this node, under a key of its own.
    Cpu { cpu: CpuId, key: u64 },
    /// This CPU itself: it settles the write that this entry has proposed, and whoever has sent that gets the answer.
    Settled { group: GroupId, index: LogIndex },
    /// The same: it loads a group from the database.
    Loaded { group: GroupId },
    /// The same: it asks a member for the stale read of this number.
    Poll { number: u64 },
}

/// Who executes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Executor {
    /// The engine of this CPU.
    Here,
    /// Another CPU of this node.
    Cpu(CpuId),
    /// Another node.
    Node(NodeId),
    /// The consistent core, asked by the control thread.
    Core,
}

/// Whether a request that gets no answer may have changed something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// It only reads.
    None,
    /// It may write.
    Write,
}

/// A request under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Underway {
    pub(crate) origin: Origin,
    pub(crate) executor: Executor,
    pub(crate) effect: Effect,
    /// The group it is for.
    pub(crate) group: GroupId,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Requests {
    rows: Vec<Row>,
    vacant: Vec<u32>,
    deadlines: VecDeque<(Instant, Key)>,
    /// Those of requests that wait longer than others, by themselves.
    patient: BTreeSet<(Instant, Key)>,
    limit: usize,
    /// Requests executed elsewhere.
    elsewhere: usize,
    /// Those of them that wait longer than others, by themselves.
    patient_len: usize,
    /// Bytes of commands that are kept.
    kept_bytes: usize,
    lanes: Lanes,
}

#[derive(Debug)]
struct Row {
    generation: u32,
    underway: Option<Underway>,
    /// What to send again if nobody has executed it; its memory stays for the next one.
    kept: Kept,
    is_kept: bool,
    is_patient: bool,
    /// Set if it was forwarded to the leader of its group.
    ticket: Option<Ticket>,
}

/// A request passed on to another node, as it can be passed on again.
#[derive(Debug)]
pub(crate) struct Kept {
    slot: Slot,
    level: Level,
    after: LogIndex,
    command: Vec<u8>,
    /// When it has taken as long as a request may, counted from when it came to this CPU.
    pub(super) deadline: Instant,
}

impl Kept {
    const NOTHING: Self =
        Self { slot: Slot(0), level: Level::Commit, after: LogIndex(0), command: Vec::new(), deadline: Instant(0) };

    pub(super) fn task(&self, underway: &Underway) -> Task<'_> {
        let Self { slot, level, after, ref command, .. } = *self;
        Task { group: underway.group, slot, command, level, after, hops: 0, effect: underway.effect }
    }
}

/// The buffer of a longer command is freed, not reused.
const REUSED_BYTES_MAX: usize = 4096;
/// Commands are not kept beyond so many bytes together, on one CPU.
const KEPT_BYTES_MAX: usize = 16 << 20;

impl Requests {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            rows: Vec::new(),
            vacant: Vec::new(),
            deadlines: VecDeque::new(),
            patient: BTreeSet::new(),
            limit,
            elsewhere: 0,
            patient_len: 0,
            kept_bytes: 0,
            lanes: Lanes::default(),
        }
    }

    /// Names a request; `None` if there are too many. `deadline`: when to give up on an executor elsewhere.
    pub(crate) fn add(&mut self, underway: Underway, deadline: Instant) -> Option<Key> {
        let index = match self.vacant.pop() {
            Some(index) => index,
            None if self.rows.len() < self.limit => {
                self.rows.push(Row {
                    generation: 1,
                    underway: None,
                    kept: Kept::NOTHING,
                    is_kept: false,
                    is_patient: false,
                    ticket: None,
                });
                u32::try_from(self.rows.len() - 1).expect("limits are far below 2^32")
            }
            None => return None,
        };
        let row = &mut self.rows[index as usize];
        row.underway = Some(underway);
        let key = Key(u64::from(row.generation) << 32 | u64::from(index));
        if underway.executor != Executor::Here {
            self.elsewhere += 1;
            // Those that were answered make room, so the list is about as long as requests are under way.
            while self.deadlines.pop_front_if(|(_, front)| !Self::is_live(&self.rows, *front)).is_some() {}
            self.deadlines.push_back((deadline, key));
        }
        Some(key)
    }

    /// As [`Requests::add`], for a request that waits longer than others by itself: their deadlines are in no order.
    ///
    /// Cost: O(log of their number), and now and then a pass over all of them.
    pub(crate) fn add_patient(&mut self, underway: Underway, deadline: Instant) -> Option<Key> {
        let key = self.add(underway, deadline)?;
        if underway.executor != Executor::Here {
            self.deadlines.pop_back();
            self.rows[index_of(key)].is_patient = true;
            self.patient_len += 1;
            if self.patient.len() > 2 * self.rows.len() {
                let Self { patient, rows, .. } = self;
                patient.retain(|(_, key)| Self::is_live(rows, *key));
            }
            self.patient.insert((deadline, key));
        }
        Some(key)
    }

    /// Puts a forwarded request in its group's lane, and keeps its command if there is room.
    pub(super) fn keep(&mut self, key: Key, task: &Task<'_>, until: Instant) {
        let bytes = task.command.len();
        let row = &mut self.rows[index_of(key)];
        row.ticket = match row.underway.map(|underway| underway.executor) {
            Some(Executor::Node(node)) if !row.is_patient => Some(self.lanes.record_sent(task.group, node)),
            _ => (task.effect == Effect::Write).then(|| self.lanes.record_blocking_write(task.group)),
        };
        if self.kept_bytes + bytes > KEPT_BYTES_MAX {
            return;
        }
        let Kept { slot, level, after, command, deadline } = &mut row.kept;
        (*slot, *level, *after, *deadline) = (task.slot, task.level, task.after, until);
        command.clear();
        command.extend_from_slice(task.command);
        row.is_kept = true;
        self.kept_bytes += bytes;
    }

    /// Returns group and command of a read that was passed on to the leader and that all nodes agree on, if its command was kept.
    pub(super) fn agreed_read(&self, key: Key) -> Option<(GroupId, &[u8])> {
        let row = self.rows.get(index_of(key)).filter(|_| Self::is_live(&self.rows, key))?;
        let underway = row.underway.filter(|underway| underway.effect == Effect::None)?;
        (row.is_kept && row.kept.level == Level::Coherent).then_some((underway.group, &row.kept.command))
    }

    /// As [`Requests::take`], with what was kept of it.
    pub(super) fn take_kept(&mut self, key: Key) -> Option<(Underway, Option<Kept>)> {
        self.group_of(key)?;
        let row = &mut self.rows[index_of(key)];
        let kept = std::mem::take(&mut row.is_kept).then(|| std::mem::replace(&mut row.kept, Kept::NOTHING));
        self.kept_bytes -= kept.as_ref().map_or(0, |kept| kept.command.len());
        Some((self.take(key)?, kept))
    }

    /// Returns the group of a request that is in flight.
    pub(super) fn group_of(&self, key: Key) -> Option<GroupId> {
        let row = self.rows.get(index_of(key)).filter(|_| Self::is_live(&self.rows, key))?;
        row.underway.map(|underway| underway.group)
    }

    /// Records that a forwarded request was refused by a node that does not lead its group. Returns its sequence number.
    pub(super) fn record_refused(&mut self, key: Key, retry_at: Instant) -> Option<u64> {
        let group = self.group_of(key)?;
        let ticket = self.rows[index_of(key)].ticket.take()?;
        self.lanes.record_refused(group, ticket, retry_at);
        Some(ticket.sequence)
    }

    pub(super) fn lanes(&self) -> &Lanes {
        &self.lanes
    }

    /// Lets new requests for a group overtake those in flight to its failed leader.
    pub(super) fn abandon(&mut self, group: GroupId) {
        self.lanes.abandon(group);
    }

    /// Takes a request that is answered; `None` if it was given up before.
    pub(crate) fn take(&mut self, key: Key) -> Option<Underway> {
        let row = self.rows.get_mut(index_of(key))?;
        if u64::from(row.generation) != key.0 >> 32 {
            return None;
        }
        let underway = row.underway.take()?;
        if std::mem::take(&mut row.is_kept) {
            self.kept_bytes -= row.kept.command.len();
            if row.kept.command.len() > REUSED_BYTES_MAX {
                row.kept = Kept::NOTHING;
            }
        }
        if let Some(ticket) = row.ticket.take() {
            self.lanes.record_ended(underway.group, ticket);
        }
        row.generation = row.generation.wrapping_add(1).max(1);
        self.vacant.push(u32::try_from(index_of(key)).expect("masked"));
        if underway.executor != Executor::Here {
            self.elsewhere -= 1;
            self.patient_len -= usize::from(std::mem::take(&mut row.is_patient));
        }
        Some(underway)
    }

    /// Has requests for a group that `executor` was to execute be late at `deadline`. Cost: one pass over the table.
    pub(super) fn hasten(&mut self, executor: Executor, group: GroupId, deadline: Instant) {
        for key in self.keys_of(executor) {
            if self.rows[index_of(key)].underway.is_some_and(|underway| underway.group == group) {
                self.patient.insert((deadline, key));
            }
        }
    }

    /// Returns a request whose executor has not answered in time; it is still there to be taken.
    pub(crate) fn next_late(&mut self, now: Instant) -> Option<Key> {
        while let Some((_, key)) = self.deadlines.pop_front_if(|(deadline, _)| *deadline <= now) {
            if Self::is_live(&self.rows, key) {
                return Some(key);
            }
        }
        while let Some((_, key)) = self.patient.first().copied().filter(|(deadline, _)| *deadline <= now) {
            self.patient.pop_first();
            if Self::is_live(&self.rows, key) {
                return Some(key);
            }
        }
        None
    }

    /// Takes all requests that wait by themselves elsewhere.
    pub(crate) fn take_patient(&mut self) -> Vec<Underway> {
        let patient = core::mem::take(&mut self.patient);
        patient.into_iter().filter_map(|(_, key)| self.take(key)).collect()
    }

    /// Returns the keys of all requests that `executor` is to execute. Cost: one pass over the table.
    pub(crate) fn keys_of(&self, executor: Executor) -> Vec<Key> {
        let rows = self.rows.iter().enumerate();
        let rows = rows.filter(|(_, row)| row.underway.is_some_and(|underway| underway.executor == executor));
        rows.map(|(index, row)| Key(u64::from(row.generation) << 32 | index as u64)).collect()
    }

    /// Returns when the next request has to be given up.
    pub(crate) fn next_deadline(&mut self) -> Option<Instant> {
        if self.elsewhere == 0 {
            // What is left are deadlines of requests that were answered.
            self.deadlines.clear();
            self.patient.clear();
        }
        let patient = self.patient.first().map(|(deadline, _)| *deadline);
        self.deadlines.front().map(|(deadline, _)| *deadline).into_iter().chain(patient).min()
    }

    fn is_live(rows: &[Row], key: Key) -> bool {
        rows.get(index_of(key)).is_some_and(|row| u64::from(row.generation) == key.0 >> 32 && row.underway.is_some())
    }

    /// Returns how many other nodes and CPUs are to execute, without those that wait there by themselves: they are no work.
    pub(super) fn elsewhere_len(&self) -> usize {
        self.elsewhere - self.patient_len
    }

    /// Returns how many are under way.
    pub(crate) fn len(&self) -> usize {
        self.rows.len() - self.vacant.len()
    }
}

/// Returns the place of a request in the table.
fn index_of(key: Key) -> usize {
    usize::try_from(key.0 & u64::from(u32::MAX)).expect("32 bits")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn underway(executor: Executor) -> Underway {
        Underway { origin: Origin::Cpu { cpu: CpuId(0), key: 7 }, executor, effect: Effect::Write, group: GroupId(0) }
    }

    #[test]
    fn requests_that_wait_by_themselves_are_no_work_for_others() {
        let (mut requests, there) = (Requests::new(3), underway(Executor::Cpu(CpuId(1))));
        requests.add(underway(Executor::Here), Instant(0)).expect("room");
        let patient = requests.add_patient(there, Instant(0)).expect("room");
        assert_eq!(requests.elsewhere_len(), 0);
        requests.take(patient);
        let in_its_place = requests.add(there, Instant(0)).expect("room");
        assert_eq!(requests.elsewhere_len(), 1);
        requests.take(in_its_place);
        assert_eq!(requests.elsewhere_len(), 0);
    }

    #[test]
    fn a_request_is_answered_once() {
        let mut requests = Requests::new(2);
        let key = requests.add(underway(Executor::Here), Instant(0)).expect("room");
        assert!(requests.take(key).is_some());
        assert_eq!(requests.take(key), None);
        let again = requests.add(underway(Executor::Here), Instant(0)).expect("room");
        assert_ne!(key, again);
        assert_eq!(requests.take(key), None);
        assert!(requests.take(again).is_some());
    }

    #[test]
    fn full_is_a_value() {
        let mut requests = Requests::new(1);
        assert!(requests.add(underway(Executor::Here), Instant(0)).is_some());
        assert_eq!(requests.add(underway(Executor::Here), Instant(0)), None);
    }

    #[test]
    fn only_requests_elsewhere_are_given_up() {
        let mut requests = Requests::new(8);
        let here = requests.add(underway(Executor::Here), Instant(1)).expect("room");
        let answered = requests.add(underway(Executor::Node(NodeId(2))), Instant(1)).expect("room");
        let late = requests.add(underway(Executor::Node(NodeId(2))), Instant(2)).expect("room");
        requests.take(answered);
        assert_eq!(requests.next_deadline(), Some(Instant(1)));
        assert_eq!(requests.next_late(Instant(1)), None);
        assert_eq!(requests.next_late(Instant(2)), Some(late));
        requests.take(late);
        assert_eq!(requests.next_deadline(), None);
        assert!(requests.take(here).is_some());
    }

    #[test]
    fn who_waits_longer_holds_up_nobody() {
        let mut requests = Requests::new(8);
        let patient = requests.add_patient(underway(Executor::Node(NodeId(2))), Instant(9)).expect("room");
        let other = requests.add(underway(Executor::Node(NodeId(2))), Instant(2)).expect("room");
        assert_eq!(requests.next_deadline(), Some(Instant(2)));
        assert_eq!(requests.next_late(Instant(2)), Some(other));
        requests.take(other);
        assert_eq!((requests.next_deadline(), requests.next_late(Instant(8))), (Some(Instant(9)), None));
        // Once its leader has a successor, it is not waited for that long.
        requests.hasten(Executor::Node(NodeId(2)), GroupId(1), Instant(3));
        assert_eq!(requests.next_deadline(), Some(Instant(9)), "that was another group");
        requests.hasten(Executor::Node(NodeId(2)), GroupId(0), Instant(3));
        assert_eq!(requests.next_late(Instant(3)), Some(patient));
        requests.take(patient);
        assert_eq!(requests.next_late(Instant(9)), None);
    }

    #[test]
    fn what_a_lost_node_was_to_execute_is_found() {
        let mut requests = Requests::new(8);
        requests.add(underway(Executor::Node(NodeId(3))), Instant(9)).expect("room");
        let lost = requests.add(underway(Executor::Node(NodeId(2))), Instant(9)).expect("room");
        assert_eq!(requests.keys_of(Executor::Node(NodeId(2))), [lost]);
        requests.take(lost);
        assert_eq!(requests.keys_of(Executor::Node(NodeId(2))), []);
    }
}
