//! The guide's Rust code, of which `example.rs` is a copy.

use std::sync::atomic::{AtomicBool, Ordering};

use super::{Counters, GUIDE, blocks};

include!("example.rs");

fn urls(nodes: &quorate::local_cluster::LocalCluster) -> Vec<String> {
    nodes.nodes().iter().map(|node| format!("redis://{}", node.resp_address())).collect()
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(future)
}

#[test]
fn the_example_writes_once_and_reads_the_feed() {
    assert_eq!(blocks(GUIDE, "rust").concat(), include_str!("example.rs"));
    let nodes = super::cluster();
    block_on(async {
        let (mut plain, mut cluster) = (plain(&urls(&nodes)[0]).await.unwrap(), cluster(urls(&nodes)).await.unwrap());
        let (mut cursor, mut events) = read(&mut plain, "$").await.unwrap();
        assert_eq!(add(&mut plain, "sold:rs", "order-1").await.unwrap(), 1);
        assert_eq!(add(&mut cluster, "sold:rs", "order-1").await.unwrap(), 1);
        for _ in 0..60 {
            if events.is_empty() {
                (cursor, events) = read(&mut cluster, &cursor).await.unwrap();
            }
        }
        assert_eq!([&events[0]["key"], &events[0]["value"]], ["sold:rs", "1"]);
    });
}

static IS_OVER: AtomicBool = AtomicBool::new(false);

/// Counts at a key until the test is over, and returns how often.
async fn count(urls: Vec<String>, key: String, has_defaults: bool) -> RedisResult<u64> {
    let mut store =
        if has_defaults { ClusterClient::new(urls)?.get_async_connection().await? } else { cluster(urls).await? };
    let mut counted = 0_u64;
    while !IS_OVER.load(Ordering::Relaxed) {
        counted += 1;
        assert_eq!(add(&mut store, &key, &counted.to_string()).await?, counted);
    }
    Ok(counted)
}

#[test]
fn cluster_clients_count_exactly_across_a_leader_kill() {
    let mut nodes = super::cluster();
    let mut counters = Counters::new(&nodes);
    let threads = [(0, true), (1, false)].map(|(index, has_defaults): (usize, bool)| {
        let (urls, key) = (urls(&nodes), counters.keys[index].clone());
        std::thread::spawn(move || block_on(count(urls, key, has_defaults)).unwrap())
    });
    counters.kill_leader(&mut nodes);
    IS_OVER.store(true, Ordering::Relaxed);
    let counted = threads.map(|thread| thread.join().unwrap());
    assert_eq!(counters.values(), counted);
}
