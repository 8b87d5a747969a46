//! The reference model of a database behind a [`Sink`](crate::shard::sink::Sink), against which real ones are compared.
//!
//! It checks that rows never go back to older versions, and that only the latest claim writes.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::{EntryId, GroupId, LogIndex, Slot};
use crate::base::slots::{SlotRange, slot_of};
use crate::machine::keys::stored::{Stored, StoredValue};
use crate::shard::sink::{
    Answer, Ask, BLOCKED, Batch, Gap, Guard, Kept, Overlap, Question, Refused, Row, SET_ASIDE, Unstored, Wanted,
    WriteSet, claim_among,
};
use crate::util::flat::{FlatMap, FlatSet};

/// An in-memory sink database that checks the writes it receives.
#[derive(Clone, Debug, Default)]
pub struct Database {
    rows: BTreeMap<Vec<u8>, Held>,
    groups: BTreeMap<GroupId, Kept>,
    slots: FlatMap<GroupId, SlotRange>,
    /// Transactions that have written something.
    writes: u64,
    /// Keys that it rejects, as a constraint would.
    barred: FlatSet<Vec<u8>>,
    /// Keys whose rows another program has locked.
    blocked: Vec<Vec<u8>>,
    set_aside: BTreeSet<Vec<u8>>,
    refused: Vec<Refused>,
    /// Every key and string value that it has ever accepted.
    taken: BTreeSet<(Vec<u8>, Vec<u8>)>,
    /// The audit table: machine and event time.
    transitions: BTreeMap<(GroupId, EntryId), (Vec<u8>, i64)>,
    gaps: Vec<Gap>,
    /// The keys whose rows no sweep deletes.
    read_through: Option<Wanted>,
    /// By loss generation and key.
    write_sets: BTreeMap<(u64, Vec<u8>), WriteSet>,
}

/// One key.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Held {
    slot: Slot,
    loss_gen: u64,
    at: LogIndex,
    stored: Stored,
}

/// Whether a write is checked against the mark in its [`Guard`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    Checked,
    /// The guard only spares rows.
    Ignored,
}

impl Database {
    /// Executes a request.
    ///
    /// # Panics
    /// If a row were to become older.
    pub fn answer(&mut self, ask: &Ask) -> Answer {
        self.answer_guarded(ask, None)
    }

    /// As [`Database::answer`], under the conditions of `guard`.
    pub fn answer_guarded(&mut self, ask: &Ask, guard: Option<&Guard>) -> Answer {
        self.answer_sparing(ask, guard, Mark::Checked)
    }

    /// As [`Database::answer_guarded`], but the guard may serve only to spare rows from a sweep.
    pub(crate) fn answer_sparing(&mut self, ask: &Ask, guard: Option<&Guard>, mark: Mark) -> Answer {
        match &ask.what {
            Question::Claim { slots, may_overwrite } => {
                self.slots.insert(ask.group, *slots);
                let others = self.slots.iter().filter(|(group, other)| **group != ask.group && other.overlaps(*slots));
                let overlap = |(&group, &slots)| Overlap { group, slots, kept: self.groups[&group], is_foreign: false };
                let mut overlaps: Vec<Overlap> = others.map(overlap).filter(|other| other.kept.term > 0).collect();
                let own = self.groups.entry(ask.group).or_default();
                let answer = claim_among((own, &mut overlaps), (ask, *slots), *may_overwrite, false);
                self.groups.extend(overlaps.iter().map(|other| (other.group, other.kept)));
                let answer = guard.map_or(answer, |guard| guard.check_sources(answer, &overlaps));
                if let Answer::Claimed { mark, .. } = answer {
                    self.set_aside.retain(|key| mark.is_some() || !slots.contains(slot_of(key)));
                    let listed = self.set_aside.iter().filter(|key| slots.contains(slot_of(key)));
                    self.refused.extend(listed.map(|key| Refused { key: key.clone(), why: SET_ASIDE.to_owned() }));
                }
                answer
            }
            Question::Write(batch) => self.write(ask, batch, guard, mark),
        }
    }

