//! The requests in flight on one shard, and what happens when each ends. It stays usable while outputs borrow the engine.

use super::blocking::{Blocking, Errand};
use super::gathers::Gathers;
use super::held::HeldReplies;
use super::orphans::Orphans;
use super::polls::Polls;
use super::releases::Releases;
use super::router::{Connection, Effect, Executor, Failure, InFlight, Retry, Router, Task};
use super::versions::{self, Versions};
use super::{BrokenChains, Chain, Failed, Host, KeyRules, Position, Response, Source, failures, logged_reads};
use crate::base::ids::{EntryId, GroupId, Incarnation, LogIndex, NodeId, ReplicaId};
use crate::base::slots::SlotMap;
use crate::base::time::Instant;
use crate::control::record::Ask;
use crate::control::update::GroupUpdate;
use crate::engine::Engine;
use crate::group::output::{Event, Outcome, Output, Outputs, Refusal, Token};
use crate::machine::answer::AnswerSink;
use crate::protocol::message::Message;

/// Who gets the outcome of a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Requester<O> {
    Host(O),
    /// The host, for which this write is a [read](logged_reads).
    LoggedRead(O),
    /// The lease request of this number; see [`Orphans`].
    Lease(u64),
    /// The gather of this number, which has asked this group.
    Gather(u64, GroupId),
    /// The stale read of this number.
    Poll(u64),
    /// The client whose write this entry has proposed to the database.
    Settlement(GroupId, LogIndex),
    /// A blocking command.
    Blocking(Errand),
    /// The write in doubt with this token.
    Inquiry(Token),
    /// The write with this token, which stays in flight while its reply waits for the database.
    Held(Token),
    /// The release of watches with this number.
    Release(u64),
    /// The outcome is discarded.
    None,
}

impl<O: Copy> Requester<O> {
    #[inline]
    pub(super) fn connection(self, host: &impl Host<O>) -> Connection {
        if let Self::Host(origin) | Self::LoggedRead(origin) = self { host.connection_of(origin) } else { None }
    }

    /// Returns whether its request may be sent again.
    pub(super) fn retry_policy(self, host: &impl Host<O>, orphans: &Orphans<O>) -> Retry {
        match self {
            Self::Host(origin) | Self::LoggedRead(origin) => host.retry_policy(origin),
            Self::Lease(number) => host.retry_policy(orphans.origin(number)),
            Self::Gather(..) => Retry::InOrder,
            Self::None | Self::Blocking(_) | Self::Release(_) => Retry::Always,
            Self::Poll(_) | Self::Settlement(..) | Self::Inquiry(_) | Self::Held(_) => Retry::Never,
        }
    }
}

/// A requester, and whether its request may write.
pub(super) type Recipient<O> = (Requester<O>, Effect);

#[derive(Debug)]
pub(super) struct Pending<O> {
    /// Incarnation 0 until the node has registered.
    own: ReplicaId,
    pub(super) router: Router<Requester<O>>,
    pub(super) gathers: Gathers<Recipient<O>>,
    pub(super) polls: Polls<Requester<O>>,
    pub(super) held: HeldReplies<Recipient<O>>,
    pub(super) orphans: Orphans<O>,
    pub(super) releases: Releases,
    pub(super) blocking: Blocking<O>,
    broken_chains: BrokenChains,
    has_sink: bool,
    /// Groups whose replica has discarded its log in this turn.
    replaced_logs: Vec<GroupId>,
}

impl<O: Copy> Pending<O> {
    pub(super) fn new(engine: &Engine, slots: SlotMap, rules: &KeyRules) -> Self {
        let (own, settings) = (engine.replica_id(), engine.settings());
        Self {
            own,
            // Room for the requests that wait in the engine, and as many elsewhere.
            router: Router::new(own.node, slots, settings.request_timeout, settings.waiters_max.saturating_mul(2))
                .with_resend_bytes(settings.resend_bytes),
            gathers: Gathers::new(settings.waiters_max),
            polls: Polls::new(),
            held: HeldReplies::new(settings.request_timeout),
            orphans: Orphans::new(),
            releases: Releases::default(),
            blocking: Blocking::new(settings),
            broken_chains: BrokenChains::default(),
            has_sink: rules.has_sink(),
            replaced_logs: Vec::new(),
        }
    }

