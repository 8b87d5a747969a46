//! Finds the changed keys in the committed logs of this shard, whichever node leads them.

use core::ops::ControlFlow;
use std::borrow::Cow;

use super::router::RoutingTable;
use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex};
use crate::base::slots::SlotRange;
use crate::engine::Engine;
use crate::group::changes::{ChangeId, State, Untold, Wanted, event_of};
use crate::machine::collections::key_events::{Events, KeyEvents};
use crate::machine::command::{Change, Command};
use crate::machine::extension::eviction::is_eviction;
use crate::util::flat::{FlatMap, FlatSet};

/// A change that clients may have to be told of.
#[derive(Clone, Copy, Debug)]
pub struct Changed<'a> {
    /// The slots concerned.
    pub slots: SlotRange,
    /// `None`: perhaps all keys of these slots.
    pub key: Option<&'a [u8]>,
    /// The group and entry that made the change.
    pub at: (GroupId, EntryId),
    /// The key events to publish, separated by spaces; empty for none.
    pub event: &'a str,
}

impl<'a> Changed<'a> {
    /// Stands for the changes of a group that may have been missed. Its index is after every real entry.
    #[must_use]
    pub fn missed(table: &RoutingTable, group: GroupId, event: &'a str) -> Self {
        let at = (group, EntryId { epoch: Epoch(0), index: LogIndex(u64::MAX) });
        Self { slots: table.slots_around(group), key: None, at, event }
    }

    /// Changes nothing, but has the blocked readers of a group's stream look again.
    pub(super) fn wakeup(table: &RoutingTable, group: GroupId) -> Self {
        Self { at: (group, EntryId { epoch: Epoch(0), index: LogIndex(0) }), ..Self::missed(table, group, "") }
    }

    /// Whether it concerns only the readers of streams.
    #[must_use]
    pub fn is_wakeup(&self) -> bool {
        self.at.1.index == LogIndex(0)
    }
}

/// The last scanned entry of each group.
#[derive(Debug)]
pub(super) struct ChangeScan {
    positions: FlatMap<GroupId, LogIndex>,
    /// The positions at which the scan began.
    origins: FlatMap<GroupId, LogIndex>,
    /// The groups whose position came from another node, until the log here has reached it.
    ahead: FlatSet<GroupId>,
}

/// Whether a replica can tell the changes after some entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    /// Not now: it is absent, or is being copied.
    None,
    /// Only later ones.
    Gap,
    /// All, as they commit.
    Whole,
}

impl ChangeScan {
    pub(super) fn new(engine: &Engine, table: &RoutingTable) -> Self {
        let groups = table.groups().filter(|group| engine.has_group(*group));
        let origins: FlatMap<GroupId, LogIndex> = groups.map(|group| (group, end_of(engine, group))).collect();
        Self { positions: origins.clone(), origins, ahead: FlatSet::new() }
    }

