//! The benchmarks that run with long timeouts, each with little work.

use std::fs;

use anyhow::Result;
use quorate_perf::process::TempFolder;
use serde_json::Value;

use crate::needs;
use crate::programs::{is_positive, json_lines, run, share_machine, steady};

/// Asserts that a benchmark succeeds, and that these fields of its last line are positive.
fn assert_reports(arguments: &str, pointers: &[&str]) {
    let Some(_machine) = share_machine() else { return };
    let outcome = json_lines(&run(steady(arguments).arg("--json"))).pop().unwrap_or(Value::Null);
    assert!(pointers.iter().all(|pointer| outcome.pointer(pointer).is_some_and(is_positive)), "{outcome}");
}

#[test]
fn versioned_writes_are_measured_and_counted_once() {
    let Some(_machine) = share_machine() else { return };
    let output = run(&mut steady("versions --requests 50 --rounds 2"));
    assert!(String::from_utf8_lossy(&output.stdout).contains("VV.DELTA W 1: p50"), "{output:?}");
}

#[test]
fn lease_grants_notifications_and_renewals_are_measured() {
    let ratios = ["/news_to_write/p50/min", "/fenced_to_write/p50/min", "/beside_renewals/p50/min"];
    assert_reports("leases --leases 50 --held 500 --rounds 2", &ratios);
}

#[test]
fn the_delay_buffer_is_filled_and_compared_with_set() {
    assert_reports("events --requests 1000 --held 1000 --memory 1 --rounds 1", &["/add_to_set/per_second/min"]);
}

#[test]
fn quorum_requests_are_compared_with_set() {
    assert_reports("quorum-reads --requests 50 --rounds 2", &["/quorum_get_to_set/p50/min"]);
}

#[test]
fn latency_is_compared_with_the_floor_and_with_a_stopped_follower() {
    let Some(_machine) = share_machine() else { return };
    let arguments = "--json latency --partitions 4 --keys 2000 --rate 1000 --count 200 --rounds 1";
    let lines = json_lines(&run(&mut steady(arguments)));
    let count =
        |name| lines.iter().filter(|line| line["baseline"] == name && is_positive(&line["ratio"]["median"])).count();
    assert_eq!(["floor", "healthy"].map(count), [4, 2], "{lines:?}");
}

#[test]
fn latency_is_drawn_against_poisson_and_recorded_load() -> Result<()> {
    let Some((_machine, daemon)) = share_machine() else { return Ok(()) };
    let folder = TempFolder::new()?;
    let file = folder.path().join("arrivals.csv");
    fs::write(&file, "time\n0\n1\n2\n3000000000\n")?;
    let mut command = steady("--json curve --rates 1000,2000 --keys 100 --rounds 1 --seconds 0.01 --warm-up 0.01");
    command.arg("--baseline").arg(daemon);
    let curve = json_lines(&run(command.arg("--replay").arg(file).arg("--out").arg(folder.path()))).remove(0);
    assert_eq!(curve["recording"], serde_json::json!([4, 3.0]));
    let points = curve["points"].as_array().unwrap();
    for system in ["Quorate", "baseline", "floor"] {
        let is_measured = |point: &&Value| point["system"] == system && is_positive(&point["p99_us"]["median"]);
        assert_eq!(points.iter().filter(is_measured).count(), 4, "{curve}");
    }
    let chart = fs::read_to_string(folder.path().join("curve.svg"))?;
    assert_eq!(chart.matches("<circle").count(), 2 * points.len());
    assert!(chart.contains("Recorded bursts") && !chart.contains("NaN"));
    Ok(())
}

#[test]
fn a_feed_is_measured_beside_every_event_and_joins_the_page() -> Result<()> {
    let Some(((_machine, _), server)) = share_machine().zip(needs::require("redis-server")) else { return Ok(()) };
    let folder = TempFolder::new()?;
    let mut command =
        steady("--json disturb --shrink 1000 --rate 200 --seconds 0.02 --rounds 1 --machine m --baseline-name b");
    let results = json_lines(&run(command.arg("--valkey").arg(server))).remove(0);
    let samples = results["samples"].as_array().unwrap();
    let count = |pointer| samples.iter().filter(|sample| sample.pointer(pointer).is_some_and(is_positive)).count();
    // Four events have no feed, three have no duration, and Redis has neither turns nor a split.
    assert_eq!(["/round", "/feed/p99_us", "/duration_ms", "/turns/max_us"].map(count), [55, 47, 49, 24], "{results}");

    let mut record: Value = serde_json::from_str(include_str!("../../results.json"))?;
    record["disturb"] = results;
    fs::write(folder.path().join("results.json"), record.to_string())?;
    run(steady("page results.json .").current_dir(folder.path()));
    let [page, chart] = ["performance.md", "disturb.svg"].map(|name| fs::read_to_string(folder.path().join(name)));
    assert!(page?.contains("\n| 500,000 keys expire at once | "));
    // A dot for each feed and each longest turn, and two in the legend.
    assert_eq!(chart?.matches("<circle").count(), 47 + 24 + 2);
    Ok(())
}

