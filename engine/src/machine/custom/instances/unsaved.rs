//! The instances whose state this replica could not save, or does not have.
//!
//! A `snapshot` that panics must not stop the copy of its whole group, so its record is written without a state. The replica
//! remembers that failure. It requests a freeze of the instance, so that no further input is accepted, and its
//! write-ahead log keeps the last checkpoint. The failure is forgotten when the instance is loaded, deleted, or changed
//! after `MACHINE.RESUME`.
//!
//! # Threads
//! One. Snapshots are taken through shared references, and the mutex and the atomic only keep the state `Sync`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::{Chore, Instance, Instances, Name, Standing};
use crate::base::ids::{LogIndex, Slot};
use crate::machine::custom::catalog::printable;
use crate::machine::custom::command;
use crate::machine::keys::key::Key;

/// The last failed snapshot of each instance. It is local to a replica.
#[derive(Debug, Default)]
pub(super) struct Failures {
    last: Mutex<BTreeMap<Name, Failure>>,
    /// How many snapshots have failed so far. Relaxed: one thread uses it.
    count: AtomicU64,
}

#[derive(Debug)]
struct Failure {
    reason: String,
    /// The generation of the instance when its snapshot failed.
    generation: LogIndex,
    is_reported: bool,
}

impl Failures {
    #[inline]
    pub(super) fn is_empty(&mut self) -> bool {
        self.last.get_mut().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    pub(super) fn remove(&mut self, slot: Slot, key: &[u8]) {
        if !self.is_empty() {
            self.lock().remove(&(slot, Key::new(key)));
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Name, Failure>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Instances {
    /// Describes the first instance whose snapshot has failed here, if there is one.
    pub(crate) fn first_unsaved(&self) -> Option<String> {
        self.unsaved.lock().first_key_value().map(|((_, key), failure)| describe(key.as_bytes(), &failure.reason))
    }

    /// Returns how many snapshots have failed here.
    pub(crate) fn failed_snapshot_count(&self) -> u64 {
        self.unsaved.count.load(Ordering::Relaxed)
    }

    /// Returns up to `max` requests to freeze the instances whose snapshot has failed. Only the first request for
    /// an instance carries the fault, so that it is reported once.
    pub(crate) fn unsaved_freezes(&self, max: usize) -> Vec<Chore> {
        let freeze = |((slot, key), failure): (&Name, &mut Failure)| {
            let instance = self.get(*slot, key.as_bytes())?;
            (instance.standing() != Standing::Frozen && instance.generation() == failure.generation).then(|| Chore {
                slot: *slot,
                write: command::fault(key.as_bytes(), failure.generation, &failure.reason),
                fault: (!core::mem::replace(&mut failure.is_reported, true)).then(|| failure.reason.clone()),
            })
        };
        self.unsaved.lock().iter_mut().filter_map(freeze).take(max).collect()
    }

    /// Describes the instances whose state this replica could not receive or restore. Cost: O(frozen instances).
    pub(crate) fn without_state(&self) -> impl Iterator<Item = String> {
        let stopped = self.with_standing(Standing::Faulty).chain(self.with_standing(Standing::Frozen));
        let lacking = stopped.filter(|(.., instance)| instance.lacks_state());
        lacking.map(|(_, key, instance)| describe(key, instance.lasting_fault().unwrap_or_default()))
    }

    /// Remembers it if the encoding of an instance, or of a part of it, has failed.
    pub(super) fn checked<R: Default>(
        &self,
        (slot, key): (Slot, &[u8]),
        instance: &Instance,
        encoded: Result<R, String>,
    ) -> R {
        encoded.unwrap_or_else(|reason| {
            if instance.live_version().is_some() {
                let failure = Failure { reason, generation: instance.generation(), is_reported: false };
                self.unsaved.lock().insert((slot, Key::new(key)), failure);
                self.unsaved.count.fetch_add(1, Ordering::Relaxed);
            }
            R::default()
        })
    }

    /// Forgets the failure of an instance that has just run, unless the freeze for that failure is still to come.
    #[cold]
    pub(super) fn forget_failure_if_resumed(&mut self, slot: Slot, key: &[u8]) {
        let (name, generation) = ((slot, Key::new(key)), self.get(slot, key).map(Instance::generation));
        let mut failures = self.unsaved.lock();
        if failures.get(&name).is_some_and(|failure| Some(failure.generation) != generation) {
            failures.remove(&name);
        }
    }
}

fn describe(key: &[u8], reason: &str) -> String {
    format!("instance \"{}\" ({})", printable(&String::from_utf8_lossy(key)), printable(reason))
}
