//! Queues the inputs that write to the core's store, so that heartbeats and election messages overtake them.
//!
//! A core node that was paused finds many log messages in one read, and each costs a write or a pass over the groups. Its host handles one per turn, and
//! sends and reads heartbeats in between.
//!
//! # Invariants
//! Log messages keep their order, among themselves and with inputs about connections, stores and core configurations.
//!
//! # Bounds
//! `MESSAGES_MAX` log messages; one more makes the oldest due at once.

use std::collections::VecDeque;

use omnipaxos::messages::Message;

use super::CoreInput;
use crate::base::planted;

/// Several seconds of the busiest log.
const MESSAGES_MAX: usize = 1024;

/// The log messages that a core node has received but not handled.
#[derive(Debug, Default)]
pub(super) struct Backlog(VecDeque<CoreInput>);

impl Backlog {
    /// Takes an input, and returns those that must be handled now, in order.
    pub(super) fn push(&mut self, input: CoreInput) -> Vec<CoreInput> {
        let kept_len = match &input {
            _ if planted::is(planted::UNDAMPED_RECOVERY) => 0,
            CoreInput::Message { message, .. } if matches!(**message, Message::SequencePaxos(_)) => MESSAGES_MAX,
            CoreInput::Connected(_) | CoreInput::Standing { .. } | CoreInput::CoreConfig { .. } => 0,
            CoreInput::Message { .. }
            | CoreInput::Heartbeat(_)
            | CoreInput::Gone(_)
            | CoreInput::Ask { .. }
            | CoreInput::Register { .. }
            | CoreInput::Operate { .. } => return vec![input],
        };
        self.0.push_back(input);
        self.0.drain(..self.0.len().saturating_sub(kept_len)).collect()
    }

    pub(super) fn pop(&mut self) -> Option<CoreInput> {
        self.0.pop_front()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use omnipaxos::messages::ballot_leader_election::{BLEMessage, HeartbeatMsg, HeartbeatRequest};
    use omnipaxos::messages::sequence_paxos::{Compaction, PaxosMessage, PaxosMsg};

    use super::*;
    use crate::base::ids::NodeId;
    use crate::control::consensus::{CoreConfigId, Entry};

    fn input(message: Message<Entry>) -> CoreInput {
        CoreInput::Message { from: NodeId(2), core_config: CoreConfigId::default(), message: Box::new(message) }
    }

    fn log_message(number: usize) -> CoreInput {
        input(Message::SequencePaxos(PaxosMessage {
            from: 2,
            to: 1,
            msg: PaxosMsg::Compaction(Compaction::Trim(number)),
        }))
    }

    #[track_caller]
    fn assert_due(backlog: &mut Backlog, input: CoreInput, due: &[CoreInput]) {
        assert_eq!(format!("{:?}", backlog.push(input)), format!("{due:?}"));
    }

    #[test]
    fn an_election_message_overtakes_log_messages_but_a_new_connection_does_not() {
        let msg = HeartbeatMsg::Request(HeartbeatRequest { round: 1 });
        let (election, connected) =
            (input(Message::BLE(BLEMessage { from: 2, to: 1, msg })), CoreInput::Connected(NodeId(2)));
        let mut backlog = Backlog::default();
        (0..2).for_each(|number| assert_due(&mut backlog, log_message(number), &[]));
        assert_due(&mut backlog, election.clone(), &[election]);
        assert_due(&mut backlog, connected.clone(), &[log_message(0), log_message(1), connected]);
    }

    #[test]
    fn a_full_backlog_releases_its_oldest_message() {
        let mut backlog = Backlog::default();
        (0..MESSAGES_MAX).for_each(|number| assert_due(&mut backlog, log_message(number), &[]));
        assert_due(&mut backlog, log_message(MESSAGES_MAX), &[log_message(0)]);
    }
}
