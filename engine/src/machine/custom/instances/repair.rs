//! The polls and loads of a group's instances.

use super::{Instances, Standing};
use crate::base::ids::Slot;
use crate::machine::answer::AnswerSink;
use crate::machine::custom::load::{LoadError, SnapshotPart};
use crate::machine::custom::poll::Dispute;
use crate::machine::keys::kv::Garbage;

/// Further disputes of a group wait for these to end. The replicas come to agree on them, as each opens polls for its own.
const DISPUTES_MAX: usize = 32;

impl Instances {
    /// Iterates over the first instances that have an open poll, or need one.
    pub(crate) fn disputes(&self) -> impl Iterator<Item = (Slot, Dispute<'_>)> {
        let names = self.index.disputed.iter().take(DISPUTES_MAX);
        names.map(|(slot, key)| (*slot, self.slots[slot][key].dispute(key.as_bytes())))
    }

    /// Returns the most that loading a part can add.
    pub(crate) fn load_growth(&self, slot: Slot, key: &[u8], part: SnapshotPart<'_>) -> usize {
        self.get(slot, key).map_or(part.bytes.len(), |instance| instance.load_growth(&self.machines, part))
    }

    pub(crate) fn is_frozen(&self, slot: Slot, key: &[u8]) -> bool {
        self.get(slot, key).is_some_and(|instance| instance.standing() == Standing::Frozen)
    }

    /// Returns why an instance could not run after `MACHINE.RESUME`, if this replica knows that.
    pub(crate) fn lasting_fault(&self, slot: Slot, key: &[u8]) -> Option<&str> {
        self.get(slot, key)?.lasting_fault()
    }

    pub(super) fn load(&mut self, (slot, key): (Slot, &[u8]), part: SnapshotPart<'_>, answer: &mut AnswerSink<'_>) {
        let (machines, mut garbage) = (self.machines.clone(), Garbage::default());
        let result = self.change(slot, key, |instance, _| instance.load((&machines, &mut garbage), part));
        self.garbage.append(&mut garbage);
        match result.unwrap_or(Err(LoadError::NotFrozen)) {
            Ok(()) => {
                if part.is_last() {
                    self.unsaved.remove(slot, key);
                }
                answer.ok();
            }
            Err(error) => answer.error_with(|| error.to_string()),
        }
    }
}
