//! Each planted bug is detected, by a simulator seed or by a scenario.
//!
//! The bugs' switches are global, so `--ignored` selects the two tests here, without those of the included modules.

#[path = "../suite/scenarios/machines/clock.rs"]
mod clock;
#[path = "../suite/scenarios/collections/rules.rs"]
mod collections;
#[path = "../suite/scenarios/cutovers/rules.rs"]
mod cutovers;
#[path = "../suite/scenarios/quorums/deposed.rs"]
mod deposed;
#[path = "../suite/scenarios/distance.rs"]
mod distance;
#[path = "../suite/scenarios/exits.rs"]
mod exits;
#[path = "../suite/scenarios/memory.rs"]
mod memory;
#[path = "../suite/scenarios/rings.rs"]
mod rings;
#[path = "../suite/scenarios/stops/rules.rs"]
mod stops;
#[expect(dead_code, reason = "the suite uses the rest")]
#[path = "../suite/scenarios/support.rs"]
mod support;
#[path = "model/voters.rs"]
mod voters;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use itertools::Itertools as _;
use quorate_engine::GroupState;
use quorate_engine::changes::{ChangeId, Wanted};
use quorate_engine::config::Config;
use quorate_engine::ids::{EntryId, Epoch, LogIndex, NodeId};
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::kv::Damage;
use quorate_engine::message::Message;
use quorate_engine::planted::collections as bugs;
use quorate_engine::planted::{
    FEED_SKIPS_AN_EVENT, OLD_VOTERS_GO_ON, UNDAMPED_RECOVERY, WATCH_RESUMES_AT_THE_END, choose, coherence, common,
    durability, eviction, is_listed, machines, moves, ordering, quorum, read_lease, resuming, router, rule, versions,
};
use quorate_engine::serving::{Changed, Tracker};
use quorate_engine::slots::{SlotRange, slot_of};
use quorate_engine::sync::lines::LineWriter;
use quorate_engine::sync::lines::leased::LeasedWriter;
use quorate_engine::testing::cluster::{Cluster, End};
use quorate_engine::testing::sim::{
    Mode, PLAN_PERIOD, STORM_SEEDS, a_late_copy_of_a_resent_write_is_refused, a_pipeline_outlives_its_leader,
    a_read_at_the_leaders_node_keeps_its_place_without_an_entry,
    a_read_keeps_its_place_between_writes_through_a_failover, run, seeds_with,
};
use quorate_engine::testing::wheel_model::run_bytes;
use quorate_engine::time::Instant;

use crate::support::{Calls, G, config, fixed_lease, grant, items, set, start, three};

/// How many seeds are tried for one bug.
const SEEDS: usize = 1_000;

/// A bug, a hint, and the features that a seed must draw to be tried. The hint is a seed that once found the bug, and only saves time.
/// With `QUORATE_UPDATE_HINTS` set, the test writes the seeds that it finds into this file.
type Search = (u32, u64, &'static [&'static str]);

