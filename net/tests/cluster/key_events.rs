//! Key events at the masters that cluster clients subscribe to.

use crate::daemons::{Cluster, Shape};
use crate::operator::retry_cli;
use crate::resp::{Reply, Resp};

const CHANNEL: &str = "__keyevent@0__:set";
const KEY_COUNT: usize = 30;

fn subscribe(address: &str) -> Resp {
    let mut subscriber = Resp::connect(address);
    subscriber.ask(&["SUBSCRIBE", CHANNEL]);
    subscriber
}

/// Subscribes at the masters of `CLUSTER SLOTS`.
fn subscribe_at_masters(cluster: &Cluster) -> Vec<(u16, Resp)> {
    let Reply::Array(ranges) = cluster.connect(1).ask(&["CLUSTER", "SLOTS"]) else { panic!("no slot map") };
    let is_master = |address: &str| {
        let port = Reply::Int(address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).expect("a port"));
        ranges
            .iter()
            .any(|range| matches!(range, Reply::Array(it) if matches!(&it[2], Reply::Array(at) if at[1] == port)))
    };
    let ports = (1..=3).flat_map(|node| (0..2).map(move |cpu| (node, cluster.resp_of_cpu(node, cpu))));
    ports.filter(|(_, address)| is_master(address)).map(|(node, address)| (node, subscribe(&address))).collect()
}

/// Sets keys, and returns them.
fn write(cluster: &Cluster, round: &str) -> Vec<String> {
    let (keys, mut client) = ((0..KEY_COUNT).map(|number| format!("{round}:{number:02}")), cluster.connect(2));
    keys.inspect(|key| assert_eq!(client.ask(&["SET", key, "1"]), Reply::ok())).collect()
}

fn key_of(message: Reply) -> Option<String> {
    if let Reply::Array(fields) = message { fields.get(2).map(Reply::text) } else { None }
}

/// Asserts that `masters` together report each key once, and that `bases` each report all.
fn assert_reported_once(cluster: &Cluster, masters: &mut [(u16, Resp)], bases: &mut [Resp], mut keys: Vec<String>) {
    keys.sort();
    for base in bases {
        let mut reported: Vec<String> = keys.iter().filter_map(|_| key_of(base.receive())).collect();
        reported.sort();
        assert_eq!(reported, keys);
    }
    let mut reported = Vec::new();
    for (node, master) in masters {
        // Its node has passed on all events, and the status of a CPU comes behind them.
        cluster.status(*node);
        master.send(&["PING"]);
        reported.extend(std::iter::from_fn(|| key_of(master.receive())));
    }
    reported.sort();
    assert_eq!(reported, keys);
}

#[test]
fn each_event_is_reported_by_one_master_and_by_every_base_port() {
    let cluster = Cluster::start(&Shape::three().small_log().partitions(6).cpus(&[2, 2, 2]).patient());
    let mut bases = [1, 2, 3].map(|node| subscribe(&cluster.resp(node)));
    let mut masters = subscribe_at_masters(&cluster);
    assert!(masters.len() >= 3);
    assert_reported_once(&cluster, &mut masters, &mut bases, write(&cluster, "steady"));

    let move_all = |node| {
        (0..6).for_each(|group| _ = retry_cli(&cluster, 1, &format!("partition move {group} --leader {node} --wait")))
    };
    let written = std::thread::scope(|scope| {
        let (moves, mut written) = (scope.spawn(|| move_all(1)), Vec::new());
        while written.is_empty() || (!moves.is_finished() && written.len() < 100 * KEY_COUNT) {
            written.extend(write(&cluster, &format!("moving{}", written.len())));
        }
        written
    });
    assert_reported_once(&cluster, &mut masters, &mut bases, written);

    // This client never learns of the new master.
    let mut masters = subscribe_at_masters(&cluster);
    assert!(masters.iter().all(|(node, _)| *node == 1));
    move_all(3);
    assert_reported_once(&cluster, &mut masters, &mut bases, write(&cluster, "moved"));
}
