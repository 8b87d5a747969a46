//! This node's periodic reports to the core: heartbeats, clock readings and load.
//!
//! A heartbeat follows the previous one after a quarter of the suspicion timeout. A core node also sends one at once
//! when a node goes silent or returns, because a node is suspected only when enough core nodes report it.

use std::time::Duration;

use quorate_engine::control::detector::Heartbeat;
use quorate_engine::ids::{NodeId, ReplicaId};
use quorate_engine::time::Instant;

use super::env::Env;
use super::local_core::LocalCore;
use super::long_turns::LongTurns;
use super::messages::ToCore;
use super::network::Network;
use crate::context::Counters;
use crate::io::clock;

const REPORT_LOAD_EVERY: Duration = Duration::from_secs(1);
/// How often a core node reads the clock of each node: four times in each window over which rates are compared.
const READ_CLOCKS_EVERY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Heartbeats {
    send_at: Instant,
    /// The silent nodes in the last heartbeat.
    silent: Vec<NodeId>,
    report_load_at: Instant,
    long_turns: LongTurns,
}

impl Heartbeats {
    pub(super) fn send_now(&mut self, now: Instant) {
        self.send_at = now;
    }

    pub(super) fn wake_at(&self, core: &LocalCore) -> Instant {
        core.voter().map_or(self.send_at, |core| core.align_heartbeat(self.send_at))
    }

    /// Returns when to look for long turns, if no heartbeat is due before.
    pub(super) fn look_at(&self) -> Instant {
        self.long_turns.wake_at()
    }

    /// Sends a heartbeat and reads clocks, if due. Returns whether it was.
    pub(super) fn tick(&mut self, env: &Env, net: &mut Network, core: &mut LocalCore, own: Option<ReplicaId>) -> bool {
        let (exchange, silent) = (&env.shared.exchange, core.voter().map(|core| core.silent(env.now)));
        let has_changed = silent.as_ref().is_some_and(|silent| *silent != self.silent) || exchange.declines.is_unsent();
        let is_due = has_changed || env.now >= self.wake_at(core);
        if is_due || env.now >= self.look_at() {
            self.long_turns.look(env, net);
        }
        if !is_due {
            return false;
        }
        self.send_at = env.now.saturating_add(env.facts.settings.replication().suspicion / 4);
        if let Some(from) = own {
            let turns = env.shared.all_counters().map(Counters::progress).collect();
            let (declined, mut without_quorum) = (exchange.declines.for_heartbeat(), exchange.without_quorum());
            // A declined group is listed once, so that the core hands it over at once.
            without_quorum.retain(|group| !declined.contains(group));
            without_quorum.extend(declined);
            self.silent = silent.unwrap_or_default();
            let silent = self.silent.clone();
            let heartbeat = Heartbeat { from, turns, without_quorum, silent, clock_ns: clock::now().0 };
            core.submit(env, net, ToCore::Heartbeat(heartbeat));
        }
        if core.voter().is_some() {
            let now = clock::now();
            net.ping(now, READ_CLOCKS_EVERY, |peer| peer.replica.is_some());
            core.record_pong(own, [now.0; 2]);
        }
        true
    }

    /// Sends the load to every core node, so that a new leader of the core has it already.
    pub(super) fn report_load(&mut self, env: &Env, net: &mut Network, core: &mut LocalCore, from: ReplicaId) {
        if self.report_load_at <= env.now {
            self.report_load_at = env.now.saturating_add(REPORT_LOAD_EVERY);
            core.submit(env, net, ToCore::Load { from, report: env.shared.exchange.load_report() });
        }
    }
}
