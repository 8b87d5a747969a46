//! Tracks what a database is missing from the groups of one CPU, and builds the batches that bring it up to date.
//!
//! The log identifies changed keys, and a batch carries their current values. A key that changes many times between
//! batches is written once, and only the names of changed keys are buffered.
//!
//! ```text
//!  log ──▶ changed: keys, or whole slots ──▶ round ──▶ batch, one at a time ──▶ database: rows and mark in one transaction
//!                    ▲                                   │ failed
//!                    └───────────────────────────────────┘
//! ```
//!
//! A *round* covers all changes through one entry. Its last batch advances the database's *mark* to that entry. A small
//! round is a single batch, which moves the database atomically between two states of the group. If too many keys
//! changed, or the log no longer reaches the mark, whole slots are rewritten and their stale rows deleted.
//!
//! A writer first *claims* the group in its epoch, and learns the mark. The database numbers the claims and each batch
//! names its own, which fences deposed leaders and abandoned connections.
//!
//! A database can lose commits: it is restored from a backup, or fails over to a standby that lags. Each batch therefore
//! has a [`Guard`] with the mark that it builds on, and [`Sink::verify`] covers idle groups. On a mismatch the group is
//! claimed again, and everything after the database's mark is rewritten. Read-through keys are pinned again first.
//!
//! A batch that advances the mark also carries the state machine transitions up to it; see [`Guard::transitions`].
//!
//! # Invariants
//! - I1. Every key changed after `since` is either current in the database, or listed in `changed` or in the round.
//! - I2. At most one request per group is in flight.
//!
//! # Time and units
//! The host's monotonic clock. A round begins `interval` after its first change was seen, or later.
//!
//! # Bounds
//! `changed_bytes_max` of key names per group, beyond which only their slots are tracked. A batch ends with the row
//! that exceeds its size limit, which keeps turns short.

mod acceptance;
mod audit;
mod changed;
mod first_mark;
mod guard;
mod kept;
mod large;
mod proposals;
mod pruning;
mod read_through;
mod rewrites;
mod rollback;
mod round;
mod set_aside;
mod stream;
mod succession;
mod writer;

use core::fmt;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::base::ids::{Epoch, GroupId, LogIndex, Slot};
use crate::base::slots::SlotRange;
use crate::base::time::{Instant, earlier};
use crate::engine::Engine;
use crate::machine::keys::stored::Stored;
use crate::machine::read_through::{Pin, PinTable};
use crate::util::flat::{FlatMap, FlatSet};

pub use crate::group::Load;
pub use crate::machine::read_through::{Unstored, WriteSet};
pub use acceptance::{Acceptance, Claim, Sharing, SlotSet};
use audit::Audit;
pub use audit::{Gap, Transition};
pub use guard::Guard;
pub use kept::Kept;
pub use large::LargeValues;
pub use proposals::Settled;
pub use pruning::LivePins;
pub use rewrites::Rewrite;
pub use rollback::Rollback;
pub use set_aside::{BLOCKED, LISTED_MAX, SET_ASIDE};
use stream::{Next, Stream};
pub use succession::{Overlap, claim_among, covering};

/// The configuration of a database sink.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Which keys it gets.
    pub wanted: Wanted,
    /// How long changes are collected before they are written.
    pub interval: Duration,
    /// The limit on buffered key names per group, in bytes.
    pub changed_bytes_max: usize,
    /// The row limit of a batch.
    pub batch_rows_max: usize,
    /// Bytes of keys and values after which a batch ends.
    pub batch_bytes_max: usize,
    /// The number of rows in flight at which no more batches start, so that changes accumulate. A few large batches are
    /// written three times as fast as many small ones, because a group's rows are adjacent.
    pub rows_under_way_max: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            wanted: Wanted::all(),
            interval: Duration::from_millis(5),
            changed_bytes_max: 16 << 20,
            batch_rows_max: 1024,
            batch_bytes_max: 256 << 10,
            rows_under_way_max: 4096,
        }
    }
}

/// A filter that selects the keys to write to the database.
#[derive(Clone)]
pub struct Wanted(Arc<IsWanted>);

type IsWanted = dyn Fn(&[u8]) -> bool + Send + Sync;

impl Wanted {
    /// Creates a filter from a predicate, which must always give the same result for a key.
    pub fn new(is_wanted: impl Fn(&[u8]) -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(is_wanted))
    }

    /// Wants all keys.
    #[must_use]
    pub fn all() -> Self {
        Self::new(|_| true)
    }

    /// Whether the database gets `key`.
    #[must_use]
    pub fn has(&self, key: &[u8]) -> bool {
        (self.0)(key)
    }
}

