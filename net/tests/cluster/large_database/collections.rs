//! A stream and a sorted set that only memory limits.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::time::{Duration, Instant};

use super::{JOINER, assert_failures, group_at, succeed, wait_for_members};
use crate::backup::{recreate, text};
use crate::daemons::{Cluster, Shape, until};
use crate::operator::retry_cli;
use crate::resp::{Reply, Resp, push_request};

const ALL: [u16; 3] = [1, 2, 3];
/// Each has 1 KiB.
const ENTRY_COUNT: usize = 1 << 20;
const MEMBER_COUNT: usize = 5_000_000;

/// Sends a command for each number, `depth` at a time. Returns how long it has waited for the replies.
fn send(client: &mut Resp, numbers: Range<usize>, depth: usize, line: impl Fn(usize) -> String) -> Duration {
    let mut waited = Duration::ZERO;
    for first in numbers.clone().step_by(depth) {
        let (batch, mut bytes) = (first..numbers.end.min(first + depth), Vec::new());
        for number in batch.clone() {
            push_request(&mut bytes, &line(number).split(' ').collect::<Vec<_>>());
        }
        let began = Instant::now();
        client.send_bytes(&bytes);
        for number in batch {
            let reply = client.receive();
            assert!(!matches!(reply, Reply::Error(_)), "{number}: {reply:?}");
        }
        waited += began.elapsed();
    }
    waited
}

fn add_entry(number: usize) -> String {
    format!("XADD ticks {}-0 book {}", number + 1, format!("{number:016}").repeat(64))
}

fn scored(number: usize) -> String {
    format!("{} player:{number}", number * 7919 % MEMBER_COUNT)
}

fn add_members(hundred: usize) -> String {
    format!("ZADD board {}", (hundred * 100..hundred * 100 + 100).map(scored).collect::<Vec<_>>().join(" "))
}

/// Grows both keys by these tenths of their final sizes. Returns the times of the last writes, and of reads.
fn grow(client: &mut Resp, tenths: [usize; 2]) -> [Duration; 4] {
    const TIMED: usize = 50_000;
    let [entries, members] = [ENTRY_COUNT, MEMBER_COUNT].map(|all| all * tenths[0] / 10..all * tenths[1] / 10);
    send(client, entries.start..entries.end - TIMED, 500, add_entry);
    send(client, members.start / 100..(members.end - TIMED) / 100, 20, add_members);
    [
        send(client, entries.end - TIMED..entries.end, 16, add_entry),
        send(client, members.end - TIMED..members.end, 16, |number| format!("ZADD board {}", scored(number))),
        send(client, 0..TIMED, 16, |number| format!("XRANGE ticks {} + COUNT 10", number * 7919 % entries.end)),
        send(client, 0..TIMED, 16, |number| {
            let first = number * 7919 % members.end;
            format!("ZRANGE board {first} {}", first + 9)
        }),
    ]
}

fn hash_reply(reply: &Reply, hasher: &mut DefaultHasher) {
    if let Reply::Array(parts) = reply {
        parts.iter().for_each(|part| hash_reply(part, hasher));
    } else {
        let Reply::Bulk(bytes) = reply else { panic!("{reply:?}") };
        bytes.hash(hasher);
    }
}

/// Reads every entry and member, and returns their hash.
fn contents(cluster: &Cluster, node: u16, board: &str) -> u64 {
    let (mut client, mut hasher) =
        (until("it listens", || Resp::try_connect(&cluster.standalone(node))), DefaultHasher::new());
    until("the group serves", || matches!(client.ask(&["XLEN", "ticks"]), Reply::Int(_)).then_some(()));
    let entries = (1..=ENTRY_COUNT).step_by(1000).map(|first| format!("XRANGE ticks {first} + COUNT 1000"));
    let members =
        (0..MEMBER_COUNT).step_by(5000).map(|first| format!("ZRANGE {board} {first} {} WITHSCORES", first + 4999));
    for line in entries.chain(members) {
        hash_reply(&client.ask(&line.split(' ').collect::<Vec<_>>()), &mut hasher);
    }
    hasher.finish()
}

