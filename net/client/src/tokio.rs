//! An asynchronous client for Tokio. Needs the `tokio` feature, and a cluster at feature version 3.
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
//! One task drives a [polling client](crate::polling) for all clones. Commands that are awaited concurrently are pipelined, and
//! have no order among each other.
//!
//! # Cancellation
//! Dropping a future stops its retries. A write that was already queued may still happen, at most once.
//!
//! # Bounds
//! Beyond [`ClientOptions::window`] commands, callers wait for a free place, within their timeout.

mod driver;
mod feed;
mod lease;
mod retry;

use std::sync::Arc;
use std::time::Duration;

use quorate_engine::ids::EntryId;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::custom::Call;

use crate::blocking::{FieldList, RequestError, Response, Value, packed, ttl_ns};
use crate::{ClientOptions, ConnectError, Security, Submission, Token, polling};
use driver::Driver;
pub use feed::Feed;
pub use lease::Lease;
pub use quorate_engine::feed::{Cursor, Event, Start};
use retry::RequestIds;

/// A cheaply cloneable client. Its connections close when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Client {
    driver: Driver,
    /// `None` if writes get no request ids.
    ids: Option<Arc<RequestIds>>,
    fence: Option<EntryId>,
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
        // Resolving names blocks.
        let connected = ::tokio::task::spawn_blocking(move || polling::Client::connect_with(options, &security)).await;
        let client = connected.map_err(|error| ConnectError::Unreachable { address, source: error.into() })??;
        let slots = client.slot_map().expect("the handshake has brought it");
        Ok(Self { driver: Driver::spawn(client), ids: Some(Arc::new(RequestIds::new(slots))), fence: None })
    }

    /// Returns a clone whose writes present a [lease's](Lease::token) fencing token.
    #[must_use]
    pub fn fenced(&self, token: EntryId) -> Self {
        Self { fence: Some(token), ..self.clone() }
    }

    /// Returns a clone whose writes get no request ids. The cluster then stores no replies, but a write is not retried once its
    /// outcome is unknown. That suits values which the next write replaces anyway, such as prices.
    #[must_use]
    pub fn without_request_ids(&self) -> Self {
        Self { ids: None, ..self.clone() }
    }

    /// Executes one command, and retries it within [`ClientOptions::request_timeout`] while that is safe.
    ///
    /// A write gets a request id, so it takes effect at most once however often it is sent. The cluster keeps its reply for two
    /// timeouts. Keyless, lease and versioned writes cannot have one.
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
        retry::execute(&self.driver, self.ids.as_deref(), self.fence, submission).await
    }

    /// Acquires the lease on `resource`, and renews it until the guard is released or dropped. `holder` must be unique to the caller.
    ///
    /// # Errors
    /// As [`Client::execute`]; an `Answer` that begins with `LEASEHELD` if another holder has it.
    pub async fn acquire_lease(&self, resource: &[u8], holder: &[u8], ttl: Duration) -> Result<Lease, RequestError> {
        Lease::acquire(&self.driver, resource, holder, ttl).await
    }

    /// Returns the changes of the keys that begin with `prefix`, as `FEED.READ` does. The position of [`Start::Now`] is fixed by the
    /// time that this returns.
    ///
    /// # Errors
    /// As [`Client::execute`].
    pub async fn feed(&self, start: Start, prefix: &[u8]) -> Result<Feed, RequestError> {
        Feed::open(self.driver.clone(), start, prefix).await
    }
}

/// Typed methods for common commands.
///
/// # Errors
/// As [`Client::execute`].
#[expect(clippy::missing_errors_doc, reason = "said once, above")]
impl Client {
    /// Gives an input to the instance of `machine` under `key`, and returns its reply.
    pub async fn call(&self, key: &[u8], machine: &str, input: &[u8]) -> Result<Vec<u8>, RequestError> {
        self.optional(&Call::new(key, machine, input).command(&mut Vec::new())).await?.ok_or(RequestError::Unexpected)
    }