impl fmt::Debug for Wanted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Wanted")
    }
}

/// This replica's authority to write a group to the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Right {
    /// The epoch that is active.
    pub epoch: Epoch,
    /// How often acknowledged writes of the group were lost.
    pub loss_gen: u64,
    /// Whether this replica leads: then the database decides on writes that wait for it.
    pub is_leader: bool,
}

/// A request to the database. Pass its answer to [`Sink::hear`] exactly once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ask {
    /// Which group it is about.
    pub group: GroupId,
    /// Comes back with the answer.
    pub number: u64,
    /// The writer's epoch.
    pub epoch: Epoch,
    /// How often acknowledged writes of the group were lost.
    pub loss_gen: u64,
    /// What is to be done.
    pub what: Question,
}

impl Ask {
    /// Returns how many rows it has read from the state.
    #[must_use]
    pub fn row_count(&self) -> usize {
        if let Question::Write(batch) = &self.what { batch.rows.len() } else { 0 }
    }
}

/// The operation in an [`Ask`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    /// Makes the sender the group's writer, and fences all earlier claims.
    Claim {
        /// The slots of the group.
        slots: SlotRange,
        /// Whether what the cluster has lost, or never had, may be overwritten.
        may_overwrite: bool,
    },
    /// Write this, in one transaction.
    Write(Batch),
}

/// Rows, and what they mean for the mark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The claim under which it is written. If there was a later one, nothing of it is.
    pub term: u64,
    /// The entry at which the rows were read.
    pub at: LogIndex,
    /// What keys hold now.
    pub rows: Vec<Row>,
    /// Slots of which the database is to have nothing but rows that were read at `fresh` or later.
    pub whole: Vec<Slot>,
    /// See `whole`.
    pub fresh: LogIndex,
    /// The database has everything through this entry, once it has this batch.
    pub mark: Option<LogIndex>,
}

/// One key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// Its slot.
    pub slot: Slot,
    /// Its name.
    pub key: Vec<u8>,
    /// What it holds; `None`: it is not there.
    pub stored: Option<Stored>,
}

/// The database's reply to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The group is claimed.
    Claimed {
        /// Which claim it is.
        term: u64,
        /// The database's mark, or `None` if it has never had a complete copy of the group.
        mark: Option<Mark>,
    },
    /// The batch was committed.
    Written,
    /// There was a later claim; nothing was written.
    Fenced,
    /// The database has something that the cluster has lost, or that is not of this cluster; nothing was written.
    Foreign,
    /// The outcome is unknown.
    Failed,
}

/// A row of a batch that the database does not take; all others are written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// Its key.
    pub key: Vec<u8>,
    /// The database's error message.
    pub why: String,
}

/// The log position that a group's rows in the database reflect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// It has everything through this entry.
    pub through: LogIndex,
    /// The entry at which its latest rows were read.
    pub latest: LogIndex,
}

/// The writer's view of the database's progress with a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Which group.
    pub group: GroupId,
    /// What is being done.
    pub state: State,
    /// It has everything through this entry.
    pub through: LogIndex,
    /// Entries through this one were looked at.
    pub seen: LogIndex,
    /// Keys and transitions that are to be written; whole slots count as one each.
    pub waiting: usize,
}

/// The phase of a group's [`Progress`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Waiting for the database to accept a claim.
    Claiming,
    /// Writing changed keys, or up to date.
    Following,
    /// Rewriting whole slots.
    Copying,
    /// The database has data that the cluster lacks. An operator must decide whether to overwrite it.
    Foreign,
}

