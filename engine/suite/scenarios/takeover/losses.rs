//! Accepted losses: too many members have lost their data, and an operator continues with the rest.

use quorate_engine::GroupState;
use quorate_engine::config::Config;
use quorate_engine::control::state::JUMP;
use quorate_engine::ids::NodeId;
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::output::Event;
use quorate_engine::testing::cluster::{Cluster, End};

use super::{assert_leads, three};
use crate::support::{A, B, C, Calls, D, E, G, get, set, short_log, start};

#[test]
fn a_survivor_serves_its_data_once_the_loss_is_accepted() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    let before = cluster.status(A, G).last;
    cluster.restart(A);
    cluster.restart(B);
    cluster.run_for(500);
    let token = cluster.submit_to(C, get(b"x"));
    cluster.settle();
    assert!(matches!(cluster.end(token), Some(End::Refused(_))), "there is no leader: {:?}", cluster.end(token));
    cluster.accept_loss(G, &[C, A]);
    cluster.run_for(99);
    assert_ne!(cluster.status(C, G).state, GroupState::Serving, "an unreported lease may still run");
    cluster.run_for(1);
    assert_leads(&cluster, C);
    assert_eq!(cluster.record(G).active().loss_gen, 1);
    assert_eq!(cluster.read(b"x"), "1");
    assert!(cluster.status(C, G).last > before);
    cluster.write(b"x", b"2");
    cluster.check();
}

#[test]
fn without_survivors_a_group_restarts_empty_in_a_later_epoch() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    [A, B, C].into_iter().for_each(|node| cluster.restart(node));
    cluster.run_for(500);
    let epoch = cluster.record(G).active().epoch;
    cluster.accept_loss(G, &[B, A, C]);
    cluster.run_for(100);
    assert_leads(&cluster, B);
    assert!(cluster.record(G).active().epoch > epoch, "entry ids are not reused");
    assert_eq!(cluster.read(b"x"), "nil");
    cluster.write(b"x", b"2");
    cluster.check();
}

/// Of five members, D misses `count` writes. E restarts, copies them and stays a learner.
fn learner_ahead_of_a_member(count: u8, config: Config) -> Cluster {
    let mut cluster = start(5, 5, 3, config);
    cluster.write(b"x", b"1");
    cluster.keep_learners();
    cluster.pause(D);
    for number in 0..count {
        cluster.write(b"x", &[number; 500]);
    }
    cluster.restart(E);
    cluster.run_for(20);
    cluster.drop_messages(A, D);
    let (learner, other) = (cluster.status(E, G), cluster.status(D, G));
    assert!(learner.commit > other.last, "{learner:?} {other:?}");
    cluster
}

/// Everything that A, B and C hold is lost.
fn three_are_lost(cluster: &mut Cluster) {
    [A, B, C].into_iter().for_each(|node| cluster.restart(node));
    cluster.resume(D);
    cluster.run_for(100);
}

#[track_caller]
fn assert_discards_and_follows(cluster: &mut Cluster, node: NodeId) {
    cluster.write(b"x", b"3");
    cluster.run_for(300);
    assert_eq!(cluster.peek(node, b"x"), b"3");
    assert!(
        cluster.reporters(|event| matches!(event, Event::Forgotten { .. })).contains(&node),
        "{:?}",
        cluster.events()
    );
    assert_no_malformed_message(cluster);
    cluster.check();
}

#[track_caller]
fn assert_no_malformed_message(cluster: &Cluster) {
    assert_eq!(cluster.reporters(|event| matches!(event, Event::Malformed { .. })), []);
}

#[test]
fn a_learner_ahead_of_the_leader_after_a_loss_discards_its_log() {
    let mut cluster = learner_ahead_of_a_member(1, short_log(64));
    three_are_lost(&mut cluster);
    cluster.accept_loss(G, &[D, A, E]);
    cluster.run_for(400);
    assert_leads(&cluster, D);
    assert_eq!(cluster.read(b"x"), "1", "the later write is lost");
    assert_discards_and_follows(&mut cluster, E);
}

/// The snapshot ends before the conflict, so E keeps its log. The conflicting entry follows in the snapshot's stream.
#[test]
fn a_replica_that_is_repaired_after_a_loss_discards_its_lost_entries() {
    let mut cluster = learner_ahead_of_a_member(1, short_log(64));
    three_are_lost(&mut cluster);
    assert!(cluster.engine_mut(E).inject_panic(G, false));
    cluster.end_turn(E);
    cluster.accept_loss(G, &[D, A, E]);
    cluster.run_for(400);
    assert_leads(&cluster, D);
    assert_discards_and_follows(&mut cluster, E);
}

