//! The swarm's networks of several zones and regions: `distances` between nodes, and `partial partitions`, in which one link fails
//! while all others work. With a `wrong MTU`, one link drops only large packets.
//!
//! The simulator does not run the daemon's measurements. It derives a [`Topology`] from its own links and hands it out late. During
//! the chaos, some nodes get a wrong one, because safety must not depend on it.

use core::time::Duration;

use fastrand::Rng;

use super::network::Distances;
use super::node::Inbound;
use super::plan::{Accuracy, MS, Plan};
use super::swarm::Feature;
use super::{Event, Sim};
use crate::base::ids::NodeId;
use crate::base::time::{Instant, nanos};
use crate::protocol::topology::{Link, Links, Topology};

pub(super) const READ_CONFIRMED: &str = "a read was confirmed by a round";
pub(super) const LEADER_MOVED: &str = "a leader moved because of a cut link";
pub(super) const LINK_BLOCKED: &str = "a link that dropped large packets counted as cut";

/// The interval between two surveys of the links. Each is handed out this long and two round trips later.
const SURVEY_NS: u64 = 50 * MS;
/// A partial partition lasts at least this long and 15 round trips, unless the chaos ends.
const PARTIAL_MIN_NS: u64 = 1_500 * MS;
/// Divides the daemon's timeouts for a `wrong MTU`. Its verdict takes three seconds, which is longer than most runs.
const MTU_SPEEDUP: u64 = 6;
const ROUND_TRIPS_MS: [u64; 4] = [1, 30, 80, 150];

/// Where the nodes are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Layout {
    /// Every link has this round trip, in milliseconds.
    Uniform(u64),
    /// The last initial node has this round trip to all others, in milliseconds. They are a millisecond apart.
    OneFar(u64),
}

impl Layout {
    pub(super) fn distances(self, node_count: u16, far: NodeId) -> Distances {
        Distances::new(node_count, |one, two| match self {
            Self::OneFar(_) if one != far && two != far => MS,
            Self::Uniform(ms) | Self::OneFar(ms) => ms * MS,
        })
    }
}

impl Plan {
    /// Hands out topologies, and makes the other faults rarer. Otherwise no recovery would end before the next one.
    pub(super) fn add_topology(&mut self, rng: &mut Rng) {
        if self.topology.replace(Accuracy::SometimesWrong).is_none() {
            self.calm_down(rng.u64(1..=4) + self.distances.longest() / (20 * MS));
        }
    }

    pub(super) fn add_partial_partitions(&mut self, rng: &mut Rng) {
        let round_trip = self.distances.longest();
        self.faults.partial_partitions = Some(200 * MS + 5 * round_trip);
        self.chaos_ns = self.chaos_ns.max(PARTIAL_MIN_NS + 20 * round_trip);
        self.add_topology(rng);
    }

    pub(super) fn add_distances(&mut self, rng: &mut Rng) {
        let (count, far, ms) = (self.nodes + self.joiners, NodeId(self.nodes), ROUND_TRIPS_MS[rng.usize(..4)]);
        self.distances = match rng.u8(..4) {
            0 => Layout::OneFar(80).distances(count, far),
            1 => Distances::new(count, |_, _| rng.u64(MS..=ms * MS)),
            _ => Layout::Uniform(ms).distances(count, far),
        };
        // The plan's timeouts are explicit settings, which must suit the network. Leases may well be shorter than a round trip.
        let round_trip = self.distances.longest();
        self.chaos_ns += 15 * round_trip;
        self.patience_ns += 8 * round_trip;
        self.suspicion_ns += round_trip;
        self.config.request_timeout += Duration::from_nanos(6 * round_trip);
        self.config.probe_after += Duration::from_nanos(2 * round_trip);
        if self.distances.shortest() >= 30 * MS && rng.bool() {
            let shorter = Duration::from_nanos(rng.u64(10 * MS..self.distances.shortest()));
            self.config.read_lease = self.config.read_lease.min(shorter);
        }
        // Copies and the final reads take a bounded number of round trips.
        (self.config.chunk_bytes, self.config.chunks_in_flight) = (512, 16);
        self.config.window_bytes = self.config.window_bytes.max(16 << 10);
        self.keys = self.keys.min(6);
        self.add_topology(rng);
    }
}

impl Sim {
    /// Cuts a link of some group's leader, unless a link is cut already.
    pub(super) fn begin_partial_partition(&mut self) {
        if self.links.partial(self.now).is_some() {
            return;
        }
        let (leader, peer) = self.any_link_of_leader();
        let until = self.now + PARTIAL_MIN_NS + self.rng.u64(..1_000 * MS) + 15 * self.plan.distances.longest();
        let links = [(leader, peer), (peer, leader)];
        let directions = [&links[..1], &links[1..], &links[..]][self.rng.usize(..3)];
        self.links.cut_partially(directions, until);
        if self.plan.network.is_ordered {
            self.end_connection(leader, peer);
        }
    }

