//! Requests that no group's leader serves: those for a CPU of this node, and those for the consistent core.

pub(super) mod unblock;

use quorate_engine::control::operation::Operation;
use quorate_engine::feed::{Delivery, Query};
use quorate_engine::ids::{CpuId, GroupId};
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::extension::quorum::QuorumCommand;
use quorate_engine::quorum::{Advice, ConfigStatus};
use quorate_engine::router::{Effect, Executor, Task};
use quorate_engine::scheduler::{Backlog, Job};
use quorate_engine::serving::{Code, Failed, Host, Response};
use quorate_resp::{Encoder, Protocol};

use super::frames;
use super::front::Front;
use super::introspection::status::{self};
use super::introspection::{census, databases, load, log_read};
use super::log_queries::{self, CHANGES, FEED, LogQuery, RELAYED};
use super::origin::{Origin, Shard};
use super::peers::links::RecordKind;
use super::sources::{self, FLUSH_SCRIPTS, LOAD_SCRIPT, PAST_FLUSH, PAST_LOAD};
use super::subscriptions::counts;
use super::subscriptions::destination::{GAP, INTRODUCTION};
use super::subscriptions::feeds::{self, Action, Client, SHARED_SEQUENCE, Sharer};
use crate::context::exchange::CoreRole;
use crate::io::transport::ConnId;

/// A kind of query between nodes, beside [`CHANGES`], [`FEED`] and [`GAP`]. It is part of the protocol.
pub(super) const SUBSCRIPTIONS: u8 = 1;
/// Another one: `SCRIPT KILL`.
pub(super) const KILL_SCRIPTS: u8 = 4;

