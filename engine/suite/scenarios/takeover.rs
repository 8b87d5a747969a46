//! Takeovers and changes of members, as decided by the consistent core.

use quorate_engine::config::{Config, GroupConfig, Member};
use quorate_engine::control::record::{Ask, Record};
use quorate_engine::engine::{Engine, Input};
use quorate_engine::ids::{EntryId, Epoch, Incarnation, LogIndex, NodeId, ReplicaId};
use quorate_engine::machine::answer::Answer;
use quorate_engine::message::{Append, Envelope, Message, StreamId};
use quorate_engine::output::{Event, Output, Refusal};
use quorate_engine::slots::SlotMap;
use quorate_engine::testing::cluster::{Cluster, End};
use quorate_engine::time::Instant;
use quorate_engine::{GroupState, Standing};

use crate::support::{A, B, C, Calls, G, get, set, short_log, start};

mod losses;
mod round_trips;
mod snapshots;

fn three() -> Cluster {
    start(3, 3, 2, short_log(64))
}

#[track_caller]
fn assert_leads(cluster: &Cluster, node: NodeId) {
    assert_eq!(cluster.status(node, G).state, GroupState::Serving);
    assert_eq!((cluster.record(G).active().leader, cluster.record(G).pending()), (node, None));
}

fn replica(cluster: &Cluster, node: NodeId) -> ReplicaId {
    let active = cluster.record(G).active();
    ReplicaId { node, incarnation: active.incarnation_of(node).expect("a member") }
}

#[test]
fn a_group_starts_with_the_registered_incarnations() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    assert_leads(&cluster, A);
    let status = cluster.status(A, G);
    assert_eq!((status.epoch, status.last), (Epoch(1), LogIndex(2)), "a VIEW entry and the write");
    cluster.check();
}

/// All earlier updates were lost.
#[test]
fn one_update_can_both_form_a_group_and_change_it() {
    let me = ReplicaId { node: A, incarnation: Incarnation(1) };
    let slots = SlotMap::new(1).expect("in range").slots_of(G);
    let (members, write_quorum) = (vec![Member::from(me)], 1);
    let first =
        GroupConfig { epoch: Epoch(1), leader: A, members: members.clone(), ..GroupConfig::undecided(G, slots) };
    let mut record = Record::new(first);
    let change = record.change_live(Epoch(1), me, members, write_quorum).expect("it leads");
    let settings = short_log(64).build().expect("valid settings");
    let mut engine = Engine::new(settings, me, vec![GroupConfig::undecided(G, slots)]);
    engine.set_containing(false);
    let update = record.config_update();
    let now = Instant(1_000_000_000);
    let mut asks = Vec::new();
    let mut note = |output: Output<'_>| {
        if let Output::Ask { ask, .. } = output {
            asks.push(ask);
        }
    };
    engine.handle(now, Input::ConfigUpdate { group: G, update: &update }).for_each(&mut note);
    engine.end_turn(now).for_each(&mut note);
    assert_eq!(asks, [Ask::Activate { epoch: change }]);
}

#[test]
fn a_non_member_gets_no_promise() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    // An unknown incarnation of C.
    let outsider = ReplicaId { node: C, incarnation: Incarnation(99) };
    let far = Epoch(1 << 40);
    for node in [A, B] {
        let append = Append {
            stream: StreamId::LIVE,
            prev: EntryId { epoch: Epoch(0), index: LogIndex(0) },
            commit: LogIndex(0),
            sent: Instant(1),
            entries: &[],
        };
        for message in [Message::Seal, Message::Append(append)] {
            let envelope = Envelope { from: outsider, group: G, epoch: far, message };
            drop(cluster.engine_mut(node).handle(Instant(2_000_000_000), Input::Message(envelope)));
        }
    }
    cluster.write(b"x", b"2");
    assert_leads(&cluster, A);
    cluster.check();
}

#[test]
fn a_new_leader_has_every_acknowledged_write() {
    let mut cluster = three();
    // C misses all writes, and then takes over.
    cluster.pause(C);
    for number in 0..50_u8 {
        cluster.write(&[b'k', number], &[number]);
    }
    cluster.resume(C);
    cluster.drop_messages(A, C);
    cluster.crash(A);
    cluster.take_over(G, C);
    cluster.run_for(150);
    assert_leads(&cluster, C);
    for number in 0..50_u8 {
        assert_eq!(cluster.read(&[b'k', number]).as_bytes(), [number]);
    }
    cluster.check();
}

