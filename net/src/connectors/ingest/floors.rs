//! Frees the cluster's records of a Kafka partition that lie below its checkpoint; see [`floor`].
//!
//! Each partition is a source, so without this a topic would keep a record for every pair of a partition and a slot.

use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{GroupId, Slot};
use quorate_engine::machine::floor;
use quorate_engine::slots::SlotMap;

use super::Position;
use crate::connectors::feed::WRITES_MAX;

/// A partition's floor is raised after this many writes, or four for each group if that is more.
const WRITES_MIN: u64 = 1024;
/// It is also raised after this many checks without a write, and as often while the cluster is full.
const QUIET_CHECKS: u32 = 10;
/// A check raises no further floor while this many commands are in flight.
const IN_FLIGHT_MAX: usize = 512;

/// Decides when floors are raised. Losing one loses nothing but memory.
pub(super) struct Floors {
    /// `None` if the cluster takes none.
    map: Option<SlotMap>,
    partitions: FlatMap<i32, Partition>,
    in_flight: usize,
}

/// What has happened in a Kafka partition since its floor was raised.
#[derive(Default)]
struct Partition {
    writes: u64,
    quiet_checks: u32,
    /// The checkpoint covers the offsets below this.
    end: u64,
    /// The same for the floor, as far as this run knows.
    raised_end: u64,
    rounds: usize,
}

/// Whether the cluster refuses a write for lack of memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Memory {
    Available,
    Full,
}

impl Floors {
    /// `stored` has the checkpoints of earlier runs.
    pub(super) fn new(cluster_partitions: Option<u32>, stored: &[Position]) -> Self {
        let map = cluster_partitions.and_then(SlotMap::new);
        let mut floors = Self { map, partitions: FlatMap::new(), in_flight: 0 };
        for (partition, end) in stored.iter().filter_map(|it| Some((it.partition?, it.sequence))) {
            floors.record_checkpoint(partition, end);
        }
        floors
    }

    pub(super) fn record_write(&mut self, partition: i32) {
        let partition = self.partitions.entry(partition).or_default();
        (partition.writes, partition.quiet_checks) = (partition.writes + 1, 0);
    }

    /// Records that a command has ended, with any result.
    pub(super) fn record_ended(&mut self) {
        self.in_flight -= 1;
    }

    /// Raises no more floors; returns whether it has raised them so far.
    pub(super) fn stop(&mut self) -> bool {
        self.map.take().is_some()
    }

    /// Records that the checkpoint of a partition covers the offsets below `end`. Returns whether its floor is due.
    pub(super) fn record_checkpoint(&mut self, partition: i32, end: u64) -> bool {
        let partition = self.partitions.entry(partition).or_default();
        partition.end = end;
        self.map.is_some_and(|map| partition.writes >= WRITES_MIN.max(4 * u64::from(map.group_count())))
    }

    /// Returns the partitions whose floors are due without further writes, the longest quiet first. Call it periodically.
    pub(super) fn check(&mut self, memory: Memory) -> Vec<i32> {
        let Some(groups) = self.map.map(|map| map.group_count()) else { return Vec::new() };
        let mut due = Vec::new();
        for (number, it) in self.partitions.iter_mut() {
            it.quiet_checks = it.quiet_checks.saturating_add(1);
            // A floor costs each group a command and a record.
            let is_worthwhile = it.end.saturating_sub(it.raised_end) >= u64::from(groups);
            if it.quiet_checks >= QUIET_CHECKS && it.end > 0 && (is_worthwhile || memory == Memory::Full) {
                due.push((it.quiet_checks, *number));
            }
        }
        due.sort_unstable();
        let room = IN_FLIGHT_MAX.saturating_sub(self.in_flight).div_ceil(groups as usize);
        due.into_iter().rev().take(room).map(|(_, number)| number).collect()
    }

    /// Returns the commands that raise a floor to its checkpoint. They avoid busy slots, whose writes may wait for that memory.
    pub(super) fn raise(
        &mut self,
        partition: i32,
        source: &str,
        is_busy: impl Fn(Slot) -> bool,
    ) -> Vec<(Slot, Vec<u8>)> {
        let partition = self.partitions.entry(partition).or_default();
        let (end, rounds) = (partition.end, partition.rounds + 1);
        *partition = Partition { end, raised_end: end, rounds, ..Partition::default() };
        let number = end.checked_mul(WRITES_MAX as u64).and_then(|next| i64::try_from(next.checked_sub(1)?).ok());
        let (Some(map), Some(number)) = (self.map, number) else { return Vec::new() };
        self.in_flight += map.group_count() as usize;
        let command = |group| {
            // The slot changes, so that every group of a split partition has its turn.
            let slots = map.slots_of(GroupId(group));
            let mut rotated = slots.slots().skip(rounds.wrapping_mul(STRIDE) % slots.len()).chain(slots.slots());
            let slot = rotated.find(|slot| !is_busy(*slot)).unwrap_or(slots.first);
            let mut bytes = Vec::new();
            floor::raise(slot, source.as_bytes(), number).command().encode_into(&mut bytes);
            (slot, bytes)
        };
        (0..map.group_count()).map(command).collect()
    }
}

/// A prime above the number of slots.
const STRIDE: usize = 26_513;

#[cfg(test)]
mod tests {
    use quorate_engine::machine::command::Command;

    use super::*;

    #[test]
    fn a_stored_checkpoint_gives_one_floor_when_idle_and_more_while_memory_is_full() {
        let mut floors = Floors::new(Some(1), &[Position { sequence: 10, time_ns: 0, partition: Some(3) }]);
        let wait = |floors: &mut Floors, memory| -> Vec<i32> {
            (0..QUIET_CHECKS).flat_map(|_| floors.check(memory)).collect()
        };
        assert_eq!(wait(&mut floors, Memory::Available), [3]);
        assert_eq!(floors.raise(3, "feed.3", |slot| slot != Slot(7))[0].0, Slot(7));
        assert!(wait(&mut floors, Memory::Available).is_empty());
        assert_eq!(floors.check(Memory::Full), [3]);
    }

    #[test]
    fn floors_follow_the_checkpoint_after_enough_writes_until_they_are_stopped() {
        let mut floors = Floors::new(Some(2), &[]);
        let after = |floors: &mut Floors, writes: u64| -> Vec<i64> {
            (0..writes).for_each(|_| floors.record_write(3));
            let commands =
                if floors.record_checkpoint(3, 10) { floors.raise(3, "feed.3", |_| false) } else { Vec::new() };
            commands.iter().map(|(_, bytes)| Command::check(bytes).unwrap().time).collect()
        };
        assert!(after(&mut floors, WRITES_MIN - 1).is_empty());
        assert_eq!(after(&mut floors, 1), [159, 159], "the last write of offset 9");
        assert_eq!([floors.stop(), floors.stop()], [true, false]);
        assert!(after(&mut floors, WRITES_MIN).is_empty());
    }
}
