//! Relays the pub/sub messages of committed entries to the nodes that have subscribers.
//!
//! Unlike changes, messages always come from the leader, also to a node with a replica. They so arrive one hop after the commit,
//! while followers stay lazy and an entry without messages costs nothing. A leader's own node watches it without a connection.

use std::sync::Arc;

use super::path::{Address, Detour, Path};
use super::subscription::Subscription;
use super::watchers::{ITEM_BYTES, Read, Topic, Watchers};
use super::{Batch, Message, Request, Start};
use crate::base::ids::{GroupId, LogIndex, NodeId};
use crate::base::planted;
use crate::base::scheduler::Budget;
use crate::base::time::{Instant, earlier};
use crate::engine::Engine;
use crate::machine::publication::Publication;
use crate::protocol::entry::BODY_BYTES_MAX;
use crate::protocol::topology::{Relays, Topology};
use crate::shard::Host;
use crate::shard::router::RoutingTable;

/// Only a batch of one entry is larger.
const BATCH_BYTES: usize = 1 << 20;

/// Both ends of the relay at one shard.
#[derive(Debug, Default)]
pub(in crate::shard) struct MessageRelay {
    subscription: Subscription,
    watchers: Watchers,
    relays: Relays,
}

impl MessageRelay {
    pub(in crate::shard) fn set_subscribed(&mut self, now: Instant, is_wanted: bool) {
        if is_wanted { self.subscription.begin(now) } else { self.subscription.end() }
    }

    pub(in crate::shard) fn set_topology(&mut self, own: NodeId, topology: &Topology) {
        self.relays.update(own, &Arc::new(topology.clone()));
    }

    pub(in crate::shard) fn forget(&mut self, node: NodeId) {
        self.watchers.forget(node);
        self.subscription.forget(node);
    }

    /// Brings the positions of a group's watchers up to date. Its next leader may be a new replica, which cannot tell that the
    /// entries before its snapshot had no messages.
    pub(in crate::shard) fn on_reconfigured(&mut self, now: Instant, group: GroupId) {
        self.watchers.reply_to_all(now, group);
    }

    pub(in crate::shard) fn handle_watch(
        &mut self,
        now: Instant,
        engine: &Engine,
        node: NodeId,
        requests: Vec<Request>,
    ) {
        self.watchers.handle(now, engine, node, requests);
    }

    pub(in crate::shard) fn handle_batches<O>(&mut self, host: &mut impl Host<O>, batches: Vec<Batch<Publication>>) {
        self.subscription.handle(host, batches);
    }

    pub(in crate::shard) fn handle_detour<O>(&mut self, host: &mut impl Host<O>, engine: &Engine, detour: Detour) {
        let Address { from, to, .. } = detour.address;
        if to != engine.replica_id().node {
            return detour.forward(host);
        }
        match detour.decode() {
            Some(Message::WatchMessages(requests)) => self.handle_watch(host.now(), engine, from, requests),
            Some(Message::Publications(batches)) => self.handle_batches(host, batches),
            Some(Message::Watch(_) | Message::Changes(_) | Message::Detour(_)) | None => {}
        }
    }

    /// Sends the requests and batches that are due.
    #[inline]
    pub(in crate::shard) fn end_turn<O>(&mut self, host: &mut impl Host<O>, engine: &mut Engine, table: &RoutingTable) {
        if self.is_subscribed() && self.subscription.is_due(host.now(), table) {
            let own = engine.replica_id().node;
            let requests = self.subscription.review(host, own, table, &self.relays);
            self.handle_watch(host.now(), engine, own, requests);
        }
        if engine.outboxes_mut().has_changed() || self.watchers.wake_at().is_some() {
            self.send(host, engine);
        }
    }

    /// Sends the batches that are due.
    #[inline(never)]
    pub(in crate::shard) fn send<O>(&mut self, host: &mut impl Host<O>, engine: &mut Engine) {
        let changed = engine.outboxes_mut().take_changed();
        let topic = Messages { engine, relays: &self.relays };
        // A message that waited for a later turn could be overtaken by its writer's next `PUBLISH`.
        let budget = &mut { Budget::UNLIMITED };
        let own = self.watchers.end_turn(host, &topic, engine.replica_id().node, &changed, budget);
        self.subscription.handle(host, own);
    }

    #[inline]
    pub(in crate::shard) fn is_subscribed(&self) -> bool {
        self.subscription.is_active()
    }

    pub(in crate::shard) fn has_begun(&self, now: Instant) -> bool {
        self.subscription.has_begun(now)
    }

    pub(in crate::shard) fn wake_at(&self) -> Option<Instant> {
        earlier(self.watchers.wake_at(), self.subscription.wake_at())
    }
}

struct Messages<'a> {
    engine: &'a Engine,
    relays: &'a Relays,
}

impl Topic for Messages<'_> {
    type Item = Publication;

    // No budget would end the rounds.
    const REPEATS: bool = false;

    fn read(&self, group: GroupId, start: Start) -> Option<Read<Publication>> {
        let retained = self.engine.retained(group)?;
        let is_retired = self.engine.successors_of(group).is_some();
        let gap = Read { items: None, bytes: 0, last: retained.applied, has_more: false, is_final: is_retired };
        let after = match start {
            Start::After(index) => index,
            Start::Beginning => retained.seeded_at.unwrap_or_default(),
            Start::Now | Start::Upgrade => {
                // Any other replica may be far behind, and would go on to send old messages.
                self.engine.serves(group)?;
                if retained.outbox.last().is_some() {
                    return Some(gap);
                }
                LogIndex(0)
            }
        };
        if after < retained.lost_through && !planted::is(planted::messages::GAP_NOT_REPORTED) {
            return Some(gap);
        }
        let (mut items, mut bytes, mut last) = (Vec::new(), 0, retained.applied.max(after));
        for publication in retained.outbox.after(after) {
            if bytes > 0 && bytes + publication.len_bytes() > BATCH_BYTES {
                last = publication.index().previous();
                break;
            } else if publication.len_bytes() > BODY_BYTES_MAX {
                return Some(gap);
            }
            bytes += ITEM_BYTES + publication.len_bytes();
            items.push(publication.clone());
        }
        let has_more = last < retained.applied;
        Some(Read { items: Some(items), bytes, last, has_more, is_final: is_retired && !has_more })
    }

    fn path<O, H: Host<O>>(&self, host: &H, address: Address) -> Option<Path<H::Link>> {
        Path::choose(host, self.relays, address)
    }

    fn must_wait<O, H: Host<O>>(host: &H, link: H::Link) -> bool {
        host.is_nearly_full(link)
    }

    fn message(batches: Vec<Batch<Publication>>) -> Message {
        Message::Publications(batches)
    }
}
