//! A group's part of an [image](crate::image).
//!
//! The role is not saved. A leader or candidate resumes as the follower of nobody, and never begins its epoch again.

use core::time::Duration;
use std::io::{self, Read, Write};

use serde::{Deserialize, Serialize};

use super::follower::Follower;
use super::{Group, Role, Shared, Tenure};
use crate::config::{GroupConfig, Settings};
use crate::control::record::News;
use crate::entry::{Entries, EntryKind, StoredEntries};
use crate::ids::{EntryId, Epoch, GroupId, LogIndex, ReplicaId};
use crate::image::frames::{FrameReader, FrameWriter, Kind};
use crate::image::{ImageError, parse};
use crate::log::{Log, LogFull};
use crate::machine::command::Command;
use crate::machine::renewals;
use crate::machine::snapshot::SnapshotCursor;
use crate::machine::state::State;
use crate::planted::{self, resuming};
use crate::replica::Replica;
use crate::slots::SlotRange;
use crate::sync::pool::Pool;
use crate::time::{Instant, LogTime};

const CHUNK_BYTES: usize = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
struct Description {
    group: GroupId,
    slots: SlotRange,
    news: Option<News>,
    is_closing: bool,
    is_released: bool,
    promise: Epoch,
    /// To whom the epoch was promised, unless that was this replica.
    leader: Option<ReplicaId>,
    begun: Epoch,
    /// How long the read leases that it has granted may still run.
    granted: Duration,
    loss_gen: u64,
    snapshot_count: u64,
    seeded_at: Option<LogIndex>,
    /// The entry before the saved log, and the last one that the saved state has applied.
    base: (Epoch, LogIndex),
    applied: (Epoch, LogIndex),
    time: u64,
    commit: LogIndex,
    renewals: Vec<u8>,
}

/// A group that was read from an image.
#[derive(Debug)]
pub(crate) struct SavedGroup {
    description: Description,
    state: State,
    is_sound: bool,
    entries: Vec<u8>,
}

impl Group {
    /// `save_versions` writes the frames between the log and the digest. A state that is damaged has no digest.
    pub(crate) fn save<W: Write>(
        &self,
        shared: &Shared,
        now: Instant,
        frames: &mut FrameWriter<W>,
        save_versions: impl FnOnce(&mut FrameWriter<W>) -> io::Result<()>,
    ) -> io::Result<()> {
        let Replica { log, state, .. } = &self.replica;
        frames.write_json(Kind::Group, &self.describe(shared, now))?;
        let (mut cursor, mut chunk) = (SnapshotCursor::start(), Vec::new());
        let mut taken = self.diverged.is_none().then_some(false);
        while taken == Some(false) {
            chunk.clear();
            taken = cursor.take(state, CHUNK_BYTES, &mut chunk).ok();
            frames.write(Kind::Chunk, if taken.is_some() { &chunk } else { &[] })?;
        }
        let last = if planted::is(resuming::TAIL_NOT_SAVED) { self.replica.commit } else { log.last() };
        if log.first() <= last {
            let mut slices = log.slices(&shared.pool, log.first()..=last, usize::MAX);
            slices.try_for_each(|entries| frames.write(Kind::Entries, entries))?;
        }
        save_versions(frames)?;
        frames.write_json(Kind::Digest, &taken.map(|_| state.digest()))
    }

    fn describe(&self, shared: &Shared, now: Instant) -> Description {
        let Replica { log, state, commit, applied, time, .. } = &self.replica;
        let mut renewals = Vec::new();
        state.renewals().tell(0, &mut renewals);
        Description {
            group: self.id(),
            slots: self.slots(),
            news: self.news.clone(),
            is_closing: self.is_closing,
            is_released: self.tenure == Tenure::Released,
            promise: self.promise,
            leader: if let Role::Follower(follower) = &self.role { follower.leader() } else { None },
            begun: self.begun,
            granted: self.granted_until().since(now).max(shared.settings.read_lease),
            loss_gen: self.loss_gen,
            snapshot_count: self.snapshot_count,
            seeded_at: self.seeded_at,
            base: (log.base().epoch, log.base().index),
            applied: (applied.epoch, applied.index),
            time: time.0,
            commit: *commit,
            renewals,
        }
    }

