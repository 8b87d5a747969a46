//! `quorate-perf workloads`, against servers that it starts and against a running cluster.

use std::fs;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate::cli::resp_client::{Asker, Reply};
use quorate_perf::nodes::{CORE_NODES, Nodes, Shape};
use quorate_perf::process::{READY_WITHIN, TempFolder, await_ready, find_program};
use serde_json::Value;

use crate::programs::{HARNESS, share_machine, steady, take_machine};

fn workloads(flags: &str) -> Command {
    let mut command = steady(&format!("--json workloads --keys=100 --warm-up=0.01 {flags}"));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn result(output: &Output) -> Value {
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("one object")
}

fn rows<'a>(result: &'a Value, figure: &str) -> Vec<&'a Value> {
    result["rows"].as_array().expect("a list").iter().filter(|row| row["figure"] == figure).collect()
}

pub(crate) fn assert_fails(output: &Output, cause: &str) {
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && output.stdout.is_empty() && text.contains(cause), "{output:?}");
    assert!(!text.contains("s3cret"), "{text}");
}

pub(crate) fn ask(client: &mut Asker, line: &str) -> Result<Reply> {
    Ok(client.ask(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())?)
}

/// Runs `test` on a cluster with one key, which must be the only key afterwards.
fn with_cluster(test: impl FnOnce(&str, &mut Asker) -> Result<()>) -> Result<()> {
    let Some((_machine, daemon)) = take_machine() else { return Ok(()) };
    let (suspicion, harness) = (Some(Duration::from_secs(10)), HARNESS.into());
    let mut nodes =
        Nodes::start(Shape { nodes: CORE_NODES, suspicion, settings: "", database: None, harness, daemon })?;
    nodes.wait_ready()?;
    let mut client = Asker::connect(&nodes.resp(1), None, READY_WITHIN)?;
    ask(&mut client, "SET quorate-perf:other kept")?;
    test(&nodes.resp(1), &mut client)?;
    assert_eq!(ask(&mut client, "KEYS *")?, Reply::Array(vec![Reply::Bulk("quorate-perf:other".into())]));
    assert_eq!(ask(&mut client, "GET quorate-perf:other")?, Reply::Bulk("kept".into()));
    Ok(())
}

/// Waits until the harness has written the key with number 7, and returns its name.
fn await_key(client: &mut Asker) -> Result<String> {
    await_ready("the key", &mut [], || {
        let Reply::Array(keys) = ask(client, "KEYS *:00000007")? else { panic!("not a list") };
        ensure!(!keys.is_empty(), "not written yet");
        let Reply::Bulk(key) = &keys[0] else { panic!("not a key") };
        Ok(String::from_utf8(key.clone())?)
    })
}

#[test]
fn the_standalone_listener_is_compared_with_the_base_port_on_the_fifteen() -> Result<()> {
    let Some((_machine, _)) = share_machine() else { return Ok(()) };
    let result = result(&workloads("--standalone --rounds=1 --seconds=0.01").output()?);
    let rates = rows(&result, "per_second");
    assert_eq!(rates.len(), 15);
    assert!(rates.iter().all(|row| row["values"]["standalone"].is_object() && row["ratios"]["base port"].is_object()));
    assert_fails(&workloads("--standalone --only=routed").output()?, "no slot map");
    Ok(())
}

