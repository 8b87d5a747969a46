//! The way of a request through a shard: to the CPU that owns its group, and from there to a replica or the leader.

use core::ops::ControlFlow;
use core::time::Duration;

use super::blocking::{Due, Errand};
use super::levels::Until;
use super::pending::Requester;
use super::router::{Action, Admission, Effect, Executor, Failure, InFlight, Path, StoredTask, Task};
use super::versions::{Submission, Versions};
use super::{BrokenChains, Chain, Code, Failed, Host, Intact, Response, Shard, Source, polls};
use crate::base::ids::{CpuId, GroupId, NodeId};
use crate::base::poison;
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::engine::{Engine, Input};
use crate::group::output::{Refusal, Token};
use crate::group::{Level, Request};
use crate::machine::answer::AnswerSink;
use crate::machine::classified::{Classified, RequestKind};
use crate::machine::command::{Command, Op, resolve_absolute};
use crate::machine::custom::Chore;
use crate::machine::extension::quorum::QuorumCommand;
use crate::machine::extension::{Encoded, transaction};
use crate::machine::leases::lease::LeaseVerb;
use crate::machine::watches::WatchList;

/// The longest body of a request frame that a client sends: 16 MiB, and the head, id and token that nodes put around it.
pub const REQUEST_BYTES_MAX: u32 = (16 << 20) + (64 << 10);
/// The longest that a node accepts.
pub const LARGE_REQUEST_BYTES_MAX: u32 = REQUEST_BYTES_MAX + (16 << 20);
/// The longest command that fits a frame to another CPU or node, with room for its head. Claims and envelopes may exceed it.
const SENT_BYTES_MAX: usize = LARGE_REQUEST_BYTES_MAX as usize - (1 << 10);

impl<O: Copy> Shard<O> {
    /// Executes a command, and delivers the outcome to `origin`.
    #[inline]
    pub fn submit(&mut self, host: &mut impl Host<O>, origin: O, task: &Task<'_>) {
        self.record_use(host, origin, task);
        self.submit_recorded(host, origin, task);
    }

    /// Counts the use of a request's keys for eviction, on the CPU that its client is connected to.
    #[inline]
    pub(super) fn record_use(&mut self, host: &impl Host<O>, origin: O, task: &Task<'_>) {
        if let Some(eviction) = &mut self.eviction
            && task.hops == 0
            && !host.is_other_cpu(origin)
        {
            eviction.record(host.now(), task.group, &task.command);
        }
    }

    /// As [`Shard::submit`], once eviction has counted the use of the keys.
    #[inline]
    pub(super) fn submit_recorded(&mut self, host: &mut impl Host<O>, origin: O, task: &Task<'_>) {
        poison::check("panic:shard", || task.command.routing_key());
        let requester = if LeaseVerb::asks(&task.command) {
            Requester::Lease(self.pending.orphans.watch(origin, &task.command, task.serial))
        } else if task.hops == 0 && transaction::is_logged_read(&task.command) {
            Requester::LoggedRead(origin)
        } else if self.try_write_here(host, origin, task) {
            return;
        } else {
            Requester::Host(origin)
        };
        self.execute(host, requester, task);
    }

    /// Releases watches that have ended.
    pub fn release_watches(&mut self, host: &mut impl Host<O>, watches: &WatchList) {
        self.submit_release(host, &watches.release());
    }

    /// Repeats the releases that have failed. The host calls it periodically.
    pub fn retry_releases(&mut self, host: &mut impl Host<O>) {
        let failed = self.pending.releases.take_failed(host.now());
        failed.iter().for_each(|release| self.submit_release(host, release));
    }

    fn submit_release(&mut self, host: &mut impl Host<O>, release: &Encoded) {
        let requester = Requester::Release(self.pending.releases.begin(release.clone()));
        let slot = slot_of(release.command().key);
        self.execute(host, requester, &Task::new(self.table().group_of(slot), slot, release.as_bytes()));
    }

