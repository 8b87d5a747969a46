//! Keeps the node's client list current, and finds the victims of `CLIENT KILL`.

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::time::Instant;
use quorate_resp::session::{ClientRecord, Session};
use quorate_resp::table::CommandRow;

use super::resp::Resp;
use super::scope::Scope;
use super::table::Conns;
use crate::config::ListenerName;
use crate::context::cluster_time;
use crate::cpu::env::Env;
use crate::io::transport::{ConnId, PeerAddr};

/// How often a busy connection updates its row of `CLIENT LIST`, which shows idle time in seconds.
const ACTIVITY_INTERVAL_US: u64 = 100_000;

/// The connections whose last command has changed, with the time at which that is copied to the list. The list is shared by all
/// CPUs, so writing it for each request would slow pipelines of mixed commands.
#[derive(Debug, Default)]
pub(crate) struct LastCommands(VecDeque<(Instant, ConnId)>);

impl LastCommands {
    #[inline]
    pub(crate) fn record(&mut self, env: &Env, (conn, resp): (ConnId, &mut Resp), row: &CommandRow) {
        if !std::ptr::eq(resp.last_command, row.name) {
            resp.last_command = row.name;
            if !std::mem::replace(&mut resp.is_command_due, true) {
                self.0.push_back((env.now.saturating_add(Duration::from_micros(ACTIVITY_INTERVAL_US)), conn));
            }
        }
    }

    /// Records a command that may block. The list must have it before it shows the client as blocked.
    pub(crate) fn record_at_once(&mut self, env: &Env, (conn, resp): (ConnId, &mut Resp), row: &CommandRow) {
        self.record(env, (conn, resp), row);
        if resp.is_command_due {
            env.shared.client_commands.insert(env.client_id(conn), row.name);
        }
    }

    pub(crate) fn publish_due(&mut self, env: &Env, conns: &mut Conns, by: Instant) {
        while let Some((_, conn)) = self.0.pop_front_if(|(at, _)| *at <= by) {
            if let Some(resp) = conns.resp_mut(conn).filter(|resp| resp.is_command_due) {
                resp.is_command_due = false;
                env.shared.client_commands.insert(env.client_id(conn), resp.last_command);
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.front().map(|(at, _)| *at)
    }
}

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
        Scope::Shard => listen.of_cpu(ListenerName::Resp, env.id),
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
        row.subscriptions = record.subscriptions;
    }
}
