//! How near a node is to the limit on its resident memory, as it tells the leaders of its groups.
//!
//! ```text
//!  resident   0 ─────────── 13/16 ─────────── 14/16 ─────────── 15/16 ─── limit
//!                           evict; resume     full              no room
//! ```
//!
//! A report takes time, and writes go on meanwhile. So it grants room: half of what is left, because counted bytes take more
//! when they are allocated. The rest of the limit is for client buffers, the kernel's socket buffers and deliveries.
//!
//! Freed memory stays resident until whole pages are empty. So eviction does not aim at a resident size: it keeps the counted
//! bytes where they were when memory became short, less what has become resident since. And a full node whose size does not fall may
//! refill what has been deleted, while it is below 15/16.

use serde::{Deserialize, Serialize};

/// A full node lowers the counted bytes that it wants to hold by this fraction with each sample.
const DECAY: u64 = 256;
/// A full node has room again once this fraction of its counted bytes is deleted.
const FREED: u64 = 16;
/// A node stops being full after this many samples in a row below 14/16.
const CALM_SAMPLES: u32 = 32;

/// A node's report. Both sizes are counted bytes, as of `node.memory_max`, over all its CPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pressure {
    /// What may be added until the next report; 0 if the node is full.
    pub room_bytes: u64,
    /// What should be evicted.
    pub excess_bytes: u64,
}

impl Pressure {
    /// Returns the part of one of `count` CPUs.
    #[must_use]
    pub fn share(self, count: u64) -> Self {
        Self { room_bytes: self.room_bytes.div_ceil(count), excess_bytes: self.excess_bytes.div_ceil(count) }
    }
}

/// Turns samples of a node's resident size into reports.
#[derive(Debug)]
pub struct Gauge {
    limit_bytes: u64,
    /// While memory is short: the counted bytes when that began.
    anchor_bytes: Option<u64>,
    /// While it is full: the most bytes that it has counted meanwhile.
    full_bytes: Option<u64>,
    calm_samples: u32,
}

impl Gauge {
    /// Returns the gauge of a node that must stay below `limit_bytes`.
    #[must_use]
    pub fn new(limit_bytes: u64) -> Self {
        Self { limit_bytes, anchor_bytes: None, full_bytes: None, calm_samples: 0 }
    }

    /// Records the resident size and the counted bytes of the node.
    pub fn sample(&mut self, resident_bytes: u64, used_bytes: u64) -> Pressure {
        let [short, full, end] = [13, 14, 15].map(|sixteenths| self.limit_bytes / 16 * sixteenths);
        let room_bytes = end.saturating_sub(resident_bytes) / 2;
        let Some(beyond) = resident_bytes.checked_sub(short) else {
            (self.anchor_bytes, self.full_bytes) = (None, None);
            return Pressure { room_bytes, excess_bytes: 0 };
        };
        if resident_bytes >= full {
            (self.full_bytes, self.calm_samples) = (self.full_bytes.max(Some(used_bytes)), 0);
        } else if self.calm_samples < CALM_SAMPLES {
            self.calm_samples += 1;
        } else {
            self.full_bytes = None;
        }
        let room_bytes = match self.full_bytes {
            Some(most) if used_bytes >= most - most / FREED => 0,
            Some(most) => room_bytes.min(most - used_bytes),
            None => room_bytes,
        };
        let anchor = self.anchor_bytes.get_or_insert(used_bytes);
        if room_bytes == 0 {
            *anchor -= anchor.div_ceil(DECAY);
        }
        let excess_bytes = (used_bytes + beyond).saturating_sub(*anchor);
        Pressure { room_bytes, excess_bytes }
    }

    /// As [`Gauge::sample`], while the resident size includes memory that is about to be returned. The node asks for no eviction,
    /// and has room up to 15/16. What it loads or copies meanwhile does not count as growth afterwards.
    pub fn sample_unsettled(&mut self, resident_bytes: u64, used_bytes: u64) -> Pressure {
        let [short, end] = [13, 15].map(|sixteenths| self.limit_bytes / 16 * sixteenths);
        (self.anchor_bytes, self.full_bytes) = ((resident_bytes >= short).then_some(used_bytes), None);
        Pressure { room_bytes: end.saturating_sub(resident_bytes) / 2, excess_bytes: 0 }
    }

    /// Whether the last sample was near the limit.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.anchor_bytes.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_node_has_room_again_well_below_its_limit_or_after_a_while() {
        let mut gauge = Gauge::new(1600);
        let rooms = [500, 1398, 1400, 1398, 1300, 1298, 1398].map(|resident| gauge.sample(resident, 400).room_bytes);
        assert_eq!(rooms, [500, 51, 0, 0, 0, 101, 51]);
        assert_eq!(gauge.sample(1400, 400).room_bytes, 0);
        assert!((0..CALM_SAMPLES).all(|_| gauge.sample(1398, 400).room_bytes == 0));
        assert_eq!(gauge.sample(1398, 400).room_bytes, 51);
    }

    #[test]
    fn deleting_makes_room_although_the_resident_size_does_not_fall() {
        let mut gauge = Gauge::new(1600);
        let samples = [(1400, 320), (1400, 300), (1400, 290), (1400, 0), (1400, 320), (1500, 0)];
        assert_eq!(samples.map(|(resident, used)| gauge.sample(resident, used).room_bytes), [0, 0, 30, 50, 0, 0]);
    }

    #[test]
    fn eviction_ends_although_freed_memory_stays_resident() {
        let mut gauge = Gauge::new(1600);
        let samples = [(1200, 900), (1310, 1000), (1310, 990), (1310, 995), (1330, 990)];
        assert_eq!(samples.map(|(resident, used)| gauge.sample(resident, used).excess_bytes), [0, 10, 0, 5, 20]);
    }

    #[test]
    fn a_peak_while_catching_up_evicts_nothing_and_is_forgotten() {
        let mut gauge = Gauge::new(1600);
        for (resident, used, room_bytes) in [(1450, 0, 25), (1500, 400, 0), (1450, 900, 25)] {
            assert_eq!(gauge.sample_unsettled(resident, used), Pressure { room_bytes, excess_bytes: 0 });
        }
        assert_eq!(gauge.sample(1310, 900), Pressure { room_bytes: 95, excess_bytes: 10 });
    }

    #[test]
    fn a_node_that_stays_full_asks_for_more_eviction() {
        let mut gauge = Gauge::new(1600);
        assert_eq!(gauge.sample(1400, 1024).excess_bytes, 104);
        assert_eq!(gauge.sample(1400, 1024).excess_bytes, 108);
        assert_eq!([0; 2].map(|_| gauge.sample(1400, 900).excess_bytes), [0; 2], "it has room again");
    }
}
