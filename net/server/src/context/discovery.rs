//! The standalone listeners of the cluster, from which `SENTINEL` names a master.
//!
//! Each node announces since when it serves, and all name the one that has served longest, so a node that returns causes no switch.
//! Every node serves every key, so it does no harm if they differ while a link is down. Some clients ask only once, and then follow
//! `+switch-master`, which a node publishes when its answer changes.
//!
//! # Threads
//! The control thread writes, and the CPUs read.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::NodeId;
use serde::{Deserialize, Serialize};

use super::location::standalone_of;
use crate::config::Settings;

/// What this node knows of the standalone listeners.
#[derive(Debug)]
pub(crate) struct Discovery {
    /// The cluster's name.
    name: String,
    state: Mutex<State>,
    /// Relaxed: the lock guards the text.
    switch_count: AtomicU64,
}

/// The standalone listener of one node, as it announces it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Listener {
    pub(crate) host: String,
    pub(crate) port: u16,
    /// Whether its node passes `/servingz`.
    pub(crate) is_serving: bool,
    /// Since when it serves, in Unix milliseconds, if it may be the master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) since_ms: Option<u64>,
}

impl Listener {
    pub(crate) fn withdraw(&mut self) {
        (self.is_serving, self.since_ms) = (false, None);
    }

    /// Returns its address as `+switch-master` has it.
    fn words(&self) -> String {
        format!("{} {}", self.host, self.port)
    }
}

/// Returns the one of `all` that has served longest.
pub(crate) fn senior<'a, T>(all: impl Iterator<Item = (T, &'a Listener)>) -> Option<(T, &'a Listener)> {
    let candidates = all.filter(|(_, listener)| listener.since_ms.is_some());
    candidates.min_by(|(_, a), (_, b)| (a.since_ms, &a.host, a.port).cmp(&(b.since_ms, &b.host, b.port)))
}

/// The listeners at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Listeners {
    pub(crate) own: Listener,
    /// Whether this node has served since it started.
    pub(crate) has_served: bool,
    pub(crate) others: FlatMap<NodeId, Listener>,
}

#[derive(Debug)]
struct State {
    listeners: Listeners,
    /// For how many reviews each other node has been silent.
    silences: FlatMap<NodeId, u32>,
    /// The address that clients were last sent to; at first this node's own.
    named: String,
    /// The latest message of `+switch-master`.
    switch: String,
}

impl Discovery {
    /// Returns `None` without `listen.standalone`.
    pub(super) fn new(settings: &Settings) -> Option<Self> {
        let address = standalone_of(settings)?;
        let own = Listener { host: address.host(), port: address.port(), is_serving: false, since_ms: None };
        let named = own.words();
        let listeners = Listeners { own, has_served: false, others: FlatMap::new() };
        let state = State { listeners, silences: FlatMap::new(), named, switch: String::new() };
        Some(Self { name: settings.cluster().id.clone(), state: Mutex::new(state), switch_count: AtomicU64::new(0) })
    }

    /// Records the announcement of another node.
    pub(crate) fn record(&self, node: NodeId, listener: Listener) {
        let state = &mut *self.state.lock();
        state.silences.remove(&node);
        state.listeners.others.insert(node, listener);
    }

    /// Makes this node a candidate for master, unless it is one. It comes after the known ones, whatever their clocks say.
    pub(crate) fn stand(&self, now_ms: u64) {
        let mut state = self.state.lock();
        let latest = state.listeners.others.values().filter_map(|listener| listener.since_ms).max().unwrap_or(0);
        state.listeners.own.since_ms.get_or_insert(now_ms.max(latest.saturating_add(1)));
    }

    /// Ends its candidacy.
    pub(crate) fn withdraw(&self) {
        self.state.lock().listeners.own.since_ms = None;
    }