/// Turns the changes of one CPU's groups into database requests, which the host executes.
#[derive(Debug)]
pub struct Sink {
    settings: Settings,
    streams: FlatMap<GroupId, Box<Stream>>,
    /// When to look after which group.
    queue: BTreeSet<(Instant, GroupId)>,
    last_request_number: u64,
    /// Rows in questions that are not answered.
    rows_in_flight: usize,
    settled: Vec<Settled>,
    skipped_count: u64,
    /// The groups that were written from here until they retired.
    retired: FlatMap<GroupId, Retired>,
    /// With read-through, the groups whose leader has yet to act on the database's last answer.
    answered: FlatSet<GroupId>,
    /// The last group that had any budget for unpinning. The next slice begins after it.
    unpinned_last: Option<GroupId>,
    rollbacks: Vec<Rollback>,
    /// When the blocked rows that clients wait for are tried again.
    retry_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Retired {
    /// The database's, as of its last answer.
    mark: Mark,
    /// Whether the database has everything.
    is_finished: bool,
}

/// The retry delay for a group that another writer has claimed, or whose state cannot be read.
const RETRY: Duration = Duration::from_millis(100);

/// The retry delay for a blocked row that a client waits for. Each attempt delays the other rows a little.
const RETRY_BLOCKED: Duration = Duration::from_millis(200);

/// How often to check whether all readers have seen a held batch's changes. That happens once they are notified or
/// their leases expire.
const AGREED_WITHIN: Duration = Duration::from_millis(1);

impl Sink {
    /// Creates it with no groups to write.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        let (streams, queue) = (FlatMap::new(), BTreeSet::new());
        Self {
            settings,
            streams,
            queue,
            last_request_number: 0,
            rows_in_flight: 0,
            settled: Vec::new(),
            skipped_count: 0,
            retired: FlatMap::new(),
            answered: FlatSet::new(),
            unpinned_last: None,
            rollbacks: Vec::new(),
            retry_at: None,
        }
    }

    /// Starts writing a group until [`Sink::leave`]. Does nothing if it is already written with this `right`.
    pub fn take(&mut self, now: Instant, engine: &Engine, group: GroupId, right: Right) {
        let is_known = self.streams.get(&group).is_some_and(|stream| stream.is_by(right));
        let Some(applied) = engine.applied(group).filter(|_| !is_known) else { return };
        // Replies stay held if this node leads the next epoch too.
        let set_aside = self.streams.get_mut(&group).map(|stream| core::mem::take(&mut stream.set_aside));
        self.leave(group);
        let inherited = self.inherited(engine, group);
        let marks = engine.sources_of(group).map(|source| Some((source, self.retired.get(&source)?.mark)));
        let marks: FlatMap<GroupId, Mark> = marks.collect::<Option<_>>().unwrap_or_default();
        let audit = Audit::new(group, applied.index, marks);
        let mut stream = Stream::new(engine, group, right, (applied.index, inherited, audit));
        stream.set_aside = set_aside.unwrap_or_default();
        // Another leader may have stored them in between, and then no poll offers them.
        stream.set_aside.keys().for_each(|key| stream.changed.add_key(&self.settings, key));
        // The mark has passed the rows that the database has refused, and only their pins remain.
        let pins = engine.pins(group).into_iter().flat_map(PinTable::iter).filter(|(_, pin)| *pin != Pin::Missing);
        pins.for_each(|(key, _)| stream.changed.add_key(&self.settings, key));
        self.streams.insert(group, Box::new(stream));
        self.look_at(now, group);
    }

    /// Returns the mark that a successor inherits in the database if that has all of its sources, and where its own log begins.
    fn inherited(&self, engine: &Engine, group: GroupId) -> Option<(Mark, LogIndex)> {
        let base = engine.seeded_at(group)?;
        let marks = engine
            .sources_of(group)
            .map(|source| self.retired.get(&source).filter(|it| it.is_finished).map(|it| it.mark));
        Some((succession::oldest(marks)?, base))
    }

    /// As [`Sink::leave`], if successors have replaced the group.
    pub fn leave_if_retired(&mut self, engine: &Engine, group: GroupId) {
        if engine.has_group(group) {
            return;
        }
        self.retired.retain(|group, _| engine.successors_of(*group).is_some());
        // The last entry of a group changes nothing.
        let last = engine.told(group).map(LogIndex::previous);
        if let Some((stream, last)) = self.streams.get(&group).zip(last) {
            let is_finished = stream.through() >= last;
            self.retired.extend(stream.guard().previous.map(|mark| (group, Retired { mark, is_finished })));
        }
        self.leave(group);
    }

    /// Stops writing a group.
    pub fn leave(&mut self, group: GroupId) {
        let Some(stream) = self.streams.remove(&group) else { return };
        self.rows_in_flight -= stream.rows_in_flight();
        if let Some(due) = stream.due {
            self.queue.remove(&(due, group));
        }
    }

    /// Collects a group's changes since the last call.
    pub fn look(&mut self, now: Instant, engine: &Engine, group: GroupId) {
        self.leave_if_retired(engine, group);
        let Some(stream) = self.streams.get_mut(&group) else { return };
        stream.look(&self.settings, engine);
        if stream.has_proposals() {
            return self.look_at(now, group);
        }
        if stream.wants_round() && stream.due.is_none() {
            self.look_at(now.saturating_add(self.settings.interval), group);
        }
    }