const SEARCHES: &[Search] = &[
    (common::UNCOMMITTED_READ, 20100000385, &["sparse"]),
    (common::INCARNATION_REUSED, 100000039, &["sparse", "crashes"]),
    (common::EPOCH_REUSED, 10100000006, &["sparse", "takeovers"]),
    (common::LOST_QUORUM_UNREPORTED, 100000190, &["sparse", "cuts", "crashes"]),
    (common::QUORUM_TOO_SMALL, 40100000026, &["sparse"]),
    (common::CONFIRMED_BY_INDEX, 70100000891, &["sparse", "takeovers", "partitions"]),
    (common::ACTIVATED_EARLY, 270101000026, &["sparse", "member changes", "takeovers"]),
    (common::GAP_AFTER_SNAPSHOT, 10100000027, &["sparse"]),
    (common::PARTIAL_SNAPSHOT_SEALED, 240100000260, &["sparse", "takeovers", "crashes"]),
    (common::SNAPSHOTS_MIXED, 100000020, &["sparse", "reordering", "crashes"]),
    (common::OLD_LEADER_FOLLOWED, 100000006, &["sparse", "takeovers"]),
    (common::STALE_TOKEN_ACCEPTED, 20100001411, &["sparse", "leases", "lease races"]),
    (common::RENEWED_LEASE_EXPIRED, 100000733, &["sparse", "leases", "lease races"]),
    (common::CLOCK_JUMPS_AT_TAKEOVER, 10100000360, &["sparse", "leases", "takeovers", "!losses"]),
    (common::APPLIED_BY_OWN_CLOCK, 100000006, &["leases", "sparse"]),
    (common::IDLE_SOURCE_COUNTED, 100000433, &["delay buffers"]),
    (common::REQUEST_ID_IGNORED, 100000088, &["collections"]),
    (common::TIMEOUT_AS_REFUSAL, 100000026, &["sparse"]),
    (common::SINK_MARK_EARLY, 80100000020, &["database", "sparse"]),
    (common::SINK_NOT_RECLAIMED, 10100000006, &["database", "sparse"]),
    (common::OVERTAKEN_ANSWER_CACHED, 10100005913, &["sparse", "caches", "joins", "lease races", "!forwarding"]),
    (common::CACHE_WITHOUT_LEASE, 100002237, &["sparse", "caches", "joins", "!forwarding"]),
    (common::CHANGE_GAP_IGNORED, 90100002272, &["sparse", "change streams", "losses"]),
    (common::DIVERGENCE_IGNORED, 100000144, &["flips", "sparse"]),
    (coherence::WRITERS_WAIT, 50100000733, &["sparse", "local reads", "lease races"]),
    (coherence::LEADER_WAITS, 310100000793, &["sparse", "local reads", "lease races"]),
    (coherence::PENDING_WAITS, 10100000955, &["sparse", "local reads", "lease races"]),
    (coherence::FROM_ASKED, 100000342, &["sparse", "local reads", "lease races"]),
    (coherence::UPTO, 10100000733, &["sparse", "local reads", "lease races"]),
    (coherence::KEPT, 240100005913, &["sparse", "local reads", "lease races"]),
    (coherence::TO_THE_END, 180101004571, &["sparse", "local reads", "lease races"]),
    (coherence::UPTO_ALWAYS, 20100000733, &["sparse", "local reads", "lease races"]),
    (coherence::LINES_MARKED, 100000342, &["sparse", "published values", "lease races"]),
    (versions::ACTOR_REUSED, 140100003518, &["version vectors", "crashes"]),
    (versions::TOMBSTONE_DROPPED, 20100000453, &["version vectors", "cuts"]),
    (versions::OPERATION_QUEUED, 100002456, &["version vectors", "collections"]),
    (quorum::NO_LEASE, 100013596, &["wild clocks", "lease races"]),
    (router::WRITE_RESENT, 20100016874, &["pipelines", "disconnects"]),
    (router::READ_IGNORES_WRITES, 100000010, &["pipelines"]),
    (router::READ_INDEX_IGNORED, 120100000048, &["pipelines"]),
    (router::ORPHAN_KEPT, 100000010, &["pipelines", "no faults"]),
    (router::WRITE_OVERTAKES_READ, 100000010, &["pipelines"]),
    (bugs::NOT_GIVEN_BACK, 100000411, &["collections"]),
    (bugs::GIVEN_BACK_TWICE, 100000406, &["collections"]),
    (bugs::TWO_CLAIMS, 120100001081, &["collections"]),
    (bugs::STREAM_ID_OF_CLOCK, 100000088, &["collections"]),
    (
        bugs::MOVE_LOGGED_AS_SENT,
        130100155175,
        &["collections", "moves", "!takeovers", "!cuts", "!pauses", "!partitions"],
    ),
    (machines::REPLACED_TIMER_FIRES, 100000469, &["machines"]),
    (machines::VERSION_OF_BINARY, 100000469, &["machines"]),
    (machines::EVENTS_EMITTED_TWICE, 20100000014, &["machine streams", "strings", "!upgrade"]),
    (machines::READ_OVERTAKES_EVENTS, 10100000049, &["machine streams", "!upgrade", "!deviating instances"]),
    (machines::LEASE_END_LOST, 40100000131, &["machine streams", "cutovers", "!upgrade", "!deviating instances"]),
    (eviction::ANY_KEY, 100001166, &["eviction"]),
    (moves::RELEASED_EARLY, 100000010, &["moves"]),
    (moves::NEVER_RELEASED, 100000007, &["moves"]),
    (
        durability::ACK_BEFORE_SYNC,
        10100046081,
        &["write-ahead log", "!async log", "!losses", "!cuts", "!pauses", "!partitions"],
    ),
    (
        durability::FSYNC_RETRIED,
        10100157830,
        &[
            "write-ahead log",
            "!async log",
            "!losses",
            "!moves",
            "!reordering",
            "!takeovers",
            "!cuts",
            "!pauses",
            "!partitions",
        ],
    ),
    (
        durability::LEADER_NOT_SYNCED,
        160100007525,
        &["write-ahead log", "!async log", "!losses", "!cuts", "!pauses", "!partitions"],
    ),
    (durability::PAGE_CACHE_TRUSTED, 240101003920, &["write-ahead log", "!async log", "!losses"]),
    (WATCH_RESUMES_AT_THE_END, 20100001216, &["relays", "moves"]),
    (quorate_engine::planted::messages::LAST_ENTRY_REPEATED, 100000222, &["relays", "leases", "moves"]),
    (quorate_engine::planted::messages::GAP_NOT_REPORTED, 30100000924, &["relays", "leases", "stops"]),
    (quorate_engine::planted::messages::RETIRED_GROUP_ABANDONED, 50100000343, &["relays", "leases", "cutovers"]),
    (FEED_SKIPS_AN_EVENT, 100000134, &["feed", "sparse"]),
    (quorate_engine::planted::STALE_LOAD, 200100001101, &["read-through"]),
    (quorate_engine::planted::UNWRITTEN_KEY_EVICTED, 80100001006, &["read-through"]),
    (common::LOADED_VERSIONS_UNSENT, 50101022744, &["version vectors", "async log", "losses"]),
    (common::VERSIONED_ANSWERED_TWICE, 100000310, &["version vectors", "panics"]),
    (common::FEATURE_GATE_DROPPED, 100000008, &["upgrade", "delay buffers"]),
    // These two have scenarios too. The searches show that the simulator notices stale reads.
    (common::READ_WITHOUT_LEASE, 20100056101, &["sparse", "lease races", "partitions", "!local reads", "!forwarding"]),
    (router::CHANGE_DURING_READ_IGNORED, 180100003405, &["pipelines", "lease races", "!transactions", "!collections"]),
    // Also while groups move, and while they split and fail over.
    (router::WRITE_OVERTAKES_READ, 100000010, &["pipelines", "moves"]),
    (router::WRITE_OVERTAKES_READ, 100000010, &["pipelines", "cutovers"]),
];

