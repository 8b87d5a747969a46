//! Sends the additions that are queued for one slot as one transaction, which takes effect once.
//!
//! A pipeline would not do: a write that is refused or lost, and sent again, lands behind those that followed it. A transaction is
//! refused or lost as a whole, so a slot still has one request in flight. It carries the id of a [`lane`], so it can be sent again
//! after an unknown outcome, and the slot stores only the last reply.
//!
//! Only the writes in [`COMMANDS`] are batched. They have short replies, never fail transiently within a transaction, and have no
//! rows in a database, which would judge only their final value.
//!
//! # Invariants
//! - B1. A batch is split into single writes only if no attempt can have had an effect.
//! - B2. A lane is used again only after its batch has executed.
//!
//! # Bounds
//! One session and one request for each slot that has had [`LEN_MIN`] writes queued. The cluster keeps a reply for ten minutes.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use quorate_client::wire::RefusalCode;
use quorate_engine::ids::Slot;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::application::lane;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::extension::transaction::Transaction;
use quorate_engine::machine::request::{ANSWER_BYTES_MAX, SESSION_NS, session_of};
use quorate_engine::machine::source::is_passing;
use quorate_engine::time::{Instant, LogTime};

use super::Verdict;
use crate::client::Outcome;
use crate::client::wording::reword;

#[derive(Default)]
pub(super) struct Batches {
    /// The cluster has no lanes, or has denied this user a request.
    is_disabled: bool,
    slots: HashMap<Slot, Batcher>,
}

#[derive(Default)]
struct Batcher {
    session: Option<Session>,
    /// The batch, or without a session the request for one. It is kept until its outcome is final.
    request: Option<Request>,
    /// How many writes of a split batch are still to end.
    singles_left: usize,
}

struct Session {
    lane: Vec<u8>,
    deadline: LogTime,
    requested_at: Instant,
    batch_count: u64,
}

struct Request {
    bytes: Vec<u8>,
    /// How many of the slot's first writes it is for.
    len: usize,
    created_at: Instant,
    /// Whether an attempt of a batch has had an unknown outcome.
    is_in_doubt: bool,
}

impl Batches {
    /// Returns the request to send in place of a slot's first write, if any. `queued` are its encoded writes, in order.
    pub(super) fn request<'a>(
        &mut self,
        slot: Slot,
        queued: impl Iterator<Item = &'a [u8]>,
        now: Instant,
    ) -> Option<&[u8]> {
        let is_idle = self.slots.get(&slot).is_none_or(|it| it.request.is_none() && it.singles_left == 0);
        if is_idle && !self.is_disabled {
            let commands = batchable(queued);
            if commands.len() >= LEN_MIN {
                self.slots.entry(slot).or_default().begin(&commands, now);
            }
        }
        self.slots.get(&slot)?.request.as_ref().map(|request| request.bytes.as_slice())
    }

    /// Handles the outcome of a slot's request; `None` if that was a single write.
    ///
    /// Returns the verdicts on the slot's first writes, which may be none, or else why the request must be sent again.
    pub(super) fn judge(&mut self, slot: Slot, outcome: Outcome<'_>) -> Option<Result<Vec<Verdict>, String>> {
        use RefusalCode::{CrossSlot, NotBuilt, OutOfMemory, TooLarge};
        let batcher = self.slots.get_mut(&slot)?;
        let request = batcher.request.as_mut()?;
        let why = match outcome {
            Outcome::Unknown(cause) => {
                request.is_in_doubt = batcher.session.is_some();
                cause.to_string()
            }
            Outcome::Refused(refused) if request.is_in_doubt => refused.text.to_owned(),
            Outcome::Refused(refused) if matches!(refused.code, CrossSlot | NotBuilt | OutOfMemory | TooLarge) => {
                self.is_disabled |= refused.code == NotBuilt;
                batcher.split();
                return Some(Ok(Vec::new()));
            }
            Outcome::Refused(refused) => refused.text.to_owned(),
            Outcome::Done { answer, .. } if batcher.session.is_none() => {
                batcher.session = Session::open(answer, request.created_at);
                batcher.request = None;
                self.is_disabled |= batcher.session.is_none();
                return Some(Ok(Vec::new()));
            }
            // It is not stored, so an earlier attempt may still execute.
            Outcome::Done { answer: Answer::Error(text), .. }
                if request.is_in_doubt && text.starts_with(b"OVERLOAD") =>
            {
                shown(text)
            }
            Outcome::Done { answer, .. } => return Some(Ok(batcher.on_answer(answer))),
            Outcome::Accepted { .. } | Outcome::Status { .. } => "unexpected reply".to_owned(),
        };
        let len = request.len;
        // Callers tell stalls apart by their first word.
        Some(Err(if request.is_in_doubt { format!("{why}; the outcome of {len} writes is unknown") } else { why }))
    }

    /// Gives up a request that was never sent. Returns whether the slot had one.
    pub(super) fn try_split(&mut self, slot: Slot) -> bool {
        self.slots.get_mut(&slot).filter(|batcher| batcher.request.is_some()).map(Batcher::split).is_some()
    }

    /// Records that a slot's first write has ended.
    pub(super) fn record_ended(&mut self, slot: Slot) {
        if let Some(batcher) = self.slots.get_mut(&slot) {
            batcher.singles_left = batcher.singles_left.saturating_sub(1);
        }
    }
}

