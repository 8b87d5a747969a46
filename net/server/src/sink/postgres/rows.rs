//! Writes the rows of one transaction to `quorate.keys` and the tables of read-through keys, and isolates those that the database refuses.
//!
//! Rows travel as arrays, so a thousand of them are one statement. If that fails, the transaction is repeated with
//! savepoints and the refused rows are found by bisection. The rows of one `sync` write form a *unit*, which is accepted
//! or refused as a whole. A refused key keeps the row it had.
//!
//! A *blocked* row is one that is locked or forbidden, or whose table no longer fits. It is refused too, and then set aside.

use std::collections::HashSet;

use quorate_engine::flat::FlatMap;
use quorate_engine::machine::stored::StoredValue;
use quorate_engine::sink::{BLOCKED, Batch, Guard, Rewrite, Row};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error};

use crate::sink::{RefusedRow, Request};

use super::cached_table::CachedTable;
use super::dependencies::{CASCADES, Dependencies, Keys, REPLACES, Scope};
use super::installation::Installation;
use super::obstacles::{Action, Obstacles};
use super::ownership::NOT_OWNED_CODE;
use super::read_through::{KEY_BYTES, NO_SLOT, ReadThrough};
use super::set_aside::SetAside;
use super::tables;
use super::write_sets::{self, NewSet, StoredSets};
use super::{column, describe, signed, text};

/// The triggers of the maps read the setting.
const PUT: &str = "INSERT INTO quorate.keys (key, value, bytes, fields, ends_at, slot, loss_gen, at, history)
    SELECT key, value, bytes, fields::jsonb, to_timestamp(ends_at / 1000000.0), slot, loss_gen, at, $9
    FROM unnest($1, $2, $3, $4, $5, $6, $7, $8) AS r(key, value, bytes, fields, ends_at, slot, loss_gen, at)
    WHERE (SELECT set_config('quorate.filled', $10, true)) IS NOT NULL
    ON CONFLICT (key) DO UPDATE SET value = excluded.value, bytes = excluded.bytes, fields = excluded.fields,
        ends_at = excluded.ends_at, slot = excluded.slot, loss_gen = excluded.loss_gen, at = excluded.at,
        history = excluded.history";
const DELETE: &str = "DELETE FROM quorate.keys WHERE key = ANY($1)";
const STALE: &str =
    "FROM quorate.keys WHERE slot = ANY($1) AND (loss_gen <> $2 OR at < $3 OR history <> $4) AND key <> ALL($5)";

const SAVEPOINT: &str = "SAVEPOINT part";
/// Runs deferred constraints while the savepoint can still be rolled back.
const RELEASE: &str = "SET CONSTRAINTS ALL IMMEDIATE; SET CONSTRAINTS ALL DEFERRED; RELEASE part";
/// `ROLLBACK TO` keeps the savepoint. Without `RELEASE` they nest, and each level holds an entry of the lock table.
const ROLLBACK: &str = "ROLLBACK TO part; RELEASE part";
/// Passes over refused rows, which may depend on rows that were written after them.
const ROUNDS_MAX: u32 = 8;

const TOO_LARGE: &str = "the hash is too large to be loaded again; split it, or raise limits.value_max";
const KEPT: &str =
    "the hash is stored, but too large to be loaded again, so it stays in memory; split it, or raise limits.value_max";

/// How the rows are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Strategy {
    /// All or none.
    Bulk,
    /// Refused units are left out.
    Bisect,
}

/// The changes of one transaction.
pub(super) struct Rows<'a> {
    client: &'a Client,
    history: i64,
    read_through: &'a ReadThrough,
    installation: &'a Installation,
    units: Vec<Vec<Change<'a>>>,
    sweeps: Vec<Sweep<'a>>,
    refused: Vec<RefusedRow>,
    /// The keys of committed puts that the node itself has refused, and those that were set aside earlier.
    unstorable: Vec<&'a str>,
    /// `None` makes a blocked row fail the transaction.
    set_aside: Option<&'a SetAside>,
    obstacles: Obstacles<'a>,
}

