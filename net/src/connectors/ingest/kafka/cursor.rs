//! How far one Kafka partition has been read, and whether it still continues from there.
//!
//! The sequence of a [`Position`] is the offset of the next record. Reading resumes a little earlier, at a record that was seen
//! before. If its [`Stamp`] is newer than all seen so far, the partition has been rewritten. This also gets the whole batch around
//! the position from brokers like Tansu, which skip a batch when asked for an offset inside it.

use std::ops::Range;

use krafka::{ConsumerRecord, TimestampType};

use super::super::{Event, Position};
use super::CANNOT_TELL;
use crate::connectors::kafka::BrokerError;

pub(super) struct Cursor {
    /// Its time encodes the newest [`Stamp`] so far.
    seen: Position,
    /// Whether nothing has been stored yet. Records that were gone before the reader began are not its losses.
    is_new: bool,
    /// The committed offsets that the leader had last.
    offsets: Option<Range<u64>>,
    fetch: Option<Fetch>,
    /// Checks since a partition with unread records last advanced.
    idle_checks: u8,
    /// Fetches since then that had room for it.
    empty_fetches: u8,
    failure: Option<String>,
}

struct Fetch {
    /// The consumer's position.
    next: u64,
    /// Whether it is known that no record lies between `seen` and where fetching began.
    has_overlap: bool,
}

impl Cursor {
    pub(super) fn new(partition: i32, stored: Option<Position>) -> Self {
        let seen = stored.unwrap_or(Position { sequence: 0, time_ns: 0, partition: Some(partition) });
        Self {
            seen,
            is_new: stored.is_none(),
            offsets: None,
            fetch: None,
            idle_checks: 0,
            empty_fetches: 0,
            failure: None,
        }
    }

    /// Starts a partition that was added after the first run of this reader began.
    pub(super) fn added(partition: i32) -> Self {
        Self { is_new: false, ..Self::new(partition, None) }
    }

    /// Forgets the consumer's position.
    pub(super) fn pause(&mut self) {
        self.fetch = None;
    }

    pub(super) fn fail(&mut self, why: &str) {
        self.failure = Some(format!("cannot read Kafka partition {}: {why}", self.partition()));
    }

    /// Takes the offsets that the leader has. Returns the event for those that were skipped, if any.
    pub(super) fn record_offsets(&mut self, offsets: Range<u64>) -> Option<Event> {
        let (first, start) = (self.seen.sequence, offsets.start);
        let has_unread = self.lag() > Some(0);
        self.idle_checks = if has_unread { self.idle_checks.saturating_add(self.is_fetching().into()) } else { 0 };
        self.fetch.take_if(|fetch| fetch.next < start);
        (self.seen.sequence, self.offsets, self.failure) = (first.max(start), Some(offsets), None);
        if !self.is_starved() {
            self.empty_fetches = 0;
        } else if self.empty_fetches >= EMPTY_FETCHES_MAX {
            let at = self.seen.sequence;
            self.fail(&format!(
                "its leader delivers no valid batch at offset {at}; check that this user may read the topic, and the \
                 broker's log"
            ));
        }
        if std::mem::take(&mut self.is_new) {
            return Some(Event::Vacant(self.seen));
        }
        (first < start).then(|| {
            let (last, partition) = (start - 1, self.partition());
            let why = format!(
                "lost offsets {first} to {last} of Kafka partition {partition}: they are out of range, as the topic \
                 discarded them unread; raise its retention"
            );
            Event::Gap { why, position: Some(self.seen) }
        })
    }

    /// Notes that a fetch brought nothing, although no other partition took its room.
    pub(super) fn record_empty_fetch(&mut self) {
        self.empty_fetches = self.empty_fetches.saturating_add(1);
    }

    /// Returns where the consumer must seek to, if it has no position and the offsets are known.
    pub(super) fn resume(&mut self) -> Option<u64> {
        (self.fetch.is_none() && self.offsets.is_some()).then(|| self.go_back(1))
    }

