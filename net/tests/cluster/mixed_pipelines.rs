//! Seeded pipelines of valid commands of every family, plain, in `MULTI`, in scripts and in `REQUEST.RUN`, on three slots.
//!
//! Each request must get one reply, in order, no node may panic, and the replicas must end equal. `QUORATE_SEED` chooses other
//! requests, and `QUORATE_MIXED_SECONDS` keeps the clients going for that long.

mod client;
mod grammar;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use self::client::{Client, Pipeline, Tally, without_push};
use self::grammar::Request;
use crate::admin::{scrape, wait_until_ready};
use crate::daemons::{Cluster, DEADLINE, Shape, until};
use crate::database::Database;
use crate::leases::{field, text};
use crate::order_book::start_exchange;
use crate::redis_tools::info;
use crate::relays::Network;
use crate::resp::{Reply, Resp, push_request};
use crate::stopping::ask;

#[test]
fn three_nodes_answer_every_command_in_any_combination() {
    println!("seed {}", seed());
    let is_long = std::env::var_os("QUORATE_MIXED_SECONDS").is_some();
    // With one partition all slots share a group; a long run has the default.
    let cluster = Cluster::start(&Shape::three().partitions(if is_long { 64 } else { 1 }).follow_clients());
    send_each_alone(&cluster, &cluster.resp(1));
    let tally = run_clients(&[1, 2, 3].map(|node| cluster.resp(node)), CONNECTIONS, || ());
    assert_unharmed(&cluster, 3, &tally);
}

#[test]
fn the_standalone_listener_answers_them_beside_the_base_port() {
    println!("seed {}", seed());
    let cluster = Cluster::start(&Shape::three().standalone().partitions(2).follow_clients());
    send_each_alone(&cluster, &cluster.standalone(2));
    let tally = run_clients(&[cluster.standalone(1), cluster.standalone(2) + "/12", cluster.resp(3)], 2, || ());
    assert_unharmed(&cluster, 3, &tally);
}

#[test]
fn order_books_and_their_streams_answer_among_them() {
    println!("seed {}", seed());
    let cluster = start_exchange(&Shape::three().follow_clients());
    (1..=3).for_each(|node| wait_until_ready(&cluster, node));
    let tally = run_clients(&[1, 2, 3].map(|node| cluster.resp(node)), CONNECTIONS, || ());
    assert_unharmed(&cluster, 3, &tally);
    assert_eq!(text(&field(&ask(&cluster, 1, "MACHINE.INFO {a}j"), "state")), "running");
}

#[test]
fn five_nodes_answer_them_across_a_restart() {
    println!("seed {}", seed());
    let mut cluster =
        Cluster::start(&Shape::five().partitions(4).set_text("node", "durability", "sync").follow_clients());
    let addresses = [1, 4, 5].map(|node| cluster.resp(node));
    let tally = run_clients(&addresses, CONNECTIONS, || {
        until("the clients write", || matches!(ask(&cluster, 1, "DBSIZE"), Reply::Int(10..)).then_some(()));
        cluster.node_mut(2).kill();
        cluster.node_mut(2).start();
    });
    assert_unharmed(&cluster, 5, &tally);
}