#[test]
fn a_feed_with_ids_is_served_and_gives_the_headline() -> Result<()> {
    let Some(((_machine, _), server)) = share_machine().zip(needs::require("redis-server")) else { return Ok(()) };
    let folder = TempFolder::new()?;
    let mut command = steady(
        "--json disturb --ids --only quiet,expiry,load,backup,rejoin --shrink 1000 --rate 200 --seconds 0.02 --rounds 1",
    );
    let results = json_lines(&run(command.arg("--valkey").arg(server))).remove(0);
    let mut quiet = results["samples"].as_array().unwrap().iter().filter(|sample| sample["event"] == "quiet");
    assert!(quiet.all(|sample| sample["feed"]["errors"] == 0), "{results}");

    let mut record: Value = serde_json::from_str(include_str!("../../results.json"))?;
    record["recommended"] = results;
    fs::write(folder.path().join("results.json"), record.to_string())?;
    run(steady("page results.json .").current_dir(folder.path()));
    let page = fs::read_to_string(folder.path().join("performance.md"))?;
    assert!(page.contains("## The recommended path\n\n- In a quiet feed of 200 writes a second"), "{page}");
    Ok(())
}

#[test]
fn writes_are_measured_during_a_split_and_moves() {
    assert_reports("moves --partitions 2 --keys 2000 --rate 500 --count 200 --rounds 1", &["/baseline_value/median"]);
}

#[test]
fn the_reads_of_a_hot_key_are_measured_at_one_node_and_at_three() {
    let Some((_machine, _)) = share_machine().zip(needs::require("redis-benchmark")) else { return };
    let lines = json_lines(&run(&mut steady("--json hot-key --requests 200 --rounds 1")));
    assert_eq!(lines.iter().map(|line| &line["figure"]).collect::<Vec<_>>(), ["GET/s", "pipelined GET/s"]);
}

#[test]
fn the_hit_rate_is_compared_with_lru() {
    let Some((_machine, _)) = share_machine().zip(needs::require("redis-server")) else { return };
    let lines = json_lines(&run(&mut steady("--json hit-rate --keys 4000 --reads-per-second 1000000 --rounds 1")));
    let figures = ["hits per 1000 reads", "hits per 1000 reads", "keys held"];
    assert_eq!(lines.iter().map(|line| &line["figure"]).collect::<Vec<_>>(), figures);
    assert!(lines.iter().all(|line| is_positive(&line["value"]["median"])), "{lines:?}");
    assert!(lines.iter().all(|line| is_positive(&line["baseline_value"]["median"])), "{lines:?}");
}

#[test]
fn throughput_is_compared_across_partition_counts() {
    let Some((_machine, _)) = share_machine().zip(needs::require("redis-benchmark")) else { return };
    let arguments = "--json throughput --partitions 1,4 --cpus 2 --keys 2000 --requests 2000 --rounds 1";
    let lines = json_lines(&run(&mut steady(arguments)));
    let ours = lines.iter().filter(|line| line["system"].as_str().is_some_and(|system| system.ends_with("partitions")));
    assert_eq!(ours.filter(|line| line["figure"] == "GET/s" && is_positive(&line["value"]["median"])).count(), 2);
}

#[test]
fn feed_deliveries_are_compared_with_xread() {
    let Some(server) = needs::require("redis-server") else { return };
    let arguments = format!("feed --readers 5 --count 50 --rounds 1 --valkey {}", server.display());
    assert_reports(&arguments, &["/ratio/median"]);
}

#[test]
fn waking_a_reader_and_consumer_groups_is_compared() {
    let Some(server) = needs::require("redis-server") else { return };
    for flags in ["--latency --count 20", "--groups 5 --count 2"] {
        assert_reports(&format!("feed {flags} --rounds 1 --valkey {}", server.display()), &["/ratio/median"]);
    }
}
