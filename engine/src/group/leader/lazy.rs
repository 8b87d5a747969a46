//! The leader's sends when some followers are [lazy](crate::group::replication::fanout): whom it holds entries back from, and when
//! it must not.
//!
//! # Bounds
//! A follower's held entries are at most [`HELD_LEN_MAX`], and fit [`HELD_BYTES_MAX`] and its window.
//!
//! # Source
//! `docs/replication-timing.md`, "Lazy followers".

use super::Status;
use crate::base::ids::{LogIndex, NodeId};
use crate::base::time::{Instant, earlier};
use crate::group::divergence::Dispute;
use crate::group::replication::notices::Urgency;
use crate::group::replication::progress::{Peer, Progress};
use crate::group::{Group, Leading, Role, Shared};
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
    /// Writes may wait for any reader to acknowledge.
    pub(in crate::group) has_readers: bool,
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

impl Group {
    /// Sends what this replica has held back as leader.
    pub(crate) fn release_backlog(&mut self, shared: &mut Shared, now: Instant) -> Released {
        let position = self.position;
        let steady = if self.is_dirty { None } else { self.steady(shared, now) };
        let released = steady.map_or(Released::Later, |mut leading| leading.send_backlog(shared, now, position));
        if let Role::Leader(leader) = &mut self.role {
            leader.backlog.stage = if released == Released::Later { Stage::Due } else { Stage::Idle };
        }
        released
    }

    /// Sends one node its entries before the end of the turn.
    pub(crate) fn send_backlog_to(&mut self, shared: &mut Shared, now: Instant, node: NodeId) {
        let position = self.position;
        let Some(mut leading) = self.leading() else { return };
        if let Some(peer) = leading.leader.peers.iter().position(|peer| peer.node == node) {
            leading.send_to(shared, now, position, peer, false);
        }
    }

    /// Whether its oldest segment may have entries that a lazy follower has yet to be sent.
    pub(crate) fn holds_back_oldest(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.backlog.held_after.is_some_and(|sent| !self.replica.log.can_release_oldest(sent))
    }
}

