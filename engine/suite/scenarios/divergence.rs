//! Replicas that diverge, through a flipped byte or a wrongly applied entry.

use quorate_engine::config::{Config, Placement};
use quorate_engine::engine::{Engine, Input};
use quorate_engine::ids::{Incarnation, LogIndex, NodeId, ReplicaId};
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::kv::Damage;
use quorate_engine::message::Message;
use quorate_engine::output::{Event, Outcome, Output, Refusal, Stuck, Token};
use quorate_engine::replication::comparison::Window;
use quorate_engine::scheduler::Limits;
use quorate_engine::slots::{SlotMap, slot_of};
use quorate_engine::testing::cluster::{Cluster, End};
use quorate_engine::time::Instant;
use quorate_engine::{GroupState, Level, Request, Standing};

use crate::support::{A, B, C, Calls, G, short_log, start};

/// Starts an idle group with some keys and a write quorum of two.
fn with_keys(members: u16, config: Config) -> Cluster {
    let mut cluster = start(members, usize::from(members), 2, config);
    for number in 0..20 {
        cluster.write(format!("key{number}").as_bytes(), b"value");
    }
    cluster.run_for(10);
    cluster
}

#[track_caller]
fn damage(cluster: &mut Cluster, node: NodeId, key: &[u8], damage: Damage) {
    assert!(cluster.engine_mut(node).corrupt(G, key, damage));
    assert_ne!(cluster.peek(node, key), b"value");
}

/// Returns the nodes whose replica diverged, and those whose replica was repaired.
fn repairs(cluster: &Cluster) -> (Vec<NodeId>, Vec<NodeId>) {
    let diverged = cluster.reporters(|event| matches!(event, Event::Diverged { .. }));
    (diverged, cluster.reporters(|event| matches!(event, Event::Resynchronised { .. })))
}

fn end_turns(cluster: &mut Cluster) {
    [A, B, C].into_iter().for_each(|node| cluster.end_turn(node));
}

fn stuck(cluster: &Cluster) -> Vec<(NodeId, Stuck)> {
    let stuck = |(node, event): &(NodeId, Event)| match event {
        Event::ManualInterventionRequired { why, .. } => Some((*node, *why)),
        _ => None,
    };
    cluster.events().iter().filter_map(stuck).collect()
}

#[test]
fn a_flipped_byte_on_an_idle_follower_is_detected_and_repaired() {
    let mut cluster = with_keys(3, short_log(64));
    damage(&mut cluster, B, b"key7", Damage::Byte);
    cluster.run_for(1_000);
    assert_eq!(repairs(&cluster), (vec![B], vec![B]));
    assert_eq!(cluster.peek(B, b"key7"), b"value");
    assert_eq!(stuck(&cluster), []);
    cluster.write(b"key7", b"another");
    cluster.run_for(10);
    cluster.check();
}

#[test]
fn a_corrupt_leader_without_a_core_refuses_requests_because_nobody_else_can_lead() {
    let placement = Placement::new(SlotMap::new(1).unwrap(), vec![A], 1, 1).unwrap();
    let me = ReplicaId { node: A, incarnation: Incarnation(1) };
    let groups = vec![placement.group(G).with_incarnation(me.incarnation)];
    let mut engine = Engine::new(short_log(64).build().unwrap(), me, groups);
    engine.end_turn(Instant(0)).for_each(drop);
    let mut set = Vec::new();
    Command { value: b"value", ..Command::new(Op::Set, b"key") }.encode_into(&mut set);
    let (slot, level, after) = (slot_of(b"key"), Level::Commit, LogIndex(0));
    let request = Request { token: Token(1), group: G, slot, command: &set, level, after };
    engine.handle(Instant(0), Input::Request(request)).for_each(drop);
    engine.end_turn(Instant(0)).for_each(drop);
    assert!(engine.corrupt(G, b"key", Damage::Byte));

    let stuck = Event::ManualInterventionRequired { group: G, why: Stuck::NobodyElse };
    assert!((1..1_000).any(|ms| {
        engine.end_turn(Instant(ms * 1_000_000)).any(|output| matches!(output, Output::Notify(event) if event == stuck))
    }));

    let mut get = Vec::new();
    Command::new(Op::Get, b"key").encode_into(&mut get);
    let refused = Outcome::Refused(Refusal::Diverged { group: G, why: Stuck::NobodyElse });
    for (token, command) in [(Token(2), &get), (Token(3), &set)] {
        let request = Request { token, group: G, slot, command, level, after };
        let mut outputs = engine.handle(Instant(1_000_000_000), Input::Request(request));
        assert!(
            outputs.any(|it| matches!(it, Output::Reply { token: to, outcome } if to == token && outcome == refused))
        );
    }
}

