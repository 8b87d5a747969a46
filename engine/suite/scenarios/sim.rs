//! A few simulator seeds, and drills. No test depends on what one seed does. `.ci/run seeds` and `long_seeds` run more.

use std::collections::BTreeSet;

use quorate_engine::testing::sim::{self, Drill, Layout, Mode, ORDER_SEEDS, STORM_SEEDS, SWARM_SEEDS, run};

/// Coverage points that few seeds reach, each with the features that make it likely.
const RARE_POINTS: &[(&str, &[&str])] = &[
    ("a cutover ended without any fault", &["cutovers", "no faults"]),
    ("a read was confirmed by a round", &["distances", "strings", "!local reads", "!quorums", "!consensus"]),
    ("a leader moved because of a cut link", &["partial partitions", "!consensus"]),
    ("a stream of commits delayed a notice", &["many groups", "sparse"]),
    ("an actor was retired", &["version vectors", "crashes"]),
    ("a node started during a checkpoint", &["tiny log files"]),
    ("a reader of events was reset", &["delay buffers", "consensus"]),
    ("a candidate asked the replica with the log to take over", &["takeovers", "panics"]),
    ("a deviating instance was repaired", &["deviating instances"]),
    ("a deviating instance was frozen", &["deviating instances"]),
    ("a row was loaded", &["evicted copies"]),
    ("a request needed the database in vain", &["evicted copies"]),
    ("a cache answered a read", &["sparse", "caches", "joins", "lease races", "!forwarding"]),
    ("another thread answered a read", &["sparse", "published values", "lease races"]),
    ("a holder put off its renewal", &["sparse", "leases", "lease races"]),
    ("a session outlasted an outage", &["sessions", "pauses"]),
    ("a silent session ended", &["sessions"]),
    ("the clock of a stalled leader slowed down", &["wild clocks", "lease races"]),
    ("a leader with a slewed clock was cut off", &["slewed clocks"]),
    ("a read was answered while clocks were slewed", &["slewed clocks"]),
    ("a command was refused before an upgrade", &["upgrade", "leased machines"]),
    ("a request found the memory full", &["full nodes"]),
    ("a leader had a full member", &["full nodes"]),
    ("a member had no room for a snapshot", &["stale replicas"]),
    ("a learner freed its replica for a snapshot", &["stale replicas"]),
    ("a core node lost unsynced writes", &["slow core disks", "stops"]),
    ("a link that dropped large packets counted as cut", &["wrong MTU"]),
    ("a bit flipped in the last batch", &["write-ahead log"]),
    ("all processes were killed at once", &["async log"]),
    ("a process died while it wrote its ring", &["async log"]),
    ("a ring exposed an older copy of its log", &["async log"]),
    ("a wrong bit in a ring was detected", &["async log"]),
    ("a loss was accepted with survivors", &["sparse", "losses", "database"]),
    ("a database had what the cluster has lost", &["sparse", "losses", "database"]),
    ("a read waited for its lease in vain", &["sparse", "local reads", "reordering"]),
    ("a write was refused because its chain had broken", &["pipelines", "takeovers", "!no faults"]),
];

/// The points that take too many seeds for the search below. `.ci/run long_seeds` requires them.
const RAREST_POINTS: &[&str] =
    &["a batch was torn", "a replica gave up what was lost", "pending writes were at their limit"];

/// Runs seeds with these features, and removes the points that they reach, until `is_done`.
fn search(features: &[&str], missing: &mut BTreeSet<&str>, is_done: impl Fn(&BTreeSet<&str>) -> bool) {
    let mut seeds = sim::seeds_with(SWARM_SEEDS.start, features).take(500);
    while !is_done(missing) {
        let seed = seeds.next().unwrap_or_else(|| panic!("never reached with {features:?}: {missing:?}"));
        println!("seed {seed}, for {features:?}");
        let report = run(seed, Mode::Core);
        missing.retain(|point| !report.sometimes.contains(point));
    }
}

/// Runs seeds with ordered connections and these features, until the order of `request_count` requests has been checked.
fn check_order(features: &[&str], request_count: usize) {
    let (mut seeds, mut checked) = (sim::seeds_with(ORDER_SEEDS.start, features).take(100), 0);
    while checked < request_count {
        let seed = seeds.next().unwrap_or_else(|| panic!("only {checked} requests took effect with {features:?}"));
        println!("seed {seed}, for {features:?}");
        checked += run(seed, Mode::Core).ordered;
    }
}

#[test]
fn ordered_connections_keep_their_order_through_crashes_and_partitions() {
    check_order(&["crashes", "partitions", "takeovers", "!losses", "!distances", "!partial partitions"], 500);
}

