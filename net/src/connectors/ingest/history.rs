//! Recent sequence numbers, to tell a redelivered message from a new one that is out of order.
//!
//! # Bounds
//! [`LEN_MAX`] messages. An older number is taken for a redelivery.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use crate::connectors::feed::{Words, Write};

#[derive(Default)]
pub(super) struct History {
    /// A hash of the writes of each recent message.
    recent: BTreeMap<u64, u64>,
}

impl History {
    /// Records a message. Returns the highest number so far if this one neither exceeds it nor repeats a message.
    pub(super) fn record(&mut self, number: u64, writes: &[Write], commands: &[Words]) -> Option<u64> {
        let mut hasher = DefaultHasher::new();
        writes.iter().for_each(|write| (&write.key, &write.value).hash(&mut hasher));
        commands.hash(&mut hasher);
        let highest = self.recent.last_key_value().map(|(highest, _)| *highest);
        let is_repeat = self.recent.insert(number, hasher.finish()) == Some(hasher.finish());
        let is_forgotten =
            self.recent.len() > LEN_MAX && self.recent.pop_first().is_some_and(|(first, _)| first == number);
        highest.filter(|highest| number <= *highest && !is_repeat && !is_forgotten)
    }
}

const LEN_MAX: usize = 1 << 16;
