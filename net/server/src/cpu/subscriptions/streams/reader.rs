//! One read of change streams: when it must scan, and when it has its reply.
//!
//! A client knows only the id of the last change that it received. To avoid rescanning, each connection remembers how
//! far a stream was scanned, and a request with the same id resumes there.
//!
//! # Time and units
//! This node's monotonic clock.

use std::collections::HashMap;
use std::time::Duration;

use quorate_engine::changes::{ChangeId, Progress, State};
use quorate_engine::feed::Quiet;
use quorate_engine::ids::GroupId;
use quorate_engine::serving::Changed;
use quorate_engine::time::Instant;

use super::codec::{Found, Scanned, Stream, encode};
use crate::io::transport::ConnId;

/// Maximum number of scan positions remembered per connection.
const REACHED_MAX: usize = 1024;

/// How long scans may fail before the reader gets the error. Longer than a failover.
const RETRY_FOR: Duration = Duration::from_secs(2);
const RETRY_EVERY: Duration = Duration::from_millis(20);

/// An `XREAD` or `XRANGE` in progress.
#[derive(Debug)]
pub(crate) struct Reader {
    streams: Vec<Stream>,
    /// The ids that the client sent, which may precede the positions in `streams`.
    shown: Vec<ChangeId>,
    /// For each stream; empty until the reader is notified of every change.
    quiet: Vec<Quiet>,
    /// Stays set if the scan ends the read, so that it skips none of the changes in its reply.
    is_scanning: bool,
    /// Whether a new scan must begin.
    is_due: bool,
    /// Whether the scan is routine rather than caused by a change that the reader wants.
    is_routine: bool,
    failing_since: Option<Instant>,
    /// When a scan that found a node unavailable is repeated.
    retry_at: Instant,
    /// `None` for `XREAD`.
    range: Option<Gathered>,
}

/// What the scans of an `XRANGE` have found.
#[derive(Debug)]
struct Gathered {
    found: Found,
    bytes_max: usize,
}

/// The scan positions of the connections of one CPU.
#[derive(Debug, Default)]
pub(crate) struct Positions(HashMap<ConnId, Reached>);

/// By stream: the id last requested, and how far nothing was found after it.
type Reached = HashMap<(GroupId, Box<[u8]>), (ChangeId, ChangeId)>;

impl Reader {
    pub(super) fn new(streams: Vec<Stream>) -> Self {
        let (shown, quiet) = (streams.iter().map(|stream| stream.wanted.after).collect(), Vec::new());
        Self {
            streams,
            shown,
            quiet,
            is_scanning: false,
            is_due: true,
            is_routine: false,
            failing_since: None,
            retry_at: Instant(0),
            range: None,
        }
    }

    /// Makes the reader scan until its range ends, its count is reached, or it has gathered more than `bytes_max`.
    pub(super) fn gather_range(&mut self, bytes_max: usize) {
        self.range = Some(Gathered { found: Found::default(), bytes_max });
    }

    /// Takes the answer that holds all changes of a range, unless it has none.
    pub(crate) fn take_range(&mut self) -> Option<Vec<u8>> {
        let (found, mut answer) = (core::mem::take(&mut self.range.as_mut()?.found), Vec::new());
        (found.count() > 0).then(|| {
            found.write(Progress { after: ChangeId::END, state: State::AtEnd }, &mut answer);
            answer
        })
    }

    pub(crate) fn is_scanning(&self) -> bool {
        self.is_scanning
    }

    pub(crate) fn retry_at(&self) -> Instant {
        self.retry_at
    }

    /// Returns the queries of the next scan, if one is needed. A reader whose scans fail does not time out without another.
    pub(crate) fn begin_scan(&mut self, may_wait: bool) -> Option<Vec<(GroupId, Vec<u8>)>> {
        self.is_scanning = core::mem::take(&mut self.is_due) || (!may_wait && self.failing_since.is_some());
        self.is_scanning.then(|| self.streams.iter().map(|stream| (stream.group, encode(&stream.wanted))).collect())
    }

    /// Takes the answers of a scan. Returns whether the read continues; if not, they or [its range](Self::take_range) are
    /// its reply.
    pub(crate) fn record_scan(&mut self, answers: &[&[u8]], may_wait: bool) -> bool {
        let Some(found) = answers.iter().map(|answer| Scanned::read(answer)).collect::<Option<Vec<_>>>() else {
            // The error is the reply, so what was gathered is dropped.
            self.take_range();
            return false;
        };
        for (stream, found) in self.streams.iter_mut().zip(&found).filter(|(_, found)| found.is_empty()) {
            stream.wanted.after = found.after;
        }
        let has_more = found.iter().any(|found| !found.is_all);
        let continues = match (&mut self.range, &mut self.streams[..], &found[..]) {
            (Some(range), [Stream { wanted, .. }], [scanned]) if !scanned.is_empty() => {
                let count_before = range.found.count();
                range.found.extend(scanned);
                wanted.count = wanted.count.saturating_sub(range.found.count() - count_before);
                // From here on, trimmed changes would leave a hole, so they are reported.
                (wanted.after, wanted.takes_what_is_left) = (scanned.after, false);
                has_more && wanted.count > 0 && range.found.len_bytes() <= range.bytes_max
            }
            _ => found.iter().all(Scanned::is_empty) && (has_more || may_wait),
        };
        (self.is_scanning, self.is_routine, self.failing_since) = (!continues, false, None);
        self.is_due |= has_more;
        continues
    }