    /// Queries the instance of `machine` under `key`, if there is one.
    pub async fn query(&self, key: &[u8], machine: &str, input: &[u8]) -> Result<Option<Vec<u8>>, RequestError> {
        self.optional(&Call::query(key, machine, input).command(&mut Vec::new())).await
    }

    /// Returns the string under `key`.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, RequestError> {
        self.optional(&Command::new(Op::Get, key)).await
    }

    /// Sets `key` to `value` and clears any expiry.
    pub async fn set(&self, key: &[u8], value: &[u8]) -> Result<Token, RequestError> {
        Ok(self.execute(&Command { value, ..Command::new(Op::Set, key) }).await?.token)
    }

    /// Sets `key` to `value`, to expire after `ttl`.
    pub async fn set_for(&self, key: &[u8], value: &[u8], ttl: Duration) -> Result<Token, RequestError> {
        let (flags, time) = (Flags::TTL, ttl_ns(ttl));
        Ok(self.execute(&Command { value, flags, time, ..Command::new(Op::Set, key) }).await?.token)
    }

    /// Sets `key` to `value` if it does not exist. Returns whether it did so.
    pub async fn set_if_absent(&self, key: &[u8], value: &[u8]) -> Result<bool, RequestError> {
        let command = Command { value, flags: Flags::IF_ABSENT, ..Command::new(Op::Set, key) };
        Ok(self.execute(&command).await?.value != Some(Value::Nil))
    }

    /// Deletes keys of one slot. Returns how many there were.
    pub async fn del(&self, keys: &[&[u8]]) -> Result<i64, RequestError> {
        self.integer(&Command { value: &packed(keys), ..Command::new(Op::Delete, b"") }).await
    }

    /// Counts how many of these keys of one slot exist, with repetition.
    pub async fn exists(&self, keys: &[&[u8]]) -> Result<i64, RequestError> {
        self.integer(&Command { value: &packed(keys), ..Command::new(Op::Exists, b"") }).await
    }

    /// Adds `by` to the number under `key`, 0 if there is none. Returns the sum.
    pub async fn incr(&self, key: &[u8], by: i64) -> Result<i64, RequestError> {
        self.integer(&Command { number: by, ..Command::new(Op::Increment, key) }).await
    }

    /// Makes `key` expire after `ttl`. Returns whether the key exists.
    pub async fn expire(&self, key: &[u8], ttl: Duration) -> Result<bool, RequestError> {
        let (flags, time) = (Flags::TTL, ttl_ns(ttl));
        Ok(self.integer(&Command { flags, time, ..Command::new(Op::Expire, key) }).await? != 0)
    }

    /// Sets fields of the hash under `key`. Returns how many are new.
    pub async fn hset(&self, key: &[u8], fields: &[(&[u8], &[u8])]) -> Result<i64, RequestError> {
        let items: Vec<&[u8]> = fields.iter().flat_map(|(field, value)| [*field, *value]).collect();
        self.integer(&Command { value: &packed(&items), ..Command::new(Op::HashSet, key) }).await
    }

    /// Returns a field of the hash under `key`.
    pub async fn hget(&self, key: &[u8], field: &[u8]) -> Result<Option<Vec<u8>>, RequestError> {
        self.optional(&Command { value: field, ..Command::new(Op::HashGet, key) }).await
    }

    /// Deletes fields of the hash under `key`. Returns how many there were.
    pub async fn hdel(&self, key: &[u8], fields: &[&[u8]]) -> Result<i64, RequestError> {
        self.integer(&Command { value: &packed(fields), ..Command::new(Op::HashDelete, key) }).await
    }

    /// Returns all fields and values of the hash under `key`.
    pub async fn hgetall(&self, key: &[u8]) -> Result<FieldList, RequestError> {
        self.execute(&Command::new(Op::HashGetAll, key)).await?.into_fields()
    }

    async fn optional(&self, command: &Command<'_>) -> Result<Option<Vec<u8>>, RequestError> {
        self.execute(command).await?.into_optional()
    }

    async fn integer(&self, command: &Command<'_>) -> Result<i64, RequestError> {
        self.execute(command).await?.into_integer()
    }
}
