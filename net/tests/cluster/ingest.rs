//! `quorate ingest` writes each message of a real broker once and in order, although ingesters and leaders are killed.

mod commands;
mod files;
mod kafka;
mod mqtt;
mod nats;
pub(crate) mod processes;
mod restarts;
mod scoreboard;
mod sources;

use std::time::Duration;

use async_nats::jetstream;
use rumqttc::{Client, MqttOptions, QoS};

use super::daemons::{Cluster, Shape, quorate, until};
use super::database::Database;
use super::leases::text;
use super::redis_tools::items;
use super::resp::{Reply, Resp};
use processes::{Ingest, Server};

/// The number of published messages.
const COUNT: u64 = 3_000;

fn read_scores(cluster: &Cluster, arguments: &[&str]) -> Ingest {
    let nodes = [2, 3].map(|id| cluster.native(id)).join(",");
    Ingest::spawn(
        quorate().args(["ingest", "--connect", &nodes, "--key", "match:{id}", "--value", "{goals}-0"]).args(arguments),
    )
}

/// A message that makes [`Ingest::start`] set `key` to `number`.
fn set(key: &str, number: u64) -> String {
    format!("{{\"k\": \"{key}\", \"n\": {number}}}\n")
}

fn get(cluster: &Cluster, key: &str) -> Option<u64> {
    let Reply::Bulk(value) = cluster.connect(1).ask(&["GET", key]) else { return None };
    String::from_utf8_lossy(&value).parse().ok()
}

fn message(number: u64) -> String {
    format!("{{\"id\": {}, \"goals\": {number}, \"seq\": {number}}}", number % 7)
}

/// Returns the written numbers in log order.
fn written(resp: &mut Resp) -> Vec<u64> {
    let (mut goals, mut from) = (Vec::new(), "-".to_owned());
    loop {
        let Reply::Array(changes) = resp.ask(&["XRANGE", "log:0", &from, "+"]) else { return Vec::new() };
        let Some(last) = changes.last() else { return goals };
        from = format!("({}", text(&items(last)[0]));
        let values = changes.iter().map(|change| text(&items(&items(change)[1])[5]));
        goals.extend(values.map(|value| value.trim_end_matches("-0").parse::<u64>().expect("a number")));
    }
}

/// Kills the ingester repeatedly and the leader once. Each message must be written once, and in order for each key.
fn assert_once(cluster: &mut Cluster, start: impl Fn(&Cluster) -> Ingest) {
    let mut resp = cluster.connect(2);
    for part in 1..=4 {
        let _reader = start(cluster);
        let wanted = usize::try_from(COUNT * part / 4).expect("few");
        until(&format!("{wanted} are written"), || (written(&mut resp).len() >= wanted).then_some(()));
        if part == 2 {
            cluster.node_mut(1).kill();
        }
    }
    let mut goals = written(&mut resp);
    for id in 0..7 {
        assert!(goals.iter().filter(|goals| *goals % 7 == id).is_sorted(), "match {id} is out of order");
    }
    goals.sort_unstable();
    assert!(goals.iter().copied().eq(1..=COUNT), "each once: {} of {COUNT}", goals.len());
}

