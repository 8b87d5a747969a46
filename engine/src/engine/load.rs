//! Measures the load of one CPU's groups for the [balancer](crate::control::balance).
//!
//! An operation is a request that a leader takes, a read that a follower answers, or an entry that a replica applies. So a write
//! counts twice at its leader, which is about what it costs. The node at which a request enters the cluster also counts it, as
//! *ingress*.
//!
//! # Bounds
//! A request costs one increment, and one where it enters; every [`SAMPLE_EVERY`]th one has its key copied, unless that is
//! longer than [`KEY_BYTES_MAX`].
//! Only the first [`LoadSample`] and a new group's first request allocate; another thread summarizes it.

use core::time::Duration;

use super::Engine;
use crate::base::ids::{GroupId, LogIndex, Slot};
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::machine::command::Command;
use crate::protocol::load::{CpuLoad, GroupLoad};
use crate::util::flat::FlatMap;

/// A prime, so that it does not fall into step with a pipeline.
const SAMPLE_EVERY: u32 = 61;
const SAMPLES_MAX: usize = 256;
/// Fewer samples of a key may be chance.
const HOT_SAMPLES_MIN: usize = 8;
const KEY_BYTES_MAX: usize = 64;
const GROUPS_REPORTED_MAX: usize = 16;
/// Ingress is counted for groups with a lower id, which bounds a report.
const INGRESS_GROUPS_MAX: usize = 4096;
/// The balancer leaves a larger group alone. With a write-ahead log, successors acknowledge nothing until they have a checkpoint.
const CUTOVER_KEYS_MAX: u64 = 400_000;
/// A deadline counts as so many keys, since a merge delays all of them in one turn.
const KEYS_PER_DEADLINE: u64 = 7;
/// A host that is less busy than this is quiet.
const QUIET_PERCENT: u32 = 2;

/// The counts of one CPU over some time, from which a [`CpuLoad`] is computed.
#[derive(Debug, Default)]
pub struct LoadSample {
    elapsed: Duration,
    busy: Duration,
    used_bytes: u64,
    memory_max: u64,
    /// By position.
    groups: Vec<GroupCounts>,
    /// By group id.
    ingress: Vec<Ingress>,
    keys: Vec<SampledKey>,
}

#[derive(Debug)]
struct GroupCounts {
    group: GroupId,
    leads: bool,
    requests: u64,
    entries: u64,
    bytes: u64,
    is_large: bool,
}

/// The requests of this node's clients that follow the leader, and of stationary ones.
type Ingress = [u32; 2];

#[derive(Clone, Copy, Debug)]
struct SampledKey {
    position: usize,
    slot: Slot,
    len: usize,
    bytes: [u8; KEY_BYTES_MAX],
}

impl LoadSample {
    /// Returns the rates and the busiest groups.
    #[must_use]
    pub fn summarize(&self) -> CpuLoad {
        let per = |count: u128| u64::try_from(count / self.elapsed.as_nanos().max(1)).unwrap_or(u64::MAX);
        let rate = |count: u64| per(u128::from(count) * 1_000_000_000);
        let operations = |counts: &GroupCounts| rate(counts.requests + counts.entries);
        let mut busiest: Vec<_> = self.groups.iter().enumerate().filter(|(_, counts)| operations(counts) > 0).collect();
        busiest.sort_by_key(|(_, counts)| core::cmp::Reverse(operations(counts)));
        let load = |(position, counts): (usize, &GroupCounts)| GroupLoad {
            group: counts.group,
            operations: operations(counts),
            requests: if counts.leads { rate(counts.requests) } else { 0 },
            hot_key: self.hot_key(position),
            slots: self.sampled_slots(position),
        };
        let ingress = |(group, &[routed, stationary]): (GroupId, &Ingress)| {
            let [requests, stationary] = [routed.saturating_add(stationary), stationary]
                .map(|count| u32::try_from(rate(count.into())).unwrap_or(u32::MAX));
            (requests > 0).then_some((group, requests, stationary))
        };
        CpuLoad {
            ingress: (0..).map(GroupId).zip(&self.ingress).filter_map(ingress).collect(),
            busy_permille: per(self.busy.as_nanos() * 1000).min(1000),
            operations: self.groups.iter().map(operations).sum(),
            used_bytes: self.used_bytes,
            memory_max: self.memory_max,
            groups: busiest.into_iter().take(GROUPS_REPORTED_MAX).map(load).collect(),
            large: self.groups.iter().filter(|counts| counts.is_large).map(|counts| counts.group).collect(),
            sizes: self
                .groups
                .iter()
                .filter(|counts| counts.leads)
                .map(|counts| (counts.group, counts.bytes))
                .collect(),
        }
    }

