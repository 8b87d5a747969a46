//! The packaged alert rules, evaluated by promtool on scrapes of real nodes.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use crate::admin::{scrape, try_get, wait_until_ready};
use crate::daemons::{Cluster, Shape, until};
use crate::needs::program;
use crate::resp::Reply;

type Samples = BTreeMap<String, f64>;

/// Scrapes three nodes once none reports a cut link. Links recover one by one, which may look like one for a moment.
fn scrape_all(cluster: &Cluster) -> Samples {
    let is_cut = |(name, value): (&String, &f64)| *value > 0.0 && name.starts_with("quorate_links_cut{");
    until("no link is cut", || Some(scrape_once(cluster)).filter(|samples| !samples.iter().any(is_cut)))
}

/// Scrapes three nodes, and adds the labels and the `up` series as Prometheus does.
fn scrape_once(cluster: &Cluster) -> Samples {
    let mut all = Samples::new();
    for node in 1..=3 {
        let is_up = try_get(&cluster.admin(node), "/metrics").is_ok();
        let samples = if is_up { scrape(&cluster.admin(node)) } else { Samples::new() };
        for (series, value) in samples.into_iter().chain([("up".to_owned(), f64::from(is_up))]) {
            let (name, labels) = series.split_once('{').unwrap_or((&series, "}"));
            all.insert(format!(r#"{name}{{job="prices",instance="{node}",{labels}"#), value);
        }
    }
    all
}

/// Asserts which alerts fire 13 minutes after `before`, if gauges stay as in `after` and latencies keep their distribution.
fn assert_firing(cluster: &Cluster, [before, after]: [&Samples; 2], alerts: &[&str]) {
    let mut values: BTreeMap<_, _> = before.iter().map(|(name, value)| (name, format!("{value} stale"))).collect();
    for (name, value) in after {
        let first = before.get(name);
        let step = first.filter(|_| name.contains("_bucket{")).map_or(0.0, |first| (value - first).max(0.0));
        values.insert(name, format!("{} {value}+{step}x13", first.map_or("_".to_owned(), f64::to_string)));
    }
    let series: Value = values.iter().map(|(name, values)| json!({"series": name, "values": values})).collect();
    let sample = |name| json!({"labels": format!(r#"{{alertname="Quorate{name}"}}"#), "value": 1});
    let query = json!({
        "expr": r#"group by (alertname) (ALERTS{alertstate="firing"})"#,
        "eval_time": "13m",
        "exp_samples": alerts.iter().map(sample).collect::<Value>(),
    });
    let test = json!({
        "rule_files": [concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/alerts.yml")],
        "tests": [{"interval": "1m", "input_series": series, "promql_expr_test": [query]}],
    });
    let path = cluster.folder().join("alerts.test.yml");
    std::fs::write(&path, format!("{test:#}")).unwrap();
    let Some(mut promtool) = program("promtool") else { return };
    let output = promtool.args(["test", "rules"]).arg(path).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn healthy() -> (Cluster, Samples) {
    let cluster = Cluster::start(&Shape::leader_and_followers());
    (1..=3).for_each(|node| wait_until_ready(&cluster, node));
    let samples = scrape_all(&cluster);
    (cluster, samples)
}

#[test]
fn slow_writes_fire_an_alert() {
    let (cluster, before) = healthy();
    assert_firing(&cluster, [&before, &scrape_all(&cluster)], &[]);
    let mut client = cluster.connect(1);
    (2..=3).for_each(|node| cluster.node(node).pause());
    client.send(&["SET", "k", "v"]);
    until("the write waits", || (scrape(&cluster.admin(1))["quorate_requests_waiting_for_quorum"] > 0.0).then_some(()));
    assert!(client.is_silent(Duration::from_millis(20)));
    (2..=3).for_each(|node| cluster.node(node).resume());
    assert_eq!(client.receive(), Reply::ok());
    // A request is timed at the end of the turn, which may be after its reply has left.
    let writes = r#"quorate_request_duration_seconds_bucket{le="+Inf",kind="write"}"#;
    until("the write is timed", || (scrape(&cluster.admin(1))[writes] > 0.0).then_some(()));
    assert_firing(&cluster, [&before, &scrape_all(&cluster)], &["SlowWrites"]);
}

#[test]
fn a_full_cluster_fires_an_alert() {
    let cluster = Cluster::start(&Shape::leader_and_followers().set_text("node", "memory_max", "2 MiB"));
    (1..=3).for_each(|node| wait_until_ready(&cluster, node));
    let (mut client, value) = (cluster.connect(1), "x".repeat(10_000));
    assert!((0..400).any(|key| client.ask(&["SET", &key.to_string(), &value]).is_error("OOM")));
    until("the node counts as full", || (scrape(&cluster.admin(1))["quorate_memory_full"] > 0.0).then_some(()));
    let samples = scrape_all(&cluster);
    assert_firing(&cluster, [&samples, &samples], &["MemoryFull"]);
}

#[test]
fn every_stage_of_a_total_outage_fires_an_alert() {
    let (mut cluster, before) = healthy();
    (1..=3).for_each(|node| cluster.node(node).pause());
    cluster.kill_together(&[1, 2, 3]);
    assert_firing(&cluster, [&before, &scrape_all(&cluster)], &["ClusterDown", "ScrapeFailing"]);
    assert_firing(&cluster, [&before, &Samples::new()], &["ClusterDown"]);

    (1..=3).for_each(|node| cluster.node(node).lose_log());
    (1..=3).for_each(|node| cluster.node_mut(node).start());
    let lost = until("all nodes are back without their data", || {
        let is_back = |node| try_get(&cluster.admin(node), "/readyz").is_ok_and(|it| it.body.contains("accept-loss"));
        let is_absent =
            |(name, value): (&String, &f64)| *value == 0.0 && (name.contains("_up{") || name.contains("_heard{"));
        (1..=3).all(is_back).then(|| scrape_all(&cluster)).filter(|samples| !samples.iter().any(is_absent))
    });
    assert_firing(&cluster, [&before, &lost], &["GroupsUnavailable"]);

    crate::operator::accept_loss(&cluster);
    (1..=3).for_each(|node| wait_until_ready(&cluster, node));
    assert_firing(&cluster, [&lost, &scrape_all(&cluster)], &["DataLossAccepted"]);
}
