//! Holds back the log messages that depend on a write which is not durable yet (K5).
//!
//! | Message | Waits until the disk has | Because |
//! |---|---|---|
//! | `Prepare` | The promise | A restarted node must not lead the same round again |
//! | `Promise` | The promise, and the log that it reports | It is a vote |
//! | `Accepted` | Its entries, in its round | It is a vote |
//! | `Accepted`, received | The same entries | OmniPaxos counts the leader's own vote with it |
//!
//! So whatever OmniPaxos calls decided is on the disks of a majority. A leader sends entries while it writes them: if it
//! crashes, it is a voter that has not accepted them. Election messages bind nobody, and overtake the others.
//!
//! # Invariants
//! Log messages leave in their order, and never on a later connection than the one they were meant for.
//!
//! # Bounds
//! A few messages per peer and buffered write. Repetitions of a message that still waits are dropped.

use std::collections::VecDeque;

use omnipaxos::ballot_leader_election::Ballot;
use omnipaxos::messages::Message;
use omnipaxos::messages::sequence_paxos::{PaxosMessage, PaxosMsg};

use super::entry::Entry;
use crate::base::ids::NodeId;

/// What a store would hold after a crash.
#[derive(Clone, Copy, Debug, Default)]
pub struct Durable {
    pub(super) promise: Ballot,
    pub(super) accepted_round: Ballot,
    /// The index behind the last entry. Within a round it only grows.
    pub(super) end: usize,
}

/// The messages that wait for the disk. For its methods, a `durable` of `None` means that every write is durable.
#[derive(Debug, Default)]
pub(super) struct Gate {
    incoming: VecDeque<PaxosMessage<Entry>>,
    outgoing: VecDeque<PaxosMessage<Entry>>,
}

impl Gate {
    /// Takes a received message, and returns it unless it is left to [`Self::pop_incoming`].
    pub(super) fn admit(&mut self, message: Message<Entry>) -> Option<Message<Entry>> {
        match message {
            Message::SequencePaxos(vote) if matches!(vote.msg, PaxosMsg::Accepted(_)) => {
                self.incoming.push_back(vote);
                None
            }
            other @ (Message::SequencePaxos(_) | Message::BLE(_)) => Some(other),
        }
    }

    /// Returns a received vote that may be counted. That of a fast follower does not hold up that of a slow one.
    pub(super) fn pop_incoming(&mut self, durable: Option<Durable>) -> Option<Message<Entry>> {
        let index = self.incoming.iter().position(|vote| may_pass(&vote.msg, durable))?;
        self.incoming.remove(index).map(Message::SequencePaxos)
    }

    /// Takes new outgoing messages, and returns all that may leave now.
    pub(super) fn release(&mut self, messages: Vec<Message<Entry>>, durable: Option<Durable>) -> Vec<Message<Entry>> {
        let ready_len = self.outgoing.iter().take_while(|held| may_pass(&held.msg, durable)).count();
        let mut ready: Vec<Message<Entry>> = self.outgoing.drain(..ready_len).map(Message::SequencePaxos).collect();
        for message in messages {
            match message {
                Message::SequencePaxos(new) if !self.outgoing.is_empty() || !may_pass(&new.msg, durable) => {
                    let last = self.outgoing.iter().rfind(|held| held.to == new.to);
                    if !last.is_some_and(|held| is_repetition(&held.msg, &new.msg)) {
                        self.outgoing.push_back(new);
                    }
                }
                other @ (Message::SequencePaxos(_) | Message::BLE(_)) => ready.push(other),
            }
        }
        ready
    }

    /// Drops what was meant for the previous connection to a node. The votes received on it stay true.
    pub(super) fn on_connected(&mut self, node: NodeId) {
        self.outgoing.retain(|held| held.to != u64::from(node.0));
    }
}

