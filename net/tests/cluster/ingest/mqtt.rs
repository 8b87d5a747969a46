//! Backlogs, retained messages, losses and logins, against Mosquitto.

use nix::sys::signal::Signal;
use rumqttc::{Client, Event, MqttOptions, Packet, QoS};

use super::processes::{Ingest, Server};
use super::restarts::{COUNT, assert_not_read_again, count_through_restarts, counting};
use super::{commands, get, set};
use crate::daemons::{Cluster, Shape, quorate};

struct Fixture {
    server: Server,
    cluster: Cluster,
}

impl Fixture {
    fn start(settings: &str) -> Option<Self> {
        let config = |port| {
            format!(
                "listener {port} 127.0.0.1\nallow_anonymous true\nset_tcp_nodelay true\nsys_interval 1\n{settings}\n"
            )
        };
        Some(Self { server: Server::configured("mosquitto", config)?, cluster: Cluster::start(&Shape::one()) })
    }

    /// Starts a broker that saves its sessions when it stops.
    fn persistent(settings: &str) -> Option<Self> {
        // Started as root, the broker would otherwise become a user who cannot write to its folder.
        Self::start(&format!("user root\npersistence true\n{settings}"))
    }

    fn url(&self) -> String {
        format!("mqtt://127.0.0.1:{}/t/# --source s", self.server.port)
    }

    /// Publishes messages with keys of their own.
    fn publish_keys(&self, numbers: std::ops::RangeInclusive<u64>) {
        self.publish("t/1", numbers.map(|number| set(&format!("k{number}"), number)));
    }

    /// `arguments` start with the topic filter.
    fn ingest(&self, arguments: &str) -> Ingest {
        Ingest::start(&self.cluster, &format!("mqtt://127.0.0.1:{}/{arguments} --source s", self.server.port))
    }

    /// Returns a reader of `t/#` that is known to have subscribed.
    fn subscribed(&self, arguments: &str) -> Ingest {
        self.retain("t/ready", "ready", 1);
        let mut ingest = self.ingest(format!("t/# {arguments}").trim());
        ingest.wait_for_key(&self.cluster, "ready", 1);
        ingest
    }

    /// Leaves a session on the broker.
    fn register(&self) {
        self.subscribed("").stop_at(&self.cluster, "ready", 1).exits(0, &["errors: 0"]);
    }

    fn retain(&self, topic: &str, key: &str, number: u64) {
        self.send(topic, vec![set(key, number)], true);
    }

    fn publish(&self, topic: &str, bodies: impl IntoIterator<Item = String>) {
        self.send(topic, bodies.into_iter().collect(), false);
    }

    fn send(&self, topic: &str, bodies: Vec<String>, retain: bool) {
        let mut options = MqttOptions::new("publisher", "127.0.0.1", self.server.port);
        options.set_max_packet_size(1 << 27, 1 << 27).set_inflight(10_000);
        let (count, (client, mut connection)) = (bodies.len(), Client::new(options, bodies.len()));
        bodies
            .into_iter()
            .for_each(|body| client.publish(topic, QoS::AtLeastOnce, retain, body).expect("there is room"));
        let events = connection.iter().map(|event| event.expect("the broker runs"));
        let acks = events.filter(|event| matches!(event, Event::Incoming(Packet::PubAck(_))));
        assert_eq!(acks.take(count).count(), count);
    }
}

#[test]
fn a_large_backlog_is_drained() {
    let Some(mqtt) = Fixture::start("max_queued_messages 100000") else { return };
    mqtt.register();
    mqtt.publish("t/1", (1..=50_000).map(|number| set(&format!("k{number}"), number)));
    let mut ingest = mqtt.ingest("t/#");
    // The deadline is for each step, because a busy machine may need longer for all of them.
    for number in (10_000..=50_000).step_by(10_000) {
        ingest.wait_for_key(&mqtt.cluster, &format!("k{number}"), number);
    }
    ingest.stop().exits(0, &["errors: 0"]);
    assert_eq!(mqtt.cluster.connect(1).ask(&["DBSIZE"]), crate::resp::Reply::Int(50_001));
}

