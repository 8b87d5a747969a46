//! Summarizes the state of a CPU's groups for reporting by another thread.

use quorate_engine::router::Route;

use crate::server::context::census::{Census, GroupCensus, Lead, OtherMember};
use crate::server::cpu::Cpu;

impl Cpu {
    /// Returns the state of this CPU's groups. Cost: one pass over them.
    pub(crate) fn census(&self) -> Census {
        let front = &self.front;
        let mut held = self.engine.status();
        let replicas = front.shared.exchange.quorums.config(&front.facts).replicas();
        let home = front.home_groups().into_iter();
        let groups = home.map(|group| {
            let lead = match front.router.table().route(group) {
                Route::Unformed => Lead::Unformed,
                Route::Lost(missing) => Lead::Lost(missing.to_vec()),
                Route::Led(leader) => {
                    let is_reached = leader == front.facts.node || front.conn_to_leader(leader, group).is_some();
                    Lead::Node { leader, is_reached }
                }
            };
            let node = front.facts.node;
            let news = front.router.table().news(group);
            let is_member = news.zip(front.run).is_some_and(|(news, own)| news.active.counts(own));
            // The target of a move adds a replica to a full group.
            let is_surplus =
                news.is_some_and(|news| !news.active.has_node(node) && news.active.members.len() >= replicas);
            let is_rejoining =
                front.holds(group) && !is_member && !is_surplus && !front.router.table().is_additional(group);
            let is_led_here = news.zip(front.run).is_some_and(|(news, own)| {
                let mut configs = news.pending.iter().map(|change| &change.config).chain([&news.active]);
                configs.any(|config| config.leader_replica() == Some(own))
            });
            let members = news.iter().flat_map(|news| &news.active.members).filter_map(|member| member.replica());
            let other = |replica| OtherMember { replica, is_connected: front.peers.conn_to(replica, group).is_some() };
            let other_members = members.filter(|member| member.node != node).map(other).collect();
            let position = held.iter().position(|status| status.group == group).filter(|_| front.holds(group));
            let held = position.map(|position| held.swap_remove(position));
            GroupCensus {
                group,
                loss_gen: front.router.table().loss_gen(group),
                lead,
                is_member,
                is_rejoining,
                is_led_here,
                other_members,
                held,
            }
        });
        let groups = groups.collect();
        let is_quiesced =
            front.is_stopping && !self.engine.has_waiters() && front.awaiting.is_empty() && !self.has_unwritten();
        Census {
            run: front.run,
            groups,
            is_quiesced,
            events: self.engine.event_counts(),
            versions: self.versions.stats(&self.engine),
        }
    }
}
