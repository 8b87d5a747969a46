//! The read-through keys that a leader finds in memory without a pin. It drops none until its sink has checked them.
//!
//! They are copies of their rows, except in two cases. Keys from before their pattern was set may never have been stored: the
//! database then has no mark, and the full copy stores them. After a loss or a restore they may be older than their rows: the
//! database then refuses the claim, and they are dropped before it is claimed again.
//!
//! # Bounds
//! A turn looks at keys while its budget lasts, and appends no more than unpinning may.

use std::collections::{BTreeSet, VecDeque, btree_set};

use super::entries::Effect;
use super::{Append, Facts, ReadThrough, SharedReadThrough};
use crate::base::ids::{LogIndex, Slot};
use crate::base::scheduler::Budget;
use crate::base::slots::slot_of;
use crate::machine::extension::eviction;
use crate::machine::keys::kv::Value;
use crate::machine::read_through::{Pin, pinning, pinning_stale};
use crate::machine::state::State;
use crate::storage::replica::UnappliedWrites;

/// Keys are listed so many at a time.
const PAGE_LEN: usize = 64;

/// What a sink knows about the unpinned keys of a group.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Copies<'a> {
    Unknown,
    /// The full copy is not over. The database may lack these, and gets no mark until they are pinned without a write set.
    Refused(&'a BTreeSet<Box<[u8]>>),
    /// The database has them.
    Stored,
    /// They may differ from their rows.
    Stale,
}

#[derive(Debug, Default)]
pub(super) struct Check {
    is_done: bool,
    /// The slot in which stale copies are dropped next, and its last key that is done.
    slot: u16,
    after: Option<Box<[u8]>>,
    /// The entry that has dropped or flagged the last stale copy.
    dropped: LogIndex,
    /// The last entry that has removed the write set of a pin.
    repinned: LogIndex,
}

impl Check {
    pub(super) const fn new() -> Self {
        Self { is_done: false, slot: 0, after: None, dropped: LogIndex(0), repinned: LogIndex(0) }
    }

    pub(super) fn is_done(&self) -> bool {
        self.is_done
    }

    /// Ends the check of a group that has no copies.
    pub(super) fn skip(&mut self) {
        self.is_done = true;
    }

    pub(super) fn record_dropped(&mut self, entry: LogIndex) {
        self.dropped = entry;
    }

    pub(super) fn record_repinned(&mut self, entry: LogIndex) {
        self.repinned = entry;
    }

    fn finish(&mut self, cpu: &mut SharedReadThrough) {
        (self.is_done, cpu.is_sink_stalled) = (true, false);
    }
}

/// The part of the check that one turn does, for each kind of [`Copies`].
pub(super) enum CheckPass<'a> {
    Wait,
    Pin(Refused<'a>),
    Finish,
    Drop(Sweep),
}

pub(super) struct Refused<'a> {
    keys: btree_set::Iter<'a, Box<[u8]>>,
    /// The writes that were in flight before the first entry of this pass.
    unapplied: Option<UnappliedWrites>,
}

#[derive(Default)]
pub(super) struct Sweep {
    /// The length of the current page.
    listed_count: usize,
    /// Its remaining keys, once it is listed.
    keys: Option<VecDeque<Box<[u8]>>>,
    /// The key of the last entry. The check moves past it only if the pass goes on, because the log may be full.
    invalidated: Option<Box<[u8]>>,
}

impl<'a> CheckPass<'a> {
    pub(super) fn new(copies: Copies<'a>) -> Self {
        match copies {
            Copies::Unknown => Self::Wait,
            Copies::Refused(keys) if keys.is_empty() => Self::Wait,
            Copies::Refused(keys) => Self::Pin(Refused { keys: keys.iter(), unapplied: None }),
            Copies::Stored => Self::Finish,
            Copies::Stale => Self::Drop(Sweep::default()),
        }
    }
}

impl ReadThrough {
    /// Returns the next entry of the check, or `None` at the end of the pass. The pins must be adopted.
    pub(super) fn check_copies(
        &mut self,
        cpu: &mut SharedReadThrough,
        facts: &Facts<'_>,
        pass: &mut CheckPass<'_>,
        budget: &mut Budget,
    ) -> Option<Append> {
        if self.check.is_done {
            return None;
        }
        match pass {
            CheckPass::Wait => None,
            CheckPass::Pin(refused) => self.pin_refused(cpu, facts, refused),
            CheckPass::Finish => {
                self.check.finish(cpu);
                None
            }
            CheckPass::Drop(sweep) => self.drop_copies(cpu, facts, sweep, budget),
        }
    }

