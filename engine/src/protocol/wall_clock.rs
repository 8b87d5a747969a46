//! Derives the *cluster time*, which decides every expiry and timer, from the wall clocks of the data nodes.
//!
//! Each [beacon](super::topology::Beacon) carries its sender's wall clock. The beacon's round trip bounds how old that reading is, so
//! the recipient knows a range in which the sender's clock lies. A time has a majority if it is within `TOLERANCE` of the clocks
//! of more than half of the data nodes, whether they run or not. A cache node follows them, and its own clock has no vote. The
//! first of these rules that applies gives the cluster time:
//!
//! 1. This node's own clock, if it has a majority. So nothing changes while all clocks are right.
//! 2. Another time that has a majority.
//! 3. The last agreed time, continued on the monotonic clock. A node that has just started takes it from another node.
//! 4. After `START_WAIT`, the earliest clock that this node knows of, so that nothing expires early.
//!
//! A starting node must take part in no group until one of them applies.
//!
//! Readings have different ages, so two clocks that are wrong one after the other may look like a majority. A step of the agreed
//! time is therefore followed only once readings taken after it was first seen confirm it.
//!
//! # Time and units
//! A clock is stored as its *offset*: Unix time minus this node's monotonic time, in nanoseconds.
//!
//! # Source
//! Marzullo and Owicki, "Maintaining the time in a distributed system", PODC 1983.

#[cfg(test)]
mod tests;

use core::mem;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::ids::NodeId;
use crate::base::time::{Instant, nanos};
use crate::util::flat::FlatMap;

/// Clocks that are closer than this agree.
pub(crate) const TOLERANCE: Duration = Duration::from_millis(100);
/// How long a starting node waits for an agreed time.
const START_WAIT: Duration = Duration::from_secs(2);
/// A longer pause between two reviews counts only this much toward that wait, because the node heard nothing meanwhile.
const WAIT_STEP_MAX: Duration = Duration::from_millis(500);
/// A report with a longer round trip is too imprecise, and is ignored.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);
/// An older reading does not count toward a majority.
const READING_AGE_MAX: Duration = Duration::from_secs(5);
/// The range of a reading widens by this fraction of its age, since clock rates may differ by 2%.
const DRIFT_DIVISOR: u32 = 50;

/// One node's view of the cluster time.
#[derive(Debug)]
pub struct ClusterClock {
    me: NodeId,
    is_data_node: bool,
    /// The latest reading of each other data node.
    peers: FlatMap<NodeId, Option<Reading>>,
    own_ns: i64,
    agreed_ns: Option<i64>,
    /// Since when a majority seems to have stepped away from the agreed time.
    step_seen_at: Option<Instant>,
    wait_left: Duration,
    reviewed_at: Instant,
    is_disputed: bool,
}

/// What a node tells another about its clock.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ClockReport {
    unix_ns: u64,
    /// The sender's agreed time minus its own clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    correction_ns: Option<i64>,
    /// Whether the sender is starting, and waits for the recipient's report.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub wants_reply: bool,
}

/// How a node's wall clock compares with the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockStatus {
    /// Its wall clock minus the cluster time.
    pub error_ns: i64,
    /// Whether it hears a majority of the data nodes, but no time has a majority.
    pub is_disputed: bool,
}

/// The range in which the offset of another node's clock lies, with both ends included.
#[derive(Clone, Copy, Debug)]
struct Reading {
    low_ns: i64,
    high_ns: i64,
    correction_ns: Option<i64>,
    /// The clock was read no earlier than this.
    taken_at: Instant,
}

impl ClusterClock {
    /// Returns the clock of node `me`, which begins to wait for an agreed time. `nodes` are the data nodes.
    #[must_use]
    pub fn new(me: NodeId, nodes: impl Iterator<Item = NodeId>, now: Instant, unix_ns: u64) -> Self {
        let mut clock = Self {
            me,
            is_data_node: false,
            peers: FlatMap::new(),
            own_ns: 0,
            agreed_ns: None,
            step_seen_at: None,
            wait_left: START_WAIT,
            reviewed_at: now,
            is_disputed: false,
        };
        clock.set_nodes(nodes);
        clock.review(now, unix_ns);
        clock
    }

