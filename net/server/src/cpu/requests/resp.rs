//! Handles the requests of RESP connections: parses them where they were received, then serves, queues or submits each.
//!
//! # Bounds
//! A connection that owes `limits.pipeline_max` replies, fills its `window` or does not read, has no further requests executed. Up to
//! `limits.output_max` of its input is still buffered, so that a client that writes a whole pipeline before it reads does not
//! deadlock. A connection that lets `limits.output_max` of output pile up (subscribers can) is closed, and a longer reply is
//! refused; see `budget`. Connections with long pipelines take turns; see `backlog`. So do large requests when memory is short; see
//! `intake`.

mod plain;

use std::sync::Arc;

use quorate_engine::scheduler::{Backlog, Job};
use quorate_engine::time::Instant;
use quorate_resp::catalog::Resolved;
use quorate_resp::database::{Prefixer, Refused};
use quorate_resp::plan::{Parts, Plan};
use quorate_resp::render::{Shape, write_one};
use quorate_resp::script_cache::ScriptCache;
use quorate_resp::session::Outcome;
use quorate_resp::table::{CommandRow, Control, Flags, Property};
use quorate_resp::{Args, Parsed, Trust};

use super::reads;
use super::submit::{self, submit};
use crate::context::cluster_time;
use crate::context::stage::Stage;
use crate::cpu::commands::scripts::{self, Trial};
use crate::cpu::commands::{self, CATALOG, Context, server};
use crate::cpu::connections::resp::gates::{self, Messaging, Stall};
use crate::cpu::connections::resp::input::{NextRequest, Stop, Translation};
use crate::cpu::connections::resp::tasks::Planned;
use crate::cpu::connections::resp::transaction::Action;
use crate::cpu::connections::resp::{Moment, Resp};
use crate::cpu::connections::scope::{self, Narrowed};
use crate::cpu::connections::view::SessionView;
use crate::cpu::connections::{clients, permissions};
use crate::cpu::env::STOPPING;
use crate::cpu::front::{CLIENT_LOAD, Front};
use crate::cpu::origin::Shard;
use crate::cpu::peers::links::RecordKind;
use crate::cpu::stages;
use crate::cpu::subscriptions::fan_out::FanOut;
use crate::io::transport::ConnId;
use plain::ReadBatch;

const TRANSLATED_BYTES_KEPT: usize = 1 << 20;

/// Reused by all connections of a CPU.
pub(crate) struct Buffers {
    scratch: Scratch,
    /// The request of a standalone connection, with stored names. It stays borrowed while a [`Handler`] uses the rest.
    prefixer: Prefixer,
}

struct Scratch {
    /// Engine commands of the request that is being handled.
    parts: Parts,
    /// The session's own reply.
    reply: Vec<u8>,
    reads: ReadBatch,
    /// The arguments of a request that may join `reads`.
    ranges: Vec<(u32, u32)>,
}

impl Buffers {
    pub(crate) fn new(scripts: Arc<ScriptCache>) -> Self {
        let mut parts = Parts::default();
        parts.scripting.cache = Some(scripts);
        Self {
            scratch: Scratch { parts, reply: Vec::new(), reads: ReadBatch::default(), ranges: Vec::new() },
            prefixer: Prefixer::default(),
        }
    }

    /// Frees the copies of a large request, which would otherwise stay until the next request of this CPU.
    pub(crate) fn release_large(&mut self) {
        self.scratch.parts.clear();
        if !self.prefixer.try_shrink_to(TRANSLATED_BYTES_KEPT) {
            self.prefixer = Prefixer::default();
        }
    }
}

/// Handles the input of one connection.
struct Handler<'a> {
    shard: &'a mut Shard,
    front: &'a mut Front,
    scratch: &'a mut Scratch,
    conn: ConnId,
}

pub(crate) fn receive(shard: &mut Shard, front: &mut Front, buffers: &mut Buffers, conn: ConnId, bytes: &[u8]) {
    front.env.wall_now_ns = cluster_time::now_ns();
    front.close_killed();
    front.load += CLIENT_LOAD;
    let Buffers { scratch, prefixer } = buffers;
    scratch.parts.scripting.subscribers.get_or_insert_with(|| scripts::subscribers_of(&front.env));
    Handler { shard, front, scratch, conn }.receive(prefixer, bytes);
    front.conns.end_input(front.env.now, conn);
    if front.conns.throttle(conn) {
        front.on_ended(conn);
    }
}

