//! A bound on a command's size does not change its answer: it does everything, returns a part that Redis allows, or fails.

use quorate_engine::config::Config;
use quorate_engine::machine::collections::{ELEMENTS_MAX, following};
use quorate_engine::machine::command::Command;
use quorate_engine::machine::extension::Encoded;
use quorate_engine::machine::extension::transaction::Transaction;
use quorate_engine::testing::cluster::{Cluster, End};
use quorate_engine::testing::collections::{claim, command, texts};

use super::rules::run;
use crate::support::{assert_starts, config, encoded, warm};

const TOO_LONG: &str = "ERR the reply would be too long";

fn start(answer_bytes_max: usize) -> Cluster {
    warm(Config { answer_bytes_max, value_bytes_max: 32 << 10, ..config() })
}

fn answer(cluster: &mut Cluster, request: Command<'_>) -> Vec<u8> {
    let token = cluster.submit(request);
    cluster.run_for(20);
    cluster.check();
    let Some(End::Done(_, answer)) = cluster.end(token) else { panic!("{:?}", cluster.end(token)) };
    answer.clone()
}

/// Returns the short strings of a reply, such as keys and ids.
fn names(cluster: &mut Cluster, line: &str) -> Vec<String> {
    texts(&answer(cluster, command(line).command())).into_iter().filter(|text| (2..20).contains(&text.len())).collect()
}

/// Runs a command `count` times, with its number in place of `#` and 20 kB in place of `_`.
fn repeat(cluster: &mut Cluster, count: usize, line: &str) {
    for number in 1..=count {
        let line = line.replace('#', &number.to_string()).replace('_', &"v".repeat(20_000));
        let token = cluster.submit(command(&line).command());
        cluster.run_for(2);
        cluster.assert_done(token);
    }
}

fn ids(count: usize) -> Vec<String> {
    (1..=count).map(|number| format!("{number}-0")).collect()
}

fn transaction(lines: &[&str]) -> Encoded {
    let mut transaction = Transaction::default();
    lines.iter().for_each(|line| transaction.push(&command(line).command()));
    transaction.build()
}

/// Has the consumer `dead` read 100 entries of 20 kB.
fn with_backlog(answer_bytes_max: usize) -> Cluster {
    let mut cluster = start(answer_bytes_max);
    assert_eq!(run(&mut cluster, "xgroup|create s g 0 MKSTREAM"), "OK");
    repeat(&mut cluster, 100, "xadd s # f _");
    while !names(&mut cluster, "xreadgroup GROUP g dead STREAMS s >").is_empty() {}
    cluster
}

#[test]
fn xclaim_claims_every_entry() {
    let mut cluster = with_backlog(32 << 20);
    assert_eq!(names(&mut cluster, &format!("xclaim s g heir 0 {}", ids(100).join(" "))), ids(100));
    assert_eq!(run(&mut cluster, "xgroup|delconsumer s g dead"), "0");
}

#[test]
fn xclaim_does_nothing_if_its_reply_would_not_fit() {
    let (mut cluster, all) = (with_backlog(1 << 20), ids(100).join(" "));
    assert_starts(&run(&mut cluster, &format!("xclaim s g heir 0 {all} LASTID 200")), TOO_LONG);
    let groups = "[{name: g, consumers: 1, pending: 100, last-delivered-id: 100-0, entries-read: 100, lag: 0}]";
    assert_eq!(run(&mut cluster, "xinfo|groups s"), groups);
    // Only what it would return counts.
    assert_eq!(run(&mut cluster, &format!("xclaim s g heir 3600000 {all}")), "[]");
    assert_eq!(names(&mut cluster, &format!("xclaim s g heir 0 {all} JUSTID")), ids(100));
    assert_eq!(run(&mut cluster, "xgroup|delconsumer s g dead"), "0");
}

#[test]
fn xclaim_takes_more_than_10000_ids() {
    let (mut cluster, all) = (start(32 << 20), ids(10_001));
    let adds: Vec<String> = all.iter().map(|id| format!("xadd s {id} f v")).collect();
    answer(&mut cluster, transaction(&adds.iter().map(String::as_str).collect::<Vec<_>>()).command());
    assert_eq!(run(&mut cluster, "xgroup|create s g $"), "OK");
    assert_eq!(names(&mut cluster, &format!("xclaim s g heir 0 {} FORCE JUSTID", all.join(" "))), all);
}

