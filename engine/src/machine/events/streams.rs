//! All streams of a group, as the state of a module. A snapshot carries each stream as one record, or in [`parts`].

mod parts;

use core::any::Any;
use core::ops::Bound;
use std::collections::{BTreeMap, BTreeSet};

use super::command::{List, Logged, Query};
use super::ledger::{AnyLedger, push_numbers};
use super::stream::{Entry, LEDGERS, Refused, Stream};
use super::{TIMESTAMP_MAX, answers};
use crate::base::ids::Slot;
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::descriptor::UNKNOWN;
use crate::machine::keys::key::Key;
use crate::machine::keys::kv::{Garbage, digest_of_record};
use crate::machine::keys::precopy::Trackers;
use crate::machine::legacy::Rules;
use crate::machine::module::{Append, Context, ModuleState};
use crate::machine::table::{AnyTable, Changed, Divisible, Part, Push, SLOT_BYTES_MAX, Totals};
use crate::util::id_map::IdMap;

const KIND: u8 = 16;
/// A stream's struct and the root nodes of its maps.
pub(super) const STREAM_OVERHEAD_BYTES: usize = 4096;
/// The leader appends no more releases after so many bytes until they are applied.
const RELEASE_BYTES_MAX: usize = 256 << 10;

/// Event counters of one or more streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventCounts {
    /// Events received: the sum of the others.
    pub received: u64,
    /// Released events.
    pub applied: u64,
    /// Events put on the side list.
    pub side: u64,
    /// Duplicates, and late events that were rejected.
    pub rejected: u64,
    /// Events in the buffer.
    pub held: u64,
}

impl EventCounts {
    /// Whether every received event is accounted for (I11).
    pub(crate) fn is_balanced(&self) -> bool {
        [self.applied, self.side, self.rejected].into_iter().try_fold(self.held, u64::checked_add)
            == Some(self.received)
    }

    /// Answers the row of a stream in a listing.
    pub(in crate::machine) fn answer_summary(self, name: &[u8], answer: &mut AnswerSink<'_>) {
        answer.map(6);
        answer.word("name");
        answer.bulk(name);
        let Self { received, applied, side, rejected, held } = self;
        for (name, count) in
            [("in", received), ("applied", applied), ("side", side), ("rejected", rejected), ("held", held)]
        {
            answer.word(name);
            answer.int(i64::try_from(count).unwrap_or(i64::MAX));
        }
    }

    fn combine(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            received: combine(self.received, other.received),
            applied: combine(self.applied, other.applied),
            side: combine(self.side, other.side),
            rejected: combine(self.rejected, other.rejected),
            held: combine(self.held, other.held),
        }
    }
}

