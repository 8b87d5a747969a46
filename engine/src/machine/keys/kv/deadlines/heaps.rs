//! The deadlines of a group: one heap for each [`Database`], which a flush takes whole, and one for all other keys.

use core::hash::{Hash, Hasher};

use itertools::Itertools;

use super::index::{Handle, Heap};
use crate::base::ids::Slot;
use crate::base::time::LogTime;
use crate::machine::database::Database;
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::{Item, SlotKeys};

/// A [`Handle`] is valid in the heap of its key.
#[derive(Debug, Default)]
pub(in crate::machine) struct Deadlines {
    others: Heap,
    databases: Vec<(Database, Heap)>,
}

impl Deadlines {
    pub(super) fn heap(&self, database: Option<Database>) -> Option<&Heap> {
        let Some(database) = database else { return Some(&self.others) };
        self.databases.iter().find(|(known, _)| *known == database).map(|(_, heap)| heap)
    }

    pub(super) fn heap_mut(&mut self, database: Option<Database>) -> &mut Heap {
        let Some(database) = database else { return &mut self.others };
        let at = self.position(database).unwrap_or(self.databases.len());
        if at == self.databases.len() {
            self.databases.push((database, Heap::default()));
        }
        &mut self.databases[at].1
    }

    /// Removes and returns those of a database.
    pub(in crate::machine) fn take(&mut self, database: Database) -> Self {
        let taken = self.position(database).map(|at| self.databases.swap_remove(at));
        Self { others: Heap::default(), databases: taken.into_iter().collect() }
    }

    pub(in crate::machine) fn len(&self) -> usize {
        self.heaps().map(Heap::len).sum()
    }

    pub(in crate::machine) fn len_in(&self, database: Database) -> usize {
        self.heap(Some(database)).map_or(0, Heap::len)
    }

    #[inline]
    pub(super) fn earliest(&self) -> Option<LogTime> {
        if self.databases.is_empty() { self.others.earliest() } else { self.earliest_of_all() }
    }

    #[inline(never)]
    fn earliest_of_all(&self) -> Option<LogTime> {
        self.heaps().filter_map(Heap::earliest).min()
    }

    /// Loads what setting the deadlines of some keys touches. Their items, if they have any, are loaded already.
    #[inline(never)]
    pub(in crate::machine) fn prefetch<'a>(keys: impl Iterator<Item = (&'a Self, Option<&'a Item>)> + Clone) {
        let places = keys.filter_map(|(deadlines, item)| {
            let heap = deadlines.heap(item.and_then(|item| Database::of_key(item.key())))?;
            Some((heap, item.and_then(Item::indexed).map(|(_, handle)| handle)))
        });
        places.clone().for_each(|(heap, handle)| heap.prefetch_entry(handle));
        places.for_each(|(heap, handle)| heap.prefetch_nodes(handle));
    }

    /// Loads what [`Deadlines::name_of`] reads for a slot whose items are loaded. The loops are short, so many misses overlap.
    pub(in crate::machine) fn prefetch_names(&self, table: &SlotKeys) {
        if self.earliest().is_none() {
            return;
        }
        let place = |item: &Item| {
            let (_, handle) = item.indexed()?;
            Some((self.heap(Database::of_key(item.key()))?, handle))
        };
        table.iter().filter_map(place).for_each(|(heap, handle)| heap.prefetch_entry(Some(handle)));
        table.iter().filter_map(place).for_each(|(heap, handle)| heap.prefetch_own_node(handle));
    }

    /// Returns the name of an item's deadline; `None` if it has no deadline, or the index disagrees with it.
    pub(in crate::machine) fn name_of(&self, slot: Slot, item: &Item) -> Option<i64> {
        let (deadline, handle) = item.indexed()?;
        self.heap(Database::of_key(item.key()))?.name(handle, (deadline, slot, item.key()))
    }

    /// See [`Heap::due`].
    pub(super) fn due(&self, time: LogTime) -> impl Iterator<Item = (LogTime, Slot, &[u8], i64)> {
        // Without the filter, merging would allocate even if nothing is due.
        let heaps = self.heaps().filter(move |heap| heap.earliest().is_some_and(|earliest| earliest <= time));
        heaps.map(move |heap| heap.due(time)).kmerge()
    }

    /// Counts the deadlines at or before `time`. Cost: O(their number).
    pub(in crate::machine) fn count_due(&self, time: LogTime) -> usize {
        self.heaps().map(|heap| heap.count_due(time)).sum()
    }

    pub(in crate::machine) fn count_due_in(&self, database: Database, time: LogTime) -> usize {
        self.heap(Some(database)).map_or(0, |heap| heap.count_due(time))
    }

    /// Adds a key that is not there.
    pub(in crate::machine) fn insert(&mut self, deadline: LogTime, slot: Slot, key: Key, name: i64) -> Handle {
        self.heap_mut(Database::of_key(key.as_bytes())).insert(deadline, slot, key, name)
    }

    /// Frees one entry of an index that is garbage. Returns whether there was one.
    pub(in crate::machine) fn discard_one(&mut self) -> bool {
        self.others.discard_one() || self.databases.iter_mut().any(|(_, heap)| heap.discard_one())
    }

    /// See [`Heap::into_entries`].
    pub(in crate::machine) fn into_entries(self) -> impl Iterator<Item = (Handle, LogTime, Slot, Key, i64)> {
        let Self { others, databases } = self;
        others.into_entries().chain(databases.into_iter().flat_map(|(_, heap)| heap.into_entries()))
    }

    fn position(&self, database: Database) -> Option<usize> {
        self.databases.iter().position(|(known, _)| *known == database)
    }

    fn heaps(&self) -> impl Iterator<Item = &Heap> {
        core::iter::once(&self.others).chain(self.databases.iter().map(|(_, heap)| heap))
    }
}

/// Independent of the layout.
impl Hash for Deadlines {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len().hash(state);
        self.due(LogTime(u64::MAX)).for_each(|entry| entry.hash(state));
    }
}
