//! Reports this node's subscriptions to the others: when they have changed, and over each new connection.

use std::time::Duration;

use quorate_engine::flat::FlatMap;
use quorate_engine::ids::NodeId;
use quorate_engine::time::Instant;

use super::env::Env;
use super::network::Network;
use crate::context::members::Members;
use crate::context::subscribers::encode_report;
use crate::io::transport::ConnId;

/// The least time between two reports. It needs no timer, since the thread wakes for beacons.
const INTERVAL: Duration = Duration::from_millis(100);
/// A node that is still joining may ignore a report.
const REPEAT_EVERY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct SubscriberFeed {
    due_at: Instant,
    repeat_at: Instant,
    /// The connection and change count of the last report to each node.
    sent: FlatMap<NodeId, (ConnId, u64)>,
}

impl SubscriberFeed {
    pub(super) fn tick(&mut self, env: &Env, net: &mut Network, members: &Members) {
        if env.now < self.due_at {
            return;
        }
        self.due_at = env.now.saturating_add(INTERVAL);
        env.shared.remote_subscribers.retain(|node| net.conn_to(node).is_some());
        let (change_count, mut report) = (env.shared.channels.change_count(), None::<String>);
        if change_count > 0 && env.now >= self.repeat_at {
            (self.repeat_at, self.sent) = (env.now.saturating_add(REPEAT_EVERY), FlatMap::new());
        }
        for (node, _) in members.nodes().filter(|(node, _)| *node != env.facts.node) {
            let Some(conn) = net.conn_to(node) else { continue };
            if self.sent.insert(node, (conn, change_count)) != Some((conn, change_count)) {
                net.send_subscribers(node, report.get_or_insert_with(|| encode_report(&env.shared.channels)).clone());
            }
        }
    }
}
