//! What the [pins](crate::machine::read_through) of read-through keys mean for the rest of the state.

use super::State;
use crate::base::ids::{EntryId, GroupId, LogIndex, Slot};
use crate::base::slots::slot_of;
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Op};
use crate::machine::confirmed_mark::ConfirmedMark;
use crate::machine::keys::kv::deadline_after;
use crate::machine::leases::lease::{self, At};
use crate::machine::read_through::{Pin, PinTable, pinning};

/// How long a key lives on if it expires before the database has it.
const POSTPONEMENT_NS: i64 = 1_000_000_000;

impl State {
    pub(crate) fn pins(&self) -> &PinTable {
        self.modules.get()
    }

    /// Whether a read-through key is present, or certainly absent.
    pub(crate) fn knows(&self, key: &[u8]) -> bool {
        self.kv.item(key).is_some() || self.pins().get(slot_of(key), key).is_some_and(|pin| pin != Pin::Blind)
    }

    /// Returns the mark that the database last confirmed, or 0.
    pub(crate) fn confirmed_mark(&self, group: GroupId) -> LogIndex {
        self.module::<ConfirmedMark>().of(group, self.slots().first)
    }

    /// Returns the keys whose writes the database may lack, and [`State::remove_pins`] gives up.
    pub(crate) fn unstored_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.removable_pins().filter(|(key, pin)| *pin == Pin::Known || self.kv.item(key).is_some()).map(|(key, _)| key)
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

    /// Applies an expiry by moving the deadline, if its key is pinned. Returns whether it is.
    #[inline(never)]
    pub(super) fn postpone_expiry(&mut self, slot: Slot, time: LogTime, expired: &Command<'_>) -> bool {
        if self.pins().get(slot, expired.key).is_none() {
            return false;
        }
        let due = LogTime(u64::try_from(expired.time).unwrap_or(0));
        if self.kv.item(expired.key).and_then(|item| item.deadline()).is_some_and(|deadline| deadline <= due) {
            self.kv.postpone(expired.key, deadline_after(self.key_clock.moment(time), POSTPONEMENT_NS));
        }
        true
    }
}
