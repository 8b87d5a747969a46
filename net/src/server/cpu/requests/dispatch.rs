//! Sends a request to the CPU that owns its group, and there does what the [router](quorate_engine::router) decides.

use std::sync::atomic::Ordering;

use quorate_engine::engine::{Engine, Input};
use quorate_engine::ids::{CpuId, Epoch, GroupId, NodeId};
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::command::{Command, Op, resolve_absolute};
use quorate_engine::machine::extension::quorum::QuorumCommand;
use quorate_engine::output::Token;
use quorate_engine::router::{Action, Admission, Effect, Executor, Failure, Path, Retry, Task};
use quorate_engine::versions::Versions;
use quorate_engine::{Level, Request};

use super::failures::overload;
use super::origin::{InFlight, Origin};
use super::outcome::{Ending, Failed};
use crate::io::clock;
use crate::io::transport::{ConnId, Outbox};
use crate::protocol::wire::{self, About, RefusalCode, RequestHead};
use crate::server::cpu::Cpu;
use crate::server::cpu::front::Front;
use crate::server::cpu::peers::Peers;
use crate::server::cpu::peers::links::RecordKind;
use crate::server::cpu::sink::Until;

/// Returns how the leader of a group can be reached now.
#[inline]
fn path_to(
    (own, engine): (NodeId, &Engine),
    (peers, outbox): (&Peers, &Outbox),
    leader: NodeId,
    group: GroupId,
) -> Option<Path<ConnId>> {
    if leader == own {
        engine.leads(group).then_some(Path::Local)
    } else {
        peers.open_conn(outbox, leader, group).map(Path::Remote)
    }
}

fn encode_task(out: &mut Vec<u8>, token: Token, task: &Task<'_>, hops: u8) {
    let head = RequestHead { number: token.0, level: task.level.into(), hops, timeout_us: 0, read_after: task.after };
    wire::encode_request_bytes(out, About { group: task.group, epoch: Epoch(0) }, &head, task.bytes);
}

/// Appends a message for another node's router or version vectors. It travels as a request that is never answered.
pub(crate) fn encode_message(out: &mut Vec<u8>, group: GroupId, message: &Command<'_>) {
    RequestHead { hops: 1, ..RequestHead::default() }.encode(out, About { group, epoch: Epoch(0) }, message);
}

impl Cpu {
    /// Executes a command at its group's leader, and delivers the outcome to `origin`.
    #[inline]
    pub(crate) fn execute(&mut self, origin: Origin, task: &Task<'_>) {
        if self.front.router.table().is_split(task.group) && self.front.facts.home_of(task.group) == self.front.id {
            self.admit(origin, task);
        } else {
            self.execute_admitted(origin, task);
        }
    }

    #[inline(never)]
    fn admit(&mut self, origin: Origin, task: &Task<'_>) {
        match self.front.router.admit(self.front.now, origin, task) {
            Admission::Ready(task) => self.execute_admitted(origin, &task),
            Admission::Held => {}
            Admission::Gather => self.gather(origin, task),
            Admission::Fail(failure) => self.front.fail(origin, (task.group, task.effect()), failure),
        }
    }

    fn execute_admitted(&mut self, origin: Origin, task: &Task<'_>) {
        let is_special = matches!(task.command.op, Op::Machine | Op::MachineInfo | Op::Held);
        if is_special && QuorumCommand::of(&task.command).is_some_and(|it| self.intercept_quorum(origin, task, it)) {
            return;
        }
        let home = self.front.facts.home_of(task.group);
        if home != self.front.id {
            if !self.read_line(origin, task) {
                self.front.pass_to_cpu(origin, home, RecordKind::Frame, task);
            }
            return;
        }
        if is_special && Versions::takes(task.bytes) {
            return self.execute_versioned(origin, task);
        }
        if task.command.op == Op::Held {
            return self.query_replica(origin, task);
        }
        let may_read_here = task.level == Level::Coherent || self.front.is_read_anywhere(&task.command);
        let task = &Task { level: self.front.level_of(task), ..*task };
        // A forwarded request goes back if this node no longer leads, and waits there for the leader.
        let is_meant = || task.hops == 0 || self.engine.leads(task.group);
        if let Some(refusal) = self.engine.check_sound(task.group).err().filter(|_| is_meant()) {
            return self.front.finish(origin, &Ending::Failed((&refusal).into()));
        }
        if may_read_here && matches!(origin, Origin::Cpu { .. }) {
            self.offer(task);
        }
        if task.level == Level::Coherent && may_read_here && task.hops == 0 && self.read_here(origin, task) {
            return;
        }
        let Front { router, facts, peers, outbox, now, .. } = &mut self.front;
        let path = |leader| path_to((facts.node, &self.engine), (peers, outbox), leader, task.group);
        if let Some(action) = router.route(*now, origin, task, path) {
            self.act(origin, task, action);
        }
    }

