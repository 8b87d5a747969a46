//! Runs evaluated requests on copies of the keys that they write, so the applied state needs no undoing.
//!
//! # Invariants
//! I1. A draft shows its slot as it will be once the whole log is applied. The leader discards it when that no longer holds.
//! I2. Each logged write is the very command that ran here, at the same time, so replicas come to the same result.
//!
//! # Bounds
//! The writes and the reply of a request fit one entry, and its calls one time budget. A copy of a collection shares its pages.
//! A request is suspended when the budget of its slice is spent: within a script, or between the commands of a transaction.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::removals::Removals;
use super::{
    Abort, CLAIM, Calls, Client, Evaluator, Invocation, NOT_ALLOWED, Report, Slice, Suspended, encode_effects,
    fixes_slot, has_script, is, is_listing, is_publish, is_script,
};
use crate::base::feature::UpgradeStage;
use crate::base::ids::{EntryId, Slot};
use crate::base::planted::{self, collections as bugs};
use crate::base::scheduler::{Budget, steps_of};
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::LogTime;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::carried::Carried;
use crate::machine::collections::{self, NO_WORKING_MEMORY, Outcome, Steps, key_events};
use crate::machine::command::{Change, Command, Op, items, limit_at, push_item, resolve_absolute};
use crate::machine::database::{self, Database};
use crate::machine::descriptor::Keys;
use crate::machine::extension::transaction::{self, Transaction};
use crate::machine::extension::{push_command, revise_collections, set_reply_limit, set_value_limit};
use crate::machine::growth::{growth_max, only_drains};
use crate::machine::idempotency::request::record_name;
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::{Discarded, Garbage, Kv, Moment};
use crate::machine::leases::lease::At;
use crate::machine::order::{Position, encode_envelope};
use crate::machine::state::{State, key_end};
use crate::protocol::entry::LARGE_COPIES;

const CROSS_SLOT: &str = "CROSSSLOT the script used a key of another slot, so nothing was done; give its keys one hash tag, as \
    in {user1}:name";
const TOO_LARGE: &str = "ERR the writes and the reply do not fit one log entry (64 MiB; four times limits.value_max for \
    messages or a reply with a request id), so nothing was done; do less at a time";
const TOO_SLOW: &str = "ERR the transaction took more than twice limits.script_time, so nothing was done; split it";
const REPLY_TOO_LONG: &str = "ERR the reply does not fit limits.output_max, so nothing was done; read less at a time";
const OUT_OF_MEMORY: &str = "OOM the writes do not fit node.memory_max, so nothing was done; delete keys or add memory";
const TOO_MANY_KEYS: &str = "ERR the slot has more than 131072 keys that begin like the pattern, too many for KEYS in a script or transaction, so nothing was done; use SCAN";
const UNDECLARED: &str = "ERR the script used a key that matches sink.read_through and is not in memory, so nothing was done; \
    declare it in KEYS";
/// The time of a call whose cost is not estimated.
const CALL_TIME: Duration = Duration::from_micros(1);
/// The time for which a listing looks at one key.
const LISTED_KEY_TIME: Duration = Duration::from_nanos(50);
const KEPT_BYTES_MAX: usize = 4 << 10;
/// A draft of more keys is freed in the background.
const KEYS_AT_ONCE: usize = 512;

/// What one request may use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) time: Duration,
    pub(crate) entry_bytes: usize,
    /// The part of it for what is also kept elsewhere: messages, popped elements and a reply under a request id.
    pub(crate) reply_bytes: usize,
    pub(crate) growth_bytes: usize,
    /// The same for writes that only drain.
    pub(crate) draining_bytes: usize,
    /// The same for a script or transaction that removes something, but takes no element.
    pub(crate) trimming_bytes: usize,
    /// The memory that it may take while it runs, if it is large.
    pub(crate) working_bytes: usize,
    pub(crate) answer_bytes: usize,
    pub(crate) value_bytes: usize,
}

/// All that a request is evaluated against.
pub(crate) struct Scope<'a> {
    pub(crate) state: &'a State,
    /// The entry that it will have.
    pub(crate) id: EntryId,
    pub(crate) time: LogTime,
    pub(crate) wall_clock_ns: i64,
    pub(crate) upgrade: UpgradeStage,
    pub(crate) limits: Limits,
    pub(crate) evaluator: Option<&'a dyn Evaluator>,
    /// Returns why the leader would refuse a write.
    pub(crate) refusal: &'a dyn Fn(&Command<'_>) -> Option<String>,
    /// Whether a key is read-through and not declared, so that it may have a row although it is absent.
    pub(crate) may_be_unloaded: &'a dyn Fn(&[u8]) -> bool,
    /// Whether eviction needs the [undeclared keys](Evaluated::take_undeclared_keys) of scripts.
    pub(crate) counts_uses: bool,
}