struct Change<'a> {
    /// Index of the request.
    request: usize,
    key: &'a str,
    target: Target<'a>,
    /// `None` deletes the row.
    columns: Option<Columns<'a>>,
    write_set: Option<NewSet<'a>>,
    /// Whether its write has no effect if it is refused.
    is_proposed: bool,
}

impl Change<'_> {
    fn action(&self) -> Action {
        if self.columns.is_some() { Action::Put } else { Action::Delete }
    }
}

/// Rows with equal targets share a statement. The statements run in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Target<'a> {
    /// A [table of read-through keys](ReadThrough::table_of), and the positions of the columns to write.
    Table { index: usize, written: Vec<usize> },
    /// `quorate.keys`; see [`Installation::filled`].
    Keys { filled: &'a str },
}

impl Target<'_> {
    /// Returns the columns to write, if this is the read-through table at `position`.
    fn columns_in(&self, position: usize) -> Option<&[usize]> {
        match self {
            Self::Table { index, written } if *index == position => Some(written),
            Self::Table { .. } | Self::Keys { .. } => None,
        }
    }
}

#[derive(Default)]
struct Columns<'a> {
    value: Option<&'a str>,
    bytes: Option<&'a [u8]>,
    fields: Option<String>,
    ends_at_us: Option<i64>,
    slot: i32,
    loss_gen: i64,
    at: i64,
}

/// Deletes the stale rows of the slots that a batch completes.
struct Sweep<'a> {
    request: usize,
    loss_gen: i64,
    batch: &'a Batch,
    guard: &'a Guard,
}

type Unit<'a> = &'a [Change<'a>];

struct Refusal<'a> {
    unit: Unit<'a>,
    why: String,
}

impl<'a> Rows<'a> {
    pub(super) fn new(
        client: &'a Client,
        history: i64,
        read_through: &'a ReadThrough,
        installation: &'a Installation,
        set_aside: Option<&'a SetAside>,
    ) -> Self {
        Self {
            client,
            history,
            read_through,
            installation,
            units: Vec::new(),
            sweeps: Vec::new(),
            refused: Vec::new(),
            unstorable: Vec::new(),
            set_aside,
            obstacles: Obstacles::new(installation.maps()),
        }
    }

    pub(super) fn add(&mut self, request: usize, asked: &'a Request, sets: &StoredSets, listed: &SetAside) {
        let (Some(batch), guard) = (asked.batch(), &asked.guard) else { return };
        let (loss_gen, at, read_through) = (signed(asked.ask.loss_gen), signed(batch.at.0), self.read_through);
        for (place, unit) in guard.units(batch).enumerate() {
            let is_proposed = place < guard.proposed_count();
            let mut is_too_large = false;
            // A key that is not text has no row to delete.
            let rows = unit.iter().filter(|row| row.stored.is_some() || text(&row.key).is_some());
            let rows = rows.filter(|row| !(guard.is_copy(&row.key) && read_through.had(&row.key)));
            let changes = rows.map(|row| -> Result<_, &str> {
                let key = text(&row.key).ok_or("a key is not UTF-8 or contains NUL; PostgreSQL stores keys as text")?;
                let table = read_through.table_of(key);
                let mut columns = columns(row)?.map(|columns| Columns { loss_gen, at, ..columns });
                if let Some((columns, stored)) = columns.as_mut().zip(row.stored.as_ref())
                    && read_through.has(key)
                {
                    table.map_or(Ok(()), |table| read_through.tables()[table].check(&stored.value))?;
                    is_too_large |= read_through.is_too_large(&stored.value, columns.fields.as_deref());
                    columns.slot = NO_SLOT;
                    columns.ends_at_us = columns.ends_at_us.filter(|_| read_through.expires_rows(table));
                }
                let write_set = NewSet::of(asked, row);
                let (rewrite, before) = (guard.rewrite(&row.key), write_set.and_then(|new| sets.before(new)));
                let unstored = match guard.write_set(&row.key) {
                    Some(set) if rewrite == Rewrite::NewTables && read_through.had(&row.key) => set.unstored(before),
                    _ => guard.unstored(&row.key, before),
                };
                let target = match table {
                    Some(index) => {
                        let written = read_through.tables()[index].positions(&unstored, row.stored.as_ref())?;
                        Target::Table { index, written }
                    }
                    None => Target::Keys { filled: self.installation.filled(listed.rewrite(guard, &row.key)) },
                };
                Ok((!unstored.is_empty()).then_some(Change { request, key, target, columns, write_set, is_proposed }))
            });
            let changes: Result<Vec<Change<'a>>, &str> = changes.filter_map(Result::transpose).collect();
            let why = match changes {
                Err(why) if is_proposed => why,
                Err(why) => {
                    self.unstorable.extend(unit.iter().filter_map(|row| text(&row.key)));
                    why
                }
                Ok(_) if is_too_large && is_proposed => TOO_LARGE,
                Ok(changes) => {
                    self.units.push(changes);
                    if !is_too_large {
                        continue;
                    }
                    // The write is acknowledged, so it is stored. Reporting it as refused keeps its copy from eviction.
                    KEPT
                }
            };
            self.refused.extend(unit.iter().map(|row| (request, row.key.clone(), why.to_owned())));
        }
        if !batch.whole.is_empty() {
            self.sweeps.push(Sweep { request, loss_gen, batch, guard });
        }
    }

