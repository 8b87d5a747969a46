//! The shard's reports of committed changes and messages, and its queries to other nodes.

use super::change_scan::ChangeScan;
use super::pending::Requester;
use super::relay::{Changes, Message, MessageRelay, Watchers, Watches};
use super::router::Task;
use super::{Host, Shard};
use crate::base::ids::{GroupId, NodeId};
use crate::base::scheduler::{Backlog, Budget, Job};
use crate::base::time::{Instant, earlier};
use crate::machine::command::{Command, push_item};
use crate::machine::extension::routing::Kind;

/// Who follows the changes of which groups.
#[derive(Debug, Default)]
pub(super) struct Following {
    /// `None` while no client of the node follows changes.
    scan: Option<ChangeScan>,
    watches: Watches,
    watchers: Watchers,
    pub(super) messages: MessageRelay,
}

impl Following {
    pub(super) fn forget(&mut self, node: NodeId) {
        self.watchers.forget(node);
        self.messages.forget(node);
        self.watches.forget(node);
    }

    #[inline]
    pub(super) fn wake_at(&self) -> Option<Instant> {
        let of_changes = earlier(self.watchers.wake_at(), self.watches.wake_at());
        earlier(of_changes, self.messages.wake_at())
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.scan.is_none() && self.watchers.is_empty()
    }
}

impl<O: Copy> Shard<O> {
    /// Starts or stops delivering the messages of this shard's groups.
    #[inline]
    pub fn follow_messages(&mut self, now: Instant, is_wanted: bool) {
        if is_wanted != self.following.messages.is_subscribed() {
            self.following.messages.set_subscribed(now, is_wanted);
        }
    }

    /// Whether a first subscriber can be confirmed. Until then, [`Host::miss_messages`] may stand for messages before its time.
    #[must_use]
    pub fn has_begun_messages(&self, now: Instant) -> bool {
        self.following.messages.has_begun(now)
    }

    /// Starts or stops reporting changes to [`Host::changed`].
    pub fn follow_changes(&mut self, is_wanted: bool) {
        self.following.scan = is_wanted.then(|| ChangeScan::new(&self.engine, self.table()));
        self.following.watches.clear();
        self.engine.set_subscribed(is_wanted);
        self.review_following();
    }

    /// Whether changes are reported to the host.
    #[must_use]
    pub fn is_following(&self) -> bool {
        self.following.scan.is_some()
    }

    /// Whether some changes come from other nodes now.
    #[must_use]
    pub fn is_relaying(&self) -> bool {
        self.following.watches.wake_at().is_some()
    }

    /// Whether some changes would come from other nodes, so that following them takes a round trip to begin.
    #[must_use]
    pub fn needs_relay(&self) -> bool {
        self.table().groups().any(|group| !self.table().is_member(group))
    }

    /// Whether every change from now on is reported, or else a reset of its group.
    #[must_use]
    pub fn has_begun_following(&self, now: Instant) -> bool {
        self.following.watches.have_begun(now)
    }

    /// Whether this shard receives all changes of one of its groups. It must reach a write quorum as well as the leader, since a
    /// node that is partitioned together with the leader would miss a failover.
    #[must_use]
    pub fn receives_changes(&self, host: &impl Host<O>, group: GroupId) -> bool {
        let Some(config) = self.table().active(group) else { return false };
        let is_reached = |node| node == self.pending.node() || host.link_to(node, group).is_some();
        let reached = || config.members.iter().filter(|member| is_reached(member.node)).count();
        let has_source = if self.following.watches.contains(group) {
            // A cache answers from copies, which a change may not have reached yet.
            self.following.watches.is_continuous(group) && !self.rules.is_cache()
        } else {
            self.holds(group) && self.engine.hears(group)
        };
        has_source && is_reached(config.leader) && reached() >= config.write_quorum
    }

