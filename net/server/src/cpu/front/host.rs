//! Performs the outputs of the shard, and delivers responses to their origins.

use std::num::NonZeroU32;
use std::ops::ControlFlow;

use quorate_client::wire::fragments::encode_append_head;
use quorate_client::wire::{self, About, Audience, Publish};
use quorate_engine::feed::Batch;
use quorate_engine::ids::{CpuId, EntryId, GroupId, NodeId};
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::extension::evaluation::Sources;
use quorate_engine::message::Message;
use quorate_engine::output::{Output, Token};
use quorate_engine::router::{Connection, Effect, Retry, Task};
use quorate_engine::serving::{Chain, Changed, Code, Failed, Host, Joined, Published, Response, Source};
use quorate_engine::sync::pool::LargeBytes;
use quorate_engine::time::Instant;
use quorate_engine::{Level, versions};
use quorate_resp::render::large::LARGE_BYTES;

use super::Front;
use crate::context::cluster_time;
use crate::cpu::connections::Connections;
use crate::cpu::connections::resp::Resp;
use crate::cpu::connections::resp::finish::Finish;
use crate::cpu::connections::resp::replies::{Parts, Waiting};
use crate::cpu::connections::scope::Scope;
use crate::cpu::connections::table::Conn;
use crate::cpu::origin::Origin;
use crate::cpu::peers::lanes::{Run, SMALL_BYTES_MAX};
use crate::cpu::peers::links::RecordKind;
use crate::cpu::subscriptions::feeds::{self, Client};
use crate::cpu::{frames, sources};
use crate::io::clock;
use crate::io::transport::ConnId;

/// Answers up to this size are delivered even if output buffers are crowded.
pub(crate) const REPLY_SMALL_BYTES: usize = 4096;
/// Answers up to this size are always delivered, since a refusal would be as large.
const REFUSAL_BYTES: usize = 256;
/// More than a record for another CPU adds to its command.
const PASSED_OVERHEAD_BYTES: usize = 256;

impl Host<Origin> for Front {
    type Link = ConnId;

    #[inline]
    fn now(&self) -> Instant {
        self.env.now
    }

    fn cpu_id(&self) -> CpuId {
        self.env.id
    }

    fn wall_clock_ns(&self) -> u64 {
        // However long this turn has taken, a deadline that is named twice comes out the same.
        let late = u64::try_from(clock::now().since(self.env.now).as_nanos()).unwrap_or(u64::MAX);
        cluster_time::now_ns().saturating_sub(late)
    }

    fn answer_bytes_max(&self) -> usize {
        self.conns.budget.reply_bytes_max()
    }

    #[inline]
    fn link_to(&self, node: NodeId, group: GroupId) -> Option<ConnId> {
        self.peers.conn_for(node, group).filter(|conn| self.conns.outbox.is_open(*conn))
    }

    fn is_congested(&self, conn: ConnId) -> bool {
        self.conns.is_congested(conn)
    }

    fn is_nearly_full(&self, conn: ConnId) -> bool {
        self.conns.outbox.queued_bytes(conn) > self.conns.budget.reply_bytes_max() / 2
    }

    #[inline]
    fn forward(&mut self, conn: ConnId, token: Token, task: &Task<'_>) -> bool {
        self.forward_chained(conn, token, task, Chain::NONE)
    }

    #[inline]
    fn forward_chained(&mut self, conn: ConnId, token: Token, task: &Task<'_>, chain: Chain) -> bool {
        let is_announced = chain != Chain::NONE;
        let size = (task.group, task.bytes.len());
        if self.conns.needs_lane(&self.env, conn, size) {
            // Its chain must arrive just before it. Its scripts are not abridged, which would depend on the order of all requests.
            return self.conns.try_send_in_lane(&self.env, conn, size, |Run { bytes: out, .. }| {
                if is_announced {
                    frames::encode_chain(out, token, chain);
                }
                frames::encode_task(out, token, task, task.hops + 1);
            });
        }
        if is_announced && !self.conns.try_forward(conn, |out| frames::encode_chain(out, token, chain)) {
            return false;
        }
        if Sources::are_in(&task.command) {
            return sources::forward(&mut self.conns, conn, token, task);
        }
        self.conns.try_forward(conn, |out| frames::encode_task(out, token, task, task.hops + 1))
    }

