//! Latency histograms, `SLOWLOG`, `LATENCY`, `quorate top`, the console and the alert rules.

mod alerts;
mod console;

use super::admin::{get, scrape};
use super::daemons::{Cluster, Shape, until};
use super::needs::program;
use super::operator::{cli, wait_for_log, wait_for_reply};
use super::resp::Reply;

#[test]
fn requests_are_counted_by_latency_and_slow_ones_are_logged() {
    let cluster = Cluster::start(&Shape::leader_and_followers().set_text("clients", "slowlog_after", "3600 s"));
    let resp = &mut cluster.connect(2);
    resp.pipeline((0..300).map(|number| if number % 3 == 0 { vec!["SET", "k", "v"] } else { vec!["GET", "k"] }));
    assert_eq!(resp.ask(&["SLOWLOG", "LEN"]), Reply::Int(0));
    let samples = scrape(&cluster.admin(2));
    let count = |kind| samples[&format!("quorate_request_duration_seconds_count{{kind=\"{kind}\"}}")];
    assert_eq!([count("write"), count("read")], [100.0, 200.0]);
    assert!(samples["quorate_turn_duration_seconds_count"] > 0.0);

    assert_eq!(resp.ask(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]), Reply::ok());
    resp.ask(&["HSET", "slow", "field", "private"]);
    let Reply::Array(entries) = resp.ask(&["SLOWLOG", "GET"]) else { panic!("expected entries") };
    let [Reply::Array(entry)] = &entries[..] else { panic!("{entries:?}") };
    assert_eq!((entry.len(), &entry[3]), (6, &Reply::Array(vec![Reply::bulk("HSET"), Reply::bulk("slow")])));
    resp.pipeline((0..1_000).map(|_| vec!["GET", "k"]));
    assert_eq!(resp.ask(&["SLOWLOG", "LEN"]), Reply::Int(128));
    assert_eq!([resp.ask(&["SLOWLOG", "RESET"]), resp.ask(&["SLOWLOG", "LEN"])], [Reply::ok(), Reply::Int(0)]);
}

#[test]
fn a_stall_is_logged_and_listed_under_its_job_until_a_reset() {
    // Every turn takes this long.
    let cluster = Cluster::start(&Shape::one().partitions(1).set_text("node", "stall_after", "1 us"));
    let resp = &mut cluster.connect(1);
    let keys: Vec<String> = (0..2_000).map(|number| format!("key:{number}")).collect();
    let event = until("a stall in freeing", || {
        resp.pipeline(keys.iter().map(|key| vec!["SET", key, "v"]));
        resp.ask(&["FLUSHALL", "ASYNC"]);
        let Reply::Array(events) = resp.ask(&["LATENCY", "LATEST"]) else { panic!("expected events") };
        events.into_iter().find(|event| matches!(event, Reply::Array(it) if it[0] == Reply::bulk("freeing")))
    });
    let Reply::Array(event) = event else { panic!("expected an event") };
    assert!(
        matches!(event[1..], [Reply::Int(1..), Reply::Int(latest @ 1..), Reply::Int(max)] if latest <= max),
        "{event:?}"
    );
    wait_for_log(&cluster, 1, "a data thread stalled cpu=0 job=");
    until("the console", || {
        get(&cluster.admin(1), "/console/overview.json").body.contains("\"off_cpu_us\":").then_some(())
    });

    let run_max = || scrape(&cluster.admin(1)).get("quorate_job_run_max_seconds{kind=\"freeing\"}").copied();
    assert!(run_max() > Some(0.0));
    assert_eq!(resp.ask(&["CONFIG", "SET", "latency-monitor-threshold", "0"]), Reply::ok());
    assert_eq!([1, 2].map(|_| resp.ask(&["LATENCY", "RESET", "FREEING", "other"])), [Reply::Int(1), Reply::Int(0)]);
    assert!(matches!(resp.ask(&["LATENCY", "RESET"]), Reply::Int(1..)));
    assert_eq!(resp.ask(&["LATENCY", "LATEST"]), Reply::Array(Vec::new()));
    until("a reset after the last run", || {
        resp.ask(&["LATENCY", "RESET"]);
        run_max().is_none().then_some(())
    });
}

#[test]
fn top_shows_the_nodes_and_a_failover() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers());
    let resp = &mut cluster.connect(2);
    resp.ask(&["SET", "k", "v"]);
    resp.ask(&["LEASE.GRANT", "k", "me", "EX", "1000"]);
    resp.ask(&["EVENT.ADD", "s", "*", "p", "AFTER", "never"]);
    let wait_for_screen = |cluster: &Cluster, parts: [&str; 2]| {
        let screen = || Some(cli(cluster, 2, "top --once"));
        until(parts[0], || screen().filter(|(_, text)| parts.iter().all(|part| text.contains(part)))).0
    };
    let headline = "3 of 3 nodes up   keys 1   leases 1   held events 1   conflicts 0";
    assert_eq!(wait_for_screen(&cluster, [headline, &cluster.resp(3)]), 0);
    cluster.node_mut(1).kill();
    wait_for_reply(resp, "GET k", &Reply::bulk("v"));
    wait_for_screen(&cluster, ["2 of 3 nodes up", "node 1"]);
    assert!(cli(&cluster, 2, "top").1.contains("use --once"));
}

#[test]
fn top_ends_on_q_and_when_its_terminal_hangs_up() {
    let (cluster, Some(mut python)) = (Cluster::start(&Shape::one()), program("python3")) else { return };
    let script = "import os, pty, signal, sys, termios
signal.alarm(60)
for key in b'q', None:
    pid, terminal = pty.fork()
    if pid == 0:
        signal.alarm(60)
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        termios.tcsetwinsize(0, (24, 120))
        os.execv(sys.argv[1], sys.argv[1:])
    screen = b''
    while b'failovers' not in screen:
        screen += os.read(terminal, 65536)
    os.write(terminal, key) if key else os.close(terminal)
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))";
    python.args(["-c", script, env!("CARGO_BIN_EXE_quorate"), "top", "--connect", &cluster.resp(1)]);
    let output = python.output().unwrap();
    assert!(output.stdout.starts_with(b"0\n") && output.status.success(), "{output:?}");
    assert!(!output.stdout.ends_with(b"-14\n"), "it was still running after a minute");
}

#[test]
fn the_alert_rules_pass_promtool_and_use_existing_metrics() {
    let packaging = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging");
    let rules = std::fs::read_to_string(format!("{packaging}/alerts.yml")).unwrap();
    let cluster = Cluster::start(&Shape::three());
    let words = rules.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let needs_settings = |word: &str| word.starts_with("quorate_tls_") || word.starts_with("quorate_sink_");
    for name in words.filter(|word| word.starts_with("quorate_") && !needs_settings(word)) {
        let family = format!("# TYPE {} ", name.trim_end_matches("_total").trim_end_matches("_bucket"));
        // A family is left out until it has a sample, which may need a report from the consistent core.
        until(name, || get(&cluster.admin(1), "/metrics").body.contains(&family).then_some(()));
    }
    for arguments in [["check", "rules", "alerts.yml"], ["test", "rules", "alerts.test.yml"]] {
        let Some(mut promtool) = program("promtool") else { return };
        let output = promtool.args(arguments).current_dir(packaging).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}
