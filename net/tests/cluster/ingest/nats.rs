//! Restores, retention, stream kinds, logins and TLS, against a NATS server.

use std::ops::RangeInclusive;

use async_nats::jetstream::consumer::{DeliverPolicy, pull};
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use async_nats::jetstream::{self, Context};
use futures_util::StreamExt as _;

use super::processes::{Ingest, Server};
use super::restarts::{COUNT, assert_counted, assert_not_read_again, count_through_restarts, counting};
use super::{commands, get, set};
use crate::daemons::{Cluster, Shape, until};
use crate::resp::Reply;

struct Nats(Server);

impl Nats {
    fn start(config: Config) -> Option<Self> {
        let text = |port| format!("listen: 127.0.0.1:{port}\njetstream {{ store_dir: store }}\n# security\n");
        let nats = Self(Server::configured("nats-server", text)?);
        nats.create(config);
        Some(nats)
    }

    fn with<T>(&self, act: impl AsyncFnOnce(Context) -> Result<T, async_nats::Error>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let address = format!("127.0.0.1:{}", self.0.port);
        runtime
            .block_on(async { act(jetstream::new(async_nats::connect(address).await?)).await })
            .expect("the server runs")
    }

    /// Replaces the stream `S`; returns the second of its creation.
    fn create(&self, config: Config) -> i64 {
        self.with(async |context| {
            let _ = context.delete_stream("S").await;
            let stream = context.create_stream(Config { name: "S".into(), ..config }).await?;
            Ok(stream.cached_info().created.unix_timestamp())
        })
    }

    /// Publishes messages that set the key `a`.
    fn publish(&self, numbers: RangeInclusive<u64>) {
        self.with(async |context| {
            let numbers: Vec<u64> = numbers.collect();
            for batch in numbers.chunks(200) {
                let mut acknowledgements = Vec::new();
                for number in batch {
                    acknowledgements.push(context.publish("S", set("a", *number).into()).await?);
                }
                for acknowledgement in acknowledgements {
                    acknowledgement.await?;
                }
            }
            Ok(())
        });
    }

    /// Publishes a schedule that is not due.
    fn schedule(&self) {
        self.with(async |context| {
            let mut headers = async_nats::HeaderMap::new();
            headers.insert("Nats-Schedule", "@at 2100-01-01T00:00:00Z");
            Ok(context.publish_with_headers("S", headers, set("a", 1).into()).await?.await?)
        });
    }

    fn url(&self, prefix: &str) -> String {
        format!("{prefix}127.0.0.1:{}/S", self.0.port)
    }

    fn ingest(&self, cluster: &Cluster) -> Ingest {
        Ingest::start(cluster, &self.url("nats://"))
    }

    /// Publishes messages, and asserts that a new reader writes all of them.
    #[track_caller]
    fn deliver(&self, cluster: &Cluster, numbers: RangeInclusive<u64>) {
        self.publish(numbers.clone());
        self.ingest(cluster).stop_at(cluster, "a", *numbers.end()).exits(0, &["errors: 0"]);
    }

    /// Makes a server with the known bug report another creation time after its next restart.
    fn update_after_restart(&mut self) {
        self.0.restart();
        self.with(async |context| {
            let config = context.get_stream("S").await?.cached_info().config.clone();
            Ok(context.update_stream(Config { max_messages: config.max_messages.max(1 << 20) + 1, ..config }).await?)
        });
    }

    fn delete_consumers(&self) {
        self.with(async |context| {
            let stream = context.get_stream("S").await?;
            let _ = (stream.delete_consumer("s").await, stream.delete_consumer("s-2").await);
            Ok(())
        });
    }

    /// Creates a consumer as an operator or an earlier release does, and leaves `pending` messages unacknowledged.
    fn create_consumer(&self, name: &str, start_sequence: u64, pending: usize) {
        self.with(async |context| {
            let deliver_policy = DeliverPolicy::ByStartSequence { start_sequence };
            let config = pull::Config { durable_name: Some(name.into()), deliver_policy, ..Default::default() };
            let consumer = context.get_stream("S").await?.create_consumer(config).await?;
            if pending > 0 {
                assert_eq!(consumer.fetch().max_messages(pending).messages().await?.count().await, pending);
            }
            Ok(())
        });
    }