    /// Returns the position behind a record, if the record is to be applied.
    pub(super) fn record_fetched(&mut self, offset: u64, stamp: Stamp) -> Result<Option<Position>, BrokerError> {
        let (seen, Some(fetch)) = (self.seen, &mut self.fetch) else { return Ok(None) };
        let newest = Stamp::decode(seen.time_ns);
        if offset < fetch.next || (offset < seen.sequence && stamp.is_after(newest)) {
            return Err(self.rewound(&format!("has a new record at offset {offset}")));
        }
        fetch.has_overlap |= offset < seen.sequence;
        if !fetch.has_overlap || offset < seen.sequence {
            return Ok(None);
        }
        self.seen = Position { sequence: offset + 1, time_ns: stamp.join(newest).encode(), ..seen };
        Ok(Some(self.seen))
    }

    /// Takes the consumer's position after the records of a poll, and the committed end if the leader has sent one.
    pub(super) fn record_poll(&mut self, poll: Poll) -> Result<Option<Step>, BrokerError> {
        let (seen, Some(fetch), Some(offsets)) = (self.seen.sequence, &mut self.fetch, &mut self.offsets) else {
            return Ok(None);
        };
        offsets.end = offsets.end.max(poll.end.unwrap_or(0));
        if poll.position < fetch.next {
            return Err(self.rewound(&format!("was cut at offset {}", poll.position)));
        }
        let has_moved = poll.position > fetch.next;
        if has_moved {
            self.idle_checks = 0;
        }
        if !fetch.has_overlap {
            let (is_answered, distance) = (has_moved || (poll.is_empty && poll.end.is_some()), seen - fetch.next);
            return Ok(is_answered.then(|| Step::Seek(self.go_back(distance.saturating_mul(LOOK_BACK_FACTOR)))));
        }
        fetch.next = poll.position;
        self.seen.sequence = seen.max(poll.position);
        Ok((poll.position > seen).then_some(Step::Skip(self.seen)))
    }

    pub(super) fn rewound(&self, symptom: &str) -> BrokerError {
        BrokerError::Fatal(format!(
            "offset {} is out of range: Kafka partition {} {symptom}; the topic was deleted, recreated or truncated; \
             {CANNOT_TELL}",
            self.seen.sequence,
            self.partition()
        ))
    }

    pub(super) fn next_offset(&self) -> u64 {
        self.seen.sequence
    }

    /// Whether it has had unread records from one check to the next, and has not advanced since.
    pub(super) fn is_starved(&self) -> bool {
        self.idle_checks >= 2
    }

    pub(super) fn is_fetching(&self) -> bool {
        self.fetch.is_some()
    }

    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    pub(super) fn lag(&self) -> Option<u64> {
        self.offsets.as_ref().map(|offsets| offsets.end.saturating_sub(self.seen.sequence))
    }

    fn partition(&self) -> i32 {
        self.seen.partition.unwrap_or_default()
    }

    fn go_back(&mut self, distance: u64) -> u64 {
        let start = self.offsets.as_ref().map_or(0, |offsets| offsets.start);
        let next = self.seen.sequence.saturating_sub(distance).max(start);
        self.fetch = Some(Fetch { next, has_overlap: next == start });
        next
    }
}

/// What compaction preserves about the age of a record. Each part is 0 if it is unknown.
#[derive(Clone, Copy)]
pub(super) struct Stamp {
    time_ms: u64,
    /// The epoch of the leader that appended it, plus one. Only a later leader rewrites an offset.
    epoch: u64,
}

impl Stamp {
    pub(super) fn of(record: &ConsumerRecord) -> Self {
        // With `LogAppendTime`, the library gives the producer's time until the cleaner replaces that with the broker's.
        let time_ms = if record.timestamp_type == TimestampType::CreateTime { record.timestamp } else { 0 };
        let epoch = record.leader_epoch.map_or(0, |epoch| i64::from(epoch) + 1);
        Self {
            time_ms: time_ms.max(0).cast_unsigned().min(u64::MAX / NS_PER_MS),
            epoch: epoch.max(0).cast_unsigned().min(NS_PER_MS - 1),
        }
    }

