//! Keeps a shard's position in the messages of each of its groups, and asks their leaders for what follows.
//!
//! # Invariants
//! I1. The host gets the messages of a group in log order, each once, and those of a retired group before its successors'.
//! I2. Whenever messages are skipped, the host is told before it gets a later one. That includes those before the start of a watch,
//! so a host confirms its first subscriber only once the watches [have begun](Subscription::has_begun).
//!
//! # Bounds
//! One position per group. A review looks at each group once.

use super::path::{Address, Path};
use super::{BEGIN_WITHIN, Batch, END_WITHIN, Message, Outgoing, RENEW_EVERY, RETRY_EVERY, Request, Start};
use crate::base::ids::{GroupId, NodeId, Slot};
use crate::base::planted;
use crate::base::time::Instant;
use crate::machine::publication::Publication;
use crate::protocol::topology::Relays;
use crate::shard::router::RoutingTable;
use crate::shard::{Host, Published};
use crate::util::flat::FlatMap;

#[derive(Debug, Default)]
pub(super) struct Subscription {
    /// `None` while the node has no subscribers.
    began_at: Option<Instant>,
    watches: FlatMap<GroupId, Watch>,
    /// The version of the routing table at the last review.
    version: Option<u64>,
    review_at: Instant,
    renew_at: Instant,
    last_number: u64,
}

#[derive(Debug)]
struct Watch {
    /// Where the next batch must begin.
    start: Start,
    loss_gen: u64,
    /// One of the group's slots. Its leader is asked, because a successor's leader has the retired group's messages too.
    slot: Slot,
    /// The retired groups that must end first (I1).
    predecessors: Vec<GroupId>,
    /// The node that has the current request; `None` if a new one is needed.
    source: Option<NodeId>,
    number: u64,
    /// When to repeat a request that has had no reply.
    retry_at: Option<Instant>,
    retired_at: Option<Instant>,
    has_ended: bool,
}

impl Watch {
    fn has_begun(&self) -> bool {
        matches!(self.start, Start::Beginning | Start::After(_))
    }
}

impl Subscription {
    pub(super) fn begin(&mut self, now: Instant) {
        self.began_at = Some(now);
    }

    /// Ends all watches. Their leaders drop them when they are not renewed.
    pub(super) fn end(&mut self) {
        *self = Self { last_number: self.last_number, ..Self::default() };
    }