/// E's log begins after the end of D's, so they have no conflicting entry.
#[test]
fn a_snapshot_of_lost_writes_is_discarded() {
    let mut cluster = learner_ahead_of_a_member(60, Config { log_bytes: 16 << 10, ..short_log(64) });
    assert!(cluster.events().iter().any(|(_, event)| matches!(event, Event::SnapshotInstalled { .. })));
    three_are_lost(&mut cluster);
    cluster.accept_loss(G, &[D, A, E]);
    cluster.run_for(400);
    assert_leads(&cluster, D);
    assert_discards_and_follows(&mut cluster, E);
}

/// E has `count` lost writes, restarts after so many steps, and then hears from the leader before the core.
/// Returns whether it stopped in the new epoch, and still with those writes.
fn restart_after_a_loss(step_count: usize, count: u8, config: Config) -> bool {
    let mut cluster = learner_ahead_of_a_member(count, config);
    three_are_lost(&mut cluster);
    cluster.pause(E);
    cluster.accept_loss(G, &[D, A, B]);
    cluster.run_for(400);
    cluster.resume(E);
    (0..step_count).for_each(|_| _ = cluster.step());
    let is_exposed = cluster.status(E, G).epoch == cluster.record(G).active().epoch && cluster.peek(E, b"x").len() > 1;
    let stopped = cluster.stop(E);
    cluster.withhold_updates(E);
    cluster.inherit_from(&stopped).expect("its own log");
    cluster.run_for(100);
    for _ in 0..2 * count {
        cluster.write(b"y", b"2");
    }
    cluster.run_for(100);
    cluster.deliver_updates(E);
    cluster.run_for(300);
    assert_eq!(cluster.reporters(|event| matches!(event, Event::Diverged { .. })), [], "{step_count} steps");
    assert_eq!(cluster.peek(E, b"x"), b"1", "{step_count} steps");
    assert_discards_and_follows(&mut cluster, E);
    is_exposed
}

#[test]
fn a_restarted_replica_waits_for_the_core_before_it_judges_a_conflict() {
    assert_ne!((0..6).filter(|steps| restart_after_a_loss(*steps, 1, short_log(64))).count(), 0);
}

#[test]
fn a_restarted_replica_waits_for_the_core_before_it_extends_a_snapshot() {
    let config = Config { log_bytes: 16 << 10, ..short_log(64) };
    assert_ne!((0..6).filter(|steps| restart_after_a_loss(*steps, 60, config.clone())).count(), 0);
}

/// Its log may hold lost writes, and the new incarnation is not a member yet.
#[test]
fn a_restarted_replica_waits_for_the_core_before_it_serves_readers() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    let stopped = cluster.stop(C);
    cluster.withhold_updates(C);
    cluster.inherit_from(&stopped).unwrap();
    let served = |cluster: &mut Cluster| {
        cluster.run_for(300);
        // The first read requests a lease.
        cluster.read_at(C, b"x");
        cluster.settle();
        let stale = cluster.engine(C).poll(G, b"x", &mut AnswerSink::into(&mut Vec::new()));
        [cluster.read_at(C, b"x").is_some(), stale.is_some(), cluster.engine(C).hears(G)]
    };
    assert_eq!(served(&mut cluster), [false; 3], "coherent reads, stale reads, changes");
    cluster.deliver_updates(C);
    assert_eq!(served(&mut cluster), [true; 3]);
    cluster.check();
}

/// The core knows of epoch 1 only, which A leads; B leads epoch 2, and a loss was accepted before epoch 3.
#[test]
fn a_restored_core_adopts_the_best_log_wherever_it_is() {
    let mut cluster = three();
    cluster.write(b"x", b"1");
    let known = cluster.core().clone();
    cluster.take_over(G, B);
    cluster.settle();
    cluster.run_for(200);
    cluster.write(b"x", b"2");
    cluster.restore_core(&known);
    // No update is sent, so B keeps leading.
    let token = cluster.submit_to(B, set(b"x", b"3"));
    cluster.settle();
    cluster.assert_done(token);
    cluster.accept_loss(G, &[A, B, C]);
    cluster.run_for(300);
    assert_leads(&cluster, A);
    assert_eq!(cluster.record(G).active().loss_gen, JUMP);
    assert_eq!(cluster.read(b"x"), "3");
    cluster.write(b"x", b"4");
    cluster.check();
}

#[test]
fn entries_lost_in_a_loss_unknown_to_a_restored_core_are_discarded() {
    let mut cluster = learner_ahead_of_a_member(1, short_log(64));
    let known = cluster.core().clone();
    three_are_lost(&mut cluster);
    cluster.withhold_updates(E);
    cluster.accept_loss(G, &[D, A, B]);
    cluster.run_for(400);
    assert_leads(&cluster, D);
    cluster.write(b"x", b"2");
    cluster.restore_core(&known);
    [A, B, C].into_iter().for_each(|node| cluster.restart(node));
    cluster.accept_loss(G, &[E, D, A, B, C]);
    cluster.deliver_updates(E);
    cluster.run_for(400);
    assert_leads(&cluster, D);
    assert_eq!(cluster.read(b"x"), "2", "the later epoch counts, not the longer log");
    assert_discards_and_follows(&mut cluster, E);
}

