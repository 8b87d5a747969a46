//! The pins of a group as they will be once the leader's log is applied, and the pins that a write needs (I1).

use core::ops::Bound;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::copies::is_storable;
use super::entries::Effect;
use super::unpinning::unpin_missing;
use super::{Append, Facts, Marks, ReadThrough, SharedReadThrough};
use crate::base::ids::LogIndex;
use crate::base::planted;
use crate::base::slots::slot_of;
use crate::machine::command::{Change, Command, Op};
use crate::machine::extension::transaction;
use crate::machine::read_through::{Need, Pin, tracking, tracking_expiry};
use crate::machine::state::State;
use crate::storage::replica::Replica;

#[derive(Debug, Default)]
pub(super) struct Pins {
    written: BTreeMap<Box<[u8]>, Written>,
    /// Each key of `written` once, with an index at or after its last write unless it `is_rewritten`.
    order: VecDeque<(LogIndex, Box<[u8]>)>,
    missing: BTreeSet<Box<[u8]>>,
    /// How many reviews in a row have found that the database lacks their key, since the last write.
    lacked_count: usize,
}

#[derive(Debug)]
struct Written {
    pin: Pin,
    is_rewritten: bool,
    /// The entry of its last write by this leader.
    last: LogIndex,
    freshness: Freshness,
}

/// Whether the unwritten parts of a pinned copy can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Freshness {
    Fresh,
    /// The copy is dropped with its pin.
    Stale,
    /// The same, and writes wait for one round of the sink, because they have kept the key pinned.
    Draining,
}