    /// Reports a reset of a group whose log was replaced, and continues at the new log's commit index.
    pub(super) fn restart(
        &mut self,
        engine: &Engine,
        table: &RoutingTable,
        group: GroupId,
        report: &mut dyn FnMut(&Changed<'_>),
    ) {
        self.positions.insert(group, commit_of(engine, group));
        self.ahead.remove(&group);
        report(&Changed::missed(table, group, "reset"));
    }

    /// Continues a group after an entry that another node has reported.
    pub(super) fn resume(&mut self, group: GroupId, after: LogIndex) {
        self.positions.insert(group, after);
        self.ahead.insert(group);
    }

    pub(super) fn position(&self, group: GroupId) -> Option<LogIndex> {
        self.positions.get(&group).copied()
    }

    /// Whether the scan has passed any entry of a group.
    pub(super) fn has_advanced(&self, group: GroupId) -> bool {
        self.position(group) > Some(self.origins.get(&group).copied().unwrap_or_default())
    }

    /// Reports what a group has committed since the last call.
    pub(super) fn advance(
        &mut self,
        engine: &Engine,
        table: &RoutingTable,
        group: GroupId,
        report: &mut dyn FnMut(&Changed<'_>),
    ) {
        if !engine.has_group(group) && !self.positions.contains_key(&group) {
            return;
        }
        let scanned = self.positions.entry(group).or_insert_with(|| engine.seeded_at(group).unwrap_or_default());
        match read((engine, table), group, (*scanned, u64::MAX), report) {
            Some((last, commit)) if commit >= *scanned => {
                *scanned = last;
                self.ahead.remove(&group);
            }
            Some(_) if self.ahead.contains(&group) => {}
            // The entries have left the log, or were lost.
            read => {
                *scanned = read.map_or_else(|| commit_of(engine, group), |(_, commit)| commit);
                report(&Changed::missed(table, group, "reset"));
            }
        }
        if !engine.has_group(group) {
            // A retired group is reported once.
            self.positions.remove(&group);
            self.ahead.remove(&group);
        }
    }
}

fn commit_of(engine: &Engine, group: GroupId) -> LogIndex {
    engine.status_of(group).map_or(LogIndex(0), |status| status.commit)
}

/// Returns the entry after which a scan that begins now starts.
pub(super) fn end_of(engine: &Engine, group: GroupId) -> LogIndex {
    // No read here can have observed an entry that is committed but not applied. A replica that is taking over
    // reports no changes yet, and serves no reads before it has applied that far.
    let applied = || engine.applied(group).map(|applied| applied.index);
    engine.told(group).filter(|told| *told > LogIndex(0)).or_else(applied).unwrap_or_default()
}

pub(super) fn coverage(engine: &Engine, group: GroupId, after: LogIndex) -> Coverage {
    let nothing = Wanted { through: ChangeId::START, ..Wanted::behind(ChangeId { index: after, rest: u64::MAX }) };
    match engine.changes(group, &nothing, |_, _| {}) {
        Ok(progress) if progress.state == State::Lost => Coverage::Gap,
        Ok(_) | Err(Untold::Ahead { .. }) => Coverage::Whole,
        Err(Untold::NotHere { .. } | Untold::Copying { .. }) => Coverage::None,
    }
}

/// Reports the changes of up to `count` entries that follow `after`. Returns the new position and the commit index, or `None` if
/// the entries have left the log.
pub(super) fn read(
    (engine, table): (&Engine, &RoutingTable),
    group: GroupId,
    (after, count): (LogIndex, u64),
    report: &mut dyn FnMut(&Changed<'_>),
) -> Option<(LogIndex, LogIndex)> {
    let last = engine.told(group).unwrap_or_default().min(LogIndex(after.0.saturating_add(count)));
    let first = LogIndex(after.0.saturating_add(1));
    let journal = engine.journal(group);
    let mut effects = journal.into_iter().flat_map(|journal| journal.starting_at(first)).peekable();
    let commit = engine.read_log(group, first, |entry| {
        if entry.id().index > last {
            return ControlFlow::Break(());
        }
        let slot = SlotRange { first: entry.slot(), last: entry.slot() };
        if let Ok(command) = Command::decode(entry.body()) {
            let side_effect_of = |edit| journal?.side_effect(entry.id().index, edit);
            let mut events = KeyEvents::new(&command, side_effect_of, |change, events| {
                let (slots, key) = match change {
                    Change::Key(key) => (slot, Some(key)),
                    Change::Slot => (slot, None),
                    Change::Group => (table.slots_around(group), None),
                };
                report(&Changed { slots, key, at: (group, entry.id()), event: &joined(events) });
            });
            engine.visit_writes(group, entry, |write| events.add(write, event_of(write)));
            events.finish();
            if engine.has_read_through()
                && (is_eviction(&command.executed()) || command.changes_all())
                && !engine.may_have_changed(group, entry.id().index)
            {
                // There was no copy, but a client may have cached that the row is missing.
                let key = (!command.changes_all()).then(|| command.executed().key);
                let slots = if key.is_some() { slot } else { table.slots_around(group) };
                report(&Changed { slots, key, at: (group, entry.id()), event: "" });
            } else if engine.has_read_only_keys() {
                // The same goes for their `DEL`.
                command.changes(|change| {
                    if let Change::Key(key) = change
                        && engine.is_read_only_key(key)
                    {
                        report(&Changed { slots: slot, key: Some(key), at: (group, entry.id()), event: "" });
                    }
                });
            }
        }
        if effects.next_if(|(index, _)| *index == entry.id().index).is_some() {
            // No key has changed, so this is neither an invalidation nor a keyspace event.
            let key = Command::decode(entry.body()).ok().map(|command| command.executed().key);
            report(&Changed { slots: slot, key, ..Changed::wakeup(table, group) });
        }
        ControlFlow::Continue(())
    });
    commit.ok().map(|commit| (last.min(commit).max(after), commit))
}

fn joined(events @ [first, second]: Events) -> Cow<'static, str> {
    if second.is_empty() { first.into() } else { events.join(" ").into() }
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use core::time::Duration;

    use super::*;
    use crate::base::ids::NodeId;
    use crate::base::slots::SlotMap;
    use crate::config::Config;
    use crate::machine::command::{Flags, Op};
    use crate::machine::leases::lease::LeaseVerb;
    use crate::shard::router::Router;
    use crate::testing::cluster::Cluster;

    #[test]
    fn a_replaced_log_is_reset_and_not_repeated_even_if_it_begins_with_the_first_entry() {
        let (node, group) = (NodeId(1), GroupId(0));
        let config = Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, ..Config::default() };
        let mut cluster = Cluster::start(3, 1, 3, 2, config);
        cluster.run_for(5);
        let write = cluster.set(b"x", b"1");
        cluster.run_for(5);
        cluster.assert_done(write);
        let router = Router::<()>::new(node, SlotMap::new(1).expect("one partition"), Duration::from_secs(1), 16);
        let (engine, table) = (cluster.engine(node), router.table());
        let (mut scan, mut events) = (ChangeScan::new(engine, table), Vec::new());
        scan.restart(engine, table, group, &mut |changed| events.push(changed.event.to_owned()));
        scan.advance(engine, table, group, &mut |changed| events.push(changed.event.to_owned()));
        assert_eq!(events, ["reset"]);
    }

    /// In a group with a lease, a flush deletes its keys one by one.
    #[test]
    fn a_flush_that_finds_no_copy_still_invalidates_missing_rows() {
        let (node, group) = (NodeId(1), GroupId(0));
        let config = Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, ..Config::default() };
        let mut cluster = Cluster::start(3, 1, 3, 2, config);
        cluster.engine_mut(node).set_read_through(|key: &[u8]| key.starts_with(b"row"));
        cluster.run_for(5);
        let grant = Command { flags: Flags(LeaseVerb::Grant as u8), ..Command::new(Op::Lease, b"lock") };
        cluster.submit(Command { value: b"holder", number: 10_000_000_000, ..grant });
        cluster.run_for(5);
        let router = Router::<()>::new(node, SlotMap::new(1).expect("one partition"), Duration::from_secs(1), 16);
        let (mut scan, mut changes) = (ChangeScan::new(cluster.engine(node), router.table()), Vec::new());
        let flush = cluster.submit(Command::new(Op::Flush, b""));
        cluster.run_for(5);
        cluster.assert_done(flush);
        scan.advance(cluster.engine(node), router.table(), group, &mut |it| changes.push((it.slots, it.key.is_none())));
        assert_eq!(changes, [(router.table().slots_around(group), true)]);
    }
}
