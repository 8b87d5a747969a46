//! Passes the measured network to the local core, and warns of settings that do not fit it.

use std::sync::Arc;

use quorate_engine::control::timing::Timing;
use quorate_engine::topology::Topology;

use super::{LocalCore, Role};
use crate::config::Settings;
use crate::config::keys::KeyId;
use crate::control::env::Env;

/// A write that is forwarded to its leader takes two round trips, and one more if it waits behind another.
const REQUEST_ROUND_TRIPS: u32 = 3;

#[derive(Default)]
pub(super) struct TopologyFeed {
    /// The last topology that was handled.
    known: Option<Arc<Topology>>,
    /// The keys that have had their warning.
    warned: Vec<KeyId>,
}

impl TopologyFeed {
    /// Has the topology passed on again, for a core that has just been created.
    pub(super) fn repeat(&mut self) {
        self.known = None;
    }
}

impl LocalCore {
    pub(super) fn follow_topology(&mut self, env: &Env) {
        let (feed, topology) = (&mut self.topology, env.shared.network.topology());
        if feed.known.as_ref().is_some_and(|known| Arc::ptr_eq(known, &topology)) {
            return;
        }
        if let Role::Voting(core, _) = &mut self.role {
            core.set_topology(&topology, env.now);
        }
        let timing = Timing::of(&topology);
        for (key, text) in misfits(&env.facts.settings, timing) {
            if !feed.warned.contains(&key) {
                feed.warned.push(key);
                tracing::warn!(round_trip = ?timing.round_trip(), "{text}");
            }
        }
        feed.known = Some(topology);
    }
}

/// Returns the explicit settings that are too short for the network, each with its warning.
fn misfits(settings: &Settings, timing: Timing) -> Vec<(KeyId, &'static str)> {
    let checks = [
        (
            KeyId::Suspicion,
            settings.replication().suspicion < timing.heartbeat_delay(),
            "replication.suspicion is shorter than two round trips between nodes, so one lost packet can cause a failover; \
             raise it on every node, or remove it so that it follows the network",
        ),
        (
            KeyId::ReadLease,
            settings.replication().read_lease < timing.reply_delay(),
            "replication.read_lease is too short for the round trip between nodes, so a leader that is this far from its \
             quorum needs a round trip for each read; raise it on every node, which lengthens failovers",
        ),
        (
            KeyId::RequestTimeout,
            settings.limits().request_timeout < timing.round_trip() * REQUEST_ROUND_TRIPS,
            "limits.request_timeout is shorter than three round trips between nodes, so requests can time out without a \
             fault; raise it",
        ),
    ];
    let misfits = checks.into_iter().filter(|(key, is_short, _)| *is_short && settings.is_explicit(*key));
    misfits.map(|(key, _, text)| (key, text)).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_engine::ids::NodeId;
    use quorate_engine::topology::{Link, Links};

    use super::*;
    use crate::config::Config;

    fn misfit_keys(text: &str, round_trip_ms: u64) -> Vec<KeyId> {
        let text = format!("[cluster]\nid = 'prices'\nreplicas = 1\n[node]\nid = 1\n{text}");
        let settings = Config::from_text("node.toml", &text).build().unwrap();
        let link = Link { round_trip: Some(Duration::from_millis(round_trip_ms)), is_up: true };
        let mut topology = Topology::default();
        topology.record(NodeId(1), Links::from([(NodeId(2), link)]));
        misfits(&settings, Timing::of(&topology)).into_iter().map(|(key, _)| key).collect()
    }

    #[test]
    fn only_explicit_settings_that_are_too_short_get_a_warning() {
        let text = "[replication]\nsuspicion = '150 ms'\nread_lease = '100 ms'\n[limits]\nrequest_timeout = '400 ms'\n";
        assert_eq!(misfit_keys(text, 150), [KeyId::Suspicion, KeyId::ReadLease, KeyId::RequestTimeout]);
        assert!(misfit_keys(text, 30).is_empty());
        assert!(misfit_keys("", 150).is_empty());
    }
}
