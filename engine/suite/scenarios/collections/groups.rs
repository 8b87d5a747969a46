//! The work that waiting consumers cause, counted in answers per turn and in log entries.

use quorate_engine::machine::command::Command;
use quorate_engine::output::Token;
use quorate_engine::scheduler::{Limits, Scheduler};
use quorate_engine::testing::collections::{command, wait_for};

use super::run;
use crate::support::{A, config, warm};

#[test]
fn many_groups_are_woken_in_short_turns() {
    const GROUP_COUNT: usize = 200;
    let mut cluster = warm(config());
    let mut reads: Vec<Token> = Vec::new();
    for group in 0..GROUP_COUNT {
        assert_eq!(run(&mut cluster, &format!("xgroup|create s g{group} 0 mkstream")), "OK");
        let read = wait_for(&command(&format!("xreadgroup group g{group} ann block 0 streams s >")));
        reads.push(cluster.submit(Command::check(&read).expect("a valid command")));
    }
    cluster.run_for(2);
    cluster.submit(command("xadd s * f v").command());
    let (now, mut woken_count) = (cluster.now(), 0);
    for _ in 0..GROUP_COUNT {
        cluster.engine_mut(A).scheduler().begin_turn(now, Limits::Steps { foreground: 1, background: 1 });
        cluster.step();
        let count = reads.iter().filter(|read| cluster.end(**read).is_some()).count();
        assert!(count - woken_count <= 32, "one turn went from {woken_count} to {count}");
        woken_count = count;
    }
    *cluster.engine_mut(A).scheduler() = Scheduler::default();
    assert_eq!(woken_count, GROUP_COUNT);
    assert!(reads.iter().all(|read| cluster.told(*read) == "1"));
    cluster.check();
}
