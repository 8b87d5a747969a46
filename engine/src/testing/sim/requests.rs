//! Carries each client's request to a node, and hands the reply to the client.

use super::client::Request;
use super::key::Asked;
use super::node::{Inbound, Sent, client_of};
use super::plan::{MS, Route};
use super::swarm::Feature;
use super::{End, Event, LossGen, Sim, slews};
use crate::base::ids::{GroupId, NodeId};
use crate::base::slots::slot_of;
use crate::group::output::{Outcome, Token};

/// The clients' request timeout.
const CLIENT_PATIENCE_NS: u64 = 2_000 * MS;

impl Sim {
    pub(super) fn next_operation(&mut self, client: usize) {
        let paced = self.clients[client].session.as_ref().map(|session| self.now + session.pause_ns());
        let at = paced.or_else(|| self.put_off_request(client)).unwrap_or_else(|| self.now + self.rng.u64(..2 * MS));
        self.schedule(at, Event::Client(client));
    }

    pub(super) fn next_operation_now(&mut self, client: usize) {
        if !self.clients[client].is_idle() || self.is_healed {
            return;
        }
        if self.clients[client].is_guest() {
            self.note("a lease, a repeated request or one that waits was asked for");
            let request = self.clients[client].visit(self.now, !self.upgrade.is_over(self.now), &mut self.guests);
            return self.send_request(client, request);
        }
        self.moment += 1;
        // Keys that may be corrupted are written occasionally, and never read.
        let request = if self.plan.faults.flips.is_some() && self.rng.u8(..4) == 0 {
            let group = self.any_group();
            let (key, text) = (self.group_key("flip", group), format!("{};", self.moment));
            self.clients[client].ask(self.moment, key, Asked::Set(text.into_bytes()))
        } else {
            self.clients[client].begin(self.moment)
        };
        self.send_request(client, request);
    }

    pub(super) fn send_request(&mut self, client: usize, request: Request) {
        let request = self.with_quorum(client, request);
        let request = self.with_expiry(request);
        let group = self.owner_of(request.key.as_bytes());
        let is_read_anywhere = request.read_anywhere().is_some() && self.rng.bool();
        let is_stale = self.has_stale_route(client);
        let node = match &self.core {
            _ if is_read_anywhere || is_stale => NodeId(self.rng.u16(1..=self.plan.readers())),
            None => self.placement.leader_of(group),
            Some(_) if self.plan.route == Route::Anywhere && self.rng.bool() => {
                NodeId(self.rng.u16(1..=self.plan.nodes + self.plan.joiners))
            }
            // Clients occasionally have a stale leader, modelled as a random node.
            Some(core) => {
                let known = core.active(group).map(|config| config.leader).filter(|_| self.rng.u8(..8) > 0);
                let other = known.unwrap_or_else(|| NodeId(self.rng.u16(1..=self.plan.nodes)));
                // A client stays with the node that last answered it, even after a leader change.
                self.clients[client].leader_of(group).unwrap_or(other)
            }
        };
        self.send_to(client, request, node, group);
    }

    pub(super) fn send_to(&mut self, client: usize, request: Request, node: NodeId, group: GroupId) {
        self.clients[client].sent_to(node, group);
        let token = request.token;
        self.judge.ask(token, slot_of(request.key.as_bytes()));
        let at = self.now + self.links.delay();
        self.schedule(at, Event::Request { node, request });
        self.schedule(self.now + CLIENT_PATIENCE_NS, Event::Patience { client, token });
    }

    pub(super) fn request(&mut self, node: NodeId, request: Request) {
        if !self.clients[client_of(request.token)].is_waiting_for(request.token) {
            // The client has closed the request's connection.
            return;
        }
        if self.nodes[&node].shard.is_some() {
            return match self.read_line(node, &request) {
                Some(reply) => self.dispatch(reply),
                None => self.deliver(node, Inbound::Request(request)),
            };
        }
        self.dispatch(Sent::Reply { token: request.token, end: End::Gone { is_sent: false }, read_by: None });
    }

    /// Forwards a cache miss to the leader, if there is one.
    pub(super) fn pass_on(&mut self, request: Request) {
        let group = self.owner_of(request.key.as_bytes());
        let leader = self.core.as_ref().and_then(|core| core.active(group)).map(|config| config.leader);
        let at = self.now + self.links.delay();
        if let Some(node) = leader {
            self.schedule(at, Event::Request { node, request });
        }
    }

    pub(super) fn reply(&mut self, client: usize, token: Token, end: &End) {
        if !self.clients[client].is_waiting_for(token) {
            return;
        }
        self.moment += 1;
        self.trace(5, token.0, self.moment);
        let (outcome, loss_gen) = match end {
            End::Done(id, answer, loss_gen) => (Outcome::Done { id: *id, answer }, *loss_gen),
            End::Accepted(id, loss_gen) => (Outcome::Accepted { id: *id }, *loss_gen),
            End::Unknown(id, loss_gen) => (Outcome::Unknown { id: *id }, *loss_gen),
            End::Refused(refusal) => (Outcome::Refused(*refusal), 0),
            End::Gone { is_sent: false } => {
                self.clients[client].give_up();
                return self.next_operation(client);
            }
            End::Gone { is_sent: true } => {
                // The process that had the request is gone, and no other node gets it. But a write that waits for the database
                // may be settled at any time, and one that is routed may reach a later leader.
                let group = self.clients[client].group_of(token).expect("the client waits for it");
                let latest = self.core.as_ref().map_or(0, |core| core.latest_loss_gen(group));
                let latest = if self.plan.has(Feature::DatabaseFirst) || self.plan.route != Route::Engine {
                    LossGen::MAX
                } else {
                    latest
                };
                self.clients[client].lose(latest, None, &mut self.histories);
                return self.next_operation(client);
            }
        };
        match &outcome {
            Outcome::Refused(refusal) => self.note_refusal(refusal),
            Outcome::Unknown { .. } => self.note("an outcome was unknown"),
            Outcome::Accepted { .. } => self.note("a write was accepted and not waited for"),
            Outcome::Done { .. } if !self.slews.is_empty() && self.clients[client].is_reading() => {
                self.note(slews::READ)
            }
            Outcome::Done { .. } => {}
        }
        if self.clients[client].is_guest() {
            let at = (self.now, self.plan.machine_version(self.now));
            if let Some(reached) = self.clients[client].check_answer(&outcome, at, &mut self.commits) {
                self.note(reached);
            }
            self.clients[client].end_visit(self.now, &outcome, &mut self.guests);
            return self.next_operation(client);
        }
        if self.clients[client].end(self.moment, &outcome, loss_gen, &mut self.histories) {
            self.report.operations += 1;
            self.errands_done += usize::from(client == self.clients.len() - 1 && self.is_healed);
        }
        self.next_operation(client);
    }
}