    pub(super) fn register(&mut self, own: ReplicaId) {
        self.own = own;
    }

    pub(super) fn own(&self) -> Option<ReplicaId> {
        Some(self.own).filter(|own| own.incarnation != Incarnation(0))
    }

    pub(super) fn node(&self) -> NodeId {
        self.own.node
    }

    /// Whether an outcome has led to further requests, which are not submitted yet.
    #[inline]
    pub(super) fn has_due(&self) -> bool {
        self.gathers.has_due() || self.orphans.has_due() || self.blocking.has_due()
    }

    pub(super) fn take_replaced_logs(&mut self) -> Vec<GroupId> {
        core::mem::take(&mut self.replaced_logs)
    }

    /// Returns the host's name for the requester of a write that may be in a chain.
    #[inline]
    fn origin_of(&self, requester: Requester<O>) -> Option<O> {
        if let Requester::Host(origin) = requester {
            Some(origin)
        } else if let Requester::Lease(number) = requester {
            Some(self.orphans.origin(number))
        } else {
            None
        }
    }

    #[inline]
    pub(super) fn chain_of(&self, host: &impl Host<O>, requester: Requester<O>) -> Chain {
        self.origin_of(requester).map_or(Chain::NONE, |origin| host.chain_of(origin))
    }

    /// Whether a write must be refused, because it could overtake one that its client will retry.
    #[inline]
    pub(super) fn is_chain_broken(&mut self, host: &impl Host<O>, requester: Requester<O>) -> bool {
        let chain = self.chain_of(host, requester);
        self.broken_chains.contains(host.now(), chain)
    }

    #[cold]
    fn record_failure(&mut self, host: &impl Host<O>, requester: Requester<O>, failed: &Failed) {
        if let Some(origin) = self.origin_of(requester)
            && BrokenChains::is_retried(failed, host.is_forwarded(origin))
        {
            self.broken_chains.insert(host.now(), host.chain_of(origin));
        }
    }

    /// Registers a request. If too many are in flight, refuses it and returns `None`.
    #[inline]
    pub(super) fn begin(
        &mut self,
        host: &mut impl Host<O>,
        requester: Requester<O>,
        executor: Executor,
        task: &Task<'_>,
    ) -> Option<Token> {
        let token = self.router.begin_task(host.now(), requester, executor, task);
        let token = token.or_else(|| self.router.begin_inquiry(host.now(), requester, executor, task));
        if token.is_none() {
            self.fail(host, requester, task, Failure::Full);
        }
        token
    }

    /// Registers a read that is to be [attached](logged_reads), unless a write would have to wait or go elsewhere.
    #[inline]
    pub(super) fn begin_attached(&mut self, now: Instant, origin: O, group: GroupId) -> Option<Token> {
        self.router.begin_plain(now, Requester::LoggedRead(origin), group)
    }

    #[inline]
    pub(super) fn perform(&mut self, outputs: Outputs<'_>, host: &mut impl Host<O>) {
        if !outputs.is_empty() {
            self.perform_all(outputs, host);
        }
    }

    /// Delivers the answers at the front of `outputs`, unless one of them may have to wait for the database.
    #[inline]
    fn deliver_answers(&mut self, outputs: &mut Outputs<'_>, host: &mut impl Host<O>) {
        while !self.held.is_expecting()
            && let Some((token, id, answer)) = outputs.take_answer()
        {
            if let Some(InFlight { origin, effect, group, .. }) = self.router.complete(token) {
                host.count(Source::Leader);
                let at = Position::new(self.router.table(), group, id);
                self.finish(host, (origin, effect), &Response::Done(at, answer));
            } else {
                host.perform(Output::Reply { token, outcome: Outcome::Done { id, answer } });
            }
        }
    }

