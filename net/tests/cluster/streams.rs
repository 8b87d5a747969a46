//! Changes in log order: as streams without gaps, and as key events.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use super::daemons::{Cluster, Shape, until};
use super::leases::text;
use super::resp::{Reply, Resp, push_request};

/// One change: its id, and its fields by name.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Change {
    id: String,
    fields: Vec<(String, String)>,
}

impl Change {
    fn read(change: &Reply) -> Self {
        let Reply::Array(parts) = change else { panic!("{change:?}") };
        let (Reply::Bulk(id), Reply::Array(fields)) = (&parts[0], &parts[1]) else { panic!("{change:?}") };
        let fields = fields.as_chunks::<2>().0.iter().map(|pair| (text(&pair[0]), text(&pair[1]))).collect();
        Self { id: String::from_utf8_lossy(id).into_owned(), fields }
    }

    fn field(&self, name: &str) -> &str {
        self.fields.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value)
    }
}

/// Reads a stream after an id, in RESP2. Returns nothing if nothing changes for a second.
fn read(resp: &mut Resp, name: &str, after: &str) -> Result<Vec<Change>, String> {
    match resp.ask(&["XREAD", "COUNT", "100", "BLOCK", "1000", "STREAMS", name, after]) {
        Reply::Nil => Ok(Vec::new()),
        Reply::Array(streams) => {
            let [Reply::Array(stream)] = &streams[..] else { panic!("{streams:?}") };
            assert_eq!(stream[0], Reply::bulk(name));
            let Reply::Array(changes) = &stream[1] else { panic!("{stream:?}") };
            Ok(changes.iter().map(Change::read).collect())
        }
        other => Err(other.error().to_owned()),
    }
}

/// Writes rising numbers to a key across failovers, until `is_over`; returns the acknowledged ones.
fn count_up(addresses: Vec<String>, last: &Arc<AtomicU64>, is_over: &Arc<AtomicBool>) -> thread::JoinHandle<Vec<u64>> {
    let (last, is_over) = (Arc::clone(last), Arc::clone(is_over));
    thread::spawn(move || {
        let (mut acknowledged, mut resp) = (Vec::new(), None);
        for number in 1.. {
            if is_over.load(Ordering::Relaxed) {
                break;
            }
            let mut addresses = addresses.iter().cycle().skip(usize::try_from(number % 2).expect("0 or 1"));
            let open = resp.get_or_insert_with(|| {
                until("a node listens", || Resp::try_connect(addresses.next().expect("there is no end")))
            });
            open.send(&["SET", "match:1", &number.to_string()]);
            match open.try_receive() {
                Ok(reply) if reply == Reply::ok() => {
                    acknowledged.push(number);
                    last.store(number, Ordering::Relaxed);
                }
                Ok(_) => thread::sleep(Duration::from_millis(1)),
                Err(_) => resp = None,
            }
        }
        acknowledged
    })
}

/// Reads the changes of the key, at one node after another.
#[derive(Debug)]
struct Reader {
    values: Vec<u64>,
    after: String,
}

impl Reader {
    /// Reads at a node up to this number or a later one.
    fn follow(&mut self, cluster: &Cluster, node: u16, number: u64) {
        let mut resp = cluster.connect(node);
        until(&format!("{number} arrives"), || {
            // A node that is behind returns an error, and is asked again.
            for change in read(&mut resp, "log:0:match:", &self.after).unwrap_or_default() {
                assert_eq!((change.field("event"), change.field("key")), ("set", "match:1"));
                self.values.push(change.field("value").parse().expect("a number"));
                self.after = change.id;
            }
            self.values.last().is_some_and(|last| *last >= number).then_some(())
        });
    }
}

