//! Idempotent requests: a retry with the same id takes effect once and gets the stored reply.
//!
//! An [`ApplicationId`] is remembered for its own retention time. Any other id starts with its *session*: the log time in milliseconds and the index of the entry that opened the session.
//! That time determines when the session expires. Its replies are then dropped and its requests refused, so a late
//! retry cannot execute twice even though no record of it remains.
//!
//! ```text
//!  id "18234-70-pay.7"   18,234 ms ──── answers kept, repeats recognised ────▶ + SESSION_NS: forgotten, and refused for ever
//! ```
//!
//! # Time and units
//! Logged time: all replicas forget an answer at the same entry.
//!
//! # Bounds
//! Replies longer than [`ANSWER_BYTES_MAX`] are not stored; a retry learns only that the request was executed. Stored
//! replies count toward the memory limit and a per-slot limit, which allows about 2,000 requests a second over ten
//! minutes.
//!
//! # Source
//! Liskov and Cowling, "Viewstamped Replication Revisited", section 4.1 (the client table); Ongaro's dissertation on Raft,
//! section 6.3, which also describes how expiring sessions can lead replicas apart, and why time has to come from the log.

use core::num::NonZeroU32;

use super::application::{ApplicationId, Lifetime};
use super::scope::{Name, Scope};
use super::source::is_retryable;
use crate::base::ids::{EntryId, Epoch, LogIndex, Slot};
use crate::base::planted;
use crate::base::time::LogTime;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::caller::digest_without_user;
use crate::machine::command::{Command, Op};
use crate::machine::custom::is_answered_by_machine;
use crate::machine::extension::{evaluation, transaction};
use crate::machine::keys::key::Key;
use crate::machine::leases::lease::At;
use crate::machine::legacy::Rules;
use crate::machine::table::{Record, SLOT_BYTES_MAX, Table, numbers};

/// How long a session lasts, in nanoseconds of logged time.
pub const SESSION_NS: u64 = 600 * 1_000_000_000;
/// Longest id of a request, in bytes.
pub const REQUEST_ID_BYTES_MAX: usize = 64;
/// Longest answer that is kept, in bytes.
pub const ANSWER_BYTES_MAX: usize = 1024;

/// How many are forgotten with one entry: no more than take as long as a few writes.
const FORGOTTEN_AT_ONCE: usize = 1_000;
const SPREAD_NS: u64 = 1_000_000_000;
const ABORTED: &str = "ABORTED a watched key changed, so the transaction had no effect";

/// Returns when the session of an id was opened, in milliseconds of logged time; `None` if it names none.
#[must_use]
pub fn session_of(id: &[u8]) -> Option<u64> {
    let digits = id.split(|byte| *byte == b'-').next()?;
    if id.len() > REQUEST_ID_BYTES_MAX || id.len() < digits.len() + 2 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    core::str::from_utf8(digits).ok()?.parse().ok()
}

/// A request that was answered, or never will be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::machine) struct Answered {
    /// Where it was executed, or closed.
    id: EntryId,
    until: LogTime,
    /// Which command it was: the digest of that. The same id with another one is a mistake.
    command: u64,
    kept: Kept,
    /// Whether it is stored under an [`ApplicationId`].
    is_application: bool,
    /// Whom the reply is for; `None` for anyone.
    user: Option<NonZeroU32>,
}

/// Marks the record of an [`ApplicationId`], in the byte that says what is kept.
const APPLICATION: u8 = 0x80;
/// Marks a record with a user, who follows that byte.
const OWNED: u8 = 0x40;
const MARKS: u8 = APPLICATION | OWNED;
const OF_MACHINE: u8 = 4;
/// The offset of that byte.
const TAG_AT: usize = 4 * size_of::<u64>();

