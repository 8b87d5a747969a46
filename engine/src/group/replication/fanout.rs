//! Which followers the leaders of one CPU send to at once, and when the others get their batch.
//!
//! A write needs W − 1 acknowledgements, so only that many followers are *prompt*. The rest are *lazy*: they get the entries of all
//! groups together. Every group ranks its followers by the one order kept here, so a lone write wakes the same process in any group.
//! A follower that is late with an acknowledgement ranks last until it answers. If a write waits for it, the batch leaves at once
//! as a *hedge*. Where some followers are much farther away than others, only the far ones are ever lazy.
//!
//! This decides only when entries are sent, never what is committed or read.
//!
//! # Time and units
//! The leader's monotonic clock. An acknowledgement's time runs from the send time that it echoes. The CPU has one deadline,
//! [`Fanout::next_at`], and an acknowledgement that comes in time takes its hedge back.
//!
//! # Bounds
//! One entry per connected node, and one per group in the batch. Nothing waits longer than the interval.
//!
//! # Source
//! Hedged requests: Dean and Barroso, "The Tail at Scale", 2013. The timeout is that of RFC 6298, section 2.

use core::hash::{Hash, Hasher};
use core::time::Duration;
use std::sync::Arc;

use super::distances::Distances;
use crate::base::ids::NodeId;
use crate::base::time::{Instant, earlier, nanos};
use crate::config::Settings;
use crate::protocol::topology::reply_delay;

/// The time in a request for a reader lease with which a follower only reports that it has subscribers.
pub(crate) const NO_LEASE: Instant = Instant(0);
/// How long a node gets every append at once after it has asked for a read index or reported subscribers.
pub(crate) const READING_FOR: Duration = Duration::from_secs(1);

/// The least margin over the usual time of an acknowledgement. It covers waking a process, which the mean rarely includes.
const MARGIN_NS_MIN: u64 = 150_000;
/// A follower keeps its rank unless another is faster by this and a quarter.
const TOLERANCE_NS: u64 = 100_000;
/// Batches that may follow each other closely after a pause, so that followers soon apply a short burst of writes.
const BURST_LEN: u32 = 64;
/// With this many waiting requests, each turn is a batch already, and the followers race for the quorum.
const LOADED_WAITERS_MIN: usize = 64;
const LOADED_FOR: Duration = Duration::from_millis(10);

/// The ranking of the followers, and the next batch. Groups are named by position.
#[derive(Debug)]
pub(crate) struct Fanout {
    /// Zero if no follower is lazy.
    interval: Duration,
    commit_notice: Duration,
    /// The preferred one first.
    ranking: Vec<Ranked>,
    batch: Vec<usize>,
    batch_at: Option<Instant>,
    /// When the batches so far would have left, at one per interval.
    paced_until: Instant,
    /// Whether the batch has entries, and not only commit notices.
    has_entries: bool,
    loaded_until: Instant,
    has_subscribers: bool,
    hedge_count: u64,
    distances: Arc<Distances>,
}

/// Leaves out the settings, the statistics and the pace, which only delays commit notices. The model does not wait for those, and
/// would have a state for each batch of a burst.
impl Hash for Fanout {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Self { ranking, batch, batch_at, has_entries, loaded_until, has_subscribers, .. } = self;
        (ranking, batch, batch_at, has_entries, loaded_until, has_subscribers).hash(hasher);
    }
}

#[derive(Debug, Hash)]
struct Ranked {
    node: NodeId,
    times: Option<AckTimes>,
    /// What the topology says of it; see [`Ranked::locate`].
    timeout_ns_min: u64,
    is_near: bool,
    is_down: bool,
    /// The latest send time, and the latest that it has echoed.
    sent: Instant,
    echoed: Instant,
    /// When it is late, if it owes an acknowledgement.
    late_at: Option<Instant>,
    /// Whether a write depends on what it owes.
    is_awaited: bool,
    reads_until: Instant,
}

/// The smoothed time of a node's acknowledgements, and its mean deviation.
#[derive(Clone, Copy, Debug, Hash)]
struct AckTimes {
    mean_ns: u64,
    deviation_ns: u64,
}

impl Fanout {
    pub(crate) fn new(settings: &Settings, group_count: usize) -> Self {
        Self {
            interval: settings.batch_interval,
            commit_notice: settings.commit_notice,
            ranking: Vec::new(),
            batch: Vec::with_capacity(group_count),
            batch_at: None,
            paced_until: Instant(0),
            has_entries: false,
            loaded_until: Instant(0),
            has_subscribers: false,
            hedge_count: 0,
            distances: Arc::default(),
        }
    }

