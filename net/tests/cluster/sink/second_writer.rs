//! Another program writes the mapped tables too. A row changes only because a command changed its key, and only in those columns.

use std::collections::BTreeMap;

use fastrand::Rng;

use super::*;
use crate::admin::wait_until_ready;
use crate::operator::retry_cli;
use crate::stopping;

const TABLES: [&str; 2] = ["cached", "mirrored"];
const ROW_COUNT: u32 = 12;
/// The first three are mapped, and the last counts child rows.
const COLUMNS: [&str; 5] = ["name", "city", "score", "note", "children"];
const WITHOUT_EFFECT: [&str; 9] = [
    "EXPIRE @ 100000",
    "PERSIST @",
    "SET @ x NX",
    "HSETNX @ name x",
    "HDEL @ other",
    "DELIFEQ @ x",
    "INCR @",
    "HINCRBY @ name 1",
    "MULTI; HSETNX @ name x; EXPIRE @ 100000; HGET @ city; EXEC",
];

/// A row without its NULLs, or a hash.
type Fields = BTreeMap<String, String>;

struct Run<'a> {
    database: &'a Database,
    cluster: Cluster,
    rng: Rng,
    /// What the tables must hold, by key.
    rows: BTreeMap<String, Fields>,
    history: Vec<String>,
}

#[test]
fn behind_mode_keeps_the_changes_of_a_second_writer() {
    run_in("behind", 1);
}

#[test]
fn group_mode_keeps_the_changes_of_a_second_writer() {
    run_in("group", 2);
}

#[test]
fn sync_mode_keeps_the_changes_of_a_second_writer() {
    run_in("sync", 3);
}

fn run_in(mode: &'static str, seed: u64) {
    let Some(database) = Database::start() else { return };
    for table in TABLES {
        database.ask(&format!(
            "CREATE TABLE {table} (id integer PRIMARY KEY, name text, city text, score bigint, note text);
            CREATE TABLE {table}_children (parent integer REFERENCES {table} ON DELETE CASCADE)"
        ));
    }
    let maps = TABLES.map(|table| format!("{table}:<id> -> {table}(id, name, city, score)"));
    let shape = three(&database).set("balance", "auto", false).set("sink", "tables", format!("{maps:?}"));
    let shape = shape.set("sink", "read_through", "['cached:*']");
    let shape = if mode == "behind" { shape } else { shape.set("sink", mode, "['cached:*', 'mirrored:*']") };
    let (cluster, rng) = (Cluster::start(&shape), Rng::with_seed(seed));
    let mut run = Run { database: &database, cluster, rng, rows: BTreeMap::new(), history: Vec::new() };
    for fault in ["reconnect", "move 0 --leader 2", "split 0", "kill", "restart", "merge 1 2"] {
        let copies = run.create_and_read();
        run.write_by_sql();
        // The fault then meets a backlog.
        ALL.iter().filter(|_| mode == "behind").for_each(|node| _ = stopping::ask(&run.cluster, *node, "SINK PAUSE"));
        copies.iter().for_each(|(key, copy)| run.send_command(key, copy));
        if mode != "behind" {
            // It must not make a node store the same writes again.
            run.write_by_sql();
        }
        run.inject(fault);
        ALL.iter().for_each(|node| _ = stopping::ask(&run.cluster, *node, "SINK RESUME"));
        run.check();
    }
}

fn keys() -> impl Iterator<Item = String> {
    TABLES.into_iter().flat_map(|table| (0..ROW_COUNT).map(move |id| format!("{table}:{id}")))
}