    /// Makes a new group the saved one.
    ///
    /// # Panics
    /// If the log has no room: see [`SavedGroup::build_log`].
    pub(crate) fn resume(&mut self, shared: &mut Shared, now: Instant, saved: SavedGroup) {
        let mut log = saved.build_log(self.replica.log.owner(), &mut shared.pool).expect("the image was fitted");
        let SavedGroup { description: saved, mut state, is_sound, .. } = saved;
        state.renewals_mut().hear(&saved.renewals, true);
        shared.used_bytes += state.used_bytes();
        log.publish(saved.commit);
        let seeded = Replica::seeded(log.owner(), state, entry_id(saved.applied), LogTime(saved.time));
        self.replica = Replica { log, commit: saved.commit, ..seeded };
        if let Some(news) = &saved.news {
            self.config = news.active.clone();
        }
        (self.news, self.is_closing, self.has_news) = (saved.news, saved.is_closing, true);
        self.tenure = if saved.is_released { Tenure::Released } else { Tenure::Never };
        if !planted::is(resuming::PROMISE_NOT_SAVED) {
            self.promise = saved.promise;
        }
        (self.begun, self.loss_gen) = (saved.begun, saved.loss_gen);
        (self.snapshot_count, self.seeded_at) = (saved.snapshot_count, saved.seeded_at);
        self.role = Role::Follower(Box::new(Follower::of(saved.leader)));
        if !planted::is(resuming::GRANTS_NOT_SAVED) {
            self.granted_until = now.saturating_add(saved.granted);
        }
        self.scrubbed = [self.replica.applied.index; 2];
        if !is_sound {
            self.await_repair();
        }
    }
}

impl SavedGroup {
    pub(crate) fn new(description: &[u8], settings: &Settings) -> Result<Self, ImageError> {
        let description: Description = parse(description)?;
        let Description { group, slots, news, base, applied, commit, .. } = &description;
        let is_own = |config: &GroupConfig| (config.group, config.slots) == (*group, *slots);
        let is_valid =
            news.iter().all(|news| is_own(&news.active) && news.pending.iter().all(|change| is_own(&change.config)))
                && [base.1, applied.1, *commit, LogIndex(u64::MAX / 2)].is_sorted()
                && renewals::is_valid(&description.renewals);
        if !is_valid {
            return Err(ImageError::Damaged("a description contradicts itself"));
        }
        let state = State::uncovered(*slots).hosting(settings.machine.as_ref());
        Ok(Self { description, state, is_sound: true, entries: Vec::new() })
    }

    pub(crate) fn id(&self) -> GroupId {
        self.description.group
    }

    pub(crate) fn slots(&self) -> SlotRange {
        self.description.slots
    }

    pub(crate) fn key_count(&self) -> usize {
        self.state.key_count()
    }

    /// Reads the state and the log.
    pub(crate) fn read_replica(&mut self, frames: &mut FrameReader<impl Read>) -> Result<(), ImageError> {
        let malformed = |_| ImageError::Damaged("a part of the state is malformed");
        while let Some(chunk) = frames.take(Kind::Chunk)? {
            self.state.install(chunk, false).map_err(malformed)?;
        }
        self.state.install(&[], true).map_err(malformed)?;
        while let Some(entries) = frames.take(Kind::Entries)? {
            self.entries.extend_from_slice(entries);
        }
        let Description { slots, base, applied, commit, .. } = self.description;
        let last = Entries::new(&self.entries).try_fold(entry_id(base), |last, entry| {
            let entry = entry.ok()?;
            let (id, is_command) = (entry.id(), entry.kind() == EntryKind::Command);
            let is_valid = (id.index == last.index.next() && id.epoch >= last.epoch)
                && (id.index != applied.1 || id.epoch == applied.0)
                && slots.contains(entry.slot())
                && (!is_command || Command::check(entry.body()).is_ok());
            is_valid.then_some(id)
        });
        last.filter(|last| last.index >= commit).map(drop).ok_or(ImageError::Damaged("a log is malformed"))
    }

    /// Compares the state with the digest that it had. Without one it is dropped, to be copied from a peer.
    pub(crate) fn verify(&mut self, digest: &[u8], settings: &Settings) -> Result<(), ImageError> {
        match parse::<Option<u64>>(digest)? {
            Some(digest) if digest == self.state.digest() => {}
            Some(_) => return Err(ImageError::Damaged("the digest of a state is wrong")),
            None => (self.state, self.is_sound) = (State::new(self.slots()).hosting(settings.machine.as_ref()), false),
        }
        Ok(())
    }

    /// Drops the entries that only spare a peer the copy of the state.
    pub(crate) fn drop_applied(&mut self) {
        let applied =
            StoredEntries::new(&self.entries).take_while(|entry| entry.id().index <= self.description.applied.1);
        let len: usize = applied.map(|entry| entry.raw().len()).sum();
        self.entries.drain(..len);
        self.description.base = self.description.applied;
    }

    /// The same calls have the same results on two new pools of one size.
    pub(crate) fn build_log(&self, owner: u32, pool: &mut Pool) -> Result<Log, LogFull> {
        let mut log = Log::starting_after(owner, entry_id(self.description.base));
        StoredEntries::new(&self.entries).try_for_each(|entry| log.append_entry(pool, &entry))?;
        Ok(log)
    }
}

fn entry_id((epoch, index): (Epoch, LogIndex)) -> EntryId {
    EntryId { epoch, index }
}
