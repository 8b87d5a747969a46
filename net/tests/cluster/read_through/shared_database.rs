//! Loads from a database that has other users.

use super::*;

#[test]
fn a_table_that_cannot_be_read_fails_only_its_own_misses() {
    let Some(database) = Database::start() else { return };
    let cluster = Cluster::start(&cache_of(&database, Shape::one()));
    let [mut blocked, mut client] = [1, 1].map(|node| cluster.connect(node));
    assert_eq!(ask(&mut client, "SET n:ready 1 ACK SINK"), Reply::ok());
    database.ask(LOCK_USERS);
    blocked.send(&["GET", "user:1"]);
    until("the load waits", || (info(&cluster, &[1], "quorate_load_queries") > 0).then_some(()));
    assert_replies(&mut client, &[("HGET team:a goals", Reply::bulk("3")), ("GET n:absent", Reply::Nil)]);
    database.ask(UNLOCK_USERS);
    wait_for_reply(&mut client, "GET user:1", &Reply::bulk("name 1"));

    database.ask("ALTER TABLE users RENAME name TO title");
    let replies =
        client.pipeline(["GET user:2", "HGET team:b city"].into_iter().map(|line| line.split(' ').collect::<Vec<_>>()));
    assert!(replies[0].is_error("LOADFAILED") && replies[0].error().contains("42703"), "{replies:?}");
    assert_eq!(replies[1], Reply::bulk("Bonn"));
    database.ask("ALTER TABLE users RENAME title TO name");
    assert_eq!(ask(&mut client, "GET user:2"), Reply::bulk("name 2"));
}

#[test]
fn a_host_that_hangs_is_passed_over() {
    let Some(database) = Database::start() else { return };
    let hung = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let hosts = database.address().replace('@', &format!("@{},", hung.local_addr().unwrap()));
    let shape = with_sink(Shape::one(), &format!("{hosts}?connect_timeout=2&target_session_attrs=read-write"));
    let cluster = Cluster::start(&shape.set("sink", "read_through", "['n:*']"));
    wait_for_reply(&mut cluster.connect(1), "GET n:absent", &Reply::Nil);
}
