//! Locks committed rows in some database seeds, so that they are set aside while leaders change.
//!
//! The mark passes such a row. Its leader must know that it is owed, keep it pinned if it is read-through, and store it in the end.

use fastrand::Rng;

use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::shard::sink::{Ask, Guard, Question, Sink, State};
use crate::testing::database::Database;

#[derive(Debug)]
pub(super) struct BlockedRows {
    rng: Rng,
}

impl BlockedRows {
    pub(super) fn new(seed: u64) -> Option<Self> {
        let mut rng = Rng::with_seed(seed ^ 0xb10c_0001);
        (rng.u8(..4) == 0).then_some(Self { rng })
    }

    /// Returns the keys that a request finds locked. A lock tends to last.
    pub(super) fn draw(&mut self, database: &Database, guard: &Guard, ask: &Ask) -> Vec<Vec<u8>> {
        let Question::Write(batch) = &ask.what else { return Vec::new() };
        let mut keys = Vec::new();
        for row in guard.units(batch).skip(guard.proposed_count()).flatten() {
            let eighths = if database.set_aside_keys().contains(&row.key) { 6 } else { 1 };
            if guard.may_set_aside() && self.rng.u8(..8) < eighths {
                keys.push(row.key.clone());
            }
        }
        keys
    }

    /// Offers some listed keys to a sink, as its host's poll does.
    pub(super) fn retry(&mut self, now: Instant, database: &Database, engine: &Engine, sink: &mut Sink) {
        for key in database.set_aside_keys() {
            if let Some(group) = engine.group_of(slot_of(key))
                && (sink.owes(group, key) || !engine.is_read_through(key))
                && self.rng.u8(..4) == 0
            {
                sink.write_again(now, group, key);
            }
        }
    }
}

/// Checks that the latest writer of a group, while idle, would hold the reply to a write of each listed key.
pub(super) fn check_owed(database: &Database, engine: &Engine, sink: &Sink) {
    for key in database.set_aside_keys().iter().filter(|key| !engine.is_read_through(key)) {
        let Some(group) = engine.group_of(slot_of(key)) else { continue };
        let is_idle = sink.progress().any(|it| it.group == group && it.state == State::Following && it.waiting == 0);
        if is_idle && database.records().get(&group).map(|kept| kept.epoch) == engine.serves(group) {
            assert!(sink.owes(group, key), "the leader does not know that {} is set aside", key.escape_ascii());
        }
    }
}