/// Retries the stalled input of the connections in the backlog. Returns whether there was any, or some is left.
pub(crate) fn resume(shard: &mut Shard, front: &mut Front, buffers: &mut Buffers) -> bool {
    // New input may fill every turn, so the backlog then gets the share of a background job.
    let is_starved = shard.scheduler().budget().is_spent() && front.conns.backlog.is_owed_slice();
    let slice = if is_starved { shard.scheduler().try_enter(Job::Requests, Backlog::FULL) } else { None };
    let mut has_any = false;
    for _ in 0..front.conns.backlog.begin_pass() {
        let Some(conn) = front.conns.backlog.pop(shard.scheduler().budget()) else { break };
        has_any |= resume_one(shard, front, buffers, conn);
    }
    slice.into_iter().for_each(|slice| shard.scheduler().leave(slice));
    has_any || !front.conns.backlog.is_empty()
}

/// As [`resume`], for the publishers that were held back.
#[inline]
pub(crate) fn resume_publishers(shard: &mut Shard, front: &mut Front, buffers: &mut Buffers) -> bool {
    let mut has_any = false;
    for _ in 0..front.subscriptions.fan_out.held_len() {
        let Some(conn) = front.fan_out(FanOut::release) else { break };
        front.conns.backlog.begin_input();
        has_any |= resume_one(shard, front, buffers, conn);
    }
    has_any
}

/// Returns whether the connection had stalled input to handle.
fn resume_one(shard: &mut Shard, front: &mut Front, buffers: &mut Buffers, conn: ConnId) -> bool {
    let has_submitted = submit::resume(shard, front, conn);
    let may_go_on = front.conns.resp(conn).is_some_and(Resp::may_resume);
    if may_go_on {
        receive(shard, front, buffers, conn, &[]);
    } else if front.conns.throttle(conn) {
        front.on_ended(conn);
    }
    may_go_on || has_submitted
}

