//! The replies to writes with a [`Serial`], which every replica keeps until their sender has them.
//!
//! A sender that has lost a reply *inquires*. The inquiry is an entry itself, so its [`Verdict`] covers the whole log before it.
//! Receipts never decide what an entry does, so they are no part of the digest: replaying the commands of a log gives the same one.
//! Consecutive writes with equal short replies share one record, so a pipeline touches little memory.
//! They belong to the group rather than to a slot. A snapshot ends with them, and a successor gets all those of its sources.
//!
//! # Invariants
//! I1. A write that was executed has a receipt, is proposed, or has a number that is at most `forgotten` or `acknowledged`.
//! So a replica that lacks a receipt never denies its write.
//!
//! # Time and units
//! Logged time.
//!
//! # Bounds
//! [`BYTES_MAX`] for each sender; beyond that the oldest receipts are forgotten. So are those of a sender that has been idle for
//! [`REPLY_LIFETIME`]. Its few remaining bytes go after [`SENDER_LIFETIME`], when it cannot inquire any more.

mod encoding;

use core::num::NonZeroU128;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::base::ids::{EntryId, LogIndex};
use crate::base::planted;
use crate::base::time::{Instant, LogTime, nanos};
use crate::protocol::serial::{SenderId, Serial};
use crate::util::sync::hardware::{prefetch, touch_all};

pub(super) const BYTES_MAX: usize = 4 << 20;
/// The capacity that each queue of a sender keeps.
const KEPT_BYTES: usize = 64 << 10;
const REPLY_LIFETIME: Duration = Duration::from_secs(60);
/// Twice the longest request timeout.
const SENDER_LIFETIME: Duration = Duration::from_secs(2 * 3_600);
/// Idle senders are looked for when a sender's time passes a multiple of 2^36 ns, about a minute.
const SWEEP_BITS: u32 = 36;
/// The most writes that share a record.
const RUN_LEN_MAX: u32 = 64;
/// Only this many unacknowledged writes share records, so that [`BYTES_MAX`] also bounds the number of writes.
const SHARED_MAX: u64 = 4_096;
/// How many of the latest senders are loaded ahead: one for each other node of five.
const PREFETCHED_MAX: usize = 4;

/// The receipts of one group.
#[derive(Debug, Default)]
pub(super) struct Receipts {
    senders: Vec<Sender>,
    /// The writes that get their reply when they are settled, by the entry that proposed them.
    proposed: BTreeMap<LogIndex, Serial>,
    /// The time of the latest sender's last entry, and since when the host has found it unchanged.
    quiet: Option<(LogTime, Instant)>,
}

#[derive(Debug)]
struct Sender {
    id: SenderId,
    /// That of its last entry.
    time: LogTime,
    acknowledged: u64,
    /// The greatest number whose receipt was dropped before it was acknowledged.
    forgotten: u64,
    /// The greatest number that has had a receipt.
    newest: u64,
    /// In the order of the log, which is nearly always that of their numbers.
    receipts: VecDeque<Receipt>,
    answers: VecDeque<u8>,
    /// How many bytes have left `answers`.
    drained_bytes: usize,
    /// The answer of the last receipt, if it can be [`packed`].
    last_answer: Option<NonZeroU128>,
}

/// The receipts of `count` writes with consecutive numbers and entries, and one answer.
#[derive(Clone, Copy, Debug)]
struct Receipt {
    /// Of the first, like `id`.
    number: u64,
    id: EntryId,
    count: u32,
    /// Where its answer begins, counting the drained bytes.
    start: usize,
    /// 0 if the answer was too long to keep.
    len: usize,
}

/// The answer to an inquiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict<'a> {
    /// By this entry, with this answer.
    Executed(EntryId, &'a [u8]),
    /// It was not, and never will be.
    Unexecuted,
    /// The database has yet to decide on it.
    Proposed,
    /// It may have been, but its receipt is gone.
    Forgotten,
}

impl Receipts {
    /// Keeps the reply to a write. An empty `answer` stands for one that is not known.
    #[inline]
    pub(super) fn record(&mut self, serial: Serial, (id, time): (EntryId, LogTime), answer: &[u8]) {
        let sender = self.sender_at(serial.sender(), time);
        sender.acknowledged = sender.acknowledged.max(serial.acknowledged());
        sender.push(serial.number(), id, answer);
    }

    /// Loads the senders that [`Receipts::record`] is likely to need.
    #[inline]
    pub(super) fn prefetch_senders(&self) {
        self.senders.iter().rev().take(PREFETCHED_MAX).for_each(touch_all);
    }

