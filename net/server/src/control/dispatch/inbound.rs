//! Handles the handshakes of other nodes, and their messages to the core.

use quorate_client::wire::{Body, RejectCode};
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::{Incarnation, NodeId};

use super::{Next, read};
use crate::context::greeting::{self, ListenerKind, Rejection};
use crate::control::Control;
use crate::control::joining::is_application;
use crate::control::membership::{check_peer, check_refused};
use crate::control::messages::{FromCore, ToCore};
use crate::control::network::Peer;
use crate::io::transport::{Close, ConnId};

impl Control {
    pub(in crate::control) fn read_inbound(&mut self, index: usize, bytes: &[u8]) {
        let Peer { node, is_ignored, .. } = *self.net.peer(index);
        node.filter(|_| !is_ignored).into_iter().for_each(|node| self.topology.record_traffic(node));
        let (conn, mut reader) = self.net.take_reader(index);
        let is_open = read(&mut reader, bytes, |frame| {
            let frame = frame.map_err(|error| (RejectCode::Malformed, [0; 2], error.to_string()));
            frame.and_then(|frame| self.handle_inbound_frame(index, conn, frame.body)).unwrap_or_else(|rejection| {
                self.net.reject(self.env.now, conn, rejection);
                Next::Close
            })
        });
        if !is_open {
            self.net.outbox().close(conn, Close::AfterFlush);
        }
        self.net.restore_reader(index, reader);
    }

    fn handle_inbound_frame(&mut self, index: usize, conn: ConnId, body: Body<'_>) -> Result<Next, Rejection> {
        let Self { env, net, core, .. } = self;
        let Peer { node, is_ignored, is_applicant, .. } = *net.peer(index);
        match (body, node) {
            _ if net.is_closed(index) => Ok(Next::Close),
            _ if is_ignored => Ok(Next::Continue),
            (Body::Hello(hello), None) if is_application(&hello) => {
                greeting::check_certificate(net.outbox(), conn, &hello).map_or(Ok(()), Err)?;
                if net.challenge(env, index) {
                    return Ok(Next::Close);
                }
                net.welcome_applicant(env, index);
                Ok(Next::Established)
            }
            (Body::Control(control), None) if is_applicant => {
                let Ok(ToCore::Join(application)) = serde_json::from_slice(control.json.as_bytes()) else {
                    return Ok(Next::Close);
                };
                let reply = self.members.applicants.handle(env, self.membership.cluster(), (conn, &application));
                self.members.search.record_lead(self.membership.directory(), &application);
                if let Some(reply) = reply {
                    net.send(conn, &FromCore::Join(self.members.search.add_leads(env, reply)));
                }
                Ok(Next::Continue)
            }
            (Body::Hello(hello), None) => {
                self.membership.check_identity(env, net, core, &hello);
                greeting::rejection(
                    (&env.facts, &env.shared),
                    self.membership.members(),
                    &hello,
                    ListenerKind::Control,
                )
                .map(|rejection| greeting::with_founding(rejection, self.membership.known_founding(core)))
                .or_else(|| greeting::check_certificate(net.outbox(), conn, &hello))
                .or_else(|| self.upgrade.take_rejection(hello.node))
                .map_or(Ok(()), Err)?;
                // This node has the former address of another. Accepting would close the dialler's right connection to it.
                if greeting::dialled_node(&hello).is_some_and(|dialled| dialled != env.facts.node) {
                    net.introduce(env, index);
                    return Ok(Next::Close);
                }
                // It would register, and so become a member, without having applied.
                if !self.membership.members().contains(hello.node) && net.challenge(env, index) {
                    check_refused(env, net, core, &hello);
                    return Ok(Next::Close);
                }
                net.welcome(env, index, &hello, self.registration.replica());
                check_peer(env, net, core, index);
                if let Some(state) = core.state().filter(|_| !net.peer(index).is_ignored) {
                    FromCore::snapshot(state, hello.node)
                        .for_each(|message| net.publish(&message, |to, _| to == index));
                }
                Ok(Next::Established)
            }
            (Body::Control(control), Some(node)) => match serde_json::from_slice(control.json.as_bytes()) {
                Ok(message) => Ok(self.handle_to_core(index, node, message)),
                Err(error) => {
                    let text = format!("a control frame that this version does not understand: {error}");
                    Err((RejectCode::Malformed, [0; 2], text))
                }
            },
            (_, _) => Ok(Next::Close),
        }
    }

