//! The replicated state of a group: its keys, leases, stored replies, pending requests and other records.
//!
//! Each kind of record has an independent table, and this module coordinates them: it checks writes against leases, and
//! executes a request with an id only once.
//!
//! # Invariants
//! I6. See [`lease`]. I1. `digest`, `used_bytes` and deadlines are those of all tables together.
//!
//! # Time and units
//! Logged time. Nothing ends by itself: [`State::ends_due`] gives the leader the commands that end what is due. It stands still while
//! nobody leads, and goes on from the last entry: [`State::tick`]. The deadlines of keys are in key time, which does not.

mod access;
mod clock;
mod parts;

use core::any::Any;
use core::hash::{Hash, Hasher};
use core::time::Duration;

use super::answer::{Answer, AnswerSink};
use super::automaton::{self, Automaton};
use super::carried::Carried;
use super::command::{Change, Command, Op};
use super::copying::scrub::Scrubbed;
use super::copying::snapshot::{Coverage, Damaged};
use super::extension::transaction;
use super::hosted::{Hosted, Maker};
use super::idempotency::request::{self, Answered, Verdict};
use super::idempotency::source::{self, SourceProgress, Turn};
use super::keys::key::Key;
use super::keys::key_clock::KeyClock;
use super::keys::kv::{CapturedEffect, Damage, Garbage, Kv, Moment};
use super::keys::stored::Stored;
use super::keys::strings;
use super::leases::lease::{self, At, Lease, LeaseChange, LeaseNews, LeaseVerb};
use super::leases::renewals::Renewals;
use super::leases::staged::{self, Staged};
use super::module::{Context, Keys, Notice};
use super::proposed::{self, ACCEPTED, Proposed};
use super::registry::Modules;
use super::table::{AnyTable, Changed, Table};
use crate::base::ids::{EntryId, Slot};
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::{LogTime, earlier};
use crate::util::lazy_box::LazyBox;
use crate::util::sync::lines::{LineReader, LineWriter};

pub(crate) use access::key_end;
use access::lease_end;

/// So many tables there are beside the keys.
const TABLES: usize = 8;
const SCRATCH_BYTES_MAX: usize = 64 << 10;

const STAGED_TRANSACTION: &str = "ERR transactions are not supported under a PREFIX lease; send the writes without \
    MULTI, and LEASE.RELEASE applies them atomically";

/// The state machine of one replica: the group's keys and all its other records.
#[derive(Debug)]
pub struct State {
    kv: Kv,
    key_clock: KeyClock,
    leases: LazyBox<Table<Lease>>,
    renewals: Renewals,
    staged: LazyBox<Table<Staged>>,
    proposed: LazyBox<Table<Proposed>>,
    brought: LazyBox<Table<SourceProgress>>,
    answered: LazyBox<Table<Answered>>,
    modules: Modules,
    machines: LazyBox<Table<Automaton>>,
    hosted: Hosted,
    /// So many tables the present pass of the scrub has gone through.
    scrubbed: usize,
    /// Where other threads read the keys, if any do.
    lines: Option<Box<LineWriter>>,
    /// Notifications from the most recently applied entries.
    news: LazyBox<Vec<News>>,
    notices: LazyBox<Vec<Notice>>,
    scratch: LazyBox<Vec<u8>>,
}