    fn any_link_of_leader(&mut self) -> (NodeId, NodeId) {
        let group = self.any_group();
        let leader = self.leader_of(group);
        let peer =
            self.rng.choice((1..=self.plan.nodes).map(NodeId).filter(|node| *node != leader).collect::<Vec<_>>());
        (leader, peer.expect("a plan has at least three nodes"))
    }

    /// Sometimes begins the `wrong MTU`, and judges its link. A connection that has stalled is closed after the chaos too.
    fn review_mtu(&mut self) {
        let is_drawn = self.plan.has(Feature::WrongMtu);
        let Some((one, two)) = self.links.narrow_ends() else {
            if is_drawn && !self.is_healed && self.rng.u8(..4) == 0 {
                let (leader, peer) = self.any_link_of_leader();
                self.links.drop_large_packets(leader, peer, 16 << self.rng.u8(..4));
                self.report.faults += 1;
            }
            return;
        };
        let length = Duration::from_nanos(if is_drawn { MTU_SPEEDUP * SURVEY_NS } else { SURVEY_NS });
        if self.links.review_narrow(self.now, length).is_some() {
            self.end_connection(one, two);
        }
        if self.links.is_passable(one, two, self.now) && !self.links.is_up(one, two, self.now) {
            self.note(LINK_BLOCKED);
        }
    }

    /// Records the state of the links, to be handed out later.
    pub(super) fn survey(&mut self) {
        self.review_mtu();
        let is_running = |node: NodeId| self.nodes[&node].shard.is_some() || self.consensus.is_running(node);
        self.started.extend(self.nodes.keys().copied().filter(|node| is_running(*node)));
        let mut topology = Topology::default();
        for node in self.started.iter().copied().filter(|node| is_running(*node)) {
            let link = |peer: NodeId| Link {
                round_trip: Some(Duration::from_nanos(
                    self.plan.distances.round_trip(node, peer) + self.plan.network.delay_ns,
                )),
                is_up: is_running(peer) && self.links.is_up(node, peer, self.now),
            };
            let peers = self.started.iter().copied().filter(|peer| *peer != node);
            topology.record(node, peers.map(|peer| (peer, link(peer))).collect());
        }
        self.schedule(self.now + SURVEY_NS, Event::Survey);
        self.schedule(self.now + SURVEY_NS + 2 * self.plan.distances.longest(), Event::Surveyed(topology));
    }

    /// Hands a topology to each shard and core for which it is new.
    pub(super) fn spread_topology(&mut self, surveyed: &Topology) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let topology = self.perceive(surveyed);
            self.set_host_topology(id, &topology);
            let node = self.nodes.get_mut(&id).expect("a node of the plan");
            if node.shard.is_some() && node.topology != topology {
                node.topology = topology.clone();
                self.deliver(id, Inbound::Topology(topology));
            }
        }
        let topology = self.perceive(surveyed);
        if let Some(core) = &mut self.core {
            core.set_topology(topology, Instant(self.now));
        }
    }

    /// Returns the topology, or sometimes one with missing reports, false link states and wrong round trips.
    fn perceive(&mut self, topology: &Topology) -> Topology {
        if self.is_healed || self.plan.topology != Some(Accuracy::SometimesWrong) || self.rng.u8(..16) > 0 {
            return topology.clone();
        }
        let mut wrong = Topology::default();
        for node in topology.nodes() {
            let mut links: Links = topology.links_of(node).cloned().unwrap_or_default();
            for link in links.values_mut() {
                link.is_up ^= self.rng.u8(..8) == 0;
                link.round_trip = link.round_trip.map(|round_trip| round_trip * self.rng.u32(..6) / 2);
            }
            if self.rng.u8(..8) > 0 {
                wrong.record(node, links);
            }
        }
        wrong
    }

    /// Notes an answered read where every lease has ended before it is acknowledged.
    pub(super) fn note_confirmed_read(&mut self, client: usize) {
        let (plan, client) = (&self.plan, &self.clients[client]);
        let is_plain =
            client.is_reading() && !client.is_guest() && !plan.has(Feature::LocalReads) && !plan.has(Feature::Quorums);
        if is_plain && plan.distances.shortest() > nanos(plan.config.read_lease) {
            self.note(READ_CONFIRMED);
        }
    }
}
