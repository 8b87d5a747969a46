//! A large hash or event stream is checkpointed, backed up, moved and copied to a restarted node while it is being written.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::daemons::{Cluster, Shape, until};
use crate::membership::verb;
use crate::rebalancing::Stop;
use crate::resp::{Reply, Resp};
use crate::stopping::{ask, start, terminate};

#[derive(Clone, Copy, Debug)]
enum Large {
    Hash { fields: usize, bytes: usize },
    Stream { events: usize },
}

impl Large {
    /// Writes these elements. A hash wraps around, and a stream holds every other event.
    fn write(self, resp: &mut Resp, numbers: impl Iterator<Item = usize>) {
        let lines: Vec<String> = match self {
            Self::Hash { fields, bytes } => {
                let pairs: String = numbers.map(|number| format!(" {:07} {number:0bytes$}", number % fields)).collect();
                vec![format!("HSET large{pairs}")]
            }
            Self::Stream { events } => {
                let ts = |number: usize| if number < events { 10 * (number % 2) } else { 0 };
                numbers.map(|number| format!("EVENT.ADD large {} payload ID {number}", ts(number))).collect()
            }
        };
        write_all(resp, lines.iter().map(|line| line.split(' ').collect()).collect());
    }

    fn fill(self, cluster: &Cluster) {
        let (len, batch) = match self {
            Self::Hash { fields, bytes } => (fields, (100_000 / bytes).min(500)),
            Self::Stream { events } => {
                assert_eq!(ask(cluster, 1, "EVENT.CONFIG large IDLE 3600000 LATE APPLY"), Reply::ok());
                assert_eq!(ask(cluster, 1, "EVENT.WATERMARK large 5"), Reply::Int(5));
                (events, 100)
            }
        };
        let mut resp = cluster.connect(1);
        (0..len).step_by(batch).for_each(|first| self.write(&mut resp, first..first + batch));
    }

    /// Runs `work` while one client writes the value and another a small key. Prints the latter's longest wait.
    fn during(self, cluster: &mut Cluster, what: &str, work: impl FnOnce(&mut Cluster)) {
        let (mut writer, mut other, is_over) = (cluster.connect(1), cluster.connect(1), AtomicBool::new(false));
        let (before, began) = (cluster.status(1).groups.remove(0), Instant::now());
        let ticks = || {
            let numbers = (10_000_000 + usize::try_from(before.last).expect("a short log") * 7919..).step_by(7919);
            numbers
                .inspect(|_| std::thread::sleep(Duration::from_millis(1)))
                .take_while(|_| !is_over.load(Ordering::Relaxed))
        };
        std::thread::scope(|scope| {
            scope.spawn(|| ticks().step_by(4).for_each(|number| self.write(&mut writer, number..=number)));
            scope.spawn(|| {
                let waits = ticks().map(|_| {
                    let sent = Instant::now();
                    write_all(&mut other, vec![vec!["SET", "small", "1"]]);
                    sent.elapsed()
                });
                let longest = waits.max().unwrap_or_default();
                println!("{self:?}, {what}: longest wait {longest:.1?} in {:.1?}", began.elapsed());
            });
            let _stop = Stop(&is_over);
            work(cluster);
        });
        let after = cluster.status(1).groups.remove(0);
        // A change of members takes an epoch to add one, and may take another to remove one.
        let epochs_max = if ["move", "rejoin"].contains(&what) { 2 } else { 0 };
        assert!(after.leader == 1 && after.epoch - before.epoch <= epochs_max, "{what}: from {before:?} to {after:?}");
    }
}

/// Pipelines writes, and repeats those that find the log full, as they do while a disk or a follower stalls.
fn write_all(resp: &mut Resp, mut writes: Vec<Vec<&str>>) {
    until("the log has room", || {
        let mut replies = resp.pipeline(writes.iter().cloned()).into_iter();
        writes.retain(|_| {
            let Some(Reply::Error(text)) = replies.next() else { return false };
            assert!(text.starts_with("OVERLOAD") && text.contains("the log is full"), "{text}");
            true
        });
        writes.is_empty().then_some(())
    });
}

