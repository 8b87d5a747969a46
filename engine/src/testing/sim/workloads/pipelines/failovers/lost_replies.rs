//! Stories in which a connection between nodes breaks while the leader's reply to some kind of request is due.

use super::{ANSWERED_BY_RECEIPT, RESENT, Story, run_until};
use crate::group::Level;
use crate::machine::answer::Answer;
use crate::machine::command::{Command, Flags, Op};
use crate::machine::extension::quorum::QuorumCommand;
use crate::machine::leases::lease::LeaseVerb;
use crate::quorum::{WriteQuorum, WriteReply};
use crate::shard::sink::Wanted;
use crate::shard::{Chain, Failed, KeyRules, SinkMode};
use crate::testing::collections::Counting;
use crate::testing::sim::Event;
use crate::testing::sim::node::Inbound;
use crate::testing::sim::plan::MS;
use crate::testing::sim::routing::{Frame, Operation, Outcome};
use crate::testing::sim::workloads::pipelines::{LEASE_WAIT_NS, Pending};

/// A key record that no read checks. It keeps the outcomes.
const UNREAD: usize = 1;

fn is_reply(event: &Event) -> bool {
    matches!(event, Event::Frame(carried) if matches!(carried.to_inbound(), Inbound::Frame(_, Frame::Reply(..))))
}

impl Story {
    pub(super) fn key(&self) -> String {
        self.sim.pipelines.names.key("p0")
    }

    /// Returns the client's next request, whose outcome is kept unchecked.
    pub(super) fn operation(&mut self, command: &Command<'_>) -> Operation {
        let (client, writes) = (&mut self.sim.pipelines.clients[0], &mut self.sim.pipelines.keys[UNREAD].writes);
        let (sequence, mut bytes) = (client.first + client.pending.len() as u64, Vec::new());
        client.pending.push_back(Pending::Write { key: UNREAD, byte: writes.len() });
        writes.push((sequence, None));
        command.encode_into(&mut bytes);
        let (level, chain, later_parts) = (Level::Commit, Chain::NONE, Vec::new());
        Operation {
            client: 0,
            sequence,
            bytes,
            level,
            chain,
            is_tracked: false,
            is_ordered: false,
            later_parts,
            leaves_after_ns: None,
        }
    }

    pub(super) fn submit(&mut self, command: &Command<'_>) {
        let operation = self.operation(command);
        self.sim.deliver(self.node, Inbound::Operations(vec![operation]));
        self.wait(MS / 10);
    }

    /// Has the requests on their way reach the leader in one turn.
    fn deliver_together(&mut self) {
        self.sim.plan.turn_inputs_min = usize::MAX;
        for next in core::mem::take(&mut self.sim.queue).into_sorted_vec().into_iter().rev() {
            if let Event::Frame(carried) = &*next.0.event {
                self.sim.deliver(self.leader, carried.to_inbound());
            } else {
                self.sim.queue.push(next);
            }
        }
    }

    /// Drops the next replies of the leader, and breaks their connection.
    fn lose_replies(&mut self, count: usize) {
        let mut lost_count = 0;
        while lost_count < count {
            run_until(&mut self.sim, |sim| sim.queue.iter().any(|next| is_reply(&next.0.event)));
            let len = self.sim.queue.len();
            self.sim.queue.retain(|next| !is_reply(&next.0.event));
            lost_count += len - self.sim.queue.len();
        }
        self.sim.end_connection(self.node, self.leader);
    }

    pub(super) fn outcome(&mut self, number: usize) -> Outcome {
        run_until(&mut self.sim, |sim| sim.pipelines.is_idle());
        self.sim.pipelines.keys[UNREAD].writes[number].1.clone().unwrap()
    }

    fn answer(&mut self, number: usize) -> Vec<u8> {
        let outcome = self.outcome(number);
        let Outcome::Done(_, answer) = outcome else { panic!("{outcome:?}") };
        answer
    }

    fn assert_answered_by_receipt(&self) {
        assert!(self.has_reached(ANSWERED_BY_RECEIPT) && !self.has_reached(RESENT));
    }
}

#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn a_script_without_effect_has_a_receipt_if_a_write_follows_it() {
    let mut story = Story::at_follower();
    let key = story.key();
    // With a read lease, the script needs no entry.
    story.send(0);
    run_until(&mut story.sim, |sim| sim.pipelines.is_idle());
    story.submit(&Counting::Read.of(&key).command());
    story.submit(&Counting::Add.of(&key).command());
    story.deliver_together();
    story.lose_replies(2);
    assert!(matches!(Answer::read(&story.answer(0)), Some((Answer::Int(0), _))));
    assert!(matches!(Answer::read(&story.answer(1)), Some((Answer::Int(1), _))));
    story.assert_answered_by_receipt();
}

#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn a_read_that_is_sent_again_does_not_see_the_write_behind_it() {
    let mut story = Story::at_follower();
    let key = story.key();
    story.submit(&Command::new(Op::Get, key.as_bytes()));
    story.submit(&Command { value: b"later", ..Command::new(Op::Set, key.as_bytes()) });
    story.lose_replies(1);
    assert!(matches!(Answer::read(&story.answer(0)), Some((Answer::Nil, _))));
    assert!(matches!(Answer::read(&story.answer(1)), Some((Answer::Ok, _))));
}

#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn a_quorum_write_in_doubt_gets_its_reply() {
    let mut story = Story::at_follower();
    let key = story.key();
    story.submit(&QuorumCommand::Set { key: key.as_bytes(), value: b"v", quorum: WriteQuorum::All }.encode().command());
    story.lose_replies(1);
    assert_eq!(WriteReply::parse(&story.answer(0)).unwrap().acks, 3);
    story.assert_answered_by_receipt();
}

#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn a_lease_request_in_doubt_gets_its_grant() {
    for time in [0, LEASE_WAIT_NS] {
        let mut story = Story::at_follower();
        let (key, flags, number) = (story.key(), Flags(LeaseVerb::Grant as u8), 60 * LEASE_WAIT_NS);
        story.submit(&Command { flags, value: b"holder", number, time, ..Command::new(Op::Lease, key.as_bytes()) });
        story.lose_replies(1);
        assert!(matches!(Answer::read(&story.answer(0)), Some((Answer::Map { .. }, _))));
        story.assert_answered_by_receipt();
    }
}

#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn a_write_in_doubt_that_waits_for_the_database_ends_unknown() {
    let mut story = Story::at_follower();
    let (key, group) = (story.key(), story.group);
    let rules = KeyRules { sink: vec![(SinkMode::Group, Wanted::all())], ..KeyRules::default() };
    story.sim.nodes.get_mut(&story.leader).unwrap().shard.as_mut().unwrap().replace_rules(rules);
    story.submit(&Command { value: b"v", ..Command::new(Op::Set, key.as_bytes()) });
    let leader = story.leader;
    run_until(&mut story.sim, |sim| sim.nodes[&leader].shard.as_ref().unwrap().has_held(group));
    story.sim.end_connection(story.node, leader);
    let outcome = story.outcome(0);
    let Outcome::Failed(Failed { may_have_run: true, text, .. }) = &outcome else { panic!("{outcome:?}") };
    assert!(text.starts_with("UNKNOWN the write has taken effect"), "{text}");
}
