//! The rules of quorum requests, for a leader on node 1 with peers on nodes 2 and 3, and W = 2.

use core::time::Duration;

use super::decision::{Body, Completion, Decision};
use super::reads::{EvaluatedRead, ReadFacts};
use super::writes::WriteFacts;
use super::*;
use crate::base::ids::{EntryId, Epoch, GroupId, Incarnation, NodeId, Slot};
use crate::base::slots::SlotRange;
use crate::config::{Config, Member};
use crate::group::Level;
use crate::group::output::Refusal;
use crate::group::replication::progress::{Peer, Progress, Tally};
use crate::machine::command::Op;
use crate::quorum::{QuorumError, ReadOptions, ReadQuorum, WriteQuorum, WriteReply, WriteState};

const G: GroupId = GroupId(0);
const NOW: Instant = Instant(100);
const LATER: Instant = Instant(101);
/// The entry of every request.
const ID: EntryId = EntryId { epoch: Epoch(1), index: LogIndex(5) };
const ONE: NewWrite =
    NewWrite { op: Op::Machine, level: Level::Commit, quorum: WriteQuorum::Count(1), is_inquiry: false };
const ALL: NewWrite = NewWrite { quorum: WriteQuorum::All, ..ONE };

struct Members {
    config: GroupConfig,
    peers: [Peer; 2],
    policy: QuorumPolicy,
}

impl Members {
    fn new() -> Self {
        let members = (1..=3).map(|node| Member { node: NodeId(node), incarnation: Some(Incarnation(1)) }).collect();
        let undecided = GroupConfig::undecided(G, SlotRange { first: Slot(0), last: Slot(1) });
        let peers = [2, 3].map(|node| {
            let mut peer = Peer::new(NodeId(node));
            peer.on_connected(Incarnation(1), LogIndex(0), Instant(0));
            peer.count(Incarnation(1));
            peer
        });
        let config = GroupConfig { leader: NodeId(1), members, write_quorum: 2, ..undecided };
        Self { config, peers, policy: QuorumPolicy::new(QuorumConfig::initial(3, 2)) }
    }

    fn ack(&mut self, node: usize, index: u64, sent: Instant) {
        self.peers[node - 2].on_ack(Tally::Current, LogIndex(index), sent, sent);
    }

    fn for_reads(&self) -> ReadFacts<'_> {
        let Self { config, peers, .. } = self;
        ReadFacts { now: NOW, config, peers, reachable: 3, next_write_quorum: None, trusts_lease: false }
    }

    fn for_writes(&self) -> WriteFacts<'_> {
        WriteFacts { me: NodeId(1), config: &self.config, peers: &self.peers, policy: Some(&self.policy) }
    }

    /// Returns reads with keys from 1 that need so many confirmations.
    fn reads(&self, needs: &[usize]) -> Reads {
        let mut reads = Reads::new();
        for (number, &need) in (1..).zip(needs) {
            let read = EvaluatedRead { need, key: b"k", value: b"v".to_vec(), id: ID, is_coherent: false };
            reads.add(&self.for_reads(), key(number), read);
        }
        reads
    }

    fn appended(&self, write: NewWrite) -> Writes {
        let mut writes = Writes::new();
        writes.add(NOW, key(1), ID, self.for_writes().plan(write).unwrap().unwrap());
        writes
    }

    fn applied(&self, write: NewWrite) -> Writes {
        let mut writes = self.appended(write);
        writes.answer_sink(ID.index).ok();
        writes
    }

    fn decide(&self, writes: &mut Writes) -> Option<Decision> {
        writes.next_decision(&self.for_writes(), NOW).map(|(_, decision)| decision)
    }
}

fn key(number: u64) -> WaiterKey {
    WaiterKey::for_test(number)
}

fn answer(body: Body) -> Decision {
    Decision::Answer(Completion { id: ID, is_coherent: false, body })
}

fn confirmed(acks: usize, repaired: &[u16], announcements: &[&str]) -> Decision {
    let repaired = repaired.iter().copied().map(NodeId).collect();
    let announcements = announcements.iter().map(|text| text.as_bytes().to_vec()).collect();
    answer(Body::Read { value: b"v".to_vec(), acks, repaired, announcements })
}

fn written(state: WriteState, acks: usize) -> Decision {
    answer(Body::Written(WriteReply { state, index: ID.index, acks, waited: Duration::ZERO }))
}

fn no_quorum(have: usize, need: usize) -> Decision {
    Decision::Refuse(Refusal::NoQuorum { group: G, have, need })
}

#[test]
fn only_a_member_that_holds_the_entry_and_echoes_a_later_append_confirms() {
    for (is_member, index, sent, confirms) in
        [(true, 5, LATER, true), (false, 5, LATER, false), (true, 4, LATER, false), (true, 5, NOW, false)]
    {
        let mut members = Members::new();
        let mut reads = members.reads(&[2]);
        members.peers[0].is_member = is_member;
        members.ack(2, index, sent);
        assert_eq!(reads.next_decision(&members.for_reads()).is_some(), confirms);
    }
}

