//! Inbound control connections: their handshakes and their messages to the core.

use std::sync::Arc;
use std::time::Duration;

use quorate_engine::control::core::{CoreInput, Standing};
use quorate_engine::control::founding::Founding;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::{CpuId, Incarnation, NodeId, ReplicaId};
use quorate_engine::time::Instant;

use crate::io::transport::{Close, ConnId};
use crate::protocol::wire::{AddressList, Body, BodyLimits, Frame, FrameReader, Reject, RejectCode, Stage};
use crate::server::context::greeting::{self, ListenerKind};
use crate::server::control::messages::ToCore;
use crate::server::control::{Control, Next};

/// The handshake timeout.
const GREETING_MAX: Duration = Duration::from_secs(2);
/// Connections from other nodes: several runs of all of them.
pub(in crate::server::control) const INBOUND_MAX: usize = 256;

/// An inbound connection.
#[derive(Debug)]
pub(in crate::server::control) struct Visitor {
    pub(in crate::server::control) conn: ConnId,
    pub(in crate::server::control) came_at: Instant,
    pub(in crate::server::control) pinged_at: Instant,
    /// The peer, known after the handshake.
    pub(in crate::server::control) node: Option<NodeId>,
    /// The first event it was not told, once it wants to be told any.
    pub(in crate::server::control) next_event: Option<u64>,
    /// Which run of its node it is, once it has a name.
    pub(in crate::server::control) run: Option<ReplicaId>,
    /// Its store, if it is a node of the core and has said so.
    pub(in crate::server::control) shown: Option<Standing>,
    /// The cluster that it belongs to, if it has said so.
    pub(in crate::server::control) founding: Option<Founding>,
    /// Whether it came with an incarnation, or the saved data of one.
    pub(in crate::server::control) was_registered: bool,
    /// Whether another process of its node is heard or it belongs to another cluster, so that nothing it says counts.
    pub(in crate::server::control) is_rival: bool,
    /// Whether another connection has taken the place of this one.
    pub(in crate::server::control) is_over: bool,
    pub(in crate::server::control) reader: FrameReader,
}

impl Control {
    pub(in crate::server::control) fn close_late_handshakes(&mut self) {
        let is_late = |visitor: &&Visitor| visitor.node.is_none() && self.now.since(visitor.came_at) > GREETING_MAX;
        let dialled = self.links.iter().filter(|link| self.now.since(link.retry_at) > GREETING_MAX);
        let dialled = dialled.filter_map(|link| link.conn()).filter(|conn| self.outbox.is_handshaking(*conn));
        let late: Vec<ConnId> =
            self.visitors.iter().filter(is_late).map(|visitor| visitor.conn).chain(dialled).collect();
        late.into_iter().for_each(|conn| self.outbox.close(conn, Close::Now));
    }

    /// Records the newly registered incarnation of a connected peer.
    pub(in crate::server::control) fn know_visitor(&mut self, run: ReplicaId) {
        let unnamed = |visitor: &&mut Visitor| visitor.node == Some(run.node) && visitor.run.is_none();
        if let Some(visitor) = self.visitors.iter_mut().find(unnamed) {
            visitor.run = Some(run);
        }
    }

    pub(in crate::server::control) fn visitor_received(&mut self, index: usize, bytes: &[u8]) {
        let empty = FrameReader::new(Stage::Greeting, BodyLimits::DEFAULT);
        let conn = self.visitors[index].conn;
        let mut reader = core::mem::replace(&mut self.visitors[index].reader, empty);
        let mut frames = reader.frames(bytes);
        while let Some(frame) = frames.next() {
            let next = match frame {
                Ok(frame) => self.handle_visitor_frame(index, &frame),
                Err(error) => {
                    let text = error.to_string();
                    self.reject(conn, &Reject { code: RejectCode::Malformed, theirs: 0, ours: 0, text: &text });
                    Next::Close
                }
            };
            match next {
                Next::Stay => {}
                Next::Enter => frames.enter(Stage::Core),
                Next::Close => {
                    self.outbox.close(conn, Close::AfterFlush);
                    break;
                }
            }
        }
        drop(frames);
        self.visitors[index].reader = reader;
    }

