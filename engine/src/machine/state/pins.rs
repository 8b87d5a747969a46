//! What the [pins](crate::machine::read_through) of read-through keys mean for the rest of the state.

use std::collections::BTreeMap;

use super::State;
use crate::base::ids::{EntryId, Slot};
use crate::base::slots::slot_of;
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Op};
use crate::machine::confirmed_mark::{ConfirmedMark, MarkTable};
use crate::machine::keys::kv::{CapturedEffect, deadline_after};
use crate::machine::leases::lease::{self, At};
use crate::machine::proposed::settled;
use crate::machine::read_through::{Pin, PinTable, WriteSet, Writes, pinning};

/// How long a key lives on if it expires before the database has it.
const POSTPONEMENT_NS: i64 = 1_000_000_000;

/// What a proposed write would do.
#[derive(Debug, Default)]
pub(crate) struct Preview {
    pub(crate) effects: Vec<CapturedEffect>,
    /// The pinned keys that it writes, with their write sets afterwards.
    pub(crate) written: BTreeMap<Box<[u8]>, Option<WriteSet>>,
}

impl State {
    /// Applies an entry, and adds its writes to the write sets.
    #[inline(never)]
    pub(super) fn apply_tracked(&mut self, at: At, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let writes = Writes::before(&self.kv, self.pins(), at.slot, command);
        self.apply_untracked(at, command, answer);
        // The database has stored a proposed write under the entry that proposed it.
        let entry = if command.op == Op::Settle { settled(command) } else { at.id };
        for (key, parts) in writes.after(&self.kv) {
            self.modules.edit_one(|pins: &mut PinTable| pins.record(at.slot, key, parts, entry.index));
        }
    }

    /// Runs a write on a copy of its keys. It has an effect on a pinned key if it writes it, and on another if it changes it.
    pub(super) fn try_out(&self, at: At, write: &Command<'_>) -> Preview {
        let (keys, pins, mut preview) = (write.changed_keys(), self.pins(), Preview::default());
        let mut copy = self.kv.copy_keys(at.slot, &keys);
        let writes = Writes::before(&copy, pins, at.slot, write);
        copy.apply_in(at.slot, self.key_clock.moment(at.time), write, &mut AnswerSink::discard());
        for (key, parts) in writes.after(&copy) {
            if let Some(set) =
                preview.written.entry(key.into()).or_insert_with(|| pins.write_set(at.slot, key).cloned())
            {
                parts.iter().for_each(|part| set.record(*part, at.id.index));
            }
        }
        for (key, after) in copy.into_captured(&keys, self.key_clock) {
            let has_effect = if pins.is_written(at.slot, &key) {
                preview.written.contains_key(&key[..])
            } else {
                !self.kv.holds(&key, after.as_ref(), self.key_clock)
            };
            preview.effects.extend(has_effect.then_some((key, after)));
        }
        preview
    }

    pub(crate) fn pins(&self) -> &PinTable {
        self.modules.get()
    }

    /// Whether a read-through key is present, or certainly absent.
    pub(crate) fn knows(&self, key: &[u8]) -> bool {
        self.kv.item(key).is_some() || self.pins().get(slot_of(key), key).is_some_and(|pin| pin != Pin::Blind)
    }

    /// Iterates over the marks that the database last confirmed: the group's own, or else those of its sources.
    pub(crate) fn confirmed_marks(&self) -> impl Iterator<Item = ConfirmedMark> {
        self.module::<MarkTable>().iter()
    }

    pub(crate) fn has_pins_or_marks(&self) -> bool {
        !self.pins().is_empty() || self.confirmed_marks().next().is_some()
    }

    /// Returns the keys whose writes the database may lack, and [`State::remove_pins`] gives up.
    pub(crate) fn unstored_keys(&self) -> impl Iterator<Item = &[u8]> {
        let written = self.removable_pins().filter(|(key, pin)| match self.pins().write_set(slot_of(key), key) {
            Some(set) => !set.unstored(None).is_empty(),
            None => *pin == Pin::Known || self.kv.item(key).is_some(),
        });
        written.map(|(key, _)| key)
    }

    /// A proposed write needs its pin.
    fn removable_pins(&self) -> impl Iterator<Item = (&[u8], Pin)> {
        self.pins().iter().filter(|(key, _)| self.proposals_in(slot_of(key)).next().is_none())
    }

    /// Removes the pins of a restored backup, whose rows may have been replaced since.
    pub(crate) fn remove_pins(&mut self, id: EntryId, time: LogTime) {
        for key in self.removable_pins().map(|(key, _)| key.to_vec()).collect::<Vec<_>>() {
            self.apply(id, slot_of(&key), time, &pinning(&key, None).command(), &mut AnswerSink::discard());
        }
    }

    /// Whether a write would be staged under a lease.
    pub(crate) fn stages(&self, slot: Slot, time: LogTime, write: &Command<'_>) -> bool {
        let at = At { id: EntryId::START, slot, time };
        let carried = (write.op == Op::Carry).then(|| Carried::read(write)).flatten();
        carried.is_some_and(|(carried, inner)| {
            carried.fence.is_some() && lease::staging(&self.leases.table, at, &inner).is_some()
        })
    }

    /// Applies an expiry by moving the deadline, if a pin keeps its key. Returns whether one does.
    #[inline(never)]
    pub(super) fn postpone_expiry(&mut self, slot: Slot, time: LogTime, expired: &Command<'_>) -> bool {
        if !self.pins().postpones_expiry(slot, expired.key) {
            return false;
        }
        let due = LogTime(u64::try_from(expired.time).unwrap_or(0));
        if self.kv.item(expired.key).and_then(|item| item.deadline()).is_some_and(|deadline| deadline <= due) {
            self.kv.postpone(expired.key, deadline_after(self.key_clock.moment(time), POSTPONEMENT_NS));
        }
        true
    }
}
