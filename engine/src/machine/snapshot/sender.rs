//! Encodes the chunks of one snapshot, checkpoint or backup.

use super::allowance::Allowance;
use super::{
    BITMAP, COLLECTION, Damaged, END, HASH, KEY_CLOCK, PARTS, PARTS_END, RECEIPTS, RECORD, RECORDS, SnapshotCursor,
    TEXT, VALUE_BEGIN, VALUE_END, VALUE_GONE, VALUE_STEP,
};
use crate::base::ids::Slot;
use crate::machine::command::push_item;
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::{Frontier, Item, Kv, SlotKeys, Value};
use crate::machine::keys::precopy::{Precopy, Stepped, push_item_with};
use crate::machine::state::State;
use crate::machine::table::{Changed, Part, SlotRecords};

/// A position in a state, with the pre-copies in progress there. While it has any, it is valid for that one [`State`] only.
#[derive(Debug, Hash)]
pub struct SnapshotSender {
    cursor: SnapshotCursor,
    /// Of the key at the cursor.
    value: Option<(Key, Precopy<Key>)>,
    /// Whether that value has yet to be told to report its changes.
    is_value_new: bool,
    /// Left by a value that was removed in mid-copy. The next large value of its slot may be the same, renamed.
    orphaned_credit: Option<usize>,
    /// Until the end of that slot.
    records: Option<(Slot, Precopy<Part>)>,
    frontier: Frontier,
    /// For the slot at the cursor.
    allowance: Allowance,
}

/// The result of [`SnapshotSender::take`].
#[derive(Clone, Copy, Debug)]
pub struct Taken {
    /// Whether the snapshot is complete.
    pub is_last: bool,
    /// The chunk's length, less what only keeps up with concurrent writes. A rate limit must not count that.
    pub(crate) paced_bytes: usize,
}

impl SnapshotSender {
    /// Creates a sender before the first key.
    #[must_use]
    pub fn start() -> Self {
        Self::at(SnapshotCursor::start())
    }

    pub(crate) fn at(cursor: SnapshotCursor) -> Self {
        Self {
            cursor,
            value: None,
            is_value_new: false,
            orphaned_credit: None,
            records: None,
            frontier: Frontier::default(),
            allowance: Allowance::default(),
        }
    }

    /// Returns the cursor, if that is enough to resume from in a state that has not [shared](Kv::has_shared) a value.
    pub(crate) fn cursor(&self) -> Option<&SnapshotCursor> {
        (self.value.is_none() && self.records.is_none()).then_some(&self.cursor)
    }

    /// Returns the memory of the names that it has to send again.
    pub(crate) fn stale_bytes(&self) -> usize {
        let of_value = self.value.as_ref().map_or(0, |(_, copy)| copy.stale_bytes());
        let of_records = self.records.as_ref().map_or(0, |(_, copy)| copy.stale_bytes());
        of_value + of_records + self.frontier.gap_bytes()
    }

    /// Appends the next chunk, of about `wanted_bytes`. It changes nothing in `state` that replicas share.
    ///
    /// # Errors
    /// See [`Damaged`]. The sender is unusable afterwards.
    pub fn take(&mut self, state: &mut State, wanted_bytes: usize, out: &mut Vec<u8>) -> Result<Taken, Damaged> {
        let taken = self.encode(state, wanted_bytes, out)?;
        if let Some((key, copy)) = &self.value
            && core::mem::take(&mut self.is_value_new)
        {
            state.keys_mut().track_value(key.as_bytes(), copy);
        }
        if let Some((slot, copy)) = &self.records {
            state.track_records(*slot, copy);
        }
        if let Some(ledger) = state.ledger() {
            self.value.iter().for_each(|(_, copy)| copy.attach(ledger));
            self.records.iter().for_each(|(_, copy)| copy.attach(ledger));
            self.frontier.attach(ledger);
        }
        if !taken.is_last {
            let partial = self.value.as_ref().map(|(key, _)| key.clone());
            self.frontier.advance(state.keys_mut(), self.cursor.after.clone(), partial);
        }
        Ok(taken)
    }

    /// As [`SnapshotSender::take`], without registering new pre-copies.
    fn encode(&mut self, state: &State, wanted_bytes: usize, out: &mut Vec<u8>) -> Result<Taken, Damaged> {
        if state.key_clock().is_set() {
            out.push(KEY_CLOCK);
            state.key_clock().encode(out);
        }
        let (start, extra_bytes) = (out.len(), self.allowance.bytes());
        let mut chunk = Chunk { free_bytes: start, out, wanted_bytes, extra_bytes };
        for slot in (self.cursor.next_slot(state.slots())..=state.slots().last.0).map(Slot) {
            if !self.push_slot(state, slot, &mut chunk).map_err(|Changed| Damaged)? || chunk.room() == 0 {
                self.allowance.record_chunk(chunk.out.len() - start);
                return Ok(Taken { is_last: false, paced_bytes: chunk.paced_bytes() });
            }
        }
        if !state.receipts().is_empty() {
            chunk.out.push(RECEIPTS);
            state.receipts().encode(chunk.out);
        }
        Ok(Taken { is_last: true, paced_bytes: chunk.paced_bytes() })
    }