    fn counting(&self, cluster: &Cluster, source: &str) -> Ingest {
        counting(cluster, &format!("{} --source {source}", self.url("nats://")))
    }

    fn copy_folder(&mut self, from: &str, to: &str) {
        self.0.stop();
        let _ = std::fs::remove_dir_all(self.0.folder.path().join(to));
        self.0.run(&format!("cp -r {from} {to}"));
        self.0.restart();
    }
}

#[test]
fn a_restored_stream_stops_the_feed_without_losing_messages() {
    let Some(mut nats) = Nats::start(Config::default()) else { return };
    let cluster = Cluster::start(&Shape::one());
    nats.deliver(&cluster, 1..=2);
    let mut running = nats.ingest(&cluster);
    nats.publish(3..=3);
    running.wait_for_key(&cluster, "a", 3);
    nats.copy_folder("store", "backup");
    nats.publish(4..=10);
    running.wait_for_key(&cluster, "a", 10);
    nats.copy_folder("backup", "store");
    running.exits(1, &["resumed", "restored"]);
    nats.publish(101..=105);
    nats.ingest(&cluster).exits(1, &["ends at sequence 8, but was already read through 10"]);
    // The stream has now outgrown the cluster's position, so only the timestamps reveal the restore.
    nats.publish(106..=120);
    nats.ingest(&cluster).exits(1, &["has a new message with sequence 4", "new --source"]);
    assert_eq!(get(&cluster, "a"), Some(10));
    let renamed = Ingest::start(&cluster, &format!("{} --source second", nats.url("nats://")));
    renamed.stop_at(&cluster, "a", 120).exits(0, &["processed: 23, duplicate writes skipped: 0"]);
}

#[test]
fn messages_are_counted_exactly_across_restarts_that_change_the_creation_time() {
    let Some(mut nats) = Nats::start(Config::default()) else { return };
    let cluster = Cluster::start(&Shape::one());
    nats.update_after_restart();
    nats.publish(1..=COUNT - 1);
    let arguments = nats.url("nats://");
    let ingest = count_through_restarts(&cluster, &mut nats.0, &arguments, Server::kill);
    nats.publish(COUNT..=COUNT);
    ingest.has_counted(&cluster, COUNT, &["errors: 0"]);
}

#[test]
fn a_running_reader_tells_a_new_creation_time_from_a_new_stream() {
    let Some(mut nats) = Nats::start(Config { retention: RetentionPolicy::WorkQueue, ..Config::default() }) else {
        return;
    };
    let cluster = Cluster::start(&Shape::one());
    nats.publish(1..=5);
    let mut ingest = nats.counting(&cluster, "s");
    ingest.wait_for_count(&cluster, 5);
    nats.update_after_restart();
    nats.0.restart();
    nats.publish(6..=10);
    ingest.wait_for_count(&cluster, 10);
    nats.create(Config::default());
    nats.publish(11..=30);
    ingest.exits(1, &["was recreated"]);
    nats.counting(&cluster, "s").has_counted(&cluster, 30, &["recreated since the last run"]);
}

#[test]
fn a_stream_is_recognised_without_its_consumer() {
    let Some(mut nats) = Nats::start(Config::default()) else { return };
    let cluster = Cluster::start(&Shape::one());
    nats.publish(1..=5);
    nats.counting(&cluster, "s").has_counted(&cluster, 5, &[]);
    nats.update_after_restart();
    nats.0.restart();
    nats.delete_consumers();
    nats.publish(6..=100);
    nats.counting(&cluster, "s").has_counted(&cluster, 100, &["processed: 95,"]);
}

#[test]
fn a_stream_that_cannot_be_recognised_stops_the_feed_until_a_consumer_names_the_start() {
    let Some(nats) = Nats::start(Config::default()) else { return };
    let cluster = Cluster::start(&Shape::one());
    let first = nats.create(Config::default());
    nats.publish(1..=2);
    nats.counting(&cluster, "s").has_counted(&cluster, 2, &[]);
    // A restart takes time, and the oldest release names its records by the second.
    until("it is created in a later second", || {
        (nats.create(Config { max_messages: 3, ..Config::default() }) != first).then_some(())
    });
    nats.publish(0..=5);
    nats.counting(&cluster, "s").exits(1, &["cannot tell whether this is the NATS stream", "consumer `s`"]);
    // This is what an earlier release leaves if it dies with a server that then reports another creation time.
    nats.create_consumer("s", 4, 2);
    nats.counting(&cluster, "s").exits(1, &["cannot tell whether messages 4 to 5", "consumer `s`"]);
    assert_counted(&cluster, 2);
    nats.delete_consumers();
    nats.create_consumer("s", 4, 0);
    nats.counting(&cluster, "s").has_counted(&cluster, 5, &["errors: 0"]);
}

