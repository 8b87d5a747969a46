//! The standalone listeners of the cluster, from which `SENTINEL` names a master.
//!
//! Every node serves every key, so no agreement is needed: a node names itself while it serves, and otherwise another that does.
//! Some clients ask only once, and then follow `+switch-master`. So when another node stops serving, this one publishes a switch
//! from that node to itself.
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
    /// A listener that has stopped serving, until this node can publish that.
    lost: Option<Listener>,
    /// The latest message of `+switch-master`.
    switch: String,
}

impl Discovery {
    /// Returns `None` without `listen.standalone`.
    pub(super) fn new(settings: &Settings) -> Option<Self> {
        let address = standalone_of(settings)?;
        let own = Listener { host: address.host(), port: address.port(), is_serving: false };
        let listeners = Listeners { own, has_served: false, others: FlatMap::new() };
        let state = State { listeners, silences: FlatMap::new(), lost: None, switch: String::new() };
        Some(Self { name: settings.cluster().id.clone(), state: Mutex::new(state), switch_count: AtomicU64::new(0) })
    }

    /// Records the announcement of another node.
    pub(crate) fn record(&self, node: NodeId, listener: Listener) {
        let state = &mut *self.state.lock();
        state.silences.remove(&node);
        let is_serving = listener.is_serving;
        if let Some(before) = state.listeners.others.insert(node, listener).filter(|it| it.is_serving && !is_serving) {
            state.lost = Some(before);
        }
    }

    /// Ends an interval, and returns this node's announcement. A node that has no connection, or has been silent for more than
    /// `silence_max` intervals, does not serve.
    pub(crate) fn review(&self, is_serving: bool, silence_max: u32, contact: impl Fn(NodeId) -> Contact) -> Listener {
        let mut state = self.state.lock();
        let State { listeners, silences, lost, switch } = &mut *state;
        listeners.own.is_serving = is_serving;
        listeners.has_served |= is_serving;
        listeners.others.retain(|node, listener| {
            let (contact, silence) = (contact(*node), silences.entry(*node).or_default());
            *silence = silence.saturating_add(1);
            if listener.is_serving && (contact != Contact::Connected || *silence > silence_max) {
                listener.is_serving = false;
                *lost = Some(listener.clone());
            }
            contact != Contact::Removed
        });
        silences.retain(|node, _| listeners.others.contains_key(node));
        if let Some(old) = lost.take_if(|_| is_serving) {
            let own = &listeners.own;
            *switch = format!("{} {} {} {} {}", self.name, old.host, old.port, own.host, own.port);
            self.switch_count.fetch_add(1, Ordering::Relaxed);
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

    fn beside_another() -> Discovery {
        let discovery = discovery("standalone = '127.0.0.1:6379'");
        discovery.record(NodeId(2), Listener { host: "db2".to_owned(), port: 6380, is_serving: true });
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
    fn a_silent_node_causes_one_switch() {
        let (discovery, mut seen) = (beside_another(), 0);
        let switches = [(); 4].map(|()| {
            discovery.review(true, 2, |_| Contact::Connected);
            discovery.take_switch(&mut seen)
        });
        assert_eq!(switches, [None, None, Some("shop db2 6380 127.0.0.1 6379".to_owned()), None]);
    }

    #[test]
    fn a_switch_waits_until_this_node_serves() {
        let (discovery, mut seen) = (beside_another(), 0);
        discovery.review(false, 2, |_| Contact::Disconnected);
        assert_eq!(discovery.take_switch(&mut seen), None);
        discovery.review(true, 2, |_| Contact::Removed);
        assert!(discovery.take_switch(&mut seen).is_some());
        assert!(discovery.listeners().others.is_empty());
    }
}
