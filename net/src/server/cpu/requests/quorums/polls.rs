//! Stale reads: this node asks the members of a group directly and returns the newest of the first R answers.
//!
//! # Bounds
//! An open poll has at least one row in the table of in-flight requests, which limits them and times them out. A finished
//! poll gives its rows back, so a paused member does not fill the table. The values that open polls hold take no more memory
//! than one connection's replies may, plus one value.

use std::collections::BTreeMap;

use quorate_engine::Level;
use quorate_engine::ids::{EntryId, Epoch, GroupId, LogIndex, NodeId};
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::output::Token;
use quorate_engine::quorum::{QuorumConfig, ReadOptions, ReadPlan, ReadReply};
use quorate_engine::router::{Effect, Executor};

use crate::protocol::wire::{self, About, RefusalCode, RequestHead};
use crate::server::cpu::front::Front;
use crate::server::cpu::requests::failures::overload;
use crate::server::cpu::requests::origin::{InFlight, Origin};
use crate::server::cpu::requests::outcome::{Ending, Failed};
use crate::server::cpu::{Cpu, Task};

/// Marks an [`Op::Held`] that only a sound member may answer, and as a `GET`.
const POLL: Flags = Flags(1);

/// The open polls of one CPU.
#[derive(Debug)]
pub(crate) struct Polls {
    config: QuorumConfig,
    open: BTreeMap<u64, Poll>,
    /// Of the values in `open`.
    held_bytes: usize,
    last_number: u64,
    served: u64,
}

#[derive(Debug)]
struct Poll {
    origin: Origin,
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

impl Polls {
    pub(crate) fn new(config: QuorumConfig) -> Self {
        Self { config, open: BTreeMap::new(), held_bytes: 0, last_number: 0, served: 0 }
    }

    pub(super) fn set_config(&mut self, config: QuorumConfig) {
        self.config = config;
    }

    /// Takes the number of stale reads answered since the last call.
    pub(super) fn take_served(&mut self) -> u64 {
        core::mem::take(&mut self.served)
    }
}

/// Whether an [`Op::Held`] is part of a poll.
pub(crate) fn is_poll(command: &Command<'_>) -> bool {
    command.flags == POLL
}

impl Cpu {
    /// Starts a poll if the read is a stale one. Only the CPU on which a group lives is connected to all its members.
    pub(super) fn try_poll(&mut self, origin: Origin, task: &Task<'_>, key: &[u8], options: ReadOptions) -> bool {
        let (group, own) = (task.group, self.front.facts.node);
        let is_here = task.hops == 0 && self.front.facts.home_of(group) == self.front.id;
        let Some(active) = self.front.router.table().active(group).filter(|_| is_here) else { return false };
        let Ok(ReadPlan::Poll(need)) = self.front.polls.config.plan_read(active, options) else { return false };
        let mut nodes: Vec<NodeId> = active.members.iter().map(|member| member.node).collect();
        // The local replica may be enough.
        nodes.sort_by_key(|node| *node != own);

        let polls = &mut self.front.polls;
        polls.last_number += 1;
        let (number, newest) = (polls.last_number, (EntryId::START, Vec::new()));
        let (possible, requests) = (nodes.len(), Vec::new());
        let poll = Poll { origin, group, need, answered: 0, possible, newest, requests, is_overloaded: false };
        polls.open.insert(number, poll);
        for node in nodes {
            if !self.front.polls.open.contains_key(&number) {
                break;
            } else if node == own {
                self.answer_poll(Origin::Poll { number }, group, key);
            } else {
                self.front.send_poll(number, node, group, key);
            }
        }
        true
    }

    /// Answers a poll from this node's replica.
    pub(crate) fn answer_poll(&mut self, origin: Origin, group: GroupId, key: &[u8]) {
        let mut answer = Vec::new();
        self.engine.apply_acknowledged(group);
        match self.engine.poll(group, key, &mut AnswerSink::into(&mut answer)) {
            Some(id) => self.front.finish_read(origin, group, id, &answer),
            None => self.front.finish(origin, &no_answer()),
        }
    }
}

impl Front {
    fn send_poll(&mut self, number: u64, node: NodeId, group: GroupId, key: &[u8]) {
        let Some(conn) = self.conn_to_leader(node, group) else { return self.record_poll_answer(number, &no_answer()) };
        let origin = Origin::Poll { number };
        let in_flight = InFlight { origin, executor: Executor::Node(node), effect: Effect::None, group };
        let Some(request) = self.add_request(in_flight) else { return };
        self.polls.open.entry(number).and_modify(|poll| poll.requests.push(request));
        // The log shares this connection, so polls must not fill it.
        let has_room = !self.is_above_high_water(conn);
        let Some(buffer) = self.outbox.buffer(conn).ok().filter(|_| has_room) else {
            return self.complete(request, &Ending::Failed(overload("the connection to a replica")));
        };
        let mut command = Vec::new();
        Command { flags: POLL, ..Command::new(Op::Held, key) }.encode_into(&mut command);
        let level = Level::Commit.into();
        let head = RequestHead { number: request.0, level, hops: 1, timeout_us: 0, read_after: LogIndex(0) };
        wire::encode_request_bytes(buffer.as_vec(), About { group, epoch: Epoch(0) }, &head, &command);
    }

    /// Counts one member's answer or failure, and replies once the outcome is certain.
    pub(crate) fn record_poll_answer(&mut self, number: u64, ending: &Ending<'_>) {
        let Some(mut poll) = self.polls.open.remove(&number) else { return };
        self.polls.held_bytes -= poll.newest.1.len();
        match ending {
            Ending::Done { about, index, answer, .. } => {
                let id = EntryId { epoch: about.epoch, index: *index };
                if poll.answered == 0 || id > poll.newest.0 {
                    poll.newest = (id, answer.to_vec());
                }
                poll.answered += 1;
            }
            failure => {
                poll.possible -= 1;
                poll.is_overloaded |= matches!(failure, Ending::Failed(failed) if failed.code == RefusalCode::Overload);
            }
        }
        let is_open = poll.answered < poll.need && poll.possible >= poll.need;
        if is_open && self.polls.held_bytes <= self.budget.reply_bytes_max() / 2 {
            self.polls.held_bytes += poll.newest.1.len();
            self.polls.open.insert(number, poll);
            return;
        }
        let Poll { origin, group, need, possible, newest: (id, value), requests, is_overloaded, .. } = poll;
        for request in requests {
            self.router.complete(request);
        }
        if is_open || (possible < need && is_overloaded) {
            return self.finish(origin, &Ending::Failed(overload("the buffer for stale reads")));
        } else if possible < need {
            let text = format!(
                "NOQUORUM have {possible} need {need}: too few replicas of group {group} answered this node; lower R or \
                 see `quorate status`"
            );
            let failed = Failed::never(RefusalCode::NoQuorum, [possible as u64, need as u64], text);
            return self.finish(origin, &Ending::Failed(failed));
        }
        self.polls.served += 1;
        let mut answer = Vec::new();
        ReadReply::write_stale(&value, id.index, need, &mut AnswerSink::into(&mut answer));
        self.finish_read(origin, group, id, &answer);
    }
}

fn no_answer() -> Ending<'static> {
    Ending::Failed(Failed::never(RefusalCode::Unavailable, [0; 2], "UNAVAILABLE this replica cannot answer a poll"))
}
