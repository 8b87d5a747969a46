//! Reads a log, and puts what it holds into a new engine.
//!
//! # Bounds
//! Beside one state of each group it holds one batch, and about as many applied entries as fit the engine's log.
//! Spare buffers take at most as much again, and so does the room that tables get ahead of their keys.

mod forecast;
mod survey;

use std::collections::BTreeMap;

use self::forecast::Forecast;
pub use self::survey::Survey;
use super::{Heir, Mapping, Tail, WalError};
use crate::base::ids::GroupId;
use crate::base::planted::{self, durability};
use crate::base::time::Instant;
use crate::config::Settings;
use crate::control::state::Saved;
use crate::engine::Engine;
use crate::group::{Description, SavedGroup};
use crate::machine::leases::renewals::{self, Renewals};
use crate::machine::state::State;
use crate::shard::versions::{SavedVersions, Versions};
use crate::storage::replica::Replica;
use crate::storage::wal::files::{Disk, End, WRONG_CHECKSUM, read_batches};
use crate::storage::wal::record::{Head, visit_records};
use crate::storage::wal::replay::Replayed;
use crate::storage::wal::ring;
use crate::util::flat::FlatMap;

/// The groups of one CPU, read and verified.
#[derive(Debug, Default)]
pub struct Recovery {
    groups: Vec<SavedGroup>,
    /// The groups whose entries are in the engine's pool.
    staged: Vec<SavedGroup<Replica>>,
    versions: Vec<SavedVersions>,
    log: Log,
}

/// What a [`Recorder`](super::Recorder) must know of the log that it continues.
#[derive(Clone, Copy, Debug)]
pub struct Log {
    /// Where it ends.
    pub end: End,
    /// What follows that.
    pub tail: Tail,
    /// Whether it has the groups of the engine, which has resumed from it.
    pub(crate) has_groups: bool,
    /// Whether it has an earlier file that a checkpoint must make obsolete.
    pub(crate) is_checkpointing: bool,
}

impl Default for Log {
    /// One that [`Writer::create`](super::Writer::create) has left.
    fn default() -> Self {
        Self { end: End::EMPTY, tail: Tail::Clean, has_groups: false, is_checkpointing: false }
    }
}

/// One log, as far as it has been read.
struct Reading<'a, F> {
    settings: &'a Settings,
    is_wanted: F,
    groups: BTreeMap<GroupId, Group>,
    survey: Survey,
    forecast: Forecast,
    /// How many checkpoints have begun.
    begun_count: u64,
    /// Those in progress, with whether they continue the replica. `None` if one is skipped.
    checkpoints: FlatMap<GroupId, (Option<Replayed>, bool)>,
    /// Entries that have been read since the applied ones were last counted.
    new_bytes: usize,
    versions: SavedVersions,
}

struct Group {
    replica: Replayed,
    checkpoint_key_count: usize,
    /// Whether its checkpoint had the digest that it was written with; `None` if it had none.
    has_digest: Option<bool>,
    description: Option<Description>,
    renewals: Renewals,
}

impl Recovery {
    /// Adds the wanted groups of one log, and returns where it ends. The logs are those of other CPUs if their number has changed.
    ///
    /// # Errors
    /// See [`WalError`]. The recovery is of no use then.
    pub fn read(
        &mut self,
        disk: &mut impl Disk,
        settings: &Settings,
        is_wanted: impl Fn(GroupId) -> bool,
    ) -> Result<End, WalError> {
        let (end, tail) = self.read_after_crash(disk, settings, is_wanted)?;
        if tail == Tail::Damaged { Err(WRONG_CHECKSUM) } else { Ok(end) }
    }

    /// As [`Recovery::read`], but drops a damaged last batch. The incarnation that wrote it must not continue then.
    ///
    /// # Errors
    /// See [`WalError`].
    pub fn read_after_crash(
        &mut self,
        disk: &mut impl Disk,
        settings: &Settings,
        is_wanted: impl Fn(GroupId) -> bool,
    ) -> Result<(End, Tail), WalError> {
        let survey = Survey::read(disk)?;
        self.read_surveyed(disk, survey, settings, is_wanted)
    }