impl core::iter::Sum for EventCounts {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(Self::default(), |sum, counts| sum.combine(counts, u64::wrapping_add))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Streams {
    rows: BTreeMap<Name, Row>,
    sums: Sums,
    /// The stream, ledger and key at which the scrub resumes.
    scrubbed: Option<(Name, usize, u128)>,
    scratch: Vec<u8>,
    trackers: Trackers<Part, Slot>,
    incoming: BTreeMap<Name, parts::Incoming>,
}

type Name = (Slot, Key);

#[derive(Debug)]
struct Row {
    stream: Box<Stream>,
    /// As of the stream's last entry.
    summary: Summary,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Summary {
    digest: u64,
    bytes: usize,
    reserved_bytes: usize,
    due: Option<LogTime>,
    counts: EventCounts,
}

/// Over the summaries of all rows.
#[derive(Debug, Default, PartialEq, Eq)]
struct Sums {
    digest: u64,
    used_bytes: usize,
    slot_bytes: IdMap<Slot, usize>,
    due: BTreeSet<(LogTime, Name)>,
    counts: EventCounts,
}

impl Row {
    fn verify_head(&self, name: &Name, scratch: &mut Vec<u8>) -> Result<(), Changed> {
        if Summary::of(name, &self.stream, scratch).digest == self.summary.digest { Ok(()) } else { Err(Changed) }
    }
}

impl Summary {
    fn of(name: &Name, stream: &Stream, scratch: &mut Vec<u8>) -> Self {
        scratch.clear();
        stream.encode_head(scratch);
        let bytes = STREAM_OVERHEAD_BYTES + 2 * (name.1.as_bytes().len() + scratch.len()) + stream.bytes();
        push_numbers(scratch, &stream.ledgers().map(|ledger| ledger.digest()));
        let digest = digest_of_record(KIND, name.1.as_bytes(), scratch);
        Self {
            digest,
            bytes,
            reserved_bytes: stream.buffer().reserved_bytes(),
            due: stream.due(),
            counts: stream.counts(),
        }
    }
}

impl Sums {
    /// Replaces the summary of a stream; the default stands for none.
    fn replace(&mut self, name: &Name, old: &Summary, new: &Summary) {
        self.digest = self.digest.wrapping_add(new.digest).wrapping_sub(old.digest);
        self.used_bytes = self.used_bytes + new.bytes + new.reserved_bytes - old.bytes - old.reserved_bytes;
        self.counts = self.counts.combine(new.counts, u64::wrapping_add).combine(old.counts, u64::wrapping_sub);
        let slot_bytes = self.slot_bytes.entry(name.0).or_default();
        *slot_bytes = *slot_bytes + new.bytes - old.bytes;
        if *slot_bytes == 0 {
            self.slot_bytes.remove(&name.0);
        }
        if old.due != new.due {
            old.due.map(|due| self.due.remove(&(due, name.clone())));
            new.due.map(|due| self.due.insert((due, name.clone())));
        }
    }
}

impl Streams {
    /// Returns the counters of all streams together.
    pub(crate) fn counts(&self) -> EventCounts {
        self.sums.counts
    }

    /// Iterates over the names and counters of a slot's streams in order, from `start` on.
    pub(in crate::machine) fn counts_from<'a>(
        &'a self,
        slot: Slot,
        start: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'a [u8], EventCounts)> + use<'a> {
        let start = if start == Bound::Unbounded { Bound::Included(&[][..]) } else { start };
        let rows = self.rows.range((start.map(|name| (slot, Key::new(name))), Bound::Unbounded));
        rows.take_while(move |(name, _)| name.0 == slot).map(|(name, row)| (name.1.as_bytes(), row.summary.counts))
    }

    fn get(&self, stream: &[u8]) -> Option<&Stream> {
        self.rows.get(&(slot_of(stream), Key::new(stream))).map(|row| &*row.stream)
    }

    fn in_slot(&self, slot: Slot) -> impl Iterator<Item = (&Name, &Row)> {
        self.rows.range((slot, Key::new(b""))..).take_while(move |(name, _)| name.0 == slot)
    }

    fn insert(&mut self, name: Name, stream: Stream) {
        let summary = Summary::of(&name, &stream, &mut self.scratch);
        self.sums.replace(&name, &Summary::default(), &summary);
        self.rows.insert(name, Row { stream: Box::new(stream), summary });
    }

    fn remove(&mut self, name: &Name) -> Option<Row> {
        self.rows.remove(name).inspect(|row| self.sums.replace(name, &row.summary, &Summary::default()))
    }