/// Bugs that a scenario finds: it must pass without the bug and fail with it.
const SCENARIOS: &[(u32, fn())] = &[
    (common::LEASE_FROM_RECEIPT, a_late_acknowledgement_renews_no_read_lease),
    (common::READ_WITHOUT_LEASE, a_late_acknowledgement_renews_no_read_lease),
    (common::READ_BEFORE_VIEW, a_new_leader_reads_only_after_the_entries_that_it_inherits),
    (common::REPAIR_IGNORES_OWN_COMMIT, a_leader_with_a_lower_commit_index_repairs_a_replica),
    (coherence::READERS_WAIT, a_reader_shows_no_write_that_another_reader_lacks),
    (read_lease::EXIT_ENDS_INCARNATION, exits::a_late_notice_ends_no_lease_of_the_next_process),
    (read_lease::READERS_END_WITH_LEADER, exits::a_reader_lease_outlives_its_leader),
    (common::LOWER_EPOCH_PROMISED, a_late_seal_of_an_earlier_epoch_is_refused),
    (router::WRITE_NOT_COHERENT, quorate_engine::testing::sim::a_local_read_sees_every_acknowledged_write),
    (router::CHANGE_DURING_READ_IGNORED, a_change_that_overtakes_a_tracked_read_invalidates_it),
    (moves::CLOSED_GROUP_WRITES, cutovers::a_group_takes_no_write_after_its_last_entry),
    (machines::CLOCK_JUMPS_AT_MERGE, clock::a_merge_with_a_group_whose_clock_is_ahead_ages_no_instance),
    (common::LEARNER_COUNTED, a_learner_does_not_count_for_commit),
    (coherence::EACH_LEASE, a_renewal_does_not_cancel_the_earlier_reader_lease),
    (coherence::ACKNOWLEDGED_ANEW, a_reader_must_acknowledge_again_after_a_change),
    (common::TAKEOVER_RENEWS_LEASES, ten_takeovers_renew_no_lease),
    (router::RECEIPT_IGNORED, a_pipeline_outlives_its_leader),
    (router::DOUBT_OVERTAKEN, a_pipeline_outlives_its_leader),
    (router::LATE_COPY_TAKEN, a_late_copy_of_a_resent_write_is_refused),
    (
        quorate_engine::planted::FULL_FOLLOWER_IGNORED,
        memory::a_full_follower_stops_writes_that_add_data_until_it_has_room,
    ),
    (router::READ_NOT_LOGGED, a_read_keeps_its_place_between_writes_through_a_failover),
    (router::ATTACHED_READ_OVERTAKEN, a_read_at_the_leaders_node_keeps_its_place_without_an_entry),
    (common::TIMER_FIRES_EARLY, the_wheel_matches_its_model),
    (common::REST_OF_ENTRY_SKIPPED, a_resumed_reader_misses_no_part_of_an_entry),
    (common::TORN_VALUE_READ, a_published_value_is_never_torn),
    (coherence::CAPPED, a_readers_lease_does_not_outlast_its_leaders),
    (coherence::REPORTED, a_new_leader_waits_for_readers),
    (coherence::UPTO_LAST, a_reader_must_hold_the_writes_that_did_not_wait_for_it),
    (coherence::REPORTED_BY_LEADER, a_new_leader_waits_for_readers),
    (coherence::ACTIVE_FIRST, an_inactive_leader_grants_no_lease),
    (coherence::CAPPED_BY_NEXT, a_readers_lease_is_capped_by_the_new_members),
    (coherence::COHERENT_STAYS, a_change_of_members_ends_no_wait_for_readers),
    (coherence::END_FIRST, a_later_lease_does_not_validate_an_earlier_copy),
    (coherence::LEASES_STAY, a_change_of_members_ends_no_wait_for_readers),
    (quorum::LATER_ECHO, deposed::a_slow_clock_and_replayed_acks_confirm_nothing),
    (quorum::NEXT_MEMBERS, deposed::old_members_confirm_nothing_while_an_activation_is_unanswered),
    (quorum::ARRIVAL_COVERED, distance::a_late_acknowledgement_confirms_no_read_that_arrived_after_its_lease),
    (bugs::SLOT_NOT_DRAINED, collections::a_script_sees_the_writes_before_it_and_none_after),
    (bugs::QUEUE_OVERTAKEN, collections::a_script_sees_the_writes_before_it_and_none_after),
    (bugs::EVALUATED_BEFORE_VIEW, collections::a_new_leader_evaluates_after_the_entries_that_it_inherits),
    (bugs::ANSWERED_EARLY, collections::an_isolated_leader_answers_and_publishes_nothing),
    (bugs::PUBLISHED_EARLY, collections::an_isolated_leader_answers_and_publishes_nothing),
    (bugs::ABORT_NOT_UNDONE, collections::an_aborted_script_leaves_nothing),
    (bugs::WRITTEN_BETWEEN_SLICES, collections::a_suspended_script_delays_later_writes_and_no_reads),
    (bugs::EVALUATED_TWICE, collections::a_retry_within_a_batch_runs_once),
    (bugs::CALL_NOT_FENCED, collections::a_lease_protects_an_undeclared_key),
    (bugs::KEY_NOT_DESCRIBED, collections::a_lease_protects_a_collection),
    (bugs::EMPTY_CLAIM_FORGOTTEN, collections::a_late_copy_of_a_claim_takes_nothing),
    (bugs::EFFECTS_WAKE_NO_ONE, collections::a_rename_wakes_the_waiters_of_its_destination),
    (bugs::DIGEST_IGNORES_ORDER, collections::the_digest_of_a_list_depends_on_its_order),
    (bugs::TRIM_BY_PAGES, collections::an_approximate_trim_is_exact),
    (OLD_VOTERS_GO_ON, voters::no_change_of_voters_loses_an_acknowledged_write),
    (moves::CUTOVER_BY_QUORUM, cutovers::a_cutover_waits_for_every_member),
    (moves::DEADLINES_NOT_DELAYED, cutovers::a_merge_keeps_the_time_that_keys_have_left),
    (moves::LEASES_NOT_INHERITED, cutovers::a_successor_waits_for_the_readers_of_its_source),
    (resuming::TAIL_NOT_SAVED, stops::an_entry_that_was_acknowledged_is_kept_before_it_is_known_to_be_committed),
    (resuming::PROMISE_NOT_SAVED, stops::a_promise_is_kept),
    (resuming::GRANTS_NOT_SAVED, stops::a_read_lease_that_was_granted_is_waited_for),
    (durability::DAMAGE_IS_A_TAIL, stops::damage_inside_a_log_is_not_taken_for_a_torn_tail),
    (durability::ACK_BEFORE_SYNC, rings::a_follower_acknowledges_only_what_its_ring_has),
    (durability::RING_CLAIMS_ALL, rings::all_processes_are_killed_and_resume_with_what_they_acknowledged),
    (durability::OLD_LOG_PASSES, rings::an_older_copy_of_a_log_does_not_keep_its_incarnation),
    (durability::OVERFLOW_ACKNOWLEDGED, rings::a_write_that_is_larger_than_the_ring_waits_for_the_disk),
    (durability::RING_UNCHECKED, rings::a_ring_with_a_wrong_bit_is_not_used),
    (durability::RING_LENGTHENS_LEASE, rings::a_ring_does_not_lengthen_the_read_lease_that_a_failover_waits_for),
    // It needs the simulator with the real consensus.
    (UNDAMPED_RECOVERY, || drop(run(STORM_SEEDS.start, Mode::Core))),
];

