//! Finds out what became of the writes that a leader has left unanswered.
//!
//! ```text
//!             lost connection, new leader, UNKNOWN              inquiry            inquiry
//!  in flight ──────────────────────────────────────▶ in doubt ─────────▶ executed ─────────▶ the reply from its receipt
//!      ▲                                               │ inquiry:
//!      └──── parked, in its old place in the lane ◀────┘ not executed
//! ```
//!
//! A write in doubt keeps its token, its copy and its place in the lane, which stays closed until every doubt is resolved. It gets a
//! new serial when it is sent again, so each serial is sent as a write only once. The second inquiry waits for what the write would, such
//! as a database or further copies. That may take long, so the lane does not wait for it.
//!
//! # Bounds
//! A write is in doubt until its request timeout has passed; a claim for [`CLAIM_PATIENCE`] longer. One without a copy is never.

use core::time::Duration;

use super::{
    Connection, EXECUTOR_GRACE, Executor, Failure, InFlight, Path, RESEND_AFTER, Retry, Router, StoredTask, Task,
    patience,
};
use crate::base::ids::{GroupId, NodeId, Slot};
use crate::base::time::Instant;
use crate::group::Level;
use crate::group::output::Token;
use crate::protocol::serial::{SenderId, Serial};

/// A pop that is given up may lose an element, and its client is used to waiting.
const CLAIM_PATIENCE: Duration = Duration::from_secs(30);

/// The next step for a write in doubt.
pub(crate) enum Inquiry<L> {
    /// Send this task to this leader.
    Send(StoredTask, NodeId, Path<L>),
    Wait,
    GiveUp,
}

impl<O: Copy> Router<O> {
    /// Sets the sender that the serials of this CPU name. A write that is sent before that has no serial.
    pub(crate) fn set_sender(&mut self, sender: SenderId) {
        self.requests.numbers_mut().sender = Some(sender);
    }

    /// Notes that leaders may let the writes of different connections pass each other.
    pub(crate) fn expect_passing(&mut self) {
        self.requests.expect_passing();
    }

    #[inline]
    pub(crate) fn has_sender(&self) -> bool {
        self.requests.numbers().sender.is_some()
    }

    /// Returns the serial that this CPU has given to a write in flight.
    #[inline]
    pub(crate) fn serial_of(&self, token: Token) -> Serial {
        self.requests.kept(token).map_or(Serial::NONE, StoredTask::serial)
    }

    /// Notes the order of a write that the local engine has appended without a serial. It is resolved from the log if this node
    /// is deposed.
    #[inline]
    pub(crate) fn track_appended(&mut self, token: Token) {
        self.last_deadline = Instant(self.last_deadline.0.saturating_add(1));
        self.requests.record_arrival(token, self.last_deadline, true);
    }

    /// Notes the order of any other request that the local engine executes. A write gets a copy and a serial, which is returned.
    #[inline]
    pub(crate) fn track_local(&mut self, token: Token, task: &Task<'_>) -> Serial {
        self.last_deadline = Instant(self.last_deadline.0.saturating_add(1));
        self.requests.record_arrival(token, self.last_deadline, false);
        if !task.command.op.is_write() {
            return Serial::NONE;
        }
        let wait = patience(task);
        if self.requests.kept(token).is_none() {
            self.requests.keep_copy(token, task, self.last_deadline.saturating_add(wait));
        }
        self.requests.number(token, self.table.short_epoch(task.group), !wait.is_zero())
    }

    /// Has later requests wait for those that the local engine has not answered, now that it no longer leads their group.
    #[cold]
    pub(crate) fn handle_deposed(&mut self, group: GroupId) {
        self.requests.enter_local_in_lane(group);
    }

    /// Has a claim wait for another CPU as long as that may be in doubt about it.
    pub(crate) fn extend_for_claim(&mut self, now: Instant, token: Token) {
        let longest = 2 * self.request_timeout + CLAIM_PATIENCE + EXECUTOR_GRACE;
        self.requests.wait_until(token, now.saturating_add(longest));
    }

