//! A clean stop keeps everything, and the next start needs no operator.

use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use flate2::read::GzDecoder;
use nix::sys::signal::Signal;

use crate::admin::try_get;
use crate::daemons::{Cluster, MODES, Shape, until};
use crate::leases::{field, granted, text};
use crate::load::Load;
use crate::membership::verb;
use crate::operator::{assert_exits, retry_cli, wait_for_log};
use crate::resp::Reply;

pub(crate) fn ask(cluster: &Cluster, node: u16, line: &str) -> Reply {
    ask_with(cluster, node, &line.split(' ').collect::<Vec<_>>())
}

/// Sends a request until it is not refused for want of a leader.
pub(crate) fn ask_with(cluster: &Cluster, node: u16, arguments: &[&str]) -> Reply {
    until(&arguments.join(" "), || {
        cluster.try_status(node)?;
        let reply = cluster.connect(node).ask(arguments);
        (!["UNAVAILABLE", "NOQUORUM", "NOTLEADER"].iter().any(|code| reply.is_error(code))).then_some(reply)
    })
}

pub(crate) fn saved(cluster: &Cluster, node: u16) -> PathBuf {
    cluster.folder().join(format!("data-{node}/saved-{node}"))
}

pub(crate) fn terminate(cluster: &mut Cluster, nodes: &[u16]) {
    nodes.iter().for_each(|node| cluster.node(*node).signal(Signal::SIGTERM));
    nodes.iter().for_each(|node| assert!(cluster.node_mut(*node).end().success()));
}

/// Starts nodes together, and waits until each listens or has exited.
pub(crate) fn start(cluster: &mut Cluster, nodes: &[u16]) {
    nodes.iter().for_each(|node| cluster.node_mut(*node).start());
    nodes.iter().for_each(|node| cluster.node_mut(*node).wait_for_listener());
}

pub(crate) fn incarnation(cluster: &Cluster, node: u16) -> u64 {
    until("it is registered", || cluster.try_status(node)?.nodes.iter().find(|entry| entry.id == node)?.incarnation)
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a folder of our own");
    for entry in fs::read_dir(from).expect("a folder of our own").flatten() {
        fs::copy(entry.path(), to.join(entry.file_name())).expect("a folder of our own");
    }
}

/// Writes one of each kind of state. Returns the fencing token and the request id.
pub(crate) fn write_everything(cluster: &Cluster) -> (String, String) {
    let id = format!("{}-pay", text(&ask(cluster, 1, "REQUEST.SESSION paid")));
    let replies = cluster.connect(1).pipeline([vec!["REQUEST.ID", &id], vec!["INCR", "paid"]].into_iter());
    assert_eq!(replies[1], Reply::Int(1));
    for line in [
        "SET short Köln EX 600",
        "HSET hash f v",
        "WAITLIST.SUBMIT trade t1 terms NEED 1",
        "EVENT.CONFIG {e}feed SOURCES web IDLE 600000 HOLD 600000",
        "EVENT.ADD {e}feed 1000 p SOURCE web DO INCR {e}released",
        "VV.DELTA stock 5",
    ] {
        assert!(!matches!(ask(cluster, 1, line), Reply::Error(_)), "{line}");
    }
    (granted(&ask(cluster, 1, "LEASE.GRANT line worker EX 600")), id)
}

pub(crate) fn assert_everything(cluster: &Cluster, (token, id): &(String, String)) {
    assert!(ask(cluster, 1, "SET line 1").is_error("LEASEREQUIRED"));
    assert_eq!(ask(cluster, 1, &format!("SET line 1 FENCE {token}")), Reply::ok());
    assert_all_but_the_lease(cluster, id);
}

pub(crate) fn assert_all_but_the_lease(cluster: &Cluster, id: &str) {
    assert_eq!(ask(cluster, 1, "GET short"), Reply::bulk("Köln"));
    assert!(matches!(ask(cluster, 1, "TTL short"), Reply::Int(1..=600)));
    assert_eq!((ask(cluster, 1, "HGET hash f"), ask(cluster, 1, "GET paid")), (Reply::bulk("v"), Reply::bulk("1")));
    let replies = cluster.connect(1).pipeline([vec!["REQUEST.ID", id], vec!["INCR", "paid"]].into_iter());
    assert_eq!(replies[1], Reply::Int(1), "a repeat has no effect");
    assert_eq!(text(&field(&ask(cluster, 1, "WAITLIST.CONFIRM trade t1 desk"), "state")), "APPROVED");
    ask(cluster, 1, "EVENT.WATERMARK {e}feed 2000 SOURCE web");
    until("the event is released", || (ask(cluster, 1, "GET {e}released") == Reply::bulk("1")).then_some(()));
    ask(cluster, 1, "VV.DELTA stock 2");
    assert_eq!(ask(cluster, 1, "VV SYNC"), Reply::ok());
    assert_eq!(field(&ask(cluster, 1, "VV.GET stock"), "value"), Reply::bulk("7"));
    assert!(matches!(ask(cluster, 1, "CORE.SET after stop"), Reply::Int(_)), "the core takes its operations");
}

