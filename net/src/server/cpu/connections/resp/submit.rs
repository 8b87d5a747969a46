//! Submits the parts of a planned request, in the order that its connection requires.

use quorate_engine::Level;
use quorate_engine::ids::GroupId;
use quorate_engine::machine::command::Command;
use quorate_engine::router::{Effect, Floor, ReadQueue, Task};

use super::{Resp, Step, Wish};
use crate::io::transport::ConnId;
use crate::protocol::resp::plan::{Parts, Plan};
use crate::protocol::resp::render::{Filter, Shape};
use crate::protocol::resp::table::Flags;
use crate::server::cpu::Cpu;
use crate::server::cpu::commands::server::Finish;
use crate::server::cpu::connections::meta::Meta;
use crate::server::cpu::connections::replies::{Parts as ReplyParts, Waiting};
use crate::server::cpu::connections::timing::Started;
use crate::server::cpu::connections::write_options::refuse_request;
use crate::server::cpu::front::Front;
use crate::server::cpu::requests::origin::Origin;
use crate::server::cpu::sink::Outflow;

/// How a request is ordered among those of its connection.
enum Order<'a> {
    /// After the replies that the connection is owed.
    Stall,
    /// Through the queue of reads.
    Queue(Task<'a>),
    /// At once.
    Submit(Floor),
}

impl Cpu {
    /// Whether a request must not begin before those of its connection that are in flight are answered.
    pub(crate) fn has_to_wait(&mut self, conn: ConnId, effect: Effect) -> bool {
        let defers_writes = self.outflow.as_ref().is_some_and(Outflow::delays_writes);
        let must_wait =
            |resp: &mut Resp| resp.reads.len() > 0 || resp.replies.session().must_wait(effect, defers_writes);
        self.front.conns.resp_mut(conn).is_some_and(must_wait)
    }

