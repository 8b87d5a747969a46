//! Connections that speak RESP: reading requests, sending them on, writing replies in order.
//!
//! A request is parsed where it was received, turned into engine commands, and sent to the groups of its keys. Replies
//! leave in the order of the requests. A read sees the connection's earlier writes, a write waits for its earlier reads, and
//! `PUBLISH` waits for its earlier writes. Pipelined commands for different groups otherwise run concurrently, unless
//! `CLIENT ORDERED` is on.
//!
//! # Bounds
//! A connection that owes `limits.pipeline_max` replies, or does not read them, has no further requests executed. Up to
//! `limits.output_max` of its input is still buffered, so that a client that writes a whole pipeline before it reads does not
//! deadlock. A connection that lets `limits.output_max` of output pile up (subscribers can) is closed, and a longer reply is
//! refused; see `budget`. Connections with long pipelines take turns; see `backlog`.

mod lookahead;
mod reads;
mod submit;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_engine::ids::{EntryId, GroupId, LogIndex};
use quorate_engine::machine::command::Command;
use quorate_engine::router::Effect;

use crate::config::Door;
use crate::io::clock;
use crate::io::transport::{Close, ConnId, PeerAddr};
use crate::protocol::resp::plan::{Context, Part, Plan};
use crate::protocol::resp::session::{ClientRecord, Outcome, Session, Tracking};
use crate::protocol::resp::table::CommandId;
use crate::protocol::resp::table::{CommandSpec, Flags};
use crate::protocol::resp::{Args, Encoder, Parsed, Parser, Protocol, Trust};
use crate::server::access::User;

use super::corks::{Appended, Cork};
use super::replies::{Parts as ReplyParts, Read, Replies, Waiting};
use super::scope::{Narrowed, Scope};
use super::table::Conn;
use super::transaction::{self, TransactionState};
use super::view::View;
use super::write_options::Brings;
use crate::server::context::key_counters::is_lookup;
use crate::server::context::pubsub::Kind;
use crate::server::cpu::Cpu;
use crate::server::cpu::commands::server::Finish;
use crate::server::cpu::commands::{self, plan};
use crate::server::cpu::front::Front;
use crate::server::cpu::introspection::coherence;
use crate::server::cpu::requests::outcome::Ending;
use lookahead::Lookahead;
use reads::QueuedReads;

/// One connection.
#[derive(Debug)]
pub(crate) struct Resp {
    /// `None` while its requests are being handled.
    parser: Option<Parser>,
    /// What was received, and how many of its bytes are handled.
    input: Vec<u8>,
    handled: usize,
    /// `None` while it handles a request.
    session: Option<Box<Session>>,
    /// `None` for `default`.
    pub(crate) user: Option<Arc<User>>,
    pub(crate) scope: Scope,
    /// On a per-CPU port: the groups of the shard when its latest `SCAN` began.
    pub(crate) scan_groups: Vec<GroupId>,
    /// What it speaks.
    pub(crate) protocol: Protocol,
    /// Whether replies carry their log position (`CLIENT META`).
    pub(crate) has_meta: bool,
    /// Whether it reads from this node, and waits with its writes until all nodes agree.
    reads_here: bool,
    /// Whether each command waits for the previous one (`CLIENT ORDERED`).
    pub(crate) is_ordered: bool,
    /// Whether it receives invalidations (`CLIENT TRACKING`).
    pub(crate) is_tracking: bool,
    /// The log positions of its latest writes, if it wants no invalidations for them.
    pub(crate) own_writes: VecDeque<(GroupId, LogIndex)>,
    spares_own: bool,
    pub(crate) replies: Replies,
    cork: Cork,
    /// Whether it takes no more bytes for now.
    pub(crate) is_congested: bool,
    /// Whether reading waits for replies to leave.
    is_stalled: bool,
    /// Whether the peer will send nothing more.
    pub(crate) has_ended: bool,
    /// What it listens to.
    pub(crate) subscriptions: Vec<(Kind, Vec<u8>)>,
    /// The fencing tokens and request id for its writes.
    pub(crate) brings: Brings,
    pub(crate) transaction: TransactionState,
    /// Whether its latest `VV` command must be answered before the next one starts.
    pub(crate) awaits_versioned: bool,
    reads: QueuedReads,
    /// Whether more input follows the request that is being handled.
    pub(crate) is_pipelined: bool,
    /// Its share of the input that was read while it was stalled, and whether that reached the end of the stream.
    read_ahead_bytes: usize,
    has_read_to_end: bool,
}

