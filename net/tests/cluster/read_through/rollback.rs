//! The database loses commits, as when a standby that lags is promoted.

use super::*;
use crate::operator::{retry_cli, wait_for_log};
use crate::stopping::{start, terminate};

const NAMES: &str = "SELECT string_agg(name, ', ' ORDER BY id) FROM users WHERE id < 6";

/// Waits until the database has every write, and no key is pinned.
///
/// This works only within one log, so every test here has one partition.
fn wait_until_unpinned(client: &mut Resp) {
    wait_for_reply(client, "SET n:last 1 ACK SINK", &Reply::ok());
    // A repair may drop the copy first.
    until("it is unpinned", || matches!(ask(client, "CACHE.EVICT n:last"), Reply::Int(_)).then_some(()));
}

#[test]
fn lost_writes_are_repeated_or_reported_in_every_mode() {
    let Some(mut database) = Database::start() else { return };
    let shape = cache_of(&database, Shape::three().partitions(1));
    let cluster = Cluster::start(&shape.set("sink", "group", "['user:2']").set("sink", "sync", "['user:3']"));
    let client = &mut cluster.connect(2);
    wait_until_unpinned(client);
    assert_replies(client, &[("GET user:5", Reply::bulk("name 5")), ("HGET team:a goals", Reply::bulk("3"))]);
    database.ask("UPDATE users SET name = 'theirs' WHERE id = 5; UPDATE teams SET city = 'Ulm'");
    database.back_up();
    let deleted = ["user:1", "user:2", "user:3"];
    deleted.iter().for_each(|key| assert_eq!(client.ask(&["DEL", key]), Reply::Int(1)));
    assert_replies(client, &[("HSET team:a goals 4", Reply::Int(0)), ("SET user:4 evicted", Reply::ok())]);
    wait_for_change(client, "CACHE.EVICT user:4", &Reply::Int(1));
    wait_until_unpinned(client);

    database.restore();
    for key in deleted {
        let first = until("it loads", || Some(client.ask(&["GET", key])).filter(|it| !matches!(it, Reply::Error(_))));
        assert_eq!(first, Reply::Nil, "{key}");
    }
    wait_until_unpinned(client);
    assert_eq!(database.ask(NAMES), [["name 4, theirs"]]);
    assert_eq!(database.ask("SELECT city, goals FROM teams WHERE id = 'a'"), [["Ulm", "4"]]);
    let leader = (1..=3).find(|node| status(&cluster, *node, "lossy_rollbacks") == Reply::Int(1));
    wait_for_log(&cluster, leader.expect("a node reports the loss"), "user:4");
}

#[test]
fn a_group_that_splits_during_the_outage_drops_its_copies() {
    let Some(mut database) = Database::start() else { return };
    let cluster = Cluster::start(&cache_of(&database, Shape::one().partitions(1)));
    let client = &mut cluster.connect(1);
    wait_until_unpinned(client);
    database.back_up();
    assert_eq!(ask(client, "HSET team:a goals 4"), Reply::Int(0));
    wait_until_unpinned(client);
    assert_eq!(ask(client, "SINK PAUSE"), Reply::ok());
    assert_eq!(ask(client, "SET n:unstored 1"), Reply::ok());
    retry_cli(&cluster, 1, "partition split 0 --wait");
    database.restore();
    assert_eq!(ask(client, "SINK RESUME"), Reply::ok());
    wait_for_change(client, "HGET team:a goals", &Reply::bulk("3"));
    wait_for_log(&cluster, 1, "no longer in the log");
}

#[test]
fn a_restarted_node_keeps_its_copies_unless_commits_from_before_its_log_are_lost() {
    let Some(mut database) = Database::start() else { return };
    let mut cluster = Cluster::start(&cache_of(&database, Shape::one().in_memory().partitions(1)));
    wait_until_unpinned(&mut cluster.connect(1));
    database.back_up();
    assert_eq!(ask(&mut cluster.connect(1), "HSET team:a goals 4"), Reply::Int(0));
    wait_until_unpinned(&mut cluster.connect(1));
    for (rollbacks, copies, goals) in [(0, 1, "4"), (1, 0, "3")] {
        terminate(&mut cluster, &[1]);
        if rollbacks > 0 {
            database.restore();
        }
        start(&mut cluster, &[1]);
        until("it serves", || cluster.try_status(1)?.is_serving().then_some(()));
        let client = &mut cluster.connect(1);
        wait_until_unpinned(client);
        assert_replies(client, &[("DBSIZE", Reply::Int(copies)), ("HGET team:a goals", Reply::bulk(goals))]);
        assert_eq!(status(&cluster, 1, "lossy_rollbacks"), Reply::Int(rollbacks));
    }
    wait_for_log(&cluster, 1, "no longer in the log");
}