    /// Starts loading their last receipts. It waits for the senders, so other work should come between.
    #[inline]
    pub(super) fn prefetch_queues(&self) {
        for Sender { receipts, .. } in self.senders.iter().rev().take(PREFETCHED_MAX) {
            receipts.back().into_iter().for_each(|last| prefetch(last));
        }
    }

    /// Drops the receipt of a write that has been reverted.
    pub(super) fn undo(&mut self, serial: Serial) {
        for sender in self.senders.iter_mut().filter(|it| it.id == serial.sender()) {
            sender.receipts = sender.each().filter(|receipt| receipt.number != serial.number()).collect();
            sender.last_answer = None;
        }
    }

    pub(super) fn record_proposed(&mut self, serial: Serial, index: LogIndex) {
        self.proposed.insert(index, serial);
    }

    /// Takes the serial of the write that entry `index` has proposed.
    pub(super) fn take_proposed(&mut self, index: LogIndex) -> Serial {
        self.proposed.remove(&index).unwrap_or(Serial::NONE)
    }

    /// Returns what became of a write. Its answer is copied to `answer`.
    pub(super) fn verdict<'a>(&self, serial: Serial, answer: &'a mut Vec<u8>) -> Verdict<'a> {
        let (id, number) = (serial.sender(), serial.number());
        let sender = self.senders.iter().find(|sender| sender.id == id);
        let receipt = sender.and_then(|sender| sender.find(number));
        match (sender, receipt.filter(|_| !planted::is(planted::router::RECEIPT_IGNORED))) {
            (Some(sender), Some(receipt)) if receipt.len > 0 => {
                answer.clear();
                answer.extend(sender.answer_of(&receipt));
                Verdict::Executed(receipt.id, answer)
            }
            (_, Some(_)) => Verdict::Forgotten,
            _ if self.proposed.values().any(|it| (it.sender(), it.number()) == (id, number)) => Verdict::Proposed,
            (Some(sender), None) if number <= sender.forgotten.max(sender.acknowledged) => Verdict::Forgotten,
            (_, None) => Verdict::Unexecuted,
        }
    }

    /// Adds the receipts of a retired group, whose clock is `delay_ns` behind. It has no proposals.
    pub(super) fn inherit(&mut self, source: &Self, delay_ns: u64) {
        for theirs in &source.senders {
            let time = theirs.time.after(delay_ns);
            let at = self.position_of(theirs.id, time);
            let own = &mut self.senders[at];
            own.time = own.time.max(time);
            own.acknowledged = own.acknowledged.max(theirs.acknowledged);
            own.forgotten = own.forgotten.max(theirs.forgotten);
            // The sources of a merge may have inherited the same ones.
            let known: BTreeSet<u64> = own.each().map(|receipt| receipt.number).collect();
            for receipt in theirs.each().filter(|receipt| !known.contains(&receipt.number)) {
                own.push(receipt.number, receipt.id, &theirs.answer_of(&receipt).collect::<Vec<_>>());
            }
        }
    }

    /// Returns a sender that has an entry at `time`.
    #[inline]
    fn sender_at(&mut self, id: SenderId, time: LogTime) -> &mut Sender {
        let is_recent = |sender: &Sender| sender.id == id && sender.time.0 >> SWEEP_BITS == time.0 >> SWEEP_BITS;
        let at = self.senders.iter().rposition(is_recent).unwrap_or_else(|| {
            self.sweep(time);
            self.position_of(id, time)
        });
        let sender = &mut self.senders[at];
        sender.time = time;
        sender
    }

    /// Adds the sender if it is new.
    fn position_of(&mut self, id: SenderId, time: LogTime) -> usize {
        self.senders.iter().position(|sender| sender.id == id).unwrap_or_else(|| {
            self.senders.push(Sender::new(id, time));
            self.senders.len() - 1
        })
    }

    #[cold]
    fn sweep(&mut self, time: LogTime) {
        let is_idle = |sender: &Sender, lifetime| sender.time.after(nanos(lifetime)) < time;
        self.senders.retain(|sender| !is_idle(sender, SENDER_LIFETIME));
        self.senders.iter_mut().filter(|sender| is_idle(sender, REPLY_LIFETIME)).for_each(Sender::forget);
    }

    /// Gives back the capacity of a burst. Forgets the replies once there has been no new one for [`REPLY_LIFETIME`] of the host's
    /// clock, because no entry comes to sweep them.
    pub(super) fn release_idle(&mut self, now: Instant) {
        let Some(latest) = self.senders.iter().map(|sender| sender.time).max() else { return };
        let (_, since) = *self.quiet.insert(self.quiet.filter(|(time, _)| *time == latest).unwrap_or((latest, now)));
        for sender in &mut self.senders {
            if now.since(since) > REPLY_LIFETIME {
                sender.forget();
            }
            sender.receipts.shrink_to((4 * sender.receipts.len()).max(KEPT_BYTES / size_of::<Receipt>()));
            sender.answers.shrink_to((4 * sender.answers.len()).max(KEPT_BYTES));
        }
    }
}

