//! The sink with real databases: they get every acknowledged write, in order, through faults of either side.

mod audit;
mod connections;
mod counting;
mod cutovers;
mod formats;
mod loading;
mod map_checks;
mod ownership;
mod refusals;
mod restore;
mod second_writer;
mod set_aside;
mod skipped;
mod user_tables;

use std::time::Instant;

use quorate::client::blocking::Client;
use quorate::local_cluster::random_number;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::lease::LeaseVerb;

use super::coherence::leader_of;
use super::daemons::{Cluster, Shape, quorate, until};
use super::database::Database;
use super::leases::text;
use super::operator::{accept_loss, wait_for_change, wait_for_reply};
use super::resp::{Reply, Resp};
use super::stopping::{start, terminate};

const ALL: [u16; 3] = [1, 2, 3];

const RECONNECT: &str =
    "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE application_name = 'quorate'";

/// Adds a database, and a long timeout, because a database is slow on a busy machine.
pub(crate) fn with_sink(shape: Shape, address: &str) -> Shape {
    shape.set_text("sink", "database", address).patient()
}

/// Has one partition: the tests count groups and batches, and take one stored write as proof of all earlier ones.
fn alone(address: &str) -> Shape {
    with_sink(Shape::one().partitions(1), address)
}

/// As [`alone`], with a short timeout. It writes no log, because a leader resigns if a flush outlasts the timeout.
fn impatient(database: &Database) -> Shape {
    alone(&database.address()).in_memory().set_text("limits", "request_timeout", "1 s")
}

/// Writes `count` keys, each with its name as its value.
fn fill(client: &mut Resp, count: usize) {
    let keys: Vec<String> = (0..count).map(|number| format!("key:{number}")).collect();
    for reply in client.pipeline(keys.iter().map(|key| vec!["SET", key, key])) {
        assert_eq!(reply, Reply::ok());
    }
}

/// Returns the exit code and all output.
fn run(command: &mut std::process::Command) -> (i32, String) {
    let output = command.output().expect("the binary was built");
    (output.status.code().expect("it exits"), String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into())
}

fn load(cluster: &Cluster, timeout: &str) -> (i32, String) {
    run(quorate().args(["sink", "load", "--connect", &cluster.resp(1), "--timeout", timeout]))
}

#[track_caller]
fn assert_loads(cluster: &Cluster, key_count: i64) {
    let (code, output) = load(cluster, "60");
    assert!(code == 0 && output.ends_with(&format!("holds {key_count} keys\n")), "{output}");
    assert_eq!(cluster.connect(1).ask(&["DBSIZE"]), Reply::Int(key_count));
}

#[track_caller]
fn assert_load_fails(cluster: &Cluster, timeout: &str, why: &str) {
    let (code, output) = load(cluster, timeout);
    assert!(code != 0 && output.contains(why), "{output}");
}

fn wait_for_state(cluster: &Cluster, part: &str) {
    until(part, || text(&status(cluster, 1, "state")).contains(part).then_some(()));
}

fn three(database: &Database) -> Shape {
    with_sink(Shape::leader_and_followers(), &database.address())
}

/// Runs tests in turn on one PostgreSQL server, each from empty schemas. Creating a server takes longer than most of them.
pub(crate) fn on_one_server(tests: &[fn(&Database)]) {
    let Some(database) = Database::start() else { return };
    for test in tests {
        test(&database);
        reset(&database);
    }
}

fn reset(database: &Database) {
    // The sessions of killed nodes may still hold locks.
    database.ask(RECONNECT);
    database.ask("DROP SCHEMA IF EXISTS quorate, public CASCADE; CREATE SCHEMA public");
}

fn is_caught_up(cluster: &Cluster) -> bool {
    ALL.into_iter().all(|node| status(cluster, node, "behind") == Reply::Array(Vec::new()))
}

/// Kills all nodes, and restarts them empty.
fn lose_everything(cluster: &mut Cluster, nodes: &[u16]) {
    cluster.kill_together(nodes);
    nodes.iter().for_each(|node| cluster.node(*node).lose_log());
    start(cluster, nodes);
    nodes.iter().for_each(|node| _ = until("it listens", || cluster.try_status(*node)));
    accept_loss(cluster);
}

fn set(client: &mut Resp, key: &str, value: &str) {
    assert_eq!(client.ask(&["SET", key, value]), Reply::ok());
}

/// Returns one line of `SINK STATUS`.
pub(crate) fn status(cluster: &Cluster, node: u16, name: &str) -> Reply {
    let Reply::Array(lines) = cluster.connect(node).ask(&["SINK", "STATUS"]) else { panic!("no status") };
    let line = lines.chunks(2).find(|line| line[0] == Reply::bulk(name)).expect("the field exists");
    line[1].clone()
}