#[test]
fn every_kind_of_state_survives_however_the_nodes_are_stopped() {
    for mode in MODES {
        let mut cluster =
            Cluster::start(&Shape::three().durability(mode).core(&[1, 2, 3]).partitions(4).cpus(&[1, 2, 2]));
        let (written, before) = (write_everything(&cluster), incarnation(&cluster, 1));
        retry_cli(&cluster, 1, "partition split 1 --wait");
        for order in [&[&[1, 2, 3][..]][..], &[&[1], &[2], &[3]], &[]] {
            ask(&cluster, 2, "DBSIZE");
            order.iter().for_each(|nodes| terminate(&mut cluster, nodes));
            if order.is_empty() {
                let (code, output) = verb(&cluster, &["stop", "--cluster"], 2);
                assert_eq!((code, output.lines().count()), (0, 3), "{output}");
                (1..=3).for_each(|node| assert!(saved(&cluster, node).join("manifest").exists()));
                terminate(&mut cluster, &[1, 2, 3]);
            }
            start(&mut cluster, &[3, 1, 2]);
            (1..=3).for_each(|node| _ = ask(&cluster, node, "DBSIZE"));
        }
        assert_everything(&cluster, &written);
        assert_eq!((incarnation(&cluster, 1), cluster.loss_gen_of_a_reply(1)), (before, 0));
        cluster.assert_equal(&[1, 2, 3]);
    }
}

#[test]
fn no_acknowledged_write_is_lost_when_all_nodes_stop_under_load() {
    for mode in MODES {
        // A stop waits for the whole timeout if a write in flight has lost its quorum.
        let shape = Shape::three().durability(mode).set_text("limits", "request_timeout", "5 s");
        let mut cluster = Cluster::start(&shape.core(&[1]).partitions(8));
        for _ in 0..2 {
            let load = Load::start(cluster.client(2), 100);
            load.advance(500);
            terminate(&mut cluster, &[1, 2, 3]);
            start(&mut cluster, &[1, 2, 3]);
            (1..=3).for_each(|node| _ = ask(&cluster, node, "DBSIZE"));
            load.stop().assert_held(&cluster, 3);
            // The next load counts from 1 again.
            assert_eq!(ask(&cluster, 1, "FLUSHALL"), Reply::ok());
        }
    }
}

#[test]
fn a_node_that_has_resumed_takes_more_writes_than_its_log_holds() {
    for mode in MODES {
        // With one partition, a single log has all of the memory that the writes exceed.
        let mut cluster =
            Cluster::start(&Shape::one().durability(mode).partitions(1).set_text("node", "log_memory", "9 MiB"));
        ask(&cluster, 1, "SET key first");
        terminate(&mut cluster, &[1]);
        start(&mut cluster, &[1]);
        assert_eq!(ask(&cluster, 1, "GET key"), Reply::bulk("first"));
        let (mut client, value) = (cluster.connect(1), "v".repeat(32 << 10));
        (0..800).for_each(|_| assert_eq!(client.ask(&["SET", "key", &value]), Reply::ok()));
    }
}

/// Opening a FIFO blocks, so the load never ends.
#[test]
fn a_signal_ends_a_node_that_is_loading_and_leaves_its_data() {
    // With one partition, there is only one log to load.
    let mut cluster = Cluster::start(&Shape::one().partitions(1).cpus(&[1]));
    assert_eq!(ask(&cluster, 1, "SET key kept"), Reply::ok());
    terminate(&mut cluster, &[1]);
    let mut files = fs::read_dir(saved(&cluster, 1)).unwrap().map(|entry| entry.unwrap().path());
    let log = files.find(|path| path.extension().is_some_and(|extension| extension == "wal")).unwrap();
    let aside = cluster.folder().join("aside");
    fs::rename(&log, &aside).unwrap();
    assert!(Command::new("mkfifo").arg(&log).status().unwrap().success());
    cluster.node_mut(1).start();
    wait_for_log(&cluster, 1, "loading the saved data");
    cluster.node(1).signal(Signal::SIGTERM);
    assert_eq!(cluster.node_mut(1).end().signal(), Some(Signal::SIGTERM as i32));

    fs::rename(&aside, &log).unwrap();
    start(&mut cluster, &[1]);
    assert_eq!(ask(&cluster, 1, "GET key"), Reply::bulk("kept"));
}