#[test]
fn a_reader_resumes_at_any_node_and_misses_nothing() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().suspicion("2 s"));
    let (last, is_over) = (Arc::default(), Arc::default());
    let writer = count_up(vec![cluster.resp(2), cluster.resp(3)], &last, &is_over);
    let mut reader = Reader { values: Vec::new(), after: "0".to_owned() };
    reader.follow(&cluster, 2, 200);
    // The reader is disconnected while writes continue.
    let missed = last.load(Ordering::Relaxed) + 500;
    until("more is written", || (last.load(Ordering::Relaxed) >= missed).then_some(()));
    reader.follow(&cluster, 3, last.load(Ordering::Relaxed) + 100);
    cluster.node_mut(1).kill();
    reader.follow(&cluster, 2, last.load(Ordering::Relaxed) + 200);
    is_over.store(true, Ordering::Relaxed);
    let acknowledged = writer.join().expect("it writes");
    reader.follow(&cluster, 3, *acknowledged.last().expect("it has written"));
    let values = reader.values;
    assert!(values.is_sorted_by(|one, next| one < next), "once each, in order");
    let missing: Vec<&u64> = acknowledged.iter().filter(|number| values.binary_search(number).is_err()).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn a_reader_behind_the_log_gets_a_reset() {
    // With one partition, the writes to another key trim the reader's log.
    let cluster = Cluster::start(&Shape::three().partitions(1).set_text("node", "log_memory", "9 MiB"));
    let (mut writer, mut reader) = (cluster.connect(1), cluster.connect(2));
    assert_eq!(writer.ask(&["SET", "match:1", "1-0"]), Reply::ok());
    let first = until("a change arrives", || read(&mut reader, "log:0", "0").ok()?.pop());
    assert_eq!(first.field("value"), "1-0");
    let value = "x".repeat(60_000);
    for _ in 0..300 {
        assert_eq!(writer.ask(&["SET", "other", &value]), Reply::ok());
    }
    assert_eq!(writer.ask(&["SET", "match:1", "2-0"]), Reply::ok());
    // A range returns what is still in the log.
    assert_ne!(writer.ask(&["XRANGE", "log:0:match:", "-", "+"]), Reply::Array(Vec::new()));
    let reply = until("a reset", || read(&mut reader, "log:0:match:", &first.id).ok()?.pop());
    assert_eq!(reply.field("event"), "reset");
    assert_eq!(reader.ask(&["GET", "match:1"]), Reply::bulk("2-0"), "a read after the reset is current");
    assert_eq!(writer.ask(&["SET", "match:1", "2-1"]), Reply::ok());
    // Its node may have been behind the one that has answered the read.
    let mut after = reply.id;
    until("the stream continues", || {
        let next = read(&mut reader, "log:0:match:", &after).ok()?.pop()?;
        after = next.id.clone();
        (next.field("value") == "2-1").then_some(())
    });
}