    /// Returns the entry that drops a stale copy, or flags its pin if it has writes to store first.
    pub(super) fn invalidate(&self, cpu: &SharedReadThrough, facts: &Facts<'_>, key: &[u8]) -> Option<Append> {
        match self.pins.get(key) {
            None if self.is_unpinned_copy(cpu, facts, key) => Some(drop_copy(key)),
            None | Some(Pin::Missing) => None,
            Some(pin) => Some(pin_stale(key, pin)),
        }
    }

    fn is_unpinned_copy(&self, cpu: &SharedReadThrough, facts: &Facts<'_>, key: &[u8]) -> bool {
        cpu.has(key) && self.pins.get(key).is_none() && is_storable(&facts.replica.state, key)
    }

    /// Pins keys in order, until one has to wait.
    fn pin_refused(&self, cpu: &SharedReadThrough, facts: &Facts<'_>, refused: &mut Refused<'_>) -> Option<Append> {
        let replica = facts.replica;
        // The applied pins do not show yet which write sets an earlier pass has removed.
        if refused.unapplied.is_none() && self.check.repinned > replica.applied.index {
            return None;
        }
        let unapplied = refused.unapplied.get_or_insert_with(|| replica.unapplied_writes(facts.pool));
        for key in &mut refused.keys {
            if let Some(pin) = self.pins.get(key)
                && replica.state.pins().write_set(slot_of(key), key).is_some()
                && facts.may_unpin()
            {
                return Some(Append::of_key(pinning(key, Some(pin)), Effect::RemoveWriteSet));
            } else if self.is_unpinned_copy(cpu, facts, key) {
                let may_pin = facts.may_unpin() && !unapplied.may_change(slot_of(key), key);
                return may_pin.then(|| Append::of_key(pinning(key, Some(Pin::Blind)), Effect::Pin(Pin::Blind)));
            }
        }
        None
    }

    /// Finishes the check once all copies are gone or flagged in the applied state, so that no later leader trusts one.
    fn drop_copies(
        &mut self,
        cpu: &mut SharedReadThrough,
        facts: &Facts<'_>,
        sweep: &mut Sweep,
        budget: &mut Budget,
    ) -> Option<Append> {
        if let Some(key) = sweep.invalidated.take() {
            self.check.after = Some(key);
        }
        loop {
            let slot = Slot(self.check.slot.max(facts.config.slots.first.0));
            if slot.0 > facts.config.slots.last.0 {
                if self.check.dropped <= facts.replica.applied.index {
                    self.check.finish(cpu);
                }
                return None;
            }
            let keys = sweep.keys.get_or_insert_with(|| {
                let keys = facts.replica.state.names_behind(slot, self.check.after.as_deref(), PAGE_LEN);
                sweep.listed_count = keys.len();
                keys.into()
            });
            while let Some(key) = keys.pop_front() {
                if self.is_unpinned_copy(cpu, facts, &key) || self.pins.is_written(&key) {
                    if !facts.may_unpin() {
                        return None;
                    } else if let Some(append) = self.invalidate(cpu, facts, &key) {
                        sweep.invalidated = Some(key);
                        return Some(append);
                    }
                }
                self.check.after = Some(key);
            }
            sweep.keys = None;
            if sweep.listed_count < PAGE_LEN {
                (self.check.slot, self.check.after) = (slot.0 + 1, None);
            }
            if sweep.listed_count > 0 && !budget.spend(sweep.listed_count) {
                return None;
            }
        }
    }
}

/// Whether a key holds what a row can hold. A collection may be from before its pattern.
pub(super) fn is_storable(state: &State, key: &[u8]) -> bool {
    state.keys().item(key).is_some_and(|item| !matches!(item.value(), Value::Collection(_)))
}

pub(super) fn drop_copy(key: &[u8]) -> Append {
    Append::of_key(eviction::evict(key), Effect::DropCopy)
}

pub(super) fn pin_stale(key: &[u8], pin: Pin) -> Append {
    Append::of_key(pinning_stale(key, pin), Effect::PinStale(pin))
}
