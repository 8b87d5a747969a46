//! The right to append to a leader's log.
//!
//! An entry gets the leader's epoch and logged time, and memory is reserved for it until it is applied. An
//! [outage](crate::group::leader::outages) is skipped ahead of it.

use core::time::Duration;

use crate::base::ids::{EntryId, LogIndex, Slot};
use crate::base::time::{Instant, LogTime, earlier, nanos};
use crate::config::{GroupConfig, Settings};
use crate::group::eviction::SharedEviction;
use crate::group::leader::downtime::WallClock;
use crate::group::leader::outages::LogClock;
use crate::group::leader::queue::{HeldUp, Queue};
use crate::group::leader::replication::Replication;
use crate::group::leader::uncommitted::Uncommitted;
use crate::group::output::Refusal;
use crate::group::replication::links::Links;
use crate::machine::command::{Command, Op};
use crate::machine::keys::key_clock::KeyClock;
use crate::machine::state::{State, SweepTime};
use crate::protocol::entry::EntryKind;
use crate::protocol::serial::Serial;
use crate::storage::log::{EntryStamp, LogFull};
use crate::storage::replica::Replica;
use crate::util::lazy_box::LazyBox;
use crate::util::sync::pool::Pool;

/// A smaller jump of the wall clock is not logged.
const JUMP_MIN: Duration = Duration::from_millis(10);

/// Appends entries at one instant. Its holder can read the replica, but changes only the end of the log.
pub(in crate::group) struct Appender<'a> {
    pub(in crate::group) now: Instant,
    pub(in crate::group) settings: &'a Settings,
    pub(in crate::group) config: &'a GroupConfig,
    pub(in crate::group) replication: &'a Replication,
    /// An entry of the leader's own may disturb these requests.
    pub(in crate::group) queue: &'a LazyBox<Queue>,
    pub(super) held_up: &'a Option<Box<HeldUp>>,
    pub(in crate::group) links: &'a Links,
    /// Whether the host submits chores.
    pub(in crate::group) runs_chores: bool,
    pub(super) wall_clock: &'a Option<WallClock>,
    pub(super) replica: &'a mut Replica,
    pub(super) clock: &'a mut LogClock,
    pub(super) uncommitted: &'a mut Uncommitted,
    pub(super) pool: &'a mut Pool,
    pub(super) reserved_bytes: &'a mut usize,
    pub(super) eviction: &'a mut SharedEviction,
}