#[test]
fn survivors_answer_them_across_a_leader_kill() {
    println!("seed {}", seed());
    let shape = Shape::leader_and_followers().cpus(&[1, 2, 1]).set_text("limits", "request_timeout", "60 s");
    // All keys but the counters can be evicted. The stored replies of a long run need more memory.
    let is_long = std::env::var_os("QUORATE_MIXED_SECONDS").is_some();
    let shape = shape.set("eviction", "keys", r#"["{?}[^c]*"]"#);
    let mut cluster = Cluster::start(&shape.set_text("node", "memory_max", if is_long { "1 GiB" } else { "4 MiB" }));
    let addresses = [2, 3].map(|node| cluster.resp(node));
    let tally = run_clients(&addresses, 1, || {
        until("the clients write", || matches!(ask(&cluster, 2, "DBSIZE"), Reply::Int(10..)).then_some(()));
        // The clients move leaders too.
        until("node 1 leads", || cluster.try_status(2)?.groups.iter().any(|group| group.leader == 1).then_some(()));
        cluster.node_mut(1).kill();
        until("others lead", || cluster.try_status(2)?.groups.iter().all(|group| group.leader != 1).then_some(()));
        cluster.node_mut(1).start();
        if !is_long {
            overfill(&cluster, 2);
        }
    });
    assert_eq!(tally.unknown_increments(), 0, "{tally:#?}");
    assert_unharmed(&cluster, 3, &tally);
}

/// The counters are read-through too, so no flush may reset them.
#[test]
fn a_cache_of_a_database_answers_them() {
    println!("seed {}", seed());
    let Some(database) = Database::start() else { return };
    // The clients pause the sink, and a flush then waits for half of the timeout.
    let shape = Shape::three().partitions(2).follow_clients().set_text("limits", "request_timeout", "2 s");
    let shape = shape.set_text("sink", "database", &database.address()).set("sink", "keys", "['{b}s*']");
    let cluster = Cluster::start(&shape.set("sink", "read_through", "['{?}[sh][01]', '{?}any', '{a}count:*']"));
    until("a row is stored", || (ask(&cluster, 1, "SET {a}s0 1 ACK SINK") == Reply::ok()).then_some(()));
    let tally = run_clients(&[1, 2, 3].map(|node| cluster.resp(node)), 2, || ());
    assert_eq!(tally.reset_count(), 0, "{tally:#?}");
    assert!((1..=3).any(|node| info(&mut cluster.connect(node), "quorate_loads") != "0"));
    assert_unharmed(&cluster, 3, &tally);
}

#[test]
fn distant_nodes_answer_them() {
    println!("seed {}", seed());
    let (cluster, _network) = Network::launch_apart(Shape::three().follow_clients(), ROUND_TRIP);
    (1..=3).for_each(|node| wait_until_ready(&cluster, node));
    until("the leader has measured its links", || {
        let samples = scrape(&cluster.admin(1));
        let round_trip =
            |peer: u16| samples.get(&format!("quorate_link_round_trip_seconds{{peer=\"{peer}\"}}")).copied();
        (2..=3).all(|peer| round_trip(peer) > Some(ROUND_TRIP.as_secs_f64() / 2.0)).then_some(())
    });
    let tally = run_clients(&[1, 2, 3].map(|node| cluster.resp(node)), 1, || ());
    assert_unharmed(&cluster, 3, &tally);
}

/// The evaluation waits for the `SET`, and the versioned write is logged behind it.
#[test]
fn a_write_a_script_and_a_versioned_write_get_three_replies() {
    let cluster = Cluster::start(&Shape::three());
    let script = "return redis.call('INCR', KEYS[1])";
    let requests = [vec!["SET", "{t}a", "1"], vec!["EVAL", script, "1", "{t}a"], vec!["VV.DELTA", "{t}v", "1"]];
    let vector = Reply::Array(vec![Reply::Int(1), Reply::Int(0), Reply::Int(0)]);
    assert_eq!(cluster.connect(1).pipeline(requests.into_iter()), [Reply::ok(), Reply::Int(2), vector]);
    assert_eq!(ask(&cluster, 1, "VV SYNC"), Reply::ok());
    cluster.assert_equal(&[1, 2, 3]);
}

/// Sends commands on keys, transactions and scripts to a node that may run an earlier release.
pub(crate) fn run_key_commands(cluster: &Cluster, node: u16, seed: u64) {
    let mut grammar = client::grammar(seed << 8 | u64::from(node));
    let rules = ["write", "write", "write", "plain_transaction", "scripted"];
    let requests: Vec<Request> =
        (0..2_000).flat_map(|step| grammar.draw(rules[step % 5], &format!("t{}", step / 250))).collect();
    let replies =
        cluster.connect(node).pipeline(requests.iter().map(|request| request.iter().map(String::as_str).collect()));
    assert!(
        replies.iter().filter(|reply| matches!(reply, Reply::Error(_))).count() < replies.len() / 2,
        "most requests failed"
    );
}

/// Writes large values to the clients' slots, between their flushes, until a node has counted some dozens of evictions.
fn overfill(cluster: &Cluster, node: u16) {
    let (resp, value) = (&mut cluster.connect(node), "v".repeat(100_000));
    let keys: Vec<String> =
        (0..90).map(|number| format!("{{{}}}filler{number}", ["a", "b", "c"][number % 3])).collect();
    until("keys are evicted", || {
        resp.pipeline(keys.iter().map(|key| vec!["SET", key, &value]));
        info(resp, "evicted_keys").parse::<u64>().ok().filter(|count| *count >= 30)
    });
}

/// Sends each command on a connection of its own.
fn send_each_alone(cluster: &Cluster, address: &str) {
    let mut client = Client::new(seed(), 0, "0");
    for requests in one_of_each(cluster).into_values() {
        let mut resp = Resp::connect(address);
        resp.ask(&["HELLO", "3"]);
        exchange(&mut resp, &Pipeline::last(requests), &mut client);
    }
}

/// Sends random pipelines on a new connection.
fn run_connection(client: &mut Client, address: &str) {
    let mut resp = Resp::connect(address);
    client.begin_connection();
    while exchange(&mut resp, &client.next_pipeline(), client) {}
}

/// Sends a pipeline and checks its replies. Returns whether the connection is still open.
fn exchange(resp: &mut Resp, pipeline: &Pipeline, client: &mut Client) -> bool {
    resp.send_bytes(&pipeline.encode());
    let mut replies = Vec::new();
    while !pipeline.is_answered(&replies)
        && let Ok(reply) = resp.try_receive()
    {
        replies.extend(without_push(reply));
    }
    client.check(pipeline, &replies);
    pipeline.is_answered(&replies)
}

/// Returns a draw for each command that a node lists.
fn one_of_each(cluster: &Cluster) -> BTreeMap<String, Vec<Request>> {
    let Reply::Array(listed) = ask(cluster, 1, "COMMAND LIST") else { panic!("COMMAND LIST gives an array") };
    let listed: BTreeSet<String> = listed.iter().map(text).collect();
    let is_container = |name: &&String| listed.iter().any(|other| other.starts_with(&format!("{name}|")));
    let mut missing: BTreeSet<&String> = listed.iter().filter(|name| !is_container(name)).collect();
    let (mut grammar, mut drawn) = (client::grammar(1), BTreeMap::new());
    let mut rules =
        ["first", "step", "write", "read", "family", "node", "disruptive", "last"].iter().cycle().take(100_000);
    while !missing.is_empty() {
        let rule = rules.next().unwrap_or_else(|| panic!("commands.txt has no template for {missing:?}"));
        let requests = grammar.draw(rule, "a");
        for request in &requests {
            let names = [1, 2].map(|words| request[..words.min(request.len())].join("|").to_lowercase());
            for name in names.into_iter().filter(|name| listed.contains(name)) {
                missing.remove(&name);
                drawn.entry(name).or_insert_with(|| requests.clone());
            }
        }
    }
    drawn
}

/// Runs two clients at each address, until `meanwhile` has returned. Each opens at least this many connections. As in a URL, an
/// address may end with `/` and a database.
fn run_clients(addresses: &[String], connections: u32, meanwhile: impl FnOnce()) -> Tally {
    let end = Instant::now() + Duration::from_secs(number("QUORATE_MIXED_SECONDS").unwrap_or(0));
    // The deadline ends the clients if `meanwhile` panics.
    let (is_over, deadline) = (&AtomicBool::new(false), Instant::now() + DEADLINE);
    let is_needed = move || Instant::now() < if is_over.load(Ordering::Relaxed) { end } else { end.max(deadline) };
    thread::scope(|scope| {
        let run = |(address, index): (&String, u64)| {
            let (address, database) = address.split_once('/').unwrap_or((address, "0"));
            let (mut client, address) = (Client::new(seed(), index, database), address.to_owned());
            scope.spawn(move || {
                (0..)
                    .take_while(|count| *count < connections || is_needed())
                    .for_each(|_| run_connection(&mut client, &address));
                client.into_tally()
            })
        };
        let clients: Vec<_> = addresses.iter().chain(addresses).zip(1..).map(run).collect();
        meanwhile();
        is_over.store(true, Ordering::Relaxed);
        clients
            .into_iter()
            .map(|client| client.join().expect("the client's checks hold"))
            .fold(Tally::default(), Tally::merge)
    })
}

fn assert_unharmed(cluster: &Cluster, node_count: u16, tally: &Tally) {
    println!("{tally:#?}");
    tally.check();
    for node in 1..=node_count {
        let log = cluster.node(node).log();
        assert!(!log.contains("panic") && !log.contains("corrupt"), "node {node}: {log}");
    }
    let groups = until("the three replicas of each group have applied the same entries", || {
        let mut groups = BTreeMap::<u32, Vec<(u64, String)>>::new();
        for node in 1..=node_count {
            for group in cluster.try_status(node)?.groups.into_iter().filter(|group| group.members.contains(&node)) {
                groups.entry(group.group).or_default().push((group.digest_index, group.digest));
            }
        }
        let is_even = |replicas: &Vec<(u64, String)>| {
            replicas.len() >= 3 && replicas.iter().all(|(index, _)| *index == replicas[0].0)
        };
        groups.values().all(is_even).then_some(groups)
    });
    for (group, replicas) in groups {
        assert!(replicas.iter().all(|replica| *replica == replicas[0]), "group {group}: {replicas:?}");
    }
}

fn seed() -> u64 {
    number("QUORATE_SEED").unwrap_or(1)
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{variable} is no number")))
}

/// Per client, one after the other.
const CONNECTIONS: u32 = 5;
/// Enough for the nodes to count as distant, although the relays answer TCP's handshakes at once.
const ROUND_TRIP: Duration = Duration::from_millis(12);