impl Pins {
    pub(super) const fn new() -> Self {
        Self { written: BTreeMap::new(), order: VecDeque::new(), missing: BTreeSet::new(), lacked_count: 0 }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Pin> {
        self.written.get(key).map(|written| written.pin).or_else(|| self.missing.contains(key).then_some(Pin::Missing))
    }

    /// Whether the database may lack a write to a key, so that its copy must stay (I3).
    pub(super) fn is_written(&self, key: &[u8]) -> bool {
        self.written.contains_key(key) && !planted::is(planted::UNWRITTEN_KEY_EVICTED)
    }

    /// Whether the database may lack a write to a key that begins with `prefix`.
    fn has_written(&self, prefix: &[u8]) -> bool {
        let mut rest = self.written.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        rest.next().is_some_and(|(key, _)| key.starts_with(prefix))
    }

    pub(super) fn has_missing(&self) -> bool {
        !self.missing.is_empty()
    }

    pub(super) fn missing(&self) -> impl Iterator<Item = &[u8]> {
        self.missing.iter().map(|key| &**key)
    }

    /// Returns the first key without a row that begins with `prefix`.
    pub(super) fn first_missing(&self, prefix: &[u8]) -> Option<&[u8]> {
        let mut rest = self.missing.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        rest.next().map(|key| &**key).filter(|key| key.starts_with(prefix))
    }

    pub(super) fn is_missing(&self, key: &[u8]) -> bool {
        self.missing.contains(key)
    }

    pub(super) fn remove_missing(&mut self, key: &[u8]) {
        self.missing.remove(key);
    }

    /// Records a pin that was appended, or a further write under it.
    pub(super) fn record(&mut self, key: &[u8], pin: Pin) {
        if pin == Pin::Missing {
            self.missing.insert(key.into());
        } else if let Some(written) = self.written.get_mut(key) {
            (written.pin, written.is_rewritten) = (pin, true);
            self.lacked_count = 0;
        } else {
            self.missing.remove(key);
            self.written.insert(
                key.into(),
                Written { pin, is_rewritten: true, last: LogIndex(0), freshness: Freshness::Fresh },
            );
            self.order.push_back((LogIndex(0), key.into()));
            self.lacked_count = 0;
        }
    }

    /// Records a pin that was appended for a stale copy. It does not count as a write.
    pub(super) fn record_stale(&mut self, key: &[u8], pin: Pin) {
        if let Some(written) = self.written.get_mut(key) {
            (written.pin, written.freshness) = (pin, Freshness::Stale);
        }
    }

    pub(super) fn is_stale(&self, key: &[u8]) -> bool {
        self.written.get(key).is_some_and(|written| written.freshness != Freshness::Fresh)
    }

    pub(super) fn is_draining(&self, key: &[u8]) -> bool {
        self.written.get(key).is_some_and(|written| written.freshness == Freshness::Draining)
    }

    pub(super) fn written_count(&self) -> usize {
        self.order.len()
    }

    /// Returns the written key that is reviewed next.
    pub(super) fn first(&self) -> Option<&[u8]> {
        self.order.front().map(|(_, key)| &**key)
    }

    pub(super) fn is_first_due(&self, stored: LogIndex) -> bool {
        self.order.front().is_some_and(|(index, _)| *index <= stored)
    }

    /// Whether the database lacked every written key at its last review, as when it refuses their rows.
    pub(super) fn are_all_lacked(&self) -> bool {
        self.lacked_count >= self.order.len()
    }

    pub(super) fn remove_first(&mut self) {
        if let Some((_, key)) = self.order.pop_front() {
            self.written.remove(&key);
        }
    }

    /// Moves the first key to the back if it must stay pinned, and returns whether it did. `last` ends the log.
    pub(super) fn keep_first(&mut self, last: LogIndex, lacks: &dyn Fn(&[u8]) -> bool) -> bool {
        let Some((index, key)) = self.order.front_mut() else { return false };
        let written = self.written.get_mut(&**key).expect("both have the same keys");
        if written.freshness != Freshness::Fresh {
            // Index 0 is due even while the database is down. A refused row must stay writable, so that a client can correct it.
            let is_hot = written.is_rewritten && *index > LogIndex(0);
            written.freshness = if is_hot { Freshness::Draining } else { Freshness::Stale };
        }
        if core::mem::take(&mut written.is_rewritten) {
            (*index, self.lacked_count) = (last, 0);
        } else if lacks(key) {
            self.lacked_count = self.lacked_count.saturating_add(1);
        } else {
            self.lacked_count = 0;
            return false;
        }
        self.order.rotate_left(1);
        true
    }
}

/// One pass over the read-through keys of a write that is about to be appended. The keys that the write needs are known.
pub(in crate::group) struct Pinning<'a> {
    needs: Vec<(&'a [u8], Need)>,
    next: usize,
    is_proposed: bool,
}

impl<'a> Pinning<'a> {
    /// Returns `None` if the write has no key to pin.
    pub(in crate::group) fn of(cpu: &SharedReadThrough, write: &Command<'a>) -> Option<Self> {
        if write.op == Op::Settle {
            return None;
        }
        let proposed = (write.op == Op::Propose).then(|| Command::decode(write.value).ok()).flatten();
        let mut needs = cpu.needs(&proposed.unwrap_or(*write));
        // A transaction finds the keys that it only reads at its entry. A proposed one runs later, and they must stay until then.
        if !needs.is_empty() && transaction::within(write).is_some() {
            let mut changed = BTreeSet::<&[u8]>::new();
            write.changes(|change| changed.extend(if let Change::Key(key) = change { Some(key) } else { None }));
            needs.retain(|(key, _)| changed.contains(key));
        }
        (!needs.is_empty()).then_some(Self { needs, next: 0, is_proposed: proposed.is_some() })
    }
}

impl ReadThrough {
    /// Returns the next pin that a write needs. After `None`, the write must be the next entry.
    pub(in crate::group) fn next_pin(
        &mut self,
        cpu: &mut SharedReadThrough,
        facts: &Facts<'_>,
        pass: &mut Pinning<'_>,
    ) -> Option<Append> {
        self.adopt_pins(cpu, facts);
        while let Some(&(key, need)) = pass.needs.get(pass.next) {
            pass.next += 1;
            let before = self.pins.get(key);
            let is_copy_only = !pass.is_proposed && cpu.is_read_only(key);
            let pin = match (need, before) {
                (Need::Stored, _) => continue,
                // The row may have changed, so an absent key must be unknown after the write (I5).
                (_, None) if is_copy_only => {
                    self.loads.cancel(key);
                    continue;
                }
                (_, Some(Pin::Missing)) if is_copy_only => return Some(unpin_missing(key)),
                _ if is_copy_only => Pin::Blind,
                (Need::Nothing, None | Some(Pin::Blind)) => Pin::Blind,
                (Need::Value, Some(Pin::Missing)) => Pin::Vacant,
                (Need::Value, Some(Pin::Vacant)) if !self.may_have_created(facts.replica, key) => Pin::Vacant,
                (Need::Value, _) | (Need::Nothing, Some(Pin::Missing | Pin::Known | Pin::Vacant)) => Pin::Known,
            };
            let (expires_row, applied) = (cpu.expires_row(key), facts.replica.state.pins());
            let lacks_flag = expires_row && !applied.expires_row(slot_of(key), key);
            if before != Some(pin) || lacks_flag || self.needs_write_set(&facts.replica.state, key) {
                let entry = if expires_row { tracking_expiry(key, pin) } else { tracking(key, pin) };
                return Some(Append::of_key(entry, Effect::Pin(pin)));
            }
            self.record_write(key, pin);
        }
        for &(key, _) in &pass.needs {
            if let Some(written) = self.pins.written.get_mut(key) {
                written.last = facts.replica.log.last().next();
            }
        }
        None
    }