impl Batcher {
    fn begin(&mut self, commands: &[Command<'_>], now: Instant) {
        self.session = self.session.take().filter(|session| now.since(session.requested_at) < RENEW_AFTER);
        let mut bytes = Vec::new();
        match &mut self.session {
            None => lane::open_session(commands[0].routing_key()).encode_into(&mut bytes),
            Some(session) => {
                let mut transaction = Transaction::default();
                commands.iter().for_each(|command| transaction.push(command));
                session.batch_count += 1;
                let id = lane::encode(&session.lane, session.batch_count, session.deadline);
                let write = transaction.build().into_bytes();
                Carried { fence: None, request: Some(id.as_slice()) }.around(&write).encode_into(&mut bytes);
            }
        }
        self.request = Some(Request { bytes, len: commands.len(), created_at: now, is_in_doubt: false });
    }

    fn on_answer(&mut self, answer: Answer<'_>) -> Vec<Verdict> {
        let Some(Request { len, is_in_doubt, .. }) = self.request else { return Vec::new() };
        if let Some(verdicts) = verdicts_in(answer).filter(|verdicts| verdicts.len() == len) {
            self.request = None;
            return verdicts;
        }
        let why = match answer {
            // A lane stores the refusal of a lease, so that is the outcome of every attempt.
            Answer::Error(text) if is_passing(text) || !(is_in_doubt || text.starts_with(b"EXECUTED")) => {
                self.split();
                return Vec::new();
            }
            Answer::Error(text) => shown(text),
            _ => "unexpected reply".to_owned(),
        };
        *self = Self::default();
        (0..len).map(|_| Verdict::unknown(&why)).collect()
    }

    /// Lets the writes go one by one, so that each gets its own refusal or retry (B1).
    fn split(&mut self) {
        *self = Self { singles_left: self.request.as_ref().map_or(0, |request| request.len), ..Self::default() };
    }
}

impl Session {
    /// Reads the answer to [`lane::open_session`].
    fn open(answer: Answer<'_>, requested_at: Instant) -> Option<Self> {
        let Answer::Bulk(name) = answer else { return None };
        let opened_ms = session_of(name)?;
        let deadline = LogTime(opened_ms.saturating_mul(1_000_000)).after(SESSION_NS);
        // Other users must not be able to guess the name.
        let mut lane = name.to_vec();
        lane.extend(RandomState::new().hash_one(name).to_le_bytes());
        Some(Self { lane, deadline, requested_at, batch_count: 0 })
    }
}

/// Returns the first writes, as far as one batch can hold them.
fn batchable<'a>(queued: impl Iterator<Item = &'a [u8]>) -> Vec<Command<'a>> {
    let mut total_bytes = 0;
    let admit = |bytes: &'a [u8]| {
        total_bytes += bytes.len();
        let command = Command::decode(bytes).ok().filter(|_| total_bytes <= BYTES_MAX)?;
        (COMMANDS.contains(&command.descriptor().name) && Transaction::accepts(&command)).then_some(command)
    };
    queued.take(LEN_MAX).map_while(admit).collect()
}

