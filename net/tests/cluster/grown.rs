//! Five nodes with three replicas: every node serves everything, also while groups move.

use std::collections::{BTreeMap, BTreeSet};

use super::daemons::{Cluster, Shape, quorate, until};
use super::joining::cli;
use super::leases::text;
use super::resp::{Reply, Resp};

const KEYS: usize = 200;

fn items(reply: &Reply) -> &[Reply] {
    let (Reply::Array(items) | Reply::Push(items)) = reply else { panic!("{reply:?} is no list") };
    items
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|key| format!("match:{key}"))
}

fn write_all(client: &mut Resp, value: &str) {
    keys().for_each(|key| assert_eq!(client.ask(&["SET", &key, value]), Reply::ok()));
}

/// Writes rounds of values while node 1 gives up its groups, gets some back, and a partition is split. Returns how many.
fn write_while_groups_move(cluster: &Cluster) -> usize {
    let steps: [&[&str]; 4] = [
        &["drain", "1", "--wait"],
        &["partition", "split", "3"],
        &["drain", "1", "--cancel"],
        &["drain", "2", "--wait"],
    ];
    std::thread::scope(|scope| {
        let mover = scope.spawn(|| {
            for step in steps {
                until(&format!("{step:?} is accepted"), || cli(cluster, 3, step).status.success().then_some(()));
            }
        });
        let (mut client, mut rounds) = (cluster.connect(4), 0);
        while rounds < 2 || (!mover.is_finished() && rounds < 300) {
            write_all(&mut client, &rounds.to_string());
            rounds += 1;
        }
        rounds
    })
}

#[test]
fn a_subscriber_gets_every_key_event_once_while_groups_move() {
    let cluster = Cluster::start(&Shape::five());
    let mut subscribers = [1, 5].map(|node| cluster.connect(node));
    subscribers.iter_mut().for_each(|it| _ = it.ask(&["PSUBSCRIBE", "__keyevent@0__:*"]));
    let rounds = write_while_groups_move(&cluster);
    for subscriber in &mut subscribers {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for _ in 0..rounds * KEYS {
            let message = subscriber.receive();
            assert_eq!(text(&items(&message)[2]), "__keyevent@0__:set", "{message:?}");
            *counts.entry(text(&items(&message)[3])).or_default() += 1;
        }
        assert_eq!(counts, keys().map(|key| (key, rounds)).collect());
    }
}

#[test]
fn notifications_and_counts_cover_all_nodes() {
    let cluster = Cluster::start(&Shape::five());
    a_broadcast_cache_gets_every_invalidation(&cluster);
    pubsub_counts_the_subscribers_of_all_nodes(&cluster);
}

fn a_broadcast_cache_gets_every_invalidation(cluster: &Cluster) {
    let mut cache = cluster.connect(1);
    cache.ask(&["HELLO", "3"]);
    assert_eq!(cache.ask(&["CLIENT", "TRACKING", "ON", "BCAST"]), Reply::ok());
    write_all(&mut cluster.connect(2), "new");
    let mut invalidated = BTreeSet::new();
    while invalidated.len() < KEYS {
        invalidated.extend(items(&items(&cache.receive())[1]).iter().map(text));
    }
    assert_eq!(invalidated, keys().collect());
}

#[test]
fn one_node_serves_all_streams_and_wakes_their_readers() {
    let cluster = Cluster::start(&Shape::five());
    let (mut reader, mut writer) = (cluster.connect(1), cluster.connect(2));
    let mut last: BTreeMap<String, String> =
        (0..16).map(|group| (format!("log:{group}:match:"), "0".to_owned())).collect();
    let mut read = |reader: &mut Resp, write: &mut dyn FnMut()| {
        let request =
            ["XREAD", "BLOCK", "0", "STREAMS"].into_iter().chain(last.keys().chain(last.values()).map(String::as_str));
        reader.send(&request.collect::<Vec<_>>());
        write();
        let (reply, mut seen) = (reader.receive(), Vec::new());
        for stream in items(&reply) {
            for change in items(&items(stream)[1]) {
                last.insert(text(&items(stream)[0]), text(&items(change)[0]));
                seen.push(text(&items(&items(change)[1])[3]));
            }
        }
        seen
    };
    for (number, key) in keys().take(60).enumerate() {
        if number == 30 {
            assert!(cli(&cluster, 3, &["drain", "1", "--wait"]).status.success());
        }
        let seen = read(&mut reader, &mut || assert_eq!(writer.ask(&["SET", &key, "1"]), Reply::ok()));
        assert_eq!(seen, [key]);
    }
}

