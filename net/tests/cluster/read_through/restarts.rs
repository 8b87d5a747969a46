//! Read-through rows outlive nodes, clusters, full copies and restores.

use super::*;
use crate::admin::wait_until_ready;
use crate::operator::{accept_loss, retry_cli};
use crate::stopping::{self, start, terminate};

/// With one partition, the state of a node's sink, or one stored write, speaks for the whole database.
fn one_group() -> Shape {
    Shape::one().partitions(1)
}

#[test]
fn five_nodes_keep_every_row_through_a_split_a_kill_and_a_restart() {
    let Some(database) = Database::start() else { return };
    let mut cluster = Cluster::start(&cache_of(&database, Shape::five().suspicion("4 s")));
    let assert_users = |cluster: &Cluster, node: u16, suffix: &str| {
        let client = &mut cluster.connect(node);
        for id in 1..=100 {
            wait_for_reply(client, &format!("GET user:{id}"), &Reply::bulk(format!("name {id}{suffix}")));
        }
    };
    let keys: Vec<String> = (1..=100).map(|id| format!("user:{id}")).collect();
    let replies = cluster.connect(4).pipeline(keys.iter().map(|key| vec!["APPEND", key, "!"]));
    assert!(replies.iter().all(|reply| matches!(reply, Reply::Int(7..=9))), "{replies:?}");
    assert_eq!(stopping::ask(&cluster, 1, "PARTITION SPLIT 0"), Reply::ok());
    retry_cli(&cluster, 1, "safe-to-stop 2");
    cluster.kill_together(&[2]);
    flush(&mut cluster.connect(3));
    assert_users(&cluster, 5, "!");
    start(&mut cluster, &[2]);
    wait_until_ready(&cluster, 2);

    assert_eq!(stopping::ask(&cluster, 1, "SET n:1 last"), Reply::ok());
    terminate(&mut cluster, &[1, 2, 3, 4, 5]);
    start(&mut cluster, &[1, 2, 3, 4, 5]);
    (1..=5).for_each(|node| wait_until_ready(&cluster, node));
    flush(&mut cluster.connect(2));
    assert_users(&cluster, 2, "!");
    assert_eq!(database.value("n:1").as_deref(), Some("last"));
}

#[test]
fn rows_outlive_clusters() {
    on_one_server(&[
        only_an_operator_replaces_a_cluster_and_a_loss_needs_none,
        overwrites_and_restores_pass_read_through_rows_by,
        rows_outlive_their_pattern,
        a_new_pattern_stores_the_keys_in_memory_and_no_older_copies,
        a_restored_copy_yields_to_its_row,
        a_new_pattern_keeps_its_keys_on_the_database_of_another_cluster,
        a_refused_cluster_records_no_pattern,
    ]);
}

fn only_an_operator_replaces_a_cluster_and_a_loss_needs_none(database: &Database) {
    let shape = cache_of(database, one_group());
    let old = Cluster::start(&shape);
    assert_eq!(ask(&mut old.connect(1), "SET n:1 1 ACK SINK"), Reply::ok());

    let assert_stands_back = |cluster: &Cluster| {
        until("it stands back", || text(&status(cluster, 1, "state")).contains("sink load").then_some(()));
        assert!(ask(&mut cluster.connect(1), "GET user:1").error().contains("another cluster"));
    };
    let mut new = Cluster::start(&shape);
    assert_stands_back(&new);
    assert_eq!(ask(&mut old.connect(1), "SET n:2 1 ACK SINK"), Reply::ok());

    retry_cli(&new, 1, "sink load");
    assert_eq!(ask(&mut new.connect(1), "INCR n:1"), Reply::Int(2));
    flush(&mut new.connect(1));
    assert_stands_back(&old);

    new.kill_together(&[1]);
    new.node(1).lose_log();
    start(&mut new, &[1]);
    accept_loss(&new);
    wait_for_reply(&mut new.connect(1), "GET n:1", &Reply::bulk("2"));
    assert_eq!(ask(&mut new.connect(1), "SET n:1 3 ACK SINK"), Reply::ok());
    drop((old, new));

    let forgetful = Cluster::start(&with_sink(one_group(), &database.address()));
    until("it refuses", || text(&status(&forgetful, 1, "state")).contains("sink.read_through lacks").then_some(()));
    assert_eq!(database.value("n:1").as_deref(), Some("3"));
}

