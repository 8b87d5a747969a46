//! Executes a command about every key of a partition in each of the groups that share it, and combines the answers.
//!
//! Clients address such commands to a partition, by the id of its first group. A cutover may replace groups while their parts are in
//! flight; only the slots that have no answer are then asked for again.
//!
//! # Bounds
//! One part per live group of the partition.

use super::{RoutingTable, StoredTask, Task};
use crate::base::ids::{EntryId, GroupId, Slot};
use crate::base::slots::SlotRange;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::command::{Command, Op};
use crate::machine::versions::codec;

/// One command in progress.
#[derive(Debug)]
pub struct Gather {
    task: StoredTask,
    partition: SlotRange,
    /// `None` while in flight.
    parts: Vec<(GroupId, SlotRange, Option<Vec<u8>>)>,
    /// No part has seen a greater epoch or index.
    seen: EntryId,
}

impl Gather {
    /// Begins a task that [`Router::admit`](super::Router::admit) has returned for this.
    #[must_use]
    pub fn new(table: &RoutingTable, task: &Task<'_>) -> Self {
        let first = table.first_group(task.group);
        let task = StoredTask::of(&Task { group: first, ..*task });
        Self { task, partition: table.slots_around(first), parts: Vec::new(), seen: EntryId::START }
    }

    /// Returns the parts to send now; to be called after each outcome. `None`: a flush has emptied some of a merged group's slots, and cannot be finished without
    /// emptying those again.
    pub fn next_parts(&mut self, table: &RoutingTable) -> Option<Vec<StoredTask>> {
        let (task, mut parts) = (self.task.task(), Vec::new());
        let cursor = scan_cursor(&task.command);
        let wanted = || table.groups_of(task.group).filter(|(_, slots)| cursor.is_none_or(|at| slots.contains(at)));
        let is_torn = |parts: &[(GroupId, SlotRange, Option<Vec<u8>>)], slots: &SlotRange| {
            let known = || parts.iter().filter(|(_, other, _)| slots.overlaps(*other));
            known().next().is_some()
                && known().all(|(.., answer)| answer.is_some())
                && slots.slots().any(|slot| known().all(|(_, other, _)| !other.contains(slot)))
        };
        while let Some((_, torn)) = wanted().find(|(_, slots)| cursor.is_none() && is_torn(&self.parts, slots)) {
            if task.command.op == Op::Flush {
                return None;
            }
            self.parts.retain(|(_, slots, _)| !slots.overlaps(torn));
        }
        for (group, slots) in wanted() {
            if self.parts.iter().any(|(_, other, _)| cursor.is_some() || other.overlaps(slots)) {
                continue;
            }
            self.parts.push((group, slots, None));
            let (mut bytes, key) =
                (Vec::new(), if task.command.op.is_keyless() { task.command.key } else { codec::key_in(slots.first) });
            Command { key, ..task.command }.encode_into(&mut bytes);
            let part = Task { level: task.level, after: task.after, ..Task::new(group, slots.first, &bytes) };
            parts.push(StoredTask::of(&part.readdressed(group)));
        }
        Some(parts)
    }

    /// Takes the answer of a group. A write that was only accepted has an empty one.
    pub fn record(&mut self, group: GroupId, id: EntryId, answer: &[u8]) {
        self.seen = EntryId { epoch: self.seen.epoch.max(id.epoch), index: self.seen.index.max(id.index) };
        self.parts.iter_mut().filter(|(of, ..)| *of == group).for_each(|(.., kept)| *kept = Some(answer.to_vec()));
    }

    /// Takes back a part that was not executed, because its group has been retired.
    pub fn forget(&mut self, group: GroupId) {
        self.parts.retain(|(of, ..)| *of != group);
    }

    /// Whether some keys may have been deleted already.
    #[must_use]
    pub fn may_have_written(&self) -> bool {
        self.task.task().command.op == Op::Flush && !self.parts.is_empty()
    }

    /// Returns the answer for the whole partition and what it has seen, if no part is in flight.
    #[must_use]
    pub fn answer(&self) -> Option<(EntryId, Vec<u8>)> {
        let parts = self.parts.iter().map(|(_, slots, answer)| Some((slots.first, slots.last, answer.as_deref()?)));
        let mut parts = parts.collect::<Option<Vec<_>>>()?;
        parts.sort_unstable();
        let (Command { op, number, .. }, mut out) = (self.task.task().command, Vec::new());
        if op == Op::RandomKey {
            // The groups choose their keys by the low bits.
            let first = usize::try_from(number >> 32).unwrap_or(0).checked_rem(parts.len())?;
            parts.rotate_left(first);
        }
        match parts[..] {
            [(_, last, answer)] if op == Op::Scan && last < self.partition.last => {
                continue_scan(answer, last, &mut out)
            }
            _ => combine(op, parts.iter().map(|(.., answer)| *answer), &mut out),
        }
        Some((self.seen, out))
    }
}

fn scan_cursor(command: &Command<'_>) -> Option<Slot> {
    (command.op == Op::Scan).then(|| Slot(u16::try_from(command.time & 0xFFFF).expect("masked to 16 bits")))
}

/// Copies the answer to a scan. If that has reached the `last` slot of its group, it goes on with the next one.
fn continue_scan(answer: &[u8], last: Slot, out: &mut Vec<u8>) {
    if let Some((Answer::Array { count: 3, rest }, _)) = Answer::read(answer)
        && let Some((Answer::Int(0), rest)) = Answer::read(rest)
        && let Some((Answer::Int(0), _)) = Answer::read(rest)
    {
        let mut sink = AnswerSink::into(out);
        sink.array(3);
        sink.int(i64::from(last.0) + 1);
        return out.extend_from_slice(rest);
    }
    out.extend_from_slice(answer);
}

/// Adds numbers and joins lists. An error wins; of other answers, the first that is not nil.
fn combine<'a>(op: Op, answers: impl Iterator<Item = &'a [u8]> + Clone, out: &mut Vec<u8>) {
    let read = || answers.clone().map(|answer| Answer::read(answer).map(|(answer, _)| answer));
    let numbers = read().map(|answer| if let Some(Answer::Int(number)) = answer { Some(number) } else { None });
    let lists =
        read().map(|answer| if let Some(Answer::Array { count, rest }) = answer { Some((count, rest)) } else { None });
    if let Some(numbers) = numbers.collect::<Option<Vec<i64>>>() {
        let numbers = numbers.into_iter();
        return AnswerSink::into(out).int(if op == Op::WaitAcks { numbers.min().unwrap_or(0) } else { numbers.sum() });
    }
    if let Some(lists) = lists.collect::<Option<Vec<_>>>() {
        AnswerSink::into(out).array(lists.iter().map(|(count, _)| *count as usize).sum());
        return lists.iter().for_each(|(_, members)| out.extend_from_slice(members));
    }
    let rank = |answer: &&[u8]| match Answer::read(answer) {
        Some((Answer::Error(_), _)) => 0,
        Some((Answer::Nil, _)) | None => 2,
        Some(_) => 1,
    };
    out.extend_from_slice(answers.min_by_key(rank).unwrap_or_default());
}