/// Groups are spread over a node's CPUs, and a reader stays on the CPU that accepted it.
#[test]
fn a_read_of_many_streams_is_woken_by_the_first_change() {
    let cluster = Cluster::start(&Shape::three().cpus(&[2, 1, 2]).partitions(8));
    let mut writer = cluster.connect(2);
    for node in [1, 2, 3] {
        let names: Vec<String> = (0..8).map(|group| format!("log:{group}:match:{node}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut reader = cluster.connect(node);
        reader.ask(&["HELLO", "3"]);
        let from_now_on = |block| [&["XREAD", "BLOCK", block, "STREAMS"], &names[..], &["$"; 8]].concat();
        until("nothing changes", || (reader.ask(&from_now_on("50")) == Reply::Nil).then_some(()));
        reader.send(&from_now_on("0"));
        assert!(reader.is_silent(Duration::from_millis(50)));
        // The read may be handled only after the first write.
        let key = format!("match:{node}");
        until("the reader is woken", || {
            ["other", &key].into_iter().for_each(|key| assert_eq!(writer.ask(&["SET", key, "1-0"]), Reply::ok()));
            (!reader.is_silent(Duration::from_millis(50))).then_some(())
        });
        let Reply::Map(streams) = reader.receive() else { panic!("one stream with one change") };
        let [(name, Reply::Array(changes))] = &streams[..] else { panic!("{streams:?}") };
        let group = quorate_engine::slots::slot_of(key.as_bytes()).0 / (16_384 / 8);
        assert_eq!(*name, Reply::bulk(format!("log:{group}:match:{node}")));
        assert_eq!(Change::read(&changes[0]).field("value"), "1-0");
    }
}

/// The first reply is corked, since many are owed, and only its deadline sends it.
#[test]
fn a_blocked_read_does_not_hold_back_the_reply_before_it() {
    let cluster = Cluster::start(&Shape::three().io(&["auto", "mio", "auto"]));
    for node in [1, 2] {
        let (mut resp, mut pipeline) = (cluster.connect(node), Vec::new());
        push_request(&mut pipeline, &["SET", "k", "v"]);
        push_request(&mut pipeline, &["XREAD", "BLOCK", "0", "STREAMS", "log:0:never:", "$"]);
        (0..32).for_each(|_| push_request(&mut pipeline, &["PING"]));
        resp.send_bytes(&pipeline);
        assert_eq!(resp.receive(), Reply::ok());
        assert!(resp.is_silent(Duration::from_millis(20)));
    }
}

#[test]
fn bad_names_ids_and_options_are_refused() {
    let cluster = Cluster::start(&Shape::one());
    let mut resp = cluster.connect(1);
    for (request, error) in [
        ("XREAD STREAMS log:4 0", "ERR there is no such group: they are numbered 0 to 3"),
        ("XREAD STREAMS log:0 0 0", "ERR Unbalanced 'xread' list"),
        ("XREAD STREAMS log:0 x", "ERR Invalid stream ID"),
        ("XREAD STREAMS log:0 18446744073709551615", "LOADING 18446744073709551615-0 is ahead of this node"),
        ("XREAD STREAMS log:0 18446744073709551615-9", "LOADING 18446744073709551615-9 is ahead of this node"),
        ("XREAD BLOCK x STREAMS log:0 0", "ERR timeout is not an integer"),
        ("XREAD BLOCK -1 STREAMS log:0 0", "ERR timeout is not an integer"),
        ("XREAD COUNT 1 WRONG log:0 0", "ERR syntax error"),
        ("XRANGE log:0 0 + COUNT", "ERR syntax error"),
        ("XRANGE log:0 ( +", "ERR Invalid stream ID"),
        ("XADD log:0 * a 1", "ERR"),
    ] {
        let reply = resp.ask(&request.split(' ').collect::<Vec<_>>());
        assert!(reply.error().starts_with(error), "{request}: {reply:?}");
    }
    assert_eq!(resp.ask(&["XRANGE", "log:0", "-", "+"]), Reply::Array(Vec::new()));
    // The key is in group 0.
    assert_eq!(resp.ask(&["SET", "b", "v"]), Reply::ok());
    assert_eq!(resp.ask(&["XRANGE", "log:0", "-", "+", "COUNT", "0"]), Reply::Array(Vec::new()));
}

/// The reader's id is trimmed from the log, but it has missed nothing.
#[test]
fn an_idle_stream_is_not_reset_while_its_reader_stays_connected() {
    // With one partition, the writes to another key trim the reader's log.
    let cluster = Cluster::start(&Shape::three().partitions(1).set_text("node", "log_memory", "9 MiB"));
    let (mut writer, mut reader) = (cluster.connect(1), cluster.connect(2));
    assert_eq!(writer.ask(&["SET", "match:1", "1-0"]), Reply::ok());
    let first = until("a change arrives", || read(&mut reader, "log:0:match:", "0").ok()?.pop());
    let value = "x".repeat(60_000);
    for round in 0..60 {
        for _ in 0..10 {
            assert_eq!(writer.ask(&["SET", "other", &value]), Reply::ok());
        }
        let reply = reader.ask(&["XREAD", "BLOCK", "1", "STREAMS", "log:0:match:", &first.id]);
        assert_eq!(reply, Reply::Nil, "{round}");
    }
    assert_eq!(writer.ask(&["SET", "match:1", "2-0"]), Reply::ok());
    let next = until("a change arrives", || read(&mut reader, "log:0:match:", &first.id).ok()?.pop());
    assert_eq!((next.field("event"), next.field("value")), ("set", "2-0"));
}
