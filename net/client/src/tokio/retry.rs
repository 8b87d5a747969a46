//! Retries, and the request ids that make them safe for writes.
//!
//! An id has a [deadline](Lifetime::Until) on its group's clock, after which the cluster refuses it. So its reply need not be kept for
//! long, and yet an attempt that a stalled node passes on much later has no effect.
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
use quorate_engine::machine::application::{ApplicationId, Contents, Lifetime};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::request::session_of;
use quorate_engine::slots::{SlotMap, slot_of};
use quorate_engine::time::{Instant, LogTime, nanos};
use quorate_engine::versions::Versions;

use super::driver::Driver;
use crate::blocking::{RequestError, Response, refused};
use crate::wire::{Level, RefusalCode};
use crate::{RefusedBy, Submission, UnknownCause, now};

/// So many attempts fit in a timeout. A host that has crashed never answers, so time must remain to try another.
const ATTEMPTS: u32 = 4;
const PAUSE: Duration = Duration::from_millis(5);
const READ_CLOCK_EVERY: Duration = Duration::from_secs(60);

/// The ids of one client and its clones.
#[derive(Debug)]
pub(super) struct RequestIds {
    /// Random.
    client: [u64; 2],
    count: AtomicU64,
    slots: SlotMap,
    /// The log time of each partition, and a local time before it was read.
    clocks: Mutex<BTreeMap<GroupId, (LogTime, Instant)>>,
}

impl RequestIds {
    pub(super) fn new(slots: SlotMap) -> Self {
        let client = [0, 1].map(|half| RandomState::new().hash_one(half));
        Self { client, count: AtomicU64::new(0), slots, clocks: Mutex::default() }
    }

    /// Returns a new id that outlasts all attempts of a write.
    async fn next(&self, driver: &Driver, key: &[u8], deadline: Instant) -> Result<Vec<u8>, RequestError> {
        let group = self.slots.group_of(slot_of(key));
        let known = self.clocks().get(&group).copied().filter(|(_, at)| now().since(*at) < READ_CLOCK_EVERY);
        let (time, at) = match known {
            Some(known) => known,
            None => {
                let read = (now(), read_clock(driver, key, deadline).await?);
                *self.clocks().entry(group).insert_entry((read.1, read.0)).get()
            }
        };
        let lifetime =
            Lifetime::Until(time.after(nanos(now().since(at).saturating_add(driver.timeout().saturating_mul(2)))));
        // Relaxed: the numbers only have to differ.
        let name = [self.client[0], self.client[1], self.count.fetch_add(1, Ordering::Relaxed)].map(u64::to_le_bytes);
        let mut id = Vec::new();
        ApplicationId::encode_into(key, name.as_flattened(), Contents::default(), lifetime, &mut id);
        Ok(id)
    }

    fn forget_clock(&self, key: &[u8]) {
        self.clocks().remove(&self.slots.group_of(slot_of(key)));
    }

    fn clocks(&self) -> MutexGuard<'_, BTreeMap<GroupId, (LogTime, Instant)>> {
        self.clocks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether a command may be sent again after an attempt with an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Repeat {
    Safe,
    Unsafe,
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
        return repeat(
            driver,
            *submission,
            if command.op.is_write() { Repeat::Unsafe } else { Repeat::Safe },
            deadline,
        )
        .await;
    }
    let takes_id = carried.request.is_none() && command.op != Op::Lease && submission.level != Level::Accepted;
    let (ids, key) = (ids.filter(|_| takes_id), command.routing_key());
    loop {
        let id = if let Some(ids) = ids { Some(ids.next(driver, key, deadline).await?) } else { None };
        let carried = Carried { fence: carried.fence.or(fence), request: id.as_deref().or(carried.request) };
        let command = if carried.is_empty() { command } else { carried.around(&encoded) };
        let safety = if carried.request.is_some() { Repeat::Safe } else { Repeat::Unsafe };
        match (repeat(driver, Submission { command, ..*submission }, safety, deadline).await, ids) {
            // No attempt with this id has had an effect.
            (Err(RequestError::Answer { text }), Some(ids)) if is_forgotten(&text) && now() < deadline => {
                ids.forget_clock(key)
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
    let is_divided = safety == Repeat::Safe && submission.command.patience_ns() == 0;
    let attempt_timeout = if is_divided { driver.timeout() / ATTEMPTS } else { driver.timeout() };
    let mut unknown = None;
    loop {
        let error = match driver.attempt(submission, attempt_timeout.min(deadline.since(now()))).await {
            Err(RequestError::Answer { text }) if text.starts_with("EXECUTED") => {
                return Err(RequestError::Executed { text });
            }
            Err(error @ (RequestError::Unknown(_) | RequestError::Refused { .. })) => error,
            Err(RequestError::Answer { text }) if unknown.is_some() && is_forgotten(&text) => {
                return Err(RequestError::Unknown(UnknownCause::Deadline));
            }
            result => return result,
        };
        let may_repeat = match error {
            RequestError::Unknown(cause) => {
                unknown = Some(cause);
                safety == Repeat::Safe
            }
            RequestError::Refused { code, .. } => is_transient(code),
            _ => false,
        };
        if !may_repeat || driver.has_stopped() || now().saturating_add(PAUSE) >= deadline {
            // A refusal says nothing about the earlier attempts.
            return Err(unknown.map_or(error, RequestError::Unknown));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

pub(super) fn is_transient(code: RefusalCode) -> bool {
    use RefusalCode::{CrossSlot, NotBuilt, OutOfMemory, TooLarge};
    !matches!(code, OutOfMemory | TooLarge | CrossSlot | NotBuilt)
}

fn is_forgotten(error: &str) -> bool {
    error.starts_with("FORGOTTEN") || error.starts_with("NOSESSION")
}

/// Reads the log time of a key's group, from the name of a session.
async fn read_clock(driver: &Driver, key: &[u8], deadline: Instant) -> Result<LogTime, RequestError> {
    let session =
        match repeat(driver, Submission::new(Command::new(Op::SessionTime, key)), Repeat::Safe, deadline).await {
            // The caller's own write has not been sent.
            Err(RequestError::Unknown(_)) => return Err(refused(RefusedBy::TIMED_OUT)),
            result => result?.into_optional()?,
        };
    let ms = session.as_deref().and_then(session_of).ok_or(RequestError::Unexpected)?;
    Ok(LogTime(ms.saturating_mul(1_000_000)))
}