    #[inline(never)]
    fn perform_all(&mut self, mut outputs: Outputs<'_>, host: &mut impl Host<O>) {
        self.router.prefetch(outputs.answered());
        loop {
            self.deliver_answers(&mut outputs, host);
            let Some(output) = outputs.next() else { return };
            match output {
                Output::Reply { token, outcome: Outcome::Refused(ref refusal @ Refusal::NotLeader { .. }) }
                    if self.router.forwarded(token).is_some() =>
                {
                    self.held.forget(token);
                    self.retry(host, token, &Response::Failed(refusal.into()));
                }
                Output::Reply { token, ref outcome }
                    if (matches!(outcome, Outcome::Unknown { .. }) || self.held.is_expecting())
                        && let Some(task) = self.router.forwarded(token).filter(|task| task.serial.is_some()) =>
                {
                    host.count(Source::Leader);
                    let response = Response::of(outcome, self.router.table(), task.group);
                    if !self.held.try_hold(host.now(), token, (Requester::Held(token), Effect::Write), &response) {
                        self.conclude(host, token, &response);
                    }
                }
                Output::Reply { token, ref outcome } if let Some(request) = self.router.complete(token) => {
                    host.count(Source::Leader);
                    let (recipient, response) =
                        ((request.origin, request.effect), Response::of(outcome, self.router.table(), request.group));
                    if !self.held.try_hold(host.now(), token, recipient, &response) {
                        self.finish(host, recipient, &response);
                    }
                }
                Output::Ask { group, ask: ask @ Ask::Activate { .. } }
                    if self.has_sink && self.router.table().get(group).is_some_and(GroupUpdate::is_cutover) =>
                {
                    self.held.hold_activation(host.now(), group, ask);
                }
                Output::Notify(Event::Forgotten { group, .. }) => {
                    self.replaced_logs.push(group);
                    host.perform(output);
                }
                Output::Notify(Event::Deposed { group, .. }) => {
                    self.router.handle_deposed(group);
                    host.perform(output);
                }
                Output::Send { message: Message::Append(ref append), .. }
                    if let Some(entry) = outputs.lend_entry(append.entries) =>
                {
                    host.send_large(output, entry);
                }
                Output::Send { .. }
                | Output::Reply { .. }
                | Output::Ask { .. }
                | Output::Publish { .. }
                | Output::Notify(_) => host.perform(output),
            }
        }
    }

    /// Ends the requests that a panic has taken from their group. The version vectors still answer theirs, and all
    /// others were answered when it stepped down.
    pub(super) fn end_unanswered(&mut self, host: &mut impl Host<O>, group: GroupId, versions: &Versions) {
        for (token, request) in self.router.take_local(group, &versions.unanswered()) {
            self.held.forget(token);
            self.refuse(host, request.origin, failures::panicked(self.own.node, group, request.effect));
        }
    }

    pub(super) fn perform_versions(&mut self, versions: &mut Versions, host: &mut impl Host<O>) {
        while let Some(output) = versions.next_output() {
            if let versions::Output::Reply { token, applied, result } = &output
                && let Some(request) = self.router.complete(*token)
            {
                let (at, mut text) = (Position::new(self.router.table(), request.group, *applied), Vec::new());
                let response = match result {
                    Ok(answer) => Response::Done(at, answer),
                    Err(error) if let Some(failed) = Failed::of_versions(*error) => failed.into(),
                    Err(error) => {
                        AnswerSink::into(&mut text).error(&error.to_string());
                        Response::Done(at, &text)
                    }
                };
                self.finish(host, (request.origin, request.effect), &response);
            } else {
                host.perform_versions(output);
            }
        }
    }

    /// Handles the `refusal` of a node that does not lead the group.
    #[cold]
    pub(super) fn retry(&mut self, host: &mut impl Host<O>, token: Token, refusal: &Response<'_>) {
        let policy = |requester: Requester<O>| requester.retry_policy(&*host, &self.orphans);
        let connection = self.connection_of(&*host, token);
        match self.router.handle_not_leader(host.now(), token, connection, policy) {
            Some((request, Failure::Refused)) => self.finish(host, (request.origin, request.effect), refusal),
            failed => self.fail_all(host, failed),
        }
    }

