//! The key-value module: strings, counters, hashes and collections with expiry, kept by slot.
//!
//! Every slot has its own table. That is what lets a group be split, a snapshot be taken one slot at a time while
//! writes go on, and a scan be resumed from a cursor that means the same on every replica. Each key adds one number to
//! the digest of the state; the sum does not depend on the order of the keys, so it is kept up to date with every write.
//! `scrub` computes it anew, a few keys at a time.
//!
//! # Invariants
//! I1. `digest` is the wrapping sum of `Item::digest` over all keys, and of what the names of their deadlines add;
//! `key_count` and `used_bytes` are sums likewise. `shares` has these sums for the keys of each database, `slot_sums` for each slot.
//! I2. A key is in `deadlines` iff its item has a deadline, with that deadline, and the item has the handle of its entry.
//! I3. No key has an empty hash or a collection without records.
//!
//! # Time and units
//! Deadlines are log time. Keys expire only when the leader appends [`Op::Expired`]. A deadline's *name* is its Unix
//! time in nanoseconds by the writer's clock, which is reported to clients but never compared.
//!
//! # Bounds
//! Memory is limited by the leader before it appends; applying never refuses for lack of it. The length of a string is
//! limited by the command that makes it longer and by what all builds share, never by a configuration.

mod blocks;
mod captured;
mod collection;
mod database;
mod deadlines;
mod digest;
mod edits;
mod eviction;
mod fields;
mod garbage;
mod inherit;
mod item;
mod large;
mod listing;
mod paged;
mod prefetch;
mod relocation;
mod scan;
mod shares;
mod sharing;
mod slot;
mod sorted;
mod sums;
mod tree;
mod walk;

use core::hash::{Hash, Hasher};
use std::collections::BTreeSet;

use super::coverage::Coverage;
use super::hash;
use super::history::History;
use super::key::Key;
use super::stats::KeyStats;
use super::strings;
use crate::base::ids::{LogIndex, Slot};
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Flags, Op, items};
use crate::machine::database::Database;
use crate::machine::descriptor::{Run, UNKNOWN};
use crate::machine::keys::scrub::ScrubCursor;

use digest::{digest_of, digest_of_parts};
use shares::Shares;
use sums::SlotSums;

pub(crate) use captured::{Captured, CapturedEffect};
pub(crate) use collection::pending::{PENDING, consumer_prefix};
pub(crate) use collection::removal::Removal;
pub(crate) use collection::{
    Collection, HASH_BYTES, Kind, OwnedCollection, RECORD_BYTES, SCORE_BYTES, hash_of, hashed,
};
pub(in crate::machine) use deadlines::Deadlines;
pub(in crate::machine) use digest::{digest_of_bytes, digest_of_name, digest_of_named_record, digest_of_record, mix};
pub(crate) use digest::{digest_of_field, digest_of_key};
pub(in crate::machine) use edits::{Deletions, EditStart};
pub(crate) use eviction::{Hand, Sampled};
pub(crate) use fields::{Fields, OwnedFields};
pub(crate) use garbage::{Discarded, Garbage};
pub(crate) use item::{Item, OwnedValue, Value};
pub(crate) use paged::{Paged, Verified};
pub(crate) use prefetch::KeyPrefetcher;
pub(crate) use relocation::Relocation;
pub(in crate::machine) use sharing::Frontier;
#[cfg(feature = "testing")]
pub(crate) use slot::Crowding;
pub(crate) use slot::SlotKeys;
#[cfg(test)]
pub(crate) use tree::PAGES_VISITED;
pub(crate) use tree::{Record, Records, Side, Sorted, push_record, push_record_with};
pub(crate) use walk::{Piece, WalkPosition};

/// Bytes counted for each key beside the bytes of key and value: the item and its share of the table.
pub const KEY_OVERHEAD_BYTES: usize = 96;
/// Bytes counted for each hash field beside the bytes of field and value.
pub const FIELD_OVERHEAD_BYTES: usize = 56;

/// Deadlines no further apart are the same: half of the unit they are named in.
const SAME_DEADLINE_NS: u64 = 500_000;