    /// Puts a write in doubt, if it has a serial and time left. Returns whether it is in doubt.
    #[cold]
    pub(crate) fn try_doubt(&mut self, now: Instant, token: Token) -> bool {
        if let Some(until) = self.requests.doubted_until(token) {
            return now < until;
        }
        let Some((task, until)) = self.requests.kept(token).map(StoredTask::task).zip(self.requests.kept_until(token))
        else {
            return false;
        };
        let until = if task.is_claim() {
            until.saturating_add(CLAIM_PATIENCE)
        } else {
            until.min(now.saturating_add(self.request_timeout).max(self.last_deadline))
        };
        // A leader's own timeout ends at about the same time, and its error says more.
        let is_in_doubt = task.serial.is_some() && until.since(now) > RESEND_AFTER;
        if is_in_doubt {
            self.requests.doubt(token, until);
            self.inquiries.insert((now, token));
        }
        is_in_doubt
    }

    /// Takes the next write that an inquiry is due for. `path_to` is as for [`Router::unpark`].
    pub(crate) fn next_inquiry<L>(
        &mut self,
        now: Instant,
        path_to: impl Fn(NodeId, GroupId) -> Option<Path<L>>,
    ) -> Option<(Token, Inquiry<L>)> {
        if core::mem::take(&mut self.has_new_leader) {
            while let Some((_, token)) = self.inquiries.last().copied().filter(|(at, _)| *at > now) {
                self.inquiries.pop_last();
                self.inquiries.insert((now, token));
            }
        }
        let (_, token) = self.inquiries.first().copied().filter(|(at, _)| *at <= now)?;
        self.inquiries.pop_first();
        let Some((task, until)) = self.forwarded(token).zip(self.requests.doubted_until(token)) else {
            return Some((token, Inquiry::Wait));
        };
        // A successor has the receipts of its sources. The slot of other commands on a whole group may be that of any group.
        let is_retired = self.table.is_retired(task.group);
        if until <= now || (is_retired && task.is_group_wide() && !task.command.op.is_keyless()) {
            return Some((token, Inquiry::GiveUp));
        }
        let group = if is_retired { self.table.group_of(task.slot) } else { task.group };
        let leader = self.table.leader(group).filter(|leader| !self.distances.is_down(*leader));
        let Some((leader, path)) = leader.and_then(|leader| Some((leader, path_to(leader, group)?))) else {
            self.inquire_again(now, token);
            return Some((token, Inquiry::Wait));
        };
        let level = if task.level == Level::Accepted { Level::Commit } else { task.level };
        // It is neither kept nor sent on, like a request that was forwarded here.
        let (serial, hops) = (task.serial.inquiry(self.is_executed(token)), u8::from(matches!(path, Path::Local)));
        let inquiry = StoredTask::of(&Task { group, level, serial, hops, resent_in: None, ..task });
        Some((token, Inquiry::Send(inquiry, leader, path)))
    }

    /// Names a request that has found the table full, if it is an inquiry.
    #[cold]
    pub(crate) fn begin_inquiry(
        &mut self,
        now: Instant,
        origin: O,
        executor: Executor,
        task: &Task<'_>,
    ) -> Option<Token> {
        let request = InFlight { origin, executor, effect: task.effect(), group: task.group };
        let deadline = now.saturating_add(self.request_timeout + EXECUTOR_GRACE);
        if task.serial.is_inquiry() { self.requests.add_inquiry(request, deadline) } else { None }
    }

    /// Returns the requester of a request in flight.
    pub(crate) fn origin_of(&self, token: Token) -> Option<O> {
        self.requests.get(token).map(|request| request.origin)
    }

    /// Whether a write in doubt is known to have been executed.
    pub(crate) fn is_executed(&self, token: Token) -> bool {
        self.requests.is_executed(token)
    }

    /// Lets later requests go on behind a write that was executed, and asks for its reply.
    pub(crate) fn record_executed(&mut self, now: Instant, token: Token, connection: Connection) {
        self.requests.record_executed(token, connection);
        self.inquiries.insert((now, token));
    }

    /// Repeats an inquiry that has brought no verdict, after a pause.
    pub(crate) fn inquire_again(&mut self, now: Instant, token: Token) {
        if self.requests.get(token).is_some() {
            self.inquiries.insert((now.saturating_add(RESEND_AFTER), token));
        }
    }

    /// Takes a write that stays in doubt, to be ended.
    pub(crate) fn take_unresolved(&mut self, token: Token) -> Option<(InFlight<O>, Failure)> {
        self.requests.take(token).map(|request| (request, Failure::Unanswered(request.executor)))
    }

    /// Gives a plain write of the local engine the copy that its entry held. Returns its group, if it is such a write.
    pub(crate) fn restore_copy(&mut self, token: Token, slot: Slot, command: &[u8]) -> Option<GroupId> {
        let (request, until) = self.requests.get(token).copied().zip(self.requests.plain_until(token))?;
        debug_assert_eq!(request.executor, Executor::Here);
        self.requests.keep_copy(token, &Task::new(request.group, slot, command), until);
        Some(request.group)
    }

