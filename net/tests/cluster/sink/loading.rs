//! A group serves only once the database is known to have no row that it lacks, and from then on without the database.

use super::*;
use crate::stopping::ask;
use crate::transactions;

/// Leaves a database in which `balance` is 100.
fn store_balance(address: &str) {
    assert_eq!(ask(&Cluster::start(&alone(address)), 1, "SET balance 100 ACK SINK"), Reply::ok());
}

/// Tries each way to read or write `balance`.
#[track_caller]
fn assert_loading(cluster: &Cluster, node: u16) {
    let client = &mut cluster.connect(node);
    let script = "EVAL return(redis.call('GET',KEYS[1])) 1 balance";
    for line in
        ["GET balance", "INCRBY balance 5", "SET balance 5 NX", "DEL balance", "QUORUM.GET balance R 1 STALE", script]
    {
        until(line, || {
            let reply = client.ask_line(line);
            assert!(matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
            reply.is_error("LOADING").then_some(())
        });
    }
    assert_eq!(transactions::run(client, "GET balance; MGET balance; DBSIZE"), "-LOADING -LOADING -LOADING");
    assert_eq!(transactions::run(client, "READONLY; GET balance"), "OK -LOADING");
}

#[test]
fn a_new_cluster_serves_nothing_until_the_stored_rows_are_loaded() {
    let (database, folder) = (Database::start(), tempfile::tempdir().expect("a temporary folder"));
    let file = format!("redb:{}", folder.path().join("keys.redb").display());
    for address in database.iter().map(Database::address).chain([file]) {
        store_balance(&address);
        let cluster = Cluster::start(&if address.starts_with("redb") {
            alone(&address)
        } else {
            with_sink(Shape::three(), &address)
        });
        (1..=if address.starts_with("redb") { 1 } else { 3 }).for_each(|node| assert_loading(&cluster, node));
        assert_loads(&cluster, 1);
        assert_eq!(cluster.connect(1).ask_line("INCRBY balance 5"), Reply::Int(105));
    }
}

#[test]
fn a_new_cluster_serves_no_stored_key_before_the_database_has_answered() {
    let Some(mut database) = Database::start() else { return };
    store_balance(&database.address());
    database.stop();
    let shape = three(&database).set("sink", "keys", "['balance']");
    let cluster = Cluster::start(&shape.set_text("limits", "request_timeout", "3 s"));
    ALL.into_iter().for_each(|node| assert_loading(&cluster, node));
    wait_for_reply(&mut cluster.connect(2), "SET unstored 1", &Reply::ok());
    database.run();
    wait_for_state(&cluster, "sink load");
    assert_loading(&cluster, 1);
    assert_eq!(database.value("balance").as_deref(), Some("100"));
}

#[test]
fn a_request_waits_for_the_first_claim() {
    let Some(database) = Database::start() else { return };
    database.ask("BEGIN; SELECT pg_advisory_xact_lock(x'51756f72617465'::bigint); PREPARE TRANSACTION 'held'");
    let cluster = Cluster::launch(&alone(&database.address()), &[true]);
    until("it serves", || cluster.try_status(1)?.is_serving().then_some(()));
    let mut client = cluster.connect(1);
    ["INCR n", "INCR n", "GET n"].iter().for_each(|line| client.send(&Vec::from_iter(line.split(' '))));
    database.ask("COMMIT PREPARED 'held'");
    assert_eq!([(); 3].map(|()| client.receive()), [Reply::Int(1), Reply::Int(2), Reply::bulk("2")]);
}

#[test]
fn after_a_loss_a_leader_with_an_empty_file_waits_for_the_files_of_the_others() {
    let shape = with_sink(Shape::leader_and_followers(), "redb").set_text("limits", "request_timeout", "3 s");
    let mut cluster = Cluster::start(&shape);
    assert_loads(&cluster, 0);
    set(&mut cluster.connect(1), "balance", "100");
    until("all have a copy", || (status(&cluster, 3, "rows") != Reply::Int(0) && is_caught_up(&cluster)).then_some(()));
    cluster.kill_together(&ALL);
    ALL.into_iter().for_each(|node| cluster.node(node).lose_log());
    for node in [1, 2] {
        std::fs::remove_file(cluster.folder().join(format!("data-{node}/keys.redb"))).unwrap();
    }
    start(&mut cluster, &ALL);
    ALL.into_iter().for_each(|node| _ = until("it listens", || cluster.try_status(node)));
    accept_loss(&cluster);
    ALL.into_iter().for_each(|node| assert_loading(&cluster, node));
    assert_loads(&cluster, 1);
    assert_eq!(cluster.connect(2).ask_line("INCRBY balance 5"), Reply::Int(105));
}

#[test]
fn a_cluster_in_use_serves_through_failovers_and_restarts_without_its_database() {
    let Some(mut database) = Database::start() else { return };
    let shape = three(&database).set("balance", "auto", false).set("sink", "read_through", "['n:*']");
    let mut cluster = Cluster::start(&shape);
    assert_eq!(ask(&cluster, 2, "SET balance 100 ACK SINK"), Reply::ok());
    database.crash();
    crate::operator::retry_cli(&cluster, 1, "partition split 0 --wait");
    assert_eq!(ask(&cluster, 2, "INCR balance"), Reply::Int(101));
    terminate(&mut cluster, &ALL);
    start(&mut cluster, &ALL);
    ALL.into_iter().for_each(|node| crate::admin::wait_until_ready(&cluster, node));
    assert_eq!(ask(&cluster, 3, "INCR balance"), Reply::Int(102));
    let leader = leader_of(&cluster, "balance");
    crate::operator::retry_cli(&cluster, 1, &format!("safe-to-stop {leader}"));
    cluster.kill_together(&[leader]);
    assert_eq!(ask(&cluster, leader % 3 + 1, "GET balance"), Reply::bulk("102"));
}

#[test]
fn a_cluster_in_use_serves_while_its_nodes_get_a_sink() {
    let mut cluster = Cluster::start(&Shape::leader_and_followers().patient());
    set(&mut cluster.connect(1), "balance", "100");
    terminate(&mut cluster, &ALL);
    [1, 2].into_iter().for_each(|node| cluster.node_mut(node).start_with(&["--set", "sink.database=redb"]));
    start(&mut cluster, &[3]);
    ALL.into_iter().for_each(|node| assert_eq!(ask(&cluster, node, "GET balance"), Reply::bulk("100")));
}