/// Has a CPU of this node answer a query.
pub(super) fn ask(
    shard: &mut Shard,
    front: &mut Front,
    origin: Origin,
    (cpu, kind, task): (CpuId, RecordKind, &Task<'_>),
) {
    if cpu == front.env.id {
        answer(shard, front, origin, (kind, task));
    } else if let Some(token) = shard.begin(front, origin, Executor::Cpu(cpu), Effect::None) {
        let encode = |out: &mut Vec<u8>| frames::encode_task(out, token, task, 0);
        if matches!(kind, RecordKind::Follow | RecordKind::Subscribe) {
            // A busy mailbox should not fail a subscription. A client sends one at a time.
            front.mailboxes.send(cpu, kind, encode);
        } else if !front.mailboxes.try_send(cpu, kind, encode) {
            shard.complete(front, token, &Failed::overload("the mailbox to the CPU that owns the group").into());
        }
    }
}

/// Has this node's replica of a group answer a query.
pub(super) fn ask_replica(
    shard: &mut Shard,
    front: &mut Front,
    origin: Origin,
    (group, kind, query): (GroupId, RecordKind, &[u8]),
) {
    let task = Task::new(group, shard.table().slots_around(group).first, query);
    ask(shard, front, origin, (front.env.facts.home_of(group), kind, &task));
}

pub(super) fn answer(shard: &mut Shard, front: &mut Front, origin: Origin, (kind, task): (RecordKind, &Task<'_>)) {
    let (mut answer, log_query) = (Vec::new(), |bytes| LogQuery { origin, group: task.group, hops: None, bytes });
    let read = match kind {
        RecordKind::Log => shard.check_informed(task.group).map(|()| log_read::read(shard, task, &mut answer)),
        RecordKind::Changes => return log_query(task.bytes).read_changes(shard, front),
        RecordKind::Feed => return log_query(task.command.value).read_feed(shard, front),
        RecordKind::Unblock => return unblock::answer(shard, front, origin, task.command.value),
        RecordKind::Databases => {
            databases::count_held(front.view(shard), &mut answer);
            Ok(())
        }
        RecordKind::Subscribe => return front.subscriptions.demand.add(&front.env, shard, origin),
        RecordKind::Follow => return front.subscriptions.await_following(&front.env, shard, origin),
        _ => {
            // The reply to `CLIENT KILL` waits for this.
            front.close_killed();
            let report = if kind == RecordKind::Stats { census::stats } else { status::report };
            AnswerSink::into(&mut answer).bulk(report(front.view(shard)).as_bytes());
            return front.deliver(origin, &Response::of_node(&answer));
        }
    };
    Host::respond(front, origin, Effect::None, &read.map_or_else(Response::Failed, |()| Response::of_node(&answer)));
}

/// Answers a query that another node may send: see [`Shard::ask_node`].
pub(super) fn answer_node(
    shard: &mut Shard,
    front: &mut Front,
    origin: Origin,
    group: GroupId,
    (kind, query): (u8, &[u8]),
) {
    let mut answer = Vec::new();
    let read = match kind {
        CHANGES | FEED if let Some((hops, bytes)) = query.split_first() => {
            let query = LogQuery { origin, group, hops: Some(*hops), bytes };
            return if kind == FEED { query.read_feed(shard, front) } else { query.read_changes(shard, front) };
        }
        RELAYED => return log_queries::relay(shard, front, origin, (group, query)),
        GAP => return front.handle_gap(query),
        INTRODUCTION => return front.subscriptions.fan_out.handle_introduction(&front.env, query),
        KILL_SCRIPTS => {
            AnswerSink::into(&mut answer).count(front.env.shared.killable_scripts.kill_all());
            Ok(())
        }
        LOAD_SCRIPT | FLUSH_SCRIPTS | PAST_LOAD | PAST_FLUSH => {
            sources::change(&front.env.shared.scripts, kind, query, &mut answer);
            Ok(())
        }
        SUBSCRIPTIONS => {
            counts::answer(&front.env.shared.channels, query, &mut answer);
            Ok(())
        }
        _ => Err(Failed::refused(Code::NotBuilt, "ERR another node does not know this query; upgrade it")),
    };
    Host::respond(front, origin, Effect::None, &read.map_or_else(Response::Failed, |()| Response::of_node(&answer)));
}

/// Answers the connections that wait for this CPU to follow all changes, if it does.
pub(super) fn confirm_following(shard: &Shard, front: &mut Front) {
    let subscribers = front.subscriptions.demand.take_confirmed(front.env.now, shard);
    for origin in front.subscriptions.take_followers(front.env.now, shard).into_iter().chain(subscribers) {
        let mut answer = Vec::new();
        AnswerSink::into(&mut answer).ok();
        front.deliver(origin, &Response::of_node(&answer));
    }
}

/// Steps the reads of changes that are due. Returns whether there were any.
#[inline]
pub(super) fn resume_feeds(shard: &mut Shard, front: &mut Front) -> bool {
    let feeds = &front.subscriptions.feeds;
    let is_due = feeds.has_due() || feeds.wake_at().is_some_and(|at| at <= front.env.now);
    if is_due {
        step_due_feeds(shard, front);
    }
    is_due
}

#[inline(never)]
fn step_due_feeds(shard: &mut Shard, front: &mut Front) {
    front.subscriptions.feeds.begin_pass(front.env.now);
    // Readers must keep up with the writes.
    shard.try_run(Job::Feeds, Backlog::FULL, |shard| {
        // One of each kind at a time, so that neither starves.
        loop {
            let name = front.subscriptions.feeds.pop_due();
            name.into_iter().for_each(|name| step_feed(shard, front, name));
            let number = front.subscriptions.feeds.pop_due_shared();
            number.into_iter().for_each(|number| step_shared_feed(shard, front, number));
            if (name.is_none() && number.is_none()) || !shard.scheduler().budget().spend_unknown() {
                break;
            }
        }
    });
}

fn step_shared_feed(shard: &mut Shard, front: &mut Front, number: u64) {
    let work = front.subscriptions.feeds.step_shared(&front.env, shard.table(), number);
    let origin = |group| Origin::Feed { conn: ConnId::NONE, sequence: SHARED_SEQUENCE + number, group };
    ask_for_pages(shard, front, work.queries, &origin);
    work.replies.iter().for_each(|(reply, sharers)| reply_to_all(front, reply, sharers));
}

fn ask_for_pages(
    shard: &mut Shard,
    front: &mut Front,
    queries: Vec<(GroupId, Query)>,
    origin: &dyn Fn(GroupId) -> Origin,
) {
    front.subscriptions.follow_changes(&front.env, shard);
    for (group, query) in queries {
        let mut bytes = Vec::new();
        Command { value: &query.encode(), ..Command::new(Op::Get, b"") }.encode_into(&mut bytes);
        ask_replica(shard, front, origin(group), (group, RecordKind::Feed, &bytes));
    }
}

/// Sends the reply of a shared read, which is encoded once for each version of RESP.
fn reply_to_all(front: &mut Front, reply: &Result<Delivery, String>, sharers: &[Sharer]) {
    let mut encoded = [Vec::new(), Vec::new()];
    for &(name @ (conn, _), native) in sharers {
        match (reply, native) {
            (Err(error), _) => front.end_feed(name, native.map_or(Client::Resp, Client::Native), Err(error.clone())),
            (Ok(delivery), Some(number)) => {
                let batch = delivery.to_batch().ok_or_else(|| "ERR the cursor names too many groups".to_owned());
                front.end_feed(name, Client::Native(number), batch);
            }
            (Ok(delivery), None) => {
                let Some(resp) = front.conns.resp(conn) else { continue };
                let protocol = resp.format().encoder(&mut encoded[0]).protocol();
                let bytes = &mut encoded[usize::from(protocol == Protocol::V3)];
                if bytes.is_empty() {
                    feeds::write_delivery(delivery, &mut Encoder::new(bytes, protocol));
                }
                front.end_resp_feed(name, bytes);
            }
        }
    }
}

#[inline(never)]
pub(super) fn step_feed(shard: &mut Shard, front: &mut Front, (conn, sequence): (ConnId, u64)) {
    match front.subscriptions.feeds.step(&front.env, shard.table(), (conn, sequence)) {
        Some(Action::Ask { queries, is_resp: true }) => {
            ask_for_pages(shard, front, queries, &|group| Origin::Resp { conn, sequence, part: group.0 });
        }
        Some(Action::Ask { queries, is_resp: false }) => {
            ask_for_pages(shard, front, queries, &|group| Origin::Feed { conn, sequence, group });
        }
        Some(Action::Scan(queries)) => {
            front.subscriptions.follow_changes(&front.env, shard);
            for (part, (group, query)) in (0..).zip(queries) {
                ask_replica(shard, front, Origin::Resp { conn, sequence, part }, (group, RecordKind::Changes, &query));
            }
        }
        Some(Action::Reply(client, batch)) => front.end_feed((conn, sequence), client, batch),
        Some(Action::ReplyEmpty) => front.reply(conn, sequence, &Response::of_node(&[])),
        None => {}
    }
}

/// Submits an operation to the consistent core. If one that writes times out, its outcome is unknown.
pub(super) fn submit_to_core(shard: &mut Shard, front: &mut Front, origin: Origin, operation: Operation) {
    let core = front.env.shared.exchange.core();
    if core.part == CoreRole::Suspended && !core.reaches_majority {
        let text = "UNAVAILABLE the core store cannot be written; free space in node.data_dir; nothing was changed";
        return front.deliver(origin, &Failed::refused(Code::Unavailable, text).into());
    }
    let effect = if let Operation::Get { .. } = operation { Effect::None } else { Effect::Write };
    let Some(token) = shard.begin(front, origin, Executor::Core, effect) else { return };
    let until = front.env.now.saturating_add(front.env.facts.settings.limits().request_timeout);
    if !front.env.shared.exchange.want(front.env.id, token, operation, until) {
        let text = "OVERLOAD 100000 the operation queue of the consistent core is full; retry in 100000 us";
        shard.complete(front, token, &Failed::refused(Code::Overload, text).with([100_000, 0]).into());
    }
}

/// Serves `QUORUM CONFIG` and `QUORUM ADVISE`.
pub(super) fn administer_quorums(shard: &mut Shard, front: &mut Front, origin: Origin, command: QuorumCommand<'_>) {
    let (config, mut answer) = (front.env.quorum_config(), Vec::new());
    let out = &mut AnswerSink::into(&mut answer);
    match command {
        QuorumCommand::Configure(config) => {
            return submit_to_core(shard, front, origin, Operation::configure_quorums(config));
        }
        QuorumCommand::Advise => {
            load::publish_quorums(&front.env, shard);
            // Copied, so that no other CPU waits for the lock while the percentiles are computed.
            let advisor = front.env.shared.exchange.quorums.measured().advisor.clone();
            let mut advice = advisor.advise(config.replicas(), front.env.now);
            // No group fails over without the core.
            let core = front
                .env
                .shared
                .exchange
                .tolerance()
                .map_or((front.env.members.voters().len().max(1) - 1) / 2, |it| it.core);
            advice.iter_mut().for_each(|row| row.available = row.available.min(core));
            Advice::write_all(&advice, out);
        }
        _ => {
            let is_settled = |group| {
                shard.table().config_update(group).is_some_and(|update| {
                    let quorums = (update.active.members.len(), update.active.write_quorum);
                    quorums == (config.replicas(), config.write_quorum())
                        && update.pending.is_none()
                        && update.learners.is_empty()
                })
            };
            ConfigStatus::new(config, shard.table().groups().filter(|group| !is_settled(*group)).count()).write(out);
        }
    }
    front.deliver(origin, &Response::of_node(&answer));
}