/// What to do with a request that was parsed.
pub(crate) enum Step {
    /// It was handled.
    Handled,
    /// It must wait until all replies before it have left.
    Stall,
    /// The connection is to be closed after what it is owed.
    Close,
}

impl Front {
    pub(crate) fn accept_resp(&mut self, scope: Scope, conn: ConnId, peer: PeerAddr) {
        let clients_max = self.facts.settings.limits().clients_len_max;
        if self.shared.clients.len() >= clients_max {
            let _ = self.outbox.send(conn, b"-ERR max number of clients reached\r\n");
            return self.outbox.close(conn, Close::AfterFlush);
        }
        let accepted = &self.shared.counters(self.id).connections;
        // Only this thread writes it, except for a statistics reset.
        accepted.fetch_add(1, Ordering::Relaxed);
        let limits = self.facts.resp_limits();
        let listen = self.facts.settings.listen();
        let local = if scope == Scope::Shard { listen.of_cpu(Door::Resp, self.id) } else { listen.resp }.to_string();
        let now_us = clock::wall_clock_ns() / 1000;
        let record = ClientRecord::new(self.client_number(conn), peer.to_string(), local, now_us);
        self.shared.clients.insert(record.id, record.clone());
        let session = commands::session(record, &View::new(self));
        let resp = Resp {
            parser: Some(Parser::new(limits)),
            input: Vec::new(),
            handled: 0,
            session: Some(Box::new(session)),
            user: None,
            scope,
            scan_groups: Vec::new(),
            protocol: Protocol::V2,
            has_meta: false,
            reads_here: false,
            is_ordered: self.facts.settings.are_clients_ordered(),
            is_tracking: false,
            own_writes: VecDeque::new(),
            spares_own: false,
            replies: Replies::new(self.budget.held_counter()),
            cork: Cork::default(),
            is_congested: false,
            is_stalled: false,
            has_ended: false,
            subscriptions: Vec::new(),
            brings: Brings::default(),
            transaction: TransactionState::default(),
            awaits_versioned: false,
            reads: QueuedReads::default(),
            is_pipelined: false,
            read_ahead_bytes: 0,
            has_read_to_end: false,
        };
        self.conns.insert(conn, Conn::Resp(Box::new(resp)));
    }

    pub(crate) fn forget_client(&mut self, conn: ConnId, resp: &mut Resp) {
        self.backlog.forget(conn);
        self.budget.read_ahead(&mut resp.read_ahead_bytes, 0);
        self.forget_readers(conn);
        for (place, resource) in resp.replies.take_leases() {
            self.orphans.add(conn, place, resource);
        }
        self.shared.clients.remove(&self.client_number(conn));
        self.shared.client_users.remove(&self.client_number(conn));
        self.drop_subscriptions(conn, &resp.subscriptions);
        if resp.is_tracking {
            self.stop_tracking(conn);
        }
        self.stop_watching(conn);
    }

