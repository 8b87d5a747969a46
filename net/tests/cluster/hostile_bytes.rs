//! Malformed input gets a clear error, takes bounded memory and disturbs no other client. The node closes a connection
//! that it can no longer parse.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use quorate::wire::{
    About, Body, BodyLimits, Control, HEADER_BYTES, Hello, RequestHead, Role, Stage, StatusRequest, decode,
    encode_message,
};
use quorate_engine::config::ENTRY_OVERHEAD_BYTES;
use quorate_engine::ids::{CpuId, EntryId, Epoch, GroupId, Incarnation, LogIndex, NodeId};
use quorate_engine::machine::command::{Command, Op, push_item};
use quorate_engine::message::{Ack, Append, Message, StreamId};
use quorate_engine::replication::comparison::Note;
use quorate_engine::time::Instant;

use super::daemons::{Cluster, DEADLINE, Shape, until};
use super::large_replies::{ask_for_many, receive_values, send_gets};
use super::rebalancing::Stop;
use super::resp::{Reply, Resp};

/// Runs `work` while another client of node 1 writes and reads without an error. Bounds the growth of that node's peak memory.
fn beside_a_bystander(cluster: &Cluster, growth_bytes_max: u64, work: impl FnOnce()) {
    let before = cluster.node(1).memory_bytes("VmHWM");
    let (rounds, is_over, mut resp) = (AtomicU64::new(0), AtomicBool::new(false), cluster.connect(1));
    thread::scope(|scope| {
        let _stop = Stop(&is_over);
        let bystander = scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                let value = rounds.load(Ordering::Relaxed).to_string();
                assert_eq!(resp.ask(&["SET", "bystander", &value]), Reply::ok());
                assert_eq!(resp.ask(&["GET", "bystander"]), Reply::bulk(&value));
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
        let advance = || {
            let target = rounds.load(Ordering::Relaxed) + 10;
            until("the bystander makes progress", || {
                assert!(!bystander.is_finished(), "the bystander has failed");
                (rounds.load(Ordering::Relaxed) >= target).then_some(())
            });
        };
        advance();
        work();
        advance();
    });
    let growth = cluster.node(1).memory_bytes("VmHWM").saturating_sub(before);
    assert!(growth <= growth_bytes_max, "the node grew by {growth} bytes");
    cluster.assert_equal(&[1, 2, 3]);
}

/// The cases come in the order of their memory bounds, so that no earlier peak hides much of a later one.
#[test]
fn clients_that_send_bad_bytes_disturb_no_other() {
    for io in TRANSPORTS {
        let cluster = Cluster::start(&Shape::leader_and_followers().io(&[io; 3]).patient());
        large_requests_are_refused_without_being_buffered(&cluster);
        resp_errors_are_answered_and_only_unparsable_connections_closed(&cluster);
        malformed_frames_are_refused_at_the_native_listener(&cluster);
        many_arguments_are_executed(&cluster);
    }
}

/// After a protocol error a connection stays open until it has its earlier replies, and may get messages meanwhile.
#[test]
fn no_input_is_parsed_after_a_protocol_error_while_replies_are_pending() {
    for io in TRANSPORTS {
        let cluster = Cluster::start(&super::limits::tolerating_pauses(Shape::leader_and_followers().io(&[io; 3])));
        let (mut broken, mut other) = (cluster.connect(1), cluster.connect(1));
        broken.ask(&["HELLO", "3"]);
        broken.ask(&["SUBSCRIBE", "alerts"]);
        // The reply to `WAIT` is pending for as long as this follower is paused.
        cluster.node(3).pause();
        assert_eq!(broken.ask(&["SET", "k", "1"]), Reply::ok());
        broken.send(&["WAIT", "2", "60000"]);
        broken.send_bytes(b"SET \"ab");
        thread::sleep(Duration::from_millis(50));
        broken.send_bytes(b"c\r\n");
        // More than the socket buffers hold.
        let (text, count) = ("x".repeat(1 << 20), 24);
        (0..count).for_each(|_| assert_eq!(other.ask(&["PUBLISH", "alerts", &text]), Reply::Int(1)));
        (0..count).for_each(|_| drop(broken.receive()));
        // The output has drained, and the client sends more.
        for _ in 0..20 {
            let _ = broken.try_send_bytes(b"x");
            thread::sleep(Duration::from_millis(10));
            assert_eq!(other.ask(&["GET", "k"]), Reply::bulk("1"));
        }
        cluster.node(3).resume();
        assert_eq!(broken.receive(), Reply::Int(2));
        assert_eq!(broken.receive(), Reply::Error("ERR Protocol error: unbalanced quotes in request".to_owned()));
        assert!(broken.is_closed());
    }
}

