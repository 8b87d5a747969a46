//! Applies what the control thread and the sink thread have left for this CPU.

use quorate_engine::ids::GroupId;
use quorate_engine::serving::Response;

use super::Cpu;
use super::commands::consistent_core;
use super::connections::scope;
use super::front::Front;
use super::introspection::census;
use super::origin::Shard;
use super::peers::Change;
use super::stages;
use crate::context::census::Census;
use crate::io::clock;
use crate::io::transport::Close;

impl Cpu {
    #[cold]
    pub(super) fn receive_updates(&mut self) {
        let mail = self.front.env.shared.exchange.take_mail(self.front.env.id);
        // A read lease must be checked against a time after the request arrived.
        self.front.env.now = clock::now();
        self.read_wall_clock();
        let Self { shard, front, .. } = self;
        let is_reconfigured = !mail.groups.is_empty() || mail.members.is_some() || mail.replica.is_some();
        mail.exits.values().for_each(|(replica, led)| shard.engine_mut().record_exit(front.env.now, *replica, led));
        let mut groups: Vec<GroupId> = mail.groups.keys().copied().collect();
        for (group, update) in mail.groups {
            let retired = shard.update_route(front.env.now, group, update);
            if front.env.owns(group) {
                front.subscriptions.channels.masters.record_update(shard.table(), group, &retired);
            }
            front.review_change_feeds(shard, retired.into_iter().chain([group]));
        }
        if let Some(policy) = mail.quorum_policy {
            shard.engine_mut().set_quorum_policy(policy);
        }
        if let Some(topology) = &mail.topology {
            shard.set_topology(topology);
            front.subscriptions.relays.update(front.env.facts.node, topology);
        }
        for node in mail.long_turns {
            shard.engine_mut().record_long_turn(front.env.now, node);
            self.peer_timeouts.record_long_turn(front.env.now);
        }
        if let Some(versions) = mail.machine_versions {
            shard.engine_mut().set_machine_versions(versions);
        }
        if let Some(members) = mail.members {
            let (lost, obsolete) = front.peers.follow(&front.env.facts, &members);
            front.env.members = members;
            lost.into_iter().for_each(|lost| front.on_peer_change(shard, Change::Lost(lost)));
            obsolete.into_iter().for_each(|conn| front.conns.outbox.close(conn, Close::Now));
        }
        if let Some(own) = mail.replica {
            // The requests so far were planned without the cluster time, so their deadlines may be as wrong as the host's clock.
            if front.env.shared.cluster_time.status().is_wrong() {
                shard.refuse_parked(front);
            }
            front.env.own = Some(own);
            shard.register(own);
            self.wal.resume(&front.env, shard);
            // Updates that arrived before registration are applied now.
            groups = shard.table().groups().collect();
        }
        if mail.has_ring_change || mail.replica.is_some() {
            follow_ring(shard, front);
        }
        groups.retain(|group| front.env.own.is_some() && front.env.owns(*group));
        groups.into_iter().for_each(|group| reconfigure(shard, front, group));
        if is_reconfigured {
            self.meter.expect_change();
            scope::record_leaders(&mut front.env, shard.table());
            record_led(shard, front);
            // At once: a replica that was freed must not be written to the sink.
            self.database.iter_mut().for_each(|database| database.follow_leaders(shard, front));
            shard.review_nodes(front.env.members.nodes().map(|(node, _)| node));
        }
        if let Some(database) = &mut self.database {
            database.receive(shard, front, mail.database);
        }
        if mail.has_events {
            front.subscriptions.watchers.push(&front.env, &mut front.conns, shard.scheduler().budget());
        }
        // A change of users applies before its reply releases the requests behind it.
        front.follow_users();
        for (token, outcome) in &mail.outcomes {
            shard.complete(front, *token, &Response::of_node(&consistent_core::answer_of(outcome)));
        }
        for request in mail.feed_requests {
            front.subscriptions.feeds.add_for_thread(&front.env, shard.table(), request);
        }
        // A requester may have timed out.
        mail.census.into_iter().for_each(|requester| _ = requester.send(self.take_census()));
        self.shard.retry_parked(&mut self.front);
    }

    fn take_census(&mut self) -> Census {
        stages::follow(&mut self.shard, &mut self.front);
        let mut census = census::take(self.front.view(&self.shard));
        census.is_quiesced &= !self.has_unwritten();
        census.awaits_clients = stages::awaits_clients(&self.front);
        census
    }
}

/// Moves or suspends the ring if its file has been removed. The shard has its ring only once it has an incarnation.
fn follow_ring(shard: &mut Shard, front: &Front) {
    if let Some((rings, ring)) = front.env.shared.rings.get().zip(shard.ring_mut()) {
        rings.apply_change(front.env.id, ring);
    }
}

/// Publishes what this CPU leads. The slots of a successor keep their state until its configuration arrives, so a split alone
/// changes nothing.
fn record_led(shard: &Shard, front: &Front) {
    let (env, table) = (&front.env, shard.table());
    let Some(own) = env.own else { return };
    let ranges = table.ranges().filter(|(group, _)| env.owns(*group)).filter_map(|(group, slots)| {
        // After a crash, the configuration may still name an earlier incarnation of this node.
        let member = table.active(group)?.members.iter().find(|member| member.node == own.node);
        let is_member = member.is_some_and(|member| member.replica().is_none_or(|replica| replica == own));
        Some((slots, is_member && table.leader(group) == Some(own.node)))
    });
    env.shared.led_slots.record(ranges);
    env.shared.exchange.exit_notice.record_led(env.id, shard.engine().led_epochs().collect());
}

fn reconfigure(shard: &mut Shard, front: &mut Front, group: GroupId) {
    if let Some(update) = shard.table().config_update(group) {
        update.learners.iter().for_each(|learner| front.peers.on_learner(*learner));
    }
    shard.reconfigure(front, group);
    if shard.table().is_split(group) {
        // The engine did not have a new successor when the table got it.
        front.review_change_feeds(shard, [group]);
    }
}
