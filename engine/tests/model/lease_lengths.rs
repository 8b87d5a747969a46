//! Read leases of varying length. The first leader begins with a short one, and a successor asks for none until it is read.

use quorate_engine::testing::model::{Bounds, Fault, Model};

use super::{Explored, find_fault, takeover};

#[cfg(not(planted))]
fn checked(name: &str, bounds: Bounds) -> Option<Fault> {
    let shown = format!("{bounds:?}");
    find_fault(name, &shown, Explored(Model::new(bounds).with_new_connections(), None))
}

/// Node 3 cannot reach the first leader, so it sends appends while that leader's lease still runs. They ask for no lease, and a
/// second takeover must still learn of the first leader's.
pub(super) fn checked_with_cut_link(name: &str, bounds: Bounds) -> Option<Fault> {
    let shown = format!("{bounds:?}");
    find_fault(name, &shown, Explored(Model::new(bounds).with_new_connections().with_cut_link(3), None))
}

/// A learner replaces the leader of a pair, in so many attempts. The tick ends a short lease, but would not end a full one.
pub(super) fn pair(takeovers: usize) -> Bounds {
    let changes = vec![takeover(3, &[2, 3]); takeovers];
    Bounds { members: 2, renewals: 1, ticks: 1, lease_ticks: 2, leased: true, changes, ..Bounds::default() }
}

#[cfg(not(planted))]
#[test]
fn no_read_is_stale() {
    assert_eq!(checked("short leases, a pair", pair(1)), None);
    assert_eq!(checked("short leases, a pair, a write", Bounds { renewals: 0, writes: 1, ..pair(1) }), None);
    assert_eq!(checked_with_cut_link("short leases, a cut link", pair(1)), None);
}

#[cfg(not(planted))]
mod extended {
    use super::*;

    #[test]
    #[ignore = "slow; `.ci/run model` runs it"]
    fn two_takeovers() {
        assert_eq!(checked("short leases, two takeovers", pair(2)), None);
    }

    #[test]
    #[ignore = "slow; `.ci/run model` runs it"]
    fn a_cut_link() {
        assert_eq!(checked_with_cut_link("short leases, two takeovers, a cut link", pair(2)), None);
    }

    #[test]
    #[ignore = "slow; `.ci/run model` runs it"]
    fn three_members() {
        let three = Bounds { members: 3, changes: vec![takeover(2, &[1, 2, 3])], ..pair(1) };
        assert_eq!(checked("short leases, three members", three), None);
    }
}
