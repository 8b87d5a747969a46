//! The archiver beside a fast writer, a node that is down, a parent that it cannot list, and damaged segments.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use std::fs::{self, Permissions};
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::ops::RangeInclusive;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::thread;

use quorate::archive::Directory;
use quorate::local_cluster::Ports;
use quorate_engine::archive::Archiver;

use super::replay::assert_machine;
use super::{program, send, start_exchange};
use crate::daemons::{Cluster, Shape, quorate};
use crate::resp::{Reply, Resp};
use crate::stopping::ask;

/// Adds entries to the stream `s`.
fn add(resp: &mut Resp, ids: RangeInclusive<u64>, (len_max, value_bytes): (usize, usize)) {
    let (ids, len_max, value) =
        (Vec::from_iter(ids.map(|id| id.to_string())), len_max.to_string(), "v".repeat(value_bytes));
    let replies = resp.pipeline(ids.iter().map(|id| vec!["XADD", "s", "MAXLEN", &len_max, id, "f", &value]));
    assert!(replies.iter().all(|reply| matches!(reply, Reply::Bulk(_))));
}

/// Runs `archive s archive --once` through a relay that calls `before_read` ahead of each `XRANGE`. Returns how many there were.
fn archive_through_relay(cluster: &Cluster, expected: &str, mut before_read: impl FnMut(u64) + Send + 'static) -> u64 {
    let (listener, mut node) =
        (TcpListener::bind("127.0.0.1:0").unwrap(), TcpStream::connect(cluster.resp(1)).unwrap());
    let line = format!("archive s archive --once --connect {}", listener.local_addr().unwrap());
    let relay = thread::spawn(move || {
        let (mut client, mut request, mut count) = (listener.accept().unwrap().0, [0; 4096], 0);
        let (mut replies, mut receiver) = (node.try_clone().unwrap(), client.try_clone().unwrap());
        thread::spawn(move || io::copy(&mut replies, &mut receiver));
        while let Ok(len @ 1..) = client.read(&mut request) {
            if request[..len].windows(6).any(|word| word == b"XRANGE") {
                before_read(count);
                count += 1;
            }
            node.write_all(&request[..len]).unwrap();
        }
        count
    });
    assert_machine(cluster, &line, 0, expected);
    relay.join().unwrap()
}

#[test]
fn a_backlog_takes_few_round_trips() {
    let cluster = Cluster::start(&Shape::one());
    add(&mut cluster.connect(1), 1..=10_000, (10_000, 200));
    let count = archive_through_relay(&cluster, "archived through 10000-0", |_| ());
    assert!(count <= 4, "{count} reads");
}

#[test]
fn the_archiver_keeps_up_with_a_writer_that_commits_much_in_each_round_trip() {
    let cluster = Cluster::start(&Shape::one());
    let mut resp = cluster.connect(1);
    // Each round adds 2.4 MB, and the stream keeps two rounds. They are prepared, so that the relay holds up no read for long.
    for round in 0..4 {
        add(&mut resp, round * 600 + 1..=(round + 1) * 600, (1_200, 4_000));
        assert_eq!(resp.ask(&["COPY", "s", &format!("{{s}}{round}")]), Reply::Int(1));
    }
    archive_through_relay(&cluster, "archived through 2400-0", move |round| {
        if round < 4 {
            assert_eq!(resp.ask(&["RENAME", &format!("{{s}}{round}"), "s"]), Reply::ok());
        }
    });
    assert_machine(&cluster, "verify archive", 0, "1-0 through 2400-0");
}

#[test]
fn pages_shrink_to_the_limit_of_a_reply() {
    let cluster = Cluster::start(&Shape::one());
    let (mut resp, value) = (cluster.connect(1), "v".repeat(900_000));
    for id in 1..=40 {
        assert!(matches!(resp.ask(&["XADD", "s", &id.to_string(), "f", &value]), Reply::Bulk(_)));
    }
    let line = format!("archive s archive --once --trim --connect {}", cluster.resp(1));
    assert_machine(&cluster, &line, 0, "archived through 40-0");
    assert_eq!(resp.ask(&["XLEN", "s"]), Reply::Int(1));
}

#[test]
fn commands_pass_over_an_address_that_is_down_but_stop_does_not_choose_a_node() {
    let (cluster, closed) = (Cluster::start(&Shape::one()), Ports::reserve(1).unwrap());
    add(&mut cluster.connect(1), 1..=3, (3, 1));
    let addresses = format!("{},{}", closed.address(), cluster.resp(1));
    assert_machine(&cluster, &format!("archive s archive --once --connect {addresses}"), 0, "archived through 3-0");
    let run = |verb: &str, addresses: &str| quorate().args([verb, "--connect", addresses]).output().unwrap();
    assert_eq!(run("status", &addresses).status.code(), Some(0));
    assert_eq!(run("stop", &addresses).status.code(), Some(2));
    assert_eq!(run("status", &format!("{0},{0}", closed.address())).status.code(), Some(3));
    let refusal = String::from_utf8(run("status", "ann:hunter,2@127.0.0.1:1").stderr).unwrap();
    assert!(refusal.contains("not a URL or a login") && !refusal.contains("hunter"), "{refusal}");
}

