//! `quorate sink load` succeeds only when everything is back.

use super::*;

fn without_saving() -> Shape {
    Shape::three().in_memory().set("node", "save_on_stop", false)
}

fn start_all(cluster: &mut Cluster) {
    start(cluster, &ALL);
    for node in 1..=3 {
        until("all groups are lost", || cluster.try_status(node)?.groups.iter().all(|one| one.is_lost()).then_some(()));
    }
}

#[test]
fn the_database_follows_a_cluster_that_resumes_after_a_clean_stop() {
    let database = Database::start();
    for address in database.iter().map(Database::address).chain([String::from("redb")]) {
        let mut cluster = Cluster::start(&Shape::three().partitions(4).set_text("sink", "database", &address));
        fill(&mut cluster.connect(1), 100);
        terminate(&mut cluster, &ALL);
        start(&mut cluster, &ALL);
        for node in ALL {
            assert_eq!(crate::stopping::ask(&cluster, node, "DBSIZE"), Reply::Int(100));
        }
        assert_loads(&cluster, 100);
        fill(&mut cluster.connect(1), 300);
        cluster.assert_equal(&[1, 2, 3]);
        terminate(&mut cluster, &ALL);
        ALL.into_iter().for_each(|node| std::fs::remove_dir_all(crate::stopping::saved(&cluster, node)).unwrap());
        start_all(&mut cluster);
        accept_loss(&cluster);
        assert_loads(&cluster, 300);
    }
}

#[test]
fn one_command_restores_a_cluster_that_was_stopped_all_at_once() {
    let database = Database::start();
    for address in database.iter().map(Database::address).chain([String::from("redb")]) {
        let shape = without_saving().cpus(&[2, 1, 1]).partitions(8).set_text("sink", "database", &address);
        let mut cluster = Cluster::start(&shape);
        // More than one page in one slot.
        let keys: Vec<String> = (0..600).map(|number| format!("{{tag}}{number}")).collect();
        cluster.connect(1).pipeline(keys.iter().map(|key| vec!["SET", key, "1"]));
        fill(&mut cluster.connect(1), 400);
        let mut native = Client::connect(cluster.client(1)).unwrap();
        native.set_for(b"native", b"1", std::time::Duration::from_secs(600)).unwrap();
        terminate(&mut cluster, &ALL);
        start_all(&mut cluster);
        assert_ne!(cluster.connect(1).ask(&["SINK", "LOAD"]), Reply::Int(0));
        assert_load_fails(&cluster, "1", "accept-loss --all");
        accept_loss(&cluster);
        assert_loads(&cluster, 1001);
        assert!(matches!(cluster.connect(1).ask(&["TTL", "native"]), Reply::Int(400..=600)));
        assert_eq!(cluster.connect(2).ask(&["GET", "key:399"]), Reply::bulk("key:399"));
        // A group counts again while a new leader's claim is unanswered.
        for node in 1..=3 {
            wait_for_change(&mut cluster.connect(node), "SINK LOAD", &Reply::Int(0));
        }
    }
}

#[test]
fn a_load_is_not_finished_while_the_only_file_is_unavailable() {
    // `SINK LOAD` counts groups, and the test expects one.
    let mut cluster = Cluster::start(&without_saving().partitions(1).set_text("sink", "database", "redb"));
    fill(&mut cluster.connect(1), 10);
    cluster.assert_equal(&[1, 2, 3]);
    // A sink needs the consistent core to open its file.
    let files = ALL.map(|node| cluster.folder().join(format!("data-{node}/keys.redb")));
    until("every sink has its file", || files.iter().all(|file| file.exists()).then_some(()));
    terminate(&mut cluster, &ALL);
    for file in &files[..2] {
        std::fs::remove_file(file).unwrap();
    }
    start_all(&mut cluster);
    assert_eq!(cluster.connect(3).ask(&["SINK", "PAUSE"]), Reply::ok());
    accept_loss(&cluster);
    until("it waits for the file", || cluster.connect(3).ask(&["DBSIZE"]).is_error("LOADING").then_some(()));
    assert_load_fails(&cluster, "1", "node 3: the sink is paused");
    assert_eq!(cluster.connect(3).ask(&["SINK", "LOAD"]), Reply::Int(1), "its claim is not answered yet");
    assert_eq!(cluster.connect(3).ask(&["SINK", "RESUME"]), Reply::ok());
    assert_loads(&cluster, 10);
    cluster.node_mut(3).kill();
    assert_load_fails(&cluster, "60", "--allow-absent");
}

#[test]
fn a_load_that_does_not_fit_fails_and_leaves_the_database_alone() {
    let Some(database) = Database::start() else { return };
    let shape = alone(&database.address()).set_text("sink", "mode", "group");
    let before = Cluster::start(&shape);
    (0..40).for_each(|number| set(&mut before.connect(1), &number.to_string(), &"x".repeat(64 << 10)));
    drop(before);
    assert_load_fails(&Cluster::start(&shape.clone().set_text("node", "memory_max", "2 MiB")), "60", "OOM");
    assert_loads(&Cluster::start(&shape), 40);
}

#[test]
fn a_stopping_node_waits_for_a_database_that_is_slower_than_a_request() {
    let Some(database) = Database::start() else { return };
    let mut cluster = Cluster::start(&impatient(&database));
    assert_loads(&cluster, 0);
    database.ask("ALTER TABLE quorate.keys ADD CHECK (pg_sleep(4)::text = '')");
    set(&mut cluster.connect(1), "last", "1");
    terminate(&mut cluster, &[1]);
    assert_eq!(database.value("last").as_deref(), Some("1"));
}

#[test]
fn a_load_needs_a_database() {
    assert_load_fails(&Cluster::start(&Shape::one()), "60", "set sink.database");
}

#[test]
#[ignore = "writes 400 MB"]
fn the_file_adds_little_to_resident_memory() {
    let with_file = alone("redb").set_text("sink", "mode", "group").set_text("sink", "interval", "1 ms");
    // Both nodes have one partition, so that only the file differs.
    let [without, with] = [Shape::one().partitions(1), with_file].map(|shape| {
        let cluster = Cluster::start(&shape);
        let (mut client, value) = (cluster.connect(1), "x".repeat(200_000));
        (0..1000).for_each(|number| set(&mut client, &number.to_string(), &value));
        cluster.node(1).memory_bytes("VmRSS")
    });
    assert!(with < without + (100 << 20), "{with} bytes with the file, {without} without");
}
