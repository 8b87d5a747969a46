use std::ops::Range;

use super::*;
use crate::util::flat::{FlatMap, FlatSet};

const SEEDS: Range<u64> = 0..4;
const STEP_MS: u64 = 5;

/// Monitors on a network that keeps the order of messages. Nodes count from 1.
struct Cluster {
    rng: fastrand::Rng,
    now_ms: u64,
    monitors: FlatMap<u16, Monitor>,
    views: FlatMap<u16, Topology>,
    /// By sender and recipient, each with its time of arrival.
    queues: FlatMap<(u16, u16), Vec<(u64, Beacon)>>,
    round_trip_ms: u64,
    /// One message in five is delayed by up to this much.
    jitter_ms: u64,
    dropped: FlatSet<(u16, u16)>,
    paused: FlatSet<u16>,
    publications: usize,
    has_shown_cut: bool,
}

impl Cluster {
    fn start(seed: u64, size: u16, round_trip_ms: u64) -> Self {
        let mut cluster = Self {
            rng: fastrand::Rng::with_seed(seed),
            now_ms: 1_000,
            monitors: FlatMap::new(),
            views: FlatMap::new(),
            queues: FlatMap::new(),
            round_trip_ms,
            jitter_ms: 0,
            dropped: FlatSet::new(),
            paused: FlatSet::new(),
            publications: 0,
            has_shown_cut: false,
        };
        (1..=size).for_each(|node| cluster.restart(node, size));
        cluster.run(4_000);
        cluster
    }

    fn restart(&mut self, node: u16, size: u16) {
        let mut monitor = Monitor::new(NodeId(node), Instant((self.now_ms - self.rng.u64(..125)) * 1_000_000));
        monitor.set_nodes((1..=size).map(NodeId));
        self.monitors.insert(node, monitor);
    }

    fn cut(&mut self, one: u16, other: u16) {
        self.dropped.extend([(one, other), (other, one)]);
    }

    fn run(&mut self, duration_ms: u64) {
        for _ in 0..duration_ms / STEP_MS {
            self.now_ms += STEP_MS;
            self.send();
            self.deliver();
            for (node, monitor) in &mut self.monitors {
                let Some(topology) = monitor.take_topology() else { continue };
                self.publications += 1;
                self.has_shown_cut |= !topology.cuts().is_empty();
                self.views.insert(*node, topology);
            }
        }
    }

    fn send(&mut self) {
        let now = Instant(self.now_ms * 1_000_000);
        for (from, monitor) in &mut self.monitors {
            let is_awake = now >= monitor.wake_at() || self.rng.u8(..4) == 0;
            if self.paused.contains(from) || !is_awake || !monitor.is_due(now) {
                continue;
            }
            for (NodeId(to), beacon) in monitor.end_interval(now, 0) {
                let jitter_ms = if self.rng.u8(..5) == 0 { self.rng.u64(..=self.jitter_ms) } else { 0 };
                if !self.dropped.contains(&(*from, to)) {
                    let arrival_ms = self.now_ms + self.round_trip_ms / 2 + jitter_ms;
                    self.queues.entry((*from, to)).or_default().push((arrival_ms, beacon));
                }
            }
        }
    }

    fn deliver(&mut self) {
        let (now_ms, now) = (self.now_ms, Instant(self.now_ms * 1_000_000));
        for ((from, to), queue) in &mut self.queues {
            let Some(monitor) = self.monitors.get_mut(to) else {
                queue.clear();
                continue;
            };
            while !self.paused.contains(to) && queue.first().is_some_and(|(arrival_ms, _)| *arrival_ms <= now_ms) {
                monitor.handle_beacon(now, NodeId(*from), queue.remove(0).1);
            }
        }
    }

    fn assert_whole(&self) {
        let size = self.monitors.len();
        for view in self.views.values() {
            let links = view.nodes().flat_map(|node| view.links_of(node).unwrap().values());
            assert_eq!(links.filter(|link| link.is_up).count(), size * (size - 1), "{view:?}");
        }
    }

