//! The directory of a backup: a log for each group, named by its first slot, and a [manifest](quorate_server::wal::manifest) that is written last.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use jiff::Timestamp;
use quorate_client::clock;
use quorate_engine::control::keyspace::Page;
use quorate_engine::control::state::{JUMP, Saved};
use quorate_engine::ids::Slot;
use quorate_engine::machine::custom::Machines;
use quorate_engine::slots::{SLOT_COUNT, SlotRange};
use quorate_engine::wal::WalError;
use quorate_engine::wal::backup::{Floors, GroupBackup};
use quorate_server::wal::disk::FileDisk;
use quorate_server::wal::manifest;
use serde::{Deserialize, Serialize};

use super::unstored::Unstored;

/// The manifest of a backup.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::cli) struct Catalog {
    #[serde(skip)]
    dir: PathBuf,
    /// It stamps the logs.
    id: u64,
    pub(in crate::cli) cluster: String,
    pub(in crate::cli) partitions: u16,
    /// In milliseconds since the Unix epoch.
    began_ms: u64,
    /// In slot order, each with the number of its keys.
    groups: Vec<(SlotRange, u64)>,
    /// One for each group. Earlier releases wrote none.
    #[serde(default)]
    unstored: Vec<Unstored>,
    /// One for each group, or none in a backup of an earlier release. A log whose last batch is blank would pass for a shorter one.
    #[serde(default)]
    last_indexes: Vec<u64>,
    /// An instance without state for each checked group that has one, by the first slot of the group.
    #[serde(skip)]
    lacking: BTreeMap<Slot, String>,
    /// Why the groups that were just copied are not of one moment.
    #[serde(skip)]
    no_cut: Option<String>,
    floors: Floors,
    pub(in crate::cli) core_keys: Vec<(String, Vec<u8>)>,
}

impl Catalog {
    pub(super) fn new(dir: &Path, id: u64, cluster: String, partitions: u16) -> Self {
        let (dir, (groups, unstored, last_indexes, lacking, no_cut, floors, core_keys)) =
            (dir.to_owned(), Default::default());
        Self {
            dir,
            id,
            cluster,
            partitions,
            began_ms: now_ms(),
            groups,
            unstored,
            last_indexes,
            lacking,
            no_cut,
            floors,
            core_keys,
        }
    }

    pub(in crate::cli) fn open(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(manifest::NAME);
        let catalog = match manifest::load(dir) {
            Err(WalError::Io(error)) if error.kind() == ErrorKind::NotFound => {
                bail!("{} is missing, so this is not a backup or an unfinished one; use another backup", path.display())
            }
            loaded => Self { dir: dir.to_owned(), ..loaded.map_err(|error| unusable(&path, &error))? },
        };
        let is_whole = catalog.slots().flat_map(|slots| slots.slots()).eq((0..SLOT_COUNT).map(Slot));
        ensure!(is_whole, unusable(&path, &WalError::Damaged("it does not list every slot once")));
        Ok(catalog)
    }

    /// Dates the backup to its cut, or records why it has none.
    pub(super) fn record_cut(&mut self, cut_ms: Result<u64, String>) {
        match cut_ms {
            Ok(cut_ms) => self.began_ms = cut_ms,
            Err(cause) => self.no_cut = Some(cause),
        }
    }

    /// Verifies the log that has been written for the next slots, and lists it.
    pub(super) fn add_group(&mut self, slots: SlotRange) -> anyhow::Result<()> {
        let group = self.check_group(slots, &Machines::default())?;
        self.floors = self.floors.max(group.floors());
        self.unstored.push(Unstored::of(&group));
        self.last_indexes.push(group.last_index());
        self.groups.push((slots, group.key_count() as u64));
        Ok(())
    }

    pub(super) fn finish(&mut self, Page { version, keys }: Page) -> anyhow::Result<()> {
        (self.floors.key_version, self.core_keys) = (version, keys);
        manifest::store(&self.dir, self).with_context(|| format!("cannot write the manifest in {}", self.dir.display()))
    }

