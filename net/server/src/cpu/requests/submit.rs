//! Submits the parts of a planned RESP request.

use std::time::Duration;

use quorate_engine::Level;
use quorate_engine::ids::GroupId;
use quorate_engine::machine::collections;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::extension::evaluation;
use quorate_engine::router::{Effect, RoutingTable, Task};
use quorate_engine::serving::Order;
use quorate_engine::slots::SlotMap;
use quorate_engine::time::Instant;
use quorate_resp::database::Names;
use quorate_resp::plan::{Part, Parts, Plan};
use quorate_resp::render::{Filter, Shape};
use quorate_resp::table::{CommandRow, Flags, Property};

use crate::cpu::connections::resp::Resp;
use crate::cpu::connections::resp::finish::Finish;
use crate::cpu::connections::resp::gates::{self, Stall};
use crate::cpu::connections::resp::meta::Meta;
use crate::cpu::connections::resp::replies::{Parts as ReplyParts, Waiting};
use crate::cpu::connections::resp::write_options::refuse_request;
use crate::cpu::connections::timing::Started;
use crate::cpu::front::Front;
use crate::cpu::origin::{Origin, Shard};
use crate::io::transport::ConnId;

const BLOCKING_WITH_ID: &str = "ERR a blocking command takes no request id, so nothing was done; send it without one, \
    or use its non-blocking form";

/// A data command that is to be executed.
#[derive(Clone, Copy)]
pub(super) struct Planned<'a> {
    pub(super) plan: Plan,
    pub(super) parts: &'a Parts,
    pub(super) row: &'static CommandRow,
    /// Its first key, for the slow log.
    pub(super) key: &'a [u8],
    /// Whether the client caches what it reads.
    pub(super) is_tracked: bool,
    /// The groups that a fan-out goes to; `None` for all.
    pub(super) groups: Option<&'a [GroupId]>,
}

pub(super) fn submit(shard: &mut Shard, front: &mut Front, conn: ConnId, planned: &Planned<'_>) -> Result<(), Stall> {
    let (Planned { plan, parts, groups, .. }, slots) = (*planned, front.env.facts.placement.slots());
    let (Part { slot, command }, all) = (parts.get(0), groups.map_or(slots.group_count() as usize, <[_]>::len));
    let (level, finish, count) = match plan {
        Plan::Parts { level, shape } => (level, Finish::Render(shape), parts.len()),
        Plan::EveryGroup { level, shape: Shape::Keys(_) } => (level, Finish::Encoded, 1),
        Plan::EveryGroup { level, shape } => (level, Finish::Render(shape), all),
        Plan::AnyGroup { shape } => (Level::Commit, Finish::FirstFound { shape, first: slots.group_of(slot) }, all),
        Plan::Elsewhere => unreachable!("such a command is served, not submitted"),
    };
    let mut first = Task { level, ..Task::new(shard.table().group_of(slot), slot, command) };
    if planned.row.flags.contains(Flags::BLOCKING)
        && let Some(timeout) = collections::timeout_of(&first.command)
    {
        return block(shard, front, conn, planned, timeout);
    }
    let options = &mut front.conns.table.client(conn).write_options;
    if let Some(text) = options.request().or(parts.request()).and_then(|id| refuse_request(id, parts, command)) {
        options.take_request();
        front.conns.reply_now(conn, |out| out.error(text));
        return Ok(());
    }
    let order = gates::before_submitting(shard, front, conn, (plan, parts, &first))?;

    let resp = front.conns.table.client(conn);
    let id = resp.write_options.take_request().or_else(|| parts.request().map(<[u8]>::to_vec));
    if resp.session.record().reads_here && level == Level::Commit {
        first.level = Level::Coherent;
    }
    let sequence = planned.reserve_reply(front.env.now, resp, first.effect(), (finish, count));
    let origin = |part| Origin::Resp { conn, sequence, part };
    match (order, plan) {
        (Order::Log, _) => shard.submit_logged(front, origin(0), &first),
        (Order::Queue, _) => {
            for (part, Part { slot, command }) in (0..).zip(parts.iter()) {
                let is_home = count == 1 || front.env.owns(slots.group_of(slot));
                shard.queue_read(front.env.now, &mut resp.reads, (origin(part), sequence), (slot, command), is_home);
            }
            resp.schedule_reads(conn, &mut front.conns.backlog);
        }
        (Order::Submit(floor), Plan::EveryGroup { shape: Shape::Keys(filter), .. }) => {
            let pattern = (filter == Filter::Pattern).then(|| parts.pattern());
            let groups = groups.map_or_else(|| front.env.facts.groups().collect(), <[_]>::to_vec);
            front.listings.add((conn, sequence), (first.level, floor), (parts.database, pattern), groups.into());
        }
        (Order::Submit(floor), _) => {
            let mut envelope = Vec::new();
            for part in (0..).take(count) {
                let (resp, mut task) =
                    (front.conns.table.client(conn), planned.task((shard.table(), slots), &first, part));
                task.after = resp.replies.session().read_after(floor, shard.table(), task.group);
                if shard.table().is_split(task.group) && task.is_group_wide() {
                    // It was planned for a whole partition.
                    task.group = shard.table().first_group(task.group);
                }
                if parts.has_writes()
                    && resp.write_options.wrap(task.bytes, parts.fence(), id.as_deref(), &mut envelope)
                {
                    task = Task { level: task.level, ..Task::new(task.group, task.slot, &envelope) };
                }
                if planned.is_tracked && evaluation::has_script(&first.command) {
                    front.subscriptions.begin_script(&mut front.conns, (conn, sequence), (slot, &first.command));
                } else if planned.is_tracked && planned.returns_values() {
                    front.subscriptions.begin_reads(&mut front.conns, (conn, sequence, part), &task.command.executed());
                }
                shard.submit(front, origin(part), &task);
            }
        }
    }
    Ok(())
}

