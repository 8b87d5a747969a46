//! The position in a NATS stream through which every message has been handled.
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
//! One update is in flight at a time. The consumer's limit on unacknowledged messages bounds the rest.

use std::collections::BTreeMap;

use quorate_engine::ids::Slot;

use super::Position;
use super::marks::{Mark, Marks};

pub(super) struct Checkpoint {
    sequence: Mark,
    time: Mark,
    /// Messages above the checkpoint, and whether each has been handled.
    open: BTreeMap<Position, bool>,
    /// Those that the update in flight covers.
    covered: Vec<Position>,
}

impl Checkpoint {
    pub(super) fn new(stream: &str) -> Self {
        let (sequence, time) = (Mark::new(stream, "sequence"), Mark::new(stream, "time"));
        Self { sequence, time, open: BTreeMap::new(), covered: Vec::new() }
    }

    pub(super) fn load(&self, marks: &mut Marks<'_>) -> Result<Option<Position>, String> {
        let position = marks.read(&self.sequence)?.zip(marks.read(&self.time)?);
        Ok(position.map(|(sequence, time_ns)| Position { sequence, time_ns }))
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

    /// Returns two commands to send in order, if the checkpoint can advance.
    pub(super) fn begin_update(&mut self) -> Option<(Slot, [Vec<u8>; 2])> {
        if !self.covered.is_empty() {
            return None;
        }
        while let Some(first) = self.open.first_entry().filter(|first| *first.get()) {
            self.covered.push(first.remove_entry().0);
        }
        let time_ns = self.covered.iter().map(|position| position.time_ns).max()?;
        Some((self.time.slot(), [self.time.raise(time_ns), self.sequence.raise(self.covered.last()?.sequence)]))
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
        let mut checkpoint = Checkpoint::new("s");
        let positions = [(1, 20), (2, 10), (3, 30)].map(|(sequence, time_ns)| Position { sequence, time_ns });
        positions.into_iter().for_each(|position| checkpoint.record_received(position));
        checkpoint.record_handled(positions[1]);
        assert_eq!(checkpoint.begin_update(), None);
        checkpoint.record_handled(positions[0]);
        let (_, commands) = checkpoint.begin_update().expect("two are handled");
        assert_eq!(commands, [checkpoint.time.raise(20), checkpoint.sequence.raise(2)]);
        checkpoint.record_handled(positions[2]);
        assert_eq!(checkpoint.begin_update(), None, "an update is in flight");
        assert_eq!(checkpoint.end_update(), positions[..2]);
    }
}
