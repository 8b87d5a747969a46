//! Keeps each release of [watches](crate::machine::watches) until it has succeeded.
//!
//! # Bounds
//! One for each request in flight, and [`FAILED_MAX`] that wait for another attempt. The watches of others expire.

use core::time::Duration;
use std::collections::VecDeque;

use super::{Code, Response};
use crate::base::time::Instant;
use crate::machine::extension::Encoded;
use crate::util::id_map::IdMap;

const FAILED_MAX: usize = 1 << 16;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The retries run after a turn's requests, which may have left nothing of its budget. So they go in small batches.
const BATCH_LEN: usize = 128;
/// The pause after a batch that has left some.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(super) struct Releases {
    in_flight: IdMap<u64, Encoded>,
    last_number: u64,
    failed: VecDeque<Encoded>,
    retry_at: Instant,
}

impl Releases {
    /// Returns the number of a new attempt.
    pub(super) fn begin(&mut self, release: Encoded) -> u64 {
        self.last_number += 1;
        self.in_flight.insert(self.last_number, release);
        self.last_number
    }

    pub(super) fn finish(&mut self, number: u64, response: &Response<'_>) {
        let release = self.in_flight.remove(&number);
        if matches!(response, Response::Failed(it) if it.code != Code::TooLarge) && self.failed.len() < FAILED_MAX {
            self.failed.extend(release);
        }
    }

    pub(super) fn take_failed(&mut self, now: Instant) -> Vec<Encoded> {
        if self.failed.is_empty() || now < self.retry_at {
            return Vec::new();
        }
        self.retry_at = now.saturating_add(if self.failed.len() > BATCH_LEN { BATCH_INTERVAL } else { RETRY_INTERVAL });
        self.failed.drain(..self.failed.len().min(BATCH_LEN)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::database::Database;

    #[test]
    fn many_failed_releases_are_retried_in_batches_within_one_interval() {
        let failed = (0..=2 * BATCH_LEN).map(|_| Database::default().flush()).collect();
        let mut releases = Releases { failed, ..Releases::default() };
        let lens = [0, 1, 10, 20].map(|ms: u64| releases.take_failed(Instant(ms * 1_000_000)).len());
        assert_eq!(lens, [BATCH_LEN, 0, BATCH_LEN, 1]);
    }
}
