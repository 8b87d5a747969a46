//! Pending business requests that wait for confirmations, such as a claim that two of three parties must approve.
//!
//! The submitter specifies who may confirm, how many must, which parties are mandatory, and which fields must match.
//! Each confirmation is a log entry, so a request has exactly one outcome and survives failover. A finished request is
//! retained for a while to serve late queries. Late confirmations are recorded but do not change the outcome.
//!
//! ```text
//!            ┌ enough confirmations, including mandatory ones ──▶ APPROVED    ┐
//!            ├ a field differs ─────────────────────────────────▶ DISCREPANCY │
//!  PENDING ──┼ too few parties left, or a mandatory one rejects ▶ REJECTED    ├─▶ retained, then deleted
//!            ├ the deadline passes ─────────────────────────────▶ EXPIRED     │
//!            └ the submitter cancels ───────────────────────────▶ CANCELLED   ┘
//! ```
//!
//! # Invariants
//! Single reply: a request finishes once, and its outcome never changes.
//!
//! # Time and units
//! Log time, in nanoseconds. A deadline counts from the submitting entry, and pauses while the group takes no writes.
//!
//! # Bounds
//! `WAITING_PER_SLOT_MAX` requests per slot, and `PARTIES_MAX` parties per request, whether named in advance or not.

mod module;
mod user;

use core::num::NonZeroU32;
use std::borrow::Cow;

use super::answer::AnswerSink;
use super::command::{Command, Op, items, push_item};
use super::leases::lease::{At, NAME_BYTES_MAX, shown};
use super::module::{Details, Effect};
use super::table::{Record, Table, numbers};
use crate::base::ids::{EntryId, Epoch, LogIndex, Slot};
use crate::base::time::LogTime;

pub(super) use module::{OPS, WaitingList, describe};
pub(super) use user::{response_mark, sender_mark, sender_of, user_of, value_for};

/// Most requests that wait, or are kept, in one slot.
pub const WAITING_PER_SLOT_MAX: usize = 100_000;
/// Most parties of one request.
pub const PARTIES_MAX: usize = 64;
/// Longest request id, in bytes.
pub const PENDING_ID_BYTES_MAX: usize = 128;
/// Longest payload that the change event of a submission carries, in bytes.
const EVENT_PAYLOAD_BYTES_MAX: usize = 4096;
/// Precedes the submitter in a record. No [`Outcome`] has this number.
const HAS_SUBMITTER: u8 = 0;

/// A write subcommand for pending requests. The numbers are part of the log and wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum PendingVerb {
    /// Submits a request. `value` is its [`Terms`], and `time` its timeout in nanoseconds, or 0 for none.
    Submit,
    /// Records a party's response. `value` is a [`Said`].
    Confirm,
    /// Expires or deletes the request with table name `value` at its deadline, `time`; appended by the leader only.
    End,
    /// Cancels the request with id `value`, if it is still pending.
    Cancel,
}

impl PendingVerb {
    /// Decodes the subcommand from a command's flags.
    #[must_use]
    pub fn of(command: &Command<'_>) -> Option<Self> {
        match command.flags.0 {
            0 => Some(Self::Submit),
            1 => Some(Self::Confirm),
            2 => Some(Self::End),
            3 => Some(Self::Cancel),
            _ => None,
        }
    }
}

/// A read subcommand for pending requests, stored in the command's flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum PendingQuestion {
    /// Returns the request's details.
    Get,
    /// Returns which conditions are met.
    Why,
    /// Returns the outcome, blocking for up to `time` nanoseconds.
    Await,
}

/// A request and its conditions for approval. Lists are packed items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Terms<'a> {
    /// The request's id, unique within its key.
    pub id: &'a [u8],
    /// Opaque data for the confirming parties.
    pub payload: &'a [u8],
    /// How many have to confirm it.
    pub need: u32,
    /// For how long it is kept when it has ended, in nanoseconds.
    pub keep: u64,
    /// The parties that may confirm. If empty, any party may.
    pub parties: &'a [u8],
    /// The parties whose confirmation is mandatory.
    pub must: &'a [u8],
    /// The fields that every confirmation must include, with equal values.
    pub matching: &'a [u8],
    /// The submitter's fields, as alternating names and values.
    pub fields: &'a [u8],
}