    #[inline]
    fn order<'a>(&mut self, conn: ConnId, plan: Plan, parts: &'a Parts, effect: Effect) -> Order<'a> {
        let part = parts.get(0);
        let group = self.front.router.table().group_of(part.slot);
        let is_single = matches!(plan, Plan::Parts { level: Level::Commit, .. }) && parts.len() == 1;
        let read = (effect == Effect::None).then(|| Task::new(group, part.slot, part.command));
        let queued = read
            .filter(|read| is_single && ReadQueue::<Origin>::takes(read) && !self.front.has_agreed_keys(&read.command));
        let (is_home, may_read_here) =
            (self.front.facts.home_of(group) == self.front.id, self.front.may_read_some_here(parts));
        let defers_writes = self.outflow.as_ref().is_some_and(Outflow::delays_writes);
        let Some(resp) = self.front.conns.resp_mut(conn) else { return Order::Stall };
        let (session, queued_len) = (resp.replies.session(), resp.reads.len());
        let has_earlier_replies = !resp.replies.is_empty();
        let has_earlier = has_earlier_replies || resp.transaction.has_watches();
        let floor = session.floor(effect, resp.reads_here || may_read_here, has_earlier);
        let queued = queued.filter(|_| floor == Floor::None && !resp.is_tracking && !resp.brings.has_request());
        // A lone read of a quiet group goes to the leader, which takes no longer.
        let is_batched = || resp.is_pipelined || has_earlier || self.front.router.shares_reads(group);
        if let Some(task) = queued.filter(|_| is_home && is_batched()) {
            return Order::Queue(task);
        }
        // A read for another CPU concerns none of the queued groups.
        let overtakes = queued_len > 0 && queued.is_none();
        let is_throttled = read.is_some_and(|read| read.command.op.reads_keys())
            && !(session.has_read_window(queued_len) && resp.replies.held_bytes() <= self.front.budget.high_water());
        let is_throttled = is_throttled || (effect == Effect::Write && !session.has_write_window(parts.len_bytes()));
        let must_wait = overtakes
            || is_throttled
            || (has_earlier_replies && listing_filter(plan).is_some())
            || session.must_wait(effect, defers_writes);
        if must_wait { Order::Stall } else { Order::Submit(floor) }
    }

    pub(crate) fn run_plan(&mut self, conn: ConnId, wish: Wish<'_>, parts: &Parts) -> Step {
        let effect = if parts.has_writes() { Effect::Write } else { Effect::None };
        let order = self.order(conn, wish.plan, parts, effect);
        let Some(resp) = self.front.conns.resp_mut(conn) else { return Step::Close };
        if let Order::Stall = order {
            return Step::Stall;
        }
        let id = resp.brings.take_request().or_else(|| parts.request().map(<[u8]>::to_vec));
        if let Some(text) = id.as_ref().and_then(|id| refuse_request(id, parts.len(), parts.get(0).command)) {
            if wish.is_wanted {
                self.front.reply_now(conn, |out| out.error(text));
            }
            return Step::Handled;
        }
        let slots = self.front.facts.placement.slots();
        let all = wish.groups.map_or(slots.group_count() as usize, <[_]>::len);
        let (level, finish, count) = match wish.plan {
            Plan::Parts { level, shape } => (level, Finish::Render(shape), parts.len()),
            Plan::EveryGroup { level, shape: Shape::Keys(_) } => (level, Finish::Encoded, 1),
            Plan::EveryGroup { level, shape } => (level, Finish::Render(shape), all),
            Plan::AnyGroup { shape } => {
                let first = slots.group_of(parts.get(0).slot);
                (Level::Commit, Finish::FirstFound { shape, first }, all)
            }
            Plan::Elsewhere => return Step::Handled,
        };
        let level = if resp.reads_here && level == Level::Commit { Level::Coherent } else { level };
        let waiting = Waiting {
            effect,
            is_spared: resp.spares_own && changes_keys(parts),
            is_wanted: wish.is_wanted,
            pattern: parts.pattern().into(),
            queued: parts.queued().cloned(),
            is_lookup: wish.is_lookup,
            meta: Meta::begin(resp.has_meta),
            lease: wish.lease.map(Into::into),
            started: (!wish.spec.flags.contains(Flags::BLOCKING))
                .then(|| Started::new(self.front.now, wish.spec.name, wish.key)),
            ..Waiting::new(finish, ReplyParts::of(count))
        };
        let place = resp.add(waiting, parts);
        match order {
            Order::Queue(task) => self.front.queue_read(conn, Origin::Resp { conn, place, part: 0 }, &task),
            Order::Submit(floor) => match listing_filter(wish.plan) {
                None => self.submit_parts((conn, place), (&wish, parts, count), (level, floor), id.as_deref()),
                Some(filter) => {
                    let pattern = (filter == Filter::Pattern).then(|| parts.pattern());
                    let groups = wish.groups.map_or_else(|| self.front.facts.groups().collect(), <[_]>::to_vec);
                    self.front.listings.add((conn, place), (level, floor), pattern, groups.into());
                }
            },
            Order::Stall => {}
        }
        Step::Handled
    }

    #[inline]
    fn submit_parts(
        &mut self,
        (conn, place): (ConnId, u64),
        (wish, parts, count): (&Wish<'_>, &Parts, usize),
        (level, floor): (Level, Floor),
        id: Option<&[u8]>,
    ) {
        let mut carried = Vec::new();
        for number in 0..count {
            let part = u32::try_from(number).expect("a request has fewer parts than bytes");
            let Front { router, conns, facts, .. } = &mut self.front;
            let (group, slot, command) = if let Plan::Parts { .. } = wish.plan {
                let part = parts.get(number);
                (router.table().group_of(part.slot), part.slot, part.command)
            } else {
                let group = wish.groups.map_or(GroupId(part), |groups| groups[number]);
                (group, facts.placement.slots().slots_of(group).first, parts.get(0).command)
            };
            let Some(resp) = conns.resp_mut(conn) else { return };
            let after = resp.replies.session().read_after(floor, router.table(), group);
            let is_wrapped = parts.has_writes() && resp.brings.put_around(command, parts.fence(), id, &mut carried);
            let mut task = Task { level, after, ..Task::new(group, slot, if is_wrapped { &carried } else { command }) };
            if router.table().is_split(group) && task.is_group_wide() {
                // It was planned for a whole partition.
                task.group = router.table().first_group(group);
            }
            if wish.is_tracked && (!parts.has_writes() || parts.queued().is_some()) {
                let keys = self.front.track(conn, &task.command.executed());
                if let Some(waiting) = self.front.conns.resp_mut(conn).and_then(|resp| resp.replies.waiting(place)) {
                    waiting.kept.push((part, keys));
                }
            }
            self.execute(Origin::Resp { conn, place, part }, &task);
        }
    }
}

/// Returns the filter of a plan, if it is that of `KEYS`.
#[inline]
fn listing_filter(plan: Plan) -> Option<Filter> {
    if let Plan::EveryGroup { shape: Shape::Keys(filter), .. } = plan { Some(filter) } else { None }
}

/// Whether a request may change keys. If not, the log position in its answer is that of another request's entry.
fn changes_keys(parts: &Parts) -> bool {
    let mut has_any = false;
    let commands = parts.iter().filter_map(|part| Command::decode(part.command).ok());
    commands.for_each(|command| command.changes(|_| has_any = true));
    has_any
}
