//! The interface through which RESP sessions query and configure the node.

use std::sync::atomic::Ordering;

use quorate_engine::machine::database::Database;
use quorate_resp::error_counts::ErrorCounts;
use quorate_resp::session::{
    AclLogEntry, AclLogRecord, ClientRecord, ConfigError, Password, Pause, RoleReport, ServerView, Settings,
};

use super::scope::Scope;
use crate::context::cluster_time;
use crate::context::key_events::Selection;
use crate::context::{Counters, slow_log};
use crate::cpu::env::Env;
use crate::cpu::peers::Peers;
use crate::io::clock;

/// What `CONFIG GET` shows in place of the password.
pub(crate) const HIDDEN: &str = "(hidden)";

/// A session's access to the node while it handles a request.
pub(crate) struct SessionView<'a> {
    env: &'a Env,
    peers: &'a Peers,
    is_standalone: bool,
}

impl<'a> SessionView<'a> {
    pub(crate) fn new(env: &'a Env, peers: &'a Peers) -> Self {
        Self { env, peers, is_standalone: false }
    }

    /// Describes the node as a listener of this scope shows it.
    #[inline]
    pub(crate) fn seen_from(self, scope: Scope) -> Self {
        Self { is_standalone: scope == Scope::Standalone, ..self }
    }

    /// Returns the port that the listener reports.
    pub(crate) fn port(&self) -> u16 {
        let settings = &self.env.facts.settings;
        settings.standalone().filter(|_| self.is_standalone).unwrap_or(settings.listen().resp).port()
    }
}

