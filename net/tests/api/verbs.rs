//! The subcommands that need running nodes, as a user runs them. Every test has its own nodes and ports.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate::cli::status::ask::{Asker, Reply};
use quorate::local_cluster::{LocalCluster, LocalOptions, PortBase, Ports};
use serde_json::Value;

use crate::needs::{recording, skip};
use crate::settings::{STEADY, cluster_with_only};

/// Long enough for a machine that has a lot else to do.
const DEADLINE: Duration = Duration::from_secs(600);

/// The binary, running.
struct Running {
    child: Child,
    lines: Receiver<String>,
    errors: Option<thread::JoinHandle<String>>,
    seen: String,
}

/// Its exit code and output.
#[derive(Debug)]
struct Ended {
    code: Option<i32>,
    output: String,
    errors: String,
}

impl Running {
    /// Starts the binary without inherited `QUORATE_` variables.
    fn start(arguments: &[&str]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("QUORATE_")) {
            command.env_remove(name);
        }
        let mut child = command
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the binary was built for this test");
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        let mut errors = child.stderr.take().expect("it is piped");
        let (sender, lines) = channel();
        thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        let errors = thread::spawn(move || {
            let mut text = String::new();
            errors.read_to_string(&mut text).expect("we print UTF-8");
            text
        });
        Self { child, lines, errors: Some(errors), seen: String::new() }
    }

    /// Reads lines until one contains `text`.
    fn wait_for(&mut self, text: &str) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let line = self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now()));
            let Ok(line) = line else { panic!("no {text:?} in: {}", self.seen) };
            self.seen.push_str(&line);
            self.seen.push('\n');
            if line.contains(text) {
                return;
            }
        }
    }

    fn signal(&self, signal: Signal) {
        kill(pid_of(self.child.id()), signal).expect("it runs");
    }

    /// Waits for its end.
    fn end(mut self) -> Ended {
        let deadline = Instant::now() + DEADLINE;
        while let Ok(line) = self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            self.seen.push_str(&line);
            self.seen.push('\n');
        }
        assert!(Instant::now() < deadline, "still running, after: {}", self.seen);
        let status = self.child.wait().expect("it is ours");
        let errors = self.errors.take().expect("taken once").join().expect("it only reads");
        Ended { code: status.code(), output: std::mem::take(&mut self.seen), errors }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Both fail if it has ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn quorate(arguments: &[&str]) -> Ended {
    Running::start(arguments).end()
}

fn pid_of(number: u32) -> Pid {
    Pid::from_raw(i32::try_from(number).expect("the system numbers processes in 31 bits"))
}

/// Waits until a process is gone or a zombie.
fn assert_gone(pid: u32) {
    let deadline = Instant::now() + DEADLINE;
    let is_running = || {
        let state = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok();
        match state {
            Some(text) => !text.rsplit(')').next().unwrap_or("").trim_start().starts_with('Z'),
            None if Path::new("/proc/self/stat").exists() => false,
            None => kill(pid_of(pid), None).is_ok(),
        }
    };
    while is_running() {
        assert!(Instant::now() < deadline, "process {pid} is still there");
        thread::yield_now();
    }
}

/// Returns the pid and RESP address of each node that `quorate dev` has printed.
fn nodes_in(text: &str) -> Vec<(u32, String)> {
    let node = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["node", _, "pid", pid, "resp", resp, ..] => Some((pid.parse().expect("a number"), resp.to_owned())),
            _ => None,
        }
    };
    text.lines().filter_map(node).collect()
}

fn folder_in(text: &str) -> PathBuf {
    let line = text.lines().find_map(|line| line.trim_start().strip_prefix("files ")).expect("it names its folder");
    PathBuf::from(line.split_whitespace().next().expect("a path"))
}

fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).expect("one JSON object a line")).collect()
}