    #[inline]
    fn act(&mut self, origin: Origin, task: &Task<'_>, action: Action<ConnId>) {
        match action {
            Action::Execute => self.execute_here(origin, task),
            Action::Forward(conn, token) => self.front.forward(conn, token, task),
            Action::Reroute => self.execute(origin, task),
            Action::Fail(failure) => self.front.fail(origin, (task.group, task.effect()), failure),
        }
    }

    /// Sends on the parked requests that have a leader by now, and refuses those that have waited too long.
    pub(crate) fn retry_parked(&mut self) {
        let Front { router, facts, peers, outbox, now, .. } = &mut self.front;
        let path = |leader, group| path_to((facts.node, &self.engine), (peers, outbox), leader, group);
        for (origin, stored, action) in router.unpark(*now, path) {
            self.act(origin, &stored.task(), action);
        }
    }

    fn execute_here(&mut self, origin: Origin, task: &Task<'_>) {
        if task.command.op == Op::Touched && self.wait_for_change(origin, task) {
            return;
        }
        let level = task.level;
        let (level, until) = match self.wait_for_database(task) {
            Ok(None) => (level, None),
            Ok(Some(until @ Until::Written)) if self.front.has_agreed_keys(&task.command) => {
                (Level::Coherent, Some(until))
            }
            Ok(Some(until @ Until::Written)) if level == Level::Commit => (Level::Sink, Some(until)),
            Ok(Some(until @ Until::Written)) => (level, Some(until)),
            Ok(Some(until @ Until::Settled)) => (Level::Decided, Some(until)),
            Err(failed) => return self.front.finish(origin, &Ending::Failed(failed)),
        };
        let Some(key) = self.front.begin_task(origin, Executor::Here, task) else { return };
        if let Some(until) = until {
            self.front.awaiting.expect(key, until, &task.command);
        }
        let mut command = task.bytes;
        if task.command.is_absolute() {
            self.scratch.clear();
            self.scratch.extend_from_slice(command);
            // As of `now`, from which the time to live will be counted, however long this turn has taken: a deadline
            // that is named twice comes out the same.
            let late = u64::try_from(clock::now().since(self.front.now).as_nanos()).unwrap_or(u64::MAX);
            let wall = i64::try_from(clock::wall_clock_ns().saturating_sub(late)).unwrap_or(i64::MAX);
            resolve_absolute(&mut self.scratch, wall);
            command = &self.scratch;
        }
        let request = Request { command, level, ..task.request(key) };
        for output in self.engine.handle(self.front.now, Input::Request(request)) {
            self.front.perform(output);
        }
    }

    /// Answers a read from what this node holds, if its replica follows and may. Returns whether it did.
    #[inline(never)]
    fn read_here(&mut self, origin: Origin, task: &Task<'_>) -> bool {
        if task.effect() != Effect::None {
            return false;
        }
        // The answer may have to pass to another CPU, as a frame.
        let bytes_max = self.front.budget.reply_bytes_max().min(self.front.facts.engine.answer_bytes_max);
        let (engine, now) = (&mut self.engine, self.front.now);
        let command = task.command;
        if !self.front.keeps(&command) {
            return false;
        }
        self.scratch.clear();
        let mut read = None;
        AnswerSink::bounded(&mut self.scratch, bytes_max, |answer| {
            // What the same connection has written before may not have come here yet.
            read = engine.read(now, task.group, (task.slot, &command, task.after), answer);
        });
        let Some(id) = read else { return false };
        let reads = &self.front.shared.counters(self.front.id).follower_reads;
        // Only this thread writes it, except for a statistics reset.
        reads.fetch_add(1, Ordering::Relaxed);
        self.front.finish_read(origin, task.group, id, &self.scratch);
        true
    }