#[test]
fn a_retained_message_does_not_overwrite_newer_state() {
    let Some(mqtt) = Fixture::start("") else { return };
    let first = mqtt.subscribed("");
    mqtt.publish("t/ready", [set("ready", 2)]);
    first.stop_at(&mqtt.cluster, "ready", 2).exits(0, &[]);
    // Only the new subscription delivers this, behind the older retained message.
    mqtt.retain("u/1", "new", 1);
    mqtt.ingest("#").stop_at(&mqtt.cluster, "new", 1).exits(0, &["skipped: 1,"]);
    assert_eq!(get(&mqtt.cluster, "ready"), Some(2));
}

#[test]
fn retained_messages_may_arrive_in_any_order() {
    let Some(mqtt) = Fixture::start("") else { return };
    Ingest::start(&mqtt.cluster, "- --sequence n --source s").input(set("{s}b", 1) + &set("{s}d", 3)).exits(0, &[]);
    for (key, number) in [("{s}a", 9), ("{s}b", 5), ("{s}b", 4), ("{s}d", 2), ("{s}c", 0)] {
        mqtt.retain(&format!("t/{number}"), key, number);
    }
    mqtt.ingest("t/# --sequence n").stop_at(&mqtt.cluster, "{s}c", 0).exits(0, &["errors: 0"]);
    assert_eq!(["{s}a", "{s}b", "{s}d"].map(|key| get(&mqtt.cluster, key)), [9, 5, 3].map(Some));
}

#[test]
fn a_numbered_retained_message_takes_effect_once_in_a_resumed_session() {
    let Some(mqtt) = Fixture::start("") else { return };
    let first = mqtt.subscribed("--sequence n");
    mqtt.retain("t/live", "live", 2);
    mqtt.publish("t/1", [set("a", 3)]);
    first.stop_at(&mqtt.cluster, "a", 3).exits(0, &[]);
    for key in ["ready", "live"] {
        mqtt.cluster.connect(1).ask(&["DEL", key]);
    }
    // The session does not queue this topic, so the retained copy is its only delivery.
    mqtt.retain("u/1", "a", 9);
    mqtt.ingest("# --sequence n").stop_at(&mqtt.cluster, "a", 9).exits(0, &["skipped: 2,"]);
    assert_eq!(["ready", "live"].map(|key| get(&mqtt.cluster, key)), [None, None]);
}

#[test]
fn messages_dropped_from_a_full_queue_are_reported() {
    let Some(mqtt) = Fixture::start("") else { return };
    mqtt.register();
    mqtt.publish("t/1", (1..=1_500).map(|number| set(&format!("k{number}"), number)));
    let mut ingest = mqtt.ingest("t/1");
    ingest.wait_for_output("lost 500 messages");
    ingest.stop_at(&mqtt.cluster, "k1000", 1_000).exits(1, &["max_queued_messages"]);
}

#[test]
fn messages_are_counted_exactly_across_restarts() {
    let Some(mut mqtt) = Fixture::persistent("max_queued_messages 0") else { return };
    mqtt.register();
    mqtt.publish_keys(1..=COUNT - 1);
    let arguments = mqtt.url() + " --sequence n";
    let ingest = count_through_restarts(&mqtt.cluster, &mut mqtt.server, &arguments, Server::stop);
    mqtt.publish_keys(COUNT..=COUNT);
    ingest.has_counted(&mqtt.cluster, COUNT, &["errors: 0"]);
}