    /// Parks a write that was not executed in loss generation `loss_gen`, or returns it to be ended.
    pub(crate) fn resend(
        &mut self,
        now: Instant,
        (token, loss_gen): (Token, u64),
        connection: Connection,
        retry_of: impl FnOnce(O) -> Retry,
    ) -> Option<(InFlight<O>, Failure)> {
        self.requeue((now, now), (token, connection), Some(loss_gen), retry_of)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::slots::SlotMap;
    use crate::machine::command::{Command, Op};
    use crate::shard::router::Action;

    /// Returns a router with one row and no routes, and a write.
    fn just_started() -> (Router<()>, Vec<u8>) {
        let mut write = Vec::new();
        Command::new(Op::Set, b"k").encode_into(&mut write);
        (Router::new(NodeId(1), SlotMap::new(1).unwrap(), Duration::from_secs(1), 1), write)
    }

    #[test]
    fn a_full_table_has_room_for_inquiries_only() {
        let ((mut router, write), now, leader) = (just_started(), Instant(0), Executor::Node(NodeId(2)));
        let write = Task { serial: Serial::new(SenderId(2), (1, 0), 0), ..Task::new(GroupId(0), Slot(0), &write) };
        let inquiry = Task { serial: write.serial.inquiry(false), ..write };
        assert!(router.begin_task(now, (), leader, &write).is_some());
        assert_eq!(router.begin_inquiry(now, (), leader, &write), None);
        let token = router.begin_inquiry(now, (), leader, &inquiry).unwrap();
        assert_eq!(router.begin_inquiry(now, (), leader, &inquiry), None);
        assert!(router.complete(token).is_some());
        assert_eq!(router.begin_task(now, (), leader, &write), None, "the vacant row is not for writes");
    }

    /// The sender may hear of a takeover first. A refusal of its first writes would let its later ones overtake them.
    #[test]
    #[cfg(feature = "testing")]
    fn a_new_leader_takes_a_forwarded_request_before_it_hears_of_its_activation() {
        let config = crate::config::Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, ..Default::default() };
        let cluster = crate::testing::cluster::Cluster::start(3, 1, 3, 2, config);
        let (own, group, (_, write)) = (NodeId(2), GroupId(0), just_started());
        let mut router = Router::new(own, SlotMap::new(1).unwrap(), Duration::from_secs(1), 1);
        router.update(
            cluster.now(),
            group,
            crate::shard::router::GroupUpdate::of(cluster.core(), cluster.record(group).config_update()),
            None,
        );
        assert_eq!(router.table().leader(group), Some(NodeId(1)));
        let task = Task { hops: 1, ..Task::new(group, Slot(0), &write) };
        let path_to = |node| Some(if node == own { Path::Local } else { Path::Remote(()) });
        assert_eq!(router.route(cluster.now(), (), &task, path_to), Some(Action::Execute));
    }

    #[test]
    #[cfg(feature = "testing")]
    fn a_new_leader_ends_the_pause_between_inquiries() {
        let config = crate::config::Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, ..Default::default() };
        let cluster = crate::testing::cluster::Cluster::start(3, 1, 3, 2, config);
        let ((mut router, write), now, group) = (just_started(), cluster.now(), GroupId(0));
        let token = router.begin_task(now, (), Executor::Node(NodeId(2)), &Task::new(group, Slot(0), &write)).unwrap();
        router.inquire_again(now, token);
        let mut update = cluster.record(group).config_update();
        for (leader, is_due) in [(2, false), (2, false), (3, true)] {
            (update.version, update.active.leader) = (update.version + 1, NodeId(leader));
            router.update(now, group, crate::shard::router::GroupUpdate::of(cluster.core(), update.clone()), None);
            assert_eq!(router.next_inquiry(now, |_, _| None::<Path<()>>).is_some(), is_due);
        }
    }

    #[test]
    fn a_node_without_a_route_sends_a_forwarded_request_back() {
        let route = |hops| {
            let (mut router, write) = just_started();
            let task = Task { hops, ..Task::new(GroupId(0), Slot(0), &write) };
            router.route(Instant(0), (), &task, |_| None::<Path<()>>)
        };
        assert_eq!(route(1), Some(Action::Fail(Failure::Refused)));
        assert_eq!(route(0), Some(Action::Fail(Failure::Unreachable)));
    }
}