    /// Answers the request that is being handled, now or as soon as those before it are answered.
    pub(crate) fn reply_now(&mut self, conn: ConnId, write: impl FnOnce(&mut Encoder<'_, Vec<u8>>)) {
        let Some(resp) = self.conns.resp_mut(conn) else { return };
        let protocol = resp.protocol;
        if resp.replies.is_muted {
            return;
        }
        if !resp.replies.is_empty() {
            let mut buffer = resp.replies.buffer();
            write(&mut Encoder::new(&mut buffer, protocol));
            return resp.replies.add_ready(buffer);
        }
        match self.outbox.buffer(conn) {
            Ok(buffer) => write(&mut Encoder::new(buffer.as_vec(), protocol)),
            Err(_) => self.outbox.close(conn, Close::Now),
        }
    }

    /// Takes an answer to part of a request, and writes the reply once it is whole and its turn has come.
    pub(crate) fn finish_resp(&mut self, conn: ConnId, place: u64, part: u32, ending: &Ending<'_>) {
        let Some(resp) = self.conns.resp_mut(conn) else { return self.orphans.note(conn, place, ending) };
        let (has_ended, mut finish) = (resp.has_ended, None);
        if let Some(waiting) = resp.replies.waiting(place) {
            finish = Some(waiting.finish);
            if let Some(resource) = waiting.lease.take_if(|_| has_ended) {
                self.orphans.add(conn, place, resource);
                self.orphans.note(conn, place, ending);
            }
            waiting.meta.note(ending);
            if waiting.is_lookup
                && let Ending::Done { answer, .. } = ending
            {
                self.shared.counters(self.id).keyspace.record_lookup(answer);
            }
            let (effect, is_spared) = (waiting.effect, waiting.is_spared);
            resp.record_outcome((place, effect, is_spared), ending);
        }
        if resp.transaction.is_watch_in_flight() {
            resp.transaction.finish_watch(ending);
        }
        if resp.is_tracking {
            resp.note_read(place, part, ending);
        }
        // A node that fails is one line among the others': it does not make the whole reply fail.
        let is_version = finish == Some(Finish::Versions);
        let version = if is_version { coherence::version(ending) } else { Vec::new() };
        let ending = if is_version { &Ending::of_node(&version) } else { ending };
        if resp.replies.record(place, part, ending, self.budget.reply_bytes_max()) != Some(true) {
            return;
        }
        if let Some(Finish::Streams | Finish::Changes) = finish {
            let goes_on = match resp.replies.waiting(place) {
                Some(Waiting { parts: ReplyParts::Many { answers, error: None, .. }, .. }) => {
                    self.readers.hear((conn, place), answers)
                }
                Some(_) | None => self.readers.on_scan_failed((conn, place)),
            };
            if goes_on {
                return resp.replies.ask_again(place);
            }
            self.forget_reader((conn, place));
        }
        self.reply(conn, place, ending);
    }

    /// Writes the reply to a request whose answers are all there, or which waits no longer for them.
    pub(crate) fn reply(&mut self, conn: ConnId, place: u64, ending: &Ending<'_>) {
        let Some(resp) = self.conns.resp_mut(conn) else { return };
        let protocol = resp.protocol;
        if let Some(waiting) = resp.replies.waiting(place)
            && let Some(started) = &waiting.started
        {
            self.timings.push(conn, waiting.effect, started);
        }
        if resp.replies.is_first(place) {
            let Ok(buffer) = self.outbox.corked_buffer(conn) else { return self.outbox.close(conn, Close::Now) };
            let is_first = buffer.is_empty();
            if let Some(waiting) = resp.replies.waiting(place).filter(|waiting| waiting.is_wanted) {
                waiting.write_reply(ending, protocol, buffer.as_vec());
            }
            resp.replies.pop_first();
            while let Some(ready) = resp.replies.take_ready() {
                buffer.extend_from_slice(&ready);
                resp.replies.recycle(ready);
            }
            let (count, owed) = (resp.replies.first() - place, resp.replies.len() as u64);
            let appended = Appended { count, is_first, output_bytes: buffer.len(), owed };
            // The delay of an invalidation counts from now, and assumes that the reply leaves in this turn.
            if resp.is_tracking || !self.corks.hold(self.now, conn, &mut resp.cork, appended) {
                self.outbox.uncork(conn);
            }
        } else {
            let mut buffer = resp.replies.buffer();
            if let Some(waiting) = resp.replies.waiting(place).filter(|waiting| waiting.is_wanted) {
                waiting.write_reply(ending, protocol, &mut buffer);
            }
            resp.replies.set_ready(place, buffer);
        }
        if resp.is_tracking {
            self.note_reads(conn);
        }
        if self.timings.is_full() {
            self.record_timings();
        }
        self.after_replies(conn);
    }

    /// Sends the replies that were held back for long enough.
    #[inline]
    pub(crate) fn expire_corks(&mut self) {
        while let Some(conn) = self.corks.pop_due(self.now) {
            if self.conns.resp_mut(conn).is_some_and(|resp| resp.cork.expire(self.now)) {
                self.outbox.uncork(conn);
            }
        }
    }

    /// Lets a connection go on, or closes it, after some of its requests were answered.
    fn after_replies(&mut self, conn: ConnId) {
        let Some(resp) = self.conns.resp_mut(conn) else { return };
        resp.schedule_reads(conn, &mut self.backlog);
        if resp.replies.is_empty() && resp.has_ended {
            self.outbox.close(conn, Close::AfterFlush);
        } else if resp.is_stalled {
            self.backlog.push(conn);
        }
    }
}

/// Input buffer capacity, in bytes, that a connection retains for partial requests. The excess is freed once they
/// complete.
const INPUT_KEPT_MAX: usize = 256 << 10;

impl Cpu {
    pub(crate) fn resp_received(&mut self, conn: ConnId, bytes: &[u8]) {
        self.front.wall_now_ns = clock::wall_clock_ns();
        self.front.obey_kills();
        self.front.record_activity(conn);
        let Some(resp) = self.front.conns.resp_mut(conn) else { return };
        let Some(mut parser) = resp.parser.take() else { return };
        resp.is_stalled = false;
        let had_ended = resp.has_ended;
        let (mut input, mut handled) = (core::mem::take(&mut resp.input), resp.handled);
        if input.is_empty() {
            let consumed = self.handle_requests(conn, &mut parser, bytes);
            input.extend_from_slice(&bytes[consumed..]);
        } else {
            input.extend_from_slice(bytes);
            handled += self.handle_requests(conn, &mut parser, &input[handled..]);
            // Megabytes may be handled a few requests at a time: they are not moved for each of those.
            if 2 * handled >= input.len() {
                input.drain(..core::mem::take(&mut handled));
            }
        }
        if let Some(resp) = self.front.conns.resp_mut(conn) {
            // Nothing is parsed after `QUIT` or a protocol error, but outstanding replies are still sent.
            resp.parser = Some(parser).filter(|_| had_ended || !resp.has_ended);
            if input.len() <= INPUT_KEPT_MAX && input.capacity() > INPUT_KEPT_MAX {
                input.shrink_to(INPUT_KEPT_MAX);
            }
            (resp.input, resp.handled) = (input, handled);
        }
        self.front.throttle(conn);
        self.end_full_batch();
    }