impl Appender<'_> {
    /// Returns an appender for another instant. A hot path also makes its rare calls through one, so that its own need not be in
    /// memory.
    #[inline(always)]
    pub(in crate::group) fn at(&mut self, now: Instant) -> Appender<'_> {
        Appender {
            now,
            replica: self.replica,
            clock: self.clock,
            uncommitted: self.uncommitted,
            pool: self.pool,
            reserved_bytes: self.reserved_bytes,
            eviction: self.eviction,
            ..*self
        }
    }

    #[inline(always)]
    pub(in crate::group) fn append(&mut self, entry: &NewEntry<'_>) -> Result<EntryId, LogFull> {
        self.append_with(entry, None)
    }

    /// Appends the entry of a request that has a serial. That of an inquiry holds a command without effect, so that feeds and sinks
    /// need to know nothing of serials.
    #[inline(always)]
    pub(in crate::group) fn append_serial(&mut self, entry: &NewEntry<'_>, serial: Serial) -> Result<EntryId, LogFull> {
        let tick = serial.is_inquiry().then(|| Command::new(Op::Tick, b"").head());
        let tick = tick.as_ref().map(|tick| [&tick[..]]);
        let entry = NewEntry { body: tick.as_ref().map_or(entry.body, |body| &body[..]), ..*entry };
        self.append_with(&entry, Some(&serial.to_bytes()))
    }

    /// Appends the first entry of an epoch. That of a new leader counts the [downtime](crate::group::leader::downtime), and
    /// that of a change skips an outage.
    pub(in crate::group) fn append_view(&mut self) -> Result<EntryId, LogFull> {
        if self.clock.has_outage(self.now)
            && let Some(view) = self.skip_outage(EntryKind::View)?
        {
            return Ok(view);
        }
        match self.resumed_key_clock().filter(|_| self.replication.change().is_none()) {
            Some(clock) => self.append_key_clock(EntryKind::View, clock),
            None => {
                self.append(&NewEntry { kind: EntryKind::View, slot: self.config.slots.first, body: &[&[]], growth: 0 })
            }
        }
    }

    /// Skips the current outage, if there is one. Call it before predicting the index of an entry or changing the key clock.
    #[inline(always)]
    pub(in crate::group) fn log_outage(&mut self) -> Result<(), LogFull> {
        if self.clock.has_outage(self.now) {
            self.at(self.now).skip_outage(EntryKind::Command)?;
        }
        Ok(())
    }

    /// Logs the wall clock, unless the key clock is in step with it.
    #[inline(always)]
    pub(in crate::group) fn log_wall_clock(&mut self) -> Result<(), LogFull> {
        let Some(unix_ns) = self.wall_clock.map(|wall_clock| wall_clock.unix_ns(self.now)) else { return Ok(()) };
        let lag_ns = self.key_clock().lag_ns(self.time(), unix_ns);
        let is_in_step = lag_ns.is_some_and(|lag_ns| lag_ns.unsigned_abs() < nanos(JUMP_MIN));
        if is_in_step { Ok(()) } else { self.at(self.now).anchor_key_clock(unix_ns) }
    }

    /// Tells the eviction policy of the keys that an entry of the leader's own writes.
    pub(in crate::group) fn record_uses(&mut self, write: &Command<'_>) {
        self.eviction.uses.record_command(write);
    }

    /// Records the write of the last entry, whose deadline may need protection from an outage.
    pub(in crate::group) fn record_appended(&mut self, slot: Slot, write: &Command<'_>) {
        self.clock.record_appended(self.replica, slot, write);
    }

    /// Records that the group takes no renewal until `until`, unless it appends one before.
    pub(in crate::group) fn record_refusal(&mut self, until: Instant) {
        self.clock.record_refusal(until);
    }

    /// Visits the ends that are due: up to `len_max` of each kind.
    pub(in crate::group) fn visit_due(&mut self, at: SweepTime, len_max: usize, end: impl FnMut(Slot, &Command<'_>)) {
        self.replica.state.ends_due_at(at, len_max, end);
    }

    /// Whether a write quorum can be reached.
    pub(in crate::group) fn check_quorum(&self) -> Result<(), Refusal> {
        self.replication.check_quorum(self.links, self.config)
    }

    /// Whether eviction may free memory.
    pub(in crate::group) fn may_make_room(&self) -> bool {
        self.eviction.may_make_room()
    }

    pub(in crate::group) fn uncommitted_bytes(&self) -> usize {
        self.uncommitted.bytes
    }

    /// Whether `len` more bytes would exceed the group's share of the log.
    pub(in crate::group) fn exceeds_share(&self, len: usize) -> bool {
        self.uncommitted.exceeds_share(self.settings, self.pool, self.replica, len)
    }

    #[inline(always)]
    pub(in crate::group) fn replica(&self) -> &Replica {
        self.replica
    }

    #[inline(always)]
    pub(in crate::group) fn state(&self) -> &State {
        &self.replica.state
    }

    #[inline(always)]
    pub(in crate::group) fn applied(&self) -> LogIndex {
        self.replica.applied.index
    }

    #[inline(always)]
    pub(in crate::group) fn pool(&self) -> &Pool {
        self.pool
    }

    #[inline(always)]
    pub(in crate::group) fn clock(&self) -> &LogClock {
        self.clock
    }

    /// Returns the time by which leases end. A renewal may be among the requests that are queued or held up, and is in
    /// time if it arrived in time.
    pub(in crate::group) fn lease_time(&self) -> LogTime {
        let time = self.clock.holder_time(self.now);
        let held_up_since = self.held_up.as_ref().and_then(|held_up| held_up.since());
        earlier(self.queue.backlog_since(), held_up_since).map_or(time, |since| time.min(self.clock.time_at(since)))
    }

    /// Returns the logged time of an entry that is appended now.
    #[inline(always)]
    pub(in crate::group) fn time(&self) -> LogTime {
        self.clock.log_time(self.now)
    }

    /// Returns the key clock as of the last entry, applied or not.
    #[inline(always)]
    pub(in crate::group) fn key_clock(&self) -> KeyClock {
        self.clock.key_clock(&self.replica.state)
    }

    #[inline(always)]
    fn append_with(&mut self, entry: &NewEntry<'_>, serial: Option<&[u8]>) -> Result<EntryId, LogFull> {
        if self.clock.has_outage(self.now) {
            self.at(self.now).log_outage_before(entry)?;
        }
        let NewEntry { kind, slot, body, growth } = *entry;
        self.replica.prefetch_table(slot);
        let time = self.time();
        let stamp = EntryStamp { epoch: self.replication.epoch(self.config), time, kind, slot };
        let id = self.replica.log.append_with(self.pool, stamp, body, serial)?;
        self.clock.record_stamp(time);
        let body_len = body.iter().map(|part| part.len()).sum::<usize>() + serial.map_or(0, <[u8]>::len);
        self.uncommitted.add(crate::protocol::entry::padded_len(body_len), growth);
        *self.reserved_bytes += growth;
        Ok(id)
    }

    /// Skips the current outage ahead of `entry`. That is not possible ahead of an epoch's first entry, or of a new key clock.
    #[cold]
    fn log_outage_before(&mut self, entry: &NewEntry<'_>) -> Result<(), LogFull> {
        let sets_clock =
            matches!(entry.body, [body] if Command::decode(body).is_ok_and(|it| KeyClock::of_tick(&it).is_some()));
        if entry.kind == EntryKind::View || sets_clock { Ok(()) } else { self.log_outage() }
    }

    /// Sets logged time back to the start of the outage. Returns the entry of this `kind` that keeps key time, if that needs one.
    ///
    /// # Errors
    /// The log is full, and nothing has changed.
    #[cold]
    fn skip_outage(&mut self, kind: EntryKind) -> Result<Option<EntryId>, LogFull> {
        let (before, key_clock) = (self.clock.clone(), self.key_clock());
        let skipped_ns = self.clock.skip_outage(self.now);
        if skipped_ns == 0 || !key_clock.is_set() {
            return Ok(None);
        }
        self.append_key_clock(kind, key_clock.advanced_by(skipped_ns)).map(Some).inspect_err(|_| *self.clock = before)
    }

    #[cold]
    fn anchor_key_clock(&mut self, unix_ns: i64) -> Result<(), LogFull> {
        self.log_outage()?;
        self.append_key_clock(EntryKind::Command, self.key_clock().anchored(self.time(), unix_ns)).map(drop)
    }

    fn append_key_clock(&mut self, kind: EntryKind, clock: KeyClock) -> Result<EntryId, LogFull> {
        let tick = clock.tick(self.key_clock());
        let id = self.append(&NewEntry { kind, slot: self.config.slots.first, body: &[&tick], growth: 0 })?;
        self.clock.record_key_clock(clock);
        Ok(id)
    }

    /// Returns the key clock with which a new leader begins, if it is set.
    fn resumed_key_clock(&self) -> Option<KeyClock> {
        let (clock, time, unix_ns) = (self.key_clock(), self.time(), self.wall_clock.as_ref()?.unix_ns(self.now));
        let by_wall_clock = u64::try_from(clock.lag_ns(time, unix_ns)?).unwrap_or(0);
        let measured = self.replica.stopwatch.downtime_ns(self.now, clock.key_time(time));
        Some(clock.advanced_by(by_wall_clock.min(measured.unwrap_or(u64::MAX))).anchored(time, unix_ns))
    }
}

/// An entry to be appended.
pub(in crate::group) struct NewEntry<'a> {
    pub(in crate::group) kind: EntryKind,
    pub(in crate::group) slot: Slot,
    /// In parts.
    pub(in crate::group) body: &'a [&'a [u8]],
    /// The most bytes by which applying it can raise the used bytes, less the [padding](crate::group::leader::padding) that is reserved already.
    pub(in crate::group) growth: usize,
}

impl<'a> NewEntry<'a> {
    #[inline(always)]
    pub(in crate::group) const fn command(slot: Slot, body: &'a [&'a [u8]], growth: usize) -> Self {
        Self { kind: EntryKind::Command, slot, body, growth }
    }
}
