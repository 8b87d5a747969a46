//! Stored formats: those of earlier releases open whole; newer or damaged data is refused and kept.
//!
//! A node of commit aae8265 with two partitions wrote the fixtures in `v1`, one of a579eaa4 that in `v4`, one of 62baa021
//! that in `v5`, and one of 07cba7a6 those in `v6`. `sink.sql` is the output of `pg_dump --inserts`.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use redb::TableDefinition;

use super::*;

fn file_of(cluster: &Cluster) -> PathBuf {
    cluster.folder().join("data-1/keys.redb")
}

fn fixture() -> Vec<u8> {
    let (packed, mut bytes) = (include_bytes!("../../fixtures/v1/keys.redb.gz"), Vec::new());
    flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut bytes).expect("gzip");
    bytes
}

/// Starts a new cluster on the redb fixture, after `edit` has changed it.
fn on_file(edit: impl FnOnce(&Path)) -> Cluster {
    let mut cluster = Cluster::launch(&alone("redb").partitions(2), &[false]);
    let path = file_of(&cluster);
    fs::create_dir(cluster.folder().join("data-1")).expect("our folder");
    fs::write(&path, fixture()).expect("our file");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("our file");
    edit(&path);
    cluster.node_mut(1).start_with(&["--create"]);
    until("it serves", || cluster.try_status(1)?.is_serving().then_some(()));
    cluster
}

fn insert<K: redb::Key + 'static, V: redb::Value + 'static>(
    path: &Path,
    table: &str,
    key: K::SelfType<'_>,
    value: V::SelfType<'_>,
) {
    let file = redb::Database::open(path).expect("a sound file");
    let transaction = file.begin_write().expect("the only writer");
    transaction.open_table(TableDefinition::<K, V>::new(table)).expect("its types").insert(key, value).expect("space");
    transaction.commit().expect("space");
}