#[test]
fn messages_of_a_nats_stream_are_written_once() {
    let login = "authorization { user: me, password: \"p@ss\" }";
    let config = |port| format!("listen: 127.0.0.1:{port}\njetstream {{ store_dir: store }}\n{login}\n");
    let Some(server) = Server::configured("nats-server", config) else { return };
    let address = format!("nats://me:p%40ss@127.0.0.1:{}", server.port);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let options = async_nats::ConnectOptions::with_user_and_password("me".to_owned(), "p@ss".to_owned());
    let host = format!("127.0.0.1:{}", server.port);
    let context = runtime.block_on(async { jetstream::new(options.connect(host).await.expect("it listens")) });
    let mut cluster = Cluster::start(&Shape::leader_and_followers().suspicion("1 s"));
    let origin = format!("{address}/SCORES");
    let start = |cluster: &Cluster| read_scores(cluster, &[&origin, "--source", "scores"]);
    // The stream discards messages that no consumer is waiting for.
    let create = |cluster: &Cluster| {
        let (name, subjects) = ("SCORES".to_owned(), vec!["scores".to_owned()]);
        let retention = jetstream::stream::RetentionPolicy::Interest;
        let config = jetstream::stream::Config { name, subjects, retention, ..Default::default() };
        let mut stream = runtime.block_on(context.create_stream(config)).expect("a stream");
        let _reader = start(cluster);
        until("the reader is known", || {
            let info = runtime.block_on(stream.info()).expect("it is there");
            (info.state.consumer_count > 0).then_some(())
        });
    };
    let publish = |number: u64| {
        let published = runtime.block_on(context.publish("scores", message(number).into())).expect("it is sent");
        runtime.block_on(published.into_future()).expect("it is kept");
    };
    create(&cluster);
    (1..=COUNT).for_each(publish);
    // A misspelt field loses no message.
    let nodes = cluster.native(1);
    let wrong = ["ingest", &origin, "--source", "scores", "--key", "match:{idd}", "--connect", &nodes];
    let output = quorate().args(wrong).output().expect("it is built");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains("none was acknowledged"), "{errors}");
    let other = quorate().args(wrong.map(|word| word.replace("p%40ss", "secret"))).output().expect("it is built");
    let errors = String::from_utf8_lossy(&other.stderr);
    assert!(!other.status.success() && errors.contains("authorization") && !errors.contains("secret"), "{errors}");
    assert_once(&mut cluster, start);
    // A recreated stream restarts its sequence numbers.
    runtime.block_on(context.delete_stream("SCORES")).expect("it was there");
    create(&cluster);
    publish(COUNT + 1);
    let _reader = start(&cluster);
    let mut resp = cluster.connect(2);
    until("that is written too", || (written(&mut resp).last() == Some(&(COUNT + 1))).then_some(()));
}

#[test]
fn messages_of_an_mqtt_broker_are_written_once() {
    let config = |port| format!("listener {port} 127.0.0.1\nallow_anonymous true\nmax_queued_messages 0\n");
    let Some(server) = Server::configured("mosquitto", config) else { return };
    let mut cluster = Cluster::start(&Shape::leader_and_followers().suspicion("1 s"));
    let origin = format!("mqtt://127.0.0.1:{}/scores/#", server.port);
    let start = |cluster: &Cluster| read_scores(cluster, &[&origin, "--sequence", "seq", "--source", "scores"]);
    // The broker queues messages only for existing sessions.
    let first = start(&cluster);
    let mut options = MqttOptions::new("publisher", "127.0.0.1", server.port);
    options.set_keep_alive(Duration::from_secs(30));
    let (publisher, mut connection) = Client::new(options, 100);
    // It must end with the broker, or it would reconnect without a pause to whatever test gets the port next.
    std::thread::spawn(move || connection.iter().map_while(Result::ok).for_each(drop));
    let mut resp = cluster.connect(2);
    until("the reader is known", || {
        publisher.publish("scores/1", QoS::AtLeastOnce, false, message(1)).expect("it is sent");
        (!written(&mut resp).is_empty()).then_some(())
    });
    drop(first);
    for number in 2..=COUNT {
        publisher.publish("scores/1", QoS::AtLeastOnce, false, message(number)).expect("it is sent");
    }
    assert_once(&mut cluster, start);
}

#[test]
fn repeated_lines_are_deduplicated_by_their_numbers() {
    let cluster = Cluster::start(&Shape::one());
    let lines = [set("a", 1), set("b", 2), "no message\n".to_owned(), set("c", 3)].concat();
    for duplicates in [0, 3] {
        let summary = format!("messages processed: 3, duplicate writes skipped: {duplicates}, errors: 1\n");
        Ingest::start(&cluster, "- --sequence n --source lines")
            .input(&lines)
            .exits(1, &[&summary, "standard input:3"]);
    }
}

#[test]
fn a_forgotten_source_frees_its_records_in_every_partition() {
    let cluster = Cluster::start(&Shape::one().partitions(4));
    let lines: String = (1..=20).map(|number| set(&format!("k{number}"), number)).collect();
    let used = || cluster.status(1).sum(|group| group.bytes);
    for _ in 0..2 {
        Ingest::start(&cluster, "- --sequence n --source lines").input(&lines).exits(0, &["skipped: 0"]);
        let before = used();
        Ingest::start(&cluster, "- --source lines --forget").exits(0, &[]);
        assert!(used() < before);
    }
}