    /// Returns the busy share in thousandths, and the requests per second and bytes of each group that is led here.
    pub fn leader_loads(&self) -> (u64, impl Iterator<Item = (GroupId, u64, u64)>) {
        let per = |count: u128| u64::try_from(count / self.elapsed.as_nanos().max(1)).unwrap_or(u64::MAX);
        let load = move |it: &GroupCounts| (it.group, per(u128::from(it.requests) * 1_000_000_000), it.bytes);
        (per(self.busy.as_nanos() * 1000).min(1000), self.groups.iter().filter(|counts| counts.leads).map(load))
    }

    fn sampled_slots(&self, position: usize) -> Vec<Slot> {
        let mut slots: Vec<Slot> =
            self.keys.iter().filter(|key| key.position == position).map(|key| key.slot).collect();
        slots.sort();
        slots
    }

    fn hot_key(&self, position: usize) -> Option<String> {
        let mut counts: FlatMap<&[u8], usize> = FlatMap::new();
        let samples = self.keys.iter().filter(|key| key.position == position);
        samples.clone().for_each(|key| *counts.entry(&key.bytes[..key.len]).or_default() += 1);
        let (key, count) = counts.into_iter().filter(|(key, _)| !key.is_empty()).max_by_key(|(_, count)| *count)?;
        (count >= HOT_SAMPLES_MIN && 2 * count > samples.count()).then(|| key.escape_ascii().to_string())
    }
}

/// Groups are named by position.
#[derive(Debug)]
pub(super) struct Meter {
    requests: Vec<u32>,
    /// By group id, since a CPU also answers reads of groups that another one owns.
    ingress: Vec<Ingress>,
    /// What was applied at the last sample.
    applied: Vec<LogIndex>,
    countdown: u32,
    /// A ring.
    keys: Vec<SampledKey>,
    key_count: usize,
}

impl Meter {
    pub(super) fn new(group_count: usize) -> Self {
        Self {
            requests: vec![0; group_count],
            ingress: vec![[0; 2]; group_count.min(INGRESS_GROUPS_MAX)],
            applied: vec![LogIndex(0); group_count],
            countdown: SAMPLE_EVERY,
            keys: vec![SampledKey { position: 0, slot: Slot(0), len: 0, bytes: [0; KEY_BYTES_MAX] }; SAMPLES_MAX],
            key_count: 0,
        }
    }

    /// Begins to count for another group at a position, which may be a new one.
    pub(super) fn restart(&mut self, position: usize) {
        let len = self.requests.len().max(position + 1);
        self.requests.resize(len, 0);
        self.applied.resize(len, LogIndex(0));
        (self.requests[position], self.applied[position]) = (0, LogIndex(0));
    }

    #[inline]
    pub(super) fn record<'a>(&mut self, position: usize, key: impl FnOnce() -> &'a [u8]) {
        self.requests[position] = self.requests[position].wrapping_add(1);
        self.countdown -= 1;
        if self.countdown == 0 {
            self.sample(position, key());
        }
    }

    #[cold]
    fn sample(&mut self, position: usize, key: &[u8]) {
        let (slot, key) = (slot_of(key), if key.len() <= KEY_BYTES_MAX { key } else { &[] });
        let sample = &mut self.keys[self.key_count % SAMPLES_MAX];
        (sample.position, sample.slot, sample.len) = (position, slot, key.len());
        sample.bytes[..key.len()].copy_from_slice(key);
        (self.key_count, self.countdown) = (self.key_count.wrapping_add(1), SAMPLE_EVERY);
    }
}

impl Engine {
    /// Counts an encoded read that [`Engine::read_at`] has answered.
    #[inline]
    pub(crate) fn record_read(&mut self, group: GroupId, read: &[u8]) {
        if let Some(position) = self.position(group) {
            self.meter.record(position, || Command::key_in(read).unwrap_or_default());
        }
    }

