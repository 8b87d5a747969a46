//! Leaders whose members are connected but silent.

use std::time::Duration;

use quorate_engine::config::Config;
use quorate_engine::ids::NodeId;
use quorate_engine::output::Refusal;
use quorate_engine::testing::cluster::{Cluster, End};
use quorate_engine::topology::{Link, Topology};
use quorate_engine::{GroupState, Standing};

use crate::support::{A, B, C, Calls, D, G, config, short_log, start};

/// The default `quorum_silence`, in milliseconds.
const SILENCE: u64 = 150;

fn five() -> Cluster {
    let mut cluster = Cluster::start(5, 1, 5, 3, short_log(64));
    cluster.settle();
    cluster.write(b"x", b"0");
    cluster
}

fn pause_three(cluster: &mut Cluster) {
    [B, C, D].into_iter().for_each(|node| cluster.pause(node));
}

fn resume_three(cluster: &mut Cluster) {
    [B, C, D].into_iter().for_each(|node| cluster.resume(node));
}

/// A write appended before the silence is detected ends as unknown; later ones are refused.
#[test]
fn a_leader_without_a_responsive_quorum_refuses_requests_and_recovers() {
    let mut cluster = five();
    pause_three(&mut cluster);
    let appended = cluster.set(b"x", b"1");
    cluster.run_for(SILENCE + 10);
    let last = cluster.status(A, G).last;
    let paused = cluster.status(A, G).members.iter().filter(|member| member.standing == Standing::Lost).count();
    assert_eq!(paused, 3, "connected but silent members count as lost");
    let (write, read) = (cluster.set(b"x", b"2"), cluster.get(b"x"));
    for refused in [write, read] {
        let refusal = Refusal::NoQuorum { group: G, have: 2, need: 3 };
        assert_eq!(cluster.end(refused), Some(&End::Refused(refusal)));
    }
    assert_eq!(cluster.status(A, G).last, last, "a refused write is not appended");
    assert_eq!(cluster.status(A, G).state, GroupState::Waiting { have: 2, need: 3 });
    assert_eq!(cluster.end(appended), None);
    cluster.run_for(5_000);
    assert!(matches!(cluster.end(appended), Some(End::Unknown(_))), "{:?}", cluster.end(appended));

    resume_three(&mut cluster);
    cluster.run_for(1);
    assert_eq!(cluster.status(A, G).state, GroupState::Serving);
    assert_eq!(cluster.read(b"x"), "1");
    cluster.write(b"x", b"3");
    cluster.check();
}

#[test]
fn members_are_not_silent_while_a_large_frame_moves() {
    let mut cluster = five();
    pause_three(&mut cluster);
    cluster.set(b"x", b"1");
    for _ in 0..9 {
        let now = cluster.now();
        cluster.engine_mut(A).record_transfer(now, B);
        cluster.run_for(SILENCE / 3);
        assert_eq!(cluster.status(A, G).state, GroupState::Serving);
    }
    cluster.run_for(SILENCE);
    assert_eq!(cluster.status(A, G).state, GroupState::Waiting { have: 2, need: 3 });
}

#[test]
fn reads_that_wait_for_a_lease_are_refused_once_the_quorum_is_silent() {
    let mut cluster = five();
    cluster.tick(1_000);
    pause_three(&mut cluster);
    let read = cluster.get(b"x");
    cluster.run_for(SILENCE / 2);
    assert_eq!(cluster.end(read), None);
    cluster.run_for(SILENCE);
    let refusal = Refusal::NoLease { group: G, have: 2, need: 3 };
    assert_eq!(cluster.end(read), Some(&End::Refused(refusal)));
    // The members are probed even when no request waits.
    resume_three(&mut cluster);
    cluster.run_for(SILENCE);
    assert_eq!(cluster.read(b"x"), "0");
}

/// An idle group is not taken to have lost its quorum.
#[test]
fn an_idle_group_accepts_its_first_write() {
    let mut cluster = five();
    cluster.run_for(60_000);
    cluster.write(b"x", b"1");
}

