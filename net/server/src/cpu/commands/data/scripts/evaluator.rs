//! Connects the interpreter to the engine: each `redis.call` is checked, planned and rendered like a client's request.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::wire::Audience;
use quorate_engine::Level;
use quorate_engine::feature::UpgradeStage;
use quorate_engine::ids::Slot;
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::database::is_whole;
use quorate_engine::machine::extension::evaluation::{
    Abort, Calls, Evaluator, Invocation, NOT_ALLOWED, Script, Slice, channel_of, fixes_slot, is_listing,
};
use quorate_engine::machine::extension::transaction::Transaction;
use quorate_engine::scheduler::{Budget, steps_of};
use quorate_engine::slots::SlotMap;
use quorate_resp::database::{Names, Prefixer, Refused};
use quorate_resp::glob::literal_start;
use quorate_resp::plan::{Context, Parts, Plan, PlanError};
use quorate_resp::render::{Shape, write_many};
use quorate_resp::script_cache::sha_of;
use quorate_resp::session::{AclLogEntry, AclLogRecord};
use quorate_resp::table::needs::Denial;
use quorate_resp::table::{CommandRow, Flags};
use quorate_resp::{Args, Encoder, Reject};

use super::caller::{Caller, as_sent};
use super::subscribers;
use super::suspended::Handle;
use crate::access::User;
use crate::access::needs;
use crate::context::Shared;
use crate::context::cluster_time;
use crate::context::facts::Facts;
use crate::cpu::commands::CATALOG;
use crate::cpu::commands::data::run;
use crate::io::clock;
use crate::script::{self, Commands, Killable};

/// Parsed callers at which all are forgotten.
const CALLERS_MAX: usize = 256;
const KEPT_BYTES_MAX: usize = 64 << 10;
/// A script may take this fraction of its thread's allowance for clients, which is an eighth of the thread's free memory.
/// A thread has up to six interpreters, and converts one result at a time.
const ALLOWANCE_SHARE: u64 = 2;
const NO_SLOT: &str = "ERR KEYS and SCAN in a script see one slot; declare a key of it, or start the pattern with its hash tag, \
    as in {user1}:*";

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::new(Scratch {
        parts: Parts::default(),
        prefixer: Prefixer::default(),
        answers: Vec::new(),
        callers: HashMap::new(),
    });
}

/// What one thread keeps from script to script.
struct Scratch {
    parts: Parts,
    prefixer: Prefixer,
    answers: Vec<u8>,
    callers: HashMap<Box<[u8]>, Rc<User>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Interpreter {
    /// `None` outside a node.
    shared: Option<Arc<Shared>>,
    slots: SlotMap,
    cpu_count: u16,
}

/// The outcome of running a script away from its data.
pub(crate) enum Trial {
    /// It has ended without using a key or publishing.
    Answered(Vec<u8>),
    /// It must run at the leader of this key, which is empty if it only publishes or takes long.
    Routed(Vec<u8>),
}

impl Interpreter {
    pub(crate) fn new(shared: &Arc<Shared>, facts: &Facts) -> Self {
        script::preload();
        Self { shared: Some(Arc::clone(shared)), slots: facts.placement.slots(), cpu_count: facts.cpu_count }
    }

    pub(super) fn killable(&self) -> Option<&Killable> {
        self.shared.as_ref().map(|shared| &shared.killable_scripts)
    }

    /// Runs a script or a slice of one with the permissions of `caller`. Returns the time spent too.
    pub(super) fn dispatch<T>(
        &self,
        caller: &[u8],
        calls: &mut dyn Calls,
        work: impl FnOnce(&mut dyn Commands) -> Result<T, Abort>,
    ) -> (Duration, Result<T, Abort>) {
        let began = clock::now();
        let result = SCRATCH.with_borrow_mut(|scratch| {
            let Caller { database, user } = Caller::decode(caller);
            scratch.parts.database = database;
            // Replicas need not agree on the stage: only the leader runs a script, and it logs the writes.
            let upgrade = self.shared.as_ref().map_or(UpgradeStage::Finalized, |shared| shared.upgrade_stage());
            scratch.parts.set_upgrade(upgrade, false);
            let user = scratch.user(user)?;
            let result = work(&mut Dispatcher { interpreter: self, calls, user, scratch });
            scratch.answers.clear();
            scratch.answers.shrink_to(KEPT_BYTES_MAX);
            result
        });
        (clock::now().since(began), result)
    }

