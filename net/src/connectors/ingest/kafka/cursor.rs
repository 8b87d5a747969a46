//! How far one Kafka partition has been read, and whether it still continues from there.
//!
//! The sequence of a [`Position`] is the offset of the next record. Reading resumes a little earlier, at a record that was seen
//! before. If that is newer than all seen so far, the partition has been rewritten. This also gets the whole batch around the
//! position from brokers like Tansu, which skip a batch when asked for an offset inside it.

use std::ops::Range;

use super::super::{Event, Position};
use crate::connectors::kafka::BrokerError;

pub(super) struct Cursor {
    /// With the newest timestamp so far.
    seen: Position,
    /// Whether nothing has been stored yet. Records that were gone before the reader began are not its losses.
    is_new: bool,
    /// The committed offsets that the leader had last.
    offsets: Option<Range<u64>>,
    fetch: Option<Fetch>,
    /// Checks in a row between which a partition with unread records did not advance.
    idle_checks: u8,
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
        Self { seen, is_new: stored.is_none(), offsets: None, fetch: None, idle_checks: 0, failure: None }
    }

    /// Starts a partition that was added while the topic was being read.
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
        if self.idle_checks >= IDLE_CHECKS_MAX {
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

    /// Returns where the consumer must seek to, if it has no position and the offsets are known.
    pub(super) fn resume(&mut self) -> Option<u64> {
        (self.fetch.is_none() && self.offsets.is_some()).then(|| self.go_back(1))
    }

    /// Returns the position behind a record, if the record is to be applied.
    pub(super) fn record_fetched(&mut self, offset: u64, time_ns: u64) -> Result<Option<Position>, BrokerError> {
        let (seen, Some(fetch)) = (self.seen, &mut self.fetch) else { return Ok(None) };
        if offset < fetch.next || (offset < seen.sequence && time_ns > seen.time_ns) {
            return Err(self.rewound(&format!("has a new record at offset {offset}")));
        }
        fetch.has_overlap |= offset < seen.sequence;
        if !fetch.has_overlap || offset < seen.sequence {
            return Ok(None);
        }
        self.seen = Position { sequence: offset + 1, time_ns: time_ns.max(seen.time_ns), ..seen };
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
            "offset {} is out of range: Kafka partition {} {symptom}; the topic was deleted, recreated or truncated, and new \
             records would be dropped as duplicates; read it from the start with a new --source",
            self.seen.sequence,
            self.partition()
        ))
    }

    pub(super) fn next_offset(&self) -> u64 {
        self.seen.sequence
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
const IDLE_CHECKS_MAX: u8 = 4;

#[cfg(test)]
mod tests {
    use super::*;

    fn resumed_at(sequence: u64) -> Cursor {
        let mut cursor = Cursor::new(0, Some(Position { sequence, time_ns: 5, partition: Some(0) }));
        assert!(cursor.record_offsets(0..200).is_none());
        assert_eq!(cursor.resume(), Some(sequence - 1));
        cursor
    }

    fn poll(cursor: &mut Cursor, position: u64) -> Result<Option<Step>, String> {
        Ok(cursor.record_poll(Poll { position, end: Some(200), is_empty: false })?)
    }

    fn is_applied(cursor: &mut Cursor, offset: u64, time_ns: u64) -> Result<bool, String> {
        Ok(cursor.record_fetched(offset, time_ns)?.is_some())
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
        (0..IDLE_CHECKS_MAX).for_each(|_| _ = cursor.record_offsets(0..200));
        assert!(cursor.failure().unwrap().contains("may read the topic"));
        assert!(matches!(poll(&mut cursor, 7), Ok(Some(Step::Skip(Position { sequence: 7, .. })))));
        cursor.record_offsets(0..200);
        assert_eq!(cursor.failure(), None);
    }
}
