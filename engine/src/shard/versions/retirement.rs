//! The leader removes replaced actors from the slot clocks, so that clocks do not grow with restarts.
//!
//! The log skips the writes of a retired actor, so none may be pending anywhere. The leader therefore asks every node of
//! the cluster, since a former replica may hold some. A node first stops listening to the replaced process, and agrees
//! once it holds none of its writes. An agreement stays true, and an unreachable node only delays the retirement.

use super::message::Message;
use super::pending::Pending;
use super::{Node, RESEND_EVERY, Site};
use crate::base::ids::{EntryId, GroupId, LogIndex, NodeId, ReplicaId, Slot};
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::group::output::Refusal;
use crate::machine::versions::clock::{Actor, Clock};
use crate::machine::versions::codec;
use crate::machine::versions::write::Operation;
use crate::util::flat::{FlatMap, FlatSet};

#[derive(Debug, Default)]
pub(super) struct Retirement {
    /// The configuration version and the current actor of each node, as of the last review.
    reviewed: (u64, Vec<Actor>),
    /// The next slot to search for replaced actors.
    cursor: Option<Slot>,
    /// The entry to apply before all slots are searched again, if that is needed.
    search_after: Option<LogIndex>,
    /// Floors that the search has found a use for, and the nodes that have agreed to each.
    rounds: FlatMap<Actor, FlatSet<NodeId>>,
    /// The floors that all nodes have agreed to.
    agreed: FlatSet<Actor>,
    due: Option<Instant>,
}

/// Whether this node agrees to retire the actors that precede `floor`.
pub(super) fn is_drained(pending: &Pending, site: &Site<'_>, floor: Actor) -> bool {
    !site.actor().precedes(floor) && !pending.has_actor(|actor| actor.precedes(floor))
}

impl Retirement {
    /// Starts a search if this replica leads and the group or an actor has changed. Returns whether it did.
    pub(super) fn review(&mut self, node: &Node, site: &Site<'_>, now: Instant) -> bool {
        if !site.leads {
            return false;
        }
        let current = |(node, incarnation): (&NodeId, &_)| {
            Actor::new(ReplicaId { node: *node, incarnation: *incarnation }, site.update.active.loss_gen)
        };
        let reviewed = (site.update.version, node.latest.iter().map(current).collect());
        if reviewed == self.reviewed {
            return false;
        }
        self.reviewed = reviewed;
        self.rounds.retain(|floor, _| self.reviewed.1.contains(floor));
        self.agreed.retain(|floor| self.reviewed.1.contains(floor));
        (self.search_after, self.due) = (Some(site.last), Some(now));
        true
    }

    /// Appends an entry, and searches again if it may bring a replaced actor into its slot.
    pub(super) fn append(
        &mut self,
        engine: &mut Engine,
        now: Instant,
        (group, key): (GroupId, &[u8]),
        operation: &Operation,
    ) -> Result<EntryId, Refusal> {
        let entry = engine.append_operation(now, group, key, operation)?;
        if let Some(site) = engine.site(group) {
            self.note_append(&site, now, slot_of(key), operation);
        }
        Ok(entry)
    }

    fn note_append(&mut self, site: &Site<'_>, now: Instant, slot: Slot, operation: &Operation) {
        let Some(logged) = site.store.map(|store| store.clock(slot)) else { return };
        let is_replaced = |actor: Actor| self.reviewed.1.iter().any(|floor| actor.precedes(*floor));
        let is_ahead = |context: &Clock| context.dots().any(|dot| !logged.covers(dot) && is_replaced(dot.actor));
        let adds_retired = match operation {
            Operation::Writes { actor, writes } => {
                is_replaced(*actor) || writes.iter().any(|write| is_ahead(&write.context))
            }
            Operation::Reset(context) => is_ahead(context),
            Operation::SetRule(_) | Operation::Retire(_) | Operation::Barrier => false,
        };
        if adds_retired {
            self.search_after = Some(site.last);
            self.due.get_or_insert(now.saturating_add(RESEND_EVERY));
        }
    }

    pub(super) fn handle_drained(&mut self, now: Instant, from: NodeId, floor: Actor) {
        if self.rounds.get_mut(&floor).is_some_and(|agreed| agreed.insert(from)) {
            self.due = Some(now);
        }
    }

    /// Does the next step if it is due. Returns when the one after it is.
    pub(super) fn advance(
        &mut self,
        node: &mut Node,
        engine: &mut Engine,
        (group, pending): (GroupId, &Pending),
        now: Instant,
    ) -> Option<Instant> {
        if self.due? > now {
            return self.due;
        }
        let site = engine.site(group)?;
        if !site.leads {
            *self = Self::default();
            return None;
        }
        if self.cursor.is_none() {
            self.ask(node, &site, pending);
        }
        let is_applied = |after: &mut LogIndex| site.serving.is_some() && site.applied.index >= *after;
        if self.cursor.is_none() && self.search_after.take_if(is_applied).is_some() {
            self.cursor = site.store.filter(|store| !store.is_empty()).map(|_| site.update.active.slots.first);
        }
        let is_searching = self.cursor.is_some();
        let has_room = self.search(node, engine, group, now);
        let is_waiting = self.cursor.is_some() || self.search_after.is_some() || !self.rounds.is_empty();
        self.due = is_waiting.then(|| if is_searching && has_room { now } else { now.saturating_add(RESEND_EVERY) });
        self.due
    }

    /// Asks the nodes that have not agreed yet, and ends the rounds in which all have.
    fn ask(&mut self, node: &mut Node, site: &Site<'_>, pending: &Pending) {
        if self.rounds.is_empty() {
            return;
        }
        let voters: FlatSet<NodeId> = node.roster.iter().copied().chain(site.named().map(|named| named.node)).collect();
        self.rounds.retain(|floor, agreed| {
            if is_drained(pending, site, *floor) {
                agreed.insert(site.me.node);
            }
            for peer in site.connected.iter().filter(|peer| !agreed.contains(&peer.node)) {
                node.send(*peer, site.update.active.group, &Message::Retire(*floor));
            }
            if !voters.iter().all(|voter| agreed.contains(voter)) {
                return true;
            }
            self.agreed.insert(*floor);
            self.search_after = Some(site.last);
            false
        });
    }

    /// Searches some slots, and retires in them what is agreed. Returns whether the log took all entries.
    fn search(&mut self, node: &mut Node, engine: &mut Engine, group: GroupId, now: Instant) -> bool {
        let (Some(first), Some(site)) = (self.cursor, engine.site(group)) else { return true };
        let mut slots = (first.0..=site.update.active.slots.last.0).map(Slot);
        let mut found = Vec::new();
        for slot in slots.by_ref().take(node.pacing.streams()) {
            if let Some(store) = site.store.filter(|store| store.has_slot(slot)) {
                let floors = self.reviewed.1.iter().filter(|floor| store.has_before(slot, **floor));
                found.extend(floors.map(|floor| (slot, *floor)));
            }
        }
        self.cursor = slots.next();
        for (slot, floor) in found {
            if !self.agreed.contains(&floor) {
                self.rounds.entry(floor).or_default();
            } else if engine.append_operation(now, group, codec::key_in(slot), &Operation::Retire(floor)).is_ok() {
                node.stats.retirements += 1;
            } else {
                self.cursor = Some(slot);
                return false;
            }
        }
        true
    }
}
