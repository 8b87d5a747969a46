//! An in-process cluster of three replicas: a replicated log and its state machine without a network.
//!
//! ```text
//!   your threads                 leader's thread                    followers' thread
//!  ┌──────────┐  requests   ┌──────────────────────┐  appends   ┌────────────────────┐
//!  │ Handle   │ ──────────▶ │ node 1               │ ─────────▶ │ node 2: log, state │
//!  │ Pipeline │ ◀────────── │ log, quorum, state   │ ◀───────── ├────────────────────┤
//!  └──────────┘ completions │                      │ ─────────▶ │ node 3: log, state │
//!                           └──────────────────────┘ ◀───────── └────────────────────┘
//!                            every arrow is a ring in memory     acks
//! ```
//!
//! A write is acknowledged once the leader and one follower have logged it, and all three apply it. Reads go through
//! the leader and see every previously acknowledged write. The replicas run the same `Engine`
//! as the daemon, and every entry is checksummed.
//!
//! **An embedded cluster is not durable.** Nothing is written to disk, and all replicas are lost when the process
//! exits. It provides ordering, exactly-once completion and three copies of a deterministic state machine with
//! comparable digests, at the latency of the quorum path alone. To survive failures, run three daemons.
//!
//! ```
//! use quorate_engine::{embed::Cluster, machine::answer::Answer};
//! use std::time::{Duration, Instant};
//!
//! let cluster = Cluster::builder().build()?;
//! let mut handle = cluster.handle();
//! let soon = Instant::now() + Duration::from_secs(5);
//!
//! let write = handle.set(b"px:ACME", b"100.25")?.wait(soon).expect("in time")?;
//! let read = handle.get(b"px:ACME")?.wait(soon).expect("in time")?;
//! assert_eq!(read.answer(), Answer::Bulk(b"100.25"));
//! assert!(read.id() >= write.id());
//!
//! assert!(cluster.stop().digests_agree()); // all three replicas came to the same state
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! There are three ways to submit requests, from most convenient to fastest:
//!
//! - A [`Handle`] returns a [`Ticket`] per request, which can be polled, blocked on, or awaited on any executor.
//! - A [`Pipeline`] submits many requests and polls their completions in bulk.
//! - A [`Driver`], from [`Builder::build_driven`], runs the leader on the caller's thread and appends immediately.
//!
//! # Time and units
//! The replicas use `CLOCK_BOOTTIME`, read once per turn of the leader. Callers' deadlines use [`std::time::Instant`].
//!
//! # Bounds
//! Ring sizes, the number of requests in flight and the limits in [`Config`](crate::config::Config). Exceeding one
//! gives [`SubmitError::Busy`] or a [`Refusal`](crate::group::output::Refusal).
//!
//! # Threads
//! The cluster runs two threads, and [`PollPolicy`] sets their idle behaviour. [`Handle`] and [`Pipeline`] are `Send`;
//! create one per submitting thread. Tickets can move to any thread.

mod builder;
mod clock;
mod codec;
mod connect;
mod control;
mod driver;
mod followers;
mod handle;
mod idle;
mod link;
mod multicast;
mod pipeline;
mod port;
mod reader;

use std::sync::Arc;

use crate::base::ids::NodeId;
use crate::base::slots::slot_of;
use crate::machine::command::Command;
use connect::{Connector, connect};
use control::{Inbox, Worker};

pub use builder::{BuildError, Builder};
pub use control::{NodeStatus, Peeked};
pub use driver::{Driver, Stopped};
pub use handle::{Ended, Handle, Reply, Ticket};
pub use idle::PollPolicy;
pub use pipeline::{Answered, Completion, Pipeline, RequestError, SubmitError};
pub use reader::Reader;

/// The node that leads.
const LEADER: NodeId = NodeId(1);

/// Three replicas on two threads of this process. Dropping it stops it.
#[derive(Debug)]
pub struct Cluster {
    leader: Worker<driver::Ask, Option<Stopped>>,
    followers: Arc<Inbox<followers::Ask>>,
    connector: Connector,
    reader: Reader,
}

impl Cluster {
    /// Returns a builder with the defaults.
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }

    fn new(
        leader: Worker<driver::Ask, Option<Stopped>>,
        followers: Arc<Inbox<followers::Ask>>,
        connector: Connector,
        reader: Reader,
    ) -> Self {
        Self { leader, followers, connector, reader }
    }

    /// Returns a handle with rings of its own, for one thread.
    ///
    /// Cost: allocates the rings and storage for each request that may be in flight.
    #[must_use]
    pub fn handle(&self) -> Handle {
        let (port, handle) = self.connector.desk();
        self.leader.inbox.send(driver::Ask::Attach(Box::new(port)));
        handle
    }

    /// Returns a pipeline with rings of its own, for one thread.
    ///
    /// Cost: as [`Cluster::handle`].
    #[must_use]
    pub fn pipeline(&self) -> Pipeline {
        let (port, pipeline) = connect(&self.connector);
        self.leader.inbox.send(driver::Ask::Attach(Box::new(port)));
        pipeline
    }

    /// Returns a reader that lets any thread read the leader's applied values from shared memory, in about 30 ns.
    ///
    /// It returns [`Read::Elsewhere`](crate::util::sync::lines::Read::Elsewhere) for long values and hashes, and for all keys
    /// unless the cluster was built with [`Builder::lines_max`].
    ///
    /// ```
    /// use quorate_engine::{embed::Cluster, sync::lines::Read};
    /// use std::time::{Duration, Instant};
    ///
    /// let cluster = Cluster::builder().lines_max(1000).build()?;
    /// let soon = Instant::now() + Duration::from_secs(5);
    /// let write = cluster.handle().set(b"px:ACME", b"100.25")?.wait(soon).expect("in time")?;
    ///
    /// let (mut reader, mut value) = (cluster.reader(), Vec::new());
    /// assert_eq!(reader.get(b"px:ACME", &mut value), Read::Value(write.id()));
    /// assert_eq!(value, b"100.25");
    /// assert!(reader.with(b"px:ACME", |_, price| price.starts_with(b"100.")));
    /// assert_eq!(reader.with(b"px:NONE", |found, price| (found, price.len())), (Read::Absent, 0));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn reader(&self) -> Reader {
        self.reader.clone()
    }

    /// Returns the status of each replica, leader first. The replicas are not sampled at the same instant.
    ///
    /// Cost: allocates, and blocks until both threads respond.
    #[must_use]
    pub fn status(&self) -> Vec<NodeStatus> {
        let mut nodes = self.leader.inbox.request_status().recv().unwrap_or_default();
        nodes.extend(self.followers.request_status().recv().unwrap_or_default());
        nodes
    }

    /// Executes a possibly stale read on one replica's applied state. Returns `None` if there is no such node.
    ///
    /// Cost: as [`Cluster::status`]. Intended for tests and debugging; reading through the leader is faster.
    #[must_use]
    pub fn peek(&self, node: NodeId, command: &Command<'_>) -> Option<Peeked> {
        let group = self.connector.map.group_of(slot_of(command.routing_key()));
        if node == LEADER {
            self.leader.inbox.peek(node, group, command)
        } else {
            self.followers.peek(node, group, command)
        }
    }

    /// Completes all accepted requests, waits for the followers to apply everything, and joins both threads. Requests
    /// that the leader has not yet accepted fail with [`RequestError::Stopped`].
    ///
    /// # Panics
    /// If a thread of the cluster has panicked: an invariant of the engine did not hold.
    pub fn stop(mut self) -> Stopped {
        self.leader.stop().flatten().expect("the leader's thread ends with what it saw, unless it panicked")
    }
}