    fn assert_round_trips(&self, expected_ms: u64) {
        for view in self.views.values() {
            assert_eq!(view.round_trip(NodeId(1), NodeId(2)), Some(Duration::from_millis(expected_ms)));
            assert_eq!(view.longest_round_trip(), Duration::from_millis(expected_ms));
        }
    }
}

#[test]
fn the_round_trip_ignores_queueing_and_follows_a_change() {
    for seed in SEEDS {
        let mut cluster = Cluster::start(seed, 3, 0);
        cluster.assert_whole();
        (cluster.jitter_ms, cluster.publications) = (20, 0);
        cluster.run(5_000);
        assert_eq!(cluster.publications, 0, "seed {seed}");
        cluster.assert_round_trips(0);
        (cluster.jitter_ms, cluster.round_trip_ms) = (0, 150);
        cluster.run(6_000);
        cluster.assert_round_trips(150);
        cluster.round_trip_ms = 0;
        cluster.run(2_000);
        cluster.assert_round_trips(0);
        assert!(!cluster.has_shown_cut, "seed {seed}");
    }
}

#[test]
fn every_node_learns_of_a_link_that_is_cut_one_way_or_both() {
    for seed in SEEDS {
        for (round_trip_ms, is_one_way) in [(0, false), (0, true), (150, false), (150, true)] {
            let mut cluster = Cluster::start(seed, 5, round_trip_ms);
            cluster.cut(4, 5);
            if is_one_way {
                cluster.dropped.remove(&(5, 4));
            }
            cluster.run(1_700 + 6 * round_trip_ms);
            for (node, view) in &cluster.views {
                assert_eq!(view.cuts(), [(NodeId(4), NodeId(5))], "seed {seed}, node {node}, {round_trip_ms} ms");
            }
            cluster.dropped.clear();
            cluster.run(1_500 + 3 * round_trip_ms);
            cluster.assert_whole();
        }
    }
}

#[test]
fn a_node_that_pauses_dies_or_restarts_is_down_and_never_cut() {
    for seed in SEEDS {
        let mut cluster = Cluster::start(seed, 3, 30 * (seed % 2));
        for pause_ms in [300, 600, 900, 3_000] {
            cluster.paused.insert(3);
            cluster.run(pause_ms);
            cluster.paused.clear();
            cluster.run(1_500);
            cluster.assert_whole();
        }
        cluster.monitors.remove(&3);
        cluster.run(1_300);
        assert!(cluster.views[&1].is_down(NodeId(1), NodeId(3)), "seed {seed}");
        assert!(cluster.views[&1].links_of(NodeId(3)).is_none(), "seed {seed}");
        // One of its links is slow to connect.
        cluster.restart(3, 3);
        cluster.cut(1, 3);
        cluster.run(1_200);
        cluster.dropped.clear();
        cluster.run(1_500);
        cluster.assert_whole();
        assert!(!cluster.has_shown_cut, "seed {seed}");
    }
}

#[test]
fn a_split_is_no_cut_on_either_side_nor_while_it_heals() {
    for seed in SEEDS {
        let minority = if seed % 2 == 0 { 1 } else { 2 };
        let mut cluster = Cluster::start(seed, 5, 0);
        for one in 1..=minority {
            (minority + 1..=5).for_each(|other| cluster.cut(one, other));
        }
        cluster.run(3_000);
        assert!(cluster.views.values().all(|view| view.is_down(NodeId(1), NodeId(5))), "seed {seed}");
        cluster.dropped.clear();
        cluster.cut(1, 5);
        cluster.run(300);
        cluster.dropped.clear();
        cluster.run(1_500);
        cluster.assert_whole();
        assert!(!cluster.has_shown_cut, "seed {seed}");
    }
}

#[test]
fn a_link_is_cut_only_while_other_links_join_its_ends() {
    let with_down = |down: &[(u16, u16)]| {
        let mut topology = Topology::default();
        for one in 1..=4_u16 {
            let link = |other: u16| Link { round_trip: None, is_up: !down.contains(&(one, other)) };
            let others = (1..=4_u16).filter(|other| *other != one);
            topology.record(NodeId(one), others.map(|other| (NodeId(other), link(other))).collect());
        }
        topology
    };
    assert_eq!(with_down(&[(1, 3), (1, 4), (2, 4)]).cuts().len(), 3);
    assert!(with_down(&[(1, 3), (1, 4), (2, 4), (2, 3)]).cuts().is_empty());
}

