//! One shared read and its requests: when it asks the groups, and which requests it answers.

use core::mem::take;
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::history::{Delivery, History};
use super::spans::Spans;
use crate::base::ids::GroupId;
use crate::base::time::Instant;
use crate::feed::page::{Page, Query};
use crate::feed::read::{GATHER_FOR, Options, Read, Step};
use crate::shard::Changed;
use crate::shard::router::RoutingTable;

/// How often blocked reads ask all groups, which shows whether this node is still current, and moves quiet positions on before
/// they are trimmed from the log.
pub const RESCAN_EVERY: Duration = Duration::from_secs(1);
/// How long a read waits for its readers to return.
const LINGER_FOR: Duration = Duration::from_secs(1);

/// What the host does for a shared read.
#[derive(Debug)]
pub struct Work<K> {
    /// Each goes to a replica of its group.
    pub queries: Vec<(GroupId, Query)>,
    /// Each goes to all of its requests. After an error, their cursors remain valid.
    pub replies: Vec<(Result<Delivery, String>, Vec<K>)>,
}

#[derive(Debug)]
pub(super) struct Tail<K> {
    read: Read,
    history: History,
    spans: Spans,
    /// The requests that have every event so far, by deadline, with the `scan_count` at their arrival.
    blocked: BTreeMap<(Instant, K), u64>,
    /// The other requests, by the number of the first event that they lack.
    behind: BTreeMap<u64, Vec<K>>,
    /// How often it has begun to ask all groups.
    scan_count: u64,
    rescan_at: Instant,
    /// When the latest queries were sent; `None` while it rests, with nothing in flight, undelivered or failed.
    asked_at: Option<Instant>,
    /// Whether a request may have arrived after a change that no query covers (S3).
    has_late_request: bool,
    /// When it last had a request.
    used_at: Instant,
    wake_at: Instant,
}

impl<K: Copy + Ord> Tail<K> {
    /// Other requests can join at `start`.
    pub(super) fn new(read: Read, start: Option<String>, (key, until): (K, Instant)) -> Self {
        let mut history = History::default();
        if let Some(cursor) = start {
            history.push(Vec::new(), &cursor.into());
        }
        Self {
            read,
            history,
            spans: Spans::default(),
            blocked: BTreeMap::from([((until, key), 0)]),
            behind: BTreeMap::new(),
            scan_count: 0,
            rescan_at: Instant(0),
            asked_at: None,
            has_late_request: false,
            used_at: Instant(0),
            wake_at: Instant(0),
        }
    }

    /// Adds a request if its cursor is known. A read that a group holds up takes none: a new one can serve the other groups.
    pub(super) fn join(&mut self, now: Instant, cursor: &[u8], (key, until): (K, Instant)) -> bool {
        let is_held_up = self.read.has_failures() || self.asked_at.is_some_and(|at| now.since(at) >= GATHER_FOR);
        match self.history.find(cursor).filter(|_| !is_held_up) {
            None => return false,
            Some(next) if next == self.history.end() => _ = self.blocked.insert((until, key), self.scan_count),
            Some(next) => self.behind.entry(next).or_default().push(key),
        }
        self.has_late_request = true;
        true
    }

    /// Returns whether the read should step.
    pub(super) fn record(&mut self, now: Instant, group: GroupId, page: Result<Page, String>) -> bool {
        if let (Ok(page), Some(asked_at)) = (&page, self.asked_at) {
            self.spans.record(group, page, asked_at..now);
        }
        self.read.record(now, group, page)
    }

    /// Returns whether the read should step.
    pub(super) fn record_change(&mut self, changed: &Changed<'_>) -> bool {
        self.read.record_change(changed) && self.has_requests()
    }

    /// Moves the deadline of a request to time 0.
    pub(super) fn expire(&mut self, (key, until): (K, Instant)) {
        if let Some(scan_count) = self.blocked.remove(&(until, key)) {
            self.blocked.insert((Instant(0), key), scan_count);
        }
    }

    pub(super) fn forget(&mut self, (key, until): (K, Instant)) {
        self.blocked.remove(&(until, key));
        self.behind.values_mut().for_each(|keys| keys.retain(|other| *other != key));
    }

