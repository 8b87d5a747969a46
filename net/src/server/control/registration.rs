//! This incarnation's traffic with the core: registration, heartbeats, engine requests and configuration updates.

pub(super) mod backup_keys;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_engine::control::core::CoreInput;
use quorate_engine::control::detector::Heartbeat;
use quorate_engine::control::journal::{Event, Recorded};
use quorate_engine::control::rates::RoundTrip;
use quorate_engine::control::roster::{Doors, Unwelcome};
use quorate_engine::control::state::Resumption;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::{NodeId, ReplicaId};
use quorate_engine::router::GroupNews;
use quorate_engine::time::Instant;

use super::Control;
use super::local_core::Part;
use super::messages::{FromCore, LogStanding, ToCore};
use crate::io::clock;
use crate::server::context::Counters;
use crate::server::context::members::Members;

/// The retry interval of an unanswered registration.
pub(super) const REGISTER_EVERY: Duration = Duration::from_millis(100);
/// How often a core node reads the clock of each node.
const PING_EVERY: Duration = Duration::from_millis(250);

impl Control {
    /// Whether this run is to be registered. One that may have lost its disk first finds out whether it is who it says.
    pub(super) fn is_registering(&self) -> bool {
        self.run.is_none() && !matches!(self.part, Part::Meeting(..))
    }

    /// Passes the registration of a process to the core, if this node is part of it.
    pub(super) fn register(&mut self, node: NodeId, (nonce, is_cache): (u64, bool), resumption: Option<Resumption>) {
        // A node that joins would serve the core's keys before they are restored. It asks again.
        if self.is_restoring_backup() && !self.facts.birth().nodes.contains(&node) {
            return;
        }
        match (resumption.filter(|resumption| (resumption.run.node, resumption.new) == (node, nonce)), &mut self.part) {
            (Some(resumption), Part::Core(core, _)) => {
                core.handle_resumption(self.now, resumption);
                self.suspend_if_store_failed();
            }
            _ => self.input(CoreInput::Register { node, nonce, is_cache }),
        }
    }

    /// Sends a heartbeat.
    pub(super) fn beat(&mut self) {
        let Some(from) = self.run else { return };
        let turns = self.shared.all_counters().map(Counters::progress).collect();
        let mut unable = self.shared.exchange.declines.for_heartbeat();
        unable.extend(self.shared.exchange.unled());
        let without_quorum = unable.into_iter().collect();
        let silent = self.core().map_or(Vec::new(), |core| core.silent(self.now));
        self.said_silent.clone_from(&silent);
        let heartbeat = Heartbeat { from, turns, without_quorum, silent, clock_ns: clock::now().0 };
        // One that sleeps because there is nothing to do has turned before the next heartbeat, if it can.
        self.shared.exchange.wake_cpus();
        self.say_to_core(&ToCore::Heartbeat(heartbeat.clone()));
        self.input(CoreInput::Heartbeat(heartbeat));
    }

    /// Pings the nodes whose clocks are due to be read, if this is a core node.
    pub(super) fn read_clocks(&mut self) {
        if self.core().is_none() || self.shared.feature_version() < FeatureVersion::V3 {
            return;
        }
        let now = clock::now();
        for index in 0..self.visitors.len() {
            let visitor = &mut self.visitors[index];
            if visitor.run.is_some() && now.since(visitor.pinged_at) >= PING_EVERY {
                visitor.pinged_at = now;
                let conn = visitor.conn;
                self.send(conn, &FromCore::Ping { sent_ns: now.0 });
            }
        }
        self.run.into_iter().for_each(|own| self.record_pong(own, [now.0; 2]));
    }

    pub(super) fn record_pong(&mut self, from: ReplicaId, [sent_ns, clock_ns]: [u64; 2]) {
        if let Part::Core(core, _) = &mut self.part {
            core.record_round_trip(
                from,
                RoundTrip { sent: Instant(sent_ns), remote: Instant(clock_ns), received: clock::now() },
            );
        }
    }

