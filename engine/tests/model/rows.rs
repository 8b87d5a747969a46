//! Removing any rule of the protocol leads to a violation.
//!
//! Of the other cases in `docs/replication.md`, `joint-all` is `early-ack-new` with equal members in both configurations, and
//! `lease-sticky` and `loss-alive` are in `sizes.rs`.
//!
//! `QUORATE_MODEL_ROWS=wipe,lease-closed` runs only those rows. They share one test, because the planted switch is global.

use std::collections::BTreeSet;

use quorate_engine::planted::{choose, moves, read_lease, rule};
use quorate_engine::testing::model::{Bounds, Change, Cutover, Fault};

use super::{checked, checked_with, lease_lengths, live, takeover};

/// A rule of the replication protocol, by its name in `docs/replication.md`.
struct Row {
    name: &'static str,
    /// The planted rule or bug that removes it.
    switch: u32,
    bounds: Bounds,
    /// The expected violation.
    fault: Fault,
}

fn rows() -> Vec<Row> {
    write_rows().into_iter().chain(read_rows()).collect()
}

fn by(leader: u16) -> Change {
    takeover(leader, &[1, 2, 3])
}

/// With two members that both hold a write, one is enough to seal, and a third node is a learner.
fn two() -> Bounds {
    Bounds { members: 2, ..Bounds::default() }
}

/// Narrows the search for a long path to one without gaps, on which these nodes hear nothing from the core.
fn narrowed(unaware: &[u16], bounds: Bounds) -> Bounds {
    Bounds { gaps_max: Some(0), unaware: unaware.to_vec(), ..bounds }
}

fn write_rows() -> Vec<Row> {
    let row = |name, switch, fault, bounds| Row { name, switch, bounds, fault };
    let lost = |name, switch, bounds| row(name, switch, Fault::Lost, bounds);
    let wrote = || Bounds { writes: 1, ..Bounds::default() };
    let twice = || narrowed(&[1], Bounds { changes: vec![by(2), by(3)], ..wrote() });
    vec![
        lost("restamp", rule::KEEP_STAMPS, Bounds { changes: vec![by(3)], ..wrote() }),
        lost("wipe", rule::CUT_ON_CONFLICT_ONLY, Bounds { changes: vec![by(2)], ..wrote() }),
        lost("activate-early", 13, Bounds { writes: 1, changes: vec![live(&[1, 3]), takeover(3, &[2, 3])], ..two() }),
        lost("amnesia", 6, Bounds { restarts: vec![3], restarts_max: 1, changes: vec![by(2)], ..wrote() }),
        lost("early-ack-new", rule::ACTIVE_BEFORE_ACK, Bounds { changes: vec![by(2), live(&[1, 2, 3])], ..wrote() }),
        row("count-inherited", 11, Fault::Misattributed, Bounds { changes: vec![by(2), by(1)], ..wrote() }),
        lost(
            "target-pending",
            rule::SEAL_THE_ACTIVE,
            Bounds { nodes: 4, changes: vec![takeover(2, &[1, 2, 4])], ..wrote() },
        ),
        row("best-by-len", rule::STAMP_BEFORE_LENGTH, Fault::Forked, twice()),
        lost("ack-last", rule::ACK_WHAT_MATCHES, twice()),
        lost("sealed-leader-goes-on", rule::SEALED_IS_DEPOSED, Bounds { changes: vec![by(3)], ..wrote() }),
        lost("no-promise", 20, Bounds { changes: vec![by(2)], ..wrote() }),
        lost(
            "seal-majority",
            rule::SEAL_QUORUM,
            Bounds { nodes: 4, members: 4, changes: vec![takeover(3, &[1, 2, 3, 4])], ..wrote() },
        ),
        lost("count-learner", rule::MEMBERS_COUNT, Bounds { nodes: 4, changes: vec![by(2)], ..wrote() }),
    ]
}