    fn send_query(&mut self, conn: ConnId, query: &Command<'_>) {
        // Reads without an index are forwarded, a watch asks again for a missing batch, and eviction hints are optional.
        _ = self.conns.try_send(conn, |out| frames::encode_message(out, GroupId(0), query));
    }

    fn retry_reads(&mut self) {
        self.conns.backlog.retry_reads();
    }

    #[inline]
    fn perform(&mut self, output: Output<'_>) {
        match output {
            Output::Send { to, group, epoch, ref message } => {
                let Some(conn) = self.peers.conn_to(to, group) else { return };
                let (about, size) = (About { group, epoch }, (group, frames::payload_bytes(message)));
                if self.conns.needs_lane(&self.env, conn, size) {
                    self.conns.try_send_in_lane(&self.env, conn, size, |Run { bytes: out, .. }| {
                        wire::encode_message(out, about, message)
                    });
                } else {
                    self.conns.send_message(conn, about, message);
                }
            }
            Output::Reply { .. } => {}
            Output::Ask { group, ask } => {
                self.events.record_ask(group, ask);
                self.env.shared.exchange.ask(group, ask);
            }
            Output::Publish { channel, message } => {
                self.publish(&Publish { audience: Audience::Channel, channel, payload: message })
            }
            Output::Notify(event) => self.events.record(&self.env, &event),
        }
    }

    #[cold]
    fn send_large(&mut self, output: Output<'_>, entry: LargeBytes) {
        if let Output::Send { to, group, epoch, message: Message::Append(append) } = &output
            && let Some(conn) = self.peers.conn_to(*to, *group)
            && let size = (*group, append.entries.len())
            && self.conns.needs_lane(&self.env, conn, size)
        {
            self.conns.try_send_in_lane(&self.env, conn, size, |run| {
                encode_append_head(&mut run.bytes, About { group: *group, epoch: *epoch }, append);
                run.entry = Some(entry);
            });
        } else {
            self.perform(output);
        }
    }

    fn perform_versions(&mut self, output: versions::Output) {
        // The log has priority on a congested connection, and pending writes are sent again.
        if let versions::Output::Send { to, group, message } = output
            && let Some(conn) = self.peers.conn_to(to, group).filter(|conn| !self.conns.is_congested(*conn))
        {
            _ = self.conns.try_send(conn, |out| frames::encode_message(out, group, &message.command()));
        }
    }

    /// Replaces a large answer with an error if there is no buffer space. Requests are small, so many are accepted before the size
    /// of their answers is known. They must not block the connection's other traffic, which between nodes includes the log.
    #[inline]
    fn respond(&mut self, origin: Origin, effect: Effect, response: &Response<'_>) {
        match response {
            Response::Done(_, answer) if answer.len() > REFUSAL_BYTES && !self.admit_answer(origin, answer.len()) => {
                self.deliver(origin, &output_full(effect).into());
            }
            Response::Done(_, answer) if answer.len() >= LARGE_BYTES => self.deliver(origin, response),
            _ if let Origin::Resp { conn, sequence, .. } = origin
                && self.conns.try_reply_plain(&self.env, conn, sequence, response) => {}
            _ => self.deliver(origin, response),
        }
    }

