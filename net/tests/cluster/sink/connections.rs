//! Connecting to PostgreSQL: reconnects, restored backups, privileges, poolers, TLS and passwords.

use super::*;

#[test]
fn a_database_restored_from_a_backup_gets_the_missing_writes_even_of_idle_groups() {
    let Some(mut database) = Database::start() else { return };
    let cluster = Cluster::start(&three(&database).partitions(4));
    let mut client = cluster.connect(1);
    set(&mut client, "deleted", "1");
    assert_loads(&cluster, 1);
    assert_same(&cluster, &database);
    database.back_up();
    assert_eq!(client.ask(&["DEL", "deleted"]), Reply::Int(1));
    fill(&mut client, 200);
    assert_same(&cluster, &database);
    database.restore();
    assert_same(&cluster, &database);
}

#[test]
fn tables_restored_under_an_open_connection_get_the_missing_writes() {
    let Some(database) = Database::start() else { return };
    let cluster = Cluster::start(&alone(&database.address()).partitions(4).set_text("sink", "mode", "sync"));
    assert_loads(&cluster, 0);
    database.ask("CREATE TABLE backup AS TABLE quorate.groups");
    fill(&mut cluster.connect(1), 200);
    database.ask("TRUNCATE quorate.groups, quorate.keys; INSERT INTO quorate.groups TABLE backup");
    set(&mut cluster.connect(1), "other", "1");
    assert_same(&cluster, &database);
}

#[test]
fn owning_the_schema_is_enough_and_a_reconnect_runs_no_ddl() {
    let Some(database) = Database::start() else { return };
    database.ask(
        "CREATE ROLE writer LOGIN; CREATE SCHEMA quorate AUTHORIZATION writer;
        CREATE TABLE t (id text PRIMARY KEY, v text); GRANT SELECT, INSERT, UPDATE, DELETE ON t TO writer",
    );
    let shape = alone(&database.address().replace("prices@", "writer@")).set_text("sink", "mode", "group");
    let cluster = Cluster::start(&shape.set("sink", "tables", r#"["t:<id> -> t(id, v)"]"#));
    set(&mut cluster.connect(1), "t:1", "before");
    database.ask(
        "CREATE FUNCTION veto() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'DDL'; END $$;
        CREATE EVENT TRIGGER veto ON ddl_command_start EXECUTE FUNCTION veto()",
    );
    // Holds the lock that VACUUM takes.
    database.ask("BEGIN; LOCK quorate.keys, quorate.groups IN SHARE UPDATE EXCLUSIVE MODE; PREPARE TRANSACTION 'held'");
    assert_eq!(database.ask(RECONNECT), [["t"]]);
    set(&mut cluster.connect(1), "t:1", "after");
    assert_eq!(database.ask("SELECT v FROM t"), [["after"]]);

    // A missing privilege sets the row aside, although only a row trigger meets it.
    database.ask("DROP EVENT TRIGGER veto; REVOKE DELETE ON t FROM writer");
    let mut client = cluster.connect(1);
    client.send(&["DEL", "t:1"]);
    wait_for_state(&cluster, "42501");
    database.ask("GRANT DELETE ON t TO writer");
    assert_eq!(client.receive(), Reply::Int(1));
    assert!(database.ask("TABLE t").is_empty());
}

#[test]
fn a_transaction_pooler_causes_no_errors_and_inherits_no_settings() {
    let Some(mut database) = Database::start() else { return };
    if !database.start_pooler() {
        return;
    }
    let cluster = Cluster::start(&three(&database).partitions(6));
    fill(&mut cluster.connect(1), 200);
    assert_same(&cluster, &database);
    (1..=3).for_each(|node| assert_eq!(status(&cluster, node, "failures"), Reply::Int(0)));
    assert_eq!(database.ask("SHOW statement_timeout; SELECT count(*) FROM pg_prepared_statements"), [["0"], ["0"]]);
}

#[test]
fn sslmode_decides_on_encryption_and_verification() {
    let Some(mut database) = Database::start() else { return };
    let address = database.address();
    let shape = |query: &str| alone(&format!("{address}{query}"));
    let assert_encrypted = |database: &Database, cluster: Cluster, expected: &str| {
        assert_loads(&cluster, 0);
        let latest = "SELECT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE application_name = 'quorate'
            ORDER BY backend_start DESC LIMIT 1";
        assert_eq!(database.ask(latest), [[expected]]);
    };
    assert_encrypted(&database, Cluster::start(&shape("")), "f");
    database.crash();
    let Some(certificate) = database.encrypt() else { return };
    database.run();
    assert_encrypted(&database, Cluster::start(&shape("?sslmode=prefer")), "t");
    assert_encrypted(&database, Cluster::start(&shape("")), "t");
    assert_encrypted(&database, Cluster::start(&shape("?sslmode=disable")), "f");
    for query in ["?sslmode=require", "?sslmode=verify-full"] {
        wait_for_state(&Cluster::start(&shape(query)), "certificate");
    }
    let mut trusting = Cluster::launch(&shape("?sslmode=require"), &[false]);
    trusting.node_mut(1).environment = vec![("SSL_CERT_FILE", certificate)];
    trusting.node_mut(1).start();
    until("it serves", || trusting.try_status(1)?.is_serving().then_some(()));
    assert_encrypted(&database, trusting, "t");
}

#[test]
fn no_command_prints_the_database_password() {
    let unstarted = Cluster::launch(&Shape::one(), &[false]);
    let file = unstarted.folder().join("node-1.toml");
    let (path, valid) = (file.to_str().expect("UTF-8"), std::fs::read_to_string(&file).expect("it was written"));
    let write = |line: &str| std::fs::write(&file, format!("{valid}[sink]\n{line}\n")).expect("our file");
    let assert_hidden = |command: &mut std::process::Command| {
        let (code, output) = run(command);
        assert!(code != 0 && output.contains("error") && !output.contains("hunter2"), "{command:?}: {output}");
    };
    for url in ["postgresql://a:hunter2@db/x?sslrootcert=ca.pem", "postgresql://a:p@hunter2@db/x", "a:hunter2@db"] {
        for line in [format!("database = '{url}'"), format!("database '{url}'"), format!("mode = 1 # {url}")] {
            write(&line);
            assert_hidden(quorate().args(["config", "check", path]));
            assert_hidden(quorate().args(["config", "print", "--config", path]));
            assert_hidden(quorate().args(["start", "--config", path]));
        }
        assert_hidden(quorate().args(["config", "print", "--set", &format!("sink.database={url}")]));
        assert_hidden(quorate().args(["dev", "--database", url]));
        assert_hidden(quorate().arg("dev").env("QUORATE_SINK__DATABASE", url));
    }
    write("requirepass hunter2==");
    assert_hidden(quorate().args(["config", "check", path]));
    write("database = 'postgresql://a:hunter2@[::1]/x?sslmode=verify-full'");
    let (_, printed) = run(quorate().args(["config", "print", "--config", path]));
    assert!(printed.contains(r#""postgresql://a@[::1]:5432/x?sslmode=require""#), "{printed}");
}
