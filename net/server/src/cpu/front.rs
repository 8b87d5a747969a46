//! The components of a CPU that face outward, and the events that concern several of them.

mod host;

use quorate_client::wire::Publish;
use quorate_engine::engine::Input;
use quorate_engine::ids::{GroupId, NodeId};
use quorate_engine::scheduler::{Backlog, Budget, Job};
use quorate_engine::serving::{Changed, Host, Response};

use super::connections::clients::Kills;
use super::connections::native::Party;
use super::connections::resp::Resp;
use super::connections::table::Conn;
use super::connections::{Connections, permissions};
use super::env::Env;
use super::introspection::CpuView;
use super::introspection::engine_events::EventLog;
use super::listings::Listings;
use super::origin::{Origin, Shard};
use super::peers::links::{Link, RecordKind};
use super::peers::mailboxes::Mailboxes;
use super::peers::{Change, Peers};
use super::sink::Loading;
use super::sources;
use super::subscriptions::Subscriptions;
use super::subscriptions::fan_out::{FanOut, Outlets};
use super::subscriptions::gaps::{Gap, Process};
use crate::io::transport::{Close, CloseReason, ConnId, TransportSettings};

pub(crate) use host::REPLY_SMALL_BYTES;

/// The load of input that may come from a client of its own.
pub(crate) const CLIENT_LOAD: usize = 16;

/// The host of a [`Shard`].
#[derive(Debug)]
pub(crate) struct Front {
    pub(super) env: Env,
    pub(super) conns: Connections,
    pub(super) peers: Peers,
    pub(super) mailboxes: Mailboxes,
    pub(super) subscriptions: Subscriptions,
    pub(super) listings: Listings,
    pub(super) loading: Loading,
    /// Recent input, for the idle policy, in pipelined requests.
    pub(super) load: usize,
    pub(super) events: EventLog,
    kills: Kills,
    /// How many switches of the master its subscribers have been told of.
    switch_count: u64,
}

impl Front {
    pub(super) fn new(env: Env, links: Vec<Link>, transport: &TransportSettings) -> Self {
        let conns = Connections::new(transport, env.shared.memory.input_pool(), env.facts.settings.buffer_divisor());
        let peers = Peers::new(&env.facts, &env.members);
        let mailboxes = Mailboxes::new(env.id, links);
        let (subscriptions, listings, loading, events, kills) = Default::default();
        Self { env, conns, peers, mailboxes, subscriptions, listings, loading, load: 0, events, kills, switch_count: 0 }
    }

    pub(super) fn view<'a>(&'a self, shard: &'a Shard) -> CpuView<'a> {
        CpuView::new(&self.env, shard, &self.peers)
    }

    /// Handles the end of a connection's input.
    pub(super) fn on_ended(&mut self, conn: ConnId) {
        self.env.shared.blocked_clients.remove(&self.env.client_id(conn));
        if !self.conns.resp_mut(conn).is_some_and(|resp| resp.input.defer_end()) {
            self.close_after_replies(conn);
        }
    }

    /// Cancels a connection's blocking reads, and closes it once it has all replies.
    pub(super) fn close_after_replies(&mut self, conn: ConnId) {
        self.subscriptions.feeds.unblock(conn);
        if !self.conns.resp_mut(conn).is_some_and(Resp::defer_close) {
            self.conns.outbox.close(conn, Close::AfterFlush);
        }
    }

    pub(super) fn on_closed(&mut self, conn: ConnId, reason: CloseReason) -> Change {
        match self.conns.remove(&self.env, conn) {
            Some(Conn::Resp(mut resp)) => self.subscriptions.forget(&self.env, conn, &mut resp),
            Some(Conn::Native(native)) if let Party::Dialled { node } = native.party => {
                tracing::debug!(node = node.0, %reason, "cannot reach node");
                self.peers.on_failed(node, conn, self.env.now);
            }
            Some(Conn::Native(native)) if let Some(peer) = native.peer() => {
                tracing::debug!(node = peer.node.0, %reason, "connection closed");
                return self.peers.on_closed(peer.node, conn, self.env.now);
            }
            Some(Conn::Native(_)) => self.subscriptions.feeds.forget(&self.env, conn),
            None => {}
        }
        Change::None
    }