#[test]
fn unnumbered_messages_survive_a_restart_of_the_broker_but_those_of_a_killed_reader_are_errors() {
    let Some(mut mqtt) = Fixture::persistent("max_queued_messages 0") else { return };
    mqtt.register();
    let mut ingest = counting(&mqtt.cluster, &mqtt.url());
    mqtt.publish_keys(1..=2_999);
    ingest.wait_for_count(&mqtt.cluster, 500);
    mqtt.server.restart();
    mqtt.publish_keys(3_000..=3_000);
    ingest.has_counted(&mqtt.cluster, 3_000, &["errors: 0"]);
    // A message that does not fit the templates stays unacknowledged, like one that was being written.
    mqtt.publish_keys(3_001..=3_001);
    let arguments = format!("ingest {}", mqtt.url());
    commands::start(&mqtt.cluster.native(1), &arguments, &["INCR {other}"]).wait_for_output("error: topic t/1");
    counting(&mqtt.cluster, &mqtt.url()).stop_at(&mqtt.cluster, "count:3001", 1).exits(1, &["possibly applied twice"]);
}

#[test]
fn unnumbered_messages_are_counted_exactly_across_clean_stops() {
    let Some(mqtt) = Fixture::start("max_queued_messages 0") else { return };
    mqtt.register();
    mqtt.publish_keys(1..=4_999);
    for _ in 0..3 {
        let mut keys = (1..5_000).step_by(100).map(|number| format!("count:{number}"));
        let Some(next) = keys.find(|key| get(&mqtt.cluster, key).is_none()) else { break };
        counting(&mqtt.cluster, &mqtt.url()).stop_at(&mqtt.cluster, &next, 1).exits(0, &["errors: 0"]);
    }
    mqtt.publish_keys(5_000..=5_000);
    counting(&mqtt.cluster, &mqtt.url()).has_counted(&mqtt.cluster, 5_000, &["errors: 0"]);
}

#[test]
fn a_new_session_forgets_the_filters_of_the_old_one() {
    let Some(mut mqtt) = Fixture::persistent("") else { return };
    mqtt.register();
    mqtt.retain("u/1", "wider", 1);
    mqtt.ingest("#").stop_at(&mqtt.cluster, "wider", 1).exits(0, &[]);
    mqtt.server.stop();
    std::fs::remove_file(mqtt.server.folder.path().join("mosquitto.db")).expect("the broker has saved");
    mqtt.server.restart();
    mqtt.retain("t/1", "a", 1);
    mqtt.ingest("t/#").stop_at(&mqtt.cluster, "a", 1).exits(1, &["lost this reader's session"]);
    mqtt.publish_keys(1..=1_001);
    mqtt.server.restart();
    mqtt.ingest("t/#").wait_for_output("lost 1 messages");
}

#[test]
fn drops_are_reported_although_a_restart_resets_the_counter() {
    let Some(mut mqtt) = Fixture::persistent("") else { return };
    mqtt.register();
    mqtt.publish_keys(1..=1_001);
    mqtt.server.restart();
    let mut ingest = mqtt.ingest("t/#");
    ingest.wait_for_output("lost 1 messages");
    ingest.stop_at(&mqtt.cluster, "k1000", 1_000).exits(1, &["errors: 1"]);
}

#[test]
fn drops_are_reported_after_the_broker_has_restarted() {
    let Some(mut mqtt) = Fixture::persistent("") else { return };
    let mut ingest = mqtt.subscribed("");
    mqtt.server.restart();
    ingest.wait_for_output("resumed");
    ingest.signal(Signal::SIGSTOP);
    mqtt.publish_keys(1..=3_000);
    ingest.signal(Signal::SIGCONT);
    ingest.wait_for_output("error: lost ");
    ingest.stop().exits(1, &["max_queued_messages"]);
}

#[test]
fn drops_at_the_end_of_one_run_are_reported_by_the_next() {
    let Some(mqtt) = Fixture::start("") else { return };
    mqtt.register();
    mqtt.publish_keys(1..=1_500);
    let (_, first) = mqtt.ingest("t/1").stop_at(&mqtt.cluster, "k1000", 1_000).end();
    // The first run reports them only if it lasts until the feed has paused.
    if !first.contains("lost 500 messages") {
        mqtt.ingest("t/1").wait_for_output("lost 500 messages");
    }
}

