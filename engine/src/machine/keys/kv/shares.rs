//! What the keys of each [`Database`] add to the sums of their group. With these, a flush or count visits no key.

use super::{Kv, digest_of_name, size_of_item};
use crate::base::slots::SlotRange;
use crate::machine::database::Database;

/// Allocated with the first key of a database. Updates for other keys do nothing.
#[derive(Debug, Default)]
pub(super) struct Shares(Option<Box<[Share; Database::COUNT as usize]>>);

/// A damaged key may claim more than was counted for it, so subtractions saturate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Share {
    pub(super) digest: u64,
    pub(super) key_count: usize,
    pub(super) used_bytes: usize,
}

impl Shares {
    pub(super) fn of(&self, database: Database) -> Share {
        self.0.as_ref().map_or_else(Share::default, |shares| shares[usize::from(database.number())])
    }

    pub(super) fn take(&mut self, database: Database) -> Share {
        self.0.as_mut().map_or_else(Share::default, |all| core::mem::take(&mut all[usize::from(database.number())]))
    }

    #[inline]
    fn update(&mut self, key: &[u8], update: impl FnOnce(&mut Share)) {
        if let Some(database) = Database::of_key(key) {
            update(&mut self.0.get_or_insert_default()[usize::from(database.number())]);
        }
    }

    #[inline]
    pub(super) fn add_to_digest(&mut self, key: &[u8], change: u64) {
        self.update(key, |it| it.digest = it.digest.wrapping_add(change));
    }

    #[inline]
    pub(super) fn insert(&mut self, key: &[u8], bytes: usize) {
        self.update(key, |it| (it.key_count, it.used_bytes) = (it.key_count + 1, it.used_bytes + bytes));
    }

    #[inline]
    pub(super) fn remove(&mut self, key: &[u8], bytes: usize) {
        self.update(key, |it| it.key_count = it.key_count.saturating_sub(1));
        self.resize(key, bytes, 0);
    }

    #[inline]
    pub(super) fn resize(&mut self, key: &[u8], before: usize, after: usize) {
        self.update(key, |it| it.used_bytes = it.used_bytes.saturating_sub(before) + after);
    }

    /// Takes what `source` has in `slots`.
    pub(super) fn inherit(&mut self, source: &mut Self, slots: SlotRange) {
        for database in Database::all().filter(|database| slots.contains(database.slot())) {
            let share = source.take(database);
            if share.key_count > 0 {
                self.update(database.prefix(), |own| *own = share);
            }
        }
    }
}

impl Kv {
    /// Recomputes the shares and compares (I1).
    pub(super) fn check_shares(&self) {
        for database in Database::all().filter(|database| self.slots.contains(database.slot())) {
            let (slot, mut share, mut sum_ns) = (database.slot(), Share::default(), 0);
            for item in self.table(slot).iter().filter(|item| item.key().starts_with(database.prefix())) {
                let name = digest_of_name(item.key(), self.deadlines.name_of(slot, item).unwrap_or(0));
                share.digest = share.digest.wrapping_add(item.digest()).wrapping_add(name);
                share.key_count += 1;
                share.used_bytes += size_of_item(item);
                sum_ns += item.deadline().map_or(0, |deadline| u128::from(deadline.0));
            }
            assert_eq!(
                (share, sum_ns),
                (self.shares.of(database), self.deadlines.sum_ns_in(database)),
                "I1: {database:?}"
            );
        }
    }
}
