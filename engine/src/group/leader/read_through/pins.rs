//! The pins of a group as they will be once the leader's log is applied, and when they are removed (I1).

use core::ops::Bound;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Copies, Correction, Marks};
use crate::base::feature::FeatureVersion;
use crate::base::ids::LogIndex;
use crate::base::planted;
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::group::leader::NewEntry;
use crate::group::{Leading, Shared};
use crate::machine::command::{Change, Command, Op};
use crate::machine::extension::transaction;
use crate::machine::read_through::{Need, Pin, pinning, tracking};
use crate::storage::log::LogFull;

/// The most pins of a group that one turn looks at.
const REVIEWS_PER_TURN: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Pins {
    /// Whether it has those of earlier leaders.
    pub(super) is_adopted: bool,
    written: BTreeMap<Box<[u8]>, Written>,
    /// Each key of `written` once, with an index at or after its last write unless it `is_rewritten`.
    order: VecDeque<(LogIndex, Box<[u8]>)>,
    missing: BTreeSet<Box<[u8]>>,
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
        Self { is_adopted: false, written: BTreeMap::new(), order: VecDeque::new(), missing: BTreeSet::new() }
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

    /// Records a pin that was appended, or a further write under it.
    pub(super) fn record(&mut self, key: &[u8], pin: Pin) {
        if pin == Pin::Missing {
            self.missing.insert(key.into());
        } else if let Some(written) = self.written.get_mut(key) {
            (written.pin, written.is_rewritten) = (pin, true);
        } else {
            self.missing.remove(key);
            self.written.insert(
                key.into(),
                Written { pin, is_rewritten: true, last: LogIndex(0), freshness: Freshness::Fresh },
            );
            self.order.push_back((LogIndex(0), key.into()));
        }
    }

    /// Records a pin that was appended for a stale copy. It is no write.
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

    /// Moves the first key to the back if it must stay pinned, and returns whether it did. `last` ends the log.
    fn keep_first(&mut self, last: LogIndex, lacks: &dyn Fn(&[u8]) -> bool) -> bool {
        let Some((index, key)) = self.order.front_mut() else { return false };
        let written = self.written.get_mut(&**key).expect("both have the same keys");
        if written.freshness != Freshness::Fresh {
            // Index 0 is due even while the database is down. A refused row must stay writable, so that a client can correct it.
            let is_hot = written.is_rewritten && *index > LogIndex(0);
            written.freshness = if is_hot { Freshness::Draining } else { Freshness::Stale };
        }
        if core::mem::take(&mut written.is_rewritten) {
            *index = last;
        } else if !lacks(key) {
            return false;
        }
        self.order.rotate_left(1);
        true
    }
}

