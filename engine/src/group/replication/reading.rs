//! The lease under which a follower or a cache serves reads.
//!
//! # Time and units
//! The reader's monotonic clock. A lease runs from when it was requested, less the clock drift margin.

use crate::base::ids::LogIndex;
use crate::base::planted::{self, coherence};
use crate::base::time::Instant;
use crate::config::Settings;
use crate::protocol::message::{Coherent, ReaderLease};

/// The reader lease and coherent index of a follower or cache.
#[derive(Debug, Default, Hash)]
pub(crate) struct Reading {
    /// When its lease has run out.
    until: Instant,
    /// The last coherent entry that it was told of; it may not hold it yet.
    coherent: LogIndex,
    /// A lease that it may use when it holds what was appended before.
    granted: Option<ReaderLease>,
    /// When it has last asked for one.
    asked: Option<Instant>,
}

impl Reading {
    /// Uses a lease that was granted, if the log goes as far as it asks for.
    pub(in crate::group) fn use_lease(&mut self, settings: &Settings, now: Instant, matched: LogIndex) {
        if let Some(lease) = self.granted.take_if(|lease| lease.upto <= matched) {
            let from = if planted::is(coherence::FROM_ASKED) { now } else { lease.asked };
            let until = from.saturating_add(settings.held(lease.length));
            self.until = self.until.max(until);
        }
    }

    /// Records the coherent index and any lease. `matched` is the last entry or invalidation that the reader has.
    pub(crate) fn record_notice(&mut self, settings: &Settings, now: Instant, notice: Coherent, matched: LogIndex) {
        self.coherent = self.coherent.max(notice.through);
        // The process before a clean stop may have asked for it, by a clock that a reboot has reset since.
        self.granted = notice.lease.filter(|lease| lease.asked <= now).or(self.granted);
        self.use_lease(settings, now, matched);
    }

    /// Whether it may answer.
    pub(crate) fn is_leased(&self, now: Instant) -> bool {
        now < self.until
    }

    /// Returns when its lease has run out.
    pub(in crate::group) fn until(&self) -> Instant {
        self.until
    }

    /// Returns when it has asked for a lease last.
    pub(crate) fn asked(&self) -> Option<Instant> {
        self.asked
    }

    /// Returns the last coherent entry that it was told of.
    pub(crate) fn coherent(&self) -> LogIndex {
        self.coherent
    }

    /// Forgets everything but when it has asked last, and returns that.
    pub(crate) fn restart(&mut self) -> Option<Instant> {
        *self = Self { asked: self.asked, ..Self::default() };
        self.asked
    }

    /// Whether to request a lease: less than half of one remains, and there is no recent request.
    pub(crate) fn wants_lease(&mut self, settings: &Settings, now: Instant) -> bool {
        let lease = settings.read_lease;
        let has_enough = self.until > now.saturating_add(lease / 2);
        let has_asked = self.asked.is_some_and(|asked| asked.saturating_add(lease / 8) > now);
        let wants = !has_enough && !has_asked;
        if wants {
            self.asked = Some(now);
        }
        wants
    }
}