    fn write(&mut self, ask: &Ask, batch: &Batch, guard: Option<&Guard>, mark: Mark) -> Answer {
        let Ask { group, loss_gen, .. } = *ask;
        let mut spared: FlatSet<&[u8]> = guard.into_iter().flat_map(Guard::spared).collect();
        let unguarded = Guard::default();
        let given = guard.unwrap_or(&unguarded);
        let guard = guard.filter(|_| mark == Mark::Checked);
        let kept = self.groups.entry(group).or_default();
        let answer = match guard {
            Some(guard) => kept.write_guarded(ask, batch, guard),
            None => kept.write(batch),
        };
        if answer != Answer::Written {
            return answer;
        }
        let guard = guard.unwrap_or(&unguarded);
        let blocked = self.refuse_blocked(batch, given);
        spared.extend(blocked.iter().copied());
        let is_barred = |row: &Row| row.stored.is_some() && self.barred.contains(&row.key);
        let (refused, accepted): (Vec<_>, Vec<_>) = guard.units(batch).partition(|unit| unit.iter().any(is_barred));
        for Row { key, .. } in refused.into_iter().flatten() {
            self.refused.push(Refused { key: key.clone(), why: String::from("it is barred") });
            spared.insert(key);
        }
        for Row { slot, key, stored } in
            accepted.into_iter().flatten().filter(|row| !blocked.contains(&row.key.as_slice()))
        {
            self.set_aside.remove(key);
            if let Some(kept) = self.rows.get(key) {
                assert!((kept.loss_gen, kept.at) <= (loss_gen, batch.at), "an older {} is written", key.escape_ascii());
            }
            if let Some(Stored { value: StoredValue::Text(text), .. }) = stored {
                self.taken.insert((key.clone(), text.clone()));
            }
            let earlier =
                given.write_set(key).and_then(|set| self.write_sets.insert((loss_gen, key.clone()), set.clone()));
            let unstored = given.unstored(key, earlier.as_ref());
            match stored.clone().map(|stored| merged(self.row(key), stored, &unstored)) {
                _ if unstored.is_empty() => {}
                Some(stored) => {
                    drop(self.rows.insert(key.clone(), Held { slot: *slot, loss_gen, at: batch.at, stored }))
                }
                None => drop(self.rows.remove(key)),
            }
        }
        if let Some(live) = given.live_pins() {
            self.write_sets.retain(|(_, key), set| {
                !live.slots.contains(slot_of(key)) || live.pinned_at.contains(&set.pinned_at())
            });
        }
        let is_fresh = |kept: &Held| (kept.loss_gen, kept.at) >= (loss_gen, batch.fresh);
        let is_spared =
            |key: &[u8]| spared.contains(key) || self.read_through.as_ref().is_some_and(|keys| keys.has(key));
        self.rows.retain(|key, kept| !batch.whole.contains(&kept.slot) || is_fresh(kept) || is_spared(key));
        self.transitions.extend(guard.transitions().map(|it| ((it.group, it.entry), (it.machine.clone(), it.at_ns))));
        self.gaps.extend(guard.gaps());
        self.writes += 1;
        Answer::Written
    }

    /// Refuses the units that have a blocked row, sets the committed ones aside, and returns their keys.
    fn refuse_blocked<'a>(&mut self, batch: &'a Batch, guard: &Guard) -> Vec<&'a [u8]> {
        let mut keys = Vec::new();
        for (place, unit) in guard.units(batch).enumerate() {
            if unit.iter().any(|row| self.blocked.contains(&row.key)) {
                let is_committed = place >= guard.proposed_count();
                let why = if is_committed { SET_ASIDE } else { BLOCKED };
                for Row { key, .. } in unit {
                    self.set_aside.extend(is_committed.then(|| key.clone()));
                    self.refused.push(Refused { key: key.clone(), why: why.to_owned() });
                    keys.push(key.as_slice());
                }
            }
        }
        keys
    }

    /// Locks the rows of exactly these keys, as another program would.
    pub fn set_blocked(&mut self, keys: Vec<Vec<u8>>) {
        self.blocked = keys;
    }

    pub(crate) fn set_aside_keys(&self) -> &BTreeSet<Vec<u8>> {
        &self.set_aside
    }

    /// Returns the record of each group, for [`Sink::verify`](crate::shard::sink::Sink::verify).
    #[must_use]
    pub fn records(&self) -> &BTreeMap<GroupId, Kept> {
        &self.groups
    }

    /// Spares the rows of these keys from sweeps.
    pub fn set_read_through(&mut self, keys: Wanted) {
        self.read_through = Some(keys);
    }

    /// Returns the row of a key.
    #[must_use]
    pub fn row(&self, key: &[u8]) -> Option<&Stored> {
        self.rows.get(key).map(|held| &held.stored)
    }

    /// Writes a row as another program would.
    pub fn put(&mut self, key: &[u8], value: StoredValue) {
        let stored = Stored { value, ends_at_ns: None };
        self.rows.insert(key.to_vec(), Held { slot: slot_of(key), loss_gen: 0, at: LogIndex(0), stored });
    }

    /// Rejects rows of this key from now on.
    pub fn bar(&mut self, key: &[u8]) {
        self.barred.insert(key.to_vec());
    }

    /// Returns the rows rejected since the last call.
    pub fn take_refused(&mut self) -> Vec<Refused> {
        core::mem::take(&mut self.refused)
    }

    /// Iterates over all keys and their values.
    pub fn rows(&self) -> impl Iterator<Item = (&[u8], &Stored)> {
        self.rows.iter().map(|(key, kept)| (key.as_slice(), &kept.stored))
    }

    /// Returns the event times of a machine's transitions in the audit table, by group and entry.
    #[must_use]
    pub fn transition_times(&self, machine: &[u8]) -> Vec<i64> {
        self.transitions.values().filter(|(name, _)| name == machine).map(|(_, at_ns)| *at_ns).collect()
    }

    /// Returns the gaps of the audit table.
    #[must_use]
    pub fn gaps(&self) -> &[Gap] {
        &self.gaps
    }

    /// Whether it has ever held this string under a key.
    #[must_use]
    pub fn has_had(&self, key: &[u8], text: &[u8]) -> bool {
        self.taken.contains(&(key.to_vec(), text.to_vec()))
    }

    /// Returns how many transactions have written something.
    #[must_use]
    pub fn write_count(&self) -> u64 {
        self.writes
    }
}

/// Returns a row in which only the unstored fields are new, as if each were a column.
fn merged(old: Option<&Stored>, mut new: Stored, unstored: &Unstored) -> Stored {
    if let (Some(StoredValue::Hash(old)), StoredValue::Hash(fields)) = (old.map(|old| &old.value), &mut new.value) {
        fields.retain(|(field, _)| unstored.has(field));
        fields.extend(old.iter().filter(|(field, _)| !unstored.has(field)).cloned());
        fields.sort();
    }
    new
}

// The key filter would take these from a public type. It is only called, so a panic cannot leave it half changed.
impl std::panic::UnwindSafe for Database {}
impl std::panic::RefUnwindSafe for Database {}