#[test]
fn a_quiet_engine_wakes_less_often_for_the_scrub() {
    let [usual, quiet] = [false, true].map(|is_quiet| {
        let mut cluster = with_keys(3, Config { scrub_keys: 1, ..short_log(64) });
        let engine = cluster.engine_mut(B);
        engine.set_quiet(is_quiet);
        let end = engine.wake_at().expect("the next step").saturating_add(std::time::Duration::from_millis(150));
        let mut wakeups = 0;
        for _ in 0..1_000 {
            let (alarm_at, wake_at) = engine.wakes_at();
            let Some(now) = wake_at.filter(|at| *at < end) else { break };
            wakeups += u32::from(alarm_at != wake_at);
            let _ = engine.end_turn(now);
        }
        wakeups
    });
    assert!(2 * quiet < usual, "{quiet} wakeups instead of {usual}");
}

#[test]
fn a_scrub_step_spans_as_many_turns_as_the_budget_needs() {
    let [short, long] = [32, 128].map(scrub_turns_of_300_keys);
    assert!(short >= 9 && (2..=3).contains(&long), "{short} and {long} turns");
}

fn scrub_turns_of_300_keys(background: usize) -> usize {
    let mut cluster = with_keys(3, Config { scrub_keys: 1_000, log_bytes: 1 << 20, ..short_log(64) });
    for number in 20..300 {
        cluster.write(format!("key{number}").as_bytes(), b"value");
    }
    cluster.run_for(10);
    let (mut now, mut turns) = (cluster.now(), Vec::new());
    let engine = cluster.engine_mut(B);
    for _ in 0..200 {
        now = now.max(engine.wake_at().expect("the next step"));
        engine.scheduler().begin_turn(now, Limits::Steps { foreground: usize::MAX, background });
        let _ = engine.end_turn(now);
        turns.push(now);
    }
    turns.chunk_by(|one, next| one == next).map(<[_]>::len).max().unwrap_or(0)
}

#[test]
fn the_scrub_of_a_quiet_engine_finds_a_flipped_byte() {
    let mut cluster = with_keys(3, short_log(64));
    cluster.engine_mut(B).set_quiet(true);
    cluster.run_for(100);
    damage(&mut cluster, B, b"key7", Damage::Byte);
    cluster.run_for(1_000);
    assert_eq!(repairs(&cluster), (vec![B], vec![B]));
}

#[test]
fn the_event_names_the_window_since_the_last_scrub_that_found_nothing() {
    let mut cluster = with_keys(3, short_log(64));
    cluster.run_for(2_000);
    cluster.write(b"key0", b"value");
    cluster.run_for(1);
    damage(&mut cluster, B, b"key7", Damage::Byte);
    cluster.run_for(1_000);
    let window = Window { first: LogIndex(21), last: LogIndex(22) };
    assert!(cluster.events().contains(&(B, Event::Diverged { group: G, window })), "{:?}", cluster.events());
}

#[test]
fn a_diverged_follower_is_detected_with_its_next_acknowledgement() {
    let mut cluster = with_keys(3, short_log(64));
    damage(&mut cluster, B, b"key7", Damage::Value);
    cluster.write(b"key1", b"value");
    cluster.run_for(2);
    assert_eq!(repairs(&cluster), (vec![B], vec![B]));
    let window = Window { first: LogIndex(21), last: LogIndex(22) };
    assert!(cluster.events().contains(&(B, Event::Diverged { group: G, window })), "{:?}", cluster.events());
    assert_eq!(cluster.peek(B, b"key7"), b"value");
    cluster.check();
}

