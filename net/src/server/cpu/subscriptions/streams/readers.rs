//! The stream reads in progress on one CPU, including blocked ones.
//!
//! Before a reader blocks, it subscribes to the node's changes and scans once more, so it misses nothing between
//! scanning and waiting.
//!
//! A client knows only the id of the last change that it received. To avoid rescanning, each connection remembers how
//! far a stream was scanned, and a request with the same id resumes there.
//!
//! # Time and units
//! This node's monotonic clock.
//!
//! # Bounds
//! At most one reader per outstanding request. Each change costs a pass over all readers.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_engine::changes::ChangeId;
use quorate_engine::ids::GroupId;
use quorate_engine::time::Instant;

use crate::io::transport::ConnId;

use super::told::{Stream, Told};

/// Maximum number of scan positions remembered per connection.
const REACHED_MAX: usize = 1024;

/// How often blocked readers rescan. A log takes at least a few seconds to turn over.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A request's connection and sequence number.
type Name = (ConnId, u64);

/// The stream readers of one CPU, and the scan positions of their connections.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    all: BTreeMap<Name, Reader>,
    /// Readers that need another scan.
    due: Vec<Name>,
    /// When all blocked readers next rescan.
    look_at: Instant,
    /// By connection and stream: the id last requested, and how far nothing was found after it.
    reached: BTreeMap<ConnId, Reached>,
}

type Reached = BTreeMap<(GroupId, Box<[u8]>), (ChangeId, ChangeId)>;

/// How long a reader waits if there is nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Patience {
    None,
    Until(Instant),
    ForEver,
}

#[derive(Debug)]
pub(super) struct Reader {
    streams: Vec<Stream>,
    /// The ids that the client sent.
    shown: Vec<ChangeId>,
    patience: Patience,
    stage: Stage,
    /// Whether the current scan is periodic rather than caused by a change.
    is_idle_look: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Scanning, and not subscribed to changes.
    Looking,
    /// Must subscribe before the next scan.
    AboutToFollow,
    /// Scanning while subscribed. `is_outdated` is set if a change arrives meanwhile.
    LookingAgain { is_outdated: bool },
    /// Blocked until a change arrives.
    Waiting,
}

impl Reader {
    /// Creates a reader. `shown` holds the client's ids, which may precede the positions in `streams`.
    pub(super) fn new(streams: Vec<Stream>, shown: Vec<ChangeId>, patience: Patience) -> Self {
        Self { streams, shown, patience, stage: Stage::Looking, is_idle_look: false }
    }

    pub(super) fn streams(&self) -> &[Stream] {
        &self.streams
    }

    /// Whether it follows the log from now on, and has not before.
    pub(super) fn begins_to_follow(&mut self) -> bool {
        let begins = self.stage == Stage::AboutToFollow;
        if begins {
            self.stage = Stage::LookingAgain { is_outdated: false };
        }
        begins
    }

    fn is_following(&self) -> bool {
        matches!(self.stage, Stage::LookingAgain { .. } | Stage::Waiting)
    }

    /// Handles scan results. Returns `None` to reply with them, `Some(true)` to scan again now, or `Some(false)` to
    /// block.
    fn hear(&mut self, answers: &[Vec<u8>]) -> Option<bool> {
        self.is_idle_look = false;
        let found = answers.iter().map(|answer| Told::read(answer)).collect::<Option<Vec<Told<'_>>>>()?;
        for (stream, found) in self.streams.iter_mut().zip(&found).filter(|(_, found)| found.is_empty()) {
            stream.wanted.after = found.after;
        }
        if found.iter().any(|found| !found.is_empty()) {
            return None;
        }
        if found.iter().any(|found| !found.is_all) {
            return Some(true);
        }
        if self.patience == Patience::None {
            return None;
        }
        let is_due = !matches!(self.stage, Stage::LookingAgain { is_outdated: false });
        self.stage = match self.stage {
            Stage::Looking | Stage::AboutToFollow => Stage::AboutToFollow,
            Stage::LookingAgain { is_outdated: true } => Stage::LookingAgain { is_outdated: false },
            Stage::LookingAgain { is_outdated: false } | Stage::Waiting => Stage::Waiting,
        };
        Some(is_due)
    }
}

impl Readers {
    pub(super) fn add(&mut self, name: Name, reader: Reader) {
        self.all.insert(name, reader);
    }

    /// Advances `streams` past what was already scanned for this connection.
    pub(super) fn go_on(&mut self, conn: ConnId, streams: &mut [Stream]) {
        let Some(reached) = self.reached.get(&conn) else { return };
        for Stream { group, wanted } in streams {
            match reached.get(&(*group, wanted.prefix.clone())) {
                Some((shown, through)) if *shown == wanted.after => wanted.after = *through,
                Some(_) | None => {}
            }
        }
    }

