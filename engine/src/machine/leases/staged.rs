//! Writes that are buffered under a lease and applied atomically when it is released.
//!
//! The release entry executes them in arrival order. If the lease ends in any other way, they are dropped. Each write
//! answers `QUEUED`, because its result is not yet known.
//!
//! # Time and units
//! Key time. A time to live counts from the write's arrival, which preserves absolute deadlines.
//!
//! # Bounds
//! [`STAGED_MAX`] writes per lease, because replicas execute them without interruption. Their eventual memory is
//! reserved on arrival.

use core::ops::Bound;

use super::lease::{At, shown};
use crate::base::ids::Slot;
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, push_item};
use crate::machine::growth::growth_max;
use crate::machine::table::{AnyTable as _, Record, Table, numbers};

/// Most writes that are staged under one lease.
pub const STAGED_MAX: u64 = 50_000;

/// The reply to a staged write.
pub const QUEUED: &str = "QUEUED";

/// A write as it is encoded, and when it came.
#[derive(Debug)]
pub(in crate::machine) struct Staged {
    pub(in crate::machine) time: LogTime,
    command: Box<[u8]>,
}

impl Staged {
    pub(in crate::machine) fn command(&self) -> Command<'_> {
        Command::decode(&self.command).expect("checked before it was staged")
    }
}

impl Record for Staged {
    const KIND: u8 = 5;

    fn delay(&mut self, ns: u64) {
        self.time = self.time.after(ns);
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.time.0.to_le_bytes());
        out.extend_from_slice(&self.command);
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let ([time], command) = numbers(bytes)?;
        let is_one = Command::check(command).is_ok_and(|command| command.is_deferrable());
        is_one.then(|| Self { time: LogTime(time), command: command.into() })
    }

    fn due(&self) -> Option<LogTime> {
        None
    }

    fn reserved_bytes(&self) -> usize {
        growth_max(&self.command())
    }
}

/// Keeps a write aside that is under the lease of `resource`.
pub(in crate::machine) fn stage(
    staged: &mut Table<Staged>,
    At { slot, time, .. }: At,
    resource: &[u8],
    command: &Command<'_>,
    answer: &mut AnswerSink<'_>,
) {
    let last = of(staged, slot, resource).next_back().and_then(|(name, _)| name.last_chunk().copied());
    let number = last.map_or(0, |last| u64::from_be_bytes(last) + 1);
    if number >= STAGED_MAX {
        return answer.error_with(|| {
            format!(
                "ERR {} has {STAGED_MAX} staged writes, which is the most: release its lease first",
                shown(resource)
            )
        });
    }
    if staged.is_full(slot) {
        return answer
            .error("OVERLOAD the writes that are staged in this slot take too much memory: release a lease first");
    }
    let mut bytes = Vec::with_capacity(command.encoded_len());
    command.encode_into(&mut bytes);
    staged.change(slot, &name(resource, number), |record| {
        *record = Some(Staged { time, command: bytes.into() });
    });
    answer.word(QUEUED);
}

/// Takes all writes that were staged under the lease of `resource`, in the order in which they came.
pub(in crate::machine) fn take(staged: &mut Table<Staged>, slot: Slot, resource: &[u8]) -> Vec<Staged> {
    if !staged.has(slot) {
        return Vec::new();
    }
    let count = of(staged, slot, resource).count() as u64;
    (0..count).filter_map(|number| staged.change(slot, &name(resource, number), Option::take)).collect()
}

pub(in crate::machine) fn of<'a>(
    staged: &'a Table<Staged>,
    slot: Slot,
    resource: &[u8],
) -> impl DoubleEndedIterator<Item = (&'a [u8], &'a Staged)> + use<'a> {
    let (first, last) = (name(resource, 0), name(resource, u64::MAX));
    staged.range(slot, (Bound::Included(&first), Bound::Included(&last)))
}

/// Returns the most bytes of the record of a write: its name, and itself.
pub(in crate::machine) fn bytes_of(command: &Command<'_>) -> usize {
    NAME_OVERHEAD_BYTES + command.routing_key().len() + size_of::<LogTime>() + command.encoded_len()
}

/// Bytes of a name beside the resource: its length, and a number.
const NAME_OVERHEAD_BYTES: usize = 12;

/// Returns the name of the `number`-th write: those of a resource lie together, in order.
fn name(resource: &[u8], number: u64) -> Vec<u8> {
    let mut name = Vec::with_capacity(NAME_OVERHEAD_BYTES + resource.len());
    push_item(&mut name, resource);
    name.extend_from_slice(&number.to_be_bytes());
    name
}
