//! Where an export continues: at a cursor of the feed or, without one, in the change stream of each group.
//!
//! A group that is split or merged hands its keys to groups with higher ids in the same partition. To keep the order of each key,
//! such a group is read only once no retired group with a lower id is left unfinished in its partition.

use std::ops::Range;

use quorate_engine::changes::ChangeId;
use quorate_engine::feed::Cursor;
use quorate_engine::flat::{FlatMap, FlatSet};
use quorate_engine::ids::GroupId;
use serde::{Deserialize, Serialize};

use super::entries::OpenEntries;

/// The id before the first change of a stream.
const START: &str = "0";

/// Saved in the cluster as JSON, so fields may only be added.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Positions {
    /// The id of the last change that was handled, by group.
    ids: FlatMap<u32, String>,
    /// Of `FEED.READ`. It supersedes `ids`, which stay for releases that do not know it.
    cursor: Option<String>,
    /// Fixed at the first start, so that no key changes its Kafka partition.
    kafka_partitions: Option<usize>,
    #[serde(default)]
    pub(super) topic: TopicPosition,
    #[serde(default)]
    pub(super) open_entries: OpenEntries,
    #[serde(skip)]
    partitions: u32,
    /// The highest group that any map has shown, by partition.
    #[serde(skip)]
    newest: FlatMap<u32, u32>,
    #[serde(skip)]
    retired: FlatSet<u32>,
    #[serde(skip)]
    unread: FlatSet<u32>,
}

/// The topic as it was when the changes up to the cursor had been published. Older releases did not save it.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TopicPosition {
    pub(super) id: Option<[u8; 16]>,
    /// By partition: from the first offset that may hold a change beyond the cursor, to the end of the partition.
    pub(super) offsets: Vec<Range<u64>>,
}

impl Positions {
    pub(super) fn kafka_partitions(&mut self, available: usize) -> usize {
        self.kafka_partitions.get_or_insert(available).to_owned().max(1)
    }

    pub(super) fn has_cursor(&self) -> bool {
        self.cursor.is_some()
    }

    /// Returns where the feed continues, unless the export is new.
    pub(super) fn cursor(&self) -> Option<String> {
        // A group whose id is unreadable gets a `reset`.
        let position = |(group, id): (&u32, &String)| Some((GroupId(*group), ChangeId::parse(id.as_bytes(), 0)?));
        let converted = || Cursor::from_positions(self.ids.iter().filter_map(position)).to_string();
        self.cursor.clone().or_else(|| (!self.ids.is_empty()).then(converted))
    }

    pub(super) fn set_cursor(&mut self, cursor: String) {
        self.cursor = Some(cursor);
    }

    /// Puts a new export before the first change of each group.
    pub(super) fn start_with(&mut self, groups: impl Iterator<Item = u32>) {
        self.ids = groups.map(|group| (group, START.to_owned())).collect();
    }

    /// Takes the live groups as some node knows them, which may be out of date. A new export starts with these.
    pub(super) fn record_map(&mut self, partitions: u32, live: &FlatSet<u32>) {
        self.partitions = partitions;
        if self.ids.is_empty() {
            self.start_with(live.iter().copied());
            self.unread.clone_from(live);
        }
        let newest: FlatMap<u32, u32> = live.iter().map(|group| (group % partitions, *group)).collect();
        let is_retired = |group: &&u32| !live.contains(group) && newest.get(&(*group % partitions)) > Some(group);
        self.retired.extend(self.ids.keys().filter(is_retired).copied());
        for (partition, group) in newest {
            self.newest.insert(partition, self.newest.get(&partition).map_or(group, |known| group.max(*known)));
        }
    }

    /// Returns the groups that may be read now, each with its position.
    pub(super) fn readable(&self) -> impl Iterator<Item = (u32, &str)> {
        let is_readable = |group: u32| {
            let partition = group % self.partitions;
            let mut earlier = self.retired.iter().take_while(|retired| **retired < group);
            let has_predecessor = earlier.any(|retired| retired % self.partitions == partition);
            !has_predecessor && self.newest.get(&partition) >= Some(&group)
        };
        self.ids.iter().map(|(group, id)| (*group, id.as_str())).filter(move |(group, _)| is_readable(*group))
    }

    pub(super) fn is_retired(&self, group: u32) -> bool {
        self.retired.contains(&group)
    }

    /// Whether changes missing from a group's log are a loss. They are not if it was never read, in an export that is new.
    pub(super) fn is_following(&self, group: u32) -> bool {
        !self.unread.contains(&group)
    }

    /// Notes that a group's log still holds what follows its position.
    pub(super) fn record_read(&mut self, group: u32) {
        self.unread.remove(&group);
    }

    pub(super) fn advance(&mut self, group: u32, id: String) {
        self.ids.insert(group, id);
        self.record_read(group);
    }

    /// Replaces a group by its successors. They wait for the next map, which shows whether they are retired too.
    pub(super) fn finish(&mut self, group: u32, successors: impl IntoIterator<Item = u32>) {
        self.ids.remove(&group);
        self.retired.remove(&group);
        for successor in successors {
            self.ids.entry(successor).or_insert_with(|| START.to_owned());
        }
        self.newest.remove(&(group % self.partitions));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn readable(positions: &Positions) -> Vec<u32> {
        positions.readable().map(|(group, _)| group).collect()
    }

    #[test]
    fn a_merged_group_waits_for_both_sources_whatever_map_is_seen() {
        let (mut positions, split, merged) = (Positions::default(), [1, 2, 4].into(), [1, 6].into());
        positions.record_map(2, &split);
        positions.finish(2, [6]);
        positions.record_map(2, &split);
        assert_eq!(readable(&positions), [1, 4]);
        positions.record_map(2, &merged);
        positions.record_map(2, &split);
        assert_eq!(readable(&positions), [1, 4]);
        positions.finish(4, [6]);
        positions.record_map(2, &merged);
        assert_eq!(readable(&positions), [1, 6]);
    }

    #[test]
    fn an_export_that_was_away_for_a_split_and_a_merge_reads_them_in_turn() {
        let (mut positions, merged) = (Positions::default(), [3].into());
        positions.record_map(1, &[0].into());
        for (group, successors) in [(0, &[1, 2][..]), (1, &[3]), (2, &[3])] {
            positions.record_map(1, &merged);
            assert_eq!(readable(&positions), [group]);
            positions.finish(group, successors.iter().copied());
            assert_eq!(readable(&positions), [0; 0]);
        }
        positions.record_map(1, &merged);
        assert_eq!(readable(&positions), [3]);
    }
}