    fn retry_policy(&self, origin: Origin) -> Retry {
        match origin {
            Origin::Resp { conn, .. } | Origin::Native { conn, .. } => match self.conns.table.get(conn) {
                Some(Conn::Resp(resp)) if resp.replies.len() == 1 => Retry::Always,
                // A native client would retry each request of a pipeline by itself, in any order.
                Some(_) => Retry::InOrder,
                None => Retry::Never,
            },
            Origin::Cpu { .. } | Origin::Handle(_) => Retry::InOrder,
            Origin::Listing | Origin::Feed { .. } => Retry::Always,
            Origin::Loaded { .. } => Retry::Never,
        }
    }

    #[inline]
    fn connection_of(&self, origin: Origin) -> Connection {
        match origin {
            Origin::Resp { conn, .. } | Origin::Native { conn, .. } => {
                let number = conn.index() as u64 * u64::from(self.env.facts.cpu_count) + u64::from(self.env.id.0) + 1;
                u32::try_from(number).ok()?.try_into().ok()
            }
            Origin::Cpu { connection, .. } => connection,
            // The handles of a node keep one order, as if they shared a connection. A serial has its number modulo 0xFFF, and
            // the lowest that a client gets is 1.
            Origin::Handle(_) => NonZeroU32::new(0xFFF << 20),
            Origin::Feed { .. } | Origin::Listing | Origin::Loaded { .. } => None,
        }
    }

    #[inline]
    fn chain_of(&self, origin: Origin) -> Chain {
        if let Origin::Native { chain, .. } | Origin::Cpu { chain, .. } = origin { chain } else { Chain::NONE }
    }

    fn is_forwarded(&self, origin: Origin) -> bool {
        match origin {
            Origin::Native { conn, .. } => {
                matches!(self.conns.table.get(conn), Some(Conn::Native(native)) if native.peer().is_some())
            }
            // Another CPU names the connection only of a client of this node.
            Origin::Cpu { connection, .. } => connection.is_none(),
            _ => false,
        }
    }

    fn has_left(&self, origin: Origin, could_wait: bool) -> bool {
        match origin {
            Origin::Resp { conn, .. } => self.conns.resp(conn).is_none_or(Resp::has_left),
            Origin::Native { conn, .. } => could_wait && self.conns.table.get(conn).is_none(),
            Origin::Handle(id) => self.env.shared.exchange.calls.is_abandoned(id),
            Origin::Feed { .. } | Origin::Cpu { .. } | Origin::Listing | Origin::Loaded { .. } => false,
        }
    }

    /// Clients that route by slot use the per-CPU ports. A node that leaders are not to follow reports no others.
    #[inline]
    fn is_stationary(&self, origin: Origin) -> bool {
        match origin {
            _ if !self.env.follows_clients => false,
            Origin::Resp { conn, .. } | Origin::Native { conn, .. } => match self.conns.table.get(conn) {
                Some(Conn::Resp(resp)) => resp.scope != Scope::Shard,
                Some(Conn::Native(native)) => native.scope == Scope::Cluster,
                None => false,
            },
            Origin::Cpu { .. } | Origin::Handle(_) => true,
            Origin::Feed { .. } | Origin::Listing | Origin::Loaded { .. } => false,
        }
    }

    fn set_blocked(&mut self, origin: Origin, is_blocked: bool) {
        let Origin::Resp { conn, .. } = origin else { return };
        let (clients, id) = (&self.env.shared.blocked_clients, self.env.client_id(conn));
        if is_blocked {
            clients.insert(id);
        } else {
            clients.remove(&id);
        }
    }

    fn changed(&mut self, changed: &Changed<'_>) {
        self.subscriptions.record_change(&self.env, &mut self.conns, changed);
        if self.env.facts.cpu_count > 1 {
            self.mailboxes.broadcast(RecordKind::Changed, |out| frames::encode_change(out, changed));
        }
    }

    fn deliver_message(&mut self, &Published { channel, payload, .. }: &Published<'_>) {
        self.publish_locally(&Publish { audience: Audience::Channel, channel, payload });
    }

    fn miss_messages(&mut self, _: GroupId) {
        self.subscriptions.channels.miss_writes(&mut self.conns);
        self.mailboxes.broadcast(RecordKind::Skipped, |_| {});
    }