    pub(in crate::cli) fn slots(&self) -> impl Iterator<Item = SlotRange> {
        self.groups.iter().map(|(slots, _)| *slots)
    }

    pub(in crate::cli) fn read_group(&self, slots: SlotRange, machines: &Machines) -> anyhow::Result<GroupBackup> {
        let mut disk = self.disk(slots.first).yielding();
        let group =
            GroupBackup::read_with(&mut disk, machines.clone()).map_err(|error| unusable(&disk.path(), &error))?;
        ensure!(group.slots() == slots, unusable(&disk.path(), &WalError::Damaged("it holds other slots")));
        let listed = self.slots().zip(&self.last_indexes).find(|(listed, _)| *listed == slots);
        let is_whole = listed.is_none_or(|(_, last)| *last == group.last_index());
        ensure!(is_whole, unusable(&disk.path(), &WalError::Damaged("it ends early")));
        Ok(group)
    }

    /// Reads a group as [`Catalog::read_group`] does, and records whether it lacks the state of an instance.
    pub(super) fn check_group(&mut self, slots: SlotRange, machines: &Machines) -> anyhow::Result<GroupBackup> {
        let group = self.read_group(slots, machines)?;
        self.lacking.extend(group.instance_without_state().map(|instance| (slots.first, instance)));
        Ok(group)
    }

    /// Fails if a group that was checked lacks the state of an instance, or if the cut has failed.
    pub(super) fn check_complete(&self) -> anyhow::Result<()> {
        let dir = self.dir.display();
        if let Some(instance) = self.lacking.values().next() {
            bail!("the backup lacks the state of {instance}; all other data can be restored from {dir}");
        }
        let Some(cause) = &self.no_cut else { return Ok(()) };
        bail!("the backup in {dir} can be restored, but its groups are not of one moment: {cause}")
    }

    /// Returns the warning about the acknowledged writes that a restore drops, if there are any.
    pub(in crate::cli) fn warning(&mut self, machines: &Machines) -> anyhow::Result<Option<String>> {
        if self.unstored.is_empty() {
            let read = |slots| Ok(Unstored::of(&self.read_group(slots, machines)?));
            self.unstored = self.slots().map(read).collect::<anyhow::Result<_>>()?;
        }
        Ok(Unstored::describe(&self.unstored).map(|keys| {
            format!(
                "the backup of {} has acknowledged writes to {keys} that the database had not confirmed. A restore drops \
                 them, so they are lost unless cluster {} stores them after the backup; check its SINK STATUS, or the rows",
                self.began(),
                self.cluster
            )
        }))
    }

    pub(in crate::cli) fn key_count(&self) -> u64 {
        self.groups.iter().map(|(_, keys)| keys).sum()
    }

    pub(in crate::cli) fn began(&self) -> Timestamp {
        i64::try_from(self.began_ms / 1000)
            .ok()
            .and_then(|seconds| Timestamp::from_second(seconds).ok())
            .unwrap_or_default()
    }

    /// Returns what a founder tells the core. The cluster may have counted on since the backup, and so may an earlier restore of it.
    pub(in crate::cli) fn saved(&self) -> Saved {
        let jump = JUMP.saturating_add(now_ms().saturating_sub(self.began_ms));
        // Version 2 restores a state without a key clock and sends the plain id, so founders cannot mix the two.
        Saved::Backup { id: !self.id, floors: self.floors.advanced_by(jump) }
    }

    /// Returns the disk of the group that begins at a slot.
    pub(super) fn disk(&self, first: Slot) -> FileDisk {
        FileDisk::new(&self.dir, self.id, first.0.into())
    }
}

pub(super) fn now_ms() -> u64 {
    clock::wall_clock_ns() / 1_000_000
}

fn unusable(path: &Path, error: &WalError) -> anyhow::Error {
    let remedy =
        if let WalError::Newer(_) = error { "use the release that has written it" } else { "use another backup" };
    anyhow!("{}: {error}; {remedy}", path.display())
}