/// Returns the verdict on each command of a transaction that has executed.
fn verdicts_in(answer: Answer<'_>) -> Option<Vec<Verdict>> {
    let Answer::Array { count, mut rest } = answer else { return None };
    let mut verdicts = Vec::new();
    for _ in 0..count {
        let (element, after) = Answer::read(rest)?;
        rest = after;
        verdicts.push(match element {
            Answer::Array { .. } | Answer::Map { .. } => return None,
            Answer::Error(text) => Verdict::Refused(shown(text)),
            _ => Verdict::Written,
        });
    }
    Some(verdicts)
}

fn shown(error: &[u8]) -> String {
    String::from_utf8_lossy(&reword(error)).into_owned()
}

const COMMANDS: [&str; 8] = ["xadd", "xtrim", "lpush", "rpush", "ltrim", "sadd", "zadd", "zincrby"];
/// Shorter queues are not worth a session and a stored reply.
const LEN_MIN: usize = 8;
/// The cluster stores the reply to so many `XADD`s with ids of up to 26 characters, so a retry learns the result of each.
const LEN_MAX: usize = ANSWER_BYTES_MAX / 32;
const BYTES_MAX: usize = 64 << 10;
const RENEW_AFTER: Duration = Duration::from_nanos(SESSION_NS / 2);

#[cfg(test)]
mod tests {
    use quorate_engine::ids::{Epoch, GroupId, LogIndex};
    use quorate_engine::machine::answer::AnswerSink;
    use quorate_engine::machine::collections;
    use quorate_engine::machine::command::Op;

    use super::*;
    use crate::client::{RefusedBy, Token, UnknownCause};

    const SLOT: Slot = Slot(0);
    const NOW: Instant = Instant(0);
    const LOST: Outcome<'static> = Outcome::Unknown(UnknownCause::ConnectionLost);

    fn push(value: &[u8]) -> Vec<u8> {
        collections::find("rpush").unwrap().encode([&b"list"[..], value].into_iter(), 0).into_bytes()
    }

    fn done(answer: Answer<'_>) -> Outcome<'_> {
        Outcome::Done { token: Token { group: GroupId(0), epoch: Epoch(1), index: LogIndex(1), loss_gen: 0 }, answer }
    }

    fn refused(code: RefusalCode) -> Outcome<'static> {
        Outcome::Refused(RefusedBy { code, ..RefusedBy::TIMED_OUT })
    }

    fn request(batches: &mut Batches, queued_len: usize, now: Instant) -> Option<Vec<u8>> {
        let write = push(b"v");
        batches.request(SLOT, std::iter::repeat_n(write.as_slice(), queued_len), now).map(<[u8]>::to_vec)
    }

    /// Returns the verdicts, a letter each; `None` if the request is to be sent again.
    fn judge(batches: &mut Batches, outcome: Outcome<'_>) -> Option<String> {
        let letter = |verdict: &Verdict| match verdict {
            Verdict::Written => 'w',
            Verdict::Refused(_) => 'r',
            _ => '?',
        };
        batches.judge(SLOT, outcome).unwrap().ok().map(|verdicts| verdicts.iter().map(letter).collect())
    }

    /// Opens a session, and returns the first batch.
    fn begin() -> (Batches, Vec<u8>) {
        let mut batches = Batches::default();
        assert_eq!(request(&mut batches, LEN_MIN - 1, NOW), None);
        request(&mut batches, LEN_MIN, NOW).unwrap();
        assert_eq!(judge(&mut batches, done(Answer::Bulk(b"5-7.-1"))).unwrap(), "");
        let batch = request(&mut batches, LEN_MIN, NOW).unwrap();
        (batches, batch)
    }

    /// Answers a batch whose second write fails.
    fn execute(batches: &mut Batches) -> Option<String> {
        let mut bytes = Vec::new();
        let mut sink = AnswerSink::into(&mut bytes);
        sink.array(LEN_MIN);
        sink.int(1);
        sink.error("WRONGTYPE");
        (2..LEN_MIN).for_each(|len| sink.count(len));
        judge(batches, done(Answer::read(&bytes).unwrap().0))
    }