    /// A connection is gone.
    pub(super) fn forget(&mut self, conn: ConnId) {
        self.reached.remove(&conn);
    }

    /// Makes a connection's readers non-blocking. Returns those that are blocked now.
    pub(super) fn end_patience(&mut self, conn: ConnId) -> Vec<Name> {
        let own = self.all.range_mut((conn, 0)..=(conn, u64::MAX));
        let waiting = own.filter_map(|(name, reader)| {
            reader.patience = Patience::None;
            (reader.stage == Stage::Waiting).then_some(*name)
        });
        waiting.collect()
    }

    pub(super) fn get_mut(&mut self, name: Name) -> Option<&mut Reader> {
        self.all.get_mut(&name)
    }

    pub(super) fn take_due(&mut self) -> Vec<Name> {
        core::mem::take(&mut self.due)
    }

    pub(crate) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Handles a reader's scan results. Returns whether it continues, and so gets no reply yet.
    pub(crate) fn hear(&mut self, name: Name, answers: &[Vec<u8>]) -> bool {
        let Some(is_due) = self.all.get_mut(&name).and_then(|reader| reader.hear(answers)) else { return false };
        if is_due {
            self.due.push(name);
        }
        true
    }

    /// Notes that a key has changed, or any of its group.
    pub(crate) fn on_change(&mut self, group: GroupId, key: Option<&[u8]>) {
        let Self { all, due, .. } = self;
        for (name, reader) in all.iter_mut().filter(|(_, reader)| reader.is_following()) {
            let concerns =
                |stream: &Stream| stream.group == group && key.is_none_or(|key| key.starts_with(&stream.wanted.prefix));
            if !reader.streams.iter().any(concerns) {
                continue;
            }
            if reader.stage == Stage::Waiting {
                due.push(*name);
            }
            reader.stage = Stage::LookingAgain { is_outdated: reader.stage != Stage::Waiting };
        }
    }

    /// Forgets a reader; returns whether it was one that followed the log.
    pub(crate) fn remove(&mut self, name: Name) -> bool {
        let Some(reader) = self.all.remove(&name) else { return false };
        let reached = self.reached.entry(name.0).or_default();
        // A range ends somewhere, and says nothing of what is behind.
        let is_endless = |stream: &&Stream| stream.wanted.through == ChangeId::END && !stream.wanted.takes_what_is_left;
        for (Stream { group, wanted }, shown) in reader.streams.iter().filter(is_endless).zip(&reader.shown) {
            let stream = (*group, wanted.prefix.clone());
            if *shown == ChangeId::END {
                // "From now on" will mean another position next time.
                continue;
            }
            if reached.len() < REACHED_MAX || reached.contains_key(&stream) {
                reached.insert(stream, (*shown, wanted.after));
            }
        }
        reader.is_following()
    }

    /// Returns the requests of a connection.
    pub(crate) fn of(&self, conn: ConnId) -> Vec<Name> {
        self.all.range((conn, 0)..=(conn, u64::MAX)).map(|(name, _)| *name).collect()
    }

    /// Periodically rescans for blocked readers, so that the position of a quiet stream advances before it is trimmed
    /// from the log.
    pub(crate) fn look_again(&mut self, now: Instant) {
        if now < self.look_at {
            return;
        }
        self.look_at = now.saturating_add(LOOK_EVERY);
        for (name, reader) in self.all.iter_mut().filter(|(_, reader)| reader.stage == Stage::Waiting) {
            (reader.stage, reader.is_idle_look) = (Stage::LookingAgain { is_outdated: false }, true);
            self.due.push(*name);
        }
    }

    /// Handles a failed scan, for example during a failover. Returns whether the reader keeps waiting, as it does if
    /// the scan was periodic.
    pub(crate) fn on_scan_failed(&mut self, name: Name) -> bool {
        let Some(reader) = self.all.get_mut(&name).filter(|reader| reader.is_idle_look) else { return false };
        if reader.stage == (Stage::LookingAgain { is_outdated: true }) {
            // Something has happened meanwhile.
            reader.stage = Stage::LookingAgain { is_outdated: false };
            self.due.push(name);
        } else {
            (reader.stage, reader.is_idle_look) = (Stage::Waiting, false);
        }
        true
    }

    /// Returns the readers that have timed out.
    pub(crate) fn late(&self, now: Instant) -> Vec<Name> {
        let is_late = |reader: &Reader| matches!(reader.patience, Patience::Until(until) if until <= now);
        self.all.iter().filter(|(_, reader)| is_late(reader)).map(|(name, _)| *name).collect()
    }

    /// Returns when the next reader times out.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let until = |reader: &Reader| match reader.patience {
            Patience::Until(until) => Some(until),
            Patience::None | Patience::ForEver => None,
        };
        self.all.values().filter_map(until).min()
    }
}
