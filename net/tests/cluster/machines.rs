//! State machines with a shared definition, and the listings of machines, streams and versioned keys.

use super::daemons::{Cluster, Shape, quorate};
use super::leases::text;
use super::rebalancing::cutovers::split_spread_and_merge;
use super::resp::{Reply, Resp};

/// Every `temperature` above 100 is a transition.
pub(crate) const PRESS: &str = r#"initial = "running"

[[rule]]
from = "running"
event = "temperature"
to = "running"
action = "say \"hot\"\u000Atwice"
above = 100.0

[[rule]]
from = "running"
event = "alert"
to = "off"
count = 2
"#;

/// Connects with RESP3, which has maps.
pub(crate) fn connect(cluster: &Cluster, node: u16) -> Resp {
    let mut client = cluster.connect(node);
    client.ask(&["HELLO", "3"]);
    client
}

/// Reads all pages of a listing, and returns their items.
fn list(client: &mut Resp, command: &[&str]) -> Vec<Reply> {
    let (mut items, mut reply) = (Vec::new(), client.ask(command));
    loop {
        let Some(Reply::Array(page)) = reply.field("items") else { panic!("{reply:?}") };
        items.extend(page.iter().cloned());
        let Some(Reply::Bulk(next)) = reply.field("next").cloned() else { return items };
        reply = client.ask(&[command, &["AFTER", &String::from_utf8_lossy(&next)]].concat());
    }
}

fn names(items: &[Reply]) -> Vec<String> {
    items.iter().map(|item| text(item.field("name").expect("every item has a name"))).collect()
}

fn sensors(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("sensor:{number:03}")).collect()
}

#[test]
fn one_definition_serves_sensors_in_all_groups_and_any_node_lists_them() {
    let cluster = Cluster::start(&Shape::five().partitions(8));
    let (mut client, sensors) = (connect(&cluster, 4), sensors(300));
    assert!(client.ask(&["SM.APPLY", "a", "alert", "USING", "press"]).error().contains("SM SHARE"));
    let applies =
        sensors.iter().map(|sensor| vec!["SM.APPLY", sensor, "temperature", "VALUE", "101", "USING", "press"]);
    let replies = client.pipeline([vec!["SM", "SHARE", "press", PRESS]].into_iter().chain(applies));
    assert_eq!(replies[0], Reply::ok());
    assert!(replies[1..].iter().all(|reply| reply.number("moved") == 1));
    assert_eq!(client.ask(&["SM.DEFINE", "own", PRESS]), Reply::ok());
    (0..2).for_each(|_| drop(client.ask(&["SM.APPLY", "sensor:017", "alert"])));
    for node in 1..=5 {
        let client = &mut connect(&cluster, node);
        assert_eq!(names(&list(client, &["SM", "LIST", "PREFIX", "sensor:", "COUNT", "37"])), sensors);
        let info = client.ask(&["SM.INFO", "sensor:017"]);
        assert_eq!(
            ["state", "using", "definition"].map(|name| info.field(name).cloned()),
            ["off", "press", PRESS].map(|text| Some(Reply::bulk(text)))
        );
    }
    assert_eq!(list(&mut client, &["SM", "LIST"]).len(), 301);
    assert_eq!(client.ask(&["SM.INFO", "own"]).field("definition"), Some(&Reply::bulk(PRESS)));
    assert_eq!(client.ask(&["SM.INFO", "none"]), Reply::Nil);
    assert_eq!(client.ask(&["SM", "SHARED"]), Reply::Array(vec![Reply::bulk("press")]));
    assert_eq!(client.ask(&["SM", "SHARED", "press"]), Reply::bulk(PRESS));
    for (request, cause) in [
        (&["SM", "SHARE", "press", &PRESS.replace("100", "200")][..], "add REPLACE"),
        (&["SM", "SHARE", "press", "initial = 1"], "invalid state machine"),
        (&["SM", "SHARE", "", PRESS], "1 to 256 bytes"),
        (&["SM", "LIST", "COUNT", "1001"], "1 to 1000"),
        (&["SM", "LIST", "PREFIX"], "PREFIX, AFTER and COUNT"),
        (&["SM", "LIST", "AFTER", &"x".repeat(70_000)], "longer than any key"),
    ] {
        assert!(client.ask(request).error().contains(cause), "{cause}");
    }
    assert_eq!(client.ask(&["SM", "UNSHARE", "press"]), Reply::ok());
    assert!(client.ask(&["SM.APPLY", "sensor:001", "alert"]).error().contains("no shared definition press"));
}