#[test]
fn a_new_member_serves_the_changes_from_before_its_snapshot() {
    let cluster = Cluster::start(&Shape::five());
    write_all(&mut cluster.connect(2), "1");
    assert!(cli(&cluster, 3, &["drain", "1", "--wait"]).status.success());
    let streams: Vec<String> = (0..16).map(|group| format!("log:{group}:match:")).collect();
    let request = ["XREAD", "STREAMS"].into_iter().chain(streams.iter().map(String::as_str)).chain(["0"; 16]);
    for node in 1..=5 {
        let reply = cluster.connect(node).ask(&request.clone().collect::<Vec<_>>());
        let changes = items(&reply).iter().flat_map(|stream| items(&items(stream)[1]));
        let events: Vec<String> = changes.map(|change| text(&items(&items(change)[1])[1])).collect();
        assert_eq!(events, ["set"; KEYS], "node {node}");
    }
}

fn pubsub_counts_the_subscribers_of_all_nodes(cluster: &Cluster) {
    let mut subscribers = [1, 2, 5].map(|node| cluster.connect(node));
    for (subscriber, channel) in subscribers.iter_mut().zip(["goals", "goals", "cards"]) {
        subscriber.ask(&["SUBSCRIBE", channel]);
        subscriber.ask(&["PSUBSCRIBE", "fouls:*"]);
    }
    let counts =
        |goals| Reply::Array(vec![Reply::bulk("goals"), Reply::Int(goals), Reply::bulk("none"), Reply::Int(0)]);
    let mut client = cluster.connect(3);
    until("all nodes are connected", || {
        (client.ask(&["PUBSUB", "NUMSUB", "goals", "none"]) == counts(2)).then_some(())
    });
    until("node 5 counts", || {
        (items(&client.ask(&["PUBSUB", "CHANNELS"])) == ["cards", "goals"].map(Reply::bulk)).then_some(())
    });
    assert_eq!(client.ask(&["PUBSUB", "NUMPAT"]), Reply::Int(1));
    assert_eq!(Resp::connect(&cluster.resp_of_cpu(1, 1)).ask(&["PUBSUB", "NUMSUB", "goals", "none"]), counts(1));
}

#[test]
fn a_cluster_client_that_misses_a_returning_master_scans_every_key() {
    let mut cluster = Cluster::start(&Shape::three().partitions(12).suspicion("1 s"));
    write_all(&mut cluster.connect(1), "1");
    let led_by_3 = |cluster: &Cluster| cluster.status(1).groups.iter().filter(|group| group.leader == 3).count();
    cluster.node_mut(3).kill();
    until("node 3 leads nothing", || (led_by_3(&cluster) == 0).then_some(()));
    let mut old = Resp::connect(&cluster.resp_of_cpu(1, 0));
    old.ask(&["CLUSTER", "SLOTS"]);
    cluster.node_mut(3).start();
    until("node 3 has its share again", || (led_by_3(&cluster) == 4).then_some(()));
    let mut found = BTreeSet::new();
    for mut master in [1, 2].map(|node| Resp::connect(&cluster.resp_of_cpu(node, 0))) {
        let mut cursor = "0".to_owned();
        loop {
            let page = master.ask(&["SCAN", &cursor]);
            found.extend(items(&items(&page)[1]).iter().map(text));
            cursor = text(&items(&page)[0]);
            if cursor == "0" {
                break;
            }
        }
    }
    assert_eq!(found, keys().collect());
    assert!(old.ask(&["DBSIZE"]).is_error("CLUSTERDOWN"));
    assert!(matches!(old.ask(&["DBSIZE"]), Reply::Int(1..200)));
}

