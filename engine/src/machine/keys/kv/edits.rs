//! Changes values in place, and notes the [side effects](SideEffect) of deletions, and of writes to collections and hashes.

use std::collections::BTreeSet;

use super::tree::Totals;
use super::{Key, Kv, OwnedValue, Value, digest_of_key, size_of_item};
use crate::base::ids::Slot;
use crate::base::scheduler::Budget;
use crate::base::slots::slot_of;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, items};
use crate::machine::keys::history::SideEffect;

/// The counters of a store before a write.
#[derive(Clone, Copy, Debug)]
pub(in crate::machine) struct Counts {
    changes: u64,
    keys: usize,
}

/// What a write that changes a collection in several parts has found.
#[derive(Clone, Copy, Debug)]
pub(in crate::machine) struct EditStart {
    counts: Counts,
    totals: Option<Totals>,
    is_unsettled: bool,
}

/// How many keys a `DEL` has deleted, and how many it has found missing since the last of those.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::machine) struct Deletions {
    deleted: usize,
    missing: usize,
}

impl Kv {
    /// Runs several writes, and digests each value that they change in place only once. Otherwise many appends to one
    /// string would take quadratic time.
    pub(in crate::machine) fn batch(&mut self, writes: impl FnOnce(&mut Self)) {
        self.begin_batch();
        writes(self);
        for key in self.unsettled.take().unwrap_or_default() {
            self.settle(key.as_bytes());
        }
    }

    /// Begins a [batch](Kv::batch) that [`Kv::end_batch`] ends.
    pub(in crate::machine) fn begin_batch(&mut self) {
        self.unsettled = Some(BTreeSet::new());
    }

    /// Digests at least one value. Returns whether the batch has ended.
    pub(in crate::machine) fn end_batch(&mut self, budget: &mut Budget) -> bool {
        let mut unsettled = self.unsettled.take().unwrap_or_default();
        while let Some(key) = unsettled.pop_first() {
            self.settle(key.as_bytes());
            if !budget.spend(1) {
                self.unsettled = Some(unsettled);
                return false;
            }
        }
        true
    }

    /// Begins to change a collection in several parts, within a batch.
    pub(in crate::machine) fn begin_edit(&self, key: &[u8]) -> EditStart {
        let is_unsettled = self.unsettled.as_ref().is_some_and(|unsettled| unsettled.contains(&Key::new(key)));
        EditStart { counts: self.counts(), totals: self.totals_of(key), is_unsettled }
    }

    /// Records the parts as one edit. If they cancel out, the key has not been written.
    pub(in crate::machine) fn end_edit(&mut self, key: &[u8], start: EditStart, side_effect: Option<SideEffect>) {
        if self.totals_of(key) != start.totals {
            return self.record_edit(start.counts, side_effect);
        }
        self.changes = start.counts.changes;
        if let Some(unsettled) = self.unsettled.as_mut().filter(|_| !start.is_unsettled) {
            unsettled.remove(&Key::new(key));
        }
    }

    fn totals_of(&self, key: &[u8]) -> Option<Totals> {
        if let Value::Collection(collection) = self.item(key)?.value() {
            Some(collection.records().totals())
        } else {
            None
        }
    }

    /// Changes the value of a key that is there, and keeps its deadline.
    pub(in crate::machine) fn edit<R>(&mut self, key: &[u8], edit: impl FnOnce(&mut OwnedValue) -> R) -> R {
        self.edit_in(slot_of(key), key, edit)
    }

    /// As [`Kv::edit`], for a key that is known to be in `slot`.
    pub(in crate::machine) fn edit_in<R>(
        &mut self,
        slot: Slot,
        key: &[u8],
        edit: impl FnOnce(&mut OwnedValue) -> R,
    ) -> R {
        let (position, key_digest) = (self.position(slot), digest_of_key(key));
        let item = self.tables[position].get_mut(key_digest, key).expect("the caller has looked it up");
        item.set_block_sum(None);
        let (before, result, after) = (size_of_item(item), item.edit(edit), size_of_item(item));
        self.resize(position, key, (before, after));
        self.settle_at((position, key_digest), key);
        result
    }

    pub(in crate::machine) fn counts(&self) -> Counts {
        Counts { changes: self.change_count(), keys: self.key_count() }
    }

    /// Numbers a write to one key, if it has changed that.
    pub(in crate::machine) fn record_edit(&mut self, before: Counts, side_effect: Option<SideEffect>) {
        if self.change_count() != before.changes {
            let is_emptied = self.key_count() < before.keys;
            self.history.record_edit(is_emptied.then_some(SideEffect::Emptied).or(side_effect));
        }
    }

    pub(super) fn delete_many(&mut self, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let mut deletions = Deletions::default();
        self.delete_listed(command.value, &mut deletions);
        self.end_deletions(deletions, answer);
    }

    /// Deletes some of the keys of a `DEL`.
    #[inline(always)]
    pub(in crate::machine) fn delete_listed(&mut self, keys: &[u8], deletions: &mut Deletions) {
        for key in items(keys) {
            if self.remove(key) {
                self.history.record_missing(core::mem::take(&mut deletions.missing));
                self.history.record_edit(None);
                deletions.deleted += 1;
            } else {
                deletions.missing += 1;
            }
        }
    }

    /// Ends a `DEL` after its last key.
    #[inline(always)]
    pub(in crate::machine) fn end_deletions(&mut self, deletions: Deletions, answer: &mut AnswerSink<'_>) {
        self.history.record_missing(if deletions.deleted > 0 { deletions.missing } else { 0 });
        answer.count(deletions.deleted);
    }

    /// Whether an entry with several commands is being applied.
    pub(in crate::machine) fn is_in_batch(&self) -> bool {
        self.unsettled.is_some()
    }
}