    pub(super) fn pass_on_asks(&mut self) {
        let Some(from) = self.run else { return };
        for (group, ask) in self.retries.admit(self.now, self.shared.exchange.take_asks()) {
            self.say_to_core(&ToCore::Ask { from, group, ask });
            self.input(CoreInput::Ask { from, group, ask });
        }
    }

    pub(super) fn hear_registered(&mut self, run: ReplicaId, nonce: u64, log: Option<LogStanding>) {
        if run.node == self.facts.node && nonce == self.nonce && self.run.is_none() {
            tracing::info!(node = run.node.0, incarnation = run.incarnation.0, "registered with the consistent core");
            (self.run, self.log_standing, self.beat_at) = (Some(run), log, self.now);
            self.identity.bind();
            self.try_admit();
        }
        self.hear_current(run);
    }

    /// Ends this process if another one has taken its place: whatever it said would be dropped.
    pub(super) fn hear_current(&self, current: ReplicaId) {
        let Some(own) = self.run else { return };
        if current.node == own.node && current.incarnation > own.incarnation {
            tracing::error!(
                node = own.node.0,
                own = own.incarnation.0,
                other = current.incarnation.0,
                "this incarnation has been superseded; exiting; either another process uses the same node.id (give \
                 each its own), or `core accept-loss` or a core restore declared it dead (start it again)"
            );
            std::process::exit(1);
        }
    }

    /// Delays redialling a core node that still sees another process of this node.
    pub(super) fn handle_occupied(&mut self, by: NodeId) {
        let suspicion = self.facts.settings.replication().suspicion;
        let Some(link) = self.links.iter_mut().find(|link| link.node == by) else { return };
        link.retry_at = self.now.saturating_add(2 * suspicion);
        if !core::mem::replace(&mut link.is_occupied_logged, true) {
            tracing::warn!(
                node = self.facts.node.0,
                by = by.0,
                "another process with this node.id is running and this one has an empty node.data_dir; waiting for \
                 the other to exit"
            );
        }
    }

    /// Ends this process if its node does not belong to the cluster.
    pub(super) fn handle_unwelcome(&self, why: Unwelcome) -> ! {
        tracing::error!(node = self.facts.node.0, "{why}; exiting");
        std::process::exit(1);
    }

    /// Copies what the core has recorded, and says what concerns this run alone. Returns the index that the next event will have.
    pub(super) fn hear_events(&mut self, events: &[Recorded]) -> u64 {
        let known = self.shared.exchange.journal().next();
        for recorded in events.iter().filter(|recorded| recorded.index >= known) {
            match &recorded.event {
                Event::ClockOff { run, ppm } if self.run == Some(*run) => tracing::error!(
                    node = run.node.0,
                    ppm,
                    "this node's clock runs too fast or too slow for read leases, so it will not lead any group; \
                     check the machine's time source"
                ),
                Event::ClockRight { run } if self.run == Some(*run) => {
                    tracing::info!(node = run.node.0, "this node's clock rate is normal again; it may lead groups");
                }
                Event::CoreRestored { .. } => self.known.offer_all(),
                _ => {}
            }
        }
        self.shared.exchange.record(events.iter())
    }

    pub(super) fn hear_roster(&mut self, version: u64, doors: &BTreeMap<NodeId, Doors>, removed: &[NodeId]) {
        if version > self.roster_version {
            self.roster_version = version;
            self.members = Arc::new(Members::told(&self.facts, doors, removed));
            self.post_members();
        }
    }

    /// Passes the configuration updates that are new to the CPUs, all at once.
    pub(super) fn handle_updates(&mut self, mut updates: Vec<GroupNews>) {
        self.is_formed |= !updates.is_empty();
        self.try_admit();
        updates.retain(|update| self.known.record(update.news.active.group, update));
        if updates.iter().any(|update| update.map.is_some()) {
            self.record_maps();
        }
        updates.iter().for_each(|update| self.retries.record_update(update.news.active.group));
        if !updates.is_empty() {
            self.shared.exchange.post_news(&updates);
        }
    }
}
