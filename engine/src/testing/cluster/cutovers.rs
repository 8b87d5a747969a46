//! Scenario helpers for splits and merges.

use super::Cluster;
use crate::base::ids::{GroupId, NodeId, Slot};
use crate::control::balance::{Order, Reshape};
use crate::control::operation::{Decision, Operation, Outcome};
use crate::control::state::Command;
use crate::control::state::State;
use crate::control::update::GroupUpdate;

impl Cluster {
    /// Has the core begin to split a group in two; the second part begins with the slot `at`.
    ///
    /// # Panics
    /// If the core refuses.
    pub fn split(&mut self, group: GroupId, at: Slot) {
        self.order(&Order::Reshape(Reshape::Split { group, at: vec![at], leaders: Vec::new() }));
    }

    /// Has the core begin to merge two groups that have the same members and leader.
    ///
    /// # Panics
    /// If the core refuses.
    pub fn merge(&mut self, first: GroupId, second: GroupId) {
        self.order(&Order::Reshape(Reshape::Merge { first, second }));
    }

    /// Delivers to a node the configuration updates of an earlier state of the core, as a slow core node would.
    ///
    /// # Panics
    /// If the node is down.
    pub fn tell_late(&mut self, place: NodeId, earlier: &State) {
        for config in earlier.groups().filter_map(|record| earlier.config_update(record.active().group)) {
            let (update, now) = (GroupUpdate::of(earlier, config), self.clock(place));
            let (me, engine) = self.nodes.get_mut(&place).expect("the node is up");
            self.stage.perform((place, *me), engine.handle_group_update(now, update.config.active.group, &update));
        }
    }

    /// Returns the group that owns a slot, according to the core.
    #[must_use]
    pub fn group_of(&self, slot: Slot) -> GroupId {
        let mut groups = self.core.groups().map(|record| record.active());
        let formed = groups.find(|active| active.slots.contains(slot));
        formed.map_or_else(|| self.slots.group_of(slot), |active| active.group)
    }

    /// Returns the group that owns a slot, according to the process at an address.
    pub(super) fn group_at(&self, place: NodeId, slot: Slot) -> GroupId {
        let heard = self.nodes.get(&place).and_then(|(_, engine)| engine.group_of(slot));
        heard.unwrap_or_else(|| self.group_of(slot))
    }

    /// Gives the core an order.
    ///
    /// # Panics
    /// If the core refuses.
    pub fn order(&mut self, order: &Order) {
        self.next_token += 1;
        let core = &mut self.core;
        let Operation::Set { key, value, version } = order.operation() else {
            unreachable!("an order is a write to a key of the core")
        };
        let (caller, decision) =
            (core.incarnations().next().expect("a node has registered"), Decision::Set { key, value, version });
        let outcome = core.apply(&Command::Operate { caller, number: self.next_token, decision }).outcome;
        assert_eq!(outcome, Some(Outcome::Reported));
        self.tell();
    }
}
