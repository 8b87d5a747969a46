//! The state of one RESP connection.

pub(super) mod corks;
pub(crate) mod finish;
pub(crate) mod gates;
pub(crate) mod input;
pub(crate) mod meta;
pub(crate) mod parting;
pub(crate) mod replies;
pub(crate) mod transaction;
pub(crate) mod write_options;

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_engine::ids::{GroupId, LogIndex};
use quorate_engine::router::{Effect, ReadQueue};
use quorate_engine::serving::Response;
use quorate_resp::session::Session;
use quorate_resp::{Parser, Protocol};

use super::backlog::Backlog;
use super::budget::Budget;
use super::scope::{Scope, Topology};
use crate::access::User;
use crate::context::pubsub::Kind;
use crate::cpu::env::Env;
use crate::cpu::origin::Origin;
use crate::io::transport::ConnId;
use corks::Cork;
use finish::Finish;
use parting::{Parting, Step};
use replies::{Read, Replies, Waiting};
use transaction::TransactionState;
use write_options::WriteOptions;

/// How many of a connection's latest writes are remembered, to suppress their invalidations.
const OWN_WRITES_MAX: usize = 64;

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
    pub(super) cork: Cork,
    /// Whether it takes no more bytes for now.
    pub(crate) is_congested: bool,
    /// Whether no further request will be handled.
    pub(crate) has_ended: bool,
    pub(crate) subscriptions: Vec<(Kind, Vec<u8>)>,
    pub(crate) write_options: WriteOptions,
    pub(crate) transaction: TransactionState,
    /// Whether its latest `VV` command must be answered before the next one starts.
    pub(crate) awaits_versioned: bool,
    /// Set while its next request waits for the CPUs to follow changes or messages.
    pub(crate) following: Option<Following>,
    /// Whether its only request in flight is a blocking command on keys, which later ones wait for.
    pub(crate) is_blocked: bool,
    pub(crate) topology: Topology,
    pub(crate) reads: ReadQueue<Origin>,
    /// Whether it is in the backlog's list of connections with queued reads.
    pub(crate) is_listed: bool,
    pub(crate) parting: Parting,
}

/// A wait for the CPUs to follow what a request subscribes to.
#[derive(Debug)]
pub(crate) struct Following {
    /// The sequence number of its first query.
    pub(crate) first: u64,
    /// Why a CPU has not confirmed. It is the reply to the request.
    pub(crate) error: Option<String>,
}

/// The requests that a connection has sent.
#[derive(Debug, Default)]
pub(crate) struct Input {
    /// `None` while requests are being handled, and after `QUIT` or a protocol error.
    pub(crate) parser: Option<Parser>,
    /// What was received, and how many of its bytes are handled.
    pub(crate) bytes: Vec<u8>,
    pub(crate) handled: usize,
    /// Whether the next request waits for replies to leave.
    pub(crate) is_stalled: bool,
    /// Whether more input follows the request that is being handled.
    pub(crate) is_pipelined: bool,
    /// Whether the input that is being handled has replies in the output, and no flush is scheduled for them.
    pub(super) has_unflushed: bool,
    /// Its share of the input that was read while it was stalled, and whether that reached the end of the stream.
    pub(super) read_ahead_bytes: usize,
    pub(super) has_read_to_end: bool,
}

impl Resp {
    pub(super) fn new(env: &Env, session: Session, (scope, parting): (Scope, Parting), budget: &Budget) -> Self {
        let session = session.with_error_codes(env.facts.settings.error_codes());
        Self {
            input: Input { parser: Some(Parser::new(env.facts.resp_limits())), ..Input::default() },
            session: if scope == Scope::Standalone { session.standalone() } else { session },
            user: None,
            scope,
            scan_groups: Vec::new(),
            protocol: Protocol::V2,
            is_ordered: env.facts.settings.are_clients_ordered(),
            is_tracking: false,
            is_watching_core: false,
            own_writes: VecDeque::new(),
            replies: Replies::new(budget.held_counter()),
            cork: Cork::default(),
            is_congested: false,
            has_ended: false,
            subscriptions: Vec::new(),
            write_options: WriteOptions::default(),
            transaction: TransactionState::default(),
            awaits_versioned: false,
            following: None,
            is_blocked: false,
            topology: Topology::Unknown(env.handovers.count()),
            reads: ReadQueue::default(),
            is_listed: false,
            parting,
        }
    }

