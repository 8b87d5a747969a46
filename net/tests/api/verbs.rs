//! The subcommands that need running nodes, as a user runs them. Every test has its own nodes and ports.

use std::io::Write as _;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Instant;

use nix::sys::signal::{Signal, kill};
use quorate::cli::resp_client::{Asker, Reply};
use quorate::local_cluster::{LocalCluster, LocalOptions, PortBase, Ports, Wait};
use quorate_server::wal::manifest::{self, Manifest};
use serde_json::Value;

use crate::running::{DEADLINE, Ended, Running, json_lines, pid_of, quorate};
use crate::settings::{STEADY, cluster_with_only};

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

/// Runs `quorate status --json` until it has all 64 groups. It waits only a second for the node, and a report lacks the
/// groups of a CPU that has not answered in time.
fn status_at(address: &str) -> (Ended, Value) {
    let ask = || {
        let ended = quorate(&["status", "--json", "--connect", address]);
        if ended.code == Some(3) {
            return Err(ended);
        }
        let object: Value = serde_json::from_str(&ended.output).unwrap_or_else(|error| panic!("{error}: {ended:?}"));
        if object["groups"].as_array().map(Vec::len) == Some(64) { Ok((ended, object)) } else { Err(ended) }
    };
    Wait::up_to(DEADLINE).until(ask).expect("the node reports all groups")
}

/// Polls the status until all nodes are up, every group has three members, and `is_as_wanted` holds. Leaders are not
/// checked, because a busy machine causes failovers at the default timeouts.
fn status_when_whole(address: &str, is_as_wanted: impl Fn(&Value) -> bool) -> Value {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let (ended, object) = status_at(address);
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
    status_when_whole(&nodes[2].1, |_| true);
    let shows_table = || {
        let ended = quorate(&["status", "--connect", &nodes[2].1]);
        if ended.output.contains("serving  ") { Ok(()) } else { Err(ended) }
    };
    Wait::up_to(DEADLINE).until(shows_table).expect("the table shows a serving group");

    let rings = [1, 2, 3].map(|node| {
        let manifest: Manifest =
            manifest::load(&folder.join(format!("node-{node}/saved-{node}"))).expect("it has a log");
        PathBuf::from(manifest.rings.expect("it has rings"))
    });
    kill(pid_of(nodes[0].0), Signal::SIGKILL).expect("it runs");
    dev.wait_for("node 1 exited");
    assert!(rings.iter().all(|rings| rings.exists()));

    // Two signals at once, as from `timeout` or a closed terminal.
    dev.signal(Signal::SIGTERM);
    dev.signal(Signal::SIGHUP);
    let ended = dev.end();
    assert_eq!((ended.code, ended.errors.as_str()), (Some(0), ""), "{}", ended.output);
    assert!(ended.output.ends_with("stopped\n"), "{}", ended.output);
    nodes.iter().for_each(|(pid, _)| assert_gone(*pid));
    assert!(!folder.exists());
    assert!(!rings.iter().any(|rings| rings.exists()), "{rings:?}");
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
        // At the default timeouts any request may meet a failover, so these are safe to repeat.
        let visit = || {
            let mut client = Asker::connect(address, None, DEADLINE)?;
            assert_eq!(client.ask(&[b"SENTINEL", b"REPLICAS", name.as_bytes()])?, Reply::Array(Vec::new()));
            assert_eq!(client.ask(&[b"SELECT", b"15"])?, Reply::Word("OK".to_owned()));
            client.ask(&[b"SADD", b"visited", address.as_bytes()])?;
            client.ask(&[b"SCARD", b"visited"])
        };
        assert_eq!(Wait::up_to(DEADLINE).until(visit).expect("it answers"), Reply::Int(count));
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
        // The others may not have noticed the kill yet, so the new process is asked.
        let address = &nodes[number - 1].1;
        let serves = || quorate(&["status", "--connect", address]).code.filter(|code| *code == 0).ok_or(());
        Wait::up_to(DEADLINE).until(serves).expect("it serves again");
        let is_kept = |object: &Value| matches!(object["nodes"][number - 1]["incarnation"].as_u64(), Some(1..=3));
        status_when_whole(address, is_kept);
        status_when_whole(&nodes[number % 3].1, is_kept);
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
    let object = status_when_whole(&address, |_| true);
    for field in ["cluster", "node", "io_driver", "durability", "loss_gen", "nodes", "groups"] {
        assert!(!object[field].is_null(), "{field}");
    }
    assert_eq!((&object["cluster"], &object["node"]), (&cluster.name().into(), &1.into()));
    assert_eq!((&object["durability"], &object["loss_gen"]), (&"async".into(), &0.into()));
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
        let (ended, object) = status_at(&address);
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
    assert_eq!(quorate(&["status", "--json", "--connect", &address]).code, Some(3), "all nodes have stopped");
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
