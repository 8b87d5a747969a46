//! This node's view of cluster membership.
//!
//! It starts as the nodes under `[[peers]]`. The core adds nodes that have announced their addresses, and drops removed ones.
//! A configured address overrides an announced one, because the operator knows how that node is reached from here, unless the
//! node has left that address.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quorate_engine::control::directory::{Directory, Listing};
use quorate_engine::control::roster::ListenerAddresses;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{CpuId, NodeId};

use super::facts::{Facts, NodeAddresses};
use crate::config::{Endpoint, ListenerName};
use crate::io::transport::Address;

/// The nodes of the cluster and their addresses.
#[derive(Clone, Debug)]
pub(crate) struct Members {
    nodes: FlatMap<NodeId, NodeAddresses>,
    announced: FlatMap<NodeId, Listing>,
    voters: Vec<NodeId>,
}

impl Members {
    /// Returns the members listed in the configuration.
    pub(crate) fn configured(facts: &Facts) -> Self {
        Self {
            nodes: configured_addresses(facts),
            announced: FlatMap::new(),
            voters: facts.settings.core_nodes().to_vec(),
        }
    }

    /// Merges the roster of a core that has no directory yet with the configuration.
    pub(crate) fn from_roster(
        facts: &Facts,
        listeners: &BTreeMap<NodeId, ListenerAddresses>,
        removed: &[NodeId],
    ) -> Self {
        let nodes = listeners.iter().map(|(node, listeners)| (*node, listeners.into())).collect();
        let voters = facts.settings.core_nodes().to_vec();
        Self::from_directory(facts, &Directory { nodes, voters, removed: removed.to_vec(), ..Directory::default() })
    }

    pub(crate) fn from_directory(facts: &Facts, directory: &Directory) -> Self {
        let mut nodes = configured_addresses(facts);
        for (node, listing) in directory.nodes.iter().filter(|(node, _)| **node != facts.node) {
            let configured = facts.settings.peers().iter().find(|peer| peer.id == *node);
            let is_outdated = |endpoint| has_left(facts, listing, endpoint);
            if listing.location.is_explicit
                || configured.is_none_or(|it| [&it.peer, &it.resp, &it.native].into_iter().any(is_outdated))
            {
                nodes.extend(NodeAddresses::of(&listing.location).map(|addresses| (*node, addresses)));
            }
        }
        nodes.retain(|node, _| !directory.removed.contains(node));
        Self { nodes, announced: directory.nodes.clone(), voters: directory.voters.clone() }
    }

    /// Returns the nodes of the consistent core, ascending.
    pub(crate) fn voters(&self) -> &[NodeId] {
        &self.voters
    }

    pub(crate) fn without(&self, is_excluded: impl Fn(NodeId) -> bool) -> Self {
        let mut members = self.clone();
        members.nodes.retain(|node, _| !is_excluded(*node));
        members
    }

    /// Returns the nodes, ascending, this one among them.
    pub(crate) fn nodes(&self) -> impl ExactSizeIterator<Item = (NodeId, &NodeAddresses)> {
        self.nodes.keys().copied().zip(self.nodes.values())
    }

    /// Whether a node belongs to the cluster.
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// Returns where clients reach a node.
    pub(crate) fn addresses(&self, node: NodeId) -> Option<&NodeAddresses> {
        self.nodes.get(&node)
    }

    /// Returns where to dial one CPU of another node, or its control thread. Redials go through the addresses of a name.
    pub(crate) fn peer_address(&self, facts: &Facts, node: NodeId, cpu: Option<CpuId>) -> Option<Address> {
        match self.announced_peer(facts, node) {
            Some(announced) => facts.next_address(&Endpoint::parse(announced)?, cpu),
            None => facts.peer_listener(node, cpu).filter(|_| self.contains(node)),
        }
    }

    /// Returns where another node's control thread has been reached, for probes and exit notices. This counts as no dial.
    pub(crate) fn probe_address(&self, facts: &Facts, node: NodeId) -> Option<Address> {
        let current = |endpoint: &Endpoint| facts.resolver().current_address(endpoint).map(Address::Tcp);
        if let Some(announced) = self.announced_peer(facts, node) {
            return current(&Endpoint::parse(announced)?);
        }
        let peer = facts.settings.peers().iter().find(|peer| peer.id == node && self.contains(node))?;
        peer.unix_socket(ListenerName::Peer, None).map(Address::Unix).or_else(|| current(&peer.peer))
    }

    /// Returns the peer address that a node has announced, unless a configured one overrides it.
    fn announced_peer(&self, facts: &Facts, node: NodeId) -> Option<&str> {
        let configured = facts.settings.peers().iter().find(|peer| peer.id == node);
        let listing = self.announced.get(&node)?;
        configured.is_none_or(|it| has_left(facts, listing, &it.peer)).then_some(listing.location.peer.as_str())
    }
}

fn configured_addresses(facts: &Facts) -> FlatMap<NodeId, NodeAddresses> {
    facts.addresses.iter().map(|(node, addresses)| (*node, addresses.clone())).collect()
}

fn has_left(facts: &Facts, listing: &Listing, configured: &Endpoint) -> bool {
    let is_left = |address: String| listing.former.contains(&address);
    // The other addresses of a name may be ones that the node has never announced.
    let leads_to_former = |addresses: Vec<SocketAddr>| {
        addresses.iter().any(|it| is_left(it.to_string()))
            && addresses.iter().all(|it| it.to_string() != listing.location.peer)
    };
    !listing.former.is_empty()
        && (is_left(configured.to_string()) || facts.resolver().addresses(configured).is_ok_and(leads_to_former))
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
        let listeners =
            |ip| ListenerAddresses { resp: address(ip, 7400), native: address(ip, 7500), peer: address(ip, 7600) };
        let roster = [(NodeId(2), listeners([10, 0, 0, 2])), (NodeId(4), listeners([10, 0, 0, 4]))].into();
        let members = Members::from_roster(&facts, &roster, &[NodeId(3)]);
        assert!(members.nodes().map(|(node, _)| node.0).eq([1, 2, 4]));
        let of = |node, cpu| members.peer_address(&facts, NodeId(node), Some(CpuId(cpu)));
        assert_eq!(of(4, 1), Some(Address::Tcp(address([10, 0, 0, 4], 7602))));
        assert_eq!(of(2, 0), Some(Address::Tcp(address([127, 0, 0, 1], 7621))));
        assert_eq!(of(3, 0), None);
        assert_eq!(members.addresses(NodeId(4)).map(|at| (at.host.as_str(), at.resp_port)), Some(("10.0.0.4", 7400)));
    }
}
