//! One database of five million keys, and so one slot, at the default timeouts.

mod collections;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use quorate::report::GroupEntry;
use quorate_engine::slots::slot_of;

use crate::backup::text;
use crate::daemons::{Cluster, Shape, until};
use crate::membership::verb;
use crate::operator::retry_cli;
use crate::rebalancing::Stop;
use crate::resp::{Reply, Resp, push_request};

const KEY_COUNT: usize = 5_000_000;
const KEYS_PER_REQUEST: usize = 100;
const KEYS_PER_PIPELINE: usize = 5_000;
/// One key in so many has a time to live.
const EXPIRING_ONE_IN: usize = 10;
const JOINER: u16 = 4;

fn key(number: usize) -> String {
    format!("key:{number}")
}

fn load(client: &mut Resp) {
    for first in (0..KEY_COUNT).step_by(KEYS_PER_PIPELINE) {
        let keys: Vec<String> = (first..first + KEYS_PER_PIPELINE).map(key).collect();
        let (mut bytes, mut count) = (Vec::new(), 0);
        for part in keys.chunks(KEYS_PER_REQUEST) {
            let (expiring, lasting) = part.split_at(KEYS_PER_REQUEST / EXPIRING_ONE_IN);
            let pairs = lasting.iter().flat_map(|key| [key.as_str(); 2]);
            push_request(&mut bytes, &["MSET"].into_iter().chain(pairs).collect::<Vec<_>>());
            for key in expiring.iter().map(String::as_str) {
                push_request(&mut bytes, &["SET", key, key, "EX", "86400"]);
            }
            count += 1 + expiring.len();
        }
        client.send_bytes(&bytes);
        (0..count).for_each(|_| assert_eq!(client.receive(), Reply::ok(), "from key {first}"));
    }
}

/// Counts, and reads a loaded key each time, until it is stopped. No request may fail.
fn count_and_read(address: &str, is_stopped: &AtomicBool) {
    let mut client = Resp::connect(address);
    for count in (1_i64..).take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
        let key = key(usize::try_from(count).expect("positive") * 7919 % KEY_COUNT);
        let replies = client.pipeline([vec!["INCR", "counter"], vec!["GET", key.as_str()]].into_iter());
        assert_eq!(replies, [Reply::Int(count), Reply::bulk(&key)]);
    }
}

/// Returns the database's group as a node sees it.
fn group_at(cluster: &Cluster, node: u16) -> Option<GroupEntry> {
    let slot = slot_of(b"db0").0;
    cluster.try_status(node)?.groups.into_iter().find(|group| (group.slots[0]..=group.slots[1]).contains(&slot))
}

/// Waits until `node` sees these members, all up to date, under a leader that serves. Returns that leader's view.
fn wait_for_members(cluster: &Cluster, node: u16, members: &[u16]) -> GroupEntry {
    until(&format!("the group has the members {members:?}"), || {
        let leader = Some(group_at(cluster, node)?.leader).filter(|leader| members.contains(leader))?;
        let group = group_at(cluster, leader)?;
        let is_whole = group.learners.is_empty() && group.lost.is_empty() && group.catching_up.is_empty();
        let has_all = members.iter().all(|member| group.members.contains(member));
        (group.state == "serving" && is_whole && has_all && group.members.len() == members.len()).then_some(group)
    })
}

fn succeed(cluster: &Cluster, node: u16, arguments: &[&str]) -> String {
    let began = Instant::now();
    let (code, output) = verb(cluster, arguments, node);
    assert_eq!(code, 0, "{arguments:?}: {output}");
    println!("{arguments:?}: {:.1?}", began.elapsed());
    output
}

/// Asserts that the core has found only these nodes down, and has replaced no other leader unasked.
fn assert_failures(cluster: &Cluster, node: u16, failed: &[u16]) {
    let events = succeed(cluster, node, &["events"]);
    let is_expected = |line: &str| failed.iter().any(|node| line.contains(&format!("={node}.")));
    let is_failure = |line: &&str| {
        line.contains(" node_down ") || (line.contains(" takeover_began ") && !line.contains("reason=leader_moved"))
    };
    let is_unexpected = |line: &&str| !line.split(" to=").next().is_some_and(is_expected);
    let unexpected: Vec<&str> = events.lines().filter(is_failure).filter(is_unexpected).collect();
    assert!(unexpected.is_empty(), "{unexpected:#?}");
}

#[test]
#[ignore = "takes minutes and 4 GB; the CI step `applications` runs it"]
fn five_million_keys_fail_over_move_and_are_backed_up_without_a_further_takeover() {
    let shape = Shape::three().defaults().standalone().core(&[1, 2, 3]).joiners(1).set("balance", "auto", false);
    let mut cluster = Cluster::start(&shape);
    let first = wait_for_members(&cluster, 1, &[1, 2, 3]);
    let (group, killed) = (first.group, first.leader);
    let (entry, other) = (killed % 3 + 1, (killed + 1) % 3 + 1);
    let began = Instant::now();
    load(&mut Resp::connect(&cluster.standalone(killed)));
    println!("load: {:.1?}", began.elapsed());
    assert_failures(&cluster, entry, &[]);

    let (address, is_stopped) = (cluster.standalone(entry), AtomicBool::new(false));
    let backup = cluster.folder().join("backup");
    thread::scope(|scope| {
        let _stop = Stop(&is_stopped);
        scope.spawn(|| count_and_read(&address, &is_stopped));

        let began = Instant::now();
        cluster.node_mut(killed).kill();
        until("another node leads", || group_at(&cluster, entry).filter(|it| ![0, killed].contains(&it.leader)));
        println!("failover: {:.1?}", began.elapsed());
        cluster.node(killed).lose_log();
        cluster.node_mut(killed).start();
        wait_for_members(&cluster, entry, &[1, 2, 3]);
        println!("copy to the restarted node: {:.1?}", began.elapsed());

        let began = Instant::now();
        cluster.node_mut(JOINER).start_with(&[]);
        // It is refused until the new node has reported its memory.
        retry_cli(&cluster, entry, &format!("partition move {group} --from {other} --to {JOINER}"));
        wait_for_members(&cluster, entry, &[entry, killed, JOINER]);
        retry_cli(&cluster, entry, &format!("partition move {group} --leader {JOINER} --wait"));
        println!("move: {:.1?}", began.elapsed());

        let output = succeed(&cluster, entry, &["backup", text(&backup)]);
        assert!(output.starts_with("backed up 5,000,001 keys"), "{output}");
    });

    let members = [entry, killed, JOINER];
    assert_eq!(wait_for_members(&cluster, entry, &members).leader, JOINER);
    let states = until("the replicas have applied the same entries", || {
        let groups: Vec<GroupEntry> = members.iter().map(|node| group_at(&cluster, *node)).collect::<Option<_>>()?;
        let is_even = groups.iter().all(|it| it.digest_index == groups[0].digest_index && it.applied == it.commit);
        is_even.then_some(groups)
    });
    assert!(states.iter().all(|it| it.digest == states[0].digest && it.keys == states[0].keys), "{states:?}");
    assert_eq!(Resp::connect(&address).ask(&["DBSIZE"]), Reply::Int(5_000_001));
    assert_failures(&cluster, entry, &[killed]);
}
