//! The admin listener: metrics and health checks in a healthy cluster, after a failover and with a stalled thread.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use nix::sched::{CpuSet, sched_getaffinity};
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

use super::daemons::{Cluster, DEADLINE, Shape, until};
use super::operator::cli;
use super::relays::Network;
use super::resp::{Reply, Resp};

/// Per node, where messages cross a cut link. The second has no group, so it is connected only to the first of each peer.
const CPUS: u16 = 2;

/// An HTTP response.
#[derive(Debug)]
pub(super) struct Http {
    pub(super) status: u16,
    pub(super) head: String,
    pub(super) body: String,
}

pub(super) fn get(address: &str, path: &str) -> Http {
    try_get(address, path).unwrap_or_else(|error| panic!("{address}{path}: {error}"))
}

pub(super) fn try_get(address: &str, path: &str) -> std::io::Result<Http> {
    exchange(address, format!("GET {path} HTTP/1.1\r\nhost: {address}\r\n\r\n").as_bytes())
}

/// Sends bytes, and reads until the node closes the connection.
fn exchange(address: &str, request: &[u8]) -> std::io::Result<Http> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(DEADLINE))?;
    stream.write_all(request)?;
    let mut text = Vec::new();
    // If request bytes are left unread, a reset follows the response.
    let _ = stream.read_to_end(&mut text);
    let text = String::from_utf8(text).expect("responses are UTF-8");
    let (head, body) = text.split_once("\r\n\r\n").ok_or(std::io::ErrorKind::UnexpectedEof)?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
    Ok(Http { status, head: head.to_lowercase(), body: body.to_owned() })
}

/// Returns the samples by name and labels, and checks that the text is valid OpenMetrics.
pub(crate) fn scrape(address: &str) -> BTreeMap<String, f64> {
    let http = get(address, "/metrics");
    assert_eq!(http.status, 200, "{http:?}");
    assert!(http.head.contains("content-type: application/openmetrics-text; version=1.0.0"), "{}", http.head);
    let body = http.body.strip_suffix("# EOF\n").expect("the EOF marker is last");
    let mut samples = BTreeMap::new();
    // The current metric family, the suffixes of its samples, and the name in the last `HELP` line.
    let (mut family, mut suffixes, mut helped) = (String::new(), &[""][..], String::new());
    for line in body.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            let (name, text) = help.split_once(' ').expect("a name and a text");
            assert!(!text.is_empty() && name.starts_with("quorate_"), "{line}");
            helped = name.to_owned();
        } else if let Some(kind) = line.strip_prefix("# TYPE ") {
            let (name, kind) = kind.split_once(' ').expect("a name and a type");
            assert_eq!(name, helped, "TYPE follows HELP");
            assert_ne!(name, family, "a repeated family");
            suffixes = match kind {
                "counter" => &["_total"],
                "gauge" => &[""],
                "histogram" => &["_bucket", "_count", "_sum"],
                other => panic!("unexpected type: {other}"),
            };
            family = name.to_owned();
        } else {
            let (name, value) = line.rsplit_once(' ').expect("a name and a value");
            let (bare, labels) = name.split_once('{').map_or((name, ""), |(bare, labels)| (bare, labels));
            assert!(bare.strip_prefix(&family).is_some_and(|end| suffixes.contains(&end)), "{line} below {family}");
            let is_name = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
            assert!(bare.bytes().all(is_name), "{line}");
            for label in labels.trim_end_matches('}').split(',').filter(|label| !label.is_empty()) {
                let (key, quoted) = label.split_once('=').expect("a label");
                assert!(key.bytes().all(is_name) && quoted.starts_with('"') && quoted.ends_with('"'), "{line}");
            }
            let value: f64 = value.parse().unwrap_or_else(|_| panic!("a number: {line}"));
            assert!(samples.insert(name.to_owned(), value).is_none(), "twice: {line}");
        }
    }
    samples
}

fn takeovers(samples: &BTreeMap<String, f64>) -> f64 {
    let ours = samples.iter().filter(|(name, _)| name.starts_with("quorate_takeovers_total{reason="));
    ours.map(|(_, count)| count).sum()
}

pub(super) fn wait_until_ready(cluster: &Cluster, id: u16) {
    until(&format!("node {id} is ready"), || {
        try_get(&cluster.admin(id), "/readyz").ok().filter(|http| http.status == 200)
    });
}

fn wait_for_servingz(cluster: &Cluster, id: u16, status: u16) {
    until(&format!("/servingz of node {id} is {status}"), || {
        (get(&cluster.admin(id), "/servingz").status == status).then_some(())
    });
}

