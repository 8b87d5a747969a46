//! Detects that a serving leader has lost contact with its write quorum.
//!
//! A paused or partitioned peer keeps its connection open for a long time, so only responses count. A leader that waits
//! for acknowledgements probes its members when no write quorum has echoed a recent append; one that waits for its
//! lease probes at once. If the probe times out, the leader refuses new requests before appending them, and keeps
//! probing. Entries already appended stay, and may commit later.
//!
//! ```text
//!             no echo for T/3                none for another 2T/3
//!   Heard ─────────────────────▶ Asked ────────────────────────────────▶ Silent ──┐ keeps
//!    ▲  ▲                         │  ▲ the alarm fired late:               │ ▲      │ probing
//!    │  └─────── echo ────────────┘  └ this node was paused                │ └──────┘
//!    └──────────────────────────────── echo ───────────────────────────────┘
//! ```
//!
//! A healthy member may just be slow. It gets 8T if its connection is under backpressure or carries a large frame, or if it is still responding,
//! in any group, to messages sent before the probe. One that works through a [long turn](crate::control::long_turns) is awaited
//! until that ends.
//!
//! # Time and units
//! The leader's monotonic clock. T is [`quorum_silence`](crate::config::Config::quorum_silence). An echo is dated by
//! the send time of the append that it answers.

use super::{Network, Replication, Replicator};
use crate::base::time::Instant;
use crate::config::{GroupConfig, Settings};
use crate::control::long_turns::TURN_MAX;
use crate::group::output::Refusal;
use crate::group::replication::links::Links;
use crate::group::replication::progress::Peer;
use crate::protocol::quorum::nth_largest;
use crate::storage::replica::Replica;

/// What a leader knows of its write quorum.
#[derive(Clone, Copy, Debug, Default, Hash, PartialEq, Eq)]
pub(in crate::group) enum QuorumCheck {
    /// No probe is outstanding.
    #[default]
    Passed,
    /// Waiting until `until` for an echo of an append sent at or after `at`.
    Probing { at: Instant, until: Instant },
    /// The probe timed out. The next one is due at `again`.
    Silent { at: Instant, again: Instant },
}

impl QuorumCheck {
    /// Returns when probing began.
    fn asked(self) -> Option<Instant> {
        match self {
            Self::Passed => None,
            Self::Probing { at, .. } | Self::Silent { at, .. } => Some(at),
        }
    }
}

impl Replication {
    /// Returns the send time, on its own clock, of the latest append that a write quorum has echoed; 0 if there is none.
    pub(in crate::group) fn confirmed(&self, config: &GroupConfig, now: Instant) -> Instant {
        let members = self.peers.iter().filter(|peer| peer.is_member);
        Instant(nth_largest(members.map(|peer| peer.echo_of(peer.voter).0).chain([now.0]), config.write_quorum))
    }

    /// Returns how many voters can be reached, the leader included.
    pub(in crate::group) fn reachable(&self, links: &Links) -> usize {
        1 + self.peers.iter().filter(|peer| self.hears(peer, links)).count()
    }

    /// Whether a peer is a voter that can be reached: it is connected and answers some group, and, once this leader hears no write
    /// quorum, it has echoed something since.
    #[inline(always)]
    fn hears(&self, peer: &Peer, links: &Links) -> bool {
        let has_echoed = || match self.quorum_check {
            QuorumCheck::Passed | QuorumCheck::Probing { .. } => true,
            QuorumCheck::Silent { at, .. } => peer.echo_of(peer.voter) >= at,
        };
        peer.is_voter_present() && !links.is_silent(peer.node) && has_echoed()
    }

    /// Whether a write quorum may respond once a long turn is over. Another leader would wait for the same work.
    pub(in crate::group) fn awaits_long_turn(&self, config: &GroupConfig, links: &Links, now: Instant) -> bool {
        let members = || self.peers.iter().filter(|peer| peer.is_member && peer.is_voter_present());
        let expected = members().filter(|peer| links.is_excused(peer.node, now) || !links.is_silent(peer.node));
        let since = self.quorum_check.asked().or(self.waits_since()).unwrap_or(now).max(self.confirmed(config, now));
        members().any(|peer| links.is_excused(peer.node, now))
            && 1 + expected.count() >= config.write_quorum
            && now < since.saturating_add(TURN_MAX)
    }

