//! Bounds that are explored completely, without a violation.
//!
//! Unless a size sets them, there are three members, node 1 leads, and two must hold a write. `QUORATE_MODEL_LONG=1` adds
//! larger sizes. Of those, only "two takeovers", "a restart, a write" and "a loss with one survivor" are known to finish.

use quorate_engine::testing::model::{Bounds, Fault, Links, Order};

use super::{checked, live, loss, takeover};

#[track_caller]
fn explore(name: &str, bounds: Bounds) {
    assert_eq!(checked(name, bounds), None);
}

#[track_caller]
fn explore_long(name: &str, bounds: Bounds) {
    if std::env::var_os("QUORATE_MODEL_LONG").is_some() {
        explore(name, bounds);
    }
}

/// Takeovers by these nodes, which keep the members.
fn by(leaders: &[u16]) -> Bounds {
    Bounds { changes: leaders.iter().map(|leader| takeover(*leader, &[1, 2, 3])).collect(), ..Bounds::default() }
}

#[test]
fn a_takeover_loses_nothing() {
    explore("a takeover", Bounds { order: Order::Any(1), writes: 1, ..by(&[2, 3]) });
    explore_long("two takeovers", Bounds { order: Order::Given, writes: 1, ..by(&[2, 3]) });
}

#[test]
fn a_restart_without_memory_during_a_takeover_loses_nothing() {
    let one = Bounds { restarts: vec![1, 3], restarts_max: 1, ..by(&[2]) };
    explore("a restart, no write", one.clone());
    let pair = Bounds { members: 2, idle: vec![2], changes: vec![takeover(3, &[1, 3])], ..one.clone() };
    explore("a restart of one of a pair", Bounds { writes: 1, restarts: vec![2], ..pair });
    explore_long("a restart, a write", Bounds { writes: 1, idle: vec![1, 3], ..one.clone() });
    explore_long("a restart of node 3, a write", Bounds { writes: 1, restarts: vec![3], ..one });
}

/// The second append carries the commit of the first write, which a follower may apply in that turn or in a later one.
#[test]
fn two_writes_lose_nothing() {
    let two = Bounds { writes: 2, ..Bounds::default() };
    explore("two writes", two.clone());
    explore("two writes, applied at once", Bounds { has_deferred_applying: false, ..two });
}

#[test]
fn a_pair_changes_one_of_its_members_and_is_taken_over() {
    let pair = |changes| Bounds { members: 2, writes: 1, changes, ..Bounds::default() };
    explore("a pair, live, then taken over", pair(vec![live(&[1, 3]), takeover(3, &[2, 3])]));
    explore("a pair, taken over twice", pair(vec![takeover(3, &[2, 3]), takeover(3, &[2, 3])]));
}

#[test]
fn writes_acknowledged_after_a_loss_are_kept() {
    let changes = vec![loss(3, &[1, 2, 3])];
    let one = Bounds { changes, restarts: vec![1, 2], restarts_max: 2, idle: vec![1, 2], ..Bounds::default() };
    explore("a loss with one survivor, no write", one.clone());
    explore_long("a loss with one survivor", Bounds { writes: 1, ..one });
    let pair = Bounds { members: 2, restarts: vec![1, 2], restarts_max: 2, writes: 1, ..Bounds::default() };
    let both = Bounds { nodes: 2, changes: vec![loss(2, &[1, 2])], idle: vec![1], ..pair.clone() };
    explore("a loss without survivors", both);
    // With W = 1, node 3 may have copied what node 2 lacks.
    let changes = vec![loss(2, &[2, 3])];
    let learner = Bounds { write_quorum: 1, changes, restarts: vec![1], restarts_max: 1, writes: 2, ..pair };
    explore_long("a loss that spares a learner", learner);
}

/// Case `loss-alive`: nodes 1 and 2 are declared dead but still run, and acknowledge a write after their successors have.
#[test]
fn declaring_live_nodes_dead_is_a_violation() {
    let wrong = Bounds { nodes: 4, writes: 2, has_liar: true, changes: vec![loss(3, &[3, 4])], ..Bounds::default() };
    assert_eq!(checked("loss-alive", wrong), Some(Fault::Outlived));
}