#[test]
fn busy_streams_leave_room_for_a_later_one() {
    let mut cluster = start(1 << 20);
    for (key, count) in [("{m}a", 60), ("{m}b", 60), ("{m}c", 1)] {
        assert_eq!(run(&mut cluster, &format!("xgroup|create {key} g 0 MKSTREAM")), "OK");
        repeat(&mut cluster, count, &format!("xadd {key} # f _"));
    }
    for (head, id) in [("xreadgroup GROUP g w", ">"), ("xreadgroup GROUP g w", "0"), ("xread", "0")] {
        let found = names(&mut cluster, &format!("{head} COUNT 100 STREAMS {{m}}a {{m}}b {{m}}c {id} {id} {id}"));
        let streams: Vec<&[String]> = found.split(|name| name.starts_with('{')).skip(1).collect();
        let [first, second, last] = streams[..] else { panic!("{head} {id}: {found:?}") };
        assert!(first.len() > 1 && first.len().abs_diff(second.len()) <= 1, "{head} {id}: {found:?}");
        assert_eq!([first, second, last], [&ids(first.len())[..], &ids(second.len())[..], &ids(1)[..]]);
    }
}

#[test]
fn xreadgroup_leaves_new_entries_for_later_if_one_entry_of_each_stream_does_not_fit() {
    let mut cluster = start(50_000);
    repeat(&mut cluster, 3, "xgroup|create {m}# g 0 MKSTREAM");
    repeat(&mut cluster, 3, "xadd {m}# 1 f _");
    let read = "xreadgroup GROUP g w STREAMS {m}1 {m}2 {m}3";
    assert_eq!(names(&mut cluster, &format!("{read} > > >")), ["{m}1", "1-0", "{m}2", "1-0"]);
    assert_eq!(names(&mut cluster, &format!("{read} > > >")), ["{m}3", "1-0"]);
    // A stream that is left out of this reply would seem to have nothing pending.
    let reply = run(&mut cluster, &format!("{read} 0 0 0"));
    assert!(reply.contains("nothing was done"), "{reply}");
}

#[test]
fn a_blocking_xreadgroup_delivers_what_its_receipt_can_hold() {
    let (mut cluster, mut count) = (start(32 << 20), 0);
    repeat(&mut cluster, 20, "xgroup|create {m}# g 0 MKSTREAM");
    repeat(&mut cluster, 20, "xadd {m}# 1 f _");
    let keys: Vec<_> = (1..=20).map(|number| format!("{{m}}{number}")).collect();
    let read = command(&format!("xreadgroup GROUP g w BLOCK 0 STREAMS {}{}", keys.join(" "), " >".repeat(20)));
    for number in 1..=20 {
        count += popped_count(&mut cluster, Command::check(&claim(&read, number)).expect("a valid command"));
    }
    assert_eq!(count, 20);
}

#[test]
fn a_reader_that_has_fallen_behind_catches_up() {
    let (mut cluster, mut seen) = (start(100_000), Vec::<String>::new());
    repeat(&mut cluster, 20, "xadd s # f _");
    while seen.len() < 20 {
        let found = names(&mut cluster, &format!("xread STREAMS s {}", seen.last().map_or("0", String::as_str)));
        assert!(!found.is_empty());
        seen.extend(found);
    }
    assert_eq!(seen, ids(20));
    assert_eq!(names(&mut cluster, "xread STREAMS s 16"), ids(20)[16..], "what fits is returned whole");
}

#[test]
fn xread_returns_a_part_in_a_transaction() {
    let mut cluster = start(100_000);
    repeat(&mut cluster, 20, "xadd s # f _");
    let reply = answer(&mut cluster, transaction(&["xadd s 21 f v", "xread STREAMS s 0"]).command());
    let reply = String::from_utf8_lossy(&reply);
    assert!(reply.contains("2-0") && !reply.contains("3-0"));
}

/// Returns how many of the elements from [`repeat`] a request answers.
fn popped_count(cluster: &mut Cluster, request: Command<'_>) -> usize {
    let reply = answer(cluster, request);
    reply.split(|byte| *byte != b'v').filter(|run| run.len() >= 20_000).count()
}

#[test]
fn a_pop_takes_its_whole_count_or_what_fits() {
    for (fill, len, pops) in [
        ("rpush k #_", "llen k", &["lpop k", "rpop k", "lmpop 1 k LEFT COUNT", "blmpop 0 1 k RIGHT COUNT"][..]),
        ("zadd k # #_", "zcard k", &["zpopmin k", "zpopmax k", "zmpop 1 k MIN COUNT", "bzmpop 0 1 k MAX COUNT"]),
        ("sadd k #_", "scard k", &["spop k"]),
    ] {
        let mut cluster = start(500_000);
        for pop in pops {
            repeat(&mut cluster, 15, fill);
            for (count, taken, left) in [(15, 12, "3"), (1_000_000, 3, "0")] {
                assert_eq!(popped_count(&mut cluster, command(&format!("{pop} {count}")).command()), taken, "{pop}");
                assert_eq!(run(&mut cluster, len), left, "{pop}");
            }
        }
    }
}

