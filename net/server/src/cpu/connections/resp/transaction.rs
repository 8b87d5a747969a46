//! The transaction state of a RESP connection: `WATCH`, `MULTI`, the queued commands, `EXEC`.
//!
//! # Invariants
//! I1. Between `MULTI` and `EXEC` only `SCRIPT LOAD` is executed, and after any refusal `EXEC` executes nothing either. Clients
//! pipeline the whole block, so `MULTI` itself is never refused: the commands after it would run on their own.
//! I2. While `WATCH` is in flight, no other request of the connection is.
//! I3. A command that stalls is handled again, and finds the transaction as it was. A long `EXEC` stalls between the slices
//! of its planning, which has no effect until it is complete.
//!
//! # Bounds
//! [`LARGE_COMMANDS_MAX`] queued commands, [`COMMANDS_MAX`] watched keys, and [`BYTES_MAX`] for both together.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_engine::ids::EntryId;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::application::{ApplicationId, Contents};
use quorate_engine::machine::extension::transaction::{COMMANDS_MAX, LARGE_COMMANDS_MAX, Transaction};
use quorate_engine::machine::watches::{WatchList, registered_at};
use quorate_engine::scheduler::Budget;
use quorate_engine::serving::Response;
use quorate_resp::Args;
use quorate_resp::database::Refused;
use quorate_resp::plan::{Context, Parts, Plan, PlanError, Scope, contents_of};
use quorate_resp::render::QueuedReply;
use quorate_resp::table::{CommandRow, Control, Property};

use super::plain::Short;
use super::write_options::is_request_id;
use crate::cpu::commands::scripts;

const BYTES_MAX: usize = 32 << 20;
/// A connection keeps this much of each buffer for its next transaction.
const KEPT_BYTES_MAX: usize = 1 << 10;
/// A larger transaction has no [`Draft`], which would double its memory.
const DRAFT_BYTES_MAX: usize = 16 << 10;
/// Watches are released together, up to about this size.
const RELEASE_BYTES: usize = 4 << 10;
/// `EXEC` plans this many commands between two looks at the budget.
const SLICE_COMMANDS: usize = 256;
/// Deadlines are named by the time at which planning began. If that is longer ago, as after `CLIENT PAUSE`, it begins again.
const PLANNING_NS_MAX: u64 = 1_000_000_000;
const EXEC_ABORT: &str = "EXECABORT Transaction discarded because of previous errors.";
const WATCH_FAILED: &str =
    "EXECABORT Transaction discarded because an earlier WATCH on this connection failed; retry it";

/// The watched keys and the open transaction of one connection.
#[derive(Debug, Default)]
pub(crate) struct TransactionState {
    /// The log position at which each key was first watched.
    watched: BTreeMap<Box<[u8]>, EntryId>,
    /// The keys of the `WATCH` in flight.
    watching: Vec<Box<[u8]>>,
    /// What the leader has registered. It stays after a reset, for [`TransactionState::take_ended_watches`].
    registered: Vec<WatchList>,
    /// Whether `MULTI` has come.
    is_open: bool,
    queue: Queue,
    scope: Scope,
    bytes: usize,
    request_id: Option<Vec<u8>>,
    /// The `ID` of a queued `REQUEST.RUN`, which identifies the whole transaction.
    application_id: Option<Vec<u8>>,
    is_tracked: bool,
    has_writes: bool,
    /// The error that `EXEC` will reply with.
    failure: Option<&'static str>,
}

/// The commands since `MULTI`, and the arguments of all of them.
#[derive(Debug, Default)]
struct Queue {
    commands: Vec<Queued>,
    bytes: Vec<u8>,
    ranges: Vec<(u32, u32)>,
    draft: Draft,
    planning: Option<Box<Planning>>,
}

/// The commands that `EXEC` has planned so far.
#[derive(Debug, Default)]
struct Planning {
    draft: Draft,
    /// For an application id: the digest of the commands, and the same with scripts named by their digests.
    contents: Contents,
    by_digests: Contents,
    has_script: bool,
}

/// The first commands of a queue as they were planned on arrival, as far as they came in one input. If that has all of them and
/// `EXEC` too, planning them again would give the same.
#[derive(Debug, Default)]
struct Draft {
    /// [`Context::wall_now_ns`] of that input.
    wall_now_ns: u64,
    transaction: Transaction,
    /// One for each command.
    replies: Vec<QueuedReply>,
}