    /// Notes whether the next input begins a batch of requests, or is the rest of one; see `corks`.
    #[inline]
    pub(crate) fn begin_input(&mut self) {
        let is_rest = !self.input.bytes.is_empty() && self.cork.is_in_batch(self.replies.first());
        self.cork.begin_input(self.replies.is_empty() || is_rest);
    }

    /// Frees the capacity that its earlier requests have needed.
    pub(crate) fn release_buffers(&mut self) {
        // An allocator may keep the whole block when it is asked to shrink it.
        if self.input.bytes.capacity() > 2 * self.input.bytes.len() {
            self.input.bytes = self.input.bytes.clone();
        }
        self.input.parser.iter_mut().for_each(Parser::release_buffers);
        self.replies.release_buffers();
        self.reads.release_buffers();
    }

    /// Records the end of the stream. Returns whether buffered requests have to be handled before it counts.
    pub(crate) fn defer_end(&mut self) -> bool {
        self.input.has_read_to_end = self.input.is_stalled;
        self.input.is_stalled
    }

    /// Whether the client has closed its side. Requests behind a blocked one must not hide that, or it would take an
    /// element that nobody receives.
    pub(crate) fn has_left(&self) -> bool {
        // A client that is closed by a stop still gets its replies.
        (self.has_ended && self.parting.step() != Step::Last) || (self.is_blocked && self.input.has_read_to_end)
    }

    /// Whether the client follows `MOVED`, and its next request would mean the same on another connection.
    pub(crate) fn may_be_redirected(&self) -> bool {
        self.parting.is_cluster_client()
            && !self.replies.is_muted
            && !self.is_in_transaction()
            && self.write_options.is_empty()
    }

    /// Whether a stop closes it once its input is handled.
    #[inline]
    pub(crate) fn is_due_to_close(&self) -> bool {
        self.parting.step() == Step::Last && !self.is_in_transaction()
    }

    fn is_in_transaction(&self) -> bool {
        self.transaction.is_open() || self.transaction.has_watches() || self.transaction.is_watch_in_flight()
    }

    /// Forgets the id that was given for the next command: that has come, and was none that is executed once.
    /// Inside a transaction such a command was refused, which aborts the transaction.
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

    /// Has the queued reads, if there are any, looked at in this turn.
    #[inline]
    pub(crate) fn schedule_reads(&mut self, conn: ConnId, backlog: &mut Backlog<ConnId>) {
        if !self.reads.is_empty() {
            if !core::mem::replace(&mut self.is_listed, true) {
                backlog.push_reading(conn);
            }
            backlog.retry_reads();
        }
    }

    /// Records where the response to one part of a request stands in the log. Returns how the reply is made.
    #[inline(always)]
    pub(crate) fn record(
        &mut self,
        env: &Env,
        (sequence, part): (u64, u32),
        response: &Response<'_>,
    ) -> Option<Finish> {
        let waiting = self.replies.waiting(sequence)?;
        let (finish, effect) = (waiting.finish, waiting.effect);
        waiting.meta.note(response);
        if waiting.is_lookup
            && let Response::Done(_, answer) = response
        {
            env.counters().keyspace.record_lookup(answer);
        }
        if waiting.is_spared
            && let Some(at) = response.position()
        {
            self.own_writes.truncate(OWN_WRITES_MAX - 1);
            self.own_writes.push_front((at.group, at.id.index));
        }
        if let Some(kept) = waiting.kept.iter().position(|(of, _)| *of == part) {
            let (_, keys) = waiting.kept.swap_remove(kept);
            let at = match response {
                // A transaction may have overwritten what it read.
                Response::Done(at, _) if effect == Effect::Write => Some((at.group, at.id.index.previous())),
                Response::Done(at, _) => Some((at.group, at.id.index)),
                Response::Accepted(_) | Response::Failed(_) => None,
            };
            self.replies.note_read(sequence, Read { keys, at });
        }
        if let Response::Failed(failed) = response
            && let Some(following) = self.following.as_mut().filter(|following| sequence >= following.first)
        {
            following.error = Some(failed.text.clone());
        }
        response.record(self.replies.session_mut(), sequence, effect);
        if self.transaction.is_watch_in_flight() {
            self.transaction.finish_watch(response);
        }
        Some(finish)
    }
}