/// Messages are reordered.
#[test]
fn a_late_divergence_report_does_not_apply_to_the_repaired_state() {
    for (from, to) in [(A, B), (B, A)] {
        let mut cluster = with_keys(3, short_log(64));
        damage(&mut cluster, B, b"key7", Damage::Value);
        cluster.set(b"key1", b"value");
        let mut is_kept = false;
        for _ in 0..100 {
            end_turns(&mut cluster);
            for link in [(A, B), (B, A), (A, C), (C, A)] {
                is_kept = is_kept || cluster.keep(from, to, |message| matches!(message, Message::Diverged(_)));
                cluster.deliver(link.0, link.1);
            }
            cluster.tick(1);
        }
        assert!(is_kept);
        cluster.run_for(10);
        assert_eq!(repairs(&cluster), (vec![B], vec![B]));
        cluster.repeat_kept(from, to);
        cluster.run_for(100);
        assert_eq!(repairs(&cluster), (vec![B], vec![B]), "from {from}");
        cluster.write(b"key1", b"value");
        cluster.run_for(2);
        assert!(matches!(cluster.status(B, G).state, GroupState::Following { leader: Some(_) }));
        cluster.check();
    }
}

#[test]
fn a_leader_that_missed_a_repair_counts_the_replica_again() {
    let mut cluster = with_keys(3, short_log(64));
    damage(&mut cluster, B, b"key7", Damage::Value);
    cluster.set(b"key1", b"value");
    while repairs(&cluster).1.is_empty() {
        end_turns(&mut cluster);
        for (from, to) in [(B, A), (A, C), (C, A), (A, B)] {
            cluster.deliver(from, to);
        }
        cluster.tick(1);
    }
    // B's replies are lost, so the leader abandons the snapshot. It is far ahead when B is reachable again.
    let step = |cluster: &mut Cluster| {
        end_turns(cluster);
        cluster.drop_messages(A, B);
        cluster.drop_messages(B, A);
        cluster.deliver(A, C);
        cluster.deliver(C, A);
        cluster.tick(1);
    };
    for number in 0..70 {
        let token = cluster.set(b"key2", format!("{number}").as_bytes());
        while cluster.end(token).is_none() {
            step(&mut cluster);
        }
    }
    for _ in 0..4_000 {
        step(&mut cluster);
    }
    assert!(cluster.status(B, G).last.0 + 64 < cluster.status(A, G).last.0);
    cluster.run_for(500);
    assert_eq!(repairs(&cluster), (vec![B], vec![B]));
    assert_eq!(cluster.status(B, G).applied, cluster.status(A, G).last);
    assert_eq!(cluster.status(A, G).members[1].standing, Standing::Voter);
    cluster.check();
}

#[test]
fn states_are_compared_under_continuous_writes() {
    let mut cluster = with_keys(3, short_log(64));
    damage(&mut cluster, C, b"key7", Damage::Value);
    for round in 0..100 {
        cluster.tick(1);
        // Some entries are always unacknowledged.
        for number in 0..4 {
            cluster.set(format!("other{number}").as_bytes(), format!("{round}").as_bytes());
        }
        for node in [A, B, C] {
            cluster.end_turn(node);
            for other in [A, B, C] {
                cluster.deliver(node, other);
            }
        }
    }
    assert_eq!(repairs(&cluster).0, [C]);
    cluster.run_for(10);
    assert_eq!(cluster.peek(C, b"key7"), b"value");
    cluster.check();
}

