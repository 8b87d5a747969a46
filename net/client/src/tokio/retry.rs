//! Retries, and the request ids that make them safe for writes.
//!
//! An id has a [deadline](Lifetime::Until) on its group's clock, after which the cluster refuses it. So its reply need not be kept for
//! long, and yet an attempt that a stalled node passes on much later has no effect.
//!
//! If the cluster has lanes, each write takes a free one, and so releases the last reply of that lane in its slot. A write that
//! fails or is cancelled does not return its lane, whose records then expire.
//!
//! # Bounds
//! There are no more free lanes than there have been concurrent writes.
//!
//! # Time and units
//! The client reads each partition's clock once a minute, and extrapolates. A failover only holds that clock back. If a merge
//! has put it forward, the first attempt is refused and the clock is read again.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_engine::ids::{EntryId, GroupId};
use quorate_engine::machine::application::{ApplicationId, Contents, Lifetime, lane};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::Op;
use quorate_engine::slots::{SlotMap, slot_of};
use quorate_engine::time::{Instant, LogTime, nanos};
use quorate_engine::versions::Versions;

use super::driver::Driver;
use crate::blocking::{RequestError, Response};
use crate::retry::{Repeat, Retry, is_forgotten, may_lack_lanes, session_name, session_time};
use crate::wire::Level;
use crate::{Submission, now};

const READ_CLOCK_EVERY: Duration = Duration::from_secs(60);

/// The ids of one client and its clones.
#[derive(Debug)]
pub(super) struct RequestIds {
    /// Random.
    client: [u64; 2],
    count: AtomicU64,
    slots: SlotMap,
    clocks: Mutex<BTreeMap<GroupId, Clock>>,
    free_lanes: Mutex<Vec<Lane>>,
}

/// A reading of a partition's clock.
#[derive(Clone, Copy, Debug)]
struct Clock {
    time: LogTime,
    /// A local time before it was read.
    at: Instant,
    has_lanes: bool,
}

#[derive(Debug)]
struct Lane {
    name: [[u8; 8]; 3],
    next: u64,
}

impl RequestIds {
    pub(super) fn new(slots: SlotMap) -> Self {
        let client = [0, 1].map(|half| RandomState::new().hash_one(half));
        Self { client, count: AtomicU64::new(0), slots, clocks: Mutex::default(), free_lanes: Mutex::default() }
    }

    async fn clock(&self, driver: &Driver, key: &[u8], deadline: Instant) -> Result<Clock, RequestError> {
        let group = self.slots.group_of(slot_of(key));
        let known = lock(&self.clocks).get(&group).copied();
        if let Some(clock) = known.filter(|clock| now().since(clock.at) < READ_CLOCK_EVERY) {
            return Ok(clock);
        }
        let clock = read_clock(driver, key, deadline).await?;
        lock(&self.clocks).insert(group, clock);
        Ok(clock)
    }

    /// Returns a new id that outlasts all attempts of a write, and its lane.
    fn next(&self, key: &[u8], clock: Clock, timeout: Duration) -> (Vec<u8>, Option<Lane>) {
        let until = clock.time.after(nanos(now().since(clock.at).saturating_add(timeout.saturating_mul(2))));
        if clock.has_lanes {
            let Lane { name, next } = lock(&self.free_lanes).pop().unwrap_or_else(|| self.new_lane());
            return (lane::encode(name.as_flattened(), next, until), Some(Lane { name, next: next + 1 }));
        }
        let (name, mut id) = (self.new_lane().name, Vec::new());
        ApplicationId::encode_into(key, name.as_flattened(), Contents::default(), Lifetime::Until(until), &mut id);
        (id, None)
    }

    fn new_lane(&self) -> Lane {
        // Relaxed: the numbers only have to differ.
        let name = [self.client[0], self.client[1], self.count.fetch_add(1, Ordering::Relaxed)].map(u64::to_le_bytes);
        Lane { name, next: 0 }
    }

    fn forget_clock(&self, key: &[u8]) {
        lock(&self.clocks).remove(&self.slots.group_of(slot_of(key)));
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Executes a command. A write gets the fencing token and a request id, unless it has its own or cannot have them.
pub(super) async fn execute(
    driver: &Driver,
    ids: Option<&RequestIds>,
    fence: Option<EntryId>,
    submission: &Submission<'_>,
) -> Result<Response, RequestError> {
    let deadline = now().saturating_add(submission.timeout.map_or(driver.timeout(), |own| own.min(driver.timeout())));
    let own = Carried::read(&submission.command).filter(|_| submission.command.op == Op::Carry);
    let (carried, command) = own.unwrap_or((Carried::default(), submission.command));
    let mut encoded = Vec::new();
    command.encode_into(&mut encoded);
    if !command.op.is_write() || command.op.is_keyless() || Versions::takes(&encoded) {
        return repeat(driver, *submission, Repeat::of(&command, driver.timeout()), deadline).await;
    }
    let takes_id = carried.request.is_none() && command.op != Op::Lease && submission.level != Level::Accepted;
    let (ids, key) = (ids.filter(|_| takes_id), command.routing_key());
    let mut wants_lane = true;
    loop {
        let (id, lane) = if let Some(ids) = ids {
            let clock = ids.clock(driver, key, deadline).await?;
            let clock = Clock { has_lanes: clock.has_lanes && wants_lane, ..clock };
            let (id, lane) = ids.next(key, clock, driver.timeout());
            (Some(id), lane)
        } else {
            (None, None)
        };
        let carried = Carried { fence: carried.fence.or(fence), request: id.as_deref().or(carried.request) };
        let command = if carried.is_empty() { command } else { carried.around(&encoded) };
        let safety = Repeat::of(&command, driver.timeout());
        match (repeat(driver, Submission { command, ..*submission }, safety, deadline).await, ids) {
            (Err(error), Some(ids)) if is_forgotten(&error) && now() < deadline => ids.forget_clock(key),
            (Err(error), _) if lane.is_some() && may_lack_lanes(&error) && now() < deadline => wants_lane = false,
            (Ok(response), Some(ids)) => {
                lock(&ids.free_lanes).extend(lane);
                return Ok(response);
            }
            (result, _) => return result,
        }
    }
}

/// Sends a command until its outcome is final or the deadline passes.
pub(super) async fn repeat(
    driver: &Driver,
    submission: Submission<'_>,
    safety: Repeat,
    deadline: Instant,
) -> Result<Response, RequestError> {
    let mut retry = Retry::new(safety, deadline);
    loop {
        match driver.attempt(submission, retry.attempt_timeout(now(), &submission.command, driver.timeout())).await {
            Ok(response) => return Ok(response),
            Err(error @ (RequestError::Refused { .. } | RequestError::Unknown(_))) if driver.has_stopped() => {
                return Err(retry.conclude(error));
            }
            Err(error) => tokio::time::sleep(retry.pause_after(now(), error)?).await,
        }
    }
}

/// Reads the log time of a key's group, from the name of a session.
async fn read_clock(driver: &Driver, key: &[u8], deadline: Instant) -> Result<Clock, RequestError> {
    let at = now();
    let name = session_name(repeat(driver, Submission::new(lane::open_session(key)), Repeat::Safe, deadline).await)?;
    Ok(Clock { time: session_time(&name)?, at, has_lanes: lane::is_offered(&name) })
}
