//! Collections of one page and of many survive whatever copies or reloads a group.

use super::*;
use crate::backup::{recreate, text};
use crate::membership::verb;
use crate::stopping::{self, start};

/// Tags in both halves of the slots, with the length of their collections.
const TAGS: [(&str, usize); 3] = [("{a}", 3), ("{b}", 2_000), ("{d}", 500)];

fn write(client: &mut Resp) {
    let padding = "p".repeat(200);
    for (tag, len) in TAGS {
        add_many(client, &format!("SADD {tag}s"), len, |number| format!("{number}{padding}"));
        add_many(client, &format!("ZADD {tag}z"), len, |number| format!("{}.1 {number}{padding}", number % 97));
        add_many(client, &format!("LPUSH {tag}l"), len, |number| format!("{number}{padding}"));
        run(client, &vec![format!("XADD {tag}x * f {padding}"); len].join("; "));
        let script = format!(
            "XGROUP CREATE @x g 0; XREADGROUP GROUP g ann COUNT {} STREAMS @x >; XTRIM @x MAXLEN {}; EXPIRE @z 6000; \
             LMOVE @l @moved RIGHT LEFT; SPOP @s; XADD @empty MAXLEN 0 7-7 f v; \
             EVAL redis.call('rpush',KEYS[1],redis.call('time')[2]) 1 @l",
            len / 2,
            len - 1
        );
        let replies = client.pipeline(script.replace('@', tag).split("; ").map(|line| line.split(' ').collect()));
        assert!(!replies.iter().any(|reply| matches!(reply, Reply::Error(_))), "{:.500}", format!("{replies:?}"));
    }
}

fn read(cluster: &Cluster, node: u16) -> Vec<String> {
    assert_eq!(stopping::ask(cluster, node, "DBSIZE"), Reply::Int(18));
    assert!(matches!(stopping::ask(cluster, node, "TTL {b}z"), Reply::Int(1..=6000)));
    let keys = TAGS.map(|(tag, _)| ["s", "z", "l", "x", "moved", "empty"].map(|name| format!("{tag}{name}")));
    contents(&mut cluster.connect(node), &keys.concat())
}

#[test]
fn a_split_a_crash_of_all_nodes_and_a_restore_keep_every_type() {
    // The split of group 0 must separate the tags.
    let shape = Shape::three().partitions(1).core(&ALL).suspicion("3 s").set_text("node", "durability", "sync");
    let mut cluster = Cluster::start(&shape);
    write(&mut cluster.connect(2));
    let written = read(&cluster, 1);
    until("it is split", || (verb(&cluster, &["partition", "split", "0", "--wait"], 1).0 == 0).then_some(()));
    assert!(read(&cluster, 2) == written, "after the split");

    cluster.kill_together(&ALL);
    start(&mut cluster, &ALL);
    ALL.into_iter().for_each(|node| _ = stopping::ask(&cluster, node, "DBSIZE"));
    assert!(read(&cluster, 3) == written, "after the crash");
    cluster.assert_equal(&ALL);

    let backup = cluster.folder().join("backup");
    assert_eq!(verb(&cluster, &["backup", text(&backup)], 1).0, 0);
    recreate(&mut cluster, &ALL, &backup, "restored");
    assert!(read(&cluster, 1) == written, "after the restore");
    cluster.assert_equal(&ALL);
}

#[test]
fn a_restarted_node_gets_every_type_by_snapshot_while_elements_move() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().set_text("node", "log_memory", "9 MiB"));
    let client = &mut cluster.connect(1);
    write(client);
    // The log no longer reaches back to the collections.
    run(client, &vec![format!("SET filler {}", "v".repeat(100_000)); 120].join("; "));
    until("the log has room", || matches!(ask(client, "DEL filler"), Reply::Int(_)).then_some(()));
    cluster.node_mut(3).kill();
    cluster.node(3).lose_log();
    cluster.node_mut(3).start();
    until("node 3 follows", || {
        run(client, &["LMOVE {b}l {b}moved LEFT LEFT; LMOVE {b}moved {b}l RIGHT RIGHT"; 5].join("; "));
        cluster.try_status(3)?.groups.first().filter(|group| group.state == "following").map(drop)
    });
    cluster.wait_for_member(1, 3);
    cluster.assert_equal(&ALL);
    let written = read(&cluster, 1);
    until("node 3 leads", || {
        run(client, "PARTITION MOVE 0 LEADER 3");
        (cluster.status(3).groups[0].leader == 3).then_some(())
    });
    assert!(read(&cluster, 3) == written);
}

#[test]
fn scans_and_feed_snapshots_list_every_member() {
    let cluster = Cluster::start(&Shape::one());
    let client = &mut cluster.connect(1);
    add_many(client, "SADD s", 3_000, |number| format!("m{number}"));
    add_many(client, "ZADD z", 3_000, |number| format!("1 m{number}"));
    let mut follow = |request: &str, first: &str, is_last: &dyn Fn(&[Reply]) -> bool, cursor_at: usize| {
        let (mut cursor, mut seen) = (first.to_owned(), Vec::new());
        loop {
            let page = ask(client, &request.replace('_', &cursor));
            cursor = show(&items(&page)[cursor_at]);
            seen.extend(show(&items(&page)[2 * cursor_at + 1]).split([' ', '[', ']']).map(str::to_owned));
            if is_last(items(&page)) {
                seen.retain(|word| word.strip_prefix('m').is_some_and(|number| number.parse::<u32>().is_ok()));
                return seen.into_iter().collect::<std::collections::BTreeSet<_>>().len();
            }
        }
    };
    for scan in ["SSCAN s _ COUNT 70", "ZSCAN z _ COUNT 70"] {
        assert_eq!(follow(scan, "0", &|page| page[0] == Reply::bulk("0"), 0), 3_000, "{scan}");
    }
    for feed in ["FEED.READ _ PREFIX s COUNT 70", "FEED.READ _ PREFIX z COUNT 70"] {
        assert_eq!(follow(feed, "SNAPSHOT", &|page| page[5] == Reply::Int(0), 1), 3_000, "{feed}");
    }
}
