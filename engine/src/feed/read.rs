//! One read of the feed: which groups to ask, and how their pages move the cursor.
//!
//! A read runs in rounds. The queries of a round share what is left of the count, so only a capped read fetches events and then
//! drops them. A group that cannot be read holds up no other; it is asked again until the read has something to return.
//!
//! # Time and units
//! The host's monotonic clock.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use serde_bytes::ByteBuf;

use super::cursor::{Cursor, Place, Position, Shown};
use super::page::{Event, Outcome, Page, Query};
use super::quiet::{Quiet, is_wanted};
use super::replica::BYTES_MAX;
use crate::base::ids::GroupId;
use crate::base::slots::SlotRange;
use crate::base::time::Instant;
use crate::group::changes::ChangeId;
use crate::machine::keys::kv::WalkPosition;
use crate::shard::Changed;
use crate::shard::router::RoutingTable;

const RETRY_EVERY: Duration = Duration::from_millis(20);
/// Longer than a failover, so that readers do not notice one.
const RETRY_FOR: Duration = Duration::from_secs(2);
/// How long a read waits without any answer. A node that is paused or cut off keeps its connections for a while.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// How long a snapshot goes on without finding a key. It takes a round trip for each group, and clients have timeouts.
const SEARCH_FOR: Duration = Duration::from_secs(2);
/// How long events wait for more, or for a slow replica of another group.
pub(super) const GATHER_FOR: Duration = Duration::from_millis(100);
/// A shared read keeps its prefix after its requests have ended.
const SHARED_PREFIX_BYTES_MAX: usize = 4096;

/// Where a read begins.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub enum Start {
    /// After the latest change.
    Now,
    /// At the oldest changes that the logs hold.
    Oldest,
    /// With the current keys.
    Snapshot,
    /// Where an earlier read has ended.
    At(Cursor),
}

/// What a read returns.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Options {
    /// Only keys that begin with this.
    pub prefix: Vec<u8>,
    /// The most events, not counting `reset`; at least 1.
    pub count: usize,
    /// Whether events carry what was logged instead of resulting values.
    pub is_raw: bool,
    /// Whether the reader waits for changes. If not, it must get every acknowledged one, so leaders are asked.
    pub is_blocking: bool,
    /// Whether pages that arrive after 1 MiB are left for the next read. If not, each group may add one event of any size.
    pub is_capped: bool,
}

/// What the host does next.
#[derive(Debug)]
pub enum Step {
    /// Pass each query to a replica of its group, and [record](Read::record) each answer.
    Ask(Vec<(GroupId, Query)>),
    /// Step again after an answer or a change, or at this time.
    Wait(Option<Instant>),
    /// There are no events for now. [Finish](Read::finish), or wait for a change.
    CaughtUp,
    /// [Finish](Read::finish).
    Done,
    /// Reply with this error. The client's cursor remains valid.
    Failed(String),
}

/// The result of a read.
#[derive(Debug)]
pub struct Batch {
    /// Where the next read begins.
    pub next: Cursor,
    /// In order for each key.
    pub events: Vec<Event>,
    /// Whether the reader may not have caught up.
    pub has_more: bool,
}

/// A read in progress.
#[derive(Debug)]
pub struct Read {
    cursor: Cursor,
    /// Whether it is known that no position is [`Place::Now`].
    is_placed: bool,
    options: Options,
    events: Vec<Event>,
    bytes: usize,
    /// The groups that may have more events.
    unread: BTreeSet<GroupId>,
    /// The groups that have changed during the read. They only matter while it has no events.
    changed: BTreeSet<GroupId>,
    in_flight: BTreeSet<GroupId>,
    /// When it gives up on the queries in flight.
    silent_at: Instant,
    /// `None` until the reader is notified of every change.
    quiet: Option<BTreeMap<GroupId, Quiet>>,
    /// The version of the routing table in which all groups of the cursor were live.
    all_live_in: Option<u64>,
    /// Since when each group has failed, and its last error.
    failures: BTreeMap<GroupId, (Instant, String)>,
    retry_at: Option<Instant>,
    reply_at: Option<Instant>,
    /// When a snapshot replies even without events.
    search_until: Option<Instant>,
}