/// The result of a request, or of its slices so far.
#[derive(Debug, Default)]
pub(crate) struct Evaluated {
    pub(crate) reply: Vec<u8>,
    /// Items: channel, message, and so on.
    pub(crate) messages: Vec<u8>,
    pub(crate) spent: Duration,
    /// The most bytes that its writes add, once it has ended.
    pub(crate) growth: usize,
    /// By how much [`growth_max`] overestimates that.
    overestimate: usize,
    /// Whether the draft has writes that are not to be logged.
    pub(crate) spoils_draft: bool,
    /// Whether it was aborted because its writes do not fit.
    pub(crate) is_out_of_memory: bool,
    /// Items, each a command.
    writes: Vec<u8>,
    /// Whether the reply is to be stored under the request's id.
    is_recorded: bool,
    /// The keys that a request with a script has used, if they are wanted.
    used_keys: Option<BTreeSet<Key>>,
    /// Set if it is unfinished.
    progress: Option<Box<Progress>>,
}

/// What an unfinished request needs to go on.
#[derive(Debug, Default)]
struct Progress {
    /// Where the first nested command that has not ended begins in the value of the request; 0 before the first slice.
    next_at: usize,
    script: Option<Box<dyn Suspended>>,
    growth: usize,
    /// `None` unless it is a script or a transaction.
    removals: Option<Removals>,
    /// Its growth up to the last write that did not fit. Its removals must cover that in the end.
    overdraft: usize,
    /// Whether the running command moves an element. It adds that before it removes it.
    is_moving: bool,
    is_read_only: bool,
    /// The [`Client::subscribers`] of the running script.
    subscribers: Vec<u8>,
    /// `None` unless a [`Report`] is wanted.
    read_keys: Option<BTreeSet<Key>>,
}

impl Evaluated {
    /// Returns an empty result that uses these empty buffers.
    pub(crate) fn with_buffers([reply, writes]: [Vec<u8>; 2]) -> Self {
        Self { reply, writes, ..Self::default() }
    }

    pub(crate) fn into_buffers(self) -> [Vec<u8>; 2] {
        [self.writes, self.reply]
    }

    /// Whether it must be passed to [`Draft::evaluate`] again, with the same draft, request and time.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.progress.is_some()
    }

    /// Calls `visit` for each key that the scripts of `request` have used, and that it does not name.
    pub(crate) fn take_undeclared_keys(&mut self, request: &Command<'_>, visit: impl FnMut(&[u8])) {
        if let Some(mut keys) = self.used_keys.take() {
            request.visit_used_keys(|key| _ = keys.remove(key));
            keys.iter().map(Key::as_bytes).for_each(visit);
        }
    }

    /// Whether it needs no entry.
    pub(crate) fn is_read(&self) -> bool {
        self.writes.is_empty() && self.messages.is_empty() && !self.is_recorded
    }

    /// Returns the bytes to reserve for its [encoded](Evaluated::encode) effects.
    pub(crate) fn growth_of(&self, effects: &Command<'_>) -> usize {
        growth_max(effects).saturating_sub(self.overestimate)
    }

    /// Returns the command to log for `request`. `effects` is an empty buffer.
    pub(crate) fn encode(&self, request: &Command<'_>, mut effects: Vec<u8>) -> Vec<u8> {
        let (Carried { request: id, .. }, command) = unwrapped(request);
        let digest = if self.is_recorded { command.request_digest() } else { 0 };
        let arguments: [&[u8]; 3] = [&digest.to_le_bytes(), &self.reply, &self.messages];
        let len = if self.messages.is_empty() { 2 } else { 3 };
        encode_effects(&command, (&arguments[..len], &self.writes), self.overestimate, &mut effects);
        if !self.is_recorded {
            return effects;
        }
        encode_envelope(Carried { fence: None, request: id }, Position::of(request), &effects)
    }
}

fn unwrapped<'a>(request: &Command<'a>) -> (Carried<'a>, Command<'a>) {
    (request.op == Op::Carry).then(|| Carried::read(request)).flatten().unwrap_or((Carried::default(), *request))
}