#[test]
fn a_replica_that_meets_the_leader_after_a_loss_waits_for_the_cores_update() {
    let mut cluster = learner_ahead_of_a_member(1, short_log(64));
    three_are_lost(&mut cluster);
    cluster.withhold_updates(E);
    cluster.accept_loss(G, &[D, A, B, E]);
    cluster.run_for(400);
    assert_leads(&cluster, D);
    assert_no_malformed_message(&cluster);
    cluster.deliver_updates(E);
    cluster.run_for(100);
    assert_discards_and_follows(&mut cluster, E);
}

/// C holds what D lacks, and E follows it. C is lost too before its epoch is active.
#[test]
fn a_follower_of_an_aborted_recovery_discards_what_the_next_one_lacks() {
    let mut cluster = learner_ahead_of_a_member(1, short_log(64));
    cluster.restart(A);
    cluster.restart(B);
    cluster.resume(D);
    cluster.run_for(100);
    cluster.accept_loss(G, &[C, D, E]);
    while !cluster.reporters(|event| matches!(event, Event::Adopted { .. })).contains(&C) {
        cluster.end_turn(C);
        assert!(cluster.deliver(C, D) | cluster.deliver(D, C), "D promises");
    }
    cluster.pause(D);
    cluster.settle();
    assert!(cluster.record(G).pending().is_some() && cluster.status(E, G).last > cluster.status(D, G).last);
    cluster.drop_messages(C, D);
    cluster.restart(C);
    cluster.resume(D);
    cluster.run_for(10);
    cluster.accept_loss(G, &[D, A, E]);
    cluster.run_for(400);
    assert_leads(&cluster, D);
    assert_discards_and_follows(&mut cluster, E);
}

/// E is a member after the loss, and does not know of it when it is appointed.
#[test]
fn a_member_that_still_holds_lost_entries_hands_the_takeover_on() {
    let mut cluster = learner_ahead_of_a_member(1, short_log(64));
    three_are_lost(&mut cluster);
    cluster.pause(E);
    cluster.accept_loss(G, &[D, A, B, E]);
    cluster.run_for(200);
    assert_leads(&cluster, D);
    cluster.drop_messages(D, E);
    cluster.restart(D);
    cluster.resume(E);
    cluster.take_over(G, E);
    cluster.run_for(400);
    let leader = cluster.record(G).active().leader;
    assert!([A, B].contains(&leader), "{leader} leads");
    assert_leads(&cluster, leader);
    assert_discards_and_follows(&mut cluster, E);
}

/// E learns of the loss, and D is lost too before E has copied its state.
#[test]
fn a_replica_keeps_its_old_log_until_it_has_a_new_one() {
    let mut cluster = learner_ahead_of_a_member(1, short_log(64));
    three_are_lost(&mut cluster);
    cluster.withhold_updates(E);
    cluster.accept_loss(G, &[D, A, B, E]);
    cluster.run_for(400);
    assert_leads(&cluster, D);
    cluster.deliver_updates(E);
    let discards = |(node, event): &(NodeId, Event)| match event {
        Event::Forgotten { .. } => *node == E,
        Event::SnapshotStarted { to, .. } => *node == D && to.node == E,
        _ => false,
    };
    while !cluster.events().iter().any(discards) {
        cluster.tick(1);
        cluster.end_turn(D);
        cluster.deliver(D, E);
        cluster.deliver(E, D);
    }
    [D, A, B].into_iter().for_each(|node| cluster.restart(node));
    cluster.accept_loss(G, &[E, A, B]);
    cluster.run_for(400);
    assert_leads(&cluster, E);
    assert_eq!(cluster.read(b"x").as_bytes(), [0; 500], "no other replica has data");
    cluster.write(b"x", b"2");
    cluster.check();
}

/// E holds the lost writes, and never learned of the loss.
#[test]
fn a_learners_data_is_used_if_no_other_replica_has_any() {
    let mut cluster = learner_ahead_of_a_member(1, short_log(64));
    three_are_lost(&mut cluster);
    cluster.withhold_updates(E);
    cluster.accept_loss(G, &[D, A, B]);
    cluster.run_for(400);
    assert_leads(&cluster, D);
    [D, A, B].into_iter().for_each(|node| cluster.restart(node));
    cluster.deliver_updates(E);
    cluster.accept_loss(G, &[E, A, B]);
    cluster.run_for(400);
    assert_leads(&cluster, E);
    assert_eq!(cluster.read(b"x").as_bytes(), [0; 500]);
    cluster.write(b"x", b"2");
    cluster.check();
}