    /// Returns whether the slot is complete.
    fn push_slot(&mut self, state: &State, slot: Slot, chunk: &mut Chunk<'_>) -> Result<bool, Changed> {
        let is_begun = self.cursor.key_in(slot).is_some();
        let has_records = self.records.is_some() || state.has_records(slot);
        if has_records && !self.push_parts(state, slot, chunk)? {
            return Ok(false);
        }
        let is_end = self.push_keys(state.keys(), slot, chunk)?;
        if !has_records || (is_begun && !is_end) {
            return Ok(is_end);
        }
        if is_end {
            self.push_end(slot, chunk);
        }
        if self.records.is_some() {
            chunk.push_slot(PARTS_END, slot);
            self.records.take_if(|_| is_end);
        } else {
            chunk.push_slot(RECORDS, slot);
            state.take_records(slot, |kind, name, bytes| chunk.push_record(kind, name, bytes))?;
        }
        Ok(is_end)
    }

    fn push_end(&mut self, slot: Slot, chunk: &mut Chunk<'_>) {
        chunk.push_slot(END, slot);
        self.cursor.after = Some((slot, None));
    }

    /// Continues the pre-copy of the slot's records, if they need one. Returns whether keys may follow.
    fn push_parts(&mut self, state: &State, slot: Slot, chunk: &mut Chunk<'_>) -> Result<bool, Changed> {
        let mut sections = Vec::new();
        if self.records.is_none() {
            sections.extend(state.divisible_tables().flat_map(|table| table.sections(slot)));
            let bytes = state.divisible_tables().map(|table| table.slot_bytes(slot));
            if sections.is_empty() && bytes.sum::<usize>() <= chunk.wanted_bytes {
                return Ok(true);
            }
        }
        // The next chunk resumes here, whatever is written to earlier slots meanwhile.
        if self.cursor.next_slot(state.slots()) < slot.0 {
            self.push_end(Slot(slot.0 - 1), chunk);
        }
        let (_, copy) = self.records.get_or_insert_with(|| (slot, Precopy::with_sections(sections.into_iter())));
        chunk.push_slot(PARTS, slot);
        chunk.push_step(|room, out| copy.step(&SlotRecords::new(slot, state.divisible_tables()), room, out))
    }

    /// Appends at least one key or step, if there is one. Returns whether the slot has no more.
    fn push_keys(&mut self, kv: &Kv, slot: Slot, chunk: &mut Chunk<'_>) -> Result<bool, Changed> {
        if let Some((key, copy)) = self.value.take() {
            match kv.item(key.as_bytes()) {
                None => {
                    self.on_restart(chunk);
                    self.orphaned_credit = Some(copy.credit());
                    chunk.out.push(VALUE_GONE);
                }
                Some(item) if item.divisible().is_some_and(|value| value.is_tracked_by(&copy)) => {
                    self.continue_value((kv, slot), item, copy, chunk)?;
                }
                // The key has a new value.
                Some(item) => {
                    self.on_restart(chunk);
                    self.push_item((kv, slot), item, Some(copy.credit()), chunk)?;
                }
            }
            if self.value.is_some() || chunk.room() == 0 {
                return Ok(false);
            }
        }
        let (mut last, mut is_end) = (None, true);
        let table = kv.table(slot);
        if matches!(table, SlotKeys::Hashed(_)) {
            table.prefetch_items();
        }
        for item in table.sorted_after(self.cursor.key_in(slot)) {
            self.push_item((kv, slot), item, None, chunk)?;
            last = Some(item.key());
            if self.value.is_some() || chunk.room() == 0 {
                is_end = false;
                break;
            }
        }
        if let Some(last) = last {
            self.cursor.after = Some((slot, Some(Key::new(last))));
        }
        // Gaps come last. Until the receiver has their sources, they could reopen faster than they are filled.
        while is_end && let Some(key) = self.frontier.pop_gap() {
            if let Some(item) = kv.item(key.as_bytes()) {
                self.push_item((kv, slot), item, Some(0), chunk)?;
            } else {
                chunk.out.extend([VALUE_BEGIN, HASH]);
                push_item(chunk.out, key.as_bytes());
                chunk.out.push(VALUE_GONE);
            }
            if self.value.is_some() || chunk.room() == 0 {
                return Ok(false);
            }
        }
        if is_end {
            (self.orphaned_credit, self.allowance) = Default::default();
        }
        Ok(is_end)
    }