impl Queue {
    fn clear(&mut self) {
        recycle(&mut self.commands);
        recycle(&mut self.bytes);
        recycle(&mut self.ranges);
        recycle(&mut self.draft.replies);
        self.draft.transaction.clear(KEPT_BYTES_MAX);
        self.planning = None;
    }

    /// Whether the draft has every command, planned at the time of `context`.
    fn is_drafted(&self, context: &Context) -> bool {
        self.draft.replies.len() == self.commands.len() && self.draft.wall_now_ns == context.wall_now_ns
    }
}

fn recycle<T>(buffer: &mut Vec<T>) {
    buffer.clear();
    buffer.shrink_to(KEPT_BYTES_MAX / size_of::<T>());
}

#[derive(Debug)]
enum Queued {
    /// Planned again by a later `EXEC`, from which its time to live counts.
    Request {
        row: &'static CommandRow,
        /// Its part of the queue's ranges.
        args: Range<usize>,
    },
    Constant(QueuedReply),
}

/// What a command of a transaction leads to.
pub(crate) enum Action {
    Reply(Short),
    Refuse(String),
    Run(Plan),
    /// It is to be handled again in a later turn.
    Yield,
}

impl TransactionState {
    /// Returns the size of the queued commands.
    #[inline]
    pub(super) fn queued_bytes(&self) -> usize {
        let Queue { commands, bytes, ranges, .. } = &self.queue;
        bytes.len() + size_of_val(ranges.as_slice()) + size_of_val(commands.as_slice())
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open
    }

    /// Ends the transaction and all watches.
    pub(crate) fn reset(&mut self) {
        let Self {
            watched,
            watching,
            registered: _,
            is_open,
            queue,
            scope,
            bytes,
            request_id,
            application_id,
            is_tracked,
            has_writes,
            failure,
        } = self;
        queue.clear();
        if !watched.is_empty() {
            watched.clear();
        }
        (*watching, *is_open, *scope, *bytes, *request_id, *application_id) = Default::default();
        (*is_tracked, *has_writes, *failure) = Default::default();
    }

    /// Takes the watches that a reset has ended. The caller releases them.
    pub(crate) fn take_ended_watches(&mut self) -> Vec<WatchList> {
        if self.has_watches() { Vec::new() } else { core::mem::take(&mut self.registered) }
    }

    /// Whether keys are watched. Reads then go to the leader: a replica may be behind the watched position.
    pub(crate) fn has_watches(&self) -> bool {
        !self.watched.is_empty()
    }

    pub(crate) fn is_watch_in_flight(&self) -> bool {
        !self.watching.is_empty()
    }

    /// Records that a request was refused before it could be queued (I1).
    pub(crate) fn record_refusal(&mut self) {
        if self.is_open() {
            self.fail();
        }
    }

    /// Records that the user may not run a command (I1). Commands that were sent behind a denied `MULTI` are queued
    /// and never run.
    pub(crate) fn record_denial(&mut self, row: &CommandRow, is_pipelined: bool) {
        match row.control {
            Some(Control::Exec | Control::Discard) => self.reset(),
            Some(Control::Multi) if is_pipelined => {
                self.is_open = true;
                self.fail();
            }
            Some(Control::Watch) => self.fail(),
            _ => self.record_refusal(),
        }
    }

    fn fail(&mut self) {
        self.failure = Some(if self.is_open() { EXEC_ABORT } else { WATCH_FAILED });
    }

    /// Takes the outcome of the `WATCH` in flight (I2).
    #[cold]
    pub(crate) fn finish_watch(&mut self, response: &Response<'_>) {
        let keys = core::mem::take(&mut self.watching);
        let (at, answer) = match response {
            Response::Done(at, answer) if !matches!(Answer::read(answer), Some((Answer::Error(_), _))) => (at, answer),
            _ => {
                if !self.has_watches() {
                    self.scope = Scope::default();
                }
                return self.fail();
            }
        };
        let registered = registered_at(answer);
        if let Some(seen) = registered {
            let has_room = |list: &mut WatchList| keys.len() == 1 && list.len_bytes() < RELEASE_BYTES;
            let list = self.registered.pop_if(has_room).unwrap_or_default();
            self.registered.push(list.with(keys.iter().map(|key| &**key), seen));
        }
        for key in keys {
            self.watched.entry(key).or_insert(registered.unwrap_or(at.id));
        }
    }

