//! The timers of an instance, by id and by deadline.

use core::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::DIGEST_KIND;
use super::map::section::{self, Changes, Detached, Encode, Freeing, Section};
use crate::base::planted;
use crate::machine::keys::kv::digest_of_record;

/// Counted for each timer.
const TIMER_BYTES: usize = 64;
/// The deadline of a timer that no clock fires. Any other is later.
pub(super) const DEFERRED: u64 = 0;

/// The timers on one clock. Deadlines are in nanoseconds, and inclusive.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Timers {
    by_id: BTreeMap<u64, u64>,
    by_deadline: BTreeSet<(u64, u64)>,
    /// The ids that have [`DEFERRED`] in `by_id`. They are not in `by_deadline`.
    deferred: BTreeSet<u64>,
    /// The sum over all timers, so that an audit need not visit them.
    digest: u64,
    changes: Changes,
}

impl Timers {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn used_bytes(&self) -> usize {
        self.len() * TIMER_BYTES
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    pub(super) fn first_deferred(&self) -> Option<u64> {
        self.deferred.first().copied()
    }

    /// Removes a timer if it is deferred. Returns whether it was.
    pub(super) fn take_deferred(&mut self, id: u64) -> bool {
        self.deferred.contains(&id) && self.cancel(id)
    }

    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    /// Iterates over the deadlines that have been reached, in order.
    pub(super) fn due(&self, now_ns: u64) -> impl DoubleEndedIterator<Item = u64> {
        self.by_deadline.range(..=(now_ns, u64::MAX)).map(|(deadline, _)| *deadline)
    }

    /// Returns how late the first timer is and its id, if it is due. The least of these fires first.
    pub(super) fn first_due(&self, now_ns: u64) -> Option<(Reverse<u64>, u64)> {
        let (deadline, id) = *self.by_deadline.first()?;
        Some((Reverse(now_ns.checked_sub(deadline)?), id))
    }

    /// Removes the first timer, and returns its id.
    pub(super) fn pop(&mut self) -> Option<u64> {
        let (deadline, id) = self.by_deadline.pop_first()?;
        self.by_id.remove(&id);
        self.changes.record(&id);
        self.digest = self.digest.wrapping_sub(digest_of(id, deadline));
        Some(id)
    }

    pub(super) fn set(&mut self, id: u64, deadline: u64) {
        if !planted::is(planted::machines::REPLACED_TIMER_FIRES) {
            self.cancel(id);
        }
        self.by_id.insert(id, deadline);
        _ = if deadline == DEFERRED { self.deferred.insert(id) } else { self.by_deadline.insert((deadline, id)) };
        self.changes.record(&id);
        self.digest = self.digest.wrapping_add(digest_of(id, deadline));
    }

    pub(super) fn cancel(&mut self, id: u64) -> bool {
        let Some(deadline) = self.by_id.remove(&id) else { return false };
        self.digest = self.digest.wrapping_sub(digest_of(id, deadline));
        self.changes.record(&id);
        if deadline == DEFERRED { self.deferred.remove(&id) } else { self.by_deadline.remove(&(deadline, id)) }
    }
}

impl Section for Timers {
    fn item_count(&self) -> usize {
        self.len()
    }

    fn items_digest(&mut self) -> u64 {
        self.digest
    }

    fn changes(&mut self) -> &mut Changes {
        &mut self.changes
    }

    fn encode_after(&self, after: Option<&[u8]>, bytes: usize, out: &mut Vec<u8>) -> Option<Vec<u8>> {
        section::encode_after(&self.by_id, after, bytes, out)
    }

    fn encode_item(&self, key: &[u8], out: &mut Vec<u8>) {
        section::encode_item(&self.by_id, key, out);
    }

    fn install_item(&mut self, key: &[u8], value: Option<&[u8]>) -> Option<()> {
        let id = u64::decode(key)?;
        match value {
            Some(deadline) => self.set(id, u64::decode(deadline)?),
            None => _ = self.cancel(id),
        }
        Some(())
    }

    fn detach(&mut self) -> Detached {
        Box::new(core::mem::take(self))
    }

    fn attach(&mut self, detached: Detached) {
        *self = *detached.downcast().expect("they were detached from timers");
    }

    fn discard(&mut self) -> Freeing {
        let Self { by_id, by_deadline, .. } = core::mem::take(self);
        Box::new(by_id.into_iter().zip(by_deadline).map(drop))
    }
}

fn digest_of(id: u64, deadline: u64) -> u64 {
    digest_of_record(DIGEST_KIND, &id.to_le_bytes(), &deadline.to_le_bytes())
}

impl Serialize for Timers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.by_id.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Timers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let by_id = BTreeMap::<u64, u64>::deserialize(deserializer)?;
        let digest = by_id.iter().map(|(id, deadline)| digest_of(*id, *deadline)).fold(0, u64::wrapping_add);
        let timed = by_id.iter().filter(|(_, deadline)| **deadline != DEFERRED);
        let by_deadline = timed.map(|(id, deadline)| (*deadline, *id)).collect();
        let deferred = by_id.iter().filter(|(_, deadline)| **deadline == DEFERRED).map(|(id, _)| *id).collect();
        Ok(Self { by_id, by_deadline, deferred, digest, changes: Changes::default() })
    }
}
