//! Distributes the core's event journal to this node and the others.

use std::time::Duration;

use quorate_engine::control::journal::{Event, Recorded};
use quorate_engine::control::state::State;
use quorate_engine::ids::ReplicaId;
use quorate_engine::time::Instant;

use super::env::Env;
use super::groups::Groups;
use super::local_core::LocalCore;
use super::messages::{FromCore, encode};
use super::network::Network;

const EVENTS_PER_FRAME: usize = 128;
/// How often the core's leader sends events to each node. Batching keeps commit latency independent of the node count.
const LEADER_INTERVAL: Duration = Duration::from_millis(20);
/// The same on followers, which cover nodes that cannot reach the leader.
const FOLLOWER_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct EventFeed {
    /// The first event of the local core that this node has not copied.
    next: u64,
    sent_at: Instant,
}

impl EventFeed {
    pub(super) fn new() -> Self {
        Self { next: 1, sent_at: Instant(0) }
    }

    /// Records the local core's new events on this node.
    pub(super) fn copy(&mut self, env: &Env, state: Option<&State>, own: Option<ReplicaId>, groups: &mut Groups) {
        let Some(state) = state.filter(|state| state.journal().next() > self.next) else { return };
        env.shared.exchange.set_nodes(state.incarnations().map(|replica| (replica, !state.down().contains(&replica))));
        let events: Vec<Recorded> = state.journal().from(self.next).cloned().collect();
        record(env, &events, own, groups);
        // The node's journal may be further, with events from another core. The states above must be copied again until this one is too.
        self.next = state.journal().next();
    }

    /// Updates the node that is furthest behind, if due. Updating all at once would delay the commit in flight.
    pub(super) fn send(&mut self, now: Instant, net: &mut Network, core: &LocalCore) {
        let Some(state) = core.state().filter(|_| self.wake_at(net, core).is_some_and(|at| at <= now)) else { return };
        let slowest = net.peers().enumerate().filter_map(|(index, peer)| Some((peer.next_event?, index))).min();
        let Some((next, index)) = slowest else { return };
        self.sent_at = now;
        net.peer(index).next_event = Some(state.journal().next());
        let events: Vec<Recorded> = state.journal().from(next).cloned().collect();
        let frames = events.chunks(EVENTS_PER_FRAME).map(|page| encode(&FromCore::Events(page.to_vec())));
        net.send_events(index, &frames.collect::<Vec<_>>().concat());
    }

    pub(super) fn wake_at(&self, net: &Network, core: &LocalCore) -> Option<Instant> {
        let next = core.state()?.journal().next();
        let interval = if core.voter()?.is_leader() { LEADER_INTERVAL } else { FOLLOWER_INTERVAL };
        let cursors = net.peers().filter_map(|peer| peer.next_event);
        let (count, slowest) = cursors.fold((0, next), |(count, slowest), cursor| (count + 1, cursor.min(slowest)));
        (slowest < next).then(|| self.sent_at.saturating_add(interval / count))
    }
}

/// Adds events to this node's journal, and acts on those that concern it.
pub(super) fn record(env: &Env, events: &[Recorded], own: Option<ReplicaId>, groups: &mut Groups) {
    let known = env.shared.exchange.journal().next();
    for recorded in events.iter().filter(|recorded| recorded.index >= known) {
        match &recorded.event {
            Event::ClockOff { replica, ppm } if own == Some(*replica) => tracing::error!(
                node = replica.node.0,
                ppm,
                "this node's clock runs too fast or too slow for read leases, so it will not lead any group; \
                 check the machine's time source"
            ),
            Event::ClockRight { replica } if own == Some(*replica) => {
                tracing::info!(node = replica.node.0, "this node's clock rate is normal again; it may lead groups");
            }
            Event::CoreRestored { .. } => groups.offer_all(),
            _ => {}
        }
    }
    env.shared.exchange.record(events.iter());
}