    /// Notes that batches from a node may have been lost.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.watches.values_mut().for_each(|watch| _ = watch.source.take_if(|source| *source == node));
        self.review_at = Instant(0);
    }

    /// Delivers the batches that continue their watches.
    pub(super) fn handle<O>(&mut self, host: &mut impl Host<O>, batches: Vec<Batch<Publication>>) {
        for Batch { group, number, start, last, items, is_final } in batches {
            let Some(watch) = self.watches.get_mut(&group).filter(|watch| watch.number == number) else { continue };
            if start != watch.start {
                (watch.source, self.review_at) = (None, Instant(0));
                continue;
            }
            (watch.start, watch.retry_at, watch.has_ended) = (Start::After(last), None, is_final);
            if items.is_none() {
                host.miss_messages(group);
            }
            for publication in items.iter().flatten() {
                for (channel, payload) in publication.messages() {
                    host.deliver_message(&Published { group, index: publication.index(), channel, payload });
                }
            }
            if is_final {
                self.review_at = Instant(0);
            }
        }
    }

    /// Follows the routing table, and sends the requests that are due. Returns those for the node `own`.
    #[inline(never)]
    pub(super) fn review<O>(
        &mut self,
        host: &mut impl Host<O>,
        own: NodeId,
        table: &RoutingTable,
        relays: &Relays,
    ) -> Vec<Request> {
        let now = host.now();
        if self.version.replace(table.version()) != Some(table.version()) {
            table.groups().for_each(|group| self.follow_group(host, table, group));
        }
        let ending = self.end_retired(host, table);
        let is_renewal = self.renew_at <= now;
        if is_renewal {
            self.renew_at = now.saturating_add(RENEW_EVERY);
        }
        let (mut outgoing, mut local, retry_at) = (Outgoing(Vec::new()), Vec::new(), now.saturating_add(RETRY_EVERY));
        self.review_at = self.renew_at;
        for (&group, watch) in &mut self.watches {
            let leader = table.leader(table.group_of(watch.slot));
            let path = leader.and_then(|to| Path::choose(&*host, relays, Address { from: own, to, group }));
            if (path.is_none() && leader != Some(own)) || watch.predecessors.iter().any(|it| ending.contains(it)) {
                self.review_at = self.review_at.min(retry_at);
                continue;
            }
            if watch.source != leader {
                self.last_number += 1;
                (watch.number, watch.source, watch.retry_at) = (self.last_number, leader, Some(now));
                if let (true, Start::After(index)) = (planted::is(planted::messages::LAST_ENTRY_REPEATED), watch.start)
                {
                    watch.start = Start::After(index.previous());
                }
            }
            if is_renewal || watch.retry_at.is_some_and(|at| at <= now) {
                watch.retry_at = watch.retry_at.map(|_| retry_at);
                let request = Request { group, number: watch.number, start: watch.start };
                match path {
                    Some(path) if path.is_direct() => outgoing.push(path.link, request),
                    Some(path) => path.send(host, &Message::WatchMessages(vec![request])),
                    None => local.push(request),
                }
            }
            self.review_at = watch.retry_at.map_or(self.review_at, |at| at.min(self.review_at));
        }
        outgoing.send(host, Message::WatchMessages);
        local
    }

    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.began_at.is_some()
    }

    pub(super) fn is_due(&self, now: Instant, table: &RoutingTable) -> bool {
        self.review_at <= now || self.version != Some(table.version())
    }

    /// Whether all watches have begun, or have had their time.
    pub(super) fn has_begun(&self, now: Instant) -> bool {
        let is_ready = self.version.is_some() && self.watches.values().all(Watch::has_begun);
        self.began_at.is_some_and(|at| is_ready || now.since(at) >= BEGIN_WITHIN)
    }

    pub(super) fn wake_at(&self) -> Option<Instant> {
        (!self.watches.is_empty()).then_some(self.review_at)
    }

    /// Adds the watch of a live group of this CPU, or restarts it after an accepted loss.
    fn follow_group<O>(&mut self, host: &mut impl Host<O>, table: &RoutingTable, group: GroupId) {
        if host.other_owner(group).is_some() {
            return;
        }
        let origin = table.successor(group).map(|successor| &successor.origin);
        let loss_gen = table.loss_gen(group).max(origin.map_or(0, |origin| origin.loss_gen));
        let known = self.watches.get(&group);
        if known.is_some_and(|watch| watch.loss_gen == loss_gen) {
            return;
        }
        let predecessors: Vec<GroupId> = origin.iter().flat_map(|it| &it.sources).map(|(source, _)| *source).collect();
        let continues = |source| self.watches.get(source).is_some_and(|it| it.has_begun() && it.loss_gen == loss_gen);
        let start = if known.is_some_and(Watch::has_begun) {
            // Its position may be beyond the end of the log now.
            host.miss_messages(group);
            Start::Now
        } else if origin.is_some() && predecessors.iter().all(continues) {
            Start::Beginning
        } else {
            Start::Now
        };
        let (slot, (source, retry_at, retired_at)) = (table.slots_around(group).first, Default::default());
        self.watches.insert(
            group,
            Watch { start, loss_gen, slot, predecessors, source, number: 0, retry_at, retired_at, has_ended: false },
        );
    }

    /// Ends the watches of retired groups that have sent everything or have had their time. Returns the other retired ones.
    fn end_retired<O>(&mut self, host: &mut impl Host<O>, table: &RoutingTable) -> Vec<GroupId> {
        let (now, mut ending) = (host.now(), Vec::new());
        self.watches.retain(|&group, watch| {
            if !table.is_retired(group) {
                return true;
            } else if watch.has_ended || planted::is(planted::messages::RETIRED_GROUP_ABANDONED) {
                return false;
            } else if !watch.has_begun() || now.since(*watch.retired_at.get_or_insert(now)) >= END_WITHIN {
                host.miss_messages(group);
                return false;
            }
            ending.push(group);
            true
        });
        ending
    }
}