    /// Takes back a `WATCH` that has to wait (I3), or whose connection has closed. Returns its keys.
    pub(crate) fn cancel_watch(&mut self) -> Vec<Box<[u8]>> {
        core::mem::take(&mut self.watching)
    }

    /// Whether `EXEC` would be logged.
    pub(crate) fn may_write(&self) -> bool {
        self.has_writes || self.has_watches()
    }

    /// `REQUEST.ID` and `CLIENT CACHING` before `MULTI` apply to the whole transaction.
    pub(crate) fn set_options(&mut self, request_id: Option<Vec<u8>>, is_tracked: bool) {
        if !self.is_open() {
            (self.request_id, self.is_tracked) = (request_id, is_tracked);
        }
    }

    pub(crate) fn options(&self) -> (Option<Vec<u8>>, bool) {
        (self.request_id.clone(), self.is_tracked)
    }

    /// Fails the transaction if the command would submit a request, which a stopping node refuses. Returns whether it would.
    pub(crate) fn fail_if_submitting(&mut self, row: &CommandRow) -> bool {
        let submits = matches!((row.control, self.is_open()), (Some(Control::Exec), true) | (Some(Control::Watch), _));
        if submits {
            self.fail();
        }
        submits
    }

    pub(crate) fn handle(
        &mut self,
        (row, args): (&'static CommandRow, Args<'_>),
        context: &Context,
        parts: &mut Parts,
        budget: &mut Budget,
    ) -> Action {
        let result = match (row.control, self.is_open()) {
            (Some(Control::Multi), true) => return Action::Refuse("ERR MULTI calls can not be nested".into()),
            (Some(Control::Watch), true) => return Action::Refuse("ERR WATCH inside MULTI is not allowed".into()),
            (Some(Control::Exec), false) => return Action::Refuse("ERR EXEC without MULTI".into()),
            (Some(Control::Discard), false) => return Action::Refuse("ERR DISCARD without MULTI".into()),
            (Some(Control::Exec), true) => match self.failure {
                Some(text) => return Action::Refuse(text.into()),
                None => self.plan_exec(context, parts, budget),
            },
            (Some(Control::Multi), false) => {
                self.is_open = true;
                Ok(Action::Reply(Short::Ok))
            }
            (Some(Control::Discard), true) | (Some(Control::Unwatch), false) => {
                self.reset();
                Ok(Action::Reply(Short::Ok))
            }
            // The leader would register them again.
            (Some(Control::Watch), false) if args.skip(1).iter().all(|key| self.watched.contains_key(key)) => {
                Ok(Action::Reply(Short::Ok))
            }
            (Some(Control::Watch), false) => {
                row.plan(args, context, parts).and_then(|plan| self.watch(args).map(|()| Action::Run(plan)))
            }
            _ => self.enqueue(row, args, context, parts).map(|()| Action::Reply(Short::Queued)),
        };
        if result.is_err() {
            self.fail();
        }
        result.unwrap_or_else(|error| match error {
            PlanError::TransactionSlots if parts.database.is_some() => {
                Action::Refuse(Refused::SecondDatabase.to_string())
            }
            _ => Action::Refuse(error.to_string()),
        })
    }

    /// Accounts for one more request, after which there are `count` commands or watched keys.
    fn reserve(&mut self, args: Args<'_>, (count, count_max): (usize, usize)) -> Result<(), PlanError> {
        self.bytes += args.iter().map(|arg| arg.len() + size_of::<(u32, u32)>()).sum::<usize>();
        if count <= count_max && self.bytes <= BYTES_MAX { Ok(()) } else { Err(PlanError::TooLarge) }
    }

    fn watch(&mut self, args: Args<'_>) -> Result<(), PlanError> {
        self.scope.add_key(&args[1])?;
        self.reserve(args, (self.watched.len() + args.len() - 1, COMMANDS_MAX))?;
        self.watching = args.skip(1).iter().map(Into::into).collect();
        Ok(())
    }

