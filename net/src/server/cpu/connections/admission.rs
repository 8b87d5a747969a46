//! Accepts connections. Refuses clients before they use up the file descriptors that peers, the disk and health checks need.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_engine::time::Instant;

use super::native::{Native, Party};
use super::scope::Scope;
use super::table::Conn;
use crate::config::Door;
use crate::io::transport::{Close, ConnId, Layer, ListenerId, PeerAddr};
use crate::protocol::wire::{FrameReader, Reject, RejectCode, Stage};
use crate::server::context::greeting::ListenerKind;
use crate::server::cpu::front::Front;

/// Time to send the error. A graceful close would hold the descriptor until the client closes too.
const REFUSED_CLOSE_AFTER: Duration = Duration::from_millis(10);

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// So many connections are left for other nodes, whatever clients do.
const RESERVED_FOR_NODES: usize = 48;

/// The listeners and client connections of one CPU.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    listeners: Vec<(ListenerId, ListenerKind, Scope)>,
    connections_max: usize,
    /// Connections that have to finish their handshake, and by when.
    handshakes: VecDeque<(Instant, ConnId)>,
    admitted: BTreeMap<ConnId, PeerAddr>,
    /// Refused connections and when to close them; `None` until a turn has passed that sends the error.
    refused: VecDeque<(Option<Instant>, ConnId)>,
}

impl Admission {
    pub(crate) fn new(connections_max: usize) -> Self {
        Self { connections_max, ..Self::default() }
    }

    pub(crate) fn add_listener(&mut self, listener: ListenerId, kind: ListenerKind, scope: Scope) {
        self.listeners.push((listener, kind, scope));
    }

    pub(crate) fn address_of(&self, client: ConnId) -> Option<PeerAddr> {
        self.admitted.get(&client).copied()
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.handshakes.front().map(|(until, _)| *until)
    }

    pub(crate) fn has_refused(&self) -> bool {
        !self.refused.is_empty()
    }
}

impl Front {
    pub(crate) fn accept(&mut self, listener: ListenerId, conn: ConnId, peer: PeerAddr) {
        let Some(&(_, door, scope)) = self.admission.listeners.iter().find(|(known, ..)| *known == listener) else {
            return self.outbox.close(conn, Close::Now);
        };
        let is_full = self.outbox.connection_count() + RESERVED_FOR_NODES > self.admission.connections_max;
        if door != ListenerKind::Peer && (is_full || !self.try_admit(conn, peer)) {
            return self.refuse_client(conn, door);
        }
        match door {
            // A successor may still need this node's log.
            _ if self.is_stopping && door != ListenerKind::Peer => self.outbox.close(conn, Close::Now),
            ListenerKind::Resp => self.accept_resp(scope, conn, peer),
            ListenerKind::Native | ListenerKind::Peer => {
                let reader = FrameReader::new(Stage::Greeting, self.facts.body_limits());
                let native = Native::new(reader, Party::Stranger { door });
                self.conns.insert(conn, Conn::Native(Box::new(native)));
            }
            ListenerKind::Control => self.outbox.close(conn, Close::Now),
        }
        let listener = match door {
            ListenerKind::Resp => Door::Resp,
            ListenerKind::Native => Door::Native,
            ListenerKind::Peer | ListenerKind::Control => Door::Peer,
        };
        let layer = self.shared.security.accept(listener, peer);
        if layer.is_some() || door != ListenerKind::Resp {
            self.begin_handshake(conn, layer);
        }
    }

    pub(crate) fn begin_handshake(&mut self, conn: ConnId, layer: Option<Box<dyn Layer>>) {
        self.admission.handshakes.push_back((self.now.saturating_add(HANDSHAKE_TIMEOUT), conn));
        if let Some(layer) = layer {
            self.outbox.add_layer(conn, layer);
        }
    }

    pub(crate) fn close_late_handshakes(&mut self, now: Instant) {
        while let Some((_, conn)) = self.admission.handshakes.pop_front_if(|(until, _)| *until <= now) {
            let is_stranger = |native: &mut Native| matches!(native.party, Party::Stranger { .. });
            if self.outbox.is_handshaking(conn) || self.conns.native_mut(conn).is_some_and(is_stranger) {
                self.outbox.close(conn, Close::Now);
            }
        }
    }

    /// Counts a new client against the node's limit. Returns whether there is room for it.
    fn try_admit(&mut self, conn: ConnId, peer: PeerAddr) -> bool {
        self.shared.client_slots.try_acquire() && self.admission.admitted.insert(conn, peer).is_none()
    }

    /// Frees the slot of a closed connection, if it had one.
    pub(crate) fn release_slot(&mut self, conn: ConnId) {
        if self.admission.admitted.remove(&conn).is_some() {
            self.shared.client_slots.release();
        }
    }

    /// Tells a client in its own protocol that the node is full.
    fn refuse_client(&mut self, conn: ConnId, listener: ListenerKind) {
        let text = "max number of clients reached";
        let ours = self.shared.client_slots.limit().min(self.facts.settings.limits().clients_len_max) as u64;
        self.send_frame(conn, |out| match listener {
            ListenerKind::Native => Reject { code: RejectCode::TooManyConnections, theirs: 0, ours, text }.encode(out),
            _ => out.extend_from_slice(format!("-ERR {text}\r\n").as_bytes()),
        });
        self.admission.refused.push_back((None, conn));
    }

    pub(crate) fn close_refused(&mut self, now: Instant) {
        let refused = &mut self.admission.refused;
        while let Some((_, conn)) = refused.pop_front_if(|(at, _)| at.is_some_and(|at| at <= now)) {
            self.outbox.close(conn, Close::Now);
        }
        for (at, _) in refused.iter_mut().rev().take_while(|(at, _)| at.is_none()) {
            *at = Some(now.saturating_add(REFUSED_CLOSE_AFTER));
        }
    }
}