/// A notification for blocked clients and subscribers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// A lease changed.
    Lease(LeaseNews),
    /// A state machine has taken a step.
    Moved {
        /// Its name.
        machine: Vec<u8>,
        /// The transition: source state, target state, event and action.
        step: Vec<u8>,
    },
    /// A business request has ended. Kept for compatibility: the engine does not produce it.
    Ended {
        /// The slot of its key.
        slot: Slot,
        /// Its key.
        key: Vec<u8>,
        /// Its id.
        id: Vec<u8>,
    },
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
            kv,
            key_clock: KeyClock::default(),
            leases: LazyBox::default(),
            renewals: Renewals::default(),
            staged: LazyBox::default(),
            proposed: LazyBox::default(),
            brought: LazyBox::default(),
            answered: LazyBox::default(),
            modules: Modules::default(),
            machines: LazyBox::default(),
            hosted: Hosted::default(),
            scrubbed: 0,
            lines: None,
            news: LazyBox::default(),
            notices: LazyBox::default(),
            scratch: LazyBox::default(),
        }
    }

    /// Adds the application's state machine, if there is one.
    #[must_use]
    pub(crate) fn hosting(self, maker: Option<&Maker>) -> Self {
        Self { hosted: Hosted::new(maker), ..self }
    }

    // ---- queries ----

    /// Returns the digest of the state: equal states have equal digests, on every build and machine.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let Self { kv, leases, staged, proposed, brought, answered, modules, machines, hosted, .. } = self;
        let records = [leases.digest(), staged.digest(), proposed.digest(), brought.digest(), answered.digest()];
        let others = [kv.digest(), modules.totals().digest, machines.digest(), hosted.digest()];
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
        self.kv.key_count()
    }

    pub(crate) fn key_stats(&self, time: LogTime) -> super::keys::stats::KeyStats {
        self.kv.stats(self.key_clock.key_time(time))
    }

    /// Returns the bytes counted against the limit on memory.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        let Self { kv, leases, staged, proposed, brought, answered, modules, machines, .. } = self;
        let records = [leases.used_bytes(), staged.used_bytes(), proposed.used_bytes(), brought.used_bytes()];
        let others = [kv.used_bytes(), answered.used_bytes(), modules.totals().used_bytes, machines.used_bytes()];
        records.into_iter().chain(others).sum()
    }

    /// Returns the slots it is the state of.
    #[must_use]
    pub fn slots(&self) -> SlotRange {
        self.kv.slots()
    }

    /// Returns the number of held leases.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.leases.running()
    }

    /// Returns when the next thing is due to end.
    #[must_use]
    #[inline]
    pub fn next_deadline(&self) -> Option<LogTime> {
        let of_records = earlier(self.leases.next_due(), self.answered.next_due());
        let of_keys = self.kv.next_deadline().map(|deadline| self.key_clock.log_time(deadline));
        earlier(earlier(of_keys, self.modules.totals().next_due), of_records)
    }

    /// Returns the longest allowed interval between logged timestamps, if any. A failover can extend deadlines by that
    /// much, so it is shorter for leases and pending requests than for keys.
    #[must_use]
    pub fn tick(&self) -> Option<Duration> {
        if self.lease_count() + self.modules.totals().running > 0 {
            return Some(Duration::from_millis(100));
        }
        self.kv.next_deadline().map(|_| Duration::from_secs(1))
    }

    /// Looks at up to `max` leases and as many of all else that are due at `time`, and calls `end` with slot and command for each whose
    /// time has come: those commands end them.
    pub fn ends_due(&mut self, time: LogTime, max: usize, mut end: impl FnMut(Slot, &Command<'_>)) {
        let due = self.leases.due(time).take(max).map(|(_, slot, name)| (slot, Key::new(name)));
        for (slot, name) in due.collect::<Vec<_>>() {
            let due = (slot, name.as_bytes());
            if let Some(until) = lease::check_expiry(&mut self.leases, &self.renewals, time, due) {
                end(slot, &lease_end(name.as_bytes(), until));
            }
        }
        self.modules.due(time, max, &mut end);
        if let Some((slot, forget)) = request::forget_due(&self.answered, time) {
            end(slot, &forget);
        }
        self.kv.due(self.key_clock.key_time(time), max, |key, due| end(slot_of(key), &key_end(key, due)));
    }

    /// Takes what modules want the leader to do about the entries applied last.
    pub(crate) fn take_notices(&mut self) -> Vec<Notice> {
        self.notices.existing_mut().map(core::mem::take).unwrap_or_default()
    }

    /// Takes what has happened to leases and state machines since it was taken last, or entries were applied again.
    pub(crate) fn take_notifications(&mut self) -> Vec<News> {
        self.news.existing_mut().map(core::mem::take).unwrap_or_default()
    }

    /// Returns what the last flush has left to free.
    #[inline]
    pub(crate) fn garbage_mut(&mut self) -> &mut Garbage {
        self.kv.garbage_mut()
    }

    /// Drops the state, except for what takes long to free.
    pub(crate) fn into_garbage(mut self) -> Garbage {
        self.kv.discard_incoming();
        let mut garbage = core::mem::take(self.kv.garbage_mut());
        self.modules.edit(|states| states.iter_mut().for_each(|state| state.discard(&mut garbage)));
        self.kv.flush(&mut AnswerSink::discard());
        garbage.append(self.kv.garbage_mut());
        garbage
    }

    /// Drops undelivered notifications.
    pub fn forget_news(&mut self) {
        self.news.reset();
        self.notices.reset();
    }

    /// Returns whether the holder named in `command` already has the lease, or `None` if the lease is free.
    pub(crate) fn is_leased_to_requester(&self, slot: Slot, command: &Command<'_>) -> Option<bool> {
        lease::is_held_by_requester(&self.leases, slot, command)
    }

    /// Refuses a lease to a client whose wait has ended without a grant.
    pub(crate) fn refuse_lease(&self, slot: Slot, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        lease::refuse(&self.leases, slot, command.key, answer);
    }

    /// Returns what is known of renewals beside the log.
    pub(crate) fn renewals(&self) -> &Renewals {
        &self.renewals
    }

    pub(crate) fn renewals_mut(&mut self) -> &mut Renewals {
        &mut self.renewals
    }

    /// Notes that a holder was heard of at `time`; returns the number of that renewal and how many leases it concerns, or `None` if it has
    /// to be written to the log.
    pub(crate) fn renew(&mut self, time: LogTime, holder: &[u8]) -> Option<(u64, usize)> {
        let is_any_due = self.leases.next_due().is_some_and(|due| due <= time);
        let count = match self.renewals.count_of(holder) {
            Some(count) if !is_any_due => count,
            Some(_) | None => lease::count_of(&self.leases, &self.renewals, time, holder)?,
        };
        let number =
            if count == 0 { self.renewals.record_without_leases() } else { self.renewals.note(holder, time, count)? };
        Some((number, count))
    }

    /// Drops the renewals of holders without leases. A holder's last lease may have ended during a renewal.
    pub(crate) fn forget_idle_holders(&mut self) {
        self.renewals.retain(|holder| self.leases.owned_by(holder).next().is_some());
    }

    /// Returns the topic that a blocking read must wait for, or `None` to answer it now.
    pub(crate) fn blocks_on(&self, command: &Command<'_>) -> Option<Vec<u8>> {
        self.modules.of(command)?.blocks_on(command)
    }

    /// Returns the state of the module of type `S`.
    pub(crate) fn module<S: Any>(&self) -> &S {
        self.modules.get()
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
        let changes = self.kv.change_count();
        self.kv.history_mut().begin_entry(id.index);
        if command.op == Op::Flush {
            // Reset deduplication, so that replaying a feed restores its keys.
            self.brought.existing_mut().into_iter().for_each(Table::flush);
        }
        // By far the most writes. Of keys that a snapshot has not reached yet, `kv` knows itself.
        if command.op.writes_keys() && self.leases.is_empty() {
            self.kv.apply_in(slot, self.key_clock.moment(time), command, answer);
        } else if self.kv.coverage().reaches(slot) || matches!(command.op, Op::RequestForget | Op::Tick) {
            // These two concern other slots too.
            let turn = if self.proposed.has(slot) { Turn::Ahead } else { Turn::InOrder };
            self.apply_covered(At { id, slot, time }, turn, command, answer);
        }
        if self.lines.is_some() {
            self.publish(id, command, self.kv.change_count() != changes);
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
    fn publish(&mut self, id: EntryId, command: &Command<'_>, has_changed: bool) {
        let Self { lines: Some(lines), kv, .. } = self else { return };
        command.changes(|change| match change {
            Change::Key(key) => kv.publish(id, key, lines),
            // Most leases are given back with nothing staged under them.
            Change::Slot | Change::Group if !has_changed => {}
            Change::Slot | Change::Group => lines.renew(|next| kv.publish_all(id, next)),
        });
    }

    fn apply_covered(&mut self, at: At, turn: Turn, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let At { id, slot, time } = at;
        if command.op != Op::Carry {
            return self.execute(at, None, command, answer);
        }
        let Some((carried, inner)) = Carried::read(command) else {
            return answer.error("ERR the command that was brought is none");
        };
        let Some(name) = carried.request else { return self.execute(at, carried.fence, &inner, answer) };
        if let Some(message) = source::source_of(name) {
            return self.execute_message((at, turn), (carried.fence, &inner), message, answer);
        }
        match request::verdict(&self.answered, slot, time, name) {
            Verdict::Known(answered) => answered.repeat(&inner, answer),
            Verdict::Over => request::refuse_over(answer),
            Verdict::NoSession => request::refuse_unknown(answer),
            Verdict::New if self.answered.is_full(slot) => {
                // A replica that installs a snapshot may hold shorter answers, and so have room for this one.
                self.answered.resend(slot, name);
                request::refuse_full(answer);
            }
            Verdict::New => {
                let mut given = core::mem::take(&mut *self.scratch);
                given.clear();
                self.execute(at, carried.fence, &inner, &mut AnswerSink::into(&mut given));
                answer.whole(&given);
                request::keep(&mut self.answered, (slot, id), name, &inner, &given);
                // A transaction may have answered with megabytes.
                given.clear();
                given.shrink_to(SCRATCH_BYTES_MAX);
                *self.scratch = given;
            }
        }
    }

    /// Executes a numbered message from a source, unless it is a duplicate.
    fn execute_message(
        &mut self,
        (at, turn): (At, Turn),
        (fence, command): (Option<EntryId>, &Command<'_>),
        message: (&[u8], u64),
        answer: &mut AnswerSink<'_>,
    ) {
        if source::is_known(&self.brought, at.slot, message, turn) {
            return answer.word(source::DUPLICATE);
        }
        if self.brought.is_full(at.slot) {
            return request::refuse_full(answer);
        }
        let mut given = core::mem::take(&mut *self.scratch);
        given.clear();
        self.execute(at, fence, command, &mut AnswerSink::into(&mut given));
        answer.whole(&given);
        if !matches!(Answer::read(&given), Some((Answer::Error(why), _)) if source::is_passing(why)) {
            source::note(&mut self.brought, at.slot, message, turn);
        }
        given.clear();
        given.shrink_to(SCRATCH_BYTES_MAX);
        *self.scratch = given;
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "all others are about keys")]
    fn execute(&mut self, at: At, fence: Option<EntryId>, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if self.modules.of(command).is_some() {
            return self.execute_in_module(at, fence, command, answer);
        }
        let At { id, slot, time } = at;
        let is_fenced = match command.op {
            Op::Lease
            | Op::LeaseRenew
            | Op::RequestClose
            | Op::RequestForget
            | Op::SessionTime
            | Op::Flush
            | Op::Propose
            | Op::Settle
            | Op::Tick => false,
            _ => fence.is_some() || !self.leases.is_empty(),
        };
        if is_fenced && let Err(fenced) = lease::check(&self.leases, at, fence, command) {
            return answer.error_with(|| fenced.to_string());
        }
        if fence.is_some()
            && staged::can_wait(command)
            && let Some(resource) = lease::staging(&self.leases, at, command)
        {
            if transaction::within(command).is_some() {
                return answer.error(STAGED_TRANSACTION);
            }
            // Its time to live runs from now, through any downtime.
            let at = At { time: self.key_clock.key_time(time), ..at };
            return staged::stage(&mut self.staged, at, resource, command, answer);
        }
        match command.op {
            Op::Lease => {
                let before = if self.renewals.is_empty() { None } else { self.leases.owner_of(slot, command.key) };
                if let Some(mut news) = lease::apply(&mut self.leases, at, fence, command, answer) {
                    self.end_staging(at, command, &mut news.what, answer);
                    self.news.push(News::Lease(news));
                }
                if !self.renewals.is_empty() {
                    self.note_owners(at, command.key, before);
                }
            }
            Op::LeaseRenew => lease::renew(&mut self.leases, time, command.value, answer),
            Op::RequestClose => request::close(&mut self.answered, slot, (id, time), command.value, answer),
            Op::RequestForget => request::forget(&mut self.answered, slot, command, answer),
            Op::Machine if !command.is_extension() => {
                let step = automaton::apply(&mut self.machines, at, command, answer);
                self.news.extend(step.map(|step| News::Moved { machine: command.key.to_vec(), step }));
            }
            Op::Flush if !self.leases.is_empty() => {
                let leases = &self.leases;
                match self.kv.delete_but(|slot, key| lease::protects(leases, At { slot, ..at }, key)) {
                    0 => answer.ok(),
                    _ => answer.error("LEASEREQUIRED keys that are leased or protected stay; all others were deleted"),
                }
            }
            Op::Hosted => self.hosted.apply(at, command, answer),
            Op::Tick => {
                self.key_clock = KeyClock::of_tick(command).unwrap_or(self.key_clock);
                answer.ok();
            }
            Op::Propose => self.propose(at, command, answer),
            Op::Settle => self.settle(at, command, answer),
            // The time says when it ends, and the index tells it from others of the same millisecond.
            // The groups of a split partition count alike, so their leaders add the id of the group.
            Op::SessionTime => {
                let group = if command.number == 0 { String::new() } else { format!(".{}", command.number) };
                answer.bulk(format!("{}-{}{group}", time.0 / 1_000_000, id.index).as_bytes());
            }
            _ => self.kv.apply_in(slot, self.key_clock.moment(time), command, answer),
        }
    }

    /// A module's records need no lease, but a command that presents a token is refused unless that is current.
    fn execute_in_module(
        &mut self,
        at: At,
        fence: Option<EntryId>,
        command: &Command<'_>,
        answer: &mut AnswerSink<'_>,
    ) {
        if fence.is_some()
            && let Err(fenced) = lease::check_key(&self.leases, at, fence, command.key)
        {
            return answer.error_with(|| fenced.to_string());
        }
        let keys = Keys { kv: &mut self.kv, leases: &self.leases, clock: self.key_clock };
        self.modules.apply(&mut Context { at, keys, notices: &mut self.notices }, command, answer);
    }

    fn propose(&mut self, at: At, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let write = Command::decode(command.value).expect("checked before it was proposed");
        source::catch_up(&mut self.brought, at.slot, &write, proposed::of_slot(&self.proposed, at.slot));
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

    /// Updates the renewals after a change to a lease whose holder was `before`.
    fn note_owners(&mut self, At { slot, time, .. }: At, resource: &[u8], before: Option<Vec<u8>>) {
        let now = self.leases.owner_of(slot, resource);
        [&before, &now].into_iter().flatten().for_each(|holder| self.renewals.forget_count(holder));
        if let Some(holder) = before.filter(|holder| self.leases.owned_by(holder).next().is_none()) {
            self.renewals.forget(&holder, time);
        }
    }

    /// Applies a lease's staged writes on release, or drops them if it ended otherwise. Answers a release or discard.
    fn end_staging(&mut self, at: At, command: &Command<'_>, what: &mut LeaseChange, answer: &mut AnswerSink<'_>) {
        if let LeaseChange::Transferred(_) = what {
            return;
        }
        let writes = staged::take(&mut self.staged, at.slot, command.key);
        match what {
            LeaseChange::Released { written, .. } if LeaseVerb::of(command) == Some(LeaseVerb::Release) => {
                let refused = self.write_staged(at.slot, &writes);
                *written = writes.len() - refused.as_ref().map_or(0, |(count, _)| *count);
                match refused {
                    // As for a lease under which nothing is staged.
                    _ if writes.is_empty() => answer.int(1),
                    None => answer.count(*written),
                    Some((count, first)) => answer.error_with(|| {
                        let (all, first) = (writes.len(), String::from_utf8_lossy(&first));
                        format!("ERR {count} of {all} staged writes were refused, all others have taken effect; the first of them: {first}")
                    }),
                }
            }
            LeaseChange::Released { .. } => answer.count(writes.len()),
            LeaseChange::Expired { dropped, .. } => *dropped = writes.len(),
            LeaseChange::Granted(_) | LeaseChange::Transferred(_) => {}
        }
    }

    /// Executes staged writes; returns how many were refused, and why the first of them was.
    fn write_staged(&mut self, slot: Slot, writes: &[Staged]) -> Option<(usize, Vec<u8>)> {
        let (mut refused, mut given) = (None, core::mem::take(&mut *self.scratch));
        for write in writes {
            given.clear();
            let moment = Moment { time: write.time };
            self.kv.apply_in(slot, moment, &write.command(), &mut AnswerSink::into(&mut given));
            if let Some((Answer::Error(text), _)) = Answer::read(&given) {
                refused.get_or_insert_with(|| (0, text.to_vec())).0 += 1;
            }
        }
        *self.scratch = given;
        refused
    }

    /// As [`State::read`], for a command whose keys are in `slot`.
    #[inline]
    pub(crate) fn read_in(&self, slot: Slot, time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if command.op == Op::Get {
            strings::get_in(&self.kv, slot, command, answer);
        } else {
            self.read(time, command, answer);
        }
    }

    /// Answers a read from the applied state.
    #[expect(clippy::wildcard_enum_match_arm, reason = "all others are about keys")]
    pub fn read(&self, time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        if let Some(module) = self.modules.of(command) {
            return module.read(time, command, answer);
        }
        let slot = || slot_of(command.key);
        match command.op {
            Op::LeaseInfo => lease::read((&self.leases, &self.renewals), slot(), time, command.key, answer),
            Op::LeaseList => lease::list(&self.leases, &self.renewals, time, answer),
            Op::RequestInfo => request::read(&self.answered, slot(), time, command.value, answer),
            Op::MachineInfo if !command.is_extension() => automaton::read(&self.machines, slot(), command, answer),
            Op::HostedInfo => self.hosted.ask(slot(), command.value, answer),
            _ => self.kv.read(self.key_clock.moment(time), command, answer),
        }
    }

    // ---- copies outside of the cluster ----

    /// Whether it is not being filled from a snapshot just now.
    pub(crate) fn is_whole(&self) -> bool {
        matches!(self.kv.coverage(), Coverage::All)
    }

    /// Returns what is kept under `key`; see [`Stored`].
    ///
    /// # Errors
    /// It is not what was written.
    pub(crate) fn stored(&self, key: &[u8]) -> Result<Option<Stored>, Damaged> {
        self.kv.item(key).map(|item| Stored::of(item, self.kv.ends_at_ns(item, self.key_clock))).transpose()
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
    pub(crate) fn preview(&self, slot: Slot, time: LogTime, id: EntryId) -> Option<(Vec<u8>, Vec<CapturedEffect>)> {
        let write = proposed::get(&self.proposed, slot, id)?.command();
        let mut encoded = Vec::with_capacity(write.encoded_len());
        write.encode_into(&mut encoded);
        let carried = if write.op == Op::Carry { Carried::read(&write) } else { None };
        let (carried, inner) = carried.unwrap_or((Carried::default(), write));
        let is_new = |name| match source::source_of(name) {
            Some(message) => !source::is_known(&self.brought, slot, message, Turn::Settled),
            None => matches!(request::verdict(&self.answered, slot, time, name), Verdict::New),
        };
        let at = At { id, slot, time };
        let is_executed = carried.request.is_none_or(is_new)
            && lease::check(&self.leases, at, carried.fence, &inner).is_ok()
            && (carried.fence.is_none() || lease::staging(&self.leases, at, &inner).is_none());
        let effects = if is_executed { self.kv.effects(slot, (self.key_clock, time), &inner) } else { Vec::new() };
        Some((encoded, effects))
    }

    // ---- snapshots ----

    pub(crate) fn keys(&self) -> &Kv {
        &self.kv
    }

    pub(super) fn keys_mut(&mut self) -> &mut Kv {
        &mut self.kv
    }

    /// Returns what stands beside the keys.
    fn tables(&self) -> [&dyn AnyTable; TABLES] {
        [
            &self.leases,
            &self.staged,
            &self.answered,
            &self.modules,
            &self.machines,
            &self.hosted,
            &self.proposed,
            &self.brought,
        ]
    }

    fn tables_mut(&mut self) -> [&mut dyn AnyTable; TABLES] {
        [
            &mut self.leases,
            &mut self.staged,
            &mut self.answered,
            &mut self.modules,
            &mut self.machines,
            &mut self.hosted,
            &mut self.proposed,
            &mut self.brought,
        ]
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
        self.renewals.inherit(&source.renewals, delay_ns);
        self.modules.inherit(&mut source.modules, self.kv.slots(), delay_ns).map_err(|Changed| Damaged)?;
        let slots: Vec<Slot> = self.slots().slots().filter(|slot| source.slots().contains(*slot)).collect();
        if delay_ns > 0 || downtime_ns > 0 {
            // Delaying digests each record anew, which would hide damage.
            slots.iter().try_for_each(|slot| source.take_records(*slot, |_, _, _| {})).map_err(|Changed| Damaged)?;
            source.tables_mut().into_iter().for_each(|table| table.delay(delay_ns));
            AnyTable::delay(&mut source.staged, downtime_ns);
        }
        let mut is_whole = true;
        for slot in slots {
            let taken =
                source.take_records(slot, |kind, name, bytes| is_whole &= self.install_record(slot, kind, name, bytes));
            is_whole &= taken.is_ok();
        }
        if is_whole { Ok(()) } else { Err(Damaged) }
    }

    // ---- damage ----

    /// Goes on scrubbing until `budget`, counted in keys, is spent; what the last key took beyond it is left as a debt.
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
        self.kv.is_sound()
    }

    /// Recomputes what is kept incrementally and compares (I1).
    ///
    /// # Panics
    /// If something does not hold.
    pub fn check(&self) {
        self.kv.check();
        self.tables().iter().for_each(|table| table.check());
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self { kv, leases, renewals, staged, proposed, brought, answered, modules, machines, hosted, .. } = self;
        (kv, leases, renewals, staged, proposed, brought, answered, modules, machines, hosted.digest()).hash(state);
        self.key_clock.hash(state);
    }
}

#[cfg(test)]
mod tests;
