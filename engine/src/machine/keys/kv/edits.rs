//! Changes values in place, and notes the [side effects](SideEffect) of deletions, and of writes to collections and hashes.

use super::{Kv, OwnedValue, digest_of_key, size_of_item};
use crate::base::ids::Slot;
use crate::base::slots::slot_of;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, items};
use crate::machine::keys::history::SideEffect;

/// The counters of a store before a write.
#[derive(Clone, Copy)]
pub(in crate::machine) struct Counts {
    changes: u64,
    keys: usize,
}

impl Kv {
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
        let (mut deleted, mut missing) = (0, 0);
        for key in items(command.value) {
            if self.remove(key) {
                self.history.record_missing(core::mem::take(&mut missing));
                self.history.record_edit(None);
                deleted += 1;
            } else {
                missing += 1;
            }
        }
        self.history.record_missing(if deleted > 0 { missing } else { 0 });
        answer.count(deleted);
    }

    /// Whether an entry with several commands is being applied.
    pub(in crate::machine) fn is_in_batch(&self) -> bool {
        self.unsettled.is_some()
    }
}