    /// Ends an interval, and returns this node's announcement. A node that has no connection, or has been silent for more than
    /// `silence_max` intervals, does not serve.
    pub(crate) fn review(&self, is_serving: bool, silence_max: u32, contact: impl Fn(NodeId) -> Contact) -> Listener {
        let mut state = self.state.lock();
        let State { listeners, silences, named, switch } = &mut *state;
        listeners.own.is_serving = is_serving;
        listeners.has_served |= is_serving;
        listeners.others.retain(|node, listener| {
            let (contact, silence) = (contact(*node), silences.entry(*node).or_default());
            *silence = silence.saturating_add(1);
            if contact != Contact::Connected || *silence > silence_max {
                listener.withdraw();
            }
            contact != Contact::Removed
        });
        silences.retain(|node, _| listeners.others.contains_key(node));
        if is_serving && let Some((_, master)) = senior(listeners.others.values().chain([&listeners.own]).enumerate()) {
            let (old, new) = (std::mem::replace(named, master.words()), master.words());
            if old != new {
                *switch = format!("{} {old} {new}", self.name);
                self.switch_count.fetch_add(1, Ordering::Relaxed);
            }
        }
        listeners.own.clone()
    }

    pub(crate) fn listeners(&self) -> Listeners {
        self.state.lock().listeners.clone()
    }

    /// Returns the message of `+switch-master`, if there has been a switch since the caller's count, which it advances.
    pub(crate) fn take_switch(&self, seen_count: &mut u64) -> Option<String> {
        let count = self.switch_count.load(Ordering::Relaxed);
        (std::mem::replace(seen_count, count) != count).then(|| self.state.lock().switch.clone())
    }
}

/// How this node stands to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    Connected,
    Disconnected,
    Removed,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn discovery(listen: &str) -> Discovery {
        let text = format!(
            "[cluster]\nid = 'shop'\nreplicas = 1\n[node]\nid = 1\n[security]\ninsecure = true\n[listen]\n{listen}"
        );
        Discovery::new(&Config::from_text("a.toml", &text).build().unwrap()).unwrap()
    }

    fn other(since_ms: u64) -> Listener {
        Listener { host: "db2".to_owned(), port: 6380, is_serving: true, since_ms: Some(since_ms) }
    }

    fn beside_another() -> Discovery {
        let discovery = discovery("standalone = '127.0.0.1:6379'");
        discovery.record(NodeId(2), other(100));
        discovery
    }

    #[test]
    fn a_wildcard_is_never_announced() {
        let announced = |rest: &str| {
            let own = discovery(&format!("standalone = '0.0.0.0:6379'\n{rest}")).listeners().own;
            format!("{}:{}", own.host, own.port)
        };
        assert_ne!(announced(""), "0.0.0.0:6379");
        assert_eq!(announced("advertise = '10.0.0.4'"), "10.0.0.4:6379");
        assert_eq!(announced("advertise = 'db1'"), "db1:6379");
        assert_eq!(announced("advertise = 'db1'\nadvertise_standalone = 'gateway:16379'"), "gateway:16379");
    }

    #[test]
    fn a_silent_master_causes_one_switch() {
        let (discovery, mut seen) = (beside_another(), 0);
        discovery.stand(5);
        let [_, later @ ..] = [(); 4].map(|()| {
            discovery.review(true, 2, |_| Contact::Connected);
            discovery.take_switch(&mut seen)
        });
        assert_eq!(later, [None, Some("shop db2 6380 127.0.0.1 6379".to_owned()), None]);
    }

    #[test]
    fn only_the_loss_of_the_longest_serving_node_changes_the_master() {
        let (discovery, mut seen) = (beside_another(), 0);
        let mut review = |since_ms, contact: Contact| {
            discovery.record(NodeId(2), other(since_ms));
            // This node's clock is behind.
            discovery.stand(5);
            discovery.review(true, 2, |_| contact);
            discovery.take_switch(&mut seen)
        };
        assert_eq!(review(100, Contact::Connected).unwrap(), "shop 127.0.0.1 6379 db2 6380");
        assert_eq!(review(100, Contact::Connected), None);
        assert_eq!(review(100, Contact::Disconnected).unwrap(), "shop db2 6380 127.0.0.1 6379");
        assert_eq!(review(200, Contact::Connected), None);
        assert_eq!(review(200, Contact::Disconnected), None);
    }

    #[test]
    fn a_switch_waits_until_this_node_serves() {
        let (discovery, mut seen) = (beside_another(), 0);
        discovery.stand(5);
        discovery.review(false, 2, |_| Contact::Connected);
        assert_eq!(discovery.take_switch(&mut seen), None);
        discovery.review(true, 2, |_| Contact::Connected);
        assert!(discovery.take_switch(&mut seen).is_some());
        discovery.review(true, 2, |_| Contact::Removed);
        assert!(discovery.listeners().others.is_empty());
    }
}
