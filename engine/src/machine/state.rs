//! The replicated state of a group: its keys, leases, stored replies, pending requests and other records.
//!
//! Each kind of record has an independent table, and this module coordinates them: it checks writes against leases, and
//! executes a request with an id only once.
//!
//! # Invariants
//! Fencing: see [`lease`]. I1. `digest`, `used_bytes` and deadlines are those of all tables together.
//!
//! # Time and units
//! Logged time. Nothing ends by itself: [`State::ends_due`] gives the leader the commands that end what is due. It stands still while
//! there is no leader, and goes on from the last entry: [`State::tick`]. The deadlines of keys are in key time, which does not.

mod access;
mod clock;
pub(crate) mod continuation;
mod evaluation;
mod fencing;
mod list_write;
mod order;
mod output;
mod parts;
mod pins;
mod receipts;
mod unfinished;
mod watches;

use core::any::Any;
use core::hash::{Hash, Hasher};
use core::time::Duration;
use std::sync::Arc;

use super::answer::AnswerSink;
use super::carried::Carried;
use super::collections;
use super::command::{Change, Command, Op};
use super::custom::{Instances, Machines, wants_positions};
use super::extension::evaluation::logged_messages;
use super::idempotency::source::{self, Turn};
use super::idempotency::{Attempt, Requests, floor, request};
use super::keys::copy_ledger::CopyLedger;
use super::keys::coverage::Coverage;
use super::keys::key_clock::KeyClock;
use super::keys::kv::{Damage, Garbage, Kv};
use super::keys::scrub::Scrubbed;
use super::keys::stored::{Damaged, Stored};
use super::keys::strings;
use super::leases::lease::{self, At, LeaseEvent};
use super::leases::renewals::Renewals;
use super::leases::{Leases, staged};
use super::legacy::NO_HOSTED_MACHINE;
use super::listing;
use super::module::{Context, Effect, Notice};
use super::proposed::{self, ACCEPTED, Proposed};
use super::publication::Publication;
use super::receipts::Receipts;
use super::registry::{Modules, Target, family_of};
use super::table::{AnyTable, Changed, Table};
use crate::base::ids::{EntryId, Slot};
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::{LogTime, earlier};
use crate::util::lazy_box::LazyBox;
use crate::util::sync::lines::{LineReader, LineWriter};
use unfinished::Keys;
use watches::WatchedKeys;

pub(crate) use access::{SweepTime, key_end};
pub(crate) use pins::Preview;

/// The number of tables beside the keys.
const TABLES: usize = 6;
const SCRATCH_BYTES_MAX: usize = 64 << 10;

const STAGED_TRANSACTION: &str = "ERR transactions are not supported under a PREFIX lease; send the writes without \
    MULTI, and LEASE.RELEASE applies them atomically";

/// The state machine of one replica: the group's keys and all its other records.
#[derive(Debug)]
pub struct State {
    kv: Keys,
    key_clock: KeyClock,
    leases: Leases,
    requests: Requests,
    proposed: LazyBox<Table<Proposed>>,
    modules: Modules,
    /// So many tables the present pass of the scrub has gone through.
    scrubbed: usize,
    /// Where other threads read the keys, if any do.
    lines: Option<Box<LineWriter>>,
    /// Notifications from the most recently applied entries.
    lease_events: LazyBox<Vec<LeaseEvent>>,
    publications: LazyBox<Vec<Publication>>,
    notices: LazyBox<Vec<Notice>>,
    /// Of the last entry applied, until it is taken.
    effect: Option<Arc<Effect>>,
    extra_steps: usize,
    scratch: LazyBox<Vec<u8>>,
    receipts: Receipts,
    /// The answer to a write that only its receipt needs.
    given: Vec<u8>,
    /// Where the memory of its copies counts, once an engine has it.
    ledger: Option<CopyLedger>,
}

impl State {
    /// Creates the empty state of a group with `slots`.
    #[must_use]
    pub fn new(slots: SlotRange) -> Self {
        Self::with_keys(Kv::new(slots))
    }