/// Whether an entry is a transaction that changes nothing but the keys that it names. It has the verdict on its watches.
fn is_plain_transaction(write: &Command<'_>) -> bool {
    let mut is_plain = write.is_transaction() && write.op.is_write() && !write.is_evaluated();
    if is_plain {
        write.changes(|change| is_plain &= matches!(change, Change::Key(_)));
    }
    is_plain
}

/// One slot, with the effects of requests that are not applied yet.
#[derive(Debug)]
pub(crate) struct Draft {
    slot: Slot,
    keys: Kv,
    /// The keys for which `keys` decides. It does for all of a `flushed` database too, and the state for the rest.
    copied: BTreeSet<Key>,
    flushed: Option<Database>,
    /// The request ids that it has used.
    ids: BTreeSet<Key>,
    /// The last number of each client whose writes have positions.
    numbers: BTreeMap<[u8; 16], u64>,
    /// The buffer of the write that is being executed.
    stamped: Vec<u8>,
    batch_count: u32,
}

impl Draft {
    pub(crate) fn new(slot: Slot) -> Self {
        Self {
            slot,
            keys: Kv::new(SlotRange { first: slot, last: slot }),
            copied: BTreeSet::new(),
            flushed: None,
            ids: BTreeSet::new(),
            numbers: BTreeMap::new(),
            stamped: Vec::new(),
            batch_count: 0,
        }
    }

    /// Discards all its writes, and keeps a little memory.
    pub(super) fn clear(&mut self, garbage: &mut Garbage) {
        if self.copied.len() > KEYS_AT_ONCE {
            garbage.push(Discarded::new(core::mem::take(&mut self.copied)));
            garbage.append(&mut self.keys.take_copied());
        }
        self.keys.clear_copy();
        // Unlike `clear`, this keeps the root node.
        while self.copied.pop_last().is_some() {}
        while self.ids.pop_last().is_some() {}
        while self.numbers.pop_last().is_some() {}
        (self.flushed, self.batch_count) = (None, 0);
    }

    /// Records the end of a batch, and returns how many it has served.
    pub(super) fn count_batch(&mut self) -> u32 {
        self.batch_count += 1;
        self.batch_count
    }

    /// Assigns an empty draft to a slot.
    pub(super) fn move_to(&mut self, slot: Slot) {
        self.slot = slot;
        self.keys.move_to(slot);
    }

    /// Whether a request may be a retry of one that is only in this draft. It must wait until that is applied.
    pub(crate) fn has_id_of(&self, request: &Command<'_>) -> bool {
        let has_it = |id| self.ids.contains(&Key::new(record_name(id)));
        unwrapped(request).0.request.is_some_and(has_it) && !planted::is(bugs::EVALUATED_TWICE)
    }

    /// Executes a write that was appended at `time`. Returns `false` if it may do more than change keys.
    pub(crate) fn replay(&mut self, state: &State, time: LogTime, write: &Command<'_>) -> bool {
        let is_plain = write.op == Op::Expired
            || (write.op.is_write() && Transaction::accepts(write))
            || is_plain_transaction(write);
        let at = At { id: EntryId::START, slot: self.slot, time };
        if is_plain && !transaction::is_logged_read(write) && state.check_fence(at, None, write).is_ok() {
            state.visit_keys(self.slot, write, |key| self.copy(state, key));
            self.keys.apply_in(self.slot, state.key_clock().moment(time), write, &mut AnswerSink::discard());
        }
        is_plain
    }

