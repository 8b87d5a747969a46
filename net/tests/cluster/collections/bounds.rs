//! Commands whose replies reach a size limit, also when they block, in transactions and in scripts.

use crate::daemons::{Cluster, Shape, until};
use crate::redis_tools::{info, items};
use crate::resp::{Reply, Resp};
use crate::transactions::{check, run, show};

/// Runs a command `count` times, with its number in place of `#` and 20 kB in place of `_`.
fn repeat(client: &mut Resp, count: usize, line: &str) {
    for number in 1..=count {
        let reply = client.ask_line(&line.replace('#', &number.to_string()).replace('_', &"v".repeat(20_000)));
        assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
    }
}

fn ids(count: usize) -> Vec<String> {
    (1..=count).map(|number| format!("{number}-0")).collect()
}

fn ids_in(entries: &Reply) -> Vec<String> {
    items(entries).iter().map(|entry| show(&items(entry)[0])).collect()
}

#[derive(Clone, Copy, Debug)]
enum Way {
    Alone,
    ReadTransaction,
    WriteTransaction,
    Script,
}

const WAYS: [Way; 4] = [Way::Alone, Way::ReadTransaction, Way::WriteTransaction, Way::Script];

/// Runs a command on keys with the tag `m`.
fn ask(client: &mut Resp, way: Way, line: &str) -> Reply {
    let other = match way {
        Way::Alone => return client.ask_line(line),
        Way::Script => return client.ask_line(&format!("EVAL return(redis.pcall(unpack(ARGV))) 1 {{m}} {line}")),
        Way::ReadTransaction => "GET {m}n",
        Way::WriteTransaction => "INCR {m}n",
    };
    let replies = client.pipeline(["MULTI", other, line, "EXEC"].into_iter().map(|line| line.split(' ').collect()));
    items(&replies[3])[1].clone()
}