impl ServerView for SessionView<'_> {
    fn now_us(&self) -> u64 {
        cluster_time::now_ns() / 1000
    }

    fn host_time_us(&self) -> u64 {
        clock::wall_clock_ns() / 1000
    }

    fn mode(&self) -> &'static str {
        if self.is_standalone { "standalone" } else { "cluster" }
    }

    fn role(&self) -> RoleReport {
        let peers =
            self.peers.states().filter(|(_, _, is_up)| *is_up && !self.is_standalone).filter_map(|(node, _, _)| {
                let at = self.env.members.addresses(node)?;
                Some((at.host.clone(), at.resp_port, 0))
            });
        RoleReport::Leader { offset: 0, followers: peers.collect() }
    }

    fn cluster_identity(&self) -> Option<String> {
        self.env.shared.identity().map(|identity| identity.to_string())
    }

    fn password(&self) -> Option<Password> {
        self.env.shared.password()
    }

    fn has_users(&self) -> bool {
        true
    }

    fn authenticate(&self, user: &[u8], password: &[u8]) -> bool {
        // The core store of a node that is starting may hold users that have been deleted since.
        !self.is_loading_users() && self.env.users.authenticate(user, password).is_some()
    }

    fn is_loading_users(&self) -> bool {
        self.env.own.is_none()
    }

    fn user_of(&self, client: u64) -> Option<String> {
        self.env.shared.client_users.get(&client).map(|user| user.clone())
    }

    fn database_of(&self, client: u64) -> u8 {
        self.env.shared.client_databases.get(&client).map_or(0, |database| *database)
    }

    fn record_database(&mut self, client: u64, database: u8) {
        self.env.shared.client_databases.insert(client, database);
    }

    fn command_of(&self, client: u64) -> Option<&'static str> {
        self.env.shared.client_commands.get(&client).map(|name| *name)
    }

    fn is_blocked(&self, client: u64) -> bool {
        self.env.shared.blocked_clients.contains(&client)
    }

    fn visit_clients(&self, visit: &mut dyn FnMut(&ClientRecord)) {
        let mut ids: Vec<u64> = self.env.shared.clients.iter().map(|row| *row.key()).collect();
        ids.sort_unstable();
        for id in ids {
            if let Some(row) = self.env.shared.clients.get(&id) {
                visit(&row);
            }
        }
    }

    fn record_client(&mut self, record: &ClientRecord) {
        self.env.shared.clients.insert(record.id, record.clone());
    }

    fn close_clients(&mut self, asking: u64, is_meant: &dyn Fn(&ClientRecord) -> bool) -> usize {
        let shared = &self.env.shared;
        let meant = shared.clients.iter().filter(|row| *row.key() != asking && is_meant(row));
        let meant: Vec<u64> = meant.map(|row| *row.key()).collect();
        let count = meant.len();
        if count > 0 {
            for id in &meant {
                shared.clients.remove(id);
            }
            shared.kills.lock().extend(meant);
            shared.kill_count.fetch_add(1, Ordering::Release);
            shared.exchange.wake_cpus();
        }
        count
    }

    fn pause(&mut self, pause: Pause) {
        self.env.shared.pause(pause);
    }

    fn unpause(&mut self) {
        self.env.shared.unpause();
    }

    fn visit_settings(&self, visit: &mut dyn FnMut(&str, &str)) {
        let settings = &self.env.facts.settings;
        let password = self.password().map_or("", |_| HIDDEN);
        visit("appendonly", "no");
        visit("save", "");
        visit("databases", &if self.is_standalone { Database::COUNT.to_string() } else { "1".to_owned() });
        visit("latency-monitor-threshold", &self.env.shared.stalls.threshold_ms().to_string());
        visit("maxclients", &settings.limits().clients_len_max.to_string());
        visit("maxmemory", &settings.node().memory_bytes_max.to_string());
        visit("maxmemory-policy", settings.maxmemory_policy());
        visit("notify-keyspace-events", &self.env.shared.key_events.load().text());
        visit("port", &self.port().to_string());
        visit("proto-max-bulk-len", &settings.limits().value_bytes_max.to_string());
        visit("requirepass", password);
        visit("slowlog-log-slower-than", &self.env.shared.slow_log.threshold_us().to_string());
        visit("slowlog-max-len", &self.env.shared.slow_log.len_max().to_string());
        visit("timeout", "0");
        visit("cluster-enabled", if self.is_standalone { "no" } else { "yes" });
    }

    fn change_settings(&mut self, settings: Settings<'_>) -> Result<(), ConfigError> {
        // All or none: what cannot be changed is found before anything is.
        let (mut slow_us, mut slow_len, mut key_events) = (None, None, None);
        let mut stall_ms = None;
        for (name, value) in settings {
            let invalid =
                |expected: &str| ConfigError::Value { name: (*name).to_owned(), expected: expected.to_owned() };
            match *name {
                "latency-monitor-threshold" => {
                    stall_ms =
                        Some(number(value).ok_or_else(|| invalid("expected milliseconds, or 0 to record nothing"))?);
                }
                "notify-keyspace-events" => key_events = Some(Selection::parse(value).map_err(invalid)?),
                "slowlog-log-slower-than" => {
                    slow_us =
                        Some(number(value).ok_or_else(|| invalid("expected microseconds, or -1 to record nothing"))?);
                }
                "slowlog-max-len" => {
                    let len = number(value).filter(|len| *len <= slow_log::LEN_MAX);
                    slow_len = Some(len.ok_or_else(|| invalid(&format!("expected 0 to {}", slow_log::LEN_MAX)))?);
                }
                "appendonly" | "save" | "databases" | "maxclients" | "maxmemory" | "maxmemory-policy" | "port"
                | "proto-max-bulk-len" | "timeout" | "cluster-enabled" => {
                    return Err(ConfigError::Immutable { name: (*name).to_owned() });
                }
                _ => return Err(ConfigError::Unknown { name: (*name).to_owned() }),
            }
        }
        self.env.shared.slow_log.configure(slow_us, slow_len);
        if let Some(ms) = stall_ms {
            self.env.shared.stalls.set_threshold_ms(ms);
        }
        if let Some(selection) = key_events {
            self.env.shared.key_events.store(selection);
        }
        Ok(())
    }

    fn reset_statistics(&mut self) {
        self.env.shared.collect_errors();
        *self.env.shared.errors.lock() = ErrorCounts::EMPTY;
        for counters in self.env.shared.all_counters() {
            counters.keyspace.reset();
            counters.calls.reset();
            for counter in [&counters.rejected_connections, &counters.received_bytes, &counters.sent_bytes] {
                counter.store(0, Ordering::Relaxed);
            }
            let Counters { commands, engine_replies, follower_reads, line_reads, resent_writes, connections, .. } =
                counters;
            for counter in [commands, engine_replies, follower_reads, line_reads, resent_writes, connections] {
                counter.store(0, Ordering::Relaxed);
            }
        }
    }

    fn record_denial(&mut self, entry: AclLogEntry) {
        self.env.shared.denials.lock().record(AclLogRecord::new(entry));
    }

    fn denials(&self, count: usize) -> Vec<AclLogRecord> {
        self.env.shared.denials.lock().newest(count)
    }

    fn forget_denials(&mut self) {
        self.env.shared.denials.lock().clear();
    }
}

fn number<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}