    fn enqueue(
        &mut self,
        row: &'static CommandRow,
        args: Args<'_>,
        context: &Context,
        parts: &mut Parts,
    ) -> Result<(), PlanError> {
        self.reserve(args, (self.queue.commands.len() + 1, LARGE_COMMANDS_MAX))?;
        if self.queue.commands.is_empty() {
            self.queue.draft.wall_now_ns = context.wall_now_ns;
        }
        let is_drafted = self.queue.is_drafted(context) && self.bytes <= DRAFT_BYTES_MAX;
        let ok = Queued::Constant(QueuedReply::Simple("OK"));
        let queued = match row.constant_reply(args) {
            Some(reply) => Queued::Constant(reply),
            None if row.has(Property::SetsRequestId) => self.record_request_id(&args[1]).map(|()| ok)?,
            None if row.control == Some(Control::Unwatch) => ok,
            // Later commands of the transaction are planned with it.
            None if row.name == scripts::LOAD => {
                Queued::Constant(QueuedReply::Bulk(scripts::load(parts.scripting.cache.as_deref(), &args[2])?.into()))
            }
            None => {
                let plan = row.plan_atomic(args, context, parts)?;
                let (command, shape) = self.scope.add(row.name, plan, parts)?;
                self.record_application_id(parts)?;
                // The plans of scripts and messages also depend on what other connections do.
                if is_drafted && !command.is_evaluated() && !command.is_slotless() {
                    self.queue.draft.transaction.push(&command);
                    self.queue.draft.replies.push(QueuedReply::of(&command, shape, parts));
                }
                self.has_writes |= parts.has_writes();
                let start = self.queue.ranges.len();
                args.copy_into(&mut self.queue.bytes, &mut self.queue.ranges);
                Queued::Request { row, args: start..self.queue.ranges.len() }
            }
        };
        if is_drafted && let Queued::Constant(reply) = &queued {
            self.queue.draft.replies.push(reply.clone());
        }
        self.queue.commands.push(queued);
        Ok(())
    }

    fn record_request_id(&mut self, id: &[u8]) -> Result<(), PlanError> {
        if !is_request_id(id) {
            Err(PlanError::RequestId)
        } else if *self.request_id.get_or_insert_with(|| id.to_vec()) == id {
            Ok(())
        } else {
            Err(PlanError::TransactionOption { option: "REQUEST.ID" })
        }
    }

    fn record_application_id(&mut self, parts: &Parts) -> Result<(), PlanError> {
        let Some((bytes, id)) = parts.request().and_then(|bytes| Some((bytes, ApplicationId::decode(bytes)?))) else {
            return Ok(());
        };
        let known = ApplicationId::decode(self.application_id.get_or_insert_with(|| bytes.to_vec()));
        if known.is_some_and(|known| known.is_same(&id)) {
            Ok(())
        } else {
            Err(PlanError::TransactionOption { option: "ID" })
        }
    }

    fn plan_exec(&mut self, context: &Context, parts: &mut Parts, budget: &mut Budget) -> Result<Action, PlanError> {
        if self.queue.is_drafted(context) && !self.has_watches() && self.application_id.is_none() {
            let Draft { transaction, replies, .. } = &self.queue.draft;
            return self.scope.plan(transaction, replies.as_slice(), parts).map(Action::Run);
        }
        let (mut planning, may_yield) = match self.queue.planning.take() {
            Some(begun) if begun.draft.wall_now_ns.abs_diff(context.wall_now_ns) <= PLANNING_NS_MAX => (*begun, true),
            // The second attempt must end, however slow the turns are.
            begun => (self.begin_planning(context), begun.is_none()),
        };
        let (context, len) =
            (Context { wall_now_ns: planning.draft.wall_now_ns, ..*context }, self.queue.commands.len());
        loop {
            self.plan_slice(&mut planning, &context, parts)?;
            if planning.draft.replies.len() == len {
                break;
            } else if !budget.spend(SLICE_COMMANDS) && may_yield {
                self.queue.planning = Some(Box::new(planning));
                return Ok(Action::Yield);
            }
        }
        let Planning { draft: Draft { transaction, replies, .. }, contents, by_digests, has_script } = planning;
        let plan = if len > SLICE_COMMANDS {
            self.scope.plan_long(transaction, replies, parts)?
        } else {
            self.scope.plan(&transaction, replies, parts)?
        };
        if let Some(id) = self.application_id.as_deref().and_then(ApplicationId::decode) {
            parts.set_request(&id.with_contents(contents));
            if has_script {
                parts.bind_id_to_user(by_digests);
            }
        }
        Ok(Action::Run(plan))
    }