    /// Executes a blocking pop or stream read, which waits up to `timeout` for a result. It has one task for each run of keys of
    /// a slot, and `origin` gets one outcome.
    pub fn block(&mut self, host: &mut impl Host<O>, origin: O, tasks: &[Task<'_>], timeout: Duration) {
        if self.pending.blocking.len() >= self.engine.settings().waiters_max {
            return self.pending.refuse(
                host,
                Requester::Host(origin),
                Failed::overload("the queue of blocked clients"),
            );
        }
        self.pending.blocking.add(host.now(), origin, tasks, timeout);
        self.submit_errands(host);
    }

    #[inline(never)]
    pub(super) fn submit_errands(&mut self, host: &mut impl Host<O>) {
        while let Some(Due { errand, slot, command, level, after }) =
            self.pending.blocking.take_due(host, self.pending.node())
        {
            let task = Task { level, after, ..Task::new(self.table().group_of(slot), slot, &command) };
            // A waiter uses its keys when it arrives and when it is served, which may be much later.
            if let (Some(eviction), Errand::Attempt(_)) = (&mut self.eviction, errand) {
                eviction.record(host.now(), task.group, &task.command);
            }
            self.execute(host, Requester::Blocking(errand), &task);
            if !self.scheduler().budget().spend(1) {
                break;
            }
        }
    }

    /// Registers a request that the host passes to `executor` itself. If too many are in flight, refuses it and returns `None`.
    pub fn begin(&mut self, host: &mut impl Host<O>, origin: O, executor: Executor, effect: Effect) -> Option<Token> {
        let request = InFlight { origin: Requester::Host(origin), executor, effect, group: GroupId(0) };
        let token = self.pending.router.begin(host.now(), request);
        self.pending.fail_all(host, token.is_none().then_some((request, Failure::Full)));
        token
    }

    /// Ends a request with the response of another CPU or of the consistent core.
    #[inline]
    pub fn complete(&mut self, host: &mut impl Host<O>, token: Token, response: &Response<'_>) {
        self.pending.complete(host, token, response);
    }

    /// Handles another node's response to a forwarded request.
    #[inline]
    pub fn handle_response(&mut self, host: &mut impl Host<O>, token: Token, response: &Response<'_>) {
        // A stopping peer no longer leads. Passing its code on would suggest that the client's own node is stopping.
        if let Response::Failed(failed @ Failed { may_have_run: false, code: Code::NotLeader | Code::Stopping, .. }) =
            response
        {
            return self.pending.retry(host, token, &Failed { code: Code::NotLeader, ..failed.clone() }.into());
        }
        if let Response::Failed(Failed { may_have_run: false, code: Code::NoQuorum, details: [_, need], .. }) = response
        {
            let is_connected = |node, group| host.link_to(node, group).is_some();
            if self.pending.router.may_await_successor(host.now(), token, *need, is_connected) {
                return self.pending.retry(host, token, response);
            }
        }
        if self.rules.is_cache()
            && let (Response::Done(at, answer), Some(task)) = (response, self.pending.router.forwarded(token))
            && (task.level, task.effect()) == (Level::Coherent, Effect::None)
            && self.rules.keeps(&task.command)
        {
            self.engine.keep(task.group, &task.command, at.id, answer);
        }
        self.pending.conclude(host, token, response);
    }

    /// Sends on the parked requests that have a leader by now, and refuses those that have waited too long.
    pub fn retry_parked(&mut self, host: &mut impl Host<O>) {
        self.send_inquiries(host);
        let path = |leader, group| path_to(&self.engine, host, leader, group);
        for (requester, stored, action) in self.pending.router.unpark(host.now(), path) {
            self.act(host, requester, &stored.task(), action);
        }
    }

    /// Refuses the parked requests as if they had waited too long.
    pub fn refuse_parked(&mut self, host: &mut impl Host<O>) {
        for (requester, stored, action) in self.pending.router.unpark(Instant(u64::MAX), |_, _| None) {
            self.act(host, requester, &stored.task(), action);
        }
    }

    #[inline]
    pub(super) fn execute(&mut self, host: &mut impl Host<O>, requester: Requester<O>, task: &Task<'_>) {
        match host.other_owner(task.group) {
            Some(cpu) => self.pass(host, requester, task, cpu),
            None if self.table().is_split(task.group) => self.admit(host, requester, task),
            None => self.route(host, requester, task),
        }
    }

    /// Answers a read from a value that the owning CPU has published, or else passes the request to that CPU.
    #[inline(never)]
    fn pass(&mut self, host: &mut impl Host<O>, requester: Requester<O>, task: &Task<'_>, cpu: CpuId) {
        if let Requester::Host(origin) = requester
            && is_publishable(task)
            && self.rules.may_read_locally(task)
            && let Some(id) = host.read_published(origin, task, &mut self.scratch)
            // The answer carries the loss generation of its epoch, and the two CPUs may be at different epochs.
            && self.table().active(task.group).is_some_and(|config| config.epoch == id.epoch)
            && id.index >= task.after
        {
            host.count(Source::Published);
            self.engine.record_ingress(task.group, host.is_stationary(origin));
            self.pending.finish_read(host, requester, (task.group, id), &self.scratch);
        } else if task.bytes.len() > SENT_BYTES_MAX {
            self.pending.refuse(host, requester, too_large(task));
        } else if self.pending.is_chain_broken(&*host, requester) {
            self.pending.refuse(host, requester, BrokenChains::refusal());
        } else if let Some(token) = self.pending.begin(host, requester, Executor::Cpu(cpu), task) {
            if matches!(requester, Requester::Blocking(_)) && task.effect() == Effect::Write {
                self.pending.router.extend_for_claim(host.now(), token);
            }
            let order = (requester.connection(&*host), self.pending.chain_of(&*host, requester));
            if !host.pass(cpu, token, task, order) {
                let full = Failed::overload("the mailbox to the CPU that owns the group");
                self.pending.complete(host, token, &full.into());
            }
        }
    }

    #[inline(never)]
    fn admit(&mut self, host: &mut impl Host<O>, requester: Requester<O>, task: &Task<'_>) {
        match self.pending.router.admit(host.now(), requester, task) {
            Admission::Ready(task) => self.route(host, requester, &task),
            Admission::Held => {}
            Admission::Gather if let Requester::Gather(number, group) = requester => {
                self.pending.gathers.forget_part(number, group);
                self.advance_gather(host, number);
            }
            Admission::Gather => {
                match self.pending.gathers.begin((requester, task.effect()), self.pending.router.table(), task) {
                    Ok(number) => self.advance_gather(host, number),
                    Err(failed) => self.pending.refuse(host, requester, failed),
                }
            }
            Admission::Fail(failure) => self.pending.fail(host, requester, task, failure),
        }
    }

    fn route(&mut self, host: &mut impl Host<O>, requester: Requester<O>, task: &Task<'_>) {
        if (task.command.is_extension() || task.command.op == Op::Held) && self.try_leaderless(host, requester, task) {
            return;
        }
        let may_read_locally = self.rules.may_read_locally(task);
        let task = &Task { level: self.rules.level_of(task), ..*task };
        // A forwarded request goes back if this node no longer leads, and waits there for the leader.
        if let Err(refusal) = self.engine.check_sound(task.group)
            && (task.hops == 0 || self.engine.leads(task.group))
        {
            return self.pending.refuse(host, requester, (&refusal).into());
        }
        // A forwarded write is checked only by its leader, so that a former leader still sends it back.
        if task.hops == 0 && self.pending.is_chain_broken(&*host, requester) {
            return self.pending.refuse(host, requester, BrokenChains::refusal());
        }
        if may_read_locally && self.try_local_read(host, requester, task) {
            return;
        }
        if let (Requester::Host(origin) | Requester::LoggedRead(origin), 0) = (requester, task.hops) {
            self.engine.record_ingress(task.group, host.is_stationary(origin));
        }
        let path = |leader| path_to(&self.engine, host, leader, task.group);
        if let Some(action) = self.pending.router.route(host.now(), requester, task, path) {
            self.act(host, requester, task, action);
        }
    }

    #[inline]
    fn act<H: Host<O>>(&mut self, host: &mut H, requester: Requester<O>, task: &Task<'_>, action: Action<H::Link>) {
        match action {
            Action::Execute => self.lead(host, requester, task),
            // The chain has broken while the write was parked.
            Action::Forward(_, token) if self.pending.is_chain_broken(&*host, requester) => {
                self.pending.complete(host, token, &BrokenChains::refusal().into());
            }
            Action::Forward(link, token) => {
                let serial = self.with_client(&*host, requester, task, self.pending.router.serial_of(token));
                let chain = self.pending.chain_of(&*host, requester);
                self.forward_chained(host, link, token, &Task { serial, ..*task }, chain);
            }
            Action::Reroute => self.execute(host, requester, task),
            Action::Fail(failure) => self.pending.fail(host, requester, task, failure),
        }
    }

    #[inline]
    pub(super) fn forward<H: Host<O>>(&mut self, host: &mut H, link: H::Link, token: Token, task: &Task<'_>) {
        self.forward_chained(host, link, token, task, Chain::NONE);
    }

    #[inline]
    fn forward_chained<H: Host<O>>(
        &mut self,
        host: &mut H,
        link: H::Link,
        token: Token,
        task: &Task<'_>,
        chain: Chain,
    ) {
        if task.bytes.len() > SENT_BYTES_MAX {
            self.pending.complete(host, token, &too_large(task).into());
        } else if !host.forward_chained(link, token, task, chain) {
            self.pending.complete(host, token, &Failed::overload("the connection to the leader").into());
        }
    }

    /// Executes a request in a group that is led here.
    pub(super) fn lead(&mut self, host: &mut impl Host<O>, requester: Requester<O>, task: &Task<'_>) {
        if self.pending.is_chain_broken(&*host, requester) {
            // Without a quorum, `OVERLOAD` would have the client retry the whole chain, only to lose one more write each time.
            let failed =
                self.engine.quorum_refusal(task.group).as_ref().map_or_else(BrokenChains::refusal, Failed::from);
            return self.pending.refuse(host, requester, failed);
        }
        if task.command.op == Op::Touched && !self.is_stopping {
            match self.long_polls.try_park(host.now(), &self.engine, requester, task) {
                Ok(false) => {}
                Ok(true) => return,
                Err(failed) => return self.pending.refuse(host, requester, failed),
            }
        }
        let needs_database = self.loading.has(task.group) || self.pending.held.is_outrun(task.group);
        if needs_database && self.try_await_database(host, requester, task) {
            return;
        }
        if let Err(failed) = self.check_eviction(&task.command) {
            return self.pending.refuse(host, requester, failed);
        }
        let (level, until) = match self.rules.level_at_leader(task) {
            _ if task.serial.is_prompt_inquiry() => (Level::Commit, None),
            Ok((_, Some(_))) if self.pending.held.is_full(self.engine.settings().waiters_max) => {
                return self.pending.refuse(host, requester, Failed::overload("the database write queue"));
            }
            // The receipt of a proposed write is that of its settlement, which is coherent.
            Ok((_, Some(Until::Settled))) if task.serial.is_inquiry() => (Level::Coherent, None),
            // The mark passes a refused row too, and only the leader of that moment hears of the refusal.
            Ok((_, Some(Until::Written))) if task.serial.is_inquiry() => {
                let text = "UNKNOWN the write has taken effect, but the database may have refused it; see SINK STATUS";
                return self.pending.refuse(host, requester, Failed::unknown(Code::Unavailable, text));
            }
            Ok(chosen) => chosen,
            Err(failed) => return self.pending.refuse(host, requester, failed),
        };
        let Some(token) = self.pending.begin(host, requester, Executor::Here, task) else { return };
        let is_absolute = task.command.is_absolute();
        let serial = if task.hops == 0 {
            let is_ordinary = matches!(level, Level::Commit | Level::Accepted) && until.is_none() && !is_absolute;
            if is_ordinary && self.try_append_routed(host, &Request { level, ..task.request(token) }, task) {
                return;
            }
            self.pending.router.track_local(token, task)
        } else {
            task.serial
        };
        let serial = self.with_client(&*host, requester, task, serial);
        if serial.is_some()
            && let Err(refusal) = self.engine.admit_serial(token, task.group, serial)
        {
            return self.pending.complete(host, token, &Failed::from(&refusal).into());
        } else if !serial.is_some() && task.command.op.is_write() {
            self.engine.clear_serial(token);
        }
        if let Some(until) = until {
            self.pending.held.expect(token, until, &task.command);
        }
        let mut request = Request { level, ..task.request(token) };
        // An inquiry that waits for the copies of a quorum write keeps its command until it is appended.
        if serial.is_inquiry()
            && (serial.is_prompt_inquiry() || Classified::of(&task.command).kind != RequestKind::Quorum)
        {
            self.scratch.clear();
            Command::new(Op::Tick, b"").encode_into(&mut self.scratch);
            request.command = &self.scratch;
        } else if is_absolute {
            task.bytes.clone_into(&mut self.scratch);
            resolve_absolute(&mut self.scratch, i64::try_from(host.wall_clock_ns()).unwrap_or(i64::MAX));
            request.command = &self.scratch;
        }
        self.pending.perform(self.engine.handle(host.now(), Input::Request(request)), host);
    }

    /// Parks or refuses a request in a group that may lack stored rows, or is too far ahead of the database. Returns `false` if it may run.
    #[cold]
    fn try_await_database(&mut self, host: &mut impl Host<O>, requester: Requester<O>, task: &Task<'_>) -> bool {
        let is_internal = matches!(requester, Requester::None | Requester::Release(_));
        // An inquiry is about a write that may have taken effect at an earlier leader.
        if is_internal || task.level == Level::Restored || task.serial.is_inquiry() {
            return false;
        }
        // A holder must not lose its lease to a slow database.
        let is_throttled = task.effect() == Effect::Write && !matches!(task.command.op, Op::Lease | Op::LeaseRenew);
        if is_throttled && self.pending.held.is_outrun(task.group) {
            self.pending.refuse(host, requester, Failed::overload("the queue of transitions for the database"));
            return true;
        }
        let now = if self.is_stopping { Instant(u64::MAX) } else { host.now() };
        let needs_rows = self.rules.needs_rows(&task.command) || self.engine.may_miss(&task.command);
        self.loading.try_park(now, (requester, task), needs_rows).unwrap_or_else(|failed| {
            self.pending.refuse(host, requester, failed);
            true
        })
    }

    /// Writes to the local engine without routing, and without waiting for the database.
    pub(super) fn write_internal(&mut self, host: &mut impl Host<O>, requester: Requester<O>, task: &Task<'_>) {
        if let Some(token) = self.pending.begin(host, requester, Executor::Here, task) {
            self.engine.clear_serial(token);
            self.handle(host, Input::Request(task.request(token)));
        }
    }

    /// Answers a coherent read from this node's replica or cache, if it may.
    #[inline(never)]
    fn try_local_read(&mut self, host: &mut impl Host<O>, requester: Requester<O>, task: &Task<'_>) -> bool {
        if self.loading.has(task.group) {
            return false;
        }
        if is_publishable(task) && matches!(requester, Requester::Host(origin) if host.is_other_cpu(origin)) {
            self.engine.offer(host.now(), task.group, task.command.key);
        }
        if (task.level, task.hops, task.effect()) != (Level::Coherent, 0, Effect::None)
            || !self.rules.keeps(&task.command)
        {
            return false;
        }
        let (bytes_max, mut read) = (host.answer_bytes_max().min(self.engine.settings().answer_bytes_max), None);
        self.scratch.clear();
        AnswerSink::bounded(&mut self.scratch, bytes_max, |answer| {
            read = self.engine.read(host.now(), task.group, (task.slot, &task.command, task.after), answer);
        });
        let Some(id) = read else { return false };
        host.count(Source::Follower);
        self.pending.finish_read(host, requester, (task.group, id), &self.scratch);
        true
    }

    /// Serves a request that needs no leader. Returns whether it is one.
    #[inline(never)]
    fn try_leaderless(&mut self, host: &mut impl Host<O>, requester: Requester<O>, task: &Task<'_>) -> bool {
        if let Some(QuorumCommand::Get { key, options }) = QuorumCommand::of(&task.command)
            && let Some(active) = self.pending.router.table().active(task.group).filter(|_| task.hops == 0)
            && !self.engine.is_read_through(key)
            && !self.loading.has(task.group)
            && let Some(need) = self.engine.poll_quorum(active, options)
        {
            let (number, nodes) = self.pending.polls.begin(requester, active, need, self.engine.replica_id().node);
            let query = polls::query(key);
            nodes.into_iter().for_each(|node| self.poll(host, number, node, &Task::new(task.group, task.slot, &query)));
        } else if Versions::takes(task.bytes) {
            self.execute_on_vectors(host, requester, task);
        } else if task.command.op == Op::Held {
            self.query_replica(host, requester, task);
        } else {
            return false;
        }
        true
    }

    fn poll(&mut self, host: &mut impl Host<O>, number: u64, node: NodeId, task: &Task<'_>) {
        let requester = Requester::Poll(number);
        match host.link_to(node, task.group) {
            _ if !self.pending.polls.is_open(number) => {}
            _ if node == self.pending.node() => self.query_replica(host, requester, task),
            None => self.pending.refuse(host, requester, polls::no_answer()),
            Some(link) if host.is_congested(link) => {
                self.pending.refuse(host, requester, Failed::overload("the connection to a replica"))
            }
            Some(link) => {
                let Some(token) = self.pending.begin(host, requester, Executor::Node(node), task) else { return };
                self.pending.polls.record_sent(number, token);
                self.forward(host, link, token, task);
            }
        }
    }

    /// Reads what the replica on the node that the command names has applied; by default that is this node.
    fn query_replica(&mut self, host: &mut impl Host<O>, requester: Requester<O>, task: &Task<'_>) {
        let (group, node) = (task.group, NodeId(u16::try_from(task.command.number).unwrap_or_default()));
        self.scratch.clear();
        self.engine.finish_entry(group);
        let read = if polls::is_query(&task.command) {
            self.engine
                .poll(group, task.command.key, &mut AnswerSink::into(&mut self.scratch))
                .ok_or_else(polls::no_answer)
        } else if task.hops == 0 && node != NodeId(0) && node != self.pending.node() {
            return self.ask_replica(
                host,
                requester,
                task,
                Some(node),
                "UNAVAILABLE this node has no connection to it",
            );
        } else {
            self.check_informed(group).and_then(|()| {
                let applied = self.engine.peek(group, &task.command, &mut AnswerSink::into(&mut self.scratch));
                let text = || format!("ERR this node holds no replica of group {group}");
                applied.filter(|_| self.holds(group)).ok_or_else(|| Failed::refused(Code::NotLeader, text()))
            })
        };
        match read {
            Ok(id) => self.pending.finish_read(host, requester, (group, id), &self.scratch),
            Err(failed) => self.pending.refuse(host, requester, failed),
        }
    }

    /// Serves a request on version vectors at this node's replica, or forwards it once to another.
    fn execute_on_vectors(&mut self, host: &mut impl Host<O>, requester: Requester<O>, task: &Task<'_>) {
        let Some(token) = self.pending.begin(host, requester, Executor::Here, task) else { return };
        let submission = Submission::new(token, task.group, task.command, host.wall_clock_ns());
        let submitted = self.risk(Intact::Groups, |shard| {
            poison::check("panic:versions", || task.command.routing_key());
            shard.versions.submit(&shard.engine, host.now(), &submission)
        });
        if let Err(elsewhere) = submitted {
            self.pending.router.complete(token);
            let replica = elsewhere.replica.filter(|_| task.hops == 0);
            self.ask_replica(host, requester, task, replica, &super::versions::Error::Unavailable.to_string());
        }
        self.pending.perform_versions(&mut self.versions, host);
    }

    /// Sends a request to a replica that need not lead, without retries. It fails with `unreachable` if there is none.
    pub(super) fn ask_replica(
        &mut self,
        host: &mut impl Host<O>,
        requester: Requester<O>,
        task: &Task<'_>,
        node: Option<NodeId>,
        unreachable: &str,
    ) {
        let Some((node, link)) = node.and_then(|node| Some((node, host.link_to(node, task.group)?))) else {
            return self.pending.refuse(host, requester, Failed::refused(Code::Unavailable, unreachable));
        };
        if let Some(token) = self.pending.begin(host, requester, Executor::Node(node), task) {
            self.forward(host, link, token, task);
        }
    }

    /// Continues the long polls, blocking commands and gathers that are due, and releases orphaned leases.
    #[inline(never)]
    pub(super) fn resume_requests(&mut self, host: &mut impl Host<O>) {
        let until = if self.is_stopping { Instant(u64::MAX) } else { host.now() };
        let overdue = self.loading.take_due(until, |group| self.engine.leads(group));
        for (requester, stored) in self.long_polls.take_due(until, &self.engine).into_iter().chain(overdue) {
            self.execute(host, requester, &stored.task());
        }
        self.submit_errands(host);
        for number in self.pending.gathers.take_due() {
            self.advance_gather(host, number);
        }
        for (slot, release, serial) in self.pending.orphans.take_due() {
            // Only this leader knows whether the sender has inquired.
            let hops = u8::from(serial.is_some());
            let task = Task { serial, hops, ..Task::new(self.table().group_of(slot), slot, &release) };
            self.execute(host, Requester::None, &task);
        }
    }

    /// Reports the faults of the application's machines, and upgrades their idle instances.
    #[inline(never)]
    pub(super) fn submit_chores(&mut self, host: &mut impl Host<O>) {
        let now = host.now();
        let chores = self.chores.take(&mut self.engine, now, |key| host.report_repair(key));
        for Chore { slot, write, fault } in chores {
            let (command, mut bytes) = (write.command(), Vec::new());
            fault.inspect(|reason| host.report_fault(command.key, reason));
            command.encode_into(&mut bytes);
            if !self.is_stopping && self.pending.own().is_some() {
                self.execute(host, Requester::None, &Task::new(self.table().group_of(slot), slot, &bytes));
            }
        }
    }

    fn advance_gather(&mut self, host: &mut impl Host<O>, number: u64) {
        let mut answer = Vec::new();
        match self.pending.gathers.advance(number, self.pending.router.table(), &mut answer) {
            ControlFlow::Break((recipient, response)) => self.pending.finish(host, recipient, &response),
            ControlFlow::Continue(parts) => {
                for task in parts.iter().map(StoredTask::task) {
                    self.execute(host, Requester::Gather(number, task.group), &task);
                }
            }
        }
    }
}

/// Returns how the leader of a group can be reached now.
#[inline]
pub(super) fn path_to<O, H: Host<O>>(
    engine: &Engine,
    host: &H,
    leader: NodeId,
    group: GroupId,
) -> Option<Path<H::Link>> {
    if leader == engine.replica_id().node {
        engine.leads(group).then_some(Path::Local)
    } else {
        host.link_to(leader, group).map(Path::Remote)
    }
}

/// Whether a published value can answer the task.
fn is_publishable(task: &Task<'_>) -> bool {
    task.command.op == Op::Get && task.hops == 0
}

#[cold]
fn too_large(task: &Task<'_>) -> Failed {
    (&Refusal::CommandTooLarge { len: task.bytes.len(), max: SENT_BYTES_MAX }).into()
}