#[test]
fn streams_and_versioned_keys_are_listed_with_their_counters() {
    let cluster = Cluster::start(&Shape::five().partitions(8));
    let mut client = connect(&cluster, 5);
    // So long that the pages of a group end by their size.
    let keys: Vec<String> = (0..40).map(|number| format!("{{tag}}{number:02}{}", "x".repeat(10_000))).collect();
    for key in &keys {
        assert!(!client.ask(&["VV.PUT", key, "1", "W", "COMMIT"]).is_error("ERR"));
    }
    client.ask(&["VV.DELTA", "~count", "1", "W", "COMMIT"]);
    let first = client.ask(&["VV", "LIST"]);
    assert!(matches!(first.field("items"), Some(Reply::Array(items)) if items.len() < keys.len()));
    let items = list(&mut client, &["VV", "LIST"]);
    assert!(names(&items) == [keys, vec!["~count".to_owned()]].concat());
    assert_eq!((items[0].number("siblings"), items[0].field("policy")), (1, Some(&Reply::bulk("siblings"))));

    let streams = sensors(20);
    client.pipeline(streams.iter().map(|stream| vec!["EVENT.ADD", stream, "*", "payload"]));
    let items = list(&mut connect(&cluster, 1), &["EVENT", "LIST", "COUNT", "3"]);
    assert_eq!(names(&items), streams);
    assert!(items.iter().all(|item| item.number("in") == 1));
}

#[test]
fn definitions_and_listings_cover_a_partition_that_is_split() {
    // The splits and merges begin with a single group.
    let cluster = Cluster::start(&Shape::three().partitions(1).set("balance", "auto", false).patient());
    let (sensors, threshold) = (sensors(50), std::cell::Cell::new(100));
    let check = || {
        let mut client = connect(&cluster, 2);
        threshold.set(threshold.get() + 100);
        let rules = PRESS.replace("100", &threshold.get().to_string());
        assert_eq!(client.ask(&["SM", "SHARE", "press", &rules, "REPLACE"]), Reply::ok());
        for (value, moved) in [(threshold.get(), 0), (threshold.get() + 1, 1)] {
            let value = value.to_string();
            let applies =
                sensors.iter().map(|sensor| vec!["SM.APPLY", sensor, "temperature", "VALUE", &value, "USING", "press"]);
            assert!(client.pipeline(applies).iter().all(|reply| reply.number("moved") == moved));
        }
        assert_eq!(names(&list(&mut client, &["SM", "LIST", "COUNT", "7"])), sensors);
    };
    check();
    split_spread_and_merge(&cluster, check);
    check();
}

#[test]
fn one_ingest_template_moves_every_sensor_once() {
    let cluster = Cluster::start(&Shape::three().partitions(4));
    let mut client = connect(&cluster, 2);
    assert_eq!(client.ask(&["SM", "SHARE", "press", PRESS]), Reply::ok());
    let path = cluster.folder().join("readings.ndjson");
    let rows = (1..=60).map(|n| format!("{{\"n\": {n}, \"id\": \"{:03}\", \"degrees\": {}}}\n", n % 20, 80 + n));
    std::fs::write(&path, rows.collect::<String>()).unwrap();
    for _ in 0..2 {
        let mut ingest = quorate();
        ingest.args("ingest - --sequence n --source plant --connect".split(' ')).arg(cluster.native(1));
        ingest.arg("--command").arg("SM.APPLY sensor:{id} temperature VALUE {degrees} USING press");
        let output = ingest.stdin(std::fs::File::open(&path).unwrap()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(names(&list(&mut client, &["SM", "LIST"])), sensors(20));
    for sensor in sensors(20) {
        assert!(matches!(client.ask(&["SM.HISTORY", &sensor]), Reply::Array(steps) if steps.len() == 2), "{sensor}");
    }
}