#[test]
fn real_consensus_finalizes_an_upgrade_under_faults() {
    search(&["upgrade", "consensus"], &mut ["an upgrade was finalized under faults"].into(), |missing| {
        missing.is_empty()
    });
}

#[test]
fn many_groups_delay_their_commit_notices_at_the_daemons_defaults() {
    let features = ["many groups", "sparse", "takeovers", "!batch intervals", "!upgrade"];
    search(&features, &mut ["a stream of commits delayed a notice"].into(), |missing| missing.is_empty());
}

#[test]
fn a_machine_with_a_stream_is_replayed_and_repaired_at_the_daemons_defaults() {
    let features = ["deviating instances", "lazy followers", "!batch intervals"];
    let points = ["a consumer resumed an output stream", "a deviating instance was repaired"];
    search(&features, &mut points.into(), |missing| missing.is_empty());
    // A deviating instance has no journal.
    let features = ["machine streams", "no faults", "lazy followers", "!batch intervals"];
    search(&features, &mut ["a journal was replayed"].into(), |missing| missing.is_empty());
}

#[test]
fn leases_fence_buffers_and_machines_at_the_daemons_defaults() {
    let features = ["leased buffers", "leased machines", "no faults", "lazy followers", "!batch intervals"];
    let points = [
        "an event's write ran after its lease had changed hands",
        "a retired source started its numbers again",
        "a transition aborted a transaction",
        "two users had the same request id",
        "a consumer group read a leased machine's stream",
    ];
    search(&features, &mut points.into(), |missing| missing.is_empty());
}

#[test]
fn clocks_are_slewed_at_the_daemons_defaults() {
    let features = ["slewed clocks", "local reads", "lazy followers", "!batch intervals", "!upgrade"];
    search(&features, &mut ["a read was answered while clocks were slewed"].into(), |missing| missing.is_empty());
}

#[test]
fn events_are_read_before_their_emit_entry() {
    let features = ["machine streams", "takeovers", "!upgrade"];
    search(&features, &mut ["a consumer got events before their emit entry"].into(), |missing| missing.is_empty());
}

#[test]
fn chained_writes_are_refused_without_effect_at_the_daemons_defaults() {
    let features = ["pipelines", "takeovers", "!no faults", "!batch intervals"];
    search(&features, &mut ["a write was refused because its chain had broken"].into(), |missing| missing.is_empty());
}

#[test]
fn killed_processes_lose_nothing_and_need_no_operator_at_the_daemons_defaults() {
    let features = ["async log", "!losses", "lazy followers", "!batch intervals", "!upgrade"];
    let points = [
        "all processes were killed at once",
        "a process died while it wrote its ring",
        "a ring had what the files lacked",
        "a batch did not fit the ring",
    ];
    search(&features, &mut points.into(), |missing| missing.is_empty());
}

#[test]
fn distant_nodes_resume_writes_in_time_after_a_kill_of_the_core_leader() {
    assert!(sim::run_drill(Drill::KillCoreLeader, 3, Layout::Uniform(150), 1).operations > 0);
}

#[test]
fn five_nodes_replace_a_dead_one_and_survive_the_next() {
    assert!(sim::run_drill(Drill::LoseTwoNodes, 5, Layout::Uniform(1), 1).operations > 0);
}

#[test]
fn distant_nodes_serve_all_keys_in_time_after_a_cut() {
    assert!(sim::run_drill(Drill::CutAtCoreLeader, 3, Layout::OneFar(80), 1).operations > 0);
}

#[test]
fn a_pipeline_outlives_its_leader() {
    sim::a_pipeline_outlives_its_leader();
}

#[test]
fn a_late_copy_of_a_resent_write_is_refused() {
    sim::a_late_copy_of_a_resent_write_is_refused();
}

#[test]
fn a_read_keeps_its_place_between_writes_through_a_failover() {
    sim::a_read_keeps_its_place_between_writes_through_a_failover();
}

#[test]
fn a_read_at_the_leaders_node_keeps_its_place_without_an_entry() {
    sim::a_read_at_the_leaders_node_keeps_its_place_without_an_entry();
}

/// A node that never sleeps has a turn every microsecond.
#[test]
fn a_node_with_a_write_ahead_log_sleeps_after_a_sync() {
    for seed in sim::seeds_with(SWARM_SEEDS.start, &["write-ahead log"]).take(3) {
        let report = run(seed, Mode::Core);
        assert!(report.events < report.simulated_ns / 3_000, "seed {seed} had {} events", report.events);
    }
}