    /// Returns the next database request that is due, if any. See [`Sink::wakes_at`] for further ones.
    pub fn next(&mut self, now: Instant, engine: &Engine) -> Option<Ask> {
        loop {
            let (mut ask, large) = self.next_unfilled(now, engine)?;
            if large.fill(&mut ask).is_ok() {
                return Some(ask);
            }
            self.hear(now, engine, (ask.group, ask.number), (Answer::Fenced, &[]));
        }
    }

    /// As [`Sink::next`], but leaves the copying of large values to the caller, which may do it on another thread.
    pub fn next_unfilled(&mut self, now: Instant, engine: &Engine) -> Option<(Ask, LargeValues)> {
        while let Some(&(due, group)) = self.queue.first()
            && due <= now
            && self.has_room()
        {
            self.queue.pop_first();
            self.leave_if_retired(engine, group);
            let Some(stream) = self.streams.get_mut(&group) else { continue };
            stream.due = None;
            if stream.is_early(engine) {
                self.look_at(now.saturating_add(AGREED_WITHIN), group);
                continue;
            }
            if let Some((ask, large)) = stream.held.take() {
                self.rows_in_flight += ask.row_count();
                return Some((ask, large));
            }
            stream.look(&self.settings, engine);
            self.last_request_number += 1;
            let ask = stream.ask(&self.settings, engine, (self.last_request_number, now), &mut self.settled);
            self.skipped_count += core::mem::take(&mut stream.skipped_count);
            if stream.is_stuck() {
                // A corrupt state is never exported, so wait for a repair or a new leader. Unlogged settlements are
                // retried too.
                self.look_at(now.saturating_add(RETRY), group);
            }
            if let Some((ask, large)) = ask {
                let row_count = ask.row_count();
                let stream = self.streams.get_mut(&group).expect("it was asked just now");
                stream.held = Some((ask, large));
                if !stream.is_early(engine) {
                    self.rows_in_flight += row_count;
                    return stream.held.take();
                }
                self.look_at(now.saturating_add(AGREED_WITHIN), group);
            }
        }
        None
    }

    /// Returns the conditions for the batch that [`Sink::next`] has just returned; see [`Kept::write_guarded`].
    #[must_use]
    pub fn guard(&self, ask: &Ask) -> Guard {
        let stream = self.streams.get(&ask.group).filter(|stream| stream.waits_for(ask.number));
        stream.map(|stream| stream.guard()).unwrap_or_default()
    }

    /// Claims every idle group again whose record in the database is missing or not as this writer left it.
    ///
    /// The host calls this periodically, in order with [`Sink::hear`]. Commits can be lost without a change of the mark,
    /// so after a reconnect the host omits a group's record, and fails its batches, until the group is claimed again.
    pub fn verify(&mut self, now: Instant, records: &BTreeMap<GroupId, Kept>) {
        for group in self.groups().collect::<Vec<_>>() {
            let stream = self.streams.get_mut(&group).expect("just listed");
            if stream.is_contradicted_by(records.get(&group)) {
                stream.unclaim(&self.settings);
                self.look_at(now, group);
            }
        }
    }

    fn has_room(&self) -> bool {
        self.rows_in_flight < self.settings.rows_under_way_max
    }

    /// Handles the answer to a request, ignoring it if the request is obsolete. `refused` lists the rows that the
    /// database rejected or, for a claim, those that it has set aside earlier.
    pub fn hear(
        &mut self,
        now: Instant,
        engine: &Engine,
        (group, number): (GroupId, u64),
        (answer, refused): (Answer, &[Refused]),
    ) {
        self.leave_if_retired(engine, group);
        let Some(stream) = self.streams.get_mut(&group).filter(|stream| stream.waits_for(number)) else { return };
        self.rows_in_flight -= stream.rows_in_flight();
        stream.look(&self.settings, engine);
        let heard = stream.hear(&self.settings, engine, (answer, refused, now), &mut self.settled);
        self.answered.extend(engine.has_read_through().then_some(group));
        if refused.iter().any(set_aside::is_temporary) {
            self.retry_at.get_or_insert(now.saturating_add(RETRY_BLOCKED));
        }
        let wait = match heard {
            _ if stream.has_proposals() => Duration::ZERO,
            Next::AtOnce => Duration::ZERO,
            Next::Later => RETRY,
            Next::WhenChanged if stream.wants_round() => self.settings.interval,
            Next::WhenChanged => return,
        };
        self.look_at(now.saturating_add(wait), group);
    }

