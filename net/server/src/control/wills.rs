//! Wills: what each node tells the others in advance about its [exit notice](crate::context::exit_notice).
//!
//! A will that is missing or out of date only makes a takeover wait for the read lease.
//!
//! # Bounds
//! One will for each member, with at most `LED_MAX` groups.

use std::time::Duration;

use quorate_engine::feature::UpgradeStage;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{Epoch, GroupId, NodeId, ReplicaId};
use quorate_engine::time::Instant;
use serde::{Deserialize, Serialize};
use socket2::SockAddr;

use super::env::Env;
use super::network::Network;
use crate::context::exit_notice::digest_of;
use crate::context::members::Members;
use crate::io::transport::{Address, ConnId};

/// The least time between two wills. It needs no timer, since the thread wakes for heartbeats.
const INTERVAL: Duration = Duration::from_millis(25);
/// A node that is still joining may ignore a will.
const REPEAT_EVERY: Duration = Duration::from_secs(5);
/// The takeover of more groups lasts longer than a read lease anyway.
const LED_MAX: usize = 1024;

/// Says that the process which leads these epochs has exited, once a notice with this digest arrives.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Will {
    pub(super) replica: ReplicaId,
    pub(super) led: Vec<(GroupId, Epoch)>,
    digest: [u8; 32],
}

/// The latest will of each other node.
#[derive(Default)]
pub(super) struct Wills(FlatMap<NodeId, Will>);

impl Wills {
    pub(super) fn record(&mut self, from: NodeId, will: Will) {
        if will.replica.node == from && will.led.len() <= LED_MAX {
            tracing::debug!(node = from.0, led = will.led.len(), "received a will");
            self.0.insert(from, will);
        }
    }

    /// Removes the will that a notice belongs to.
    pub(super) fn take(&mut self, notice: &[u8]) -> Option<Will> {
        let digest = digest_of(notice);
        let node = self.0.values().find(|will| will.digest == digest)?.replica.node;
        self.0.remove(&node)
    }
}

/// Sends this node's will to the others: when it has changed, and over each new connection.
#[derive(Default)]
pub(super) struct WillFeed {
    due_at: Instant,
    repeat_at: Instant,
    /// The connection and change count of the last will to each node.
    sent: FlatMap<NodeId, (ConnId, u64)>,
}

impl WillFeed {
    pub(super) fn tick(&mut self, env: &Env, net: &mut Network, members: &Members, own: Option<ReplicaId>) {
        if env.now < self.due_at {
            return;
        }
        self.due_at = env.now.saturating_add(INTERVAL);
        net.wills.0.retain(|node, _| members.contains(*node));
        let notice = &env.shared.exchange.exit_notice;
        let own = own.filter(|_| env.shared.upgrade_stage() == UpgradeStage::Finalized);
        let (Some(replica), Some(change_count)) = (own, notice.change_count()) else { return };
        if env.now >= self.repeat_at {
            (self.repeat_at, self.sent) = (env.now.saturating_add(REPEAT_EVERY), FlatMap::new());
        }
        let others = || members.nodes().map(|(node, _)| node).filter(|node| *node != env.facts.node);
        let is_due = |node: &NodeId| {
            net.conn_to(*node)
                .is_some_and(|conn| self.sent.insert(*node, (conn, change_count)) != Some((conn, change_count)))
        };
        let due: Vec<NodeId> = others().filter(is_due).collect();
        if due.is_empty() {
            return;
        }
        let Some(digest) = notice.digest() else { return };
        let addresses = others().filter_map(|node| match members.probe_address(&env.facts, node)? {
            Address::Tcp(address) => Some(SockAddr::from(address)),
            Address::Unix(path) => SockAddr::unix(path).ok(),
        });
        notice.set_recipients(addresses.collect());
        let will = Will { replica, led: notice.led(LED_MAX), digest };
        for node in due {
            net.send_will(node, will.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::ids::Incarnation;

    use super::*;

    const NODE: NodeId = NodeId(1);

    fn will(notice: &[u8], epoch: u64) -> Will {
        let replica = ReplicaId { node: NODE, incarnation: Incarnation(1) };
        Will { replica, led: vec![(GroupId(0), Epoch(epoch))], digest: digest_of(notice) }
    }

    #[test]
    fn a_notice_counts_once_and_only_for_its_own_process() {
        let mut wills = Wills::default();
        wills.record(NODE, will(b"first", 1));
        wills.record(NODE, will(b"second", 2));
        assert!(wills.take(b"first").is_none(), "the next process has the same incarnation");
        assert!(wills.take(&digest_of(b"second")).is_none(), "the will is no secret");
        assert_eq!(wills.take(b"second").unwrap().led, [(GroupId(0), Epoch(2))]);
        assert!(wills.take(b"second").is_none());
    }

    #[test]
    fn a_node_leaves_no_will_for_another() {
        let mut wills = Wills::default();
        wills.record(NodeId(2), will(b"notice", 1));
        assert!(wills.take(b"notice").is_none());
    }
}