#[test]
fn the_handshake_gives_the_first_estimate_and_a_backlog_keeps_a_link_up() {
    let (me, other, distance) = (NodeId(1), NodeId(2), Duration::from_millis(80));
    let mut monitor = Monitor::new(me, Instant(0));
    monitor.set_nodes([me, other].into_iter());
    monitor.record_handshake(other, distance);
    monitor.record_round_trip(other, distance * 5);
    monitor.peers.get_mut(&other).unwrap().heard = Heard::Echo;
    monitor.end_interval(monitor.wake_at(), 0);
    assert_eq!(monitor.take_topology().unwrap().round_trip(me, other), Some(distance));
    for _ in 0..20 {
        monitor.record_traffic(other);
        monitor.end_interval(monitor.wake_at(), 0);
        assert_eq!(monitor.take_topology(), None);
    }
    for _ in 0..5 {
        monitor.end_interval(monitor.wake_at(), 0);
    }
    assert!(monitor.take_topology().unwrap().is_down(me, other));
}

#[test]
fn a_busy_machine_is_near_and_a_slow_proxy_is_not() {
    let transport = Duration::from_micros(30);
    let estimate = |sample_ms| {
        let mut round_trip = RoundTrip::default();
        round_trip.record_handshake(transport);
        for _ in 0..30 {
            round_trip.record(Duration::from_millis(sample_ms));
            round_trip.end_interval();
        }
        round_trip.estimate()
    };
    assert_eq!(estimate(6), Some(transport));
    assert_eq!(estimate(20), Some(Duration::from_millis(20)));
}

#[test]
fn a_dropped_connection_is_announced_once() {
    let mut cluster = Cluster::start(0, 2, 0);
    let now = Instant(cluster.now_ms * 1_000_000);
    let (_, beacon) = cluster.monitors.get_mut(&1).unwrap().end_interval(now, 1).remove(0);
    let beacon: Beacon = serde_json::from_str(&serde_json::to_string(&beacon).unwrap()).unwrap();
    let recipient = cluster.monitors.get_mut(&2).unwrap();
    assert!(recipient.handle_beacon(now, NodeId(1), beacon.clone()));
    assert!(!recipient.handle_beacon(now, NodeId(1), beacon));
}

/// Node 1 closes data connections to node 2 at this interval.
fn drop_data(cluster: &mut Cluster, count: usize, interval_ms: u64) {
    for _ in 0..count {
        cluster.monitors.get_mut(&1).unwrap().record_drop(NodeId(2));
        cluster.run(interval_ms);
    }
}

#[test]
fn a_link_is_cut_for_as_long_as_one_end_finds_its_data_dropped() {
    for seed in SEEDS {
        for round_trip_ms in [0, 150] {
            let mut cluster = Cluster::start(seed, 3, round_trip_ms);
            drop_data(&mut cluster, 10, 1_000);
            assert!(cluster.views.values().all(|view| view.cuts() == [(NodeId(1), NodeId(2))]), "seed {seed}");
            cluster.publications = 0;
            drop_data(&mut cluster, 4, 2_500 + 10 * round_trip_ms);
            assert_eq!(cluster.publications, 0, "seed {seed}");
            cluster.run(5_000);
            cluster.assert_whole();
        }
    }
}

#[test]
fn drops_that_are_rare_or_simultaneous_or_of_a_silent_host_cut_no_link() {
    for seed in SEEDS {
        let mut cluster = Cluster::start(seed, 3, 0);
        drop_data(&mut cluster, 4, 5_000);
        drop_data(&mut cluster, 20, 20);
        cluster.run(500);
        cluster.paused.insert(2);
        cluster.run(500);
        drop_data(&mut cluster, 8, 500);
        cluster.paused.clear();
        drop_data(&mut cluster, 2, 500);
        cluster.run(2_000);
        cluster.assert_whole();
        assert!(!cluster.has_shown_cut, "seed {seed}");
    }
}