    #[inline]
    fn count(&mut self, source: Source) {
        self.env.count(|counters| match source {
            Source::Leader => &counters.engine_replies,
            Source::Follower => &counters.follower_reads,
            Source::Published => &counters.line_reads,
        });
    }

    fn count_resent(&mut self, _: bool) {
        self.env.count(|counters| &counters.resent_writes);
    }

    fn report_fault(&mut self, key: &[u8], reason: &str) {
        tracing::error!(key = %key.escape_ascii(), reason, "repairing or freezing the instance of a state machine; see MACHINE.INFO");
    }

    fn report_repair(&mut self, key: &[u8]) {
        tracing::warn!(key = %key.escape_ascii(), "repaired the instance of a state machine, which differed on this node");
        self.env.count(|counters| &counters.machine_repairs);
    }

    #[inline]
    fn other_owner(&self, group: GroupId) -> Option<CpuId> {
        (!self.env.owns(group)).then(|| self.env.facts.home_of(group))
    }

    /// The record holds the frame, and then the three bytes of the chain.
    fn pass(&mut self, cpu: CpuId, token: Token, task: &Task<'_>, (connection, chain): (Connection, Chain)) -> bool {
        // Other nodes may have more memory for large requests than this one.
        let is_large = task.bytes.len() > SMALL_BYTES_MAX;
        if is_large && self.conns.budget.is_link_crowded(self.mailboxes.large_bytes(cpu)) {
            return false;
        }
        self.mailboxes.try_send(cpu, RecordKind::Frame, |out| {
            if is_large {
                // Growing for the chain would copy the command.
                out.reserve(task.bytes.len() + PASSED_OVERHEAD_BYTES);
            }
            frames::encode_passed(out, token, task, connection);
            out.extend_from_slice(&chain.0);
        })
    }

    fn is_other_cpu(&self, origin: Origin) -> bool {
        matches!(origin, Origin::Cpu { .. })
    }

    /// The first read of a key goes to the owning CPU, which then publishes the value, unless its partition was split. A client that
    /// may cache the result always goes there, so that the owner starts following changes and reports its latest entry.
    fn read_published(&self, origin: Origin, task: &Task<'_>, answer: &mut Vec<u8>) -> Option<EntryId> {
        let may_cache = match origin {
            Origin::Resp { conn, .. } => self.conns.resp(conn)?.is_tracking,
            _ => task.level != Level::Coherent,
        };
        let published = self.env.shared.lines.get(task.group.0 as usize).filter(|_| !may_cache)?;
        published.get()?.read(task.command.key, answer, clock::now)
    }
}

impl Front {
    /// Delivers a response, whatever its size.
    pub(crate) fn deliver(&mut self, origin: Origin, response: &Response<'_>) {
        match origin {
            Origin::Resp { conn, sequence, part } => self.deliver_part(conn, sequence, part, response),
            Origin::Native { conn, number, stamp, .. } => {
                self.conns.reply_native(&self.env, (conn, number, stamp), response)
            }
            Origin::Handle(id) => {
                self.env.shared.exchange.calls.finish(id, |out| frames::encode_response(out, 0, response))
            }
            Origin::Feed { conn, sequence, group } => {
                self.subscriptions.feeds.record(self.env.now, (conn, sequence), group, response)
            }
            Origin::Cpu { cpu, token, .. } => {
                self.mailboxes.send(cpu, RecordKind::Frame, |out| frames::encode_response(out, token, response))
            }
            Origin::Listing => {
                for (origin, failed) in self.listings.record_step(&mut self.conns, response) {
                    self.deliver(origin, &failed.into());
                }
            }
            Origin::Loaded { group } => self.loading.record_write(group, response),
        }
    }