/// Runs a demo that must pass and print all `parts`; returns its output.
#[track_caller]
fn demo(line: &str, more: &[&str], parts: &[&str]) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    let Ended { code, output, errors } = quorate(&[&["demo"], &words[..], more, &["--port-base", "any"]].concat());
    assert_eq!(code, Some(0), "{output}{errors}");
    parts.iter().chain(&["PASSED"]).for_each(|part| assert!(output.contains(part), "no {part:?} in: {output}"));
    output
}

/// Polls the status until all nodes are up, every group has three members, and `is_as_wanted` holds. Leaders are not
/// checked, because a busy machine causes failovers at the default timeouts.
fn status_when_whole(address: &str, is_as_wanted: impl Fn(&Value) -> bool) -> Value {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let ended = quorate(&["status", "--json", "--connect", address]);
        let object: Value = serde_json::from_str(&ended.output).unwrap_or_else(|error| panic!("{error}: {ended:?}"));
        let groups = object["groups"].as_array().expect("an array");
        let is_whole =
            |group: &Value| group["members"] == serde_json::json!([1, 2, 3]) && group["lost"] == serde_json::json!([]);
        let is_up = object["nodes"].as_array().expect("an array").iter().all(|node| node["state"] == "up");
        if ended.code == Some(0) && is_up && groups.iter().all(is_whole) && is_as_wanted(&object) {
            assert_eq!(ended.errors, "");
            return object;
        }
        assert!(Instant::now() < deadline, "{ended:?}");
    }
}

#[test]
fn dev_starts_three_nodes_and_leaves_nothing_behind() {
    let mut dev = Running::start(&["dev", "--port-base", "any"]);
    dev.wait_for("kill -9");
    let (nodes, folder) = (nodes_in(&dev.seen), folder_in(&dev.seen));
    assert_eq!(nodes.len(), 3, "{}", dev.seen);
    assert!(folder.join("node-3.toml").exists());
    let whole = status_when_whole(&nodes[2].1, |_| true);
    assert_eq!(whole["groups"].as_array().map(Vec::len), Some(64));
    let ended = quorate(&["status", "--connect", &nodes[2].1]);
    assert!(ended.output.contains("serving  "), "{ended:?}");

    // Two signals at once, as from `timeout` or a closed terminal.
    dev.signal(Signal::SIGTERM);
    dev.signal(Signal::SIGHUP);
    let ended = dev.end();
    assert_eq!((ended.code, ended.errors.as_str()), (Some(0), ""), "{}", ended.output);
    assert!(ended.output.ends_with("stopped\n"), "{}", ended.output);
    nodes.iter().for_each(|(pid, _)| assert_gone(*pid));
    assert!(!folder.exists());
}

#[test]
fn dev_prints_standalone_listeners_that_share_the_databases() {
    let mut dev = Running::start(&["dev", "--standalone", "--port-base", "any"]);
    dev.wait_for("kill -9");
    let line = dev.seen.lines().find(|line| line.trim_start().starts_with("standalone ")).expect("it is printed");
    let name = line.rsplit(' ').next().and_then(|word| word.strip_suffix(')')).expect("the master's name is last");
    let addresses: Vec<&str> = line.split(' ').filter_map(|word| word.strip_prefix("redis://")).collect();
    assert_eq!(addresses.len(), 3, "{line}");
    for (count, address) in (1..).zip(addresses) {
        let mut client = Asker::connect(address, None, DEADLINE).expect("it listens");
        let mut ask = |request: &[&[u8]]| client.ask(request).expect("it answers");
        assert_eq!(ask(&[b"SENTINEL", b"REPLICAS", name.as_bytes()]), Reply::Array(Vec::new()));
        assert_eq!(ask(&[b"SELECT", b"15"]), Reply::Word("OK".to_owned()));
        assert_eq!(ask(&[b"INCR", b"count"]), Reply::Int(count));
    }
    dev.signal(Signal::SIGTERM);
    assert_eq!(dev.end().code, Some(0));
}

