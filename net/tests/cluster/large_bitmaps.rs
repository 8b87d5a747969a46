//! Long bitmaps, whose digests depend on how they were written.

use super::daemons::{Cluster, Shape};
use super::resp::Reply;

#[test]
fn replicas_agree_on_long_bitmaps_after_a_snapshot() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().small_log().patient());
    let (resp, value) = (&mut cluster.connect(1), "v".repeat(1_000));
    for key in ["a", "b", "c", "d"] {
        for offset in ["32767", "5"] {
            assert_eq!(resp.ask(&["SETBIT", key, offset, "1"]), Reply::Int(0));
        }
    }
    cluster.node_mut(3).kill();
    // Twice the log.
    for _ in 0..80 {
        resp.pipeline((0..100).map(|_| vec!["SET", "filler", &value]));
    }
    cluster.node_mut(3).start();
    cluster.wait_for_member(1, 3);
    cluster.assert_equal(&[1, 2, 3]);
    assert_eq!(resp.ask(&["SETBIT", "a", "5", "0"]), Reply::Int(1));
    assert_eq!(resp.ask(&["SETRANGE", "b", "9", "x"]), Reply::Int(4096));
    assert_eq!(resp.ask(&["EXPIRE", "c", "100000"]), Reply::Int(1));
    assert_eq!(resp.ask(&["RENAME", "d", "{d}new"]), Reply::ok());
    assert_eq!(resp.ask(&["BITCOUNT", "a"]), Reply::Int(1));
    cluster.assert_equal(&[1, 2, 3]);
}