    /// Responds to several parts of a RESP read. All answers but the last are within [`REPLY_SMALL_BYTES`] together, so only that
    /// one needs room.
    pub(crate) fn respond_joined(&mut self, joined: &Joined<'_, Origin>) {
        let Joined { origin, count, answers, last_bytes, position } = *joined;
        let Origin::Resp { conn, sequence, part } = origin else { unreachable!("only RESP connections queue reads") };
        let fits = answers.len() <= self.conns.budget.reply_bytes_max();
        self.conns.table.client(conn).replies.join(sequence, count, fits);
        let is_admitted = self.admit_answer(origin, last_bytes);
        let response = if is_admitted { Response::Done(position, answers) } else { output_full(Effect::None).into() };
        self.deliver_part(conn, sequence, part, &response);
    }

    /// Replies to a read of the feed.
    pub(crate) fn end_feed(&mut self, (conn, sequence): (ConnId, u64), client: Client, batch: Result<Batch, String>) {
        let mut reply = Vec::new();
        match client {
            Client::Resp => {
                let Some(resp) = self.conns.resp_mut(conn) else { return };
                if batch.as_ref().is_err_and(|text| !text.starts_with("ERR")) {
                    resp.parting.record_failure(Code::Unavailable);
                }
                let out = &mut resp.format().encoder(&mut reply);
                match batch {
                    Ok(batch) => feeds::write_batch(&batch, out),
                    Err(text) => out.error(&text),
                }
                self.end_resp_feed((conn, sequence), &reply);
            }
            Client::Native(number) => {
                let origin = Origin::native(conn, number);
                match batch {
                    Ok(batch) => AnswerSink::into(&mut reply).bulk(&batch.encode()),
                    Err(text) if text.starts_with("ERR") => AnswerSink::into(&mut reply).error(&text),
                    // Native clients retry after a refusal, but not after an error in an answer.
                    Err(text) => return self.deliver(origin, &Failed::refused(Code::Unavailable, text).into()),
                }
                self.respond(origin, Effect::None, &Response::of_node(&reply));
                self.count_feed_output(conn);
            }
            // It may have stopped waiting.
            Client::Thread(sender) => _ = sender.send(batch),
        }
    }

    /// Gives a RESP read of the feed its encoded reply, or an error if there is no buffer space.
    pub(crate) fn end_resp_feed(&mut self, (conn, sequence): (ConnId, u64), reply: &[u8]) {
        let is_admitted = self.admit_answer(Origin::Resp { conn, sequence, part: 0 }, reply.len());
        let response = if is_admitted { Response::of_node(reply) } else { output_full(Effect::None).into() };
        self.reply(conn, sequence, &response);
        self.count_feed_output(conn);
    }

    /// One change answers all its readers before the next flush, so the budget must see each reply at once.
    fn count_feed_output(&mut self, conn: ConnId) {
        if self.conns.outbox.queued_bytes(conn) > REPLY_SMALL_BYTES {
            self.conns.outbox.count_queued(conn);
        }
    }