#[test]
fn dev_keeps_running_when_all_its_nodes_are_restarted_by_hand() {
    let mut dev = Running::start(&["dev", "--port-base", "any"]);
    dev.wait_for("kill -9");
    let (nodes, folder) = (nodes_in(&dev.seen), folder_in(&dev.seen));
    let mut by_hand = Vec::new();
    for (number, (pid, _)) in (1_usize..).zip(&nodes) {
        kill(pid_of(*pid), Signal::SIGKILL).expect("it runs");
        dev.wait_for(&format!("node {number} exited"));
        let config = folder.join(format!("node-{number}.toml")).display().to_string();
        by_hand.push(Running::start(&["start", "--config", &config]));
        let has_restarted = |object: &Value| object["nodes"][number - 1]["incarnation"].as_u64() > Some(3);
        status_when_whole(&nodes[number % 3].1, has_restarted);
    }
    dev.signal(Signal::SIGTERM);
    let ended = dev.end();
    assert_eq!((ended.code, ended.errors.as_str()), (Some(0), ""), "{}", ended.output);
    let notice = format!("manually started nodes are still running: 1, 2, 3; their files stay in {}", folder.display());
    assert!(ended.output.contains(&notice), "{}", ended.output);
    status_when_whole(&nodes[0].1, |_| true);
    drop(by_hand);
    std::fs::remove_dir_all(folder).expect("it is still there");
}

#[cfg(target_os = "linux")]
#[test]
fn nodes_end_with_a_parent_that_is_killed() {
    let mut dev = Running::start(&["dev", "--port-base", "any", "--io", "mio"]);
    dev.wait_for("kill -9");
    dev.signal(Signal::SIGKILL);
    nodes_in(&dev.seen).iter().for_each(|(pid, _)| assert_gone(*pid));
    // The killed parent could not remove it.
    std::fs::remove_dir_all(folder_in(&dev.seen)).expect("the folder of its nodes");
}

#[test]
fn dev_names_the_port_that_is_taken() {
    let ports = Ports::reserve(1).expect("a free port");
    let _listener = TcpListener::bind(ports.address()).expect("a reserved port");
    let port = ports.first().to_string();
    let ended = quorate(&["dev", "--port-base", &port]);
    assert_eq!(ended.code, Some(1));
    assert!(
        ended.errors.starts_with(&format!("error: port {port} (listen.resp of node 1) is taken by another process;")),
        "{}",
        ended.errors
    );
    assert_eq!(quorate(&["dev", "--port-base", "65500"]).code, Some(2));
}

#[test]
fn status_is_one_object_and_its_exit_code_reports_lost_quorums() {
    let binary = Some(PathBuf::from(env!("CARGO_BIN_EXE_quorate")));
    let cluster =
        LocalCluster::start(&LocalOptions { binary, port_base: PortBase::Any, ..LocalOptions::default() }).unwrap();
    let address = cluster.nodes()[0].resp_address();
    let status = || quorate(&["status", "--json", "--connect", &address]);
    let object = status_when_whole(&address, |_| true);
    for field in ["cluster", "node", "io_driver", "durability", "loss_gen", "nodes", "groups"] {
        assert!(!object[field].is_null(), "{field}");
    }
    assert_eq!((&object["cluster"], &object["node"]), (&cluster.name().into(), &1.into()));
    assert_eq!((&object["durability"], &object["loss_gen"]), (&"memory".into(), &0.into()));
    let nodes = object["nodes"].as_array().expect("an array");
    for (node, ours) in nodes.iter().zip(cluster.nodes()) {
        assert_eq!((&node["id"], &node["address"]), (&ours.id().into(), &ours.resp_address().into()));
        assert!(node["incarnation"].is_u64());
    }
    let groups = object["groups"].as_array().expect("an array");
    assert_eq!((nodes.len(), groups.len()), (3, 64));
    for (number, group) in groups.iter().enumerate() {
        assert_eq!(group["group"], number);
        assert!((1..=3).contains(&group["leader"].as_u64().expect("it is led")), "{group}");
        assert_eq!((&group["slots"][0], &group["slots"][1]), (&(number * 256).into(), &(number * 256 + 255).into()));
        assert_eq!(group["learners"], serde_json::json!([]));
        for field in ["epoch", "last", "commit", "applied", "digest_index"] {
            assert!(group[field].is_u64(), "{field}");
        }
        assert!(group["digest"].is_string());
    }

    kill(pid_of(cluster.nodes()[2].pid()), Signal::SIGKILL).expect("it runs");
    assert_gone(cluster.nodes()[2].pid());
    let deadline = Instant::now() + DEADLINE;
    loop {
        let ended = status();
        let object: Value = serde_json::from_str(&ended.output).expect("one JSON object");
        assert_eq!(object["nodes"][2]["state"], "unreachable");
        let state = object["groups"][2]["state"].as_str().expect("a text");
        if ended.code == Some(0) {
            assert_eq!((state, object["groups"][2]["leader"] != 3), ("serving", true), "another node has taken over");
            break;
        }
        assert_eq!(ended.code, Some(4), "{state}");
        assert!(Instant::now() < deadline, "{object}");
    }
    cluster.stop();
    assert_eq!(status().code, Some(3), "all nodes have stopped");
}

