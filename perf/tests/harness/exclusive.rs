//! The benchmarks that keep some default timeout, and so run one at a time.

use std::time::Duration;

use anyhow::Result;
use quorate_perf::clock::OsClock;
use quorate_perf::core_commits::Trial;
use quorate_perf::machine::Fingerprint;
use quorate_perf::quorum::{DaemonArgs, Io, Poll};
use quorate_perf::report::{Report, Style};
use quorate_perf::system::{Setup, System, Transport};

use crate::programs::{HARNESS, count_ratios, harness, is_positive, json_lines, run, setup, steady, take_machine};

#[test]
fn a_core_commit_takes_as_many_messages_with_twelve_nodes_as_with_three() -> Result<()> {
    const ROUNDS: u32 = 2;
    const WRITES: u32 = 50;
    let Some((_machine, daemon)) = take_machine() else { return Ok(()) };
    // A node that is suspected because this machine is busy would add an entry.
    let suspicion = Some(Duration::from_secs(30));
    let trial = Trial { nodes: 12, rounds: ROUNDS, writes: WRITES, suspicion, harness: HARNESS.into(), daemon };
    let mut report = Report::begin(Style::Table, None, Fingerprint::take(0, &OsClock::start()))?;
    let comparison = trial.run(&mut report)?;
    assert!(report.finish()?, "every round is valid");

    let writes = u64::from(ROUNDS * WRITES);
    for (side, nodes) in [(&comparison.small, 3), (&comparison.large, 12)] {
        assert_eq!((side.nodes, side.count, side.errors, side.entries), (nodes, writes, 0, writes), "{side:?}");
        assert!(side.p50_us > 0.0 && side.p50_us <= side.p99_us && side.p99_us <= side.max_us, "{side:?}");
        // Each follower gets the entry, acknowledges it, learns of the commit, and notifies the requesting node.
        assert_eq!(side.news_messages, 2 * writes, "{side:?}");
        // The slower follower may apply an entry before it has synced and acknowledged it. So a round can miss those
        // acknowledgements, and count those of earlier entries.
        assert!((5 * writes..7 * writes).contains(&side.log_messages), "{side:?}");
        // Events are batched: each core node sends each other node at most fifty messages a second, and one more per round.
        let events_max = f64::from(3 * (nodes - 1)) * (50.0 * side.seconds + f64::from(ROUNDS));
        assert!(side.event_messages as f64 <= events_max, "at most {events_max} event messages: {side:?}");
    }
    let ratio = comparison.large_to_small.p99;
    assert!(ratio.min > 0.0 && ratio.min <= ratio.median && ratio.median <= ratio.max, "{ratio:?}");
    Ok(())
}

#[test]
fn a_restarted_node_rejoins_while_clients_write() -> Result<()> {
    let Some(_machine) = take_machine() else { return Ok(()) };
    // The exit code is not checked, because a busy machine may not sustain the rate.
    let output = harness("--json rejoin --keys 5000 --rate 200 --rounds 2 --seconds 0.5").output()?;
    let outcome = json_lines(&output).pop().unwrap_or_default();
    assert!(outcome["rounds"] == 2 && outcome["keys"] == 5000, "{output:?}");
    let seconds: [f64; 3] = serde_json::from_value(outcome["seconds"].clone())?;
    assert!(seconds[0] > 0.0 && seconds.is_sorted(), "{outcome}");
    assert!(is_positive(&outcome["meanwhile_to_before"]["p99"]["min"]), "clients wrote in both rounds: {outcome}");
    Ok(())
}

#[test]
fn one_group_starts_and_accepts_a_client_over_tcp_and_unix_sockets() -> Result<()> {
    let Some(_machine) = take_machine() else { return Ok(()) };
    let daemon = DaemonArgs { quorate: None, io: Some(Io::Mio), poll: Some(Poll::Park) };
    for (system, nodes, transport) in
        [(System::QuorateResp, 3, Transport::Tcp), (System::QuorateNative, 5, Transport::Unix)]
    {
        let running = system.start(&Setup { daemon: daemon.clone(), ..setup(nodes, transport) })?;
        assert_eq!(running.processes.len(), usize::from(nodes));
        assert_eq!(running.folder.path().join("sockets-1/peer.sock").exists(), transport == Transport::Unix);
    }
    Ok(())
}

/// The embedded node does not read the environment, and all nodes need the same timeouts.
#[test]
fn shared_memory_an_embedded_leader_and_the_order_book_are_compared() {
    let Some(_machine) = take_machine() else { return };
    let lines = json_lines(&run(&mut harness("--json local --count 200 --rounds 1")));
    assert_eq!(lines.iter().filter(|line| is_positive(&line["ratio"]["median"])).count(), 18);
    let mut books = harness("--json local --resting 1500 --count 200 --rounds 1");
    assert_eq!(count_ratios(&mut books, "baseline", "1,000 orders"), 4);
}

#[test]
fn orders_are_timed_until_their_fills_and_pipelined() {
    let Some(_machine) = take_machine() else { return };
    // More orders than one cycle has, so that both accounts buy.
    let mut command = steady("--json local --orders --count 1100 --seconds 1 --rounds 1 --baseline");
    let lines = json_lines(&run(command.arg(HARNESS)));
    let measured = lines.iter().filter(|line| is_positive(&line["ratio"]["median"]));
    let baselines: Vec<_> = measured.map(|line| &line["baseline"]).collect();
    assert_eq!(baselines, ["without an id", "SET", "SET", "SET", "baseline"]);
}

/// A recovery can wait for the suspicion timeout.
#[test]
fn a_recovery_is_timed() {
    let Some(_machine) = take_machine() else { return };
    let mut command = harness("--json durability --keys 2000 --rounds 1 --recovery");
    assert_eq!(count_ratios(&mut command, "baseline", "a tenth of the keys"), 1);
}

/// etcd runs with its default election timeout.
#[test]
fn durability_modes_are_compared() {
    let Some(_machine) = take_machine() else { return };
    let mut command = steady("--json durability --keys 2000 --rounds 1 --seconds 0.1 --rate 1000");
    let lines = json_lines(&run(&mut command));
    let count = |baseline: &str| {
        lines.iter().filter(|line| line["baseline"] == baseline && is_positive(&line["ratio"]["median"])).count()
    };
    assert_eq!([count("fdatasync + memory"), count("memory")], [1, 7]);
}

#[test]
fn a_short_day_ends_with_the_digest_of_the_cluster() {
    let Some(_machine) = take_machine() else { return };
    let mut command =
        steady("--json day --rounds 1 --resting 2000 --expiring 1500 --burst 3000 --rate 3000 --seconds 0.1");
    let lines = json_lines(&run(&mut command));
    assert_eq!(lines.iter().filter(|line| is_positive(&line["value"]["median"])).count(), 16);
}
