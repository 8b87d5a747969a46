//! The entries with which a sink keeps I1 true although the database can lose commits.

use super::{Check, Marks};
use crate::base::feature::FeatureVersion;
use crate::base::ids::LogIndex;
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::group::leader::NewEntry;
use crate::group::{Leading, Shared};
use crate::machine::confirmed_mark::{ConfirmedMark, confirming};
use crate::machine::read_through::{Pin, WriteSet, repinning};
use crate::storage::log::LogFull;

/// What a sink has found out about the database.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Correction<'a> {
    /// The rows of unpinned keys are current in a database that has this mark.
    Mark(LogIndex),
    /// The row lacks these parts of the copy.
    Store(&'a [u8], &'a WriteSet),
    /// The row of this absent key has to be deleted again, for these writes.
    Delete(&'a [u8], &'a WriteSet),
    /// The copy may differ from its row, although no command has changed it.
    Evict(&'a [u8]),
    /// Any copy may differ from its row, so all are unchecked again.
    DoubtCopies,
}

impl Leading<'_> {
    /// Returns `false` if the correction has to wait.
    pub(in crate::group) fn try_correct(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        correction: Correction<'_>,
    ) -> Result<bool, LogFull> {
        if !self.adopt_pins(shared) || !self.may_append_check(shared) {
            return Ok(false);
        }
        match correction {
            Correction::Mark(through) => {
                if shared.feature_version >= FeatureVersion::V5 {
                    let GroupConfig { group, slots, epoch, loss_gen, .. } = *self.config;
                    let settings_digest = shared.read_through.settings_digest;
                    let entry = confirming(ConfirmedMark { group, slots, epoch, loss_gen, settings_digest, through });
                    self.append(shared, now, &NewEntry::command(slots.first, &[entry.as_bytes()], 0))?;
                    self.leader.read_through.marked_at = self.replica.log.last();
                }
                self.leader.read_through.marks = Marks::new(through);
            }
            Correction::Store(key, lost) => {
                let pin = self.leader.read_through.pins.get(key).unwrap_or(Pin::Blind);
                self.repin(shared, now, key, pin, Some(lost))?;
            }
            Correction::Evict(key) => self.invalidate(shared, now, key)?,
            Correction::Delete(key, lost) => self.repin(shared, now, key, Pin::Known, Some(lost))?,
            Correction::DoubtCopies => self.leader.read_through.check = Check::new(),
        }
        shared.read_through.groups.insert(self.config.group);
        Ok(true)
    }

    /// Pins a key whose write is already in the log. The sink stores the `lost` parts, or else the whole value.
    pub(super) fn repin(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        key: &[u8],
        pin: Pin,
        lost: Option<&WriteSet>,
    ) -> Result<(), LogFull> {
        let entry = lost.filter(|_| shared.feature_version >= FeatureVersion::V5).map(|lost| repinning(key, pin, lost));
        match entry.filter(|entry| entry.command().value.len() <= shared.settings.value_bytes_max) {
            Some(entry) => _ = self.append(shared, now, &NewEntry::command(slot_of(key), &[entry.as_bytes()], 0))?,
            None => self.append_pin(shared, now, key, Some(pin))?,
        }
        self.leader.read_through.pins.record(key, pin);
        self.leader.read_through.loads.cancel(key);
        Ok(())
    }
}
