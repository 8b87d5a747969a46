//! Work that occupies a CPU or a disk for longer than the suspicion time deposes no leader. Other requests wait for it.

use crate::consistent_core::start_with_slow_syncs;
use crate::daemons::{Cluster, Shape, quorate};
use crate::operator::wait_for_reply;
use crate::resp::{Reply, Resp};

const ALL: [u16; 3] = [1, 2, 3];
const MEMBERS: usize = 1_000_000;
const BATCH_LEN: usize = 1_000;

/// Three nodes with the default failure detection. Their one leader does not follow its clients, so only a failure changes the epoch.
fn shape() -> Shape {
    Shape::leader_and_followers().suspicion("150 ms").patient().set_text("limits", "script_time", "30 ms")
}

/// Sends `request` through a follower, while another client writes, also just afterwards, when the followers apply it.
fn ask_unnoticed(cluster: &Cluster, request: &[&str]) -> Reply {
    let leadership = || ALL.map(|node| cluster.status(node).groups.first().map(|group| (group.epoch, group.leader)));
    let (before, mut client, mut other) = (leadership(), cluster.connect(2), cluster.connect(3));
    // The events give the reason for a takeover.
    let context =
        || format!("during {}: {:?}", request[0], quorate().args(["events", "--connect", &cluster.resp(1)]).output());
    let reply = std::thread::scope(|scope| {
        let asking = scope.spawn(|| client.ask(request));
        let mut writes_left = 20;
        while writes_left > 0 {
            writes_left -= i32::from(asking.is_finished());
            assert_eq!(other.ask(&["SET", "other", "1"]), Reply::ok(), "{}", context());
        }
        asking.join().expect("it gets a reply")
    });
    cluster.assert_equal(&ALL);
    assert_eq!(leadership(), before, "{}", context());
    reply
}

fn fill(client: &mut Resp) {
    for first in (0..MEMBERS).step_by(BATCH_LEN) {
        let numbers: Vec<String> = (first..first + BATCH_LEN).map(|number| number.to_string()).collect();
        let pairs = numbers.iter().flat_map(|number| [number.as_str(); 2]);
        let request: Vec<&str> = ["ZADD", "large"].into_iter().chain(pairs).collect();
        assert_eq!(client.ask(&request), count(BATCH_LEN));
    }
}

/// Writes one entry that is larger than a ring. Returns its keys.
fn set_many_keys(cluster: &Cluster) -> Vec<String> {
    let keys: Vec<String> = (0..200_000).map(|number| format!("{{t}}{number}")).collect();
    let value = "v".repeat(80);
    let pairs = keys.iter().flat_map(|key| [key.as_str(), value.as_str()]);
    assert_eq!(ask_unnoticed(cluster, &["MSET"].into_iter().chain(pairs).collect::<Vec<_>>()), Reply::ok());
    keys
}

fn count(count: usize) -> Reply {
    Reply::Int(count.try_into().expect("it is small"))
}

#[test]
#[ignore = "needs the machine to itself; the CI step `defaults` runs it"]
fn large_removals_cause_no_failover() {
    let cluster = Cluster::start(&shape());
    for (request, expected) in [
        ("ZREMRANGEBYSCORE large 100000 +inf", count(MEMBERS - 100_000)),
        ("DEL large", count(1)),
        ("FLUSHALL", Reply::ok()),
    ] {
        let mut client = cluster.connect(1);
        client.ask(&["DEL", "large"]);
        fill(&mut client);
        assert_eq!(ask_unnoticed(&cluster, &request.split(' ').collect::<Vec<_>>()), expected);
    }
}

#[test]
#[ignore = "needs the machine to itself; the CI step `defaults` runs it"]
fn large_writes_cause_no_failover() {
    let cluster = Cluster::start(&shape());
    fill(&mut cluster.connect(1));
    for request in ["ZUNIONSTORE {large}union 1 large", "ZRANGESTORE {large}range large 0 -1"] {
        assert_eq!(ask_unnoticed(&cluster, &request.split(' ').collect::<Vec<_>>()), count(MEMBERS));
    }
    let keys = set_many_keys(&cluster);
    let delete: Vec<&str> = ["DEL"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    assert_eq!(ask_unnoticed(&cluster, &delete), count(keys.len()));
}

/// The core's only store is on the fast disk, so a failover would be quick.
#[test]
#[ignore = "needs the machine to itself; the CI step `defaults` runs it"]
fn long_syncs_of_followers_cause_no_failover() {
    let Some((cluster, switch)) = start_with_slow_syncs(&shape().core(&[1]), [0, 600, 600]) else { return };
    wait_for_reply(&mut cluster.connect(2), "SET other 1", &Reply::ok());
    cluster.assert_equal(&ALL);
    std::fs::write(switch, "").unwrap();
    set_many_keys(&cluster);
}

/// Each script is one straight line of operators on strings of 8 MiB.
#[test]
#[ignore = "needs the machine to itself; the CI step `defaults` runs it"]
fn operators_on_huge_strings_are_aborted_without_a_failover() {
    let cluster = Cluster::start(&shape());
    let strings = format!("local a = '1111111111111111' {} local b, x = a .. '2' ", "a = a .. a ".repeat(19));
    for statement in ["x=a+b ", "x=a<b ", "x=a..b ", "for i=a,0 do end "] {
        let script = format!("{strings}{}", statement.repeat(240_000 / statement.len()));
        let reply = ask_unnoticed(&cluster, &["EVAL", &script, "1", "key"]);
        assert!(reply.error().contains("the script exceeded"), "{statement}: {reply:?}");
    }
}
