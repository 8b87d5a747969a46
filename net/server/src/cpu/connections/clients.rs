//! Keeps the node's client list current, and finds the victims of `CLIENT KILL`.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use quorate_resp::session::{ClientRecord, Session};

use super::scope::Scope;
use super::table::Conns;
use crate::config::Door;
use crate::context::cluster_time;
use crate::cpu::env::Env;
use crate::io::transport::{ConnId, PeerAddr};

/// How often a busy connection updates its row of `CLIENT LIST`, which shows idle time in seconds.
const ACTIVITY_INTERVAL_US: u64 = 100_000;

/// The node's count of `CLIENT KILL` commands when this CPU last checked it.
#[derive(Debug, Default)]
pub(crate) struct Kills(u64);

impl Kills {
    /// Returns this CPU's killed clients, if any client of the node was killed since the last call.
    #[inline]
    pub(crate) fn take(&mut self, env: &Env, conns: &Conns) -> Option<Vec<ConnId>> {
        // Acquire: pairs with the Release increment in `SessionView::close_clients`.
        let count = env.shared.kill_count.load(Ordering::Acquire);
        (std::mem::replace(&mut self.0, count) != count).then(|| killed(env, conns))
    }
}

#[cold]
fn killed(env: &Env, conns: &Conns) -> Vec<ConnId> {
    // Ids of clients that have already disconnected are taken too.
    let is_own = |id: &mut u64| env.cpu_of(*id) == env.id;
    let killed: HashSet<u64> = env.shared.kills.lock().extract_if(.., is_own).collect();
    conns.iter().map(|(conn, _)| conn).filter(|conn| killed.contains(&env.client_id(*conn))).collect()
}

/// Adds a new RESP client to the list.
pub(super) fn register(env: &Env, (conn, peer): (ConnId, PeerAddr), scope: Scope) -> ClientRecord {
    env.count(|counters| &counters.connections);
    let listen = env.facts.settings.listen();
    let local = match scope {
        Scope::Cluster => listen.resp,
        Scope::Shard => listen.of_cpu(Door::Resp, env.id),
        Scope::Standalone => env.facts.settings.standalone().unwrap_or(listen.resp),
    };
    let local = local.to_string();
    let record = ClientRecord::new(env.client_id(conn), peer.to_string(), local, cluster_time::now_ns() / 1000);
    env.shared.clients.insert(record.id, record.clone());
    record
}

/// Records that a client has sent something.
#[inline]
pub(crate) fn record_activity(env: &Env, session: &mut Session) {
    let now_us = env.wall_now_ns / 1000;
    if now_us.abs_diff(session.record().active_at_us) >= ACTIVITY_INTERVAL_US {
        session.record_activity(now_us);
        update_row(env, session.record());
    }
}

/// Copies a connection's activity and subscriptions to the list, without allocating.
pub(crate) fn update_row(env: &Env, record: &ClientRecord) {
    if let Some(mut row) = env.shared.clients.get_mut(&record.id) {
        row.active_at_us = record.active_at_us;
        row.last_command = record.last_command;
        row.subscriptions = record.subscriptions;
    }
}