    /// As [`Recovery::read_after_crash`], in one pass. The log must not have changed since its survey.
    ///
    /// # Errors
    /// See [`WalError`].
    pub fn read_surveyed(
        &mut self,
        disk: &mut impl Disk,
        survey: Survey,
        settings: &Settings,
        is_wanted: impl Fn(GroupId) -> bool,
    ) -> Result<(End, Tail), WalError> {
        let (groups, checkpoints, versions) = Default::default();
        let forecast = Forecast::new(survey.entries_bytes(), settings.log_bytes);
        let mut log = Reading {
            settings,
            is_wanted,
            groups,
            survey,
            forecast,
            begun_count: 0,
            checkpoints,
            new_bytes: 0,
            versions,
        };
        let (end, has_two_files, tail) =
            read_batches(disk, |records| visit_records(records, |head, body| log.handle(head, body)))?;
        for id in log.survey.listed().iter().filter(|id| (log.is_wanted)(**id)) {
            let group = log.groups.remove(id).ok_or(WalError::Damaged("the file before it is missing"))?;
            let mut saved = group.finish(*id, settings)?;
            if log.forecast.has_sized_tables() {
                saved.replica.state_mut().keys_mut().shrink_tables();
            }
            self.groups.push(saved);
        }
        self.versions.push(log.versions);
        self.log = Log { end, tail, has_groups: !self.groups.is_empty(), is_checkpointing: has_two_files };
        Ok((end, tail))
    }

    /// Checks that it has every slot of a new engine once, or none, and fits its log. Applied entries are dropped if that helps.
    ///
    /// # Errors
    /// See [`WalError`].
    pub fn fit(&mut self, engine: &Engine) -> Result<(), WalError> {
        if self.groups.is_empty() { Ok(()) } else { engine.fit_saved(&mut self.groups) }
    }

    /// Copies its entries into the log memory of the engine that it [fits](Recovery::fit). That takes milliseconds, so call it before
    /// the engine's first turn. The engine must append nothing until [`Recovery::resume`] or [`Recovery::discard`].
    pub fn stage(&mut self, engine: &mut Engine) {
        self.staged.extend(self.groups.drain(..).map(|group| engine.stage_group(group)));
    }

    /// Returns the log memory to the engine that has [staged](Recovery::stage) it, which frees the keys in slices.
    pub fn discard(self, engine: &mut Engine) {
        self.staged.into_iter().for_each(|group| engine.discard_staged(group.replica));
    }

    /// Returns how many keys it holds.
    #[must_use]
    pub fn key_count(&self) -> usize {
        let staged = self.staged.iter().map(|group| group.replica.state.key_count());
        self.groups.iter().map(|group| group.replica.key_count()).chain(staged).sum()
    }

    pub(crate) fn into_groups(self) -> Vec<SavedGroup> {
        self.groups
    }

    /// Describes the log that was read last.
    #[must_use]
    pub fn log(&self) -> Log {
        self.log
    }

    /// Loads the recovered state into the engine that it [fits](Recovery::fit), before any message or configuration
    /// update. The core must have confirmed that the log is this node's latest.
    pub fn resume(mut self, engine: &mut Engine, versions: &mut Versions, now: Instant, heir: Heir) {
        self.stage(engine);
        engine.resume_groups(now, self.staged, heir);
        versions.resume_saved(engine, now, self.versions, heir);
    }
}

/// Completes a log from the ring of the process that has died while writing it. Returns what the log holds afterwards, and its
/// survey unless a record is malformed.
///
/// It never holds [`Saved::All`]: a ring does not prove that its process has ended, so the core must wait until that is silent.
///
/// # Errors
/// See [`WalError`].
pub fn drain_ring(mapping: &mut dyn Mapping, disk: &mut impl Disk) -> Result<(Saved, Option<Survey>), WalError> {
    let (mut survey, mut is_well_formed) = (Survey::default(), true);
    let saved = match ring::drain(mapping, disk, |records| is_well_formed &= survey.add(records).is_ok())? {
        true if planted::is(durability::RING_CLAIMS_ALL) => Saved::All,
        true => Saved::Acknowledged,
        false => Saved::Part,
    };
    Ok((saved, is_well_formed.then(|| survey.finish())))
}

