//! A surviving node finishes the writes that a killed leader left unanswered.

use super::daemons::{Cluster, Shape, until};
use super::resp::{Reply, Resp, push_request};

const ROUNDS_PER_BATCH: i64 = 50;
/// Long enough to be abridged between nodes.
const SCRIPT: &str = "local count = redis.call('INCR', KEYS[1]) \
                      if count < 1 then return redis.error_reply('the counter has gone back to ' .. count) end \
                      return count";
const ROUND: [&[&str]; 7] = [
    &["INCR", "{t}n"],
    &["LPUSH", "{t}list", "x"],
    &["MULTI"],
    &["INCR", "{t}n"],
    &["LPUSH", "{t}list", "x"],
    &["EXEC"],
    &["EVAL", SCRIPT, "1", "{t}n"],
];

fn send_batch(client: &mut Resp) {
    let mut bytes = Vec::new();
    (0..ROUNDS_PER_BATCH).flat_map(|_| ROUND).for_each(|request| push_request(&mut bytes, request));
    client.send_bytes(&bytes);
}

/// Each reply counts all writes before it, so it shows one that was lost, doubled or overtaken.
fn check_batch(client: &mut Resp, batch: i64) {
    for round in batch * ROUNDS_PER_BATCH..(batch + 1) * ROUNDS_PER_BATCH {
        let [count, len, _, _, _, exec, eval] = ROUND.map(|_| client.receive());
        assert_eq!([count, len, eval], [3 * round + 1, 2 * round + 1, 3 * round + 3].map(Reply::Int));
        assert_eq!(exec, Reply::Array(vec![Reply::Int(3 * round + 2), Reply::Int(2 * round + 2)]));
    }
}

#[test]
fn pipelined_writes_at_a_survivor_run_once_and_in_order_when_their_leader_is_killed() {
    let shape = Shape::leader_and_followers().cpus(&[1, 2, 1]).set_text("limits", "request_timeout", "60 s");
    let mut cluster = Cluster::start(&shape);
    let mut client = cluster.connect(2);
    until("the cluster serves scripts", || {
        (client.ask(&["EVAL", "return 1", "1", "{t}n"]) == Reply::Int(1)).then_some(())
    });
    assert_eq!(cluster.status(2).groups[0].leader, 1);
    (0..2).for_each(|_| send_batch(&mut client));
    check_batch(&mut client, 0);
    // The leader stops somewhere in the second batch, and answers nothing of the third.
    cluster.node(1).pause();
    send_batch(&mut client);
    // By this reply, the node has had time to forward it.
    cluster.connect(2).ask(&["PING"]);
    cluster.node_mut(1).kill();
    send_batch(&mut client);
    (1..4).for_each(|batch| check_batch(&mut client, batch));
    assert_eq!(client.ask(&["LLEN", "{t}list"]), Reply::Int(8 * ROUNDS_PER_BATCH));
    cluster.assert_equal(&[2, 3]);
}