#[test]
fn status_of_something_else_says_so() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("it is bound").to_string();
    let other = thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("a client");
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").expect("it reads");
    });
    let ended = quorate(&["status", "--connect", &address]);
    other.join().expect("it only writes");
    assert_eq!(ended.code, Some(3));
    assert!(ended.errors.contains("does not speak RESP (\"HTTP/1.1 400 Bad Request\"); connect to listen.resp"));
}

#[test]
fn the_trading_demo_passes_its_own_check() {
    for (io, cpus) in [("auto", "1"), ("mio", "2")] {
        let cluster = ["--port-base", "any", "--io", io, "--cpus", cpus];
        let ended =
            quorate(&[&["demo", "trading", "--seconds", "1", "--speed", "10x", "--seed", "7"], &cluster[..]].concat());
        assert_eq!((ended.code, ended.errors.as_str()), (Some(0), ""), "{}", ended.output);
        assert!(ended.output.contains("ok     5,000 of 5,000 rows acknowledged by a quorum"), "{}", ended.output);
        for node in 1..=3 {
            let line = format!("ok     node {node}: 5,009 of 5,009 keys hold the last acknowledged value");
            assert!(ended.output.contains(&line), "{}", ended.output);
        }
        assert!(ended.output.contains("digests of 64 of 64 groups equal on all nodes"), "{}", ended.output);
        let refused = "ok     engine-a resumes and writes with its stale token: FENCED ";
        assert!(ended.output.contains(refused), "{}", ended.output);
        assert!(ended.output.contains("PASSED: every one of 5,000 rows"), "{}", ended.output);
        assert!(!ended.output.contains('\x1b'), "control codes outside of a terminal: {:?}", ended.output);
        assert_eq!(ended.output.contains("build      development"), cfg!(debug_assertions), "{}", ended.output);
        assert_eq!(ended.output.contains("transport  mio"), io == "mio", "{}", ended.output);
    }
}

#[test]
fn the_check_of_the_trading_demo_finds_a_damaged_replica() {
    let ended = quorate(&["demo", "trading", "--seconds", "1", "--seed", "7", "--corrupt", "--port-base", "any"]);
    assert_eq!((ended.code, ended.errors.as_str()), (Some(1), ""), "{}", ended.output);
    let verdict = ended.output.lines().last().expect("a verdict");
    assert!(verdict.starts_with("FAILED: node 3, group "), "{verdict}");
    assert!(verdict.contains(", key px:ADAUSDT: holds "), "{verdict}");
    // The default speed depends on the build.
    let keys = if cfg!(debug_assertions) { "509" } else { "5,009" };
    assert!(ended.output.contains(&format!("ok     node 2: {keys} of {keys} keys")), "{}", ended.output);
    assert!(ended.output.contains("digests of 63 of 64 groups equal"), "{}", ended.output);
}

