//! Version vectors between processes.

use std::time::Duration;

use nix::sys::signal::Signal;
use quorate::client::blocking::{Client, RequestError};
use quorate_engine::ids::NodeId;
use quorate_engine::versions::{Acknowledge, Rule};

use super::daemons::{Cluster, Shape, until};
use super::relays::Network;
use super::resp::{Reply, Resp};

/// Formats a reply like `redis-cli --json`, with `...` for a context.
fn json(reply: &Reply) -> String {
    let list = |items: Vec<String>| items.join(",");
    match reply {
        Reply::Word(text) => format!("{text:?}"),
        Reply::Error(text) => text.clone(),
        Reply::Int(number) => number.to_string(),
        Reply::Bulk(bytes) => format!("{:?}", String::from_utf8_lossy(bytes)),
        Reply::Nil => "null".into(),
        Reply::Array(items) | Reply::Push(items) => format!("[{}]", list(items.iter().map(json).collect())),
        Reply::Map(pairs) => {
            let field = |(name, value): &(Reply, Reply)| match json(name) {
                name if name == "\"context\"" => format!("{name}:\"...\""),
                name => format!("{name}:{}", json(value)),
            };
            format!("{{{}}}", list(pairs.iter().map(field).collect()))
        }
        Reply::Attributed(_, reply) => json(reply),
    }
}

fn ask(client: &mut Resp, line: &str) -> String {
    json(&client.ask(&line.split(' ').collect::<Vec<_>>()))
}

/// Connects with RESP3 to a node that serves versioned keys.
fn connect(cluster: &Cluster, node: u16) -> Resp {
    until("the node is a member and has caught up", || {
        let mut client = Resp::try_connect(&cluster.resp(node))?;
        let report = client.try_status()?;
        let is_member = report.groups.iter().all(|group| group.members.contains(&node));
        client.ask(&["HELLO", "3"]);
        (is_member && ask(&mut client, "VV SYNC") == "\"OK\"").then_some(client)
    })
}

fn wait_for(client: &mut Resp, key: &str, wanted: &str) {
    until(wanted, || ask(client, &format!("VV.GET {key}")).contains(wanted).then_some(()));
}

#[test]
fn the_documented_session_runs_as_written() {
    let cluster = Cluster::start(&Shape::three().small_log().partitions(4).cpus(&[2, 1, 2]));
    let mut clients = [1, 2].map(|node| connect(&cluster, node));
    let page = include_str!("../../../docs/version-vectors.md");
    let session = page.split("```text\n").nth(1).and_then(|block| block.split("```").next()).unwrap();
    let lines: Vec<&str> = session.lines().collect();
    assert_eq!(lines.len(), 18);
    for step in lines.chunks(2) {
        let (nodes, command) = step[0].split_once("> ").unwrap();
        for node in nodes.split(',') {
            assert_eq!(ask(&mut clients[node.parse::<usize>().unwrap() - 1], command), step[1], "{}", step[0]);
        }
    }
}