    /// Sets the data nodes. Reports of any other node are ignored.
    pub fn set_nodes(&mut self, nodes: impl Iterator<Item = NodeId>) {
        let mut known = mem::take(&mut self.peers);
        self.peers = nodes.map(|node| (node, known.remove(&node).flatten())).collect();
        self.is_data_node = self.peers.remove(&self.me).is_some();
    }

    /// Records a report that was made between `echo` and `now`.
    pub fn handle_report(&mut self, now: Instant, from: NodeId, report: ClockReport, echo: Instant) {
        // An echo may lie slightly ahead if the sender's monotonic clock runs faster.
        let round_trip_ns = now.0.abs_diff(echo.0);
        let Some(known) = self.peers.get_mut(&from).filter(|_| round_trip_ns <= nanos(ROUND_TRIP_MAX)) else { return };
        let low_ns = offset_ns(now, report.unix_ns);
        let high_ns = low_ns.saturating_add_unsigned(round_trip_ns);
        let new = Reading { low_ns, high_ns, correction_ns: report.correction_ns, taken_at: echo.min(now) };
        *known = Some(known.map_or(new, |earlier| new.narrowed_by(earlier, now)));
    }

    /// Records what this node's wall clock shows at `now`, and decides the cluster time. Call it about once per beacon.
    ///
    /// Cost: linear in the nodes while this node's clock is right, and otherwise at most quadratic.
    pub fn review(&mut self, now: Instant, unix_ns: u64) {
        self.own_ns = offset_ns(now, unix_ns);
        let waited = now.since(mem::replace(&mut self.reviewed_at, now));
        self.wait_left = self.wait_left.saturating_sub(waited.min(WAIT_STEP_MAX));
        let since = Instant(now.0.saturating_sub(nanos(READING_AGE_MAX)));
        let chosen_ns = self.choose(since);
        self.is_disputed = chosen_ns.is_none() && self.is_majority(self.readings(since).count(), true);
        let step_seen_at = self.step_seen_at.take().unwrap_or(now);
        if let Some((agreed_ns, chosen_ns)) = self.agreed_ns.zip(chosen_ns)
            && agreed_ns.abs_diff(chosen_ns) > nanos(TOLERANCE)
            && !self.has_majority(chosen_ns, TOLERANCE, step_seen_at)
        {
            self.step_seen_at = Some(step_seen_at);
            return;
        }
        self.agreed_ns = chosen_ns.or(self.agreed_ns).or_else(|| self.agreed_by_others(since));
    }

    /// Returns the report for node `to`, given what this node's wall clock shows at `now`.
    #[must_use]
    pub fn report(&self, to: NodeId, now: Instant, unix_ns: u64) -> ClockReport {
        let correction_ns = self.agreed_ns.map(|agreed_ns| agreed_ns.saturating_sub(offset_ns(now, unix_ns)));
        let wants_reply = !self.is_settled() && matches!(self.peers.get(&to), Some(None));
        ClockReport { unix_ns, correction_ns, wants_reply }
    }

