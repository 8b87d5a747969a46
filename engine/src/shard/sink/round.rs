//! Divides the changed keys and slots of a group into batches.

use std::collections::BTreeSet;

use super::Settings;
use super::changed::Changed;
use super::proposals::Proposals;
use super::writer::Writer;
use crate::base::ids::{LogIndex, Slot};
use crate::base::planted;

/// The most slots and keys visited for one batch, since the filter may match few of them.
const LOOKED_AT_MAX: usize = 2048;
/// Whole slots in one batch: all old rows of them are deleted in one transaction.
const WHOLE_SLOTS_MAX: usize = 64;
/// A large group takes more slots at a time, so that copying it while it is empty needs no more transactions than this.
const EMPTY_COPY_BATCHES_MAX: usize = 16;

/// What is written before the mark moves.
#[derive(Debug, Default)]
pub(super) struct Round {
    pub(super) through: LogIndex,
    pub(super) left: Changed,
    /// The last key of the first slot that is left, if some of that are written.
    after: Option<Box<[u8]>>,
    /// The same for its pinned keys, which come first.
    after_pinned: Option<Box<[u8]>>,
    /// What the batch under way has.
    pub(super) sent: Changed,
    /// See [`Guard::spared`](super::Guard::spared); only keys of the slots in progress are kept.
    pub(super) spared: BTreeSet<Box<[u8]>>,
}

impl Round {
    pub(super) fn new(through: LogIndex, left: Changed) -> Self {
        Self { through, left, ..Self::default() }
    }

    /// What was taken for a batch that is not written is left to be written.
    pub(super) fn put_back(&mut self, settings: &Settings) {
        self.left.add_all(settings, core::mem::take(&mut self.sent));
        (self.after, self.after_pinned) = (None, None);
    }

    /// Adds to a batch what is written next; returns the slots that are whole with it, and how far the database is then, if that is the end
    /// of the round. What `proposals` hold is written when that is settled.
    pub(super) fn fill(&mut self, writer: &mut Writer<'_>, proposals: &mut Proposals) -> (Vec<Slot>, Option<LogIndex>) {
        let (settings, engine, group) = (writer.settings, writer.engine, writer.group);
        let mut push = |writer: &mut Writer<'_>, key: &[u8]| {
            if proposals.holds(key) {
                proposals.doubt(key);
                self.spared.insert(key.into());
            } else {
                writer.push(key);
            }
        };
        while writer.has_room()
            && let Some(key) = self.left.take_key()
        {
            push(writer, &key);
            self.sent.add_name(settings, key);
        }
        let mut whole = Vec::new();
        let slot_count = engine.slots(group).map_or(0, |slots| (slots.first.0..=slots.last.0).len());
        let whole_max = WHOLE_SLOTS_MAX.max(slot_count / EMPTY_COPY_BATCHES_MAX);
        let mut looked_at = 0;
        while writer.has_room()
            && looked_at < LOOKED_AT_MAX
            && whole.len() < whole_max
            && let Some(slot) = self.left.first_slot()
        {
            let page = settings.batch_rows_max;
            self.sent.add_slot(slot);
            // Of read-through keys, only these may differ from their rows. Some may be deleted.
            let pinned = engine.pins(group).map(|pins| pins.written_behind(slot, self.after_pinned.as_deref(), page));
            if let Some(pinned) = pinned.filter(|pinned| !pinned.is_empty()) {
                looked_at += pinned.len();
                for name in pinned {
                    if writer.has_room() {
                        push(writer, &name);
                        self.after_pinned = Some(name);
                    }
                }
                continue;
            }
            let names = writer.keys_after(slot, self.after.as_deref(), page);
            looked_at += names.len() + 1;
            let is_end = names.len() < page;
            for name in names {
                if settings.wanted.has(&name) && writer.try_include(&name) {
                    push(writer, &name);
                }
                self.after = Some(name);
                if !writer.has_room() {
                    break;
                }
            }
            if is_end && writer.has_room() {
                whole.push(slot);
                self.left.take_slot();
                (self.after, self.after_pinned) = (None, None);
            }
        }
        // Rows that the database agreed to, but that are not in the state yet, look stale.
        let is_in_progress = |slot| whole.contains(&slot) || self.left.first_slot() == Some(slot);
        self.spared.extend(proposals.doubt_slots(is_in_progress));
        let is_over = self.left.is_empty() || planted::is(planted::common::SINK_MARK_EARLY);
        (whole, is_over.then_some(self.through))
    }
}
