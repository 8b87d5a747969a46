//! An abstract model of *convoys*: a design that keeps the order of a connection's writes across groups, without a round trip
//! between them. It uses none of the engine's code, and explores every state of two groups on three nodes with W = 2.
//!
//! # Terms
//! A write's *predecessor* is the previous write of its connection. Its *author* is the leader that appends it. An entry is
//! *held* once its leader has kept it, and a follower has acknowledged both it and the `VIEW` of that epoch. A write is *open*
//! while its predecessor is not held. A *convoy* is one frame with the appends of several groups.
//!
//! A follower that takes a convoy makes the predecessor survive every takeover. The danger is the copy that only the author has:
//! the followers can take over one group without the predecessor, and the author can bring the write into the other.
//!
//! # Invariants
//! - No committed entry is lost.
//! - No write is committed while its predecessor is lost, or can still be lost.
//! - Once a read can see a write, no read misses its predecessor.
//! - From every state, both groups can serve again, also if any one node stays down.
//!
//! # Rules
//! The names are those of `Rule`. For each, a search without it must find a violation.
//!
//! 1. A write follows an unanswered predecessor only if one node serves both groups, and has appended that predecessor. Otherwise
//!    it waits (`WaitAtConnection`).
//! 2. An append that carries an open write (`SendWithPredecessor`), or whose `prev` is at or past one (`ProbeWithPredecessor`),
//!    leaves only in a convoy that also reaches the predecessor, and the `VIEW` of that group (`SendThroughView`).
//! 3. A follower takes a convoy whole or not at all, and acknowledges it in one message (`TakeWhole`). A crash leaves no node with
//!    a part of a convoy (`KeepWhole`), and no author with a write but without its predecessor (`KeepInOrder`).
//! 4. A read waits until its leader has applied all that is held (`ReadAfterHeld`).
//! 5. A group is *tied* at the author while it has an open write, or the predecessor of one (`TiePredecessor`). The author then
//!    ignores the seals (`IgnoreSeals`) and appends (`IgnoreAppends`) of other nodes for it. It stays tied until those writes are
//!    no longer open, or the core says that another node leads this very group (`StayTied`).
//! 6. A restart ties every group that the node leads (`TieAtRestart`), even one without uncommitted entries, because in `sync`
//!    mode a follower may have more (`TieWithoutEntries`). Only committed entries leave, until one convoy carries the new `VIEW`s
//!    of all these groups (`ResumeTogether`).
//! 7. If the followers cannot take over, the core names the author (`GiveBack`). That adopts its own log, whatever the others
//!    hold (`AdoptOwnLog`).
//! 8. A takeover whose epoch the active leader has not promised *ousts* that leader. The core activates it only together with
//!    takeovers of all groups that the node leads (`ActivateTogether`). Their candidates may differ.
//! 9. The core counts how often it has ousted each node, and gives an activated leader that number, its *tenure*. Rule 1 needs the
//!    same tenure in both groups (`SameTenure`), because a node may not know yet that it has lost one.
//!
//! These rules are `Design::Joint`. They store no predecessors, cut no log, and let a convoy leave before its author has synced.
//!
//! ## A takeover that lags
//! Under rule 8, one slow takeover delays the others. In `Design::JointOrBarred`, the core may instead *bar* the ousted node from
//! that group, once both followers have promised the pending epoch and their leases are over (`BarAfterSeals`). It never names that
//! node for the group (`BarredNeverLeads`), and the group's own activation ousts nobody. The price is that a barred group needs
//! both followers until then.
//!
//! ## Independent takeovers
//! `Design::Cut` leaves the core alone, and does more at the author. It keeps rules 1, 3 and 7, and rule 2 for entries that are
//! carried. It replaces the others by these:
//!
//! - The author stores predecessors in its write-ahead log (`StorePredecessors`). A write is also no longer open once another
//!   leader has committed its predecessor, or is active in the write's group.
//! - It answers no seal or fetch for a group that has an open write (`IgnoreSeals`).
//! - If a predecessor is replaced, it cuts its log before the write, and stops leading (`CutDependents`).
//! - A convoy waits until the author has synced the predecessor (`SyncBeforeConvoy`).
//! - A read waits for the writes to its slot that are appended (`ReadAfterAppended`).
//!
//! # Abstractions
//! - Any message can be lost. With `Setup::has_delays`, one at a time can be late. The answer of a sealed member is read from
//!   its replica, and a candidate learns of its activation at once.
//! - A leader may have applied any part of what is held. It has a read lease until it is sealed, barred or replaced.
//! - A node that has lost its data is one that stays down, because its next incarnation has no vote.
//! - A search does not go on from a state in which all writes are committed. Most append all writes first.
//! - Progress is shown by one recovery for each node that may be down, in which the core names the active leader if it can.
//! - There are no changes of members, learners, snapshots, cutovers, accepted losses, reader leases, or resent writes, and no
//!   connection both writes and reads.

