//! Recent sequence numbers, to tell a redelivered message from a new one that is out of order.
//!
//! # Bounds
//! [`LEN_MAX`] messages and as many retained keys. An older number is taken for a redelivery.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use crate::feed::Write;

#[derive(Default)]
pub(super) struct History {
    /// A hash of the writes of each recent message.
    recent: BTreeMap<u64, u64>,
    /// The highest number of a retained message for each key.
    retained: HashMap<Vec<u8>, u64>,
}

impl History {
    /// Records a message. Returns the highest number so far if this one neither exceeds it nor repeats a message.
    pub(super) fn record(&mut self, number: u64, writes: &[Write]) -> Option<u64> {
        let mut hasher = DefaultHasher::new();
        writes.iter().for_each(|write| (&write.key, &write.value).hash(&mut hasher));
        let highest = self.recent.last_key_value().map(|(highest, _)| *highest);
        let is_repeat = self.recent.insert(number, hasher.finish()) == Some(hasher.finish());
        let is_forgotten =
            self.recent.len() > LEN_MAX && self.recent.pop_first().is_some_and(|(first, _)| first == number);
        highest.filter(|highest| number <= *highest && !is_repeat && !is_forgotten)
    }

    /// Records a retained message for `key` and returns whether it is the newest so far.
    pub(super) fn record_retained(&mut self, key: &[u8], number: u64) -> bool {
        let known = self.retained.get(key).copied();
        let is_newest = known <= Some(number);
        if is_newest && (known.is_some() || self.retained.len() < LEN_MAX) {
            self.retained.insert(key.to_vec(), number);
        }
        is_newest
    }
}

const LEN_MAX: usize = 1 << 16;