impl<F: Fn(GroupId) -> bool> Reading<'_, F> {
    /// Records about a group that has no checkpoint yet are skipped: a later one has their effect.
    fn handle(&mut self, head: Head, body: &[u8]) -> Result<(), WalError> {
        match head {
            Head::Start => self.checkpoints.clear(),
            // The survey has left out the checkpoints that a list makes obsolete.
            Head::Groups(_) => {}
            Head::Begin(id, beginning) => {
                self.begun_count += 1;
                let is_needed = (self.is_wanted)(id) && self.survey.last_of(id) == Some(self.begun_count);
                let replica = is_needed.then(|| Replayed::begin(beginning, body, self.settings)).transpose()?;
                self.checkpoints.insert(id, (replica, beginning.is_continuation));
            }
            Head::Chunk { group, at } => {
                let Some((Some(replica), _)) = self.checkpoints.get_mut(&group) else { return Ok(()) };
                replica.install(at, body)?;
            }
            Head::End { group, digest } => {
                let Some((Some(mut replica), _)) = self.checkpoints.remove(&group) else { return Ok(()) };
                let found = replica.finish()?;
                replica.apply_committed();
                let has_digest = digest.map(|digest| digest == found);
                let (checkpoint_key_count, renewals) = (replica.key_count(), Renewals::default());
                self.groups
                    .insert(group, Group { replica, checkpoint_key_count, has_digest, description: None, renewals });
            }
            Head::Entries { group, after, commit } => {
                self.forecast.advance(body.len());
                let checkpoint = self.checkpoints.get_mut(&group);
                let is_continued = checkpoint.as_ref().is_none_or(|(_, is_continuation)| *is_continuation);
                if let Some((Some(replica), _)) = checkpoint {
                    replica.extend(after, body, commit)?;
                }
                if let Some(Group { replica, .. }) = self.groups.get_mut(&group).filter(|_| is_continued) {
                    replica.extend(after, body, commit)?;
                    if replica.has_full_run() {
                        apply(replica, &self.forecast);
                    }
                }
                self.trim(body.len());
            }
            Head::Description(id) => {
                let Some(group) = self.groups.get_mut(&id) else { return Ok(()) };
                group.description = Some(Description::parse(body, (id, group.replica.slots()))?);
            }
            Head::Renewals { .. } if !renewals::is_valid(body) => {
                return Err(WalError::Damaged("a renewal is malformed"));
            }
            Head::Renewals { group, is_all } => {
                self.groups.get_mut(&group).into_iter().for_each(|group| group.renewals.hear(body, is_all));
            }
            Head::Versions => self.versions.read(body)?,
        }
        Ok(())
    }

    fn trim(&mut self, new_bytes: usize) {
        self.new_bytes += new_bytes;
        if self.new_bytes > self.settings.log_bytes / 8 {
            self.new_bytes = 0;
            self.groups.values_mut().for_each(|group| apply(&mut group.replica, &self.forecast));
            self.size_tables();
            let spare_bytes: usize = self.replicas_mut().map(|replica| replica.spare_bytes()).sum();
            if spare_bytes > self.settings.log_bytes {
                self.replicas_mut().for_each(Replayed::free_spare);
            }
            let applied_bytes: usize = self.replicas_mut().map(|replica| replica.applied_bytes()).sum();
            if applied_bytes > self.settings.log_bytes {
                self.replicas_mut().for_each(Replayed::trim);
            }
        }
    }

    /// Gives the tables room for the keys that are to be expected, once. Each doubling would read every key again.
    fn size_tables(&mut self) {
        let slot_count = self.groups.values().map(|group| group.replica.slots().len()).sum();
        let Some(growth) = self.forecast.take_growth(slot_count) else { return };
        for Group { replica, checkpoint_key_count, .. } in self.groups.values_mut() {
            let len = growth.keys_per_slot(*checkpoint_key_count..replica.key_count(), replica.slots().len());
            replica.state_mut().keys_mut().grow_tables(len);
        }
    }

    fn replicas_mut(&mut self) -> impl Iterator<Item = &mut Replayed> {
        let unfinished = self.checkpoints.values_mut().filter_map(|(replica, _)| replica.as_mut());
        self.groups.values_mut().map(|group| &mut group.replica).chain(unfinished)
    }
}

/// Applies the committed entries, and keeps them only if they are recent.
fn apply(replica: &mut Replayed, forecast: &Forecast) {
    if forecast.is_recent() { replica.apply_committed() } else { replica.apply_and_drop() }
}

impl Group {
    /// A state that was corrupt is dropped, to be copied from a peer.
    fn finish(self, id: GroupId, settings: &Settings) -> Result<SavedGroup, WalError> {
        let Self { mut replica, has_digest, description, renewals, .. } = self;
        let description = description.ok_or(WalError::Damaged("a group has no description"))?;
        replica.apply_committed();
        let is_sound = has_digest.is_some() && !description.is_corrupt();
        if !is_sound {
            *replica.state_mut() = State::new(replica.slots()).with_machines(settings.machines());
        } else if has_digest == Some(false) {
            return Err(WalError::Damaged("the digest of a state is wrong"));
        }
        *replica.state_mut().renewals_mut() = renewals;
        Ok(SavedGroup { id, description, replica, is_sound })
    }
}