#[test]
fn every_side_of_a_partition_accepts_writes_and_the_conflict_is_published_once() {
    let shape = Shape::leader_and_followers().in_memory().small_log().set_text("limits", "request_timeout", "1 s");
    let (cluster, network) = Network::launch(shape);
    let mut clients = [1, 2, 3].map(|node| connect(&cluster, node));
    let mut subscriber = cluster.connect(1);
    subscriber.ask(&["SUBSCRIBE", "vv:conflict"]);
    let empty = r#"{"value":null,"siblings":[],"vector":[0,0,0],"conflicts":0,"context":"..."}"#;
    assert_eq!(ask(&mut clients[2], "VV.GET stock:1"), empty);

    network.isolate(&[1, 2, 3]);
    // These do not wait, so the leader appends its own before it misses its quorum. That fixes the text of the conflict.
    assert_eq!(ask(&mut clients[0], "VV.DELTA stock:1 100 W 1"), "[1,0,0]");
    assert_eq!(ask(&mut clients[0], "VV.DELTA stock:1 20 W 1"), "[2,0,0]");
    assert_eq!(ask(&mut clients[1], "VV.DELTA stock:1 -30 W 1"), "[0,1,0]");
    assert_eq!(ask(&mut clients[1], "VV.COMPARE stock:1 2,0,0 0,1,0"), "\"CONCURRENT\"");
    clients.iter_mut().for_each(|client| client.send(&["SET", "plain", "1"]));
    for client in &mut clients {
        assert!(matches!(client.receive(), Reply::Error(_)));
    }
    assert_eq!(ask(&mut clients[2], "VV.GET stock:1"), empty);

    network.isolate(&[]);
    for client in &mut clients {
        wait_for(client, "stock:1", r#"{"value":"90","siblings":[],"vector":[2,1,0],"conflicts":1,"#);
    }
    assert_eq!(json(&subscriber.receive()), r#"["message","vv:conflict","stock:1 2,0,0 0,1,0"]"#);
    clients[0].ask(&["PUBLISH", "vv:conflict", "end"]);
    assert_eq!(json(&subscriber.receive()), r#"["message","vv:conflict","end"]"#);
}

#[test]
fn a_write_waits_for_a_second_copy_until_the_links_of_its_node_are_down() {
    // A write that waited for half of this timeout would miss the client's deadline.
    let shape = Shape::leader_and_followers().small_log().set_text("limits", "request_timeout", "10 min");
    let (cluster, network) = Network::launch(shape);
    let mut clients = [1, 2, 3].map(|node| connect(&cluster, node));
    assert_eq!(ask(&mut clients[2], "VV.DELTA first 1 W 3"), "[0,0,1]");
    [1, 2].into_iter().for_each(|node| cluster.node(node).pause());
    clients[2].send(&["VV.DELTA", "copied", "1"]);
    assert!(clients[2].is_silent(Duration::from_millis(100)));
    [1, 2].into_iter().for_each(|node| cluster.node(node).resume());
    assert_eq!(json(&clients[2].receive()), "[0,0,1]");
    let holds = |client: &mut Resp| ask(client, "VV.GET copied").starts_with(r#"{"value":"1","#);
    network.isolate(&[3]);
    assert!(clients[..2].iter_mut().any(holds));

    for key in 0..100 {
        assert_eq!(ask(&mut clients[2], &format!("VV.DELTA alone:{key} 1")), "[0,0,1]");
    }
    network.isolate(&[]);
    wait_for(&mut clients[0], "alone:99", r#"{"value":"1","#);
}

#[test]
fn an_isolated_leader_keeps_accepting_writes_through_a_failover() {
    // There is no log, because a leader resigns if a flush outlasts the timeout.
    let shape = Shape::leader_and_followers().in_memory().small_log().suspicion("1 s");
    let (cluster, network) = Network::launch(shape.set_text("limits", "request_timeout", "1 s"));
    let mut clients = [1, 2, 3].map(|node| connect(&cluster, node));
    network.isolate(&[1]);
    until("the majority takes over", || (ask(&mut clients[1], "SET plain 1") == "\"OK\"").then_some(()));
    assert!(matches!(clients[0].ask(&["SET", "plain", "2"]), Reply::Error(_)));
    assert_eq!(ask(&mut clients[0], "VV.PUT owner minority"), "[1,0,0]");
    assert_eq!(ask(&mut clients[1], "VV.PUT owner majority"), "[0,1,0]");
    network.isolate(&[]);
    for client in &mut clients {
        let conflict = r#"{"value":null,"siblings":["minority","majority"],"vector":[1,1,0],"conflicts":1,"#;
        wait_for(client, "owner", conflict);
        assert_eq!(ask(client, "VV CONFLICTS"), r#"["owner"]"#);
    }
}

#[test]
fn restarts_lose_no_write_and_replaced_actors_are_retired() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().in_memory().small_log());
    assert_eq!(ask(&mut connect(&cluster, 2), "VV.DELTA n 1 W 2"), "[0,1,0]");
    cluster.node_mut(2).kill();
    cluster.node_mut(2).start();
    cluster.wait_for_member(1, 2);
    let mut client = connect(&cluster, 2);
    // A clean stop hands over even what a pause has held back.
    ask(&mut client, "VV SYNC PAUSE");
    assert!(ask(&mut client, "VV.DELTA n 10").starts_with('['));
    cluster.node(2).signal(Signal::SIGTERM);
    cluster.node_mut(2).end();
    wait_for(&mut connect(&cluster, 3), "n", r#"{"value":"11","siblings":[],"vector":[0,2,0],"conflicts":0,"#);
    cluster.node_mut(2).start();
    let mut leader = connect(&cluster, 1);
    until("a retirement is logged", || {
        ask(&mut leader, "LOG READ 0 FROM 1 COUNT 1000").contains("VV.RETIRE").then_some(())
    });
}

#[test]
fn a_node_without_a_replica_forwards() {
    // With one partition, node 4 is given no replica.
    let mut cluster = Cluster::start(&Shape::three().partitions(1).small_log().joiners(1));
    cluster.node_mut(4).start();
    let mut client = cluster.connect(4);
    until("it reaches a replica", || (ask(&mut client, "VV SYNC") == "\"OK\"").then_some(()));
    // Until the node is connected to the leader, it forwards to any replica.
    until("it reaches the leader", || (ask(&mut client, "SET k v") == "\"OK\"").then_some(()));
    let vector = ask(&mut client, "VV.DELTA n 7 W COMMIT");
    assert!(vector.starts_with("[1,0,0"), "{vector}");
    assert!(ask(&mut client, "VV.GET n").starts_with(r#"["value","7","#));
}

#[test]
fn pipelined_commands_take_effect_in_order() {
    let cluster = Cluster::start(&Shape::three().small_log().partitions(4).cpus(&[2, 2, 2]));
    let mut client = connect(&cluster, 2);
    for key in ["a", "b", "c", "d"] {
        let lines = ["VV.DELTA _ 5", "VV.DEL _", "VV.DELTA _ 2", "VV.GET _"].map(|line| line.replace('_', key));
        let replies = client.pipeline(lines.iter().map(|line| line.split(' ').collect()));
        assert_eq!(replies[3].field("value"), Some(&Reply::bulk("2")), "{replies:?}");
    }
}

#[test]
fn bad_input_is_refused_without_effect() {
    let cluster = Cluster::start(&Shape::one().small_log());
    let mut client = connect(&cluster, 1);
    ask(&mut client, "VV.PUT k v W COMMIT");
    let before = client.ask(&["VV.GET", "k"]);
    for (line, error) in [
        ("VV.PUT k x CONTEXT 00ff", "ERR the context is damaged"),
        ("VV.PUT k x CONTEXT", "ERR syntax error"),
        ("VV.PUT k x W 1 W 1", "ERR syntax error"),
        ("VV.PUT k x W 0", "ERR W is out of range"),
        ("VV.PUT k x W 2", "ERR W is out of range"),
        ("VV.DEL k W -1", "ERR W is out of range"),
        ("VV.DELTA k 1", "WRONGTYPE"),
        ("VV.DELTA k 9223372036854775808", "ERR value is not an integer or out of range"),
        ("VV.POLICY k priority 1,1", "ERR invalid rule"),
        ("VV.POLICY k newest", "ERR invalid rule"),
        ("VV.COMPARE k 1,x 1", "ERR invalid vector"),
        ("VV CONFLICTS COUNT 0", "ERR COUNT is out of range"),
        ("VV SYNC NOW", "ERR syntax error"),
        ("REQUEST.ID 0-a", "\"OK\""),
        ("VV.DEL k", "ERR VV commands take no request id"),
        ("MULTI", "\"OK\""),
        ("VV.DEL k", "ERR 'vv.del' is not allowed in a transaction"),
        ("EXEC", "EXECABORT"),
    ] {
        let reply = ask(&mut client, line);
        assert!(reply.starts_with(error), "{line}: {reply}");
    }
    assert_eq!(ask(&mut client, "FLUSHALL"), "\"OK\"");
    assert_eq!(client.ask(&["VV.GET", "k"]), before);
}

#[test]
fn the_native_client_resolves_a_conflict_and_metrics_count_it() -> Result<(), RequestError> {
    let cluster = Cluster::start(&Shape::three().small_log().partitions(4));
    let [mut one, mut two] = [1, 2].map(|node| Client::connect(cluster.client(node)).unwrap());
    one.vv_put(b"cart", b"tea", None, Acknowledge::Commit)?;
    assert_eq!(two.vv_put(b"cart", b"milk", None, Acknowledge::Copies(3))?.counts()[1], 1);
    two.vv_sync()?;
    assert_eq!(two.vv_conflicts(10)?, [b"cart"]);
    two.vv_set_policy(b"cart", Rule::Priority(vec![NodeId(1)]))?;
    assert_eq!(
        (two.vv_policy(b"cart")?.to_string(), two.vv_get(b"cart")?.value()),
        ("priority 1".into(), Some(&b"tea"[..]))
    );
    let merged = two.vv_resolve(b"cart", Acknowledge::Commit, |siblings| siblings.join(&b'+'))?;
    assert_eq!((merged.siblings(), merged.conflicts()), (&[b"tea+milk".to_vec()][..], 1));
    two.vv_del(b"cart", Some(merged.context()), Acknowledge::Commit)?;
    assert_eq!(two.vv_get(b"cart")?.value(), None);
    let metrics = || super::admin::get(&cluster.admin(2), "/metrics").body;
    for line in ["quorate_vv_writes_total 3.0", "quorate_vv_conflicts_total 1.0", "quorate_vv_pending_bytes 0.0"] {
        until(line, || metrics().lines().any(|known| known == line).then_some(()));
    }
    Ok(())
}

#[test]
fn a_drained_node_ends_its_pause_and_hands_over_its_writes() {
    let cluster = Cluster::start(&Shape::leader_and_followers().small_log());
    let [mut one, mut three] = [1, 3].map(|node| connect(&cluster, node));
    assert_eq!(ask(&mut three, "VV SYNC PAUSE"), "\"OK\"");
    assert_eq!(ask(&mut three, "VV.DELTA stock 7"), "[0,0,1]");
    one.ask(&["CORE", "DRAIN", "3"]);
    wait_for(&mut one, "stock", r#""value":"7""#);
}