    /// Handles what connections have received and could not be handled before. Returns whether there was any.
    #[inline(never)]
    pub(crate) fn resume_clients(&mut self) -> bool {
        let mut has_any = false;
        // What is resumed may stall and be resumed again; that comes in the next turn.
        for _ in 0..self.front.backlog.len() {
            let Some(conn) = self.front.backlog.pop() else { break };
            let Some(resp) = self.front.conns.resp_mut(conn) else { continue };
            if !resp.is_congested && resp.is_stalled && resp.parser.is_some() {
                has_any = true;
                self.resp_received(conn, &[]);
            } else {
                self.front.throttle(conn);
            }
        }
        has_any
    }

    /// Handles the requests in `bytes`; returns how many bytes are done with.
    fn handle_requests(&mut self, conn: ConnId, parser: &mut Parser, bytes: &[u8]) -> usize {
        let (mut start, mut lookahead) = (0, Lookahead::default());
        loop {
            let Some(resp) = self.front.conns.resp_mut(conn) else { return bytes.len() };
            if !self.front.outbox.is_open(conn) {
                return bytes.len();
            }
            let pipeline_max = self.front.facts.settings.limits().pipeline_len_max;
            let (owed, elsewhere) = (resp.replies.len(), self.front.router.remote_len());
            let is_full = owed >= pipeline_max || self.front.is_congested(conn);
            if is_full || (start < bytes.len() && !self.front.backlog.admit(conn, owed, elsewhere)) {
                self.stall(conn);
                return start;
            }
            let Some(resp) = self.front.conns.resp_mut(conn) else { return bytes.len() };
            let trust = resp.session.as_ref().map_or(Trust::Unauthenticated, |session| session.trust());
            let rest = &bytes[start..];
            if self.engine.has_many_groups() {
                // An ordered connection stops after each request.
                lookahead.advance(&mut self.engine, &self.front.router, rest, !resp.is_ordered);
            }
            match parser.parse(rest, trust) {
                Parsed::Complete { consumed } => {
                    let args = parser.args(rest);
                    resp.is_pipelined = consumed < rest.len();
                    if !args.is_empty() {
                        match self.handle_command(conn, args) {
                            Step::Handled => self.front.count_command(),
                            // The request may wait only for queued reads that can be answered at once.
                            Step::Stall if self.answer_reads(conn, &mut reads::Allowance::default()) => continue,
                            Step::Stall => {
                                self.stall(conn);
                                return start;
                            }
                            Step::Close => {
                                self.front.count_command();
                                self.close_after_replies(conn);
                                return bytes.len();
                            }
                        }
                    }
                    start += consumed;
                }
                Parsed::Incomplete { consumed, .. } => return start + consumed,
                Parsed::Refused { consumed, refusal } => {
                    start += consumed;
                    self.front.forget_request(conn);
                    self.front.reply_now(conn, |out| out.error(&refusal.to_string()));
                }
                Parsed::Error(error) => {
                    self.front.reply_now(conn, |out| out.error(&error.to_string()));
                    self.close_after_replies(conn);
                    return bytes.len();
                }
            }
        }
    }