    /// Takes the response to part of a RESP request, and replies once all parts have theirs.
    #[inline]
    fn deliver_part(&mut self, conn: ConnId, sequence: u64, part: u32, response: &Response<'_>) {
        let is_tracking = self.conns.resp(conn).is_some_and(|resp| resp.is_tracking);
        let reported = is_tracking.then(|| {
            self.subscriptions.end_write(&self.env, &mut self.conns, (conn, sequence, part), response);
            self.subscriptions.end_script(&mut self.conns, (conn, sequence), response)
        });
        let response = reported.as_ref().and_then(Option::as_ref).unwrap_or(response);
        let bytes_max = self.conns.budget.reply_bytes_max();
        self.conns.ended_watches.on_response(conn, sequence);
        let Some(resp) = self.conns.resp_mut(conn) else {
            return self.conns.ended_watches.on_response_after_close(conn, response);
        };
        let count_lookup = |answer: &[u8]| self.env.counters().keyspace.record_lookup(answer);
        let Some(finish) = resp.record(sequence, part, response, count_lookup) else { return };
        let is_complete = if let Finish::Feed = finish {
            return self.subscriptions.feeds.record(self.env.now, (conn, sequence), GroupId(part), response);
        } else if let Finish::PerReplica(_) = finish {
            resp.replies.record(sequence, part, &Response::of_node(&Finish::replica_answer(response)), bytes_max)
        } else {
            resp.replies.record(sequence, part, response, bytes_max)
        };
        if is_complete != Some(true) {
            return;
        } else if let Finish::Scan(_) = finish {
            let answers = match resp.replies.waiting(sequence) {
                Some(Waiting { parts: Parts::Many { answers, error, .. }, .. }) => {
                    error.as_deref().map_or_else(|| Ok(answers.list()), Err)
                }
                Some(_) | None => Err(""),
            };
            match self.subscriptions.feeds.record_scan(&self.env, (conn, sequence), answers) {
                ControlFlow::Continue(()) => return resp.replies.ask_again(sequence),
                ControlFlow::Break(Some(range)) => {
                    resp.replies.ask_again(sequence);
                    resp.replies.record(sequence, 0, &Response::of_node(&range), bytes_max);
                }
                ControlFlow::Break(None) => {}
            }
        }
        self.reply(conn, sequence, response);
    }

    /// Writes the reply to a RESP request from the answers that it has.
    #[inline]
    pub(crate) fn reply(&mut self, conn: ConnId, sequence: u64, response: &Response<'_>) {
        if let Some(resp) = self.conns.reply(&self.env, conn, sequence, response)
            && resp.is_tracking
        {
            self.subscriptions.end_reads(&self.env, conn, resp);
        }
    }

    /// Charges an answer to this turn. Returns whether there is buffer space for it.
    fn admit_answer(&mut self, origin: Origin, len: usize) -> bool {
        let (Connections { table, outbox, lanes, budget, backlog, .. }, is_large) =
            (&mut self.conns, len > REPLY_SMALL_BYTES);
        if is_large && backlog.charge_reply(len) {
            self.env.count(|counters| &counters.large_replies);
        }
        let is_crowded =
            |conn, held| is_large && budget.is_crowded(outbox.queued_bytes(conn) + held, outbox.queued_bytes_total());
        !match origin {
            // Partial answers to the same request have their own limit.
            Origin::Resp { conn, sequence, .. } => {
                is_crowded(conn, table.resp_mut(conn).map_or(0, |resp| resp.replies.held_beside(sequence)))
            }
            // Unlike clients, congested peers are still read from.
            Origin::Native { conn, .. } | Origin::Feed { conn, .. } => {
                let is_peer = table.native_mut(conn).is_some_and(|native| native.peer().is_some());
                let held = if is_peer { lanes.excess_bytes(conn) } else { 0 };
                // The log alone fills the lanes that far before it pauses, which must not cost the answers that can pass it.
                let needs_lane = is_peer && len > SMALL_BYTES_MAX;
                let is_full =
                    if needs_lane { budget.are_lanes_crowded(conn, outbox, lanes) } else { is_crowded(conn, 0) };
                is_full || (is_peer && budget.is_nearly_full(outbox.queued_bytes(conn) + held))
            }
            Origin::Cpu { cpu, .. } => is_large && budget.is_link_crowded(self.mailboxes.large_bytes(cpu)),
            // Their number is bounded.
            Origin::Handle(_) | Origin::Listing | Origin::Loaded { .. } => false,
        }
    }
}

#[cold]
fn output_full(effect: Effect) -> Failed {
    if effect == Effect::None {
        let text = "OVERLOAD 1000 output buffer full; read pending replies and retry in 1000 us";
        return Failed::refused(Code::Overload, text).with([1000, 0]);
    }
    let text = "UNKNOWN the write has taken effect, but its reply was dropped because the output buffer is full; \
                read pending replies";
    Failed::unknown(Code::Overload, text)
}