#[test]
fn no_read_is_stale() {
    let one = Bounds { ticks: 1, ..by(&[2]) };
    explore("a lease, a write", Bounds { writes: 1, leased: true, ..one.clone() });
    // An adaptive lease takes a read, and one renewal would leave the successor without any.
    explore("a lease, a renewal", Bounds { renewals: 1, has_fixed_lease: true, ..one.clone() });
    // As with `replication.lazy_followers = false`, and in the in-process cluster.
    explore("a lease, a write to all", Bounds { writes: 1, leased: true, has_lazy_followers: false, ..one.clone() });
    explore_long("a lease, a write, a renewal", Bounds { renewals: 1, writes: 1, ..one });
}

/// One test for each size, so that it can run alone.
///
/// Each gap on a link starts a round of probing and resending, and each follower may know any version of the configuration. Both
/// multiply the states per follower, so the largest sizes limit them. The sizes with three nodes and one write do not.
mod extended {
    use super::*;

    #[test]
    #[ignore = "slow; `.ci/run model` runs it"]
    fn two_writes() {
        explore("a takeover, two writes", Bounds { writes: 2, gaps_max: Some(1), unaware: vec![3], ..by(&[2]) });
    }

    #[test]
    #[ignore = "slow; `.ci/run model` runs it"]
    fn two_takeovers() {
        explore("two takeovers, no write", Bounds { order: Order::Any(2), ..by(&[2, 3]) });
    }

    /// Case `lease-sticky`. A leader's lease is part of its role and ends with it, so there is no rule to remove.
    #[test]
    #[ignore = "slow; `.ci/run model` runs it"]
    fn a_deposed_leader_leads_again() {
        // Without a read, the second leader would get no adaptive lease.
        let fixed = Bounds { has_fixed_lease: true, keeps_history: true, ..by(&[2, 1]) };
        explore("a deposed leader leads again", Bounds { ticks: 1, leased: true, ..fixed });
    }

    #[test]
    #[ignore = "slow; `.ci/run model` runs it"]
    fn a_lease_of_two_ticks() {
        // An adaptive lease would end at the first tick.
        let fixed = Bounds { has_fixed_lease: true, lease_ticks: 2, ..by(&[2]) };
        explore("a lease of two ticks, a renewal", Bounds { renewals: 1, ticks: 2, ..fixed });
    }

    #[test]
    #[ignore = "slow; `.ci/run model` runs it"]
    fn four_members() {
        let changes = vec![takeover(2, &[1, 2, 3, 4])];
        let four = Bounds { nodes: 4, members: 4, writes: 1, changes, ..Bounds::default() };
        explore("four members", Bounds { gaps_max: Some(0), unaware: vec![3, 4], ..four });
    }

    #[test]
    #[ignore = "slow; `.ci/run model` runs it"]
    fn from_three_to_four() {
        let grow = Bounds { nodes: 4, writes: 1, changes: vec![live(&[1, 2, 3, 4])], ..Bounds::default() };
        explore("from three to four", Bounds { gaps_max: Some(1), unaware: vec![2, 3], ..grow });
    }

    #[test]
    #[ignore = "slow; `.ci/run model` runs it"]
    fn to_four_and_back() {
        let changes = vec![live(&[1, 2, 3, 4]), live(&[1, 2, 4])];
        let and_back = Bounds { nodes: 4, changes, ..Bounds::default() };
        // Node 3 must learn that it was removed.
        explore("and back, no write", Bounds { gaps_max: Some(1), unaware: vec![2], ..and_back.clone() });
        explore_long("and back", Bounds { writes: 1, idle: vec![3, 4], ..and_back });
    }

    #[test]
    #[ignore = "slow; `.ci/run model` runs it"]
    fn unordered_links() {
        explore("unordered", Bounds { links: Links::Unordered, writes: 1, ..by(&[2]) });
    }

    #[test]
    #[ignore = "slow; `.ci/run model` runs it"]
    fn repeating_links() {
        explore("repeating, no write", Bounds { links: Links::Repeating, ..by(&[2]) });
        explore_long("repeating", Bounds { links: Links::Repeating, writes: 1, ..by(&[2]) });
    }
}
