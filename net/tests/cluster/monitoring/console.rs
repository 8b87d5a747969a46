//! The console: the data that it polls, and the page in a browser.

use serde_json::{Value, json};

use crate::admin::get;
use crate::browsers::chromium::Browser;
use crate::daemons::{Cluster, Shape, until};
use crate::resp::Reply;

fn overview(cluster: &Cluster, node: u16) -> Value {
    serde_json::from_str(&get(&cluster.admin(node), "/console/overview.json").body).unwrap_or_default()
}

fn wait_for(cluster: &Cluster, node: u16, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    until(what, || Some(overview(cluster, node)).filter(&holds))
}

fn items<'a>(overview: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> {
    overview[list].as_array().into_iter().flatten()
}

fn count_in(overview: &Value, list: &str, state: &str) -> usize {
    items(overview, list).filter(|item| item["state"] == state).count()
}

fn writes(node: &Value) -> u64 {
    node["counters"]["writes"].as_object().into_iter().flatten().filter_map(|(_, count)| count.as_u64()).sum()
}

#[test]
fn a_node_outside_the_core_shows_the_whole_cluster_and_no_keys() {
    let mut cluster = Cluster::start(&Shape::five().cpus(&[1; 5]).core(&[1, 2, 3]).password("private"));
    let resp = &mut cluster.connect(4);
    resp.ask(&["HELLO", "3", "AUTH", "default", "private"]);
    assert_eq!(resp.ask(&["PARTITION", "PAUSE"]), Reply::ok());
    resp.pipeline((0..100).map(|_| vec!["SET", "private", "private"]));
    let seen = wait_for(&cluster, 5, "the reports of all nodes", |seen| {
        items(seen, "nodes").filter(|node| node["counters"].is_object()).count() == 5
            && writes(&seen["nodes"][3]) >= 100
            && seen["moves"]["paused"] == true
            && count_in(seen, "groups", "serving") == 16
            && seen["tolerance"]["groups"] == 1
    });
    assert_eq!(items(&seen, "nodes").map(writes).collect::<Vec<_>>(), [0, 0, 0, 100, 0]);
    let has_turns = |node: &Value| node["counters"]["turns"].as_object().is_some_and(|turns| !turns.is_empty());
    assert!(items(&seen, "nodes").all(has_turns), "{seen}");
    assert_eq!(items(&seen, "nodes").filter(|node| node["is_voter"] == true).count(), 3);
    assert_eq!(seen["nodes"][3]["address"], cluster.resp(4));

    let busy = until("the load of a hot key", || {
        resp.pipeline((0..500).map(|_| vec!["SET", "private", "private"]));
        let seen = overview(&cluster, 5);
        assert!(!seen.to_string().contains("private"), "{seen}");
        items(&seen, "groups").find(|group| group["load"][0].as_u64() > Some(0)).cloned()
    });
    assert_eq!(busy["id"], resp.ask(&["PARTITION", "OF", "private"]).number("group"));

    let held = items(&seen, "groups").filter(|group| items(group, "members").any(|member| member == 4)).count();
    cluster.node_mut(4).kill();
    let seen = wait_for(&cluster, 5, "the failover", |seen| {
        items(seen, "failovers").any(|line| line["kind"] == "failover") && count_in(seen, "groups", "unavailable") == 0
    });
    assert_eq!((&seen["nodes"][3]["state"], &seen["nodes"][3]["counters"]), (&json!("down"), &Value::Null));
    assert!(items(&seen, "groups").all(|group| group["leader"] != 4), "{seen}");
    // Among them are the groups that it led, which no longer list it as a member.
    assert_eq!(count_in(&seen, "groups", "degraded"), held, "{seen}");
}

#[test]
fn a_node_that_is_left_alone_does_not_show_a_healthy_cluster() {
    // The write at the end waits for the timeout.
    let mut cluster = Cluster::start(&Shape::three().partitions(3).set_text("limits", "request_timeout", "2 s"));
    wait_for(&cluster, 3, "a healthy cluster", |seen| count_in(seen, "groups", "serving") == 3);
    cluster.kill_together(&[1, 2]);
    let seen =
        wait_for(&cluster, 3, "the outage", |seen| count_in(seen, "nodes", "up") == 1 && seen["reaches_core"] == false);
    assert_eq!((count_in(&seen, "groups", "serving"), &seen["tolerance"]["core"]), (0, &json!(0)), "{seen}");

    let failures = |seen: &Value| seen["nodes"][2]["counters"]["failures"].as_u64();
    let before = until("its own report", || failures(&overview(&cluster, 3)));
    assert!(matches!(cluster.connect(3).ask(&["SET", "k", "v"]), Reply::Error(_)));
    wait_for(&cluster, 3, "the failed request", |seen| failures(seen) > Some(before));
}

#[test]
fn the_parts_of_a_split_group_replace_it() {
    // The only group has all slots, so its halves are the whole map.
    let cluster = Cluster::start(&Shape::one().partitions(1));
    assert_eq!(cluster.connect(1).ask(&["PARTITION", "SPLIT", "0"]), Reply::ok());
    let slots = |seen: &Value| items(seen, "groups").map(|group| group["slots"].clone()).collect::<Vec<_>>();
    wait_for(&cluster, 1, "only the halves", |seen| slots(seen) == [json!([0, 8191]), json!([8192, 16383])]);
}

#[test]
fn the_page_and_its_files_are_served_under_a_strict_policy() {
    let cluster = Cluster::start(&Shape::one());
    let page = get(&cluster.admin(1), "/");
    let links = page.body.split('"').filter(|word| word.starts_with("console/")).map(|link| format!("/{link}"));
    let paths: Vec<String> = links.chain(["/".to_owned()]).collect();
    assert!(paths.len() > 3 && !page.body.contains("//"), "{}", page.body);
    for path in paths {
        let file = get(&cluster.admin(1), &path);
        assert_eq!(file.status, 200, "{path}");
        assert!(file.head.contains("content-security-policy: default-src 'none'; script-src 'self';"), "{}", file.head);
    }
}

#[test]
fn the_page_shows_a_failover_and_then_the_loss_of_its_own_node() {
    let mut cluster = Cluster::start(&Shape::three().partitions(3).set_text("node", "stall_after", "1 us"));
    let Some(mut browser) = Browser::open(&format!("http://{}/", cluster.admin(2))) else { return };
    until("a healthy cluster", || (browser.texts("#health") == ["Healthy"]).then_some(()));
    assert_eq!((browser.texts("#nodes tr").len(), browser.texts("#map .cell").len()), (3, 3));
    until("the links", || (browser.texts("#links .good").len() == 3).then_some(()));
    let legend = until("turns", || Some(browser.texts("#turns-tail .legend").concat()).filter(|it| it.ends_with('s')));
    assert!(legend.contains("p99.9") && legend.contains("max"), "{legend}");
    until("stalls", || browser.texts("#stalls").concat().contains("Node 3, requests: ").then_some(()));
    let parse_markup = "try { document.body.innerHTML = '<b></b>' } catch (error) { error.name }";
    assert_eq!(browser.evaluate(parse_markup), "TypeError");

    cluster.node_mut(1).kill();
    until("the failover", || browser.texts("#failovers").concat().contains("of node 1 failed over").then_some(()));
    until("the missing replicas", || (browser.texts("#map .degraded").len() == 3).then_some(()));
    until("the tolerance", || browser.texts("#tiles").concat().contains("Cannot lose another node").then_some(()));
    cluster.node_mut(2).kill();
    until("the outage", || browser.texts("#notice").concat().starts_with("Node 2 has not answered").then_some(()));
}