    fn stall(&mut self, conn: ConnId) {
        if let Some(resp) = self.front.conns.resp_mut(conn) {
            resp.is_stalled = true;
        }
    }

    fn close_after_replies(&mut self, conn: ConnId) {
        // EOF cannot be detected while reading is paused.
        self.front.end_readers(conn);
        let Some(resp) = self.front.conns.resp_mut(conn) else { return };
        if resp.replies.is_empty() {
            self.front.outbox.close(conn, Close::AfterFlush);
        } else {
            resp.has_ended = true;
            self.front.outbox.pause_reading(conn);
        }
    }

    fn handle_command(&mut self, conn: ConnId, args: Args<'_>) -> Step {
        let Some(resp) = self.front.conns.resp_mut(conn) else { return Step::Close };
        if !resp.replies.is_empty()
            && (resp.is_ordered || resp.transaction.is_watch_in_flight() || changes_the_connection(args, resp.protocol))
        {
            return Step::Stall;
        }
        let is_trusted = resp.session.as_ref().is_some_and(|session| session.trust() == Trust::Authenticated);
        let (is_queueing, is_default) = (resp.transaction.is_open(), resp.user.is_none());
        if let Some(step) = resp.user.clone().and_then(|user| self.deny_request(conn, &user, args)) {
            return step;
        }
        if is_trusted
            && is_default
            && !is_queueing
            && let Some(reply) = self.debug_command(args)
        {
            self.front.reply_now(conn, |out| out.encoded(reply.as_bytes()));
            return Step::Handled;
        }
        if is_trusted
            && !is_queueing
            && let Some(text) = self.front.refuse_at_cache(args)
        {
            self.front.reply_now(conn, |out| out.error(&text));
            return Step::Handled;
        }
        let Some(resp) = self.front.conns.resp_mut(conn) else { return Step::Close };
        let Some(mut session) = resp.session.take() else { return Step::Close };
        let mut reply = core::mem::take(&mut self.front.reply);
        reply.clear();
        let said = session.said();
        session.set_queueing(is_queueing);
        let outcome = session.dispatch(args, &mut View::new(&self.front), &mut reply);
        let answered = session.record().last_command;
        match answered {
            Some(CommandId::ClientTracking | CommandId::Hello | CommandId::Reset) => {
                self.change_tracking(conn, session.record().tracking.as_ref());
            }
            Some(CommandId::ClientKill) => self.finish_kills(conn),
            _ => {}
        }
        self.front.give_back(conn, session);
        if let Some(CommandId::Auth | CommandId::Hello | CommandId::Reset) = answered {
            self.front.follow_login(conn);
        }
        if !reply.is_empty() {
            self.front.reply_now(conn, |out| out.encoded(&reply));
        }
        self.front.reply = reply;
        if !matches!(outcome, Outcome::Forward { .. }) {
            self.front.forget_request(conn);
        }
        match outcome {
            Outcome::Answered => Step::Handled,
            Outcome::Reset => {
                self.front.reset(conn);
                Step::Handled
            }
            Outcome::Close => Step::Close,
            Outcome::Forward { spec, is_reply_wanted, is_tracked } => {
                let step = self.forward(conn, spec, args, (is_reply_wanted, is_tracked));
                if let Step::Stall = step
                    && let Some(session) = self.front.conns.resp_mut(conn).and_then(Resp::session_mut)
                {
                    session.say_again(said);
                }
                step
            }
        }
    }

