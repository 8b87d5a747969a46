//! Dumps and backups that their clients have left count against the memory limit, and are dropped before they take much of it.

use quorate_engine::config::Config;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::custom::journal::{Switch, dump_part};
use quorate_engine::machine::custom::{Call, Context, Machine, Machines, Map, MapField, RestoreError};
use quorate_engine::output::Token;
use quorate_engine::testing::cluster::Cluster;
use quorate_engine::testing::collections::command;
use quorate_engine::wal::Batch;

use crate::support::{A, B, C, G, fixed_lease, warm};

const KEY: &[u8] = b"{k}";
/// What dumps and backups may hold under [`limited`], and as much again for rounding and for the writes of one turn.
const COPY_BYTES_MAX: usize = 2 << 20;
const ROWS_PER_INPUT: u32 = 50;

/// An input writes the rows from the number in it on.
struct Rows(Map<u32, u32>);

impl Machine for Rows {
    const NAME: &'static str = "rows";

    fn create(_version: u32) -> Self {
        Self(Map::new())
    }

    fn maps(_version: u32) -> &'static [MapField<Self>] {
        &[|it| &mut it.0]
    }

    fn apply(&mut self, _context: &mut Context<'_>, input: &[u8], _reply: &mut Vec<u8>) {
        let first = u32::from_le_bytes(input.try_into().expect("a number"));
        for row in first..first + ROWS_PER_INPUT {
            *self.0.entry(row).or_default() += 1;
        }
    }

    fn query(&self, _input: &[u8], _reply: &mut Vec<u8>) {}

    fn snapshot(&self, _version: u32, _out: &mut Vec<u8>) {}

    fn restore(version: u32, _snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self::create(version))
    }

    fn used_bytes(&self) -> usize {
        8 * self.0.len()
    }
}

fn limited() -> Config {
    Config { memory_bytes_max: 8 << 20, ..fixed_lease() }
}

/// Returns what the leader counts beyond its data.
fn copy_bytes(cluster: &Cluster) -> usize {
    cluster.engine(A).used_bytes() - cluster.status(A, G).used_bytes
}

/// Returns the most that copies have held meanwhile.
fn write_rows(cluster: &mut Cluster, count: u32) -> usize {
    let mut most = 0;
    for first in (0..count / ROWS_PER_INPUT).map(|input| input * ROWS_PER_INPUT) {
        let token = cluster.submit(Call::new(KEY, Rows::NAME, &first.to_le_bytes()).encode().command());
        cluster.run_for(2);
        cluster.assert_done(token);
        most = most.max(copy_bytes(cluster));
    }
    most
}

fn read_part(cluster: &mut Cluster, cursor: u64) -> Token {
    let token = cluster.submit(dump_part(KEY, cursor).command());
    cluster.run_for(2);
    token
}

fn next_cursor(cluster: &mut Cluster, cursor: u64) -> u64 {
    let token = read_part(cluster, cursor);
    let Answer::Array { rest, .. } = cluster.answer(token) else { panic!("{}", cluster.told(token)) };
    let Some((Answer::Int(next), _)) = Answer::read(rest) else { panic!("a part begins with a cursor") };
    next.cast_unsigned()
}

#[test]
fn abandoned_dumps_count_and_are_dropped_when_they_fall_behind_or_stay_idle() {
    let mut cluster = Cluster::start_with_machines(limited(), Machines::default().with::<Rows>());
    for node in [A, B, C] {
        cluster.engine_mut(node).set_machine_versions([(Rows::NAME.to_owned(), 1)].into());
    }
    cluster.run_for(5);
    assert_eq!(write_rows(&mut cluster, 10_000), 0);
    cluster.submit(Switch { stream: b"{k}:journal", length_max: 9 }.encode(KEY).command());
    cluster.run_for(5);

    let cursors = [0; 8].map(|cursor| next_cursor(&mut cluster, cursor));
    let most = write_rows(&mut cluster, 2_000);
    assert!((COPY_BYTES_MAX / 4..=COPY_BYTES_MAX).contains(&most), "{most}");
    let token = read_part(&mut cluster, cursors[0]);
    assert!(cluster.told(token).starts_with("ERR the cursor was dropped"), "{}", cluster.told(token));

    // A client that keeps up is not affected.
    let mut cursor = next_cursor(&mut cluster, 0);
    while cursor != 0 {
        write_rows(&mut cluster, ROWS_PER_INPUT);
        cursor = next_cursor(&mut cluster, cursor);
    }

    assert!(copy_bytes(&cluster) > 0, "the dumps that fit are kept");
    cluster.run_for(12_000);
    assert_eq!(copy_bytes(&cluster), 0);
    cluster.check();
}

/// Adds or removes 50 members of 1,000 bytes.
fn edit_set(cluster: &mut Cluster, verb: &str, batch: usize) {
    let members: Vec<String> = (50 * batch..50 * (batch + 1)).map(|number| format!("{number:01000}")).collect();
    let token = cluster.submit(command(&format!("{verb} set {}", members.join(" "))).command());
    cluster.run_for(2);
    cluster.assert_done(token);
}

#[test]
fn an_abandoned_backup_counts_and_is_dropped_when_it_falls_behind() {
    let mut cluster = warm(limited());
    (0..12).for_each(|batch| edit_set(&mut cluster, "sadd", batch));
    // It stops after at least a third of the set.
    let (mut cursor, mut read_bytes) = (None::<Vec<u8>>, 0);
    while read_bytes < 200_000 {
        let (now, mut page) = (cluster.now(), Batch::default());
        cursor = cluster.engine_mut(A).read_backup(now, (G, cursor.as_deref()), &mut page).unwrap();
        read_bytes += page.records().len();
    }

    let mut most = 0;
    for batch in 12..112 {
        edit_set(&mut cluster, "sadd", batch);
        edit_set(&mut cluster, "srem", batch);
        most = most.max(copy_bytes(&cluster));
    }
    assert!((COPY_BYTES_MAX / 4..=COPY_BYTES_MAX).contains(&most), "{most}");
    assert_eq!(copy_bytes(&cluster), 0);
    let now = cluster.now();
    let error = cluster.engine_mut(A).read_backup(now, (G, cursor.as_deref()), &mut Batch::default()).unwrap_err();
    assert!(error.to_string().starts_with("ERR the cursor"), "{error}");
    cluster.check();
}