/// Detected by a test of the transport, which is outside the engine.
const TRANSPORT: u32 = common::OUTBOX_UNBOUNDED;

/// Starts a group whose leader has a full read lease, which an adaptive one would be only after some reads.
fn with_standing_lease() -> Cluster {
    start(3, 3, 2, fixed_lease())
}

fn a_late_acknowledgement_renews_no_read_lease() {
    let [leader, follower] = [1, 2].map(NodeId);
    let mut cluster = with_standing_lease();
    let write = cluster.set(b"k", b"1");
    cluster.end_turn(leader);
    cluster.deliver_at_once(leader, follower);
    cluster.tick(110);
    cluster.deliver_at_once(follower, leader);
    cluster.assert_done(write);
    let read = cluster.get(b"k");
    cluster.end_turn(leader);
    assert_eq!(cluster.end(read), None, "another leader may be active by now");
}

/// The successor holds an acknowledged write, and does not know that it is committed.
fn a_new_leader_reads_only_after_the_entries_that_it_inherits() {
    let [leader, next] = [1, 2].map(NodeId);
    let mut cluster = with_standing_lease();
    let write = cluster.set(b"k", b"1");
    cluster.exchange(leader, next);
    cluster.assert_done(write);
    cluster.isolate(leader);
    cluster.take_over(G, next);
    let mut reads = Vec::new();
    for _ in 0..60 {
        reads.push(cluster.submit_to(next, Command::new(Op::Get, b"k")));
        cluster.run_for(5);
    }
    reads.retain(|read| matches!(cluster.end(*read), Some(End::Done { .. })));
    assert_eq!(Vec::from_iter(reads.into_iter().map(|read| cluster.told(read)).dedup()), ["1"]);
}