#[test]
fn a_number_that_goes_backwards_is_an_error_but_a_repeat_is_not() {
    let cluster = Cluster::start(&Shape::one());
    let ingest = |numbers: &[u64]| {
        let lines: String = numbers.iter().map(|number| set("a", *number)).collect();
        Ingest::start(&cluster, "- --sequence n --source x").input(lines)
    };
    ingest(&[5, 4]).exits(1, &["standard input:2: not written", "backwards", "4 after 5"]);
    assert_eq!(get(&cluster, "a"), Some(5));
    ingest(&[6, 7, 6]).exits(0, &["skipped: 1, errors: 0"]);
}

#[test]
fn ingest_gives_up_on_a_cluster_that_stays_away() {
    let mut cluster = Cluster::start(&Shape::one());
    let mut ingest = Ingest::start(&cluster, "- --retry-for 1");
    ingest.write(set("a", 1));
    ingest.wait_for_key(&cluster, "a", 1);
    cluster.node_mut(1).kill();
    ingest.input(set("a", 2)).exits(1, &["cannot write to the cluster", "gave up"]);
}

#[test]
fn a_stop_writes_the_queued_lines_or_fails() {
    let cluster = Cluster::start(&Shape::one());
    let mut ingest = Ingest::start(&cluster, "-");
    // The writes of one key go one at a time, so most of these wait in the queue.
    ingest.write((1..=1_500).map(|number| set(if number == 1_100 { "b" } else { "a" }, number)).collect::<String>());
    let (code, output) = ingest.stop_at(&cluster, "b", 1_100).end();
    let is_complete = code == Some(0) && get(&cluster, "a") == Some(1_500);
    assert!(is_complete || (code == Some(1) && output.contains("error: stopped")), "{code:?}");
}

/// Returns a database that refuses the score 2, and a node that writes to it.
fn with_a_constraint() -> Option<(Database, Shape)> {
    let database = Database::start()?;
    database.ask("CREATE TABLE scores (id integer PRIMARY KEY, score integer CONSTRAINT plausible CHECK (score <> 2))");
    let shape = Shape::one().set_text("sink", "database", &database.address());
    Some((database, shape.set("sink", "tables", r#"["m:<id> -> scores(id, score)"]"#)))
}

#[test]
fn ingest_reports_a_row_that_the_database_refuses() {
    let Some((_database, shape)) = with_a_constraint() else { return };
    let cluster = Cluster::start(&shape);
    let ingest = |key, number| Ingest::start(&cluster, "- --ack sink --sequence n --source s").input(set(key, number));
    ingest("m:1", 1).exits(0, &["errors: 0"]);
    ingest("m:2", 2).exits(1, &["standard input:1: SINKREFUSED", "plausible"]);
}

#[test]
fn replay_names_the_constraint_that_refuses_a_row() {
    let Some((_database, shape)) = with_a_constraint() else { return };
    let cluster = Cluster::start(&shape.set_text("sink", "mode", "group"));
    Ingest::start(&cluster, "-").input(set("m:1", 1)).exits(0, &["errors: 0"]);
    Ingest::replay(&cluster).input(set("m:2", 2)).exits(1, &["key m:2: SINKREFUSED", "plausible"]);
}

#[test]
fn a_secret_in_a_url_is_never_printed() {
    let cluster = Cluster::start(&Shape::one());
    // A server of our own that hangs up on every connection.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("some port is free");
    let server = listener.local_addr().expect("it is bound").to_string();
    std::thread::spawn(move || listener.incoming().for_each(drop));
    for (arguments, code, expected) in [
        ("nats://me:hunter2@HOST", 2, "invalid origin"),
        ("nats://me:x/hunter2@HOST/S", 2, "percent-encoded"),
        ("nats://HOST/S?token=hunter2", 2, "options are not supported"),
        ("mqtt://me:hunter2@HOST/t?tls=true", 2, "options are not supported"),
        ("mqtts://me:hunter2@HOST/t", 2, "TLS is not supported"),
        ("- nats://me:hunter2@HOST/S", 2, "one origin"),
        ("- --connect nats://me:hunter2@HOST", 2, "not a URL"),
        ("nats://me:x@hunter2@HOST/S", 1, "cannot connect"),
        ("mqtt://me:hunter2@HOST/t", 1, "no connection"),
    ] {
        let output = Ingest::start(&cluster, &arguments.replace("HOST", &server)).exits(code, &[expected]);
        assert!(!output.contains("hunter2"), "{output}");
    }
}