#[test]
fn the_trading_demo_plays_the_recording() {
    let Some(file) = recording("crypto_ticks_binance/spot_btcusdt_bookticker.csv") else { return };
    let file = file.display().to_string();
    let ended = quorate(&["demo", "trading", "--file", &file, "--speed", "max", "--json", "--port-base", "any"]);
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let lines = json_lines(&ended.output);
    let (verdict, summary) = (&lines[lines.len() - 1], &lines[lines.len() - 2]);
    assert_eq!((&verdict["passed"], &verdict["rows_acknowledged"]), (&true.into(), &28_040.into()));
    assert_eq!(
        (&verdict["keys"], &verdict["groups_equal"]),
        (&28_042.into(), &64.into()),
        "ticks, px:BTCUSDT and quote:ACME"
    );
    assert_eq!((&summary["writes"], &summary["errors"], &summary["unknown"]), (&56_080.into(), &0.into(), &0.into()));
}

#[test]
fn the_clinic_demo_works_with_two_nodes_down_and_is_refused_with_three() {
    let parts = ["2 down: 30 records", "1 link cut: 31 records", "152 reads, 0 wrong; 2 of 2 requests refused"];
    demo("clinic --patients 30 --seed 7", &[], &parts);
}

#[test]
fn the_scores_demo_counts_every_update_once() {
    // Five matches, in which the two teams take turns, and every 23rd shot is a goal.
    let shot = |n: u32| format!("{},1H,{n},{},Shot,{}\n", n % 5, n % 10, if n % 23 == 22 { "101" } else { "" });
    let (file, rows) = (tempfile::NamedTempFile::new().unwrap(), (0..500).map(shot).collect::<String>());
    std::fs::write(&file, format!("match_id,period,event_sec,team_id,event_name,tags\n{rows}")).unwrap();
    demo("scores --file", &[file.path().to_str().unwrap()], &["every update was sent twice; each counted once"]);
}

#[test]
fn the_factory_demo_shuts_the_machine_down_by_its_rule() {
    demo("factory --seed 7", &[], &["shutdown (call the operator)"]);
    let ended = quorate(&["demo", "factory", "--safe", "101", "--port-base", "any"]);
    assert_eq!(ended.code, Some(2), "{}", ended.errors);
}

#[test]
fn the_insurer_demo_raises_every_premium_once() {
    demo("insurer --policies 200 --seed 7", &[], &["tries to write a policy: OPLEASEHELD", "200 policies, 0 wrong"]);
}

#[test]
fn the_settlement_demo_settles_each_trade_according_to_its_confirmations() {
    demo("settlement --trades 100 --seed 7", &[], &["discrepancy"]);
}

#[test]
fn the_shop_demo_gets_the_right_total_only_with_the_buffer() {
    let parts = ["$100.00  wrong by $20.00", "reason watermark, and released at position 2"];
    let output = demo("shop --sales 600 --seed 7", &[], &parts);
    assert_eq!(output.matches("wrong by").count(), 2, "{output}");
}

#[test]
fn the_shop_demo_prices_every_tenth_sale_of_the_recorded_week() {
    let Some(week) = recording("promotions_completejourney/transactions_2017-05-01_to_05-07.csv") else { return };
    let (folder, rows) = (tempfile::tempdir().unwrap(), std::fs::read_to_string(week).unwrap());
    let sample: String = rows.split_inclusive('\n').step_by(10).collect();
    std::fs::write(folder.path().join("transactions.csv"), sample).unwrap();
    demo("shop --file", &[folder.path().to_str().unwrap()], &["3119 orders"]);
}

#[test]
fn the_bank_demo_grows_to_five_nodes_without_an_error() {
    demo("bank --accounts 4000", &[], &["hash modulo node count"]);
}

#[test]
fn the_telecom_demo_splits_the_urban_shard_without_an_error() {
    let output = demo("telecom", &[], &[]);
    if output.contains("this machine is too busy") {
        return skip("the machine is too busy for the balancer's split");
    }
    assert!(output.contains("the balancer splits group 0"), "{output}");
}

