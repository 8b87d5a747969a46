//! A restart or restore brings back what should be there, and nothing else.

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use quorate::client::ClientOptions;
use quorate::client::blocking::Client;

use crate::admin::wait_until_ready;
use crate::backup::{recreate, text};
use crate::daemons::{Cluster, Shape, until};
use crate::leases::{field, granted};
use crate::membership::verb;
use crate::operator::retry_cli;
use crate::resp::Reply;
use crate::stopping::{ask, incarnation, start, terminate};

const ALL: [u16; 3] = [1, 2, 3];

fn back_up(cluster: &Cluster) -> PathBuf {
    let backup = cluster.folder().join("backup");
    let (code, output) = verb(cluster, &["backup", text(&backup)], 1);
    assert_eq!(code, 0, "{output}");
    backup
}

/// After a crash of the core, nodes with a write-ahead log are registered again only after the suspicion timeout.
fn durable(durability: &str) -> Shape {
    Shape::three().partitions(2).suspicion("3 s").set_text("node", "durability", durability)
}

fn assert_keys_age(durability: &str, stop: impl FnOnce(&mut Cluster), resume: impl FnOnce(&mut Cluster)) -> Cluster {
    let mut cluster = Cluster::start(&durable(durability));
    retry_cli(&cluster, 1, "partition split 0 --wait");
    granted(&ask(&cluster, 1, "LEASE.GRANT line worker EX 600"));
    let at = SystemTime::UNIX_EPOCH.elapsed().expect("a clock after 1970").as_secs() + 3;
    for line in [&format!("SET q 1 EXAT {at}"), "SET c 1 EX 3", "SET b 1 EX 3", "SET long 1 EX 600"] {
        assert_eq!(ask(&cluster, 1, line), Reply::ok());
    }
    let written = Instant::now();
    stop(&mut cluster);
    until("they have expired", || (written.elapsed() > Duration::from_millis(3500)).then_some(()));
    resume(&mut cluster);
    for (node, line) in ALL.into_iter().zip(["EXISTS q", "EXISTS c", "EXISTS b"]) {
        assert_eq!(ask(&cluster, node, line), Reply::Int(0), "{line}");
    }
    let ttl = ask(&cluster, 1, "TTL long");
    assert!(matches!(ttl, Reply::Int(500..=597)), "{ttl:?}");
    cluster.assert_equal(&ALL);
    cluster
}

#[test]
fn keys_expire_during_a_clean_stop() {
    let cluster = assert_keys_age("memory", |cluster| terminate(cluster, &ALL), |cluster| start(cluster, &ALL));
    assert!(ask(&cluster, 1, "SET line 1").is_error("LEASEREQUIRED"));
}

#[test]
fn a_staged_write_ages_during_a_stop() {
    let mut cluster = Cluster::start(&Shape::one());
    let token = granted(&ask(&cluster, 1, "LEASE.GRANT job worker EX 600 PREFIX"));
    assert!(!matches!(ask(&cluster, 1, &format!("SET {{job}}key 1 EX 2 FENCE {token}")), Reply::Error(_)));
    let written = Instant::now();
    terminate(&mut cluster, &[1]);
    until("it has expired", || (written.elapsed() > Duration::from_millis(2100)).then_some(()));
    start(&mut cluster, &[1]);
    assert_eq!(ask(&cluster, 1, &format!("LEASE.RELEASE job FENCE {token}")), Reply::Int(1));
    assert_eq!(ask(&cluster, 1, "EXISTS {job}key"), Reply::Int(0));
}

#[test]
fn keys_expire_after_a_crash() {
    for mode in ["async", "sync"] {
        assert_keys_age(mode, |cluster| cluster.kill_together(&ALL), |cluster| start(cluster, &ALL));
    }
}

#[test]
fn keys_expire_in_a_backup() {
    let restore = |cluster: &mut Cluster| recreate(cluster, &ALL, &cluster.folder().join("backup"), "new");
    assert_keys_age("memory", |cluster| _ = back_up(cluster), restore);
}

#[test]
fn a_restored_cluster_is_ready_with_all_users_and_a_deleted_one_stays_deleted() {
    let mut cluster = Cluster::start(&durable("sync").core(&ALL));
    let (users, value): (Vec<String>, _) = ((0..100).map(|user| format!("u{user}")).collect(), "v".repeat(4000));
    users.iter().for_each(|user| assert_eq!(ask(&cluster, 1, &format!("ACL SETUSER {user} on >pw")), Reply::ok()));
    (0..12).for_each(|key| _ = ask(&cluster, 1, &format!("CORE.SET key{key} {value}")));
    let backup = back_up(&cluster);
    recreate(&mut cluster, &ALL, &backup, "new");
    for node in ALL {
        wait_until_ready(&cluster, node);
        let replies = cluster.connect(node).pipeline(users.iter().map(|user| vec!["AUTH", user, "pw"]));
        assert!(replies.iter().all(|reply| *reply == Reply::ok()), "{replies:?}");
    }
    cluster.node_mut(3).kill();
    assert_eq!(["ACL DELUSER u0", "CORE.DEL key0"].map(|line| ask(&cluster, 1, line)), [1, 1].map(Reply::Int));
    cluster.kill_together(&[1, 2]);
    cluster.node_mut(3).start_with(&["--cluster-id", "new"]);
    assert!(ask(&cluster, 3, "AUTH u0 pw").is_error("LOADING"), "its own core store still has the user");
    [1, 2].iter().for_each(|node| cluster.node_mut(*node).start_with(&["--cluster-id", "new"]));
    wait_until_ready(&cluster, 3);
    assert_eq!(ask(&cluster, 3, "CORE.DEL key0"), Reply::Int(0));
    assert_eq!(field(&ask(&cluster, 3, "CORE.GET key9"), "value"), Reply::bulk(value));
    assert!(ask(&cluster, 3, "AUTH u0 pw").is_error("WRONGPASS"));
}