#[test]
fn the_best_log_is_fetched_however_small_the_pieces_are() {
    // Each piece takes longer than the retry interval.
    let config = Config { append_bytes_max: 256, ask_again: core::time::Duration::from_millis(1), ..short_log(64) };
    let mut cluster = start(3, 3, 2, config);
    cluster.pause(C);
    for number in 0..40_u8 {
        cluster.write(&[b'k', number], &[number; 100]);
    }
    cluster.resume(C);
    cluster.drop_messages(A, C);
    cluster.crash(A);
    cluster.take_over(G, C);
    let mut steps = 0;
    while cluster.status(C, G).last < LogIndex(41) {
        // The timer fires before the replies arrive.
        cluster.tick(2);
        cluster.end_turn(C);
        while cluster.deliver(C, B) {}
        while cluster.deliver(B, C) {}
        steps += 1;
        assert!(steps < 100, "the fetch never ends: {:?}", cluster.status(C, G));
    }
    cluster.run_for(150);
    assert_leads(&cluster, C);
    cluster.check();
}

#[test]
fn a_sealed_leader_neither_answers_nor_acknowledges_any_more() {
    let mut cluster = three();
    cluster.write(b"x", b"old");
    cluster.take_over(G, B);
    // Only B's seal reaches A.
    cluster.end_turn(B);
    assert!(cluster.deliver(B, A));
    let (late_write, late_read) = (cluster.submit_to(A, set(b"x", b"new")), cluster.submit_to(A, get(b"x")));
    for late in [late_write, late_read] {
        assert_eq!(cluster.end(late), Some(&End::Refused(Refusal::NotLeader { group: G, leader: B })));
    }
    assert!(cluster.events().contains(&(A, Event::Deposed { group: G, epoch: Epoch(1) })));
    cluster.run_for(150);
    assert_leads(&cluster, B);
    cluster.check();
}

#[test]
fn a_new_leader_does_not_serve_before_the_old_leases_expire() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    // A does not know that it is deposed, and may serve reads until its lease ends.
    cluster.isolate(A);
    cluster.take_over(G, B);
    let mut both = 0;
    for _ in 0..300 {
        cluster.run_for(1);
        let (at_a, at_b) = (cluster.submit_to(A, get(b"x")), cluster.submit_to(B, get(b"x")));
        let is_answered = |token| matches!(cluster.end(token), Some(End::Done(..)));
        both += usize::from(is_answered(at_a) && is_answered(at_b));
    }
    assert_eq!(both, 0, "two leaders answered at the same time");
    assert_leads(&cluster, B);
    cluster.check();
}

/// A sealed leader serves no reads, whatever its lease.
#[test]
fn a_takeover_from_a_healthy_leader_waits_for_no_lease() {
    for first in [A, C] {
        let mut cluster = three();
        cluster.write(b"k", b"1");
        cluster.take_over(G, B);
        // The other member's reply suffices to adopt a log; the leader's may come before or after it.
        cluster.end_turn(B);
        assert!(cluster.deliver(B, first) && cluster.deliver(first, B));
        cluster.settle();
        assert_leads(&cluster, B);
        let read = cluster.submit_to(B, get(b"k"));
        cluster.settle();
        assert_eq!(cluster.answer(read), Answer::Bulk(b"1"));
    }
}

#[test]
fn a_follower_without_its_memory_is_counted_again_when_it_has_the_log() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    cluster.restart(C);
    cluster.settle();
    cluster.write(b"y", b"2");
    cluster.run_for(50);
    let members = cluster.status(A, G).members;
    assert!(members.iter().all(|member| matches!(member.standing, Standing::Leader | Standing::Voter)), "{members:?}");
    assert!(cluster.status(A, G).epoch > Epoch(1));
    // It counts toward the quorum again.
    cluster.crash(B);
    cluster.write(b"z", b"3");
    cluster.check();
}

/// All followers may fail, in any order, as long as the leader lives.
#[test]
fn both_followers_lose_their_memory_and_nothing_is_lost() {
    let mut cluster = three();
    for number in 0..20_u8 {
        cluster.write(&[b'k', number], &[number]);
    }
    cluster.crash(B);
    cluster.crash(C);
    let refused = cluster.set(b"x", b"1");
    assert!(matches!(cluster.end(refused), Some(End::Refused(Refusal::NoQuorum { have: 1, need: 2, .. }))));
    cluster.restart(B);
    cluster.restart(C);
    cluster.run_for(200);
    cluster.write(b"x", b"2");
    cluster.crash(A);
    cluster.take_over(G, C);
    cluster.run_for(200);
    assert_leads(&cluster, C);
    for number in 0..20_u8 {
        assert_eq!(cluster.peek(C, &[b'k', number]), [number]);
    }
    cluster.check();
}