/// All keys of one group.
#[derive(Debug)]
pub struct Kv {
    slots: SlotRange,
    /// By slot. Nothing stands here that changes with every write: they are many, and each lies in memory of its own.
    tables: Vec<SlotKeys>,
    deadlines: Deadlines,
    /// For [`KeyStats`] only.
    expired_count: u64,
    evicted_count: u64,
    coverage: Coverage,
    /// The last key of `coverage`, while its value is incomplete.
    incoming: Option<Box<large::Incoming>>,
    sharing: Option<Box<sharing::Sharing>>,
    digest: u64,
    /// How often a key was written, modulo 2⁶⁴.
    changes: u64,
    key_count: usize,
    used_bytes: usize,
    shares: Shares,
    slot_sums: SlotSums,
    scrub: ScrubCursor,
    history: History,
    /// Of the last flush, until the engine takes it.
    garbage: Garbage,
    /// During [`Kv::batch`]: the keys that are settled at its end.
    unsettled: Option<BTreeSet<Key>>,
}

/// How a test damages a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// Flips a bit without updating the digest, as failing memory would.
    Byte,
    /// Changes a value and its digest, as a nondeterministic state machine would.
    Value,
}

/// The context in which a command is applied.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// Logged time of the entry.
    pub time: LogTime,
}

/// A string that replaces whatever its key holds.
pub(in crate::machine) struct NewText<T> {
    pub(in crate::machine) text: T,
    pub(in crate::machine) deadline: Option<LogTime>,
    /// The name of the deadline. Without one, a deadline that stays keeps its name.
    pub(in crate::machine) name: Option<i64>,
}

/// Puts a value in the place of another one. What is counted is its length, so it keeps little spare capacity.
fn overwrite(old: &mut Vec<u8>, new: &[u8]) {
    if !(new.len()..=new.len() + new.len() / 8 + SPARE_BYTES_MAX).contains(&old.capacity()) {
        *old = new.to_vec();
    } else {
        old.clear();
        old.extend_from_slice(new);
    }
}

/// What a value may take beyond nine eighths of its length.
const SPARE_BYTES_MAX: usize = 64;

impl Kv {
    /// Creates the empty state of a group with `slots`.
    #[must_use]
    pub fn new(slots: SlotRange) -> Self {
        Self {
            slots,
            tables: (0..slots.len()).map(|_| SlotKeys::default()).collect(),
            deadlines: Deadlines::default(),
            expired_count: 0,
            evicted_count: 0,
            coverage: Coverage::All,
            incoming: None,
            sharing: None,
            digest: 0,
            changes: 0,
            key_count: 0,
            used_bytes: 0,
            shares: Shares::default(),
            slot_sums: SlotSums::new(slots.len()),
            scrub: ScrubCursor::default(),
            history: History::default(),
            garbage: Garbage::default(),
            unsettled: None,
        }
    }

    /// Creates the state of a group that is about to be filled from a snapshot: it covers no key yet.
    #[must_use]
    pub fn uncovered(slots: SlotRange) -> Self {
        Self { coverage: Coverage::Through(None), ..Self::new(slots) }
    }

    /// Returns the digest of the state: equal states have equal digests, on every build and machine.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns a counter that changes with every write to a key, even of the same value.
    pub(crate) fn change_count(&self) -> u64 {
        self.changes
    }

    pub(in crate::machine) fn garbage_mut(&mut self) -> &mut Garbage {
        &mut self.garbage
    }

    pub(in crate::machine) fn history(&self) -> &History {
        &self.history
    }

    pub(in crate::machine) fn history_mut(&mut self) -> &mut History {
        &mut self.history
    }

    /// Returns an index at or after the last entry that this replica has applied to `key`.
    pub(in crate::machine) fn changed_at(&self, key: &[u8]) -> LogIndex {
        self.item(key)
            .map_or_else(|| self.history.deleted_at(digest_of_key(key)), |item| item.changed_at(self.history.current()))
    }

    /// Records for watches that something other than a key has changed under `name`. Only the names of existing keys share
    /// their history with those of other existing keys, so a busy state machine makes no key look changed.
    pub(in crate::machine) fn record_change_under(&mut self, slot: Slot, name: &[u8]) {
        let digest = digest_of_key(name);
        if self.table(slot).get(digest, name).is_some() {
            self.history.record_namesake(digest);
        } else {
            self.history.record_deletion(digest);
        }
    }