/// Answers are stored as [`Key`]s, so that a short one needs no allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Kept {
    Answer(Key),
    TooLong,
    Closed,
    /// A transaction whose watched key had changed. Its answer, nil, is also that of writes that did execute.
    Aborted,
    /// The answer of one of the application's machines, or nothing if it was too long. It is left out of the digest, because a
    /// faulty machine may answer differently on each replica.
    OfMachine(Key),
}

impl Record for Answered {
    const KIND: u8 = 2;

    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        let (tag, answer) = match &self.kept {
            Kept::Closed => (0, &[][..]),
            Kept::TooLong => (1, &[][..]),
            Kept::Answer(answer) => (2, answer.as_bytes()),
            Kept::Aborted => (3, &[][..]),
            Kept::OfMachine(answer) => (OF_MACHINE, answer.as_bytes()),
        };
        let tag = if self.user.is_some() { tag | OWNED } else { tag };
        let mut head = [if self.is_application { tag | APPLICATION } else { tag }; TAG_AT + 1];
        let numbers = [self.id.epoch.0, self.id.index.0, self.until.0, self.command];
        head[..TAG_AT].copy_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        out.extend_from_slice(&head);
        if let Some(user) = self.user {
            out.extend_from_slice(&user.get().to_le_bytes());
        }
        if !answer.is_empty() {
            out.extend_from_slice(answer);
        }
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let ([epoch, index, until, command], rest) = numbers(bytes)?;
        let (tag, answer) = rest.split_first()?;
        let (user, answer) = if tag & OWNED == 0 {
            (None, answer)
        } else {
            let (user, answer) = answer.split_first_chunk::<4>()?;
            (Some(NonZeroU32::new(u32::from_le_bytes(*user))?), answer)
        };
        let kept = match (tag & !MARKS, answer) {
            (0, []) => Kept::Closed,
            (1, []) => Kept::TooLong,
            (2, answer) => Kept::Answer(Key::new(answer)),
            (3, []) => Kept::Aborted,
            (OF_MACHINE, answer) => Kept::OfMachine(Key::new(answer)),
            _ => return None,
        };
        let id = EntryId { epoch: Epoch(epoch), index: LogIndex(index) };
        Some(Self { id, until: LogTime(until), command, kept, is_application: tag & APPLICATION != 0, user })
    }

    fn digested(bytes: &[u8]) -> &[u8] {
        if bytes[TAG_AT] & !MARKS == OF_MACHINE { &bytes[..=TAG_AT] } else { bytes }
    }

    /// The end of a session is part of its name. A merge may bring it forward, but a session never revives.
    fn delay(&mut self, ns: u64) {
        if self.is_application {
            self.until = self.until.after(ns);
        }
    }

    /// Spread over a second by the entries: those of one session would all be due at once, and a client may have a million of them.
    fn due(&self) -> Option<LogTime> {
        Some(self.until.after(self.id.index.0 % SPREAD_NS))
    }
}

/// When the answers of a session are forgotten, and no request of it is executed any more.
fn end_of(session_ms: u64) -> LogTime {
    LogTime(session_ms.saturating_mul(1_000_000)).after(SESSION_NS)
}

/// What is known of a request that has come.
pub(in crate::machine) enum Verdict<'a> {
    /// It was not executed.
    New,
    /// It was, or never will be.
    Known(&'a Answered),
    /// Its session is over, or its client has released it: it may have been executed, and will not be any more.
    Over,
    /// It has no session, or one that is still to come.
    NoSession,
}

