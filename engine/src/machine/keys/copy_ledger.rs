//! Adds up the memory of an engine's copies in progress: snapshots, checkpoints, backups and dumps.
//!
//! A copy may end wherever its sender is dropped. So it holds a [`Charge`], which is withdrawn then, and a large set of [`Stale`]
//! names moves to the ledger, from where the engine frees it in slices.
//!
//! # Threads
//! A ledger and its copies belong to one thread. The mutex and the relaxed atomic only keep the engine `Send`.

use core::hash::{Hash, Hasher};
use core::ops::Deref;
use core::panic::{RefUnwindSafe, UnwindSafe};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use super::key::Key;
use super::kv::{Discarded, Garbage};

/// The total is rounded down to a multiple of this, and fewer bytes of names are freed at once. So small copies cost the engine nothing.
pub(crate) const UNIT_BYTES: usize = 256 << 10;

/// The total of all charges. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct CopyLedger(Arc<Totals>);

#[derive(Debug, Default)]
struct Totals {
    bytes: AtomicUsize,
    /// The names of copies that have ended, with their bytes, which count until they are taken.
    ended: Mutex<Vec<(Discarded, usize)>>,
}

impl CopyLedger {
    /// Returns the total, in whole [`UNIT_BYTES`].
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.0.bytes.load(Ordering::Relaxed) / UNIT_BYTES * UNIT_BYTES
    }

    /// Moves what ended copies have left into `garbage`.
    pub(crate) fn take_garbage(&self, garbage: &mut Garbage) {
        for (names, bytes) in self.0.ended.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            self.0.bytes.fetch_sub(bytes, Ordering::Relaxed);
            garbage.push(names);
        }
    }
}

/// Bytes that count in a ledger until this is dropped.
#[derive(Debug, Default)]
pub(in crate::machine) struct Charge {
    /// `None` outside an engine.
    ledger: Option<CopyLedger>,
    bytes: usize,
}

impl Charge {
    /// Names the ledger. Only the first call has an effect.
    pub(in crate::machine) fn attach(&mut self, ledger: &CopyLedger) {
        if self.ledger.is_none() {
            ledger.0.bytes.fetch_add(self.bytes, Ordering::Relaxed);
            self.ledger = Some(ledger.clone());
        }
    }

    pub(in crate::machine) fn set(&mut self, bytes: usize) {
        if let Some(ledger) = &self.ledger {
            // The sum wraps too, so this can subtract.
            ledger.0.bytes.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
        }
        self.bytes = bytes;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The name of something that a copy may have to send again.
pub(in crate::machine) trait StaleName:
    Ord + Send + Sync + UnwindSafe + RefUnwindSafe + 'static
{
    /// Returns the bytes that it has allocated.
    fn heap_bytes(&self) -> usize;
}

impl StaleName for Key {
    fn heap_bytes(&self) -> usize {
        match self {
            Self::Inline { .. } => 0,
            Self::Heap(bytes) => bytes.len(),
        }
    }
}

/// The names that a copy has to send again.
#[derive(Debug)]
pub(in crate::machine) struct Stale<N: StaleName> {
    names: BTreeSet<N>,
    charge: Charge,
}

impl<N: StaleName> Stale<N> {
    /// See [`Charge::attach`].
    pub(in crate::machine) fn attach(&mut self, ledger: &CopyLedger) {
        self.charge.attach(ledger);
    }

    pub(in crate::machine) fn insert(&mut self, name: N) {
        let bytes = bytes_of(&name);
        if self.names.insert(name) {
            self.charge.set(self.charge.bytes + bytes);
        }
    }

    pub(in crate::machine) fn remove(&mut self, name: &N) {
        if self.names.remove(name) {
            self.charge.set(self.charge.bytes - bytes_of(name));
        }
    }

    pub(in crate::machine) fn pop_first(&mut self) -> Option<N> {
        let name = self.names.pop_first()?;
        self.charge.set(self.charge.bytes - bytes_of(&name));
        Some(name)
    }

    pub(in crate::machine) fn bytes(&self) -> usize {
        self.charge.bytes
    }
}

/// Names that arrive in order leave the nodes of the tree half empty.
fn bytes_of<N: StaleName>(name: &N) -> usize {
    2 * size_of::<N>() + name.heap_bytes()
}

impl<N: StaleName> Default for Stale<N> {
    fn default() -> Self {
        Self { names: BTreeSet::new(), charge: Charge::default() }
    }
}

impl<N: StaleName> Deref for Stale<N> {
    type Target = BTreeSet<N>;

    fn deref(&self) -> &BTreeSet<N> {
        &self.names
    }
}

impl<N: StaleName + Hash> Hash for Stale<N> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.names.hash(state);
    }
}

impl<N: StaleName> Drop for Stale<N> {
    fn drop(&mut self) {
        if self.charge.bytes >= UNIT_BYTES
            && let Some(ledger) = self.charge.ledger.take()
        {
            let names = Discarded::new(core::mem::take(&mut self.names));
            ledger.0.ended.lock().unwrap_or_else(PoisonError::into_inner).push((names, self.charge.bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(count: u32) -> Stale<Key> {
        let mut stale = Stale::default();
        (0..2 * count).for_each(|number| stale.insert(Key::new(&(number / 2).to_be_bytes().repeat(20))));
        stale
    }

    #[test]
    fn names_count_once_and_until_they_are_sent() {
        let (ledger, mut stale) = (CopyLedger::default(), filled(4096));
        stale.attach(&ledger);
        stale.attach(&ledger);
        assert_eq!(ledger.bytes(), 4096 * (2 * 24 + 80));
        stale.remove(&Key::new(&[0; 80]));
        while stale.pop_first().is_some() {}
        assert_eq!(ledger.0.bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn only_a_large_set_of_names_is_left_as_garbage() {
        for (count, is_left) in [(300, false), (4096, true)] {
            let (ledger, mut garbage) = (CopyLedger::default(), Garbage::default());
            filled(count).attach(&ledger);
            assert_eq!(ledger.bytes() > 0, is_left);
            ledger.take_garbage(&mut garbage);
            assert_eq!((garbage.is_empty(), ledger.0.bytes.load(Ordering::Relaxed)), (!is_left, 0));
        }
    }
}