    #[test]
    fn a_batch_ends_at_another_command_and_at_its_limits() {
        let (small, large, mut set) = (push(b"v"), push(&vec![0; BYTES_MAX]), Vec::new());
        Command::new(Op::Set, b"list").encode_into(&mut set);
        for other in [&set, &large] {
            assert_eq!(batchable([&small, other, &small].map(Vec::as_slice).into_iter()).len(), 1);
        }
        assert_eq!(batchable(std::iter::repeat(small.as_slice())).len(), LEN_MAX);
    }

    #[test]
    fn a_batch_in_doubt_is_repeated_unchanged_until_each_write_has_its_verdict() {
        let (mut batches, batch) = begin();
        assert!(Command::check(&batch).is_ok());
        for outcome in [refused(RefusalCode::NoQuorum), LOST, refused(RefusalCode::OutOfMemory)] {
            assert_eq!(judge(&mut batches, outcome), None);
            assert_eq!(request(&mut batches, LEN_MAX, NOW).unwrap(), batch);
        }
        assert_eq!(execute(&mut batches).unwrap(), "wrwwwwww");
        assert_ne!(request(&mut batches, LEN_MIN, NOW).unwrap(), batch, "the same writes get a new id");
    }

    #[test]
    fn the_writes_of_a_refused_batch_go_one_by_one() {
        for outcome in [refused(RefusalCode::OutOfMemory), done(Answer::Error(b"LEASEREQUIRED"))] {
            let (mut batches, _) = begin();
            assert_eq!(judge(&mut batches, outcome).unwrap(), "");
            for _ in 0..LEN_MIN {
                assert_eq!(request(&mut batches, LEN_MAX, NOW), None);
                assert!(batches.judge(SLOT, LOST).is_none());
                batches.record_ended(SLOT);
            }
            assert!(request(&mut batches, LEN_MAX, NOW).is_some());
        }
    }

    #[test]
    fn a_batch_that_may_have_executed_is_reported_and_not_split() {
        let unknown = Some("?".repeat(LEN_MIN));
        assert_eq!(judge(&mut begin().0, done(Answer::Error(b"EXECUTED"))), unknown);
        let (mut batches, _) = begin();
        assert_eq!(judge(&mut batches, LOST), None);
        assert_eq!(judge(&mut batches, done(Answer::Error(b"FORGOTTEN"))), unknown);
    }

    #[test]
    fn a_batch_in_doubt_waits_for_room_and_is_split_by_a_lease() {
        let (mut batches, batch) = begin();
        assert_eq!(judge(&mut batches, LOST), None);
        let stall = batches.judge(SLOT, done(Answer::Error(b"OVERLOAD 1000000")));
        assert!(matches!(stall, Some(Err(why)) if why.starts_with("OVERLOAD")));
        assert_eq!(request(&mut batches, LEN_MAX, NOW).unwrap(), batch);
        assert_eq!(judge(&mut batches, done(Answer::Error(b"LEASEREQUIRED"))).unwrap(), "");
        assert_eq!(request(&mut batches, LEN_MAX, NOW), None);
    }

    #[test]
    fn a_denied_session_ends_batching() {
        for outcome in [done(Answer::Error(b"NOPERM")), refused(RefusalCode::NotBuilt)] {
            let mut batches = Batches::default();
            request(&mut batches, LEN_MIN, NOW).unwrap();
            assert_eq!(judge(&mut batches, outcome).unwrap(), "");
            (0..LEN_MIN).for_each(|_| batches.record_ended(SLOT));
            assert_eq!(request(&mut batches, LEN_MAX, NOW), None);
        }
    }

    #[test]
    fn a_session_is_renewed_before_it_ends() {
        let (mut batches, _) = begin();
        execute(&mut batches).unwrap();
        let next = request(&mut batches, LEN_MIN, NOW.saturating_add(RENEW_AFTER)).unwrap();
        assert_eq!(Command::decode(&next).unwrap().op, Op::SessionTime);
    }
}