#[test]
fn a_stream_outgrows_64_mib_and_large_keys_are_renamed_and_copied() {
    let cluster = Cluster::start(&Shape::three().patient().standalone());
    let (mut client, book) = (Resp::connect(&cluster.standalone(1)), "x".repeat(1 << 19));
    send(&mut client, 0..132, 1, |_| format!("XADD ticks * book {book}"));
    send(&mut client, 0..400, 4, add_members);
    send(&mut client, 0..400, 4, |hundred| add_members(hundred).replace("ZADD board", "HSET names"));
    for (key, length, len) in [("ticks", "XLEN", 132), ("board", "ZCARD", 40_000), ("names", "HLEN", 40_000)] {
        assert_eq!(client.ask(&["EXPIRE", key, "86400"]), Reply::Int(1));
        assert_eq!(client.ask(&["RENAME", key, "live"]), Reply::ok());
        assert_eq!(client.ask(&["EXISTS", key]), Reply::Int(0));
        assert_eq!(client.ask(&[length, "live"]), Reply::Int(len));
        assert_eq!(client.ask(&["PERSIST", "live"]), Reply::Int(1));
    }
    assert_eq!(client.ask(&["COPY", "live", "names"]), Reply::Int(1));
    assert_eq!(client.ask(&["HDEL", "names", "0"]), Reply::Int(1));
    assert_eq!(client.ask(&["HGET", "live", "0"]), Reply::bulk("player:0"));
    cluster.assert_equal(&ALL);
}

#[test]
#[ignore = "takes minutes and 8 GB; the CI step `applications` runs it"]
fn a_stream_of_1_gib_and_five_million_members_fail_over_move_and_are_restored() {
    let shape = Shape::three().defaults().standalone().core(&ALL).joiners(1).set("balance", "auto", false);
    let mut cluster = Cluster::start(&shape);
    let first = wait_for_members(&cluster, 1, &ALL);
    let (group, killed) = (first.group, first.leader);
    let (entry, other) = (killed % 3 + 1, (killed + 1) % 3 + 1);
    let mut client = Resp::connect(&cluster.standalone(killed));
    let [tenth, whole] = [[0, 1], [1, 10]].map(|tenths| grow(&mut client, tenths));
    for ((name, tenth), whole) in ["XADD", "ZADD", "XRANGE", "ZRANGE"].into_iter().zip(tenth).zip(whole) {
        println!("{name}: {whole:.2?} to {tenth:.2?} at a tenth: {:.2}", whole.div_duration_f64(tenth));
    }
    let expected = contents(&cluster, killed, "board");
    println!("RENAME: {:.1?}", send(&mut client, 0..1, 1, |_| "RENAME board live".to_owned()));

    cluster.node_mut(killed).kill();
    until("another node leads", || group_at(&cluster, entry).filter(|it| ![0, killed].contains(&it.leader)));
    cluster.node(killed).lose_log();
    cluster.node_mut(killed).start();
    assert_eq!(contents(&cluster, entry, "live"), expected, "after the failover");
    wait_for_members(&cluster, entry, &ALL);
    retry_cli(&cluster, entry, &format!("partition move {group} --leader {killed} --wait"));

    cluster.node_mut(JOINER).start_with(&[]);
    retry_cli(&cluster, entry, &format!("partition move {group} --from {other} --to {JOINER}"));
    assert_eq!(contents(&cluster, killed, "live"), expected, "after the rejoin");
    wait_for_members(&cluster, entry, &[entry, killed, JOINER]);
    retry_cli(&cluster, entry, &format!("partition move {group} --leader {JOINER} --wait"));
    retry_cli(&cluster, entry, &format!("partition split {group} --wait"));
    assert_eq!(contents(&cluster, entry, "live"), expected, "after the move and the split");

    let backup = cluster.folder().join("backup");
    succeed(&cluster, entry, &["backup", text(&backup)]);
    let mut client = Resp::connect(&cluster.standalone(entry));
    for line in ["XTRIM ticks MAXLEN 10", "DEL live"] {
        println!("{line}: {:.1?}", send(&mut client, 0..1, 1, |_| line.to_owned()));
    }
    assert_failures(&cluster, entry, &[killed]);
    cluster.node_mut(JOINER).kill();
    recreate(&mut cluster, &ALL, &backup, "restored");
    assert_eq!(contents(&cluster, 1, "live"), expected, "after the restore");
}

#[test]
#[ignore = "takes minutes and 2 GB; the CI step `applications` runs it"]
fn a_stream_of_1_gib_and_five_million_members_survive_checkpoints_and_crashes() {
    let mut cluster = Cluster::start(&Shape::one().defaults().standalone().set_text("node", "durability", "sync"));
    let mut client = Resp::connect(&cluster.standalone(1));
    send(&mut client, 0..ENTRY_COUNT, 500, add_entry);
    send(&mut client, 0..MEMBER_COUNT / 100, 20, add_members);
    // A log of more than twice the data is replaced by a checkpoint.
    let filler = format!("SET filler {}", "x".repeat(1 << 19));
    send(&mut client, 0..6000, 1, |_| filler.clone());
    let expected = contents(&cluster, 1, "board");
    assert_eq!(client.ask(&["RENAME", "board", "live"]), Reply::ok());
    cluster.node_mut(1).kill();
    cluster.node_mut(1).start();
    assert_eq!(contents(&cluster, 1, "live"), expected);
}