    /// Whether more than `proposals_max` writes of any group wait for the database, or their names take too much memory.
    #[must_use]
    pub fn is_crowded(&self, proposals_max: usize) -> bool {
        self.streams.values().any(|stream| stream.is_crowded(proposals_max))
    }

    /// Returns the groups whose writers must wait, or their audit table gets a gap although the database answers.
    pub(super) fn outrun(&self, now: Instant, engine: &Engine) -> FlatSet<GroupId> {
        self.streams.iter().filter(|(_, stream)| stream.is_outrun(now, engine)).map(|(group, _)| *group).collect()
    }

    /// Takes the database's decisions on proposed writes, for the host to log. Any that do not reach the log are
    /// returned again.
    pub fn take_settled(&mut self) -> Vec<Settled> {
        core::mem::take(&mut self.settled)
    }

    /// Rewrites one group in the database, or all for `None`, deleting rows that the cluster does not have.
    pub fn overwrite(&mut self, now: Instant, engine: &Engine, group: Option<GroupId>) {
        let wanted = self.streams.iter_mut().filter(|(of, _)| group.is_none_or(|group| group == **of));
        let wanted: Vec<GroupId> = wanted
            .map(|(group, stream)| {
                stream.overwrite(engine);
                *group
            })
            .collect();
        wanted.into_iter().for_each(|group| self.look_at(now, group));
    }

    /// As [`Sink::overwrite`] for all groups, and also undoes what other programs have changed in mirrored tables.
    pub fn overwrite_tables(&mut self, now: Instant, engine: &Engine) {
        self.streams.values_mut().for_each(|stream| stream.rewrites.order(Rewrite::All));
        self.overwrite(now, engine, None);
    }

    /// Has a key written once more, for example because the database has refused it.
    pub fn write_again(&mut self, now: Instant, group: GroupId, key: &[u8]) {
        let Some(stream) = self.streams.get_mut(&group) else { return };
        stream.changed.add_key(&self.settings, key);
        if stream.wants_round() && stream.due.is_none() {
            self.look_at(now, group);
        }
    }

    /// Requeues the proposed writes that were blocked, if that is due. Returns whether it was.
    pub(super) fn try_resume(&mut self, now: Instant) -> bool {
        if self.retry_at.take_if(|at| *at <= now).is_none() {
            return false;
        }
        for group in self.groups().collect::<Vec<_>>() {
            if self.streams.get_mut(&group).is_some_and(|stream| stream.resume_proposals()) {
                self.look_at(now, group);
            }
        }
        true
    }

    /// Whether the row of a key may be missing although [`Sink::through`] has passed its write.
    pub(crate) fn owes(&self, group: GroupId, key: &[u8]) -> bool {
        self.streams.get(&group).is_some_and(|stream| stream.owes(key))
    }

    pub(crate) fn has_set_aside(&self, group: GroupId) -> bool {
        self.streams.get(&group).is_some_and(|stream| !stream.set_aside.is_empty())
    }

    /// Whether the writes to a row that the database has just refused go on waiting for it.
    #[must_use]
    pub fn will_retry(&self, group: GroupId, row: &Refused) -> bool {
        let is_listed = self.streams.get(&group).is_some_and(|stream| stream.set_aside.has(&row.key));
        is_listed || (row.why.starts_with(BLOCKED) && self.owes(group, &row.key))
    }

    /// Returns the last entry through which the database has everything; `None` if the group is not written from here.
    #[must_use]
    pub fn through(&self, group: GroupId) -> Option<LogIndex> {
        self.streams.get(&group).map(|stream| stream.through())
    }

    /// Returns when [`Sink::next`] has something to ask, as far as is known; an answer may change that.
    #[must_use]
    pub fn wakes_at(&self) -> Option<Instant> {
        earlier(self.queue.first().map(|(at, _)| *at).filter(|_| self.has_room()), self.retry_at)
    }

    /// Returns how far the database is with each group that is written from here.
    pub fn progress(&self) -> impl Iterator<Item = Progress> {
        self.streams.values().map(|stream| stream.progress())
    }

    /// Returns how often a batch has left out a key because it holds a set, sorted set, list or stream.
    #[must_use]
    pub fn skipped_count(&self) -> u64 {
        self.skipped_count
    }

    /// Returns the groups that are written from here.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.streams.keys().copied()
    }

    fn look_at(&mut self, at: Instant, group: GroupId) {
        let Some(stream) = self.streams.get_mut(&group) else { return };
        if let Some(due) = stream.due {
            if due <= at {
                return;
            }
            self.queue.remove(&(due, group));
        }
        stream.due = Some(at);
        self.queue.insert((at, group));
    }
}