    /// Runs a slice of a request. `result` is that of the previous slice, or empty.
    pub(crate) fn evaluate(
        &mut self,
        scope: &Scope<'_>,
        request: &Command<'_>,
        mut result: Evaluated,
        budget: &mut Budget,
    ) -> Evaluated {
        let (Carried { fence, request: id }, command) = unwrapped(request);
        let (at, is_claim) = (At { id: scope.id, slot: self.slot, time: scope.time }, is(&command, &[CLAIM]));
        let (mut reply, resumed) = (core::mem::take(&mut result.reply), result.progress.take());
        if resumed.is_none() && !self.admits(scope.state, at, request, &mut AnswerSink::into(&mut reply)) {
            return Evaluated { reply, ..Evaluated::default() };
        }
        if scope.counts_uses && has_script(&command) {
            result.used_keys.get_or_insert_default();
        }
        let moment = scope.state.key_clock().moment(scope.time);
        let wants_report = |script: Command<'_>| Client::of(&script).is_some_and(|client| client.wants_report);
        let read_keys = || (wants_report(command) || command.nested().any(wants_report)).then(BTreeSet::new);
        let progress = resumed.map_or_else(|| Progress { read_keys: read_keys(), ..Progress::default() }, |it| *it);
        let mut run =
            Evaluation { draft: self, scope, at, moment, fence, result, progress, has_id: id.is_some(), abort: None };
        let (room_bytes, mut has_ended) = (scope.limits.answer_bytes.saturating_sub(reply.len()), true);
        let fits =
            AnswerSink::into(&mut reply).try_within(room_bytes, |answer| has_ended = run.run(&command, answer, budget));
        if !has_ended && fits && run.abort.is_none() {
            return Evaluated { reply, progress: Some(Box::new(run.progress)), ..run.result };
        }
        if let Some(keys) = &run.progress.read_keys {
            reply = Report::encode(&run.result.writes, keys.iter().map(Key::as_bytes), &reply);
        }
        if !fits || reply.len() > scope.limits.answer_bytes {
            run.abort(REPLY_TOO_LONG);
        } else if (id.is_some() && reply.len() > run.reply_room_bytes())
            || (reply.len() > run.room_bytes() && !run.result.is_read())
        {
            run.abort(TOO_LARGE);
        } else if !run.has_drained() {
            run.abort(OUT_OF_MEMORY);
        }
        run.result.growth = run.progress.growth;
        let Evaluation { mut result, abort, .. } = run;
        if let Some(Abort(text)) = &abort {
            let spoils_draft = !result.writes.is_empty() && !planted::is(bugs::ABORT_NOT_UNDONE);
            let is_out_of_memory = text == OUT_OF_MEMORY;
            result = Evaluated { spent: result.spent, spoils_draft, is_out_of_memory, ..Evaluated::default() };
            reply.clear();
            AnswerSink::into(&mut reply).error(text);
        }
        if planted::is(bugs::MOVE_LOGGED_AS_SENT) && command.descriptor().name == "lmove" && !result.writes.is_empty() {
            result.writes.clear();
            push_command(&mut result.writes, &command);
        }
        // Whatever became of a claim, a copy that comes late must not run.
        let lacks_receipt = is_claim && result.writes.is_empty() && planted::is(bugs::EMPTY_CLAIM_FORGOTTEN);
        let position = Position::of(request);
        let needs_envelope = id.is_some() || (position.is_some() && !result.is_read());
        result.is_recorded = needs_envelope && (abort.is_none() || is_claim) && !lacks_receipt;
        self.numbers.extend(position.filter(|_| result.is_recorded).map(|it| (it.client, it.number)));
        self.ids.extend(id.map(|id| Key::new(record_name(id))));
        Evaluated { reply, ..result }
    }

    /// Returns whether a request's position and id let it run. Otherwise answers it.
    fn admits(&self, state: &State, at: At, request: &Command<'_>, answer: &mut AnswerSink<'_>) -> bool {
        let (Carried { request: id, .. }, command) = unwrapped(request);
        let drafted = Position::of(request).and_then(|it| self.numbers.get(&it.client).copied()).unwrap_or(0);
        state.admits_position(at, (request, drafted), answer)
            && id.is_none_or(|id| state.admits(at, (id, is(&command, &[CLAIM])), &command, answer))
    }

    fn copy(&mut self, state: &State, key: &[u8]) {
        if self.copied.insert(Key::new(key)) && !self.is_flushed(key) {
            self.keys.copy_key(state.keys(), self.slot, key);
        }
    }

    fn store_of<'a>(&'a self, state: &'a State, key: &[u8]) -> &'a Kv {
        if self.decides(key) { &self.keys } else { state.keys() }
    }

    fn decides(&self, key: &[u8]) -> bool {
        self.copied.contains(key) || self.is_flushed(key)
    }

    fn is_flushed(&self, key: &[u8]) -> bool {
        self.flushed.is_some_and(|database| key.starts_with(database.prefix()))
    }
}

/// One request under way.
struct Evaluation<'a> {
    draft: &'a mut Draft,
    scope: &'a Scope<'a>,
    at: At,
    moment: Moment,
    fence: Option<EntryId>,
    result: Evaluated,
    progress: Progress,
    /// Whether the reply is kept under a request id, which leaves it less room.
    has_id: bool,
    abort: Option<Abort>,
}