#[test]
fn a_pop_takes_one_element_that_exceeds_its_limit() {
    let mut cluster = start(36_000);
    repeat(&mut cluster, 3, "rpush k _");
    for pop in ["lpop k 3", "lmpop 1 k LEFT COUNT 3"] {
        assert_eq!(popped_count(&mut cluster, command(pop).command()), 1, "{pop}");
    }
}

#[test]
fn a_blocking_pop_takes_what_its_receipt_can_hold() {
    let mut cluster = start(32 << 20);
    repeat(&mut cluster, 100, "rpush k _");
    let request = claim(&command("blmpop 0 1 k LEFT COUNT 100"), 1);
    let count = popped_count(&mut cluster, Command::check(&request).expect("a valid command"));
    assert!((1..100).contains(&count), "{count}");
    assert_eq!(run(&mut cluster, "llen k"), (100 - count).to_string());
}

#[test]
fn the_pops_of_a_transaction_share_the_room() {
    let mut cluster = start(500_000);
    repeat(&mut cluster, 40, "rpush k _");
    assert_eq!(popped_count(&mut cluster, transaction(&["lpop k 10", "lpop k 1"]).command()), 7);
    // The leader evaluates these, and each takes half of the room that is left.
    assert_eq!(popped_count(&mut cluster, transaction(&["lmpop 1 k LEFT COUNT 40"; 3]).command()), 12 + 6 + 3);
    assert_eq!(run(&mut cluster, "llen k"), "12");
}

#[test]
fn a_command_on_one_key_takes_150000_arguments() {
    let (mut cluster, many) = (start(32 << 20), ids(150_000).join(" "));
    let delete = command(&format!("xdel s {many}"));
    assert!(command(&format!("sunion {many}")).command().validate().is_err());
    for id in ["1", "150000", "150001"] {
        run(&mut cluster, &format!("xadd s {id} f v"));
    }
    answer(&mut cluster, Command::check(&encoded(delete.command())).expect("a valid command"));
    assert_eq!(names(&mut cluster, "xrange s - +"), ["150001-0"]);
}

#[test]
#[ignore = "slow; `.ci/run` runs it"]
fn a_pop_takes_more_elements_than_one_step() {
    let (mut cluster, count) = (start(32 << 20), ELEMENTS_MAX + 1);
    for pop in ["lpop k", "lmpop 1 k LEFT COUNT"] {
        answer(&mut cluster, command(&format!("rpush k {}", ids(count).join(" "))).command());
        assert!(names(&mut cluster, &format!("{pop} {count}")) == ids(count), "{pop}");
        assert_eq!(run(&mut cluster, "llen k"), "0");
    }
    for (fill, pop, len, left) in [
        ("rpush k", "blmpop 0 1 k LEFT COUNT", "llen k", count - 65_000),
        ("sadd s", "spop s", "scard s", count - 100_000),
    ] {
        answer(&mut cluster, command(&format!("{fill} {}", ids(count).join(" "))).command());
        answer(&mut cluster, command(&format!("{pop} {count}")).command());
        assert_eq!(run(&mut cluster, len), left.to_string());
    }
}

#[test]
fn a_stream_has_an_identity() {
    let mut cluster = start(1 << 20);
    answer(&mut cluster, Command { time: 1, ..command("xadd s 1 f v").command() });
    let reply = answer(&mut cluster, following::request(b"s", "0", b"", std::time::Duration::ZERO).command());
    // The mark follows the heads of the array and of its first string.
    assert_eq!(reply[6], 24);
}

#[test]
fn a_follower_gets_as_many_entries_as_fit_in_half_a_reply() {
    let batch_len = |answer_bytes_max| {
        let mut cluster = start(answer_bytes_max);
        for first in (1..=3_000).step_by(100) {
            let lines: Vec<String> = (first..first + 100).map(|id| format!("xadd s {id} f value")).collect();
            answer(&mut cluster, transaction(&Vec::from_iter(lines.iter().map(String::as_str))).command());
        }
        let reply = answer(&mut cluster, following::request(b"s", "0", b"", std::time::Duration::ZERO).command());
        assert!(reply.len() <= answer_bytes_max / 2);
        texts(&reply).iter().filter(|text| *text == "value").count()
    };
    assert_eq!(batch_len(32 << 20), 3_000);
    assert!((100..3_000).contains(&batch_len(64 << 10)));
}
