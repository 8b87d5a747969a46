//! Frees the cluster's records of a Kafka partition that lie below its checkpoint; see [`floor`].
//!
//! Each partition is a source, so without this a topic would keep a record for every pair of a partition and a slot.

use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{GroupId, Slot};
use quorate_engine::machine::floor;
use quorate_engine::slots::SlotMap;

use crate::connectors::feed::WRITES_MAX;

/// A partition's floor is raised after this many writes, or four for each group if that is more.
const WRITES_MIN: u64 = 1024;

/// Decides when floors are raised. Losing one loses nothing but memory.
pub(super) struct Floors {
    /// `None` if the cluster takes none.
    map: Option<SlotMap>,
    /// By Kafka partition, since its floor was raised.
    writes: FlatMap<i32, u64>,
    rounds: usize,
}

impl Floors {
    pub(super) fn new(cluster_partitions: Option<u32>) -> Self {
        let map = cluster_partitions.and_then(SlotMap::new);
        Self { map, writes: FlatMap::new(), rounds: 0 }
    }

    pub(super) fn record_write(&mut self, partition: i32) {
        *self.writes.entry(partition).or_default() += 1;
    }

    /// Raises no more floors; returns whether it has raised them so far.
    pub(super) fn stop(&mut self) -> bool {
        self.map.take().is_some()
    }

    /// Returns the commands that are due, now that the checkpoint of a partition covers the offsets below `end`.
    pub(super) fn on_checkpoint(&mut self, partition: i32, source: &str, end: u64) -> Vec<(Slot, Vec<u8>)> {
        let number = end.checked_mul(WRITES_MAX as u64).and_then(|next| i64::try_from(next.checked_sub(1)?).ok());
        let (Some(map), Some(number)) = (self.map, number) else { return Vec::new() };
        let due = WRITES_MIN.max(4 * u64::from(map.group_count()));
        if self.writes.get(&partition).is_none_or(|writes| *writes < due) {
            return Vec::new();
        }
        self.writes.remove(&partition);
        self.rounds += 1;
        let command = |group| {
            // The slot changes, so that every group of a split partition has its turn.
            let slots = map.slots_of(GroupId(group));
            let slot = slots.slots().nth(self.rounds.wrapping_mul(STRIDE) % slots.len()).unwrap_or(slots.first);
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
    fn floors_follow_the_checkpoint_after_enough_writes_until_they_are_stopped() {
        let mut floors = Floors::new(Some(2));
        let after = |floors: &mut Floors, writes: u64| -> Vec<i64> {
            (0..writes).for_each(|_| floors.record_write(3));
            let commands = floors.on_checkpoint(3, "feed.3", 10);
            commands.iter().map(|(_, bytes)| Command::check(bytes).unwrap().time).collect()
        };
        assert!(after(&mut floors, WRITES_MIN - 1).is_empty());
        assert_eq!(after(&mut floors, 1), [159, 159], "the last write of offset 9");
        assert_eq!([floors.stop(), floors.stop()], [true, false]);
        assert!(after(&mut floors, WRITES_MIN).is_empty());
    }
}