/// A follower that has forgotten its acknowledgements must not help to elect a replica that lacks those entries.
#[test]
fn a_replica_that_has_lost_its_memory_does_not_count_for_a_seal() {
    let mut cluster = three();
    cluster.pause(C);
    cluster.write(b"x", b"only A and B have it");
    cluster.isolate(A);
    cluster.restart(B);
    cluster.resume(C);
    cluster.take_over(G, C);
    cluster.run_for(500);
    assert_eq!(cluster.status(C, G).state, GroupState::TakingOver, "B is a new incarnation and A is unreachable");
    cluster.heal();
    cluster.run_for(300);
    assert_leads(&cluster, C);
    assert_eq!(cluster.peek(C, b"x"), b"only A and B have it");
    cluster.check();
}

#[test]
fn members_go_from_three_to_four_and_back_while_writes_go_on() {
    let mut cluster = start(4, 3, 2, short_log(64));
    cluster.write(b"x", b"1");
    let fourth = NodeId(4);
    let in_flight = cluster.set(b"y", b"2");
    cluster.change_members(G, &[A, B, C, fourth]);
    cluster.run_for(50);
    cluster.assert_done(in_flight);
    assert_eq!(cluster.record(G).active().members.len(), 4);
    assert_eq!(cluster.peek(fourth, b"y"), b"2");
    cluster.change_members(G, &[A, B, fourth]);
    cluster.run_for(50);
    assert_eq!(cluster.record(G).active().members.len(), 3);
    cluster.crash(B);
    cluster.write(b"z", b"3");
    cluster.check();
}

#[test]
fn a_change_that_another_one_supersedes_acknowledges_nothing() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    cluster.take_over(G, B);
    cluster.end_turn(B);
    cluster.take_over(G, C);
    cluster.run_for(200);
    assert_leads(&cluster, C);
    assert_eq!(
        cluster.status(B, G).state,
        GroupState::Following { leader: cluster.record(G).active().leader_replica() }
    );
    let epochs: Vec<(NodeId, u64)> = cluster
        .events()
        .iter()
        .filter_map(|(node, event)| match event {
            Event::Serving { epoch, .. } => Some((*node, epoch.0)),
            _ => None,
        })
        .collect();
    assert_eq!(epochs, [(A, 1), (C, 3)], "no leader served in epoch 2");
    cluster.check();
}

#[test]
fn an_idle_leader_that_gets_a_write_has_not_lost_its_quorum() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    cluster.run_for(1_000);
    cluster.set(b"x", b"2");
    cluster.end_turn(A);
    assert_eq!(cluster.unled(A), [], "it has only just begun to wait");
    cluster.tick(50);
    cluster.settle();
    assert_eq!(cluster.unled(A), []);
    cluster.check();
}

#[test]
fn a_settled_group_is_reviewed_again_when_it_loses_its_quorum() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    for expected in [(vec![], true), (vec![G, G], false)] {
        let now = cluster.now();
        assert_eq!(cluster.engine_mut(A).review_leaders(now), expected);
        cluster.isolate(A);
        cluster.run_for(300);
    }
}

#[test]
fn a_leader_that_reaches_too_few_members_reports_it() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    cluster.isolate(A);
    cluster.run_for(150);
    assert_eq!(cluster.unled(A), [], "its lease has only just run out");
    cluster.run_for(150);
    assert_eq!(cluster.unled(A), [G]);
    cluster.heal();
    cluster.run_for(10);
    assert_eq!(cluster.unled(A), []);
    cluster.check();
}

/// B's acknowledgement is delayed. Meanwhile C takes over and has B truncate the entry. Then the core appoints A again.
#[test]
fn an_acknowledgement_from_before_a_change_does_not_count_after_it() {
    let mut cluster = start(3, 3, 3, short_log(64));
    cluster.pause(C);
    cluster.set(b"x", b"1");
    cluster.end_turn(A);
    assert!(cluster.deliver(A, B));
    cluster.drop_messages(A, C);
    cluster.resume(C);
    cluster.take_over(G, C);
    cluster.end_turn(C);
    cluster.end_turn(C);
    while cluster.deliver(C, B) | cluster.deliver(B, C) {}
    assert_eq!(cluster.status(B, G).last, LogIndex(2));
    cluster.drop_messages(C, A);
    cluster.drop_messages(B, C);
    cluster.change_members(G, &[A, B, C]);
    cluster.run_for(100);
    assert_leads(&cluster, A);
    assert_eq!(cluster.status(A, G).epoch, Epoch(3));
    cluster.write(b"y", b"2");
    cluster.check();
}