    pub(super) fn try_out(&self, invocation: &Invocation<'_>) -> Trial {
        let (mut probe, mut answer) = (Probe { interpreter: self, key: None, has_published: false }, Vec::new());
        let (spent, result) = self.run(invocation, &mut probe, &mut AnswerSink::into(&mut answer));
        match (probe.key, result) {
            (Some(key), _) => return Trial::Routed(key),
            (None, Ok(())) if probe.has_published => return Trial::Routed(Vec::new()),
            (None, Ok(())) => {}
            // The budget is on another clock than `spent`. Any other abort just happens again.
            (None, Err(_)) if spent > invocation.budget / 2 => return Trial::Routed(Vec::new()),
            (None, Err(Abort(text))) => AnswerSink::into(&mut answer).error(&text),
        }
        Trial::Answered(answer)
    }
}

impl Evaluator for Interpreter {
    fn run(
        &self,
        invocation: &Invocation<'_>,
        calls: &mut dyn Calls,
        answer: &mut AnswerSink<'_>,
    ) -> (Duration, Result<(), Abort>) {
        self.dispatch(invocation.script.caller, calls, |commands| {
            check_source(&invocation.script)?;
            script::run(&as_sent(invocation), commands, answer)
        })
    }

    fn first_slice_steps(&self) -> Option<usize> {
        Some(steps_of(script::SHORT_TIME))
    }

    fn start(
        &self,
        invocation: &Invocation<'_>,
        calls: &mut dyn Calls,
        answer: &mut AnswerSink<'_>,
        budget: &mut Budget,
    ) -> Slice {
        let caller = invocation.script.caller;
        let (spent, result) = self.dispatch(caller, calls, |commands| {
            check_source(&invocation.script)?;
            script::start(&as_sent(invocation), commands, answer, budget)
        });
        (spent, result.map(|paused| paused.map(|paused| Handle::keep(self, caller, paused))))
    }

    fn subscriber_count(&self, channel: &[u8]) -> usize {
        self.shared.as_ref().map_or(0, |shared| shared.audience(Audience::Channel, channel))
    }

    fn subscriber_count_in(&self, subscribers: &[u8], channel: &[u8]) -> Option<usize> {
        subscribers::count_in(subscribers, channel)
    }
}

/// Refuses a script of which only the digest was sent. No reply is stored under its request id, or it would not run.
fn check_source(script: &Script<'_>) -> Result<(), Abort> {
    let is_missing = script.source.is_empty() && script.sha != sha_of(b"");
    if is_missing { Err(Abort(PlanError::NoScript.to_string())) } else { Ok(()) }
}

/// Runs a script in slices without a node, with `args` as its `ARGV`, and returns its answer. The thread needs a stack of 16 MiB.
///
/// # Errors
/// It cannot be compiled, or was aborted.
pub fn run_script(source: &[u8], args: &[&[u8]], budget: Duration, calls: &mut dyn Calls) -> Result<Vec<u8>, Abort> {
    let script = Script { sha: &sha_of(source), source, caller: b"", is_read_only: false };
    let (invocation, mut answer) = (Invocation { script, keys: Vec::new(), args: args.to_vec(), budget }, Vec::new());
    let interpreter = Interpreter { shared: None, slots: SlotMap::new(1).expect("one group is legal"), cpu_count: 1 };
    let slice = || Budget::of_steps(steps_of(script::SHORT_TIME));
    let mut suspended = interpreter.start(&invocation, calls, &mut AnswerSink::into(&mut answer), &mut slice()).1?;
    while let Some(script) = suspended {
        suspended = script.resume(calls, &mut AnswerSink::into(&mut answer), &mut slice()).1?;
    }
    Ok(answer)
}

impl Scratch {
    /// Returns `None` for `default`.
    fn user(&mut self, caller: &[u8]) -> Result<Option<Rc<User>>, Abort> {
        if caller.is_empty() {
            return Ok(None);
        } else if !self.callers.contains_key(caller) {
            let user = User::from_caller(caller, &CATALOG);
            let user = user.ok_or_else(|| Abort("NOPERM the leader cannot read this user's rules".to_owned()))?;
            if self.callers.len() == CALLERS_MAX {
                self.callers.clear();
            }
            self.callers.insert(caller.into(), Rc::new(user));
        }
        Ok(Some(Rc::clone(&self.callers[caller])))
    }
}

/// Executes the commands of one script.
struct Dispatcher<'a> {
    interpreter: &'a Interpreter,
    calls: &'a mut dyn Calls,
    user: Option<Rc<User>>,
    scratch: &'a mut Scratch,
}

impl Commands for Dispatcher<'_> {
    fn call(&mut self, args: Args<'_>, reply: &mut Encoder<'_, Vec<u8>>) -> Result<(), Abort> {
        let now_ns = self.calls.wall_clock_ns();
        match self.prepare(args, now_ns, reply) {
            Ok(Some(shape)) => {
                let Scratch { parts, answers, .. } = &mut *self.scratch;
                answers.clear();
                for command in commands(parts) {
                    let needs_key = is_listing(&command) && parts.database.is_none();
                    let key = if needs_key { literal_start(parts.pattern()) } else { command.key };
                    self.calls.call(&Command { key, ..command }, answers)?;
                    // In a database, a call has one part.
                    if let Some(stripped) = parts.database.and_then(|it| Names::of(it, &command)?.strip(answers)) {
                        *answers = stripped;
                    }
                }
                write_many(shape, answers, parts.len(), parts.pattern(), now_ns, reply);
            }
            Ok(None) => {}
            Err(text) => reply.error(&text),
        }
        Ok(())
    }

    fn spare_bytes(&self) -> usize {
        let Interpreter { shared, cpu_count, .. } = self.interpreter;
        let allowance = shared.as_ref().and_then(|shared| shared.memory.allowance_bytes());
        let share = allowance.map(|bytes| bytes / u64::from(*cpu_count) / ALLOWANCE_SHARE);
        share.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX)
    }
}

