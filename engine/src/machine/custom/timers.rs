//! The timers of an instance, by id and by deadline.

use core::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::MODULE;
use crate::base::planted;
use crate::machine::keys::kv::digest_of_record;
use crate::util::cold::ColdCollect;

/// Counted for each timer.
const TIMER_BYTES: usize = 64;

/// The timers on one clock. Deadlines are in nanoseconds, and inclusive.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Timers {
    by_id: BTreeMap<u64, u64>,
    by_deadline: BTreeSet<(u64, u64)>,
    /// The sum over `by_deadline`, so that an audit need not visit them.
    digest: u64,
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
        self.digest = self.digest.wrapping_sub(digest_of(id, deadline));
        Some(id)
    }

    pub(super) fn set(&mut self, id: u64, deadline: u64) {
        if !planted::is(planted::machines::REPLACED_TIMER_FIRES) {
            self.cancel(id);
        }
        self.by_id.insert(id, deadline);
        self.by_deadline.insert((deadline, id));
        self.digest = self.digest.wrapping_add(digest_of(id, deadline));
    }

    pub(super) fn cancel(&mut self, id: u64) -> bool {
        let Some(deadline) = self.by_id.remove(&id) else { return false };
        self.digest = self.digest.wrapping_sub(digest_of(id, deadline));
        self.by_deadline.remove(&(deadline, id))
    }
}

fn digest_of(id: u64, deadline: u64) -> u64 {
    digest_of_record(MODULE, &id.to_le_bytes(), &deadline.to_le_bytes())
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
        Ok(Self { by_deadline: by_id.iter().map(|(id, deadline)| (*deadline, *id)).cold_collect(), by_id, digest })
    }
}
