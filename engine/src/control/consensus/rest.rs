//! Lets elections rest while heartbeats show that they would change nothing.
//!
//! An election round costs a request and a reply in each direction between all voters. They also send each other heartbeats, so
//! a voter skips its rounds once all have confirmed the same leader for a while and the log is quiet. It still answers requests,
//! so other releases notice no difference. Skipping a round only delays a timeout of OmniPaxos, on which safety does not rest.
//!
//! A missing heartbeat ends the rest one round after a request would have gone unanswered. Two half rounds make up for that.
//! Followers rest only while the leader does, which covers a leader that can send but not receive.

use core::time::Duration;

use omnipaxos::messages::Message;
use omnipaxos::messages::ballot_leader_election::{BLEMessage, HeartbeatMsg};

use super::{Core, CoreInput, CoreStore};
use crate::base::ids::NodeId;
use crate::base::time::{Instant, nanos};

/// Quiet rounds before a rest. OmniPaxos repeats unanswered log messages twice in that time.
const QUIET_ROUNDS: u64 = 10;
/// A resting follower still holds one round in so many, because a node can send heartbeats without voting.
const CHECK_EVERY_ROUNDS: u64 = 25;
/// How much sooner a heartbeat may leave, to go with an election round.
const EARLY_MAX: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(super) struct Rest {
    quiet_rounds: u64,
    /// Whether the current round began without requests.
    is_skipped: bool,
    /// Whether the leader has sent a request in the current round.
    is_leader_awake: bool,
    half_rounds: u32,
}

impl Rest {
    pub(super) fn interrupt(&mut self) {
        self.quiet_rounds = 0;
    }
}

impl<S: CoreStore> Core<S> {
    /// Whether the log, the leader and the connections between voters have been unchanged for a while.
    #[must_use]
    pub fn is_resting(&self) -> bool {
        self.rest.quiet_rounds > QUIET_ROUNDS
    }

    /// Ends a resting round early on the heartbeat of another voter, so that all of them wake together. For hosts that send
    /// their heartbeats when a round ends.
    pub fn align_round(&mut self, from: NodeId, now: Instant) {
        if self.is_resting() && self.is_peer(from) && now.since(self.round_began) > self.settings.round / 2 {
            self.next_round = self.next_round.min(now);
        }
    }

    /// Returns when to send a heartbeat that is `due`: with the next round if that is near, so that peers wake once for both.
    #[must_use]
    pub fn align_heartbeat(&self, due: Instant) -> Instant {
        let (at, slack) = (self.next_round, self.settings.suspicion / 15);
        if at.since(due) <= slack && due.since(at) <= slack.min(EARLY_MAX) { at } else { due }
    }

    /// Resumes the rounds after a connection to a voter has closed. It may have stopped voting and still send heartbeats.
    pub fn end_rest(&mut self) {
        self.rest.interrupt();
    }

    pub(super) fn record_activity(&mut self, input: &CoreInput, now: Instant) {
        match input {
            CoreInput::Message { from, message, .. } => match **message {
                Message::BLE(BLEMessage { msg: HeartbeatMsg::Request(_), .. }) if self.leader() == Some(*from) => {
                    self.rest.is_leader_awake = true;
                    // If the leader cannot receive, it has already taken a round to notice.
                    if self.rest.is_skipped && self.is_resting() {
                        self.next_round = self.next_round.min(now);
                    }
                }
                Message::BLE(_) => {}
                Message::SequencePaxos(_) => self.rest.interrupt(),
            },
            CoreInput::Standing { .. }
            | CoreInput::CoreConfig { .. }
            | CoreInput::Connected(_)
            | CoreInput::Gone(_) => {
                self.rest.interrupt();
            }
            CoreInput::Register { .. }
            | CoreInput::Ask { .. }
            | CoreInput::Operate { .. }
            | CoreInput::Heartbeat(_) => {}
        }
    }

    /// Begins or skips the next election round. The alarm has come `late` after its time.
    pub(super) fn end_round_or_rest(&mut self, now: Instant, late: Duration) {
        let (round, backoff) = (self.settings.round, self.backoff.factor(now));
        let since = Instant(now.0.saturating_sub(nanos(round + round / 2)));
        let is_heard = |node: &NodeId| *node == self.settings.me || self.detector.is_heard_after(*node, since);
        let hears_all = self.settings.nodes.iter().all(is_heard);
        let is_leader_awake = core::mem::take(&mut self.rest.is_leader_awake);
        // With a long suspicion time, healthy nodes send no heartbeat in some rounds.
        let has_frequent_heartbeats = self.settings.suspicion / 4 <= round;
        let has_usual_rounds = has_frequent_heartbeats && backoff == 1 && self.round_delay().is_zero();
        // After a late alarm, the missing heartbeats may only be unread.
        if !has_usual_rounds || late > round / 4 {
            self.rest.half_rounds = 0;
        } else if self.rest.is_skipped && (!hears_all || (is_leader_awake && self.is_resting())) {
            self.rest.half_rounds = 2;
        }
        let is_quiet = has_usual_rounds && hears_all && !is_leader_awake && self.consensus.is_unanimous();
        self.rest.quiet_rounds = if is_quiet { self.rest.quiet_rounds + 1 } else { 0 };
        let checks = !self.is_leader() && self.rest.quiet_rounds.is_multiple_of(CHECK_EVERY_ROUNDS);
        self.rest.is_skipped = self.is_resting() && !checks;
        if self.rest.half_rounds > 0 {
            self.rest.half_rounds -= 1;
            self.next_round = now.saturating_add(round / 2);
            self.try_end_round(now, round / 4);
        } else if !self.rest.is_skipped {
            // A round that begins late must still leave time for the replies of healthy nodes.
            self.try_end_round(now, round * backoff - round / 2);
        }
    }
}