    #[inline]
    pub(crate) fn is_enabled(&self) -> bool {
        !self.interval.is_zero()
    }

    // ---- the ranking ----

    pub(crate) fn set_distances(&mut self, distances: Distances) {
        self.ranking.iter_mut().for_each(|ranked| ranked.locate(&distances));
        self.distances = Arc::new(distances);
    }

    pub(crate) fn distances(&self) -> &Arc<Distances> {
        &self.distances
    }

    /// Whether a node must not be lazy, because a write could then wait for a much farther one.
    #[inline]
    pub(crate) fn is_near(&self, node: NodeId) -> bool {
        self.ranking.iter().any(|ranked| ranked.is_near && ranked.node == node)
    }

    /// Ranks a node last.
    pub(crate) fn connected(&mut self, node: NodeId) {
        self.lost(node);
        if self.is_enabled() {
            let (sent, echoed, reads_until) = (Instant(0), Instant(0), Instant(0));
            let mut ranked = Ranked {
                node,
                times: None,
                timeout_ns_min: 0,
                is_near: false,
                is_down: false,
                sent,
                echoed,
                late_at: None,
                is_awaited: false,
                reads_until,
            };
            ranked.locate(&self.distances);
            self.ranking.push(ranked);
        }
    }

    pub(crate) fn lost(&mut self, node: NodeId) {
        self.ranking.retain(|ranked| ranked.node != node);
    }

    /// Records an append to a node's live log.
    #[inline]
    pub(crate) fn record_sent(&mut self, node: NodeId, now: Instant) {
        if let Some(ranked) = self.ranking.iter_mut().find(|ranked| ranked.node == node) {
            ranked.sent = now;
            ranked.late_at = ranked.late_at.or_else(|| Some(ranked.deadline(now)));
        }
    }

    /// Records an acknowledgement that echoes the send time `sent`. Ranks the node behind all that are much faster.
    #[inline]
    pub(crate) fn record_ack(&mut self, node: NodeId, sent: Instant, now: Instant) {
        let Some(rank) = self.rank_of(node) else { return };
        let ranked = &mut self.ranking[rank];
        // The appends of one turn have the same send time, and are one sample.
        let is_sample = sent > ranked.echoed;
        if is_sample {
            let took_ns = nanos(now.since(sent));
            ranked.times = Some(ranked.times.map_or(AckTimes::first(took_ns), |times| times.with(took_ns)));
            ranked.echoed = sent;
        }
        if sent >= ranked.sent {
            (ranked.late_at, ranked.is_awaited) = (None, false);
        } else if is_sample {
            ranked.late_at = Some(ranked.deadline(now));
        }
        let rest = &mut self.ranking[rank..];
        if is_sample && let Some(faster) = rest.iter().rposition(|other| rest[0].is_much_slower_than(other)) {
            rest[..=faster].rotate_left(1);
        }
    }

    /// Ranks a node first, unless another is much faster.
    #[inline]
    pub(crate) fn prefer(&mut self, node: NodeId) {
        if let Some(rank) = self.rank_of(node).filter(|rank| *rank > 0)
            && !self.ranking.iter().any(|other| self.ranking[rank].is_much_slower_than(other))
        {
            self.ranking[..=rank].rotate_right(1);
        }
    }

    /// Returns how good a prompt follower a node is: more is better, and 0 if it is late or its link is down. `owes_since`
    /// is about one group, whose replica may fail alone.
    #[inline]
    pub(crate) fn score(&self, node: NodeId, owes_since: Option<Instant>, now: Instant) -> u64 {
        let Some(rank) = self.rank_of(node) else { return 0 };
        let ranked = &self.ranking[rank];
        let is_late =
            ranked.late_at.is_some_and(|at| at <= now) || owes_since.is_some_and(|since| ranked.deadline(since) <= now);
        if is_late || ranked.is_down { 0 } else { (self.ranking.len() - rank) as u64 }
    }

    // ---- who cannot wait ----

    /// Records that a node serves reads or subscribers from its replicas. Returns whether that is new.
    pub(crate) fn record_reader(&mut self, node: NodeId, now: Instant) -> bool {
        self.prefer(node);
        let until = now.saturating_add(READING_FOR);
        self.find_mut(node).is_some_and(|ranked| core::mem::replace(&mut ranked.reads_until, until) <= now)
    }