#[test]
fn a_broker_that_restarts_from_an_older_save_is_an_error() {
    let Some(mut mqtt) = Fixture::persistent("") else { return };
    mqtt.register();
    mqtt.server.restart();
    mqtt.publish_keys(1..=100);
    mqtt.ingest("t/#").stop_at(&mqtt.cluster, "k100", 100).exits(0, &["errors: 0"]);
    mqtt.publish_keys(101..=200);
    mqtt.server.kill();
    mqtt.server.restart();
    let mut ingest = mqtt.ingest("t/#");
    ingest.wait_for_output("restarted from an older save");
    ingest.stop().exits(1, &["errors: 1"]);
}

/// The built-in store does that if it returns to a save from before the session's first packet.
#[test]
fn packet_ids_that_start_again_after_a_clean_end_are_only_a_warning() {
    let Some(mut mqtt) = Fixture::persistent("") else { return };
    let mut options = MqttOptions::new("s", "127.0.0.1", mqtt.server.port);
    options.set_clean_session(false);
    let (client, mut connection) = Client::new(options, 1);
    client.subscribe("t/#", QoS::AtLeastOnce).expect("there is room");
    connection.iter().find(|event| matches!(event, Ok(Event::Incoming(Packet::SubAck(_)))));
    drop((client, connection));
    mqtt.server.restart();
    mqtt.publish_keys(1..=100);
    counting(&mqtt.cluster, &mqtt.url()).has_counted(&mqtt.cluster, 100, &["errors: 0"]);
    mqtt.server.kill();
    mqtt.server.restart();
    mqtt.publish_keys(101..=110);
    let mut ingest = counting(&mqtt.cluster, &mqtt.url());
    ingest.wait_for_output("packet ids");
    ingest.has_counted(&mqtt.cluster, 110, &["start again at 1", "errors: 0"]);
}

#[test]
fn other_templates_or_another_user_do_not_begin_another_session() {
    let Some(mqtt) = Fixture::start("") else { return };
    // The first run may subscribe after the first message.
    let publish = |number| mqtt.send("t/1", vec![set("a", number)], number == 1);
    assert_not_read_again(&mqtt.cluster, &format!("mqtt://127.0.0.1:{}/t/#", mqtt.server.port), publish);
}

#[test]
fn overlapping_filters_are_no_loss_and_an_unknown_broker_is_announced() {
    let Some(mut mqtt) = Fixture::start("") else { return };
    mqtt.register();
    mqtt.retain("u/1", "wider", 1);
    let mut ingest = mqtt.ingest("#");
    ingest.wait_for_key(&mqtt.cluster, "wider", 1);
    mqtt.publish_keys(1..=50);
    ingest.stop_at(&mqtt.cluster, "k50", 50).exits(0, &["errors: 0"]);
    mqtt.server.reconfigure("sys_interval 1", "sys_interval 0");
    mqtt.ingest("#").wait_for_output("may go unnoticed");
}

#[test]
fn an_oversized_message_does_not_block_later_ones() {
    let Some(mqtt) = Fixture::start("") else { return };
    let ingest = mqtt.subscribed("");
    mqtt.publish("t/1", ["x".repeat(65 << 20), set("a", 1)]);
    ingest.stop_at(&mqtt.cluster, "a", 1).exits(1, &["topic t/1: 68157440 bytes is too large"]);
}

#[test]
fn an_earlier_subscription_writes_nothing() {
    let Some(mqtt) = Fixture::start("") else { return };
    mqtt.register();
    mqtt.publish("t/1", [set("test", 1)]);
    mqtt.retain("prod/1", "prod", 1);
    mqtt.ingest("prod/#").stop_at(&mqtt.cluster, "prod", 1).exits(1, &["earlier subscription"]);
    assert_eq!(get(&mqtt.cluster, "test"), None);
}