#[test]
fn the_number_of_cpus_may_change_and_a_crash_after_the_start_is_a_loss() {
    let mut cluster = Cluster::start(&Shape::one().in_memory().partitions(5).cpus(&[2]));
    let written = write_everything(&cluster);
    terminate(&mut cluster, &[1]);
    cluster.node_mut(1).start_with(&["--set", "node.cpus=1"]);
    assert_everything(&cluster, &written);
    cluster.node_mut(1).kill();
    start(&mut cluster, &[1]);
    until("the log is not used twice", || {
        cluster.try_status(1)?;
        matches!(cluster.connect(1).ask(&["GET", "short"]), Reply::Error(text) if text.starts_with("UNAVAILABLE missing")).then_some(())
    });
}

#[test]
fn a_node_without_a_cluster_configuration_runs_alone_with_the_same_line_on_every_boot() {
    let mut cluster = Cluster::launch(&Shape::one(), &[false]);
    let config = cluster.folder().join("node-1.toml");
    let is_kept =
        |line: &&str| ["[", "data_dir", "resp", "native", "peer", "admin"].iter().any(|key| line.starts_with(key));
    fs::write(&config, fs::read_to_string(&config).unwrap().lines().filter(is_kept).collect::<Vec<_>>().join("\n"))
        .unwrap();
    for boot in 1..=3 {
        cluster.node_mut(1).start_with(&[]);
        assert_eq!(ask(&cluster, 1, "INCR boots"), Reply::Int(boot));
        terminate(&mut cluster, &[1]);
    }
    fs::remove_file(saved(&cluster, 1).with_file_name("core.redb")).unwrap();
    cluster.node_mut(1).start_with(&[]);
    assert_exits(&mut cluster, 1, "put core.redb back");
}

#[test]
fn an_older_copy_is_rejected_and_the_node_copies_from_its_peers() {
    let mut cluster = Cluster::start(&Shape::three().core(&[1]).partitions(2));
    let (before, copy) = (incarnation(&cluster, 3), cluster.folder().join("copy"));
    ask(&cluster, 1, "SET k old");
    terminate(&mut cluster, &[3]);
    copy_dir(&saved(&cluster, 3), &copy);
    start(&mut cluster, &[3]);
    assert_eq!(incarnation(&cluster, 3), before);
    ask(&cluster, 1, "SET k new");
    cluster.node_mut(3).kill();
    copy_dir(&copy, &saved(&cluster, 3));
    start(&mut cluster, &[3]);
    assert!(incarnation(&cluster, 3) > before);
    wait_for_log(&cluster, 3, "the saved data is out of date");
    cluster.wait_for_member(1, 3);
    cluster.assert_equal(&[1, 2, 3]);
}

#[test]
fn data_that_was_not_mounted_at_one_start_is_used_at_the_next() {
    let mut cluster = Cluster::start(&Shape::three().in_memory().core(&[1]).partitions(2));
    let written = write_everything(&cluster);
    terminate(&mut cluster, &[1, 2, 3]);
    let dirs = [1, 2, 3].map(|node| (saved(&cluster, node), cluster.folder().join(format!("aside-{node}"))));
    dirs.iter().for_each(|(dir, aside)| fs::rename(dir, aside).unwrap());
    start(&mut cluster, &[1, 2, 3]);
    (1..=3).for_each(|node| until("it is registered", || (incarnation(&cluster, node) > 3).then_some(())));
    cluster.kill_together(&[1, 2, 3]);
    dirs.iter().for_each(|(dir, aside)| fs::rename(aside, dir).unwrap());
    start(&mut cluster, &[1, 2, 3]);
    (1..=3).for_each(|node| until("it is registered", || (incarnation(&cluster, node) > 6).then_some(())));
    retry_cli(&cluster, 1, "core accept-loss --all");
    assert_all_but_the_lease(&cluster, &written.1);
}

