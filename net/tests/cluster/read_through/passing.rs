//! A write that waits for a load holds up only its own connection.

use super::{Cluster, Database, LOCK_USERS, Reply, Shape, UNLOCK_USERS, ask, cache_of, info, on_one_server, until};

#[test]
fn other_connections_pass_a_write_that_waits_for_its_load() {
    on_one_server(&[at_the_leader_and_through_followers]);
}

fn at_the_leader_and_through_followers(database: &Database) {
    let cluster = Cluster::start(&cache_of(database, Shape::leader_and_followers()).set("sink", "keys", "['n:*']"));
    assert_eq!(ask(&mut cluster.connect(1), "SET n:ready 1 ACK SINK"), Reply::ok());
    for node in 1..=3 {
        let (mut waiting, mut other) = (cluster.connect(node), cluster.connect(node));
        let (user, jobs) = (format!("user:{node}"), format!("{{user:{node}}}jobs"));
        let queries = || info(&cluster, &[1, 2, 3], "quorate_load_queries");
        let before = queries();
        database.ask(LOCK_USERS);
        waiting.send(&["APPEND", user.as_str(), "!"]);
        waiting.send(&["RPUSH", jobs.as_str(), "second"]);
        until("the load waits", || (queries() > before).then_some(()));
        assert_eq!(ask(&mut other, &format!("RPUSH {jobs} first")), Reply::Int(1));
        database.ask(UNLOCK_USERS);
        assert_eq!([waiting.receive(), waiting.receive()], [Reply::Int(7), Reply::Int(2)]);
        assert_eq!(ask(&mut waiting, &format!("SET {user} stored ACK SINK")), Reply::ok());
    }
}