    /// Keeps deletes from cascading to the rows of keys that earlier transactions have set aside. Follows [`Self::add`].
    pub(super) fn protect(&mut self, keys: &'a [Vec<u8>]) {
        if !keys.is_empty() {
            let own: HashSet<&str> = self.units.iter().flatten().map(|change| change.key).collect();
            self.unstorable.extend(keys.iter().filter_map(|key| text(key)).filter(|key| !own.contains(key)));
        }
    }

    /// Returns how many rows were written, and the refused ones.
    pub(super) async fn write(mut self, strategy: Strategy) -> Result<(u64, Vec<RefusedRow>), Error> {
        let mut refused = core::mem::take(&mut self.refused);
        let units: Vec<Unit<'_>> = self.units.iter().map(Vec::as_slice).collect();
        let row_count = refused.len() + self.units.iter().map(Vec::len).sum::<usize>();
        if strategy == Strategy::Bulk {
            self.limit_wait().await?;
            self.apply(&units, &self.dependencies(Scope::Cascading).await?).await?;
        } else {
            // If the statements fail without any row, no row is at fault.
            self.delete(&[]).await?;
            self.put("", &[]).await?;
            self.client.batch_execute("SET CONSTRAINTS ALL DEFERRED").await?;
            self.limit_wait().await?;
            self.probe_tables().await?;
            refused.extend(self.write_accepted(units).await?);
        }
        let written = (row_count - refused.len()) as u64;
        for sweep in &self.sweeps {
            refused.extend(self.sweep(sweep, strategy, &refused).await?);
        }
        if strategy == Strategy::Bisect {
            self.client.batch_execute("SET LOCAL lock_timeout = '15s'").await?;
        }
        Ok((written, refused))
    }

    async fn limit_wait(&self) -> Result<(), Error> {
        let Some(set_aside) = self.set_aside else { return Ok(()) };
        set_aside.limit_wait(self.client).await
    }

    /// Finds the tables that cannot even be read.
    async fn probe_tables(&self) -> Result<(), Error> {
        for (place, map) in self.installation.maps().iter().enumerate() {
            let mut keys = self.units.iter().flatten().map(|change| change.key).chain(self.unstorable.iter().copied());
            if keys.any(|key| map.matches(key)) {
                let (ids, table) = (tables::listed(map.key_columns()), tables::table(map));
                let probe = format!("SELECT {ids} FROM {table} LIMIT 0; RELEASE part");
                if let Some(why) = self.attempt(self.client.batch_execute(&probe)).await? {
                    self.obstacles.record_table(place, &why);
                }
            }
        }
        Ok(())
    }