#[test]
fn a_copy_that_was_made_while_the_node_waited_for_the_core_is_refused_later() {
    // A voter knows the feature version, so it claims its data although the core has no majority.
    let mut cluster = Cluster::start(&Shape::three().core(&[1, 2, 3]).partitions(2));
    let copy = cluster.folder().join("copy");
    ask(&cluster, 3, "SET k old");
    terminate(&mut cluster, &[1, 2, 3]);
    start(&mut cluster, &[3]);
    until("it listens", || cluster.try_status(3));
    let manifest = saved(&cluster, 3).join("manifest");
    until("it has claimed its data", || {
        fs::read_to_string(&manifest).ok().filter(|it| !it.contains("\"next_nonce\":null"))
    });
    terminate(&mut cluster, &[3]);
    copy_dir(&saved(&cluster, 3), &copy);
    start(&mut cluster, &[1, 2, 3]);
    assert_eq!(ask(&cluster, 3, "GET k"), Reply::bulk("old"));
    ask(&cluster, 3, "CORE.SET k new");
    cluster.node_mut(3).kill();
    copy_dir(&copy, &saved(&cluster, 3));
    start(&mut cluster, &[3]);
    assert_exits(&mut cluster, 3, "a copy of data that has been used since");
}

#[test]
fn damaged_files_stop_the_start_with_the_file_and_the_remedy() {
    let mut cluster = Cluster::start(&Shape::one().in_memory().partitions(2));
    ask(&cluster, 1, "SET k v");
    terminate(&mut cluster, &[1]);
    let (dir, whole) = (saved(&cluster, 1), cluster.folder().join("whole"));
    copy_dir(&dir, &whole);
    let mut paths = fs::read_dir(&dir).unwrap().flatten().map(|entry| entry.path());
    let (log, manifest) = (paths.find(|path| path.extension().is_some()).unwrap(), dir.join("manifest"));
    type Damage = fn(&Path);
    fn change(path: &Path, change: impl Fn(&mut Vec<u8>)) {
        let mut bytes = fs::read(path).unwrap();
        change(&mut bytes);
        fs::write(path, bytes).unwrap();
    }
    fn bump_format(bytes: &mut Vec<u8>) {
        let json = String::from_utf8_lossy(bytes).lines().next().unwrap().replace("\"format\":1", "\"format\":2");
        *bytes = format!("{json}\n{:08x}\n", crc32c::crc32c(json.as_bytes())).into();
    }
    let newer = "has format 2, and this release reads format 1; start the release";
    let cases: [(&Path, Damage, &str); 6] = [
        (&log, |path| change(path, |bytes| bytes[4200] ^= 1), "a checksum is wrong; put back the file"),
        (&log, |path| change(path, |bytes| bytes.truncate(5000)), "it ends early"),
        (&log, |path| change(path, |bytes| bytes[4200..].fill(0)), "it does not end where the manifest says"),
        (&log, |path| fs::remove_file(path).unwrap(), "to start empty"),
        (&manifest, |path| change(path, bump_format), newer),
        (&manifest, |path| change(path, |bytes| bytes[30] ^= 1), "its checksum is wrong"),
    ];
    for (path, damage, message) in cases {
        damage(path);
        start(&mut cluster, &[1]);
        assert_eq!(cluster.node_mut(1).end().code(), Some(1));
        let log = cluster.node(1).log();
        let error = log.lines().last().unwrap();
        assert!(error.contains(message) && error.contains(&*path.to_string_lossy()), "{error}");
        copy_dir(&whole, &dir);
    }
    cluster.node_mut(1).start_with(&["--set", "cluster.id=other"]);
    assert_exits(&mut cluster, 1, "it belongs to node 1 of cluster");
    start(&mut cluster, &[1]);
    assert_eq!(ask(&cluster, 1, "GET k"), Reply::bulk("v"));
}

#[test]
fn a_node_that_cannot_save_the_only_copy_retries_until_it_can() {
    let mut cluster = Cluster::start(&Shape::one().in_memory().partitions(2));
    ask(&cluster, 1, "SET k v");
    fs::write(saved(&cluster, 1), "in the way").unwrap();
    cluster.node(1).signal(Signal::SIGTERM);
    wait_for_log(&cluster, 1, "cannot save the data, and no other node may have it");
    fs::remove_file(saved(&cluster, 1)).unwrap();
    assert!(cluster.node_mut(1).end().success());
    start(&mut cluster, &[1]);
    assert_eq!(ask(&cluster, 1, "GET k"), Reply::bulk("v"));
}

