//! The request ids that make the retries of writes safe, and the positions that keep them in order.
//!
//! Both have a deadline on their group's clock, after which the cluster refuses them. So their records need not be kept for long, and
//! yet an attempt that a stalled node passes on much later has no effect.
//!
//! Each write takes a free lane, and so releases the last reply of that lane in its slot. A write that
//! fails or is cancelled does not return its lane, whose records then expire.
//!
//! # Bounds
//! There are no more free lanes than there have been concurrent writes.
//!
//! # Time and units
//! The client reads each partition's clock once a minute, and extrapolates. A failover only holds that clock back. If a merge
//! has put it forward, the first attempt is refused and the clock is read again.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_engine::ids::{GroupId, Slot};
use quorate_engine::machine::application::{ApplicationId, Contents, Lifetime, lane};
use quorate_engine::machine::order::Position;
use quorate_engine::slots::SlotMap;
use quorate_engine::time::{Instant, LogTime, nanos};

use crate::blocking::RequestError;
use crate::retry::session_time;

const READ_CLOCK_EVERY: Duration = Duration::from_secs(60);

/// The ids and positions of one client and its clones.
#[derive(Debug)]
pub(super) struct RequestIds {
    /// Random. Readers of the log see it in request ids, so positions have another.
    id_prefix: [u8; 16],
    client: [u8; 16],
    count: u64,
    slots: SlotMap,
    lifetime: Duration,
    partitions: BTreeMap<GroupId, Partition>,
    free_lanes: Vec<Lane>,
    /// When the cluster last refused to tell its time, as it does to a user without the permission.
    denied_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Partition {
    clock: Option<Clock>,
    /// That of the last position. The next is no earlier, even if the clock has been held back.
    deadline: LogTime,
}

/// A reading of a partition's clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    pub(super) time: LogTime,
    /// A local time before it was read.
    pub(super) at: Instant,
}

#[derive(Debug)]
pub(super) struct Lane {
    name: [u8; 24],
    next: u64,
}

impl RequestIds {
    /// `timeout` is the longest of a write. Both `secrets` must be random.
    pub(super) fn new(slots: SlotMap, timeout: Duration, secrets: [[u8; 16]; 2]) -> Self {
        let ([id_prefix, client], lifetime) = (secrets, timeout.saturating_mul(2));
        let (partitions, free_lanes) = (BTreeMap::new(), Vec::new());
        Self { id_prefix, client, count: 0, slots, lifetime, partitions, free_lanes, denied_at: None }
    }

    /// Returns the clock of a slot's partition, unless it has to be read.
    pub(super) fn clock(&self, now: Instant, slot: Slot) -> Option<Clock> {
        self.partitions.get(&self.slots.group_of(slot))?.clock.filter(|clock| now.since(clock.at) < READ_CLOCK_EVERY)
    }

    /// Takes the name of a session that was requested `at` this time.
    pub(super) fn record_session(&mut self, slot: Slot, at: Instant, name: &[u8]) -> Result<(), RequestError> {
        self.partition(slot).clock = Some(Clock { time: session_time(name)?, at });
        Ok(())
    }

    pub(super) fn forget_clock(&mut self, slot: Slot) {
        self.partition(slot).clock = None;
    }

    pub(super) fn record_denial(&mut self, now: Instant) {
        self.denied_at = Some(now);
    }

    /// Whether a write that can do without the clock should not ask for it.
    pub(super) fn is_denied(&self, now: Instant) -> bool {
        self.denied_at.is_some_and(|at| now.since(at) < READ_CLOCK_EVERY)
    }

    /// Returns a new id that outlasts all attempts of a write, and its lane.
    pub(super) fn next_lane_id(&mut self, now: Instant, clock: Clock) -> (Vec<u8>, Lane) {
        let Lane { name, next } = self.free_lanes.pop().unwrap_or_else(|| self.new_lane());
        (lane::encode(&name, next, self.deadline(now, clock)), Lane { name, next: next + 1 })
    }

    /// Returns a new id without a lane, for a node that has refused one.
    pub(super) fn next_id(&mut self, now: Instant, key: &[u8], clock: Clock) -> Vec<u8> {
        let (name, until, mut id) = (self.new_lane().name, self.deadline(now, clock), Vec::new());
        ApplicationId::encode_into(key, &name, Contents::default(), Lifetime::Until(until), &mut id);
        id
    }

    /// Takes back the lane of a write that has succeeded.
    pub(super) fn release(&mut self, lane: Option<Lane>) {
        self.free_lanes.extend(lane);
    }

    /// Returns the position for an attempt of the write `number`, which follows the write `after`.
    pub(super) fn position(
        &mut self,
        now: Instant,
        (slot, clock): (Slot, Clock),
        [after, number]: [u64; 2],
    ) -> Position {
        let deadline = self.deadline(now, clock).max(self.partition(slot).deadline);
        self.partition(slot).deadline = deadline;
        Position { client: self.client, number, after, deadline }
    }

    fn deadline(&self, now: Instant, clock: Clock) -> LogTime {
        clock.time.after(nanos(now.since(clock.at).saturating_add(self.lifetime)))
    }

    fn partition(&mut self, slot: Slot) -> &mut Partition {
        self.partitions.entry(self.slots.group_of(slot)).or_default()
    }

    fn new_lane(&mut self) -> Lane {
        self.count += 1;
        let mut name = [0; 24];
        name[..16].copy_from_slice(&self.id_prefix);
        name[16..].copy_from_slice(&self.count.to_le_bytes());
        Lane { name, next: 0 }
    }
}
