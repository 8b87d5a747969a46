//! What a machine can see and do while it handles a log entry.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{MODULE, REPLY_BYTES_MAX};
use crate::base::ids::EntryId;
use crate::base::planted;
use crate::base::time::nanos;
use crate::machine::keys::kv::digest_of_record;
use crate::machine::module::Notice;
use crate::util::cold::ColdCollect;

/// Counted for each timer and each published message.
const ITEM_BYTES: usize = 64;

/// The log entry that a [`Machine`](super::Machine) is handling. It is the same on every replica.
#[derive(Debug)]
pub struct Context<'a> {
    pub(super) entry: EntryId,
    pub(super) key: &'a [u8],
    pub(super) user: Option<&'a str>,
    pub(super) now_ns: u64,
    pub(super) version: u32,
    pub(super) timers: &'a mut Timers,
    /// The digest of the instance's outputs so far.
    pub(super) outputs: &'a mut u64,
    pub(super) notices: &'a mut Vec<Notice>,
    pub(super) published_bytes: usize,
    pub(super) draws: u64,
}

impl<'a> Context<'a> {
    /// Returns the id of the entry. Its index grows with every entry of the instance.
    #[must_use]
    pub fn entry(&self) -> EntryId {
        self.entry
    }

    /// Returns the key of the instance.
    #[must_use]
    pub fn key(&self) -> &'a [u8] {
        self.key
    }

    /// Returns the age of the instance in log time, which never decreases, and pauses while its group has no leader.
    /// After a crash of the leader it goes on from the last entry, which was at most 100 ms old.
    #[must_use]
    pub fn now(&self) -> Duration {
        Duration::from_nanos(self.now_ns)
    }

    /// Returns the named user who has sent the input, as authenticated by the node that received it.
    ///
    /// It is `None` outside [`Machine::apply`](super::Machine::apply), for the user `default`, for an embedding process, and for
    /// every client below feature version 5. So `None` should carry no privileges.
    #[must_use]
    pub fn user(&self) -> Option<&'a str> {
        self.user
    }

    /// Returns the version whose behaviour applies.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Returns the next pseudo-random number of this entry, for use as it is or as a seed. Clients can predict it.
    pub fn random(&mut self) -> u64 {
        self.draws += 1;
        let numbers = [self.entry.epoch.0, self.entry.index.0, self.draws].map(u64::to_le_bytes);
        digest_of_record(MODULE, self.key, numbers.as_flattened())
    }

    /// Schedules [`Machine::on_timer`](super::Machine::on_timer), replacing any timer with this id.
    ///
    /// A timer fires once, never early, and in the order of deadline and id. All due timers fire before the next input,
    /// or else after a millisecond.
    pub fn set_timer(&mut self, id: u64, after: Duration) {
        self.timers.set(id, self.now_ns.saturating_add(nanos(after).max(1)));
    }

    /// Cancels a timer. Returns whether it was set.
    pub fn cancel_timer(&mut self, id: u64) -> bool {
        self.timers.cancel(id)
    }

    /// Publishes a pub/sub message. A connected subscriber gets it once, also across a failover, or is disconnected.
    ///
    /// Returns `false`, and drops it, if the entry would publish more than [`REPLY_BYTES_MAX`].
    pub fn publish(&mut self, channel: &[u8], payload: &[u8]) -> bool {
        let bytes = self.published_bytes + ITEM_BYTES + channel.len() + payload.len();
        if bytes <= REPLY_BYTES_MAX {
            self.published_bytes = bytes;
            self.record_output(channel);
            self.record_output(payload);
            self.notices.push(Notice::Publish { channel: channel.to_vec(), payload: payload.to_vec() });
        }
        bytes <= REPLY_BYTES_MAX
    }

    pub(super) fn record_output(&mut self, bytes: &[u8]) {
        *self.outputs = digest_of_record(MODULE, &self.outputs.to_le_bytes(), bytes);
    }
}

/// The timers of one instance. Deadlines are ages of the instance, in nanoseconds.
#[derive(Debug, Default)]
pub(super) struct Timers {
    by_id: BTreeMap<u64, u64>,
    by_deadline: BTreeSet<(u64, u64)>,
}

impl Timers {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn used_bytes(&self) -> usize {
        self.len() * ITEM_BYTES
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    pub(super) fn has_more_due_than(&self, count: usize, now_ns: u64) -> bool {
        self.len() > count && self.by_deadline.range(..=(now_ns, u64::MAX)).nth(count).is_some()
    }

    pub(super) fn take_due(&mut self, now_ns: u64) -> Option<u64> {
        self.next_deadline().filter(|deadline| *deadline <= now_ns)?;
        let (_, id) = self.by_deadline.pop_first()?;
        self.by_id.remove(&id);
        Some(id)
    }

    fn set(&mut self, id: u64, deadline: u64) {
        if !planted::is(planted::machines::REPLACED_TIMER_FIRES) {
            self.cancel(id);
        }
        self.by_id.insert(id, deadline);
        self.by_deadline.insert((deadline, id));
    }

    fn cancel(&mut self, id: u64) -> bool {
        self.by_id.remove(&id).is_some_and(|deadline| self.by_deadline.remove(&(deadline, id)))
    }
}

impl Serialize for Timers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.by_id.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Timers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let by_id = BTreeMap::<u64, u64>::deserialize(deserializer)?;
        Ok(Self { by_deadline: by_id.iter().map(|(id, deadline)| (*deadline, *id)).cold_collect(), by_id })
    }
}