    /// Returns when to check the quorum next. A result at or after `set` is only a lower bound.
    pub(in crate::group) fn next_quorum_check(
        &self,
        config: &GroupConfig,
        replica: &Replica,
        settings: &Settings,
        set: Option<Instant>,
    ) -> Option<Instant> {
        let third = settings.quorum_silence / 3;
        match self.quorum_check {
            // Before it serves, it waits for more than acknowledgements. But without probes, a long backlog would make it look stuck.
            QuorumCheck::Passed
                if !self.may_read(replica.commit) && !self.is_applying_inherited(replica.applied.index) =>
            {
                None
            }
            QuorumCheck::Passed => {
                let since = self.waits_since()?;
                if set.is_some_and(|set| set <= since.saturating_add(third)) {
                    return Some(since.saturating_add(third));
                }
                // Its own clock is one of those counted, so any instant does that is not before the others.
                Some(since.max(self.confirmed(config, Instant(u64::MAX))).saturating_add(third))
            }
            QuorumCheck::Probing { until: next, .. } | QuorumCheck::Silent { again: next, .. } => Some(next),
        }
    }

    /// Whether a voter owes nothing more, and yet has echoed nothing of what was sent since the members were asked.
    pub(in crate::group) fn is_still_asked(&self, peer: &Peer) -> bool {
        let echo = peer.echo_of(peer.voter);
        peer.is_member
            && peer.is_voter_present()
            && !peer.owes_answer()
            && self.quorum_check.asked().is_some_and(|at| echo < at)
    }

    /// Whether a write quorum can be reached.
    ///
    /// # Errors
    /// [`Refusal::NoQuorum`]: what is asked for is not begun.
    #[inline(always)]
    pub(in crate::group) fn check_quorum(&self, links: &Links, config: &GroupConfig) -> Result<(), Refusal> {
        let need = config.write_quorum;
        // Stop counting at a quorum.
        let mut have = 1;
        for peer in &self.peers {
            have += usize::from(self.hears(peer, links));
            if have >= need {
                break;
            }
        }
        if have >= need {
            return Ok(());
        }
        Err(Refusal::NoQuorum { group: config.group, have, need })
    }

    /// Notes that a write quorum is heard, if it is.
    #[inline]
    pub(in crate::group) fn note_echoes(&mut self, config: &GroupConfig, now: Instant) {
        let Some(at) = self.quorum_check.asked() else { return };
        if self.confirmed(config, now) >= at {
            self.quorum_check = QuorumCheck::Passed;
        }
    }

    /// Starts a probe unless one is outstanding; otherwise each response could trigger another probe.
    pub(in crate::group) fn ask(&mut self, settings: &Settings, now: Instant) {
        if self.quorum_check == QuorumCheck::Passed {
            let timeout = settings.quorum_silence * 2 / 3;
            self.quorum_check = QuorumCheck::Probing { at: now, until: now.saturating_add(timeout) };
            self.wants_lease = true;
        }
    }
}

impl Replicator<'_> {
    /// Starts or times out a probe when due. Returns whether it has found no write quorum.
    pub(in crate::group) fn review_quorum(&mut self, net: &impl Network, now: Instant) -> bool {
        self.own.note_echoes(self.config, now);
        let due = self.own.next_quorum_check(self.config, self.replica, net.settings(), None);
        let Some(due) = due.filter(|due| *due <= now) else { return false };
        let silence = net.settings().quorum_silence;
        match self.own.quorum_check {
            QuorumCheck::Passed => self.own.ask(net.settings(), now),
            QuorumCheck::Probing { .. } if now > due.saturating_add(silence / 6) => {
                // This node was paused, so responses may still be queued.
                self.own.quorum_check = QuorumCheck::Passed;
                self.own.ask(net.settings(), now);
            }
            QuorumCheck::Probing { at, .. }
                if (self.may_be_behind(net, at, now) && now < at.saturating_add(8 * silence))
                    || self.own.awaits_long_turn(self.config, net.links(), now) =>
            {
                self.own.quorum_check = QuorumCheck::Probing { at, until: now.saturating_add(silence / 3) };
            }
            QuorumCheck::Probing { at, .. } | QuorumCheck::Silent { at, .. } => {
                let again = now.saturating_add(net.settings().probe_after);
                self.own.quorum_check = QuorumCheck::Silent { at, again };
            }
        }
        self.own.wants_lease = true;
        matches!(self.own.quorum_check, QuorumCheck::Silent { .. })
    }

    /// Whether backpressure or a backlog at the members could explain the missing quorum.
    fn may_be_behind(&self, net: &impl Network, at: Instant, now: Instant) -> bool {
        let members = self.own.peers.iter().filter(|peer| peer.is_member && peer.is_voter_present());
        let may_be = members.filter(|peer| {
            let is_behind = net.is_busy(peer.node) || net.links().is_behind(peer.node, at, now);
            is_behind || peer.echo_of(peer.voter) >= at
        });
        1 + may_be.count() >= self.config.write_quorum
    }
}