#[test]
fn writes_reach_postgres_in_every_mode() {
    on_one_server(&[
        ack_sink_waits_for_the_database,
        group_mode_writes_before_it_acknowledges_and_batches_a_hot_key,
        each_key_pattern_has_its_own_mode,
        a_paused_sink_writes_nothing_and_a_stopping_node_flushes,
    ]);
}

#[test]
fn the_sink_thread_keeps_its_priority_and_preempts_no_other() {
    const SCHED_BATCH: i32 = 3;
    for mode in ["behind", "group"] {
        let cluster = Cluster::start(&alone("redb").set_text("sink", "mode", mode));
        wait_for_reply(&mut cluster.connect(1), "SET k v ACK SINK", &Reply::ok());
        // The fields are numbered as in proc_pid_stat(5).
        let field = |thread: &str, number: usize| -> i32 {
            let stat = cluster.node(1).thread_stat(thread).expect("the thread runs");
            stat.split(' ').nth(number - 3).and_then(|field| field.parse().ok()).expect("a number")
        };
        let (niceness, policy) = (field("sink", 19), field("sink", 41));
        assert_eq!((niceness, policy), (field("control", 19), SCHED_BATCH), "{mode}");
    }
}

#[test]
fn foreign_and_refused_rows_are_handled() {
    on_one_server(&[
        edited_rows_reach_no_reader_and_are_overwritten_on_request,
        rows_of_another_cluster_stay_until_an_overwrite,
        a_refused_row_is_reported_and_blocks_no_other,
        skipped::a_collection_is_counted_and_leaves_no_stale_row,
        skipped::a_large_renamed_hash_is_not_skipped,
    ]);
}

#[test]
fn keys_are_mapped_to_user_tables() {
    on_one_server(&[
        keys_become_rows_of_existing_tables,
        a_key_that_is_older_than_its_table_can_be_deleted,
        rows_with_foreign_keys_are_written_with_their_parents_or_refused_alone,
        an_unsuitable_table_is_reported_until_it_is_fixed,
    ]);
}