/// Returns what is known of a request that comes at `time`.
pub(super) fn verdict<'a>(answered: &'a Table<Answered>, slot: Slot, time: LogTime, name: &[u8]) -> Verdict<'a> {
    let (scope, name) = Scope::split(name);
    if let Some(id) = ApplicationId::decode(name) {
        if id.has_expired(time) {
            return Verdict::Over;
        }
        let is_live = |known: &&Answered| time < known.until && !planted::is(planted::common::REQUEST_ID_IGNORED);
        let known = match name_in_scope(scope, &id) {
            Some(name) => name.visible(answered, slot).map(|(_, known)| known).find(is_live),
            None => answered.get(slot, id.name()).filter(is_live),
        };
        return match known {
            Some(last) if id.is_in_lane() && last.command < id.digest() => Verdict::New,
            Some(last) if id.is_in_lane() && last.command > id.digest() => Verdict::Over,
            _ => known.map_or(Verdict::New, Verdict::Known),
        };
    }
    let Some(session_ms) = session_of(name) else { return Verdict::NoSession };
    if session_ms.saturating_mul(1_000_000) > time.0 {
        return Verdict::NoSession;
    }
    if end_of(session_ms) <= time {
        return Verdict::Over;
    }
    answered
        .get(slot, name)
        .filter(|_| !planted::is(planted::common::REQUEST_ID_IGNORED))
        .map_or(Verdict::New, Verdict::Known)
}

/// Stores the reply to an executed request, unless it is a retryable `OVERLOAD`.
pub(super) fn keep(answered: &mut Table<Answered>, at: At, name: &[u8], command: &Command<'_>, answer: &[u8]) {
    let (is_receipt, (scope, name)) = (evaluation::is_receipt(command), Scope::split(name));
    let report = if evaluation::is_effects(command) { evaluation::Report::of(answer) } else { None };
    let answer = report.map_or(answer, |report| report.reply());
    let error = refusal(answer);
    if !is_receipt && error.is_some_and(|text| text.starts_with(b"OVERLOAD")) {
        return;
    }
    let transaction = Some(command.executed()).filter(|it| it.is_transaction() && Rules::of(it).is_revised());
    let kept = match (transaction, error) {
        (Some(transaction), None) if transaction.is_aborted() => Kept::Aborted,
        (Some(_), Some(error)) if error == transaction::REPLY_DROPPED.as_bytes() => Kept::TooLong,
        _ if is_answered_by_machine(command) => {
            Kept::OfMachine(Key::new(if answer.len() > ANSWER_BYTES_MAX { &[] } else { answer }))
        }
        _ if answer.len() > ANSWER_BYTES_MAX && !is_receipt => Kept::TooLong,
        _ => Kept::Answer(Key::new(answer)),
    };
    let Some(id) = ApplicationId::decode(name) else {
        return put(answered, (at.slot, at.id), (scope, name), command.request_digest(), kept);
    };
    // An application cannot choose a new id for its next attempt, so these refusals do not use it up.
    if is_receipt || id.is_in_lane() || (!matches!(kept, Kept::Aborted) && !is_retryable(scope, command, answer)) {
        let record = Answered {
            id: at.id,
            until: id.until(at.time),
            command: id.digest(),
            kept,
            is_application: true,
            user: id.user(),
        };
        if let Some(name) = name_in_scope(scope, &id) {
            return answered.put(at.slot, &name.stored(), record);
        } else if !id.is_in_lane() {
            return answered.put(at.slot, id.name(), record);
        }
        answered.update(at.slot, id.name(), at.time, |replaced| {
            // The record of a lane must outlast every request that it has replaced.
            let until = replaced.map_or(record.until, |replaced| replaced.until.max(record.until));
            Some(Answered { until, ..record })
        });
    } else if let Some(name) = name_in_scope(scope, &id) {
        // A replica that is installing a snapshot may lack the key, and so have kept another answer.
        answered.resend(at.slot, &name.stored());
    }
}

/// Returns the number in the record of a client's [order](super::order), or 0 if that has expired.
pub(super) fn highest_number(answered: &Table<Answered>, at: At, name: &[u8]) -> u64 {
    answered.get(at.slot, name).filter(|known| at.time < known.until).map_or(0, |known| known.command)
}

