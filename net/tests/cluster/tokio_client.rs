//! The Tokio client: typed commands, retries across failovers, the lease guard and the feed.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use std::time::Duration;

use futures_util::StreamExt as _;
use quorate::client::blocking::RequestError;
use quorate::client::tokio::{Client, Feed, Start};
use quorate::client::{ClientOptions, Security};

use crate::daemons::{Cluster, DEADLINE, Shape, until};
use crate::resp::Reply;
use crate::stopping::ask;

async fn connect(cluster: &Cluster, nodes: &[u16]) -> Client {
    let addresses = nodes.iter().map(|node| cluster.native(*node)).collect();
    Client::connect(ClientOptions { addresses, ..cluster.client(1) }).await.expect("they listen")
}

/// Returns the key and value of the next event.
async fn next(feed: &mut Feed) -> [String; 2] {
    let event = feed.next().await.expect("it does not end").expect("the cluster serves");
    ["key", "value"].map(|name| String::from_utf8_lossy(event.field(name).unwrap_or_default()).into_owned())
}

fn begins(error: &RequestError, code: &str) -> bool {
    error.to_string().starts_with(code)
}

#[tokio::test]
async fn commands_and_leases_work_on_five_nodes() {
    let cluster = Cluster::start(&Shape::five().core(&[1, 2, 3]));
    typed_commands_large_values_and_dropped_futures(&cluster).await;
    a_lease_renews_itself_and_reports_its_loss(&cluster).await;
}

async fn typed_commands_large_values_and_dropped_futures(cluster: &Cluster) {
    let (client, large) = (connect(cluster, &[4]).await, vec![7; 1 << 20]);
    client.set(b"large", &large).await.unwrap();
    assert!(client.get(b"large").await.unwrap() == Some(large));
    assert_eq!(client.set_if_absent(b"large", b"x").await, Ok(false));
    assert_eq!(client.hset(b"hash", &[(b"a", b"1"), (b"b", b"2")]).await, Ok(2));
    assert_eq!(client.hdel(b"hash", &[b"a"]).await, Ok(1));
    assert_eq!(client.hgetall(b"hash").await, Ok(vec![(b"b".to_vec(), b"2".to_vec())]));
    assert!(begins(&client.incr(b"hash", 1).await.unwrap_err(), "WRONGTYPE"));
    assert_eq!(client.expire(b"hash", Duration::from_secs(600)).await, Ok(true));
    assert_eq!((client.del(&[b"hash"]).await, client.exists(&[b"hash"]).await), (Ok(1), Ok(0)));
    assert!(begins(&client.call(b"key", "absent", b"").await.unwrap_err(), "NOMACHINE"));

    // More than the window, so a dropped future must free its slot.
    for _ in 0..3000 {
        assert!(futures_util::poll!(Box::pin(client.incr(b"dropped", 1))).is_pending());
        tokio::task::yield_now().await;
    }
    assert!((1..=3001).contains(&client.incr(b"dropped", 1).await.unwrap()));
}

#[tokio::test]
async fn every_increment_counts_once_and_the_feed_continues_when_a_node_is_killed() {
    let mut cluster = Cluster::start(&Shape::five().core(&[1, 2, 3]));
    let client = connect(&cluster, &[4, 5, 1]).await;
    let mut feed = client.feed(Start::Now, b"count:").await.unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..32 {
        let client = client.clone();
        tasks.spawn(async move {
            for count in 1..=150 {
                assert_eq!(client.incr(format!("count:{task}").as_bytes(), 1).await, Ok(count));
            }
        });
    }
    let mut latest = std::collections::BTreeMap::new();
    for event in 0.. {
        let [key, value] = next(&mut feed).await;
        let value: u32 = value.parse().unwrap();
        assert!(latest.insert(key, value).is_none_or(|earlier| earlier <= value));
        if event == 500 {
            cluster.node_mut(4).kill();
        } else if latest.len() == 32 && latest.values().all(|value| *value == 150) {
            assert!(event > 500);
            break;
        }
    }
    tasks.join_all().await;

    client.set(b"other", b"x").await.unwrap();
    client.set(b"count:last", b"1").await.unwrap();
    let mut resumed = client.feed(feed.position(), b"count:").await.unwrap();
    while next(&mut resumed).await != ["count:last", "1"] {}
    let mut snapshot = client.feed(Start::Snapshot, b"oth").await.unwrap();
    while next(&mut snapshot).await != ["other", "x"] {}
}

async fn a_lease_renews_itself_and_reports_its_loss(cluster: &Cluster) {
    let (client, ttl) = (connect(cluster, &[1]).await, Duration::from_secs(3));
    let lease = client.acquire_lease(b"desk", b"first", ttl).await.unwrap();
    assert!(tokio::time::timeout(ttl + ttl / 3, lease.lost()).await.is_err() && lease.is_held());
    assert!(begins(&client.acquire_lease(b"desk", b"second", ttl).await.unwrap_err(), "LEASEHELD"));
    let fenced = client.fenced(lease.token());
    fenced.set(b"{desk}limit", b"1").await.unwrap();
    lease.release().await.unwrap();

    let lease = client.acquire_lease(b"desk", b"second", ttl).await.unwrap();
    assert!(begins(&fenced.set(b"{desk}limit", b"2").await.unwrap_err(), "FENCED"));
    assert_eq!(ask(cluster, 2, &format!("LEASE.RELEASE desk FENCE {}", lease.token())), Reply::Int(1));
    tokio::time::timeout(DEADLINE, lease.lost()).await.unwrap();
    assert!(!lease.is_held());

    drop(client.acquire_lease(b"desk", b"third", Duration::from_secs(600)).await.unwrap());
    let acquire = async { while client.acquire_lease(b"desk", b"fourth", ttl).await.is_err() {} };
    tokio::time::timeout(DEADLINE, acquire).await.unwrap();
    assert!(begins(&client.acquire_lease(b"{desk}", b"", ttl).await.unwrap_err(), "ERR"));

    let session = client.acquire_session_lease(b"{book}:a", b"first", Duration::from_secs(600)).await.unwrap();
    assert!(begins(&client.acquire_session_lease(b"{book}:a", b"second", ttl).await.unwrap_err(), "LEASEHELD"));
    session.release().await.unwrap();
    drop(client.acquire_session_lease(b"{book}:a", b"second", ttl).await.unwrap());
}

#[tokio::test]
async fn the_feed_needs_permission_for_its_prefix() {
    let cluster = Cluster::start(&Shape::one());
    assert_eq!(ask(&cluster, 1, "ACL SETUSER reader on >secret ~score:* +feed.read"), Reply::ok());
    until("the user exists", || (ask(&cluster, 1, "AUTH reader secret") == Reply::ok()).then_some(()));
    let options = ClientOptions { password: "secret".into(), ..cluster.client(1) };
    let client = Client::connect_with(options, &Security::default().with_user("reader")).await.unwrap();
    assert!(begins(&client.feed(Start::Snapshot, b"").await.unwrap_err(), "NOPERM"));
    let mut feed = client.feed(Start::Now, b"score:").await.unwrap();
    ask(&cluster, 1, "SET score:1 2");
    assert_eq!(next(&mut feed).await, ["score:1", "2"]);
}