fn ack_sink_waits_for_the_database(database: &Database) {
    let cluster = Cluster::start(&three(database).set("sink", "keys", r#"["match:*"]"#));
    // Through a follower: the level is forwarded with the request.
    let mut client = cluster.connect(2);
    for goals in 1..=10 {
        let score = format!("{goals}-0");
        assert_eq!(client.ask(&["SET", "match:1", &score, "ACK", "SINK"]), Reply::ok());
        assert_eq!(database.value("match:1"), Some(score));
    }
    assert!(client.ask(&["SET", "other", "1", "ACK", "SINK"]).error().contains("sink.keys"));
    set(&mut client, "other", "1");
    set(&mut client, "match:1", "final");
    until("the database follows", || (database.value("match:1")? == "final").then_some(()));
    assert_eq!(database.value("other"), None);
}

fn group_mode_writes_before_it_acknowledges_and_batches_a_hot_key(database: &Database) {
    let cluster = Cluster::start(&three(database).set_text("sink", "mode", "group"));
    let mut client = cluster.connect(3);
    assert_eq!(client.ask(&["HSET", "team:1", "name", "ACME", "goals", "3"]), Reply::Int(2));
    let fields = database.ask("SELECT fields->>'name', fields->>'goals' FROM quorate.keys WHERE key = 'team:1'");
    assert_eq!(fields, [["ACME", "3"]]);
    assert_eq!(client.ask(&["INCRBY", "goals", "5"]), Reply::Int(5));
    assert_eq!(database.value("goals").as_deref(), Some("5"));
    assert_eq!(client.ask(&["DEL", "goals"]), Reply::Int(1));
    assert_eq!(database.value("goals"), None);
    assert_eq!(client.ask(&["GET", "goals"]), Reply::Nil);

    let mut client = cluster.connect(1);
    set(&mut client, "match:1", "0");
    let Reply::Int(before) = status(&cluster, 1, "transactions") else { panic!("a number") };
    let began = Instant::now();
    client.pipeline((0..3000).map(|_| vec!["INCR", "match:1"]));
    let took = began.elapsed();
    assert_eq!(database.value("match:1").as_deref(), Some("3000"));
    let Reply::Int(after) = status(&cluster, 1, "transactions") else { panic!("a number") };
    // One per interval of 5 ms, and up to three at the edges.
    let most = 3 + took.as_millis() / 5;
    assert!(u128::try_from(after - before).expect("it grows") <= most, "{} in {took:?}", after - before);
}

fn each_key_pattern_has_its_own_mode(database: &Database) {
    let shape = three(database).set("sink", "keys", r#"["px:*"]"#).set("sink", "sync", r#"["trade:*"]"#);
    let shape = shape.set("sink", "group", r#"["match:*", "t*"]"#);
    let cluster = Cluster::start(&shape.set_text("limits", "request_timeout", "3 s"));
    assert_eq!(status(&cluster, 1, "mode"), Reply::bulk("behind; sync for trade:*; group for match:* t*"));
    let [mut client, mut scores, mut trades] = [1, 2, 3].map(|node| cluster.connect(node));
    for key in ["match:1", "trade:1"] {
        wait_for_reply(&mut client, &format!("SET {key} old"), &Reply::ok());
        assert_eq!(database.value(key).as_deref(), Some("old"));
    }
    assert_eq!(client.ask(&["SINK", "PAUSE"]), Reply::ok());
    trades.send(&["SET", "trade:1", "new"]);
    until("the trade is in the log", || matches!(status(&cluster, 1, "waiting"), Reply::Int(1..)).then_some(()));
    scores.send(&["SET", "match:1", "new"]);
    set(&mut client, "px:1", "new");
    wait_for_change(&mut client, "GET match:1", &Reply::bulk("new"));
    for waiting in [scores.receive(), trades.receive()] {
        assert!(waiting.is_error("SINKUNAVAILABLE"), "{waiting:?}");
    }
    assert_eq!(client.ask(&["GET", "trade:1"]), Reply::bulk("old"));
    for other in ["px:{1}", "match:{1}", "other:{1}"] {
        let mixed = client.ask(&["MSET", "trade:{1}", "1", other, "1"]);
        assert!(mixed.error().contains("two commands"), "{mixed:?}");
    }
    assert_eq!(client.ask(&["SINK", "RESUME"]), Reply::ok());
    wait_for_change(&mut client, "GET trade:1", &Reply::bulk("new"));
    assert_same(&cluster, database);
}

#[test]
fn wait_refers_to_the_last_write_even_if_an_earlier_one_is_answered_later() {
    let shape = with_sink(Shape::leader_and_followers(), "redb").set("sink", "group", r#"["match:*"]"#);
    let cluster = Cluster::start(&shape);
    let [mut client, mut operator] = [1, 1].map(|node| cluster.connect(node));
    let reaches =
        |node, key| until(key, || (cluster.connect(node).ask(&["CACHE.PEEK", key]) != Reply::Nil).then_some(()));
    set(&mut client, "match:0", "0-0");
    assert_eq!(operator.ask(&["SINK", "PAUSE"]), Reply::ok());
    client.send(&["SET", "match:1", "1-0"]);
    reaches(3, "match:1");
    cluster.node(3).pause();
    client.send(&["SET", "px:1", "100"]);
    reaches(2, "px:1");
    assert_eq!(operator.ask(&["SINK", "RESUME"]), Reply::ok());
    assert_eq!([client.receive(), client.receive()], [Reply::ok(), Reply::ok()]);
    assert_eq!(client.ask(&["WAIT", "2", "100"]), Reply::Int(1));
}

#[test]
fn prefix_leases_on_sync_keys_are_refused_in_any_envelope() {
    let shape = Shape::one().set_text("sink", "database", "redb").set("sink", "sync", r#"["*trade*"]"#);
    let cluster = Cluster::start(&shape);
    let mut client = Client::connect(cluster.client(1)).expect("it listens");
    let (flags, mut encoded) = (Flags(LeaseVerb::Stage as u8), Vec::new());
    let stage = Command { flags, value: b"desk", number: 60_000_000_000, ..Command::new(Op::Lease, b"trade") };
    stage.encode_into(&mut encoded);
    for command in [stage, Carried::default().around(&encoded)] {
        let why = client.execute(&command).expect_err("it is refused").to_string();
        assert!(why.contains("no PREFIX leases"), "{why}");
    }
}

#[test]
fn a_read_only_full_altered_or_slow_database_is_reported_and_catches_up() {
    let Some(database) = Database::start() else { return };
    let cluster = Cluster::start(&impatient(&database));
    let mut client = cluster.connect(1);
    set(&mut client, "match:1", "0");
    assert_same(&cluster, &database);
    let before_writes = |statement: &str| {
        format!(
            "CREATE FUNCTION fault() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {statement}; RETURN NULL; END $$;
            CREATE TRIGGER fault BEFORE INSERT ON quorate.keys EXECUTE FUNCTION fault()"
        )
    };
    let (late, full) = (before_writes("PERFORM pg_sleep(3)"), before_writes("RAISE disk_full"));
    let faults: [(&[&str], &str, &str); 4] = [
        (&[&late], "has not answered yet", "DROP FUNCTION fault CASCADE"),
        (&[&full], "53100", "DROP FUNCTION fault CASCADE"),
        (
            &["ALTER TABLE quorate.keys RENAME bytes TO blob"],
            "does not exist",
            "ALTER TABLE quorate.keys RENAME blob TO bytes",
        ),
        (
            &["ALTER ROLE prices SET default_transaction_read_only = on", RECONNECT],
            "read-only",
            "BEGIN READ WRITE; ALTER ROLE prices RESET ALL; COMMIT",
        ),
    ];
    for (fault, cause, repair) in faults {
        fault.iter().for_each(|statement| drop(database.ask(statement)));
        until(cause, || {
            let waited = client.ask(&["SET", "match:1", cause, "ACK", "SINK"]);
            assert!(waited.is_error("SINKUNAVAILABLE"), "{cause}: {waited:?}");
            waited.error().contains(cause).then_some(())
        });
        set(&mut client, cause, "meanwhile");
        database.ask(repair);
        assert_same(&cluster, &database);
    }
    assert_eq!(status(&cluster, 1, "refused"), Reply::Int(0), "no row was at fault");
}

fn edited_rows_reach_no_reader_and_are_overwritten_on_request(database: &Database) {
    let cluster = Cluster::start(&alone(&database.address()).set_text("sink", "mode", "group"));
    let mut client = cluster.connect(1);
    ["match:1", "match:2", "match:3"].into_iter().for_each(|key| set(&mut client, key, "1-0"));
    database.ask(
        "UPDATE quorate.keys SET value = '9-9'; DELETE FROM quorate.keys WHERE key = 'match:3';
        INSERT INTO quorate.keys (key, value, slot, history, loss_gen, at) VALUES ('match:4', '9-9', 0, 0, 0, 0)",
    );
    assert_eq!(client.ask(&["GET", "match:2"]), Reply::bulk("1-0"));
    set(&mut client, "match:1", "2-0");
    assert_eq!(database.value("match:1").as_deref(), Some("2-0"));
    assert_eq!(client.ask(&["SINK", "OVERWRITE"]), Reply::Int(1));
    assert_same(&cluster, database);
}

#[test]
fn a_database_outage_delays_only_writes_that_wait_for_it() {
    let Some(mut database) = Database::start() else { return };
    let cluster = Cluster::start(&impatient(&database));
    database.crash();
    let mut client = cluster.connect(1);
    set(&mut client, "match:1", "0");
    wait_for_state(&cluster, "refused");
    let Reply::Error(why) = client.ask(&["SET", "match:1", "1", "ACK", "SINK"]) else { panic!("there is no database") };
    assert!(why.starts_with("SINKUNAVAILABLE entry ") && why.contains("refused"), "{why}");
    assert_eq!(client.ask(&["GET", "match:1"]), Reply::bulk("1"));
    for round in 0..2 {
        database.run();
        until("it is connected", || (status(&cluster, 1, "state") == Reply::bulk("connected")).then_some(()));
        let mut write =
            |number: u32| set(&mut client, &format!("match:{}", number % 100), &format!("{round}:{number}"));
        (0..200).for_each(&mut write);
        database.crash();
        (200..400).for_each(write);
        wait_for_state(&cluster, "refused");
    }
    database.run();
    assert_same(&cluster, &database);
}

/// Waits until the database equals the cluster.
fn assert_same(cluster: &Cluster, database: &Database) {
    let mut client = cluster.connect(1);
    until("the database has caught up", || {
        let rows = database.try_ask("SELECT key, value FROM quorate.keys ORDER BY key").ok()?;
        let Reply::Int(count) = client.ask(&["DBSIZE"]) else { return None };
        let is_same = rows.iter().all(|row| client.ask(&["GET", &row[0]]) == Reply::Bulk(row[1].clone().into()));
        (is_same && usize::try_from(count) == Ok(rows.len())).then_some(())
    });
}

#[test]
fn a_deposed_leader_writes_nothing_and_no_write_is_missing() {
    take_over_under_load(5);
}

/// The same, often enough to hit rare interleavings.
#[test]
#[ignore = "takes minutes"]
fn no_write_is_missing_after_a_hundred_failovers() {
    take_over_under_load(100);
}

fn take_over_under_load(count: u64) {
    let Some(database) = Database::start() else { return };
    let cluster = Cluster::start(&three(&database).suspicion("150 ms"));
    // A trigger refuses any write that is older than the stored row.
    let tables = || database.ask("SELECT count(*) FROM pg_tables WHERE schemaname = 'quorate'");
    until("the tables exist", || (tables() == [["4"]]).then_some(()));
    database.ask(
        "CREATE FUNCTION quorate.only_forward() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF NEW.at < OLD.at THEN RAISE EXCEPTION 'entry % behind % of %', NEW.at, OLD.at, NEW.key; END IF;
            RETURN NEW; END $$;
        CREATE TRIGGER only_forward BEFORE UPDATE ON quorate.keys FOR EACH ROW EXECUTE FUNCTION quorate.only_forward();",
    );
    for round in 0..count {
        let leader = cluster.status(1 + u16::try_from(round % 3).expect("small")).groups[0].leader;
        let other = 1 + leader % 3;
        let mut client = cluster.connect(other);
        let write = |client: &mut Resp, from: u64| {
            for number in from..from + 500 {
                // Outcomes are unknown during a failover.
                client.send(&["SET", &format!("match:{}", number % 50), &format!("{round}:{number}")]);
            }
            (0..500).for_each(|_| drop(client.receive()));
        };
        write(&mut client, 0);
        cluster.node(leader).pause();
        let next =
            until("another node leads", || cluster.try_status(other)?.groups.pop().filter(|it| it.leader != leader));
        wait_for_reply(&mut client, "SET match:0 0", &Reply::ok());
        write(&mut client, 500);
        cluster.node(leader).resume();
        write(&mut client, 1000);
        // It may already lead again, in a later epoch.
        until("it takes part again", || {
            let group = cluster.try_status(leader)?.groups.pop()?;
            (group.state == "following" || group.state == "serving" && group.epoch > next.epoch).then_some(())
        });
    }
    assert_same(&cluster, &database);
    for node in [1, 2, 3] {
        assert_eq!(status(&cluster, node, "refused"), Reply::Int(0), "no outdated row was written");
    }
}

fn a_refused_row_is_reported_and_blocks_no_other(database: &Database) {
    let cluster = Cluster::start(&alone(&database.address()));
    let mut client = cluster.connect(1);
    assert_eq!(client.ask(&["SET", "stock:0", "1", "ACK", "SINK"]), Reply::ok());
    database.ask("ALTER TABLE quorate.keys ADD CONSTRAINT in_stock CHECK (key NOT LIKE 'stock:%' OR value::int >= 0)");
    for number in 0..100 {
        set(&mut client, &format!("stock:{number}"), if number == 37 { "-1" } else { "5" });
    }
    until("all others are there", || (database.ask("SELECT key FROM quorate.keys").len() == 99).then_some(()));
    // The node counts the refusal after the transaction has committed.
    until("the refusal is counted", || (status(&cluster, 1, "refused") != Reply::Int(0)).then_some(()));
    assert_eq!(status(&cluster, 1, "refused"), Reply::Int(1));
    // A key too long for the index, a vetoed deletion and deleted group records block no other write.
    let long: String =
        (0..6000).map(|_| char::from(b'a' + u8::try_from(random_number() % 26).expect("a letter"))).collect();
    let Reply::Error(why) = client.ask(&["SET", &long, "1", "ACK", "SINK"]) else { panic!("it is refused") };
    assert!(why.starts_with("SINKREFUSED"), "{why}");
    database.ask(
        "CREATE FUNCTION quorate.keep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'it stays'; END $$;
        CREATE TRIGGER keep BEFORE DELETE ON quorate.keys FOR EACH ROW WHEN (OLD.key = 'stock:5') EXECUTE FUNCTION quorate.keep();",
    );
    let Reply::Error(why) = client.ask(&["DEL", "stock:5", "ACK", "SINK"]) else { panic!("it is refused") };
    assert!(why.contains("it stays"), "{why}");
    database.ask("DELETE FROM quorate.groups");
    assert_eq!(client.ask(&["SET", "stock:6", "7", "ACK", "SINK"]), Reply::ok());
    assert_eq!(database.value("stock:6").as_deref(), Some("7"));
    database.ask("DROP TRIGGER keep ON quorate.keys");
    let Reply::Array(refusals) = status(&cluster, 1, "last_refused") else { panic!("a list") };
    let is_about_stock = |row: &Reply| text(row).starts_with("stock:37: ") && text(row).contains("in_stock");
    assert!(refusals.iter().any(is_about_stock), "{refusals:?}");
    database.ask("ALTER TABLE quorate.keys DROP CONSTRAINT in_stock");
    assert!(matches!(client.ask(&["SINK", "RETRY"]), Reply::Int(1..)));
    until("it is written again", || (database.value("stock:37")? == "-1").then_some(()));
}

fn rows_of_another_cluster_stay_until_an_overwrite(database: &Database) {
    {
        let before = Cluster::start(&alone(&database.address()));
        assert_eq!(before.connect(1).ask(&["SET", "match:1", "2-0", "ACK", "SINK"]), Reply::ok());
    }
    let cluster = Cluster::start(&alone(&database.address()));
    wait_for_state(&cluster, "SINK OVERWRITE");
    assert!(cluster.connect(1).ask(&["SET", "match:2", "0-0"]).is_error("LOADING"));
    assert_eq!(database.value("match:1").as_deref(), Some("2-0"));
    assert_eq!(cluster.connect(1).ask(&["SINK", "OVERWRITE"]), Reply::Int(1));
    wait_for_reply(&mut cluster.connect(1), "SET match:2 0-0", &Reply::ok());
    assert_same(&cluster, database);
    assert_eq!(database.value("match:1"), None);
}

fn a_paused_sink_writes_nothing_and_a_stopping_node_flushes(database: &Database) {
    let mut cluster = Cluster::start(&three(database));
    let mut client = cluster.connect(1);
    assert_eq!(client.ask(&["SET", "match:1", "0", "ACK", "SINK"]), Reply::ok());
    assert_eq!(client.ask(&["SINK", "PAUSE"]), Reply::ok());
    set(&mut client, "match:1", "1");
    client.send(&["SET", "match:1", "2", "ACK", "SINK"]);
    let mut other = cluster.connect(1);
    wait_for_change(&mut other, "GET match:1", &Reply::bulk("2"));
    // One row or two: the first write may already be in flight.
    until("it waits", || matches!(status(&cluster, 1, "waiting"), Reply::Int(1..)).then_some(()));
    assert_eq!(database.value("match:1").as_deref(), Some("0"));
    assert_eq!(other.ask(&["SINK", "RESUME"]), Reply::ok());
    assert_eq!(client.receive(), Reply::ok());
    assert_eq!(database.value("match:1").as_deref(), Some("2"));
    // A stopping node writes its backlog first.
    set(&mut client, "match:1", "3");
    terminate(&mut cluster, &[1]);
    assert_eq!(database.value("match:1").as_deref(), Some("3"));
}

#[test]
fn a_sync_write_is_invisible_until_the_database_accepts_it() {
    let Some(mut database) = Database::start() else { return };
    let cluster = Cluster::start(&three(&database).set_text("sink", "mode", "sync"));
    let mut feed = cluster.connect(2);
    assert_eq!(feed.ask(&["SET", "match:1", "1-0"]), Reply::ok());
    assert_eq!(database.value("match:1").as_deref(), Some("1-0"));
    database.ask("ALTER TABLE quorate.keys ADD CONSTRAINT plausible CHECK (value NOT LIKE '99%')");
    let mut listener = cluster.connect(3);
    listener.ask(&["SUBSCRIBE", "sink:refused"]);
    // Later requests of a pipeline see the earlier writes, but not the refused one.
    let requests = ["SET match:1 99-0", "GET match:1", "INCR goals", "INCR goals", "GET goals"];
    let replies = feed.pipeline(requests.iter().map(|line| line.split(' ').collect()));
    assert!(replies[0].is_error("SINKREFUSED") && replies[0].error().contains("plausible"), "{replies:?}");
    assert_eq!(replies[1..], [Reply::bulk("1-0"), Reply::Int(1), Reply::Int(2), Reply::bulk("2")]);
    let Reply::Array(event) = listener.receive() else { panic!("a message") };
    assert!(matches!(&event[2], Reply::Bulk(payload) if payload.starts_with(b"match:1 ")), "{event:?}");
    database.crash();
    feed.send(&["SET", "match:1", "2-0"]);
    wait_for_state(&cluster, "refused");
    for node in [1, 2, 3] {
        assert_eq!(cluster.connect(node).ask(&["GET", "match:1"]), Reply::bulk("1-0"));
    }
    database.run();
    assert_eq!([feed.receive(), feed.ask(&["GET", "match:1"])], [Reply::ok(), Reply::bulk("2-0")]);
    assert_eq!(database.value("match:1").as_deref(), Some("2-0"));
    assert_same(&cluster, &database);
}

#[test]
fn data_lost_by_all_nodes_is_loaded_from_the_database() {
    let Some(database) = Database::start() else { return };
    let folder = tempfile::tempdir().expect("a temporary folder");
    for nodes in [&[1, 2, 3][..], &[1]] {
        // A single node's file holds everything.
        let file = format!("redb:{}", folder.path().join("keys.redb").display());
        let shape = if nodes.len() == 1 { alone(&file) } else { three(&database) };
        let mut cluster = Cluster::start(&shape);
        let mut client = cluster.connect(1);
        (0..600).for_each(|number| client.send(&["SET", &format!("stock:{number}"), &number.to_string()]));
        (0..600).for_each(|_| assert_eq!(client.receive(), Reply::ok()));
        assert_eq!(client.ask(&["HSET", "team:1", "name", "ACME"]), Reply::Int(1));
        assert_eq!(client.ask(&["EXPIRE", "team:1", "1000"]), Reply::Int(1));
        assert_eq!(client.ask(&["SET", "session:1", "x", "EX", "1000", "ACK", "SINK"]), Reply::ok());
        lose_everything(&mut cluster, nodes);
        let mut client = cluster.connect(1);
        until("it waits for the load", || client.ask(&["GET", "stock:8"]).is_error("LOADING").then_some(()));
        assert!(client.ask(&["SET", "stock:8", "new"]).is_error("LOADING"));
        assert_loads(&cluster, 602);
        assert_eq!(client.ask(&["GET", "stock:8"]), Reply::bulk("8"));
        assert_eq!(client.ask(&["HGET", "team:1", "name"]), Reply::bulk("ACME"));
        for key in ["session:1", "team:1"] {
            let Reply::Int(left) = client.ask(&["TTL", key]) else { panic!("a number") };
            assert!((900..=1000).contains(&left), "{key}: {left}");
        }
        assert_eq!(client.ask(&["SET", "stock:8", "9", "ACK", "SINK"]), Reply::ok(), "the database follows again");
    }
}

/// Each node has its own file, and one is outdated: keys deleted since must not come back.
#[test]
fn the_newest_of_all_copies_is_loaded() {
    // The ages of copies are stored in bundles of 16 groups. One mode covers that, so the others have one group.
    for (mode, partitions) in [("behind", 20), ("group", 1), ("sync", 1)] {
        let shape = with_sink(Shape::three(), "redb").set_text("sink", "mode", mode);
        let mut cluster = Cluster::start(&shape.partitions(partitions));
        let mut client = cluster.connect(1);
        let is_led_elsewhere = |key: &String| leader_of(&cluster, key) != 3;
        let name =
            |kind: &str| (0..).map(|number| format!("{kind}:{number}")).find(is_led_elsewhere).expect("most are");
        let [gone, score] = ["gone", "match"].map(name);
        set(&mut client, &gone, "1");
        set(&mut client, &score, "1-0");
        until("all have a copy", || is_caught_up(&cluster).then_some(()));
        assert_eq!(cluster.connect(3).ask(&["SINK", "PAUSE"]), Reply::ok());
        assert_eq!(client.ask(&["DEL", &gone]), Reply::Int(1));
        assert_eq!(client.ask(&["SET", &score, "2-0", "ACK", "SINK"]), Reply::ok());
        lose_everything(&mut cluster, &ALL);
        let mut client = cluster.connect(1);
        until("it waits for the load", || client.ask(&["GET", &score]).is_error("LOADING").then_some(()));
        until("all copies follow again", || {
            let left = [3, 2, 1].map(|node| cluster.connect(node).ask(&["SINK", "LOAD"]));
            let is_over = left.iter().all(|left| *left == Reply::Int(0));
            (is_over && is_caught_up(&cluster)).then_some(())
        });
        let found = client.ask(&["MGET", &score, &gone]);
        assert_eq!(found, Reply::Array(vec![Reply::bulk("2-0"), Reply::Nil]), "{mode}");
    }
}

fn keys_become_rows_of_existing_tables(database: &Database) {
    database.ask("CREATE TABLE events (id text PRIMARY KEY, event jsonb)");
    database.ask("CREATE TABLE matches (id integer PRIMARY KEY, score text NOT NULL CHECK (score LIKE '%-%'))");
    database
        .ask("CREATE TABLE teams (league text, name text, goals integer, home boolean, PRIMARY KEY (league, name))");
    let tables = r#"["event:<id> -> events(id, event)", "match:<id> -> matches(id, score)", "{<league>}:<name> -> public.teams(league, name, goals, home)"]"#;
    let cluster = Cluster::start(&three(database).set("sink", "tables", tables).set_text("sink", "mode", "group"));
    let mut client = cluster.connect(2);
    set(&mut client, "match:7", "2-0");
    set(&mut client, "match:7", "2-1");
    set(&mut client, "other", "1");
    assert_eq!(database.ask("SELECT id, score FROM matches"), [["7", "2-1"]]);
    let goals = "SELECT league, name, goals + 1, home FROM teams";
    assert_eq!(client.ask(&["HSET", "{A}:ACME", "goals", "3", "home", "yes", "more", "x"]), Reply::Int(3));
    assert_eq!(database.ask(goals), [["A", "ACME", "4", "t"]]);
    set(&mut client, "event:1", r#"{"team": "ACME"}"#);
    assert_eq!(database.ask("SELECT event->>'team' FROM events"), [["ACME"]]);
    // A value that a column or a constraint rejects is in neither table.
    for (key, value, why) in
        [("match:x", "1-0", "invalid input syntax"), ("match:8", "one", "violates check constraint")]
    {
        let refused = client.ask(&["SET", key, value]);
        assert!(refused.is_error("SINKREFUSED") && refused.error().contains(why), "{refused:?}");
        assert_eq!(database.value(key), None);
    }
    assert_eq!(client.ask(&["DEL", "match:7"]), Reply::Int(1));
    assert_eq!(client.ask(&["DEL", "{A}:ACME"]), Reply::Int(1));
    assert!(database.ask("SELECT id::text FROM matches UNION ALL SELECT name FROM teams").is_empty());
}

fn a_key_that_is_older_than_its_table_can_be_deleted(database: &Database) {
    database.ask("CREATE TABLE matches (id integer PRIMARY KEY, score text)");
    let shape = alone(&database.address()).set_text("sink", "mode", "group");
    let cluster = Cluster::start(&shape);
    let mut client = cluster.connect(1);
    for key in ["match:x", "match:7"] {
        set(&mut client, key, "1-0");
    }
    drop(cluster);
    let tables = r#"["match:<id> -> matches(id, score)"]"#;
    let cluster = Cluster::start(&shape.set("sink", "tables", tables));
    let mut client = cluster.connect(1);
    until("the rows are back", || {
        client.ask(&["SINK", "LOAD"]);
        (client.ask(&["GET", "match:x"]) == Reply::bulk("1-0")).then_some(())
    });
    until("the table has what fits", || (database.ask("SELECT id FROM matches") == [["7"]]).then_some(()));
    for key in ["match:x", "match:7"] {
        assert_eq!(client.ask(&["DEL", key]), Reply::Int(1));
        assert_eq!(database.value(key), None);
    }
    assert_eq!(database.ask("SELECT id FROM matches"), Vec::<Vec<String>>::new());
}

/// Rows are written in the order of their slots: a team may come behind its matches, and behind a row that is refused.
fn rows_with_foreign_keys_are_written_with_their_parents_or_refused_alone(database: &Database) {
    for when in ["NOT DEFERRABLE", "DEFERRABLE INITIALLY DEFERRED"] {
        reset(database);
        database.ask("CREATE TABLE teams (name text PRIMARY KEY, city text)");
        database.ask(&format!("CREATE TABLE matches (id integer PRIMARY KEY, home text REFERENCES teams {when})"));
        let tables = r#"["match:<id> -> matches(id, home)", "team:<name> -> teams(name, city)"]"#;
        let cluster = Cluster::start(&alone(&database.address()).set("sink", "tables", tables));
        let mut client = cluster.connect(1);
        assert_eq!(client.ask(&["SET", "other", "0", "ACK", "SINK"]), Reply::ok());
        // All in one transaction.
        assert_eq!(client.ask(&["SINK", "PAUSE"]), Reply::ok());
        for number in 0..20 {
            set(&mut client, &format!("team:t{number}"), "Rome");
            set(&mut client, &format!("match:{number}"), &format!("t{number}"));
        }
        set(&mut client, "match:99", "unknown");
        assert_eq!(client.ask(&["SINK", "RESUME"]), Reply::ok());
        until("all but one are there", || (database.ask("SELECT id FROM matches").len() == 20).then_some(()));
        until("that one is refused", || (status(&cluster, 1, "refused") == Reply::Int(1)).then_some(()));
        // A row is also retried when its parent arrives later.
        set(&mut client, "match:50", "t50");
        until("that is refused too", || (status(&cluster, 1, "refused") == Reply::Int(2)).then_some(()));
        set(&mut client, "team:t50", "Rome");
        until("it is there now", || (database.ask("SELECT id FROM matches").len() == 21).then_some(()));
        let refused = client.ask(&["SET", "match:98", "unknown", "ACK", "SINK"]);
        assert!(refused.is_error("SINKREFUSED") && refused.error().contains("foreign key"), "{refused:?}");
        assert_eq!(client.ask(&["SET", "other", "1", "ACK", "SINK"]), Reply::ok());
    }
}

fn an_unsuitable_table_is_reported_until_it_is_fixed(database: &Database) {
    let tables = r#"["match:<id> -> matches(id, score)"]"#;
    let cluster = Cluster::start(&alone(&database.address()).set("sink", "tables", tables));
    set(&mut cluster.connect(1), "match:7", "2-0");
    wait_for_state(&cluster, "relation \"matches\" does not exist");
    database.ask("CREATE TABLE matches (id integer, score text)");
    wait_for_state(&cluster, "no unique or exclusion constraint");
    database.ask("ALTER TABLE matches ADD PRIMARY KEY (id)");
    until("it has the row", || (database.ask("SELECT id, score FROM matches") == [["7", "2-0"]]).then_some(()));
}