impl Leading<'_> {
    /// As [`Leading::send_appends`], but leaves what can wait to the batch. Returns how soon a peer needs a commit notice of
    /// its own, if one does.
    pub(in crate::group) fn send_lazily(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        position: usize,
        turn: Turn,
    ) -> Option<Urgency> {
        let backlog = &mut self.leader.backlog;
        let (is_due, wants_notice) = (backlog.stage == Stage::Due, core::mem::take(&mut backlog.wants_notice));
        if is_due {
            backlog.stage = Stage::Idle;
        }
        // Attached reads add nothing to an append.
        let waiter_count = shared.waiting.active_count().saturating_sub(self.leader.waiting.attached().len());
        let is_urgent = shared.fanout.record_load(waiter_count, now) || turn.has_readers || self.needs_all();
        let (commit, last) = (self.replica.commit, self.replica.log.last());
        // The choice stands while there is no new entry, and no commit depends on it.
        let is_ranked = core::mem::replace(&mut self.leader.backlog.ranked_through, last) == last && commit == last;
        let prompt_min = if is_urgent || is_ranked { 0 } else { self.prompt_score_min(shared, now) };
        let (mut held_after, mut owes_notice, mut urgency) = (None, false, None);
        for index in 0..self.leader.peers.len() {
            let peer = &self.leader.peers[index];
            let may_wait = !is_urgent && !shared.fanout.is_reading(peer.node, now);
            let is_prompt = prompt_min > 0 && score(shared, now, peer) >= prompt_min;
            let is_spare = prompt_min > 0 && !is_prompt && !shared.fanout.is_near(peer.node);
            let stays_lazy = is_ranked && peer.is_lazy && is_replicating_voter(peer);
            let is_lazy = may_wait && (stays_lazy || (is_spare && self.may_hold_back(shared, peer)));
            // Paced notices are a batch already, which waits longer on a busy CPU.
            let is_batched = is_lazy || (may_wait && !shared.notices.is_paced());
            let is_held = is_lazy && !is_due && !turn.wants_lease;
            let is_notified = peer.sent_commit < commit && (if is_batched { is_due } else { wants_notice });
            if !is_held && (turn.wants_lease || is_notified || !is_sent_through(peer, last)) {
                self.send_to(shared, now, position, index, turn.wants_lease || is_notified);
            }
            let peer = &mut self.leader.peers[index];
            peer.is_lazy = is_lazy;
            let Progress::Replicate { next } = peer.progress else { continue };
            if is_held && next <= last {
                held_after = earlier(held_after, Some(next.previous()));
            }
            if is_prompt && commit < last {
                shared.fanout.await_ack(peer.node);
            }
            if peer.sent_commit < commit {
                owes_notice |= is_batched;
                // A deposed leader answers its last writes once it knows that this epoch has committed.
                let knows_epoch = matches!(self.leader.status, Status::Serving { view } if view <= peer.sent_commit);
                let own = if may_wait && knows_epoch { Urgency::Low } else { Urgency::Normal };
                urgency = urgency.max((!is_batched).then_some(own));
            }
        }
        self.leader.backlog.held_after = held_after;
        if held_after.is_some() {
            shared.fanout.schedule_entries(now);
        }
        if owes_notice {
            shared.fanout.schedule_notice(now);
        }
        if (held_after.is_some() || owes_notice) && self.leader.backlog.stage == Stage::Idle {
            self.leader.backlog.stage = Stage::Queued;
            shared.fanout.add(position);
        }
        if core::mem::replace(&mut self.leader.backlog.urgency, urgency) < urgency
            && let Some(due) = &mut self.leader.notice_due
        {
            *due = shared.notices.schedule(now, Urgency::Normal).min(*due);
        }
        urgency
    }

    /// Sends what the last turn has left to the batch.
    fn send_backlog(&mut self, shared: &mut Shared, now: Instant, position: usize) -> Released {
        let (commit, last) = (self.replica.commit, self.replica.log.last());
        for index in 0..self.leader.peers.len() {
            let peer = &self.leader.peers[index];
            if peer.is_lazy || !shared.notices.is_paced() {
                let is_notified = peer.sent_commit < commit;
                self.send_to(shared, now, position, index, is_notified);
                let peer = &self.leader.peers[index];
                if !is_sent_through(peer, last) || peer.sent_commit < commit {
                    return Released::Later;
                }
            }
        }
        self.leader.backlog.held_after = None;
        if self.leader.peers.iter().any(Peer::owes_answer) { Released::Entries } else { Released::Notices }
    }

    /// Whether something may wait for more followers than a commit does.
    #[inline]
    pub(super) fn needs_all(&self) -> bool {
        let leader = &*self.leader;
        !leader.is_serving(self.replica.commit)
            || leader.change.is_some()
            || leader.is_closing
            || !matches!(leader.dispute, Dispute::None)
            || leader.waiting.has_acks()
            || leader.quorums.len() > 0
    }

    /// Returns the score of the last prompt follower; 0 if too few can be relied on.
    #[inline]
    fn prompt_score_min(&self, shared: &Shared, now: Instant) -> u64 {
        // With W = 1 too, so that a write leaves the leader at once.
        let need = self.config.write_quorum.saturating_sub(1).max(1);
        let members = self.leader.peers.iter().filter(|peer| peer.is_member);
        if members.clone().count() <= need {
            return 0;
        }
        nth_largest(members.map(|peer| score(shared, now, peer)), need)
    }

    /// Whether a peer is a voter that lacks only a little.
    #[inline]
    fn may_hold_back(&self, shared: &Shared, peer: &Peer) -> bool {
        let Progress::Replicate { next } = peer.progress else { return false };
        let (log, sent) = (&self.replica.log, next.previous());
        let fits = || log.bytes_after(&shared.pool, sent) <= HELD_BYTES_MAX.min(shared.settings.window_bytes);
        is_sound_voter(peer) && log.last().0.saturating_sub(sent.0) <= HELD_LEN_MAX && fits()
    }
}

/// Returns how good a prompt follower a peer is; 0 if a commit must not rely on it.
#[inline]
fn score(shared: &Shared, now: Instant, peer: &Peer) -> u64 {
    let is_ready = is_replicating_voter(peer) && !shared.busy.contains(&peer.node);
    if is_ready { shared.fanout.score(peer.node, peer.owes_since(), now) } else { 0 }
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
