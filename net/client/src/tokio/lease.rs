//! A lease that a task renews.
//!
//! # Time and units
//! The holder may act until the time at which it sent its last successful request, plus the granted time, less the bound on clock
//! drift. That is measured on [`now`], which keeps running while the host is suspended.

use std::time::Duration;

use quorate_engine::ids::{EntryId, Epoch, LogIndex};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::lease::LeaseVerb;
use quorate_engine::time::Instant;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use super::driver::Driver;
use super::retry::repeat;
use crate::blocking::{RequestError, Response, Value};
use crate::retry::Repeat;
use crate::typed::ttl_ns;
use crate::{Submission, UnknownCause, now};

/// Renewals per time to live.
const RENEWALS: u32 = 3;

/// A held lease. It is renewed in the background, and released when dropped.
///
/// A lease can be lost at any time, for example during a network partition. Write through
/// [`Client::fenced`](super::Client::fenced), so that the cluster refuses late writes.
#[derive(Debug)]
pub struct Lease {
    token: EntryId,
    /// Closed when the lease is lost.
    held_until: watch::Receiver<Instant>,
    /// Dropping it makes the task release the lease.
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), RequestError>>,
}

impl Lease {
    pub(super) async fn acquire(
        driver: &Driver,
        (flags, resource): (Flags, &[u8]),
        holder: &[u8],
        ttl: Duration,
    ) -> Result<Self, RequestError> {
        let grant = Command { flags, number: ttl_ns(ttl), value: holder, ..Command::new(Op::Lease, resource) };
        grant.validate().map_err(|_| RequestError::Answer { text: INVALID.into() })?;
        let deadline = now().saturating_add(driver.timeout());
        let (token, until) = loop {
            let sent = now();
            // A second grant to the same holder replaces the first.
            let (token, until) =
                read_grant(sent, repeat(driver, Submission::new(grant), Repeat::Safe, deadline).await?)?;
            // The retries may have used up most of the time.
            if until.since(now()) >= ttl / 2 || now() >= deadline {
                break (token, until);
            }
        };
        let ((renewed, held_until), (stop, stopped)) = (watch::channel(until), oneshot::channel());
        let renewer = Renewer { driver: driver.clone(), resource: resource.to_vec(), token, ttl };
        Ok(Self { token, held_until, stop, task: tokio::spawn(renewer.run(renewed, stopped)) })
    }

    /// Returns the fencing token, which is greater than that of every earlier holder.
    #[must_use]
    pub fn token(&self) -> EntryId {
        self.token
    }

    /// Whether the holder may act now. Once it is `false`, it stays so.
    #[must_use]
    pub fn is_held(&self) -> bool {
        now() < *self.held_until.borrow() && self.held_until.has_changed().is_ok()
    }

    /// Completes when the lease is lost.
    pub async fn lost(&self) {
        let mut held_until = self.held_until.clone();
        loop {
            let left = held_until.borrow_and_update().since(now());
            if left.is_zero() || matches!(tokio::time::timeout(left, held_until.changed()).await, Ok(Err(_))) {
                return;
            }
        }
    }

    /// Releases the lease, and waits until others can acquire it. Succeeds if it was lost before.
    ///
    /// # Errors
    /// As [`Client::execute`](super::Client::execute). The lease then expires by itself.
    pub async fn release(self) -> Result<(), RequestError> {
        drop(self.stop);
        self.task.await.unwrap_or(Err(RequestError::Unknown(UnknownCause::ConnectionLost)))
    }
}

struct Renewer {
    driver: Driver,
    resource: Vec<u8>,
    token: EntryId,
    ttl: Duration,
}

impl Renewer {
    async fn run(
        self,
        held_until: watch::Sender<Instant>,
        mut stopped: oneshot::Receiver<()>,
    ) -> Result<(), RequestError> {
        while tokio::time::timeout(self.ttl / RENEWALS, &mut stopped).await.is_err() {
            let (sent, until) = (now(), *held_until.borrow());
            let renewed = self.send(LeaseVerb::KeepAlive, until).await.and_then(|response| read_grant(sent, response));
            // Under the channel's lock, so that `is_held` never turns true again.
            let extend = |held_until: &mut Instant| match renewed {
                Ok((_, later)) if now() < until => core::mem::replace(held_until, later) != later,
                Ok(_) | Err(_) => false,
            };
            if !held_until.send_if_modified(extend) {
                break;
            }
        }
        drop(held_until);
        match self.send(LeaseVerb::Release, now().saturating_add(self.driver.timeout())).await {
            // An error answer means that the token is no longer current.
            Ok(_) | Err(RequestError::Answer { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn send(&self, verb: LeaseVerb, deadline: Instant) -> Result<Response, RequestError> {
        let mut encoded = Vec::new();
        command(verb, &self.resource).encode_into(&mut encoded);
        let fenced = Carried { fence: Some(self.token), request: None }.around(&encoded);
        repeat(&self.driver, Submission::new(fenced), Repeat::Safe, deadline).await
    }
}

const INVALID: &str = "ERR a lease needs a resource of up to 1024 bytes without a hash tag (with one for a session \
    lease), a holder of 1 to 128 bytes, and a time to live of 10 ms to 24 h";

fn command(verb: LeaseVerb, resource: &[u8]) -> Command<'_> {
    Command { flags: Flags(verb as u8), ..Command::new(Op::Lease, resource) }
}

/// Returns the token, and until when the holder may act.
fn read_grant(sent: Instant, response: Response) -> Result<(EntryId, Instant), RequestError> {
    let read = || {
        let Value::Map(fields) = response.value? else { return None };
        let [(_, Value::Bulk(token)), (_, Value::Int(ttl_us)), (_, Value::Int(bound_us)), ..] = &fields[..] else {
            return None;
        };
        let (epoch, index) = str::from_utf8(token).ok()?.split_once('-')?;
        let token = EntryId { epoch: Epoch(epoch.parse().ok()?), index: LogIndex(index.parse().ok()?) };
        Some((token, sent.saturating_add(Duration::from_micros(ttl_us.checked_sub(*bound_us)?.try_into().ok()?))))
    };
    read().ok_or(RequestError::Unexpected)
}