#[test]
fn a_read_passes_one_that_needs_more_members_and_only_the_first_announces_its_repair() {
    let mut members = Members::new();
    let mut reads = members.reads(&[3, 2]);
    members.ack(2, 5, LATER);
    assert_eq!(reads.next_decision(&members.for_reads()), Some((key(2), confirmed(2, &[2], &["k 2"]))));
    assert_eq!(reads.next_decision(&members.for_reads()), None);
    members.ack(3, 5, LATER);
    assert_eq!(reads.next_decision(&members.for_reads()), Some((key(1), confirmed(3, &[2, 3], &[]))));
}

#[test]
fn a_read_needs_the_present_write_quorum_and_that_of_a_change() {
    let mut members = Members::new();
    let mut reads = members.reads(&[2]);
    members.peers[1].begin_next(Some(Incarnation(1)));
    members.ack(2, 5, LATER);
    let raised = GroupConfig { write_quorum: 3, ..members.config.clone() };
    assert_eq!(reads.next_decision(&ReadFacts { config: &raised, ..members.for_reads() }), None);
    assert_eq!(reads.next_decision(&ReadFacts { next_write_quorum: Some(2), ..members.for_reads() }), None);
    members.ack(3, 0, LATER);
    assert!(reads.next_decision(&ReadFacts { next_write_quorum: Some(2), ..members.for_reads() }).is_some());
}

#[test]
fn a_timeout_or_a_lost_quorum_refuses_only_unconfirmed_reads() {
    let mut members = Members::new();
    members.ack(2, 5, NOW);
    let mut reads = members.reads(&[3, 3, 2, 2]);
    members.ack(2, 5, LATER);
    let facts = ReadFacts { reachable: 1, ..members.for_reads() };
    assert_eq!(reads.time_out(&facts, key(2)), Some(no_quorum(2, 3)));
    assert_eq!(reads.time_out(&facts, key(2)), None);
    assert_eq!(reads.time_out(&facts, key(3)), Some(confirmed(2, &[], &[])));
    assert_eq!(reads.next_decision(&facts), Some((key(4), confirmed(2, &[], &[]))));
    assert_eq!(reads.next_decision(&facts), Some((key(1), no_quorum(1, 3))));
    assert_eq!(reads.len(), 0);
}

#[test]
fn a_default_read_does_not_wait_for_a_member_that_is_down() {
    let (members, cluster) = (Members::new(), QuorumConfig::new(3, 3, 2).unwrap());
    let facts = ReadFacts { reachable: 2, ..members.for_reads() };
    assert_eq!(facts.plan(cluster, ReadOptions::default()), Ok(2));
    assert_eq!(facts.plan(cluster, ReadOptions::new(ReadQuorum::All)), Ok(3));
    assert_eq!(facts.plan(cluster, ReadOptions::stale(ReadQuorum::Count(1))), Ok(2));
    assert!(facts.check_members(3).is_ok() && facts.check_members(4).is_err());
    assert!(ReadFacts { reachable: 1, ..facts }.check_members(2).is_err());
}

#[test]
fn a_read_causes_rounds_and_takes_capacity_until_it_ends() {
    let (mut reads, settings) = (Members::new().reads(&[3]), &Config::default().build().unwrap());
    assert_eq!(
        [NOW, NOW, LATER, Instant(102)].map(|now| reads.try_begin_round(settings, now)),
        [true, false, true, false]
    );
    assert_eq!(reads.next_round(settings), Some(LATER.saturating_add(settings.quorum_silence / 3)));
    assert!(reads.awaits_write_quorum(NOW) && !reads.awaits_write_quorum(LATER));
    assert!(reads.check_capacity(settings, settings.uncommitted_bytes_max()).is_err());
    reads.remove(key(1));
    assert!(reads.check_capacity(settings, settings.uncommitted_bytes_max()).is_ok());
    assert_eq!((reads.next_round(settings), reads.awaits_write_quorum(NOW)), (None, false));
}

#[test]
fn only_a_bare_write_is_answered_before_its_commit() {
    let members = Members::new();
    assert_eq!(members.decide(&mut members.appended(ONE)), Some(written(WriteState::Accepted, 1)));
    for write in [
        NewWrite { op: Op::Carry, ..ONE },
        NewWrite { level: Level::Sink, ..ONE },
        NewWrite { is_inquiry: true, ..ONE },
    ] {
        assert_eq!(members.decide(&mut members.appended(write)), None);
        assert_eq!(members.decide(&mut members.applied(write)), Some(written(WriteState::Committed, 2)));
    }
}

