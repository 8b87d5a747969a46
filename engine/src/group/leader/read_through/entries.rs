//! The entries that read-through decides to log, and what it records once they are appended.
//!
//! An entry has no effect here until the leader reports it as appended. If the log is full, the leader drops the entry and
//! the pass that has produced it, and a later pass decides again.

use super::{Facts, Marks, ReadThrough, SharedReadThrough};
use crate::base::ids::{LogIndex, Slot};
use crate::base::slots::slot_of;
use crate::machine::confirmed_mark::{ConfirmedMark, confirming};
use crate::machine::extension::Encoded;
use crate::machine::read_through::Pin;

/// The decision to append an entry. Pass it to [`ReadThrough::on_appended`] before asking for the next.
#[derive(Debug)]
#[must_use]
pub(in crate::group) struct Append {
    slot: Slot,
    entry: Encoded,
    effect: Effect,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Effect {
    /// Pins a key for a write.
    Pin(Pin),
    /// Flags the copy under a pin as stale.
    PinStale(Pin),
    RemoveWriteSet,
    DropCopy,
    /// Unpins the first key in the order of review.
    UnpinStored,
    UnpinMissing,
    Mark(LogIndex),
}

impl Append {
    pub(super) fn of_key(entry: Encoded, effect: Effect) -> Self {
        Self { slot: slot_of(entry.command().key), entry, effect }
    }

    pub(super) fn of_mark(mark: ConfirmedMark) -> Self {
        Self { slot: mark.slots.first, entry: confirming(mark), effect: Effect::Mark(mark.through) }
    }

    pub(in crate::group) fn slot(&self) -> Slot {
        self.slot
    }

    pub(in crate::group) fn entry(&self) -> &Encoded {
        &self.entry
    }
}

impl ReadThrough {
    /// Records an entry that now ends the log.
    pub(in crate::group) fn on_appended(&mut self, cpu: &mut SharedReadThrough, facts: &Facts<'_>, append: Append) {
        let (key, index) = (append.entry.command().key, facts.replica.log.last());
        match append.effect {
            Effect::Pin(pin) => self.record_write(key, pin),
            Effect::PinStale(pin) => {
                self.check.record_dropped(index);
                self.pins.record_stale(key, pin);
            }
            Effect::RemoveWriteSet => self.check.record_repinned(index),
            Effect::DropCopy => self.check.record_dropped(index),
            Effect::UnpinStored => {
                self.pins.remove_first();
                cpu.is_sink_stalled = false;
            }
            // It leaves the sink nothing to do.
            Effect::UnpinMissing => return self.pins.remove_missing(key),
            Effect::Mark(through) => (self.marks, self.marked_at) = (Marks::new(through), index),
        }
        cpu.add_group(facts.config.group);
    }
}
