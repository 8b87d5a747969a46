//! Refuses clients before they use up the file descriptors that peers, the disk and health checks need.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use quorate_engine::time::Instant;

use super::front::Front;
use crate::node::greeting::DoorKind;
use crate::transport::{Close, ConnId};
use crate::wire::{Reject, RejectCode};

/// Time to send the error. A graceful close would hold the descriptor until the client closes too.
const REFUSED_CLOSE_AFTER: Duration = Duration::from_millis(10);

/// The client connections of one CPU.
#[derive(Debug, Default)]
pub(super) struct Admission {
    admitted: BTreeSet<u64>,
    /// Refused connections and when to close them; `None` until a turn has passed that sends the error.
    refused: VecDeque<(Option<Instant>, ConnId)>,
}

impl Admission {
    pub(super) fn has_refused(&self) -> bool {
        !self.refused.is_empty()
    }
}

impl Front {
    /// Counts a new client against the node's limit. Returns whether there is room for it.
    pub(super) fn try_admit(&mut self, conn: ConnId) -> bool {
        self.shared.client_slots.try_acquire() && self.admission.admitted.insert(conn.to_u64())
    }

    /// Frees the slot of a closed connection, if it had one.
    pub(super) fn release_slot(&mut self, conn: ConnId) {
        if self.admission.admitted.remove(&conn.to_u64()) {
            self.shared.client_slots.release();
        }
    }

    /// Tells a client in its own protocol that the node is full.
    pub(super) fn refuse_client(&mut self, conn: ConnId, listener: DoorKind) {
        let text = "max number of clients reached";
        let ours = self.shared.client_slots.limit().min(self.facts.settings.limits().clients_len_max) as u64;
        self.send_frame(conn, |out| match listener {
            DoorKind::Native => Reject { code: RejectCode::TooManyConnections, theirs: 0, ours, text }.encode(out),
            _ => out.extend_from_slice(format!("-ERR {text}\r\n").as_bytes()),
        });
        self.admission.refused.push_back((None, conn));
    }

    pub(super) fn close_refused(&mut self, now: Instant) {
        let refused = &mut self.admission.refused;
        while let Some((_, conn)) = refused.pop_front_if(|(at, _)| at.is_some_and(|at| at <= now)) {
            self.outbox.close(conn, Close::Now);
        }
        for (at, _) in refused.iter_mut().rev().take_while(|(at, _)| at.is_none()) {
            *at = Some(now.saturating_add(REFUSED_CLOSE_AFTER));
        }
    }
}