#[test]
fn an_invalid_quorum_stops_neither_a_settlement_nor_an_inquiry() {
    let (members, invalid) = (Members::new(), NewWrite { quorum: WriteQuorum::Count(4), ..ONE });
    let plan = |write| members.for_writes().plan(write).map(|plan| plan.is_some());
    assert_eq!(plan(invalid), Err(QuorumError::Write { replicas: 3 }));
    assert_eq!(plan(NewWrite { op: Op::Settle, level: Level::Decided, ..invalid }), Ok(true));
    assert_eq!(plan(NewWrite { is_inquiry: true, ..invalid }), Ok(true));
    assert_eq!([Level::Accepted, Level::Decided].map(|level| plan(NewWrite { level, ..ALL })), [Ok(false); 2]);
}

#[test]
fn a_failed_write_is_underreplicated_only_if_it_is_applied_and_lacks_copies() {
    let fail = |members: &Members, make: fn(&Members, NewWrite) -> Writes| {
        let facts = members.for_writes();
        [make(members, ALL).time_out(&facts, NOW, key(1)).unwrap(), make(members, ALL).give_up(&facts, key(1)).unwrap()]
    };
    let (mut members, short) = (Members::new(), || answer(Body::Underreplicated { have: 2, need: 3 }));
    members.ack(2, 5, NOW);
    assert_eq!(fail(&members, Members::appended), [ID; 2].map(Decision::Unknown));
    assert_eq!(fail(&members, Members::applied), [short(), short()]);
    members.ack(3, 5, NOW);
    assert_eq!(fail(&members, Members::applied), [written(WriteState::Committed, 3), Decision::Unknown(ID)]);
}

#[test]
fn a_write_that_needs_more_copies_than_there_are_members_ends_when_it_is_applied() {
    let mut members = Members::new();
    members.ack(2, 5, NOW);
    assert_eq!(members.decide(&mut members.applied(ALL)), None);
    members.config.members.pop();
    assert_eq!(members.decide(&mut members.appended(ALL)), None);
    assert_eq!(members.decide(&mut members.applied(ALL)), Some(answer(Body::Underreplicated { have: 2, need: 3 })));
}

#[test]
fn a_write_that_did_not_set_its_key_keeps_its_answer_and_waits_for_readers_unless_it_fails() {
    let (members, mut error) = (Members::new(), Vec::new());
    AnswerSink::into(&mut error).error("FENCED");
    let fenced = || {
        let mut writes = members.appended(NewWrite { level: Level::Coherent, ..ONE });
        writes.answer_sink(ID.index).whole(&error);
        writes
    };
    assert_eq!(fenced().give_up(&members.for_writes(), key(1)), Some(answer(Body::Other(error.clone()))));
    let Some(Decision::Answer(completion)) = members.decide(&mut fenced()) else { panic!("no answer") };
    assert!(completion.awaits_readers(LogIndex(4)) && !completion.awaits_readers(ID.index));
    assert_eq!(completion.body, Body::Other(error));
}

#[test]
fn a_learner_counts_for_the_size_of_its_zone_but_not_as_a_copy() {
    let mut members = Members::new();
    let [local, each] = [WriteQuorum::Local, WriteQuorum::Each].map(|quorum| NewWrite { quorum, ..ONE });
    assert_eq!(members.for_writes().plan(each), Err(QuorumError::NoZone { node: NodeId(1) }));
    let zones = [(1, "a"), (2, "b"), (3, "b")].map(|(node, zone)| (NodeId(node), zone.to_owned()));
    members.policy = members.policy.with_zones(zones);
    assert_eq!(members.decide(&mut members.appended(local)), Some(written(WriteState::Accepted, 1)));
    members.ack(2, 5, NOW);
    members.ack(3, 5, NOW);
    assert_eq!(members.decide(&mut members.applied(each)), Some(written(WriteState::Committed, 3)));
    members.peers[1].is_member = false;
    assert_eq!(members.decide(&mut members.applied(each)), None);
}

#[test]
fn a_timed_round_lasts_from_an_append_until_all_reachable_members_have_echoed_it() {
    let (mut members, mut timer) = (Members::new(), RoundTimer::default());
    let mut advance = |peers: &[Peer]| {
        let facts = RoundFacts { group: G, peers, reachable: 2, last: ID.index, is_serving: true, wants_lease: false };
        (facts.advance(&mut timer, NOW), timer.take_finished().is_some())
    };
    assert_eq!(advance(&members.peers), (false, false));
    members.peers[0].progress = Progress::Replicate { next: ID.index };
    assert_eq!(advance(&members.peers), (true, false));
    assert_eq!(advance(&members.peers), (false, false));
    members.ack(2, 5, NOW);
    assert_eq!(advance(&members.peers), (false, true));
}