    /// Tells the shard that a peer was lost or has connected.
    pub(super) fn on_peer_change(&mut self, shard: &mut Shard, change: Change) {
        let cpu = self.env.id.0;
        if let Change::Lost(lost) | Change::Replaced { lost, .. } = change {
            tracing::info!(cpu, node = lost.node.0, "connection to node lost");
            self.subscriptions.contacts.record_lost(lost.node, self.env.now);
            shard.handle(self, Input::PeerLost(lost));
        }
        if let Change::Connected(connected) | Change::Replaced { connected, .. } = change {
            tracing::info!(cpu, node = connected.node.0, incarnation = connected.incarnation.0, "connected to node");
            self.subscriptions.fan_out.on_connected(connected);
            shard.handle(self, Input::PeerConnected(connected));
            shard.review_nodes(self.env.members.nodes().map(|(node, _)| node));
            self.offer_scripts(shard, connected.node);
        }
        if change != Change::None {
            self.review_change_feeds(shard, shard.table().groups());
        }
    }

    /// Has the first CPU send the latest flush and loads of scripts to a node that may have missed them.
    fn offer_scripts(&mut self, shard: &mut Shard, node: NodeId) {
        if self.env.id.0 == 0 {
            for (kind, query) in sources::offered(&self.env.shared.scripts) {
                self.tell_node(shard, (node, GroupId(0)), (kind, query.as_slice()));
            }
        }
    }

    /// Sends a query whose answer nobody waits for.
    pub(super) fn tell_node(&mut self, shard: &mut Shard, to: (NodeId, GroupId), query: (u8, &[u8])) {
        shard.ask_node(self, Origin::native(ConnId::NONE, 0), to, query);
    }

    /// Rechecks which of `groups` this CPU receives all changes of, and invalidates those that it has lost.
    pub(super) fn review_change_feeds(&mut self, shard: &Shard, groups: impl IntoIterator<Item = GroupId>) {
        for group in groups {
            if !self.env.owns(group) {
                continue;
            }
            let is_received = shard.receives_changes(self, group);
            // Set before invalidating, so that a concurrent read sees the flag or gets the invalidation.
            if self.env.shared.set_followed(group, is_received) && !is_received && shard.is_following() {
                // No key event: the log will supply them later.
                Host::changed(self, &Changed::missed(shard.table(), group, ""));
            }
        }
    }

    /// Rechecks only the groups whose changes were not all received. That is enough while no client follows changes.
    pub(super) fn review_broken_feeds(&mut self, shard: &Shard) {
        for group in shard.table().groups() {
            if !self.env.shared.is_followed(group) {
                self.review_change_feeds(shard, [group]);
            }
        }
    }

    /// Sends a message to the subscribers of the whole cluster, at most once.
    pub(super) fn publish(&mut self, publish: &Publish<'_>) {
        self.publish_locally(publish);
        self.fan_out(|fan_out, outlets| fan_out.send(outlets, publish));
    }

    /// Sends a message to the subscribers of this node.
    pub(super) fn publish_locally(&mut self, publish: &Publish<'_>) {
        self.subscriptions.channels.deliver(&mut self.conns, publish);
        self.mailboxes.broadcast(RecordKind::Frame, |out| publish.encode(out));
    }

    /// Handles another node's notice of lost messages.
    pub(super) fn handle_gap(&mut self, bytes: &[u8]) {
        match Gap::decode(bytes) {
            Some(gap) if Process::own(&self.env).is_some_and(|own| gap.concerns(own)) => {
                self.subscriptions.channels.disconnect(&mut self.conns, &gap.channels);
                self.mailboxes.broadcast(RecordKind::Gap, |out| out.extend_from_slice(bytes));
            }
            Some(gap) => self.subscriptions.fan_out.relay_gap(&gap),
            None => tracing::warn!("another node sent a malformed notice of lost messages"),
        }
    }