/// Raises the number and the deadline in the record of a client's order. Neither ever falls.
///
/// Does nothing unless `admits` accepts the [present number](highest_number).
pub(super) fn raise_number(
    answered: &mut Table<Answered>,
    at: At,
    name: &[u8],
    (number, until): (u64, LogTime),
    admits: impl FnOnce(u64) -> bool,
) {
    answered.update(at.slot, name, at.time, |known| {
        let live = known.filter(|known| at.time < known.until);
        let (command, until) = live.map_or((number, until), |live| (live.command.max(number), live.until.max(until)));
        let record = Answered { id: at.id, until, command, kept: Kept::Closed, is_application: true, user: None };
        admits(live.map_or(0, |live| live.command)).then_some(record)
    });
}

/// Returns what all attempts of a request have in common, with a scope or without.
pub(in crate::machine) fn record_name(id: &[u8]) -> &[u8] {
    let (_, id) = Scope::split(id);
    ApplicationId::decode(id).map_or(id, |id| id.name())
}

/// Returns the name of an id's record, if each user has its own.
fn name_in_scope<'a>(scope: Option<Scope>, id: &ApplicationId<'a>) -> Option<Name<'a>> {
    matches!(id.lifetime(), Lifetime::For(_)).then(|| Name::new(scope, id.name()))
}

/// Has the snapshots in progress send the record of a request again, or its absence.
pub(super) fn resend(answered: &mut Table<Answered>, slot: Slot, request: &[u8]) {
    let (scope, id) = Scope::split(request);
    let stored = ApplicationId::decode(id).and_then(|id| name_in_scope(scope, &id)).map(Name::stored);
    answered.resend(slot, stored.as_deref().unwrap_or(record_name(request)));
}

fn put(
    answered: &mut Table<Answered>,
    (slot, id): (Slot, EntryId),
    (scope, name): (Option<Scope>, &[u8]),
    command: u64,
    kept: Kept,
) {
    let until = end_of(session_of(name).expect("looked at before"));
    let record = Answered { id, until, command, kept, is_application: false, user: scope.map(Scope::short) };
    answered.put(slot, name, record);
}

/// Returns the text of an answer that is an error.
fn refusal(answer: &[u8]) -> Option<&[u8]> {
    if let Some((Answer::Error(text), _)) = Answer::read(answer) { Some(text) } else { None }
}

impl Answered {
    /// Whether it is the receipt of a claim before the one with this id.
    pub(super) fn precedes(&self, id: &[u8]) -> bool {
        ApplicationId::decode(id).is_some_and(|id| self.command < id.digest())
    }

    /// Answers a request again.
    pub(super) fn repeat(&self, id: &[u8], command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let (scope, id) = Scope::split(id);
        // A session is unique, so its ids have one record for all users.
        let is_same_in_session = || {
            self.user.zip(scope).is_none_or(|(user, scope)| user == scope.short())
                && (self.command == command.request_digest() || Some(self.command) == digest_without_user(command))
        };
        let is_same =
            ApplicationId::decode(id).map_or_else(is_same_in_session, |id| id.repeats(self.command, self.user));
        match &self.kept {
            Kept::Answer(_) | Kept::TooLong | Kept::Aborted | Kept::OfMachine(_) if !is_same => {
                answer.error_with(|| {
                    format!(
                        "DUPLICATE this id was used for another command, in entry {}; nothing was done now",
                        self.id
                    )
                })
            }
            Kept::Answer(bytes) => answer.whole(bytes.as_bytes()),
            Kept::OfMachine(bytes) if !bytes.as_bytes().is_empty() => answer.whole(bytes.as_bytes()),
            Kept::Aborted => answer.nil(),
            Kept::TooLong | Kept::OfMachine(_) => answer.error_with(|| {
                format!(
                    "EXECUTED this request had its effect, as entry {}; its answer was too long to be kept",
                    self.id
                )
            }),
            Kept::Closed => {
                answer.error("CLOSED the request was given up (REQUEST.CLOSE) before it came, and is never executed")
            }
        }
    }
}