    fn handle_visitor_frame(&mut self, index: usize, frame: &Frame<'_>) -> Next {
        let Visitor { conn, node, is_rival, is_over, .. } = self.visitors[index];
        match (frame.body, node) {
            _ if is_over => Next::Close,
            _ if is_rival => Next::Stay,
            (Body::Hello(hello), None) => {
                if let Some((code, [theirs, ours], text)) =
                    greeting::objection(&self.facts, &self.members, &hello, ListenerKind::Control)
                        .or_else(|| greeting::check_certificate(&self.outbox, conn, &hello))
                        .or_else(|| self.upgrade.take_objection(hello.node))
                {
                    self.reject(conn, &Reject { code, theirs, ours, text: &text });
                    return Next::Close;
                }
                let facts = Arc::clone(&self.facts);
                let welcome = greeting::welcome(&facts, self.run, CpuId(0), AddressList::default());
                if let Ok(buffer) = self.outbox.buffer(conn) {
                    welcome.encode(buffer.as_vec());
                }
                // What is left of an earlier connection must not come after what comes over this one.
                for earlier in self.visitors.iter_mut().filter(|visitor| visitor.node == Some(hello.node)) {
                    earlier.is_over = true;
                    self.outbox.close(earlier.conn, Close::Now);
                }
                let visitor = &mut self.visitors[index];
                let run = ReplicaId { node: hello.node, incarnation: hello.incarnation };
                (visitor.node, visitor.run) = (Some(hello.node), (run.incarnation != Incarnation(0)).then_some(run));
                // It carries heartbeats.
                self.outbox.prefer(conn);
                visitor.was_registered = visitor.run.is_some();
                self.show_founding(index);
                if !self.visitors[index].is_rival {
                    self.tell_all(conn, hello.node);
                }
                Next::Enter
            }
            (Body::Control(control), Some(node)) => match serde_json::from_str(control.json) {
                Ok(ToCore::Register { nonce, .. }) if !self.upgrade.admit(node, FeatureVersion::of_nonce(nonce)) => {
                    Next::Close
                }
                Ok(ToCore::Store(store)) if !self.upgrade.admit(node, store.supported) => Next::Close,
                Ok(words) => {
                    self.handle_to_core(index, node, words);
                    Next::Stay
                }
                Err(error) => {
                    let text = format!("a control frame that this version does not understand: {error}");
                    self.reject(conn, &Reject { code: RejectCode::Malformed, theirs: 0, ours: 0, text: &text });
                    Next::Close
                }
            },
            (_, _) => Next::Close,
        }
    }

    fn reject(&mut self, conn: ConnId, reject: &Reject<'_>) {
        tracing::warn!(code = ?reject.code, text = reject.text, "connection to the consistent core refused");
        if let Ok(buffer) = self.outbox.buffer(conn) {
            reject.encode(buffer.as_vec());
        }
    }

    /// Handles what another node says to the core.
    fn handle_to_core(&mut self, index: usize, from: NodeId, words: ToCore) {
        match words {
            ToCore::Register { .. } if self.is_rival(index) => {}
            ToCore::Register { nonce, is_cache, resumption } => {
                let has_data = resumption.is_some_and(|resumption| resumption.run.incarnation != Incarnation(0));
                if has_data && !core::mem::replace(&mut self.visitors[index].was_registered, true) {
                    self.show_founding(index);
                }
                if !self.shared.conflict.is_halted() {
                    self.register(from, (nonce, is_cache), resumption);
                }
            }
            ToCore::Heartbeat(heartbeat) if heartbeat.from.node == from => {
                // It may have come without a name after the core had given it one.
                self.visitors[index].run = Some(heartbeat.from);
                self.shared.exchange.declines.record(&heartbeat);
                self.input(CoreInput::Heartbeat(heartbeat));
            }
            ToCore::Ask { from: run, group, ask } if run.node == from => {
                self.input(CoreInput::Ask { from: run, group, ask });
            }
            ToCore::Pong { sent_ns, clock_ns } => {
                self.visitors[index].run.into_iter().for_each(|run| self.record_pong(run, [sent_ns, clock_ns]));
            }
            ToCore::Events { next, founding } => {
                self.visitors[index].founding = founding;
                self.show_founding(index);
                self.visitors[index].next_event = Some(next);
                self.tell_events();
            }
            ToCore::Operate { from: run, number, operation } if run.node == from => {
                self.input(CoreInput::Operate { from: run, number, operation });
            }
            ToCore::Load { from: run, report } if run.node == from => self.record_load(run, report),
            ToCore::UsersApplied { index } => self.sent_users.record_applied(from, index),
            ToCore::Store(store) => self.hear_visitor(index, from, store.standing),
            ToCore::Era(era) => self.hear_era(from, era),
            ToCore::Consensus { era, message } => self.input(CoreInput::Message { from, era, message }),
            ToCore::Heartbeat(_) | ToCore::Ask { .. } | ToCore::Operate { .. } | ToCore::Load { .. } => {
                tracing::warn!(node = from.0, "dropped a control message that names another node as its sender");
            }
        }
    }
}