impl Evaluation<'_> {
    fn abort(&mut self, text: impl Into<String>) {
        self.abort.get_or_insert_with(|| Abort(text.into()));
    }

    /// Whether no further script or costly command may begin.
    fn is_out_of_time(&self) -> bool {
        self.result.spent > 2 * self.scope.limits.time
    }

    /// Runs one slice. Returns whether the request has ended.
    fn run(&mut self, command: &Command<'_>, answer: &mut AnswerSink<'_>, budget: &mut Budget) -> bool {
        let is_transaction = command.executed().is_transaction();
        if !is_transaction && !is(command, &[CLAIM]) {
            return self.run_step(command, answer, budget);
        } else if self.progress.next_at == 0 {
            self.progress.next_at = size_of::<u32>() + command.arguments().len();
            if is_transaction {
                answer.array(command.nested().count());
                self.progress.removals.get_or_insert_default();
            }
        }
        let first_at = self.progress.next_at;
        for bytes in items(command.value.get(first_at..).unwrap_or_default()) {
            let Some(nested) = Command::decode(bytes).ok().filter(|_| self.abort.is_none()) else { break };
            if (self.progress.next_at > first_at && budget.is_spent()) || !self.run_step(&nested, answer, budget) {
                return false;
            }
            self.progress.next_at += size_of::<u32>() + bytes.len();
        }
        true
    }

    /// Runs a command, or a slice of a script. Returns whether it has ended.
    fn run_step(&mut self, command: &Command<'_>, answer: &mut AnswerSink<'_>, budget: &mut Budget) -> bool {
        let before = self.result.spent;
        if is_script(command) {
            self.run_script(command, answer, budget);
            budget.spend(1);
        } else if !database::is_whole(command) || self.try_charge(command) {
            self.run_one(command, answer);
            budget.spend(steps_of(self.result.spent - before).max(1));
        }
        self.progress.script.is_none()
    }

    /// Accounts for a transaction's command on a whole database, or aborts if there is no time left.
    fn try_charge(&mut self, command: &Command<'_>) -> bool {
        // A step of a scan ends with a whole table.
        const STEP_KEYS: usize = 1024;
        if self.is_out_of_time() {
            self.abort(TOO_SLOW);
            return false;
        }
        let stored = self.scope.state.keys().table(self.at.slot).len();
        let wanted = usize::try_from(command.time >> 16).unwrap_or(0).saturating_add(STEP_KEYS);
        let visited = stored.min(if command.op == Op::Keys { collections::ELEMENTS_MAX } else { wanted });
        let visited = u32::try_from(visited + self.draft.copied.len()).unwrap_or(u32::MAX);
        self.result.spent += CALL_TIME + LISTED_KEY_TIME * visited;
        true
    }

    fn run_one(&mut self, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if self.progress.is_read_only && command.op.is_write() && !is_publish(command) {
            return answer.error("ERR Write commands are not allowed from read-only scripts.");
        } else if is_publish(command) {
            return self.publish(command, answer);
        } else if is_listing(command) || database::is_listing(command) {
            return self.list(command, answer);
        } else if database::is_flush(command) {
            return self.flush(command, answer);
        }
        let (state, slot, mut key_count) = (self.scope.state, self.at.slot, 0);
        let mut prepare = |key: &[u8]| {
            key_count += 1;
            self.expire(key);
            if command.op.is_write() && self.abort.is_none() {
                self.draft.copy(state, key);
            }
        };
        if command.descriptor().keys == Keys::One {
            prepare(command.key);
        } else {
            state.visit_keys(slot, command, prepare);
        }
        if self.abort.is_some() {
            return;
        } else if !command.op.is_write() && key_count > 1 {
            state.visit_keys(self.at.slot, command, |key| self.draft.copy(state, key));
        }
        let keys = if key_count == 0 { &self.draft.keys } else { self.draft.store_of(state, command.routing_key()) };
        let cost = collections::cost_of(keys, command);
        // A first command always runs: its own limits bound it.
        if !cost.is_zero() && self.is_out_of_time() {
            return self.abort(TOO_SLOW);
        } else if !cost.is_zero() && collections::combining_bytes(keys, command) > self.scope.limits.working_bytes {
            return self.abort(NO_WORKING_MEMORY);
        }
        self.result.spent += cost + CALL_TIME;
        if let Some(used) = &mut self.result.used_keys {
            command.visit_used_keys(|key| _ = used.insert(Key::new(key)));
        }
        if !command.op.is_write() {
            self.progress.read_keys.iter_mut().for_each(|read| read.extend(command.read_keys().map(Key::new)));
            self.progress.removals.iter_mut().for_each(|removals| removals.record_read(command));
            let stamped = command.is_absolute().then(|| self.stamped(command, Vec::new()));
            keys.read(
                self.moment,
                &stamped.as_deref().and_then(|it| Command::decode(it).ok()).unwrap_or(*command),
                answer,
            );
        } else {
            self.run_write(command, answer);
        }
    }

    fn run_write(&mut self, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let start = self.result.writes.len();
        self.progress.is_moving = command.is_extension()
            && matches!(command.descriptor().name, "lmove" | "blmove" | "rpoplpush" | "brpoplpush" | "smove");
        if collections::evaluate(self, command, answer).is_none() {
            let buffer = core::mem::take(&mut self.draft.stamped);
            let mut stamped = self.stamped(command, buffer);
            if command.is_extension() {
                let bytes_max = if collections::is_delivery(command) {
                    (self.scope.limits.answer_bytes / 2).min(answer.room_bytes())
                } else {
                    self.popped_bytes_max(answer)
                };
                set_reply_limit(&mut stamped, bytes_max);
                revise_collections(&mut stamped);
            }
            self.execute(&stamped, answer);
            if stamped.capacity() <= KEPT_BYTES_MAX {
                self.draft.stamped = stamped;
            }
        } else if let Some(label) = key_events::label(command, items(&self.result.writes[start..]).count())
            && size_of::<u32>() + label.as_bytes().len() <= self.room_bytes()
        {
            push_item(&mut self.result.writes, label.as_bytes());
        }
    }

    fn run_script(&mut self, command: &Command<'_>, answer: &mut AnswerSink<'_>, budget: &mut Budget) {
        let suspended = self.progress.script.take();
        if suspended.is_none() && self.is_out_of_time() {
            return self.abort(TOO_SLOW);
        }
        // The interpreter measures the time of its calls.
        let before = core::mem::take(&mut self.result.spent);
        let (spent, result) = match suspended {
            Some(script) => script.resume(self, answer, budget),
            None => self.start_script(command, answer, budget),
        };
        self.result.spent = before + spent;
        match result {
            Ok(script) => self.progress.script = script,
            Err(Abort(text)) => self.abort(text),
        }
        self.progress.is_read_only &= self.progress.script.is_some();
    }

    fn start_script(&mut self, command: &Command<'_>, answer: &mut AnswerSink<'_>, budget: &mut Budget) -> Slice {
        let invocation = Invocation::of(command, self.scope.limits.time);
        let Some((evaluator, invocation)) = self.scope.evaluator.zip(invocation) else {
            return (Duration::ZERO, Err(Abort("ERR this node runs no scripts".to_owned())));
        };
        self.progress.subscribers = Client::of(command).unwrap_or_default().subscribers.to_vec();
        self.progress.is_read_only = invocation.script.is_read_only;
        self.progress.removals.get_or_insert_default();
        evaluator.start(&invocation, self, answer, budget)
    }

    fn publish(&mut self, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if command.arguments().len() > self.reply_room_bytes() {
            return self.abort(TOO_LARGE);
        }
        items(command.arguments()).for_each(|item| push_item(&mut self.result.messages, item));
        let channel = items(command.arguments()).next().unwrap_or_default();
        let count_by = |evaluator: &dyn Evaluator| {
            let at_client = evaluator.subscriber_count_in(&self.progress.subscribers, channel);
            at_client.unwrap_or_else(|| evaluator.subscriber_count(channel))
        };
        let given = usize::try_from(command.time).ok().and_then(|count| count.checked_sub(1));
        answer.count(given.or_else(|| self.scope.evaluator.map(count_by)).unwrap_or(0));
    }

    fn list(&mut self, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let keys = if self.draft.is_flushed(command.key) { &self.draft.keys } else { self.scope.state.keys() };
        let slot = self.at.slot;
        if fixes_slot(command.key) && slot_of(command.key) != slot {
            return self.abort(CROSS_SLOT);
        } else if command.op == Op::Keys
            && keys.table(slot).len() > collections::ELEMENTS_MAX
            && keys.table(slot).with_prefix(command.key).nth(collections::ELEMENTS_MAX).is_some()
        {
            return self.abort(TOO_MANY_KEYS);
        }
        let draft = &*self.draft;
        match Database::of_prefix(command.key).filter(|_| !is_listing(command)) {
            Some(it) => keys.count_or_pick(Some((&draft.keys, &draft.copied)), (it, self.moment), command, answer),
            None => {
                keys.list_slot((&draft.keys, |key: &[u8]| draft.decides(key)), (slot, self.moment), command, answer)
            }
        }
    }

    fn flush(&mut self, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if slot_of(command.key) != self.at.slot {
            return self.abort(CROSS_SLOT);
        }
        let mut bytes = Vec::new();
        command.encode_into(&mut bytes);
        self.execute(&bytes, answer);
        // A refused flush leaves the draft in use.
        if self.abort.is_none() {
            self.draft.flushed = Database::of_prefix(command.key);
        }
    }

    /// Checks the slot of a key, and removes it if it is overdue.
    fn expire(&mut self, key: &[u8]) {
        if slot_of(key) != self.at.slot {
            return self.abort(CROSS_SLOT);
        }
        let deadline =
            self.draft.store_of(self.scope.state, key).item_in(self.at.slot, key).map(|item| item.deadline());
        let due = deadline.flatten().filter(|at| *at <= self.moment.time);
        if (deadline.is_none() || due.is_some()) && (self.scope.may_be_unloaded)(key) {
            self.abort(UNDECLARED);
        } else if let Some(end) = due.map(|due| key_end(key, due)) {
            self.draft.copy(self.scope.state, key);
            self.draft.keys.apply_in(self.at.slot, self.moment, &end, &mut AnswerSink::discard());
            push_command(&mut self.result.writes, &end);
        }
    }

    /// Encodes a command with what the leader and its host put into one that is sent alone.
    fn stamped(&self, command: &Command<'_>, mut bytes: Vec<u8>) -> Vec<u8> {
        bytes.clear();
        command.encode_into(&mut bytes);
        if command.is_extension() || command.is_absolute() || limit_at(command).is_some() {
            resolve_absolute(&mut bytes, self.scope.wall_clock_ns);
            set_value_limit(&mut bytes, self.scope.limits.value_bytes);
        }
        bytes
    }

    /// Executes a write whose keys are copied, and keeps it if it has changed one (I2).
    fn execute(&mut self, stamped: &[u8], answer: &mut AnswerSink<'_>) {
        let write = Command::decode(stamped).expect("encoded by `stamped`");
        let fenced = self.fenced(&write);
        let growth = growth_max(&write);
        let is_over = growth > 0 && self.progress.growth + growth > self.scope.limits.growth_bytes;
        let needs_removals = is_over && !only_drains(&write);
        if let Some(text) =
            fenced.filter(|_| !planted::is(bugs::CALL_NOT_FENCED)).or_else(|| (self.scope.refusal)(&write))
        {
            return self.abort(text);
        } else if stamped.len() > self.room_bytes() {
            return self.abort(TOO_LARGE);
        } else if !self.affords(stamped.len(), 0) {
            return self.abort(NO_WORKING_MEMORY);
        } else if (is_over && self.progress.growth + growth > self.scope.limits.draining_bytes)
            || (needs_removals && !self.may_advance(growth))
        {
            return self.abort(OUT_OF_MEMORY);
        }
        let (before, present) = (self.draft.keys.change_count(), self.present_keys(&write));
        let used_bytes = self.draft.keys.used_bytes();
        self.draft.keys.apply_in(self.at.slot, self.moment, &write, answer);
        if self.draft.keys.change_count() != before {
            // At least a byte, so that the entry is admitted as one that adds data.
            let added = self.draft.keys.used_bytes().saturating_sub(used_bytes).max(1).min(growth);
            self.progress.growth += added;
            self.result.overestimate += growth - added;
            if needs_removals {
                self.progress.overdraft = self.progress.growth;
            } else if growth == 0
                && let Some(removals) = &mut self.progress.removals
            {
                removals.record(&write, used_bytes.saturating_sub(self.draft.keys.used_bytes()));
                removals.has_taken |= self.progress.is_moving;
            }
            match &present {
                Some(keys) => push_command(&mut self.result.writes, &Command { value: keys, ..write }),
                None => push_item(&mut self.result.writes, stamped),
            }
        }
    }

    /// Returns why a lease, or the request's fencing token, refuses a write.
    fn fenced(&self, write: &Command<'_>) -> Option<String> {
        let Scope { state, upgrade, .. } = *self.scope;
        let needs_no_token =
            || self.fence.is_none() && upgrade == UpgradeStage::Finalized && state.consumes_output(self.at.slot, write);
        state.check_fence(self.at, self.fence, write).err().filter(|_| !needs_no_token())
    }

    /// Whether a write that does not fit may run for now. The end of the request checks that enough was removed.
    #[cold]
    fn may_advance(&self, growth: usize) -> bool {
        let excess = (self.progress.growth + growth).saturating_sub(self.scope.limits.growth_bytes);
        self.progress.removals.as_ref().is_some_and(|it| self.progress.is_moving || it.may_advance(excess))
    }

    /// Whether a request that has ended has removed enough for what it has added on a full node.
    fn has_drained(&self) -> bool {
        let (Progress { overdraft, removals, .. }, limits) = (&self.progress, &self.scope.limits);
        *overdraft <= limits.growth_bytes
            || removals.as_ref().is_some_and(|it| it.cover(*overdraft, limits.trimming_bytes))
    }

    /// Returns the keys of a `DEL` that exist, as items. Job queues delete six keys per job, of which one exists, and a long
    /// script would fill its entry with the others.
    fn present_keys(&self, write: &Command<'_>) -> Option<Vec<u8>> {
        let has_several = write.op == Op::Delete && items(write.value).nth(1).is_some();
        (has_several && self.scope.evaluator.and_then(Evaluator::first_slice_steps).is_some()).then(|| {
            let (present, mut keys) =
                (items(write.value).filter(|key| self.draft.keys.item(key).is_some()), Vec::new());
            present.for_each(|key| push_item(&mut keys, key));
            keys
        })
    }
}

