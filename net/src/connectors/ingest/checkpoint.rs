//! The position in a NATS stream, a Kafka partition or an MQTT session through which every message has been handled.
//!
//! The cluster stores it, because the server's own position moves when retention discards messages and goes back when the
//! store is restored.
//!
//! # Invariants
//! I1. No message at or below the stored sequence was published after the stored time, so the time is raised first. A
//! message that breaks this reuses a sequence number.
//! I2. A message is acknowledged only once the checkpoint covers it. So a hole above the checkpoint is a loss, even in a
//! stream that deletes acknowledged messages.
//!
//! # Bounds
//! One update is in flight at a time. The reader's limit on unacknowledged messages bounds the rest.

use std::collections::BTreeMap;

use quorate_engine::ids::Slot;

use super::Position;
use super::marks::{Mark, Marks};

/// The checkpoints of a feed, by [`Position::partition`].
pub(super) struct Checkpoints {
    feed: String,
    /// Where the partitions of a topic stood when this run began.
    stored: Vec<Position>,
    by_partition: BTreeMap<Option<i32>, Checkpoint>,
}

impl Checkpoints {
    pub(super) fn new(feed: String) -> Self {
        Self { feed, stored: Vec::new(), by_partition: BTreeMap::new() }
    }

    pub(super) fn load(&mut self, partition: i32, marks: &mut Marks<'_>) -> Result<Option<Position>, String> {
        let position = self.of(Some(partition)).load(marks)?;
        self.stored.extend(position);
        Ok(position)
    }

    pub(super) fn stored(&self) -> &[Position] {
        &self.stored
    }

    pub(super) fn of(&mut self, partition: Option<i32>) -> &mut Checkpoint {
        self.by_partition.entry(partition).or_insert_with(|| Checkpoint::new(&self.feed, partition))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (Option<i32>, &mut Checkpoint)> {
        self.by_partition.iter_mut().map(|(partition, checkpoint)| (*partition, checkpoint))
    }
}

pub(super) struct Checkpoint {
    partition: Option<i32>,
    sequence: Mark,
    time: Mark,
    /// Messages above the checkpoint, and whether each has been handled.
    open: BTreeMap<Position, bool>,
    /// Those that the update in flight covers.
    covered: Vec<Position>,
    /// The sequence of the latest update.
    sent: Option<u64>,
}

impl Checkpoint {
    pub(super) fn new(feed: &str, partition: Option<i32>) -> Self {
        let owner = partition.map_or_else(|| feed.to_owned(), |partition| format!("{feed}\n{partition}"));
        let (sequence, time) = (Mark::new(&owner, "sequence"), Mark::new(&owner, "time"));
        Self { partition, sequence, time, open: BTreeMap::new(), covered: Vec::new(), sent: None }
    }

    pub(super) fn load(&self, marks: &mut Marks<'_>) -> Result<Option<Position>, String> {
        let position = marks.read(&self.sequence)?.zip(marks.read(&self.time)?);
        Ok(position.map(|(sequence, time_ns)| Position { sequence, time_ns, partition: self.partition }))
    }

    /// Loads the checkpoint of a feed whose positions have no time.
    pub(super) fn load_sequence(&self, marks: &mut Marks<'_>) -> Result<Option<u64>, String> {
        marks.read(&self.sequence)
    }

    pub(super) fn store(&self, marks: &mut Marks<'_>, position: Position) -> Result<(), String> {
        marks.raise(&self.time, position.time_ns)?;
        marks.raise(&self.sequence, position.sequence).map(drop)
    }

    pub(super) fn record_received(&mut self, position: Position) {
        self.open.insert(position, false);
    }

    pub(super) fn record_handled(&mut self, position: Position) {
        self.open.insert(position, true);
    }

    /// Returns the commands for the time and the sequence, to send in order, if more messages can be covered. An update
    /// without commands may end at once.
    pub(super) fn begin_update(&mut self) -> Option<(Slot, [Option<Vec<u8>>; 2])> {
        if !self.covered.is_empty() {
            return None;
        }
        while let Some(first) = self.open.first_entry().filter(|first| *first.get()) {
            self.covered.push(first.remove_entry().0);
        }
        let time_ns = self.covered.iter().map(|position| position.time_ns).max()?;
        let sequence = self.covered.last()?.sequence;
        // MQTT has no times, and its QoS 0 messages share a sequence. Kafka needs its time mark to load, even if it is 0.
        let has_time = time_ns > 0 || self.partition.is_some();
        let is_needed = self.sent.replace(sequence) != Some(sequence) || has_time;
        let commands = [has_time.then(|| self.time.raise(time_ns)), is_needed.then(|| self.sequence.raise(sequence))];
        Some((self.time.slot(), commands))
    }

    /// Returns the messages that may now be acknowledged.
    pub(super) fn end_update(&mut self) -> Vec<Position> {
        std::mem::take(&mut self.covered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checkpoint_never_passes_an_unhandled_message() {
        let mut checkpoint = Checkpoint::new("s", None);
        let positions =
            [(1, 20), (2, 10), (3, 30)].map(|(sequence, time_ns)| Position { sequence, time_ns, partition: None });
        positions.into_iter().for_each(|position| checkpoint.record_received(position));
        checkpoint.record_handled(positions[1]);
        assert_eq!(checkpoint.begin_update(), None);
        checkpoint.record_handled(positions[0]);
        let (_, commands) = checkpoint.begin_update().expect("two are handled");
        assert_eq!(commands, [checkpoint.time.raise(20), checkpoint.sequence.raise(2)].map(Some));
        checkpoint.record_handled(positions[2]);
        assert_eq!(checkpoint.begin_update(), None, "an update is in flight");
        assert_eq!(checkpoint.end_update(), positions[..2]);
    }

    #[test]
    fn a_position_without_a_time_costs_one_command_and_its_repetition_none() {
        let mut checkpoint = Checkpoint::new("s", None);
        let position = Position { sequence: 7, time_ns: 0, partition: None };
        for command in [Some(checkpoint.sequence.raise(7)), None] {
            checkpoint.record_handled(position);
            assert_eq!(checkpoint.begin_update().expect("it is handled").1, [None, command]);
            assert_eq!(checkpoint.end_update(), [position]);
        }
    }
}
