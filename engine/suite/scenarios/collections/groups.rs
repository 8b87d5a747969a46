//! The work that waiting consumers cause, counted in answers per turn and in log entries.

use quorate_engine::machine::command::Command;
use quorate_engine::output::Token;
use quorate_engine::scheduler::{Limits, Scheduler};
use quorate_engine::testing::cluster::Cluster;
use quorate_engine::testing::collections::{command, wait_for};

use super::run;
use crate::support::{A, Calls, G, config, fixed_lease, grant, warm};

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

const READ_BOTH: &str = "xreadgroup group g ann block 0 streams {s}quiet {s}busy > >";

/// Starts a cluster in which the consumer of [`READ_BOTH`] has just been created.
fn with_consumer() -> Cluster {
    let mut cluster = warm(fixed_lease());
    for key in ["{s}quiet", "{s}busy"] {
        assert_eq!(run(&mut cluster, &format!("xgroup|create {key} g 0 mkstream")), "OK");
    }
    assert_eq!(entry_count(&mut cluster, READ_BOTH), 1);
    assert_eq!(run(&mut cluster, "xgroup|createconsumer {s}quiet g ann"), "0");
    cluster
}

/// Returns how many entries a command logs.
fn entry_count(cluster: &mut Cluster, line: &str) -> u64 {
    let before = cluster.status(A, G).last;
    run(cluster, line);
    cluster.status(A, G).last.0 - before.0
}

#[test]
fn a_quiet_stream_is_not_written() {
    let cluster = &mut with_consumer();
    let before = run(cluster, "xinfo|stream {s}quiet full");
    assert_eq!(entry_count(cluster, READ_BOTH), 0);
    run(cluster, "xadd {s}busy * price tick");
    assert!(run(cluster, READ_BOTH).contains("tick"));
    assert_eq!(run(cluster, "xinfo|stream {s}quiet full"), before);
    run(cluster, "xgroup|destroy {s}quiet g");
    assert!(run(cluster, READ_BOTH).starts_with("NOGROUP"));
}

#[test]
fn a_consumer_of_quiet_streams_is_still_seen() {
    let cluster = &mut with_consumer();
    cluster.run_for(1_000);
    assert_eq!([(); 2].map(|()| entry_count(cluster, READ_BOTH)), [1, 0]);
    assert_eq!(entry_count(cluster, "xreadgroup group g ann streams {s}quiet >"), 1, "a plain poll is exact");
}

#[test]
fn a_lease_refuses_the_read_of_a_quiet_stream() {
    let cluster = &mut with_consumer();
    cluster.execute(grant(b"else", b"other", 60_000));
    assert_eq!(entry_count(cluster, READ_BOTH), 0, "the lease on another tag changes nothing");
    cluster.execute(grant(b"s", b"other", 60_000));
    let refused = run(cluster, READ_BOTH);
    assert!(refused.starts_with("LEASE"), "{refused}");
}
