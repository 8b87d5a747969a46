//! The failure detector.
//!
//! Every node sends one [`Heartbeat`] per interval to every core node, however many groups it has. The core's leader
//! suspects an incarnation that has been silent for the suspicion time if a majority of the core nodes that it can hear
//! agree, so one bad link is not enough. A refused connection counts as silence immediately, until a later heartbeat
//! disproves it.
//!
//! An incarnation is also suspected if one of its CPUs makes no progress for the suspicion time; work within a long turn
//! is progress. It is unfit to lead a group for which it reports no quorum, and any group if its clock drifts ([`rates`]).
//!
//! # Time and units
//! The core node's monotonic clock, counted from when a heartbeat was received. An incarnation without one counts from when
//! the detector first knew of it, so that a new leader of the core suspects no node at once. All timeouts restart when this core node
//! resumes after a pause. During the core's back-off, nodes that are not suspected yet have longer.
//!
//! # Bounds
//! One entry a node.

use core::time::Duration;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::ids::{GroupId, Incarnation, NodeId, ReplicaId};
use crate::base::time::Instant;
use crate::control::policy::rates::{self, Rate, RoundTrip};
use crate::util::flat::FlatMap;

/// How long a silent incarnation is still expected to return.
const ABSENCE_MAX: Duration = Duration::from_secs(30);

/// A node's periodic liveness report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The sender.
    pub from: ReplicaId,
    /// For each of its CPUs, a count that grows with every turn, and with progress within a long one.
    pub turns: Vec<u64>,
    /// Groups that it [cannot lead](crate::engine::Engine::unled). A group is listed twice if the sender leads it and lacks only a
    /// quorum. The core confirms such a report before it acts, since the quorum may be about to return.
    pub without_quorum: Vec<GroupId>,
    /// Nodes that the sender finds silent or knows to have exited. Set only by core nodes.
    pub silent: Vec<NodeId>,
    /// The sender's monotonic clock, in nanoseconds. Release 0.1.6 requires the field.
    pub clock_ns: u64,
}

/// Tracks heartbeats and decides which incarnations are suspected.
#[derive(Debug)]
pub struct Detector {
    suspicion: Duration,
    /// The factor by which timeouts are lengthened.
    backoff: u32,
    /// The other core nodes.
    observers: Vec<NodeId>,
    nodes: FlatMap<NodeId, Liveness>,
}

#[derive(Debug)]
struct Liveness {
    incarnation: Incarnation,
    at: Instant,
    /// How long it may be silent, or one of its CPUs stalled.
    timeout: Duration,
    /// When the last heartbeat arrived. Unlike `at`, a pause of this core node does not move it.
    last_beat: Option<Instant>,
    /// When heartbeats began to arrive, or last resumed after a silence of the node or a pause of this core node.
    returned_at: Option<Instant>,
    /// When the process was reported to have exited, if no heartbeat has arrived since.
    gone_at: Option<Instant>,
    /// By CPU: the count, and when it was first seen.
    turns: Vec<(u64, Instant)>,
    /// Ascending.
    without_quorum: Vec<GroupId>,
    silent: Vec<NodeId>,
    rate: Rate,
}

impl Liveness {
    /// Returns from when on it counts as silent if it is not heard any more.
    fn silent_at(&self) -> Instant {
        let late_at = self.at.saturating_add(self.timeout + Duration::from_nanos(1));
        self.gone_at.map_or(late_at, |at| at.min(late_at))
    }

    fn is_silent(&self, now: Instant) -> bool {
        now >= self.silent_at()
    }

    /// Whether one of its CPUs makes no progress. Counted between heartbeats: what a silent node does is not known.
    fn is_stalled(&self) -> bool {
        self.turns.iter().any(|(_, at)| self.at.since(*at) > self.timeout)
    }

