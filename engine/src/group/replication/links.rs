//! Tracks which nodes respond to this CPU, across all of its groups.
//!
//! An idle group sends nothing, so it learns nothing about its members. Tracking liveness per node lets its leader
//! refuse even the first write after a quorum is lost. A node is probed through one group on behalf of all groups led
//! here, and only when regular traffic has brought no response.
//!
//! ```text
//!           no response for T/3            none for another 2T/3
//!   Heard ─────────────────────▶ Asked ────────────────────────────▶ Silent ──┐ keeps
//!    ▲                            │  ▲ the timer fired late:            │ ▲    │ probing
//!    │                            │  └ this node was paused             │ └────┘
//!    └────────── response ────────┴────────────── response ─────────────┘
//! ```
//!
//! # Bounds
//! One entry per connected node.
//!
//! # Time and units
//! The node's monotonic clock, from when a response was handled. T is
//! [`quorum_silence`](crate::config::Config::quorum_silence). A node whose connection is under backpressure, or carries a large frame, gets 8T.
//! One that works through a [long turn](crate::control::long_turns) is awaited until 2T after its last notice.

use core::time::Duration;

use crate::base::ids::NodeId;
use crate::base::time::{Instant, nanos};
use crate::config::Settings;
use crate::control::long_turns::TURN_MAX;

/// How much too early a node is probed together with another. Their responses to one probe arrive at slightly different times.
const EARLY_MAX: Duration = Duration::from_micros(500);

/// The liveness of each connected node.
#[derive(Debug, Hash)]
pub(crate) struct Links {
    links: Vec<Link>,
    /// Time without a response before a node is probed.
    ask_after: Duration,
    /// Whether the timer is off, because no group is led here.
    is_paused: bool,
}

#[derive(Debug, Hash)]
struct Link {
    node: NodeId,
    state: Liveness,
    /// Time of the next transition. Cached, because every turn reads it.
    due: Instant,
    /// Time of the last response, and the latest send time that the node has echoed.
    answered: (Instant, Instant),
    /// Until when a long turn, there or here, explains its silence.
    excused_until: Instant,
    /// Until when a large frame may hold up the messages of a group, though not those of others.
    transfer_until: Instant,
}

#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq)]
enum Liveness {
    Alive,
    Probing { at: Instant },
    Silent,
}

impl Links {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self { links: Vec::new(), ask_after: settings.quorum_silence / 3, is_paused: false }
    }

    /// Follows a change of the quorum silence, from each node's next transition on.
    pub(crate) fn retime(&mut self, settings: &Settings) {
        self.ask_after = settings.quorum_silence / 3;
    }

    /// Notes that a node is connected.
    pub(crate) fn connected(&mut self, node: NodeId, now: Instant) {
        self.lost(node);
        let due = now.saturating_add(self.ask_after);
        let (answered, excused_until, transfer_until) = Default::default();
        self.links.push(Link { node, state: Liveness::Alive, due, answered, excused_until, transfer_until });
    }

    /// Notes that a node is connected no more.
    pub(crate) fn lost(&mut self, node: NodeId) {
        self.links.retain(|link| link.node != node);
    }

    /// Records a response. `sent` is the send time that it echoes, if any.
    #[inline]
    pub(crate) fn record_reply(&mut self, node: NodeId, sent: Option<Instant>, now: Instant) {
        if let Some(link) = self.links.iter_mut().find(|link| link.node == node) {
            (link.state, link.due) = (Liveness::Alive, now.saturating_add(self.ask_after));
            if let Some(sent) = sent {
                link.answered = (now, link.answered.1.max(sent));
            }
        }
    }

    /// Whether a node is working through a backlog: within 2T/3 it has responded, but only to messages from before `sent`, or a
    /// large frame has made progress.
    pub(crate) fn is_behind(&self, node: NodeId, sent: Instant, now: Instant) -> bool {
        self.links.iter().filter(|link| link.node == node).any(|link| {
            let (answered_at, echo) = link.answered;
            (answered_at.saturating_add(2 * self.ask_after) > now && echo < sent) || now < link.transfer_until
        })
    }

    /// Records that part of a large frame has reached a node, or come from it.
    pub(crate) fn record_transfer(&mut self, node: NodeId, now: Instant) {
        if let Some(link) = self.links.iter_mut().find(|link| link.node == node) {
            link.transfer_until = now.saturating_add(2 * self.ask_after);
        }
    }

    /// Records that a node works through a long turn. If that is `me`, no node that was responding could be heard meanwhile.
    pub(crate) fn record_long_turn(&mut self, node: NodeId, me: NodeId, now: Instant) {
        for link in &mut self.links {
            if link.node == node || (node == me && link.state != Liveness::Silent) {
                link.excused_until = now.saturating_add(6 * self.ask_after);
            }
        }
    }

    /// Whether a long turn explains why a node does not respond.
    pub(crate) fn is_excused(&self, node: NodeId, now: Instant) -> bool {
        self.links.iter().any(|link| link.node == node && now < link.excused_until)
    }

    /// Whether a probe of the node has timed out.
    #[inline]
    pub(crate) fn is_silent(&self, node: NodeId) -> bool {
        self.links.iter().any(|link| link.node == node && link.state == Liveness::Silent)
    }

    /// Returns when to call [`Links::take_due`] next.
    #[inline]
    pub(crate) fn next_due(&self) -> Option<Instant> {
        if self.is_paused { None } else { self.links.iter().map(|link| link.due).min() }
    }

    /// Stops the timer of a CPU that leads no group, unless a node is being probed or is silent.
    pub(crate) fn pause(&mut self) {
        self.is_paused = self.links.iter().all(|link| link.state == Liveness::Alive);
    }

    #[inline]
    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Starts the timer again. Each node is probed when it would have been without the pause.
    #[cold]
    pub(crate) fn resume(&mut self, now: Instant) {
        self.is_paused = false;
        let period_ns = nanos(self.ask_after).max(1);
        for link in self.links.iter_mut().filter(|link| link.due <= now) {
            link.due = Instant(now.0.saturating_add(period_ns - (now.0 - link.due.0) % period_ns));
        }
    }

    /// Makes the probes due now that would be within half an interval. They keep their full timeout.
    pub(crate) fn probe_early(&mut self, now: Instant) {
        if self.is_paused {
            return;
        }
        let soon = now.saturating_add(self.ask_after / 2);
        for link in self.links.iter_mut().filter(|link| link.state == Liveness::Alive && link.due <= soon) {
            link.due = link.due.min(now);
        }
    }

    /// Returns the next node to probe now, and marks those that timed out as silent.
    #[inline]
    pub(crate) fn take_due(&mut self, settings: &Settings, busy: &[NodeId], now: Instant) -> Option<NodeId> {
        let soon = now.saturating_add(EARLY_MAX.min(self.ask_after / 2));
        let mut due =
            self.links.iter_mut().filter(|link| link.due <= if link.state == Liveness::Alive { soon } else { now });
        due.find_map(|link| link.go_on(settings, busy, now).then_some(link.node))
    }

    /// Cancels a probe that no group can send, so that the node is not marked silent. A node that is already silent
    /// stays so.
    pub(crate) fn leave(&mut self, node: NodeId, now: Instant) {
        if !self.is_silent(node) {
            self.record_reply(node, None, now);
        }
    }
}