fn resp_errors_are_answered_and_only_unparsable_connections_closed(cluster: &Cluster) {
    let inline = [&b"SET k "[..], &vec![b'x'; 1 << 20], b"\r\n"].concat();
    let mut many = b"*2000000\r\n".to_vec();
    (0..100_000).for_each(|_| many.extend_from_slice(b"$1\r\nx\r\n"));
    let protocol_errors: [(&[u8], &str); 11] = [
        (b"*abc\r\n", "invalid multibulk length"),
        (b"*1000000000\r\n", "invalid multibulk length: 1000000000 arguments, at most 1048576 (limits.arguments_max)"),
        (&many, "invalid multibulk length: 2000000 arguments, at most 1048576 (limits.arguments_max)"),
        (b"*99999999999999999999999\r\n", "invalid multibulk length"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$600000000\r\n", "invalid bulk length"),
        (b"*1\r\n$99999999999999999999\r\n", "invalid bulk length"),
        (b"*2\r\n$3\r\nGET\r\n:5\r\n", "expected '$', got ':'"),
        (b"*1\r\n$4\r\nPINGxx", "expected CRLF after 4 bytes of bulk string"),
        (&inline, "too big inline request"),
        (b"SET k \"abc\r\n", "unbalanced quotes in request"),
    ];
    let command_errors = [
        ("\x16\x03\x01\x02\x00\x01\r\n", "ERR unknown command '\x16\x03\x01\x02\x00\x01', with args beginning with:"),
        ("NOSUCH a b\r\n", "ERR unknown command 'NOSUCH', with args beginning with: 'a' 'b'"),
        ("*0\r\nGET\r\n", "ERR wrong number of arguments for 'get' command"),
        ("*2\r\n$3\r\nSET\r\n$1\r\nk\r\n", "ERR wrong number of arguments for 'set' command"),
    ];
    beside_a_bystander(cluster, 32 << 20, || {
        for (bytes, expected) in protocol_errors {
            let mut resp = cluster.connect(1);
            // The node may close the connection before everything is sent.
            let _ = resp.try_send_bytes(bytes);
            assert_eq!(resp.receive().error(), format!("ERR Protocol error: {expected}"));
            assert!(resp.is_closed(), "{expected}");
        }
        for (request, expected) in command_errors {
            let mut resp = cluster.connect(1);
            resp.send_bytes(request.as_bytes());
            assert_eq!(resp.receive().error().trim_end(), expected);
            assert_eq!(resp.ask(&["PING"]), Reply::Word("PONG".to_owned()), "{expected}");
        }
        // The body of a cross-protocol request from a browser is not executed.
        let mut resp = cluster.connect(1);
        resp.send_bytes(b"POST / HTTP/1.1\r\nHost: quorate\r\n\r\nSET bystander evil\r\n");
        assert!(resp.is_closed());
    });
}

fn large_requests_are_refused_without_being_buffered(cluster: &Cluster) {
    beside_a_bystander(cluster, 16 << 20, || {
        // An argument of 64 MiB is discarded as it arrives, and the connection stays usable.
        let mut resp = cluster.connect(1);
        let (count, piece) = (64, vec![b'x'; 1 << 20]);
        resp.send_bytes(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n", count * piece.len()).as_bytes());
        (0..count).for_each(|_| resp.send_bytes(&piece));
        resp.send_bytes(b"\r\n");
        let expected = "ERR argument of 67108864 bytes is larger than the limit of 1048576 bytes (limits.value_max)";
        assert_eq!(resp.receive(), Reply::Error(expected.to_owned()));
        assert_eq!(resp.ask(&["EXISTS", "k"]), Reply::Int(0));

        // Two hundred connections that begin a request and do not end it.
        let idle = (0..200).map(|_| cluster.connect(1)).map(|mut resp| {
            resp.send_bytes(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1000000\r\n");
            resp.send_bytes(&piece[..20 << 10]);
            resp
        });
        let idle: Vec<Resp> = idle.collect();
        assert_eq!(resp.ask(&["PING"]), Reply::Word("PONG".to_owned()));
        drop(idle);
    });
}

fn many_arguments_are_executed(cluster: &Cluster) {
    // Each slot is a log entry and a part of the reply.
    beside_a_bystander(cluster, 128 << 20, || {
        let mut resp = cluster.connect(1);
        let names: Vec<String> = (0..65_534).map(|number| format!("n{number}")).collect();
        let request: Vec<&str> = ["DEL"].into_iter().chain(names.iter().map(String::as_str)).collect();
        assert_eq!(resp.ask(&request), Reply::Int(0));
    });
}

#[test]
fn a_client_that_does_not_read_costs_no_more_than_its_limit() {
    TRANSPORTS.into_iter().for_each(do_not_read);
}

fn do_not_read(io: &'static str) {
    let cluster = Cluster::start(&Shape::leader_and_followers().io(&[io; 3]).set_text("limits", "output_max", "4 MiB"));
    let large = "x".repeat(1 << 20);
    assert_eq!(cluster.connect(1).ask(&["SET", "large", &large]), Reply::ok());
    beside_a_bystander(&cluster, 96 << 20, || {
        // The client requests 128 MiB, and at first reads nothing.
        let (mut resp, mut other) = (cluster.connect(1), cluster.connect(1));
        send_gets(&mut resp, "large", 128);
        (0..100).for_each(|_| assert_eq!(other.ask(&["PING"]), Reply::Word("PONG".to_owned())));
        receive_values(&mut resp, &large, 128);
        ask_for_many(&mut resp, "large", &large);

        // A subscriber cannot be throttled, so it is disconnected.
        let mut subscriber = cluster.connect(1);
        subscriber.ask(&["SUBSCRIBE", "flood"]);
        let mut publish = |message: &str| other.ask(&["PUBLISH", "flood", message]);
        (0..128).find(|_| publish(&large) == Reply::Int(0));
        until("the subscriber is disconnected", || (publish("x") == Reply::Int(0)).then_some(()));
    });
}

/// Sends bytes to a native-protocol listener, and returns the text of its last `Reject` frame, or an empty string.
/// Panics if the connection stays open.
fn refusal(address: &str, pieces: &[&[u8]], after: Option<Shutdown>) -> String {
    let mut stream = TcpStream::connect(address).expect("the node listens");
    stream.set_read_timeout(Some(DEADLINE)).expect("not zero");
    for piece in pieces {
        // It may have been closed after the first of them.
        let _ = stream.write_all(piece);
    }
    if let Some(how) = after {
        stream.shutdown(how).expect("it is connected");
    }
    let mut bytes = Vec::new();
    if let Err(error) = stream.read_to_end(&mut bytes) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "it is not closed: {error}");
    }
    let (mut text, mut rest, mut stage) = (String::new(), &bytes[..], Stage::Answering);
    while !rest.is_empty() {
        let limits = BodyLimits::DEFAULT;
        // The control listener sends other frames after its welcome.
        let decoded = decode(rest, stage, &limits).or_else(|_| decode(rest, Stage::Core, &limits));
        let (frame, length) = decoded.expect("a node sends whole frames");
        match frame.body {
            Body::Reject(reject) => reject.text.clone_into(&mut text),
            Body::Welcome(_) => stage = Stage::Peer,
            _ => {}
        }
        rest = &rest[length..];
    }
    text
}

fn assert_refusals(address: &str, cases: &[(&[&[u8]], &str)]) {
    for (pieces, expected) in cases {
        let text = refusal(address, pieces, None);
        assert!(text.contains(expected), "{text:?} is not {expected:?}");
    }
}

fn encoded(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(&mut bytes);
    bytes
}

fn with(mut bytes: Vec<u8>, at: usize, change: &[u8]) -> Vec<u8> {
    bytes[at..at + change.len()].copy_from_slice(change);
    bytes
}

fn request(command: &Command<'_>) -> Vec<u8> {
    let about = About { group: GroupId(0), epoch: Epoch(0) };
    encoded(|out| RequestHead { number: 1, ..RequestHead::default() }.encode(out, about, command))
}

fn malformed_frames_are_refused_at_the_native_listener(cluster: &Cluster) {
    let hello = encoded(|out| Hello::client("", b"").encode(out));
    let set = request(&Command { value: b"evil", ..Command::new(Op::Set, b"bystander") });
    let status = encoded(|out| StatusRequest { number: 1 }.encode(out));
    let last = hello.len() - 1;
    let damaged_set = with(set.clone(), set.len() - 1, b"?");
    let many = u32::MAX.to_le_bytes();
    // The input, and the expected refusal.
    let cases: [(&[&[u8]], &str); 14] = [
        (&[b"GET / HTTP/1.1\r\n\r\n"], "not the native protocol: expected magic 0x545251a7"),
        (&[b"*1\r\n$4\r\nPING\r\n"], "not the native protocol"),
        (&[&with(hello.clone(), VERSION_AT, &[9, 0])], "the peer uses wire version 9 but this build uses 1"),
        (&[&with(hello.clone(), CRC_AT, b"abcd")], "checksum mismatch in a Hello frame"),
        (&[&with(hello.clone(), last, b"?")], "checksum mismatch in a Hello frame"),
        (&[&with(hello.clone(), KIND_AT, &[200, 0])], "unknown kind of frame: 200"),
        (&[&with(hello.clone(), LENGTH_AT, &many)], "a Hello frame of 4294967295 bytes is longer than 1024"),
        (&[&set], "unexpected Request frame at connection stage Greeting"),
        (&[&hello, &hello], "unexpected Hello frame at connection stage Client"),
        (&[&hello, &damaged_set], "checksum mismatch in a Request frame"),
        (
            &[&hello, &with(set.clone(), LENGTH_AT, &many)],
            "a Request frame of 4294967295 bytes is longer than 33619968",
        ),
        (&[&hello, &with(status.clone(), LENGTH_AT, &[65])], "a Status frame of 65 bytes is longer than 64"),
        (&[&hello, &encoded(|out| push_append(out, 1))], "unexpected Append frame at connection stage Client"),
        (&[&hello, b"\r\n\r\n"], "not the native protocol"),
    ];
    beside_a_bystander(cluster, 32 << 20, || {
        assert_refusals(&cluster.native(1), &cases);
        // A truncated frame gets no error and has no effect.
        for cut in [1, HEADER_BYTES - 1, HEADER_BYTES, set.len() - 1] {
            let pieces = [&hello[..], &set[..cut]];
            assert_eq!(refusal(&cluster.native(1), &pieces, Some(Shutdown::Write)), "");
        }
        let peer = encoded(|out| peer_hello(cluster, 2, 7).encode(out));
        let text = refusal(&cluster.native(1), &[&peer], None);
        assert!(text.starts_with("nodes connect to port "), "{text}");
    });
}

fn push_append(out: &mut Vec<u8>, epoch: u64) {
    let append = Append {
        stream: StreamId::LIVE,
        prev: EntryId { epoch: Epoch(0), index: LogIndex(0) },
        commit: LogIndex(0),
        sent: Instant(1),
        entries: &[],
    };
    encode_message(out, About { group: GroupId(0), epoch: Epoch(epoch) }, &Message::Append(append));
}

/// Returns a peer's handshake, which is valid if `fingerprint` is.
fn peer_hello(cluster: &Cluster, node: u16, fingerprint: u64) -> Hello<'_> {
    Hello {
        cluster: cluster.name(),
        identity: converse(cluster, b"", |body| if let Body::Welcome(it) = body { Some(it.identity()) } else { None }),
        role: Role::Peer,
        node: NodeId(node),
        incarnation: Incarnation(99),
        cpu: CpuId(0),
        cpu_count: 1,
        partitions: 1,
        replicas: 3,
        write_quorum: 2,
        fingerprint,
        password: b"",
    }
}