/// An idle leader probes its members, so it knows their state before the first write.
#[test]
fn an_idle_group_without_a_quorum_refuses_its_first_write() {
    let mut cluster = five();
    cluster.run_for(2_000);
    pause_three(&mut cluster);
    cluster.run_for(200);
    let last = cluster.status(A, G).last;
    let (write, read) = (cluster.set(b"x", b"1"), cluster.get(b"x"));
    let refusal = Refusal::NoQuorum { group: G, have: 2, need: 3 };
    assert_eq!(cluster.end(write), Some(&End::Refused(refusal)));
    assert_eq!(cluster.end(read), Some(&End::Refused(refusal)));
    assert_eq!(cluster.status(A, G).last, last, "a refused write is not appended");
    resume_three(&mut cluster);
    cluster.run_for(100);
    cluster.write(b"x", b"2");
    cluster.check();
}

#[test]
fn a_leader_with_exactly_a_write_quorum_keeps_serving() {
    let mut cluster = five();
    cluster.pause(B);
    cluster.pause(C);
    for _ in 0..20 {
        let write = cluster.set(b"x", b"1");
        cluster.run_for(SILENCE / 5);
        cluster.assert_done(write);
    }
    assert_eq!(cluster.status(A, G).state, GroupState::Serving);
}

/// A resumed node sees its timer overdue before it has read the replies that arrived meanwhile.
#[test]
fn a_leader_that_was_paused_probes_before_it_refuses() {
    let mut cluster = five();
    pause_three(&mut cluster);
    let in_flight = cluster.set(b"x", b"1");
    cluster.run_for(SILENCE / 3 + 5);
    // The members have answered, and the leader is suspended before it reads that.
    resume_three(&mut cluster);
    for node in [B, C, D] {
        while cluster.deliver(A, node) {}
    }
    cluster.tick(10_000);
    cluster.end_turn(A);
    cluster.write(b"x", b"2");
    assert!(cluster.end(in_flight).is_some());
    cluster.check();
}

/// The members fall further behind with each message, but keep replying.
#[test]
fn lagging_members_are_not_silent() {
    let mut cluster = Cluster::start(3, 4, 3, 2, config());
    cluster.settle();
    let mut writes = Vec::new();
    for turn in 0..100 {
        // Both lie in groups that A leads.
        let key = if turn % 10 == 0 { b"a" } else { b"b" };
        writes.push(cluster.set(key, b"1"));
        cluster.end_turn(A);
        for node in [B, C] {
            if turn % 3 > 0 {
                cluster.deliver(A, node);
            }
            cluster.end_turn(node);
            while cluster.deliver(node, A) {}
        }
        cluster.tick(10);
    }
    cluster.settle();
    writes.into_iter().for_each(|write| cluster.assert_done(write));
}

/// A congested peer may be healthy.
#[test]
fn congested_members_get_a_longer_but_finite_timeout() {
    let mut cluster = five();
    pause_three(&mut cluster);
    for node in [B, C] {
        cluster.set_busy(A, node, true);
    }
    let write = cluster.set(b"x", b"1");
    cluster.run_for(3 * SILENCE);
    assert_eq!(cluster.status(A, G).state, GroupState::Serving);
    cluster.run_for(7 * SILENCE);
    assert_eq!(cluster.status(A, G).state, GroupState::Waiting { have: 2, need: 3 });
    for node in [B, C] {
        cluster.set_busy(A, node, false);
    }
    resume_three(&mut cluster);
    cluster.run_for(2 * SILENCE);
    cluster.assert_done(write);
    assert_eq!(cluster.status(A, G).state, GroupState::Serving);
    cluster.check();
}

/// Runs while A is told of long turns at `nodes`, as often as their control threads would. Returns whether A ever reported no quorum.
fn run_long_turn(cluster: &mut Cluster, nodes: &[NodeId], milliseconds: u64) -> bool {
    let mut has_reported = false;
    for passed in 0..milliseconds {
        if passed % 50 == 49 {
            let now = cluster.now();
            nodes.iter().for_each(|node| cluster.engine_mut(A).record_long_turn(now, *node));
        }
        cluster.run_for(1);
        has_reported |= !cluster.unled(A).is_empty();
    }
    has_reported
}