impl Handler<'_> {
    #[inline]
    fn client(&mut self) -> &mut Resp {
        self.front.conns.table.client(self.conn)
    }

    fn context(&mut self) -> Context<'_> {
        Context::new(self.shard, self.front, self.conn)
    }

    fn receive(&mut self, prefixer: &mut Prefixer, bytes: &[u8]) {
        let resp = self.front.conns.table.client(self.conn);
        clients::record_activity(&self.front.env, &mut resp.session);
        let Some(mut reader) = resp.begin_input(Moment::from(&self.front.env), bytes) else { return };
        let result =
            reader.feed(bytes, |next, bytes, start, has_more| self.handle_all(next, prefixer, bytes, start, has_more));
        if !self.client().end_input(reader, result) {
            self.front.close_after_replies(self.conn);
            if self.client().has_ended() {
                self.front.conns.outbox.pause_reading(self.conn);
            }
        }
    }

    /// Handles the requests in `bytes` from `start` on, and advances that. `has_more`: further input has arrived.
    fn handle_all(
        &mut self,
        NextRequest { parser, translation }: &mut NextRequest,
        prefixer: &mut Prefixer,
        bytes: &[u8],
        start: &mut usize,
        has_more: bool,
    ) -> Result<(), Stop> {
        // Whether the connection is plain is known until the next command that is not.
        let (mut is_plain, mut may_batch) = (None, true);
        while self.front.conns.outbox.is_open(self.conn) {
            let rest = &bytes[*start..];
            let resp = admit(self.shard, self.front, self.conn, rest)?;
            if rest.is_empty() {
                return Ok(());
            }
            match resp.parse(parser, rest, has_more) {
                Parsed::Complete { consumed } if parser.args(rest).is_empty() => *start += consumed,
                Parsed::Complete { consumed } => {
                    let args = parser.args(rest);
                    let resolved = resp.session.catalog().resolve_request(args);
                    let plain = resolved
                        .ok()
                        .filter(|row| row.is_plain() && *is_plain.get_or_insert_with(|| self.begin_plain()));
                    if let Some(row) = plain.filter(|row| may_batch && self.may_read_now(row)) {
                        let answered_bytes = self.read_now(parser, rest, (row, args, consumed));
                        *start += answered_bytes;
                        may_batch = answered_bytes > 0;
                        if may_batch {
                            continue;
                        }
                    }
                    let result = if let Some(result) = plain.and_then(|row| self.handle_plain(row, args)) {
                        result.map_err(Stop::from)
                    } else {
                        is_plain = None;
                        self.handle(translation, prefixer, resolved, args)
                    };
                    match result {
                        // The request may wait only for queued reads that can be answered at once.
                        Err(Stop::Stall) if reads::answer_now(self.shard, self.front, self.conn) => {}
                        Err(Stop::Stall) => return Err(Stop::Stall),
                        result => {
                            translation.clear();
                            count_command(self.front, self.conn, (resolved.ok(), consumed));
                            *start += consumed;
                            result?;
                        }
                    }
                }
                Parsed::Incomplete { consumed, .. } => {
                    *start += consumed;
                    return Ok(());
                }
                Parsed::Refused { consumed, refusal } => {
                    *start += consumed;
                    self.refuse(&refusal.to_string());
                }
                Parsed::Error(error) => {
                    self.refuse(&error.to_string());
                    return Err(Stop::Close);
                }
            }
        }
        *start = bytes.len();
        Ok(())
    }

    /// Shows a command in the client list before it runs. `CLIENT LIST` also gets the last commands of this CPU's other clients.
    #[inline(never)]
    fn publish_command(&mut self, row: &CommandRow) {
        let Front { env, conns, .. } = &mut *self.front;
        conns.last_commands.record_at_once(env, (self.conn, conns.table.client(self.conn)), row);
        if row.name == "client|list" {
            conns.last_commands.publish_due(env, &mut conns.table, Instant(u64::MAX));
        }
    }

    #[inline(never)]
    fn handle(
        &mut self,
        translation: &mut Translation,
        prefixer: &mut Prefixer,
        resolved: Resolved,
        args: Args<'_>,
    ) -> Result<(), Stop> {
        let resp = self.client();
        let (row, database) = (resolved.ok(), resp.session.database());
        resp.before_session(row)?;
        if let Some(row) = row.filter(|row| row.has(Property::Tracks) || row.has(Property::Subscribes))
            && let Some(error) = self.await_following(row, args)?
        {
            self.refuse_before_session(&error);
            return Ok(());
        }
        if let Some(row) = row.filter(|row| row.flags.contains(Flags::BLOCKING) || row.name == "client|list") {
            self.publish_command(row);
        }
        self.scratch.parts.database = database;
        // A refusal counts only if the request is permitted and the session does not answer it.
        let stored = match (database, row) {
            (Some(_), _) if let Some(stored) = translation.get() => Ok(stored),
            (Some(database), Some(row)) => {
                let key_bytes_max = self.front.env.facts.settings.limits().key_bytes_max;
                prefixer.apply((database, key_bytes_max), &CATALOG, (row, args))
            }
            _ => Ok(args),
        };
        if self.intercept(row, args, stored) {
            return Ok(());
        }
        let Front { env, conns, peers, .. } = &mut *self.front;
        let Resp { session, transaction, replies, scope, .. } = conns.table.client(self.conn);
        let before = session.said();
        self.scratch.reply.clear();
        session.set_queueing(transaction.is_open());
        let view = &mut SessionView::new(env, peers).seen_from(*scope);
        let outcome = session.dispatch_resolved(resolved, args, view, &mut self.scratch.reply);
        let Outcome::Forward { row, is_reply_wanted, is_tracked } = outcome else {
            return self.follow_session(row, &outcome);
        };
        // A change of subscriptions is confirmed even if no reply is wanted, since their messages are.
        let is_confirmed = || row.has(Property::Subscribes) || row.has(Property::Unsubscribes);
        replies.is_muted = !is_reply_wanted && (transaction.is_open() || !is_confirmed());
        let result = match stored {
            Ok(stored) => self.forward(row, stored, is_tracked),
            Err(refused) => {
                // A refused `WATCH` fails the next transaction.
                self.client().transaction.record_denial(row, false);
                self.refuse(&refused.to_string());
                Ok(())
            }
        };
        if row.has(Property::MayCompile) {
            self.front.conns.backlog.charge_time(scripts::take_time_spent());
        }
        let resp = self.client();
        resp.replies.is_muted = false;
        let Err(stall) = result else { return Ok(()) };
        resp.session.say_again(before);
        if database.is_some() {
            translation.keep(prefixer);
        }
        if stall.needs_polling() {
            self.front.conns.backlog.pause(self.conn);
        }
        Err(stall.into())
    }

    /// Asks every CPU to follow the changes and messages that a request subscribes to. Returns the error of one that has failed to.
    #[cold]
    fn await_following(&mut self, row: &CommandRow, args: Args<'_>) -> Result<Option<String>, Stall> {
        if self.client().may_begin_following() {
            let needs_changes = gates::follows_changes(row, args) && self.shard.needs_relay();
            let needs_messages =
                gates::follows_messages(row, args) && !self.front.subscriptions.channels.follows_writes();
            for kind in needs_changes
                .then_some(RecordKind::Follow)
                .into_iter()
                .chain(needs_messages.then_some(RecordKind::Subscribe))
            {
                self.client().begin_following();
                self.context().await_all_cpus(kind);
            }
        }
        self.client().before_following()
    }

    /// Answers a request that must not reach the session. Returns whether it is one.
    #[inline]
    fn intercept(
        &mut self,
        row: Option<&'static CommandRow>,
        args: Args<'_>,
        stored: Result<Args<'_>, Refused>,
    ) -> bool {
        let Front { env, conns, .. } = &mut *self.front;
        let resp = conns.table.client(self.conn);
        let is_runnable = resp.session.trust() == Trust::Authenticated && !resp.transaction.is_open();
        set_caller(&mut self.scratch.parts, resp);
        if let Some(user) = resp.user.clone() {
            let to_plan = (stored, &mut self.scratch.parts);
            if row.is_some_and(|row| permissions::deny_request(env, conns, (self.conn, &user), (row, args), to_plan)) {
                return true;
            }
        } else if row.is_none()
            && is_runnable
            && env.facts.settings.security().has_debug_commands
            && server::debug(&mut self.context(), args)
        {
            return true;
        }
        if self.scratch.parts.database.is_some()
            && let Some(refused) = Refused::of_request(row, args)
            && self.client().session.trust() == Trust::Authenticated
        {
            self.refuse_before_session(&refused.to_string());
            return true;
        }
        let is_cache = !self.front.env.facts.settings.node().cache.is_empty();
        let refusal =
            row.filter(|_| is_runnable && is_cache).and_then(|row| server::refuse_at_cache(&self.front.env, row, args));
        refusal.map(|text| self.context().reply(|out| out.error(&text))).is_some()
    }

    /// Applies the effects of a request that the session has answered.
    #[inline(never)]
    fn follow_session(&mut self, row: Option<&CommandRow>, outcome: &Outcome) -> Result<(), Stop> {
        let (Front { env, conns, subscriptions, .. }, conn) = (&mut *self.front, self.conn);
        let resp = conns.table.client(conn);
        let has = |property| row.is_some_and(|row| row.has(property));
        resp.protocol = resp.session.protocol();
        resp.forget_request();
        if has(Property::ChangesTracking) {
            subscriptions.update_tracking(env, conn, resp);
            subscriptions.follow_changes(env, self.shard);
        }
        if let Outcome::Reset = outcome {
            subscriptions.reset(env, conn, resp);
            resp.transaction.reset();
            conns.ended_watches.release(resp.transaction.take_ended_watches());
            (resp.write_options, resp.transaction) = Default::default();
            resp.is_ordered = env.facts.settings.are_clients_ordered();
        }
        if has(Property::LogsIn) {
            permissions::follow_login(env, conns, conn);
        } else if has(Property::KillsClients) && self.front.close_killed() && self.front.env.facts.cpu_count > 1 {
            // A CPU closes killed clients before it answers a status request, and replies leave in order.
            self.context().await_all_cpus(RecordKind::Status);
        }
        if !self.scratch.reply.is_empty() {
            self.front.conns.reply_now(conn, |out| out.encoded(&self.scratch.reply));
        }
        if let Outcome::Close = outcome { Err(Stop::Close) } else { Ok(()) }
    }

    /// Handles a command that is not about the connection.
    #[inline]
    fn forward(&mut self, row: &'static CommandRow, args: Args<'_>, is_tracked: bool) -> Result<(), Stall> {
        let Front { env, conns, peers, .. } = &mut *self.front;
        let resp = conns.table.client(self.conn);
        let is_paused = |may_write| env.shared.pause_holds(may_write, env.wall_now_ns / 1000);
        resp.before_planning(Moment::from(&*env), row, is_paused)?;
        if env.stage == Stage::Redirecting
            && let Some(text) = resp.redirect(row, args, |slot| stages::moved(self.shard, env, peers, slot))
        {
            self.refuse(&text);
            return Ok(());
        }
        if row.control.is_some() || resp.transaction.is_open() {
            return self.transact(row, args, is_tracked);
        }
        let (Front { env, conns, .. }, parts) = (&mut *self.front, &mut self.scratch.parts);
        match row.plan(args, &env.plan_context(parts), parts) {
            _ if env.is_stopping => self.refuse(STOPPING),
            Ok(Plan::Elsewhere) => {
                let messaging = self.messaging(row);
                self.client().before_serving(row, args, messaging)?;
                self.client().forget_request();
                commands::serve(&mut self.context(), row, args);
            }
            Ok(_) if scripts::is_keyless(row, args) && parts.database.is_none() => {
                self.run_keyless(row, args, is_tracked)?
            }
            Ok(plan) => {
                match scope::narrow((env, self.shard.table()), conns.table.client(self.conn), row, plan, parts) {
                    Narrowed::Empty(reply) => {
                        self.client().forget_request();
                        self.context().reply(|out| out.encoded(reply.as_bytes()));
                    }
                    Narrowed::Run(plan, groups) => {
                        let key = first_key(row, args);
                        let planned = Planned { plan, parts, row, key, is_tracked, groups: groups.as_deref() };
                        submit(self.shard, self.front, self.conn, &planned)?;
                    }
                }
            }
            Err(error) => self.refuse(&error.to_string()),
        }
        Ok(())
    }

    /// Returns whether messages can be passed on. A publisher that finds congestion is queued for [`resume_publishers`].
    fn messaging(&mut self, row: &CommandRow) -> Messaging {
        let conn = self.conn;
        if !FanOut::is_ready(&self.front.env) {
            Messaging::Connecting
        } else if row.has(Property::Publishes) && !self.front.fan_out(|fan_out, outlets| fan_out.admit(outlets, conn)) {
            Messaging::Congested
        } else {
            Messaging::Ready
        }
    }

    /// Runs a script that declares no keys here, until it ends or its first key shows where it belongs.
    #[inline(never)]
    fn run_keyless(&mut self, row: &'static CommandRow, args: Args<'_>, is_tracked: bool) -> Result<(), Stall> {
        let (env, parts) = (&self.front.env, &mut self.scratch.parts);
        let routed = match scripts::try_out(env, row, args, parts) {
            Ok(Trial::Answered(answer)) => {
                self.client().forget_request();
                self.context().reply(|out| write_one(Shape::Reply, &answer, b"", 0, out));
                return Ok(());
            }
            Ok(Trial::Routed(key)) => scripts::plan_routed((row, args), &key, &env.plan_context(parts), parts),
            Err(error) => Err(error),
        };
        match routed {
            Ok(plan) => {
                let planned = Planned { plan, parts, row, key: b"", is_tracked, groups: None };
                submit(self.shard, self.front, self.conn, &planned)?;
            }
            Err(error) => self.refuse(&error.to_string()),
        }
        Ok(())
    }

    /// Handles a transaction command, or any command after `MULTI`.
    #[inline(never)]
    fn transact(&mut self, row: &'static CommandRow, args: Args<'_>, is_tracked: bool) -> Result<(), Stall> {
        let (Resp { transaction, write_options, replies, .. }, parts) =
            (self.front.conns.table.client(self.conn), &mut self.scratch.parts);
        transaction.set_options(write_options.take_request(), is_tracked);
        let is_exec = transaction.is_open() && row.control == Some(Control::Exec);
        let sequence = replies.next_sequence();
        let action = if self.front.env.is_stopping && transaction.fail_if_submitting(row) {
            Action::Refuse(STOPPING.into())
        } else {
            let context = self.front.env.plan_context(parts);
            transaction.handle((row, args), &context, parts, self.shard.scheduler().budget())
        };
        match action {
            Action::Run(plan) => {
                let (request_id, is_tracked) = if is_exec { transaction.options() } else { (None, false) };
                write_options.set_request(request_id);
                let planned = Planned { plan, parts, row, key: b"", is_tracked, groups: None };
                submit(self.shard, self.front, self.conn, &planned)
                    .inspect_err(|_| _ = self.client().transaction.cancel_watch())?;
            }
            Action::Yield => {
                self.front.conns.backlog.push(self.conn);
                return Err(self.client().hold_exec());
            }
            Action::Reply(reply) => self.front.conns.reply_short(self.conn, reply),
            Action::Refuse(text) => self.context().reply(|out| out.error(&text)),
        }
        let conns = &mut self.front.conns;
        let Resp { transaction, replies, .. } = conns.table.client(self.conn);
        if is_exec {
            transaction.reset();
        }
        if is_exec && replies.waiting(sequence).is_some() {
            conns.ended_watches.release_after(self.conn, sequence, transaction.take_ended_watches());
        } else {
            conns.ended_watches.release(transaction.take_ended_watches());
        }
        Ok(())
    }

    #[cold]
    fn refuse_before_session(&mut self, text: &str) {
        self.client().forget_request();
        if self.client().session.skip_request() {
            self.context().reply(|out| out.error(text));
        }
    }

    fn refuse(&mut self, text: &str) {
        self.client().forget_request();
        self.context().reply(|out| out.error(text));
    }
}