#[test]
fn a_dead_broker_and_a_lost_session_are_errors() {
    let Some(mut mqtt) = Fixture::start("") else { return };
    let ingest = mqtt.subscribed("--retry-for 1");
    mqtt.server.stop();
    ingest.exits(1, &["no connection to the MQTT broker", "gave up"]);
    mqtt.server.restart();
    mqtt.retain("t/1", "a", 1);
    mqtt.ingest("t/#").stop_at(&mqtt.cluster, "a", 1).exits(1, &["lost this reader's session"]);
}

#[test]
fn a_refused_login_ends_the_feed_and_credentials_are_sent() {
    let Some(mut mqtt) = Fixture::start("") else { return };
    let ingest = mqtt.subscribed("");
    let Some(()) = mqtt.server.run("mosquitto_passwd -c -b users me p@ss") else { return };
    // Started as root, the broker reads the file as another user.
    mqtt.server.run("chmod 644 users");
    mqtt.server.reconfigure("allow_anonymous true", "password_file users");
    ingest.exits(1, &["refused the login"]);
    for (login, variables) in [("me:p%40ss@", &[][..]), ("", &[("MQTT_USER", "me"), ("MQTT_PASSWORD", "p@ss")])] {
        let url = format!("mqtt://{login}127.0.0.1:{}/$SYS/broker/version", mqtt.server.port);
        Ingest::start_with(&mqtt.cluster, &url, variables).wait_for_output("topic $SYS/broker/version");
    }
}

#[test]
fn each_retained_message_is_counted_once_in_any_order() {
    let Some(mqtt) = Fixture::start("") else { return };
    let arguments = format!("ingest mqtt://127.0.0.1:{}/t/# --source s --sequence n", mqtt.server.port);
    let start = || commands::start(&mqtt.cluster.native(1), &arguments, &["HSET all {@key.1} {n}", "INCRBY sum {n}"]);
    for (topic, number) in [("t/a", 20), ("t/b", 1)] {
        mqtt.retain(topic, "", number);
    }
    let mut first = start();
    first.wait_for_key(&mqtt.cluster, "sum", 21);
    // A live copy of a message that was applied as a retained one.
    mqtt.publish("t/a", [set("", 20)]);
    mqtt.retain("t/c", "", 300);
    first.stop_at(&mqtt.cluster, "sum", 321).exits(0, &["errors: 0"]);
    assert_eq!(mqtt.cluster.connect(1).ask(&["HLEN", "all"]), crate::resp::Reply::Int(3));
    // The new subscription delivers all three again.
    let mut second = start();
    for (number, sum) in [(4_000, 4_321), (50_000, 54_321)] {
        mqtt.publish("t/d", [set("", number)]);
        second.wait_for_key(&mqtt.cluster, "sum", sum);
    }
}

#[test]
fn an_unnumbered_retained_message_is_not_counted_again_and_an_empty_one_is_a_tombstone() {
    let Some(mqtt) = Fixture::start("") else { return };
    let origin = format!("mqtt://127.0.0.1:{}/t/#", mqtt.server.port);
    let start = || {
        let templates = ["--command", "INCRBY {@key} {n}", "--tombstone", "DEL {@key}"];
        Ingest::spawn(quorate().args(["ingest", &origin, "--connect", &mqtt.cluster.native(1)]).args(templates))
    };
    mqtt.retain("t/a", "", 1);
    mqtt.retain("t/b", "", 1);
    let mut first = start();
    first.wait_for_key(&mqtt.cluster, "t/a", 1);
    first.stop_at(&mqtt.cluster, "t/b", 1).exits(0, &["redelivers is applied again"]);
    let mut second = start();
    second.wait_for_output("retained messages may be outdated");
    mqtt.send("t/b", vec![String::new()], true);
    mqtt.publish("t/c", [set("", 1)]);
    second.stop_at(&mqtt.cluster, "t/c", 1).exits(0, &["errors: 0"]);
    assert_eq!(["t/a", "t/b"].map(|key| get(&mqtt.cluster, key)), [Some(1), None]);
}