/// A stale read needs two leaders with a lease. An adaptive one takes a read, so a path on which the first leader uses up the
/// renewal has a fixed lease, which the successor gets with its first append.
fn read_rows() -> Vec<Row> {
    let stale = |name, switch, bounds| Row { name, switch, bounds, fault: Fault::Stale };
    let read = |changes, bounds: Bounds| Bounds { changes, renewals: 1, has_stopped_clock: true, ..bounds };
    let fixed = |bounds: Bounds| Bounds { has_fixed_lease: true, ..bounds };
    let leased = || Bounds { leased: true, ..Bounds::default() };
    let by_learner = || takeover(3, &[2, 3]);
    vec![
        stale(
            "lease-old",
            rule::LEASE_OF_MEMBERS,
            narrowed(&[2], fixed(read(vec![live(&[1, 3]), by_learner()], Bounds { ticks: 1, ..two() }))),
        ),
        stale("lease-new-only", rule::LEASE_OF_BOTH, read(vec![live(&[1, 3]), takeover(2, &[2, 3])], two())),
        stale(
            "live-nocas",
            rule::LIVE_FROM_ACTIVE,
            fixed(Bounds { changes: vec![by(2), live(&[1, 2, 3])], has_stopped_clock: true, ..Bounds::default() }),
        ),
        stale("lease-no-wait", rule::WAIT_FOR_LEASES, read(vec![by(2)], leased())),
        stale(
            "lease-drift",
            rule::WHOLE_GRANT,
            fixed(read(vec![by(2)], Bounds { ticks: 1, lease_ticks: 2, ..Bounds::default() })),
        ),
        stale("lease-sealed-leader-reads", rule::SEALED_IS_DEPOSED, read(vec![by(3)], leased())),
        stale(
            "lease-wait-after",
            rule::WAIT_BEFORE_ACTIVE,
            narrowed(&[1, 2], fixed(read(vec![by_learner(), by_learner()], two()))),
        ),
    ]
}

#[test]
fn removing_each_rule_causes_its_violation() {
    let names = std::env::var("QUORATE_MODEL_ROWS").unwrap_or_default();
    let mut unmatched: BTreeSet<&str> = names.split_terminator(',').collect();
    let mut misses = Vec::new();
    let mut check = |name: &'static str, switch: u32, fault: Fault, explore: &dyn Fn() -> Option<Fault>| {
        if names.is_empty() || unmatched.remove(name) {
            choose(switch);
            let found = explore();
            choose(0);
            if found.as_ref() != Some(&fault) {
                misses.push(format!("{name}: expected {fault:?}, found {found:?}"));
            }
        }
    };
    // The engine's panics are expected, but not the model's.
    std::panic::set_hook(Box::new(|panic| {
        if panic.location().is_some_and(|at| at.file().contains("model")) {
            eprintln!("{panic}");
        }
    }));
    for Row { name, switch, bounds, fault } in rows() {
        check(name, switch, fault, &|| checked(name, bounds.clone()));
    }
    for (name, switch, takeovers) in [
        ("lease-lowered", read_lease::GRANT_LOWERED, 2),
        ("lease-held-in-full", read_lease::HELD_IN_FULL, 1),
        ("lease-closed", read_lease::ENDED_BY_CLOSE, 1),
    ] {
        let explore = || lease_lengths::checked_with_cut_link(name, lease_lengths::pair(takeovers));
        check(name, switch, Fault::Stale, &explore);
    }
    for (name, switch, fault) in [
        ("closed-writes", moves::CLOSED_GROUP_WRITES, Fault::Misattributed),
        ("cutover-by-quorum", moves::CUTOVER_BY_QUORUM, Fault::Uncommitted),
    ] {
        let pair = Bounds { nodes: 2, members: 2, write_quorum: 1, writes: 1, ..Bounds::default() };
        check(name, switch, fault, &|| checked_with(name, pair.clone(), Some(Cutover::Split)));
    }
    drop(std::panic::take_hook());
    assert!(unmatched.is_empty(), "no such rows: {unmatched:?}");
    assert!(misses.is_empty(), "{misses:#?}");
}

#[test]
fn every_removable_rule_has_a_row() {
    let switches: BTreeSet<u32> = rows().iter().map(|row| row.switch).collect();
    assert!(rule::ALL.iter().all(|rule| switches.contains(rule)));
}
