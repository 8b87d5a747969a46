//! Turns a planned request into tasks for the shard, and reserves its reply.

use std::time::Duration;

use quorate_engine::Level;
use quorate_engine::ids::GroupId;
use quorate_engine::machine::collections;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::extension::evaluation;
use quorate_engine::router::{Effect, Floor, RoutingTable, Task};
use quorate_engine::serving::Order;
use quorate_engine::slots::SlotMap;
use quorate_engine::time::Instant;
use quorate_resp::database::Names;
use quorate_resp::plan::{Part, Parts, Plan};
use quorate_resp::render::Shape;
use quorate_resp::table::{CommandRow, Flags, Property};

use super::Resp;
use super::finish::Finish;
use super::gates::Stall;
use super::meta::Meta;
use super::plain::{Form, Plain};
use super::replies::{Parts as ReplyParts, Waiting};
use super::started::Started;
use super::write_options::refuse_request;
use crate::cpu::origin::Shard;

const BLOCKING_WITH_ID: &str = "ERR a blocking command takes no request id, so nothing was done; send it without one, \
    or use its non-blocking form";

/// A data command that is to be executed.
#[derive(Clone, Copy)]
pub(crate) struct Planned<'a> {
    pub(crate) plan: Plan,
    pub(crate) parts: &'a Parts,
    pub(crate) row: &'static CommandRow,
    /// Its first key, for the slow log.
    pub(crate) key: &'a [u8],
    /// Whether the client caches what it reads.
    pub(crate) is_tracked: bool,
    /// The groups that a fan-out goes to; `None` for all.
    pub(crate) groups: Option<&'a [GroupId]>,
}

/// A planned request whose first part has been decoded and routed.
pub(crate) struct Submission<'a> {
    planned: &'a Planned<'a>,
    slots: SlotMap,
    first: Task<'a>,
    finish: Finish,
    part_count: usize,
    /// Set when the request starts, like `floor`.
    request_id: Option<Vec<u8>>,
    floor: Floor,
}

/// A request that has started, and some of whose parts are left for later turns.
#[derive(Debug)]
pub(crate) struct Unsent {
    pub(crate) sequence: u64,
    /// The first part that is not submitted.
    pub(crate) next: usize,
    parts: Parts,
    plan: Plan,
    row: &'static CommandRow,
    is_tracked: bool,
    level: Level,
    floor: Floor,
}

#[derive(Debug)]
pub(crate) enum NotStarted {
    Stalled(Stall),
    /// The text is the reply.
    Refused(&'static str),
}

impl Resp {
    /// Whether the connection adds nothing to the tasks of its next request, nor to the reply.
    #[inline]
    pub(crate) fn has_no_options(&self) -> bool {
        let record = self.session.record();
        !(self.is_tracking || self.replies.is_muted || record.has_meta || record.reads_here)
            && record.tracking.is_none()
            && self.write_options.is_empty()
    }

    /// As [`Resp::start`], for a [plain task](Planned::plain_task) of a connection that has no options.
    #[inline(always)]
    pub(crate) fn start_plain(
        &mut self,
        (now, shard): (Instant, &Shard),
        planned: &Planned<'_>,
        (task, shape): (&mut Task<'_>, Shape),
        is_home: bool,
    ) -> Result<(u64, Order), Stall> {
        let order =
            self.before_submitting(shard, planned, (&*task, core::iter::once((task.slot, task.bytes))), is_home)?;
        if let Order::Submit(floor) = order
            && floor != Floor::None
        {
            task.after = self.replies.session().read_after(floor, shard.table(), task.group);
        }
        let plain = Plain::new(now, (planned.row, planned.key), Form { shape, part_count: 1 }, task.effect());
        Ok((self.replies.add_plain(plain), order))
    }

    /// Starts a request that does not block. Returns its sequence number, and how the caller must pass its parts to the shard.
    /// `is_home`: the first part is for this CPU.
    #[inline(always)]
    pub(crate) fn start(
        &mut self,
        now: Instant,
        shard: &Shard,
        request: &mut Submission<'_>,
        is_home: bool,
    ) -> Result<(u64, Order), NotStarted> {
        let parts = request.planned.parts;
        let id = self.write_options.request().or(parts.request());
        if let Some(text) = id.and_then(|id| refuse_request(id, parts, request.first.bytes)) {
            self.write_options.take_request();
            return Err(NotStarted::Refused(text));
        }
        let all = (0..parts.len()).map(|at| parts.get(at)).map(|part| (part.slot, part.command));
        let order = self
            .before_submitting(shard, request.planned, (&request.first, all), is_home)
            .map_err(NotStarted::Stalled)?;
        let id = self.write_options.take_request().or_else(|| parts.request().map(<[u8]>::to_vec));
        request.request_id = id.map(|id| parts.scope_id(id));
        if let Order::Submit(floor) = order {
            request.floor = floor;
        }
        if self.session.record().reads_here && request.first.level == Level::Commit {
            request.first.level = Level::Coherent;
        }
        Ok((self.reserve_reply(now, request, request.first.effect()), order))
    }

    /// Returns the task for one part of a request that has started with [`Order::Submit`]. `envelope` is scratch space.
    #[inline(always)]
    pub(crate) fn task<'a>(
        &self,
        table: &RoutingTable,
        request: &Submission<'a>,
        part: u32,
        envelope: &'a mut Vec<u8>,
    ) -> Task<'a> {
        let (parts, mut task) = (request.planned.parts, request.part(table, part));
        task.after = self.replies.session().read_after(request.floor, table, task.group);
        if table.is_split(task.group) && task.is_group_wide() {
            // It was planned for a whole partition.
            task.group = table.first_group(task.group);
        }
        if parts.has_writes()
            && self.write_options.wrap(task.bytes, parts.fence(), request.request_id.as_deref(), envelope)
        {
            task = Task { level: task.level, ..Task::new(task.group, task.slot, envelope) };
        }
        task
    }

