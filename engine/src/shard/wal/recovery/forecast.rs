//! Tells a recovery from the size of a log which entries it need not keep, and how far the tables of keys will grow.
//!
//! Much of a recovery's time goes into the first touch of memory and into growing tables. Neither answer changes the state.

use core::ops::Range;

/// With fewer entries, there is little time to save.
const ENTRIES_BYTES_MIN: usize = 1 << 20;
/// More than the room for one key takes in a table.
const ROOM_BYTES: usize = 64;

/// How far a recovery has come in the entries of a log.
pub(super) struct Forecast {
    entries_bytes: usize,
    read_bytes: usize,
    log_bytes: usize,
    has_sized_tables: bool,
}

/// Assumes that the entries which are left add keys as fast as those before.
pub(super) struct Growth {
    factor: usize,
    keys_per_slot_max: usize,
}

impl Forecast {
    /// `log_bytes` is the size of the engine's log.
    pub(super) fn new(entries_bytes: usize, log_bytes: usize) -> Self {
        Self { entries_bytes, read_bytes: 0, log_bytes, has_sized_tables: false }
    }

    pub(super) fn advance(&mut self, bytes: usize) {
        self.read_bytes = self.read_bytes.saturating_add(bytes);
    }

    /// Whether the entries that were read last are worth keeping. If not all fit the engine's log, the newest fill half of it.
    pub(super) fn is_recent(&self) -> bool {
        self.entries_bytes <= self.log_bytes.max(ENTRIES_BYTES_MIN)
            || self.entries_bytes.saturating_sub(self.read_bytes) <= self.log_bytes / 2
    }

    /// Returns the growth of so many slots, at most once.
    pub(super) fn take_growth(&mut self, slot_count: usize) -> Option<Growth> {
        if self.has_sized_tables || self.entries_bytes <= ENTRIES_BYTES_MIN {
            return None;
        }
        let factor = self.entries_bytes.checked_div(self.read_bytes)?;
        let keys_per_slot_max = (self.log_bytes / ROOM_BYTES).checked_div(slot_count)?;
        self.has_sized_tables = true;
        Some(Growth { factor, keys_per_slot_max })
    }

    pub(super) fn has_sized_tables(&self) -> bool {
        self.has_sized_tables
    }
}

impl Growth {
    /// `key_counts` runs from the keys in the checkpoint of a group to those that it has now.
    pub(super) fn keys_per_slot(&self, key_counts: Range<usize>, slot_count: usize) -> usize {
        let key_count = key_counts.len().saturating_mul(self.factor).saturating_add(key_counts.start);
        (key_count / slot_count.max(1)).min(self.keys_per_slot_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn entries_are_dropped_only_if_not_all_fit_and_half_a_log_follows() {
        let is_recent = |entries_mib: usize, read_mib: usize| {
            let mut forecast = Forecast::new(entries_mib * MIB, 64 * MIB);
            forecast.advance(read_mib * MIB);
            forecast.is_recent()
        };
        assert!(is_recent(64, 1));
        assert_eq!([1, 67, 68, 100].map(|read_mib| is_recent(100, read_mib)), [false, false, true, true]);
    }

    #[test]
    fn tables_are_sized_once_and_within_a_bound() {
        let mut forecast = Forecast::new(80 * MIB, 64 * MIB);
        forecast.advance(8 * MIB);
        assert!(forecast.take_growth(0).is_none(), "no checkpoint is complete");
        let growth = forecast.take_growth(1 << 10).unwrap();
        assert_eq!([100..100, 100..150, 0..MIB].map(|keys| growth.keys_per_slot(keys, 10)), [10, 60, 1024]);
        assert!(forecast.take_growth(1 << 10).is_none() && forecast.has_sized_tables());
    }
}