    /// Handles the bytes of a [relay message](super::router::Message::Relay).
    pub fn receive_relay(&mut self, host: &mut impl Host<O>, from: NodeId, bytes: &[u8]) {
        match Message::decode(bytes) {
            None => {}
            Some(Message::Watch(requests)) => self.following.watchers.handle(host.now(), &self.engine, from, requests),
            Some(Message::Changes(batches)) => {
                self.following.watches.handle(host, self.pending.router.table(), batches)
            }
            Some(Message::WatchMessages(requests)) => {
                self.following.messages.handle_watch(host.now(), &self.engine, from, requests)
            }
            Some(Message::Publications(batches)) => self.following.messages.handle_batches(host, batches),
            Some(Message::Detour(detour)) => self.following.messages.handle_detour(host, &self.engine, detour),
        }
        self.review_following();
    }

    /// Sends a query of the host to the CPU of `node` that owns `group`, once. It arrives as a
    /// [host query](super::router::Message::HostQuery).
    pub fn ask_node(
        &mut self,
        host: &mut impl Host<O>,
        origin: O,
        (node, group): (NodeId, GroupId),
        (kind, query): (u8, &[u8]),
    ) {
        let (mut value, mut bytes) = (Vec::new(), Vec::new());
        Self::query(kind, query, &mut value).encode_into(&mut bytes);
        let task = Task::new(group, self.table().slots_around(group).first, &bytes);
        let unreachable = format!("UNAVAILABLE this node has no connection to node {node}; retry shortly");
        self.ask_replica(host, Requester::Host(origin), &task, Some(node), &unreachable);
    }

    /// Returns the command that carries a query of the host. `value` must be empty.
    pub fn query<'a>(kind: u8, query: &[u8], value: &'a mut Vec<u8>) -> Command<'a> {
        push_item(value, query);
        Kind::HostQuery.command(kind.into(), value)
    }

    /// Reports and relays what was committed in this turn.
    #[inline(never)]
    pub(super) fn report_changes(&mut self, host: &mut impl Host<O>, replaced: &[GroupId]) {
        let Following { scan, watches, watchers, .. } = &mut self.following;
        let (engine, table) = (&self.engine, self.pending.router.table());
        if let Some(scan) = scan {
            watches.review(host, (engine, table), scan);
            let is_local = |group: &&GroupId| !watches.contains(**group);
            for group in replaced.iter().filter(is_local) {
                scan.restart(engine, table, *group, &mut |changed| host.changed(changed));
            }
            for group in self.followed.iter().filter(is_local) {
                scan.advance(engine, table, *group, &mut |changed| host.changed(changed));
            }
        }
        if !watchers.is_empty() {
            self.send_changes(host);
            self.review_following();
        }
    }

    /// Sends other nodes the changes that they watch. It must keep up with the writes, or the log would leave them behind.
    fn send_changes(&mut self, host: &mut impl Host<O>) {
        let is_due = !self.followed.is_empty() || self.following.watchers.wake_at().is_some_and(|at| at <= host.now());
        let slice = if is_due { self.scheduler().try_enter(Job::Changes, Backlog::FULL) } else { None };
        let mut budget = if slice.is_some() { *self.scheduler().budget() } else { Budget::of_steps(0) };
        for &group in &self.followed {
            self.following.watchers.record_commit(group, self.engine.told(group).unwrap_or_default());
        }
        let changes = Changes { engine: &self.engine, table: self.pending.router.table() };
        self.following.watchers.end_turn(host, &changes, self.pending.node(), &self.followed, &mut budget);
        if let Some(slice) = slice {
            *self.scheduler().budget() = budget;
            self.scheduler().leave(slice);
        }
    }

    #[cfg(feature = "testing")]
    pub(crate) fn is_relayed(&self, group: GroupId) -> bool {
        self.following.watches.contains(group)
    }

    fn review_following(&mut self) {
        self.engine.follow(!self.following.is_idle() || self.rules.has_sink());
    }
}
