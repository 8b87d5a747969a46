//! Decides which replicas of an instance are right.
//!
//! A replica that has a fault, or differs from its leader in an audit, opens a *poll*. Each replica takes its digest at that entry,
//! and each member logs it as its vote. Those without a fault keep running, because they may be the majority.
//!
//! A member votes again whenever its logged vote is no longer true: it has had a fault since, or a snapshot has brought it the
//! leader's instance, with the leader's digest. So a repair ends with equal votes, and the leader closes the poll.
//!
//! # Time and units
//! Ages of the instance, in nanoseconds.

use serde::{Deserialize, Serialize};

use super::catalog::printable;
use super::command::{self, POLL};
use crate::base::ids::{LogIndex, NodeId};
use crate::machine::command::Module;
use crate::machine::extension::Encoded;

/// An instance is frozen when it needs more polls than this, each within [`STREAK_NS`] of the last.
const STREAK_MAX: u8 = 3;
const STREAK_NS: u64 = 600_000_000_000;
/// More than a group has members.
const VOTES_MAX: usize = 64;
/// The prefix of the vote of a member that has received no state, and so has nothing that a repair could destroy.
const NO_STATE: &str = "a replica has no state: ";

/// A replica's digest, or its fault.
pub(super) type Vote<S = String> = Result<u64, S>;

/// The last poll of an instance.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Poll {
    index: LogIndex,
    opened_ns: u64,
    streak: u8,
    rule: Rule,
    /// Of this replica, at `index`. `None` once the poll is closed.
    own: Option<Vote>,
    votes: Vec<(NodeId, Vote)>,
}

/// Whose state is right.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Rule {
    Majority,
    /// After a freeze. A majority may have stopped early, and lack answered inputs or logged events.
    All,
    /// After a load.
    Leader,
}

/// A log entry of a poll. The order of variants and fields is part of the log format.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Motion<'a> {
    Open,
    Vote(NodeId, #[serde(borrow)] Vote<&'a str>),
    Close,
}

impl Poll {
    pub(super) fn open(last: Option<&Self>, (index, now_ns): (LogIndex, u64), rule: Rule, own: Vote) -> Self {
        let recent = last.filter(|last| now_ns.saturating_sub(last.opened_ns) < STREAK_NS);
        let streak = if rule == Rule::Majority { recent.map_or(0, |last| last.streak).saturating_add(1) } else { 0 };
        Self { index, opened_ns: now_ns, streak, rule, own: Some(own), votes: Vec::new() }
    }

    pub(super) fn record(&mut self, node: NodeId, vote: Vote<&str>) {
        self.votes.retain(|(voter, _)| *voter != node);
        if self.votes.len() == VOTES_MAX {
            self.votes.drain(..1);
        }
        self.votes.push((node, vote.map_err(printable)));
    }

    pub(super) fn close(&mut self) {
        (self.own, self.votes) = (None, Vec::new());
    }

    pub(super) fn index(&self) -> LogIndex {
        self.index
    }

    pub(super) fn is_open(&self) -> bool {
        self.own.is_some()
    }

    /// Whether a replica has asked for it.
    #[cfg(any(test, feature = "testing", feature = "embed"))]
    pub(super) fn is_complaint(&self) -> bool {
        self.rule == Rule::Majority
    }
}

/// One replica's view of an instance that has an open poll, or needs one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Dispute<'a> {
    pub(crate) key: &'a [u8],
    /// The entry that opened the last poll, or else the generation. Motions name it, so that late ones have no effect.
    pub(crate) since: LogIndex,
    pub(super) generation: LogIndex,
    pub(super) fault: Option<&'a str>,
    /// No copy would help, as this program lacks the version.
    pub(super) is_missing: bool,
    /// This replica was copied from one that could not snapshot the instance.
    pub(super) is_lost: bool,
    pub(super) poll: Option<&'a Poll>,
}

/// What the leader makes of the votes so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It depends on members that have not voted.
    Pending,
    /// Nothing is to be repaired, unless a member has yet to vote.
    Agreed { is_complete: bool },
    /// These members need the state of this replica.
    Repair(Vec<NodeId>),
    /// This replica is in the minority.
    Outvoted,
    /// The instance must be frozen, for this reason.
    Failed(&'static str),
}

