//! A group's first deadline reaches the database, even if its write states no Unix time.

use quorate_engine::machine::command::{Command, Flags};

use super::Stage;
use crate::support::{A, B, Calls, ns, set};

const KEY: &[u8] = b"session:1";

fn expiring_set() -> Command<'static> {
    Command { flags: Flags::TTL, time: ns(60_000), ..set(KEY, b"brief") }
}

#[test]
fn the_database_decides_on_a_row_with_its_deadline() {
    let mut stage = Stage::new();
    let now = stage.cluster.now();
    stage.cluster.engine_mut(A).set_wall_clock(now, 1 << 60);
    stage.write(A);
    stage.propose(expiring_set());
    stage.write(A);
    assert!(stage.database.row(KEY).unwrap().ends_at_ns > Some(1 << 60));
    assert_eq!(stage.settle(A), ["OK"]);
}

/// The key clock follows the write in the log, so it can commit later, or only under the next leader.
#[test]
fn a_row_from_before_the_key_clock_gets_its_deadline() {
    for leader in [A, B] {
        let mut stage = Stage::new();
        stage.cluster.execute(expiring_set());
        stage.write(A);
        assert_eq!(stage.database.row(KEY).unwrap().ends_at_ns, None);

        let now = stage.cluster.now();
        stage.cluster.engine_mut(leader).set_wall_clock(now, 1 << 60);
        if leader != A {
            stage.fail_over(leader, 500);
        }
        stage.set("other", "1");
        stage.cluster.run_for(10);
        stage.write(leader);
        assert!(stage.database.row(KEY).unwrap().ends_at_ns > Some(1 << 60));
        stage.assert_equal(leader);
    }
}