#[test]
fn the_parent_of_an_archive_need_not_be_listable() {
    let cluster = Cluster::start(&Shape::one());
    add(&mut cluster.connect(1), 1..=3, (3, 1));
    let parent = cluster.folder().join("parent");
    fs::create_dir_all(parent.join("old")).unwrap();
    fs::set_permissions(&parent, Permissions::from_mode(0o311)).unwrap();
    let outputs = ["old", "new/nested"].map(|name| {
        let mut command = Command::new("setpriv");
        if nix::unistd::geteuid().is_root() {
            command.arg("--bounding-set=-dac_override,-dac_read_search");
        }
        command.arg(program()).args(["machine", "archive", "s"]).arg(parent.join(name));
        command.args(["--once", "--connect", &cluster.resp(1)]).output().unwrap()
    });
    fs::set_permissions(&parent, Permissions::from_mode(0o700)).unwrap();
    assert!(outputs.iter().all(|output| output.status.success()), "{outputs:?}");
}

/// Archives a stream with each entry in a segment of its own. Returns the segments in order.
fn archive_in_segments(cluster: &Cluster, stream: &str, name: &str) -> Vec<PathBuf> {
    let path = cluster.folder().join(name);
    let mut directory = Directory::lock(&path).unwrap();
    let (mut archiver, mut writer) = directory.run(|disk| Archiver::open(disk, stream.as_bytes(), 0)).unwrap();
    for (id, entry) in (1..).zip(super::items(&ask(cluster, 1, &format!("XRANGE {stream} - +")))) {
        let bytes = |item: &Reply| if let Reply::Bulk(bytes) = item { bytes.clone() } else { Vec::new() };
        let fields = Vec::from_iter(super::items(&super::items(entry)[1]).iter().map(bytes));
        archiver.push((id, 0), &Vec::from_iter(fields.chunks(2).map(|pair| (&pair[0][..], &pair[1][..])))).unwrap();
        directory.run(|disk| writer.append(disk, archiver.take_batch())).unwrap();
    }
    let mut segments = Vec::from_iter(fs::read_dir(path).unwrap().map(|file| file.unwrap().path()));
    segments.sort();
    segments
}

#[test]
fn an_early_segment_that_is_damaged_foreign_or_missing_is_named() {
    let cluster = start_exchange(&Shape::one());
    let order = || assert!(send(&cluster, 1, "MACHINE.CALL", "{ACME}", "SELL 1 101 5").text().contains("ACCEPTED"));
    order();
    assert_eq!(ask(&cluster, 1, "MACHINE.JOURNAL {ACME} {ACME}:journal MAXLEN 100"), Reply::ok());
    assert_machine(&cluster, &format!("dump {{ACME}} open.dump --connect {}", cluster.resp(1)), 0, "saved");
    (0..6).for_each(|_| order());
    let [own, other] = ["archive", "other"].map(|name| archive_in_segments(&cluster, "{ACME}:journal", name));
    let once = format!("archive {{ACME}}:journal archive --once --connect {}", cluster.resp(1));
    assert_machine(&cluster, &once, 0, "archived through 6-0");

    let mut bytes = fs::read(&own[2]).unwrap();
    bytes[4200] ^= 1;
    fs::write(&own[2], &bytes).unwrap();
    order();
    assert_machine(&cluster, &once, 1, "-0-2.segment: segment 2 is unusable at byte 4096");
    assert_machine(&cluster, "verify archive", 1, "-0-2.segment: segment 2 is unusable at byte 4096");
    fs::remove_file(&own[0]).unwrap();
    assert_machine(&cluster, "replay open.dump archive", 1, "-0-0.segment: segment 0 is missing");
    fs::copy(&other[2], &own[2]).unwrap();
    assert_machine(&cluster, "verify archive", 1, "-0-2.segment: segment 2 is of another archive");

    // The run that found the damage has still archived the seventh record, and old segments may be deleted.
    own[1..3].iter().for_each(|segment| fs::remove_file(segment).unwrap());
    let verified = quorate().args(["machine", "verify"]).arg(cluster.folder().join("archive")).output().unwrap();
    assert!(String::from_utf8_lossy(&verified.stdout).contains("4-0 through 7-0: no damage"), "{verified:?}");
}
