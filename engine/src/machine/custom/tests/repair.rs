//! Polls and loads.

use super::*;
use crate::base::ids::NodeId;

const OK: &str = "Some(Ok)";

fn load(replica: &mut Replica, offset: u64, total: u64, text: &str) -> String {
    replica.apply(&SnapshotPart { offset, total, bytes: text.as_bytes() }.encode(KEY).command())
}

fn dispute(replica: &Replica) -> Dispute<'_> {
    replica.instances().disputes().next().unwrap().1
}

#[test]
fn a_refused_load_changes_neither_the_instance_nor_the_digest() {
    let mut replica = Replica::new(&machines::<0>());
    assert!(load(&mut replica, 0, 1, "b").contains("no frozen instance"));
    replica.call("a");
    assert!(load(&mut replica, 0, 1, "b").contains("no frozen instance"));
    replica.maintain(Maintenance::Freeze);
    let before = (replica.state.digest(), replica.state.used_bytes(), replica.dump());
    for (offset, total, text, error) in [
        (0, 10, "unreadable", "bad magic"),
        (0, 1_001, &*"x".repeat(1_001), "bytes_max is 1000"),
        (0, u64::MAX, "b", "limit of 67108864"),
        (u64::MAX, 1, "b", "beyond the total"),
        (1, 2, "b", "begins at offset 0"),
    ] {
        assert!(load(&mut replica, offset, total, text).contains(error), "{error}");
        assert_eq!((replica.state.digest(), replica.state.used_bytes(), replica.dump()), before);
    }
    assert_eq!(load(&mut replica, 0, 1, "b"), OK);
    assert_eq!(replica.state.digest(), before.0);
}

#[test]
fn a_load_in_parts_survives_a_snapshot_and_keeps_the_timers() {
    let mut original = Replica::new(&machines::<0>());
    original.call("timer");
    original.call("panic");
    original.maintain(Maintenance::Freeze);
    let used = original.state.used_bytes();
    assert_eq!(load(&mut original, 0, 4, "ab"), OK);
    assert_eq!(original.state.used_bytes(), used + 2);
    let mut replica = original.copy(&machines::<0>());
    assert_eq!(load(&mut replica, 2, 4, "cd"), OK);
    assert!(replica.call("e").starts_with("FROZEN"));
    replica.maintain(Maintenance::Resume);
    replica.lead_until(6, &mut []);
    assert_eq!(replica.call("e"), "abcd7e");
}

#[test]
fn a_copy_changes_a_vote_and_late_motions_are_ignored() {
    let nodes = [1, 2, 3].map(NodeId);
    let mut replicas = ["a", "a", "panic"].map(|input| {
        let mut replica = Replica::new(&machines::<0>());
        replica.call(input);
        replica
    });
    let log = |replicas: &mut [Replica; 3], write: &Encoded| {
        replicas.iter_mut().for_each(|replica| assert_eq!(replica.apply(&write.command()), OK));
    };
    let reports = [2, 2, 1, 0].map(|member: usize| {
        assert_eq!(dispute(&replicas[2]).verdict(&nodes), Verdict::Pending);
        let report = dispute(&replicas[member]).report(nodes[member]).unwrap();
        log(&mut replicas, &report);
        report
    });
    assert_eq!(dispute(&replicas[0]).verdict(&nodes), Verdict::Repair(vec![nodes[2]]));
    assert_eq!(dispute(&replicas[2]).verdict(&nodes), Verdict::Outvoted);
    assert!(matches!(dispute(&replicas[1]).verdict(&nodes[1..]), Verdict::Failed(_)), "only members count");
    assert_eq!(replicas[0].state.digest(), replicas[2].state.digest());

    replicas[2] = replicas[0].copy(&machines::<0>());
    assert!(dispute(&replicas[2]).is_repaired(nodes[2]));
    let vote = dispute(&replicas[2]).report(nodes[2]).unwrap();
    log(&mut replicas, &vote);
    assert_eq!(dispute(&replicas[0]).verdict(&nodes), Verdict::Agreed { is_complete: true });
    let close = dispute(&replicas[0]).close();
    log(&mut replicas, &close);
    reports.iter().for_each(|late| log(&mut replicas, late));
    assert!(replicas.iter().all(|replica| replica.instances().disputes().next().is_none()));
}