/// Runs a blocking command on keys. It has one reply, however many slots it waits for.
#[inline(never)]
fn block(
    shard: &mut Shard,
    front: &mut Front,
    conn: ConnId,
    planned: &Planned<'_>,
    timeout: Duration,
) -> Result<(), Stall> {
    let (resp, parts) = (front.conns.table.client(conn), planned.parts);
    gates::before_blocking(resp)?;
    if resp.write_options.take_request().is_some() {
        front.conns.reply_now(conn, |out| out.error(BLOCKING_WITH_ID));
        return Ok(());
    }
    let fence = |part: Part<'_>| {
        let mut envelope = Vec::new();
        resp.write_options.wrap(part.command, None, None, &mut envelope).then_some(envelope)
    };
    let envelopes: Vec<Option<Vec<u8>>> = parts.iter().map(fence).collect();
    let tasks = parts.iter().zip(&envelopes).map(|(Part { slot, command }, envelope)| {
        Task::new(shard.table().group_of(slot), slot, envelope.as_deref().unwrap_or(command))
    });
    let tasks: Vec<Task<'_>> = tasks.collect();
    let sequence = planned.reserve_reply(front.env.now, resp, tasks[0].effect(), (Finish::Render(Shape::Reply), 1));
    resp.is_blocked = true;
    if planned.is_tracked && planned.returns_values() {
        front.subscriptions.begin_reads(&mut front.conns, (conn, sequence, 0), &tasks[0].command);
    }
    shard.block(front, Origin::Resp { conn, sequence, part: 0 }, &tasks, timeout);
    Ok(())
}

impl<'a> Planned<'a> {
    #[inline(always)]
    fn reserve_reply(&self, now: Instant, resp: &mut Resp, effect: Effect, (finish, count): (Finish, usize)) -> u64 {
        let record = resp.session.record();
        let has_script = resp.is_tracking && self.commands().any(|command| evaluation::has_script(&command));
        let database = self.parts.database.filter(|_| matches!(finish, Finish::Render(_)));
        let sequence = resp.replies.add(Waiting {
            effect,
            has_script,
            is_spared: record.tracking.as_ref().is_some_and(|tracking| tracking.spares_own) && self.changes_keys(),
            pattern: self.parts.pattern().into(),
            names: database.and_then(|database| Names::of(database, &self.commands().next()?)),
            queued: self.parts.queued().cloned(),
            is_lookup: self.row.has(Property::Lookup),
            meta: Meta::begin(record.has_meta),
            started: (!self.row.flags.contains(Flags::BLOCKING)).then(|| Started::new(now, self.row, self.key)),
            finish,
            parts: ReplyParts::of(count),
            is_wanted: true,
            kept: Vec::new(),
            script: None,
        });
        let reads_keys = || self.returns_values() && self.commands().any(|read| read.read_keys().next().is_some());
        if has_script || (resp.is_tracking && reads_keys()) {
            resp.replies.note_keys();
        }
        sequence
    }

    #[inline]
    fn task(&self, (table, slots): (&RoutingTable, SlotMap), first: &Task<'a>, part: u32) -> Task<'a> {
        match self.plan {
            Plan::Parts { .. } if part == 0 => *first,
            Plan::Parts { .. } => {
                let Part { slot, command } = self.parts.get(part as usize);
                Task { level: first.level, ..Task::new(table.group_of(slot), slot, command) }
            }
            _ => {
                let group = self.groups.map_or(GroupId(part), |groups| groups[part as usize]);
                Task { group, slot: slots.slots_of(group).first, ..*first }
            }
        }
    }

    /// Whether it is a read or a transaction.
    fn returns_values(&self) -> bool {
        !self.parts.has_writes() || self.parts.queued().is_some()
    }

    /// If not, the log position in its answer is that of another request's entry.
    fn changes_keys(&self) -> bool {
        let mut has_any = false;
        // An evaluated or blocking command may turn out to change nothing, and then has no entry.
        self.commands().filter(|command| !command.is_evaluated()).for_each(|write| write.changes(|_| has_any = true));
        has_any && !self.row.flags.contains(Flags::BLOCKING)
    }

    fn commands(&self) -> impl Iterator<Item = Command<'a>> {
        self.parts.iter().filter_map(|part| Command::decode(part.command).ok())
    }
}
