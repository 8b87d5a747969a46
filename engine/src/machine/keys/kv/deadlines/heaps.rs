//! The deadlines of a group: one [`Forest`] for each [`Database`], which a flush takes whole, and one for all other keys.

use core::hash::{Hash, Hasher};

use itertools::Itertools;

use super::forest::Forest;
use super::index::{Handle, Heap};
use crate::base::ids::Slot;
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::LogTime;
use crate::machine::database::Database;
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::{Item, SlotKeys};

/// A [`Handle`] is valid in the heap of its key.
#[derive(Debug, Default)]
pub(in crate::machine) struct Deadlines {
    others: Forest,
    databases: Vec<(Database, Forest)>,
}

impl Deadlines {
    pub(super) fn heap(&self, database: Option<Database>, slot: Slot) -> Option<&Heap> {
        database.map_or(Some(&self.others), |database| self.of(database))?.heap(slot)
    }

    pub(super) fn forest_mut(&mut self, database: Option<Database>) -> &mut Forest {
        let Some(database) = database else { return &mut self.others };
        let at = self.position(database).unwrap_or(self.databases.len());
        if at == self.databases.len() {
            self.databases.push((database, Forest::default()));
        }
        &mut self.databases[at].1
    }

    /// Removes and returns the heaps that may have keys of `slots`.
    pub(super) fn take_heaps(&mut self, slots: SlotRange) -> Vec<(Option<Database>, Heap)> {
        let mut taken: Vec<_> = self.others.take_heaps(slots).map(|heap| (None, heap)).collect();
        for (database, mut forest) in self.databases.extract_if(.., |(database, _)| slots.contains(database.slot())) {
            taken.extend(forest.take_heaps(slots).map(|heap| (Some(database), heap)));
        }
        taken
    }

    /// Removes and returns those of a database.
    pub(in crate::machine) fn take(&mut self, database: Database) -> Self {
        let taken = self.position(database).map(|at| self.databases.swap_remove(at));
        Self { others: Forest::default(), databases: taken.into_iter().collect() }
    }

    pub(in crate::machine) fn len(&self) -> usize {
        self.forests().map(Forest::len).sum()
    }

    pub(in crate::machine) fn len_in(&self, database: Database) -> usize {
        self.of(database).map_or(0, Forest::len)
    }

    /// Returns the sum of all deadlines.
    pub(in crate::machine) fn sum_ns(&self) -> u128 {
        self.forests().map(Forest::sum_ns).sum()
    }

    pub(in crate::machine) fn sum_ns_in(&self, database: Database) -> u128 {
        self.of(database).map_or(0, Forest::sum_ns)
    }

    #[inline]
    pub(super) fn earliest(&self) -> Option<LogTime> {
        if self.databases.is_empty() { self.others.earliest() } else { self.earliest_of_all() }
    }

    #[inline(never)]
    fn earliest_of_all(&self) -> Option<LogTime> {
        self.forests().filter_map(Forest::earliest).min()
    }

    /// Loads what setting the deadlines of some keys touches. Their items, if they have any, are loaded already.
    #[inline(never)]
    pub(in crate::machine) fn prefetch<'a>(keys: impl Iterator<Item = ((&'a Self, Slot), Option<&'a Item>)> + Clone) {
        let places = keys.filter_map(|((deadlines, slot), item)| {
            let heap = deadlines.heap(item.and_then(|item| Database::of_key(item.key())), slot)?;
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
        let Some(slot) = table.iter().next().map(|item| slot_of(item.key())) else { return };
        let place = |item: &Item| {
            let (_, handle) = item.indexed()?;
            Some((self.heap(Database::of_key(item.key()), slot)?, handle))
        };
        table.iter().filter_map(place).for_each(|(heap, handle)| heap.prefetch_entry(Some(handle)));
        table.iter().filter_map(place).for_each(|(heap, handle)| heap.prefetch_own_node(handle));
    }

    /// Returns the name of an item's deadline; `None` if it has no deadline, or the index disagrees with it.
    pub(in crate::machine) fn name_of(&self, slot: Slot, item: &Item) -> Option<i64> {
        let (deadline, handle) = item.indexed()?;
        self.heap(Database::of_key(item.key()), slot)?.name(handle, (deadline, slot, item.key()))
    }

    /// See [`Forest::due`].
    pub(super) fn due(&self, time: LogTime) -> impl Iterator<Item = (LogTime, Slot, &[u8], i64)> {
        // Without the filter, merging would allocate even if nothing is due.
        let forests = self.forests().filter(move |forest| forest.earliest().is_some_and(|earliest| earliest <= time));
        forests.map(move |forest| forest.due(time)).kmerge()
    }

    /// Counts the deadlines at or before `time`. Cost: O(their number).
    pub(in crate::machine) fn count_due(&self, time: LogTime) -> usize {
        self.forests().map(|forest| forest.count_due(time)).sum()
    }

    pub(in crate::machine) fn count_due_in(&self, database: Database, time: LogTime) -> usize {
        self.of(database).map_or(0, |forest| forest.count_due(time))
    }

    /// Adds a key that is not there.
    pub(in crate::machine) fn insert(&mut self, deadline: LogTime, slot: Slot, key: Key, name: i64) -> Handle {
        self.forest_mut(Database::of_key(key.as_bytes())).edit(slot, |heap| heap.insert(deadline, slot, key, name))
    }

    /// Frees one entry of an index that is garbage. Returns whether there was one.
    pub(in crate::machine) fn discard_one(&mut self) -> bool {
        self.others.discard_one() || self.databases.iter_mut().any(|(_, forest)| forest.discard_one())
    }

    fn of(&self, database: Database) -> Option<&Forest> {
        self.databases.iter().find(|(known, _)| *known == database).map(|(_, forest)| forest)
    }

    fn position(&self, database: Database) -> Option<usize> {
        self.databases.iter().position(|(known, _)| *known == database)
    }

    fn forests(&self) -> impl Iterator<Item = &Forest> {
        core::iter::once(&self.others).chain(self.databases.iter().map(|(_, forest)| forest))
    }
}

/// Independent of the layout.
impl Hash for Deadlines {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len().hash(state);
        self.due(LogTime(u64::MAX)).for_each(|entry| entry.hash(state));
    }
}