impl Sender {
    fn new(id: SenderId, time: LogTime) -> Self {
        let (receipts, answers) = Default::default();
        Self {
            id,
            time,
            acknowledged: 0,
            forgotten: 0,
            newest: 0,
            receipts,
            answers,
            drained_bytes: 0,
            last_answer: None,
        }
    }

    fn forget(&mut self) {
        let forgotten = self.forgotten.max(self.newest).max(self.acknowledged);
        *self = Self { forgotten, ..Self::new(self.id, self.time) };
    }

    #[inline]
    fn push(&mut self, number: u64, id: EntryId, answer: &[u8]) {
        self.newest = self.newest.max(number);
        let short = packed(answer);
        if core::mem::replace(&mut self.last_answer, short) == short
            && short.is_some()
            && number.saturating_sub(self.acknowledged) <= SHARED_MAX
            && let Some(last) = self.receipts.back_mut().filter(|last| last.is_continued_by(number, id))
        {
            last.count += 1;
        } else {
            self.push_record(number, id, answer);
        }
    }

    fn push_record(&mut self, number: u64, id: EntryId, answer: &[u8]) {
        let answer = if answer.len() <= BYTES_MAX { answer } else { &[] };
        let end = self.drained_bytes + self.answers.len();
        while let Some(&first) = self.receipts.front() {
            let bytes = self.receipts.len() * size_of::<Receipt>() + (end - first.start) + answer.len();
            if first.last_number() > self.acknowledged {
                if bytes <= BYTES_MAX {
                    break;
                }
                self.forgotten = self.forgotten.max(first.last_number());
            }
            self.receipts.pop_front();
        }
        let start = self.receipts.front().map_or(end, |first| first.start);
        if start > self.drained_bytes {
            self.answers.drain(..start - self.drained_bytes);
            self.drained_bytes = start;
        }
        self.receipts.push_back(Receipt { number, id, count: 1, start: end, len: answer.len() });
        self.answers.extend(answer);
    }

    /// Iterates over the receipts, one for each write.
    fn each(&self) -> impl Iterator<Item = Receipt> {
        self.receipts.iter().flat_map(|receipt| (0..receipt.count).map(|offset| receipt.nth(offset.into())))
    }

    fn find(&self, number: u64) -> Option<Receipt> {
        if number > self.newest {
            return None;
        }
        let likely = self.receipts.get(self.receipts.partition_point(|receipt| receipt.last_number() < number));
        let found =
            likely.into_iter().chain(&self.receipts).find(|it| (it.number..=it.last_number()).contains(&number));
        found.map(|receipt| receipt.nth(number - receipt.number))
    }

    fn answer_of(&self, receipt: &Receipt) -> impl Iterator<Item = u8> {
        let start = receipt.start - self.drained_bytes;
        self.answers.range(start..start + receipt.len).copied()
    }
}

impl Receipt {
    fn last_number(&self) -> u64 {
        self.number + u64::from(self.count - 1)
    }

    #[inline]
    fn is_continued_by(&self, number: u64, id: EntryId) -> bool {
        let count = Some(u64::from(self.count));
        self.count < RUN_LEN_MAX
            && number.checked_sub(self.number) == count
            && id.index.0.checked_sub(self.id.index.0) == count
            && id.epoch == self.id.epoch
    }

    fn nth(&self, offset: u64) -> Self {
        let id = EntryId { index: LogIndex(self.id.index.0 + offset), ..self.id };
        Self { number: self.number + offset, id, count: 1, ..*self }
    }
}

/// Returns a number that only this answer has, if it is short.
#[inline]
fn packed(answer: &[u8]) -> Option<NonZeroU128> {
    let short = Some(answer).filter(|answer| answer.len() < size_of::<u128>())?;
    NonZeroU128::new(short.iter().fold(1, |packed, byte| packed << 8 | u128::from(*byte)))
}

#[cfg(test)]
mod tests;