/// Waits until node 2 reports this state for its link to node 1, and no cut link.
fn wait_for_link(cluster: &Cluster, up: f64, summary: &str) {
    until("the metrics show the link", || {
        let samples = scrape(&cluster.admin(2));
        let is_measured = samples.contains_key("quorate_link_round_trip_seconds{peer=\"3\"}");
        let state = samples.get("quorate_link_up{peer=\"1\"}");
        (is_measured && state == Some(&up) && samples["quorate_links_cut"] == 0.0).then_some(())
    });
    until(summary, || Some(cli(cluster, 2, "status")).filter(|(code, text)| *code == 0 && text.contains(summary)));
}

#[test]
fn metrics_count_requests_and_a_failover() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    (1..=3).for_each(|id| wait_until_ready(&cluster, id));
    let mut client = cluster.connect(1);
    (0..50).for_each(|number| assert_eq!(client.ask(&["SET", &format!("key:{number}"), "value"]), Reply::ok()));
    client.ask(&["LEASE.GRANT", "job", "worker", "PX", "60000"]);
    let before = until("the metrics include the writes", || {
        let samples = scrape(&cluster.admin(1));
        let has_writes = samples["quorate_keys{cpu=\"0\"}"] >= 50.0 && samples["quorate_leases_held"] == 1.0;
        // That gauge is absent while the core holds an election, which does not stop writes.
        (has_writes && samples.contains_key("quorate_core_leader")).then_some(samples)
    });
    assert!(before.keys().any(|name| name.starts_with("quorate_build_info{version=") && name.contains("io_driver=")));
    assert!(before["quorate_commands_total{cpu=\"0\"}"] >= 50.0);
    assert!(before["quorate_connections_total{cpu=\"0\"}"] >= 1.0);
    assert!(before["quorate_log_commit_index{group=\"0\"}"] >= 50.0);
    assert!(before["quorate_resident_memory_bytes"] > 1e6);
    assert_eq!((before["quorate_groups_led"], before["quorate_loss_gen"]), (1.0, 0.0));
    assert!((1.0..=3.0).contains(&before["quorate_core_leader"]));
    assert!(before["quorate_core_round"] >= 1.0 && before["quorate_core_applied_index"] >= 1.0);
    for about in ["log", "election", "news", "events"] {
        assert!(before[&format!("quorate_core_messages_total{{about=\"{about}\"}}")] >= 1.0, "{about}");
    }
    for peer in 2..=3 {
        assert!(before.contains_key(&format!("quorate_replica_lag_entries{{peer=\"{peer}\"}}")));
        assert!(!scrape(&cluster.admin(peer)).contains_key("quorate_replica_lag_entries{peer=\"1\"}"));
    }
    wait_for_link(&cluster, 1.0, "\nlinks: 3 of 3 up, round trips ");
    (1..=3).for_each(|id| wait_for_servingz(&cluster, id, 200));
    let counted = takeovers(&scrape(&cluster.admin(2)));

    cluster.node_mut(1).kill();
    let after = until("another node has taken over", || {
        let ready = [2, 3].map(|id| get(&cluster.admin(id), "/readyz").status);
        (ready == [200, 200]).then(|| scrape(&cluster.admin(2))).filter(|samples| takeovers(samples) > counted)
    });
    assert_eq!(after["quorate_node_up{node=\"1\"}"], 0.0);
    assert_eq!(after["quorate_node_up{node=\"3\"}"], 1.0);
    assert!(after["quorate_group_epoch{group=\"0\"}"] > before["quorate_group_epoch{group=\"0\"}"]);
    wait_for_link(&cluster, 0.0, "\nlinks: 1 of 3 up, round trips ");
    (2..=3).for_each(|id| wait_for_servingz(&cluster, id, 200));
}

#[test]
fn a_cut_link_is_named_and_fails_status_while_all_nodes_serve() {
    let (cluster, network) = Network::launch(Shape::leader_and_followers().cpus(&[CPUS; 3]));
    (1..=3).for_each(|id| wait_until_ready(&cluster, id));
    // Node 1 leads the only group, so nothing but the link can change the exit code.
    until("all links are up", || {
        Some(cli(&cluster, 1, "status")).filter(|(code, text)| *code == 0 && text.contains("links: 3 of 3 up"))
    });
    network.cut(2, 3);
    until("the metrics count it", || (scrape(&cluster.admin(1))["quorate_links_cut"] == 1.0).then_some(()));
    let (code, text) =
        until("it is named", || Some(cli(&cluster, 1, "status")).filter(|(_, text)| text.contains("\ncut: 2-3; ")));
    assert_eq!(code, 4, "{text}");
    (1..=3).for_each(|id| wait_for_servingz(&cluster, id, 200));
    assert_messages_arrive_once(&cluster, (2, "PUBLISH"), [3, 1], "SUBSCRIBE");
    assert_messages_arrive_once(&cluster, (3, "SPUBLISH"), [2, 1], "SSUBSCRIBE");
}