#[test]
fn an_earlier_backup_or_an_emptied_stream_is_not_taken_for_a_new_one() {
    let Some(mut nats) = Nats::start(Config::default()) else { return };
    let cluster = Cluster::start(&Shape::one());
    nats.publish(1..=2);
    nats.copy_folder("store", "backup");
    nats.create(Config::default());
    nats.publish(1..=2);
    nats.counting(&cluster, "s").has_counted(&cluster, 2, &[]);
    nats.copy_folder("backup", "store");
    nats.counting(&cluster, "s").exits(1, &["cannot tell whether this is the NATS stream"]);
    nats.create(Config::default());
    nats.publish(1..=5);
    nats.with(async |context| Ok(context.get_stream("S").await?.purge().await?));
    nats.counting(&cluster, "s").exits(1, &["cannot tell whether this is the NATS stream"]);
    assert_counted(&cluster, 2);
}

#[test]
fn a_stream_that_lost_its_end_stops_the_feed_and_the_advice_counts_each_message_once() {
    let Some(mut nats) = Nats::start(Config::default()) else { return };
    let cluster = Cluster::start(&Shape::one());
    nats.publish(1..=3);
    nats.copy_folder("store", "backup");
    nats.publish(4..=6);
    nats.counting(&cluster, "s").has_counted(&cluster, 6, &[]);
    nats.copy_folder("backup", "store");
    nats.publish(7..=20);
    // After a power cut, the consumer's file may be newer than those of the messages.
    nats.create_consumer("s", 7, 0);
    nats.counting(&cluster, "s").exits(1, &["has a new message with sequence 6", "first create a pull consumer"]);
    nats.create_consumer("second", 4, 0);
    nats.counting(&cluster, "second").has_counted(&cluster, 20, &["errors: 0"]);
}

#[test]
fn streams_created_in_the_same_second_do_not_collide() {
    let [Some(one), Some(other)] = [(); 2].map(|()| Nats::start(Config::default())) else { return };
    until("both are created in one second", || {
        (one.create(Config::default()) == other.create(Config::default())).then_some(())
    });
    let cluster = Cluster::start(&Shape::one());
    one.deliver(&cluster, 1..=5);
    other.deliver(&cluster, 11..=12);
    one.deliver(&cluster, 6..=6);
    other.deliver(&cluster, 13..=13);
    assert_eq!(cluster.connect(1).ask(&["KEYS", "*"]), Reply::Array(vec![Reply::bulk("a")]), "positions are not keys");
}

#[test]
fn source_ids_of_the_first_release_still_deduplicate() {
    let Some(nats) = Nats::start(Config::default()) else { return };
    let (cluster, second) = (Cluster::start(&Shape::one()), nats.create(Config::default()));
    let identity = format!("S\n{}\n[WriteText {{ key: \"k\", value: Some(\"n\") }}]", cluster.name());
    let name = format!("quorate-{:08x}", crc32c::crc32c(identity.as_bytes()));
    let id = format!("{name}-{second:x}#{}", 3 * 16);
    let replies = cluster.connect(1).pipeline([vec!["REQUEST.ID", &id], vec!["SET", "a", "3"]].into_iter());
    assert_eq!(replies, [Reply::ok(), Reply::ok()]);
    nats.publish(1..=4);
    nats.create_consumer(&name, 1, 3);
    nats.ingest(&cluster).stop_at(&cluster, "a", 4).exits(0, &["processed: 4, duplicate writes skipped: 3"]);
}

#[test]
fn messages_discarded_unread_are_reported_once() {
    let Some(nats) = Nats::start(Config { max_messages: 5, ..Config::default() }) else { return };
    let cluster = Cluster::start(&Shape::one());
    nats.deliver(&cluster, 1..=10);
    nats.publish(11..=30);
    nats.ingest(&cluster).stop_at(&cluster, "a", 30).exits(1, &["lost 15 messages (11 to 25)"]);
    // A purge also moves the consumer's own position.
    nats.publish(31..=33);
    nats.with(async |context| Ok(context.get_stream("S").await?.purge().await?));
    let mut ingest = nats.ingest(&cluster);
    ingest.wait_for_output("lost 3 messages (31 to 33)");
    ingest.stop_at(&cluster, "a", 30).exits(1, &["errors: 1"]);
    nats.deliver(&cluster, 34..=34);
}

