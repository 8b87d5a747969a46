//! A node that runs inside the test process, next to two daemons.

#[expect(dead_code, reason = "it has the `main` of the reader's program")]
mod front_page;

use std::thread;
use std::time::Duration;

use quorate::client::blocking::{RequestError, Value};
use quorate::config::Config;
use quorate::node::{Birth, Node};
use quorate::wire::RefusalCode;
use quorate_engine::machine::command::{Command, Op};

use super::daemons::{Cluster, Shape, until};
use super::resp::Reply;

#[test]
fn writes_through_a_handle_outlive_the_embedded_member() {
    let cluster =
        Cluster::launch(&Shape::three().small_log().patient().cpus(&[2, 1, 1]).partitions(6), &[false, true, true]);
    let text = std::fs::read_to_string(cluster.folder().join("node-1.toml")).unwrap();
    let text = text.replacen("[node]\n", "[node]\nresident_max = '4 GiB'\n", 1);
    let node = Node::start(Config::from_text("node.toml", &text).build().unwrap(), Birth::Create).unwrap();
    assert!(node.facts().settings.node().memory_bytes_max < 3 << 30, "the default fits the resident limit");
    let handle = node.handle();
    let keys: Vec<String> = (0..30).map(|number| format!("count:{number}")).collect();
    for key in &keys {
        until("the group serves", || handle.set(key.as_bytes(), b"0").ok());
    }

    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for key in &keys {
                    let counted = handle.execute(&Command { number: 1, ..Command::new(Op::Increment, key.as_bytes()) });
                    assert!(matches!(counted.unwrap().value, Some(Value::Int(1..=4))));
                }
            });
        }
    });
    assert_eq!(cluster.connect(2).ask(&["SET", "theirs", "x"]), Reply::ok());
    assert_eq!(handle.get(b"theirs"), Ok(Some(b"x".to_vec())));

    let code = |error| if let RequestError::Refused { code, .. } = error { Some(code) } else { None };
    for len in [2 << 20, 80 << 20] {
        assert_eq!(handle.set(b"theirs", &vec![0; len]).map_err(code), Err(Some(RefusalCode::TooLarge)));
    }
    let malformed = Command { value: b"\xff", ..Command::new(Op::HashSet, b"theirs") };
    assert!(handle.execute(&malformed).map_err(code).is_err_and(|code| code.is_some()));
    assert_eq!(handle.get(b"theirs"), Ok(Some(b"x".to_vec())));

    until("all three are members", || {
        cluster.try_status(1)?.groups.iter().all(|group| group.members.len() == 3).then_some(())
    });
    node.stop();
    assert_eq!(handle.get(b"theirs").map_err(code), Err(Some(RefusalCode::Stopping)));
    let mut resp = cluster.connect(3);
    for key in &keys {
        assert_eq!(resp.ask(&["GET", key]), Reply::bulk("4"));
    }
}

#[test]
fn the_example_in_the_readme_runs() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = Cluster::launch(&Shape::three().small_log().patient(), &[false, true, true]);
    let toml = std::fs::read_to_string(cluster.folder().join("node-1.toml"))?;

    let node = Node::start(Config::from_text("node1.toml", &toml).build()?, Birth::Create)?;
    node.wait_until_ready(Duration::from_secs(60))?;
    node.handle().set(b"px:ACME", b"100.25")?; // returns once a quorum holds it

    assert_eq!(cluster.connect(2).ask(&["GET", "px:ACME"]), Reply::bulk("100.25"));
    node.stop();
    let example = include_str!("../../../README.md").split("```").find_map(|block| block.strip_prefix("rust\n"));
    let indented: Vec<String> = example.ok_or("no example")?.lines().map(|line| format!("    {line}\n")).collect();
    assert!(include_str!("embedded_member.rs").contains(&indented.concat()), "the README has another example");
    Ok(())
}