    fn begin_planning(&self, context: &Context) -> Planning {
        let (mut transaction, len) = (Transaction::default(), self.queue.commands.len());
        self.watched.iter().for_each(|(key, seen)| transaction.watch(key, *seen));
        transaction.reserve(len, self.queue.bytes.len());
        let draft = Draft { wall_now_ns: context.wall_now_ns, transaction, replies: Vec::with_capacity(len) };
        Planning { draft, ..Planning::default() }
    }

    fn plan_slice(&mut self, planning: &mut Planning, context: &Context, parts: &mut Parts) -> Result<(), PlanError> {
        let Planning { draft: Draft { transaction, replies, .. }, contents, by_digests, has_script } = planning;
        for queued in self.queue.commands[replies.len()..].iter().take(SLICE_COMMANDS) {
            replies.push(match queued {
                Queued::Constant(reply) => reply.clone(),
                Queued::Request { row, args } => {
                    let args = Args::new(&self.queue.bytes, &self.queue.ranges[args.clone()]);
                    let plan = row.plan_atomic(args, context, parts)?;
                    if self.application_id.is_some() {
                        let (own, by_digest) = (contents_of(row.name, args), scripts::contents_by_digest(row, args));
                        (*contents, *by_digests) = (contents.then(own), by_digests.then(by_digest.unwrap_or(own)));
                        *has_script |= by_digest.is_some();
                    }
                    let (command, shape) = self.scope.add(row.name, plan, parts)?;
                    transaction.push(&command);
                    QueuedReply::of(&command, shape, parts)
                }
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::feature::UpgradeStage;
    use quorate_engine::machine::command::Command;
    use quorate_engine::slots::SlotMap;
    use quorate_resp::{Limits, Parsed, Parser, Trust};

    use super::*;
    use crate::cpu::commands::CATALOG;

    const LEN: usize = 4 * SLICE_COMMANDS;

    /// Queues commands, and handles `EXEC` at each of the times. Returns the command that the last attempt has planned.
    fn exec(times_ns: &[u64], steps: usize) -> Vec<u8> {
        let (mut state, mut parts) = (TransactionState::default(), Parts::at(UpgradeStage::Finalized));
        let mut handle = |line: &str, wall_now_ns| {
            let mut parser = Parser::new(Limits::default());
            assert!(matches!(parser.parse(line.as_bytes(), Trust::Authenticated), Parsed::Complete { .. }));
            let (args, map) = (parser.args(line.as_bytes()), SlotMap::new(1).unwrap());
            let (request, context) = ((CATALOG.resolve(args).unwrap(), args), Context { map, wall_now_ns, random: 0 });
            state.handle(request, &context, &mut parts, &mut Budget::of_steps(steps))
        };
        let queued = ["MULTI\n".into(), "GET {t}read\n".into()].into_iter();
        for line in queued.chain((1..LEN).map(|number| format!("SET {{t}}{number} v EX 9\n"))) {
            assert!(matches!(handle(&line, 0), Action::Reply(_)));
        }
        let (last, earlier) = times_ns.split_last().unwrap();
        earlier.iter().for_each(|at| assert!(matches!(handle("EXEC\n", *at), Action::Yield)));
        assert!(matches!(handle("EXEC\n", *last), Action::Run(_)));
        assert_eq!((parts.len(), parts.queued().unwrap().len(), parts.has_writes()), (1, LEN, true));
        parts.get(0).command.to_vec()
    }

    #[test]
    fn a_long_exec_is_planned_in_slices_as_of_its_first() {
        let bytes = exec(&[7, 8, 9, 10], 1);
        assert_eq!(bytes, exec(&[7], usize::MAX));
        let (command, mut copy) = (Command::check(&bytes).unwrap(), Transaction::default());
        command.nested().for_each(|nested| copy.push(&nested));
        assert_eq!((command.nested().count(), command), (LEN, copy.build().command()));
    }

    #[test]
    fn an_exec_that_was_held_for_long_is_planned_again_at_once() {
        let later = 8 + PLANNING_NS_MAX;
        assert_eq!(exec(&[7, later], 1), exec(&[later], usize::MAX));
        assert_ne!(exec(&[7], usize::MAX), exec(&[later], usize::MAX));
    }
}