    /// Keeps the rest of a request. Later ones wait, so they can neither overtake it nor change its options.
    pub(crate) fn keep_unsent(&mut self, unsent: Box<Unsent>) {
        debug_assert!(self.unsent.is_none());
        self.unsent = Some(unsent);
        self.sliced_len += 1;
    }

    #[inline]
    pub(crate) fn take_unsent(&mut self) -> Option<Box<Unsent>> {
        self.unsent.take().inspect(|_| self.sliced_len -= 1)
    }

    /// Starts a blocking command on keys. Returns its sequence number and a task for each slot; together they get one response.
    /// `envelopes` is scratch space.
    pub(crate) fn start_blocking<'a>(
        &mut self,
        now: Instant,
        table: &RoutingTable,
        request: &Submission<'a>,
        envelopes: &'a mut Vec<Option<Vec<u8>>>,
    ) -> Result<(u64, Vec<Task<'a>>), NotStarted> {
        self.before_blocking().map_err(NotStarted::Stalled)?;
        if self.write_options.take_request().is_some() {
            return Err(NotStarted::Refused(BLOCKING_WITH_ID));
        }
        let fence = |part: Part<'_>| {
            let mut envelope = Vec::new();
            self.write_options.wrap(part.command, None, None, &mut envelope).then_some(envelope)
        };
        let parts = request.planned.parts;
        *envelopes = parts.iter().map(fence).collect();
        let tasks = parts.iter().zip(envelopes.iter()).map(|(Part { slot, command }, envelope)| {
            Task::new(table.group_of(slot), slot, envelope.as_deref().unwrap_or(command))
        });
        let tasks: Vec<Task<'a>> = tasks.collect();
        let whole = Submission { finish: Finish::Render(Shape::Reply), part_count: 1, request_id: None, ..*request };
        self.gates.is_blocked = true;
        Ok((self.reserve_reply(now, &whole, tasks[0].effect()), tasks))
    }

    #[inline(always)]
    fn reserve_reply(&mut self, now: Instant, request: &Submission<'_>, effect: Effect) -> u64 {
        let (planned, record) = (request.planned, self.session.record());
        let Planned { parts, row, key, .. } = *planned;
        let has_script = self.is_tracking && planned.commands().any(|command| evaluation::has_script(&command));
        let database = parts.database.filter(|_| matches!(request.finish, Finish::Render(_)));
        let sequence = self.replies.add(Waiting {
            effect,
            has_script,
            is_spared: record.tracking.as_ref().is_some_and(|tracking| tracking.spares_own) && planned.changes_keys(),
            pattern: parts.pattern().into(),
            names: database.and_then(|database| Names::of(database, &request.first.command)),
            queued: parts.queued().cloned(),
            is_lookup: row.has(Property::Lookup),
            meta: Meta::begin(record.has_meta),
            started: (!row.flags.contains(Flags::BLOCKING)).then(|| Started::new(now, row, key)),
            ..Waiting::new(request.finish, ReplyParts::of(request.part_count))
        });
        let reads_keys =
            || planned.returns_values() && planned.commands().any(|read| read.read_keys().next().is_some());
        if has_script || (self.is_tracking && reads_keys()) {
            self.replies.note_keys();
        }
        sequence
    }
}

