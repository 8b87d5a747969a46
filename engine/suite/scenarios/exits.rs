//! A takeover need not wait for the read lease of a leader that is proved to have exited.

use quorate_engine::ids::{Epoch, GroupId, NodeId, ReplicaId};
use quorate_engine::testing::cluster::{Cluster, End};

use crate::support::{A, B, C, Calls, G, config, get, warm};

/// What A's process would leave if it exited now.
struct Notice(ReplicaId, Vec<(GroupId, Epoch)>);

impl Notice {
    fn of(cluster: &Cluster) -> Self {
        Self(cluster.core().current(A).expect("registered"), cluster.engine(A).led_epochs().collect())
    }

    fn deliver(&self, cluster: &mut Cluster, nodes: &[NodeId]) {
        let now = cluster.now();
        nodes.iter().for_each(|node| cluster.engine_mut(*node).record_exit(now, self.0, &self.1));
        cluster.settle();
    }
}

/// A leads, and has just got a short lease from both followers.
fn leased() -> Cluster {
    let mut cluster = warm(config());
    cluster.write(b"k", b"1");
    cluster.run_for(2);
    assert_eq!(cluster.read(b"k"), "1");
    cluster.run_for(1);
    cluster
}

/// Lets 3 ms pass, which is far less than a lease.
fn leader_soon(cluster: &mut Cluster) -> NodeId {
    cluster.run_for(3);
    cluster.record(G).active().leader
}

/// Has B take over and overwrite the key. `check` runs as soon as that is acknowledged.
fn overwrite_at_b(cluster: &mut Cluster, check: impl FnOnce(&mut Cluster)) {
    cluster.take_over(G, B);
    let is_active = (0..200).any(|_| {
        cluster.run_for(1);
        cluster.record(G).active().leader == B
    });
    assert!(is_active, "the takeover ends");
    let write = cluster.set(b"k", b"2");
    cluster.run_for(3);
    cluster.assert_done(write);
    check(cluster);
}

#[test]
fn a_takeover_waits_until_every_sealed_member_has_the_notice() {
    for (early, late) in [(&[B, C][..], &[][..]), (&[B], &[C]), (&[C], &[B]), (&[], &[B, C]), (&[], &[C, B])] {
        let mut cluster = leased();
        let notice = Notice::of(&cluster);
        cluster.crash(A);
        notice.deliver(&mut cluster, early);
        cluster.take_over(G, B);
        for node in late {
            assert_eq!(leader_soon(&mut cluster), A, "{node} has yet to hear of it");
            notice.deliver(&mut cluster, &[*node]);
        }
        assert_eq!(leader_soon(&mut cluster), B, "{early:?}, then {late:?}");
        assert_eq!(cluster.read(b"k"), "1");
        cluster.check();
    }
}

#[test]
pub(crate) fn a_late_notice_ends_no_lease_of_the_next_process() {
    let mut cluster = leased();
    let (notice, stopped) = (Notice::of(&cluster), cluster.stop(A));
    cluster.start_from(&stopped).expect("the log is intact");
    cluster.run_for(400);
    assert_eq!((cluster.core().current(A), cluster.record(G).active().leader), (Some(notice.0), A));
    assert_eq!(cluster.read(b"k"), "1");
    cluster.run_for(1);
    notice.deliver(&mut cluster, &[B, C]);
    cluster.isolate(A);
    cluster.withhold_updates(A);
    overwrite_at_b(&mut cluster, |cluster| {
        let read = cluster.submit_to(A, get(b"k"));
        assert!(!matches!(cluster.end(read), Some(End::Done(..))), "a stale read");
    });
}

#[test]
pub(crate) fn a_reader_lease_outlives_its_leader() {
    let mut cluster = Cluster::start(5, 1, 5, 3, config());
    cluster.run_for(5);
    cluster.write(b"k", b"1");
    cluster.run_for(5);
    assert_eq!(cluster.read_at(C, b"k"), None, "it requests a lease");
    cluster.run_for(5);
    assert_eq!(cluster.read_at(C, b"k").as_deref(), Some("1"));
    let notice = Notice::of(&cluster);
    cluster.isolate(C);
    cluster.withhold_updates(C);
    cluster.crash(A);
    notice.deliver(&mut cluster, &[B, NodeId(4), NodeId(5)]);
    overwrite_at_b(&mut cluster, |cluster| assert_eq!(cluster.read_at(C, b"k"), None, "a stale read"));
}
