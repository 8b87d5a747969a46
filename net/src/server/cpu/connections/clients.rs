//! Keeps the node's client list current and carries out `CLIENT KILL`.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::resp::Resp;
use crate::io::transport::{Close, ConnId};
use crate::server::cpu::Cpu;
use crate::server::cpu::front::Front;
use crate::server::cpu::introspection::status;

/// How often a busy connection updates its row of `CLIENT LIST`, which shows idle time in seconds.
const ACTIVITY_INTERVAL_US: u64 = 100_000;

impl Cpu {
    /// Closes this CPU's killed clients, and holds back the next reply to `conn` until the other CPUs have closed theirs.
    #[cold]
    pub(crate) fn finish_kills(&mut self, conn: ConnId) {
        if self.front.obey_kills() && self.front.facts.cpu_count > 1 {
            // A CPU closes killed clients before it answers a status request, and replies leave in order.
            self.mute(conn, true);
            self.ask_all(conn, status::View::Node, b"");
            self.mute(conn, false);
        }
    }
}

impl Front {
    /// Closes this CPU's killed clients. Returns whether any client of the node was killed since the last call.
    #[inline]
    pub(crate) fn obey_kills(&mut self) -> bool {
        // Acquire: pairs with the Release increment in `View::close_clients`.
        let count = self.shared.kill_count.load(Ordering::Acquire);
        let has_news = std::mem::replace(&mut self.kills_seen, count) != count;
        if has_news {
            self.close_killed();
        }
        has_news
    }

    #[cold]
    fn close_killed(&mut self) {
        // The inverse of `client_number`. Ids of clients that have already disconnected are taken too.
        let is_own = |id: &mut u64| (*id - 1) % u64::from(self.facts.cpu_count) == u64::from(self.id.0);
        let killed: BTreeSet<u64> = self.shared.kills.lock().extract_if(.., is_own).collect();
        let conns: Vec<ConnId> = self.conns.iter_mut().map(|(conn, _)| conn).collect();
        for conn in conns {
            let id = self.client_number(conn);
            if killed.contains(&id) {
                self.shared.clients.remove(&id);
                self.unsubscribe_all(conn);
                self.outbox.close(conn, Close::Now);
            }
        }
    }

    /// Records that a client has sent something.
    pub(crate) fn record_activity(&mut self, conn: ConnId) {
        let now_us = self.wall_now_ns / 1000;
        let Some(session) = self.conns.resp_mut(conn).and_then(Resp::session_mut) else { return };
        if now_us.abs_diff(session.record().active_at_us) >= ACTIVITY_INTERVAL_US {
            session.record_activity(now_us);
            self.update_client_row(conn);
        }
    }

    /// Copies a connection's activity and subscriptions to the client list, without allocating.
    pub(crate) fn update_client_row(&mut self, conn: ConnId) {
        let Some(session) = self.conns.resp_mut(conn).and_then(Resp::session_mut) else { return };
        let record = session.record();
        if let Some(mut row) = self.shared.clients.get_mut(&record.id) {
            row.active_at_us = record.active_at_us;
            row.last_command = record.last_command;
            row.subscriptions = record.subscriptions;
        }
    }
}