#[test]
fn all_sections_are_reported_and_the_fifteen_are_summarised_and_drawn() -> Result<()> {
    let Some((_machine, daemon)) = share_machine() else { return Ok(()) };
    let folder = TempFolder::new()?;
    // Each footprint needs new servers, so there is only one of each type.
    let only =
        "everyday,zipfian,routed,cpus,leader,memory,collections,rank,set-of-20,zset-of-1000,list-of-20,stream-of-1000";
    let mut command = workloads(&format!("--rounds=1 --seconds=0.01 --only={only}"));
    let name = match find_program("valkey-server").or_else(|| find_program("redis-server")) {
        Some(server) => String::from_utf8(Command::new(server).arg("--version").output()?.stdout)?,
        None => {
            command.args(["--no-valkey", "--baseline"]).arg(daemon);
            "baseline".to_owned()
        }
    };
    let result = result(&command.arg("--out").arg(folder.path()).output()?);
    let figures =
        ["per_second", "server_us", "server_time_to_one_cpu", "bytes_per_key", "idle_percent", "bytes_per_element"];
    assert_eq!(figures.map(|figure| rows(&result, figure).len()), [46, 46, 4, 1, 1, 4]);
    assert_eq!(rows(&result, "busiest_us").len(), 46);
    for (busiest, all) in rows(&result, "busiest_us").into_iter().zip(rows(&result, "server_us")) {
        let [busiest, all] = [busiest, all].map(|row| row["values"]["Quorate"]["median"].as_f64().unwrap());
        assert!((all / 3.1..=all).contains(&busiest), "{busiest} of {all}");
    }

    let summary = &result["summaries"][0];
    let reference = summary["reference"].as_str().unwrap();
    assert_eq!(reference.split(' ').next(), name.split(' ').next());
    let rates = rows(&result, "per_second");
    let ratios = || rates[..15].iter().map(|row| row["ratios"][reference]["median"].as_f64().unwrap());
    let rate = |system: &str| rates[0]["values"][system]["median"].as_f64().unwrap();
    assert!((ratios().next().unwrap() - rate("Quorate") / rate(reference)).abs() < 0.01);
    assert!((summary["geometric_mean"].as_f64().unwrap() - ratios().product::<f64>().powf(1.0 / 15.0)).abs() < 1e-6);
    assert_eq!(summary["worst_ratio"].as_f64(), ratios().reduce(f64::min));

    assert_eq!(serde_json::from_slice::<Value>(&fs::read(folder.path().join("workloads.json"))?)?, result);
    let chart = fs::read_to_string(folder.path().join("workloads.svg"))?;
    assert_eq!(chart.matches("<rect x=").count(), 15);
    assert!(chart.contains(reference) && chart.contains("MGET of 10, 8 × 8") && !chart.contains("NaN"));
    Ok(())
}

#[test]
fn a_selection_of_workloads_is_compared_with_a_second_binary() -> Result<()> {
    let Some((_machine, daemon)) = share_machine() else { return Ok(()) };
    let flags = "--rounds=2 --seconds=0.01 --only=mget,zipfian,spread-incr --no-valkey --baseline";
    let result = result(&workloads(flags).arg(daemon).output()?);
    let names: Vec<_> = rows(&result, "per_second").iter().map(|row| &row["name"]).collect();
    assert_eq!(names, ["mget", "zipfian-set", "zipfian-get", "zipfian-mixed", "spread-incr"]);
    assert_eq!([&result["summaries"][0]["reference"], &result["summaries"][0]["worst"]], ["baseline", "mget"]);
    let spread = &result["spread_summaries"][0];
    assert_eq!([&spread["reference"], &spread["worst"]], ["baseline", "spread-incr"]);
    Ok(())
}

#[test]
fn connect_logs_in_and_removes_only_its_own_keys() -> Result<()> {
    with_cluster(|address, client| {
        ask(client, "ACL SETUSER writer on >s3cret ~* +@all -del")?;
        ask(client, "ACL SETUSER bench on >s3cret ~quorate-perf:* +@all")?;
        ask(client, "CONFIG SET requirepass other")?;
        let run = |flags: &str| workloads(&format!("--connect={address} --rounds=2 --seconds=0.01 {flags}")).output();
        assert_fails(&run("--password=s3cret")?, "WRONGPASS");
        assert_fails(&run("--user=writer --password=s3cret")?, "NOPERM");
        let output = run("--user bench --password s3cret")?;
        assert_eq!(rows(&result(&output), "per_second").len(), 23);
        assert!(!format!("{output:?}").contains("s3cret"));
        assert_fails(&run("--only=cpus-get")?, "omit --connect");
        assert_fails(&run("--only=spread")?, "omit --connect");
        assert_fails(&run("--only=zadd")?, "omit --connect");
        assert_fails(&workloads(&format!("--connect redis://bench:s3cret@{address}")).output()?, "not a URL");
        Ok(())
    })
}

#[test]
fn connect_fails_on_a_wrong_reply_and_removes_its_keys() -> Result<()> {
    with_cluster(|address, client| {
        // The value of another key, and a counter that has jumped.
        for (workload, value) in [("get", format!("{:v<64}", "00000008")), ("incr", "-5".to_owned())] {
            let child = workloads(&format!("--connect={address} --rounds=1 --seconds=30 --only={workload}")).spawn()?;
            let key = await_key(client)?;
            ask(client, &format!("SET {key} {value}"))?;
            assert_fails(&child.wait_with_output()?, &format!("{workload}: wrong reply: expected"));
        }
        Ok(())
    })
}

#[test]
fn connect_removes_its_keys_after_ctrl_c() -> Result<()> {
    with_cluster(|address, client| {
        let child = workloads(&format!("--connect={address} --rounds=1 --seconds=30 --only=mixed")).spawn()?;
        await_key(client)?;
        kill(Pid::from_raw(child.id().try_into()?), Signal::SIGINT)?;
        assert_fails(&child.wait_with_output()?, "interrupted");
        Ok(())
    })
}
