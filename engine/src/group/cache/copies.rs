//! An LRU store of answers to single-key reads.
//!
//! The owner invalidates by key, slot or group. Each answer records the applied index at which it was read, and is
//! valid only if its slot and group have no later invalidation.
//!
//! # Bounds
//! One byte limit for all groups, including per-answer overhead. One key may use at most an eighth of it. The node's reports on
//! its resident memory can lower the limit.

use hashlink::LinkedHashMap;

use super::touched::{Scope, digest_of};
use crate::base::ids::{EntryId, GroupId, LogIndex, Slot};
use crate::base::scheduler::Budget;
use crate::base::slots::slot_of;
use crate::machine::command::Command;
use crate::protocol::memory::Pressure;
use crate::util::flat::FlatMap;
use crate::util::id_map::IdMap;

/// Memory charged per answer on top of its bytes and the command's.
const OVERHEAD_BYTES: usize = 160;
/// Most answers per key. One more evicts them all.
const ANSWERS_MAX: usize = 1024;
/// No report lowers the limit below this, so the hottest keys stay.
const LIMIT_BYTES_MIN: usize = 1 << 20;

/// Cached answers to reads, with invalidation and LRU eviction.
#[derive(Debug, Default)]
pub struct Copies {
    bytes_max: usize,
    /// What the node has room for, up to `bytes_max`.
    limit_bytes: usize,
    bytes: usize,
    groups: FlatMap<GroupId, Changed>,
    /// By group and digest of the key; what was read last comes last.
    kept: LinkedHashMap<(GroupId, u64), Kept>,
    scratch: Vec<u8>,
}

/// A group's slot-wide and group-wide invalidations.
#[derive(Debug, Default)]
struct Changed {
    /// Incremented to drop all of the group's answers.
    generation: u64,
    /// The last entry that may have changed any key; and any of a slot.
    all: LogIndex,
    slots: IdMap<Slot, LogIndex>,
}

/// Answers about one key.
#[derive(Debug)]
struct Kept {
    generation: u64,
    slot: Slot,
    bytes: usize,
    /// Sorted by encoded command. Most keys have one answer, for which a tree would waste memory.
    answers: Vec<(Box<[u8]>, Answered)>,
}

#[derive(Debug)]
struct Answered {
    id: EntryId,
    answer: Box<[u8]>,
}

impl Kept {
    /// Returns where an answer is, or is to be.
    fn place(&self, question: &[u8]) -> Result<usize, usize> {
        self.answers.binary_search_by(|(known, _)| (**known).cmp(question))
    }
}

impl Changed {
    fn last(&self, slot: Slot) -> LogIndex {
        self.slots.get(&slot).copied().unwrap_or_default().max(self.all)
    }
}