/// Takes the next request of `input` through the first gate. Returns its connection.
#[inline(always)]
fn admit<'a>(shard: &mut Shard, front: &'a mut Front, conn: ConnId, input: &[u8]) -> Result<&'a mut Resp, Stall> {
    let conns = &mut front.conns;
    let (is_congested, resp) = (conns.is_congested(conn), conns.table.client(conn));
    resp.before_parsing(input, is_congested, |owed| {
        conns.backlog.admit(conn, owed, shard.remote_len(), shard.scheduler().budget())
    })?;
    Ok(resp)
}

#[inline]
fn count_command(front: &mut Front, conn: ConnId, (row, len_bytes): (Option<&CommandRow>, usize)) {
    front.env.count(|counters| &counters.commands);
    if let Some(row) = row {
        front.env.count(|counters| &counters.calls.of(row.index).count);
        if let Some(resp) = front.conns.table.resp_mut(conn) {
            resp.record_passed(len_bytes);
            front.conns.last_commands.record(&front.env, (conn, resp), row);
        }
    }
    front.load += 1;
}

/// Tells the planners whose requests follow.
#[inline]
fn set_caller(Parts { scripting, .. }: &mut Parts, resp: &Resp) {
    let caller = resp.user.as_ref().map(|user| user.caller());
    // All CPUs share its reference count.
    if !scripting.caller.as_ref().zip(caller).is_some_and(|(last, caller)| Arc::ptr_eq(last, caller)) {
        scripting.caller = caller.cloned();
    }
    scripting.reads_all = resp.user.as_ref().is_none_or(|user| user.reads_all());
    scripting.is_tracking = resp.is_tracking;
}

/// Returns the key that the slow log shows.
#[inline(always)]
fn first_key<'a>(row: &CommandRow, args: Args<'a>) -> &'a [u8] {
    match row.keys.and_then(|keys| args.get(keys.first.into())) {
        Some(key) => key,
        None => search_key(row, args),
    }
}

#[inline(never)]
fn search_key<'a>(row: &CommandRow, args: Args<'a>) -> &'a [u8] {
    row.keys(args).next().map(|(_, key)| key).unwrap_or_default()
}
