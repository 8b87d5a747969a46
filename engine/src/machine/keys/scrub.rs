//! Detects memory corruption by incrementally recomputing digests from the stored bytes, in (slot, key) order.
//!
//! The running digest is updated only by writes, so it misses bytes that change on their own. The scrub recomputes each
//! key's digest, and finally that of the whole state. A mismatch proves that this replica is damaged, without comparing
//! it with others.
//!
//! Writes continue between steps. A write to a key that was already visited updates the partial sum as it does the
//! running digest. Other writes are seen when the scrub reaches their keys.
//!
//! Key order only serves to resume within a slot. A slot of small values is verified at once and
//! unsorted, which also lets its cache misses overlap.
//!
//! # Bounds
//! Each step has a budget, in the units of `cost_of`. Large values are verified page by page. If a string, page or slot
//! overruns the budget, the excess is charged to later steps.

use crate::base::ids::Slot;
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::{Deadlines, Item, Kv, SlotKeys, Value, Verified, digest_of_name};

/// Bytes that take about as long to go through as finding the key they belong to.
const BYTES_PER_UNIT: usize = 1 << 10;
/// What a slot that is verified at once may cost beyond one unit per key.
const SLOT_EXTRA_MAX: i64 = 256;

/// Where the scrub is.
#[derive(Debug, Default)]
pub(in crate::machine) struct ScrubCursor {
    /// The slot, counted from the first one of the group.
    position: usize,
    /// The last key of it that was passed.
    after: Option<Key>,
    /// What all keys through that one add to the digest.
    sum: u64,
    /// The large value that is partly verified, and its next page.
    within: Option<Box<(Key, Key)>>,
}

impl ScrubCursor {
    /// Verifies an item, or as much of a large value as the budget allows.
    fn verify(&mut self, item: &Item, budget: &mut i64) -> Scrubbed {
        let digest = match item.divisible() {
            Some(paged) => {
                let within = self.within.take_if(|within| within.0.as_bytes() == item.key());
                let from = within.as_ref().map_or(&[][..], |within| within.1.as_bytes());
                let spend = |fields, bytes| {
                    *budget -= cost_of(fields, bytes);
                    *budget > 0
                };
                match paged.verify(from, spend) {
                    Verified::Until(page) => {
                        self.within = Some(Box::new((Key::new(item.key()), page)));
                        return Scrubbed::Partly;
                    }
                    Verified::Whole => item.checked_digest_without_pages(),
                    Verified::Damaged => None,
                }
            }
            None => {
                *budget -= cost_of_item(item);
                item.checked_digest()
            }
        };
        if digest.is_some() { Scrubbed::Whole } else { Scrubbed::Damaged }
    }

    /// Accounts for a change in a key's digest.
    #[inline]
    pub(in crate::machine) fn on_change(&mut self, position: usize, key: &[u8], change: u64) {
        let is_in_slot = position == self.position;
        if is_in_slot && self.after.as_ref().is_some_and(|after| key <= after.as_bytes()) {
            self.sum = self.sum.wrapping_add(change);
        }
        // Branchless, because this comparison is unpredictable.
        self.sum = self.sum.wrapping_add(change & u64::from(position < self.position).wrapping_neg());
    }
}

/// The result of one scrub step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scrubbed {
    /// The budget ran out, with no damage found so far.
    Partly,
    /// The pass finished without finding damage. The next step starts a new pass.
    Whole,
    /// The state is corrupt.
    Damaged,
}

impl Kv {
    /// Goes on scrubbing until `budget`, counted in keys, is spent; what the last key or slot took beyond it is left as a debt.
    pub fn scrub(&mut self, budget: &mut i64) -> Scrubbed {
        let (first, digest) = (self.slots().first, self.digest());
        let (tables, cursor, deadlines) = self.scrubbed();
        let mut last = None;
        for (position, table) in tables.iter().enumerate().skip(cursor.position).filter(|(_, table)| table.len() > 0) {
            let after = cursor.after.as_ref().filter(|_| position == cursor.position).map(Key::as_bytes);
            let slot = Slot(first.0 + u16::try_from(position).expect("a slot of the group"));
            if after.is_none() {
                if *budget <= 0 {
                    (cursor.position, cursor.after) = (position, None);
                    return Scrubbed::Partly;
                }
                if let Some(cost) = cost_at_once(table) {
                    *budget -= cost;
                    let Some(sum) = digest_at_once(table, slot, deadlines) else { return Scrubbed::Damaged };
                    (cursor.position, cursor.after, cursor.sum) = (position + 1, None, cursor.sum.wrapping_add(sum));
                    last = None;
                    continue;
                }
            }
            for item in table.sorted_after(after) {
                let scrubbed = if *budget > 0 { cursor.verify(item, budget) } else { Scrubbed::Partly };
                if scrubbed != Scrubbed::Whole {
                    if let Some((position, key)) = last {
                        (cursor.position, cursor.after) = (position, Some(Key::new(key)));
                    }
                    return scrubbed;
                }
                let Some(name) = name_digest(item, slot, deadlines) else { return Scrubbed::Damaged };
                cursor.sum = cursor.sum.wrapping_add(item.digest()).wrapping_add(name);
                last = Some((position, item.key()));
            }
        }
        let ScrubCursor { sum, .. } = core::mem::take(cursor);
        if sum == digest { Scrubbed::Whole } else { Scrubbed::Damaged }
    }
}

/// Returns what the entry for an item's deadline adds to the digest; `None` if that entry is missing.
fn name_digest(item: &Item, slot: Slot, deadlines: &Deadlines) -> Option<u64> {
    if item.deadline().is_none() {
        return Some(0);
    }
    deadlines.name_of(slot, item).map(|name| digest_of_name(item.key(), name))
}

/// Returns what a slot adds to the digest; `None` if it is damaged.
fn digest_at_once(table: &SlotKeys, slot: Slot, deadlines: &Deadlines) -> Option<u64> {
    deadlines.prefetch_names(table);
    table.iter().try_fold(0_u64, |sum, item| {
        Some(sum.wrapping_add(name_digest(item, slot, deadlines)?).wrapping_add(item.checked_digest()?))
    })
}

/// Loads a slot into the cache, and returns how much of a budget it takes; `None` if that is too much for one turn.
fn cost_at_once(table: &SlotKeys) -> Option<i64> {
    if matches!(table, SlotKeys::Sorted(_)) {
        return None;
    }
    table.prefetch_items();
    let extra = table.iter().try_fold(0_i64, |extra, item| {
        let cost = match item.value() {
            Value::Text(text) => cost_of(0, text.len()),
            Value::Hash(_) | Value::Collection(_) => item.divisible().is_none().then(|| cost_of_item(item))?,
        };
        Some(extra.saturating_add(cost - 1)).filter(|extra| *extra <= SLOT_EXTRA_MAX)
    })?;
    Some(extra + i64::try_from(table.len()).ok()?)
}

fn cost_of_item(item: &Item) -> i64 {
    let fields = match item.value() {
        Value::Text(_) => 0,
        Value::Hash(fields) => fields.len(),
        Value::Collection(collection) => collection.len(),
    };
    cost_of(fields, item.value().len_bytes())
}

/// Returns how much of a budget a key or a page takes.
fn cost_of(fields: usize, bytes: usize) -> i64 {
    i64::try_from(1 + fields + bytes / BYTES_PER_UNIT).unwrap_or(i64::MAX)
}