    /// Runs `work` after a savepoint, which it must release. Returns the reason if it is refused.
    async fn attempt(&self, work: impl Future<Output = Result<(), Error>>) -> Result<Option<String>, Error> {
        self.client.batch_execute(SAVEPOINT).await?;
        let Err(error) = work.await else { return Ok(None) };
        self.roll_back(error).await.map(Some)
    }

    /// Returns to the savepoint and describes the error, unless it is an outage.
    async fn roll_back(&self, error: Error) -> Result<String, Error> {
        let set_aside = self.set_aside.filter(|_| is_blocked(&error));
        if set_aside.is_none() && is_transient(&error) {
            return Err(error);
        }
        self.client.batch_execute(ROLLBACK).await?;
        let Some(set_aside) = set_aside else { return Ok(describe(&error)) };
        set_aside.record_error(&error);
        set_aside.limit_wait(self.client).await?;
        Ok(format!("{BLOCKED}{}", describe(&error)))
    }

    fn obstacle(&self, unit: Unit<'_>) -> Option<String> {
        unit.iter().find_map(|change| self.obstacles.find(change.key, change.action()))
    }

    /// Returns the refused rows. Units that have waited for a refused proposal are tried again without it.
    async fn write_accepted(&self, units: Vec<Unit<'_>>) -> Result<Vec<RefusedRow>, Error> {
        let mut dependencies = self.dependencies(Scope::All).await?;
        let (mut refusals, mut others) = (Vec::new(), Vec::new());
        for refusal in self.bisect(units, &mut dependencies).await? {
            let is_waiting = refusal.why.starts_with(CASCADES) || refusal.why == REPLACES;
            if !is_waiting && refusal.unit.iter().all(|change| change.is_proposed) {
                refusal.unit.iter().for_each(|change| dependencies.settle(change.key));
                refusals.push(refusal);
            } else {
                others.push(refusal);
            }
        }
        if !refusals.is_empty() {
            others = self.bisect(column(&others, |refusal| refusal.unit), &mut dependencies).await?;
        }
        refusals.append(&mut others);
        Ok(refused_rows(&refusals))
    }