/// With W = N, the successor needs no seal but its own, and can commit nothing without the damaged replica.
fn a_leader_with_a_lower_commit_index_repairs_a_replica() {
    let [leader, damaged, next] = [1, 2, 3].map(NodeId);
    // The snapshot takes so long that its log catches up with that of the replica.
    let mut cluster = start(3, 3, 3, Config { chunk_bytes: 8, chunks_in_flight: 1, ..config() });
    (0..20).for_each(|key| cluster.write(&[key], b"value"));
    cluster.set(b"k", b"1");
    cluster.exchange(leader, next);
    cluster.pause(next);
    cluster.run_for(20);
    cluster.drop_messages(leader, next);
    cluster.crash(leader);
    assert!(cluster.engine_mut(damaged).corrupt(G, b"k", Damage::Byte));
    cluster.resume(next);
    cluster.run_for(1_000);
    assert!(cluster.status(next, G).commit < cluster.status(damaged, G).commit);
    // Its answer to the seal would bring its commit index.
    cluster.pause(damaged);
    cluster.take_over(G, next);
    cluster.run_for(300);
    cluster.resume(damaged);
    // A refused snapshot begins again at once, so the cluster would never settle.
    for _ in 0..500 {
        cluster.step();
        cluster.tick(1);
    }
    assert_eq!(cluster.peek(damaged, b"k"), b"1");
}

fn a_reader_shows_no_write_that_another_reader_lacks() {
    let readers @ [quick, paused] = [2, 3].map(NodeId);
    let mut cluster = three();
    assert_eq!(readers.map(|reader| cluster.read_at(reader, b"match")), [None, None], "they request leases");
    cluster.settle();
    cluster.pause(paused);
    cluster.submit_coherent(set(b"match", b"2-0"));
    cluster.run_for(20);
    assert_eq!(cluster.read_at(paused, b"match").as_deref(), Some("nil"));
    assert_eq!(cluster.read_at(quick, b"match"), None);
}

fn a_late_seal_of_an_earlier_epoch_is_refused() {
    let [last, earlier, follower] = [1, 2, 3].map(NodeId);
    let mut cluster = three();
    cluster.pause(follower);
    cluster.take_over(G, earlier);
    cluster.run_for(300);
    assert!(cluster.keep(earlier, follower, |message| matches!(message, Message::Seal)));
    cluster.resume(follower);
    cluster.take_over(G, last);
    cluster.run_for(300);
    cluster.repeat_kept(earlier, follower);
    cluster.deliver_at_once(earlier, follower);
    assert_eq!(cluster.status(follower, G).state, GroupState::Following { leader: cluster.core().current(last) });
}

