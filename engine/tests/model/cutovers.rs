//! Splits and merges. A takeover before the cutover cancels it; one after it is a failover of the successor.
//!
//! A restart during a cutover is left to the simulator: the copy of a successor's state makes the model too large.

use quorate_engine::testing::model::{Bounds, Cutover};

use super::{checked_with, takeover};

/// Two members, one of which must hold a write.
fn pair() -> Bounds {
    Bounds { nodes: 2, members: 2, write_quorum: 1, writes: 1, ..Bounds::default() }
}

#[track_caller]
fn explore(name: &str, cutover: Cutover, bounds: Bounds) {
    assert_eq!(checked_with(name, bounds, Some(cutover)), None);
}

#[test]
fn a_split_loses_nothing() {
    explore("a split", Cutover::Split, Bounds { writes: 1, ..Bounds::default() });
    explore("a split of a pair, two writes", Cutover::Split, Bounds { writes: 2, ..pair() });
}

#[test]
fn a_split_with_a_takeover_loses_nothing() {
    let by_b = Bounds { changes: vec![takeover(2, &[1, 2])], write_quorum: 2, ..pair() };
    explore("a split of a pair, a takeover", Cutover::Split, by_b.clone());
    explore("a split of a pair, a lease", Cutover::Split, Bounds { ticks: 1, leased: true, ..by_b });
}

#[test]
fn a_split_of_three_with_a_takeover_loses_nothing() {
    explore(
        "a split, a takeover",
        Cutover::Split,
        Bounds { changes: vec![takeover(2, &[1, 2, 3])], ..Bounds::default() },
    );
}

#[test]
fn a_merge_loses_nothing() {
    explore("a merge of pairs", Cutover::Merge, pair());
}

#[test]
#[ignore = "slow; `.ci/run model` runs it"]
fn a_merge_with_a_takeover_loses_nothing() {
    let by_b = Bounds { changes: vec![takeover(2, &[1, 2])], write_quorum: 2, ..pair() };
    explore("a merge of pairs, a takeover", Cutover::Merge, by_b);
}