/// A party's confirmation or rejection of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Said<'a> {
    /// The request's id.
    pub id: &'a [u8],
    /// The party's name.
    pub by: &'a [u8],
    /// The reason for a rejection, or `None` for a confirmation.
    pub refusal: Option<&'a [u8]>,
    /// The party's fields, as alternating names and values.
    pub fields: &'a [u8],
}

impl<'a> Terms<'a> {
    /// Appends the terms as the value of a command.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let Self { id, payload, need, keep, parties, must, matching, fields } = self;
        for item in [id, payload, &need.to_le_bytes()[..], &keep.to_le_bytes()[..], parties, must, matching, fields] {
            push_item(out, item);
        }
    }

    /// Decodes terms. Returns `None` if they are malformed or invalid.
    #[must_use]
    pub fn read(value: &'a [u8]) -> Option<Self> {
        let mut list = items(value);
        let (id, payload) = (list.next()?, list.next()?);
        let need = u32::from_le_bytes(list.next()?.try_into().ok()?);
        let keep = u64::from_le_bytes(list.next()?.try_into().ok()?);
        let terms = Self {
            id,
            payload,
            need,
            keep,
            parties: list.next()?,
            must: list.next()?,
            matching: list.next()?,
            fields: list.next()?,
        };
        let is_mark_valid = list.next().is_none_or(<[u8]>::is_empty);
        (is_mark_valid && list.next().is_none() && terms.fault().is_none()).then_some(terms)
    }

    /// Returns why the terms are invalid, if they are.
    #[must_use]
    pub fn fault(&self) -> Option<&'static str> {
        let Self { id, need, parties, must, matching, fields, .. } = *self;
        let (party_count, need) = (items(parties).count(), need as usize);
        let is_party = |name: &[u8]| party_count == 0 || items(parties).any(|party| party == name);
        let is_twice =
            |list: &[u8]| items(list).enumerate().any(|(n, name)| items(list).skip(n + 1).any(|other| other == name));
        if id.is_empty() {
            Some("the id is empty")
        } else if id.len() > PENDING_ID_BYTES_MAX {
            Some("the id has more than 128 bytes")
        } else if need == 0 {
            Some("NEED 0 waits for nobody")
        } else if party_count.max(items(must).count()).max(need) > PARTIES_MAX
            || items(matching).count().max(items(fields).count() / 2) > PARTIES_MAX
        {
            Some("more than 64 parties or fields")
        } else if party_count > 0 && need > party_count {
            Some("NEED is more than there are parties in OF")
        } else if !items(must).all(is_party) {
            Some("a party in MUST is not in OF")
        } else if is_twice(parties) || is_twice(must) || is_twice(matching) {
            Some("a name stands there twice")
        } else {
            None
        }
    }
}

impl<'a> Said<'a> {
    /// Appends the response as the value of a command.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let Self { id, by, refusal, fields } = self;
        let refuses: &[u8] = if refusal.is_some() { &[1] } else { &[] };
        for item in [id, by, refuses, refusal.unwrap_or_default(), fields] {
            push_item(out, item);
        }
    }

    /// Decodes a response. Returns `None` if it is malformed.
    #[must_use]
    pub fn read(value: &'a [u8]) -> Option<Self> {
        let mut list = items(value);
        let (id, by) = (list.next()?, list.next()?);
        let (refuses, reason, fields) = (list.next()?, list.next()?, list.next()?);
        let is_user_valid = list.next().is_none_or(|user| str::from_utf8(user).is_ok());
        let is_whole = is_user_valid && list.next().is_none() && !by.is_empty() && matches!(refuses, [] | [1]);
        let is_whole = is_whole && items(fields).count() <= 2 * PARTIES_MAX;
        is_whole.then_some(Self { id, by, refusal: (refuses == [1]).then_some(reason), fields })
    }

    fn field(&self, name: &[u8]) -> Option<&'a [u8]> {
        field(self.fields, name)
    }
}

/// Returns the value of a field in a list of names and values.
fn field<'a>(fields: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let mut list = items(fields);
    while let (Some(known), Some(value)) = (list.next(), list.next()) {
        if known == name {
            return Some(value);
        }
    }
    None
}

/// Returns under which name the table has a request.
fn name_of(key: &[u8], id: &[u8]) -> Vec<u8> {
    let mut name = Vec::with_capacity(4 + key.len() + id.len());
    push_item(&mut name, key);
    name.extend_from_slice(id);
    name
}