    /// Clusters store the result. The epoch is in the nanoseconds, which Kafka lacks and older releases left at 0.
    fn encode(self) -> u64 {
        (self.time_ms * NS_PER_MS).saturating_add(self.epoch)
    }

    fn decode(time_ns: u64) -> Self {
        Self { time_ms: time_ns / NS_PER_MS, epoch: time_ns % NS_PER_MS }
    }

    fn join(self, other: Self) -> Self {
        Self { time_ms: self.time_ms.max(other.time_ms), epoch: self.epoch.max(other.epoch) }
    }

    fn is_after(self, newest: Self) -> bool {
        self.time_ms > newest.time_ms || (newest.epoch > 0 && self.epoch > newest.epoch)
    }
}

#[derive(Clone, Copy)]
pub(super) struct Poll {
    pub(super) position: u64,
    pub(super) end: Option<u64>,
    /// Whether no partition of the leader had records.
    pub(super) is_empty: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Seek(u64),
    /// Markers, aborted records or compacted offsets lie before this position.
    Skip(Position),
}

const LOOK_BACK_FACTOR: u64 = 8;
const EMPTY_FETCHES_MAX: u8 = 2;
const NS_PER_MS: u64 = 1_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    fn resumed_at(sequence: u64) -> Cursor {
        let mut cursor = Cursor::new(0, Some(Position { sequence, time_ns: 5 * NS_PER_MS, partition: Some(0) }));
        assert!(cursor.record_offsets(0..200).is_none());
        assert_eq!(cursor.resume(), Some(sequence - 1));
        cursor
    }

    fn poll(cursor: &mut Cursor, position: u64) -> Result<Option<Step>, String> {
        Ok(cursor.record_poll(Poll { position, end: Some(200), is_empty: false })?)
    }

    fn is_applied(cursor: &mut Cursor, offset: u64, time_ms: u64) -> Result<bool, String> {
        // The stored position has no epoch, like that of an older release.
        Ok(cursor.record_fetched(offset, Stamp { time_ms, epoch: 3 })?.is_some())
    }

    #[test]
    fn nothing_is_applied_until_a_fetch_overlaps_what_was_seen() {
        let mut cursor = resumed_at(100);
        assert_eq!(is_applied(&mut cursor, 150, 6), Ok(false));
        assert_eq!(poll(&mut cursor, 151), Ok(Some(Step::Seek(92))));
        assert_eq!(is_applied(&mut cursor, 95, 5), Ok(false));
        assert_eq!(is_applied(&mut cursor, 100, 6), Ok(true));
        assert_eq!(poll(&mut cursor, 101), Ok(None));
        assert_eq!(cursor.lag(), Some(99));
    }

    #[test]
    fn a_rewritten_or_truncated_partition_is_an_error() {
        assert!(is_applied(&mut resumed_at(100), 99, 6).unwrap_err().contains("new record at offset 99"));
        assert!(poll(&mut resumed_at(100), 90).unwrap_err().contains("cut at offset 90"));
    }

    #[test]
    fn a_partition_that_delivers_nothing_fails_until_it_does() {
        let mut cursor = resumed_at(1);
        (0..100).for_each(|_| _ = cursor.record_offsets(0..200));
        assert!(cursor.is_starved() && cursor.failure().is_none(), "other partitions may have filled each fetch");
        (0..EMPTY_FETCHES_MAX).for_each(|_| cursor.record_empty_fetch());
        cursor.record_offsets(0..200);
        assert!(cursor.failure().unwrap().contains("may read the topic"));
        assert!(matches!(poll(&mut cursor, 7), Ok(Some(Step::Skip(Position { sequence: 7, .. })))));
        cursor.record_offsets(0..200);
        assert_eq!(cursor.failure(), None);
    }
}
