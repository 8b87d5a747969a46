//! Decides which key events a subscriber on a per-CPU port gets.
//!
//! Cluster clients subscribe at every master, so exactly one must report each change. That is the leader of the entry's epoch, on
//! which all nodes agree, whenever each of them learns of a move.
//!
//! Nodes forward requests instead of redirecting them, so a client may never notice a new master. If slots move to a CPU that was no
//! master when the client subscribed, their master of that time goes on reporting them.

use std::collections::{BTreeMap, VecDeque};

use quorate_engine::ids::{Epoch, GroupId, NodeId};
use quorate_engine::router::RoutingTable;
use quorate_engine::serving::Changed;
use quorate_engine::slots::SlotRange;

use crate::cpu::env::Env;
use crate::cpu::peers::Peers;
use crate::io::transport::ConnId;

/// Changes are reported long before a group has had this many further configurations.
const EPOCHS_MAX: usize = 16;

/// The leaders of this CPU's groups, and what its subscribers know of them.
#[derive(Debug, Default)]
pub(crate) struct Masters {
    /// The leaders of each group's latest epochs, newest first.
    epochs: BTreeMap<GroupId, VecDeque<(Epoch, NodeId)>>,
    /// The slots that this CPU led when each connection of its port subscribed to key events.
    subscribers: BTreeMap<ConnId, Vec<LedSlots>>,
}

#[derive(Debug)]
struct LedSlots {
    slots: SlotRange,
    /// The other nodes whose CPU for these slots was a master.
    heirs: Vec<NodeId>,
}

impl Masters {
    /// Takes the new configurations of one of this CPU's groups. `retired` are the groups that have ended with them.
    pub(crate) fn record_update(&mut self, table: &RoutingTable, group: GroupId, retired: &[GroupId]) {
        if !retired.is_empty() {
            // The last changes of a group may be reported after it has ended, so it stays until its partition's next cutover.
            let has_ended = |old: GroupId| table.is_retired(old) && table.first_group(old) == table.first_group(group);
            self.epochs.retain(|old, _| retired.contains(old) || !has_ended(*old));
        }
        let Some(update) = table.config_update(group) else { return };
        let epochs = self.epochs.entry(group).or_default();
        for config in [&update.active].into_iter().chain(update.pending.as_ref().map(|change| &change.config)) {
            epochs.retain(|(epoch, _)| *epoch != config.epoch);
            epochs.truncate(EPOCHS_MAX - 1);
            epochs.push_front((config.epoch, config.leader));
        }
    }

    /// Notes the masters of this moment for a subscriber on this CPU's port, unless it has subscribed before.
    pub(crate) fn add_subscriber(&mut self, (env, peers): (&Env, &Peers), table: &RoutingTable, conn: ConnId) {
        let leader_of = |group| table.active(group).map(|config| config.leader);
        let led_slots = || {
            let master_at = |group, (node, cpu_count)| (node, env.facts.cpu_among(group, cpu_count));
            let master_of = |group| {
                let leader = peers.cpu_counts().find(|(node, _)| Some(*node) == leader_of(group))?;
                Some(master_at(group, leader))
            };
            let mut masters: Vec<_> = table.groups().filter_map(master_of).collect();
            masters.sort_unstable();
            let own = table.ranges().filter(|(group, _)| env.owns(*group) && leader_of(*group) == Some(env.facts.node));
            own.map(|(group, slots)| {
                let heirs = peers.cpu_counts().filter(|peer| masters.binary_search(&master_at(group, *peer)).is_ok());
                LedSlots { slots, heirs: heirs.map(|(node, _)| node).collect() }
            })
            .collect()
        };
        self.subscribers.entry(conn).or_insert_with(led_slots);
    }

    pub(super) fn remove_subscriber(&mut self, conn: ConnId) {
        self.subscribers.remove(&conn);
    }

    /// Whether a subscriber gets the events of a change. One on another listener gets all.
    pub(super) fn reports(&self, own: NodeId, conn: ConnId, changed: &Changed<'_>) -> bool {
        let Some(led) = self.subscribers.get(&conn) else { return true };
        let (group, id) = changed.at;
        let Some(epochs) = self.epochs.get(&group) else { return false };
        let leader = match epochs.iter().find(|(epoch, _)| *epoch == id.epoch) {
            Some((_, leader)) => Some(*leader),
            // A `reset` stands for changes of any epoch.
            None if id.epoch == Epoch(0) && epochs.iter().any(|(_, leader)| *leader == own) => Some(own),
            // A node knows each epoch that it leads.
            None => epochs.front().map(|(_, leader)| *leader).filter(|leader| *leader != own),
        };
        let stands_in_for =
            |leader| led.iter().any(|it| it.slots.overlaps(changed.slots) && !it.heirs.contains(&leader));
        leader.is_some_and(|leader| leader == own || stands_in_for(leader))
    }
}