/// Refuses a request whose answer there would be no room for.
pub(super) fn refuse_full(answer: &mut AnswerSink<'_>) {
    answer.error_with(|| {
        format!(
            "OVERLOAD 1000000 retry after so many microseconds: {} MiB of answers are kept for requests under the tag of this key",
            SLOT_BYTES_MAX >> 20
        )
    });
}

/// Refuses a request whose session has expired.
pub(super) fn refuse_over(answer: &mut AnswerSink<'_>) {
    answer.error(
        "FORGOTTEN the session of this request is over: it may have been executed, and is not any more; open another one \
         (REQUEST.SESSION) for what is to be done now",
    );
}

/// Refuses a request whose id has no valid session.
pub(super) fn refuse_unknown(answer: &mut AnswerSink<'_>) {
    answer.error(
        "NOSESSION nothing was done: the id of a request is SESSION-NAME, with a session that REQUEST.SESSION has opened for the \
         same slot",
    );
}

/// Prevents a request from executing, unless it already has, and answers its status.
pub(super) fn close(
    answered: &mut Table<Answered>,
    slot: Slot,
    (id, time): (EntryId, LogTime),
    name: &[u8],
    answer: &mut AnswerSink<'_>,
) {
    if session_of(name).is_none() {
        return refuse_unknown(answer);
    }
    if let Verdict::New = verdict(answered, slot, time, name) {
        put(answered, (slot, id), (None, name), 0, Kept::Closed);
    }
    read(answered, slot, time, name, answer);
}

/// Returns the command that forgets what is due at `time`, though not more than takes as long as a few writes.
///
/// It may forget nothing, and only correct the listings of records that were replaced.
pub(in crate::machine) fn forget_due(answered: &Table<Answered>, time: LogTime) -> Option<(Slot, Command<'_>)> {
    let (due, slot, name) = answered.due_bound(time, FORGOTTEN_AT_ONCE)?;
    let time = i64::try_from(due.0).unwrap_or(i64::MAX);
    Some((slot, Command { time, value: name, ..Command::new(Op::RequestForget, b"") }))
}

/// Forgets all answers up to the one that a command of the leader names, in the order of time, slot and name.
///
/// A count would not be deterministic, because a replica that is installing a snapshot lacks some of them.
pub(super) fn forget(answered: &mut Table<Answered>, slot: Slot, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let last = (LogTime(u64::try_from(command.time).unwrap_or(0)), slot, command.value);
    answered.correct_due(last.0);
    let due = answered.due(last.0).filter(|due| *due <= last);
    let due: Vec<(Slot, Vec<u8>)> = due.map(|(_, slot, name)| (slot, name.to_vec())).collect();
    due.iter().for_each(|(slot, name)| answered.change(*slot, name, |known| *known = None));
    answer.count(due.len());
}

/// Answers what became of a request.
pub(in crate::machine) fn read(
    answered: &Table<Answered>,
    slot: Slot,
    time: LogTime,
    name: &[u8],
    answer: &mut AnswerSink<'_>,
) {
    // Only a node may name a scope.
    if Scope::split(name).0.is_some() {
        return refuse_unknown(answer);
    }
    match verdict(answered, slot, time, name) {
        Verdict::Known(Answered { kept: Kept::Closed, .. }) => answer.word("NEVER"),
        Verdict::Known(Answered { id, kept, .. }) => {
            let refusal = match kept {
                Kept::Answer(bytes) | Kept::OfMachine(bytes) => refusal(bytes.as_bytes()),
                Kept::Aborted => Some(ABORTED.as_bytes()),
                Kept::TooLong | Kept::Closed => None,
            };
            answer.array(2 + usize::from(refusal.is_some()));
            answer.word(if refusal.is_some() { "REFUSED" } else { "COMMITTED" });
            answer.bulk(id.to_string().as_bytes());
            refusal.into_iter().for_each(|text| answer.bulk(text));
        }
        Verdict::Over => answer.word("FORGOTTEN"),
        Verdict::New => answer.word("UNKNOWN"),
        Verdict::NoSession => refuse_unknown(answer),
    }
}