#[test]
fn the_position_is_kept_when_every_write_waits_for_a_database() {
    let Some(nats) = Nats::start(Config { max_messages: 5, ..Config::default() }) else { return };
    let cluster = Cluster::start(&Shape::one().set_text("sink", "database", "redb").set_text("sink", "mode", "sync"));
    nats.deliver(&cluster, 1..=3);
    nats.publish(4..=10);
    nats.ingest(&cluster).stop_at(&cluster, "a", 10).exits(1, &["lost 2 messages (4 to 5)", "errors: 1"]);
}

#[test]
fn work_queues_and_single_consumer_streams_survive_a_restart() {
    let cluster = Cluster::start(&Shape::one());
    let queue = Config { retention: RetentionPolicy::WorkQueue, ..Config::default() };
    for config in [queue, Config { max_consumers: 1, ..Config::default() }] {
        let Some(nats) = Nats::start(config) else { return };
        nats.deliver(&cluster, 1..=3);
        nats.publish(4..=20);
        let mut ingest = nats.ingest(&cluster);
        ingest.wait_for_key(&cluster, "a", 20);
        drop(ingest);
        nats.deliver(&cluster, 21..=22);
    }
}

#[test]
fn an_outage_or_a_deleted_stream_shows_in_the_exit_code() {
    let Some(mut nats) = Nats::start(Config::default()) else { return };
    let cluster = Cluster::start(&Shape::one());
    let running = |nats: &Nats, number, flags: &str| {
        nats.publish(number..=number);
        let mut ingest = Ingest::start(&cluster, &(nats.url("nats://") + flags));
        ingest.wait_for_key(&cluster, "a", number);
        ingest
    };
    let mut ingest = running(&nats, 1, "");
    nats.0.stop();
    ingest.wait_for_output("retrying");
    ingest.stop_at(&cluster, "a", 1).exits(1, &["stopped during an outage"]);
    nats.0.restart();
    let ingest = running(&nats, 2, " --retry-for 1");
    nats.with(async |context| Ok(context.delete_stream("S").await?));
    ingest.exits(1, &["stream does not exist", "retrying", "gave up"]);
}

#[test]
fn an_error_after_each_reconnect_is_one_outage() {
    let Some(mut nats) = Nats::start(Config::default()) else { return };
    let user = r#"{ user: me, password: pw, permissions: { publish: { deny: ["$JS.API.CONSUMER.MSG.NEXT.>"] } } }"#;
    nats.0.reconfigure("# security", &format!("authorization {{ users: [{user}] }}"));
    let cluster = Cluster::start(&Shape::one());
    Ingest::start(&cluster, &format!("{} --retry-for 1", nats.url("nats://me:pw@"))).exits(1, &["gave up"]);
}

#[test]
fn tokens_and_passwords_come_from_the_url_or_the_environment() {
    let Some(mut nats) = Nats::start(Config::default()) else { return };
    let cluster = Cluster::start(&Shape::one());
    nats.publish(1..=1);
    let logged_in = |nats: &Nats, prefix, source, variables| {
        cluster.connect(1).ask(&["DEL", "a"]);
        let mut ingest = Ingest::start_with(&cluster, &format!("{} --source {source}", nats.url(prefix)), variables);
        ingest.wait_for_key(&cluster, "a", 1);
        ingest
    };
    nats.0.reconfigure("# security", "authorization { token: hunter2 }");
    logged_in(&nats, "nats://", "x", &[("NATS_TOKEN", "hunter2")]);
    let ingest = logged_in(&nats, "nats://hunter2@", "y", &[]);
    nats.0.reconfigure("token:", "user: me, password:");
    assert!(!ingest.exits(1, &["refused the login"]).contains("hunter2"));
    logged_in(&nats, "nats://", "z", &[("NATS_USER", "me"), ("NATS_PASSWORD", "hunter2")]);
}