mod log;
mod node;
mod recovery;
mod search;
mod setup;
mod world;

use search::{Violation, explore};
use setup::{Design, Rule, Setup, Write};

const fn write(group: usize, predecessor: Option<u8>) -> Write {
    Write { group, predecessor }
}

/// One connection writes `data`, and then `flag`.
const FLAG: &[Write] = &[write(0, None), write(1, Some(0))];
/// A third write returns to the first group.
const CHAIN: &[Write] = &[write(0, None), write(1, Some(0)), write(0, Some(1))];
/// Two connections write the groups in opposite orders.
const CROSS: &[Write] = &[write(0, None), write(1, Some(0)), write(1, None), write(0, Some(2))];

/// Its steps include those of [`Design::Joint`].
const BARRED: Setup = Setup {
    design: Design::JointOrBarred,
    removed: None,
    writes: FLAG,
    writes_first: true,
    leaders: [0, 0],
    takeovers: 2,
    restarts: 0,
    is_sync: false,
    has_delays: false,
};
const JOINT: Setup = Setup { design: Design::Joint, ..BARRED };
const CUT: Setup = Setup { design: Design::Cut, ..BARRED };

/// Adds a restart in `sync` mode. That includes one with a ring, which is like a sync after each write.
const fn crashing(setup: Setup) -> Setup {
    Setup { restarts: 1, is_sync: true, ..setup }
}

/// Starts the groups at different leaders, and allows writes at any time.
const fn apart(setup: Setup) -> Setup {
    Setup { leaders: [0, 1], writes_first: false, ..setup }
}

fn assert_holds(setup: Setup) {
    match explore(setup, None) {
        Ok(states) => println!("{states} states in {setup:?}"),
        Err(trace) => panic!("{setup:?}\n{trace}"),
    }
}

fn assert_needed(rule: Rule, violation: Violation, setup: Setup) {
    let outcome = explore(Setup { removed: Some(rule), ..setup }, Some(violation));
    assert!(outcome.is_err(), "no {violation:?} without {rule:?}, in {outcome:?} states of {setup:?}");
}

#[test]
fn a_flag_follows_its_data_through_two_takeovers_and_a_crash() {
    assert_holds(crashing(BARRED));
}

#[test]
fn a_chain_keeps_its_order() {
    assert_holds(Setup { writes: CHAIN, ..JOINT });
    assert_holds(Setup { writes: CHAIN, takeovers: 1, ..crashing(JOINT) });
}

#[test]
fn connections_in_opposite_orders_keep_their_orders() {
    assert_holds(Setup { writes: CROSS, takeovers: 1, ..JOINT });
}

#[test]
fn late_messages_keep_the_order() {
    assert_holds(Setup { has_delays: true, takeovers: 1, ..JOINT });
}

#[test]
fn writes_during_a_takeover_keep_their_order() {
    assert_holds(Setup { writes_first: false, takeovers: 1, ..crashing(JOINT) });
}

#[test]
fn independent_takeovers_keep_the_order_if_the_author_cuts_its_log() {
    assert_holds(Setup { takeovers: 1, ..crashing(CUT) });
    assert_holds(Setup { writes: CHAIN, takeovers: 1, ..CUT });
}

#[test]
fn a_takeover_without_a_quorum_loses_a_write() {
    assert_needed(Rule::SealQuorum, Violation::LostWrite, JOINT);
}

