//! Stale reads: this node asks the members of a group directly and returns the newest of the first R answers.
//!
//! # Bounds
//! An open poll has at least one row in the table of in-flight requests, which limits them and times them out. A finished
//! poll gives its rows back, so a paused member does not fill the table. The values that open polls hold take no more memory
//! than one connection's replies may, plus one value.

use super::{Code, Failed, Response};
use crate::base::ids::{EntryId, GroupId, NodeId};
use crate::config::GroupConfig;
use crate::group::output::Token;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, Flags, Op};
use crate::quorum::ReadReply;
use crate::util::id_map::IdMap;

/// Marks an [`Op::Held`] that only a sound member may answer, and as a `GET`.
const POLL: Flags = Flags(1);

/// The open polls of one shard. `R` names a requester.
#[derive(Debug)]
pub(super) struct Polls<R> {
    open: IdMap<u64, Poll<R>>,
    /// Of the values in `open`.
    held_bytes: usize,
    last_number: u64,
    served: u64,
}

#[derive(Debug)]
pub(super) struct Poll<R> {
    requester: R,
    group: GroupId,
    need: usize,
    answered: usize,
    /// Members that have answered or still may.
    possible: usize,
    /// The last entry applied by the most advanced member, and its answer.
    newest: (EntryId, Vec<u8>),
    requests: Vec<Token>,
    /// Whether an answer is missing only for lack of room.
    is_overloaded: bool,
}

/// The entry that a stale read has observed, and its answer.
type Polled = ((GroupId, EntryId), Vec<u8>);

impl<R> Polls<R> {
    pub(super) fn new() -> Self {
        Self { open: IdMap::new(), held_bytes: 0, last_number: 0, served: 0 }
    }

    /// Returns the number of a new poll and the nodes to ask. This node is first, since its answer may be enough.
    pub(super) fn begin(&mut self, requester: R, config: &GroupConfig, need: usize, own: NodeId) -> (u64, Vec<NodeId>) {
        let mut nodes: Vec<NodeId> = config.members.iter().map(|member| member.node).collect();
        nodes.sort_by_key(|node| *node != own);
        let (group, possible, newest, requests) = (config.group, nodes.len(), (EntryId::START, Vec::new()), Vec::new());
        let poll = Poll { requester, group, need, answered: 0, possible, newest, requests, is_overloaded: false };
        self.last_number += 1;
        self.open.insert(self.last_number, poll);
        (self.last_number, nodes)
    }

    pub(super) fn is_open(&self, number: u64) -> bool {
        self.open.contains_key(&number)
    }

    pub(super) fn record_sent(&mut self, number: u64, token: Token) {
        self.open.entry(number).and_modify(|poll| poll.requests.push(token));
    }

    /// Counts one member's response. Returns the poll once its outcome is certain, or other polls hold over `bytes_max`.
    pub(super) fn record(&mut self, number: u64, response: &Response<'_>, bytes_max: usize) -> Option<Poll<R>> {
        let mut poll = self.open.remove(&number)?;
        self.held_bytes -= poll.newest.1.len();
        if let Response::Done(at, answer) = response {
            if poll.answered == 0 || at.id > poll.newest.0 {
                poll.newest = (at.id, answer.to_vec());
            }
            poll.answered += 1;
        } else {
            poll.possible -= 1;
            poll.is_overloaded |= matches!(response, Response::Failed(failed) if failed.code == Code::Overload);
        }
        if poll.answered >= poll.need || poll.possible < poll.need || self.held_bytes > bytes_max {
            self.served += u64::from(poll.answered >= poll.need);
            return Some(poll);
        }
        self.held_bytes += poll.newest.1.len();
        self.open.insert(number, poll);
        None
    }

    pub(super) fn take_served(&mut self) -> u64 {
        core::mem::take(&mut self.served)
    }
}

impl<R> Poll<R> {
    pub(super) fn requests(&self) -> impl Iterator<Item = Token> {
        self.requests.iter().copied()
    }

    pub(super) fn result(self) -> (R, Result<Polled, Failed>) {
        let Self { group, need, possible, newest: (id, value), .. } = self;
        let result = if self.answered >= need {
            let mut answer = Vec::new();
            ReadReply::write_stale(&value, id.index, need, &mut AnswerSink::into(&mut answer));
            Ok(((group, id), answer))
        } else if possible >= need || self.is_overloaded {
            Err(Failed::overload("the buffer for stale reads"))
        } else {
            let text = format!(
                "NOQUORUM have {possible} need {need}: too few replicas of group {group} answered this node; lower R or \
                 see `quorate status`"
            );
            Err(Failed::refused(Code::NoQuorum, text).with([possible as u64, need as u64]))
        };
        (self.requester, result)
    }
}

/// Encodes the request to one member.
pub(super) fn query(key: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    Command { flags: POLL, ..Command::new(Op::Held, key) }.encode_into(&mut bytes);
    bytes
}

/// Whether an [`Op::Held`] is part of a poll.
pub(super) fn is_query(command: &Command<'_>) -> bool {
    command.flags == POLL
}

pub(super) fn no_answer() -> Failed {
    Failed::refused(Code::Unavailable, "UNAVAILABLE this replica cannot answer a poll")
}
