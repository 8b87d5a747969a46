//! What a machine can see and do while it handles a log entry.

use core::time::Duration;

use super::lease_watches::{LeaseWatches, WatchError};
use super::outbox::Output;
use super::outside::Outside;
use super::timers::{DEFERRED, Timers};
use super::wall_time::WallTime;
use super::{DIGEST_KIND, REPLY_BYTES_MAX};
use crate::base::ids::EntryId;
use crate::base::slots::slot_of;
use crate::base::time::{earlier, nanos};
use crate::machine::keys::kv::digest_of_record;
use crate::machine::module::Notice;

/// Counted for each published message.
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
    pub(super) outside: Outside<'a>,
    pub(super) wall: &'a mut WallTime,
    pub(super) leases: &'a mut LeaseWatches,
    /// The digest of the instance's outputs so far.
    pub(super) outputs: &'a mut u64,
    pub(super) notices: &'a mut Vec<Notice>,
    pub(super) output: Output<'a>,
    pub(super) published_bytes: usize,
    pub(super) draws: u64,
    /// The timer that is firing, unless the machine has set it again. Machines often cancel it along with its order.
    pub(super) fired: Option<u64>,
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
    /// It is `None` outside [`Machine::apply`](super::Machine::apply), for the user `default`, and for an embedding process.
    /// So `None` should carry no privileges.
    #[must_use]
    pub fn user(&self) -> Option<&'a str> {
        self.user
    }

    /// Returns the time since the Unix epoch, as most nodes agree on it. It includes the time in which the group was down.
    ///
    /// It never decreases for this instance: if the clock steps back, or a new leader's is behind, it stands still until
    /// that clock has caught up.
    #[must_use]
    pub fn wall_time(&self) -> Duration {
        Duration::from_nanos(self.wall.read(self.outside.wall_ns))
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
        digest_of_record(DIGEST_KIND, self.key, numbers.as_flattened())
    }

    /// Schedules [`Machine::on_timer`](super::Machine::on_timer), replacing any timer with this id.
    ///
    /// A timer fires once, never early, and in the order of deadline and id. All due timers fire before the next input,
    /// or else after a millisecond.
    pub fn set_timer(&mut self, id: u64, after: Duration) {
        self.fired = None;
        self.wall.timers.cancel(id);
        self.timers.set(id, self.now_ns.saturating_add(nanos(after).max(1)));
    }

    /// As [`Context::set_timer`], for the moment at which [`Context::wall_time`] reaches `wall_time`.
    ///
    /// No input or query runs ahead of it, even after the cluster was stopped. A time that has already been reached counts
    /// as a delay of zero.
    pub fn set_timer_at(&mut self, id: u64, wall_time: Duration) {
        if nanos(wall_time) <= self.wall.read(self.outside.wall_ns) {
            // A timer that was due at once could set itself again for ever within one entry.
            self.set_timer(id, Duration::ZERO);
        } else {
            self.fired = None;
            self.timers.cancel(id);
            self.wall.timers.set(id, nanos(wall_time));
        }
    }

    /// Has [`Machine::on_timer`](super::Machine::on_timer) run in a later log entry without an input, replacing any timer with this id.
    ///
    /// To spread long work, do a little of it and defer the rest. Such entries follow each other as fast as they commit, and each
    /// runs the lowest deferred id. Inputs and queries do not wait for them, so they see the work half done.
    pub fn defer(&mut self, id: u64) {
        self.fired = None;
        self.wall.timers.cancel(id);
        self.timers.set(id, DEFERRED);
    }

    /// Cancels a timer. Returns whether it was set.
    pub fn cancel_timer(&mut self, id: u64) -> bool {
        self.fired != Some(id) && (self.timers.cancel(id) || self.wall.timers.cancel(id))
    }

    /// Asks for one call of [`Machine::on_lease_end`](super::Machine::on_lease_end) when the current grant of a lease ends.
    /// Asking again before that has no effect.
    ///
    /// # Errors
    /// See [`WatchError`].
    pub fn watch_lease(&mut self, name: &[u8]) -> Result<(), WatchError> {
        self.leases.watch(self.outside.leases, slot_of(self.key), name)
    }

    /// Appends an event with these names and values to the stream at index `stream` of
    /// [`Machine::output_streams`](super::Machine::output_streams). Events get consecutive ids: `1-0`, `2-0` and so on.
    ///
    /// The event is as durable as the input, is added exactly once, and is seen by every linearizable command that follows the reply.
    ///
    /// An undeclared stream, no fields or more than [`EVENT_BYTES_MAX`](super::EVENT_BYTES_MAX) freeze the instance, as a panic
    /// does. So do 32 MiB of events that are not in their streams yet. The running method then appends nothing.
    pub fn append(&mut self, stream: usize, fields: &[(&[u8], &[u8])]) {
        self.output.append(stream, fields);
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

    /// Removes the timer of either kind that has been due for longest, and returns its id.
    pub(super) fn take_due_timer(&mut self) -> Option<u64> {
        let absolute = self.wall.timers.first_due(self.wall.peek(self.outside.wall_ns));
        let relative = self.timers.first_due(self.now_ns);
        let first = earlier(absolute, relative)?;
        self.fired = if absolute == Some(first) { self.wall.timers.pop() } else { self.timers.pop() };
        self.fired
    }

    /// Returns the memory of the timers and watches.
    pub(super) fn trigger_bytes(&self) -> usize {
        self.timers.used_bytes() + self.wall.timers.used_bytes() + self.leases.used_bytes()
    }

    pub(super) fn record_output(&mut self, bytes: &[u8]) {
        *self.outputs = digest_of_record(DIGEST_KIND, &self.outputs.to_le_bytes(), bytes);
    }
}
