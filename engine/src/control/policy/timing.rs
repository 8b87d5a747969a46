//! Lengthens the core's timeouts by the network's round trip. This module is not a stable API.
//!
//! The configured times cover what the machines take. Each gains as many round trips as the step that it limits needs, and a
//! margin. None becomes shorter, and no safety argument rests on any of them.

use core::time::Duration;

use crate::base::ids::NodeId;
use crate::protocol::topology::{Topology, effective_round_trip, reply_delay};

/// A lost heartbeat is retransmitted after about two round trips.
const SUSPICION_ROUND_TRIPS: u32 = 2;
/// Twice what a takeover needs: one each to seal, fetch and replicate, and one for the update and the request to activate.
const PATIENCE_ROUND_TRIPS: u32 = 8;

/// The timeouts for one round trip. The default is that of nodes on one machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timing {
    round_trip: Duration,
}

impl Timing {
    /// Returns the timing of the whole cluster, which is that of its slowest link.
    #[must_use]
    pub fn of(topology: &Topology) -> Self {
        Self::new(topology.longest_round_trip())
    }

    /// Returns the timing of the slowest link among some nodes.
    #[must_use]
    pub fn among(topology: &Topology, nodes: &[NodeId]) -> Self {
        let pairs = nodes.iter().flat_map(|one| nodes.iter().map(move |other| (*one, *other)));
        Self::new(pairs.filter_map(|(one, other)| topology.round_trip(one, other)).max().unwrap_or_default())
    }

    fn new(round_trip: Duration) -> Self {
        Self { round_trip: effective_round_trip(round_trip) }
    }

    /// Returns the round trip, or zero if it is too short to matter.
    #[must_use]
    pub fn round_trip(self) -> Duration {
        self.round_trip
    }

    /// Returns how much longer the reply to one request may take than on one machine.
    #[must_use]
    pub fn reply_delay(self) -> Duration {
        reply_delay(self.round_trip)
    }

    /// Returns how much longer a healthy node may be silent than on one machine.
    #[must_use]
    pub fn heartbeat_delay(self) -> Duration {
        self.round_trip * SUSPICION_ROUND_TRIPS
    }

    /// Returns how much longer a change of a group may take than on one machine.
    pub(in crate::control) fn change_delay(self) -> Duration {
        self.round_trip * PATIENCE_ROUND_TRIPS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::topology::{Link, Links, ROUND_TRIP_MAX};

    /// Node 1 has a link to node 2 of 0.3 ms, and one to node 3.
    fn topology(far: Duration) -> Topology {
        let link = |round_trip| Link { round_trip: Some(round_trip), is_up: true };
        let links = Links::from([(NodeId(2), link(Duration::from_micros(300))), (NodeId(3), link(far))]);
        let mut topology = Topology::default();
        topology.record(NodeId(1), links);
        topology
    }

    #[test]
    fn near_nodes_keep_their_timeouts_and_a_wild_measurement_is_capped() {
        let far = Duration::from_millis(80);
        assert_eq!(Timing::of(&Topology::default()), Timing::default());
        assert_eq!(Timing::among(&topology(far), &[NodeId(1), NodeId(2)]), Timing::default());
        assert_eq!(Timing::of(&topology(far)).round_trip(), far);
        assert_eq!(Timing::of(&topology(Duration::MAX)).round_trip(), ROUND_TRIP_MAX);
    }
}
