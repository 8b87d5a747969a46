//! The standalone listener describes itself as one Redis master, and as a Sentinel that names a node which serves.

use nix::sys::signal::Signal;

use crate::daemons::{Cluster, Shape, until};
use crate::leases::text;
use crate::rebalancing::with_long_handovers;
use crate::relays::Network;
use crate::resp::{Reply, Resp};

const ALL: [u16; 3] = [1, 2, 3];

fn connect(cluster: &Cluster, node: u16) -> Resp {
    until("it listens", || Resp::try_connect(&cluster.standalone(node)))
}

fn ask(client: &mut Resp, line: &str) -> Reply {
    client.ask(&line.split(' ').collect::<Vec<_>>())
}

fn items(reply: Reply) -> Vec<Reply> {
    let Reply::Array(items) = reply else { panic!("expected an array, got {reply:?}") };
    items
}

fn texts(reply: Reply) -> Vec<String> {
    items(reply).iter().map(text).collect()
}

/// Returns the address that a sentinel names, if it knows one.
fn master(cluster: &Cluster, sentinel: &mut Resp) -> Option<String> {
    let reply = sentinel.ask(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", cluster.name()]);
    (!reply.is_error("IDONTKNOW")).then(|| texts(reply).join(":"))
}

/// Waits until `nodes` all name the same one of them, and returns it.
fn agreed_master(cluster: &Cluster, nodes: &[u16]) -> u16 {
    until("the sentinels agree", || {
        let named: Vec<_> = nodes.iter().map(|node| master(cluster, &mut connect(cluster, *node))).collect();
        nodes.iter().copied().find(|node| named.iter().all(|it| *it == Some(cluster.standalone(*node))))
    })
}

/// Returns a plain `INFO`, once the node's replicas show this keyspace section.
fn info_with(client: &mut Resp, keyspace: &str) -> String {
    let section = format!("{keyspace}\r\n");
    until("the replicas have the keys", || Some(text(&ask(client, "INFO"))).filter(|info| info.contains(&section)))
}

/// Waits until each node knows that all serve.
fn wait_until_all_serve(cluster: &Cluster, nodes: &[u16]) {
    let expected = format!("OK {} usable", nodes.len());
    for node in nodes {
        let mut sentinel = connect(cluster, *node);
        until("all nodes serve", || {
            let reply = sentinel.ask(&["SENTINEL", "CKQUORUM", cluster.name()]);
            matches!(reply, Reply::Word(word) if word.starts_with(&expected)).then_some(())
        });
    }
}

#[test]
fn the_listener_looks_like_one_redis_master_and_the_base_port_does_not() {
    let cluster = Cluster::start(&Shape::three().cpus(&[2, 1, 1]).partitions(8).standalone());
    wait_until_all_serve(&cluster, &ALL);
    let (mut client, address) = (connect(&cluster, 1), cluster.standalone(1));
    let port = address.rsplit(':').next().unwrap();
    for line in ["SET a 1", "SELECT 3", "MSET a 1 b 2"] {
        assert_eq!(ask(&mut client, line), Reply::ok(), "{line}");
    }
    assert_eq!(ask(&mut cluster.connect(1), "SET outside 1"), Reply::ok());

    let keyspace = "# Keyspace\r\ndb0:keys=1,expires=0,avg_ttl=0\r\ndb3:keys=2,expires=0,avg_ttl=0\r\n";
    for node in ALL {
        assert_eq!(text(&ask(&mut connect(&cluster, node), "INFO keyspace")), keyspace);
    }
    let (info, tcp_port) = (info_with(&mut client, keyspace), format!("tcp_port:{port}"));
    let lines = ["redis_version:7.2.0", "redis_mode:standalone", "cluster_enabled:0", "role:master"];
    for line in lines.into_iter().chain([tcp_port.as_str()]) {
        assert!(info.contains(line), "{line} is not in {info}");
    }
    assert_eq!(items(ask(&mut client, "ROLE")), [Reply::bulk("master"), Reply::Int(0), Reply::Array(Vec::new())]);
    for (name, value) in [("databases", "16"), ("cluster-enabled", "no"), ("port", port)] {
        assert_eq!(texts(client.ask(&["CONFIG", "GET", name])), [name, value]);
    }
    assert!(text(&ask(&mut client, "CLIENT INFO")).contains(&format!("laddr={address} ")));
    let identity = |client: &mut Resp| {
        let hello = ask(client, "HELLO 3");
        ["version", "mode", "role"].map(|name| text(hello.field(name).unwrap()))
    };
    assert_eq!(identity(&mut client), ["7.4.0", "standalone", "master"]);
    assert_eq!(identity(&mut cluster.connect(1)), ["7.4.0", "cluster", "master"]);
    assert!(ask(&mut cluster.connect(1), "SENTINEL MASTERS").error().contains("listen.standalone"));
}

#[test]
fn only_info_keyspace_waits_for_writes_and_other_nodes() {
    let cluster = Cluster::start(&Shape::three().partitions(8).standalone());
    wait_until_all_serve(&cluster, &ALL);
    let keyspace = "# Keyspace\r\ndb0:keys=1,expires=0,avg_ttl=0\r\n";
    let mut client = connect(&cluster, 1);
    let replies = client.pipeline([vec!["SET", "a", "1"], vec!["INFO", "keyspace"]].into_iter());
    assert_eq!(replies, [Reply::ok(), Reply::bulk(keyspace)]);
    info_with(&mut client, keyspace);
    (2..=3).for_each(|node| cluster.node(node).pause());
    let info = text(&ask(&mut client, "INFO"));
    assert!(info.contains(keyspace) && !info.contains("uncounted"), "{info}");
}

#[test]
fn info_lists_the_databases_that_a_node_does_not_hold() {
    let cluster = Cluster::launch(&Shape::three().standalone(), &[true, false, false]);
    let mut client = connect(&cluster, 1);
    let all = "# Keyspace\r\nquorate_uncounted_databases:0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15\r\n";
    let info = text(&ask(&mut client, "INFO"));
    assert!(info.contains(all), "{info}");
    assert!(matches!(ask(&mut client, "INFO keyspace"), Reply::Error(_)));
}

#[test]
fn info_keeps_the_peak_of_memory() {
    let cluster = Cluster::start(&Shape::one().standalone());
    let mut client = connect(&cluster, 1);
    let field = |client: &mut Resp, name: &str| {
        let info = text(&ask(client, "INFO memory"));
        info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap().to_owned()
    };
    let is_large = |client: &mut Resp, name: &str| field(client, name).parse::<u64>().unwrap() >= 100_000;
    assert_eq!(client.ask(&["SET", "a", &"x".repeat(100_000)]), Reply::ok());
    until("the value is counted", || is_large(&mut client, "used_memory").then_some(()));
    assert!(field(&mut client, "used_memory_human").ends_with('K'));
    assert_eq!(ask(&mut client, "DEL a"), Reply::Int(1));
    until("the value is gone", || (!is_large(&mut client, "used_memory")).then_some(()));
    assert!(is_large(&mut client, "used_memory_peak"));
    assert!(field(&mut client, "used_memory_peak_human").ends_with('K'));
}

#[test]
fn all_nodes_name_one_master_and_list_the_others() {
    // Nodes 2 and 3 are outside the core, and have only the mesh between them.
    let cluster = Cluster::start(&Shape::three().core(&[1]).set_text("cluster", "id", "shop").standalone());
    wait_until_all_serve(&cluster, &ALL);
    for node in ALL {
        let mut sentinel = connect(&cluster, node);
        until("it lists the others", || {
            let listed = items(ask(&mut sentinel, "SENTINEL SENTINELS shop")).into_iter().map(texts);
            let others = ALL.into_iter().filter(|other| *other != node).map(|other| cluster.standalone(other));
            listed.map(|fields| format!("{}:{}", fields[3], fields[5])).eq(others).then_some(())
        });
    }
    let mut sentinel = connect(&cluster, 2);
    assert_eq!(ask(&mut sentinel, "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster"), Reply::Nil);
    assert!(ask(&mut sentinel, "SENTINEL MASTER mymaster").error().ends_with("the cluster's name, shop"));
    assert!(ask(&mut sentinel, "SENTINEL FAILOVER shop").error().starts_with("ERR SENTINEL FAILOVER is not supported"));
    assert!(items(ask(&mut sentinel, "SENTINEL REPLICAS shop")).is_empty());
    ask(&mut sentinel, "HELLO 3");
    until("it describes the only master", || {
        let id = ask(&mut connect(&cluster, agreed_master(&cluster, &ALL)), "SENTINEL MYID");
        let described = ask(&mut sentinel, "SENTINEL MASTER shop");
        let fields = ["name", "flags", "num-other-sentinels"].map(|name| text(described.field(name).unwrap()));
        let is_agreed = fields == ["shop", "master", "2"] && described.field("runid") == Some(&id);
        (is_agreed && items(ask(&mut sentinel, "SENTINEL MASTERS")) == [described]).then_some(())
    });
}

#[test]
fn discovery_needs_the_password() {
    let cluster = Cluster::start(&Shape::one().password("a password").standalone());
    let mut sentinel = connect(&cluster, 1);
    assert!(ask(&mut sentinel, "SENTINEL MASTERS").is_error("NOAUTH"));
    assert_eq!(sentinel.ask(&["AUTH", "a password"]), Reply::ok());
    assert_eq!(until("it names a master", || master(&cluster, &mut sentinel)), cluster.standalone(1));
}

#[test]
fn a_survivor_publishes_a_switch_from_a_killed_master() {
    let mut cluster = Cluster::start(&Shape::three().standalone());
    wait_until_all_serve(&cluster, &ALL);
    let mut subscribers = ALL.map(|node| connect(&cluster, node));
    subscribers.iter_mut().for_each(|subscriber| _ = ask(subscriber, "SUBSCRIBE +switch-master"));
    let old = agreed_master(&cluster, &ALL);
    let survivors: Vec<u16> = ALL.into_iter().filter(|node| *node != old).collect();
    cluster.node_mut(old).kill();
    let new = agreed_master(&cluster, &survivors);
    // Switches from the start of the cluster may come first.
    let subscriber = &mut subscribers[usize::from(survivors[usize::from(survivors[0] == new)]) - 1];
    let address = cluster.standalone(new).replace(':', " ");
    until("it names the new master", || texts(subscriber.receive())[2].ends_with(&address).then_some(()));
}

#[test]
fn no_client_can_announce_a_switch() {
    let cluster = Cluster::start(&Shape::one().standalone());
    let [mut client, mut subscriber] = [1; 2].map(|node| connect(&cluster, node));
    ask(&mut subscriber, "PSUBSCRIBE *");
    for line in ["PUBLISH +switch-master x", "EVAL return(redis.call('PUBLISH','+switch-master','x')) 0"] {
        assert!(ask(&mut client, line).error().contains("reserved"), "{line}");
    }
    crate::transactions::run(&mut cluster.connect(1), "PUBLISH +switch-master x; PUBLISH news last");
    assert_eq!(texts(subscriber.receive())[3], "last");
}

#[test]
fn a_stopping_node_names_another_and_redirects_nothing() {
    let mut cluster = Cluster::start(
        &with_long_handovers(Shape::leader_and_followers()).set_text("node", "stop_grace", "60 s").standalone(),
    );
    wait_until_all_serve(&cluster, &ALL);
    let (mut client, mut cluster_client) = (connect(&cluster, 1), Resp::connect(&cluster.resp_of_cpu(1, 0)));
    assert_eq!(ask(&mut cluster_client, "SET a 1"), Reply::ok());
    cluster.node(1).signal(Signal::SIGTERM);
    let mut count = 0;
    let mut increment = |client: &mut Resp| {
        count += 1;
        assert_eq!(ask(client, "INCR count"), Reply::Int(count));
    };
    until("cluster clients are redirected", || {
        increment(&mut client);
        ask(&mut cluster_client, "GET a").is_error("MOVED").then_some(())
    });
    increment(&mut client);
    let named = until("it names a master", || master(&cluster, &mut client));
    assert!([2, 3].map(|node| cluster.standalone(node)).contains(&named), "{named}");
    increment(&mut Resp::connect(&named));
    // The second signal ends the grace period.
    crate::stopping::terminate(&mut cluster, &[1]);
    assert!(client.is_closed());
}

#[test]
fn a_node_that_is_cut_off_names_no_master_until_it_is_back() {
    let (cluster, network) = Network::launch(Shape::leader_and_followers().suspicion("2 s").standalone());
    wait_until_all_serve(&cluster, &ALL);
    let mut sentinel = connect(&cluster, 3);
    network.isolate(&[3]);
    until("it names no master", || master(&cluster, &mut sentinel).is_none().then_some(()));
    assert_eq!(texts(sentinel.ask(&["SENTINEL", "MASTER", cluster.name()]))[9], "master,s_down,o_down");
    wait_until_all_serve(&cluster, &[1, 2]);
    network.isolate(&[]);
    agreed_master(&cluster, &ALL);
}

#[test]
fn a_second_node_cannot_share_the_port() {
    let cluster = Cluster::start(&Shape::one().cpus(&[2]).standalone());
    let mut other = Cluster::launch(&Shape::one().cpus(&[2]), &[false]);
    other.node_mut(1).start_with(&["--create", "--standalone", &cluster.standalone(1)]);
    assert!(!other.node_mut(1).end().success());
    let log = other.node(1).log();
    assert!(log.contains("listen.standalone") && log.contains("is taken by another process"), "{log}");
}

/// `.ci/run applications` runs the tests in modules of this name.
mod applications {
    #![expect(clippy::unwrap_used, reason = "helpers of tests")]

    use std::io::{BufRead as _, BufReader, Write as _};
    use std::process::{Command, Stdio};

    use super::{ALL, wait_until_all_serve};
    use crate::daemons::{Cluster, Shape};
    use crate::needs;
    use crate::stopping::terminate;

    #[test]
    #[ignore = "needs the packages of `.ci/run applications`"]
    fn redis_py_finds_another_node_after_a_kill_and_a_stop() {
        let Some(python) = std::env::var_os("QUORATE_PYTHON") else {
            return needs::missing("QUORATE_PYTHON does not name a Python with redis-py");
        };
        outlive_two_nodes(Command::new(python), "sentinel.py");
    }

    #[test]
    #[ignore = "needs the packages of `.ci/run applications`"]
    fn ioredis_finds_another_node_after_a_kill_and_a_stop() {
        let Some(node) = needs::program("node") else { return };
        outlive_two_nodes(node, "sentinel.js");
    }

    fn outlive_two_nodes(mut interpreter: Command, script: &str) {
        let mut cluster = Cluster::start(&Shape::three().defaults().standalone());
        wait_until_all_serve(&cluster, &ALL);
        interpreter.arg(format!("{}/../.ci/clients/{script}", env!("CARGO_MANIFEST_DIR"))).arg(cluster.name());
        interpreter.args(ALL.map(|node| cluster.standalone(node).replace("127.0.0.1:", "")));
        let mut client = interpreter.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it is installed");
        let (mut input, mut lines) =
            (client.stdin.take().unwrap(), BufReader::new(client.stdout.take().unwrap()).lines());
        // Returns the node that has served.
        let mut increment = |expected: u32| -> u16 {
            writeln!(input).unwrap();
            let line = lines.next().expect("the client runs").unwrap();
            line.strip_prefix(&format!("{expected} at ")).unwrap_or_else(|| panic!("{line}")).parse().unwrap()
        };

        let killed = increment(1);
        cluster.node_mut(killed).kill();
        let stopped = increment(2);
        assert_ne!(stopped, killed);
        cluster.node_mut(killed).start();
        crate::admin::wait_until_ready(&cluster, killed);
        wait_until_all_serve(&cluster, &ALL);
        terminate(&mut cluster, &[stopped]);
        assert_ne!(increment(3), stopped);

        drop(input);
        assert!(client.wait().unwrap().success());
    }
}
