//! Misses read only what they need, and read it once. Everything else is locked, or fails when it is read.

use super::*;

#[test]
fn a_miss_reads_only_its_own_rows() {
    on_one_server(&[
        misses_and_writes_touch_only_their_partitions,
        a_view_computes_only_the_missing_ids,
        misses_share_what_each_would_read_whole,
    ]);
}

fn start(address: &str, maps: &[String]) -> Cluster {
    let shape = with_sink(Shape::one().partitions(1), address).set("sink", "read_through", "['*', 'daily:*']");
    // That table has no unique index.
    let shape = shape.set("sink", "read_only", "['daily:*']");
    let cluster = Cluster::start(&shape.set("sink", "tables", format!("{maps:?}")));
    assert_eq!(ask(&mut cluster.connect(1), "SET ready 1 ACK SINK"), Reply::ok());
    cluster
}

fn misses_and_writes_touch_only_their_partitions(database: &Database) {
    // The type, two ids, and one that has no row or does not fit.
    let ids = [
        ("date", "2026-01-02", "2026-01-03", "2026-02-30"),
        ("bigint", "7", "8", "007"),
        ("uuid", "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11", "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a12", "x"),
        ("varchar(9) COLLATE \"POSIX\"", r"a'\b", "é", "longer-than-nine"),
        ("code", "abc", "ab", "bad"),
        ("side", "buy", "sell", "hold"),
        ("integer[]", "{1,2}", "{3}", "{"),
        ("pair", "(1,2)", "(3,4)", "(5"),
    ];
    database.ask(
        "CREATE DOMAIN code AS char(3) CHECK (VALUE <> 'bad'); CREATE TYPE side AS ENUM ('buy', 'sell');
        CREATE TYPE pair AS (a integer, b integer); ALTER ROLE prices SET plan_cache_mode = force_generic_plan",
    );
    for (n, (kind, first, second, _)) in ids.iter().enumerate() {
        database.ask(&format!(
            "CREATE TABLE t{n} (desk text, id {kind}, v text, PRIMARY KEY (desk, id)) PARTITION BY LIST (id);
            CREATE TABLE t{n}_own PARTITION OF t{n} FOR VALUES IN ($${first}$$, $${second}$$);
            CREATE TABLE t{n}_other PARTITION OF t{n} DEFAULT;
            INSERT INTO t{n} VALUES ('a', $${first}$$, 'first'), ('b', $${second}$$, 'second')"
        ));
    }
    let cluster = start(
        &database.address(),
        &Vec::from_iter((0..ids.len()).map(|n| format!("{n}:<desk>:<id> -> t{n}(desk, id, v)"))),
    );
    let client = &mut cluster.connect(1);
    for (n, (kind, first, second, absent)) in ids.iter().enumerate() {
        database.ask(&format!("BEGIN; LOCK t{n}_other; PREPARE TRANSACTION 'held'"));
        let keys =
            [("a", first), ("b", second), ("a", second), ("a", absent)].map(|(desk, id)| format!("{n}:{desk}:{id}"));
        let replies = client.pipeline(keys.iter().map(|key| vec!["GET", key]));
        assert_eq!(replies, [Reply::bulk("first"), Reply::bulk("second"), Reply::Nil, Reply::Nil], "{kind}");
        assert_eq!(client.ask(&["GET", &keys[3]]), Reply::Nil, "{kind}");
        for key in [&keys[0], &keys[2]] {
            assert_eq!(client.ask(&["SET", key, "new", "ACK", "SINK"]), Reply::ok(), "{kind}");
        }
        assert_eq!(client.ask(&["DEL", &keys[1], "ACK", "SINK"]), Reply::Int(1), "{kind}");
        database.ask("COMMIT PREPARED 'held'");
        assert_eq!(database.ask(&format!("SELECT desk, v FROM t{n}")), [["a", "new"]; 2], "{kind}");
    }
    database.ask("ALTER ROLE prices RESET plan_cache_mode");
}

fn a_view_computes_only_the_missing_ids(database: &Database) {
    database.ask(
        "CREATE TABLE fills AS SELECT n % 10000 AS account, (n % 10000 < 100)::integer AS qty FROM generate_series(1, 100000) AS n;
        CREATE INDEX ON fills (account); CREATE TABLE accounts AS SELECT DISTINCT account AS id FROM fills; ANALYZE fills, accounts;
        CREATE VIEW grouped AS SELECT account AS id, sum(1 / qty) AS net FROM fills GROUP BY account;
        CREATE VIEW joined AS SELECT id, net FROM accounts LEFT JOIN grouped USING (id);
        CREATE VIEW ranked AS SELECT DISTINCT account AS id, sum(1 / qty) OVER (PARTITION BY account) AS net FROM fills",
    );
    let views = ["grouped", "joined", "ranked"];
    let cluster = start(&database.address(), &views.map(|view| format!("{view}:<id> -> {view}(id, net)")));
    // For many keys, it is cheaper to compute the joined view whole.
    for (view, count) in views.into_iter().zip([100, 4, 100]) {
        let keys: Vec<String> = (0..count).map(|id| format!("{view}:{id}")).collect();
        let replies = cluster.connect(1).pipeline(keys.iter().map(|key| vec!["GET", key]));
        assert_eq!(replies, vec![Reply::bulk("10"); count], "{view}");
    }
}

/// `once` fails if a transaction scans a table twice.
fn misses_share_what_each_would_read_whole(database: &Database) {
    database.ask(
        "CREATE FUNCTION once() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
            IF current_setting('test.scanned', true) = 'yes' THEN RAISE 'scanned twice'; END IF;
            RETURN set_config('test.scanned', 'yes', true) = 'yes'; END $$;
        CREATE TABLE fills AS SELECT n AS id, n % 20 AS day, n AS v FROM generate_series(1, 1000) AS n;
        CREATE VIEW board AS SELECT id, rank() OVER (ORDER BY sum(v)) AS v FROM fills WHERE (SELECT once()) GROUP BY id;
        CREATE TABLE daily (LIKE fills) PARTITION BY LIST (day); CREATE INDEX ON daily (id);
        DO $$ BEGIN FOR day IN 0..19 LOOP
            EXECUTE format('CREATE TABLE day%s PARTITION OF daily FOR VALUES IN (%1$s)', day); END LOOP; END $$;
        INSERT INTO daily TABLE fills; ANALYZE fills, daily;
        CREATE VIEW days AS SELECT id, v FROM daily WHERE (SELECT once());
        ALTER TABLE daily ENABLE ROW LEVEL SECURITY; CREATE POLICY counted ON daily USING ((SELECT once()));
        CREATE ROLE reader LOGIN; CREATE SCHEMA quorate AUTHORIZATION reader;
        GRANT USAGE ON SCHEMA public TO reader; GRANT SELECT ON board, daily, days TO reader",
    );
    let tables = ["board", "daily", "days"];
    let address = database.address().replace("prices@", "reader@");
    let cluster = start(&address, &tables.map(|table| format!("{table}:<id> -> {table}(id, v)")));
    for table in tables {
        let keys: Vec<String> = (1..=100).map(|id| format!("{table}:{id}")).collect();
        let replies = cluster.connect(1).pipeline(keys.iter().map(|key| vec!["GET", key]));
        assert_eq!(replies, Vec::from_iter((1..=100).map(|id| Reply::bulk(id.to_string()))), "{table}");
    }
}