#[test]
fn a_stop_that_cannot_finish_the_log_fails() {
    let mut cluster = Cluster::start(&Shape::one().partitions(2));
    ask(&cluster, 1, "SET k v");
    let manifest = saved(&cluster, 1).join("manifest");
    until("the log counts", || fs::remove_file(&manifest).ok());
    fs::create_dir(&manifest).unwrap();
    let (code, error) = verb(&cluster, &["stop"], 1);
    assert!(
        code == 1 && error.contains("node 1 has not stopped cleanly: cannot finish the write-ahead log"),
        "{error}"
    );
    assert_eq!(cluster.node_mut(1).end().code(), Some(1));
}

#[test]
fn a_stop_fails_if_the_node_is_killed_before_it_has_saved() {
    for command in [&["stop"][..], &["stop", "--cluster"]] {
        let cluster = Cluster::start(&Shape::one().in_memory().partitions(2));
        ask(&cluster, 1, "SET k v");
        fs::write(saved(&cluster, 1), "in the way").unwrap();
        let (code, error) = std::thread::scope(|scope| {
            let stop = scope.spawn(|| verb(&cluster, command, 1));
            wait_for_log(&cluster, 1, "cannot save the data");
            cluster.node(1).signal(Signal::SIGKILL);
            stop.join().unwrap()
        });
        assert!(code == 1 && error.contains("node 1 has ended without reporting that it saved"), "{code}: {error}");
    }
}

#[test]
fn another_reader_does_not_use_up_the_report_of_a_save() {
    let cluster = Cluster::start(&Shape::one().partitions(2));
    ask(&cluster, 1, "SET k v");
    let (code, text) = std::thread::scope(|scope| {
        let stop = scope.spawn(|| verb(&cluster, &["stop"], 1));
        until("the command has ended", || {
            drop(try_get(&cluster.admin(1), "/stopz"));
            stop.is_finished().then_some(())
        });
        stop.join().unwrap()
    });
    assert_eq!((code, text.trim()), (0, "node 1 has stopped"));
}

#[test]
fn no_node_is_stopped_if_one_would_not_save() {
    let mut cluster = Cluster::start(&Shape::three().in_memory().core(&[1]).partitions(2));
    terminate(&mut cluster, &[3]);
    cluster.node_mut(3).start_with(&["--set", "node.save_on_stop=false"]);
    ask(&cluster, 3, "DBSIZE");
    let (code, error) = verb(&cluster, &["stop", "--cluster"], 1);
    assert!(code == 1 && error.contains("node 3") && error.contains("node.save_on_stop is false"), "{error}");
    assert_eq!(verb(&cluster, &["stop"], 2).1.trim(), "node 2 has stopped");
    assert_eq!(ask(&cluster, 1, "SET k v"), Reply::ok());
}

/// Unpacks the files of a fixture.
pub(crate) fn unpack(name: &str, to: &Path) {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
    fs::create_dir_all(to).expect("a folder of our own");
    for entry in fs::read_dir(fixtures.join(name)).expect("a fixture").flatten() {
        let packed = File::open(entry.path()).expect("a fixture");
        let mut file = File::create(to.join(entry.file_name()).with_extension("")).expect("a folder of our own");
        std::io::copy(&mut GzDecoder::new(packed), &mut file).expect("it is whole");
    }
}

/// Unpacks a fixture of version 2. Returns the fencing token and the request id that were written with it.
pub(crate) fn unpack_fixture(name: &str, to: &Path) -> (String, String) {
    unpack(&format!("v2/{name}"), to);
    let written = include_str!("../fixtures/v2/token-and-request-id");
    written.trim().split_once(' ').map(|(token, id)| (token.into(), id.into())).expect("two words")
}

/// The log has the checkpoint of a clean stop in memory mode, and then the entries of a process in `sync` that was killed.
#[test]
fn a_log_of_format_1_is_loaded_whole() {
    // The fixture was written with one partition.
    let mut cluster =
        Cluster::launch(&Shape::one().partitions(1).suspicion("2 s").set_text("cluster", "id", "fixture"), &[false]);
    unpack_fixture("core", &cluster.folder().join("data-1"));
    let written = unpack_fixture("saved", &saved(&cluster, 1));
    start(&mut cluster, &[1]);
    assert_everything(&cluster, &written);
}
