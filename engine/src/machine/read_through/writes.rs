//! Finds the parts of pinned keys that one command writes.
//!
//! Setting the value that a copy already has is a write, because the row may have another. Removing what is not there, a failed
//! condition, an error and a change of the expiry are none, unless the row expires too.

use super::write_set::{Part, WriteSet};
use super::{PinTable, changes_only_copy, is_about_expiry};
use crate::base::ids::{LogIndex, Slot};
use crate::machine::command::{Change, Command, Flags, Op, items};
use crate::machine::keys::kv::{Item, Kv, Value};

/// What a command will write, unless it fails.
#[derive(Debug)]
pub(in crate::machine) struct Writes<'a> {
    change_count: u64,
    expected: Vec<Write<'a>>,
}

#[derive(Debug)]
struct Write<'a> {
    /// In its transaction.
    position: usize,
    key: &'a [u8],
    parts: Vec<Part<'a>>,
}

impl<'a> Writes<'a> {
    /// Looks at a command that is about to run on `kv`.
    pub(in crate::machine) fn before(kv: &Kv, pins: &PinTable, slot: Slot, command: &Command<'a>) -> Self {
        let mut expected = Vec::new();
        let mut add = |position: usize, write: &Command<'a>| {
            write.for_each_leaf(&mut |leaf| {
                leaf.changes(|change| {
                    // A snapshot that has not reached a key brings its pin again.
                    if let Change::Key(key) = change
                        && pins.is_written(slot, key)
                        && kv.covers(key)
                    {
                        let is_whole = is_about_expiry(leaf) && pins.expires_row(slot, key);
                        let parts = if is_whole { vec![Part::Whole] } else { parts_of(leaf, kv.item(key)) };
                        expected.push(Write { position, key, parts });
                    }
                });
            });
        };
        let executed = command.executed();
        if executed.is_transaction() {
            executed.nested().enumerate().for_each(|(position, it)| add(position, &it));
        } else {
            add(0, &executed);
        }
        Self { change_count: kv.change_count(), expected }
    }

    /// Returns the keys and parts that it has written, once it has run.
    pub(in crate::machine) fn after(&self, kv: &Kv) -> impl Iterator<Item = (&'a [u8], &[Part<'a>])> {
        let (has_run, idle) = (kv.change_count() != self.change_count, &kv.history().details().idle_writes);
        let run = self.expected.iter().filter(move |write| has_run && idle.binary_search(&write.position).is_err());
        run.filter(|write| !write.parts.is_empty()).map(|write| (write.key, write.parts.as_slice()))
    }
}

/// Adds the parts that a leaf names to `lost`. The leaf has had an effect, but what its key held before is no longer known.
pub(crate) fn record_lost(lost: &mut WriteSet, leaf: &Command<'_>, entry: LogIndex) {
    if leaf.op == Op::HashDelete {
        items(leaf.value).for_each(|field| lost.record(Part::Field(field), entry));
    } else if leaf.op == Op::Delete {
        lost.record(Part::Whole, entry);
    } else {
        parts_of(leaf, None).into_iter().for_each(|part| lost.record(part, entry));
    }
}

/// `item` is the key before the entry. Where an earlier write of the entry has changed that, it has written the same part.
#[expect(clippy::wildcard_enum_match_arm, reason = "all others replace or remove the value")]
fn parts_of<'a>(leaf: &Command<'a>, item: Option<&Item>) -> Vec<Part<'a>> {
    let has =
        |field: &[u8]| matches!(item.map(Item::value), Some(Value::Hash(fields)) if fields.value(field).is_some());
    match leaf.op {
        Op::HashSet | Op::HashIncrementFloat => {
            let is_kept = |field: &[u8]| leaf.op == Op::HashSet && leaf.flags.has(Flags::IF_ABSENT) && has(field);
            items(leaf.value).step_by(2).filter(|field| !is_kept(field)).map(Part::Field).collect()
        }
        Op::HashIncrement => vec![Part::Field(leaf.value)],
        Op::HashDelete => items(leaf.value).filter(|field| has(field)).map(Part::Field).collect(),
        Op::Delete if item.is_none() => Vec::new(),
        _ if changes_only_copy(leaf) => Vec::new(),
        _ => vec![Part::Whole],
    }
}