/// The diverged replica receives the last write and its commit in one turn, so its immediate acknowledgement does not
/// cover the resulting state.
#[test]
fn divergence_is_detected_when_the_last_entry_and_its_commit_arrive_together() {
    let mut cluster = with_keys(3, short_log(64));
    damage(&mut cluster, C, b"key7", Damage::Value);
    cluster.set(b"key1", b"value");
    for _ in 0..20 {
        for node in [A, B] {
            cluster.end_turn(node);
            while cluster.deliver(A, B) || cluster.deliver(B, A) {}
        }
        cluster.tick(1);
    }
    assert_eq!(cluster.status(A, G).commit, LogIndex(22), "B has acknowledged it");
    cluster.deliver_at_once(A, C);
    assert_eq!(cluster.status(C, G).applied, LogIndex(22));
    while cluster.deliver(C, A) {}
    cluster.end_turn(A);
    cluster.run_for(2);
    assert_eq!(repairs(&cluster), (vec![C], vec![C]));
    cluster.check();
}

#[test]
fn a_corrupt_leader_steps_down_and_copies_its_successors_state() {
    let mut cluster = with_keys(3, short_log(64));
    let before = cluster.status(A, G).last;
    damage(&mut cluster, A, b"key7", Damage::Byte);
    cluster.run_for(1_000);
    assert_eq!(repairs(&cluster), (vec![A], vec![]), "there is no new leader yet");
    assert_eq!(cluster.status(A, G).state, GroupState::Diverged { why: None });
    assert_eq!(cluster.unled(A), [G]);
    let refused = cluster.get(b"key7");
    cluster.settle();
    assert!(matches!(cluster.end(refused), Some(End::Refused(_))), "{:?}", cluster.end(refused));
    cluster.take_over(G, B);
    cluster.run_for(500);
    assert_eq!(repairs(&cluster), (vec![A], vec![A]));
    assert_eq!(cluster.peek(A, b"key7"), b"value");
    assert_eq!(cluster.status(B, G).state, GroupState::Serving);
    assert!(cluster.status(A, G).last > before, "it follows");
    // It counts again: without C, it is one of two.
    cluster.isolate(C);
    cluster.write(b"key1", b"1");
    cluster.check();
}

#[test]
fn a_leader_that_all_followers_contradict_has_diverged() {
    let mut cluster = with_keys(3, short_log(64));
    damage(&mut cluster, A, b"key7", Damage::Value);
    let token = cluster.set(b"key1", b"1");
    cluster.run_for(2);
    assert!(cluster.end(token).is_some());
    assert_eq!(repairs(&cluster), (vec![A], vec![]));
    cluster.take_over(G, C);
    cluster.run_for(500);
    assert_eq!(repairs(&cluster), (vec![A], vec![A]));
    assert_eq!(cluster.peek(A, b"key7"), b"value");
    assert_eq!(cluster.peek(A, b"key1"), cluster.peek(C, b"key1"));
    cluster.check();
}

#[test]
fn a_diverged_replica_does_not_count() {
    let mut cluster = with_keys(3, Config { repair: false, ..short_log(64) });
    damage(&mut cluster, B, b"key7", Damage::Byte);
    cluster.run_for(1_000);
    assert_eq!((repairs(&cluster), stuck(&cluster)), ((vec![B], vec![]), vec![(B, Stuck::RepairIsOff)]));
    cluster.write(b"key1", b"A and C hold it");
    cluster.isolate(C);
    let token = cluster.set(b"key2", b"only A would hold it");
    let expected = Refusal::NoQuorum { group: G, have: 1, need: 2 };
    assert_eq!(cluster.end(token), Some(&End::Refused(expected)), "B acknowledges nothing");
    let peeked = cluster.peek(B, b"key7");
    assert!(peeked.is_empty(), "nor is it read");
    let refused = cluster.submit_to(B, Command::new(Op::Get, b"key7"));
    let expected = Refusal::Diverged { group: G, why: Stuck::RepairIsOff };
    assert_eq!(cluster.end(refused), Some(&End::Refused(expected)));
    cluster.heal();
    cluster.run_for(1_000);
    cluster.write(b"key2", b"A and C hold it");
    // The operator restarts it.
    cluster.restart(B);
    cluster.run_for(1_000);
    assert_eq!(cluster.peek(B, b"key7"), b"value");
    cluster.check();
}

