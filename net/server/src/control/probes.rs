//! Detects a crashed process quickly by probing its port.
//!
//! When a process dies, its kernel closes its connections and refuses new ones. A dead machine or a network partition
//! is detected only by timeout. A middlebox may also refuse connections, so a refusal counts only as this node's
//! suspicion: a majority of core nodes must agree.
//!
//! A dying process may have closed one connection and still listen. A probe that races with the closing
//! listener is reset, before or after `connect` completes, or is dropped without a reset. So only a refusal is an answer:
//! after any other result the probe is repeated.
//!
//! # Time and units
//! The node's monotonic clock. A probe that stays open is closed after `TIMEOUT_FIRST`, which doubles with each attempt,
//! and the time that a refusal takes to cross the network.

use std::time::Duration;

use quorate_engine::control::timing::Timing;
use quorate_engine::ids::ReplicaId;
use quorate_engine::time::Instant;

use super::env::Env;
use super::network::Network;
use crate::context::members::Members;
use crate::io::transport::{Close, CloseReason, ConnId, Outbox};

/// Probes per process. Some hosts accept connections and close them at once.
const ATTEMPTS_MAX: u8 = 8;
const TIMEOUT_FIRST: Duration = Duration::from_millis(25);

#[derive(Default)]
pub(super) struct Probes(Vec<Probe>);

struct Probe {
    conn: ConnId,
    target: Target,
    /// `None` once it is being closed.
    deadline: Option<Instant>,
}

pub(super) struct Target {
    replica: ReplicaId,
    attempt: u8,
}

pub(super) enum Finding {
    Gone(ReplicaId),
    Suspect(Target),
}

impl Probes {
    pub(super) fn start(&mut self, env: &Env, outbox: &mut Outbox, members: &Members, target: Target) {
        let Some(address) = members.probe_address(&env.facts, target.replica.node) else { return };
        let timing = Timing::among(&env.shared.network.topology(), &[env.facts.node, target.replica.node]);
        let timeout: Duration = TIMEOUT_FIRST * (1 << (target.attempt - 1));
        let deadline = Some(env.now.saturating_add(timeout + timing.reply_delay()));
        self.0.extend(outbox.connect(address).map(|conn| Probe { conn, target, deadline }));
    }

    /// Interprets the close of a probe, or of an inbound connection from `peer`.
    pub(super) fn handle_close(
        &mut self,
        net: &Network,
        conn: ConnId,
        reason: CloseReason,
        peer: Option<ReplicaId>,
    ) -> Option<Finding> {
        if let (Some(replica), CloseReason::Ended | CloseReason::Broken { .. }) = (peer, reason) {
            return Some(Finding::Suspect(Target { replica, attempt: 1 }));
        }
        let index = self.0.iter().position(|probe| probe.conn == conn)?;
        let Target { replica, attempt } = self.0.swap_remove(index).target;
        if reason == (CloseReason::Unreachable { errno: libc::ECONNREFUSED }) {
            tracing::debug!(node = replica.node.0, incarnation = replica.incarnation.0, "a node's process has exited");
            return Some(Finding::Gone(replica));
        }
        (attempt < ATTEMPTS_MAX && !net.peers().any(|peer| peer.node == Some(replica.node))).then(|| {
            tracing::debug!(node = replica.node.0, attempt, %reason, "liveness probe was inconclusive; retrying");
            Finding::Suspect(Target { replica, attempt: attempt + 1 })
        })
    }

    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.0.iter().filter_map(|probe| probe.deadline).min()
    }

    /// Closes the probes that have timed out, which repeats them.
    pub(super) fn expire(&mut self, now: Instant, outbox: &mut Outbox) {
        for probe in &mut self.0 {
            if probe.deadline.take_if(|deadline| *deadline <= now).is_some() {
                outbox.close(probe.conn, Close::Now);
            }
        }
    }
}
