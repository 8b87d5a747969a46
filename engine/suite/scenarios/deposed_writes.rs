//! Writes that are in flight when their leader is deposed.

use quorate_engine::GroupState;
use quorate_engine::machine::answer::Answer;
use quorate_engine::output::{Event, Token};
use quorate_engine::testing::cluster::{Cluster, End};

use crate::support::{A, B, C, Calls, G, fixed_lease, start, three};

/// Has A append a write that reaches no follower.
fn append_alone(cluster: &mut Cluster, value: &[u8]) -> Token {
    let in_flight = cluster.set(b"x", value);
    cluster.end_turn(A);
    cluster.drop_messages(A, B);
    cluster.drop_messages(A, C);
    in_flight
}

#[track_caller]
fn assert_unknown(cluster: &Cluster, token: Token) {
    assert!(matches!(cluster.end(token), Some(End::Unknown(_))), "{token:?} ended as {:?}", cluster.end(token));
}

#[track_caller]
fn assert_x(cluster: &mut Cluster, value: &str) {
    assert_eq!(cluster.read(b"x"), value);
    cluster.check();
}

#[test]
fn the_old_leader_answers_a_write_that_its_successor_commits() {
    let mut cluster = three();
    let in_flight = append_alone(&mut cluster, b"1");
    cluster.take_over(G, B);
    cluster.settle();
    // The answer of A completed the seal, so its log was the best.
    cluster.run_for(150);
    cluster.assert_done(in_flight);
    assert_eq!(cluster.answer(in_flight), Answer::Ok);
    assert!(matches!(cluster.status(A, G).state, GroupState::Following { .. }));
    assert_x(&mut cluster, "1");
}

#[test]
fn a_write_ends_as_unknown_when_another_entry_commits_at_its_index() {
    let mut cluster = three();
    let in_flight = append_alone(&mut cluster, b"1");
    cluster.isolate(A);
    cluster.take_over(G, B);
    cluster.settle();
    cluster.run_for(150);
    assert_eq!(cluster.status(B, G).state, GroupState::Serving);
    cluster.heal();
    cluster.run_for(150);
    assert_unknown(&cluster, in_flight);
    cluster.write(b"x", b"2");
    assert_x(&mut cluster, "2");
}

#[test]
fn a_leader_that_leads_again_answers_what_it_appended_before() {
    let mut cluster = three();
    let in_flight = append_alone(&mut cluster, b"1");
    cluster.take_over(G, B);
    cluster.end_turn(B);
    assert!(cluster.deliver(B, A), "the seal");
    assert!(matches!(cluster.status(A, G).state, GroupState::Following { .. }));
    assert_eq!(cluster.status(A, G).waiter_count, 1);
    cluster.isolate(B);
    cluster.take_over(G, A);
    cluster.settle();
    cluster.run_for(150);
    assert_eq!(cluster.status(A, G).state, GroupState::Serving);
    cluster.assert_done(in_flight);
    assert_x(&mut cluster, "1");
}

#[test]
fn a_write_times_out_as_unknown_at_an_isolated_old_leader() {
    let mut cluster = three();
    let in_flight = append_alone(&mut cluster, b"1");
    cluster.take_over(G, B);
    cluster.end_turn(B);
    assert!(cluster.deliver(B, A), "the seal");
    cluster.isolate(A);
    cluster.run_for(4_000);
    assert_eq!(cluster.end(in_flight), None);
    cluster.run_for(1_100);
    assert_unknown(&cluster, in_flight);
    assert_eq!(cluster.status(A, G).waiter_count, 0);
}

/// The leader after a loss may have answered clients before this replica learns of it.
#[test]
fn an_accepted_loss_ends_waiting_writes_as_unknown() {
    let mut cluster = three();
    let in_flight = append_alone(&mut cluster, b"1");
    cluster.take_over(G, B);
    cluster.end_turn(B);
    assert!(cluster.deliver(B, A), "the seal");
    cluster.crash(B);
    cluster.restart(C);
    cluster.settle();
    assert_eq!(cluster.end(in_flight), None);
    cluster.accept_loss(G, &[A, C]);
    cluster.end_turn(A);
    assert_unknown(&cluster, in_flight);
}

/// B and C would be enough, and neither has what A has appended.
#[test]
fn a_candidate_waits_for_the_old_leaders_log_while_leases_run() {
    let mut cluster = start(3, 3, 2, fixed_lease());
    let in_flight = append_alone(&mut cluster, b"1");
    cluster.pause(A);
    cluster.take_over(G, B);
    cluster.run_for(20);
    assert_eq!(cluster.status(B, G).state, GroupState::TakingOver);
    cluster.resume(A);
    cluster.run_for(20);
    assert_eq!(cluster.status(B, G).state, GroupState::Serving);
    cluster.assert_done(in_flight);
    assert_x(&mut cluster, "1");
}

#[test]
fn a_candidate_waits_for_a_silent_leader_only_until_leases_end() {
    let mut cluster = start(3, 3, 2, fixed_lease());
    let in_flight = append_alone(&mut cluster, b"1");
    cluster.pause(A);
    cluster.take_over(G, B);
    cluster.run_for(150);
    assert_eq!(cluster.status(B, G).state, GroupState::Serving);
    cluster.resume(A);
    cluster.run_for(150);
    assert_unknown(&cluster, in_flight);
    cluster.check();
}

#[test]
fn a_candidate_does_not_wait_for_a_disconnected_leader() {
    let mut cluster = start(3, 3, 2, fixed_lease());
    cluster.pause(A);
    cluster.take_over(G, B);
    cluster.run_for(5);
    let adopted = |cluster: &Cluster| cluster.reporters(|event| matches!(event, Event::Adopted { .. })).contains(&B);
    assert!(!adopted(&cluster));
    cluster.crash(A);
    cluster.run_for(5);
    assert!(adopted(&cluster));
    cluster.run_for(150);
    assert_eq!(cluster.status(B, G).state, GroupState::Serving);
    cluster.check();
}
