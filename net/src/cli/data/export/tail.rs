//! Learns from the records at the end of a Kafka partition what must not be published again, and what must.
//!
//! Kafka deduplicates and orders the batches of one producer id, and each run has its own. So a run finds records that the last
//! one published after its last save, and a delayed request of that run can still arrive behind newer records.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

use krafka::ConsumerRecord;
use quorate_engine::changes::ChangeId;
use serde::Deserialize;

use super::KEY_PREFIX;

/// Records that no change has matched by then are repeats, or belong to another producer.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// Records that are in the partition, and whose changes may still come from the feed.
#[derive(Default)]
pub(super) struct Tail {
    by_key: BTreeMap<Vec<u8>, Published>,
    /// The first offset, and when the last records were added.
    start: Option<(u64, Instant)>,
}

#[derive(Default)]
struct Published {
    /// The last offset of each value.
    offsets: BTreeMap<Vec<u8>, i64>,
    /// Of the last record that was matched.
    matched: i64,
}

impl Tail {
    pub(super) fn extend<'a>(&mut self, first: u64, records: impl Iterator<Item = &'a ConsumerRecord>) {
        self.start = Some((self.first_offset().unwrap_or(first).min(first), Instant::now()));
        for record in records.filter(|record| !key_of(record).starts_with(KEY_PREFIX.as_bytes())) {
            let published = self.by_key.entry(key_of(record).into()).or_default();
            published.offsets.insert(record.value.as_deref().unwrap_or_default().into(), record.offset);
        }
    }

    /// Returns whether the partition has this record in its place. Otherwise it must be published, and so must all that follow it
    /// for its key. An event without a key concerns every key.
    pub(super) fn take(&mut self, key: Option<&[u8]>, value: &[u8]) -> bool {
        let Some(key) = key else {
            self.by_key.clear();
            return false;
        };
        let Some(published) = self.by_key.get_mut(key) else { return false };
        let offset = published.offsets.remove(value).filter(|offset| *offset >= published.matched);
        published.matched = offset.unwrap_or_default();
        if offset.is_none() || published.offsets.is_empty() {
            self.by_key.remove(key);
        }
        offset.is_some()
    }

    pub(super) fn expire(&mut self) {
        if self.start.is_some_and(|(_, added_at)| added_at.elapsed() >= KEPT_FOR) {
            *self = Self::default();
        }
    }

    pub(super) fn first_offset(&self) -> Option<u64> {
        self.start.filter(|_| !self.by_key.is_empty()).map(|(first, _)| first)
    }
}

/// Returns the records that an older one of their key has followed, and that have not been repeated since, in order per key.
pub(super) fn overtaken(records: &[ConsumerRecord]) -> Vec<&ConsumerRecord> {
    // For each key: its records, and the place through which the partition has them in order.
    let mut by_key: BTreeMap<&[u8], (BTreeMap<Place, &ConsumerRecord>, Place)> = BTreeMap::new();
    for record in records {
        let Ok(head) = serde_json::from_slice::<Head>(record.value.as_deref().unwrap_or_default()) else { continue };
        if key_of(record).starts_with(KEY_PREFIX.as_bytes()) {
            // Keys may be gone, or ids may begin anew.
            if head.event != "released" {
                by_key.clear();
            }
            continue;
        }
        let place = head.id.and_then(|id| Some((head.group, ChangeId::parse(id.as_bytes(), 0)?)));
        let (seen, ordered) = by_key.entry(key_of(record)).or_default();
        seen.insert(place, record);
        if place <= *ordered || seen.range((Excluded(*ordered), Excluded(place))).next().is_none() {
            *ordered = place;
        }
    }
    by_key.values().flat_map(|(seen, ordered)| seen.range((Excluded(*ordered), Unbounded))).map(|(_, it)| *it).collect()
}

pub(super) fn key_of(record: &ConsumerRecord) -> &[u8] {
    record.key.as_deref().unwrap_or_default()
}

/// Orders the changes of a key, which moves only to groups with higher ids. A snapshot has `None`.
type Place = Option<(u32, ChangeId)>;

#[derive(Deserialize)]
struct Head {
    event: String,
    group: u32,
    id: Option<String>,
}
