//! A book that is copied in parts: its archive, its dump and load, its market data, and the end of a large session.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use quorate::archive::{self, Replay};
use quorate::client::{ClientOptions, blocking};
use quorate::machine::Machines;

use super::book::Book;
use super::replay::assert_machine;
use super::{ALL, group_of_book, leader_of, program, send, start_exchange, trade};
use crate::daemons::{Cluster, Shape, until};
use crate::leases::field;
use crate::resp::Reply;
use crate::stopping::{ask, start, terminate};

/// Rests one lot in each of `count` offers that the trader does not reach. An account has up to 1,000.
fn rest(cluster: &Cluster, count: usize) {
    until("the book is active", || {
        (!send(cluster, 1, "MACHINE.CALL", "warm-up", "").is_error("NOMACHINE")).then_some(())
    });
    let mut client = cluster.connect(1);
    for number in 0..count {
        let order = format!("SELL {} {} 1 3600000", 100 + number / 1_000, 200 + number % 50);
        assert!(client.ask(&["MACHINE.CALL", "{ACME}", "book", &order]).text().ends_with("ACCEPTED"));
    }
}

fn depth(cluster: &Cluster, node: u16) -> String {
    until("the book answers", || match send(cluster, node, "MACHINE.QUERY", "{ACME}", "DEPTH") {
        reply @ Reply::Bulk(_) => Some(reply.text()),
        _ => None,
    })
}

/// A running `machine archive`. Dropping it kills it.
struct Archiver(Child);

impl Archiver {
    fn start(cluster: &Cluster, node: u16) -> Self {
        let mut command = Command::new(program());
        command.args(["machine", "archive", "{ACME}:journal", "archive", "--trim", "--connect", &cluster.resp(node)]);
        Self(command.current_dir(cluster.folder()).stdout(Stdio::null()).spawn().expect("it was built"))
    }
}

