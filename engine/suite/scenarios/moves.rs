//! A replica that is moved away is freed, and copied again if it returns.

use crate::support::{A, B, C, Calls, D, G, config, start, three};

#[test]
fn a_removed_replica_is_freed_and_shows_the_sink_no_empty_state() {
    let mut cluster = three();
    let write = cluster.set(b"k", b"1");
    cluster.run_for(50);
    cluster.assert_done(write);
    let held = cluster.peek(C, b"k");

    cluster.change_members(G, &[A, B]);
    cluster.run_for(50);
    assert_eq!((cluster.engine(C).used_bytes(), cluster.engine(C).applied(G)), (0, None));

    cluster.place(G, &[A, B, C]);
    cluster.run_for(500);
    assert_eq!((cluster.peek(C, b"k"), cluster.engine(C).applied(G)), (held, cluster.engine(A).applied(G)));
    cluster.check();
}

#[test]
fn a_late_removal_does_not_erase_a_replica_that_was_added_again() {
    for is_updated in [false, true] {
        let mut cluster = three();
        cluster.withhold_updates(C);
        cluster.change_members(G, &[A, B]);
        cluster.run_for(50);
        let removed = cluster.core().clone();
        if is_updated {
            cluster.deliver_updates(C);
        }
        cluster.place(G, &[A, B, C]);
        cluster.run_for(500);
        cluster.change_members(G, &[A, B, C]);
        cluster.run_for(50);

        cluster.isolate(B);
        let write = cluster.set(b"k", b"1");
        cluster.run_for(50);
        cluster.assert_done(write);
        cluster.tell_late(C, &removed);
        cluster.crash(A);
        cluster.heal();
        cluster.deliver_updates(C);
        cluster.take_over(G, B);
        cluster.run_for(500);
        assert_eq!(cluster.read(b"k"), "1", "updated: {is_updated}");
        cluster.check();
    }
}

#[test]
fn a_copy_that_arrives_after_its_move_is_cancelled_is_freed() {
    let mut cluster = start(4, 3, 2, config());
    cluster.set(b"k", b"1");
    cluster.keep_learners();
    cluster.isolate(D);
    cluster.withhold_updates(D);
    cluster.place(G, &[A, B, C, D]);
    cluster.run_for(50);
    cluster.withhold_updates(A);
    cluster.place(G, &[A, B, C]);
    cluster.deliver_updates(D);
    cluster.heal();
    cluster.run_for(500);
    assert!(cluster.engine(D).used_bytes() > 0, "the leader does not know that the move is cancelled");

    cluster.deliver_updates(A);
    cluster.run_for(6_000);
    assert_eq!(cluster.engine(D).used_bytes(), 0);
    cluster.check();
}