/// The rows are from before their keys were read-through, so nothing but the key marks them.
fn overwrites_and_restores_pass_read_through_rows_by(database: &Database) {
    let shape = cache_of(database, one_group());
    let mirror = Cluster::start(&with_sink(one_group(), &database.address()));
    for line in ["SET n:é old ACK SINK", "SET plain old ACK SINK"] {
        assert_eq!(ask(&mut mirror.connect(1), line), Reply::ok());
    }
    drop(mirror);

    let cluster = Cluster::start(&shape);
    assert!(retry_cli(&cluster, 1, "sink load").contains("holds 1 key"));
    let client = &mut cluster.connect(1);
    database.ask("INSERT INTO quorate.keys (key, value, slot, history, loss_gen, at) VALUES ('stray', '', 0, 0, 0, 0)");
    assert_eq!(ask(client, "SINK OVERWRITE"), Reply::Int(1));
    let has_keys = |keys: &str| {
        let stored = || database.ask("SELECT string_agg(key, ' ' ORDER BY key) FROM quorate.keys");
        until(keys, || (stored() == [[keys]]).then_some(()));
    };
    has_keys("n:é plain");
    flush(client);
    has_keys("n:é");
    assert_replies(client, &[("GET n:é", Reply::bulk("old")), ("GET user:100", Reply::bulk("name 100"))]);
}

fn rows_outlive_their_pattern(database: &Database) {
    let shape = cache_of(database, one_group());
    database.ask("ALTER TABLE users ALTER email SET DEFAULT ''");
    let mirror =
        with_sink(one_group(), &database.address()).set("sink", "tables", "['user:<id> -> users(id, name) owned']");
    let write = |cluster: Cluster, line: &str| {
        retry_cli(&cluster, 1, "sink load");
        assert_eq!(ask(&mut cluster.connect(1), line), Reply::ok());
    };
    write(Cluster::start(&mirror), "SET user:1 mirrored ACK SINK");
    write(Cluster::start(&shape), "SET user:1 cached ACK SINK");
    assert_eq!(database.ask("TABLE quorate.format"), [["2"]]);

    database.ask("DELETE FROM quorate.read_through");
    assert_eq!(database.ask("TABLE quorate.format"), [["1"]]);
    write(Cluster::start(&mirror), "SET user:2 mirrored ACK SINK");
    assert_eq!(database.ask("SELECT name FROM users WHERE id < 3 ORDER BY id"), [["cached"], ["mirrored"]]);
}

fn a_new_pattern_stores_the_keys_in_memory_and_no_older_copies(database: &Database) {
    let mut cluster = Cluster::start(&with_sink(one_group(), &database.address()).set("sink", "keys", "['other']"));
    let restart = |cluster: &mut Cluster, patterns: &str| {
        terminate(cluster, &[1]);
        cluster.node_mut(1).start_with(&["--set", &format!("sink.read_through={patterns}")]);
        until("it serves", || cluster.try_status(1)?.is_serving().then_some(()));
    };
    for line in ["SET {a}n early", "SET {a}m early", "SET {a}k early"] {
        assert_eq!(ask(&mut cluster.connect(1), line), Reply::ok());
    }
    restart(&mut cluster, "*n");
    assert_replies(&mut cluster.connect(1), &[("CACHE.EVICT {a}n", Reply::Int(1)), ("GET {a}n", Reply::bulk("early"))]);

    let is_copied = "SELECT count(*) FROM quorate.groups WHERE through IS NULL OR wanted NOT LIKE '%*n'";
    until("the full copy ends", || (database.ask(is_copied) == [["0"]]).then_some(()));
    database.ask("UPDATE quorate.keys SET value = 'edited'");
    // A node that stops before its full copy ends leaves such a record.
    database.ask("INSERT INTO quorate.read_through VALUES ('*k', 'k$', 'interrupted')");
    restart(&mut cluster, "*n *m *k");
    let client = &mut cluster.connect(1);
    flush(client);
    assert_replies(client, &[("GET {a}n", Reply::bulk("edited")), ("GET {a}m", Reply::bulk("early"))]);
    assert_eq!(ask(client, "GET {a}k"), Reply::bulk("early"));
    assert_eq!(database.ask("SELECT pattern FROM quorate.read_through WHERE is_stored"), [["*n"]]);
}

fn a_restored_copy_yields_to_its_row(database: &Database) {
    let mut cluster = Cluster::start(&cache_of(database, one_group()));
    let (client, backup) = (&mut cluster.connect(1), cluster.folder().join("backup"));
    for line in ["SET n:stored old ACK SINK", "SINK PAUSE", "SET n:pinned old"] {
        assert_eq!(ask(client, line), Reply::ok());
    }
    retry_cli(&cluster, 1, &format!("backup {}", backup.display()));
    for line in ["SINK RESUME", "SET n:stored new ACK SINK", "SET n:pinned new ACK SINK"] {
        assert_eq!(ask(client, line), Reply::ok());
    }
    crate::backup::recreate(&mut cluster, &[1], &backup, "restored");
    until("it stands back", || text(&status(&cluster, 1, "state")).contains("sink load").then_some(()));
    retry_cli(&cluster, 1, "sink load");
    for line in ["GET n:stored", "GET n:pinned"] {
        wait_for_reply(&mut cluster.connect(1), line, &Reply::bulk("new"));
    }
    flush(&mut cluster.connect(1));
    assert_eq!(database.ask("SELECT value FROM quorate.keys"), [["new"], ["new"]]);
}

