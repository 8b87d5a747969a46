//! Clients that a load balancer spreads over the nodes see one server.

use crate::daemons::{Cluster, Shape, until};
use crate::relays::Network;
use crate::resp::{Reply, Resp};
use crate::transactions::{check, run};

fn standalone(cluster: &Cluster, node: u16) -> Resp {
    until("it listens", || Resp::try_connect(&cluster.standalone(node)))
}

#[test]
fn a_loaded_script_is_known_at_every_node_until_it_is_flushed() {
    let mut cluster = Cluster::start(&Shape::three().standalone());
    let mut client = standalone(&cluster, 1);
    let sha = run(&mut client, "SCRIPT LOAD return(7)");
    let exists = |cluster: &Cluster, node| run(&mut standalone(cluster, node), &format!("SCRIPT EXISTS {sha}"));
    // On a loaded host a link may count as down for a moment.
    until("all nodes run it", || {
        run(&mut client, "SCRIPT LOAD return(7)");
        (1..=3).all(|node| run(&mut standalone(&cluster, node), &format!("EVALSHA {sha} 0")) == "7").then_some(())
    });
    cluster.node_mut(3).kill();
    cluster.node_mut(3).start();
    until("the restarted node has it", || (exists(&cluster, 3) == "[1]").then_some(()));
    until("no node has it", || {
        check(&mut client, &[("SCRIPT FLUSH", "OK")]);
        (1..=3).all(|node| exists(&cluster, node) == "[0]").then_some(())
    });
}

#[test]
fn a_user_who_removes_itself_gets_that_reply_and_no_other() {
    let cluster = Cluster::start(&Shape::three());
    let removals: [(&[&str], Reply); 2] =
        [(&["ACL", "DELUSER", "me"], Reply::Int(1)), (&["ACL", "SETUSER", "me", "off"], Reply::ok())];
    for (request, reply) in removals {
        let mut client = cluster.connect(2);
        check(&mut client, &[("ACL SETUSER me on >secret ~* +@all", "OK"), ("AUTH me secret", "OK")]);
        client.send(request);
        client.send(&["SET", "late", "1"]);
        assert_eq!(client.receive(), reply);
        assert!(client.is_closed());
    }
    check(&mut cluster.connect(2), &[("GET late", "nil")]);
}

#[test]
fn info_counts_the_bytes_of_clients() {
    let cluster = Cluster::start(&Shape::one());
    let (client, text) = (&mut cluster.connect(1), "v".repeat(500_000));
    assert_eq!(client.ask(&["ECHO", &text]), Reply::bulk(&text));
    for field in ["total_net_input_bytes:", "total_net_output_bytes:"] {
        until(field, || {
            let info = run(client, "INFO stats");
            let bytes: usize = info.lines().find_map(|line| line.strip_prefix(field))?.parse().ok()?;
            (bytes > text.len()).then_some(())
        });
    }
}

#[test]
fn info_has_the_figures_of_redis_dashboards() {
    let cluster = Cluster::start(&Shape::three().partitions(8).standalone().set_text("node", "stall_after", "1 h"));
    let client = &mut standalone(&cluster, 2);
    check(client, &[("SET a 1; SELECT 3; MSET a 1 b 2; SET c 3 EX 9500; LATENCY LATEST", "OK OK OK OK []")]);
    let keyspace = "db0:keys=1,expires=0,avg_ttl=0\r\ndb3:keys=3,expires=1,avg_ttl=9";
    assert!(run(client, "INFO keyspace").contains(keyspace));
    for line in [keyspace, "connected_slaves:2", "used_memory_rss:", "rejected_connections:0", "loading:0"] {
        until(line, || run(client, "INFO").contains(line).then_some(()));
    }
}

#[test]
fn info_counts_each_error_reply_once() {
    let cluster = Cluster::start(&Shape::one().standalone());
    let client = &mut standalone(&cluster, 1);
    check(client, &[("SET a x", "OK")]);
    for line in ["LPOP a", "EVAL return(redis.pcall('LPOP','a')) 1 a", "EVAL redis.pcall('LPOP','a') 1 a"] {
        run(client, line);
    }
    let info = run(client, "INFO");
    assert!(info.contains("errorstat_WRONGTYPE:count=2\r\n") && info.contains("total_error_replies:"), "{info}");
    check(client, &[("CONFIG RESETSTAT", "OK")]);
    assert!(!run(client, "INFO errorstats").contains("WRONGTYPE"));
}

#[test]
fn the_replication_checks_of_a_redisson_lock_pass() {
    let cluster = Cluster::start(&Shape::leader_and_followers().suspicion("2 s").standalone());
    let client = &mut standalone(&cluster, 2);
    assert!(client.ask(&["WAITAOF", "0", "0", "0"]).error().starts_with("ERR unknown command 'WAITAOF'"));
    assert!(!run(client, "INFO all").contains("aof_enabled:1"));
    let lock = "EVAL return(redis.call('HSETNX','lock','me',1)) 1 lock; WAIT 2 60000";
    check(client, &[(lock, "1 2"), (lock, "0 2")]);
    cluster.node(3).pause();
    until("a frozen replica is not counted", || run(client, "INFO replication").contains("slaves:1").then_some(()));
    cluster.node(3).resume();
}

#[test]
fn a_node_that_has_missed_a_flush_brings_no_script_back() {
    // The flush can wait for the isolated node until it times out.
    let (cluster, network) =
        Network::launch(Shape::three().suspicion("2 s").set_text("limits", "request_timeout", "5 s"));
    for node in 1..=3 {
        let mut client = cluster.connect(node);
        until("it serves", || (run(&mut client, "SET k 1") == "OK").then_some(()));
    }
    let old = run(&mut cluster.connect(3), "SCRIPT LOAD return(1)");
    network.isolate(&[3]);
    check(&mut cluster.connect(1), &[("SCRIPT FLUSH", "OK")]);
    let new = run(&mut cluster.connect(1), "SCRIPT LOAD return(2)");
    network.isolate(&[]);
    for node in [3, 2, 1] {
        let exists = || run(&mut cluster.connect(node), &format!("SCRIPT EXISTS {old} {new}"));
        until("it has only the new script", || (exists() == "[0 1]").then_some(()));
    }
}