#[test]
fn a_diverged_replica_still_gives_a_candidate_its_acknowledged_entries() {
    let mut cluster = with_keys(3, short_log(64));
    cluster.isolate(C);
    cluster.write(b"key1", b"held by A and B alone");
    damage(&mut cluster, B, b"key7", Damage::Byte);
    cluster.crash(A);
    cluster.run_for(1_000);
    assert_eq!(repairs(&cluster), (vec![B], vec![]), "there is no replica to copy from");
    cluster.take_over(G, B);
    cluster.run_for(100);
    assert_eq!(cluster.status(B, G).state, GroupState::Diverged { why: None }, "it does not take over");
    cluster.heal();
    cluster.take_over(G, C);
    cluster.run_for(500);
    assert_eq!(cluster.status(C, G).state, GroupState::Serving, "B holds the first entry, and is repaired");
    assert_eq!(repairs(&cluster), (vec![B], vec![B]));
    assert_eq!(cluster.peek(C, b"key1"), b"held by A and B alone");
    cluster.check();
}

#[test]
fn two_replicas_that_differ_serve_nothing_until_an_operator_decides() {
    let mut cluster = with_keys(2, short_log(64));
    damage(&mut cluster, B, b"key7", Damage::Value);
    cluster.write(b"key1", b"1");
    cluster.run_for(5);
    assert_eq!((repairs(&cluster), stuck(&cluster)), ((vec![], vec![]), vec![(A, Stuck::Undecided)]));
    assert_eq!(cluster.status(A, G).state, GroupState::Diverged { why: Some(Stuck::Undecided) });
    let refused = [cluster.get(b"key7"), cluster.set(b"key7", b"x")];
    cluster.run_for(5);
    let expected = End::Refused(Refusal::Diverged { group: G, why: Stuck::Undecided });
    assert!(refused.into_iter().all(|token| cluster.end(token) == Some(&expected)));
    // The operator decides against B.
    cluster.restart(B);
    cluster.run_for(1_000);
    cluster.write(b"key2", b"2");
    cluster.run_for(5);
    assert_eq!(cluster.peek(B, b"key7"), b"value");
    assert_eq!(cluster.status(A, G).members.iter().filter(|member| member.standing == Standing::Voter).count(), 1);
    cluster.check();
}

#[test]
fn a_returning_third_replica_breaks_the_tie() {
    let mut cluster = with_keys(3, short_log(64));
    cluster.isolate(C);
    damage(&mut cluster, B, b"key7", Damage::Value);
    cluster.write(b"key1", b"1");
    cluster.run_for(5);
    assert_eq!((repairs(&cluster), stuck(&cluster)), ((vec![], vec![]), vec![]), "it may be either of them");
    cluster.heal();
    cluster.run_for(300);
    assert_eq!(repairs(&cluster), (vec![B], vec![B]));
    cluster.check();
}

#[test]
fn a_snapshot_never_spreads_damage() {
    let never = Config { scrub_keys: 0, ..short_log(64) };
    let mut cluster = with_keys(3, never);
    damage(&mut cluster, A, b"key7", Damage::Byte);
    cluster.crash(C);
    for number in 0..2_000 {
        cluster.write(b"key1", format!("{number}").as_bytes());
    }
    cluster.restart(C);
    cluster.run_for(100);
    assert_eq!(repairs(&cluster).0, [A], "what C needs has left the log");
    assert!(cluster.peek(C, b"key7").is_empty());
    cluster.take_over(G, B);
    cluster.run_for(1_000);
    assert_eq!((cluster.peek(C, b"key7"), cluster.peek(A, b"key7")), (b"value".to_vec(), b"value".to_vec()));
    cluster.check();
}

#[test]
fn damage_that_is_overwritten_before_detection_needs_no_repair() {
    let mut cluster = with_keys(3, short_log(64));
    damage(&mut cluster, B, b"key7", Damage::Byte);
    cluster.write(b"key7", b"another");
    cluster.run_for(1_000);
    assert_eq!(repairs(&cluster), (vec![], vec![]));
    cluster.check();
}
