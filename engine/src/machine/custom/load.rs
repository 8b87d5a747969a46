//! A snapshot that an operator loads into a frozen instance, in parts that each fit a log entry.
//!
//! Every replica restores the items of maps as they arrive, and the rest at the last part. The instance stays frozen either way, so the group's digest does not depend on the
//! result (I1).

use super::INSTANCE_BYTES_MAX;
use super::command::LOAD;
use crate::machine::command::{Command, Module};
use crate::machine::extension::{Encoded, open};
use crate::machine::keys::precopy::split_item;
use crate::machine::table::numbers;

/// One `MACHINE.LOAD`.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotPart<'a> {
    /// Where it begins. 0 starts a new snapshot.
    pub offset: u64,
    /// The length of the whole snapshot.
    pub total: u64,
    /// The part itself.
    pub bytes: &'a [u8],
}

/// Why a part has had no effect.
#[derive(Debug, thiserror::Error)]
pub(super) enum LoadError {
    #[error("ERR the key holds no frozen instance; use MACHINE.FREEZE first")]
    NotFrozen,
    #[error("ERR a snapshot of {0} bytes exceeds the limit of {INSTANCE_BYTES_MAX}")]
    TooLong(u64),
    #[error("ERR the part ends beyond the total of {0} bytes")]
    BeyondTotal(u64),
    #[error("ERR the next part begins at offset {0}; offset 0 starts over")]
    Gap(u64),
    #[error("NOMACHINE this node lacks version {0} of the instance's state machine")]
    Missing(u32),
    #[error("ERR the snapshot was not loaded: {0}")]
    Invalid(String),
    #[error("OOM the snapshot was not loaded: its state takes {used} bytes, and the machine's bytes_max is {max}")]
    Full { used: usize, max: usize },
}

impl<'a> SnapshotPart<'a> {
    /// Builds the command for the instance under `key`.
    #[must_use]
    pub fn encode(&self, key: &[u8]) -> Encoded {
        let range = [self.offset, self.total].map(u64::to_le_bytes);
        Encoded::of_items((Module::Instances, LOAD), key, [range.as_flattened(), self.bytes].into_iter())
    }

    /// Returns the part that a command loads.
    #[must_use]
    pub fn of(command: &Command<'a>) -> Option<Self> {
        let (LOAD, arguments) = open(command, Module::Instances)? else { return None };
        let (range, rest) = split_item(arguments)?;
        let (([offset, total], []), (bytes, [])) = (numbers::<2>(range)?, split_item(rest)?) else { return None };
        Some(Self { offset, total, bytes })
    }

    pub(crate) fn is_last(&self) -> bool {
        self.end() == self.total
    }

    /// Adds it to the parts before it. Takes the snapshot out if it is whole.
    pub(super) fn add_to(&self, parts: &mut Vec<u8>) -> Result<Option<Vec<u8>>, LoadError> {
        if self.total > INSTANCE_BYTES_MAX as u64 {
            return Err(LoadError::TooLong(self.total));
        }
        self.check_follows(parts.len() as u64)?;
        if self.offset == 0 {
            *parts = Vec::new();
        }
        parts.extend_from_slice(self.bytes);
        Ok(self.is_last().then(|| core::mem::take(parts)))
    }

    /// Checks that it begins a snapshot, or continues the one that has `loaded` bytes so far.
    pub(super) fn check_follows(&self, loaded: u64) -> Result<(), LoadError> {
        if self.end() > self.total {
            return Err(LoadError::BeyondTotal(self.total));
        }
        if self.offset == 0 || self.offset == loaded { Ok(()) } else { Err(LoadError::Gap(loaded)) }
    }

    fn end(&self) -> u64 {
        self.offset.saturating_add(self.bytes.len() as u64)
    }
}