impl Steps for Evaluation<'_> {
    fn keys(&self) -> &Kv {
        &self.draft.keys
    }

    fn room_bytes(&self) -> usize {
        self.scope.limits.entry_bytes.saturating_sub(self.result.writes.len() + self.result.messages.len())
    }

    #[inline]
    fn affords(&self, write_bytes: usize, building_bytes: usize) -> bool {
        let (limits, entry_bytes) = (&self.scope.limits, self.result.writes.len() + write_bytes);
        (building_bytes == 0 && entry_bytes <= limits.reply_bytes)
            || entry_bytes * LARGE_COPIES + building_bytes <= limits.working_bytes
    }

    fn reply_room_bytes(&self) -> usize {
        self.room_bytes().min(self.scope.limits.reply_bytes.saturating_sub(self.result.messages.len()))
    }

    fn popped_bytes_max(&self, answer: &AnswerSink<'_>) -> usize {
        let room_bytes = if self.has_id { self.reply_room_bytes() } else { self.room_bytes() };
        room_bytes.min(self.scope.limits.answer_bytes).min(answer.room_bytes()) / 2
    }

    fn unix_ms(&self) -> Option<i64> {
        Some(self.scope.wall_clock_ns / 1_000_000)
    }

    fn is_fenced(&self, write: &Command<'_>) -> bool {
        self.fenced(write).is_some()
    }

    fn remaining_ns(&self, deadline: LogTime) -> i64 {
        i64::try_from(deadline.0.saturating_sub(self.moment.time.0)).unwrap_or(i64::MAX)
    }

    fn write(&mut self, write: &Command<'_>) -> Outcome<Vec<u8>> {
        let mut answer = Vec::new();
        let mut stamped = self.stamped(write, Vec::new());
        if write.is_extension() {
            revise_collections(&mut stamped);
        }
        self.execute(&stamped, &mut AnswerSink::into(&mut answer));
        match (&self.abort, Answer::read(&answer)) {
            (Some(Abort(text)), _) => Err(text.clone().into()),
            (None, Some((Answer::Error(text), _))) => Err(String::from_utf8_lossy(text).into_owned().into()),
            (None, _) => Ok(answer),
        }
    }
}

impl Calls for Evaluation<'_> {
    fn wall_clock_ns(&self) -> u64 {
        self.scope.wall_clock_ns.unsigned_abs()
    }

    fn call(&mut self, command: &Command<'_>, answer: &mut Vec<u8>) -> Result<(), Abort> {
        // Turning a longer one into a script's values could not be interrupted.
        const ANSWER_BYTES_MAX: usize = 4 << 20;
        let (mut answer, bytes_max) =
            (AnswerSink::into(answer), ANSWER_BYTES_MAX.max(2 * self.scope.limits.value_bytes));
        let is_wide = is_listing(command) || database::is_whole(command);
        if !(Transaction::accepts(command) || is_wide) || is_script(command) {
            answer.error(NOT_ALLOWED);
        } else if self.abort.is_none() && !answer.try_within(bytes_max, |answer| self.run_one(command, answer)) {
            self.abort("ERR a reply within the script is longer than 4 MiB, so nothing was done; read less at a time");
        }
        self.abort.clone().map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests;