impl Dispatcher<'_> {
    /// Plans a call into the scratch parts. Returns `None` if it needs no data and has been answered.
    fn prepare(
        &mut self,
        args: Args<'_>,
        now_ns: u64,
        reply: &mut Encoder<'_, Vec<u8>>,
    ) -> Result<Option<Shape>, String> {
        let database = self.scratch.parts.database;
        let row = CATALOG.resolve_request(args).map_err(|reject| match reject {
            _ if let Some(refused) = database.and_then(|_| Refused::of_request(None, args)) => refused.to_string(),
            Reject::Arity(_) => "ERR Wrong number of args calling Redis command from script".to_owned(),
            Reject::Misplaced(misplaced) => misplaced.to_string(),
            Reject::NotSupported(family) => {
                format!("ERR {} is not supported: {}", args[0].escape_ascii(), family.instead)
            }
            _ => "ERR Unknown Redis command called from script".to_owned(),
        })?;
        let nested = (row.name == run::NAME).then(|| run::write_in(args)).flatten();
        if nested.map_or(row, |(write, _)| write).flags.contains(Flags::NOSCRIPT) {
            return Err(NOT_ALLOWED.to_owned());
        }
        let is_checked = match &self.user {
            Some(user) => row.check_needs(args, &|need| user.check(need)).map_err(|it| self.deny(user, row, it))?,
            None => true,
        };
        let Scratch { parts, prefixer, .. } = &mut *self.scratch;
        let args = match database {
            // The engine limits the length of keys.
            Some(database) => {
                prefixer.apply((database, usize::MAX), &CATALOG, (row, args)).map_err(|it| it.to_string())?
            }
            None => args,
        };
        if row.answer_in_script(args, now_ns, reply) {
            return Ok(None);
        }
        let context = Context { map: self.interpreter.slots, wall_now_ns: now_ns, random: fastrand::u64(..) };
        let plan = row.plan_atomic(args, &context, parts).map_err(|error| error.to_string())?;
        let parts = &self.scratch.parts;
        // `FLUSHALL` has a part for each database.
        let is_allowed = commands(parts)
            .all(|it| Transaction::accepts(&it) || is_listing(&it) || (is_whole(&it) && parts.len() == 1));
        let (Plan::Parts { level, shape } | Plan::EveryGroup { level, shape }, true) = (plan, is_allowed) else {
            return Err(NOT_ALLOWED.to_owned());
        };
        // A scan ends with the script's slot.
        let shape =
            if let Shape::Scan { filter, .. } = shape { Shape::Scan { next_group: Slot(0), filter } } else { shape };
        if level != Level::Commit || parts.fence().is_some() || parts.request().is_some() {
            return Err("ERR FENCE, ID and ACK are not allowed in a script; run it with REQUEST.RUN".to_owned());
        }
        if let Some(user) = self.user.as_ref().filter(|_| !is_checked) {
            needs::of_parts(parts, &|need| user.check(need)).map_err(|denial| self.deny(user, row, denial))?;
        }
        Ok(Some(shape))
    }

    /// Records a denial in `ACL LOG`, and returns its error.
    #[cold]
    fn deny(&self, user: &User, row: &CommandRow, Denial { reason, object, text }: Denial) -> String {
        let (username, at_us) = (user.name().to_owned(), cluster_time::now_ns() / 1000);
        let entry = AclLogEntry { reason, object: row.name, username, at_us, client: "protocol=script".to_owned() };
        let record = AclLogRecord { object, context: "lua", ..AclLogRecord::new(entry) };
        if let Some(shared) = &self.interpreter.shared {
            shared.denials.lock().record(record);
        }
        format!("ERR ACL failure in script: {text}")
    }
}

fn commands(parts: &Parts) -> impl Iterator<Item = Command<'_>> {
    parts.iter().map(|part| Command::decode(part.command).expect("planners encode commands"))
}

/// Ends a script at its first use of a key.
struct Probe<'a> {
    interpreter: &'a Interpreter,
    key: Option<Vec<u8>>,
    has_published: bool,
}

impl Calls for Probe<'_> {
    fn wall_clock_ns(&self) -> u64 {
        cluster_time::now_ns()
    }

    fn call(&mut self, command: &Command<'_>, answer: &mut Vec<u8>) -> Result<(), Abort> {
        if is_listing(command) && !fixes_slot(command.key) {
            return Err(Abort(NO_SLOT.to_owned()));
        }
        let Some(channel) = channel_of(command) else {
            self.key = Some(command.routing_key().to_vec());
            return Err(Abort("ERR the script uses a key".to_owned()));
        };
        self.has_published = true;
        AnswerSink::into(answer).count(self.interpreter.subscriber_count(channel));
        Ok(())
    }
}