    /// Changes the timeout unless it has expired: a failed node must not look healthy again.
    fn set_timeout(&mut self, timeout: Duration, now: Instant) {
        if !self.is_silent(now) && !self.is_stalled() {
            self.timeout = timeout;
        }
    }
}

impl Detector {
    /// Creates an empty detector. `observers` are the other core nodes.
    #[must_use]
    pub fn new(suspicion: Duration, observers: Vec<NodeId>) -> Self {
        Self { suspicion, backoff: 1, observers, nodes: FlatMap::new() }
    }

    pub(in crate::control) fn set_observers(&mut self, observers: Vec<NodeId>) {
        self.observers = observers;
    }

    /// Starts tracking an incarnation, replacing any earlier one of its node.
    pub fn expect(&mut self, replica: ReplicaId, now: Instant) {
        if self.nodes.get(&replica.node).is_none_or(|heard| heard.incarnation < replica.incarnation) {
            let ReplicaId { node, incarnation } = replica;
            let (turns, without_quorum, silent) = (Vec::new(), Vec::new(), Vec::new());
            let rate = Rate::default();
            let timeout = self.suspicion.saturating_mul(self.backoff);
            let heard = Liveness {
                incarnation,
                at: now,
                timeout,
                last_beat: None,
                returned_at: None,
                gone_at: None,
                turns,
                without_quorum,
                silent,
                rate,
            };
            self.nodes.insert(node, heard);
        }
    }

    /// As [`Detector::expect`], and forgets what was heard: another process has the incarnation now, maybe with another clock.
    pub(crate) fn expect_anew(&mut self, replica: ReplicaId, now: Instant) {
        if self.nodes.get(&replica.node).is_some_and(|heard| heard.incarnation == replica.incarnation) {
            self.nodes.remove(&replica.node);
        }
        self.expect(replica, now);
    }

    /// Records that a process has exited: it has left a notice, or its host closed the connection and refuses new ones.
    pub fn gone(&mut self, replica: ReplicaId, now: Instant) {
        if let Some(heard) = self.nodes.get_mut(&replica.node).filter(|heard| heard.incarnation == replica.incarnation)
        {
            heard.gone_at.get_or_insert(now);
        }
    }

    /// Records a heartbeat, unless its incarnation is superseded. Returns whether suspicions may have changed.
    pub fn hear(&mut self, heartbeat: &Heartbeat, now: Instant) -> bool {
        let Heartbeat { from, turns, without_quorum, silent, .. } = heartbeat;
        self.expect(*from, now);
        let was_silent = self.nodes.get(&from.node).is_some_and(|heard| heard.is_silent(now));
        let heard = self.nodes.get_mut(&from.node).expect("it is expected");
        if heard.incarnation != from.incarnation {
            return false;
        }
        let mut without_quorum = without_quorum.clone();
        without_quorum.sort();
        let has_changed = was_silent || heard.without_quorum != without_quorum || heard.silent != *silent;
        heard.turns.resize(turns.len(), (0, now));
        for (known, count) in heard.turns.iter_mut().zip(turns).filter(|(known, count)| known.0 != **count) {
            *known = (*count, now);
        }
        if heard.last_beat.is_none_or(|at| now.since(at) > heard.timeout) {
            heard.returned_at = Some(now);
        }
        (heard.at, heard.last_beat, heard.gone_at) = (now, Some(now), None);
        heard.set_timeout(self.suspicion.saturating_mul(self.backoff), now);
        heard.without_quorum = without_quorum;
        heard.silent.clone_from(silent);
        has_changed
    }

    /// Records a reading of a node's clock.
    pub(crate) fn record_round_trip(&mut self, from: ReplicaId, trip: RoundTrip) {
        if let Some(heard) = self.nodes.get_mut(&from.node).filter(|heard| heard.incarnation == from.incarnation) {
            heard.rate.record_round_trip(trip);
        }
    }