    /// Creates the state of a group that is about to be filled from a snapshot.
    #[must_use]
    pub fn uncovered(slots: SlotRange) -> Self {
        Self::with_keys(Kv::uncovered(slots))
    }

    fn with_keys(kv: Kv) -> Self {
        Self {
            kv: Keys::new(kv),
            key_clock: KeyClock::default(),
            leases: Leases::default(),
            requests: Requests::default(),
            proposed: LazyBox::default(),
            modules: Modules::default(),
            scrubbed: 0,
            lines: None,
            lease_events: LazyBox::default(),
            publications: LazyBox::default(),
            notices: LazyBox::default(),
            effect: None,
            extra_steps: 0,
            scratch: LazyBox::default(),
            receipts: Receipts::default(),
            given: Vec::new(),
            ledger: None,
        }
    }

    /// Adds the application's state machines.
    #[must_use]
    pub(crate) fn with_machines(mut self, machines: &Machines) -> Self {
        self.modules.set_machines(machines);
        self
    }

    // ---- queries ----

    /// Returns the digest of the state: equal states have equal digests, on every build and machine.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let Self { kv, leases: Leases { table, staged, .. }, requests: Requests { answered, sources }, .. } = self;
        let records = [table.digest(), staged.digest(), self.proposed.digest(), sources.digest(), answered.digest()];
        let others = [kv.digest(), self.modules.totals().digest];
        records.into_iter().chain(others).fold(0, u64::wrapping_add)
    }

    /// Returns a counter that changes whenever an entry writes a key.
    #[inline]
    pub(crate) fn change_count(&self) -> u64 {
        self.kv.change_count()
    }

    /// Returns how many keys there are.
    #[must_use]
    pub fn key_count(&self) -> usize {
        let before = self.kv.stats_before_entry().and_then(|stats| usize::try_from(stats.keys).ok());
        before.unwrap_or(self.kv.in_progress().key_count())
    }

    pub(crate) fn key_stats(&self, time: LogTime) -> super::keys::stats::KeyStats {
        self.kv.stats_before_entry().unwrap_or_else(|| self.kv.stats(self.key_clock.key_time(time)))
    }

    /// Returns the bytes counted against the limit on memory.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        let Self { kv, leases: Leases { table, staged, .. }, requests: Requests { answered, sources }, .. } = self;
        let records = [table.used_bytes(), staged.used_bytes(), self.proposed.used_bytes(), sources.used_bytes()];
        let others = [kv.in_progress().used_bytes(), answered.used_bytes(), self.modules.totals().used_bytes];
        records.into_iter().chain(others).sum()
    }

    /// Returns the slots it is the state of.
    #[must_use]
    pub fn slots(&self) -> SlotRange {
        self.kv.in_progress().slots()
    }

    /// Returns the number of held leases.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.leases.table.running()
    }

    /// Returns when the next thing is due to end.
    ///
    /// It may be early, and differ between replicas, after a stored reply was replaced. Applying what [`State::ends_due`]
    /// yields then corrects it. It is never late.
    #[must_use]
    #[inline(always)]
    pub fn next_deadline(&self) -> Option<LogTime> {
        let of_records = earlier(self.leases.table.next_due(), self.requests.answered.next_due());
        let of_keys = self.kv.in_progress().next_deadline().map(|deadline| self.key_clock.log_time(deadline));
        earlier(earlier(of_keys, self.modules.totals().next_due), of_records)
    }

    /// Returns the longest allowed interval between logged timestamps, if any. A failover can extend deadlines by that
    /// much, so it is shorter for leases, pending requests and machines than for keys.
    #[must_use]
    pub fn tick(&self) -> Option<Duration> {
        if self.lease_count() + self.modules.totals().running > 0 {
            return Some(Duration::from_millis(100));
        }
        self.kv.in_progress().next_deadline().map(|_| Duration::from_secs(1))
    }

    /// Looks at up to `max` leases and as many of all else that are due at `time`, and calls `end` with slot and command for each whose
    /// time has come: those commands end them.
    pub fn ends_due(&mut self, time: LogTime, max: usize, end: impl FnMut(Slot, &Command<'_>)) {
        self.ends_due_at(SweepTime { time, lease_time: time }, max, end);
    }

    /// As [`State::ends_due`], where leases may be judged by an earlier time.
    pub(crate) fn ends_due_at(&mut self, at: SweepTime, max: usize, mut end: impl FnMut(Slot, &Command<'_>)) {
        let SweepTime { time, lease_time } = at;
        self.leases.ends_due(lease_time, max, &mut end);
        self.modules.due(time, max, &mut end);
        if let Some((slot, forget)) = request::forget_due(&self.requests.answered, time) {
            end(slot, &forget);
        }
        self.kv.due(self.key_clock.key_time(time), max, |key, due| end(slot_of(key), &key_end(key, due)));
    }

    /// Takes what modules want the leader to do about the entries applied last.
    pub(crate) fn take_notices(&mut self) -> Vec<Notice> {
        self.notices.existing_mut().map(core::mem::take).unwrap_or_default()
    }

    /// Takes what has happened to leases since it was taken last, or entries were applied again.
    pub(crate) fn take_notifications(&mut self) -> Vec<LeaseEvent> {
        self.lease_events.existing_mut().map(core::mem::take).unwrap_or_default()
    }

    /// Returns the messages of the entries applied last, if there are any.
    #[inline]
    pub(crate) fn publications_mut(&mut self) -> Option<&mut Vec<Publication>> {
        self.publications.existing_mut().filter(|publications| !publications.is_empty())
    }

    /// Takes what the last entry did to a state machine or a pending request.
    pub(crate) fn take_effect(&mut self) -> Option<Arc<Effect>> {
        self.effect.take()
    }

    /// Takes the steps that the last entry, which has changed no key, has taken beyond those of its bytes.
    #[inline]
    pub(crate) fn take_extra_steps(&mut self) -> usize {
        core::mem::take(&mut self.extra_steps)
    }

    /// Returns what the last flush has left to free.
    #[inline]
    pub(crate) fn garbage_mut(&mut self) -> &mut Garbage {
        self.kv.in_progress_mut().garbage_mut()
    }

    /// Drops the state, except for what takes long to free.
    pub(crate) fn into_garbage(mut self) -> Garbage {
        self.abandon_entry();
        self.kv.discard_incoming();
        let mut garbage = core::mem::take(self.kv.garbage_mut());
        self.modules.edit(|states| states.iter_mut().for_each(|state| state.discard(&mut garbage)));
        self.kv.flush(&mut AnswerSink::discard());
        garbage.append(self.kv.garbage_mut());
        garbage
    }

    /// Drops undelivered notifications.
    pub fn clear_notifications(&mut self) {
        self.lease_events.reset();
        self.publications.reset();
        self.notices.reset();
        self.effect = None;
    }

    /// Returns whether the holder named in `command` already has the lease, or `None` if the lease is free.
    pub(crate) fn is_leased_to_requester(&self, slot: Slot, command: &Command<'_>) -> Option<bool> {
        lease::is_held_by_requester(&self.leases.table, slot, command)
    }

    /// Refuses a lease to a client whose wait has ended without a grant.
    pub(crate) fn refuse_lease(&self, slot: Slot, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        lease::refuse(&self.leases.table, slot, command.key, answer);
    }

    /// Returns what is known of renewals beside the log.
    pub(crate) fn renewals(&self) -> &Renewals {
        &self.leases.renewals
    }

    pub(crate) fn renewals_mut(&mut self) -> &mut Renewals {
        &mut self.leases.renewals
    }

    /// Notes that a holder was heard of at `time`; returns the number of that renewal and how many leases it concerns, or `None` if it has
    /// to be written to the log.
    pub(crate) fn renew(&mut self, time: LogTime, holder: &[u8]) -> Option<(u64, usize)> {
        let is_any_due = self.leases.table.next_due().is_some_and(|due| due <= time);
        let count = match self.leases.renewals.count_of(holder) {
            Some(count) if !is_any_due => count,
            Some(_) | None => lease::count_of(&self.leases.table, &self.leases.renewals, time, holder)?,
        };
        let number = if count == 0 {
            self.leases.renewals.record_without_leases()
        } else {
            self.leases.renewals.note(holder, time, count)?
        };
        Some((number, count))
    }

    /// Drops the renewals of holders without leases. A holder's last lease may have ended during a renewal.
    pub(crate) fn forget_idle_holders(&mut self) {
        self.leases.renewals.retain(|holder| self.leases.table.owned_by(holder).next().is_some());
    }

    /// Returns the topic that a blocking read must wait for, or `None` to answer it now.
    pub(crate) fn blocks_on(&self, command: &Command<'_>) -> Option<Vec<u8>> {
        let of_module = self.modules.of(command).map(|module| module.blocks_on(command));
        of_module.unwrap_or_else(|| collections::waiting::blocks_on(&self.kv, command))
    }

    /// Returns the state of the module of type `S`.
    pub(crate) fn module<S: Any>(&self) -> &S {
        self.modules.get()
    }

    /// Changes what a module keeps for this replica alone.
    pub(crate) fn edit_module<S: Any>(&mut self, edit: impl FnOnce(&mut S)) {
        self.modules.edit_one(edit);
    }

    /// Whether the request id of a write would keep it from executing at `time`.
    pub(crate) fn is_spent(&self, slot: Slot, time: LogTime, command: &Command<'_>) -> bool {
        let carried = if command.op == Op::Carry { Carried::read(command) } else { None };
        let Some((Carried { request: Some(id), .. }, write)) = carried else { return false };
        let (at, first) = (At { id: EntryId::START, slot, time }, self.kv.slots().first);
        !self.requests.is_new(&Attempt { at, turn: self.turn_in(slot), first, id, write })
    }

    // ---- commands ----

    /// Applies the committed write of entry `id`, which concerns `slot`.
    #[inline]
    pub fn apply(
        &mut self,
        id: EntryId,
        slot: Slot,
        time: LogTime,
        command: &Command<'_>,
        answer: &mut AnswerSink<'_>,
    ) {
        if self.is_mid_entry() {
            return self.end_entry(At { id, slot, time }, command, answer);
        } else if self.modules.totals().has_watches {
            return self.apply_watched(At { id, slot, time }, command, answer);
        }
        self.apply_at(At { id, slot, time }, command, answer);
    }

    #[inline(never)]
    fn apply_watched(&mut self, at: At, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let watched = WatchedKeys::before(self, at.slot, command);
        self.apply_at(at, command, answer);
        watched.invalidate_changed(self);
    }

    #[inline(always)]
    fn apply_at(&mut self, at: At, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if self.modules.totals().has_pins {
            self.apply_tracked(at, command, answer);
        } else {
            self.apply_untracked(at, command, answer);
        }
    }

    #[inline(always)]
    fn apply_untracked(&mut self, At { id, slot, time }: At, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let changes = self.kv.change_count();
        self.kv.history_mut().begin_entry(id.index);
        if command.op == Op::Flush {
            // Reset deduplication, so that replaying a feed restores its keys.
            self.requests.sources.existing_mut().into_iter().for_each(Table::flush);
        } else if command.op == Op::Expired && self.postpone_expiry(slot, time, command) {
            return answer.int(0);
        }
        // By far the most writes. Of keys that a snapshot has not reached yet, `kv` knows itself.
        if command.op.writes_keys() && self.leases.table.is_empty() {
            self.kv.apply_in(slot, self.key_clock.moment(time), command, answer);
        } else if floor::is_command(command) {
            floor::apply(&mut self.requests.sources, &self.kv, command, answer);
        } else if self.kv.coverage().reaches(slot) || matches!(command.op, Op::RequestForget | Op::Tick) {
            // These two concern other slots too.
            self.apply_covered(At { id, slot, time }, self.turn_in(slot), command, answer);
        }
        if self.lines.is_some() {
            self.publish((id, slot), command, self.kv.change_count() != changes);
        }
    }

    /// Has other threads read the keys from now on: up to `lines_max` of them, and short strings only.
    pub(crate) fn share(&mut self, id: EntryId, lines_max: usize) -> LineReader {
        let lines = self.lines.insert(Box::new(LineWriter::new(lines_max)));
        let reader = lines.reader();
        self.kv.publish_all(id, lines);
        reader
    }

    /// Calls `look` with the string under a key: `Ok(None)` if there is no such key, `Err` if it holds something else.
    pub(crate) fn with_text(&self, key: &[u8], look: impl FnOnce(Result<Option<&[u8]>, ()>)) {
        self.kv.with_text(key, look);
    }

    /// Tells other threads what a command has changed. `has_changed`: whether it has written any key.
    #[cold]
    fn publish(&mut self, (id, slot): (EntryId, Slot), command: &Command<'_>, has_changed: bool) {
        let Self { lines: Some(lines), kv, .. } = self else { return };
        command.changes(|change| match change {
            Change::Key(key) => kv.publish(id, key, lines),
            // Most leases are given back with nothing staged under them.
            Change::Slot | Change::Group if !has_changed => {}
            Change::Slot | Change::Group => lines.renew(|next| kv.publish_all(id, next)),
        });
        self.publish_new_streams((id, slot), command);
    }

    fn turn_in(&self, slot: Slot) -> Turn {
        if self.proposed.has(slot) { Turn::Ahead } else { Turn::InOrder }
    }

    fn apply_covered(&mut self, at: At, turn: Turn, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if command.op != Op::Carry {
            return self.execute(at, None, command, answer);
        }
        let Some((carried, inner)) = Carried::read(command) else {
            return answer.error("ERR the command that was brought is none");
        };
        if turn != Turn::Settled && !order::admit(self, at, (command, order::Effect::Immediate { drafted: 0 }), answer)
        {
            return;
        }
        let Some(id) = carried.request else { return self.execute(at, carried.fence, &inner, answer) };
        let attempt = Attempt { at, turn, first: self.kv.slots().first, id, write: inner };
        if self.requests.admit(&attempt, answer) {
            let mut given = core::mem::take(&mut *self.scratch);
            self.execute(at, carried.fence, &inner, &mut AnswerSink::into(&mut given));
            answer.whole(&given);
            self.requests.record(&attempt, &given);
            // A transaction may have answered with megabytes.
            given.clear();
            given.shrink_to(SCRATCH_BYTES_MAX);
            *self.scratch = given;
        }
    }

    /// Fences a write, and then stages it or passes it to its family.
    fn execute(&mut self, at: At, fence: Option<EntryId>, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if (fence.is_some() || !self.leases.table.is_empty())
            && let Err(fenced) = lease::check(&self.leases.table, at, fence, command)
        {
            return answer.error_with(|| fenced.to_string());
        }
        if fence.is_some()
            && command.is_deferrable()
            && let Some(resource) = lease::staging(&self.leases.table, at, command)
        {
            if command.executed().is_transaction() {
                return answer.error(STAGED_TRANSACTION);
            } else if collections::is_pop(command) {
                return answer.error(evaluation::STAGED_REPLY);
            }
            // Its time to live runs from now, through any downtime.
            let at = At { time: self.key_clock.key_time(at.time), ..at };
            return staged::stage(&mut self.leases.staged, at, resource, command, answer);
        }
        // `Kv` refuses a read in the log.
        let target = if command.op.is_write() { family_of(command).target } else { Target::Keys };
        let has_records = matches!(target, Target::Module(_) | Target::Leases | Target::Hosted);
        let records_before = has_records.then(|| watches::records_digest(self));
        match target {
            Target::Keys | Target::Listing => {
                for message in logged_messages(command) {
                    Publication::push(&mut self.publications, at.id.index, message.into());
                }
                self.kv.apply_in(at.slot, self.key_clock.moment(at.time), command, answer)
            }
            Target::Module(_) => {
                let Self { kv, leases, key_clock, publications, notices, effect, extra_steps, modules, .. } = self;
                let (leases, clock, start) = (&leases.table, *key_clock, notices.len());
                modules.apply(
                    Context { at, kv, leases, clock, notices, effect, extra_steps, earlier: &[] },
                    command,
                    answer,
                );
                for notice in &notices[start..] {
                    if let Notice::Publish { channel, payload } = notice {
                        Publication::push(publications, at.id.index, [channel, payload]);
                    }
                }
            }
            Target::Leases => {
                if let Some(event) = self.leases.apply(&mut self.kv, (at, fence), command, answer) {
                    let channel = [b"lease:", &event.resource[..]].concat();
                    Publication::push(&mut self.publications, at.id.index, [&channel, &event.message()]);
                    // Every change ends the previous token.
                    if self.module::<Instances>().watches_leases() {
                        self.modules.edit_one(|all: &mut Instances| all.on_lease_end(at, &event.resource));
                    }
                    self.lease_events.push(event);
                }
            }
            Target::Requests => self.requests.apply(at, command, answer),
            Target::Hosted => answer.error(NO_HOSTED_MACHINE),
            Target::Group => self.execute_in_group(at, command, answer),
        }
        if let Some(before) = records_before {
            watches::invalidate_records(self, at.slot, command, before);
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the others belong to other families")]
    fn execute_in_group(&mut self, at: At, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        match command.op {
            Op::Flush if !self.leases.table.is_empty() => {
                let leases = &self.leases.table;
                match self.kv.delete_but(|slot, key| lease::protects(leases, At { slot, ..at }, key)) {
                    0 => answer.ok(),
                    _ => answer.error("LEASEREQUIRED keys that are leased or protected stay; all others were deleted"),
                }
            }
            Op::Tick => {
                if let Some(clock) = KeyClock::of_tick(command) {
                    self.set_key_clock(clock);
                }
                answer.ok();
            }
            Op::Propose => self.propose(at, command, answer),
            Op::Settle => self.settle(at, command, answer),
            _ => self.kv.apply_in(at.slot, self.key_clock.moment(at.time), command, answer),
        }
    }

    fn propose(&mut self, at: At, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let write = Command::decode(command.value).expect("checked before it was proposed");
        if !order::admit(self, at, (&write, order::Effect::Proposed), answer) {
            return;
        }
        source::catch_up(&mut self.requests.sources, at.slot, &write, proposed::of_slot(&self.proposed, at.slot));
        proposed::propose(&mut self.proposed, at, command, answer);
    }

    /// Executes a write that was proposed, or forgets it.
    fn settle(&mut self, at: At, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if !proposed::take(&mut self.proposed, at.slot, command) {
            return answer.error("ERR that write was settled before");
        }
        if !command.flags.has(ACCEPTED) {
            return answer.error(&String::from_utf8_lossy(command.value));
        }
        let write = Command::decode(command.value).expect("checked before it was proposed");
        self.apply_covered(at, Turn::Settled, &write, answer);
    }

    /// As [`State::read`], for a command whose keys are in `slot`.
    #[inline]
    pub(crate) fn read_in(&self, slot: Slot, time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if command.op == Op::Get {
            strings::get_in(&self.kv, slot, command, answer);
        } else if command.op == Op::GetMany {
            strings::get_many_in(&self.kv, slot, command, answer);
        } else {
            self.read(time, command, answer);
        }
    }

    /// Answers a read from the applied state.
    pub fn read(&self, time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        // `Kv` refuses a write.
        match if command.op.is_write() { Target::Keys } else { family_of(command).target } {
            Target::Keys | Target::Group => self.kv.read(self.key_clock.moment(time), command, answer),
            Target::Module(_) if wants_positions(command) => {
                self.module::<Instances>().answer_with_positions(&self.kv, command, answer);
            }
            Target::Module(_) => self.modules.of(command).expect("its family has one").read(time, command, answer),
            Target::Listing => listing::read(&self.modules, self.slots(), command, answer),
            Target::Leases => self.leases.read(time, command, answer),
            Target::Requests => {
                request::read(&self.requests.answered, slot_of(command.key), time, command.value, answer)
            }
            Target::Hosted => answer.error(NO_HOSTED_MACHINE),
        }
    }

    // ---- copies outside of the cluster ----

    /// Whether it is not being filled from a snapshot just now.
    pub(crate) fn is_whole(&self) -> bool {
        matches!(self.kv.in_progress().coverage(), Coverage::All)
    }

    /// Returns the string or hash under `key`; see [`Stored`].
    ///
    /// # Errors
    /// It is not what was written.
    pub(crate) fn stored(&self, key: &[u8]) -> Result<Option<Stored>, Damaged> {
        self.kv.item(key).map_or(Ok(None), |item| Stored::of(item, self.kv.ends_at_ns(item, self.key_clock)))
    }

    /// Returns up to `max` keys of a slot, in their order, from the first one behind `after` on.
    pub(crate) fn names_behind(&self, slot: Slot, after: Option<&[u8]>, max: usize) -> Vec<Box<[u8]>> {
        self.kv.names_behind(slot, after, max)
    }

    /// Returns all writes that are to be settled.
    pub(crate) fn proposals(&self) -> impl Iterator<Item = (Slot, EntryId, Command<'_>)> {
        proposed::all(&self.proposed)
    }

    /// Returns a write that is to be settled, as it is encoded, and what it would do now; that is nothing where it would be refused, or
    /// answered as before. `None` if there is no such write.
    pub(crate) fn preview(&self, slot: Slot, time: LogTime, id: EntryId) -> Option<(Vec<u8>, Preview)> {
        let write = proposed::get(&self.proposed, slot, id)?.command();
        let mut encoded = Vec::with_capacity(write.encoded_len());
        write.encode_into(&mut encoded);
        let carried = if write.op == Op::Carry { Carried::read(&write) } else { None };
        let (carried, inner) = carried.unwrap_or((Carried::default(), write));
        let at = At { id, slot, time };
        let first = self.kv.slots().first;
        let is_new = |id| self.requests.is_new(&Attempt { at, turn: Turn::Settled, first, id, write: inner });
        let is_executed = carried.request.is_none_or(is_new)
            && lease::check(&self.leases.table, at, carried.fence, &inner).is_ok()
            && (carried.fence.is_none() || lease::staging(&self.leases.table, at, &inner).is_none());
        let effects = if is_executed { self.try_out(at, &inner) } else { Preview::default() };
        Some((encoded, effects))
    }

    // ---- snapshots ----

    pub(crate) fn keys(&self) -> &Kv {
        &self.kv
    }

    pub(crate) fn keys_mut(&mut self) -> &mut Kv {
        &mut self.kv
    }

    /// Returns what stands beside the keys.
    fn tables(&self) -> [&dyn AnyTable; TABLES] {
        let Self { leases, requests: Requests { answered, sources }, modules, proposed, .. } = self;
        [&leases.table, &leases.staged, answered, modules, proposed, sources]
    }

    fn tables_mut(&mut self) -> [&mut dyn AnyTable; TABLES] {
        let Self { leases, requests: Requests { answered, sources }, modules, proposed, .. } = self;
        [&mut leases.table, &mut leases.staged, answered, modules, proposed, sources]
    }

    /// Whether a slot holds more than keys.
    pub(super) fn has_records(&self, slot: Slot) -> bool {
        self.tables().iter().any(|table| table.has(slot))
    }

    /// Calls `push` with kind, name and bytes of each record of a slot.
    pub(super) fn take_records(&self, slot: Slot, mut push: impl FnMut(u8, &[u8], &[u8])) -> Result<(), Changed> {
        self.tables().iter().try_for_each(|table| table.take(slot, &mut push))
    }

    /// Installs a record; returns whether it is one, and new.
    pub(super) fn install_record(&mut self, slot: Slot, kind: u8, name: &[u8], bytes: &[u8]) -> bool {
        let table = self.tables_mut().into_iter().find(|table| table.has_kind(kind));
        table.is_some_and(|table| table.install(slot, kind, name, bytes))
    }

    /// Forgets the records of a slot.
    pub(super) fn clear_records(&mut self, slot: Slot) {
        self.tables_mut().into_iter().for_each(|table| table.clear(slot));
    }

    // ---- cutovers ----

    /// Takes all that a retired group has in the slots that they share. Its clock is `delay_ns` behind, and every deadline keeps the
    /// time that it has left.
    ///
    /// # Errors
    /// A record of `source` is not what was written.
    pub(crate) fn inherit(&mut self, source: &mut Self, delay_ns: u64) -> Result<(), Damaged> {
        let downtime_ns = self.key_clock.since(source.key_clock);
        self.kv.inherit(&mut source.kv, delay_ns.saturating_add(downtime_ns));
        self.receipts.inherit(&source.receipts, delay_ns);
        self.leases.renewals.inherit(&source.leases.renewals, delay_ns);
        self.modules.inherit(&mut source.modules, self.kv.slots(), delay_ns).map_err(|Changed| Damaged)?;
        let slots: Vec<Slot> = self.slots().slots().filter(|slot| source.slots().contains(*slot)).collect();
        if delay_ns > 0 || downtime_ns > 0 {
            // Delaying digests each record anew, which would hide damage.
            slots.iter().try_for_each(|slot| source.take_records(*slot, |_, _, _| {})).map_err(|Changed| Damaged)?;
            source.tables_mut().into_iter().for_each(|table| table.delay(delay_ns));
            AnyTable::delay(&mut source.leases.staged, downtime_ns);
        }
        let mut is_whole = true;
        for slot in slots {
            let taken = source.take_records(slot, |kind, name, bytes| {
                is_whole &= floor::is_record(kind, name) || self.install_record(slot, kind, name, bytes);
            });
            is_whole &= taken.is_ok();
        }
        if !source.requests.sources.is_empty() {
            let own = (&mut *self.requests.sources, self.kv.slots().first);
            floor::inherit(own, (&*source.requests.sources, source.slots().first));
        }
        if is_whole { Ok(()) } else { Err(Damaged) }
    }

    // ---- damage ----

    /// Goes on scrubbing until `budget`, counted in keys, is spent; what the last key or slot took beyond it is left as a debt.
    pub fn scrub(&mut self, budget: &mut i64) -> Scrubbed {
        while self.scrubbed < TABLES {
            let next = self.scrubbed;
            match self.tables_mut()[next].scrub(budget) {
                Ok(true) => self.scrubbed += 1,
                Ok(false) => return Scrubbed::Partly,
                Err(Changed) => {
                    self.scrubbed = 0;
                    return Scrubbed::Damaged;
                }
            }
        }
        let scrubbed = self.kv.scrub(budget);
        if scrubbed != Scrubbed::Partly {
            self.scrubbed = 0;
        }
        scrubbed
    }

    /// See [`Kv::corrupt`].
    pub fn corrupt(&mut self, key: &[u8], damage: Damage) -> bool {
        self.kv.corrupt(key, damage)
    }

    /// Whether each key is what it was written to be.
    #[cfg(feature = "testing")]
    pub(crate) fn is_sound(&self) -> bool {
        self.is_mid_entry() || self.kv.is_sound()
    }

    /// Recomputes what is kept incrementally and compares (I1).
    ///
    /// # Panics
    /// If something does not hold.
    pub fn check(&self) {
        // An entry that was abandoned has left its batch open, and the digests of its keys stale.
        if !self.is_mid_entry() && !self.kv.is_in_batch() {
            self.kv.check();
        }
        self.tables().iter().for_each(|table| table.check());
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self { kv, leases, requests, proposed, modules, .. } = self;
        (&**kv, leases, requests, proposed, modules).hash(state);
        self.key_clock.hash(state);
    }
}

#[cfg(test)]
mod tests;