    /// Returns how many keys there are.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.key_count
    }

    pub(in crate::machine) fn stats(&self, time: LogTime) -> KeyStats {
        let expiring = self.deadlines.len() as u64;
        let ttl_sum_ns = self.deadlines.sum_ns().saturating_sub(u128::from(time.0) * u128::from(expiring));
        let (expired, evicted) = (self.expired_count, self.evicted_count);
        KeyStats { keys: self.key_count as u64, expiring, expired, evicted, ttl_sum_ns }
    }

    /// Returns the bytes counted against the limit on memory.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    /// Applies a committed write.
    pub fn apply(&mut self, moment: Moment, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        self.apply_in(slot_of(command.routing_key()), moment, command, answer);
        self.garbage = Garbage::default();
    }

    /// Applies a committed write whose keys are in `slot`.
    #[inline]
    pub(crate) fn apply_in(&mut self, slot: Slot, moment: Moment, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if command.is_plain_set() {
            strings::set_plain(self, slot, command, answer);
        } else if command.op == Op::Increment {
            strings::increment(self, slot, command, answer);
        } else {
            self.apply_other(slot, moment, command, answer);
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "all others are reads, or not about keys")]
    fn apply_other(&mut self, slot: Slot, moment: Moment, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        match command.op {
            Op::Set => strings::set(self, slot, moment, command, answer),
            Op::SetMany => strings::set_many(self, command, answer),
            Op::SetRange => strings::set_range(self, command, answer),
            Op::Append => strings::append(self, command, answer),
            Op::IncrementFloat => strings::increment_float(self, command, |_, _| None, answer),
            Op::GetDelete => strings::get_delete(self, command, answer),
            Op::GetExpire => strings::get_expire(self, moment, command, answer),
            Op::Delete => self.delete_many(command, answer),
            Op::Expire => self.expire(moment, command, answer),
            Op::Persist => self.persist(command, answer),
            Op::HashSet => hash::set(self, (slot, moment), command, answer),
            Op::HashDelete => hash::delete(self, slot, command, answer),
            Op::HashIncrement => hash::increment(self, slot, command, answer),
            Op::HashIncrementFloat => hash::increment_float(self, command, |_, _| None, answer),
            Op::Flush => self.flush(answer),
            Op::Expired => self.expired(command, answer),
            _ => {
                if let Some(Run::Write(apply)) = command.descriptor().run {
                    return apply(self, (slot, moment), command, answer);
                }
                // A checked write is the only thing the leader appends; an entry that is none changes nothing, on all
                // replicas alike.
                answer.error("ERR a read does not belong in the log");
            }
        }
    }

    /// Answers a read from the applied state.
    #[expect(clippy::wildcard_enum_match_arm, reason = "all others are writes, or not about keys")]
    pub fn read(&self, moment: Moment, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        match command.op {
            Op::Get => strings::get(self, command, answer),
            Op::Held => match self.item(command.key).map(Item::value) {
                Some(Value::Hash(_)) => hash::read(self, &Command { op: Op::HashGetAll, ..*command }, answer),
                _ => strings::get(self, command, answer),
            },
            Op::GetMany => strings::get_many(self, command, answer),
            Op::Exists => answer.count(items(command.value).filter(|key| self.item(key).is_some()).count()),
            Op::Length => strings::length(self, command, answer),
            Op::GetRange => strings::get_range(self, command, answer),
            Op::TimeToLive => answer.int(self.time_to_live(moment, command.key)),
            Op::ExpireTime => self.expire_time(moment, command.key, answer),
            Op::Type => answer.word(self.item(command.key).map_or("none", |item| item.value().type_name())),
            Op::HashGet
            | Op::HashGetMany
            | Op::HashGetAll
            | Op::HashFields
            | Op::HashValues
            | Op::HashLength
            | Op::HashExists
            | Op::HashFieldLength
            | Op::HashScan => hash::read(self, command, answer),
            Op::Count | Op::Scan | Op::RandomKey if let Some(database) = Database::of_prefix(command.key) => {
                self.read_database((database, moment), command, answer)
            }
            Op::Scan => self.scan(moment, command, answer),
            Op::Keys => self.keys(moment, answer),
            Op::Count => answer.count(self.live_count(moment)),
            Op::RandomKey => self.random_key(moment, command.number, answer),
            _ => match command.descriptor().run {
                Some(Run::Read(read)) => read(self, moment, command, answer),
                _ if command.is_extension() && !command.op.is_write() => answer.error(UNKNOWN),
                _ => answer.error("ERR not a read"),
            },
        }
    }

    /// Changes one byte of the string at `key` behind the log's back, so that a test can show that this is noticed. Returns
    /// whether there was such a string.
    pub fn corrupt(&mut self, key: &[u8], damage: Damage) -> bool {
        let Some(item) = self.item_mut(key) else { return false };
        let Value::Text(text @ [_, ..]) = item.value() else { return false };
        item.set_text(&[&[text[0] ^ 1], &text[1..]].concat(), item.deadline());
        match damage {
            Damage::Byte => {}
            Damage::Value => self.settle(key),
        }
        true
    }

    /// Whether every key matches its digest.
    #[cfg(feature = "testing")]
    pub(crate) fn is_sound(&self) -> bool {
        self.tables.iter().flat_map(SlotKeys::iter).all(|item| item.checked_digest().is_some())
    }

    /// Recomputes what is kept incrementally and compares (I1, I2, I3).
    ///
    /// # Panics
    /// If something does not hold.
    pub fn check(&self) {
        let mut sums = (0_u64, 0_usize, 0_usize, 0_usize);
        for (slot, table) in self.slots_and_tables() {
            for item in table.iter() {
                let (key, key_digest) = (Key::new(item.key()), digest_of_key(item.key()));
                assert_eq!(slot_of(item.key()), slot, "I1: {key:?} lies in the table of another slot");
                assert!(
                    table.get(key_digest, item.key()).is_some_and(|found| core::ptr::eq(found, item)),
                    "I1: {key:?}"
                );
                assert_eq!(item.digest(), digest_of(key_digest, item), "I1: digest of {key:?}");
                sums.0 = sums.0.wrapping_add(item.digest());
                sums.1 += 1;
                sums.2 += size_of_item(item);
                if item.deadline().is_some() {
                    sums.3 += 1;
                    let name = self.deadlines.name_of(slot, item).unwrap_or_else(|| panic!("I2: {key:?}"));
                    sums.0 = sums.0.wrapping_add(digest_of_name(item.key(), name));
                }
                assert!(matches!(item.value(), Value::Text(_)) || item.value().len_bytes() > 0, "I3: {key:?}");
            }
        }
        assert_eq!(sums, (self.digest, self.key_count, self.used_bytes, self.deadlines.len()), "I1, I2");
        self.check_shares();
        self.check_slot_sums();
    }

    // ---- what the families of commands are made of ----

    pub(crate) fn slots(&self) -> SlotRange {
        self.slots
    }

    pub(crate) fn coverage_mut(&mut self) -> &mut Coverage {
        &mut self.coverage
    }

    pub(crate) fn coverage(&self) -> &Coverage {
        &self.coverage
    }

    #[inline]
    pub(crate) fn table(&self, slot: Slot) -> &SlotKeys {
        &self.tables[self.position(slot)]
    }

    /// Returns the tables of all slots, in their order, and where the scrub is.
    pub(in crate::machine) fn scrubbed(&mut self) -> (&[SlotKeys], &mut ScrubCursor, &Deadlines) {
        (&self.tables, &mut self.scrub, &self.deadlines)
    }

    fn slots_and_tables(&self) -> impl Iterator<Item = (Slot, &SlotKeys)> {
        (self.slots.first.0..).map(Slot).zip(&self.tables)
    }

    #[inline]
    fn position(&self, slot: Slot) -> usize {
        assert!(self.slots.contains(slot), "{slot:?} is outside of {:?}", self.slots);
        usize::from(slot.0 - self.slots.first.0)
    }

    #[inline]
    pub(crate) fn item(&self, key: &[u8]) -> Option<&Item> {
        self.item_in(slot_of(key), key)
    }

    #[inline]
    pub(in crate::machine) fn item_in(&self, slot: Slot, key: &[u8]) -> Option<&Item> {
        debug_assert_eq!(slot, slot_of(key), "the host computed another slot");
        self.table(slot).get(digest_of_key(key), key)
    }

    /// Returns the item of `key` to be changed; [`Kv::settle`] must follow.
    fn item_mut(&mut self, key: &[u8]) -> Option<&mut Item> {
        let position = self.position(slot_of(key));
        self.tables[position].get_mut(digest_of_key(key), key)
    }

    /// Adds the wrapping change in a key's digest to the total.
    #[inline(always)]
    fn add_to_digest(&mut self, position: usize, key: &[u8], change: u64) {
        self.digest = self.digest.wrapping_add(change);
        self.changes = self.changes.wrapping_add(1);
        self.shares.add_to_digest(key, change);
        self.slot_sums.add_to_digest(position, change);
        self.scrub.on_change(position, key, change);
    }

    /// Counts `after` bytes for a key instead of `before`.
    #[inline]
    fn resize(&mut self, position: usize, key: &[u8], (before, after): (usize, usize)) {
        self.used_bytes = self.used_bytes - before + after;
        self.shares.resize(key, before, after);
        self.slot_sums.resize(position, before, after);
    }

    /// Whether a write to `key` is to be applied: not while a snapshot is being installed that has not reached it.
    #[inline]
    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        matches!(self.coverage, Coverage::All) || self.has_installed(key)
    }

    #[inline(never)]
    fn has_installed(&self, key: &[u8]) -> bool {
        self.coverage.includes(slot_of(key), key) && self.incoming_key() != Some(key) && !self.is_gap(key)
    }

    /// Sets `key` to a text, in place where there is one, with this deadline or none.
    pub(crate) fn put_text(&mut self, key: &[u8], text: &[u8], deadline: Option<LogTime>) {
        self.put_text_in(slot_of(key), key, text, deadline);
    }

    /// As [`Kv::put_text`], for a key that is known to be in `slot`.
    #[inline(always)]
    pub(crate) fn put_text_in(&mut self, slot: Slot, key: &[u8], text: &[u8], deadline: Option<LogTime>) {
        self.update_text(slot, key, |_| Some(NewText { text, deadline, name: None }));
    }

    /// Shows `decide` the item of a key in `slot`, and stores the string that it returns. Cost: one look-up.
    #[inline(always)]
    pub(in crate::machine) fn update_text<T: AsRef<[u8]>>(
        &mut self,
        slot: Slot,
        key: &[u8],
        decide: impl FnOnce(Option<&Item>) -> Option<NewText<T>>,
    ) {
        debug_assert_eq!(slot, slot_of(key), "the leader's host computed another slot");
        let (position, key_digest, is_covered) = (self.position(slot), digest_of_key(key), self.covers(key));
        let item = self.tables[position].get_mut(key_digest, key);
        let Some(NewText { text, deadline, name }) = decide(item.as_deref()).filter(|_| is_covered) else { return };
        let text = text.as_ref();
        let Some(item) = item else { return self.insert_in(slot, key, Item::text(key, text, deadline), name) };
        let digest = digest_of_parts(key_digest, Value::Text(text), Fields::digest, deadline);
        if deadline.is_none()
            && let Some(before) = item.try_swap_text(text, digest, self.history.current())
        {
            return self.add_to_digest(position, key, digest.wrapping_sub(before));
        }
        let (before, change) = (item.indexed(), digest.wrapping_sub(item.digest()));
        let bytes = (item.value().len_bytes(), text.len());
        self.garbage.take_fields(item);
        item.set_text(text, deadline);
        item.set_stamp(digest, self.history.current());
        self.resize(position, key, bytes);
        self.add_to_digest(position, key, change);
        self.move_deadline((slot, key), before, deadline, name);
    }

    /// Inserts a key that is not there, without a deadline.
    pub(in crate::machine) fn insert(&mut self, key: &[u8], value: OwnedValue) {
        if self.covers(key) {
            self.insert_in(slot_of(key), key, Item::new(key, value, None), None);
        }
    }

    /// Inserts the item of a key that is not there, is covered, and is known to be in `slot`. `name` is that of its deadline.
    pub(in crate::machine) fn insert_in(&mut self, slot: Slot, key: &[u8], mut item: Item, name: Option<i64>) {
        let (position, key_digest) = (self.position(slot), digest_of_key(key));
        item.set_stamp(digest_of(key_digest, &item), self.history.current());
        self.add_to_digest(position, key, item.digest());
        self.used_bytes += size_of_item(&item);
        self.key_count += 1;
        self.shares.insert(key, size_of_item(&item));
        self.slot_sums.resize(position, 0, size_of_item(&item));
        self.history.record_creation(key_digest);
        let deadline = item.deadline();
        self.tables[position].insert(key_digest, item);
        self.move_deadline((slot, key), None, deadline, name);
    }

    /// Removes `key`; returns whether it was there.
    pub(crate) fn remove(&mut self, key: &[u8]) -> bool {
        let (slot, key_digest) = (slot_of(key), digest_of_key(key));
        let position = self.position(slot);
        let Some(mut item) = self.tables[position].remove(key_digest, key) else { return false };
        self.add_to_digest(position, key, item.digest().wrapping_neg());
        self.used_bytes -= size_of_item(&item);
        self.key_count -= 1;
        self.shares.remove(key, size_of_item(&item));
        self.slot_sums.resize(position, size_of_item(&item), 0);
        self.history.record_deletion(key_digest);
        self.move_deadline((slot, key), item.indexed(), None, None);
        self.garbage.take_fields(&mut item);
        true
    }

    /// Brings the digest up to date after the item of `key` was changed in place.
    fn settle(&mut self, key: &[u8]) {
        self.settle_at((self.position(slot_of(key)), digest_of_key(key)), key);
    }

    fn settle_at(&mut self, (position, key_digest): (usize, u64), key: &[u8]) {
        let Some(item) = self.tables[position].get_mut(key_digest, key) else { return };
        if let Some(unsettled) = &mut self.unsettled {
            unsettled.insert(Key::new(key));
            self.changes = self.changes.wrapping_add(1);
            return;
        }
        let (before, digest) = (item.digest(), digest_of(key_digest, item));
        item.set_stamp(digest, self.history.current());
        self.add_to_digest(position, key, digest.wrapping_sub(before));
    }

    /// Sets or clears the deadline of a key that is there.
    pub(crate) fn put_deadline(&mut self, key: &[u8], deadline: Option<LogTime>) {
        self.put_named_deadline(key, deadline, None);
    }

    fn put_named_deadline(&mut self, key: &[u8], deadline: Option<LogTime>, name: Option<i64>) {
        let slot = slot_of(key);
        let at @ (position, key_digest) = (self.position(slot), digest_of_key(key));
        let Some(item) = self.tables[position].get_mut(key_digest, key) else { return };
        let before = item.indexed();
        item.set_deadline(deadline);
        self.move_deadline((slot, key), before, deadline, name);
        self.settle_at(at, key);
    }

    /// Deletes all keys but those that stay; returns how many do.
    pub(in crate::machine) fn delete_but(&mut self, stays: impl Fn(Slot, &[u8]) -> bool) -> usize {
        for slot in self.slots.slots() {
            let keys = self.table(slot).iter().map(Item::key);
            for key in keys.filter(|key| !stays(slot, key)).map(Key::new).collect::<Vec<_>>() {
                self.remove(key.as_bytes());
            }
        }
        self.key_count
    }

    // ---- commands that work on keys of any type ----

    pub(in crate::machine) fn flush(&mut self, answer: &mut AnswerSink<'_>) {
        let garbage = Garbage::of(&mut self.tables, core::mem::take(&mut self.deadlines));
        if !garbage.is_empty() {
            self.garbage = garbage;
        }
        self.slot_sums.clear();
        self.history.record_flush();
        self.scrub = ScrubCursor::default();
        (self.digest, self.key_count, self.used_bytes) = (0, 0, 0);
        self.shares = Shares::default();
        self.changes = self.changes.wrapping_add(1);
        answer.ok();
    }

    fn expired(&mut self, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let deadline = deadline_from(command.time);
        let is_due = self.item(command.key).is_some_and(|item| item.deadline().is_some_and(|at| at <= deadline));
        if is_due {
            self.expired_count += 1;
            self.remove(command.key);
        }
        answer.int(i64::from(is_due));
    }

    fn expire(&mut self, moment: Moment, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let Some(item) = self.item(command.key) else { return answer.int(0) };
        let deadline = deadline_after(moment, command.time);
        let is_wanted = match item.deadline() {
            None => !command.flags.has(Flags::IF_PRESENT) && !command.flags.has(Flags::IF_LATER),
            Some(before) => {
                !command.flags.has(Flags::IF_ABSENT)
                    && (!command.flags.has(Flags::IF_LATER) || is_later(deadline, before))
                    && (!command.flags.has(Flags::IF_EARLIER) || is_later(before, deadline))
            }
        };
        if is_wanted {
            self.put_or_end(moment, command, deadline);
        }
        answer.int(i64::from(is_wanted));
    }

    /// Sets the deadline of the key of a command, with the name it gives, or ends the key if that has come already.
    pub(crate) fn put_or_end(&mut self, moment: Moment, command: &Command<'_>, deadline: LogTime) {
        if deadline <= moment.time {
            self.remove(command.key);
        } else {
            self.put_named_deadline(command.key, Some(deadline), Some(command.number));
        }
    }

    fn persist(&mut self, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let had_deadline = self.item(command.key).is_some_and(|item| item.deadline().is_some());
        if had_deadline {
            self.put_deadline(command.key, None);
        }
        answer.int(i64::from(had_deadline));
    }

    fn time_to_live(&self, moment: Moment, key: &[u8]) -> i64 {
        match self.item(key).map(Item::deadline) {
            None => -2,
            Some(None) => -1,
            Some(Some(deadline)) => i64::try_from(deadline.0.saturating_sub(moment.time.0)).unwrap_or(i64::MAX),
        }
    }

    fn expire_time(&self, moment: Moment, key: &[u8], answer: &mut AnswerSink<'_>) {
        let remaining = self.time_to_live(moment, key);
        let Some(deadline) = self.item(key).and_then(Item::deadline) else { return answer.int(remaining) };
        answer.array(2);
        answer.int(remaining);
        answer.int(self.deadline_name(slot_of(key), key, deadline));
    }
}