impl Read {
    /// Begins a read.
    #[must_use]
    pub fn new(start: Start, options: Options, table: &RoutingTable) -> Self {
        let all = |place| Cursor {
            positions: table.groups().map(|group| (group, Position::at(place))).collect(),
            ..Cursor::default()
        };
        let cursor = match start {
            Start::Now => all(Place::Now),
            Start::Oldest => all(Place::Oldest),
            Start::Snapshot => Cursor { snapshot: Some(WalkPosition::default()), ..all(Place::Now) },
            Start::At(cursor) => cursor,
        };
        let unread = cursor.positions.keys().copied().collect();
        let (events, changed, in_flight, failures) = Default::default();
        let mut read = Self {
            cursor,
            is_placed: false,
            options,
            events,
            bytes: 0,
            unread,
            changed,
            in_flight,
            silent_at: Instant(0),
            quiet: None,
            all_live_in: None,
            failures,
            retry_at: None,
            reply_at: None,
            search_until: None,
        };
        read.reset_missing_groups(table);
        read
    }

    /// Decides what to do next.
    pub fn step(&mut self, now: Instant, table: &RoutingTable) -> Step {
        self.is_placed = self.is_placed || self.cursor.positions.values().all(|position| position.place != Place::Now);
        let is_placed = self.is_placed;
        let can_reply = is_placed && !self.events.is_empty();
        if can_reply && now >= *self.reply_at.get_or_insert(now.saturating_add(GATHER_FOR)) {
            return Step::Done;
        } else if let Some(group) = self.in_flight.first() {
            return match self.reply_at.filter(|_| can_reply) {
                None if now >= self.silent_at => Step::Failed(format!(
                    "UNAVAILABLE no replica of group {group} answers this node; retry or use another node"
                )),
                reply_at => Step::Wait(reply_at.or(Some(self.silent_at))),
            };
        }
        let is_searching = is_placed && self.cursor.snapshot.is_some();
        let is_advancing = is_searching && !self.is_snapshot_stuck(table);
        let has_searched = is_advancing && self.search_until.is_some_and(|until| now >= until);
        if has_searched || (can_reply && (self.events.len() >= self.options.count || self.bytes > BYTES_MAX)) {
            return Step::Done;
        }
        if self.events.is_empty() {
            self.unread.append(&mut self.changed);
        }
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.unread.extend(self.failures.keys());
        }
        self.review_cutovers(now, table);
        let queries = self.next_queries(table, is_placed);
        if !queries.is_empty() {
            self.in_flight = queries.iter().map(|(group, _)| *group).collect();
            self.unread.retain(|group| !self.in_flight.contains(group));
            self.silent_at = now.saturating_add(ANSWER_WITHIN);
            // Not from the first round, which asks all groups: a slow node would get no further than that.
            if is_searching && queries.len() == 1 {
                self.search_until.get_or_insert(now.saturating_add(SEARCH_FOR));
            }
            return Step::Ask(queries);
        }
        match self.failures.iter().min_by_key(|(_, (since, _))| *since) {
            _ if can_reply => Step::Done,
            None => Step::CaughtUp,
            Some((_, (since, error))) if now >= since.saturating_add(RETRY_FOR) => Step::Failed(error.clone()),
            Some(_) => Step::Wait(Some(*self.retry_at.get_or_insert(now.saturating_add(RETRY_EVERY)))),
        }
    }

    /// Records the answer to a query, or the error that came instead. Returns whether the read should step now.
    pub fn record(&mut self, now: Instant, group: GroupId, page: Result<Page, String>) -> bool {
        if !self.in_flight.remove(&group) {
            return false;
        }
        self.silent_at = now.saturating_add(ANSWER_WITHIN);
        match page {
            Ok(page) if self.options.is_capped && self.bytes > BYTES_MAX && !page.events.is_empty() => {
                self.unread.insert(group);
            }
            Ok(Page { events, outcome }) => {
                self.bytes += events.iter().map(Event::len_bytes).sum::<usize>();
                if !events.is_empty() {
                    self.cursor.turn = GroupId(group.0.wrapping_add(1));
                    self.reply_at.get_or_insert(now.saturating_add(GATHER_FOR));
                }
                self.events.extend(events);
                self.failures.remove(&group);
                self.advance(now, group, outcome);
            }
            Err(error) => self.fail(now, group, error),
        }
        self.in_flight.is_empty() || !self.events.is_empty()
    }

    /// Notes that a key has changed, or any of its group. Returns whether the read should step.
    pub fn record_change(&mut self, changed: &Changed<'_>) -> bool {
        let (group, prefix) = (changed.at.0, &self.options.prefix);
        match self.quiet.as_mut().map(|all| all.entry(group).or_default()) {
            None if !is_wanted(changed, prefix) => return false,
            None => {}
            Some(quiet) => {
                if quiet.extend(changed, prefix) {
                    return false;
                }
                let ended = core::mem::replace(quiet, Quiet::after(changed, prefix));
                self.skip_quiet(group, ended);
            }
        }
        self.changed.insert(group);
        true
    }

    /// Has every group asked again: changes may have been missed, or quiet groups must move on before their logs are trimmed.
    /// The host must notify the read of every change from the first call on.
    pub fn rescan(&mut self) {
        self.skip_all_quiet();
        self.quiet.get_or_insert_default();
        self.changed.extend(self.cursor.positions.keys());
    }

    /// Ends the read after [`Step::Done`] or [`Step::CaughtUp`].
    #[must_use]
    pub fn finish(mut self) -> Batch {
        Batch { events: self.take_events(), has_more: self.has_more(), next: self.cursor }
    }

    /// Whether several requests may share it. One that does not block must get every write that was acknowledged before it.
    #[must_use]
    pub fn is_shareable(&self) -> bool {
        let Options { prefix, is_blocking, is_capped, .. } = &self.options;
        *is_blocking && !is_capped && prefix.len() <= SHARED_PREFIX_BYTES_MAX && self.cursor.snapshot.is_none()
    }

    /// Takes the events up to the cursor. The read can then go on, unless it [is waiting](Read::is_waiting).
    pub(super) fn take_events(&mut self) -> Vec<Event> {
        self.skip_all_quiet();
        (self.bytes, self.reply_at, self.retry_at) = (0, None, None);
        core::mem::take(&mut self.events)
    }

    /// Moves to the later of two cursors in each group. They must name the same groups, and have no event between them.
    pub(super) fn skip_to(&mut self, other: &Cursor) {
        for (own, other) in self.cursor.positions.values_mut().zip(other.positions.values()) {
            own.shown = own.shown.max(other.shown);
            if other.place.id() > own.place.id() {
                own.place = other.place;
            }
        }
    }

    /// Adds the groups that the cursor lacks, each with a `reset`.
    pub(super) fn reset_missing_groups(&mut self, table: &RoutingTable) {
        self.add_missing_groups(table).into_iter().for_each(|slots| self.push_reset(slots));
    }

    pub(super) fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    pub(super) fn options(&self) -> &Options {
        &self.options
    }

    pub(super) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    pub(super) fn has_failures(&self) -> bool {
        !self.failures.is_empty()
    }

    /// Whether a group has yet to answer, or must be retried.
    pub(super) fn is_waiting(&self) -> bool {
        self.has_failures() || !self.in_flight.is_empty()
    }

    /// Whether groups have changed that the current batch may leave out.
    pub(super) fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    pub(super) fn has_more(&self) -> bool {
        let is_known = |group: &GroupId| self.cursor.positions.contains_key(group);
        self.cursor.snapshot.is_some()
            || !self.failures.is_empty()
            || self.unread.iter().chain(&self.in_flight).any(is_known)
    }

    pub(super) fn skip_all_quiet(&mut self) {
        let running = self.quiet.iter().flatten().filter(|(_, quiet)| quiet.is_running());
        let runs: Vec<(GroupId, Quiet)> = running.map(|(group, quiet)| (*group, *quiet)).collect();
        runs.into_iter().for_each(|(group, quiet)| self.skip_quiet(group, quiet));
    }

    /// Moves over the unwanted changes of a group that has been read to its end.
    fn skip_quiet(&mut self, group: GroupId, quiet: Quiet) {
        let is_due = [&self.unread, &self.changed, &self.in_flight].iter().any(|groups| groups.contains(&group));
        if let Some(Position { place: place @ Place::After(..), .. }) = self.cursor.positions.get_mut(&group)
            && !is_due
            && !self.failures.contains_key(&group)
        {
            *place = Place::after(quiet.skip(place.id()));
        }
    }

    fn next_queries(&self, table: &RoutingTable, is_placed: bool) -> Vec<(GroupId, Query)> {
        let Cursor { turn, snapshot, positions } = &self.cursor;
        let is_due = |group: &&GroupId| match positions.get(*group) {
            Some(position) if !is_placed => position.place == Place::Now,
            Some(_) => !table.is_unknown(**group) && !self.has_predecessor(table, **group),
            None => false,
        };
        let due: Vec<GroupId> =
            self.unread.range(turn..).chain(self.unread.range(..turn)).filter(is_due).copied().collect();
        let (left, bytes) =
            (self.options.count.saturating_sub(self.events.len()), BYTES_MAX.saturating_sub(self.bytes));
        let query = |group, count, groups| {
            // A successor that is not in the cursor yet is later than all of its sources.
            let position = positions.get(&group).copied().unwrap_or(Position::at(Place::Oldest));
            let (prefix, is_raw) = (ByteBuf::from(&self.options.prefix[..]), self.options.is_raw);
            let prefers_leader = !is_placed || !self.options.is_blocking;
            let (bytes, is_retired) = (bytes / groups, table.is_retired(group));
            Query { prefix, position, snapshot: None, count, bytes, groups, is_raw, is_retired, prefers_leader }
        };
        let Some(from) = snapshot.as_ref().filter(|_| is_placed) else {
            let count_at = |at| if is_placed { left / due.len() + usize::from(at < left % due.len()) } else { 0 };
            return due
                .iter()
                .enumerate()
                .map(|(at, group)| (*group, query(*group, count_at(at), due.len())))
                .collect();
        };
        // Changes wait for the end of the snapshot, but the positions move over those that do not match.
        let owner = table.group_of(from.slot());
        let probes = due.iter().filter(|group| **group != owner).map(|group| (*group, query(*group, 0, due.len())));
        let is_waiting = self.is_snapshot_stuck(table) && !self.unread.contains(&owner);
        let keys = (!is_waiting).then(|| (owner, Query { snapshot: Some(from.clone()), ..query(owner, left, 1) }));
        probes.chain(keys).collect()
    }

    fn advance(&mut self, now: Instant, group: GroupId, outcome: Outcome) {
        let is_snapshot = self.cursor.snapshot.is_some();
        match outcome {
            Outcome::CaughtUp(position) => _ = self.cursor.positions.insert(group, position),
            Outcome::More(position) => {
                self.cursor.positions.insert(group, position);
                self.unread.extend((!is_snapshot).then_some(group));
            }
            Outcome::Finished(Position { shown, .. }, successors) => {
                self.cursor.positions.remove(&group);
                self.all_live_in = None;
                for successor in successors {
                    let start = Position::at(Place::after(ChangeId::START));
                    let position = self.cursor.positions.entry(successor).or_insert(start);
                    position.shown = position.shown.max(if shown == Shown::Nothing { shown } else { Shown::Unknown });
                    self.unread.insert(successor);
                }
            }
            Outcome::Gap(position, slots) | Outcome::Diverged(position, slots) => {
                self.cursor.positions.insert(group, position);
                self.unread.insert(group);
                self.push_reset(slots);
            }
            Outcome::Gone => self.fail(now, group, GONE.to_owned()),
            Outcome::Keys { applied, next } => {
                match self.cursor.positions.get_mut(&group) {
                    Some(position) => position.shown = position.shown.max(Shown::Through(applied)),
                    None => self.cursor.positions.values_mut().for_each(|position| position.shown = Shown::Unknown),
                }
                if next.is_none() {
                    self.unread.extend(self.cursor.positions.keys());
                }
                self.cursor.snapshot = next;
            }
        }
    }

    /// Keeps asking for the ends of retired groups, and gives up on those whose logs no node has.
    fn review_cutovers(&mut self, now: Instant, table: &RoutingTable) {
        let owner = self.snapshot_group(table);
        self.failures.retain(|group, _| self.cursor.positions.contains_key(group) || owner == Some(*group));
        let not_live = self.cursor.positions.keys().filter(|group| table.slots_of(**group).is_none());
        // A snapshot takes a round for each group, so it must not look at all groups in each.
        let not_live: Vec<GroupId> =
            if self.all_live_in == Some(table.version()) { Vec::new() } else { not_live.copied().collect() };
        self.all_live_in = not_live.is_empty().then_some(table.version());
        for group in not_live {
            let failure = self.failures.get(&group);
            let is_late = failure.is_some_and(|(since, _)| now >= since.saturating_add(RETRY_FOR));
            let is_gone = failure.is_some_and(|(_, error)| error == GONE);
            if !self.cursor.positions.contains_key(&group) {
                // Dropped with an earlier group of its partition.
            } else if is_gone || (is_late && table.is_unknown(group)) {
                self.restart_partition(table, group);
            } else if table.is_unknown(group) {
                self.fail(
                    now,
                    group,
                    format!("UNAVAILABLE this node has not heard of group {group} yet; retry shortly"),
                );
            } else if failure.is_none() && owner.is_none() {
                self.unread.insert(group);
            }
        }
    }

    /// Continues the partition of `group` at its live groups, after a `reset`.
    fn restart_partition(&mut self, table: &RoutingTable, group: GroupId) {
        let first = table.first_group(group);
        let is_kept = |other: &GroupId| table.first_group(*other) != first || table.slots_of(*other).is_some();
        self.cursor.positions.retain(|other, _| is_kept(other));
        self.failures.retain(|other, _| is_kept(other));
        self.add_missing_groups(table);
        let slots = table.groups_of(first).map(|(_, slots)| slots);
        let all = slots.reduce(|one, next| SlotRange { first: one.first, last: next.last });
        self.push_reset(all.expect("a partition has a group"));
    }

    /// Adds the live groups that neither are in the cursor nor follow a group in it. Returns their slots.
    fn add_missing_groups(&mut self, table: &RoutingTable) -> Vec<SlotRange> {
        let positions = &mut self.cursor.positions;
        let not_live = positions.keys().filter(|group| table.slots_of(**group).is_none());
        let unsettled: BTreeSet<GroupId> = not_live.map(|group| table.first_group(*group)).collect();
        let is_missing =
            |group: GroupId| !positions.contains_key(&group) && !unsettled.contains(&table.first_group(group));
        let missing: Vec<(GroupId, SlotRange)> = table.ranges().filter(|(group, _)| is_missing(*group)).collect();
        positions.extend(missing.iter().map(|(group, _)| (*group, Position::at(Place::Now))));
        self.is_placed &= missing.is_empty();
        self.unread.extend(missing.iter().map(|(group, _)| *group));
        missing.into_iter().map(|(_, slots)| slots).collect()
    }

    /// Whether a retired group that may have had the same keys is unfinished (I2). Successors have greater ids than their sources.
    fn has_predecessor(&self, table: &RoutingTable, group: GroupId) -> bool {
        let first = table.first_group(group);
        let is_source = |(other, _): (&GroupId, _)| table.first_group(*other) == first && table.is_retired(*other);
        self.cursor.positions.range(first..group).any(is_source)
    }

    /// Returns the group that has the next keys of an unfinished snapshot.
    fn snapshot_group(&self, table: &RoutingTable) -> Option<GroupId> {
        self.cursor.snapshot.as_ref().map(|from| table.group_of(from.slot()))
    }

    fn is_snapshot_stuck(&self, table: &RoutingTable) -> bool {
        self.snapshot_group(table).is_some_and(|group| self.failures.contains_key(&group))
    }

    fn fail(&mut self, now: Instant, group: GroupId, error: String) {
        self.failures.entry(group).or_insert((now, String::new())).1 = error;
    }

    fn push_reset(&mut self, slots: SlotRange) {
        let mut event = Event::new("reset");
        event.push_slots(slots);
        self.events.push(event);
    }
}

