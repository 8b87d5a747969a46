//! In seeds with relays, every node subscribes to the messages of the other workloads: leases, scripts, machines and conflicts.
//!
//! - All replicas derive the same messages from an entry.
//! - A node gets them in log order, each once, and a retired group's before its successors'. It skips none without a notice.
//!
//! A group with an accepted loss reuses log indexes, and is not checked.

use std::collections::BTreeMap;

use crate::base::ids::{GroupId, LogIndex, NodeId};
use crate::machine::publication::Publication;
use crate::shard::Published;
use crate::shard::router::RoutingTable;
use crate::testing::sim::Sim;
use crate::testing::sim::swarm::Feature;
use crate::util::flat::FlatMap;

const RELAYED: &str = "a subscriber got a message";
const SKIPPED: &str = "a subscriber was told of a gap";
pub(in crate::testing::sim) const SOMETIMES: [&str; 2] = [RELAYED, SKIPPED];

/// What the cluster has published.
#[derive(Default)]
pub(in crate::testing::sim) struct Ledger {
    committed: FlatMap<GroupId, BTreeMap<LogIndex, Publication>>,
}

/// What one process has received.
#[derive(Default)]
pub(in crate::testing::sim) struct Subscriber {
    /// Of this turn: runs of messages, or `None` for a notice.
    received: Vec<(GroupId, Option<Vec<Publication>>)>,
    positions: FlatMap<GroupId, Position>,
    /// How far its own replicas are in the ledger.
    observed: FlatMap<GroupId, LogIndex>,
}

#[derive(Clone, Copy, Default)]
struct Position {
    last: LogIndex,
    /// Whether a notice has followed.
    may_skip: bool,
}

impl Subscriber {
    pub(in crate::testing::sim) fn record_message(&mut self, message: &Published<'_>) {
        let last = self.received.pop_if(|(group, run)| *group == message.group && run.is_some());
        let mut run = last.and_then(|(_, run)| run).unwrap_or_default();
        Publication::push(&mut run, message.index, [message.channel, message.payload]);
        self.received.push((message.group, Some(run)));
    }

    pub(in crate::testing::sim) fn record_gap(&mut self, group: GroupId) {
        self.received.push((group, None));
    }
}

impl Ledger {
    /// Returns the entry whose messages must come next, unless a notice does.
    fn owed(&self, group: GroupId, position: Position) -> Option<LogIndex> {
        self.committed
            .get(&group)?
            .range(position.last.next()..)
            .next()
            .map(|(index, _)| *index)
            .filter(|_| !position.may_skip)
    }

    fn check(&self, node: NodeId, group: GroupId, position: Position, got: &Publication) {
        let (index, owed) = (got.index(), self.owed(group, position));
        assert!(index > position.last, "node {node} gets the messages of entry {index} of group {group} again");
        assert!(owed.is_none_or(|owed| owed >= index), "node {node} misses the messages of {owed:?} of group {group}");
        let committed = self.committed.get(&group).and_then(|all| all.get(&index));
        assert!(committed.is_none_or(|it| it == got), "node {node} gets other messages of group {group}: {got:?}");
    }
}

impl Sim {
    /// Records what a node has applied in its turn, and checks what it has received.
    pub(in crate::testing::sim) fn observe_messages(&mut self, id: NodeId) {
        let Some(core) = self.core.as_ref().filter(|_| self.plan.has(Feature::Relays)) else { return };
        let (node, ledger) = (self.nodes.get_mut(&id).expect("it has had a turn"), &mut self.messages);
        let (Some(shard), subscriber) = (&node.shard, &mut node.connections.subscriber) else { return };
        for group in shard.engine().groups().iter().map(|group| group.id()).filter(|group| !core.has_lost(*group)) {
            let Some(retained) = shard.engine().retained(group) else { continue };
            for own in retained.outbox.after(subscriber.observed.insert(group, retained.applied).unwrap_or_default()) {
                let known =
                    ledger.committed.entry(group).or_default().entry(own.index()).or_insert_with(|| own.clone());
                assert_eq!(own, &*known, "node {id} derives other messages of group {group}");
            }
        }
        let mut notes = Vec::new();
        for (group, run) in subscriber.received.drain(..) {
            let table = shard.table();
            let Some(run) = run else {
                notes.extend(subscriber.positions.get(&group).filter(|it| !it.may_skip).map(|_| SKIPPED));
                // It also stands for the retired groups that the node has never watched.
                let retired = ledger.committed.keys().copied().filter(|it| has_retired_before(table, *it, group));
                retired.chain([group]).for_each(|it| subscriber.positions.entry(it).or_default().may_skip = true);
                continue;
            };
            for got in run.iter().filter(|_| !core.has_lost(group)) {
                let before = subscriber.positions.insert(group, Position { last: got.index(), may_skip: false });
                ledger.check(id, group, before.unwrap_or_default(), got);
                for (source, _) in table.successor(group).iter().flat_map(|successor| &successor.origin.sources) {
                    let owed = ledger.owed(*source, subscriber.positions.get(source).copied().unwrap_or_default());
                    assert_eq!(owed, None, "node {id} gets messages of group {group} before those of {source}");
                }
                notes.push(RELAYED);
            }
        }
        notes.into_iter().for_each(|note| self.note(note));
    }

    /// Returns the entries for which a node has had neither the messages nor a notice.
    pub(in crate::testing::sim) fn owed_messages(&self) -> impl Iterator<Item = (NodeId, GroupId, LogIndex)> {
        let is_checked = |group: &&GroupId| self.core.as_ref().is_some_and(|core| !core.has_lost(**group));
        self.messages.committed.keys().filter(is_checked).flat_map(move |group| {
            self.nodes.iter().filter_map(move |(id, node)| {
                let position = node.connections.subscriber.positions.get(group).copied();
                if position.is_none() && self.is_forgotten(node.shard.as_ref()?.table(), *group) {
                    return None;
                }
                Some((*id, *group, self.messages.owed(*group, position.unwrap_or_default())?))
            })
        })
    }

    /// Whether a group has retired, and an accepted loss may have erased its messages from its successors. They then send no
    /// notice to a process that has never watched it.
    fn is_forgotten(&self, table: &RoutingTable, group: GroupId) -> bool {
        let has_lost = |other| self.core.as_ref().is_some_and(|core| core.has_lost(other));
        table.groups().filter(|later| has_retired_before(table, group, *later)).any(has_lost)
    }
}

/// Whether `group` has retired, and `later` is a younger group of its partition, whose notices then stand for it.
fn has_retired_before(table: &RoutingTable, group: GroupId, later: GroupId) -> bool {
    group < later && table.first_group(group) == table.first_group(later) && table.is_retired(group)
}