    /// Applies a command, creating the stream unless the command is refused.
    fn change(
        &mut self,
        name: Name,
        entry: &mut Entry<'_, '_>,
        logged: Logged<'_>,
        answer: &mut AnswerSink<'_>,
    ) -> Result<(), Refused> {
        let begin_journal = |stream: &mut Stream| {
            if self.trackers.is_tracking(name.0) {
                stream.ledgers_mut().into_iter().for_each(AnyLedger::begin_journal);
            }
        };
        if let Some(row) = self.rows.get_mut(&name) {
            begin_journal(&mut row.stream);
            // A refused event can still count as activity of its source.
            let result = execute(&mut row.stream, entry, logged, answer);
            let summary = Summary::of(&name, &row.stream, &mut self.scratch);
            assert!(summary.counts.is_balanced(), "I11: {:?}", summary.counts);
            self.sums.replace(&name, &core::mem::replace(&mut row.summary, summary), &summary);
            return result;
        } else if matches!(logged, Logged::Tick | Logged::Release { .. }) {
            answer.ok();
        } else if matches!(logged, Logged::Heartbeat(_)) {
            // A heartbeat passes the memory limit, so it must not create anything.
            return Err(Refused::NoStream);
        } else if entry.has_room {
            let mut stream = Stream::new(entry.context.at);
            begin_journal(&mut stream);
            execute(&mut stream, entry, logged, answer)?;
            self.insert(name, stream);
        } else {
            return Err(Refused::SlotFull);
        }
        Ok(())
    }
}

/// Applies a command to a stream, and wakes the readers of each list that has grown.
fn execute(
    stream: &mut Stream,
    entry: &mut Entry<'_, '_>,
    logged: Logged<'_>,
    answer: &mut AnswerSink<'_>,
) -> Result<(), Refused> {
    let before = [List::Applied, List::Side].map(|list| (list, stream.history().list(list).last()));
    match logged {
        Logged::Configure(changes) => stream.configure(entry, changes).map(|()| answer.ok())?,
        Logged::Add(event) => {
            let watermark = stream.sources().watermark();
            match stream.add(entry, &event)? {
                Some(admission) => answer.word(admission.word()),
                None => answer.error_with(|| {
                    format!("TOOLATE the timestamp is below the watermark {watermark}; raise IDLE or the sources' LAG, or set LATE")
                }),
            }
        }
        Logged::Heartbeat(heartbeat) => {
            stream.heartbeat(entry, &heartbeat)?;
            answers::number(answer, stream.sources().watermark());
        }
        Logged::Tick | Logged::Drop => {
            stream.tick(entry);
            answer.ok();
        }
        Logged::Release { created, position, write } => {
            stream.release(entry, (created, position), &write);
            answer.ok();
        }
    }
    for (list, _) in before.into_iter().filter(|(list, last)| stream.history().list(*list).last() > *last) {
        entry.context.wake(entry.stream, Some(answers::list_topic(list)));
    }
    Ok(())
}

impl ModuleState for Streams {
    fn table(&self) -> &dyn Divisible {
        self
    }

    fn table_mut(&mut self) -> &mut dyn Divisible {
        self
    }

    fn totals(&self) -> Totals {
        let Sums { digest, used_bytes, due, counts, .. } = &self.sums;
        let (running, next_due) = (usize::from(counts.held > 0), due.first().map(|(due, _)| *due));
        Totals { digest: *digest, used_bytes: *used_bytes, running, next_due, ..Totals::default() }
    }

    fn discard(&mut self, garbage: &mut Garbage) {
        let Self { rows, incoming, .. } = core::mem::take(self);
        rows.into_values().for_each(|row| row.stream.discard(garbage));
        incoming.into_values().for_each(|incoming| incoming.stream.discard(garbage));
    }

    fn inherit(&mut self, source: &mut dyn Any, slots: SlotRange, delay_ns: u64) -> Result<(), Changed> {
        let Self { rows, sums, .. } = source.downcast_mut().expect("the state of the same module");
        for (name, mut row) in rows.extract_if(.., |name, _| slots.contains(name.0)) {
            sums.replace(&name, &row.summary, &Summary::default());
            // The head is digested anew, which would hide damage. Items keep their digests.
            row.verify_head(&name, &mut self.scratch)?;
            row.stream.delay(delay_ns);
            self.insert(name, *row.stream);
        }
        Ok(())
    }

    fn apply(&mut self, context: &mut Context<'_>, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let name = (context.at.slot, Key::new(command.key));
        match Logged::of(command) {
            None => answer.error(UNKNOWN),
            Some(Logged::Drop) => {
                let dropped = self.remove(&name).map(|row| row.stream.discard(context.kv.garbage_mut()));
                answer.int(dropped.is_some().into());
                context.wake(command.key, None);
            }
            Some(logged) => {
                let has_room = self.sums.slot_bytes.get(&name.0).is_none_or(|bytes| *bytes < SLOT_BYTES_MAX);
                let wall = command.time.unsigned_abs().min(TIMESTAMP_MAX);
                let entry = &mut Entry { context, stream: command.key, wall, has_room, rules: Rules::of(command) };
                if let Err(refused) = self.change(name, entry, logged, answer) {
                    answer.error_with(|| refused.to_string());
                }
            }
        }
        if self.trackers.is_tracking(context.at.slot) {
            self.report_changes(&(context.at.slot, Key::new(command.key)));
        }
    }

