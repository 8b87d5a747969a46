//! An asynchronous client for Tokio. Needs the `tokio` feature.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use quorate_client::{ClientOptions, tokio::Client};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect(ClientOptions::default()).await?;
//! client.incr(b"visits", 1).await?; // counted once, even across a failover
//!
//! let lease = client.acquire_lease(b"desk", b"alice", Duration::from_secs(2)).await?;
//! client.fenced(lease.token()).set(b"{desk}limit", b"100").await?;
//! lease.release().await?;
//! # Ok(())
//! # }
//! ```
//!
//! One task drives a [polling client](crate::polling) for all clones. Commands that are awaited concurrently are pipelined.
//!
//! # Order
//! A command is submitted when its future is first polled. Writes to one slot take effect in the order of submission, also when they
//! are retried. A write that fails or times out does not stop later ones, and never takes effect after them.
//! Reads and blocking commands have no order.
//!
//! # Cancellation
//! Dropping a future stops its retries. A write that was already queued may still happen, at most once.
//!
//! # Bounds
//! [`ClientOptions::window`] writes may be in flight, and as many other commands, but of each at most half of [`WINDOW_MAX`].
//! Further callers wait, within their timeout. A write that waits for the window is discarded if its future is dropped.

mod driver;
mod feed;
mod follower;
mod ids;
mod jobs;
mod lease;
mod retry;
mod sequencer;
mod tickets;
mod write;

use std::time::Duration;

use quorate_engine::ids::EntryId;
use quorate_engine::machine::command::{Command, Flags};
use quorate_engine::machine::lease::{GRANT_SESSION, LeaseVerb};

use crate::blocking::{RequestError, Response};
use crate::follow::StreamCursor;
use crate::retry::Repeat;
use crate::{ClientOptions, ConnectError, Security, Submission, WINDOW_MAX, now, polling};
use driver::Driver;
pub use feed::Feed;
pub use follower::Follower;
pub use lease::Lease;
pub use quorate_engine::feed::{Cursor, Event, Start};
use write::{Write, WriteOptions};

/// A cheaply cloneable client. Its connections close when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Client {
    driver: Driver,
    options: WriteOptions,
}

impl Client {
    /// Connects, and spawns the client's task. The runtime must have I/O and time enabled.
    ///
    /// # Errors
    /// As [`polling::Client::connect`].
    pub async fn connect(options: ClientOptions) -> Result<Self, ConnectError> {
        Self::connect_with(options, &Security::default()).await
    }

    /// Connects with TLS or as a named user.
    ///
    /// # Errors
    /// As [`polling::Client::connect`].
    pub async fn connect_with(options: ClientOptions, security: &Security) -> Result<Self, ConnectError> {
        let (address, security) = (options.addresses.first().cloned().unwrap_or_default(), security.clone());
        // Writes have their own half of the window, so that neither they nor reads can crowd out the others.
        let window = options.window.saturating_mul(2).min(WINDOW_MAX).max(options.window);
        let options = ClientOptions { window, ..options };
        // Resolving names blocks.
        let connected = ::tokio::task::spawn_blocking(move || polling::Client::connect_with(options, &security)).await;
        let client = connected.map_err(|error| ConnectError::Unreachable { address, source: error.into() })??;
        Ok(Self { driver: Driver::spawn(client), options: WriteOptions { has_ids: true, fence: None } })
    }

    /// Returns a clone whose writes present a [lease's](Lease::token) fencing token.
    #[must_use]
    pub fn fenced(&self, token: EntryId) -> Self {
        Self { options: WriteOptions { fence: Some(token), ..self.options }, ..self.clone() }
    }

    /// Returns a clone whose writes get no request ids. The cluster then stores no replies, but a write is not retried once its
    /// outcome is unknown. That suits values which the next write replaces anyway, such as prices.
    #[must_use]
    pub fn without_request_ids(&self) -> Self {
        Self { options: WriteOptions { has_ids: false, ..self.options }, ..self.clone() }
    }

    /// Executes one command, and retries it within [`ClientOptions::request_timeout`] while that is safe.
    ///
    /// A write gets a request id, so it takes effect at most once however often it is sent. The cluster keeps its reply for two
    /// timeouts, or until a later write releases it. Keyless, lease and versioned writes cannot have one.
    ///
    /// # Errors
    /// See [`RequestError`]. A write has happened after `Executed`, and may have after `Unknown`.
    pub async fn execute(&self, command: &Command<'_>) -> Result<Response, RequestError> {
        self.execute_with(&Submission::new(*command)).await
    }

    /// As [`Client::execute`], with options.
    ///
    /// # Errors
    /// As [`Client::execute`].
    pub async fn execute_with(&self, submission: &Submission<'_>) -> Result<Response, RequestError> {
        let timeout = self.driver.timeout();
        let deadline = now().saturating_add(submission.timeout.map_or(timeout, |own| own.min(timeout)));
        if let Some(write) = Write::of(submission, self.options, deadline, timeout) {
            return self.driver.write(write).await;
        }
        // A write that has no slot or is not logged at once cannot be deduplicated.
        let safety = if submission.command.op.is_write() { Repeat::Unsafe } else { Repeat::Safe };
        retry::repeat(&self.driver, *submission, safety, deadline).await
    }

    /// Acquires the lease on `resource`, and renews it until the guard is released or dropped. `holder` must be unique to the caller.
    ///
    /// # Errors
    /// As [`Client::execute`]; an `Answer` that begins with `LEASEHELD` if another holder has it.
    pub async fn acquire_lease(&self, resource: &[u8], holder: &[u8], ttl: Duration) -> Result<Lease, RequestError> {
        Lease::acquire(&self.driver, (Flags(LeaseVerb::Grant as u8), resource), holder, ttl).await
    }

    /// As [`Client::acquire_lease`], for a lease that only shows that its holder is alive. `name` must have a hash tag. The lease
    /// protects no key, so do not pass its token to [`Client::fenced`].
    ///
    /// # Errors
    /// As [`Client::acquire_lease`].
    pub async fn acquire_session_lease(
        &self,
        name: &[u8],
        holder: &[u8],
        ttl: Duration,
    ) -> Result<Lease, RequestError> {
        Lease::acquire(&self.driver, (GRANT_SESSION, name), holder, ttl).await
    }

    /// Returns the changes of the keys that begin with `prefix`, as `FEED.READ` does. The position of [`Start::Now`] is fixed by the
    /// time that this returns.
    ///
    /// # Errors
    /// As [`Client::execute`].
    pub async fn feed(&self, start: Start, prefix: &[u8]) -> Result<Feed, RequestError> {
        Feed::open(self.driver.clone(), start, prefix).await
    }

    /// Follows a [stream](crate::follow) from `cursor`. Nothing is read before the first [`Follower::recv`].
    #[must_use]
    pub fn follow(&self, cursor: StreamCursor) -> Follower {
        Follower::new(self.driver.clone(), cursor)
    }
}