fn may_pass(message: &PaxosMsg<Entry>, durable: Option<Durable>) -> bool {
    let Some(Durable { promise, accepted_round, end }) = durable else { return true };
    match message {
        PaxosMsg::Prepare(prepare) => prepare.n <= promise,
        PaxosMsg::Promise(vote) => vote.n <= promise && (vote.n_accepted, vote.accepted_idx) <= (accepted_round, end),
        PaxosMsg::Accepted(vote) => (vote.n, vote.accepted_idx) <= (accepted_round, end),
        PaxosMsg::PrepareReq(_)
        | PaxosMsg::AcceptSync(_)
        | PaxosMsg::AcceptDecide(_)
        | PaxosMsg::NotAccepted(_)
        | PaxosMsg::Decide(_)
        | PaxosMsg::ProposalForward(_)
        | PaxosMsg::Compaction(_)
        | PaxosMsg::AcceptStopSign(_)
        | PaxosMsg::ForwardStopSign(_) => true,
    }
}

/// OmniPaxos repeats these on a timer. A second promise would make the leader synchronize the follower again.
fn is_repetition(held: &PaxosMsg<Entry>, new: &PaxosMsg<Entry>) -> bool {
    match (held, new) {
        (PaxosMsg::PrepareReq(held), PaxosMsg::PrepareReq(new)) => held.n == new.n,
        (PaxosMsg::Prepare(held), PaxosMsg::Prepare(new)) => held.n == new.n,
        (PaxosMsg::Promise(held), PaxosMsg::Promise(new)) => held.n == new.n,
        (_, _) => false,
    }
}

#[cfg(test)]
mod tests {
    use omnipaxos::messages::sequence_paxos::{Accepted, Prepare, PrepareReq, Promise};

    use super::*;

    fn ballot(n: u32) -> Ballot {
        Ballot::with(1, n, 0, 2)
    }

    fn durable(promise: u32, accepted_round: u32, end: usize) -> Option<Durable> {
        Some(Durable { promise: ballot(promise), accepted_round: ballot(accepted_round), end })
    }

    fn promise() -> PaxosMsg<Entry> {
        PaxosMsg::Promise(Promise {
            n: ballot(2),
            n_accepted: ballot(1),
            decided_idx: 0,
            accepted_idx: 5,
            log_sync: None,
        })
    }

    fn message(msg: PaxosMsg<Entry>) -> Message<Entry> {
        Message::SequencePaxos(PaxosMessage { from: 1, to: 2, msg })
    }

    #[test]
    fn a_vote_or_a_candidacy_waits_for_its_own_write_only() {
        let prepare = Prepare { n: ballot(2), decided_idx: 0, n_accepted: ballot(1), accepted_idx: 5 };
        let accepted = Accepted { n: ballot(2), accepted_idx: 5 };
        for (msg, before, after) in [
            (PaxosMsg::Prepare(prepare), durable(1, 1, 5), durable(2, 1, 5)),
            (promise(), durable(1, 1, 5), durable(2, 1, 5)),
            (promise(), durable(2, 1, 4), None),
            (PaxosMsg::Accepted(accepted), durable(2, 1, 9), durable(2, 2, 5)),
            (PaxosMsg::Accepted(accepted), durable(2, 2, 4), durable(2, 2, 5)),
        ] {
            let mut gate = Gate::default();
            assert!(gate.release(vec![message(msg)], before).is_empty());
            assert_eq!(gate.release(Vec::new(), after).len(), 1);
        }
    }

    #[test]
    fn held_messages_are_not_overtaken_nor_repeated_nor_sent_on_a_new_connection() {
        for (connected, sent_len) in [(3, 2), (2, 0)] {
            let mut gate = Gate::default();
            let messages = [promise(), promise(), PaxosMsg::PrepareReq(PrepareReq { n: ballot(2) })].map(message);
            assert!(gate.release(Vec::from(messages), durable(1, 1, 5)).is_empty());
            gate.on_connected(NodeId(connected));
            assert_eq!(gate.release(Vec::new(), None).len(), sent_len);
        }
    }
}