    /// Counts a request that has entered the cluster at this node; see [`Host::is_stationary`](crate::shard::Host::is_stationary).
    #[inline]
    pub(crate) fn record_ingress(&mut self, group: GroupId, is_stationary: bool) {
        let (ingress, index) = (&mut self.meter.ingress, group.0 as usize);
        if (ingress.len()..INGRESS_GROUPS_MAX).contains(&index) {
            ingress.resize(index + 1, [0; 2]);
        }
        if let Some(counts) = ingress.get_mut(index) {
            let count = &mut counts[usize::from(is_stationary)];
            *count = count.wrapping_add(1);
        }
    }

    /// Returns the [unled](Engine::unled) groups, and whether all are settled: none is unled, and no leader here waits for other
    /// replicas. Then none becomes unled for lack of a quorum within the next read lease.
    ///
    /// The groups are listed as in a [heartbeat](crate::control::detector::Heartbeat::without_quorum).
    ///
    /// Cost: visits only the groups that were unsettled at the last call, or have had a turn since.
    pub fn review_leaders(&mut self, now: Instant) -> (Vec<GroupId>, bool) {
        if self.shared.disk.is_unfit() {
            self.needs_review.fill(true);
        }
        for &position in &self.dirty {
            self.needs_review[position] = true;
        }
        let mut unled = Vec::new();
        for (group, needs_review) in self.groups.iter().zip(&mut self.needs_review).filter(|(_, needs)| **needs) {
            if group.is_unled(&self.shared, now) {
                let only_lacks_quorum = group.leads() && !group.is_unfit(&self.shared, now);
                unled.extend(core::iter::repeat_n(group.id(), 1 + usize::from(only_lacks_quorum)));
            } else {
                *needs_review = group.is_waiting_leader();
            }
        }
        debug_assert!(
            self.unled(now).eq(unled.chunk_by(PartialEq::eq).map(|same| same[0])),
            "a group has become unled without a turn"
        );
        (unled, !self.needs_review.contains(&true))
    }

    /// How often a host measures its load.
    pub const LOAD_PERIOD: Duration = Duration::from_secs(1);

    /// Decides whether the host is [quiet](Self::set_quiet), given that it had work for `busy` of the last `elapsed`.
    pub fn record_busy_time(&mut self, elapsed: Duration, busy: Duration) {
        self.set_quiet(busy * 100 < elapsed * QUIET_PERCENT);
    }

    /// Overwrites `sample` with the counts since the last call, which was `elapsed` ago; the host had work for `busy` of that
    /// time.
    ///
    /// Cost: one pass over the groups.
    pub fn sample_load(&mut self, elapsed: Duration, busy: Duration, sample: &mut LoadSample) {
        (sample.elapsed, sample.busy) = (elapsed, busy);
        (sample.used_bytes, sample.memory_max) =
            (self.used_bytes() as u64, self.shared.settings.memory_bytes_max as u64);
        if self.shared.is_resident_full() {
            // So that no group is moved here.
            sample.memory_max = sample.memory_max.min(sample.used_bytes.max(1));
        }
        let meter = &mut self.meter;
        sample.ingress.clone_from(&meter.ingress);
        meter.ingress.fill([0; 2]);
        sample.keys.clone_from(&meter.keys);
        sample.keys.truncate(core::mem::take(&mut meter.key_count));
        sample.groups.clear();
        sample.groups.extend(self.groups.iter().enumerate().map(|(position, group)| {
            let (applied, bytes) = if group.is_retired() { Default::default() } else { group.footprint() };
            let before = core::mem::replace(&mut meter.applied[position], applied);
            // A new replica has not applied the entries that its snapshot stands for.
            let entries = if before == LogIndex(0) { 0 } else { applied.0.saturating_sub(before.0) };
            let requests = core::mem::take(&mut meter.requests[position]).into();
            let requests = if group.is_retired() { 0 } else { requests };
            let stats = group.key_stats();
            let is_large = !group.is_retired() && stats.keys + KEYS_PER_DEADLINE * stats.expiring > CUTOVER_KEYS_MAX;
            GroupCounts { group: group.id(), leads: group.leads(), requests, entries, bytes: bytes as u64, is_large }
        }));
    }
}
