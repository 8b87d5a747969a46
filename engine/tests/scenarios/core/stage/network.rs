//! The connections between the nodes of a [`Stage`], and the queue of all that is to happen.

use std::time::Duration;

use quorate_engine::control::consensus::{BatchWriter as _, CoreInput};
use quorate_engine::control::operation::Outcome;
use quorate_engine::control::record::ConfigUpdate;
use quorate_engine::ids::{GroupId, NodeId, ReplicaId};
use quorate_engine::time::Instant;
use quorate_engine::topology::{Link, Topology};

use super::{ASK_MS, BEAT_MS, MS, RESEND_MS, Stage};

pub(super) enum Event {
    /// The alarm of a core node, with the nonce of its process.
    Alarm(NodeId, u64),
    Beat(NodeId, u64),
    Ask(NodeId, u64),
    /// The end of a batch of writes.
    Commit(NodeId, u64),
    /// A message, with the generation of its connection.
    Arrival(NodeId, NodeId, u64, Payload),
}

pub(super) enum Payload {
    Input(CoreInput),
    ConfigUpdate(GroupId, ConfigUpdate),
    Registered(ReplicaId, u64),
    Operated(ReplicaId, u64, Outcome),
    Current(ReplicaId),
}

impl Stage {
    /// Cuts the connection of two nodes.
    pub(crate) fn cut(&mut self, one: NodeId, other: NodeId) {
        let link = self.links.entry(ends(one, other)).or_default();
        *link = (link.0 + 1, false);
        for (node, peer) in [(one, other), (other, one)] {
            self.node_mut(node).restoration.iter_mut().for_each(|restoration| restoration.forget(peer));
        }
    }

    /// Reconnects two nodes, if both are up.
    pub(crate) fn connect(&mut self, one: NodeId, other: NodeId) {
        if self.nodes[&one].nonce == 0 || self.nodes[&other].nonce == 0 {
            return;
        }
        let link = self.links.entry(ends(one, other)).or_default();
        *link = (link.0 + 1, true);
        for (node, peer) in [(one, other), (other, one)] {
            self.node_mut(node).restoration.iter_mut().for_each(|restoration| restoration.forget(peer));
            if self.core_nodes.contains(&peer) {
                self.input(node, CoreInput::Connected(peer));
                self.show_standing(node, peer);
            }
        }
    }

    pub(crate) fn isolate(&mut self, node: NodeId) {
        self.others(node).into_iter().for_each(|other| self.cut(node, other));
    }

    /// Gives every core node the round trip and the state of every link.
    pub(crate) fn report_topology(&mut self) {
        let (mut topology, nodes) = (Topology::default(), Vec::from_iter(self.nodes.keys().copied()));
        for &node in &nodes {
            let link = |other: NodeId| {
                let round_trip = Some(Duration::from_nanos(self.round_trip_ns(node, other)));
                (other, Link { round_trip, is_up: self.links.get(&ends(node, other)).is_some_and(|link| link.1) })
            };
            topology.record(node, self.others(node).into_iter().map(link).collect());
        }
        let now = Instant(self.now);
        for node in nodes {
            self.node_mut(node).core.iter_mut().for_each(|core| core.set_topology(&topology, now));
            self.after(node);
        }
    }

    fn round_trip_ns(&self, one: NodeId, other: NodeId) -> u64 {
        if self.far.is_none_or(|far| far == one || far == other) { self.round_trip_ms * MS } else { 0 }
    }

    pub(super) fn others(&self, node: NodeId) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|other| *other != node).collect()
    }

    pub(super) fn send(&mut self, from: NodeId, to: NodeId, payload: Payload) {
        self.node_mut(from).message_count += u64::from(matches!(payload, Payload::Input(CoreInput::Message { .. })));
        let (link, is_up) = self.links.get(&ends(from, to)).copied().unwrap_or_default();
        if from != to && !is_up {
            return;
        }
        let delay =
            if from == to { 0 } else { self.round_trip_ns(from, to) / 2 + 20_000 + self.random.below(1_000_000) };
        let arrival = self.arrivals.entry((from, to)).or_default();
        *arrival = (*arrival).max(self.now + delay);
        let after = *arrival - self.now;
        self.schedule(after, Event::Arrival(from, to, link, payload));
    }

    pub(super) fn schedule(&mut self, after_ns: u64, event: Event) {
        self.event_count += 1;
        self.events.insert((self.now + after_ns, self.event_count), event);
    }

    fn commit(&mut self, node: NodeId) {
        let now = Instant(self.now);
        let host = self.node_mut(node);
        if let (Some(disk), Some(core)) = (&mut host.disk, &mut host.core) {
            disk.finish();
            core.poll_store(now);
        }
        self.after(node);
    }

    pub(super) fn dispatch(&mut self, event: Event) {
        let (node, start) = match &event {
            Event::Alarm(node, start)
            | Event::Beat(node, start)
            | Event::Ask(node, start)
            | Event::Commit(node, start) => (*node, Some(*start)),
            Event::Arrival(_, node, ..) => (*node, None),
        };
        let host = &self.nodes[&node];
        if host.nonce == 0 || start.is_some_and(|start| start != host.nonce) {
            return;
        }
        if host.paused_until > self.now {
            // Deferred events keep their order.
            return self.schedule(host.paused_until - self.now, event);
        }
        match event {
            Event::Alarm(node, _) => {
                let now = Instant(self.now);
                let host = self.node_mut(node);
                if host.alarm_at > now.0 {
                    return;
                }
                host.alarm_at = u64::MAX;
                host.alarms.push(now.0);
                host.core.iter_mut().for_each(|core| core.on_alarm(now));
                self.after(node);
            }
            Event::Commit(node, _) => self.commit(node),
            Event::Beat(node, start) => {
                self.schedule(BEAT_MS * MS, Event::Beat(node, start));
                self.beat(node);
            }
            Event::Ask(node, start) => {
                self.schedule(ASK_MS * MS, Event::Ask(node, start));
                self.ask(node);
                if (self.now / (ASK_MS * MS)).is_multiple_of(RESEND_MS / ASK_MS) {
                    self.resend_updates(node);
                }
            }
            Event::Arrival(from, node, link, payload) => {
                if from != node && self.links[&ends(from, node)] != (link, true) {
                    return;
                }
                match payload {
                    Payload::Input(input) => self.input(node, input),
                    Payload::ConfigUpdate(group, update) => self.receive_update(node, group, update),
                    Payload::Registered(replica, nonce) => {
                        let host = self.node_mut(node);
                        if host.nonce == nonce {
                            host.replica = Some(replica);
                        }
                    }
                    Payload::Operated(replica, number, outcome) => {
                        self.receive_outcome(node, replica, number, &outcome)
                    }
                    Payload::Current(latest) if self.nodes[&node].replica.is_some_and(|replica| replica < latest) => {
                        self.crash(node)
                    }
                    Payload::Current(_) => {}
                }
            }
        }
    }
}

pub(super) fn ends(one: NodeId, other: NodeId) -> (NodeId, NodeId) {
    (one.min(other), one.max(other))
}