    /// Applies a connection's `CLIENT TRACKING` setting.
    fn change_tracking(&mut self, conn: ConnId, wanted: Option<&Tracking>) {
        let Some(resp) = self.front.conns.resp_mut(conn) else { return };
        let was_tracking = core::mem::replace(&mut resp.is_tracking, wanted.is_some());
        resp.spares_own = wanted.is_some_and(|wanted| wanted.spares_own);
        resp.own_writes.clear();
        self.follow_tracking(conn, was_tracking, wanted);
    }

    /// Dispatches a command to the owner of its data.
    fn forward(
        &mut self,
        conn: ConnId,
        spec: &'static CommandSpec,
        args: Args<'_>,
        (is_wanted, is_tracked): (bool, bool),
    ) -> Step {
        if self.front.is_held_back(conn, spec) || self.front.delays_versioned(conn, spec) {
            return Step::Stall;
        }
        if transaction::is_control(spec)
            || self.front.conns.resp_mut(conn).is_some_and(|resp| resp.transaction.is_open())
        {
            return self.transact(conn, spec, args, (is_wanted, is_tracked));
        }
        if self.front.is_stopping {
            self.front.forget_request(conn);
            if is_wanted {
                let text = "UNAVAILABLE this node is shutting down; connect to another node";
                self.front.reply_now(conn, |out| out.error(text));
            }
            return Step::Handled;
        }
        let context = self.plan_context();
        let mut parts = core::mem::take(&mut self.parts);
        let step = match plan(spec, args, &context, &mut parts) {
            Ok(Plan::Elsewhere) => {
                self.front.forget_request(conn);
                self.mute(conn, !is_wanted && !is_confirmed(spec.id));
                let step = self.serve(conn, spec, args);
                self.mute(conn, false);
                step
            }
            Ok(plan) => match self.front.narrow(conn, spec.id, plan, &parts) {
                Narrowed::Empty(reply) => {
                    self.front.forget_request(conn);
                    if is_wanted {
                        self.front.reply_now(conn, |out| out.encoded(reply.as_bytes()));
                    }
                    Step::Handled
                }
                Narrowed::Run(plan, groups) => {
                    let (groups, is_lookup) = (groups.as_deref(), is_lookup(spec.id));
                    let lease = if spec.id == CommandId::LeaseGrant { args.get(1) } else { None };
                    let key = spec.keys.and_then(|keys| args.get(keys.first.into())).unwrap_or_default();
                    self.run_plan(
                        conn,
                        Wish { plan, spec, key, is_wanted, is_tracked, is_lookup, lease, groups },
                        &parts,
                    )
                }
            },
            Err(error) => {
                self.front.forget_request(conn);
                if is_wanted {
                    self.front.reply_now(conn, |out| out.error(&error.to_string()));
                }
                Step::Handled
            }
        };
        self.parts = parts;
        step
    }

    /// Prepares for planning a request.
    #[inline]
    pub(crate) fn plan_context(&mut self) -> Context {
        self.parts.set_version(self.front.shared.feature_version(), self.front.run.is_none());
        Context {
            map: self.front.facts.placement.slots(),
            wall_now_ns: self.front.wall_now_ns,
            random: self.front.random(),
        }
    }