/// The digest stands for all keys, as it does between replicas.
impl Hash for Kv {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // Where the scrub is decides when damage is found, and nothing where there is none. A state that came as a copy counts anew.
        let Self {
            slots,
            tables: _,
            deadlines,
            coverage,
            digest,
            changes: _,
            key_count,
            used_bytes,
            shares: _,
            scrub: _,
            slot_sums: _,
            expired_count: _,
            evicted_count: _,
            history: _,
            garbage: _,
            incoming: _,
            sharing: _,
            unsettled: _,
        } = self;
        (slots, deadlines, coverage, digest, key_count, used_bytes).hash(state);
    }
}

/// Returns the deadline `ttl` nanoseconds after the moment; a negative one has passed.
pub(crate) fn deadline_after(moment: Moment, ttl: i64) -> LogTime {
    match u64::try_from(ttl) {
        Ok(ttl) => LogTime(moment.time.0.saturating_add(ttl)),
        Err(_) => LogTime(0),
    }
}

/// Whether one deadline is later than another, rather than the same said twice.
///
/// Clients name deadlines in milliseconds of Unix time. Each becomes logged time by a reading of two clocks, so that one
/// that is named twice may come out some microseconds apart.
fn is_later(deadline: LogTime, other: LogTime) -> bool {
    deadline.0 > other.0.saturating_add(SAME_DEADLINE_NS)
}

fn deadline_from(time: i64) -> LogTime {
    LogTime(u64::try_from(time).unwrap_or(0))
}

/// Returns what an item counts against the memory limit.
fn size_of_item(item: &Item) -> usize {
    KEY_OVERHEAD_BYTES + item.key().len() + item.value().len_bytes()
}

#[cfg(test)]
mod tests;
