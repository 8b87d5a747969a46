//! This node's view of cluster membership.
//!
//! It starts as the nodes under `[[peers]]`. The core adds nodes that have joined and announced their addresses, and
//! drops removed ones. A configured address overrides an announced one, because the operator knows how that node is
//! reached from here.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quorate_engine::control::roster::Doors;
use quorate_engine::ids::{CpuId, NodeId};

use super::facts::{Facts, NodeAddresses, listener_address};
use crate::io::transport::Address;

/// The nodes of the cluster and their addresses.
#[derive(Clone, Debug)]
pub(crate) struct Members {
    nodes: BTreeMap<NodeId, NodeAddresses>,
    /// Base addresses of the peer listeners that the core has reported.
    peer_listeners: BTreeMap<NodeId, SocketAddr>,
}

impl Members {
    /// Returns the members listed in the configuration.
    pub(crate) fn configured(facts: &Facts) -> Self {
        Self { nodes: facts.addresses.clone(), peer_listeners: BTreeMap::new() }
    }

    /// Merges the core's roster with the configuration.
    pub(crate) fn from_roster(facts: &Facts, listeners: &BTreeMap<NodeId, Doors>, removed: &[NodeId]) -> Self {
        let mut members = Self::configured(facts);
        for (node, listeners) in listeners.iter().filter(|(node, _)| !facts.addresses.contains_key(node)) {
            let addresses = NodeAddresses {
                host: listeners.resp.ip().to_string(),
                resp_port: listeners.resp.port(),
                native_port: listeners.native.port(),
                peer_port: listeners.peer.port(),
            };
            members.nodes.insert(*node, addresses);
            members.peer_listeners.insert(*node, listeners.peer);
        }
        members.nodes.retain(|node, _| !removed.contains(node));
        members
    }

    pub(crate) fn without(&self, is_excluded: impl Fn(NodeId) -> bool) -> Self {
        let mut members = self.clone();
        members.nodes.retain(|node, _| !is_excluded(*node));
        members
    }

    /// Returns the nodes, ascending, this one among them.
    pub(crate) fn nodes(&self) -> impl ExactSizeIterator<Item = (NodeId, &NodeAddresses)> {
        self.nodes.iter().map(|(node, addresses)| (*node, addresses))
    }

    /// Whether a node belongs to the cluster.
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// Returns where clients reach a node.
    pub(crate) fn addresses(&self, node: NodeId) -> Option<&NodeAddresses> {
        self.nodes.get(&node)
    }

    /// Returns where to reach one CPU of another node, or its control thread.
    pub(crate) fn peer_door(&self, facts: &Facts, node: NodeId, cpu: Option<CpuId>) -> Option<Address> {
        match self.peer_listeners.get(&node) {
            Some(base) => Some(Address::Tcp(listener_address(*base, cpu)?)),
            None => facts.peer_door(node, cpu).filter(|_| self.contains(node)),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::time::Instant;

    use super::*;
    use crate::config::Config;

    #[test]
    fn the_core_adds_nodes_and_takes_them_away_and_the_configuration_goes_first() {
        let text = "[node]\nid = 1\ndata_dir = '/nonexistent'\n[[peers]]\nid = 2\npeer = '127.0.0.1:7620'\n[[peers]]\nid = 3\npeer = '127.0.0.1:7640'\n";
        let settings = Config::from_text("node.toml", text).build().expect("a correct file");
        let facts = Facts::new(settings, Instant(0)).expect("they fit together");
        let address = |ip: [u8; 4], port: u16| SocketAddr::from((ip, port));
        let listeners = |ip| Doors { resp: address(ip, 7400), native: address(ip, 7500), peer: address(ip, 7600) };
        let roster = [(NodeId(2), listeners([10, 0, 0, 2])), (NodeId(4), listeners([10, 0, 0, 4]))].into();
        let members = Members::from_roster(&facts, &roster, &[NodeId(3)]);
        assert!(members.nodes().map(|(node, _)| node.0).eq([1, 2, 4]));
        let of = |node, cpu| members.peer_door(&facts, NodeId(node), Some(CpuId(cpu)));
        assert_eq!(of(4, 1), Some(Address::Tcp(address([10, 0, 0, 4], 7602))));
        assert_eq!(of(2, 0), Some(Address::Tcp(address([127, 0, 0, 1], 7621))));
        assert_eq!(of(3, 0), None);
        assert_eq!(members.addresses(NodeId(4)).map(|at| (at.host.as_str(), at.resp_port)), Some(("10.0.0.4", 7400)));
    }
}