#[test]
fn the_backup_of_a_full_cluster_fits_the_same_configuration() {
    let mut cluster = Cluster::start(&Shape::three().partitions(6).set_text("node", "memory_max", "8 MiB"));
    let (mut keys, value) = ((0..).map(|key| format!("key{key}")), "v".repeat(1000));
    until("all writes are refused", || {
        let keys: Vec<String> = keys.by_ref().take(2000).collect();
        let replies = cluster.connect(1).pipeline(keys.iter().map(|key| vec!["SET", key, &value]));
        replies.iter().all(|reply| reply.is_error("OOM")).then_some(())
    });
    let (count, backup) = (ask(&cluster, 1, "DBSIZE"), back_up(&cluster));
    recreate(&mut cluster, &ALL, &backup, "new");
    assert_eq!(ask(&cluster, 2, "DBSIZE"), count);
    assert!(ask(&cluster, 2, &format!("SET onemore {value}{value}")).is_error("OOM"));
}

#[test]
fn a_backup_outlives_the_node_that_it_was_started_at() {
    let cluster = Cluster::start(&Shape::three().core(&ALL).partitions(32));
    let backup = cluster.folder().join("backup");
    (0..50).for_each(|key| _ = ask(&cluster, 1, &format!("SET key{key} 1")));
    let (code, output) = std::thread::scope(|scope| {
        let command = scope.spawn(|| verb(&cluster, &["backup", text(&backup)], 1));
        until("a file exists", || std::fs::read_dir(&backup).ok()?.next().map(drop));
        cluster.node(1).signal(nix::sys::signal::Signal::SIGKILL);
        command.join().unwrap()
    });
    assert!(code == 0 && output.starts_with("backed up 50 keys"), "{output}");
}

#[test]
fn a_node_that_is_stopped_before_it_has_registered_keeps_its_saved_data() {
    let mut cluster = Cluster::start(&Shape::three().core(&[2]));
    assert_eq!(ask(&cluster, 1, "SET k v"), Reply::ok());
    let before = incarnation(&cluster, 1);
    terminate(&mut cluster, &ALL);
    start(&mut cluster, &[1]);
    let (code, output) = verb(&cluster, &["stop"], 1);
    assert_eq!(code, 0, "{output}");
    terminate(&mut cluster, &[1]);
    start(&mut cluster, &ALL);
    assert_eq!((ask(&cluster, 1, "GET k"), incarnation(&cluster, 1)), (Reply::bulk("v"), before));
}

#[test]
fn a_node_that_is_starting_gives_no_permanent_error() {
    let mut cluster = Cluster::start(&Shape::three().core(&[2]).partitions(2).cpus(&[2, 1, 1]));
    retry_cli(&cluster, 1, "partition split 0 --wait");
    ask(&cluster, 1, "ACL SETUSER u on");
    terminate(&mut cluster, &ALL);
    start(&mut cluster, &[1]);
    let mut resp = cluster.connect(1);
    let mut send = |line: &str| resp.ask(&line.split(' ').collect::<Vec<_>>());
    let lines = [
        "XREAD STREAMS log:2 0",
        "XREAD STREAMS log:1 0",
        "XRANGE log:1 - +",
        "LOG READ 1 FROM 1",
        "LOG STATUS 2",
        "LOG DIGEST 2",
        "CACHE.PEEK a",
        "CLIENT TOKEN 2-1-1",
        "ACL DRYRUN u GET a",
        "ACL GETUSER u",
        "ACL USERS",
    ];
    for line in lines.into_iter().chain(["PARTITION SPLIT 2", "PARTITION MERGE 2 4", "PARTITION MOVE 2 AUTO"]) {
        let reply = send(line);
        assert!(reply.is_error("UNAVAILABLE"), "{line}: {reply:?}");
    }
    let options = ClientOptions { request_timeout: Duration::from_millis(200), ..cluster.client(1) };
    let quorums = Client::connect(options).expect("it listens").quorum_config();
    assert!(quorums.is_err(), "{quorums:?} is only what its file says");
    start(&mut cluster, &[2, 3]);
    until("all are served", || {
        let replies = lines.map(&mut send);
        assert!(!replies.iter().any(|reply| reply.is_error("ERR")), "{replies:?}");
        replies.iter().all(|reply| !matches!(reply, Reply::Error(_))).then_some(())
    });
    assert!(send("XREAD STREAMS log:99 0").is_error("ERR"));
}
