//! One RESP connection, as a value without I/O.
//!
//! ```text
//!   bytes ─▶ input ─▶ gates ─▶ tasks ─▶ (shard) ─▶ responses ─▶ output ─▶ bytes
//!                       ▲
//!   stage and time ─▶ parting
//! ```
//!
//! Its methods take facts and return decisions. `requests` runs the commands and submits the tasks, `connections` moves the bytes,
//! and `stages` supplies the stage. `.ci/layers` keeps their types, the transport and the clock out of this module.

pub(super) mod corks;
pub(crate) mod finish;
pub(crate) mod gates;
pub(crate) mod input;
pub(crate) mod meta;
pub(super) mod output;
pub(crate) mod parting;
pub(crate) mod plain;
pub(crate) mod rendering;
pub(crate) mod replies;
pub(super) mod started;
pub(crate) mod tasks;
#[cfg(test)]
mod tests;
pub(crate) mod transaction;
mod window;
pub(crate) mod write_options;

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_engine::ids::{GroupId, LogIndex};
use quorate_engine::router::ReadQueue;
use quorate_engine::time::Instant;
use quorate_resp::session::Session;
use quorate_resp::{Limits, Protocol};

use super::backlog::Backlog;
use crate::access::User;
use crate::context::pubsub::{Kind, is_about_keys};
use crate::context::stage::Stage;
use crate::cpu::origin::Origin;
use corks::Cork;
use finish::WallClock;
use gates::Gates;
use input::Input;
use parting::Parting;
use replies::{Replies, Waiting};
use tasks::Unsent;
use transaction::TransactionState;
use write_options::WriteOptions;

#[derive(Debug)]
pub(crate) struct Resp {
    pub(crate) input: Input,
    pub(crate) session: Session,
    /// `None` for `default`.
    pub(crate) user: Option<Arc<User>>,
    pub(crate) scope: Scope,
    /// On a per-CPU port: the groups of the shard when its latest `SCAN` began.
    pub(crate) scan_groups: Vec<GroupId>,
    pub(crate) protocol: Protocol,
    /// Whether each command waits for the previous one (`CLIENT ORDERED`).
    pub(crate) is_ordered: bool,
    /// Whether it receives invalidations (`CLIENT TRACKING`).
    pub(crate) is_tracking: bool,
    /// Whether it receives the events of the consistent core.
    pub(crate) is_watching_core: bool,
    /// The log positions of its latest writes, if it wants no invalidations for them.
    pub(crate) own_writes: VecDeque<(GroupId, LogIndex)>,
    pub(crate) replies: Replies,
    pub(crate) subscriptions: Vec<(Kind, Vec<u8>)>,
    pub(crate) write_options: WriteOptions,
    pub(crate) transaction: TransactionState,
    pub(crate) topology: Topology,
    pub(crate) reads: ReadQueue<Origin>,
    /// Whether it is in the backlog's list of connections with queued reads.
    pub(crate) is_listed: bool,
    pub(crate) parting: Parting,
    /// The name of its last command, or empty.
    pub(crate) last_command: &'static str,
    /// Whether that is due to be copied to the node's client list.
    pub(crate) is_command_due: bool,
    gates: Gates,
    /// The rest of its latest request.
    unsent: Option<Box<Unsent>>,
    /// How many of its requests are being submitted or rendered in slices. No further one begins meanwhile.
    sliced_len: usize,
    cork: Cork,
    /// Whether it handles no further request, and is closed after its last reply.
    has_ended: bool,
    wall_clock: WallClock,
}

/// What a new connection takes from its listener and its node.
pub(super) struct Setup {
    pub(super) scope: Scope,
    /// Whether the client came to an address that is advertised as a master.
    pub(super) is_cluster_client: bool,
    pub(super) is_ordered: bool,
    pub(super) topology: Topology,
    pub(super) request_limits: Limits,
    pub(super) pipeline_len_max: usize,
    /// The size of the CPU's log.
    pub(super) log_bytes: usize,
    /// Reads wait while more bytes of replies than this are held behind earlier ones.
    pub(super) held_bytes_max: usize,
    /// Counts the bytes of replies that all connections of the CPU hold.
    pub(super) held_counter: Rc<Cell<usize>>,
    pub(super) wall_clock: WallClock,
}

