//! Backups. That of a group is a log with one checkpoint, which its leader gives out page by page, and the entries up to a [`Cut`].
//!
//! # Source
//! `docs/storage.md`, "Backups".

use super::{Disk, Recovery, WalError};
use crate::base::slots::SlotRange;
use crate::config::Config;
use crate::group::SavedGroup;
use crate::machine::custom::{Instances, Machines};

pub use crate::group::GroupBackup;
pub use crate::storage::wal::backup::{Cut, Floors, PageError, Position};

impl GroupBackup {
    /// Reads it, and compares its state with the digest that the leader had.
    ///
    /// # Errors
    /// See [`WalError`].
    pub fn read(disk: &mut impl Disk) -> Result<Self, WalError> {
        Self::read_with(disk, Machines::default())
    }

    /// As [`GroupBackup::read`], with the application's state machines.
    ///
    /// # Errors
    /// See [`WalError`].
    pub fn read_with(disk: &mut impl Disk, machines: Machines) -> Result<Self, WalError> {
        let (mut recovery, settings) = (Recovery::default(), Config::default().build().expect("the default settings"));
        recovery.read(disk, &settings.with_machines(machines), |_| true)?;
        match <[SavedGroup; 1]>::try_from(recovery.into_groups()) {
            Ok([group]) if group.is_sound => Ok(Self(group)),
            Ok(_) | Err(_) => Err(WalError::Damaged("it does not hold one whole group")),
        }
    }

    /// Checks that it was read with the state machines that its entries need. Otherwise it must not be restored.
    ///
    /// # Errors
    /// [`WalError::MachineMissing`].
    pub fn check_machines(&self) -> Result<(), WalError> {
        self.0.replica.check_machines()
    }

    /// Returns its slots.
    #[must_use]
    pub fn slots(&self) -> SlotRange {
        self.0.replica.slots()
    }

    /// Returns the index of its last entry.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.0.replica.last().index.0
    }

    /// Returns how many keys it has.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.0.replica.key_count()
    }

    /// Returns the read-through keys with writes that the database had not confirmed. A restore drops those writes.
    pub fn unstored_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.0.replica.state().unstored_keys()
    }

    /// Describes the first instance whose state is missing from the backup, or is rejected by its machine's `restore`.
    #[must_use]
    pub fn instance_without_state(&self) -> Option<String> {
        self.0.replica.state().module::<Instances>().without_state().next()
    }

    /// Returns the numbers that its leader knew.
    #[must_use]
    pub fn floors(&self) -> Floors {
        self.0.description.floors()
    }
}