    /// Sets the factor by which timeouts are lengthened.
    pub(crate) fn set_backoff(&mut self, factor: u32, now: Instant) {
        if core::mem::replace(&mut self.backoff, factor) != factor {
            let timeout = self.suspicion.saturating_mul(factor);
            self.nodes.values_mut().for_each(|heard| heard.set_timeout(timeout, now));
        }
    }

    /// Changes the suspicion time of the nodes that are not suspected yet.
    pub(crate) fn set_suspicion(&mut self, suspicion: Duration, now: Instant) {
        self.suspicion = suspicion;
        let timeout = suspicion.saturating_mul(self.backoff);
        self.nodes.values_mut().for_each(|heard| heard.set_timeout(timeout, now));
    }

    pub(crate) fn backoff(&self) -> u32 {
        self.backoff
    }

    /// Restarts all timers after this core node was paused, since silence during the pause proves nothing.
    pub fn stood_still(&mut self, now: Instant) {
        for heard in self.nodes.values_mut() {
            heard.at = now;
            heard.turns.iter_mut().for_each(|(_, at)| *at = now);
        }
    }

    /// Returns the nodes that were not heard for the suspicion time, or are over, whatever others say.
    pub fn silent(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter(move |(_, heard)| heard.is_silent(now)).map(|(node, _)| *node)
    }

    /// Returns when the next node is silent, of those that were not at `looked_at`.
    #[must_use]
    pub fn next_silence(&self, looked_at: Instant) -> Option<Instant> {
        self.nodes.values().map(Liveness::silent_at).filter(|at| *at > looked_at).min()
    }

    /// Whether a node was heard within the suspicion time.
    #[must_use]
    pub fn is_heard(&self, node: NodeId, now: Instant) -> bool {
        self.nodes.get(&node).is_some_and(|heard| !heard.is_silent(now))
    }

