//! A mirror changes no table that has rows of others, unless its map says that it owns them.

use super::*;
use crate::stopping::ask;

const MAP: &str = "user:<id> -> users(id, name, city)";
const USERS: &str = "CREATE TABLE users (id integer PRIMARY KEY, name text, city text, email text)";
const ANN: &str = "INSERT INTO users VALUES (1, 'ann', 'Ulm', 'kept')";

#[test]
fn a_mirror_needs_a_table_of_its_own() {
    on_one_server(&[
        a_table_with_rows_is_refused_until_its_map_owns_them,
        keys_from_before_the_map_change_no_row,
        a_table_that_appears_later_is_checked_too,
        a_map_in_use_goes_on_and_may_change,
        a_table_is_not_owned_after_it_was_read_through,
    ]);
}

fn start_with(database: &Database, map: &str) -> Cluster {
    Cluster::start(&alone(&database.address()).set("sink", "tables", format!("[{map:?}]")))
}

fn restart_with(cluster: &mut Cluster, map: &str) {
    terminate(cluster, &[1]);
    cluster.node_mut(1).start_with(&["--set", &format!("sink.tables={map}")]);
    catch_up(cluster);
}

fn catch_up(cluster: &Cluster) {
    assert_eq!(ask(cluster, 1, "SET other 1 ACK SINK"), Reply::ok());
}

#[track_caller]
fn assert_untouched(database: &Database) {
    assert_eq!(database.ask("TABLE users"), [["1", "ann", "Ulm", "kept"]]);
}

fn a_table_with_rows_is_refused_until_its_map_owns_them(database: &Database) {
    database.ask(&format!("{USERS}; {ANN}"));
    let mut cluster = start_with(database, MAP);
    for line in ["HSET user:1 city Rome", "HSETNX user:1 name bo", "HSET user:2 name bo", "DEL user:1"] {
        let reply = ask(&cluster, 1, line);
        assert!(reply.is_error("ERR") && reply.error().contains("did not write"), "{line}: {reply:?}");
    }
    wait_for_state(&cluster, "refuses the map user:<id>");
    assert_eq!(ask(&cluster, 1, "FLUSHALL"), Reply::ok());
    catch_up(&cluster);
    assert_untouched(database);
    restart_with(&mut cluster, &format!("{MAP} owned"));
    assert_eq!(ask(&cluster, 1, "REQUEST.RUN user:1 ACK SINK DO HSET user:1 name bo city Rome"), Reply::Int(2));
    assert_eq!(database.ask("TABLE users"), [["1", "bo", "Rome", "kept"]]);
}

fn keys_from_before_the_map_change_no_row(database: &Database) {
    database.ask(&format!("{USERS}; {ANN}"));
    let mut cluster = Cluster::start(&alone(&database.address()));
    assert_eq!(ask(&cluster, 1, "REQUEST.RUN user:1 ACK SINK DO HSET user:1 name bo"), Reply::Int(1));
    restart_with(&mut cluster, MAP);
    assert_untouched(database);
    assert_eq!(ask(&cluster, 1, "PEXPIRE user:1 1"), Reply::Int(1));
    let stored = "SELECT key FROM quorate.keys WHERE key = 'user:1'";
    until("the key has expired", || database.ask(stored).is_empty().then_some(()));
    assert_untouched(database);
}

fn a_table_that_appears_later_is_checked_too(database: &Database) {
    let cluster = start_with(database, MAP);
    assert_eq!(ask(&cluster, 1, "HSET user:1 name bo"), Reply::Int(1));
    wait_for_state(&cluster, "1 set aside");
    database.ask(&format!("{USERS}; {ANN}"));
    let why = "SELECT key FROM quorate.set_aside WHERE why LIKE '%did not write%'";
    until("the row is tried again", || database.ask(why).pop());
    assert_untouched(database);
    database.ask("DELETE FROM users");
    until("the row is stored", || (database.ask("SELECT name FROM users") == [["bo"]]).then_some(()));
    wait_for_reply(&mut cluster.connect(1), "REQUEST.RUN user:2 ACK SINK DO HSET user:2 name cy", &Reply::Int(1));
}

fn a_map_in_use_goes_on_and_may_change(database: &Database) {
    database.ask(USERS);
    let mut cluster = start_with(database, MAP);
    assert_eq!(ask(&cluster, 1, "REQUEST.RUN user:2 ACK SINK DO HSET user:2 name bo"), Reply::Int(1));
    // As an earlier release leaves it.
    database.ask(&format!("DROP TABLE IF EXISTS quorate.owned_tables; {ANN}"));
    for (map, id) in [(MAP, 3), ("user:<id> -> users(id, name, city, email)", 4)] {
        restart_with(&mut cluster, map);
        assert_eq!(
            ask(&cluster, 1, &format!("REQUEST.RUN user:{id} ACK SINK DO HSET user:{id} name cy")),
            Reply::Int(1)
        );
    }
    assert_eq!(database.ask("TABLE users").len(), 4);
}

fn a_table_is_not_owned_after_it_was_read_through(database: &Database) {
    database.ask(&format!("{USERS}; {ANN}"));
    let shape = alone(&database.address()).set("sink", "tables", format!("[{MAP:?}]"));
    catch_up(&Cluster::start(&shape.set("sink", "read_through", "['user:*']")));
    database.ask("DROP TABLE IF EXISTS quorate.owned_tables; DELETE FROM quorate.read_through");
    let cluster = start_with(database, MAP);
    // Other patterns void the stored marks, which the load reports.
    assert!(load(&cluster, "60").1.contains("restored 1 of 1 groups"));
    assert!(ask(&cluster, 1, "HSETNX user:1 name bo").is_error("ERR"));
    assert_untouched(database);
}