/// Publishes ascending numbers at each CPU of a node until three from each have reached each CPU of the others. The first may be
/// lost: the publisher may not know of a cut yet.
fn assert_messages_arrive_once(cluster: &Cluster, (from, publish): (u16, &str), nodes: [u16; 2], subscribe: &str) {
    let connect = |node: u16| (0..CPUS).map(move |cpu| Resp::connect(&cluster.resp_of_cpu(node, cpu)));
    let (mut publishers, mut sent) = (connect(from).collect::<Vec<_>>(), 0_u32);
    let mut subscribers: Vec<(Resp, Vec<Vec<u8>>)> =
        nodes.into_iter().flat_map(connect).map(|subscriber| (subscriber, Vec::new())).collect();
    for (subscriber, _) in &mut subscribers {
        subscriber.ask(&[subscribe, "news"]);
    }
    until("messages arrive", || {
        sent += 1;
        for (cpu, publisher) in publishers.iter_mut().enumerate() {
            assert_eq!(publisher.ask(&[publish, "news", &format!("{cpu}:{sent:010}")]), Reply::Int(0));
        }
        for (subscriber, received) in &mut subscribers {
            while !subscriber.is_silent(Duration::from_millis(1)) {
                let (Reply::Array(mut items) | Reply::Push(mut items)) = subscriber.receive() else {
                    panic!("not a message")
                };
                let Some(Reply::Bulk(payload)) = items.pop() else { panic!("no payload") };
                assert!(!received.contains(&payload), "{payload:?} arrived twice");
                received.push(payload);
            }
        }
        let has_all = |received: &[Vec<u8>], cpu: u16| {
            let prefix = format!("{cpu}:");
            received.iter().filter(|payload| payload.starts_with(prefix.as_bytes())).count() >= 3
        };
        subscribers.iter().all(|(_, received)| (0..CPUS).all(|cpu| has_all(received, cpu))).then_some(())
    });
}

#[test]
fn an_unregistered_node_is_healthy_but_not_ready() {
    let cluster = Cluster::launch(&Shape::three(), &[true, false, false]);
    let address = cluster.admin(1);
    let not_ready = until("its CPU answers", || {
        try_get(&address, "/readyz").ok().filter(|http| !http.body.contains("does not answer"))
    });
    assert_eq!(not_ready.status, 503);
    assert!(not_ready.body.starts_with("the node has not joined the cluster yet: "), "{}", not_ready.body);
    let not_serving = get(&address, "/servingz");
    assert_eq!(not_serving.status, 503);
    assert!(not_serving.body.starts_with("the node has not joined the cluster yet: "), "{}", not_serving.body);
    let alive = get(&address, "/healthz");
    assert_eq!((alive.status, alive.body.as_str()), (200, "ok\n"));
    let samples = scrape(&address);
    assert!(!samples.contains_key("quorate_core_leader") && !samples.contains_key("quorate_core_round"));
}

#[test]
fn without_a_quorum_readiness_lists_the_affected_groups() {
    let mut cluster = Cluster::start(&Shape::three().partitions(2));
    wait_until_ready(&cluster, 1);
    cluster.node_mut(2).kill();
    cluster.node_mut(3).kill();
    let response =
        until("it is not ready", || Some(get(&cluster.admin(1), "/readyz")).filter(|http| http.status == 503));
    let lines: Vec<&str> = response.body.lines().collect();
    assert!(!lines.is_empty() && lines.iter().all(|line| line.starts_with("group ")), "{}", response.body);
    assert_eq!(get(&cluster.admin(1), "/healthz").status, 200);
    wait_for_servingz(&cluster, 1, 503);
}