    fn read(&self, time: LogTime, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        match Query::of(command) {
            Some(query) => answers::answer(self.get(command.key).unwrap_or(&Stream::default()), time, query, answer),
            None => answer.error(UNKNOWN),
        }
    }

    fn blocks_on(&self, command: &Command<'_>) -> Option<Vec<u8>> {
        answers::blocks_on(self.get(command.key).unwrap_or(&Stream::default()), Query::of(command)?)
    }

    fn due(&self, time: LogTime, max: usize, append: &mut Append<'_>) {
        let due = self.sums.due.iter().take_while(|(due, _)| *due <= time);
        let entries = due.flat_map(|(_, name)| {
            self.rows[name].stream.due_entries(name.1.as_bytes(), time).map(|entry| (name.0, entry))
        });
        let mut bytes = 0;
        for (slot, entry) in entries.take(max) {
            append(slot, &entry.command());
            bytes += entry.command().encoded_len();
            if bytes >= RELEASE_BYTES_MAX {
                break;
            }
        }
    }
}

impl AnyTable for Streams {
    fn has_kind(&self, kind: u8) -> bool {
        kind == KIND
    }

    fn has(&self, slot: Slot) -> bool {
        self.sums.slot_bytes.contains_key(&slot)
    }

    fn take(&self, slot: Slot, push: &mut Push<'_>) -> Result<(), Changed> {
        let mut bytes = Vec::new();
        for (name, row @ Row { stream, .. }) in self.in_slot(slot) {
            row.verify_head(name, &mut bytes)?;
            stream.ledgers().into_iter().try_for_each(|ledger| ledger.scrub(0, &mut { i64::MAX }).map(drop))?;
            bytes.clear();
            stream.encode(&mut bytes);
            push(KIND, name.1.as_bytes(), &bytes);
        }
        Ok(())
    }

    fn install(&mut self, slot: Slot, _kind: u8, name: &[u8], bytes: &[u8]) -> bool {
        let stream = Stream::decode(bytes).filter(|_| slot_of(name) == slot && self.get(name).is_none());
        stream.map(|stream| self.insert((slot, Key::new(name)), stream)).is_some()
    }

    fn clear(&mut self, slot: Slot) {
        for name in self.in_slot(slot).map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.remove(&name);
        }
    }

    fn delay(&mut self, ns: u64) {
        for (name, Row { stream, summary }) in &mut self.rows {
            stream.delay(ns);
            let delayed = Summary::of(name, stream, &mut self.scratch);
            self.sums.replace(name, &core::mem::replace(summary, delayed), &delayed);
        }
    }

    fn scrub(&mut self, budget: &mut i64) -> Result<bool, Changed> {
        let (first, first_ledger, first_key) = self.scrubbed.take().unwrap_or(((Slot(0), Key::new(b"")), 0, 0));
        for (name, row @ Row { stream, .. }) in self.rows.range(&first..) {
            let (mut ledger, mut key) = if *name == first { (first_ledger, first_key) } else { (0, 0) };
            while ledger < LEDGERS && *budget > 0 {
                (ledger, key) =
                    stream.ledgers()[ledger].scrub(key, budget)?.map_or((ledger + 1, 0), |key| (ledger, key));
            }
            if *budget <= 0 {
                self.scrubbed = Some((name.clone(), ledger, key));
                return Ok(false);
            }
            *budget -= 1;
            row.verify_head(name, &mut self.scratch)?;
        }
        Ok(true)
    }

    /// Also checks that a replica that installs a stream rebuilds the same sizes and timeouts.
    fn check(&self) {
        let (mut sums, mut bytes) = (Sums::default(), Vec::new());
        for (name, Row { stream, summary }) in &self.rows {
            bytes.clear();
            stream.encode(&mut bytes);
            let copy = Stream::decode(&bytes).expect("a stream decodes as it is encoded");
            assert_eq!(Summary::of(name, &copy, &mut bytes), *summary, "{name:?}");
            sums.replace(name, &Summary::default(), summary);
        }
        assert_eq!(sums, self.sums);
    }
}