impl Unsent {
    /// Copies a request of several parts, which has no request id.
    pub(crate) fn new(request: &Submission<'_>, sequence: u64, next: usize) -> Self {
        let Planned { plan, parts, row, is_tracked, .. } = *request.planned;
        let (parts, level, floor) = (parts.copy_commands(), request.first.level, request.floor);
        Self { sequence, next, parts, plan, row, is_tracked, level, floor }
    }

    /// Passes the request to `submit`, as it was when it started.
    pub(crate) fn resume<T>(
        &self,
        (shard, slots): (&mut Shard, SlotMap),
        submit: impl FnOnce(&mut Shard, &Submission<'_>) -> T,
    ) -> T {
        let Self { plan, row, is_tracked, .. } = *self;
        let planned = Planned { plan, parts: &self.parts, row, key: b"", is_tracked, groups: None };
        let mut request = Submission::new(&planned, shard.table(), slots);
        (request.first.level, request.floor) = (self.level, self.floor);
        submit(shard, &request)
    }
}

impl<'a> Submission<'a> {
    #[inline(always)]
    pub(crate) fn new(planned: &'a Planned<'a>, table: &RoutingTable, slots: SlotMap) -> Self {
        let Planned { plan, parts, groups, .. } = *planned;
        let (Part { slot, command }, all) = (parts.get(0), groups.map_or(slots.group_count() as usize, <[_]>::len));
        let (level, finish, part_count) = match plan {
            Plan::Parts { level, shape } => (level, Finish::Render(shape), parts.len()),
            Plan::EveryGroup { level, shape: Shape::Keys(_) } => (level, Finish::Encoded, 1),
            Plan::EveryGroup { level, shape } => (level, Finish::Render(shape), all),
            Plan::AnyGroup { shape } => (Level::Commit, Finish::FirstFound { shape, first: slots.group_of(slot) }, all),
            Plan::Elsewhere => unreachable!("such a command is served, not submitted"),
        };
        let first = Task { level, ..Task::new(table.group_of(slot), slot, command) };
        Self { planned, slots, first, finish, part_count, request_id: None, floor: Floor::None }
    }

    #[inline]
    pub(crate) fn first(&self) -> &Task<'a> {
        &self.first
    }

    #[inline]
    pub(crate) fn part_count(&self) -> usize {
        self.part_count
    }

    /// Whether it has a script whose reads the client caches.
    #[inline]
    pub(crate) fn tracks_script(&self) -> bool {
        self.planned.is_tracked && evaluation::has_script(&self.first.command)
    }

    /// Whether it returns values that the client caches.
    #[inline]
    pub(crate) fn tracks_reads(&self) -> bool {
        self.planned.is_tracked && self.planned.returns_values()
    }

    /// Returns its timeout if it is a blocking command on keys.
    #[inline]
    pub(crate) fn timeout(&self) -> Option<Duration> {
        if self.planned.row.flags.contains(Flags::BLOCKING) {
            collections::timeout_of(&self.first.command)
        } else {
            None
        }
    }

    #[inline]
    fn part(&self, table: &RoutingTable, part: u32) -> Task<'a> {
        match self.planned.plan {
            Plan::Parts { .. } if part == 0 => self.first,
            Plan::Parts { .. } => {
                let Part { slot, command } = self.planned.parts.get(part as usize);
                Task { level: self.first.level, ..Task::new(table.group_of(slot), slot, command) }
            }
            _ => {
                let group = self.planned.groups.map_or(GroupId(part), |groups| groups[part as usize]);
                Task { group, slot: self.slots.slots_of(group).first, ..self.first }
            }
        }
    }
}

impl<'a> Planned<'a> {
    /// Returns its task and shape, if those say all about it.
    #[inline(always)]
    pub(crate) fn plain_task(&self, table: &RoutingTable) -> Option<(Task<'a>, Shape)> {
        let Self { plan: Plan::Parts { level: Level::Commit, shape }, parts, row, .. } = *self else { return None };
        if parts.len() != 1 || !parts.is_plain() || row.control.is_some() || row.flags.contains(Flags::BLOCKING) {
            return None;
        }
        let Part { slot, command } = parts.get(0);
        let task = Task::new(table.group_of(slot), slot, command);
        let has_names = parts.database.is_some_and(|database| Names::of(database, &task.command).is_some());
        if has_names || (table.is_split(task.group) && task.is_group_wide()) { None } else { Some((task, shape)) }
    }

    /// Whether it is a read or a transaction.
    fn returns_values(&self) -> bool {
        !self.parts.has_writes() || self.parts.queued().is_some()
    }

    /// Whether it is sure to change keys. If not, the log position in its answer is that of another request's entry.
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
