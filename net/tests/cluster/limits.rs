//! A request over a limit gets an error that names the limit, and a retry succeeds once there is capacity.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use quorate::client::polling::Client;
use quorate::client::{ClientOptions, Outcome};
use quorate_engine::machine::command::{Command, Op};

use super::daemons::{Cluster, DEADLINE, Shape, until};
use super::resp::{Reply, Resp};

/// Keeps requests pending while the followers are paused: they do not time out, and the leader keeps its quorum.
pub(crate) fn tolerating_pauses(shape: Shape) -> Shape {
    shape.set_text("limits", "request_timeout", "60 s").fixed_lease("5 s")
}

/// A leader and two followers with a small log and small limits on keys and values.
pub(crate) fn small() -> Shape {
    Shape::leader_and_followers().small_log()
}

#[test]
fn a_full_waiting_list_gives_overload_and_the_native_client_retries() {
    let cluster = Cluster::start(&tolerating_pauses(small()).set("limits", "waiters_max", 64));
    let before = cluster.status(1).groups[0].last;
    (2..=3).for_each(|node| cluster.node(node).pause());
    let mut resp = cluster.connect(1);
    // Of 100 writes, 64 wait and the others get `OVERLOAD`. Replies keep their order, so none can be read yet.
    (0..100).for_each(|number| resp.send(&["SET", &format!("r{number}"), "1"]));
    until("the list is full", || (cluster.status(1).groups[0].last >= before + 64).then_some(()));
    overload_and_resume(&cluster, b"1");
    let replies: Vec<Reply> = (0..100).map(|_| resp.receive()).collect();
    let overload = Reply::Error("OVERLOAD 500 the waiting list is full; retry in 500 us".to_owned());
    for (number, reply) in replies.into_iter().enumerate() {
        assert_eq!(reply, if number < 64 { Reply::ok() } else { overload.clone() }, "write {number}");
        let held = Reply::Int(i64::from(number < 64));
        assert_eq!(resp.ask(&["EXISTS", &format!("r{number}")]), held, "a refused write has no effect");
    }
    cluster.assert_equal(&[1, 2, 3]);
}

