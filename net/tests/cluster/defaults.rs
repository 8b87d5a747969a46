//! Five nodes with the timeouts and the partition count that users get.
//!
//! A busy machine may cause further failovers, so the client retries as the manual advises, and no leader is assumed.

mod long_turns;

use crate::daemons::{Cluster, Shape, until};
use crate::operator::{cli, retry_cli};
use crate::resp::{Reply, Resp};
use crate::stopping::terminate;

const APPEND: &str = "redis.call('RPUSH', KEYS[1], ARGV[1]) return redis.call('LLEN', KEYS[1])";
/// Enough for every node to lead some.
const LISTS: usize = 64;
const LARGE_VALUES: usize = 4;
const LARGE_BYTES: usize = 1_000_000;

/// A client that writes to the same keys in every round, and checks that all earlier rounds took effect once.
#[derive(Debug)]
struct Writer {
    connection: Resp,
    round: u8,
}

impl Writer {
    fn ask(&mut self, request: &[&str]) -> Reply {
        let transient = ["LOADING", "NOQUORUM", "NOTLEADER", "OVERLOAD", "UNAVAILABLE", "UNKNOWN"];
        until(&format!("{} {} succeeds", request[0], request[1]), || {
            Some(self.connection.ask(request)).filter(|reply| !transient.iter().any(|code| reply.is_error(code)))
        })
    }

    fn write_round(&mut self) {
        let large = |round: u8| char::from(b'a' + round).to_string().repeat(LARGE_BYTES);
        let (previous, id) = (self.round, format!("round-{}", self.round));
        self.round += 1;
        for key in (0..LISTS).map(|number| format!("list:{number}")) {
            let length = self.ask(&["REQUEST.RUN", &key, "ID", &id, "DO", "EVAL", APPEND, "1", &key, &id]);
            assert_eq!(length, Reply::Int(self.round.into()), "{key}");
        }
        for key in (0..LARGE_VALUES).map(|number| format!("large:{number}")) {
            let expected = if previous == 0 { Reply::Nil } else { Reply::bulk(large(previous)) };
            assert!(self.ask(&["GET", &key]) == expected, "{key} lacks the value of round {previous}");
            assert_eq!(self.ask(&["REQUEST.RUN", &key, "ID", &id, "DO", "SET", &key, &large(self.round)]), Reply::ok());
        }
    }

    /// Writes one round during `event` and one after it.
    fn write_through(&mut self, event: impl FnOnce()) {
        std::thread::scope(|scope| {
            scope.spawn(|| self.write_round());
            event();
        });
        self.write_round();
    }
}

fn group_count(cluster: &Cluster) -> usize {
    crate::rebalancing::rows(cluster, "MAP").len()
}

#[test]
#[ignore = "needs the machine to itself; the CI step `defaults` runs it"]
fn scripts_and_large_values_survive_failovers_a_split_and_restarts() {
    let shape = Shape::three().cpus(&[1; 5]).io(&["auto"; 5]).set("cluster", "replicas", 3);
    let mut cluster = Cluster::start(&shape.defaults());
    assert_eq!(group_count(&cluster), 64);
    let mut writer = Writer { connection: cluster.connect(1), round: 0 };
    writer.write_round();

    retry_cli(&cluster, 1, "safe-to-stop 2");
    writer.write_through(|| cluster.node_mut(2).kill());
    writer.write_through(|| cluster.node_mut(2).start());

    retry_cli(&cluster, 1, "safe-to-stop 3");
    writer.write_through(|| cluster.node(3).pause());
    writer.write_through(|| cluster.node(3).resume());

    // Group 0 holds the first 256 slots, and two of the lists.
    writer.write_through(|| {
        until("the group is split", || {
            cli(&cluster, 1, "partition split 0 --into 2 --wait");
            (group_count(&cluster) > 64).then_some(())
        });
    });

    retry_cli(&cluster, 1, "safe-to-stop 4");
    writer.write_through(|| terminate(&mut cluster, &[4]));
    writer.write_through(|| cluster.node_mut(4).start());

    retry_cli(&cluster, 1, "safe-to-stop 5");
    terminate(&mut cluster, &[1, 2, 3, 4, 5]);
    (1..=5).for_each(|node| cluster.node_mut(node).start());
    writer.connection = cluster.connect(5);
    writer.write_round();
}