/// Sends a client's handshake and `more`, and reads frames until `find` returns a value.
fn converse<T>(cluster: &Cluster, more: &[u8], mut find: impl FnMut(&Body<'_>) -> Option<T>) -> T {
    let mut stream = TcpStream::connect(cluster.native(1)).expect("the node listens");
    stream.set_read_timeout(Some(DEADLINE)).expect("not zero");
    stream.write_all(&encoded(|out| Hello::client("", b"").encode(out))).expect("it reads");
    stream.write_all(more).expect("it reads");
    let mut bytes = Vec::new();
    let mut stage = Stage::Answering;
    loop {
        let mut piece = [0; 4096];
        let count = stream.read(&mut piece).expect("it answers");
        assert!(count > 0, "it closes");
        bytes.extend_from_slice(&piece[..count]);
        while let Ok((frame, length)) = decode(&bytes, stage, &BodyLimits::DEFAULT) {
            if let Some(found) = find(&frame.body) {
                return found;
            }
            stage = Stage::Server;
            bytes.drain(..length);
        }
    }
}

/// Asks a node for the digest of its settings, as any client may.
fn fingerprint(cluster: &Cluster) -> u64 {
    converse(cluster, b"", |body| if let Body::Welcome(welcome) = body { Some(welcome.fingerprint) } else { None })
}

#[test]
fn a_command_that_fits_a_frame_and_no_entry_is_refused() {
    // The only group's log is so large that the limit on uncommitted bytes does not apply first.
    let cluster = Cluster::start(&Shape::one().partitions(1).set_text("node", "log_memory", "144 MiB"));
    // Four of the longest keys and values, which fit the log of any node.
    let limit = 4 * ((64 << 10) + (1 << 20) + ENTRY_OVERHEAD_BYTES);
    let mut items = Vec::new();
    // Too many keys for a large entry.
    for _ in 0..900_001 {
        push_item(&mut items, b"{t}0");
        push_item(&mut items, b"x");
    }
    let command = Command { value: &items, ..Command::new(Op::SetMany, b"") };
    let len = command.encoded_len();
    let text = converse(&cluster, &request(&command), |body| match body {
        Body::Refusal(refusal) => Some(refusal.text.to_owned()),
        Body::Reply(_) => Some("done".to_owned()),
        _ => None,
    });
    let expected = format!("ERR command of {len} bytes is larger than the limit of {limit} for one log entry");
    assert!(text.starts_with(&expected), "{text}");
    assert_eq!(cluster.connect(1).ask(&["EXISTS", "{t}0"]), Reply::Int(0));
}

/// Starts a cluster whose node 4 holds no group and is down, so that a test can connect in its name.
fn without_node_4(io: &'static str) -> Cluster {
    // With more partitions, node 4 would hold some.
    let mut cluster =
        Cluster::start(&Shape::three().partitions(1).cpus(&[1; 4]).io(&[io; 4]).set("cluster", "replicas", 3));
    cluster.node_mut(4).kill();
    cluster
}

#[test]
fn malformed_frames_are_refused_at_the_peer_listener() {
    TRANSPORTS.into_iter().for_each(send_frames_to_the_peer_listener);
}

fn send_frames_to_the_peer_listener(io: &'static str) {
    let cluster = without_node_4(io);
    let right = fingerprint(&cluster);
    let greet = |node: u16, fingerprint: u64| encoded(|out| peer_hello(&cluster, node, fingerprint).encode(out));
    let other = encoded(|out| Hello { cluster: "other", ..peer_hello(&cluster, 4, right) }.encode(out));
    let client = encoded(|out| Hello::client("", b"").encode(out));
    let hello = greet(4, right);
    let append = encoded(|out| push_append(out, 1));
    let long = u32::to_le_bytes((1 << 30) + 1);
    let set = request(&Command { value: b"evil", ..Command::new(Op::Set, b"bystander") });
    let cases: [(&[&[u8]], &str); 11] = [
        (&[b"SSH-2.0-x\r\n"], "not the native protocol"),
        (&[&client], "clients connect to port "),
        (&[&other], "this node belongs to cluster"),
        (&[&greet(1, right)], "this is node 1 itself: two nodes have the same node.id"),
        (&[&greet(77, right)], "node 77 is not in the member list of node 1"),
        (&[&greet(4, right ^ 1)], "node 4 differs from node 1 in one of: core = true on nodes [1, 2, 3]"),
        (&[&hello, &hello], "unexpected Hello frame at connection stage Peer"),
        (&[&hello, &with(append.clone(), CRC_AT, b"abcd")], "checksum mismatch in a Append frame"),
        (
            &[&hello, &with(append.clone(), LENGTH_AT, &long)],
            "a Append frame of 1073741825 bytes is longer than 1073741824",
        ),
        (&[&hello, &with(append.clone(), VERSION_AT, &[2])], "wire version 2"),
        (&[&hello, &with(set.clone(), set.len() - 1, b"?")], "checksum mismatch in a Request frame"),
    ];
    beside_a_bystander(&cluster, 32 << 20, || {
        assert_refusals(&cluster.peer_of_cpu(1, 0), &cases);
        // Valid frames from a node that is not a member change nothing.
        let state = Note { applied: LogIndex(1), digest: 1 };
        let ack = Ack { stream: StreamId::LIVE, matched: LogIndex(1 << 40), sent: Instant(1 << 60), state };
        let mut forged = encoded(|out| push_append(out, 1));
        push_append(&mut forged, 1 << 40);
        encode_message(&mut forged, About { group: GroupId(0), epoch: Epoch(1) }, &Message::Ack(ack));
        encode_message(&mut forged, About { group: GroupId(500), epoch: Epoch(1) }, &Message::Ack(ack));
        for id in [1, 2] {
            refusal(&cluster.peer_of_cpu(id, 0), &[&hello, &forged], Some(Shutdown::Write));
        }
    });
    let groups = [1, 2, 3].map(|id| cluster.status(id).groups[0].clone());
    assert!(groups.iter().all(|group| group.epoch == 1 && group.commit < 1 << 40), "{groups:?}");
}

#[test]
fn malformed_frames_are_refused_at_the_control_listener() {
    let cluster = without_node_4("auto");
    let right = fingerprint(&cluster);
    let greet = |node: u16, fingerprint: u64| {
        encoded(|out| Hello { role: Role::Control, ..peer_hello(&cluster, node, fingerprint) }.encode(out))
    };
    let control = |json: &str| encoded(|out| Control { json }.encode(out));
    let peer = encoded(|out| peer_hello(&cluster, 4, right).encode(out));
    let (hello, deep) = (greet(4, right), "[".repeat(100_000));
    let misunderstood = "a control frame that this version does not understand";
    let cases: [(&[&[u8]], &str); 10] = [
        (&[b"GET / HTTP/1.1\r\n"], "not the native protocol"),
        (&[&peer], "replication connections use port "),
        (&[&greet(1, right)], "this is node 1 itself: two nodes have the same node.id"),
        (&[&greet(4, right ^ 1)], "core = true on nodes [1, 2, 3]"),
        (&[&hello, &hello], "unexpected Hello frame at connection stage Core"),
        (&[&hello, &control("")], misunderstood),
        (&[&hello, &control(&deep)], misunderstood),
        (&[&hello, &control(r#"{"Register":{"nonce":-1}}"#)], misunderstood),
        (&[&hello, &control(r#"{"Era":{"number":2,"stores":{},"start":null,"restored_from":[]}}"#)], misunderstood),
        (&[&hello, &with(control("{}"), CRC_AT, b"abcd")], "checksum mismatch in a Control frame"),
    ];
    beside_a_bystander(&cluster, 32 << 20, || {
        assert_refusals(&cluster.control(1), &cases);
        // A version 1 node is disconnected, and its next handshake gets the reason.
        for outdated in [r#"{"Register":{"nonce":1}}"#, r#"{"Store":{"number":7,"place":"Joining"}}"#] {
            assert_eq!(refusal(&cluster.control(1), &[&hello, &control(outdated)], None), "");
            let text = refusal(&cluster.control(1), &[&hello], None);
            assert!(text.contains("requires feature version 7"), "{text:?}");
        }
        // Valid messages in the name of another node, or from an unregistered incarnation, change nothing.
        let other = r#"{"node":1,"incarnation":1}"#;
        let unregistered = r#"{"node":4,"incarnation":99}"#;
        let report = r#""turns":[],"without_quorum":[0],"silent":[1,2,3],"clock_ns":18446744073709551615"#;
        for message in [
            format!(r#"{{"Heartbeat":{{"from":{other},{report}}}}}"#),
            format!(r#"{{"Heartbeat":{{"from":{unregistered},{report}}}}}"#),
            format!(r#"{{"Ask":{{"from":{other},"group":0,"ask":{{"Renew":{{"epoch":1}}}}}}}}"#),
            format!(r#"{{"Ask":{{"from":{unregistered},"group":0,"ask":{{"Renew":{{"epoch":1}}}}}}}}"#),
            format!(r#"{{"Ask":{{"from":{unregistered},"group":77,"ask":{{"Activate":{{"epoch":9}}}}}}}}"#),
            r#"{"Store":{"supported":7,"number":7,"place":"Joining"}}"#.to_owned(),
            r#"{"Store":{"supported":7,"number":7,"place":{"Restoring":{"number":9,"restored_from":0}}}}"#.to_owned(),
            r#"{"Era":{"number":1,"stores":{"4":7},"start":null,"restored_from":[]}}"#.to_owned(),
        ] {
            for id in [1, 2, 3] {
                let text = refusal(&cluster.control(id), &[&hello, &control(&message)], Some(Shutdown::Write));
                assert_eq!(text, "", "{message}");
            }
        }
    });
    let groups = [1, 2, 3].map(|id| cluster.status(id).groups[0].clone());
    assert!(groups.iter().all(|group| group.epoch == 1 && group.leader == 1), "{groups:?}");
}

/// `auto` is io_uring where the kernel grants it.
const TRANSPORTS: [&str; 2] = ["auto", "mio"];

const CRC_AT: usize = 4;
const VERSION_AT: usize = 8;
const KIND_AT: usize = 10;
const LENGTH_AT: usize = 12;

/// If the first node forwarded these, the next would treat them as a protocol error and close the connection.
#[test]
fn out_of_range_names_and_numbers_are_refused_by_the_first_node() {
    // A TCP connection would also be closed if a node on a busy machine left its window full for too long.
    let cluster = Cluster::start(&Shape::three().cpus(&[2, 2, 2]).partitions(8).unix_sockets().patient());
    let [key, holder] = [1025, 129].map(|length| "x".repeat(length));
    for node in [1, 2, 3] {
        for number in 0..8 {
            let mut client = cluster.connect(node);
            let key = format!("{number}{key}");
            for request in [
                &["WAITLIST.SUBMIT", &key, "id", "payload", "NEED", "1"][..],
                &["LEASE", "KEEPALIVE", &holder],
                &["CLIENT", "TOKEN", &format!("{number}-1-9223372036854775807")],
            ] {
                assert!(client.ask(request).is_error("ERR"), "{:?}", &request[..2]);
            }
            assert_eq!(client.ask(&["SET", &number.to_string(), "1"]), Reply::ok());
        }
        // The largest request, in an envelope.
        let mut client = cluster.connect(node);
        let value = "x".repeat((1 << 20) - 64);
        let id = "1-".to_owned() + &"n".repeat(62);
        assert_eq!(client.ask(&["REQUEST.ID", &id]), Reply::ok());
        let names: Vec<String> = (0..16).map(|number| format!("{{large}}:{number}")).collect();
        let request: Vec<&str> =
            ["MSET"].into_iter().chain(names.iter().flat_map(|name| [&name[..], &value[..]])).collect();
        // It may be too large for the log.
        client.ask(&request);
        assert_eq!(client.ask(&["PING"]), Reply::Word("PONG".to_owned()));
    }
    for node in [1, 2, 3] {
        assert!(!cluster.node(node).log().contains("connection to node lost"), "{}", cluster.node(node).log());
    }
}