    #[inline]
    pub(crate) fn is_reading(&self, node: NodeId, now: Instant) -> bool {
        self.ranking.iter().any(|ranked| ranked.node == node && now < ranked.reads_until)
    }

    pub(crate) fn set_subscribed(&mut self, has_subscribers: bool) {
        self.has_subscribers = has_subscribers;
    }

    /// Whether this node's own clients follow changes.
    #[inline]
    pub(crate) fn has_subscribers(&self) -> bool {
        self.has_subscribers
    }

    /// Records how many requests wait on this CPU. Returns whether that is, or has just been, a pipelined load.
    #[inline]
    pub(crate) fn record_load(&mut self, waiter_count: usize, now: Instant) -> bool {
        if waiter_count >= LOADED_WAITERS_MIN {
            self.loaded_until = now.saturating_add(LOADED_FOR);
        }
        now < self.loaded_until
    }

    // ---- the batch ----

    /// Adds a group that is not in the batch yet.
    #[inline]
    pub(crate) fn add(&mut self, position: usize) {
        self.batch.push(position);
    }

    /// Has the batch leave within one interval, for entries that are held back.
    #[inline]
    pub(crate) fn schedule_entries(&mut self, now: Instant) {
        self.has_entries = true;
        self.batch_at = earlier(self.batch_at, Some(now.saturating_add(self.interval)));
    }

    /// Has the batch leave soon after a commit, but only once per interval in a long stream of them.
    #[inline]
    pub(crate) fn schedule_notice(&mut self, now: Instant) {
        let burst_ns = nanos(self.interval).saturating_mul(BURST_LEN.into());
        let at = now.saturating_add(self.commit_notice).max(Instant(self.paced_until.0.saturating_sub(burst_ns)));
        self.batch_at = earlier(self.batch_at, Some(at));
    }

    /// Has the batch leave as soon as a node is late with what it owes.
    #[inline]
    pub(crate) fn await_ack(&mut self, node: NodeId) {
        if let Some(ranked) = self.find_mut(node) {
            ranked.is_awaited = ranked.late_at.is_some();
        }
    }

    /// Returns when to [send the batch](Fanout::begin_batch).
    #[inline]
    pub(crate) fn next_at(&self) -> Option<Instant> {
        if !self.has_entries {
            return self.batch_at;
        }
        let awaited = self.ranking.iter().filter(|ranked| ranked.is_awaited);
        earlier(self.batch_at, awaited.filter_map(|ranked| ranked.late_at).min())
    }

    /// Whether the batch has entries that are held back.
    #[cfg(feature = "testing")]
    pub(crate) fn has_entries(&self) -> bool {
        self.has_entries
    }

    /// Makes a batch with entries due.
    #[cfg(feature = "testing")]
    pub(crate) fn hasten(&mut self, now: Instant) {
        if self.has_entries {
            self.batch_at = Some(now);
        }
    }

    /// Begins to send the batch. The caller must [take](Fanout::pop) all of its groups.
    pub(crate) fn begin_batch(&mut self, now: Instant) {
        self.hedge_count += u64::from(self.batch_at.take().is_none_or(|at| now < at));
        // A hedge counts towards the pace too, but however many there are, a notice waits for one interval at most.
        let paced_max = now.saturating_add(self.interval.saturating_mul(BURST_LEN));
        self.paced_until = self.paced_until.clamp(now, paced_max).saturating_add(self.interval);
        self.has_entries = false;
        self.ranking.iter_mut().for_each(|ranked| ranked.is_awaited = false);
    }

    pub(crate) fn pop(&mut self) -> Option<usize> {
        self.batch.pop()
    }

    #[inline]
    pub(crate) fn batch(&self) -> &[usize] {
        &self.batch
    }

    /// Returns how many batches have left early.
    pub(crate) fn hedge_count(&self) -> u64 {
        self.hedge_count
    }

    #[inline]
    fn rank_of(&self, node: NodeId) -> Option<usize> {
        self.ranking.iter().position(|ranked| ranked.node == node)
    }

    #[inline]
    fn find_mut(&mut self, node: NodeId) -> Option<&mut Ranked> {
        self.ranking.iter_mut().find(|ranked| ranked.node == node)
    }
}