#[test]
fn a_leader_waits_for_followers_that_work_through_a_long_turn() {
    for seed in 0..8 {
        let (mut rng, mut cluster) = (fastrand::Rng::with_seed(seed), five());
        cluster.run_for(rng.u64(..300));
        pause_three(&mut cluster);
        let mut requests = Vec::new();
        for _ in 0..4 {
            assert!(!run_long_turn(&mut cluster, &[B, C, D], rng.u64(50..1_000)), "seed {seed}");
            requests.push(if rng.bool() { cluster.set(b"x", b"1") } else { cluster.get(b"x") });
        }
        resume_three(&mut cluster);
        assert!(!run_long_turn(&mut cluster, &[], SILENCE), "seed {seed}");
        requests.into_iter().for_each(|request| cluster.assert_done(request));
        cluster.check();
    }
}

/// The probe times out in the turn after the long one, too early to be taken for a pause.
#[test]
fn a_leader_does_not_blame_its_followers_for_its_own_long_turn() {
    for length in (50..200).step_by(10) {
        let mut cluster = five();
        pause_three(&mut cluster);
        let write = cluster.set(b"x", b"1");
        cluster.run_for(SILENCE / 3 + 1);
        cluster.tick(length);
        let now = cluster.now();
        cluster.engine_mut(A).record_long_turn(now, A);
        assert!(!run_long_turn(&mut cluster, &[], 20), "{length} ms");
        let next = cluster.set(b"x", b"2");
        resume_three(&mut cluster);
        cluster.run_for(SILENCE);
        [write, next].into_iter().for_each(|write| cluster.assert_done(write));
    }
}

#[test]
fn a_leader_stops_waiting_for_a_long_turn_when_the_notices_end_or_at_the_cap() {
    for (announced, working) in [(500, [].as_slice()), (59_000, [B, C, D].as_slice())] {
        let mut cluster = five();
        pause_three(&mut cluster);
        assert!(!run_long_turn(&mut cluster, &[B, C, D], announced));
        assert_eq!(cluster.status(A, G).state, GroupState::Serving);
        run_long_turn(&mut cluster, working, if working.is_empty() { 3 * SILENCE } else { 2_000 });
        let write = cluster.set(b"x", b"1");
        assert_eq!(cluster.end(write), Some(&End::Refused(Refusal::NoQuorum { group: G, have: 2, need: 3 })));
    }
}

#[test]
fn responses_of_a_member_that_lost_its_vote_cause_no_further_probes() {
    let mut cluster = Cluster::start(3, 1, 3, 2, config());
    cluster.settle();
    cluster.write(b"x", b"1");
    cluster.keep_learners();
    cluster.restart(B);
    cluster.settle();
    cluster.pause(C);
    cluster.tick(200);
    let read = cluster.get(b"x");
    assert!((0..100).any(|_| !cluster.step()), "empty appends without end");
    assert_eq!(cluster.end(read), None);
    cluster.resume(C);
    cluster.settle();
    assert_eq!(cluster.told(read), "1");
}

/// The member leaves a write unanswered before its node is due for a probe, and then no group can send one.
#[test]
fn a_member_that_hangs_during_a_write_is_lost_once_its_link_is_down() {
    let report_link = |cluster: &mut Cluster, is_up: bool| {
        let links = [(B, Link { round_trip: None, is_up: true }), (C, Link { round_trip: None, is_up })];
        let mut topology = Topology::default();
        topology.record(A, links.into_iter().collect());
        cluster.engine_mut(A).set_topology(&topology);
        cluster.run_for(1_000);
        cluster.status(A, G).members.iter().find(|member| member.node == C).map(|member| member.standing)
    };
    let mut cluster = start(3, 3, 2, Config { quorum_silence: Duration::from_millis(900), ..config() });
    cluster.pause(C);
    cluster.write(b"x", b"1");
    assert_eq!(report_link(&mut cluster, false), Some(Standing::Lost));
    cluster.resume(C);
    assert_eq!(report_link(&mut cluster, true), Some(Standing::Voter));
}