/// Starts a new cluster on the PostgreSQL fixture, after `edit` has changed it.
fn on_schema(database: &Database, edit: &str) -> Cluster {
    database.ask(include_str!("../../fixtures/v1/sink.sql"));
    database.ask(edit);
    let shape = alone(&database.address()).partitions(2);
    Cluster::start(&shape.set("sink", "tables", r#"["match:<id> -> matches(id, score)"]"#))
}

fn assert_loads_fixture(cluster: &Cluster) {
    assert_loads(cluster, 6);
    let mut client = cluster.connect(1);
    let values = [&b"2-0"[..], b"PRICE=100", b"\0\xff", b"", b"x"].map(Reply::bulk);
    assert_eq!(client.ask(&["MGET", "match:7", "price", "binary", "empty", "session"]), Reply::Array(values.into()));
    assert_eq!(
        client.ask(&["HGETALL", "team:a"]),
        Reply::Array(["city", "Köln", "goals", "3"].map(Reply::bulk).into())
    );
    assert_eq!(client.ask(&["EXPIRETIME", "session"]), Reply::Int(4_102_444_800));
    assert_eq!(client.ask(&["SET", "match:7", "3-0", "ACK", "SINK"]), Reply::ok());
}

fn assert_private(cluster: &Cluster) {
    assert_eq!(fs::metadata(file_of(cluster)).expect("it exists").permissions().mode() & 0o777, 0o600);
}

fn make_transition(cluster: &Cluster) {
    let mut client = crate::machines::connect(cluster, 1);
    assert_eq!(client.ask(&["SM.DEFINE", "m", crate::machines::PRESS]), Reply::ok());
    let apply = ["REQUEST.RUN", "m", "ACK", "SINK", "DO", "SM.APPLY", "m", "temperature", "VALUE", "101"];
    assert_eq!(client.ask(&apply).number("moved"), 1);
}

#[test]
fn a_version_1_file_loads_becomes_private_and_gets_an_audit_table() {
    let mut cluster = on_file(|_| {});
    assert_loads_fixture(&cluster);
    assert_private(&cluster);
    make_transition(&cluster);
    cluster.node_mut(1).kill();
    // Recovers the file from the crash.
    drop(redb::Database::open(file_of(&cluster)).unwrap());
    let (code, output) = run(quorate().args(["sink", "transitions"]).arg(file_of(&cluster)));
    assert!(code == 0 && output.matches(r#""machine":"m""#).count() == 1, "{output}");
}

#[test]
fn a_file_of_version_6_loads() {
    let cluster = on_file(|path| {
        let mut packed = flate2::read::GzDecoder::new(&include_bytes!("../../fixtures/v6/keys.redb.gz")[..]);
        std::io::copy(&mut packed, &mut fs::File::create(path).expect("our file")).expect("gzip");
    });
    assert_loads_fixture(&cluster);
}

#[test]
fn stored_schemas_are_loaded_or_refused() {
    on_one_server(&[
        a_version_1_schema_loads_and_gets_the_current_triggers_and_an_audit_table,
        |database| {
            a_schema_loads_with_its_read_through_rows_and_changes_none(
                database,
                include_str!("../../fixtures/v4/sink.sql"),
            )
        },
        |database| {
            a_schema_loads_with_its_read_through_rows_and_changes_none(
                database,
                include_str!("../../fixtures/v5/sink.sql"),
            )
        },
        |database| {
            a_schema_loads_with_its_read_through_rows_and_changes_none(
                database,
                include_str!("../../fixtures/v6/sink.sql"),
            )
        },
        a_newer_or_unreadable_schema_is_refused_until_it_is_corrected,
        an_unfinished_copy_is_loaded_and_reported,
    ]);
}

fn a_version_1_schema_loads_and_gets_the_current_triggers_and_an_audit_table(database: &Database) {
    let cluster = on_schema(database, "");
    assert_loads_fixture(&cluster);
    make_transition(&cluster);
    assert_eq!(database.ask("SELECT machine FROM quorate.transitions"), [["m"]]);
    assert_eq!(database.ask("SELECT (to_regclass('quorate.format') IS NULL)::text"), [["true"]]);
    assert!(cluster.connect(1).ask(&["SET", "match:007", "0-0", "ACK", "SINK"]).is_error("SINKREFUSED"));
    assert_eq!(database.ask("TABLE matches"), [["7", "3-0"]]);
    let maps = database.ask("TABLE quorate.maps");
    assert_eq!(maps, [["0", "match:<id> -> matches(id, score)"]], "older nodes reinstall their triggers otherwise");
}

fn a_schema_loads_with_its_read_through_rows_and_changes_none(database: &Database, schema: &str) {
    database.ask(schema);
    let versions = || database.ask("SELECT xmin FROM users; SELECT xmin FROM matches; TABLE quorate.read_through");
    let (before, shape) = (versions(), alone(&database.address()).partitions(2));
    let maps = "['match:<id> -> matches(id, score)', 'user:<id> -> users(id, name, city)']";
    let cluster =
        Cluster::start(&shape.set("sink", "tables", maps).set("sink", "read_through", "['user:*', 'page:*']"));
    assert_loads(&cluster, 6);
    assert_eq!(versions(), before);
    assert_loads_fixture(&cluster);
    let mut client = cluster.connect(1);
    assert_eq!(client.ask(&["GET", "page:home"]), Reply::bulk("welcome"));
    assert_eq!(client.ask(&["PEXPIRE", "page:home", "1"]), Reply::Int(1));
    wait_for_change(&mut client, "TTL page:home", &Reply::Int(-1));
    assert_eq!(client.ask(&["HMGET", "user:1", "name", "city"]), Reply::Array(["Ann", "Ulm"].map(Reply::bulk).into()));
    assert_eq!(client.ask(&["HSET", "user:1", "city", "Rome"]), Reply::Int(0));
    wait_for_change(&mut client, "CACHE.EVICT user:1", &Reply::Int(1));
    assert_eq!(database.ask("TABLE users"), [["1", "Ann", "Rome", "unmapped"]]);
    assert_eq!(database.ask("TABLE matches"), [["7", "3-0"]]);
    assert_eq!(database.ask("TABLE quorate.format"), [["2"]], "older nodes share the database during an upgrade");
}

#[test]
fn a_newer_file_is_refused() {
    let cluster = on_file(|path| insert::<&str, u32>(path, "about", "format", 2));
    wait_for_state(&cluster, "has format 2 but this release supports 1");
    assert_load_fails(&cluster, "1", "upgrade Quorate");
}

fn a_newer_or_unreadable_schema_is_refused_until_it_is_corrected(database: &Database) {
    let cluster = on_schema(
        database,
        "CREATE TABLE quorate.format AS SELECT 2 AS version; UPDATE quorate.groups SET term = -1;
        UPDATE quorate.keys SET fields = jsonb_build_array(fields) WHERE key = 'team:a'",
    );
    wait_for_state(&cluster, "has format 2 but this release supports 1");
    database.ask("UPDATE quorate.format SET version = 1");
    wait_for_state(&cluster, "quorate.groups has an unreadable row");
    database.ask("UPDATE quorate.groups SET term = 1");
    assert_load_fails(&cluster, "60", "key team:a is unreadable");
    database.ask("UPDATE quorate.keys SET fields = fields->0 WHERE key = 'team:a'");
    assert_loads_fixture(&cluster);
}

#[test]
fn a_damaged_file_is_refused_and_not_taken_for_an_empty_one() {
    let damages: [fn(&mut [u8], usize); 3] =
        [|file, at| file[at + 6] = b'9', |file, at| file[at & !4095..][..4096].fill(0), |file, _| file[..4096].fill(0)];
    for damage in damages {
        let (sound, mut bytes) = (fixture(), fixture());
        (0..sound.len()).filter(|at| sound[*at..].starts_with(b"PRICE=100")).for_each(|at| damage(&mut bytes, at));
        let cluster = on_file(|path| fs::write(path, bytes).expect("our file"));
        wait_for_state(&cluster, "is damaged");
        assert_load_fails(&cluster, "1", "is damaged");
        assert!(cluster.connect(1).ask(&["GET", "price"]).is_error("LOADING"));
        fs::remove_file(file_of(&cluster)).expect("our file");
        assert_loads(&cluster, 0);
        assert_private(&cluster);
    }
}

#[test]
fn an_unreadable_record_in_a_file_is_an_error() {
    let cluster = on_file(|path| insert::<u32, &[u8]>(path, "groups", 1, b"short"));
    wait_for_state(&cluster, "the record of group 1 is unreadable");
    let cluster = on_file(|path| insert::<&[u8], &[u8]>(path, "keys", b"\0\0odd", &[1; 27]));
    assert_load_fails(&cluster, "60", "key odd is unreadable");
}

fn an_unfinished_copy_is_loaded_and_reported(database: &Database) {
    let cluster = on_schema(database, "UPDATE quorate.groups SET through = NULL WHERE grp = 1");
    assert_load_fails(&cluster, "60", "keys may be missing");
    assert_loads_fixture(&cluster);
}