    /// Whether the copy of a read-through key may be evicted: the database has it, and no request waits for it.
    pub(in crate::group) fn may_evict(&self, state: &State, key: &[u8]) -> bool {
        self.check.is_done() && !self.pins.is_written(key) && !self.loads.holds(key) && is_storable(state, key)
    }

    /// Takes over the pins of earlier leaders, once their entries are applied. Returns whether they are adopted.
    pub(super) fn adopt_pins(&mut self, cpu: &mut SharedReadThrough, facts: &Facts<'_>) -> bool {
        if !self.has_adopted_pins && facts.may_read {
            let state = &facts.replica.state;
            for (key, pin) in state.pins().iter() {
                self.pins.record(key, pin);
                if state.pins().is_stale(slot_of(key), key) {
                    self.pins.record_stale(key, pin);
                }
            }
            self.has_adopted_pins = true;
            self.marks = Marks::logged(state, facts.config, cpu);
            if !cpu.is_enabled() || state.key_count() == 0 {
                self.check.skip();
            }
            cpu.add_group(facts.config.group);
        }
        self.has_adopted_pins
    }

    /// Records a write under a logged pin, and discards the load of its key (I2).
    pub(super) fn record_write(&mut self, key: &[u8], pin: Pin) {
        self.pins.record(key, pin);
        self.loads.cancel(key);
    }

    /// Whether the database may lack a key that begins with `prefix`, or a write to it.
    pub(super) fn may_have_unstored(&self, prefix: &[u8]) -> bool {
        !self.check.is_done() || self.pins.has_written(prefix)
    }

    /// Whether a key is pinned without a write set. A hot key keeps its pin, and would be stored whole for ever.
    fn needs_write_set(&self, state: &State, key: &[u8]) -> bool {
        let (pins, slot) = (state.pins(), slot_of(key));
        self.check.is_done() && pins.write_set(slot, key).is_none() && pins.is_written(slot, key)
    }

    /// Whether the writes under its pin may have created a key, so that the next may have a row to delete.
    fn may_have_created(&self, replica: &Replica, key: &[u8]) -> bool {
        self.pins.written.get(key).is_some_and(|written| written.last > replica.applied.index)
            || replica.state.keys().item(key).is_some()
            || replica.state.proposals_in(slot_of(key)).next().is_some()
    }
}