    pub(super) fn fan_out<T>(&mut self, act: impl FnOnce(&mut FanOut, &mut Outlets<'_>) -> T) -> T {
        let Self { env, conns, mailboxes, peers, subscriptions: Subscriptions { fan_out, relays, .. }, .. } = self;
        act(fan_out, &mut Outlets { env, conns, mailboxes, peers, relays })
    }

    /// Applies changes of users to the open connections.
    #[inline]
    pub(super) fn follow_users(&mut self) {
        if let Some(users) = self.env.shared.users.newer_than(&self.env.users) {
            self.env.users = users;
            permissions::rebind_all(&self.env, &mut self.conns);
        }
    }

    /// Closes this CPU's killed clients. Returns whether any client of the node was killed since the last call.
    #[inline]
    pub(super) fn close_killed(&mut self) -> bool {
        let Some(killed) = self.kills.take(&self.env, &self.conns.table) else { return false };
        for conn in killed {
            self.env.shared.clients.remove(&self.env.client_id(conn));
            if let Some(resp) = self.conns.resp_mut(conn) {
                self.subscriptions.channels.unsubscribe_all(&self.env, conn, resp);
            }
            self.conns.outbox.close(conn, Close::Now);
        }
        true
    }

    pub(super) fn end_turn(&mut self, shard: &mut Shard) {
        self.conns.end_turn(&self.env);
        self.conns.backlog.end_turn(shard.remote_len(), shard.scheduler().budget());
        self.mailboxes.flush();
    }

    pub(super) fn maintain(&mut self, budget: &mut Budget) {
        let Self { env, conns, peers, subscriptions, switch_count, .. } = self;
        for (node, cpu) in peers.to_dial(&env.facts, env.id, env.now).into_iter().filter(|_| env.own.is_some()) {
            match conns.dial(env, node, cpu) {
                Some(conn) => peers.on_dialling(node, cpu, conn),
                None => peers.on_not_dialled(node, env.now),
            }
        }
        if subscriptions.watchers.has_events_left() {
            subscriptions.watchers.push(env, conns, budget);
        }
        if let Some(text) = env.shared.discovery.as_ref().and_then(|discovery| discovery.take_switch(switch_count)) {
            subscriptions.channels.deliver_switch(conns, &text);
        }
        conns.maintain(env);
        self.mailboxes.release_buffer();
        self.close_killed();
        self.fan_out(FanOut::maintain);
    }

    /// Releases the watches of ended transactions, for one slice.
    #[cold]
    pub(super) fn release_watches(&mut self, shard: &mut Shard) {
        for _ in 0..self.conns.ended_watches.excess_len() {
            let Some(watches) = self.conns.ended_watches.pop_due() else { break };
            shard.release_watches(self, &watches);
        }
        shard.try_run(Job::Watches, self.conns.ended_watches.backlog(), |shard| {
            while let Some(watches) = self.conns.ended_watches.pop_due() {
                shard.release_watches(self, &watches);
                if !shard.scheduler().budget().spend(1) {
                    break;
                }
            }
        });
    }

    /// Renders large replies, for one slice.
    #[cold]
    pub(super) fn render_replies(&mut self, shard: &mut Shard) {
        if self.conns.renderings.take_new() {
            return;
        }
        // Their clients wait, and must not fall behind those with small replies.
        let Some(slice) = shard.scheduler().try_enter(Job::Replies, Backlog::FULL) else { return };
        while let Some((conn, rendering)) = self.conns.renderings.advance(shard.scheduler().budget()) {
            let sequence = rendering.end(self.conns.table.client(conn));
            self.reply(conn, sequence, &Response::of_node(&[]));
            if !shard.scheduler().budget().spend_unknown() {
                break;
            }
        }
        shard.scheduler().leave(slice);
    }

    pub(super) fn is_drained(&self) -> bool {
        !self.listings.is_due() && self.conns.is_drained(self.env.now)
    }
}