    /// Ends the request that `token` names, unless it has ended before.
    #[inline]
    pub(super) fn complete(&mut self, host: &mut impl Host<O>, token: Token, response: &Response<'_>) {
        // A claim may go ahead of earlier writes, but none of those is of its connection.
        let overtaken = |requester: Requester<O>| {
            (!matches!(requester, Requester::Blocking(_))).then(|| requester.connection(&*host))
        };
        if let Some(request) = self.router.complete_for(token, overtaken) {
            self.finish(host, (request.origin, request.effect), response);
        }
    }

    pub(super) fn fail_all(
        &mut self,
        host: &mut impl Host<O>,
        failed: impl IntoIterator<Item = (InFlight<Requester<O>>, Failure)>,
    ) {
        for (request, failure) in failed {
            self.refuse(host, request.origin, self.explain((request.group, request.effect), failure));
        }
    }

    #[cold]
    pub(super) fn fail(&mut self, host: &mut impl Host<O>, requester: Requester<O>, task: &Task<'_>, failure: Failure) {
        let failure =
            if failure == Failure::Unreachable && task.resent_in.is_some() { Failure::Unfinished } else { failure };
        self.refuse(host, requester, self.explain((task.group, task.effect()), failure));
    }

    pub(super) fn explain(&self, request: (GroupId, Effect), failure: Failure) -> Failed {
        failures::explain(self.router.table(), self.own, request, failure)
    }

    #[cold]
    pub(super) fn refuse(&mut self, host: &mut impl Host<O>, requester: Requester<O>, failed: Failed) {
        let effect = if failed.may_have_run { Effect::Write } else { Effect::None };
        self.finish(host, (requester, effect), &failed.into());
    }

    /// Answers a read that has observed entry `id`.
    #[inline]
    pub(super) fn finish_read(
        &mut self,
        host: &mut impl Host<O>,
        requester: Requester<O>,
        (group, id): (GroupId, EntryId),
        answer: &[u8],
    ) {
        self.finish(
            host,
            (requester, Effect::None),
            &Response::Done(Position::new(self.router.table(), group, id), answer),
        );
    }

    #[inline]
    pub(super) fn finish(&mut self, host: &mut impl Host<O>, recipient: Recipient<O>, response: &Response<'_>) {
        if let Response::Failed(failed) = response {
            self.record_failure(&*host, recipient.0, failed);
        }
        if let (Requester::Host(origin), effect) = recipient {
            host.respond(origin, effect, response);
        } else {
            self.finish_internal(host, recipient, response);
        }
    }

    #[inline(never)]
    fn finish_internal(&mut self, host: &mut impl Host<O>, (requester, effect): Recipient<O>, response: &Response<'_>) {
        match requester {
            Requester::Lease(number) => {
                let origin =
                    self.orphans.finish(number, response, |origin, could_wait| host.has_left(origin, could_wait));
                host.respond(origin, effect, response);
            }
            Requester::Release(number) => self.releases.finish(number, response),
            Requester::LoggedRead(origin) => logged_reads::respond(host, origin, response),
            Requester::Gather(number, group) => {
                if let Some(((requester, _), failed)) = self.gathers.record(number, group, response) {
                    self.refuse(host, requester, failed);
                }
            }
            Requester::Poll(number) => {
                let Some(poll) = self.polls.record(number, response, host.answer_bytes_max() / 2) else { return };
                poll.requests().for_each(|token| _ = self.router.complete(token));
                match poll.result() {
                    (requester, Ok((at, answer))) => self.finish_read(host, requester, at, &answer),
                    (requester, Err(failed)) => self.refuse(host, requester, failed),
                }
            }
            Requester::Blocking(errand) => self.blocking.record(host, errand, response),
            Requester::Inquiry(write) => self.record_verdict(host, write, response),
            Requester::Held(write) => self.conclude(host, write, response),
            // A refused settlement is retried.
            Requester::Settlement(group, index) if !response.is_refusal() => {
                for held in self.held.take_proposer(group, index) {
                    self.finish(host, held.request, response);
                }
            }
            Requester::Host(_) | Requester::Settlement(..) | Requester::None => {}
        }
    }
}