impl Resp {
    pub(super) fn new(now: Instant, session: Session, setup: Setup) -> Self {
        let scope = setup.scope;
        Self {
            input: Input::new(setup.request_limits),
            gates: Gates::new(&setup),
            session: if scope == Scope::Standalone { session.standalone() } else { session },
            user: None,
            scope,
            scan_groups: Vec::new(),
            protocol: Protocol::V2,
            is_ordered: setup.is_ordered,
            is_tracking: false,
            is_watching_core: false,
            own_writes: VecDeque::new(),
            replies: Replies::new(setup.held_counter),
            unsent: None,
            sliced_len: 0,
            cork: Cork::default(),
            has_ended: false,
            last_command: "",
            is_command_due: false,
            subscriptions: Vec::new(),
            write_options: WriteOptions::default(),
            transaction: TransactionState::default(),
            topology: setup.topology,
            reads: ReadQueue::default(),
            is_listed: false,
            parting: Parting::new(now, setup.is_cluster_client),
            wall_clock: setup.wall_clock,
        }
    }

    /// Frees the capacity that its earlier requests have needed.
    pub(crate) fn release_buffers(&mut self) {
        self.input.release_buffers();
        self.replies.release_buffers();
        self.reads.release_buffers();
    }

    /// Returns the size of its unhandled input, its open transaction and the replies that it holds back.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.input.buffered_bytes() + self.transaction.queued_bytes() + self.replies.held_bytes()
    }

    /// Ends the connection. Returns whether the close has to wait for outstanding replies.
    pub(crate) fn defer_close(&mut self) -> bool {
        self.has_ended |= !self.replies.is_empty();
        !self.replies.is_empty()
    }

    /// Whether one of its requests is being submitted or rendered in slices.
    #[inline]
    pub(crate) fn has_sliced(&self) -> bool {
        self.sliced_len > 0
    }

    /// Whether it has subscribed to key events.
    pub(crate) fn has_key_events(&self) -> bool {
        self.subscriptions.iter().any(|(_, name)| is_about_keys(name))
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Whether the client has closed its side. Requests behind a blocked one must not hide that, or it would take an
    /// element that nobody receives.
    pub(crate) fn has_left(&self) -> bool {
        // A client that is closed by a stop still gets its replies.
        (self.has_ended && !self.parting.is_last()) || (self.gates.is_blocked && self.input.has_read_to_end())
    }

    /// Discards the request id, because the command that it was given for is not submitted. Inside a transaction, such a
    /// command has been refused, which aborts the transaction.
    pub(crate) fn forget_request(&mut self) {
        self.write_options.take_request();
        self.transaction.record_refusal();
    }

    /// Reserves the reply to a request that is not about keys, and returns its sequence number. Later writes wait for it.
    pub(crate) fn expect(&mut self, waiting: Waiting) -> u64 {
        let sequence = self.replies.add(waiting);
        self.replies.session_mut().claim_all(sequence);
        sequence
    }

    /// Schedules its queued reads, if it has any, for this turn.
    #[inline]
    pub(crate) fn schedule_reads<C: Copy + Ord>(&mut self, conn: C, backlog: &mut Backlog<C>) {
        if !self.reads.is_empty() {
            if !core::mem::replace(&mut self.is_listed, true) {
                backlog.push_reading(conn);
            }
            backlog.retry_reads();
        }
    }
}

/// The time, and the stage that the connection's CPU is in.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(super) now: Instant,
    pub(super) stage: Stage,
    pub(super) stage_since: Instant,
    /// Whether the CPU refuses all new requests.
    pub(super) is_stopping: bool,
}

impl Moment {
    #[inline]
    fn time_in_stage(self) -> Duration {
        self.now.since(self.stage_since)
    }
}

/// Which keys a listener is meant for. A RESP listener enumerates only those.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// All keys: the base port.
    Cluster,
    /// The keys of the groups that this CPU leads: a per-CPU port.
    Shard,
    /// The keys of the [numbered databases](quorate_resp::database): `listen.standalone`.
    Standalone,
}

/// What a client knows of the masters, as a count of the CPU's handovers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Topology {
    /// The count when it connected or was told to refresh. Its slot map may be older.
    Unknown(u64),
    /// The count when it fetched the slot map.
    Fetched(u64),
}