/// Requests of each command family, where `#` is a key, with a part of the reply.
const FAMILIES: &[(&str, &str)] = &[
    ("SET #s 1 EX 100", "OK"),
    ("INCR #s", "Int(2)"),
    ("TTL #s", "Int("),
    ("MSET {#}a 1 {#}b 2", "OK"),
    ("EXISTS {#}a {#}b #s #none", "Int(3)"),
    ("HSET #h a 1 b 2", "Int(2)"),
    ("HLEN #h", "Int(2)"),
    ("WATCH #s", "OK"),
    ("MULTI", "OK"),
    ("INCR #s", "QUEUED"),
    ("EXEC", "Int(3)"),
    ("REQUEST.SESSION #r", ""),
    ("WAIT 2 0", "Int(2)"),
    ("LEASE.GRANT #l desk PX 60000", ""),
    ("SET #l 1", "LEASEREQUIRED"),
    ("QUORUM.SET #q 1 W ALL", ""),
    ("QUORUM.GET #q", "[49]"),
    ("VV.DELTA #v 5 W COMMIT", ""),
    ("VV.GET #v", "5"),
    ("EVENT.ADD #e * payload", "ACCEPTED"),
    ("WAITLIST.SUBMIT #w t1 payload NEED 1 OF bank PX 60000", ""),
    ("WAITLIST.CONFIRM #w t1 bank", "APPROVED"),
    ("SM.DEFINE #m initial='off'\n[[rule]]\nfrom='off'\nevent='start'\nto='on'", ""),
    ("SM.APPLY #m start", "[111, 110]"),
    ("CORE.SET #c 1", "Int("),
    ("DEL #s #h", "Int(2)"),
];

/// Writes a key through to the database. A leader that leaves the group before its sink has the write cannot confirm it.
fn store(client: &mut Resp, key: &str) {
    let has_left = |reply: &Reply| reply.is_error("SINKUNAVAILABLE") && reply.error().contains("no longer the leader");
    let write = || Some(client.ask(&["SET", key, "1", "ACK", "SINK"])).filter(|reply| !has_left(reply));
    assert_eq!(until("a leader that stays answers", write), Reply::ok(), "{key}");
}

#[test]
fn every_node_serves_every_command_family_a_backup_and_a_sink() {
    // On a busy machine, a write waits long for the database.
    let shape = Shape::five().patient();
    let cluster = Cluster::start(&shape.set_text("sink", "database", "redb"));
    for (node, key) in (1..=5).flat_map(|node| (0..4).map(move |key| (node, format!("{node}.{key}")))) {
        let (mut client, mut wrong) = (cluster.connect(node), Vec::new());
        for (request, expected) in FAMILIES {
            let request = request.replace('#', &key);
            let reply = format!("{:?}", client.ask(&request.split(' ').collect::<Vec<_>>()));
            let is_right = if expected.is_empty() { !reply.contains("Error") } else { reply.contains(expected) };
            wrong.extend((!is_right).then(|| format!("node {node}: {request}: {reply}")));
        }
        assert_eq!(wrong, [""; 0]);
    }
    let (mut client, backup) = (cluster.connect(1), cluster.folder().join("backup"));
    std::thread::scope(|scope| {
        let mover = scope.spawn(|| cli(&cluster, 3, &["drain", "2", "--wait"]));
        keys().take(80).for_each(|key| store(&mut client, &key));
        let output = cli(&cluster, 1, &["backup", backup.to_str().unwrap()]);
        assert!(output.status.success() && mover.join().unwrap().status.success(), "{output:?}");
    });
    let Reply::Int(count) = client.ask(&["DBSIZE"]) else { panic!("no number") };
    assert_eq!(items(&cluster.connect(5).ask(&["KEYS", "*"])).len(), usize::try_from(count).unwrap());
    let verified = quorate().args(["backup", "verify"]).arg(&backup).output().unwrap();
    assert!(String::from_utf8_lossy(&verified.stdout).contains(&format!("{count} keys")), "{verified:?}");
}