    /// Returns whether the read continues. If not, it has no requests left.
    pub(super) fn step(&mut self, now: Instant, table: &RoutingTable, work: &mut Work<K>) -> bool {
        if self.has_requests() {
            self.used_at = now;
            self.history.reserve_for(self.blocked.len() + self.behind.len());
            // Reading ahead for slow readers alone would push the cursors of the others out of the history.
            if !self.blocked.is_empty() || !self.is_resting() || now >= self.rescan_at {
                self.advance(now, table, work);
            }
            self.has_late_request &= self.read.has_changes();
            if work.queries.is_empty() {
                self.answer_behind(work);
            }
        }
        if self.behind.is_empty() {
            self.history.trim();
        }
        if self.is_resting() {
            let first = self.blocked.keys().next();
            self.wake_at =
                first.map_or(self.used_at.saturating_add(LINGER_FOR), |(until, _)| self.rescan_at.min(*until));
        }
        self.has_requests() || (self.is_resting() && now < self.wake_at)
    }

    /// Whether both would deliver the same events from now on.
    pub(super) fn can_absorb(&self, other: &Self) -> bool {
        self.is_resting()
            && other.is_resting()
            && other.behind.is_empty()
            && self.spans.meet(self.read.cursor(), (&other.spans, other.read.cursor()))
    }

    /// Takes over the requests and the latest cursors of another read.
    pub(super) fn absorb(&mut self, other: &Self) {
        self.read.skip_to(other.read.cursor());
        self.history.absorb(&other.history);
        self.blocked.extend(other.blocked.keys().map(|request| (*request, self.scan_count)));
        self.used_at = self.used_at.max(other.used_at);
    }

    pub(super) fn blocked(&self) -> impl Iterator<Item = (K, Instant)> {
        self.blocked.keys().map(|(until, key)| (*key, *until))
    }

    pub(super) fn options(&self) -> &Options {
        self.read.options()
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.blocked.is_empty() || !self.behind.is_empty()
    }

    pub(super) fn is_resting(&self) -> bool {
        self.asked_at.is_none()
    }

    pub(super) fn wake_at(&self) -> Instant {
        self.wake_at
    }

    fn advance(&mut self, now: Instant, table: &RoutingTable, work: &mut Work<K>) {
        // S2.
        let first = self.blocked.first_key_value();
        let awaits_scan = first.is_some_and(|((until, _), scan_count)| *until <= now && *scan_count == self.scan_count);
        if self.is_resting() && (awaits_scan || now >= self.rescan_at) {
            self.read.reset_missing_groups(table);
            self.read.rescan();
            self.scan_count += 1;
            self.rescan_at = now.saturating_add(RESCAN_EVERY);
        }
        match self.read.step(now, table) {
            Step::Ask(queries) => {
                (work.queries, self.asked_at) = (queries, Some(now));
                return;
            }
            Step::Wait(at) => self.wake_at = at.unwrap_or(now.saturating_add(RESCAN_EVERY)),
            // The step itself may have added a `reset`.
            Step::CaughtUp if !self.read.has_events() => self.answer_expired(now, work),
            Step::CaughtUp | Step::Done => {
                let keys = self.take_blocked();
                self.behind.insert(self.history.end(), keys);
                let events = self.read.take_events();
                self.history.push(events, &self.read.cursor().to_string().into());
            }
            Step::Failed(error) => work.replies.push((Err(error), self.take_blocked())),
        }
        self.asked_at = self.read.is_waiting().then(|| self.asked_at.unwrap_or(now));
    }

    fn answer_behind(&mut self, work: &mut Work<K>) {
        for (next, keys) in take(&mut self.behind).into_iter().filter(|(_, keys)| !keys.is_empty()) {
            let mut delivery = self.history.deliver(next, self.options().count);
            delivery.has_more |= self.has_late_request || !self.is_resting() || self.read.has_more();
            work.replies.push((Ok(delivery), keys));
        }
    }

    fn answer_expired(&mut self, now: Instant, work: &mut Work<K>) {
        let mut keys = Vec::new();
        while let Some(first) = self.blocked.first_entry()
            && first.key().0 <= now
            && *first.get() < self.scan_count
        {
            let ((_, key), _) = first.remove_entry();
            keys.push(key);
        }
        if !keys.is_empty() {
            self.read.skip_all_quiet();
            let next: Arc<str> = self.read.cursor().to_string().into();
            self.history.push(Vec::new(), &next);
            work.replies.push((Ok(Delivery { next, events: Vec::new(), has_more: self.read.has_more() }), keys));
        }
    }

    fn take_blocked(&mut self) -> Vec<K> {
        take(&mut self.blocked).into_keys().map(|(_, key)| key).collect()
    }
}