#[test]
fn each_rule_of_joint_takeovers_is_needed() {
    use Violation::{Gap, StaleRead, Stuck};
    let with_ring = Setup { restarts: 1, ..JOINT };
    for (rule, violation, setup) in [
        (Rule::WaitAtConnection, Gap, apart(JOINT)),
        (Rule::SendWithPredecessor, Gap, JOINT),
        (Rule::ProbeWithPredecessor, StaleRead, JOINT),
        (Rule::SendThroughView, Gap, JOINT),
        (Rule::TakeWhole, Gap, JOINT),
        (Rule::KeepWhole, Gap, with_ring),
        (Rule::KeepInOrder, Gap, crashing(JOINT)),
        (Rule::ReadAfterHeld, StaleRead, JOINT),
        (Rule::TiePredecessor, Gap, JOINT),
        (Rule::IgnoreSeals, Gap, JOINT),
        (Rule::IgnoreAppends, Gap, JOINT),
        (Rule::StayTied, Gap, BARRED),
        (Rule::TieAtRestart, Gap, with_ring),
        (Rule::TieWithoutEntries, Gap, crashing(JOINT)),
        (Rule::ResumeTogether, Gap, with_ring),
        (Rule::GiveBack, Stuck, JOINT),
        (Rule::AdoptOwnLog, Gap, with_ring),
        (Rule::ActivateTogether, Gap, JOINT),
        (Rule::SameTenure, Gap, apart(JOINT)),
        (Rule::BarAfterSeals, StaleRead, BARRED),
        (Rule::BarredNeverLeads, Gap, BARRED),
    ] {
        assert_needed(rule, violation, setup);
    }
}

#[test]
fn each_rule_of_independent_takeovers_is_needed() {
    use Violation::{Gap, StaleRead, Stuck};
    let with_ring = Setup { restarts: 1, ..CUT };
    for (rule, violation, setup) in [
        (Rule::SendWithPredecessor, Gap, CUT),
        (Rule::SendThroughView, Gap, CUT),
        (Rule::KeepWhole, Gap, with_ring),
        (Rule::GiveBack, Stuck, Setup { writes: CHAIN, ..CUT }),
        (Rule::StorePredecessors, Gap, with_ring),
        (Rule::IgnoreSeals, Gap, CUT),
        (Rule::CutDependents, Stuck, CUT),
        (Rule::SyncBeforeConvoy, Gap, crashing(CUT)),
        (Rule::ReadAfterAppended, StaleRead, CUT),
    ] {
        assert_needed(rule, violation, setup);
    }
}

/// Sizes that take up to a few minutes each.
mod large {
    use super::{BARRED, CHAIN, CROSS, CUT, Setup, apart, assert_holds, crashing};

    #[test]
    #[ignore = "large"]
    fn three_takeovers_and_a_crash() {
        assert_holds(Setup { takeovers: 3, ..crashing(BARRED) });
    }

    #[test]
    #[ignore = "large"]
    fn two_crashes() {
        assert_holds(Setup { restarts: 2, ..crashing(BARRED) });
    }

    #[test]
    #[ignore = "large"]
    fn a_chain_with_three_takeovers_or_a_crash() {
        assert_holds(Setup { writes: CHAIN, takeovers: 3, ..BARRED });
        assert_holds(Setup { writes: CHAIN, ..crashing(BARRED) });
    }

    #[test]
    #[ignore = "large"]
    fn opposite_orders_with_two_takeovers_and_a_crash() {
        assert_holds(Setup { writes: CROSS, ..crashing(BARRED) });
    }

    #[test]
    #[ignore = "large"]
    fn late_messages_with_two_takeovers_and_a_crash() {
        assert_holds(Setup { has_delays: true, ..crashing(BARRED) });
    }

    #[test]
    #[ignore = "large"]
    fn writes_at_any_time_and_leader() {
        assert_holds(Setup { writes_first: false, ..crashing(BARRED) });
        assert_holds(apart(crashing(BARRED)));
    }

    #[test]
    #[ignore = "large"]
    fn independent_takeovers() {
        assert_holds(crashing(CUT));
        assert_holds(Setup { takeovers: 3, ..CUT });
        assert_holds(Setup { writes: CHAIN, restarts: 1, ..CUT });
        assert_holds(Setup { writes: CROSS, ..CUT });
    }
}
