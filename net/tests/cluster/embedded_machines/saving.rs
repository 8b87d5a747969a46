//! Stops, rejoins and backups of an instance whose snapshot is very large, or fails.

use quorate::machine::{Context, Machine, Machines, RestoreError};
use quorate::node::{Birth, FailureKind, Node};
use quorate_engine::machine::custom::INSTANCE_BYTES_MAX;

use super::start;
use crate::admin::get;
use crate::backup::{run, text};
use crate::daemons::{Cluster, DEADLINE, Shape, until};
use crate::membership::verb;
use crate::resp::Reply;
use crate::stopping::ask;

/// Counts its orders. Its snapshot takes more than an instance may use, or panics. No audit takes one.
struct Book<const IS_BROKEN: bool>(u8);

impl<const IS_BROKEN: bool> Machine for Book<IS_BROKEN> {
    const NAME: &'static str = "book";

    fn create(_version: u32) -> Self {
        Self(0)
    }

    fn apply(&mut self, _context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        self.0 += 1;
        self.query(input, reply);
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.0.to_string().bytes());
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        if IS_BROKEN {
            panic!("as asked");
        }
        *out = vec![self.0; INSTANCE_BYTES_MAX + 1];
    }

    fn state_digest(&self, _version: u32) -> Option<u64> {
        Some(self.0.into())
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self(*snapshot.get(INSTANCE_BYTES_MAX).ok_or("too short")?))
    }

    fn used_bytes(&self) -> usize {
        1
    }
}

fn start_ready(cluster: &Cluster, ids: &[u16], machines: &Machines, birth: Birth) -> Vec<Node> {
    let nodes: Vec<Node> = ids.iter().map(|id| start(cluster, *id, machines.clone(), birth)).collect();
    // A node may have to copy a very large snapshot first.
    nodes.iter().for_each(|node| node.wait_until_ready(3 * DEADLINE).expect("all nodes run"));
    nodes
}

fn order(cluster: &Cluster) -> Reply {
    let call = || ask(cluster, 1, "MACHINE.CALL a book x");
    until("the machine is active", || Some(call()).filter(|reply| !reply.is_error("NOMACHINE")))
}

#[test]
fn a_snapshot_above_the_limit_of_an_instance_survives_rejoins_a_backup_and_a_stop() {
    // The filler must wrap the only log, which has the order.
    let shape = Shape::three().in_memory().core(&[1, 2, 3]).cpus(&[1, 1, 1]).partitions(1).small_log().patient();
    let (cluster, machines) = (Cluster::launch(&shape, &[false; 3]), Machines::default().with::<Book<false>>());
    let mut nodes = start_ready(&cluster, &[1, 2, 3], &machines, Birth::Create);
    assert_eq!(order(&cluster), Reply::bulk("1"));
    // The order leaves the log, so that a node can get it only in a snapshot.
    let filler = "x".repeat(8 << 10);
    until("the log has wrapped", || {
        cluster.connect(1).pipeline((0..50).map(|_| vec!["SET", "filler", &filler]));
        (1..=3).all(|id| cluster.status(id).groups.iter().all(|group| group.first > 20)).then_some(())
    });
    for id in 1..=3 {
        nodes.remove(0).stop();
        std::fs::remove_dir_all(crate::stopping::saved(&cluster, id)).expect("it has saved its data");
        nodes.extend(start_ready(&cluster, &[id], &machines, Birth::Join));
    }
    assert_eq!(order(&cluster), Reply::bulk("2"));

    let backup = cluster.folder().join("backup");
    let (code, output) = verb(&cluster, &["backup", text(&backup)], 1);
    assert_eq!(code, 0, "{output}");
    let sizes = std::fs::read_dir(&backup).unwrap().map(|file| file.unwrap().metadata().unwrap().len());
    assert!(sizes.sum::<u64>() > INSTANCE_BYTES_MAX as u64);

    std::thread::scope(|scope| nodes.into_iter().for_each(|node| _ = scope.spawn(|| node.stop())));
    let nodes = start_ready(&cluster, &[1, 2, 3], &machines, Birth::Join);
    assert_eq!(order(&cluster), Reply::bulk("3"));
    assert_eq!(ask(&cluster, 1, "MACHINE.DEL a"), Reply::Int(1));
    nodes.into_iter().for_each(Node::stop);
}

#[test]
fn a_failed_snapshot_fails_the_backup_the_stop_and_the_next_readiness_check() {
    let cluster = Cluster::launch(&Shape::one().in_memory().partitions(2), &[false]);
    let machines = Machines::default().with::<Book<true>>();
    let node = start_ready(&cluster, &[1], &machines, Birth::Create).remove(0);
    assert_eq!([order(&cluster), ask(&cluster, 1, "SET {a}plain 1")], [Reply::bulk("1"), Reply::ok()]);
    let (lack, backup) =
        ("lacks the state of instance \"a\" (snapshot panicked: as asked)", cluster.folder().join("backup"));
    for (code, output) in [verb(&cluster, &["backup", text(&backup)], 1), run(&["backup", "verify", text(&backup)])] {
        assert!(code == 1 && output.contains(lack), "{output}");
    }
    until("it takes no more orders", || ask(&cluster, 1, "MACHINE.QUERY a book x").is_error("FROZEN").then_some(()));

    let handle = node.handle();
    node.stop();
    let failure = handle.failure().expect("the stop has failed");
    assert!(failure.kind == FailureKind::Storage && failure.message.contains(lack), "{failure}");
    drop(handle);

    let node = start(&cluster, 1, machines, Birth::Join);
    assert_eq!(ask(&cluster, 1, "GET {a}plain"), Reply::bulk("1"));
    until("it says what it lacks", || get(&cluster.admin(1), "/readyz").body.contains(lack).then_some(()));
    assert!(ask(&cluster, 1, "MACHINE.RESUME a").error().contains("has no state"));
    assert_eq!(ask(&cluster, 1, "MACHINE.DEL a"), Reply::Int(1));
    node.wait_until_ready(DEADLINE).expect("nothing is lacking");
    node.stop();
}