#[test]
fn an_heir_claims_every_entry_of_a_dead_consumer() {
    let cluster = Cluster::start(&Shape::three());
    let client = &mut cluster.connect(2);
    check(client, &[("XGROUP CREATE {m}s g 0 MKSTREAM", "OK")]);
    repeat(client, 100, "XADD {m}s # f _");
    while client.ask_line("XREADGROUP GROUP g 0 STREAMS {m}s >") != Reply::Nil {}
    for (dead, way) in WAYS.into_iter().enumerate() {
        let claimed = ask(client, way, &format!("XCLAIM {{m}}s g {} 0 {}", dead + 1, ids(100).join(" ")));
        assert_eq!(ids_in(&claimed), ids(100), "{way:?}");
        check(client, &[(&format!("XGROUP DELCONSUMER {{m}}s g {dead}"), "0")]);
    }
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn every_stream_is_in_a_reply_that_cannot_hold_all_entries() {
    let cluster = Cluster::start(&Shape::one().set_text("limits", "output_max", "2 MiB"));
    let client = &mut cluster.connect(1);
    for (key, count) in [("{m}a", 120), ("{m}b", 120), ("{m}c", 1)] {
        repeat(client, count, &format!("XADD {key} # f _"));
    }
    let blocking = [(Way::Alone, "BLOCK 1000 ")];
    for (group, (way, block)) in WAYS.map(|way| (way, "")).into_iter().chain(blocking).enumerate() {
        for key in ["{m}a", "{m}b", "{m}c"] {
            check(client, &[(&format!("XGROUP CREATE {key} {group} 0"), "OK")]);
        }
        let of_group = format!("XREADGROUP GROUP {group} w COUNT 100");
        // A script's call may read 4 MiB, and its own reply must fit too.
        let plain = if matches!(way, Way::Script) { of_group.as_str() } else { "XREAD" };
        for (head, id) in [(of_group.as_str(), ">"), (of_group.as_str(), "0"), (plain, "0")] {
            let reply = ask(client, way, &format!("{head} {block}STREAMS {{m}}a {{m}}b {{m}}c {id} {id} {id}"));
            let found: Vec<_> = items(&reply).iter().map(|stream| ids_in(&items(stream)[1])).collect();
            assert_eq!(found.len(), 3, "{way:?} {head} {id}");
            assert!(found.iter().all(|it| !it.is_empty() && *it == ids(it.len())), "{way:?} {head} {id}: {found:?}");
        }
    }
    let count_first = "return(#redis.call('xread','streams',KEYS[1],KEYS[2],0,0)[1][2])";
    assert!(matches!(client.ask(&["EVAL", count_first, "2", "{m}a", "{m}b"]), Reply::Int(1..120)));
}

#[test]
fn a_blocked_reader_catches_up_with_a_burst_that_exceeds_a_reply() {
    let cluster = Cluster::start(&Shape::one().set_text("limits", "output_max", "2 MiB"));
    let [mut reader, mut writer] = [1, 1].map(|node| cluster.connect(node));
    repeat(&mut writer, 150, "XADD {m}burst # f _");
    reader.send(&["XREAD", "BLOCK", "0", "STREAMS", "{m}ticks", "0"]);
    until("the reader is blocked", || (info(&mut writer, "blocked_clients") == "1").then_some(()));
    check(&mut writer, &[("RENAME {m}burst {m}ticks", "OK")]);
    let entries = |reply: Reply| ids_in(&items(&items(&reply)[0])[1]);
    let mut seen = entries(reader.receive());
    while seen.len() < 150 {
        seen.extend(entries(reader.ask(&["XREAD", "BLOCK", "1000", "STREAMS", "{m}ticks", &seen[seen.len() - 1]])));
    }
    assert_eq!(seen, ids(150));
    check(&mut writer, &[(&format!("XDEL {{m}}ticks {}; XLEN {{m}}ticks", ids(150_000).join(" ")), "150 0")]);
}

#[test]
fn a_loop_of_pops_drains_a_key_that_exceeds_a_reply() {
    let cluster = Cluster::start(&Shape::one().set_text("limits", "output_max", "2 MiB"));
    let client = &mut cluster.connect(1);
    for way in WAYS {
        for pop in ["LPOP {m}k 60", "LMPOP 1 {m}k LEFT COUNT 60", "BLMPOP 1 1 {m}k LEFT COUNT 60", "SPOP {m}k 60"] {
            repeat(client, 60, if pop.starts_with("SPOP") { "SADD {m}k #_" } else { "RPUSH {m}k _" });
            let mut left = 60;
            while left > 0 {
                let reply = ask(client, way, pop);
                let count = items(if pop.contains("COUNT") { &items(&reply)[1] } else { &reply }).len();
                assert!((1..60).contains(&count), "{way:?} {pop}: {count}");
                left -= count;
            }
            assert_eq!(run(client, "EXISTS {m}k"), "0");
        }
    }
}

#[test]
fn a_range_of_a_change_stream_is_whole_or_fails() {
    // The log of group 0 must have every key.
    let cluster = Cluster::start(&Shape::three().partitions(1).set_text("limits", "output_max", "2 MiB"));
    let client = &mut cluster.connect(1);
    repeat(client, 50, "SET some:# _");
    repeat(client, 70, "SET other:# _");
    let keys_in = |reply: &Reply| items(reply).iter().map(|it| show(&items(&items(it)[1])[3])).collect::<Vec<_>>();
    let expected: Vec<_> = (1..=50).map(|number| format!("some:{number}")).collect();
    cluster.assert_equal(&[1, 2, 3]);
    for node in [1, 2, 3] {
        let lines = ["XRANGE log:0:some: - +", "XRANGE log:0:some: - + COUNT 40", "XRANGE log:0 - +", "PING"];
        let replies = cluster.connect(node).pipeline(lines.into_iter().map(|line| line.split(' ').collect()));
        assert_eq!(keys_in(&replies[0]), expected);
        assert_eq!(keys_in(&replies[1]), expected[..40]);
        assert!(replies[2].error().contains("limits.output_max"));
        assert_eq!(show(&replies[3]), "PONG");
    }
}