/// Returns the name of the request that a client's command is about, if any.
fn name_in(command: &Command<'_>) -> Option<Vec<u8>> {
    let id = match (command.op, PendingVerb::of(command)) {
        (Op::PendingInfo, _) | (Op::Pending, Some(PendingVerb::Cancel)) => command.value,
        (Op::Pending, Some(PendingVerb::Submit | PendingVerb::Confirm)) => items(command.value).next()?,
        _ => return None,
    };
    Some(name_of(command.key, id))
}

/// Returns the deadline of the request that a command names, if that is pending.
pub(super) fn deadline_of(waiting: &WaitingList, slot: Slot, command: &Command<'_>) -> Option<LogTime> {
    waiting.get(slot, &name_in(command)?).filter(|pending| pending.ended.is_none())?.until
}

/// Returns what a command adds to the change event of a submission or an outcome.
fn details_of<'a>(command: &Command<'a>) -> Details<'a> {
    let (id, terms) = match PendingVerb::of(command) {
        Some(PendingVerb::Submit) => (items(command.value).next(), Terms::read(command.value)),
        Some(PendingVerb::Confirm) => (items(command.value).next(), None),
        Some(PendingVerb::End) => (command.value.get(4 + command.key.len()..), None),
        Some(PendingVerb::Cancel) | None => (Some(command.value), None),
    };
    let payload = terms.map(|terms| terms.payload).filter(|payload| payload.len() <= EVENT_PAYLOAD_BYTES_MAX);
    let details = [("request", id), ("payload", payload)].into_iter();
    details.filter_map(|(name, value)| Some((name, Cow::Borrowed(value?)))).collect()
}

/// A request that waits, or has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pending {
    submitted: EntryId,
    /// The digest of the named user that has submitted it.
    submitter: Option<NonZeroU32>,
    /// When it expires, or, once it has ended, is forgotten.
    until: Option<LogTime>,
    terms: Box<[u8]>,
    /// One item per response, in arrival order: a byte that flags it as late, then the encoded `Said`.
    said: Box<[u8]>,
    ended: Option<Box<Ended>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Ended {
    by: EntryId,
    outcome: Outcome,
    /// For a discrepancy: the field, what was expected, and what was found.
    differs: Vec<u8>,
}

/// What a request ended as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum Outcome {
    Approved = 1,
    Rejected,
    Discrepancy,
    Expired,
    Cancelled,
}

impl Outcome {
    fn word(self) -> &'static str {
        match self {
            Self::Approved => "APPROVED",
            Self::Rejected => "REJECTED",
            Self::Discrepancy => "DISCREPANCY",
            Self::Expired => "EXPIRED",
            Self::Cancelled => "CANCELLED",
        }
    }

    fn event(self) -> &'static str {
        match self {
            Self::Approved => "waitlist.approved",
            Self::Rejected => "waitlist.rejected",
            Self::Discrepancy => "waitlist.discrepancy",
            Self::Expired => "waitlist.expired",
            Self::Cancelled => "waitlist.cancelled",
        }
    }
}

impl Record for Pending {
    const KIND: u8 = 3;

    fn delay(&mut self, ns: u64) {
        self.until = self.until.map(|until| until.after(ns));
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let until = self.until.map_or(0, |until| until.0);
        for number in [self.submitted.epoch.0, self.submitted.index.0, until] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        push_item(out, &self.terms);
        push_item(out, &self.said);
        if let Some(submitter) = self.submitter {
            out.push(HAS_SUBMITTER);
            out.extend_from_slice(&submitter.get().to_le_bytes());
        }
        if let Some(Ended { by, outcome, differs }) = self.ended.as_deref() {
            out.push(*outcome as u8);
            out.extend_from_slice(&by.epoch.0.to_le_bytes());
            out.extend_from_slice(&by.index.0.to_le_bytes());
            out.extend_from_slice(differs);
        }
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let ([epoch, index, until], rest) = numbers(bytes)?;
        let mut list = items(rest);
        let (terms, said) = (list.next()?, list.next()?);
        Terms::read(terms)?;
        let rest = &rest[8 + terms.len() + said.len()..];
        let (submitter, rest) = match rest.strip_prefix(&[HAS_SUBMITTER]) {
            Some(rest) => {
                let (digest, rest) = rest.split_first_chunk::<4>()?;
                (Some(NonZeroU32::new(u32::from_le_bytes(*digest))?), rest)
            }
            None => (None, rest),
        };
        let ended = match rest.split_first() {
            None => None,
            Some((&outcome, rest)) => {
                let outcome = match outcome {
                    1 => Outcome::Approved,
                    2 => Outcome::Rejected,
                    3 => Outcome::Discrepancy,
                    4 => Outcome::Expired,
                    5 => Outcome::Cancelled,
                    _ => return None,
                };
                let ([epoch, index], differs) = numbers(rest)?;
                let by = EntryId { epoch: Epoch(epoch), index: LogIndex(index) };
                Some(Box::new(Ended { by, outcome, differs: differs.to_vec() }))
            }
        };
        Some(Self {
            submitted: EntryId { epoch: Epoch(epoch), index: LogIndex(index) },
            submitter,
            until: Some(LogTime(until)).filter(|until| until.0 > 0),
            terms: terms.into(),
            said: said.into(),
            ended,
        })
    }