#[test]
fn every_step_of_a_restore_names_the_unstored_writes_that_it_drops() {
    use crate::backup::{restore, run, text};

    let Some(database) = Database::start() else { return };
    let mut cluster = Cluster::start(&cache_of(&database, one_group()));
    let (client, [clean, backup]) = (&mut cluster.connect(1), ["clean", "backup"].map(|it| cluster.folder().join(it)));
    assert_replies(client, &[("GET user:1", Reply::bulk("name 1")), ("GET user:2", Reply::bulk("name 2"))]);
    assert!(!retry_cli(&cluster, 1, &format!("backup {}", text(&clean))).contains("warning"));
    assert!(!retry_cli(&cluster, 1, "sink load").contains("warning"));
    database.ask(LOCK_USERS);
    assert_replies(client, &[("DEL user:1", Reply::Int(1)), ("SET user:3 new", Reply::ok())]);
    assert_eq!(ask(client, "SET user:2 new NX"), Reply::Nil);

    let mut outputs = vec![retry_cli(&cluster, 1, &format!("backup {}", text(&backup)))];
    outputs.push(run(&["backup", "verify", text(&backup)]).1);
    cluster.kill_together(&[1]);
    cluster.node(1).lose_disk();
    database.ask(UNLOCK_USERS);
    outputs.push(restore(&cluster, 1, &backup, &["--cluster-id", "restored"]).1);
    cluster.node_mut(1).start_with(&["--create", "--cluster-id", "restored"]);
    outputs.push(retry_cli(&cluster, 1, "sink load"));
    for output in outputs {
        let parts = ["warning:", "2 read-through keys", "\"user:1\"", "\"user:3\""];
        assert!(parts.iter().all(|part| output.contains(part)), "{output}");
    }
}

/// The cluster has had a loss, after which the keys could be mistaken for old copies.
fn a_new_pattern_keeps_its_keys_on_the_database_of_another_cluster(database: &Database) {
    let shape = with_sink(one_group(), &database.address());
    let mut cluster = Cluster::start(&shape);
    cluster.kill_together(&[1]);
    cluster.node(1).lose_log();
    start(&mut cluster, &[1]);
    accept_loss(&cluster);
    retry_cli(&cluster, 1, "sink load");
    assert_eq!(ask(&mut cluster.connect(1), "SET {a}n early"), Reply::ok());
    terminate(&mut cluster, &[1]);

    let other = Cluster::start(&shape);
    assert_eq!(ask(&mut other.connect(1), "SINK OVERWRITE"), Reply::Int(1));
    wait_for_reply(&mut other.connect(1), "SET {a}old theirs ACK SINK", &Reply::ok());
    assert_eq!(database.value("{a}n"), None);
    drop(other);

    cluster.node_mut(1).start_with(&["--set", "sink.read_through=*n"]);
    until("it serves", || cluster.try_status(1)?.is_serving().then_some(()));
    until("it stands back", || text(&status(&cluster, 1, "state")).contains("sink load").then_some(()));

    retry_cli(&cluster, 1, "sink load");
    flush(&mut cluster.connect(1));
    assert_eq!(database.value("{a}n").as_deref(), Some("early"));
}

fn a_refused_cluster_records_no_pattern(database: &Database) {
    let shape = || with_sink(one_group(), &database.address());
    let mut owner = Cluster::start(&shape());
    assert_eq!(ask(&mut owner.connect(1), "SET n:1 1 ACK SINK"), Reply::ok());
    terminate(&mut owner, &[1]);

    let stranger = Cluster::start(&shape().set("sink", "read_through", "['n:*']"));
    until("it stands back", || text(&status(&stranger, 1, "state")).contains("sink load").then_some(()));
    assert_eq!(
        database.ask("SELECT version, to_regclass('quorate.read_through') FROM quorate.format"),
        [["1", "(null)"]]
    );

    start(&mut owner, &[1]);
    wait_until_ready(&owner, 1);
    wait_for_reply(&mut owner.connect(1), "SET n:1 2 ACK SINK", &Reply::ok());
}

#[test]
#[ignore = "writes and reads 32 MiB; run by `bash .ci/run cache`"]
fn the_scores_demo_serves_an_archive_larger_than_memory() {
    let Some(database) = Database::start() else { return };
    let arguments = ["demo", "scores", "--seed", "7", "--port-base", "any", "--database", &database.address()];
    let ended = quorate().args(arguments).output().expect("the binary was built");
    let output = String::from_utf8_lossy(&ended.stdout);
    assert!(ended.status.success() && output.contains("8192 reports read, 0 wrong"), "{output}{ended:?}");
}