    /// Whether a node's process was reported to have exited, and has not been heard since.
    pub(in crate::control) fn has_exited(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|heard| heard.gone_at.is_some())
    }

    /// Whether the last heartbeat of `observer` has reported `node` as silent.
    pub(in crate::control) fn is_missed_by(&self, node: NodeId, observer: NodeId) -> bool {
        self.nodes.get(&observer).is_some_and(|heard| heard.silent.contains(&node))
    }

    /// Whether a heartbeat of a node has arrived after `time`.
    pub(in crate::control) fn is_heard_after(&self, node: NodeId, time: Instant) -> bool {
        self.nodes.get(&node).and_then(|heard| heard.last_beat).is_some_and(|at| at > time)
    }

    /// Whether an incarnation is considered dead or stalled.
    #[must_use]
    pub fn is_suspected(&self, replica: ReplicaId, now: Instant) -> bool {
        let Some(heard) = self.nodes.get(&replica.node).filter(|heard| heard.incarnation == replica.incarnation) else {
            // The incarnation is superseded or unknown.
            return true;
        };
        if heard.is_stalled() {
            return true;
        }
        if !heard.is_silent(now) {
            return false;
        }
        let heard = self.observers.iter().filter(|node| **node != replica.node).filter_map(|node| self.nodes.get(node));
        let heard: Vec<&Liveness> = heard.filter(|observer| !observer.is_silent(now)).collect();
        let agreeing = heard.iter().filter(|observer| observer.silent.contains(&replica.node)).count();
        // This core node counts as one of those that agree.
        2 * (agreeing + 1) > heard.len() + 1
    }

    /// Whether an incarnation was heard from recently enough that it may return, as after a restart or brief partition.
    #[must_use]
    pub fn is_expected(&self, replica: ReplicaId, now: Instant) -> bool {
        let heard = self.nodes.get(&replica.node).filter(|heard| heard.incarnation == replica.incarnation);
        heard.is_some_and(|heard| now.since(heard.at) <= ABSENCE_MAX)
    }

    /// Whether each incarnation has either sent a heartbeat or is suspected. Until then it is only presumed healthy.
    #[must_use]
    pub fn knows_all(&self, mut replicas: impl Iterator<Item = ReplicaId>, now: Instant) -> bool {
        let is_known = |replica: ReplicaId| {
            self.nodes
                .get(&replica.node)
                .is_some_and(|heard| heard.incarnation == replica.incarnation && heard.last_beat.is_some())
        };
        replicas.all(|replica| is_known(replica) || self.is_suspected(replica, now))
    }

    /// Whether an incarnation is unfit to lead a group: it reports no quorum, or its clock is in `off`.
    #[must_use]
    pub fn is_unable(&self, leader: ReplicaId, group: GroupId, off: &BTreeMap<ReplicaId, i64>) -> bool {
        let heard = self.nodes.get(&leader.node).filter(|heard| heard.incarnation == leader.incarnation);
        heard.is_some_and(|heard| heard.without_quorum.binary_search(&group).is_ok()) || off.contains_key(&leader)
    }

    /// Whether a leader reports that it lacks only a quorum. Its heartbeat then lists the group twice.
    pub(in crate::control) fn only_lacks_quorum(&self, leader: ReplicaId, group: GroupId) -> bool {
        let heard = self.nodes.get(&leader.node).filter(|heard| heard.incarnation == leader.incarnation);
        heard.is_some_and(|Liveness { without_quorum: groups, .. }| {
            groups.get(groups.partition_point(|other| *other < group) + 1) == Some(&group)
        })
    }

    /// Returns when a node was first heard after its start or its last silence.
    pub(in crate::control) fn returned_at(&self, node: NodeId) -> Option<Instant> {
        self.nodes.get(&node)?.returned_at
    }

    /// Iterates over the groups that nodes report being unable to lead.
    pub(in crate::control) fn declined(&self) -> impl Iterator<Item = (NodeId, GroupId)> {
        self.nodes.iter().flat_map(|(node, heard)| heard.without_quorum.iter().map(|group| (*node, *group)))
    }

    /// Returns the incarnations with excessive clock drift, in parts per million relative to the local clock.
    #[must_use]
    pub fn clocks_off(&self, now: Instant) -> BTreeMap<ReplicaId, i64> {
        let heard = self.nodes.iter().filter(|(_, heard)| !heard.is_silent(now));
        let rates = heard.filter_map(|(node, heard)| {
            let replica = ReplicaId { node: *node, incarnation: heard.incarnation };
            Some((replica, heard.rate.ppm()?))
        });
        let rates: Vec<_> = rates.collect();
        rates::off(&rates).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUSPICION: Duration = Duration::from_millis(150);

    fn replica(node: u16) -> ReplicaId {
        ReplicaId { node: NodeId(node), incarnation: Incarnation(1) }
    }

    fn ms(at: u64) -> Instant {
        Instant(at * 1_000_000)
    }

    fn beat(node: u16, turns: u64, silent: &[u16]) -> Heartbeat {
        let silent = silent.iter().map(|node| NodeId(*node)).collect();
        Heartbeat { from: replica(node), turns: vec![turns], without_quorum: Vec::new(), silent, clock_ns: 0 }
    }

    #[test]
    fn a_silent_incarnation_is_suspected_when_most_core_nodes_that_are_heard_say_so() {
        let mut detector = Detector::new(SUSPICION, vec![NodeId(2), NodeId(3)]);
        for node in [2, 3, 4] {
            detector.hear(&beat(node, 0, &[]), ms(0));
        }
        for (at, silent) in [(100, [].as_slice()), (200, &[])] {
            detector.hear(&beat(2, at, silent), ms(at));
            detector.hear(&beat(3, at, silent), ms(at));
        }
        assert!(!detector.is_suspected(replica(4), ms(150)), "not longer than the suspicion time");
        assert!(!detector.is_suspected(replica(4), ms(210)), "both others hear it: the link to it is bad");
        detector.hear(&beat(2, 250, &[4]), ms(250));
        assert!(detector.is_suspected(replica(4), ms(260)), "two of three");
        assert!(!detector.is_suspected(replica(3), ms(260)));
        assert!(detector.is_suspected(replica(4), ms(390)), "node 3 is not heard either, so two of two");
    }

    #[test]
    fn a_pause_of_this_node_is_no_proof_that_another_is_alive() {
        let mut detector = Detector::new(SUSPICION, Vec::new());
        detector.hear(&beat(1, 0, &[]), ms(10));
        detector.stood_still(ms(200));
        assert!(!detector.is_heard_after(NodeId(1), ms(100)));
        detector.hear(&beat(1, 1, &[]), ms(210));
        assert!(detector.is_heard_after(NodeId(1), ms(100)));
    }

    #[test]
    fn a_node_without_a_heartbeat_yet_is_neither_up_nor_down() {
        let mut detector = Detector::new(SUSPICION, Vec::new());
        [1, 2].into_iter().for_each(|node| detector.expect(replica(node), ms(0)));
        let knows_all = |detector: &Detector, at| detector.knows_all([replica(1), replica(2)].into_iter(), ms(at));
        detector.hear(&beat(1, 0, &[]), ms(10));
        assert!(!knows_all(&detector, 10));
        assert!(knows_all(&detector, 151), "it is suspected by now");
        detector.hear(&beat(2, 0, &[]), ms(160));
        assert!(knows_all(&detector, 160));
    }

    #[test]
    fn an_incarnation_is_not_suspected_before_it_had_the_time_to_be_heard() {
        let mut detector = Detector::new(SUSPICION, Vec::new());
        assert!(detector.is_suspected(replica(1), ms(0)), "it is unknown");
        detector.expect(replica(1), ms(1_000));
        assert!(!detector.is_suspected(replica(1), ms(1_150)));
        assert!(detector.is_suspected(replica(1), ms(1_151)));
    }

    #[test]
    fn an_incarnation_that_is_heard_and_does_not_turn_is_suspected() {
        let mut detector = Detector::new(SUSPICION, Vec::new());
        for at in [0, 100, 200] {
            detector.hear(&beat(1, 7, &[]), ms(at));
        }
        assert!(detector.is_suspected(replica(1), ms(201)));
        detector.hear(&beat(1, 8, &[]), ms(210));
        assert!(!detector.is_suspected(replica(1), ms(211)));
    }

    #[test]
    fn a_pause_of_the_detector_raises_no_suspicion() {
        let mut detector = Detector::new(SUSPICION, vec![NodeId(2), NodeId(3)]);
        for node in [2, 3, 4] {
            detector.hear(&beat(node, 0, &[2, 3, 4]), ms(0));
        }
        assert!(detector.is_suspected(replica(4), ms(5_000)), "two others say so, as far as is known");
        detector.stood_still(ms(5_000));
        assert!(!detector.is_suspected(replica(4), ms(5_150)) && detector.silent(ms(5_150)).count() == 0);
        assert!(detector.is_suspected(replica(4), ms(5_151)));
    }

    #[test]
    fn an_incarnation_that_is_over_is_silent_at_once_until_it_is_heard_again() {
        let mut detector = Detector::new(SUSPICION, vec![NodeId(2), NodeId(3)]);
        for node in [2, 3, 4] {
            detector.hear(&beat(node, 0, &[]), ms(0));
        }
        detector.gone(replica(4), ms(10));
        assert_eq!(detector.next_silence(ms(9)), Some(ms(10)));
        assert!(
            detector.silent(ms(10)).eq([NodeId(4)]) && !detector.is_suspected(replica(4), ms(10)),
            "no node agrees yet"
        );
        detector.hear(&beat(2, 1, &[4]), ms(11));
        assert!(detector.is_suspected(replica(4), ms(11)), "two of three");
        assert!(
            detector.hear(&beat(4, 1, &[]), ms(12)) && !detector.is_suspected(replica(4), ms(12)),
            "it is not, after all"
        );
        detector.expect(ReplicaId { incarnation: Incarnation(2), ..replica(4) }, ms(13));
        detector.gone(replica(4), ms(14));
        assert_eq!(detector.silent(ms(14)).count(), 0, "that was the previous incarnation");
    }

    #[test]
    fn a_backoff_lengthens_the_timeout_of_healthy_nodes_only() {
        let mut detector = Detector::new(SUSPICION, Vec::new());
        // Node 1 falls silent, node 2 stalls, and node 3 exits.
        for (node, at) in [(1, 0), (2, 0), (2, 200), (3, 200), (4, 200)] {
            detector.hear(&beat(node, 0, &[]), ms(at));
        }
        detector.set_backoff(4, ms(200));
        detector.gone(replica(3), ms(201));
        assert!([1, 2, 3].iter().all(|node| detector.is_suspected(replica(*node), ms(201))));
        assert!(!detector.is_suspected(replica(4), ms(800)) && detector.is_suspected(replica(4), ms(801)));
        detector.set_backoff(1, ms(300));
        assert!(detector.is_suspected(replica(4), ms(351)));
    }

    #[test]
    fn what_an_earlier_incarnation_says_counts_for_nothing() {
        let mut detector = Detector::new(SUSPICION, Vec::new());
        let later = ReplicaId { incarnation: Incarnation(2), ..replica(1) };
        detector.expect(later, ms(0));
        detector.hear(&Heartbeat { without_quorum: vec![GroupId(0)], ..beat(1, 1, &[]) }, ms(100));
        assert!(detector.is_suspected(later, ms(160)), "it was not heard");
        assert!(detector.is_suspected(replica(1), ms(100)), "it is gone");
        assert!(!detector.is_unable(replica(1), GroupId(0), &BTreeMap::new()));
    }

    #[test]
    fn silence_and_what_changes_who_is_suspected_are_known_at_once() {
        let mut detector = Detector::new(SUSPICION, vec![NodeId(2)]);
        assert_eq!(detector.next_silence(ms(0)), None, "no node is known");
        assert!(!detector.hear(&beat(1, 0, &[]), ms(10)));
        assert!(!detector.hear(&beat(2, 0, &[]), ms(20)));
        let first = Instant(ms(160).0 + 1);
        assert_eq!(detector.next_silence(ms(20)), Some(first));
        assert!(detector.silent(ms(160)).next().is_none() && detector.silent(first).eq([NodeId(1)]));
        assert!(detector.hear(&beat(2, 1, &[1]), ms(165)), "it says who is silent");
        assert!(!detector.hear(&beat(2, 2, &[1]), ms(170)), "once more");
        assert_eq!(detector.next_silence(first), Some(Instant(ms(320).0 + 1)), "the other one");
        assert!(detector.hear(&beat(1, 1, &[]), ms(180)), "it is back");
        assert!(detector.hear(&Heartbeat { without_quorum: vec![GroupId(0)], ..beat(1, 2, &[]) }, ms(190)));
    }

    #[test]
    fn an_incarnation_whose_clock_goes_too_fast_leads_nothing() {
        let mut detector = Detector::new(SUSPICION, Vec::new());
        let mut at = 0;
        for _ in 0..400 {
            at += 37;
            for (node, permille) in [(1, 1_000), (2, 1_010), (3, 1_050)] {
                detector.hear(&beat(node, at, &[]), ms(at));
                let trip = RoundTrip { sent: ms(at), remote: ms(at * permille / 1_000), received: ms(at) };
                detector.record_round_trip(replica(node), trip);
            }
        }
        let off = detector.clocks_off(ms(at));
        assert!(off.keys().eq([&replica(3)]), "{off:?}");
        assert!(detector.is_unable(replica(3), GroupId(0), &off) && !detector.is_unable(replica(2), GroupId(0), &off));
        assert_eq!(detector.clocks_off(ms(at + 200)), BTreeMap::new(), "no node is heard any more");
    }
}