    async fn dependencies(&self, scope: Scope) -> Result<Dependencies<'a>, Error> {
        let mut keys = Keys { put: self.unstorable.clone(), deleted: Vec::new() };
        for change in self.units.iter().flatten() {
            let list = if change.columns.is_some() { &mut keys.put } else { &mut keys.deleted };
            list.push(change.key);
        }
        keys.put.retain(|key| self.obstacles.find(key, Action::Put).is_none());
        keys.deleted.retain(|key| self.obstacles.find(key, Action::Delete).is_none());
        Dependencies::find(self.client, self.installation.maps(), &keys, scope).await
    }

    /// Returns the rows that the database refuses to delete.
    async fn sweep(
        &self,
        sweep: &Sweep<'_>,
        strategy: Strategy,
        refused: &[RefusedRow],
    ) -> Result<Vec<RefusedRow>, Error> {
        let Sweep { request, loss_gen, batch, guard } = *sweep;
        let slots: Vec<i32> = batch.whole.iter().map(|slot| slot.0.into()).collect();
        let refused = refused.iter().filter(|(of, ..)| *of == request).map(|(_, key, _)| key.as_slice());
        let spared: Vec<&str> = guard.spared().chain(refused).filter_map(text).collect();
        let values: [(&(dyn ToSql + Sync), Type); 6] = [
            (&slots, Type::INT4_ARRAY),
            (&loss_gen, Type::INT8),
            (&signed(batch.fresh.0), Type::INT8),
            (&self.history, Type::INT8),
            (&spared, Type::TEXT_ARRAY),
            (&self.read_through.regex(), Type::TEXT),
        ];
        let stale = format!("{STALE} AND ($6 IS NULL OR {KEY_BYTES} !~ $6)");
        if strategy == Strategy::Bulk {
            self.client.execute_typed(&format!("DELETE {stale}"), &values).await?;
            return Ok(Vec::new());
        }
        let stale = self.client.query_typed(&format!("SELECT key {stale}"), &values).await?;
        let deletes = stale.iter().map(|row| {
            Ok(Change {
                request,
                key: row.try_get(0)?,
                target: Target::Keys { filled: "" },
                columns: None,
                write_set: None,
                is_proposed: false,
            })
        });
        let deletes = deletes.collect::<Result<Vec<_>, Error>>()?;
        Ok(refused_rows(&self.bisect(deletes.chunks(1).collect(), &mut Dependencies::default()).await?))
    }

    /// Writes every unit that the database accepts, and returns the others.
    async fn bisect<'u>(
        &self,
        mut units: Vec<Unit<'u>>,
        dependencies: &mut Dependencies<'_>,
    ) -> Result<Vec<Refusal<'u>>, Error> {
        // Rows that were blocked before come late, so that they do not use up the tries of new ones.
        let rank = |change: &Change<'_>| self.set_aside.map(|set_aside| set_aside.rank(change.key));
        units.sort_by_key(|unit| {
            (unit.iter().any(|change| dependencies.is_replacement(change.key)), unit.iter().map(rank).max())
        });
        let (mut refused, mut blocked) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS_MAX {
            refused.clear();
            let (mut parts, mut failed) = (vec![units.as_mut_slice()], Vec::new());
            while let Some(part) = parts.pop().filter(|part| !part.is_empty()) {
                let open_count = part.iter().filter(|unit| self.obstacle(unit).is_none()).count();
                if open_count < part.len() {
                    part.sort_by_key(|unit| self.obstacle(unit).is_some());
                    let (open, closed) = part.split_at_mut(open_count);
                    blocked.extend(closed.iter().filter_map(|&unit| Some(Refusal { unit, why: self.obstacle(unit)? })));
                    parts.extend((open_count > 0).then_some(open));
                    continue;
                }
                let Some(why) = self.try_apply(part, dependencies).await? else { continue };
                if let [unit] = *part {
                    if let [change] = unit
                        && why.starts_with(BLOCKED)
                    {
                        self.obstacles.record_row(change.key, change.action(), &why);
                        if let Some(set_aside) = self.set_aside {
                            set_aside.record_blocked(change.key);
                        }
                        blocked.push(Refusal { unit, why });
                    } else if unit.len() == 1 || !self.try_reordered(unit, dependencies).await? {
                        refused.push(Refusal { unit, why });
                        failed.push(unit);
                    }
                } else {
                    let put_count = why.starts_with(CASCADES).then(|| sort_puts_first(part, dependencies));
                    let middle = put_count.filter(|count| (1..part.len()).contains(count)).unwrap_or(part.len() / 2);
                    let (first, second) = part.split_at_mut(middle);
                    parts.extend([second, first]);
                }
            }
            if failed.len() == units.len() {
                break;
            }
            units = failed;
        }
        refused.append(&mut blocked);
        Ok(refused)
    }

    /// Looks for an order in which all rows of a unit are accepted, as foreign keys may need. Writes all or none.
    async fn try_reordered(&self, unit: Unit<'_>, dependencies: &mut Dependencies<'_>) -> Result<bool, Error> {
        self.client.batch_execute(SAVEPOINT).await?;
        let mut remaining = dependencies.clone();
        let is_accepted = Box::pin(self.bisect(unit.chunks(1).collect(), &mut remaining)).await?.is_empty();
        self.client.batch_execute(if is_accepted { RELEASE } else { ROLLBACK }).await?;
        if is_accepted {
            *dependencies = remaining;
        }
        Ok(is_accepted)
    }

    /// Writes all units, or none and returns the reason.
    async fn try_apply(
        &self,
        units: &[Unit<'_>],
        dependencies: &mut Dependencies<'_>,
    ) -> Result<Option<String>, Error> {
        let keys = units.iter().copied().flatten().map(|change| change.key);
        if dependencies.precedes_delete(keys.clone()) {
            return Ok(Some(REPLACES.to_owned()));
        }
        let applied = async {
            self.apply(units, dependencies).await?;
            self.client.batch_execute(RELEASE).await
        };
        let refusal = self.attempt(applied).await?;
        if refusal.is_none() {
            keys.for_each(|key| dependencies.settle(key));
        }
        Ok(refusal)
    }

    async fn apply(&self, units: &[Unit<'_>], dependencies: &Dependencies<'_>) -> Result<(), Error> {
        let changes = || units.iter().copied().flatten();
        let tables = self.read_through.tables();
        // A key of a user's table may have a row here too, from before it was read-through. Its trigger deletes the whole mapped
        // row, so it stays if the key loses only some columns.
        let deletes = changes().filter(|change| change.columns.is_none()).filter(|change| match &change.target {
            Target::Table { index, written } => written.len() == tables[*index].map.value_columns().count(),
            Target::Keys { .. } => true,
        });
        let keys: Vec<&str> = deletes.map(|change| change.key).collect();
        if !keys.is_empty() && self.delete(&keys).await? > 0 {
            dependencies.check(self.client).await?;
        }
        // Each entry costs a statement, far more than its insertion.
        let mut removals: FlatMap<&Target<'_>, Vec<&str>> = FlatMap::new();
        let mut puts: FlatMap<&Target<'_>, Vec<(&str, &Columns<'_>)>> = FlatMap::new();
        for change in changes() {
            match &change.columns {
                Some(columns) => puts.entry(&change.target).or_default().push((change.key, columns)),
                None => removals.entry(&change.target).or_default().push(change.key),
            }
        }
        // Only some maps of a table may name its schema.
        let first_map = |index: usize| {
            let own = &tables[index].map.table;
            tables.iter().position(|it| it.map.table.ends_with(own) || own.ends_with(&it.map.table))
        };
        // In the order of the maps. The deletes of all maps of a table come first, because a put may reuse their unique values.
        for (position, table) in tables.iter().enumerate() {
            for (target, keys) in &removals {
                if let Target::Table { index, written } = target
                    && first_map(*index) == Some(position)
                {
                    tables[*index].remove(self.client, keys, written).await?;
                    dependencies.check(self.client).await?;
                }
            }
            for (target, rows) in &puts {
                let Some(written) = target.columns_in(position) else { continue };
                self.put_cached(table, written, rows).await?;
            }
        }
        for (target, rows) in puts {
            if let Target::Keys { filled } = target {
                self.put(filled, &rows).await?;
            }
        }
        write_sets::put(self.client, self.history, &Vec::from_iter(changes().filter_map(|it| it.write_set))).await?;
        Ok(())
    }

    async fn put_cached(
        &self,
        table: &CachedTable,
        written: &[usize],
        rows: &[(&str, &Columns<'_>)],
    ) -> Result<(), Error> {
        let keys = column(rows, |(key, _)| *key);
        let values: [(&(dyn ToSql + Sync), Type); 4] = [
            (&keys, Type::TEXT_ARRAY),
            (&column(rows, |(_, row)| row.value), Type::TEXT_ARRAY),
            (&column(rows, |(_, row)| row.bytes), Type::BYTEA_ARRAY),
            (&column(rows, |(_, row)| row.fields.as_deref()), Type::TEXT_ARRAY),
        ];
        table.put(self.client, &keys, written, &values).await
    }

    async fn delete(&self, keys: &[&str]) -> Result<u64, Error> {
        self.client.execute_typed(DELETE, &[(&keys, Type::TEXT_ARRAY)]).await
    }

    async fn put(&self, filled: &str, rows: &[(&str, &Columns<'_>)]) -> Result<u64, Error> {
        let values: [(&(dyn ToSql + Sync), Type); 10] = [
            (&column(rows, |(key, _)| *key), Type::TEXT_ARRAY),
            (&column(rows, |(_, row)| row.value), Type::TEXT_ARRAY),
            (&column(rows, |(_, row)| row.bytes), Type::BYTEA_ARRAY),
            (&column(rows, |(_, row)| row.fields.as_deref()), Type::TEXT_ARRAY),
            (&column(rows, |(_, row)| row.ends_at_us), Type::INT8_ARRAY),
            (&column(rows, |(_, row)| row.slot), Type::INT4_ARRAY),
            (&column(rows, |(_, row)| row.loss_gen), Type::INT8_ARRAY),
            (&column(rows, |(_, row)| row.at), Type::INT8_ARRAY),
            (&self.history, Type::INT8),
            (&filled, Type::TEXT),
        ];
        self.client.execute_typed(PUT, &values).await
    }
}

fn refused_rows(refusals: &[Refusal<'_>]) -> Vec<RefusedRow> {
    let mut rows = Vec::new();
    for Refusal { unit, why } in refusals {
        rows.extend(unit.iter().map(|change| (change.request, change.key.into(), why.clone())));
    }
    rows
}

/// Moves the units that may precede every delete to the front, and returns their number.
fn sort_puts_first(units: &mut [Unit<'_>], dependencies: &Dependencies<'_>) -> usize {
    let is_early = |unit: &Unit<'_>| unit.iter().all(|it| it.columns.is_some() && !dependencies.is_replacement(it.key));
    units.sort_by_key(|unit| !is_early(unit));
    units.partition_point(is_early)
}

fn columns(row: &Row) -> Result<Option<Columns<'_>>, &'static str> {
    let Some(stored) = &row.stored else { return Ok(None) };
    let ends_at_us = stored.ends_at_ns.map(|ns| ns / 1000);
    let mut columns = Columns { ends_at_us, slot: row.slot.0.into(), ..Columns::default() };
    match &stored.value {
        StoredValue::Text(content) => match text(content) {
            Some(content) => columns.value = Some(content),
            None => columns.bytes = Some(content),
        },
        StoredValue::Hash(fields) => {
            let why = "a hash field or value is not UTF-8 or contains NUL; PostgreSQL stores hashes as jsonb";
            let mut object = serde_json::Map::new();
            for (field, value) in fields {
                object.insert(text(field).ok_or(why)?.to_owned(), text(value).ok_or(why)?.into());
            }
            columns.fields = Some(serde_json::Value::Object(object).to_string());
        }
    }
    Ok(Some(columns))
}

/// Whether a transient error may concern only some rows: a lock timeout, or a missing object or privilege.
pub(super) fn is_blocked(error: &Error) -> bool {
    let code = error.code().map_or("", SqlState::code);
    is_transient(error) && ["3F", "42", "55P03"].iter().any(|prefix| code.starts_with(prefix))
}

/// Whether an error is about the server, the schema or the connection, so that the same rows may succeed later.
pub(super) fn is_transient(error: &Error) -> bool {
    // Connection, transaction state, missing statement or schema, deadlock or serialization, missing object or
    // privilege, resources, object in use, lock timeout, shutdown or statement timeout, I/O, snapshot too old,
    // configuration file, corrupted data or index.
    const PREFIXES: [&str; 15] =
        ["08", "25", "26", "3F", "40", "42", "53", "55006", "55P03", "57", "58", "72", "F0", "XX001", "XX002"];
    error.as_db_error().is_none_or(|error| {
        // RAISE can use any code. Row-level security and the parsers of some types, such as tsvector, use class 42.
        let is_about_row = matches!(error.routine(), Some("exec_stmt_raise" | "ExecWithCheckOptions"))
            || *error.code() == SqlState::SYNTAX_ERROR;
        let code = error.code().code();
        code == NOT_OWNED_CODE || (!is_about_row && PREFIXES.iter().any(|prefix| code.starts_with(prefix)))
    })
}