    fn due(&self) -> Option<LogTime> {
        self.until
    }

    fn is_running(&self) -> bool {
        self.until.is_some() && self.ended.is_none()
    }
}

/// Whether a command's arguments are valid.
fn is_valid(command: &Command<'_>) -> bool {
    match PendingVerb::of(command) {
        Some(PendingVerb::Submit) => {
            command.time >= 0 && command.key.len() <= NAME_BYTES_MAX && Terms::read(command.value).is_some()
        }
        Some(PendingVerb::Confirm) => Said::read(command.value).is_some(),
        Some(PendingVerb::End) => items(command.value).next() == Some(command.key),
        Some(PendingVerb::Cancel) => (1..=PENDING_ID_BYTES_MAX).contains(&command.value.len()),
        None => false,
    }
}

/// Applies a command, and returns the request's id if that created or finished it.
fn apply<'a>(
    waiting: &mut Table<Pending>,
    at: At,
    command: &Command<'a>,
    answer: &mut AnswerSink<'_>,
) -> Option<&'a [u8]> {
    match PendingVerb::of(command) {
        Some(PendingVerb::Submit) => {
            let len_before = waiting.len_of(at.slot);
            submit(waiting, at, command, answer);
            items(command.value).next().filter(|_| waiting.len_of(at.slot) > len_before)
        }
        Some(PendingVerb::Confirm) => match Said::read(command.value) {
            Some(said) => confirm(waiting, at, command, &said, answer).then_some(said.id),
            None => {
                answer.error("ERR this is no confirmation");
                None
            }
        },
        Some(PendingVerb::End) => {
            let due = LogTime(u64::try_from(command.time).unwrap_or(0));
            let has_ended = waiting.change(at.slot, command.value, |pending| match pending {
                Some(request) if request.until.is_none_or(|until| until > due) => false,
                Some(request) if request.ended.is_none() => {
                    request.end(at, Outcome::Expired, Vec::new());
                    true
                }
                _ => {
                    *pending = None;
                    false
                }
            });
            answer.int(i64::from(has_ended));
            has_ended.then(|| &command.value[4 + command.key.len()..])
        }
        Some(PendingVerb::Cancel) => cancel(waiting, at, command, answer).then_some(command.value),
        None => {
            answer.error("ERR nothing of that kind is done to requests that wait");
            None
        }
    }
}

fn submit(waiting: &mut Table<Pending>, at: At, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let Some(terms) = Terms::read(command.value) else { return answer.error("ERR these are no terms of a request") };
    let name = name_of(command.key, terms.id);
    if let Some(known) = waiting.get(at.slot, &name) {
        // A retry with the same terms returns the current state.
        return match *known.terms == *command.value {
            true => known.answer_state(answer),
            false => answer.error_with(|| {
                format!("DUPLICATE {} was submitted with other terms; nothing was changed", shown(terms.id))
            }),
        };
    }
    if waiting.len_of(at.slot) >= WAITING_PER_SLOT_MAX || waiting.is_full(at.slot) {
        return answer.error_with(|| {
            format!(
                "OVERLOAD 1000000 retry after so many microseconds: {} requests wait, or have ended and are kept, under the tag \
                 of this key, which is the most there can be",
                waiting.len_of(at.slot)
            )
        });
    }
    let until = u64::try_from(command.time).ok().filter(|ttl| *ttl > 0).map(|ttl| at.time.after(ttl));
    let pending = Pending {
        submitted: at.id,
        submitter: sender_of(command),
        until,
        terms: command.value.into(),
        said: Box::default(),
        ended: None,
    };
    pending.answer_state(answer);
    waiting.change(at.slot, &name, |place| *place = Some(pending));
}