    fn on_restart(&mut self, chunk: &mut Chunk<'_>) {
        self.allowance.record_restart();
        chunk.extra_bytes = self.allowance.bytes();
    }

    /// Appends a key with its value, or with the first step of that. `credit` is set if the key has been sent before.
    fn push_item(
        &mut self,
        at: (&Kv, Slot),
        item: &Item,
        credit: Option<usize>,
        chunk: &mut Chunk<'_>,
    ) -> Result<(), Changed> {
        self.allowance.record_key(at.0.table(at.1).len());
        let (tag, kind) = match item.value() {
            Value::Text(_) if item.block_sum().is_some() => (BITMAP, None),
            Value::Text(_) => (TEXT, None),
            Value::Hash(_) => (HASH, None),
            Value::Collection(collection) => (COLLECTION, Some(collection.kind() as u8)),
        };
        if item.divisible().is_some() && item.value().len_bytes() > chunk.wanted_bytes {
            chunk.out.extend([VALUE_BEGIN, tag].into_iter().chain(kind));
            push_item(chunk.out, item.key());
            self.is_value_new = true;
            let credit = self.orphaned_credit.take().or(credit);
            let copy = credit.map_or_else(Precopy::new, |credit| Precopy::retry(credit, item.value().len_bytes()));
            return self.continue_value(at, item, copy, chunk);
        }
        item.checked_digest().ok_or(Changed)?;
        chunk.out.push(tag);
        push_item(chunk.out, item.key());
        chunk.push_deadline(at, item);
        match item.value() {
            Value::Text(text) => push_item(chunk.out, text),
            Value::Hash(fields) => {
                let count = u32::try_from(fields.len()).expect("memory ends long before 2^32 fields");
                chunk.out.extend_from_slice(&count.to_le_bytes());
                fields.encode(chunk.out);
            }
            Value::Collection(collection) => push_item_with(chunk.out, |out| collection.encode(out)),
        }
        Ok(())
    }

    fn continue_value(
        &mut self,
        at: (&Kv, Slot),
        item: &Item,
        copy: Precopy<Key>,
        chunk: &mut Chunk<'_>,
    ) -> Result<(), Changed> {
        let digest = item.checked_digest_without_pages().ok_or(Changed)?;
        chunk.out.push(VALUE_STEP);
        let value = item.divisible().expect("the callers have checked");
        if chunk.push_step(|room, out| value.step(&copy, room, out))? {
            self.allowance.record_complete_value();
            chunk.out.push(VALUE_END);
            chunk.push_deadline(at, item);
            chunk.out.extend_from_slice(&digest.to_le_bytes());
        } else {
            self.value = Some((Key::new(item.key()), copy));
        }
        Ok(())
    }
}

/// The chunk that is being encoded.
struct Chunk<'a> {
    out: &'a mut Vec<u8>,
    /// The bytes of `out` that precede the chunk or were paid with credit.
    free_bytes: usize,
    /// A larger value, or a slot's records that are larger together, are sent in steps.
    wanted_bytes: usize,
    /// The [`Allowance`], which comes on top.
    extra_bytes: usize,
}

impl Chunk<'_> {
    fn spent_bytes(&self) -> usize {
        self.out.len() - self.free_bytes
    }

    fn paced_bytes(&self) -> usize {
        self.spent_bytes() - self.spent_bytes().saturating_sub(self.wanted_bytes).min(self.extra_bytes)
    }

    fn room(&self) -> usize {
        self.wanted_bytes.saturating_add(self.extra_bytes).saturating_sub(self.spent_bytes())
    }

    /// Returns whether the receiver's copy is current with this step.
    fn push_step(
        &mut self,
        step: impl FnOnce(usize, &mut Vec<u8>) -> Result<Stepped, Changed>,
    ) -> Result<bool, Changed> {
        let stepped = step(self.room(), self.out)?;
        self.free_bytes += stepped.credited_bytes;
        Ok(stepped.is_current)
    }

    fn push_slot(&mut self, tag: u8, slot: Slot) {
        self.out.push(tag);
        self.out.extend_from_slice(&slot.0.to_le_bytes());
    }

    fn push_record(&mut self, kind: u8, name: &[u8], bytes: &[u8]) {
        self.out.extend_from_slice(&[RECORD, kind]);
        push_item(self.out, name);
        push_item_with(self.out, |out| out.extend_from_slice(bytes));
    }

    fn push_deadline(&mut self, (kv, slot): (&Kv, Slot), item: &Item) {
        let (deadline, name) = item.deadline().map_or((0, 0), |at| (at.0, kv.deadline_name(slot, item.key(), at)));
        self.out.extend_from_slice(&deadline.to_le_bytes());
        self.out.extend_from_slice(&name.to_le_bytes());
    }
}