impl Ranked {
    /// Copies its part of the topology, which every write would otherwise look up.
    fn locate(&mut self, distances: &Distances) {
        (self.is_near, self.is_down) = (distances.is_near(self.node), distances.is_down(self.node));
        // The jitter of a long path is far above the margin, and a steady run of samples hides it.
        let delay = reply_delay(distances.round_trip(self.node));
        self.timeout_ns_min = if distances.has_distant_peer() { nanos(delay) } else { 0 };
    }

    /// Returns when an acknowledgement that it owes from `since` on is late.
    #[inline]
    fn deadline(&self, since: Instant) -> Instant {
        let (mean_ns, deviation_ns) = self.times.map_or((0, 0), |times| (times.mean_ns, times.deviation_ns));
        let usual_ns = mean_ns.saturating_add(deviation_ns.saturating_mul(4).max(MARGIN_NS_MIN));
        Instant(since.0.saturating_add(usual_ns.max(self.timeout_ns_min)))
    }

    #[inline]
    fn is_much_slower_than(&self, other: &Self) -> bool {
        let exceeds = |own: u64, other: u64| own.saturating_sub(other) > TOLERANCE_NS + other / 4;
        self.times.zip(other.times).is_some_and(|(own, other)| exceeds(own.mean_ns, other.mean_ns))
    }
}

impl AckTimes {
    fn first(took_ns: u64) -> Self {
        Self { mean_ns: took_ns, deviation_ns: took_ns / 2 }
    }

    fn with(self, took_ns: u64) -> Self {
        Self {
            mean_ns: self.mean_ns - self.mean_ns / 8 + took_ns / 8,
            deviation_ns: self.deviation_ns - self.deviation_ns / 4 + self.mean_ns.abs_diff(took_ns) / 4,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::protocol::topology::{Link, Topology};

    const NEAR: NodeId = NodeId(2);
    const FAR: NodeId = NodeId(3);

    fn at(micros: u64) -> Instant {
        Instant(1_000_000_000 + micros * 1000)
    }

    /// `NEAR` has answered in 100 µs, and `FAR`, which connected first, in 1 ms.
    fn measured() -> Fanout {
        let settings = Config { batch_interval: Duration::from_millis(10), ..Config::default() }.build().unwrap();
        let mut fanout = Fanout::new(&settings, 1);
        for node in [FAR, NEAR] {
            fanout.connected(node);
            fanout.record_sent(node, at(0));
        }
        fanout.record_ack(NEAR, at(0), at(100));
        fanout.record_ack(FAR, at(0), at(1_000));
        fanout
    }

    #[test]
    fn a_distant_follower_ranks_last_even_if_requests_enter_there() {
        let mut fanout = measured();
        fanout.prefer(FAR);
        assert_eq!([NEAR, FAR].map(|node| fanout.score(node, None, at(2_000))), [2, 1]);
    }

    #[test]
    fn a_follower_is_not_late_within_its_round_trip_and_never_prompt_behind_a_down_link() {
        let link = |is_up| Link { round_trip: Some(Duration::from_millis(80)), is_up };
        let (mut fanout, mut topology) = (measured(), Topology::default());
        topology.record(NodeId(1), [(NEAR, link(false)), (FAR, link(true))].into());
        fanout.set_distances(Distances::new(&topology, NodeId(1)));
        fanout.record_sent(FAR, at(2_000));
        assert_eq!([NEAR, FAR].map(|node| fanout.score(node, None, at(101_999))), [0, 1]);
        assert_eq!(fanout.score(FAR, None, at(102_000)), 0);
    }

    #[test]
    fn hedges_take_the_place_of_paced_batches() {
        let mut fanout = measured();
        for _ in 0..2 * BURST_LEN {
            fanout.schedule_entries(at(2_000));
            fanout.begin_batch(at(2_000));
        }
        fanout.schedule_notice(at(2_000));
        assert_eq!((fanout.hedge_count(), fanout.next_at()), (128, Some(at(12_000))));
    }

    #[test]
    fn a_hedge_follows_the_measured_time_and_an_acknowledgement_takes_it_back() {
        for (node, timeout) in [(NEAR, 300), (FAR, 3_000)] {
            let mut fanout = measured();
            fanout.record_sent(node, at(2_000));
            fanout.await_ack(node);
            fanout.schedule_entries(at(2_000));
            assert_eq!(fanout.next_at(), Some(at(2_000 + timeout)));
            assert_eq!(fanout.score(node, None, at(2_000 + timeout)), 0);
            fanout.record_ack(node, at(2_000), at(2_100));
            assert_eq!(fanout.next_at(), Some(at(12_000)));
        }
    }
}