    /// Handles a failed scan, for example during a failover. Returns whether the read continues, as it does for a while if the
    /// scan was routine or a node was unavailable.
    pub(crate) fn record_failure(&mut self, now: Instant, error: &str, may_wait: bool) -> bool {
        let awaits_rescan = may_wait && self.is_routine;
        let continues = (awaits_rescan || error.starts_with("UNAVAILABLE"))
            && now.since(*self.failing_since.get_or_insert(now)) < RETRY_FOR;
        (self.is_scanning, self.is_routine) = (!continues, self.is_due);
        if !awaits_rescan {
            (self.is_due, self.is_routine, self.retry_at) = (true, false, now.saturating_add(RETRY_EVERY));
        }
        continues
    }

    /// Notes that a key has changed, or any of its group. Returns whether the reader must scan.
    pub(crate) fn record_change(&mut self, changed: &Changed<'_>) -> bool {
        let (is_idle, is_caught_up, mut must_scan) = (self.is_idle(), self.is_caught_up(), false);
        for (Stream { group, wanted }, quiet) in self.streams.iter_mut().zip(&mut self.quiet) {
            if *group == changed.at.0 && !quiet.extend(changed, &wanted.prefix) {
                let ended = core::mem::replace(quiet, Quiet::after(changed, &wanted.prefix));
                wanted.after = if is_caught_up { ended.skip(wanted.after) } else { wanted.after };
                self.is_routine |= is_idle && quiet.is_running();
                must_scan = true;
            }
        }
        if must_scan {
            self.skip_quiet();
            self.is_due = true;
        }
        must_scan
    }

    /// Has every stream scanned again. The reader must be notified of every change from the first call on; later ones are routine.
    pub(crate) fn rescan(&mut self) {
        self.skip_quiet();
        (self.is_due, self.is_routine) = (true, !self.quiet.is_empty());
        self.quiet.resize(self.streams.len(), Quiet::default());
    }

    fn is_idle(&self) -> bool {
        !self.is_scanning && !self.is_due
    }

    /// Whether its last scan has found nothing, and no change has concerned it since.
    fn is_caught_up(&self) -> bool {
        self.is_idle() && self.failing_since.is_none()
    }

    /// Moves over the changes that it has been notified of and does not want.
    fn skip_quiet(&mut self) {
        if self.is_caught_up() {
            let streams = self.streams.iter_mut().zip(&self.quiet);
            streams.for_each(|(stream, quiet)| stream.wanted.after = quiet.skip(stream.wanted.after));
        }
    }
}

impl Positions {
    /// Advances a new reader past what was already scanned for its connection.
    pub(super) fn resume(&self, conn: ConnId, reader: &mut Reader) {
        let Some(reached) = self.0.get(&conn) else { return };
        for Stream { group, wanted } in &mut reader.streams {
            match reached.get(&(*group, wanted.prefix.clone())) {
                Some((shown, through)) if *shown == wanted.after => wanted.after = *through,
                Some(_) | None => {}
            }
        }
    }

    /// Remembers how far a reader that has ended has found nothing.
    pub(crate) fn record(&mut self, conn: ConnId, mut reader: Reader) {
        if reader.range.is_some() {
            return;
        }
        reader.skip_quiet();
        let reached = self.0.entry(conn).or_default();
        for (Stream { group, wanted }, shown) in reader.streams.into_iter().zip(reader.shown) {
            // `$` will mean another position next time.
            let is_resumable = shown != ChangeId::END;
            let stream = (group, wanted.prefix);
            if is_resumable && (reached.len() < REACHED_MAX || reached.contains_key(&stream)) {
                reached.insert(stream, (shown, wanted.after));
            }
        }
    }

    pub(crate) fn forget(&mut self, conn: ConnId) {
        self.0.remove(&conn);
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::changes::Wanted;

    use super::*;

    fn second(number: u64) -> Instant {
        Instant(number * 1_000_000_000)
    }

    /// Returns a reader that has found nothing, before and after it subscribed.
    fn blocked() -> Reader {
        let mut reader = Reader::new(vec![Stream { group: GroupId(0), wanted: Wanted::behind(ChangeId::START) }]);
        let mut nothing = Vec::new();
        Found::default().write(Progress { after: ChangeId::START, state: State::AtEnd }, &mut nothing);
        assert!(reader.begin_scan(true).is_some() && reader.record_scan(&[&nothing], true));
        reader.rescan();
        assert!(reader.begin_scan(true).is_some() && reader.record_scan(&[&nothing], true));
        assert!(reader.begin_scan(true).is_none());
        reader
    }

    fn survives_failed_rescan(reader: &mut Reader, now: Instant) -> bool {
        reader.rescan();
        assert!(reader.begin_scan(true).is_some());
        reader.record_failure(now, "UNAVAILABLE", true)
    }

    #[test]
    fn a_blocked_reader_outlasts_a_failover_but_not_an_outage() {
        let mut reader = blocked();
        assert_eq!([1, 2, 3].map(|at| survives_failed_rescan(&mut reader, second(at))), [true, true, false]);
    }

    #[test]
    fn a_reader_whose_scans_fail_does_not_time_out_as_if_nothing_had_changed() {
        assert!(blocked().begin_scan(false).is_none());
        let mut reader = blocked();
        assert!(survives_failed_rescan(&mut reader, second(1)));
        assert!(reader.begin_scan(true).is_none() && reader.begin_scan(false).is_some());
        assert!(reader.record_failure(second(1), "UNAVAILABLE", false));
        assert!(reader.retry_at() > second(1) && reader.begin_scan(false).is_some());
        assert!(!reader.record_failure(second(3), "UNAVAILABLE", false));
        assert!(!blocked().record_failure(second(1), "ERR", false));
    }
}
