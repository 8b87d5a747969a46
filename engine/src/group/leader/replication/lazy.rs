//! The leader's sends when some followers are [lazy](crate::group::replication::fanout): whom it holds entries back from, and when
//! it must not.
//!
//! # Bounds
//! A follower's held entries are at most [`HELD_LEN_MAX`], and fit [`HELD_BYTES_MAX`] and its window.
//!
//! # Source
//! `docs/replication-timing.md`, "Lazy followers".

use super::comparison::Dispute;
use super::{Network, Replication, Replicator, Status};
use crate::base::ids::LogIndex;
use crate::base::time::{Instant, earlier};
use crate::group::replication::notices::Urgency;
use crate::group::replication::progress::{Peer, Progress};
use crate::protocol::quorum::nth_largest;

/// More than this is worth a message of its own.
const HELD_LEN_MAX: u64 = 64;
const HELD_BYTES_MAX: usize = 16 << 10;

/// What a leader has left for the batch of its CPU.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct Backlog {
    stage: Stage,
    /// The entries after this one are held back from some follower.
    held_after: Option<LogIndex>,
    /// The last entry for which it has chosen the lazy followers.
    ranked_through: LogIndex,
    /// Whether the commit notice is due for the followers that do not get it with the batch.
    wants_notice: bool,
    /// The urgency of that notice in the last turn.
    urgency: Option<Urgency>,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    /// The group is in the batch.
    Queued,
    /// The batch leaves in this turn.
    Due,
}

/// What the end of a turn sends.
#[derive(Clone, Copy, Debug)]
pub(in crate::group) struct Turn {
    /// Every peer gets an append, if only an empty one.
    pub(in crate::group) wants_lease: bool,
    /// Whether a request may wait for any follower, such as a reader.
    pub(in crate::group) awaits_all: bool,
    /// How many requests of the CPU wait for appends.
    pub(in crate::group) waiter_count: usize,
}

/// What a group has sent for the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Released {
    /// Entries are in flight, so its alarm must come up when their acknowledgement times out.
    Entries,
    /// At most commit notices, which have no timeout.
    Notices,
    /// The end of its turn sends the rest.
    Later,
}

impl Backlog {
    pub(super) fn request_notice(&mut self) {
        self.wants_notice = true;
    }

    pub(super) fn is_queued(&self) -> bool {
        self.stage == Stage::Queued
    }
}

impl Replication {
    /// Returns the entry after which entries are held back from some follower.
    pub(in crate::group) fn held_after(&self) -> Option<LogIndex> {
        self.backlog.held_after
    }

    /// Records what the group has sent for the batch.
    pub(in crate::group) fn on_backlog_released(&mut self, released: Released) {
        self.backlog.stage = if released == Released::Later { Stage::Due } else { Stage::Idle };
    }

    /// Whether replication itself may wait for more followers than a commit does.
    #[inline]
    pub(super) fn needs_all(&self, commit: LogIndex) -> bool {
        !self.is_serving(commit) || self.change.is_some() || self.is_closing || !matches!(self.dispute, Dispute::None)
    }
}