impl Leading<'_> {
    /// Takes over the pins of earlier leaders, once their entries are applied. Returns whether it has.
    pub(super) fn adopt_pins(&mut self, shared: &mut Shared) -> bool {
        if !self.leader.read_through.pins.is_adopted && self.leader.may_read(self.replica.commit) {
            let pins = &mut self.leader.read_through.pins;
            for (key, pin) in self.replica.state.pins().iter() {
                pins.record(key, pin);
                if self.replica.state.pins().is_stale(slot_of(key), key) {
                    pins.record_stale(key, pin);
                }
            }
            pins.is_adopted = true;
            self.leader.read_through.marks = Marks::logged(&self.replica.state, self.config, &shared.read_through);
            self.leader.read_through.check.is_done =
                !shared.read_through.is_enabled() || self.replica.state.key_count() == 0;
            shared.read_through.groups.insert(self.config.group);
        }
        self.leader.read_through.pins.is_adopted
    }

    /// Whether the copy of a read-through key may be evicted: the database has it, and no request waits for it.
    pub(in crate::group) fn database_has(&self, _shared: &Shared, key: &[u8]) -> bool {
        let own = &*self.leader.read_through;
        own.check.is_done && !own.pins.is_written(key) && !own.loads.holds(key) && self.is_storable(key)
    }

    /// Whether the database may lack a key that begins with `prefix`, or a write to it.
    pub(super) fn may_have_unstored(&self, prefix: &[u8]) -> bool {
        !self.leader.read_through.check.is_done || self.leader.read_through.pins.has_written(prefix)
    }

    /// Pins the read-through keys of a write that is about to be appended. Those that it needs are known.
    #[inline]
    pub(in crate::group) fn pin_keys(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        command: &Command<'_>,
    ) -> Result<(), LogFull> {
        if !shared.read_through.is_enabled() || command.op == Op::Settle {
            return Ok(());
        }
        let proposed = (command.op == Op::Propose).then(|| Command::decode(command.value).ok()).flatten();
        let mut needs = shared.read_through.needs(&proposed.unwrap_or(*command));
        // A transaction finds the keys that it only reads at its entry. A proposed one runs later, and they must stay until then.
        if !needs.is_empty() && transaction::within(command).is_some() {
            let mut changed = BTreeSet::<&[u8]>::new();
            command.changes(|change| changed.extend(if let Change::Key(key) = change { Some(key) } else { None }));
            needs.retain(|(key, _)| changed.contains(key));
        }
        for &(key, need) in &needs {
            self.adopt_pins(shared);
            let before = self.leader.read_through.pins.get(key);
            let pin = match (need, before) {
                (Need::Stored, _) => continue,
                (Need::Nothing, None | Some(Pin::Blind)) => Pin::Blind,
                (Need::Value, Some(Pin::Missing)) => Pin::Vacant,
                (Need::Value, Some(Pin::Vacant)) if !self.may_have_created(key) => Pin::Vacant,
                (Need::Value, _) | (Need::Nothing, Some(Pin::Missing | Pin::Known | Pin::Vacant)) => Pin::Known,
            };
            let is_tracked = shared.feature_version >= FeatureVersion::V5;
            if before != Some(pin) || (is_tracked && self.needs_write_set(key)) {
                let entry = if is_tracked { tracking(key, pin) } else { pinning(key, Some(pin)) };
                self.append(shared, now, &NewEntry::command(slot_of(key), &[entry.as_bytes()], 0))?;
                shared.read_through.groups.insert(self.config.group);
            }
            let own = &mut *self.leader.read_through;
            own.pins.record(key, pin);
            own.loads.cancel(key);
        }
        for (key, _) in needs {
            if let Some(written) = self.leader.read_through.pins.written.get_mut(key) {
                written.last = self.replica.log.last().next();
            }
        }
        Ok(())
    }

    /// Whether a key is pinned without a write set. A hot key keeps its pin, and would be stored whole for ever.
    fn needs_write_set(&self, key: &[u8]) -> bool {
        let (pins, slot) = (self.replica.state.pins(), slot_of(key));
        self.leader.read_through.check.is_done && pins.write_set(slot, key).is_none() && pins.is_written(slot, key)
    }

    /// Whether the writes under its pin may have created a key, so that the next may have a row to delete.
    fn may_have_created(&self, key: &[u8]) -> bool {
        let (written, state) = (self.leader.read_through.pins.written.get(key), &self.replica.state);
        written.is_some_and(|written| written.last > self.replica.applied.index)
            || state.keys().item(key).is_some()
            || state.proposals_in(slot_of(key)).next().is_some()
    }

    /// Unpins the keys whose writes the database has: it has everything through entry `stored`, except what it `lacks`.
    pub(in crate::group) fn unpin_stored(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        stored: LogIndex,
        lacks: &dyn Fn(&[u8]) -> bool,
        copies: Copies<'_>,
    ) -> Result<(), LogFull> {
        // Pins and marks outlive the setting, and are removed without it too.
        let is_unused = !shared.read_through.is_enabled() && !self.replica.state.has_pins_or_marks();
        if !is_unused && self.adopt_pins(shared) {
            if self.leader.read_through.marks.has_obsolete()
                && !self.try_correct(shared, now, Correction::Mark(LogIndex(0)))?
            {
                return Ok(());
            }
            self.check_copies(shared, now, copies)?;
        }
        if is_unused || !self.may_have_unstored(b"") {
            shared.read_through.groups.remove(&self.config.group);
            return Ok(());
        }
        let last = self.replica.log.last();
        // No key waits for the entry of the mark itself.
        let last = if last == self.leader.read_through.marked_at { last.previous() } else { last };
        // A key that was rewritten needs a second look.
        for _ in 0..(2 * self.leader.read_through.pins.order.len()).min(REVIEWS_PER_TURN) {
            let is_due = self.leader.read_through.pins.order.front().is_some_and(|(index, _)| *index <= stored);
            if !is_due || !self.may_unpin(shared) {
                break;
            } else if self.leader.read_through.pins.keep_first(last, lacks) {
                continue;
            }
            let key = self.leader.read_through.pins.order[0].1.clone();
            self.drop_if_stale(shared, now, &key)?;
            self.append_pin(shared, now, &key, None)?;
            let own = &mut *self.leader.read_through;
            own.pins.order.pop_front();
            own.pins.written.remove(&key);
            shared.read_through.is_sink_stalled = false;
        }
        Ok(())
    }

    /// Forgets that keys have no row, once no request waits for them.
    pub(super) fn unpin_missing(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        let own = &*self.leader.read_through;
        let unheld = own.pins.missing.iter().filter(|key| !own.loads.holds(key));
        for key in unheld.take(REVIEWS_PER_TURN).cloned().collect::<Vec<_>>() {
            if !self.may_unpin(shared) {
                break;
            }
            self.forget_missing(shared, now, &key)?;
        }
        Ok(())
    }

    /// Forgets that a key has no row, if that is known.
    pub(super) fn forget_missing(&mut self, shared: &mut Shared, now: Instant, key: &[u8]) -> Result<(), LogFull> {
        if self.leader.read_through.pins.missing.contains(key) {
            self.append_pin(shared, now, key, None)?;
            self.leader.read_through.pins.missing.remove(key);
        }
        Ok(())
    }

    /// Leaves half of the room for uncommitted entries to requests.
    pub(super) fn may_unpin(&self, shared: &Shared) -> bool {
        self.may_append_unasked() && self.leader.uncommitted.bytes <= shared.settings.uncommitted_bytes_max() / 2
    }

    pub(super) fn append_pin(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        key: &[u8],
        pin: Option<Pin>,
    ) -> Result<(), LogFull> {
        let entry = pinning(key, pin);
        self.append(shared, now, &NewEntry::command(slot_of(key), &[entry.as_bytes()], 0)).map(drop)
    }
}
