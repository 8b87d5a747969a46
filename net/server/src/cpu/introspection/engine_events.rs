//! Handles engine events: logs them, times takeovers, and reports to the cluster's event stream.

use std::sync::atomic::Ordering;

use quorate_engine::control::journal::{Event as Happened, Steps};
use quorate_engine::control::record::Ask;
use quorate_engine::engine::ContainedPanic;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{GroupId, ReplicaId};
use quorate_engine::output::Event;
use quorate_engine::time::Instant;

use crate::cpu::env::Env;
use crate::io::clock;

/// When this node took over a group, step by step, on its monotonic clock.
#[derive(Clone, Copy, Debug)]
struct Takeover {
    /// The core's decision arrived.
    began_at: Instant,
    /// Enough others had promised, and the log was here.
    adopted_at: Option<Instant>,
    /// Enough members held the log, no lease remained, and activation was requested from the core.
    asked_at: Option<Instant>,
}

impl Takeover {
    /// Logs that it has ended now; returns how long its steps took.
    fn end(self, cpu: u16, group: GroupId, epoch: quorate_engine::ids::Epoch) -> Steps {
        let now = clock::now();
        let adopted_at = self.adopted_at.unwrap_or(now);
        let asked_at = self.asked_at.unwrap_or(now);
        let ms = |from: Instant, to: Instant| format!("{:.1}", to.since(from).as_secs_f64() * 1e3);
        let us = |from: Instant, to: Instant| u64::try_from(to.since(from).as_micros()).unwrap_or(u64::MAX);
        tracing::info!(
            cpu,
            group = group.0,
            epoch = epoch.0,
            adopted_ms = ms(self.began_at, adopted_at),
            held_ms = ms(adopted_at, asked_at),
            activated_ms = ms(asked_at, now),
            all_ms = ms(self.began_at, now),
            "became group leader"
        );
        Steps {
            adopted_us: us(self.began_at, adopted_at),
            held_us: us(adopted_at, asked_at),
            activated_us: us(asked_at, now),
        }
    }
}

/// The takeovers of this CPU that are in progress.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    takeovers: FlatMap<GroupId, Takeover>,
    has_new: bool,
}

impl EventLog {
    /// Returns whether there was an event since the last call.
    pub(crate) fn take_new(&mut self) -> bool {
        core::mem::take(&mut self.has_new)
    }

    pub(crate) fn record_ask(&mut self, group: GroupId, ask: Ask) {
        if let Ask::Activate { .. } = ask {
            self.on_takeover(group, |takeover, now| _ = takeover.asked_at.get_or_insert(now));
        }
    }

    #[cold]
    pub(crate) fn record(&mut self, env: &Env, event: &Event) {
        self.has_new = true;
        let cpu = env.id.0;
        match event {
            Event::Founded { group } => tracing::debug!(cpu, group = group.0, "group founded"),
            Event::TakingOver { group, .. } => {
                let takeover = Takeover { began_at: clock::now(), adopted_at: None, asked_at: None };
                self.takeovers.insert(*group, takeover);
            }
            Event::Adopted { group, .. } => self.on_takeover(*group, |takeover, now| takeover.adopted_at = Some(now)),
            Event::Serving { group, epoch } => match self.takeovers.remove(group) {
                Some(takeover) => {
                    let steps = takeover.end(cpu, *group, *epoch);
                    env.shared.exchange.report(Happened::TookOver { group: *group, epoch: *epoch, steps });
                }
                None => tracing::debug!(cpu, group = group.0, epoch = epoch.0, "group serves"),
            },
            Event::Deposed { group, epoch } => {
                self.takeovers.remove(group);
                tracing::info!(cpu, group = group.0, epoch = epoch.0, "stepped down as group leader");
            }
            Event::Learner { replica, .. } => {
                // Every group that is led here has this event.
                if env.shared.logged_restarts.insert(replica.node, *replica) != Some(*replica) {
                    tracing::warn!(
                        node = replica.node.0,
                        "node restarted empty; it is catching up and does not vote yet"
                    );
                }
            }
            Event::SnapshotStarted { group, to } => {
                tracing::info!(cpu, group = group.0, node = to.node.0, "replica is far behind: sending a snapshot");
            }
            Event::SnapshotInstalled { group, to } => {
                tracing::info!(cpu, group = group.0, node = to.node.0, "replica has installed its snapshot");
            }
            Event::Malformed { group, from, what } => {
                tracing::warn!(
                    cpu,
                    group = group.0,
                    node = from.node.0,
                    what,
                    "peer violated the replication protocol"
                );
            }
            _ => record_lost_state(env, event),
        }
    }

    /// Records when a takeover in progress first reaches a step.
    fn on_takeover(&mut self, group: GroupId, note: impl FnOnce(&mut Takeover, Instant)) {
        if let Some(takeover) = self.takeovers.get_mut(&group) {
            note(takeover, clock::now());
        }
    }
}

/// Logs and counts a panic that has cost a replica. The panic hook has printed the message and its place.
#[cold]
pub(crate) fn record_panic(env: &Env, ContainedPanic { group, applied, is_intact, .. }: ContainedPanic) {
    env.shared.termination.replica_panics.fetch_add(1, Ordering::Relaxed);
    tracing::error!(
        cpu = env.id.0,
        group = group.0,
        applied = applied.0,
        is_intact,
        "replica_panicked: this is a bug, please report the panic above; the replica is out of service until it is repaired"
    );
}

/// Notes what happens to a replica whose state is lost or wrong; the stream of events tells it too.
fn record_lost_state(env: &Env, event: &Event) {
    let cpu = env.id.0;
    match event {
        Event::Forgotten { group, commit } => {
            tracing::warn!(
                cpu,
                group = group.0,
                commit = commit.0,
                "replica discarded entries that the leader lacks, following accept-loss"
            );
            let (group, commit) = (*group, *commit);

            report(env, |replica| Happened::Forgotten { group, replica, commit });
        }
        Event::Diverged { group, window } => {
            tracing::error!(
                cpu,
                group = group.0,
                first = window.first.0,
                last = window.last.0,
                "replica_diverged: state diverged between these entries; the replica is excluded from quorums \
                     and reads until resynchronised"
            );
            let (group, first, last) = (*group, window.first, window.last);
            report(env, |replica| Happened::ReplicaDiverged { group, replica, first, last });
        }
        Event::Resynchronised { group, at } => {
            tracing::warn!(
                cpu,
                group = group.0,
                at = at.0,
                "replica_resynchronised: the replica has a sound state and votes again"
            );
            let (group, at) = (*group, *at);
            env.shared.exchange.withdraw_without_quorum(env.id, group);
            report(env, |replica| Happened::ReplicaResynchronised { group, replica, at });
        }
        Event::ManualInterventionRequired { group, why } => {
            tracing::error!(cpu, group = group.0, %why, "manual_intervention_required: this node does not serve the group");
            let (group, why) = (*group, why.to_string());
            report(env, |replica| Happened::ManualInterventionRequired { group, replica, why });
        }
        _ => tracing::info!(cpu, ?event, "event"),
    }
}

/// Reports an event about a local replica to the core.
fn report(env: &Env, event: impl FnOnce(ReplicaId) -> Happened) {
    if let Some(own) = env.own {
        env.shared.exchange.report(event(own));
    }
}