    /// Sets whether the reply to the current request is suppressed.
    pub(crate) fn mute(&mut self, conn: ConnId, is_muted: bool) {
        if let Some(resp) = self.front.conns.resp_mut(conn) {
            resp.replies.is_muted = is_muted;
        }
    }
}

/// Whether the reply to a request tells what keys hold.
fn reads_keys(parts: &crate::protocol::resp::plan::Parts) -> bool {
    let reads = |part: Part<'_>| Command::decode(part.command).is_ok_and(|read| read.read_keys().next().is_some());
    (!parts.has_writes() || parts.queued().is_some()) && parts.iter().any(reads)
}

/// Whether a command is answered even if no reply is wanted: with what it has changed about messages that are.
fn is_confirmed(id: CommandId) -> bool {
    matches!(
        id,
        CommandId::Subscribe
            | CommandId::Psubscribe
            | CommandId::Ssubscribe
            | CommandId::LeaseWatch
            | CommandId::SmWatch
            | CommandId::Unsubscribe
            | CommandId::Punsubscribe
            | CommandId::Sunsubscribe
    )
}

/// How many of a connection's latest writes are remembered, to suppress their invalidations.
const OWN_WRITES_MAX: usize = 64;

/// A data command that is to be executed.
#[derive(Clone, Copy)]
pub(crate) struct Wish<'a> {
    plan: Plan,
    spec: &'static CommandSpec,
    /// Its first key, for the slow log.
    key: &'a [u8],
    is_wanted: bool,
    /// Whether the client caches what it reads.
    is_tracked: bool,
    /// The resource whose lease it asks for.
    lease: Option<&'a [u8]>,
    is_lookup: bool,
    /// The groups that a fan-out goes to; `None` for all.
    groups: Option<&'a [GroupId]>,
}

impl Wish<'_> {
    pub(crate) fn new(plan: Plan, spec: &'static CommandSpec, (is_wanted, is_tracked): (bool, bool)) -> Self {
        Self { plan, spec, key: b"", is_wanted, is_tracked, is_lookup: false, lease: None, groups: None }
    }
}

/// Whether a request changes how later replies are written, so that those before it must have left.
fn changes_the_connection(args: Args<'_>, protocol: Protocol) -> bool {
    let is = |place, word: &[u8]| args.get(place).is_some_and(|arg| arg.eq_ignore_ascii_case(word));
    // In RESP2 a message would be taken for the reply that is still to come.
    let listens = [&b"subscribe"[..], b"psubscribe", b"ssubscribe", b"lease.watch", b"sm.watch"];
    is(0, b"hello")
        || is(0, b"reset")
        // These must see a user that the connection has just changed.
        || is(0, b"auth")
        || is(0, b"acl")
        || (is(0, b"client") && is(1, b"tracking"))
        || (protocol == Protocol::V2 && listens.into_iter().any(|name| is(0, name)))
}

impl Front {
    /// Puts the session of a connection back after it has handled a request.
    fn give_back(&mut self, conn: ConnId, session: Box<Session>) {
        if let Some(resp) = self.conns.resp_mut(conn) {
            resp.protocol = session.protocol();
            resp.has_meta = session.record().has_meta;
            resp.reads_here = session.record().reads_here;
            resp.session = Some(session);
        }
    }

    fn reset(&mut self, conn: ConnId) {
        self.unsubscribe_all(conn);
        self.stop_watching(conn);
        if let Some(resp) = self.conns.resp_mut(conn) {
            resp.brings = Brings::default();
            resp.transaction = TransactionState::default();
            resp.is_ordered = self.facts.settings.are_clients_ordered();
        }
    }

    /// Forgets the id that was given for the next command: that has come, and was none that is executed once.
    /// Inside a transaction such a command was refused, which aborts the transaction.
    fn forget_request(&mut self, conn: ConnId) {
        if let Some(resp) = self.conns.resp_mut(conn) {
            resp.brings.take_request();
            resp.transaction.record_refusal();
        }
    }