#[test]
fn other_threads_keep_off_the_processor_of_a_pinned_data_thread() {
    let processors = |thread: i32| -> Option<Vec<usize>> {
        let set = sched_getaffinity(Pid::from_raw(thread)).ok()?;
        Some((0..CpuSet::count()).filter(|it| set.is_set(*it) == Ok(true)).collect())
    };
    let all = processors(0).expect("this thread exists");
    let (pinned, spare) = (&all[..1], if all.len() > 1 { &all[1..] } else { &all[..] });
    let shape = Shape::one().set("node", "cpus", format!("{pinned:?}")).set_text("node", "durability", "sync");
    let cluster = Cluster::start(&shape);
    for name in ["cpu-0", "control", "admin", "wal-0", "purge", "log"] {
        until(&format!("{name} is on its processors"), || {
            let mut tasks = fs::read_dir(format!("/proc/{}/task", cluster.node(1).pid())).ok()?.filter_map(Result::ok);
            let task =
                tasks.find(|task| fs::read_to_string(task.path().join("comm")).is_ok_and(|it| it.trim() == name))?;
            let expected = if name == "cpu-0" { pinned } else { spare };
            (processors(task.file_name().to_str()?.parse().ok()?)? == expected).then_some(())
        });
    }
}

/// Stops one thread with ptrace.
#[test]
fn health_checks_name_a_stalled_cpu() {
    let cluster = Cluster::start(&Shape::one().cpus(&[2]));
    let tasks = fs::read_dir(format!("/proc/{}/task", cluster.node(1).pid())).expect("it runs");
    let thread = tasks
        .filter_map(Result::ok)
        .find(|task| fs::read_to_string(task.path().join("comm")).is_ok_and(|name| name.trim() == "cpu-1"));
    let thread = thread.and_then(|task| task.file_name().to_str()?.parse().ok()).map(Pid::from_raw);
    let thread = thread.expect("the thread of the second CPU");
    ptrace::seize(thread, ptrace::Options::empty()).expect("a child may be traced");
    ptrace::interrupt(thread).expect("it is traced");
    waitpid(thread, Some(WaitPidFlag::__WALL)).expect("it stops");

    let stuck = get(&cluster.admin(1), "/healthz");
    assert_eq!((stuck.status, stuck.body.as_str()), (503, "cpu 1 has been unresponsive for 1s\n"));
    let not_ready = get(&cluster.admin(1), "/readyz");
    assert_eq!(not_ready.status, 503);
    assert!(not_ready.body.lines().any(|line| line == "cpu 1 does not answer"), "{}", not_ready.body);
    // Metrics are still served.
    let samples = scrape(&cluster.admin(1));
    assert!(samples.contains_key("quorate_commands_total{cpu=\"1\"}"));

    ptrace::detach(thread, None).expect("it is stopped");
    until("it is healthy again", || (get(&cluster.admin(1), "/healthz").status == 200).then_some(()));
    wait_until_ready(&cluster, 1);
}

#[test]
fn unknown_oversized_and_slow_requests_are_refused() {
    let cluster = Cluster::start(&Shape::one());
    let address = cluster.admin(1);
    let missing = get(&address, "/v1/status");
    assert_eq!(missing.status, 404);
    assert!(
        missing
            .body
            .contains("/v1/status not found; the admin listener serves /metrics, /healthz, /readyz and /servingz")
    );
    let posted =
        exchange(&address, b"POST /healthz HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n").expect("an answer");
    assert_eq!((posted.status, posted.body.as_str()), (405, "method not allowed; use GET\n"));

    let long = format!("GET /{} HTTP/1.1\r\nhost: a\r\n\r\n", "x".repeat(100_000));
    let refused = exchange(&address, long.as_bytes());
    assert!(refused.is_err() || refused.is_ok_and(|http| http.status == 414 || http.status == 431));
    let headers: String = (0..100).map(|number| format!("h{number}: x\r\n")).collect();
    let refused = exchange(&address, format!("GET /healthz HTTP/1.1\r\n{headers}\r\n").as_bytes()).expect("an answer");
    assert_eq!(refused.status, 431);

    // Clients that never finish their request do not lock out a health check, and are closed.
    let mut slow: Vec<TcpStream> = (0..32).map(|_| TcpStream::connect(&address).expect("the node listens")).collect();
    slow.iter_mut().for_each(|stream| stream.write_all(b"GET /healthz HTTP/1.1\r\n").expect("the node reads"));
    assert_eq!(get(&address, "/healthz").status, 200);
    for mut stream in slow {
        let mut rest = Vec::new();
        stream.set_read_timeout(Some(DEADLINE)).expect("not zero");
        let error = stream.read_to_end(&mut rest).err().map(|error| error.kind());
        assert!(rest.is_empty() && matches!(error, None | Some(std::io::ErrorKind::ConnectionReset)), "{error:?}");
    }
}
