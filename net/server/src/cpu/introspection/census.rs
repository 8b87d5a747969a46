//! Summarizes the state of a CPU's groups for reporting by another thread.

use std::collections::HashMap;

use quorate_engine::flat::FlatSet;
use quorate_engine::router::Route;

use super::CpuView;
use crate::context::census::{Census, GroupCensus, Leadership, OtherMember};

/// Returns the state of this CPU's groups. Cost: one pass over them.
pub(crate) fn take(cpu: CpuView<'_>) -> Census {
    let mut held: HashMap<_, _> =
        cpu.shard.engine().status().into_iter().map(|status| (status.group, status)).collect();
    let replicas = cpu.env.shared.exchange.quorums.config(&cpu.env.facts).replicas();
    let home = cpu.shard.table().groups().filter(|group| cpu.env.owns(*group));
    let groups = home.map(|group| {
        let lead = match cpu.shard.table().route(group) {
            Route::Unformed => Leadership::Unformed,
            Route::Lost(missing) => Leadership::Lost(missing.to_vec()),
            Route::Led(leader) => {
                let is_reached = leader == cpu.env.facts.node || cpu.peers.conn_for(leader, group).is_some();
                Leadership::Node { leader, is_reached }
            }
        };
        let node = cpu.env.facts.node;
        let update = cpu.shard.table().config_update(group);
        let is_member = update.zip(cpu.env.own).is_some_and(|(update, own)| update.active.counts(own));
        // The target of a move adds a replica to a full group.
        let is_surplus =
            update.is_some_and(|update| !update.active.has_node(node) && update.active.members.len() >= replicas);
        let is_rejoining =
            cpu.shard.holds(group) && !is_member && !is_surplus && !cpu.shard.table().is_additional(group);
        let vacancy_count = update.map_or(0, |update| {
            let members = update.active.members.iter().map(|member| member.node);
            let holders = members.chain(update.learners.iter().map(|learner| learner.node));
            replicas.saturating_sub(holders.filter(|holder| *holder != node).collect::<FlatSet<_>>().len())
        });
        let is_led_here = update.zip(cpu.env.own).is_some_and(|(update, own)| {
            let mut configs = update.pending.iter().map(|change| &change.config).chain([&update.active]);
            configs.any(|config| config.leader_replica() == Some(own))
        });
        let members = update.iter().flat_map(|update| &update.active.members).filter_map(|member| member.replica());
        let other = |replica| OtherMember { replica, is_connected: cpu.peers.conn_to(replica, group).is_some() };
        let other_members = members.filter(|member| member.node != node).map(other).collect();
        let held = held.remove(&group).filter(|_| cpu.shard.holds(group));
        GroupCensus {
            group,
            loss_gen: cpu.shard.table().loss_gen(group),
            lead,
            is_member,
            is_rejoining,
            vacancy_count,
            is_led_here,
            other_members,
            held,
        }
    });
    let groups = groups.collect();
    let is_quiesced = cpu.env.is_leaving() && !cpu.shard.has_running_requests();
    Census {
        replica: cpu.env.own,
        groups,
        is_quiesced,
        awaits_clients: false,
        events: cpu.shard.engine().event_counts(),
        instances: cpu.shard.engine().instance_counts(),
        instance_without_state: cpu.shard.engine().instance_without_state(),
        versions: cpu.shard.versions().stats(cpu.shard.engine()),
    }
}

/// Returns its part of `NODE STATS`.
pub(crate) fn stats(cpu: CpuView<'_>) -> String {
    let stats = crate::context::census::stats(&take(cpu), cpu.env.counters(), cpu.env.facts.node);
    crate::json::to_string(&stats)
}