#[test]
fn tls_is_verified_and_never_dropped() {
    let Some(mut nats) = Nats::start(Config::default()) else { return };
    let certify = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=test -config /dev/null \
                   -addext subjectAltName=IP:127.0.0.1";
    let Some(()) = nats.0.run(certify) else { return };
    let cluster = Cluster::start(&Shape::one());
    nats.publish(1..=1);
    let [cert, key] = ["cert.pem", "key.pem"].map(|name| nats.0.folder.path().join(name).display().to_string());
    let variables = [("NATS_CA", cert.as_str()), ("NATS_CERT", &cert), ("NATS_KEY", &key)];
    Ingest::start(&cluster, &nats.url("tls://")).exits(1, &["TLS"]);
    Ingest::start_with(&cluster, &nats.url("nats://"), &variables[..1]).exits(1, &["TLS"]);
    nats.0.reconfigure("# security", "tls { cert_file: cert.pem, key_file: key.pem, ca_file: cert.pem, verify: true }");
    Ingest::start_with(&cluster, &nats.url("tls://"), &variables[1..]).exits(1, &["certificate"]);
    Ingest::start_with(&cluster, &nats.url("tls://"), &variables).stop_at(&cluster, "a", 1).exits(0, &["errors: 0"]);
}

#[test]
fn commands_see_the_subject_and_wrong_ones_stop_the_feed_early() {
    let Some(nats) = Nats::start(Config { subjects: vec!["goals.*".into()], ..Config::default() }) else { return };
    let cluster = Cluster::start(&Shape::one());
    nats.with(async |context| {
        for number in 1..=50 {
            context.publish("goals.7", set("a", number).into()).await?.await?;
        }
        Ok(())
    });
    let start = |flags, template| {
        commands::start(&cluster.native(1), &format!("ingest {} {flags}", nats.url("nats://")), &[template])
    };
    start("--source a", "LSET {@key} 0 goal").exits(1, &["LSET goals.7", "the first 10 messages", "new --source"]);
    start("--source b --retry-for 1", "SM.APPLY {@key} goal").exits(1, &["no machine goals.7", "gave up"]);
    start("--source b", "INCRBY match:{@key.1} {n}").stop_at(&cluster, "match:7", 1_275).exits(0, &["processed: 50,"]);
}

#[test]
fn other_templates_or_another_user_do_not_read_the_stream_again() {
    let Some(nats) = Nats::start(Config::default()) else { return };
    let cluster = Cluster::start(&Shape::one());
    assert_not_read_again(&cluster, &nats.url("nats://"), |number| nats.publish(number..=number));
}

#[test]
fn a_schedule_is_no_event() {
    for (retention, kept) in [(RetentionPolicy::Limits, 3), (RetentionPolicy::WorkQueue, 1)] {
        let Some(nats) = Nats::start(Config { retention, ..Config::default() }) else { return };
        let cluster = Cluster::start(&Shape::one());
        nats.schedule();
        // The first of these stands for the copy that the server publishes when it is due.
        nats.publish(1..=2);
        nats.counting(&cluster, "s").has_counted(&cluster, 2, &["processed: 2,"]);
        let count = || nats.with(async |context| Ok(context.get_stream("S").await?.cached_info().state.messages));
        until("only the schedule stays in a queue", || (count() == kept).then_some(()));
    }
}

#[test]
fn schedules_that_fill_the_consumer_are_an_outage() {
    let queue = Config { retention: RetentionPolicy::WorkQueue, ..Config::default() };
    let Some(mut nats) = Nats::start(queue) else { return };
    nats.0.reconfigure("store_dir: store", "store_dir: store, limits { max_ack_pending: 20 }");
    let cluster = Cluster::start(&Shape::one());
    (0..19).for_each(|_| nats.schedule());
    nats.deliver(&cluster, 2..=3);
    nats.schedule();
    nats.publish(4..=4);
    Ingest::start(&cluster, &format!("{} --retry-for 1", nats.url("nats://"))).exits(1, &["schedules", "gave up"]);
    assert_eq!(get(&cluster, "a"), Some(3));
}

#[test]
fn a_server_may_limit_the_unacknowledged_messages() {
    let Some(mut nats) = Nats::start(Config::default()) else { return };
    nats.0.reconfigure("store_dir: store", "store_dir: store, limits { max_ack_pending: 20 }");
    nats.deliver(&Cluster::start(&Shape::one()), 1..=100);
}