fn refuse_unknown(key: &[u8], id: &[u8], answer: &mut AnswerSink<'_>) {
    answer.error_with(|| format!("ERR no request {} waits under {}, or it ended long ago", shown(id), shown(key)));
}

/// Cancels a pending request and answers its state. Returns whether it was still pending.
fn cancel(waiting: &mut Table<Pending>, at: At, command: &Command<'_>, answer: &mut AnswerSink<'_>) -> bool {
    waiting.change(at.slot, &name_of(command.key, command.value), |pending| {
        let Some(pending) = pending else {
            refuse_unknown(command.key, command.value, answer);
            return false;
        };
        if !user::may_cancel(&pending.terms, pending.submitter, command) {
            answer.error_with(|| {
                format!(
                    "NOPERM this user has not submitted {}; log in as its submitter or as default, or submit requests as \
                     DELEGATED",
                    shown(command.value)
                )
            });
            return false;
        }
        let was_open = pending.ended.is_none();
        if was_open {
            pending.end(at, Outcome::Cancelled, Vec::new());
        }
        pending.answer_state(answer);
        was_open
    })
}

fn confirm(
    waiting: &mut Table<Pending>,
    at: At,
    command: &Command<'_>,
    said: &Said<'_>,
    answer: &mut AnswerSink<'_>,
) -> bool {
    let name = name_of(command.key, said.id);
    let Some(pending) = waiting.get(at.slot, &name) else {
        refuse_unknown(command.key, said.id, answer);
        return false;
    };
    if let Some(refusal) = user::refuse(&pending.terms, command, said).or_else(|| pending.refuse(said)) {
        answer.error_with(|| refusal);
        return false;
    }
    let before = pending.said().find(|known| known.by == said.by);
    if let Some(before) = before {
        let is_same = before.refusal.is_some() == said.refusal.is_some() && before.fields == said.fields;
        match is_same {
            true => pending.answer_state(answer),
            false => answer.error_with(|| {
                format!(
                    "DUPLICATE {} has said something else of {} before, which stays",
                    shown(said.by),
                    shown(said.id)
                )
            }),
        }
        return false;
    }
    if waiting.is_full(at.slot) {
        answer.error("OVERLOAD what waits in this slot takes too much memory: try later");
        return false;
    }
    waiting.change(at.slot, &name, |pending| {
        let pending = pending.as_mut().expect("it was found above");
        let was_open = pending.ended.is_none();
        if was_open && pending.until.is_some_and(|until| until <= at.time) {
            // The request is overdue, but its expiry entry is still queued behind others.
            pending.end(at, Outcome::Expired, Vec::new());
        }
        let is_open = pending.ended.is_none();
        pending.note(said);
        if is_open && let Some((outcome, differs)) = pending.verdict() {
            pending.end(at, outcome, differs);
        }
        pending.answer_state(answer);
        was_open && pending.ended.is_some()
    })
}

