//! Outbound connections to core nodes.

use std::time::Duration;

use quorate_engine::control::core::CoreInput;
use quorate_engine::ids::NodeId;
use quorate_engine::router::GroupNews;
use quorate_engine::time::Instant;

use crate::io::clock;
use crate::io::transport::{Close, ConnId};
use crate::protocol::wire::{Body, BodyLimits, Frame, FrameReader, Reject, Stage};
use crate::server::context::greeting;
use crate::server::control::messages::{FromCore, StoreInfo, ToCore};
use crate::server::control::{Control, Next};

/// The delay before a failed link is redialled.
const RETRY_EVERY: Duration = Duration::from_millis(50);

/// An outbound connection to a core node.
#[derive(Debug)]
pub(in crate::server::control) struct Link {
    pub(in crate::server::control) node: NodeId,
    pub(in crate::server::control) state: LinkState,
    pub(in crate::server::control) retry_at: Instant,
    /// Whether a rejected handshake has been logged.
    pub(in crate::server::control) is_refusal_logged: bool,
    /// The number of the peer's store that was last logged as unknown to the core.
    pub(in crate::server::control) unknown_store_logged: Option<u64>,
    /// Whether it has been said that another process of this node is heard there.
    pub(in crate::server::control) is_occupied_logged: bool,
    /// Whether this connection leads to another cluster, so that nothing on it counts.
    pub(in crate::server::control) is_foreign: bool,
}

#[derive(Debug)]
pub(in crate::server::control) enum LinkState {
    Down,
    Dialled(ConnId, FrameReader),
    Up(ConnId, FrameReader),
}

impl Control {
    pub(in crate::server::control) fn dial(&mut self, index: usize) {
        let link = &mut self.links[index];
        link.retry_at = self.now.saturating_add(RETRY_EVERY);
        let Some(address) = self.facts.peer_door(link.node, None) else { return };
        if let Ok(conn) = self.outbox.connect(address) {
            link.state = LinkState::Dialled(conn, FrameReader::new(Stage::Answering, BodyLimits::DEFAULT));
        }
    }

    pub(in crate::server::control) fn link_received(&mut self, index: usize, bytes: &[u8]) {
        let state = core::mem::replace(&mut self.links[index].state, LinkState::Down);
        let (LinkState::Dialled(conn, mut reader) | LinkState::Up(conn, mut reader)) = state else { return };
        let mut is_up = reader.stage() == Stage::Core;
        let mut frames = reader.frames(bytes);
        let mut is_over = false;
        while let Some(frame) = frames.next() {
            match frame.map(|frame| self.handle_link_frame(index, conn, &frame)) {
                Ok(Next::Stay) => {}
                Ok(Next::Enter) => {
                    is_up = true;
                    frames.enter(Stage::Core);
                }
                Ok(Next::Close) => is_over = true,
                Err(error) => {
                    tracing::warn!(node = self.links[index].node.0, %error, "a core node sent a malformed frame");
                    is_over = true;
                }
            }
            if is_over {
                break;
            }
        }
        drop(frames);
        if is_over {
            self.outbox.close(conn, Close::Now);
        }
        self.links[index].state = if is_up { LinkState::Up(conn, reader) } else { LinkState::Dialled(conn, reader) };
        if is_up && !is_over && self.register_at > self.now && self.run.is_none() {
            // It may be the one that leads.
            self.register_at = self.now;
        }
    }

    fn handle_link_frame(&mut self, index: usize, conn: ConnId, frame: &Frame<'_>) -> Next {
        let node = self.links[index].node;
        match frame.body {
            Body::Welcome(welcome) if greeting::is_expected(&self.facts, &welcome, node) => {
                self.links[index].is_refusal_logged = false;
                self.links[index].is_foreign = false;
                if let Some(standing) = self.standing() {
                    self.send(conn, &ToCore::Store(standing.into()));
                }
                let next = self.shared.exchange.journal().next();
                self.send(conn, &ToCore::Events { next, founding: self.identity.bound().cloned() });
                self.input(CoreInput::Connected(node));
                // It has heard neither that this node lives, nor whom it finds silent.
                self.beat_at = self.now;
                Next::Enter
            }
            Body::Welcome(welcome) => {
                self.say_refused(index, "an unexpected node answered; check [[peers]]", welcome.node);
                Next::Close
            }
            Body::Reject(Reject { text, .. }) => {
                self.say_refused(index, text, node);
                Next::Close
            }
            Body::Control(_) if self.links[index].is_foreign => Next::Stay,
            Body::Control(control) => match serde_json::from_str(control.json) {
                Ok(words) => {
                    let is_unwanted = matches!(words, FromCore::Occupied);
                    self.handle_from_core(node, conn, words);
                    if is_unwanted { Next::Close } else { Next::Stay }
                }
                Err(error) => {
                    tracing::warn!(node = node.0, %error, "cannot decode a message from a core node; check its version");
                    self.outbox.close(conn, Close::Now);
                    Next::Close
                }
            },
            _ => Next::Close,
        }
    }

    fn say_refused(&mut self, index: usize, text: &str, by: NodeId) {
        let link = &mut self.links[index];
        if !core::mem::replace(&mut link.is_refusal_logged, true) {
            tracing::error!(node = by.0, text, "a core node rejected this node");
        }
    }

    fn handle_from_core(&mut self, from: NodeId, conn: ConnId, words: FromCore) {
        match words {
            FromCore::Store(StoreInfo { founding: Some(core), is_foreign, .. }) => {
                self.handle_founding(from, core, is_foreign)
            }
            FromCore::Store(store) => {
                if self.upgrade.admit(from, store.supported) {
                    self.handle_store_status(from, store.standing);
                }
            }
            FromCore::Era(era) => self.hear_era(from, era),
            FromCore::Occupied => self.handle_occupied(from),
            FromCore::Registered { run, nonce, log } => self.hear_registered(run, nonce, log),
            FromCore::Current { run } => self.hear_current(run),
            FromCore::Events(events) => {
                self.hear_events(&events);
            }
            FromCore::Operated { to, number, outcome } => self.hear_outcome(to, number, outcome),
            FromCore::Unwelcome(why) => self.handle_unwelcome(why),
            FromCore::Roster { version, doors, removed, upgrade, quorums, users } => {
                if let Some((index, rules)) = users {
                    self.hear_users(index, &rules);
                }
                if let Some((index, policy)) = quorums {
                    self.record_quorum_policy(index, policy);
                }
                if let Some((index, status)) = upgrade {
                    self.shared.upgrade.record(index, status);
                }
                self.hear_roster(version, &doors, &removed);
            }
            FromCore::News { news, missing, is_closing, map, .. } => {
                let update =
                    GroupNews { news: news.into(), missing: missing.into(), is_closing, map: map.map(Into::into) };
                self.handle_updates(vec![update]);
            }
            FromCore::Updates(batch) => self.handle_updates(batch.0),
            FromCore::Ping { sent_ns } => self.send(conn, &ToCore::Pong { sent_ns, clock_ns: clock::now().0 }),
        }
    }
}

impl Link {
    pub(in crate::server::control) fn up(&self) -> Option<ConnId> {
        match self.state {
            LinkState::Up(conn, _) => (!self.is_foreign).then_some(conn),
            LinkState::Down | LinkState::Dialled(..) => None,
        }
    }

    pub(in crate::server::control) fn conn(&self) -> Option<ConnId> {
        match self.state {
            LinkState::Up(conn, _) | LinkState::Dialled(conn, _) => Some(conn),
            LinkState::Down => None,
        }
    }
}
