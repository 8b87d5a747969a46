//! Finds the changed keys in the committed logs of this shard, whichever node leads them.

use core::ops::ControlFlow;
use std::collections::BTreeMap;

use super::router::RoutingTable;
use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex};
use crate::base::slots::SlotRange;
use crate::engine::Engine;
use crate::group::changes::event_of;
use crate::machine::command::Change;

/// A change that clients may have to be told of.
#[derive(Clone, Copy, Debug)]
pub struct Changed<'a> {
    /// The slots concerned.
    pub slots: SlotRange,
    /// `None`: perhaps all keys of these slots.
    pub key: Option<&'a [u8]>,
    /// The group and entry that made the change.
    pub at: (GroupId, EntryId),
    /// The key event to publish; empty for none.
    pub event: &'a str,
}

impl<'a> Changed<'a> {
    /// Stands for the changes of a group that may have been missed. Its index is after every real entry.
    #[must_use]
    pub fn missed(table: &RoutingTable, group: GroupId, event: &'a str) -> Self {
        let at = (group, EntryId { epoch: Epoch(0), index: LogIndex(u64::MAX) });
        Self { slots: table.slots_around(group), key: None, at, event }
    }
}

/// The last scanned entry of each group.
#[derive(Debug)]
pub(super) struct ChangeScan(BTreeMap<GroupId, LogIndex>);

impl ChangeScan {
    pub(super) fn new(engine: &Engine, table: &RoutingTable) -> Self {
        // No read here can have observed an entry that is committed but not applied. A replica that is taking over
        // reports no changes yet, and serves no reads before it has applied that far.
        let applied = |group| engine.applied(group).map(|applied| applied.index);
        let start = |group| engine.told(group).filter(|told| *told > LogIndex(0)).or_else(|| applied(group));
        let groups = table.groups().filter(|group| engine.has_group(*group));
        Self(groups.map(|group| (group, start(group).unwrap_or_default())).collect())
    }

    /// Restarts the scan of a group whose log was replaced, which invalidates its keys.
    pub(super) fn restart(&mut self, group: GroupId) {
        self.0.insert(group, LogIndex(0));
    }

    /// Reports what a group has committed since the last call.
    pub(super) fn advance(
        &mut self,
        engine: &Engine,
        table: &RoutingTable,
        group: GroupId,
        report: &mut dyn FnMut(&Changed<'_>),
    ) {
        if !engine.has_group(group) && !self.0.contains_key(&group) {
            return;
        }
        let scanned = self.0.entry(group).or_insert_with(|| engine.seeded_at(group).unwrap_or_default());
        let visible = engine.told(group).unwrap_or_default();
        let read = engine.read_log(group, scanned.next(), |entry| {
            if entry.id().index > visible {
                return ControlFlow::Break(());
            }
            let slot = SlotRange { first: entry.slot(), last: entry.slot() };
            engine.visit_writes(group, entry, |write| {
                write.changes(|change| {
                    let (slots, key) = match change {
                        Change::Key(key) => (slot, Some(key)),
                        Change::Slot => (slot, None),
                        Change::Group => (table.slots_around(group), None),
                    };
                    report(&Changed { slots, key, at: (group, entry.id()), event: event_of(write) });
                });
            });
            ControlFlow::Continue(())
        });
        match read {
            Ok(commit) if commit >= *scanned => *scanned = visible.min(commit).max(*scanned),
            // The entries have left the log, or were lost.
            _ => {
                let commit = || Some(engine.status().into_iter().find(|status| status.group == group)?.commit);
                *scanned = read.ok().or_else(commit).unwrap_or_default();
                report(&Changed::missed(table, group, "reset"));
            }
        }
        if !engine.has_group(group) {
            // A retired group is reported once.
            self.0.remove(&group);
        }
    }
}