fn succeed(cluster: &Cluster, arguments: &[&str]) {
    // A move is refused until the nodes have sent their first load reports.
    let attempt = || Some(verb(cluster, arguments, 1)).filter(|(_, output)| !output.contains("has not reported"));
    let (code, output) = until("the nodes report their load", attempt);
    assert_eq!(code, 0, "{output}");
}

fn copy_in_every_way(shape: Shape, large: Large) {
    let shape = shape.core(&[1, 2, 3]).joiners(1).set("balance", "auto", false);
    let mut cluster = Cluster::start(&shape);
    large.fill(&cluster);
    large.during(&mut cluster, "overflowing the log", |cluster| {
        let (mut resp, filler, last) = (cluster.connect(1), "x".repeat(50_000), cluster.status(1).groups[0].last);
        // A new replica then needs a snapshot.
        while cluster.status(1).groups[0].first <= last {
            (0..20).for_each(|_| write_all(&mut resp, vec![vec!["SET", "filler", &filler]]));
        }
    });
    large.during(&mut cluster, "backup", |cluster| {
        succeed(cluster, &["backup", &cluster.folder().join("backup").to_string_lossy()]);
    });
    cluster.node_mut(4).start_with(&[]);
    ask(&cluster, 4, "GET small");
    large.during(&mut cluster, "move", |cluster| {
        succeed(cluster, &["partition", "move", "0", "--from", "3", "--to", "4", "--wait"]);
    });
    large.during(&mut cluster, "rejoin", |cluster| {
        cluster.node_mut(4).kill();
        cluster.node(4).lose_disk();
        cluster.node_mut(4).start_with(&[]);
        cluster.wait_for_member(1, 4);
    });
    cluster.assert_equal(&[1, 2, 4]);
    // The new replica was checkpointed under writes.
    terminate(&mut cluster, &[4]);
    start(&mut cluster, &[4]);
    cluster.wait_for_member(1, 4);
    cluster.assert_equal(&[1, 2, 4]);
}

#[test]
fn a_hash_and_a_stream_of_many_chunks_are_copied_while_they_are_written() {
    for large in [Large::Hash { fields: 2_000, bytes: 1_000 }, Large::Stream { events: 5_000 }] {
        copy_in_every_way(Shape::leader_and_followers().patient().set_text("node", "log_memory", "16 MiB"), large);
    }
}

const FULL_HASHES: [Large; 2] =
    [Large::Hash { fields: 6_000, bytes: 10_000 }, Large::Hash { fields: 1_000_000, bytes: 45 }];

fn with_default_timeouts() -> Shape {
    Shape::leader_and_followers().suspicion("150 ms")
}

#[test]
#[ignore = "needs an idle machine"]
fn copying_60_mb_deposes_no_leader() {
    for large in FULL_HASHES.into_iter().chain([Large::Stream { events: 120_000 }]) {
        copy_in_every_way(with_default_timeouts(), large);
    }
}

#[test]
#[ignore = "needs an idle machine"]
fn storing_60_mb_in_a_database_deposes_no_leader() {
    for large in FULL_HASHES {
        let mut cluster = Cluster::start(&with_default_timeouts().set_text("sink", "database", "redb"));
        (1..=3).for_each(|node| _ = ask(&cluster, node, "SINK PAUSE"));
        large.fill(&cluster);
        large.during(&mut cluster, "sink", |cluster| {
            let filled = cluster.status(1).groups[0].applied;
            ask(cluster, 1, "SINK RESUME");
            until("the hash is stored", || {
                let Reply::Array(behind) = crate::sink::status(cluster, 1, "behind") else { panic!("not a list") };
                let Some(Reply::Bulk(line)) = behind.first() else { return Some(()) };
                let line = String::from_utf8_lossy(line);
                let through: u64 = line.split_once("through entry ")?.1.split(' ').next()?.parse().ok()?;
                (through >= filled).then_some(())
            });
        });
    }
}
