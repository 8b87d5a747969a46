//! Detects a crashed process quickly by probing its port.
//!
//! When a process dies, its kernel closes its connections and refuses new ones. A dead machine or a network partition
//! is detected only by timeout. A middlebox may also refuse connections, so a refusal counts only as this node's
//! suspicion: a majority of core nodes must agree.
//!
//! A process that is dying may have lost the one connection, and still listen. A probe that races with the closing
//! listener is reset, before or after `connect` completes, or is dropped without a reset. So only a refusal is an answer:
//! after any other result the probe is repeated.
//!
//! # Time and units
//! The node's monotonic clock. A probe that stays open is closed after `TIMEOUT_FIRST`, which doubles with each attempt.

use std::time::Duration;

use quorate_engine::control::core::CoreInput;
use quorate_engine::ids::ReplicaId;
use quorate_engine::time::Instant;

use super::{Control, Part};
use crate::io::transport::{Close, CloseReason, ConnId};

/// Probes per process. Some hosts accept connections and close them at once.
const ATTEMPTS_MAX: u8 = 8;
const TIMEOUT_FIRST: Duration = Duration::from_millis(25);

/// A connection attempt that tests whether a process is still listening.
#[derive(Debug)]
pub(super) struct Probe {
    conn: ConnId,
    run: ReplicaId,
    /// `None` once it is being closed.
    deadline: Option<Instant>,
    attempt: u8,
}

impl Control {
    /// Probes an incarnation whose connection has closed, if `reason` suggests a crash.
    pub(super) fn probe(&mut self, run: Option<ReplicaId>, reason: CloseReason) {
        if let Some(run) = run.filter(|_| is_lost(reason)) {
            self.ask_whether_over(run, 1);
        }
    }

    fn ask_whether_over(&mut self, run: ReplicaId, attempt: u8) {
        if !matches!(self.part, Part::Core(..)) {
            return;
        }
        let Some(address) = self.members.peer_door(&self.facts, run.node, None) else { return };
        if let Ok(conn) = self.outbox.connect(address) {
            let deadline = Some(self.now.saturating_add(TIMEOUT_FIRST * (1 << (attempt - 1))));
            self.probes.push(Probe { conn, run, deadline, attempt });
        }
    }

    pub(super) fn is_probe(&self, conn: ConnId) -> bool {
        self.probes.iter().any(|probe| probe.conn == conn)
    }

    /// Handles the result of a probe, if `conn` is one.
    pub(super) fn end_probe(&mut self, conn: ConnId, reason: CloseReason) {
        let Some(index) = self.probes.iter().position(|probe| probe.conn == conn) else { return };
        let Probe { run, attempt, .. } = self.probes.swap_remove(index);
        if reason == (CloseReason::Unreachable { errno: libc::ECONNREFUSED }) {
            tracing::debug!(node = run.node.0, incarnation = run.incarnation.0, "the process of a node is over");
            self.input(CoreInput::Gone(run));
        } else if attempt < ATTEMPTS_MAX && !self.visitors.iter().any(|visitor| visitor.node == Some(run.node)) {
            tracing::debug!(node = run.node.0, attempt, %reason, "liveness probe was inconclusive; retrying");
            self.ask_whether_over(run, attempt + 1);
        }
    }

    /// Returns when the next probe times out.
    pub(super) fn probe_deadline(&self) -> Option<Instant> {
        self.probes.iter().filter_map(|probe| probe.deadline).min()
    }

    /// Closes the probes that have timed out, which repeats them.
    pub(super) fn expire_probes(&mut self) {
        for probe in &mut self.probes {
            if probe.deadline.take_if(|deadline| *deadline <= self.now).is_some() {
                self.outbox.close(probe.conn, Close::Now);
            }
        }
    }
}

/// Whether a crash of the peer could have caused this close.
fn is_lost(reason: CloseReason) -> bool {
    matches!(reason, CloseReason::Ended | CloseReason::Broken { .. })
}