impl Copies {
    /// Creates a store that takes this many bytes at most.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, limit_bytes: bytes_max, ..Self::default() }
    }

    /// Sets the limit from this CPU's share of its node's report.
    pub(super) fn set_pressure(&mut self, Pressure { room_bytes, excess_bytes }: Pressure) {
        let [room, excess] = [room_bytes, excess_bytes].map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        let limit = if excess > 0 { self.bytes.saturating_sub(excess) } else { self.bytes.saturating_add(room) };
        self.limit_bytes = limit.max(LIMIT_BYTES_MIN).min(self.bytes_max);
    }

    #[inline]
    pub(super) fn has_excess(&self) -> bool {
        self.bytes > self.limit_bytes
    }

    /// Evicts what exceeds the limit, while the budget lasts.
    pub(super) fn shrink(&mut self, budget: &mut Budget) {
        while self.has_excess()
            && let Some((_, oldest)) = self.kept.pop_front()
        {
            self.bytes -= oldest.bytes;
            if !budget.spend(oldest.answers.len()) {
                return;
            }
        }
    }

    /// Returns how many bytes are in use.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the cached answer to a read and the entry at which it was read, if it is still valid.
    pub fn get(&mut self, group: GroupId, command: &Command<'_>) -> Option<(EntryId, &[u8])> {
        let place = (group, digest_of(command.only_key()?));
        let kept = self.kept.to_back(&place)?;
        let changed = self.groups.get(&group)?;
        self.scratch.clear();
        command.encode_into(&mut self.scratch);
        let (_, Answered { id, answer }) = &kept.answers[kept.place(&self.scratch).ok()?];
        let is_right = kept.generation == changed.generation && id.index >= changed.last(kept.slot);
        is_right.then_some((*id, &**answer))
    }

    /// Caches an answer that was read at entry `id`, unless it is too large or its slot or group was invalidated since.
    pub fn put(&mut self, group: GroupId, command: &Command<'_>, id: EntryId, answer: &[u8]) {
        let Some(key) = command.only_key() else { return };
        let (slot, place) = (slot_of(key), (group, digest_of(key)));
        let changed = self.groups.entry(group).or_default();
        let (generation, most) = (changed.generation, self.bytes_max / 8);
        let bytes = OVERHEAD_BYTES + command.encoded_len() + answer.len();
        if id.index < changed.last(slot) || bytes > most {
            return;
        }
        let is_over = |kept: &Kept| {
            kept.generation != generation || kept.bytes + bytes > most || kept.answers.len() >= ANSWERS_MAX
        };
        if self.kept.get(&place).is_some_and(is_over) {
            self.remove(place);
        }
        // An excess from before is left to `shrink`.
        let limit_bytes = self.limit_bytes.max(self.bytes);
        let mut question = Vec::with_capacity(command.encoded_len());
        command.encode_into(&mut question);
        let new = || Kept { generation, slot, bytes: 0, answers: Vec::with_capacity(1) };
        let kept = self.kept.entry(place).or_insert_with(new);
        let answered = Answered { id, answer: answer.into() };
        match kept.place(&question) {
            Ok(at) => {
                let before = core::mem::replace(&mut kept.answers[at].1, answered);
                let before = OVERHEAD_BYTES + command.encoded_len() + before.answer.len();
                (kept.bytes, self.bytes) = (kept.bytes - before, self.bytes - before);
            }
            Err(at) => kept.answers.insert(at, (question.into(), answered)),
        }
        kept.bytes += bytes;
        self.bytes += bytes;
        self.kept.to_back(&place);
        while self.bytes > limit_bytes
            && let Some((_, oldest)) = self.kept.pop_front()
        {
            self.bytes -= oldest.bytes;
        }
    }

    /// Invalidates the answers that the entry at `index` may have changed.
    pub fn touch(&mut self, group: GroupId, index: LogIndex, scope: Scope) {
        let changed = self.groups.entry(group).or_default();
        match scope {
            Scope::Key(key) => self.remove((group, key)),
            Scope::Slot(slot) => _ = changed.slots.insert(slot, index),
            Scope::Group => {
                changed.slots.clear();
                changed.all = index;
            }
        }
    }

    /// Drops a group's answers and invalidation history.
    pub fn forget(&mut self, group: GroupId) {
        let changed = self.groups.entry(group).or_default();
        *changed = Changed { generation: changed.generation + 1, ..Changed::default() };
    }

    fn remove(&mut self, place: (GroupId, u64)) {
        if let Some(kept) = self.kept.remove(&place) {
            self.bytes -= kept.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::Epoch;
    use crate::machine::command::Op;

    const G: GroupId = GroupId(0);

    fn at(index: u64) -> EntryId {
        EntryId { epoch: Epoch(1), index: LogIndex(index) }
    }

    #[test]
    fn what_may_have_changed_is_forgotten_and_nothing_else() {
        let mut copies = Copies::new(1 << 16);
        let [one, other, length] =
            [(Op::Get, b"{a}1"), (Op::Get, b"{b}1"), (Op::Length, b"{a}1")].map(|(op, key)| Command::new(op, key));
        let reads = [&one, &other, &length];
        let found = |copies: &mut Copies| reads.map(|read| copies.get(G, read).is_some());
        reads.iter().for_each(|read| copies.put(G, read, at(5), b"x"));
        assert_eq!(found(&mut copies), [true; 3]);
        copies.touch(G, LogIndex(6), Scope::Key(digest_of(b"{a}1")));
        assert_eq!(found(&mut copies), [false, true, false]);
        copies.touch(G, LogIndex(7), Scope::Slot(slot_of(b"b")));
        assert_eq!(found(&mut copies), [false; 3]);
        copies.put(G, &other, at(6), b"x");
        assert_eq!(found(&mut copies), [false; 3], "it does not know of entry 7");
        reads.iter().for_each(|read| copies.put(G, read, at(7), b"x"));
        assert_eq!(found(&mut copies), [true; 3]);
        copies.touch(G, LogIndex(8), Scope::Group);
        assert_eq!(found(&mut copies), [false; 3]);
        copies.put(G, &one, at(8), b"x");
        copies.forget(G);
        assert_eq!(found(&mut copies), [false; 3]);
        copies.put(G, &one, at(1), b"x");
        assert_eq!(found(&mut copies), [true, false, false], "entries are counted anew");
    }

    #[test]
    fn a_node_that_is_short_of_memory_evicts_in_slices_and_grows_again_with_room() {
        let mut copies = Copies::new(64 << 20);
        let fill = |copies: &mut Copies, keys: core::ops::Range<u32>| {
            keys.for_each(|key| copies.put(G, &Command::new(Op::Get, &key.to_be_bytes()), at(1), &[0; 4000]));
            copies.bytes()
        };
        let bytes = fill(&mut copies, 0..1000);
        copies.set_pressure(Pressure { room_bytes: 0, excess_bytes: 2 << 20 });
        assert_eq!(fill(&mut copies, 1000..1100), bytes);
        copies.shrink(&mut Budget::of_steps(10));
        assert_eq!(copies.bytes(), bytes / 100 * 99);
        copies.shrink(&mut Budget::of_steps(1000));
        assert!(!copies.has_excess() && copies.bytes() <= bytes - (2 << 20));
        copies.set_pressure(Pressure { room_bytes: 8 << 20, excess_bytes: 0 });
        assert!(fill(&mut copies, 0..1000) > bytes);
    }

    #[test]
    fn memory_is_bounded_and_what_is_read_stays() {
        let mut copies = Copies::new(8 * 1024);
        let keys: Vec<String> = (0..1000).map(|number| format!("key:{number}")).collect();
        for key in &keys {
            copies.put(G, &Command::new(Op::Get, key.as_bytes()), at(1), &[0; 32]);
            assert!(copies.get(G, &Command::new(Op::Get, b"key:0")).is_some(), "at {key}");
            assert!(copies.bytes() <= 8 * 1024);
        }
        assert!(copies.get(G, &Command::new(Op::Get, b"key:1")).is_none());
        copies.put(G, &Command::new(Op::Get, b"large"), at(1), &[0; 1024]);
        assert!(copies.get(G, &Command::new(Op::Get, b"large")).is_none(), "it would take the place of many");
    }
}
