//! A node with `clients.error_codes = "redis"`.

use std::time::Duration;

use quorate::cli::resp_client::{AskError, Asker};

use super::daemons::{Cluster, Shape, until};
use super::transactions::check;

#[test]
fn refusals_have_redis_codes_and_the_command_line_reads_ours() {
    let shape = Shape::leader_and_followers().set_text("limits", "request_timeout", "2 s");
    let cluster = Cluster::start(&shape.set_text("clients", "error_codes", "redis"));
    let client = &mut cluster.connect(1);
    check(client, &[("SET k NOQUORUM; GET k; LPOP k; RESET", "OK NOQUORUM -WRONGTYPE RESET")]);
    let own = client.ask(&["EVAL", "redis.call('del',KEYS[1]) return {err='NOQUORUM mine'}", "1", "k"]);
    assert_eq!(own.error(), "NOQUORUM mine");

    (2..=3).for_each(|node| cluster.node(node).pause());
    until("the leader reports no quorum", || client.ask(&["GET", "k"]).is_error("NOREPLICAS").then_some(()));
    let refused = client.ask(&["SET", "k", "v"]);
    assert!(refused.error().starts_with("NOREPLICAS NOQUORUM have 1 need 2: "), "{refused:?}");
    check(client, &[("MULTI; INCR k; EXEC; LPUSH k job", "OK -NOREPLICAS -NOREPLICAS")]);
    let mut asker = Asker::connect(&cluster.resp(1), None, Duration::from_secs(60)).unwrap();
    let refused = asker.ask(&[b"SET", b"k", b"v"]);
    assert!(matches!(&refused, Err(AskError::Refused { text, .. }) if text.starts_with("NOQUORUM")), "{refused:?}");
}