    /// Whether this node may take part in groups.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.is_agreed() || self.wait_left.is_zero()
    }

    /// Whether the cluster time is, or continues, one that had a majority.
    #[must_use]
    pub fn is_agreed(&self) -> bool {
        self.agreed_ns.is_some()
    }

    /// Returns the cluster time minus the monotonic time, or `None` if this node's wall clock is to be read instead: while it
    /// waits, or is the only data node.
    #[must_use]
    pub fn offset_ns(&self) -> Option<i64> {
        // Old readings count too, or the time would jump ahead when their node fails.
        let earliest = || self.peers.values().flatten().map(|reading| reading.high_ns).fold(self.own_ns, i64::min);
        (self.is_settled() && !self.peers.is_empty()).then(|| self.agreed_ns.unwrap_or_else(earliest))
    }

    /// Returns the status as of the last review.
    #[must_use]
    pub fn status(&self) -> ClockStatus {
        let error_ns = self.offset_ns().map_or(0, |offset_ns| self.own_ns.saturating_sub(offset_ns));
        ClockStatus { error_ns, is_disputed: self.is_disputed }
    }

    /// Returns a time that has a majority. It keeps the agreed one unless this node's clock is well within the tolerance, so that a
    /// clock at the limit does not make the time jump back and forth.
    fn choose(&self, since: Instant) -> Option<i64> {
        if self.has_majority(self.own_ns, TOLERANCE / 2, since) {
            return Some(self.own_ns);
        }
        let has_majority = |offset_ns: &i64| self.has_majority(*offset_ns, TOLERANCE, since);
        let preferred = self.agreed_ns.into_iter().chain([self.own_ns]).find(has_majority);
        preferred.or_else(|| median(self.readings(since).map(Reading::middle_ns).filter(has_majority)))
    }

    /// Returns the time that other nodes have agreed on earlier.
    fn agreed_by_others(&self, since: Instant) -> Option<i64> {
        median(self.readings(since).filter_map(|reading| {
            let correction_ns = reading.correction_ns?;
            let is_own = reading.agrees(self.own_ns.saturating_sub(correction_ns), TOLERANCE);
            Some(if is_own { self.own_ns } else { reading.middle_ns().saturating_add(correction_ns) })
        }))
    }

    fn has_majority(&self, offset_ns: i64, tolerance: Duration, since: Instant) -> bool {
        let others = self.readings(since).filter(|reading| reading.agrees(offset_ns, tolerance)).count();
        self.is_majority(others, self.own_ns.abs_diff(offset_ns) <= nanos(tolerance))
    }

    /// Whether `other_count` peers, plus this node if `includes_me` and it has a vote, are most of the data nodes.
    fn is_majority(&self, other_count: usize, includes_me: bool) -> bool {
        let own_votes = usize::from(self.is_data_node);
        2 * (other_count + own_votes * usize::from(includes_me)) > own_votes + self.peers.len()
    }

    fn readings(&self, since: Instant) -> impl Iterator<Item = Reading> {
        self.peers.values().flatten().copied().filter(move |reading| reading.taken_at >= since)
    }
}

impl ClockStatus {
    /// Whether the node's wall clock is further from the cluster time than the tolerance.
    #[must_use]
    pub fn is_wrong(self) -> bool {
        self.error_ns.unsigned_abs() > nanos(TOLERANCE)
    }
}

impl Reading {
    /// Intersects it with an earlier reading, so that a delayed beacon loses no precision. They do not overlap after a step.
    fn narrowed_by(self, earlier: Self, now: Instant) -> Self {
        let drift_ns = nanos(now.since(earlier.taken_at) / DRIFT_DIVISOR);
        let low_ns = self.low_ns.max(earlier.low_ns.saturating_sub_unsigned(drift_ns));
        let high_ns = self.high_ns.min(earlier.high_ns.saturating_add_unsigned(drift_ns));
        if low_ns <= high_ns { Self { low_ns, high_ns, ..self } } else { self }
    }

    fn agrees(self, offset_ns: i64, tolerance: Duration) -> bool {
        offset_ns.abs_diff(offset_ns.clamp(self.low_ns, self.high_ns)) <= nanos(tolerance)
    }

    fn middle_ns(self) -> i64 {
        self.low_ns.midpoint(self.high_ns)
    }
}

fn offset_ns(now: Instant, unix_ns: u64) -> i64 {
    unix_ns.wrapping_sub(now.0).cast_signed()
}

/// Returns the median, which is the lower one if there are two middle values.
fn median(offsets: impl Iterator<Item = i64>) -> Option<i64> {
    let mut offsets: Vec<i64> = offsets.collect();
    offsets.sort();
    offsets.get(offsets.len().checked_sub(1)? / 2).copied()
}