#[test]
fn the_warehouse_demo_ends_with_90_everywhere() {
    let parts =
        ["node 2: stock 70", "[2,0,0] and [1,1,0] are CONCURRENT", "node 3: stock 90, vector [2,1,0], conflicts 1"];
    demo("warehouse --seed 7", &[], &parts);
}

#[test]
fn an_interrupted_demo_checks_what_was_sent() {
    let mut demo = Running::start(&["demo", "trading", "--seconds", "600", "--port-base", "any"]);
    demo.wait_for("writes/s");
    demo.signal(Signal::SIGINT);
    let ended = demo.end();
    assert_eq!((ended.code, ended.errors.as_str()), (Some(0), ""), "{}", ended.output);
    assert!(ended.output.contains("PASSED: every one of "), "{}", ended.output);
}

#[test]
fn replay_follows_every_write_to_its_end() {
    let cluster = cluster_with_only(LocalOptions { port_base: PortBase::Any, ..LocalOptions::default() }, &STEADY);
    let path = cluster.folder().join("rows.csv");
    let rows: String = (0..2_000).map(|row| format!("{row},v{row}\n")).collect();
    std::fs::write(&path, format!("id,value\n{rows}")).expect("a temporary file");
    let file = path.display().to_string();
    let addresses = cluster.native_addresses().join(",");
    let common =
        ["replay", &file, "--connect", &addresses, "--key", "row:{id}", "--key", "last:row", "--value", "value"];
    let ended = quorate(&[&common[..], &["--speed", "max", "--json", "--window", "64"]].concat());
    assert_eq!((ended.code, ended.errors.as_str()), (Some(0), ""), "{}", ended.output);
    let lines = json_lines(&ended.output);
    let summary = lines.last().expect("a summary");
    for (field, count) in [("rows", 2_000), ("rows_acknowledged", 2_000), ("writes", 4_000), ("acknowledged", 4_000)] {
        assert_eq!(summary[field], count, "{field}");
    }
    for field in ["p50_us", "p99_us", "p999_us", "max_us", "writes_per_second"] {
        assert!(summary[field].is_f64(), "{field}");
    }
    let untimed = quorate(&[&common[..], &["--speed", "1x"]].concat());
    assert_eq!(untimed.code, Some(2), "{untimed:?}");
    assert!(untimed.errors.contains("--speed 1x needs a time column"), "{}", untimed.errors);

    std::fs::write(&path, "id,value\n1,a\n2\n3,c\n").expect("a temporary file");
    let ended = quorate(&[&common[..], &["--speed", "max"]].concat());
    assert_eq!(ended.code, Some(1), "one row cannot be used: {ended:?}");
    assert!(ended.errors.contains("rows.csv:3: expected 2 fields as in the header, found 1"), "{}", ended.errors);
    assert!(ended.output.contains("acknowledged  4\n"), "{}", ended.output);
    cluster.stop();
}

#[test]
fn replay_says_what_is_in_its_way() {
    let closed = Ports::reserve(1).expect("a free port");
    let address = closed.address().to_string();
    let file = std::env::temp_dir().join(format!("quorate-verbs-{}.csv", std::process::id()));
    std::fs::write(&file, "id\n1\n").expect("a temporary file");
    let name = file.display().to_string();
    let ended = quorate(&["replay", &name, "--key", "id", "--speed", "max", "--connect", &address]);
    std::fs::remove_file(&file).expect("our own file");
    assert_eq!(ended.code, Some(3), "{ended:?}");
    assert!(ended.errors.contains("is the node running, and is this its listen.native?"), "{}", ended.errors);
    let ended = quorate(&["replay", "/nonexistent.csv", "--connect", &address]);
    assert_eq!(ended.code, Some(1));
    assert!(ended.errors.starts_with("error: /nonexistent.csv: cannot be read: No such file"), "{}", ended.errors);
}