/// Forwarded without backpressure, these requests would exceed the waiting list of either node.
#[test]
fn a_follower_throttles_long_pipelines_while_the_leader_cannot_commit() {
    const COUNT: usize = 8_000;
    for io in ["auto", "mio"] {
        // A takeover would end the forwarding, and on a busy machine the pause is long.
        let shape = Shape::leader_and_followers().io(&[io; 3]).suspicion("1 min").set("limits", "waiters_max", 9_000);
        // The leader itself runs, because nothing is forwarded over a link that has been silent for half a second.
        let cluster = Cluster::start(&tolerating_pauses(shape.set("cluster", "write_quorum", 3)));
        let (address, mut modest) = (&cluster.resp(2), cluster.connect(2));
        assert_eq!(modest.ask(&["SET", "modest", "1"]), Reply::ok());
        cluster.node(3).pause();
        thread::scope(|scope| {
            let count_up = |key| scope.spawn(move || send_at_once(address, &format!("INCR {key}\r\n").repeat(COUNT)));
            let clients = ["a", "b", "c", "d", "e", "f"].map(count_up);
            let mut in_flight = || {
                assert_eq!(modest.ask(&["PING"]), Reply::Word("PONG".into()));
                crate::admin::scrape(&cluster.admin(2))[r#"quorate_requests_under_way{cpu="0"}"#]
            };
            until("thousands are forwarded", || (in_flight() >= COUNT as f64).then_some(()));
            // The metric is updated only periodically.
            thread::sleep(Duration::from_millis(100));
            assert!(in_flight() < 9_000.0, "{io}: too many were forwarded");
            cluster.node(3).resume();
            let counted: String = (1..=COUNT).map(|number| format!(":{number}\r\n")).collect();
            for client in clients {
                let replies = client.join().unwrap();
                assert!(replies == counted, "{io}: {:?}", replies.lines().find(|reply| reply.starts_with('-')));
            }
        });
    }
}

/// Nothing else wakes the connection: no reply is owed to it.
#[test]
fn a_long_pipeline_is_answered_after_the_client_half_closes() {
    for io in ["auto", "mio"] {
        let cluster = Cluster::start(&Shape::one().io(&[io]));
        let replies = send_at_once(&cluster.resp(1), &"PING\r\n".repeat(30_000));
        assert!(replies == "+PONG\r\n".repeat(30_000), "{io}: {} replies", replies.lines().count());
    }
}

/// Sends requests and the end of the stream; returns all replies.
fn send_at_once(address: &str, requests: &str) -> String {
    let (mut socket, mut replies) = (TcpStream::connect(address).expect("the node is up"), String::new());
    socket.set_read_timeout(Some(DEADLINE)).expect("it is not zero");
    socket.write_all(requests.as_bytes()).expect("the node reads");
    socket.shutdown(Shutdown::Write).expect("it is connected");
    socket.read_to_string(&mut replies).expect("the node answers and closes");
    replies
}

#[test]
fn a_full_log_gives_overload_and_the_native_client_retries() {
    // An eighth of 4 MiB is what a group may have uncommitted: eight of these values.
    let cluster = Cluster::start(&tolerating_pauses(small()));
    (2..=3).for_each(|node| cluster.node(node).pause());
    overload_and_resume(&cluster, &[b'x'; 60 << 10]);
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn a_pipeline_of_large_writes_waits_for_room_in_the_log() {
    let cluster = Cluster::start(&tolerating_pauses(small()));
    let value = "x".repeat(60 << 10);
    for node in [1, 2] {
        let replies = cluster.connect(node).pipeline(std::iter::repeat_n(vec!["SET", "k", &value], 200));
        assert_eq!(replies.iter().find(|reply| **reply != Reply::ok()), None, "through node {node}");
    }
}

/// Writes until the leader answers `OVERLOAD`, and then resumes the followers. Every write must succeed in the end.
fn overload_and_resume(cluster: &Cluster, value: &[u8]) {
    const WRITES: usize = 300;
    let mut client = Client::connect(ClientOptions { window: WRITES, ..cluster.client(1) }).expect("the node is up");
    for key in (0..WRITES).map(|number| format!("n{number}")) {
        client.submit(&Command { value, ..Command::new(Op::Set, key.as_bytes()) }).expect("the window has room");
    }
    let mut done = 0;
    let mut poll = |client: &mut Client| {
        client.poll(|completion| match completion.outcome {
            Outcome::Done { .. } => done += 1,
            other => panic!("{other:?}"),
        });
        done
    };
    let deadline = Instant::now() + DEADLINE;
    while client.overload_count() < 10 {
        assert!(Instant::now() < deadline, "no write got OVERLOAD");
        assert_eq!(poll(&mut client), 0, "a write was acknowledged without a quorum");
        client.wait(Duration::from_millis(10));
    }
    (2..=3).for_each(|node| cluster.node(node).resume());
    while poll(&mut client) < WRITES {
        assert!(Instant::now() < deadline, "{} of {WRITES} writes succeeded", poll(&mut client));
        client.wait(Duration::from_millis(10));
    }
}

#[test]
fn full_memory_gives_oom_until_keys_are_deleted() {
    let cluster = Cluster::start(&small().set_text("node", "memory_max", "1 MiB"));
    let mut resp = cluster.connect(1);
    let value = "x".repeat(10_000);
    let mut count = 0;
    let refusal = until("memory is full", || match resp.ask(&["SET", &format!("k{count}"), &value]) {
        Reply::Word(_) => {
            count += 1;
            assert!(count * value.len() <= 1 << 20, "{count} values exceed the limit");
            None
        }
        reply => Some(reply),
    });
    assert!(count * value.len() > 1 << 19, "OOM after only {count} values");
    assert!(refusal.is_error("OOM"), "{refusal:?}");
    let advice = "of 1048576 bytes in use on this CPU; delete keys or raise memory_max";
    assert!(refusal.error().contains(advice), "{refusal:?}");
    assert_eq!(resp.ask(&["GET", "k0"]), Reply::bulk(&value), "reads are served");
    assert_eq!(resp.ask(&["EXISTS", &format!("k{count}")]), Reply::Int(0), "a refused write has no effect");
    for request in [&["APPEND", "k0", &value][..], &["HSET", "h", "f", &value], &["MSET", "a", &value]] {
        assert!(resp.ask(request).is_error("OOM"), "{request:?}");
    }
    // The same through another node, and for a client that tries again after making room.
    let mut other = cluster.connect(2);
    assert!(other.ask(&["SET", "more", &value]).is_error("OOM"));
    assert_eq!(other.ask(&["DEL", "k0", "k1"]), Reply::Int(2));
    assert_eq!(other.ask(&["SET", "more", &value]), Reply::ok());
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn oversized_requests_are_refused() {
    let cluster = Cluster::start(&Shape::three().small_log());
    keys_and_values_over_their_limit_are_refused_with_the_limit(&cluster);
    the_log_does_not_limit_a_command(&cluster);
}

fn keys_and_values_over_their_limit_are_refused_with_the_limit(cluster: &Cluster) {
    let (key, value) = ("k".repeat(1_025), "v".repeat(65_537));
    let long_key = Reply::Error("ERR key of 1025 bytes is longer than the limit of 1024 (limits.key_max)".to_owned());
    let large = "is larger than the limit of 65536";
    for id in [1, 2] {
        let mut resp = cluster.connect(id);
        for request in
            [&["SET", &key, "v"][..], &["GET", &key], &["INCR", &key], &["HSET", &key, "f", "v"], &["DEL", &key]]
        {
            assert_eq!(resp.ask(request), long_key, "{} through node {id}", request[0]);
        }
        for request in
            [&["SET", "k", &value][..], &["HSET", "h", "f", &value], &["MSET", "k", &value], &["GETSET", "k", &value]]
        {
            let reply = resp.ask(request);
            assert!(reply.error().contains(large), "{} through node {id}: {reply:?}", request[0]);
        }
        // Values that grow beyond the limit.
        let half = "v".repeat(40_000);
        assert_eq!(resp.ask(&["SET", "half", &half]), Reply::ok());
        for request in [&["APPEND", "half", &half][..], &["SETRANGE", "half", "65530", "0123456789"]] {
            let reply = resp.ask(request);
            assert!(reply.error().contains(large), "{} through node {id}: {reply:?}", request[0]);
        }
        assert_eq!(resp.ask(&["STRLEN", "half"]), Reply::Int(40_000), "it is unchanged");
        let (longest_key, largest_value) = (&key[1..], &value[1..]);
        assert_eq!(resp.ask(&["SET", longest_key, largest_value]), Reply::ok(), "at the limit it fits");
        assert_eq!(resp.ask(&["GET", longest_key]), Reply::bulk(largest_value));
    }
}

fn the_log_does_not_limit_a_command(cluster: &Cluster) {
    // Ten values are more than a group may have uncommitted.
    let value = "v".repeat(60_000);
    let names: Vec<String> = (0..10).map(|number| format!("{{t}}{number}")).collect();
    let request: Vec<&str> =
        ["MSET"].into_iter().chain(names.iter().flat_map(|name| [name.as_str(), &value])).collect();
    for id in [1, 2] {
        assert_eq!(cluster.connect(id).ask(&request), Reply::ok(), "through node {id}");
        assert_eq!(cluster.connect(3).ask(&["GETDEL", "{t}9"]), Reply::bulk(&value));
    }
}

#[test]
fn a_client_beyond_the_limit_is_refused() {
    let cluster = Cluster::start(&Shape::one().set("limits", "clients_max", 5));
    // The node notices a closed connection a little later.
    let admit = || {
        until("a client is admitted", || {
            let mut resp = cluster.connect(1);
            let _ = resp.try_send_bytes(b"PING\r\n");
            (resp.try_receive() == Ok(Reply::Word("PONG".to_owned()))).then_some(resp)
        })
    };
    let mut clients: Vec<Resp> = (0..5).map(|_| admit()).collect();
    let mut refused = cluster.connect(1);
    assert_eq!(refused.receive(), Reply::Error("ERR max number of clients reached".to_owned()));
    assert!(refused.is_closed());
    assert_eq!(clients[0].ask(&["SET", "k", "v"]), Reply::ok());
    clients.pop();
    admit();
}