impl Pending {
    fn terms(&self) -> Terms<'_> {
        Terms::read(&self.terms).expect("read before they were kept")
    }

    /// Iterates over the responses in arrival order.
    fn said(&self) -> impl Iterator<Item = Said<'_>> {
        items(&self.said).filter_map(|item| Said::read(item.get(1..)?))
    }

    /// Returns how many have confirmed.
    fn have(&self) -> usize {
        self.said().filter(|said| said.refusal.is_none()).count()
    }

    /// Returns why a response is not acceptable, if it is not.
    fn refuse(&self, said: &Said<'_>) -> Option<String> {
        let terms = self.terms();
        let (by, id) = (shown(said.by), shown(said.id));
        if !terms.parties.is_empty() && !items(terms.parties).any(|party| party == said.by) {
            let parties: Vec<String> = items(terms.parties).map(shown).collect();
            return Some(format!("ERR {by} is none of those who confirm {id}: {}", parties.join(", ")));
        }
        if terms.parties.is_empty() && self.said().count() >= PARTIES_MAX {
            return Some(format!(
                "ERR {PARTIES_MAX} parties have said something of {id}, which is the most there can be"
            ));
        }
        let missing = items(terms.matching).find(|name| said.refusal.is_none() && said.field(name).is_none())?;
        Some(format!("ERR {by} has to say which {} {id} has: FIELD {0} value", shown(missing)))
    }

    fn note(&mut self, said: &Said<'_>) {
        let mut item = vec![u8::from(self.ended.is_some())];
        said.encode(&mut item);
        let mut all = core::mem::take(&mut self.said).into_vec();
        push_item(&mut all, &item);
        self.said = all.into_boxed_slice();
    }

    fn end(&mut self, at: At, outcome: Outcome, differs: Vec<u8>) {
        self.until = Some(at.time.after(self.terms().keep.max(1)));
        self.ended = Some(Box::new(Ended { by: at.id, outcome, differs }));
    }

    /// Returns the outcome, if the responses so far decide one.
    fn verdict(&self) -> Option<(Outcome, Vec<u8>)> {
        let terms = self.terms();
        for name in items(terms.matching) {
            let expected = field(terms.fields, name).or_else(|| self.said().find_map(|said| said.field(name)));
            let Some(expected) = expected else { continue };
            if let Some(found) = self.said().filter_map(|said| said.field(name)).find(|found| *found != expected) {
                let mut differs = Vec::new();
                [name, expected, found].iter().for_each(|item| push_item(&mut differs, item));
                return Some((Outcome::Discrepancy, differs));
            }
        }
        let has =
            |party: &[u8], refuses: bool| self.said().any(|said| said.by == party && said.refusal.is_some() == refuses);
        let refused = self.said().filter(|said| said.refusal.is_some()).count();
        let party_count = items(terms.parties).count();
        let is_hopeless = party_count > 0 && party_count - refused < terms.need as usize;
        if is_hopeless || items(terms.must).any(|party| has(party, true)) {
            return Some((Outcome::Rejected, Vec::new()));
        }
        let is_enough = self.have() >= terms.need as usize && items(terms.must).all(|party| has(party, false));
        is_enough.then_some((Outcome::Approved, Vec::new()))
    }

    fn word(&self) -> &'static str {
        self.ended.as_ref().map_or("PENDING", |ended| ended.outcome.word())
    }

    /// Returns the effect of the entry that created or finished the request.
    fn effect(&self) -> Effect {
        let event = self.ended.as_ref().map_or("waitlist.submitted", |ended| ended.outcome.event());
        let (have, need) = (self.have().to_string(), self.terms().need.to_string());
        Effect::new(event, [("have", have.as_bytes()), ("need", need.as_bytes())])
    }

    /// Answers a map that summarizes the request's state.
    fn answer_state(&self, answer: &mut AnswerSink<'_>) {
        let differs = self.differs();
        answer.map(3 + usize::from(self.ended.is_some()) + 3 * usize::from(differs.is_some()));
        answer.word("state");
        answer.word(self.word());
        answer.word("have");
        answer.count(self.have());
        answer.word("need");
        answer.count(self.terms().need as usize);
        if let Some(ended) = &self.ended {
            answer.word("entry");
            answer.bulk(ended.by.to_string().as_bytes());
        }
        for (what, text) in ["field", "expected", "found"].into_iter().zip(differs.into_iter().flatten()) {
            answer.word(what);
            answer.bulk(text);
        }
    }

    /// Returns field, expected and found value of a discrepancy.
    fn differs(&self) -> Option<[&[u8]; 3]> {
        let mut list = items(&self.ended.as_ref()?.differs);
        Some([list.next()?, list.next()?, list.next()?])
    }

    fn answer_all(&self, time: LogTime, answer: &mut AnswerSink<'_>) {
        let terms = self.terms();
        answer.map(6);
        answer.word("state");
        answer.word(self.word());
        answer.word("need");
        answer.count(terms.need as usize);
        answer.word("payload");
        answer.bulk(terms.payload);
        answer.word("token");
        answer.bulk(self.submitted.to_string().as_bytes());
        answer.word(if self.ended.is_some() { "kept_us" } else { "waits_us" });
        let left =
            self.until.map_or(-1, |until| i64::try_from(until.0.saturating_sub(time.0) / 1000).unwrap_or(i64::MAX));
        answer.int(left);
        answer.word("said");
        answer.array(items(&self.said).count());
        for (item, said) in items(&self.said).zip(self.said()) {
            answer.map(4);
            answer.word("by");
            answer.bulk(said.by);
            answer.word("says");
            answer.bulk(said.refusal.map_or(&b"OK"[..], |_| b"REJECT"));
            answer.word("late");
            answer.int(i64::from(item.first() == Some(&1)));
            answer.word("fields");
            answer.array(items(said.fields).count());
            items(said.fields).for_each(|text| answer.bulk(text));
        }
    }

    /// Answers one line for each condition: what it is, whether it is met, and by what.
    fn answer_why(&self, time: LogTime, answer: &mut AnswerSink<'_>) {
        let terms = self.terms();
        let confirmed: Vec<String> =
            self.said().filter(|said| said.refusal.is_none()).map(|said| shown(said.by)).collect();
        let mut lines = vec![(
            format!("confirmations needed ({})", terms.need),
            self.have() >= terms.need as usize,
            if confirmed.is_empty() {
                "none received".to_owned()
            } else {
                format!("confirmed by {}", confirmed.join(", "))
            },
        )];
        for party in items(terms.must) {
            let said = self.said().find(|said| said.by == party);
            let detail = match said.map(|said| said.refusal) {
                None => "no response yet".to_owned(),
                Some(None) => "confirmed".to_owned(),
                Some(Some(reason)) => format!("rejected: {}", shown(reason)),
            };
            lines.push((
                format!("{} must confirm", shown(party)),
                matches!(said, Some(Said { refusal: None, .. })),
                detail,
            ));
        }
        for Said { by, refusal, .. } in self.said().filter(|said| !items(terms.must).any(|party| party == said.by)) {
            if let Some(reason) = refusal {
                lines.push((format!("{} may confirm", shown(by)), false, format!("rejected: {}", shown(reason))));
            }
        }
        for name in items(terms.matching) {
            let mut values: Vec<String> = field(terms.fields, name).into_iter().map(shown).collect();
            values.extend(self.said().filter_map(|said| said.field(name)).map(shown));
            values.dedup();
            let detail = if values.is_empty() { "no value yet".to_owned() } else { values.join(", ") };
            lines.push((format!("{} must match", shown(name)), values.len() <= 1, detail));
        }
        if let Some(until) = self.until.filter(|_| self.ended.is_none()) {
            let left_ms = until.0.saturating_sub(time.0) / 1_000_000;
            lines.push(("within the deadline".to_owned(), left_ms > 0, format!("{left_ms} ms left")));
        } else if self.ended.as_ref().is_some_and(|ended| matches!(ended.outcome, Outcome::Expired)) {
            lines.push(("within the deadline".to_owned(), false, "expired".to_owned()));
        }
        answer.array(1 + lines.len());
        answer.bulk(self.word().as_bytes());
        for (condition, is_met, detail) in lines {
            answer.bulk(format!("{} {condition}: {detail}", if is_met { "yes" } else { "no " }).as_bytes());
        }
    }
}