impl Replicator<'_> {
    /// As [`Replicator::send_appends`], but leaves what can wait to the batch. Returns how soon a peer needs a commit notice of
    /// its own, if one does.
    pub(in crate::group) fn send_lazily(
        &mut self,
        net: &mut impl Network,
        now: Instant,
        position: usize,
        turn: Turn,
    ) -> Option<Urgency> {
        let backlog = &mut self.own.backlog;
        let (is_due, wants_notice) = (backlog.stage == Stage::Due, core::mem::take(&mut backlog.wants_notice));
        if is_due {
            backlog.stage = Stage::Idle;
        }
        let is_urgent = net.fanout_mut().record_load(turn.waiter_count, now)
            || turn.awaits_all
            || self.own.needs_all(self.replica.commit);
        let (commit, last) = (self.replica.commit, self.replica.log.last());
        // The choice stands while there is no new entry, and no commit depends on it.
        let is_ranked = core::mem::replace(&mut self.own.backlog.ranked_through, last) == last && commit == last;
        let prompt_min = if is_urgent || is_ranked { 0 } else { self.prompt_score_min(net, now) };
        let (mut held_after, mut owes_notice, mut urgency) = (None, false, None);
        for index in 0..self.own.peers.len() {
            let peer = &self.own.peers[index];
            let may_wait = !is_urgent && !net.fanout().is_reading(peer.node, now);
            let is_prompt = prompt_min > 0 && score(net, now, peer) >= prompt_min;
            let is_spare = prompt_min > 0 && !is_prompt && !net.fanout().is_near(peer.node);
            let stays_lazy = is_ranked && peer.is_lazy && is_replicating_voter(peer);
            let is_lazy = may_wait && (stays_lazy || (is_spare && self.may_hold_back(net, peer)));
            // Paced notices are a batch already, which waits longer on a busy CPU.
            let is_batched = is_lazy || (may_wait && !net.notices().is_paced());
            let is_held = is_lazy && !is_due && !turn.wants_lease;
            let is_notified = peer.sent_commit < commit && (if is_batched { is_due } else { wants_notice });
            if !is_held && (turn.wants_lease || is_notified || !is_sent_through(peer, last)) {
                self.send_to(net, now, position, index, turn.wants_lease || is_notified);
            }
            let peer = &mut self.own.peers[index];
            peer.is_lazy = is_lazy;
            let Progress::Replicate { next } = peer.progress else { continue };
            if is_held && next <= last {
                held_after = earlier(held_after, Some(next.previous()));
            }
            if is_prompt && commit < last {
                net.fanout_mut().await_ack(peer.node);
            }
            if peer.sent_commit < commit {
                owes_notice |= is_batched;
                // A deposed leader answers its last writes once it knows that this epoch has committed.
                let knows_epoch = matches!(self.own.status, Status::Serving { view } if view <= peer.sent_commit);
                let own = if may_wait && knows_epoch { Urgency::Low } else { Urgency::Normal };
                urgency = urgency.max((!is_batched).then_some(own));
            }
        }
        self.own.backlog.held_after = held_after;
        if held_after.is_some() {
            net.fanout_mut().schedule_entries(now);
        }
        if owes_notice {
            net.fanout_mut().schedule_notice(now);
        }
        if (held_after.is_some() || owes_notice) && self.own.backlog.stage == Stage::Idle {
            self.own.backlog.stage = Stage::Queued;
            net.fanout_mut().add(position);
        }
        if core::mem::replace(&mut self.own.backlog.urgency, urgency) < urgency
            && let Some(due) = &mut self.own.notice_due
        {
            *due = net.notices_mut().schedule(now, Urgency::Normal).min(*due);
        }
        urgency
    }

    /// Sends what the last turn has left to the batch.
    pub(in crate::group) fn send_backlog(&mut self, net: &mut impl Network, now: Instant, position: usize) -> Released {
        let (commit, last) = (self.replica.commit, self.replica.log.last());
        for index in 0..self.own.peers.len() {
            let peer = &self.own.peers[index];
            if peer.is_lazy || !net.notices().is_paced() {
                let is_notified = peer.sent_commit < commit;
                self.send_to(net, now, position, index, is_notified);
                let peer = &self.own.peers[index];
                if !is_sent_through(peer, last) || peer.sent_commit < commit {
                    return Released::Later;
                }
            }
        }
        self.own.backlog.held_after = None;
        if self.own.peers.iter().any(Peer::owes_answer) { Released::Entries } else { Released::Notices }
    }

    /// Returns the score of the last prompt follower; 0 if too few can be relied on.
    #[inline]
    fn prompt_score_min(&self, net: &impl Network, now: Instant) -> u64 {
        // With W = 1 too, so that a write leaves the leader at once.
        let need = self.config.write_quorum.saturating_sub(1).max(1);
        let members = self.own.peers.iter().filter(|peer| peer.is_member);
        if members.clone().count() <= need {
            return 0;
        }
        nth_largest(members.map(|peer| score(net, now, peer)), need)
    }

    /// Whether a peer is a voter that lacks only a little.
    #[inline]
    fn may_hold_back(&self, net: &impl Network, peer: &Peer) -> bool {
        let Progress::Replicate { next } = peer.progress else { return false };
        let (log, sent) = (&self.replica.log, next.previous());
        let fits = || log.bytes_after(net.pool(), sent) <= HELD_BYTES_MAX.min(net.settings().window_bytes);
        is_sound_voter(peer) && log.last().0.saturating_sub(sent.0) <= HELD_LEN_MAX && fits()
    }
}

/// Returns how good a prompt follower a peer is; 0 if a commit must not rely on it.
#[inline]
fn score(net: &impl Network, now: Instant, peer: &Peer) -> u64 {
    let is_ready = is_replicating_voter(peer) && !net.is_busy(peer.node) && peer.paused_until().is_none();
    if is_ready { net.fanout().score(peer.node, peer.owes_since(), now) } else { 0 }
}

#[inline]
fn is_sent_through(peer: &Peer, last: LogIndex) -> bool {
    matches!(peer.progress, Progress::Replicate { next } if next > last)
}

#[inline]
fn is_replicating_voter(peer: &Peer) -> bool {
    matches!(peer.progress, Progress::Replicate { .. }) && is_sound_voter(peer)
}

#[inline]
pub(super) fn is_sound_voter(peer: &Peer) -> bool {
    peer.is_member && peer.is_voter_present() && !peer.compared.is_wrong
}