fn a_change_that_overtakes_a_tracked_read_invalidates_it() {
    let (mut tracker, key) = (Tracker::<usize>::default(), &b"k"[..]);
    let slots = SlotRange { first: slot_of(key), last: slot_of(key) };
    let changed =
        Changed { slots, key: Some(key), at: (G, EntryId { epoch: Epoch(1), index: LogIndex(2) }), event: "" };
    tracker.begin_read(1, key, |_| true);
    tracker.record_change(Instant(0), &changed, |_| false, |_| 0);
    tracker.end_read(Instant(0), (1, key), Some(LogIndex(1)), true);
    assert_eq!(tracker.take_due(Instant(1_000_000_000), |_| Some(1)).len(), 1);
}

fn a_learner_does_not_count_for_commit() {
    let [voter, learner] = [2, 3].map(NodeId);
    let mut cluster = three();
    cluster.keep_learners();
    cluster.crash(learner);
    cluster.restart(learner);
    cluster.run_for(50);
    cluster.pause(voter);
    let write = cluster.set(b"k", b"1");
    cluster.run_for(10);
    assert_eq!(cluster.end(write), None);
}

/// The reader receives neither the write nor its second lease, so it still serves the old value under the first.
fn a_renewal_does_not_cancel_the_earlier_reader_lease() {
    let [leader, other, reader] = [1, 2, 3].map(NodeId);
    let mut cluster = three();
    assert_eq!(cluster.read_at(reader, b"match"), None, "it requests a lease");
    cluster.settle();
    cluster.run_for(60);
    let write = cluster.submit_coherent(set(b"match", b"2-0"));
    cluster.exchange(leader, other);
    assert_eq!(cluster.read_at(reader, b"match").as_deref(), Some("nil"), "it requests a renewal");
    cluster.deliver_at_once(reader, leader);
    cluster.pause(reader);
    cluster.run_for(10);
    assert_eq!(cluster.end(write), None);
}

/// A takeover that the change superseded may have made the reader drop the uncommitted entry.
fn a_reader_must_acknowledge_again_after_a_change() {
    let nodes @ [leader, reader, ..] = [1, 2, 3, 4, 5].map(NodeId);
    let mut cluster = start(5, 5, 3, config());
    assert_eq!(cluster.read_at(reader, b"match"), None, "it requests a lease");
    cluster.settle();
    let write = cluster.submit_coherent(set(b"match", b"2-0"));
    cluster.exchange(leader, reader);
    nodes[1..].iter().for_each(|node| cluster.pause(*node));
    cluster.change_members(G, &nodes);
    cluster.settle();
    nodes[2..].iter().for_each(|node| cluster.resume(*node));
    cluster.run_for(10);
    assert_eq!(cluster.end(write), None);
    cluster.run_for(100);
    cluster.assert_done(write);
}

fn ten_takeovers_renew_no_lease() {
    const TTL_MS: u64 = 500;
    let mut cluster = three();
    cluster.execute(grant(b"job", b"A", TTL_MS));
    cluster.execute(Command { value: b"A", ..Command::new(Op::LeaseRenew, b"") });
    for takeover in 0..10 {
        cluster.take_over(G, NodeId(2 + takeover % 2));
        cluster.run_for(TTL_MS * 4 / 5);
    }
    assert_eq!(cluster.call(Command::new(Op::LeaseInfo, b"job")), "nil");
}

/// The leader and one reader are cut off from the others, which may have a new leader once the leases expire.
fn a_readers_lease_does_not_outlast_its_leaders() {
    let reader = NodeId(3);
    let mut cluster = start(5, 5, 3, config());
    assert_eq!(cluster.read_at(reader, b"match"), None, "it has no lease");
    cluster.settle();
    assert_eq!(cluster.read_at(reader, b"match").as_deref(), Some("nil"));
    [2, 4, 5].map(NodeId).into_iter().for_each(|node| cluster.pause(node));
    cluster.run_for(60);
    assert_eq!(cluster.read_at(reader, b"match").as_deref(), Some("nil"), "it asks for another lease");
    cluster.run_for(60);
    assert_eq!(cluster.read_at(reader, b"match"), None);
}

/// The reader is cut off, and only the old leader knows of its lease.
fn a_new_leader_waits_for_readers() {
    let [leader, next, reader] = [1, 2, 3].map(NodeId);
    let mut cluster = three();
    assert_eq!(cluster.read_at(reader, b"match"), None, "it has no lease");
    cluster.settle();
    cluster.isolate(reader);
    cluster.take_over(G, next);
    cluster.run_for(10);
    assert_eq!(cluster.record(G).active().leader, leader, "the reader still answers");
}