impl Run<'_> {
    /// Creates the keys that are absent, drops some copies, and returns all hashes.
    fn create_and_read(&mut self) -> BTreeMap<String, Fields> {
        let mut copies = BTreeMap::new();
        for key in keys() {
            if key.starts_with("cached") && self.rng.u8(..4) == 0 {
                self.send(&key, "CACHE.EVICT @");
            }
            if self.send(&key, "HSETNX @ name new") == Reply::Int(1) {
                self.rows.entry(key.clone()).or_default().insert("name".into(), "new".into());
            }
            copies.insert(key.clone(), self.read(&key));
        }
        self.check();
        copies
    }

    fn write_by_sql(&mut self) {
        let mut statements = Vec::new();
        self.rows.retain(|key, row| {
            let (table, id) = key.split_once(':').expect("a mapped key");
            if self.rng.u8(..8) == 0 {
                statements.push(format!("DELETE FROM {table} WHERE id = {id}"));
                return false;
            }
            for column in &COLUMNS[..4] {
                let value = format!("{}{}", if *column == "score" { "" } else { "sql" }, self.rng.u32(..));
                statements.push(format!("UPDATE {table} SET {column} = '{value}' WHERE id = {id}"));
                row.insert((*column).into(), value);
            }
            if row.insert("children".into(), "1".into()).is_none() {
                statements.push(format!("INSERT INTO {table}_children SELECT id FROM {table} WHERE id = {id}"));
            }
            true
        });
        self.database.ask(&statements.join("; "));
    }

    fn send_command(&mut self, key: &str, copy: &Fields) {
        let value = format!("client{}", self.rng.u32(..));
        let commands = match self.rng.u8(..12) {
            0 => String::from("DEL @"),
            1 => String::from("HDEL @ city score"),
            2 => String::from("HINCRBY @ score 1"),
            3 => format!("HSET @ name {value}"),
            4 => format!("HSET @ city {value}; HINCRBY @ score 2"),
            5 => format!("MULTI; HSETNX @ name x; HSET @ city {value}; INCR @; EXEC"),
            _ => self.rng.choice(WITHOUT_EFFECT).expect("there are some").into(),
        };
        self.send(key, &commands);
        if commands == "DEL @" {
            self.rows.remove(key);
            return;
        }
        let after = self.read(key);
        for column in COLUMNS.into_iter().filter(|column| copy.get(*column) != after.get(*column)) {
            let row = self.rows.entry(key.into()).or_insert_with(|| after.clone());
            row.remove(column);
            row.extend(after.get(column).map(|value| (column.into(), value.clone())));
        }
    }

    fn read(&mut self, key: &str) -> Fields {
        let Reply::Array(pairs) = self.send(key, "HGETALL @") else { panic!("{key} is no hash") };
        pairs.chunks(2).map(|pair| (text(&pair[0]), text(&pair[1]))).collect()
    }

    /// Sends commands in which `@` stands for the key, and returns the last reply.
    fn send(&mut self, key: &str, commands: &str) -> Reply {
        let (commands, mut client) = (commands.replace('@', key), self.cluster.connect(self.rng.u16(1..=3)));
        let mut replies = client.pipeline(commands.split("; ").map(|command| command.split(' ').collect()));
        let reply = replies.pop().expect("one for each");
        assert!(
            !matches!(reply, Reply::Error(_)) || reply.is_error("WRONGTYPE") || reply.is_error("ERR"),
            "{commands}: {reply:?}"
        );
        self.history.push(commands);
        reply
    }

    fn inject(&mut self, fault: &str) {
        let cluster = &mut self.cluster;
        match fault {
            "reconnect" => _ = self.database.ask(RECONNECT),
            "kill" => {
                let leader = leader_of(cluster, "cached:0");
                retry_cli(cluster, 1, &format!("safe-to-stop {leader}"));
                cluster.kill_together(&[leader]);
                start(cluster, &[leader]);
            }
            "restart" => {
                terminate(cluster, &ALL);
                start(cluster, &ALL);
            }
            order => _ = retry_cli(cluster, 1, &format!("partition {order} --wait")),
        }
        ALL.into_iter().for_each(|node| wait_until_ready(cluster, node));
        self.history.push(fault.into());
    }

    fn check(&mut self) {
        // One key for each half of the slots.
        for line in ["SET {a} 1 ACK SINK", "SET {b} 1 ACK SINK"] {
            ALL.into_iter().for_each(|node| wait_for_reply(&mut self.cluster.connect(node), line, &Reply::ok()));
        }
        let queries = TABLES.map(|table| {
            format!(
                "SELECT '{table}:' || id, name, city, score, note,
                    (SELECT nullif(count(*), 0) FROM {table}_children WHERE parent = id) FROM {table}"
            )
        });
        let found = self.database.ask(&queries.join("; "));
        for key in keys() {
            let row = found.iter().find(|row| row[0] == key).map(|row| -> Fields {
                let cells = COLUMNS.map(String::from).into_iter().zip(row[1..].iter().cloned());
                cells.filter(|(_, cell)| cell != "(null)").collect()
            });
            let history = self
                .history
                .iter()
                .filter(|line| !line.contains(':') || line.split([' ', ';']).any(|word| word == key));
            assert_eq!(row.as_ref(), self.rows.get(&key), "{key} after {:#?}", Vec::from_iter(history));
        }
    }
}