    /// Reads from what this node has applied; the group must have a replica here.
    pub(crate) fn peek(&mut self, origin: Origin, task: &Task<'_>) {
        if let Err(failed) = self.front.check_informed(task.group) {
            return self.front.finish(origin, &Ending::Failed(failed));
        }
        let mut answer = Vec::new();
        let is_held = self.front.holds(task.group);
        self.engine.apply_acknowledged(task.group);
        let applied =
            self.engine.peek(task.group, &task.command, &mut AnswerSink::into(&mut answer)).filter(|_| is_held);
        let ending = match applied {
            Some(id) => {
                let about = About { group: task.group, epoch: id.epoch };
                let loss_gen = self.front.router.table().loss_gen(task.group);
                Ending::Done { about, loss_gen, index: id.index, answer: &answer }
            }
            None => Ending::Failed(Failed::never(
                RefusalCode::NotLeader,
                [0; 2],
                format!("ERR this node holds no replica of group {}", task.group),
            )),
        };
        self.front.finish(origin, &ending);
    }
}

impl Front {
    /// Registers a request and returns its token. If too many are in flight, refuses it and returns `None`.
    pub(crate) fn add_request(&mut self, request: InFlight) -> Option<Token> {
        let token = self.router.begin(self.now, request);
        self.fail_all(token.is_none().then_some((request, Failure::Full)));
        token
    }

    /// As [`Front::add_request`], for a command that may block.
    #[inline]
    pub(crate) fn begin_task(&mut self, origin: Origin, executor: Executor, task: &Task<'_>) -> Option<Token> {
        let token = self.router.begin_task(self.now, origin, executor, task);
        if token.is_none() {
            self.fail(origin, (task.group, task.effect()), Failure::Full);
        }
        token
    }

    pub(crate) fn pass_to_cpu(&mut self, origin: Origin, cpu: CpuId, kind: RecordKind, task: &Task<'_>) {
        let Some(token) = self.begin_task(origin, Executor::Cpu(cpu), task) else { return };
        if !self.mailboxes.try_send(cpu, kind, |out| encode_task(out, token, task, task.hops)) {
            self.complete(token, &Ending::Failed(overload("the mailbox to the CPU that owns the group")));
        }
    }

    /// Sends a request to a replica that need not lead, without retries.
    pub(crate) fn pass_to_replica(&mut self, origin: Origin, (node, conn): (NodeId, ConnId), task: &Task<'_>) {
        if let Some(token) = self.begin_task(origin, Executor::Node(node), task) {
            self.forward(conn, token, task);
        }
    }

    #[inline]
    fn forward(&mut self, conn: ConnId, token: Token, task: &Task<'_>) {
        match self.outbox.buffer(conn) {
            Ok(buffer) => encode_task(buffer.as_vec(), token, task, task.hops + 1),
            Err(_) => self.complete(token, &Ending::Failed(overload("the connection to the leader"))),
        }
    }

    /// Handles a node's `refusal` that it does not lead a group.
    pub(crate) fn retry(&mut self, token: Token, refusal: &Ending<'_>) {
        let retry_of = |origin| match origin {
            Origin::Resp { conn, .. } => self
                .conns
                .resp_mut(conn)
                .map_or(Retry::Never, |resp| if resp.replies.len() == 1 { Retry::Always } else { Retry::InOrder }),
            Origin::Cpu { .. } | Origin::Gather { .. } => Retry::InOrder,
            // The client would retry each request of a pipeline by itself, in any order.
            Origin::Native { conn, .. } => self.conns.native_mut(conn).map_or(Retry::Never, |_| Retry::InOrder),
            Origin::Listing => Retry::Always,
            Origin::Handle { .. } | Origin::Settled { .. } | Origin::Loaded { .. } | Origin::Poll { .. } => {
                Retry::Never
            }
        };
        match self.router.handle_not_leader(self.now, token, retry_of) {
            Some((request, Failure::Refused)) => self.finish(request.origin, refusal),
            failed => self.fail_all(failed),
        }
    }
}