/// The connection to the reader is congested: it gets its lease, but not the earlier write.
fn a_reader_must_hold_the_writes_that_did_not_wait_for_it() {
    let [leader, other, reader] = [1, 2, 3].map(NodeId);
    let mut cluster = with_standing_lease();
    cluster.set_busy(leader, reader, true);
    let write = cluster.submit_coherent(set(b"match", b"2-0"));
    cluster.end_turn(leader);
    assert_eq!(cluster.read_at(reader, b"match"), None, "it asks for a lease");
    cluster.deliver_at_once(reader, leader);
    cluster.deliver_at_once(leader, reader);
    cluster.deliver_at_once(leader, other);
    cluster.deliver_at_once(other, leader);
    cluster.assert_done(write);
    assert_eq!(cluster.read_at(reader, b"match"), None);
}

/// The new leader has the log, but the old one may still serve reads.
fn an_inactive_leader_grants_no_lease() {
    let [leader, next, reader] = [1, 2, 3].map(NodeId);
    let mut cluster = with_standing_lease();
    cluster.isolate(leader);
    cluster.take_over(G, next);
    for _ in 0..4 {
        cluster.run_for(10);
        assert_eq!(cluster.read_at(reader, b"match"), None);
    }
    assert_eq!(cluster.record(G).active().leader, leader);
}

/// The leader and one reader stay members through a change. The leader does not learn of its activation, and is cut off
/// from the new members, which take over.
fn a_readers_lease_is_capped_by_the_new_members() {
    let [leader, reader, next] = [1, 2, 6].map(NodeId);
    let mut cluster = start(8, 5, 3, config());
    cluster.change_members(G, &[1, 2, 6, 7, 8].map(NodeId));
    [1, 3, 4, 5].map(NodeId).into_iter().for_each(|node| cluster.withhold_updates(node));
    cluster.run_for(10);
    assert!(cluster.record(G).active().has_node(next), "the change is active");
    let others = [6, 7, 8].map(NodeId);
    others.into_iter().for_each(|node| cluster.isolate(node));
    for one in others {
        others.into_iter().filter(|other| one < *other).for_each(|other| cluster.dial(one, other));
    }
    cluster.withhold_updates(reader);
    cluster.take_over(G, next);
    for _ in 0..30 {
        cluster.run_for(10);
        let is_answered = cluster.read_at(reader, b"match").is_some();
        assert!(!is_answered || cluster.record(G).active().leader == leader, "a stale read");
    }
    assert_eq!(cluster.record(G).active().leader, next);
}

/// A paused reader is removed from the members.
fn a_change_of_members_ends_no_wait_for_readers() {
    let reader = NodeId(3);
    let mut cluster = start(4, 3, 2, config());
    assert_eq!(cluster.read_at(reader, b"match"), None, "it asks for a lease");
    cluster.settle();
    cluster.pause(reader);
    let write = cluster.submit_coherent(set(b"match", b"2-0"));
    cluster.change_members(G, &[1, 2, 4].map(NodeId));
    cluster.run_for(10);
    assert!(!cluster.record(G).active().has_node(reader), "the change is active");
    assert_eq!(cluster.end(write), None);
    cluster.run_for(100);
    cluster.assert_done(write);
}

/// An entry that changes two keys is read in two pages.
fn a_resumed_reader_misses_no_part_of_an_entry() {
    let mut cluster = three();
    cluster.submit(Command { value: &items(["{t}a", "1234", "{t}b", "5678"]), ..Command::new(Op::SetMany, b"") });
    // By then the followers know that it is committed.
    cluster.run_for(10);
    let (mut after, mut count) = (ChangeId::START, 0);
    for node in [1, 2].map(NodeId) {
        let wanted = Wanted { count: 1, ..Wanted::behind(after) };
        let progress = cluster.engine(node).changes(G, &wanted, |_, _| count += 1);
        after = progress.expect("it has the group").after;
    }
    assert_eq!(count, 2);
}

/// Another thread keeps writing values of 48 equal bytes.
fn a_published_value_is_never_torn() {
    let (mut writer, is_over) = (LineWriter::new(1), AtomicBool::new(false));
    writer.put(EntryId::START, b"line", Ok(Some(&[0; 48])));
    let mut reader = writer.reader();
    thread::scope(|scope| {
        scope.spawn(|| {
            for byte in (0..=u8::MAX).cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
                writer.put(EntryId::START, b"line", Ok(Some(&[byte; 48])));
            }
        });
        let mut value = Vec::new();
        // Reads that overlap no write prove nothing, so on a busy machine it takes many more.
        let (mut is_whole, mut last, mut change_count) = (true, 0, 0);
        for _ in 0..50_000_000 {
            reader.read(b"line", &mut value);
            is_whole = value.iter().all(|byte| *byte == value[0]);
            let byte = value.first().copied().unwrap_or(last);
            change_count += u32::from(core::mem::replace(&mut last, byte) != byte);
            if !is_whole || change_count == 500_000 {
                break;
            }
        }
        is_over.store(true, Ordering::Relaxed);
        assert!(is_whole, "{value:?}");
    });
}