#[test]
fn a_change_for_which_the_leader_is_a_quorum_needs_no_reply() {
    let mut cluster = start(2, 2, 1, short_log(64));
    cluster.crash(B);
    cluster.change_members(G, &[A]);
    cluster.settle();
    assert_leads(&cluster, A);
    assert_eq!(cluster.record(G).active().members.len(), 1);
    cluster.write(b"x", b"1");
    cluster.check();
}

#[test]
fn a_request_to_the_core_is_retried_by_a_timer_and_not_on_every_reply() {
    let mut cluster = three();
    cluster.restart(C);
    for _ in 0..10 {
        cluster.set(b"x", b"1");
        cluster.end_turn(A);
        while [(A, B), (B, A), (A, C), (C, A)].into_iter().any(|(from, to)| cluster.deliver(from, to)) {}
    }
    let (epoch, learner) = (Epoch(1), cluster.record(G).learners()[0]);
    assert_eq!(cluster.asks(), [(A, Ask::Promote { epoch, learner })]);
    cluster.tick(20);
    cluster.end_turn(A);
    assert_eq!(cluster.asks().len(), 2);
    cluster.check();
}

#[test]
fn a_learner_outside_the_placement_is_not_promoted() {
    let mut cluster = three();
    cluster.restart(C);
    // Otherwise it would free the group, and not catch up.
    cluster.withhold_updates(C);
    cluster.place(G, &[A, B]);
    for _ in 0..10 {
        cluster.set(b"x", b"1");
        cluster.end_turn(A);
        while [(A, B), (B, A), (A, C), (C, A)].into_iter().any(|(from, to)| cluster.deliver(from, to)) {}
    }
    assert_eq!(cluster.asks(), []);
    // Now it is placed, and already has the log.
    cluster.place(G, &[A, B, C]);
    let (epoch, learner) = (Epoch(1), cluster.record(G).learners()[0]);
    assert_eq!(cluster.asks(), [(A, Ask::Promote { epoch, learner })]);
    cluster.check();
}

/// The replica with the best log dies half way through the fetch. The candidate then holds more than any other.
#[test]
fn a_candidate_knows_how_much_it_has_fetched() {
    let [d, e] = [4, 5].map(NodeId);
    // The test decides which followers get which entries.
    let config = Config { append_bytes_max: 256, batch_interval: core::time::Duration::ZERO, ..short_log(64) };
    let mut cluster = start(5, 5, 3, config);
    cluster.pause(C);
    for number in 0..10_u8 {
        cluster.write(&[b'k', number], &[number; 100]);
    }
    cluster.pause(d);
    cluster.pause(e);
    for number in 10..30_u8 {
        cluster.set(&[b'k', number], &[number; 100]);
    }
    cluster.settle();
    for node in [C, d, e] {
        cluster.drop_messages(A, node);
        cluster.resume(node);
    }
    cluster.crash(A);
    cluster.take_over(G, C);
    while cluster.status(C, G).last < LogIndex(20) {
        cluster.tick(20);
        cluster.end_turn(C);
        while cluster.deliver(C, B) {}
        while cluster.deliver(C, d) {}
        while cluster.deliver(d, C) {}
        assert!(cluster.deliver(B, C), "the fetch has stalled: {:?}", cluster.status(C, G));
    }
    cluster.crash(B);
    cluster.run_for(300);
    assert_leads(&cluster, C);
    cluster.check();
}

#[test]
fn an_update_that_finds_the_log_full_is_retried() {
    // There are 16 segments, and none is freed before its entries commit.
    let config =
        Config { log_bytes: 4 << 10, segment_bytes: 256, key_bytes_max: 64, value_bytes_max: 128, ..short_log(64) };
    let cluster = Cluster::start(2, 33, 2, 2, config);
    let waiting = |node| cluster.engine(node).status().iter().filter(|group| group.last == LogIndex(0)).count();
    assert_eq!(waiting(A), 17, "one that it leads, and 16 without entries from their leader");
    assert!(cluster.engine(A).wake_at().is_some());
}