    /// Stops reading from a stalled connection, unless it is congested: many clients send a whole pipeline before they read
    /// a reply, and would deadlock. Their requests are buffered, within the budget.
    fn throttle(&mut self, conn: ConnId) {
        let is_congested = self.is_above_high_water(conn);
        let Some(resp) = self.conns.resp_mut(conn).filter(|resp| resp.parser.is_some()) else { return };
        let buffered = if resp.is_stalled { resp.input.len() - resp.handled } else { 0 };
        let has_room = self.budget.read_ahead(&mut resp.read_ahead_bytes, buffered);
        if resp.is_stalled && !(is_congested && has_room) {
            return self.outbox.pause_reading(conn);
        }
        self.outbox.resume_reading(conn);
        if !resp.is_stalled && core::mem::take(&mut resp.has_read_to_end) {
            self.on_ended(conn);
        }
    }

    /// Whether a connection does not read what it is sent.
    fn is_congested(&mut self, conn: ConnId) -> bool {
        let is_congested = self.is_above_high_water(conn);
        if let Some(resp) = self.conns.resp_mut(conn) {
            resp.is_congested = is_congested;
        }
        is_congested
    }

    /// Whether `CLIENT PAUSE` holds a command back; the connection goes on when it ends.
    pub(crate) fn is_held_back(&mut self, conn: ConnId, spec: &CommandSpec) -> bool {
        let is_held = self.shared.pause_holds(spec.flags.contains(Flags::WRITE), self.wall_now_ns / 1000);
        if is_held {
            self.backlog.pause(conn);
        }
        is_held
    }
}

impl Resp {
    /// Records the end of the stream. Returns whether buffered requests have to be handled before it counts.
    pub(crate) fn defer_end(&mut self) -> bool {
        self.has_read_to_end = self.is_stalled;
        self.is_stalled
    }

    /// Tells the session where the answer to the request at `place` stands in the log.
    #[inline]
    fn record_outcome(&mut self, (place, effect, is_spared): (u64, Effect, bool), ending: &Ending<'_>) {
        let (Ending::Done { about, index, loss_gen, .. } | Ending::Accepted { about, index, loss_gen }) = *ending
        else {
            return;
        };
        let (session, id) = (self.replies.session_mut(), EntryId { epoch: about.epoch, index });
        if let Ending::Done { answer, .. } = ending {
            if effect == Effect::None {
                session.record_read(answer.len());
            }
            if index > LogIndex(0) {
                session.record_seen(about.group, id);
            }
        }
        if effect == Effect::Write {
            session.record_write(place, about.group, id, loss_gen, !ending.is_uncommitted());
            if is_spared && self.spares_own {
                self.own_writes.truncate(OWN_WRITES_MAX - 1);
                self.own_writes.push_front((about.group, index));
            }
        }
    }

    /// Records one step of a read that is answered later.
    pub(crate) fn record_partial_read(&mut self, place: u64, ending: &Ending<'_>) {
        if let Some(waiting) = self.replies.waiting(place) {
            waiting.meta.note(ending);
        }
        self.record_outcome((place, Effect::None, false), ending);
    }

    /// Records the keys of a tracked read.
    fn note_read(&mut self, place: u64, part: u32, ending: &Ending<'_>) {
        let Some(waiting) = self.replies.waiting(place) else { return };
        let Some(kept) = waiting.kept.iter().position(|(of, _)| *of == part) else { return };
        let (_, keys) = waiting.kept.swap_remove(kept);
        let at = match ending {
            // A transaction may have overwritten what it read.
            Ending::Done { about, index, .. } if waiting.effect == Effect::Write => {
                Some((about.group, index.previous()))
            }
            Ending::Done { about, index, .. } => Some((about.group, *index)),
            Ending::Accepted { .. } | Ending::Failed(_) => None,
        };
        self.replies.note_read(place, Read { keys, at });
    }

    /// Adds a request in flight and returns its sequence number.
    fn add(&mut self, waiting: Waiting, parts: &crate::protocol::resp::plan::Parts) -> u64 {
        let place = self.replies.add(waiting);
        if self.is_tracking && reads_keys(parts) {
            self.replies.note_keys();
        }
        place
    }

    /// Returns the session, unless it is handling a request.
    pub(crate) fn session_mut(&mut self) -> Option<&mut Session> {
        self.session.as_deref_mut()
    }
}