#[test]
fn a_seed_determines_the_whole_simulation() {
    for (seed, mode) in [(3, Mode::Core), (14, Mode::Static), (159, Mode::Core), (SWARM_SEEDS.start + 10, Mode::Core)] {
        let (one, two) = (run(seed, mode), run(seed, mode));
        assert_eq!((one.trace, one.events, one.simulated_ns), (two.trace, two.events, two.simulated_ns));
    }
    assert_ne!(run(3, Mode::Core).trace, run(4, Mode::Core).trace);
}

#[test]
fn a_cluster_with_real_consensus_recovers_from_a_pause_of_each_node() {
    assert_eq!(run(STORM_SEEDS.start, Mode::Core).faults, 5);
}

#[test]
fn a_cluster_recovers_from_the_loss_of_a_zone() {
    let [idle, outage, _] = sim::lose_zone(12, 256, 1);
    assert!(outage.recovery_ms > 0 && idle.messages_per_second > 0);
}

#[test]
#[ignore = "takes a minute and some gigabytes"]
fn fifty_nodes_with_4096_partitions_recover_from_the_loss_of_a_zone() {
    let phases = sim::lose_zone(50, 4096, 1);
    println!("idle, outage, return: {phases:?}");
    assert!(phases[1].recovery_ms > 0);
}

/// `.ci/run seeds` runs every test in a module of this name.
mod extended {
    use super::*;

    #[test]
    #[ignore = "slow; `.ci/run seeds` runs it"]
    fn seeds_reach_all_but_the_rarest_coverage_points() {
        let mut missing = BTreeSet::from_iter(sim::sometimes_in_swarm());
        assert!(RARE_POINTS.iter().all(|(point, _)| missing.contains(point)));
        assert!(RAREST_POINTS.iter().all(|point| missing.remove(point)));
        search(&[], &mut missing, |missing| {
            missing.iter().all(|point| RARE_POINTS.iter().any(|(rare, _)| rare == point))
        });
        for (point, features) in RARE_POINTS {
            search(features, &mut missing, |missing| !missing.contains(point));
        }
    }

    #[test]
    #[ignore = "slow; `.ci/run seeds` runs it"]
    fn replicas_make_room_for_snapshots_at_the_daemons_defaults() {
        let features = ["stale replicas", "strings", "cuts", "lazy followers", "!batch intervals", "!upgrade"];
        let points = ["a member had no room for a snapshot", "a learner freed its replica for a snapshot"];
        let reports = sim::seeds_with(SWARM_SEEDS.start, &features).take(50).map(|seed| run(seed, Mode::Core));
        let reaching = reports.filter(|report| points.iter().all(|point| report.sometimes.contains(point)));
        assert_eq!(reaching.take(5).count(), 5, "fewer than one seed in ten");
    }

    #[test]
    #[ignore = "slow; `.ci/run seeds` runs it"]
    fn ordered_connections_keep_their_order_with_any_quorum_and_kind_of_read() {
        for feature in ["quorums", "five nodes", "local reads", "cutovers", "async log", "consensus", "losses"] {
            check_order(&[feature], 2_000);
        }
    }

    fn run_in_every_layout(drill: Drill) {
        for layout in [1, 30, 80, 150].map(Layout::Uniform).into_iter().chain([Layout::OneFar(80)]) {
            for node_count in [3, 5] {
                assert!(sim::run_drill(drill, node_count, layout, 2).operations > 0);
            }
        }
    }

    #[test]
    #[ignore = "slow; `.ci/run seeds` runs it"]
    fn writes_resume_in_time_after_a_kill_in_every_layout() {
        [Drill::KillCoreLeader, Drill::KillCoreFollower].into_iter().for_each(run_in_every_layout);
    }

    #[test]
    #[ignore = "slow; `.ci/run seeds` runs it"]
    fn all_keys_are_served_in_time_after_a_cut_in_every_layout() {
        [Drill::CutAtCoreLeader, Drill::CutBetweenCoreFollowers].into_iter().for_each(run_in_every_layout);
    }

    #[test]
    #[ignore = "slow; `.ci/run seeds` runs it"]
    fn the_first_hundred_seeds_pass_and_are_conclusive() {
        for (first, mode) in [(SWARM_SEEDS.start, Mode::Core), (1, Mode::Static)] {
            let is_undecided = |seed: &u64| {
                let report = run(*seed, mode);
                assert!(report.events > 100, "seed {seed} had {} events", report.events);
                report.undecided > 0
            };
            // One in 500 is usual.
            let undecided = Vec::from_iter((first..first + 100).filter(is_undecided));
            assert!(undecided.len() < 3, "the histories of seeds {undecided:?} are inconclusive");
        }
    }
}