impl<'a> Dispute<'a> {
    /// Returns what is wrong with this replica, as far as it knows without a poll.
    pub(crate) fn complaint(&self) -> Option<&'a str> {
        self.fault.or(self.poll.is_none().then_some("it differs from the leader in an audit"))
    }

    /// Returns what the member on `node` has yet to log.
    pub(crate) fn report(&self, node: NodeId) -> Option<Encoded> {
        if let Some(fault) = self.fault.filter(|_| self.is_missing) {
            return Some(self.freeze(fault));
        }
        let Some(own) = self.own() else { return Some(self.encode(Motion::Open)) };
        (self.vote_of(node).map(Result::ok) != Some(own.ok())).then(|| {
            let prefix = if self.is_lost { NO_STATE } else { "" };
            self.encode(Motion::Vote(node, borrow(&own.map_err(|fault| format!("{prefix}{fault}")))))
        })
    }

    /// Whether this replica, on `node`, has been given another state since its vote.
    pub(crate) fn is_repaired(&self, node: NodeId) -> bool {
        self.own().zip(self.vote_of(node)).is_some_and(|(own, logged)| own.is_ok() && own != logged)
    }

    /// Whether a majority has logged a digest that differs from the vote of `node`.
    pub(crate) fn outvotes(&self, node: NodeId, members: &[NodeId]) -> bool {
        let Some(own) = self.vote_of(node) else { return false };
        let votes = self.votes(members);
        let is_majority = |digest: u64| votes.iter().filter(|(_, it)| *it == Ok(digest)).count() > members.len() / 2;
        votes.iter().any(|(_, vote)| *vote != own && vote.is_ok_and(is_majority))
    }

    pub(crate) fn verdict(&self, members: &[NodeId]) -> Verdict {
        let Some((poll, own)) = self.poll.zip(self.own()) else { return Verdict::Pending };
        let votes = self.votes(members);
        let (needed, silent) = (members.len() / 2 + 1, members.len() - votes.len());
        if poll.rule == Rule::Majority {
            let count = |vote: Vote<&str>| votes.iter().filter(|(_, it)| it.is_ok() && it.ok() == vote.ok()).count();
            let most = votes.iter().map(|(_, vote)| count(*vote)).max().unwrap_or(0);
            if most + silent < needed {
                return Verdict::Failed("no majority is sound");
            } else if most < needed {
                return Verdict::Pending;
            } else if poll.streak > STREAK_MAX && most < votes.len() {
                return Verdict::Failed("it keeps differing");
            } else if count(own) < needed {
                return Verdict::Outvoted;
            }
        }
        let odd: Vec<NodeId> = votes.iter().filter(|(_, vote)| *vote != own).map(|(node, _)| *node).collect();
        let has_rival = votes.iter().any(|(_, vote)| *vote != own && !vote.is_err_and(|it| it.starts_with(NO_STATE)));
        if own.is_err() || (poll.rule == Rule::All && has_rival) {
            Verdict::Failed("it cannot be resumed")
        } else if odd.is_empty() {
            Verdict::Agreed { is_complete: silent == 0 }
        } else {
            Verdict::Repair(odd)
        }
    }

    /// Returns the reason for a freeze. Equal states get the same letter.
    pub(crate) fn explain(&self, members: &[NodeId], why: &str) -> String {
        let votes = self.votes(members);
        let state = |node: NodeId| match self.vote_of(node) {
            None => String::from("silent"),
            Some(Err(_)) => String::from("fault"),
            Some(vote) => votes.iter().zip('A'..='Z').find(|(it, _)| it.1 == vote).map_or('?', |it| it.1).to_string(),
        };
        let nodes: Vec<String> = members.iter().map(|node| format!("{node}={}", state(*node))).collect();
        let nodes = nodes.join(" ");
        match self.fault.or_else(|| votes.iter().find_map(|(_, vote)| vote.err())) {
            Some(fault) if votes.iter().all(|(_, vote)| vote.is_err()) => fault.to_owned(),
            // A reason is cut short, and the node has logged the whole fault.
            Some(fault) => format!("{fault:.100}; {why} (states by node: {nodes})"),
            None => format!(
                "its replicas differ at entry {}, so the machine is not deterministic; {why} (states by node: {nodes})",
                self.since
            ),
        }
    }

    pub(crate) fn close(&self) -> Encoded {
        self.encode(Motion::Close)
    }

    pub(crate) fn freeze(&self, reason: &str) -> Encoded {
        command::fault(self.key, self.generation, reason)
    }

    /// Returns what the member on `node` logs instead of opening a poll, once it has lost too many.
    pub(crate) fn freeze_without_poll(&self, node: NodeId) -> Option<Encoded> {
        let complaint = self.complaint().filter(|_| self.poll.is_none())?;
        Some(self.freeze(&format!("{complaint:.100}; node {node} has needed too many repairs")))
    }

    fn own(&self) -> Option<Vote<&'a str>> {
        let at_opening = borrow(self.poll?.own.as_ref()?);
        Some(self.fault.map_or(at_opening, Err))
    }

    fn vote_of(&self, node: NodeId) -> Option<Vote<&'a str>> {
        self.poll?.votes.iter().find(|(voter, _)| *voter == node).map(|(_, vote)| borrow(vote))
    }

    fn votes(&self, members: &[NodeId]) -> Vec<(NodeId, Vote<&'a str>)> {
        members.iter().filter_map(|node| Some((*node, self.vote_of(*node)?))).collect()
    }

    fn encode(&self, motion: Motion<'_>) -> Encoded {
        let arguments = postcard::to_vec(&(self.since, motion)).expect("plain data");
        Encoded::new((Module::Instances, POLL), self.key, &arguments, None)
    }
}

fn borrow(vote: &Vote) -> Vote<&str> {
    vote.as_ref().copied().map_err(String::as_str)
}
