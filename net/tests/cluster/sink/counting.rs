//! Every write is stored exactly once, whichever side stops or crashes with a backlog.

use super::*;

const ROUND_LEN: usize = 5000;
/// A trigger notes every insert and update, so a write that is stored twice shows.
const TABLES: &str = "CREATE TABLE mirrored (id integer PRIMARY KEY, v integer);
    CREATE TABLE cached (LIKE mirrored INCLUDING ALL); CREATE TABLE seen (v integer);
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO seen VALUES (new.v); RETURN NULL; END';
    CREATE TRIGGER note AFTER INSERT OR UPDATE ON mirrored FOR EACH ROW EXECUTE FUNCTION note();
    CREATE TRIGGER note AFTER INSERT OR UPDATE ON cached FOR EACH ROW EXECUTE FUNCTION note()";

/// Storing the writes of a round can take longer than a request may wait.
fn wait_for_backlog(cluster: &Cluster) {
    wait_for_reply(&mut cluster.connect(1), "SET ready 1 ACK SINK", &Reply::ok());
}

#[test]
fn thirty_thousand_writes_are_stored_once_through_restarts_of_either_side() {
    let Some(mut database) = Database::start() else { return };
    database.ask(TABLES);
    let shape = alone(&database.address()).set_text("node", "durability", "sync");
    let shape = shape.set("sink", "tables", "['0:<id> -> mirrored(id, v)', '1:<id> -> cached(id, v)']");
    let mut cluster = Cluster::start(&shape.set("sink", "read_through", "['1:*']"));
    let stop: fn(&mut Cluster) = |cluster| terminate(cluster, &[1]);
    let kill: fn(&mut Cluster) = |cluster| cluster.kill_together(&[1]);
    let faults = [
        (None, Some(Database::stop as fn(&mut Database))),
        (None, Some(Database::crash)),
        (Some(stop), None),
        (Some(kill), None),
        (Some(stop), Some(Database::stop)),
        (Some(kill), Some(Database::crash)),
    ];
    for (round, (end_node, end_database)) in faults.into_iter().enumerate() {
        wait_for_backlog(&cluster);
        let numbers = round * ROUND_LEN..(round + 1) * ROUND_LEN;
        let writes: Vec<_> = numbers.map(|number| (format!("{}:{number}", number % 2), number.to_string())).collect();
        let replies = cluster.connect(1).pipeline(writes.iter().map(|(key, value)| vec!["SET", key, value]));
        assert_eq!(replies.iter().find(|reply| **reply != Reply::ok()), None);
        if let Some(end) = end_node {
            end(&mut cluster);
        }
        if let Some(end) = end_database {
            end(&mut database);
            database.run();
        }
        if end_node.is_some() {
            start(&mut cluster, &[1]);
        }
    }
    wait_for_backlog(&cluster);
    let stored = "SELECT count(*), count(DISTINCT v) FROM seen;
        SELECT count(*), max(id) FROM (TABLE mirrored UNION ALL TABLE cached) AS t WHERE id = v";
    assert_eq!(database.ask(stored), [["30000", "30000"], ["30000", "29999"]]);
}