/// Answers a question about one request.
fn read(waiting: &Table<Pending>, slot: Slot, time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let Some(pending) = waiting.get(slot, &name_of(command.key, command.value)) else { return answer.nil() };
    match command.flags.0 {
        0 => pending.answer_all(time, answer),
        1 => pending.answer_why(time, answer),
        _ => pending.answer_state(answer),
    }
}

/// Whether the request that `command` names is still pending.
fn is_open(waiting: &Table<Pending>, slot: Slot, command: &Command<'_>) -> bool {
    waiting.get(slot, &name_of(command.key, command.value)).is_some_and(|pending| pending.ended.is_none())
}

/// Answers key, id and state of all requests.
fn list(waiting: &Table<Pending>, time: LogTime, answer: &mut AnswerSink<'_>) {
    let is_overdue = |pending: &Pending| pending.until.is_some_and(|until| until <= time);
    let kept = || waiting.iter().filter(|(.., pending)| pending.ended.is_none() || !is_overdue(pending));
    answer.array(kept().count());
    for (_, name, pending) in kept() {
        let key = items(name).next().unwrap_or_default();
        answer.array(3);
        answer.bulk(key);
        answer.bulk(&name[4 + key.len()..]);
        answer.word(if is_overdue(pending) { Outcome::Expired.word() } else { pending.word() });
    }
}
