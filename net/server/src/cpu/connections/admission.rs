//! Accepts connections. Refuses clients before they use up the file descriptors that peers, the disk and health checks need.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use quorate_client::wire::{Reject, RejectCode};
use quorate_engine::time::Instant;

use super::native::Party;
use super::scope::Scope;
use super::table::Conns;
use crate::config::ListenerName;
use crate::context::greeting::ListenerKind;
use crate::context::stage::Stage;
use crate::cpu::env::Env;
use crate::io::transport::{Close, ConnId, Layer, ListenerId, Outbox, PeerAddr};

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
    admitted: HashMap<ConnId, PeerAddr>,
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

    /// Admits a connection and starts its handshake, or refuses it.
    pub(crate) fn accept(
        &mut self,
        env: &Env,
        outbox: &mut Outbox,
        (listener, conn, peer): (ListenerId, ConnId, PeerAddr),
    ) -> Option<(ListenerKind, Scope)> {
        let known = self.listeners.iter().find(|(known, ..)| *known == listener);
        let (kind, scope) = known.map_or((ListenerKind::Control, Scope::Cluster), |(_, kind, scope)| (*kind, *scope));
        let configured = match kind {
            // A successor may still need a stopping node's log.
            ListenerKind::Peer => ListenerName::Peer,
            ListenerKind::Resp if !env.is_stopping && env.stage != Stage::Closing => ListenerName::Resp,
            ListenerKind::Native if !env.is_leaving() => ListenerName::Native,
            _ => {
                outbox.close(conn, Close::Now);
                return None;
            }
        };
        if kind != ListenerKind::Peer {
            let is_full = outbox.connection_count() + RESERVED_FOR_NODES > self.connections_max
                || (kind == ListenerKind::Resp
                    && env.shared.clients.len() >= env.facts.settings.limits().clients_len_max);
            if is_full || !env.shared.client_slots.try_acquire() {
                env.count(|counters| &counters.rejected_connections);
                self.refuse(env, outbox, conn, kind);
                return None;
            }
            self.admitted.insert(conn, peer);
        }
        let layer = env.shared.security.accept(configured, peer);
        if layer.is_some() || kind != ListenerKind::Resp {
            self.begin_handshake(env.now, outbox, conn, layer);
        }
        Some((kind, scope))
    }

    pub(crate) fn begin_handshake(
        &mut self,
        now: Instant,
        outbox: &mut Outbox,
        conn: ConnId,
        layer: Option<Box<dyn Layer>>,
    ) {
        self.handshakes.push_back((now.saturating_add(HANDSHAKE_TIMEOUT), conn));
        if let Some(layer) = layer {
            outbox.add_layer(conn, layer);
        }
    }

    /// Frees the slot of a closed connection, if it had one.
    pub(crate) fn release(&mut self, env: &Env, conn: ConnId) {
        if self.admitted.remove(&conn).is_some() {
            env.shared.client_slots.release();
        }
    }

    /// Closes the connections that are late with their handshake, and those that have been told of their refusal.
    pub(crate) fn close_late(&mut self, now: Instant, outbox: &mut Outbox, conns: &mut Conns) {
        while let Some((_, conn)) = self.handshakes.pop_front_if(|(until, _)| *until <= now) {
            let party = conns.native_mut(conn).map(|native| native.party);
            if outbox.is_handshaking(conn) || matches!(party, Some(Party::Unidentified { .. })) {
                outbox.close(conn, Close::Now);
            }
        }
        while let Some((_, conn)) = self.refused.pop_front_if(|(at, _)| at.is_some_and(|at| at <= now)) {
            outbox.close(conn, Close::Now);
        }
        for (at, _) in self.refused.iter_mut().rev().take_while(|(at, _)| at.is_none()) {
            *at = Some(now.saturating_add(REFUSED_CLOSE_AFTER));
        }
    }

    /// Tells a client in its own protocol that the node is full.
    fn refuse(&mut self, env: &Env, outbox: &mut Outbox, conn: ConnId, listener: ListenerKind) {
        let (text, mut out) = ("max number of clients reached", Vec::new());
        let ours = env.shared.client_slots.limit().min(env.facts.settings.limits().clients_len_max) as u64;
        match listener {
            ListenerKind::Native => {
                Reject { code: RejectCode::TooManyConnections, theirs: 0, ours, text }.encode(&mut out)
            }
            _ => out.extend_from_slice(format!("-ERR {text}\r\n").as_bytes()),
        }
        // The buffer of a new connection is empty.
        let _ = outbox.send(conn, &out);
        self.refused.push_back((None, conn));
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