impl Link {
    /// Makes the transition that is due. Returns whether to probe the node.
    #[cold]
    fn go_on(&mut self, settings: &Settings, busy: &[NodeId], now: Instant) -> bool {
        let silence = settings.quorum_silence;
        let is_slow = busy.contains(&self.node) || now < self.transfer_until;
        let is_busy = |at: Instant| is_slow && now < at.saturating_add(8 * silence);
        let is_excused = |at: Instant| now < self.excused_until.min(at.saturating_add(TURN_MAX));
        let (state, after) = match self.state {
            Liveness::Probing { at } if is_busy(at) || is_excused(at) => {
                self.due = now.saturating_add(silence / 3);
                return false;
            }
            // Only if the timer is on time: after a local pause, responses may still be queued.
            Liveness::Probing { .. } if now <= self.due.saturating_add(silence / 6) => {
                (Liveness::Silent, settings.probe_after)
            }
            Liveness::Alive | Liveness::Probing { .. } => (Liveness::Probing { at: now }, silence * 2 / 3),
            Liveness::Silent => (Liveness::Silent, settings.probe_after),
        };
        (self.state, self.due) = (state, now.saturating_add(after));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn a_probe_leaves_at_most_half_an_interval_early_and_keeps_its_timeout() {
        let settings = Config::default().build().unwrap();
        let mut links = Links::new(&settings);
        links.connected(NodeId(2), Instant(0));
        for (now_ms, probed, due_ms) in [(24, None, 50), (25, Some(NodeId(2)), 125), (120, None, 125)] {
            let now = Instant(now_ms * 1_000_000);
            links.probe_early(now);
            assert_eq!(links.take_due(&settings, &[], now), probed);
            assert_eq!(links.next_due(), Some(Instant(due_ms * 1_000_000)));
        }
    }

    #[test]
    fn nodes_that_responded_together_are_probed_together_even_after_a_pause() {
        let settings = Config::default().build().unwrap();
        let mut links = Links::new(&settings);
        for (node, micros) in [(2, 0), (3, 40), (4, 1_000)] {
            links.connected(NodeId(node), Instant(micros * 1000));
        }
        links.pause();
        assert_eq!(links.next_due(), None);
        links.resume(Instant(170_000_000));
        let due = Instant(200_000_000);
        assert_eq!(links.next_due(), Some(due));
        let probed: Vec<_> = core::iter::from_fn(|| links.take_due(&settings, &[], due)).collect();
        assert_eq!(probed, [NodeId(2), NodeId(3)]);
    }
}
