//! Where the nodes are reached and which of them vote, as the core tells every node.
//!
//! Ids and locations are requested through reserved keys of the core, so the log has no new kind of entry.
//!
//! # Bounds
//! `FORMER_MAX` earlier addresses per node. Of more than `APPLICANTS_MAX` ids that were assigned and never used, the oldest
//! is forgotten; its applicant gets another.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::ids::NodeId;
use crate::control::types::roster::ListenerAddresses;
use crate::util::flat::FlatMap;

const FORMER_MAX: usize = 12;
const APPLICANTS_MAX: usize = 64;

/// The nodes of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    /// The number of the core configuration, and the version of the roster. The greatest is the latest.
    pub version: (u32, u64),
    /// The nodes of the consistent core, ascending.
    pub voters: Vec<NodeId>,
    /// The nodes that have announced their addresses.
    pub nodes: FlatMap<NodeId, Listing>,
    /// The nodes that were removed.
    pub removed: Vec<NodeId>,
}

/// The addresses that a node announces, each as `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Location {
    /// For other nodes.
    pub peer: String,
    /// For RESP clients.
    pub resp: String,
    /// For native clients.
    pub native: String,
    /// Whether its operator has named the addresses for clients.
    pub is_explicit: bool,
    /// Whether it has joined through another node, instead of listing its peers.
    pub has_joined: bool,
}

/// A node's location, and the addresses that it has left.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Listing {
    /// The latest.
    pub location: Location,
    /// Oldest first. A configuration file that names one of them is out of date.
    pub former: Vec<String>,
}

/// The ids that were assigned to nodes that join.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(in crate::control) struct Applicants {
    last: u16,
    /// The ids that have not registered yet, each with the token of its applicant.
    waiting: BTreeMap<NodeId, u64>,
}

impl Location {
    fn addresses(&self) -> [&String; 3] {
        [&self.peer, &self.resp, &self.native]
    }
}

impl From<&ListenerAddresses> for Listing {
    fn from(listeners: &ListenerAddresses) -> Self {
        let [peer, resp, native] =
            [listeners.peer, listeners.resp, listeners.native].map(|address| address.to_string());
        Self { location: Location { peer, resp, native, is_explicit: false, has_joined: false }, former: Vec::new() }
    }
}

impl Listing {
    pub(in crate::control) fn move_to(&mut self, location: Location) {
        let left = core::mem::replace(&mut self.location, location);
        self.former.extend(left.addresses().map(String::clone));
        self.former.retain(|address| !self.location.addresses().contains(&address));
        self.former.drain(..self.former.len().saturating_sub(FORMER_MAX));
    }
}

impl Applicants {
    pub(in crate::control) fn is_unused(&self) -> bool {
        self.last == 0
    }

    /// Returns the id of the applicant with this token: a new one is above `highest` and all earlier ones.
    pub(in crate::control) fn assign(&mut self, token: u64, highest: NodeId) -> Option<NodeId> {
        if let Some((node, _)) = self.waiting.iter().find(|(_, known)| **known == token) {
            return Some(*node);
        }
        self.last = self.last.max(highest.0).checked_add(1)?;
        self.waiting.insert(NodeId(self.last), token);
        if self.waiting.len() > APPLICANTS_MAX {
            self.waiting.pop_first();
        }
        Some(NodeId(self.last))
    }

    pub(in crate::control) fn record_registered(&mut self, node: NodeId) {
        self.waiting.remove(&node);
    }

    /// Skips the ids that a lost core may have assigned.
    pub(in crate::control) fn jump(&mut self) {
        if !self.is_unused() {
            self.last = self.last.saturating_add(100);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_gets_the_same_id_and_no_id_is_assigned_twice() {
        let mut applicants = Applicants::default();
        let ids = [7, 8, 7].map(|token| applicants.assign(token, NodeId(3)).unwrap().0);
        assert_eq!(ids, [4, 5, 4]);
        (100..200).for_each(|token| _ = applicants.assign(token, NodeId(3)));
        assert_eq!((applicants.waiting.len(), applicants.assign(7, NodeId(3))), (APPLICANTS_MAX, Some(NodeId(106))));
        assert_eq!(applicants.assign(9, NodeId(u16::MAX)), None);
    }

    #[test]
    fn an_address_is_former_until_the_node_returns_to_it() {
        let at = |host: u8| {
            let address = |port| ([10, 0, 0, host], port).into();
            Listing::from(&ListenerAddresses { resp: address(1), native: address(2), peer: address(3) })
        };
        let mut listing = at(1);
        listing.move_to(at(2).location);
        assert_eq!(listing.former, ["10.0.0.1:3", "10.0.0.1:1", "10.0.0.1:2"]);
        listing.move_to(at(1).location);
        assert_eq!(listing.former, ["10.0.0.2:3", "10.0.0.2:1", "10.0.0.2:2"]);
    }
}