fn a_later_lease_does_not_validate_an_earlier_copy() {
    let mut writer = LeasedWriter::new(1);
    writer.put(EntryId::START, b"match", b"1-0");
    writer.lease(Instant(1));
    let read = writer.reader().read(b"match", &mut Vec::new(), || {
        writer.withdraw(b"match");
        writer.lease(Instant(10));
        Instant(5)
    });
    assert_eq!(read, None);
}

fn the_wheel_matches_its_model() {
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..100 {
        let bytes: Vec<u8> = (0..400).map(|_| rng.u8(..)).collect();
        run_bytes(&bytes);
    }
}

/// Iterates over the seeds to try. Every other one has the plan of the hint, which still suits the bug after a change of the engine.
fn candidates(hint: u64, needs: &[&str]) -> impl Iterator<Item = u64> {
    let mut seeds = seeds_with(hint, needs);
    let first = seeds.next().into_iter();
    first.flat_map(|first| (0..).map(move |timing| first + timing * PLAN_PERIOD)).interleave(seeds)
}

/// Replaces the hints of [`SEARCHES`] in this file, in their order.
fn write_hints(hints: &[u64]) {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/planted.rs");
    let mut text = std::fs::read_to_string(path).expect("the test runs in its checkout");
    let start = text.find("const SEARCHES").expect("it is above");
    let table = start..start + text[start..].find("];").expect("it ends");
    let mut hints = hints.iter();
    let updated = text[table.clone()]
        .split(',')
        .map(|field| match field.trim().replace('_', "").parse::<u64>() {
            Ok(_) => field.replace(field.trim(), &hints.next().expect("one for each row").to_string()),
            Err(_) => field.to_owned(),
        })
        .join(",");
    text.replace_range(table, &updated);
    std::fs::write(path, text).expect("the checkout is writable");
}

#[test]
#[ignore = "must run alone"]
fn each_planted_bug_is_found_and_nothing_else_is() {
    let fails = |scenario: &dyn Fn()| catch_unwind(AssertUnwindSafe(scenario)).is_err();
    let fails_with = |seed: u64| fails(&|| drop(run(seed, Mode::Core)));
    let mut wrong = Vec::new();
    let only = std::env::var("QUORATE_BUGS").ok();
    let is_skipped =
        |bug: u32| only.as_ref().is_some_and(|only| !only.split(',').any(|number| number.parse() == Ok(bug)));
    // The expected panics are not printed.
    std::panic::set_hook(Box::new(|_| ()));
    for &(bug, scenario) in SCENARIOS.iter().filter(|(bug, _)| !is_skipped(*bug)) {
        choose(bug);
        let has_found = fails(&scenario);
        choose(0);
        if !has_found {
            wrong.push(format!("{bug} is not found any more"));
        } else if fails(&scenario) {
            wrong.push(format!("the scenario for {bug} fails without it"));
        }
    }
    let (mut hints, mut sound) = (Vec::new(), BTreeSet::new());
    for &(bug, hint, needs) in SEARCHES {
        if is_skipped(bug) {
            hints.push(hint);
            continue;
        }
        choose(bug);
        let found = candidates(hint, needs).take(SEEDS).find_position(|seed| fails_with(*seed));
        choose(0);
        hints.push(found.map_or(hint, |(_, seed)| seed));
        match found {
            None => wrong.push(format!("{bug} is not found any more")),
            Some((_, seed)) if sound.insert(seed) && fails_with(seed) => {
                wrong.push(format!("seed {seed}, which finds {bug}, fails without it"));
            }
            Some((missed, seed)) if seed != hint => println!("new hint for {bug}: {seed}, after {missed} other seeds"),
            Some(_) => {}
        }
    }
    drop(std::panic::take_hook());
    if std::env::var_os("QUORATE_UPDATE_HINTS").is_some() {
        write_hints(&hints);
    }
    assert!(wrong.is_empty(), "{wrong:?}");
}

#[test]
#[ignore = "runs with the search"]
fn every_bug_is_accounted_for() {
    let listed = SEARCHES.iter().map(|(bug, ..)| *bug).chain(SCENARIOS.iter().map(|(bug, _)| *bug)).chain([TRANSPORT]);
    // The model and loom find these.
    let listed = listed.chain(rule::ALL).chain(ordering::ALL);
    let listed = listed.chain(read_lease::ALL.iter().copied());
    assert_eq!(BTreeSet::from_iter(listed), (0..10_000).filter(|bug| is_listed(*bug)).collect());
}