/// Stands in `failures` until the partition is restarted.
const GONE: &str = "UNAVAILABLE the log of a split or merged group is gone; retry";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{LogIndex, NodeId};
    use crate::base::slots::SlotMap;
    use crate::shard::router::Router;

    /// Reads four groups, each of which has one event of more than half the limit.
    fn read_large_events(start: Start, is_capped: bool) -> Batch {
        let router = Router::<()>::new(NodeId(1), SlotMap::new(4).unwrap(), Duration::from_secs(1), 1);
        let (table, now, end) = (router.table(), Instant(0), Position::at(Place::After(LogIndex(1), 1)));
        let mut read = Read::new(start, Options { count: 100, is_capped, ..Options::default() }, table);
        let Step::Ask(queries) = read.step(now, table) else { panic!("it must ask first") };
        for (group, query) in queries {
            let mut event = Event::new("set");
            event.push("key", vec![0; BYTES_MAX / 2]);
            event.push("group", group.to_string());
            let events = if query.position == end { Vec::new() } else { vec![event] };
            read.record(now, group, Ok(Page { events, outcome: Outcome::CaughtUp(end) }));
        }
        assert!(matches!(read.step(now, table), Step::Done));
        read.finish()
    }

    #[test]
    fn a_capped_read_leaves_what_exceeds_its_limit_for_the_next() {
        assert_eq!(read_large_events(Start::Oldest, false).events.len(), 4);
        let first = read_large_events(Start::Oldest, true);
        let second = read_large_events(Start::At(first.next), true);
        assert_eq!((first.events.len(), first.has_more, second.has_more), (2, true, false));
        let groups = first.events.iter().chain(&second.events).filter_map(|event| event.field("group"));
        assert_eq!(groups.collect::<Vec<_>>().concat(), b"0123");
    }
}