    fn handle_pong(&mut self, index: usize, from: NodeId, [sent_ns, clock_ns]: [u64; 2]) {
        self.topology.record_pong(from, sent_ns);
        self.core.record_pong(self.net.peer(index).replica, [sent_ns, clock_ns]);
    }

    /// Handles the first message of a node that has linked to this voter. It lacks the events from index `next` on.
    fn handle_link(&mut self, index: usize, from: NodeId, next: u64, supported: FeatureVersion) -> Next {
        let Self { env, net, core, .. } = self;
        check_peer(env, net, core, index);
        let is_ignored = net.peer(index).is_ignored;
        if !is_ignored && !self.upgrade.admit(from, supported) {
            return Next::Close;
        }
        if let Some(cluster) = self.membership.cluster().filter(|_| !is_ignored) {
            net.reply(index, &FromCore::Directory(Box::new(cluster)));
            self.members.tolerance.repeat();
        }
        (net.peer(index).supported, net.peer(index).next_event) = (Some(supported), Some(next));
        self.publish_events();
        Next::Continue
    }

    fn handle_to_core(&mut self, index: usize, from: NodeId, message: ToCore) -> Next {
        let Self { env, net, core, upgrade, .. } = self;
        match message {
            _ if message.sender().is_some_and(|sender| sender.node != from) => {
                tracing::warn!(node = from.0, "dropped a control message that names another node as its sender");
            }
            // The required version may have risen since the node connected.
            _ if net.peer(index).supported.is_some_and(|version| !upgrade.admit(from, version)) => return Next::Close,
            ToCore::Register { nonce, .. } if !upgrade.admit(from, FeatureVersion::of_nonce(nonce)) => {
                return Next::Close;
            }
            ToCore::Register { .. } if core.is_duplicate(env.now, net.peer(index)) => {}
            ToCore::Register { resumption, .. } => {
                let has_data = resumption.is_some_and(|resumption| resumption.replica.incarnation != Incarnation(0));
                if has_data && !std::mem::replace(&mut net.peer(index).was_registered, true) {
                    check_peer(env, net, core, index);
                }
                // A node that joins would serve the core's keys before they are restored. It retries.
                let is_early = self.registration.is_restoring_backup() && !env.facts.birth().nodes.contains(&from);
                if !is_early && !env.shared.termination.is_halted() {
                    core.handle(env, net, from, message);
                }
            }
            ToCore::Heartbeat(ref heartbeat) => {
                // It may have connected before it learned its incarnation.
                net.peer(index).replica = Some(heartbeat.from);
                env.shared.exchange.declines.record(heartbeat);
                core.handle(env, net, from, message);
            }
            ToCore::Pong { sent_ns, clock_ns } => self.handle_pong(index, from, [sent_ns, clock_ns]),
            ToCore::Beacon(beacon) => self.topology.handle_beacon(env, from, beacon),
            ToCore::LongTurn => env.shared.exchange.post_long_turn(from),
            ToCore::Standalone(listener) => env.shared.record_standalone(from, listener),
            ToCore::Subscribers(report) => env.shared.remote_subscribers.record(from, &report),
            ToCore::Will(will) => net.wills.record(from, will),
            ToCore::Join(_) => return Next::Close,
            // A core node that is being created cannot tell whether a voter that links to it is of its cluster.
            ToCore::Directory(_) if net.peer(index).next_event.is_some() && self.membership.founding().is_none() => {}
            ToCore::Directory(cluster) => self.handle_directory(*cluster),
            ToCore::Events { next, founding, supported } => {
                net.peer(index).founding = founding;
                return self.handle_link(index, from, next, supported.unwrap_or_default());
            }
            ToCore::UsersApplied { index } => self.users.record_applied(from, index),
            ToCore::Survey => self.members.surveyor.handle_survey(env, net, core, from),
            ToCore::Activity(activity) => self.members.surveyor.relay(env, net, from, activity),
            ToCore::Store(store) if !upgrade.admit(from, store.supported) => return Next::Close,
            ToCore::Store(store) => core.handle_inbound_store(env, net, index, store.standing),
            ToCore::Ask { .. }
            | ToCore::Operate { .. }
            | ToCore::Load { .. }
            | ToCore::CoreConfig(_)
            | ToCore::Consensus { .. } => {
                core.handle(env, net, from, message);
            }
        }
        Next::Continue
    }
}