impl Drop for Archiver {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

fn open(cluster: &Cluster, dump: &str) -> Replay {
    Replay::open(&Machines::default().with::<Book>(), cluster.folder().join(dump)).expect("it was just saved")
}

fn segment(cluster: &Cluster) -> PathBuf {
    fs::read_dir(cluster.folder().join("archive")).into_iter().flatten().flatten().next().expect("it has one").path()
}

#[test]
fn the_archive_survives_kills_of_the_archiver_and_the_leader_and_replays_to_the_same_state() {
    let mut cluster = start_exchange(&Shape::three().core(&ALL).partitions(4));
    let leader = leader_of(&cluster, group_of_book(4));
    let (other, addresses) = (leader % 3 + 1, ALL.map(|node| cluster.native(node)));
    let run = |cluster: &Cluster, line: &str, code, part: &str| {
        assert_machine(cluster, &format!("{line} --connect {}", cluster.resp(other)), code, part);
    };
    assert!(send(&cluster, 1, "MACHINE.QUERY", "{ACME}", "DEPTH") == Reply::Nil);
    let mut archiver = None;
    trade(&mut cluster, &addresses, 4000, |cluster, replies| match replies {
        200 => {
            assert_eq!(ask(cluster, 1, "MACHINE.JOURNAL {ACME} {ACME}:journal MAXLEN 100000"), Reply::ok());
            run(cluster, "dump {ACME} open.dump", 0, "saved");
            archiver = Some(Archiver::start(cluster, leader));
        }
        1000 => {
            drop(archiver.take());
            archiver = Some(Archiver::start(cluster, leader));
            until("the archiver trims", || {
                ask(cluster, other, "XRANGE {ACME}:journal 1-0 1-0").eq(&Reply::Array(vec![])).then_some(())
            });
        }
        1500 => cluster.node_mut(leader).kill(),
        _ => {}
    });
    cluster.node_mut(leader).start();
    until("all orders with a time limit have expired", || {
        (field(&ask(&cluster, other, "MACHINE.INFO {ACME}"), "timers") == Reply::Int(0)).then_some(())
    });
    rest(&cluster, 100);
    until("the archiver has caught up", || {
        (ask(&cluster, other, "XLEN {ACME}:journal") == Reply::Int(1)).then_some(())
    });
    run(&cluster, "archive {ACME}:journal archive --once", 1, "in use by another archiver");
    drop(archiver);
    run(&cluster, "archive {ACME}:journal archive --once", 0, "archived through");
    run(&cluster, "archive {ACME}:fills archive --once", 1, "it is the archive of stream \"{ACME}:journal\"");
    run(&cluster, "dump {ACME} close.dump", 0, "saved");

    let (mut ids, mut times) = (Vec::new(), Vec::new());
    archive::read(cluster.folder().join("archive"), 0, |id, fields| {
        ids.push(id);
        times.push(String::from_utf8_lossy(fields[1].1).into_owned());
        ControlFlow::Continue(())
    })
    .unwrap();
    assert!(ids.len() > 100 && ids.into_iter().zip(1..).all(|(id, expected)| id == expected));
    let until_line = format!("replay open.dump archive --until {} --save noon.dump", times[times.len() - 60]);
    assert_machine(&cluster, &until_line, 0, "no difference");
    assert_machine(&cluster, "replay open.dump archive --until 2020-01-01T00:00:00Z", 1, "after the given time");
    let expected = open(&cluster, "close.dump").digest().unwrap();
    for mut replay in ["open.dump", "noon.dump"].map(|dump| open(&cluster, dump)) {
        assert_ne!(replay.digest().unwrap(), expected);
        replay.run(cluster.folder().join("archive"), None).unwrap();
        assert!(replay.digest().unwrap() == expected && replay.state_mut::<Book>().is_some());
    }
}

#[test]
fn a_leased_stream_is_archived_without_being_trimmed() {
    let cluster = start_exchange(&Shape::one());
    let add = |line: &str| assert!(matches!(ask(&cluster, 1, line), Reply::Bulk(_)), "{line}");
    ["XADD {ACME}:journal 1-0 n 1", "XADD {ACME}:journal 2-0 n 2"].into_iter().for_each(add);
    assert!(!matches!(ask(&cluster, 1, "LEASE.GRANT ACME handler PX 600000"), Reply::Error(_)));
    let once = format!("archive {{ACME}}:journal once --trim --once --connect {}", cluster.resp(1));
    assert_machine(&cluster, &once, 1, "LEASEREQUIRED");

    let mut command = Command::new(program());
    command.args(["machine", "archive", "{ACME}:journal", "archive", "--trim", "--connect", &cluster.resp(1)]);
    let command = command.current_dir(cluster.folder()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut archiver = Archiver(command.spawn().expect("it was built"));
    let warning = BufReader::new(archiver.0.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    assert!(warning.contains("archived, but not trimmed"), "{warning}");
    assert_eq!(ask(&cluster, 1, "XLEN {ACME}:journal"), Reply::Int(2));
    assert!(segment(&cluster).exists() && archiver.0.try_wait().unwrap().is_none());
}

#[test]
fn an_archiver_that_cannot_write_stops_and_trims_nothing_while_trading_goes_on() {
    let cluster = start_exchange(&Shape::one());
    rest(&cluster, 1);
    assert_eq!(ask(&cluster, 1, "MACHINE.JOURNAL {ACME} {ACME}:journal MAXLEN 100"), Reply::ok());
    rest(&cluster, 5);
    let line = format!("archive {{ACME}}:journal archive --trim --once --connect {}", cluster.resp(1));
    // A limit on the size of files stands in for a full disk.
    let mut limited = Command::new("sh");
    limited.args(["-c", r#"trap '' XFSZ; ulimit -f 1; exec "$0" machine "$@""#]).arg(program()).args(line.split(' '));
    let ended = limited.current_dir(cluster.folder()).output().unwrap();
    let text = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.code() == Some(1) && text.contains(".segment: cannot write"), "{} {text}", ended.status);
    rest(&cluster, 5);
    assert_eq!(ask(&cluster, 1, "XLEN {ACME}:journal"), Reply::Int(10));
    assert_machine(&cluster, &line, 0, "archived through 10-0");
}

#[test]
fn a_trimmed_stream_and_a_damaged_or_foreign_segment_are_refused() {
    let cluster = start_exchange(&Shape::one());
    let run = |line: &str, code, part: &str| {
        assert_machine(&cluster, &format!("{line} --connect {}", cluster.resp(1)), code, part);
    };
    rest(&cluster, 1);
    run("archive {ACME}:journal archive --once", 1, "has no entries");
    assert_eq!(ask(&cluster, 1, "MACHINE.JOURNAL {ACME} {ACME}:journal MAXLEN 10"), Reply::ok());
    run("dump {ACME} open.dump", 0, "saved");
    rest(&cluster, 5);
    run("archive {ACME}:journal archive --once", 0, "archived through 5-0");
    rest(&cluster, 20);
    run("archive {ACME}:journal archive --once", 1, "ends at 5-0, but the stream continues at 16-0");
    assert_eq!(ask(&cluster, 1, "DEL {ACME}:journal"), Reply::Int(1));
    run("archive {ACME}:journal archive --once", 1, "the stream no longer exists");
    assert_eq!(ask(&cluster, 1, "XADD {ACME}:journal 1-0 other entry"), Reply::bulk("1-0"));
    run("archive {ACME}:journal archive --once --trim", 1, "new directory");
    assert_eq!(ask(&cluster, 1, "XLEN {ACME}:journal"), Reply::Int(1), "only what is archived is trimmed");
    assert_machine(&cluster, "replay open.dump archive", 0, "replayed 5 records");

    let (segment, foreign) = (segment(&cluster), cluster.folder().join("archive/0000000000000000-0-1.segment"));
    let (name, mut bytes) = (segment.file_name().unwrap().to_str().unwrap(), fs::read(&segment).unwrap());
    fs::write(&foreign, &bytes).unwrap();
    assert_machine(
        &cluster,
        "replay open.dump archive",
        1,
        "0000000000000000-0-1.segment is a segment of another archive",
    );
    fs::remove_file(foreign).unwrap();
    bytes[4200] ^= 1;
    fs::write(&segment, bytes).unwrap();
    assert_machine(&cluster, "replay open.dump archive", 1, &format!("{name}: segment 0 is unusable at byte 4096"));
    run("archive {ACME}:journal archive --once", 1, "unusable at byte 4096");
    fs::write(&segment, b"").unwrap();
    let error = archive::read(cluster.folder().join("archive"), 0, |_, _| ControlFlow::Continue(())).unwrap_err();
    assert!(error.to_string().contains(&format!("{name}: segment 0 is unusable at byte 0")), "{error}");
    fs::remove_file(&segment).unwrap();
    assert_machine(&cluster, "replay open.dump archive", 1, "holds no archive");
}

#[test]
fn a_book_in_parts_survives_a_rejoin_and_a_stop_and_is_dumped_and_loaded() {
    let mut cluster = start_exchange(&Shape::three().in_memory().core(&ALL));
    rest(&cluster, 3_000);
    let before = depth(&cluster, 1);
    cluster.node_mut(3).kill();
    cluster.node_mut(3).start();
    crate::admin::wait_until_ready(&cluster, 3);
    terminate(&mut cluster, &ALL);
    start(&mut cluster, &ALL);
    assert_eq!(depth(&cluster, 3), before);

    let run = |line: &str, code, part: &str| {
        assert_machine(&cluster, &format!("{line} --connect {}", cluster.resp(2)), code, part);
    };
    run("dump {ACME} book.dump", 1, "has no journal");
    assert_eq!(ask(&cluster, 1, "MACHINE.FREEZE {ACME}"), Reply::Int(1));
    run("dump {ACME} book.dump", 0, "saved");
    assert_eq!(ask(&cluster, 1, "MACHINE.RESUME {ACME}"), Reply::Int(1));
    rest(&cluster, 0);
    assert!(send(&cluster, 1, "MACHINE.CALL", "{ACME}", "BUY 1 300 900").text().contains("ACCEPTED"));
    assert_ne!(depth(&cluster, 1), before);
    run("load {ACME} book.dump", 1, "use MACHINE.FREEZE first");
    assert_eq!(ask(&cluster, 1, "MACHINE.FREEZE {ACME}"), Reply::Int(1));
    run("load {ACME} book.dump", 0, "loaded");
    assert_eq!(ask(&cluster, 1, "MACHINE.RESUME {ACME}"), Reply::Int(1));
    assert_eq!(depth(&cluster, 1), before);
}

#[test]
fn a_late_consumer_gets_the_depth_and_then_exactly_the_later_levels() {
    let mut cluster = start_exchange(&Shape::three().core(&ALL));
    let addresses = ALL.map(|node| cluster.native(node));
    let options = ClientOptions { addresses: addresses.to_vec(), ..cluster.client(1) };
    let (mut client, mut views) = (blocking::Client::connect(options).unwrap(), Vec::new());
    assert!(client.query_with_cursors(b"{ACME}", "book", b"DEPTH").unwrap().is_none());
    // The ids of a stream outlast its instance, so no count of the machine could stand for them.
    for input in ["PUBLISH", "SELL 1 100 1"] {
        assert!(!send(&cluster, 1, "MACHINE.CALL", "{ACME}", input).text().contains("REJECTED"));
    }
    assert_eq!(ask(&cluster, 1, "MACHINE.DEL {ACME}"), Reply::Int(1));
    assert!(send(&cluster, 1, "MACHINE.CALL", "{ACME}", "PUBLISH").text().ends_with("PUBLISHING"));
    let mut trader = Command::new(program());
    let mut trader = trader.args(["trade", "4000"]).args(&addresses).stdout(Stdio::null()).spawn().unwrap();
    while views.len() < 3 || (trader.try_wait().unwrap().is_none() && views.len() < 12) {
        views.push(client.query_with_cursors(b"{ACME}", "book", b"DEPTH").unwrap().unwrap());
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(trader.wait().unwrap().success());
    until("all orders with a time limit have expired", || {
        (field(&ask(&cluster, 1, "MACHINE.INFO {ACME}"), "timers") == Reply::Int(0)).then_some(())
    });

    let levels = |depth: &[u8]| -> BTreeMap<String, String> {
        let levels = str::from_utf8(depth).unwrap().split_whitespace().map(|level| level.rsplit_once(':').unwrap());
        levels.map(|(level, quantity)| (level.to_owned(), quantity.to_owned())).collect()
    };
    let (last, last_cursors) = client.query_with_cursors(b"{ACME}", "book", b"DEPTH").unwrap().unwrap();
    for (depth, mut cursors) in views {
        let mut view = levels(&depth);
        while cursors[1].position() < last_cursors[1].position() {
            let event = client.follow(&mut cursors[1], Duration::from_secs(30)).unwrap().unwrap();
            let [side, price, quantity] =
                ["side", "price", "quantity"].map(|name| String::from_utf8_lossy(event.field(name).unwrap()));
            let before = view.insert(format!("{side}:{price}"), quantity.to_string());
            assert_ne!(before.as_deref().unwrap_or("0"), quantity, "{} repeats what the view has", event.id);
        }
        view.retain(|_, quantity| quantity != "0");
        assert_eq!(view, levels(&last));
    }
    let reply = ask(&cluster, 2, "MACHINE.QUERY {ACME} book DEPTH POSITIONS");
    let position =
        Reply::Array(vec![Reply::bulk("{ACME}:levels"), Reply::bulk(last_cursors[1].position().to_string())]);
    assert_eq!(super::items(&super::items(&reply)[1])[1], position);
    cluster.kill_together(&ALL);
}

#[test]
fn the_orders_of_a_large_session_never_trade_after_its_end() {
    let cluster = start_exchange(&Shape::one());
    rest(&cluster, 1_000);
    let grant = ask(&cluster, 1, "LEASE.GRANT {ACME}:session:100 gateway PX 60000 SESSION");
    assert!(send(&cluster, 1, "MACHINE.CALL", "{ACME}", "WATCH 100").text().ends_with("WATCHING"), "{grant:?}");
    let token = field(&ask(&cluster, 1, "LEASE.TTL {ACME}:session:100"), "token").text();
    let mut client = cluster.connect(1);
    let release = format!("LEASE.RELEASE {{ACME}}:session:100 FENCE {token}\r\n");
    client.send_bytes(format!("{release}MACHINE.CALL {{ACME}} book \"BUY 1 200 5\"\r\n").as_bytes());
    assert_eq!(client.receive(), Reply::Int(1));
    assert!(client.receive().text().ends_with("ACCEPTED"), "it has no fill");
    until("the orders are cancelled", || (depth(&cluster, 1) == "BUY:200:5 ").then_some(()));
}

#[test]
fn an_order_expires_at_a_unix_time_and_is_rejected_after_it() {
    let cluster = start_exchange(&Shape::one());
    let order = |time: Duration| {
        send(&cluster, 1, "MACHINE.CALL", "{ACME}", &format!("BUY 1 100 5 {}", time.as_millis())).text()
    };
    let (now, day) = (UNIX_EPOCH.elapsed().unwrap(), Duration::from_hours(24));
    assert!(order(now + day).ends_with("ACCEPTED") && order(now - day).ends_with("REJECTED expired"));
    until("one is placed in time", || {
        order(UNIX_EPOCH.elapsed().unwrap() + Duration::from_millis(300)).ends_with("ACCEPTED").then_some(())
    });
    until("only that has expired", || (depth(&cluster, 1) == "BUY:100:5 ").then_some(()));
}
