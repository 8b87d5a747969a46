//! Finds the table maps that cannot be written, or only in part, before a write meets them.
//!
//! PostgreSQL is asked to plan each kind of statement, so it judges privileges, views and publications itself, and gives the
//! reason. The catalogue supplies what shows only when a statement runs. A finding holds up no other map.
//!
//! # Bounds
//! Writes wait during a poll, so it begins no further map after [`POLL_WITHIN`]. It waits for no lock. A check
//! that the database fails or cancels leaves the previous verdict.

use std::time::Duration;

use quorate_engine::time::Instant;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, SimpleQueryMessage};

use super::ownership::{NOT_OWNED, OwnedTables, Unowned};
use super::read_through::ReadThrough;
use super::tables::{self, Column, listed, literal, quoted, table_oid};
use crate::config::table_map::TableMap;
use crate::context::sink_queue::{Findings, MapVerdict};
use crate::io::clock;

/// The pause between two checks of a map that is not refused. Every poll checks the others.
const CHECK_EVERY: Duration = Duration::from_secs(60);
const POLL_WITHIN: Duration = Duration::from_millis(250);
/// The estimates for the recursion of [`CATALOGUE`] are so high that PostgreSQL would compile the query.
const BEGIN: &str = "BEGIN; SET LOCAL jit = off; SET LOCAL lock_timeout = 2; SET LOCAL statement_timeout = '5s'";
const LOCKED: &str = "(55P03)";
const UNLOGGED: &str = "is UNLOGGED, so a crash or failover of PostgreSQL empties it unnoticed; use SET LOGGED";
const OWN_UNLOGGED: &str = "SELECT min(oid::regclass::text) FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r'
    AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = 'quorate')";
/// Takes a table, its mapped columns and its key columns. `parts` has it with its partitions, or the tables under its view.
const CATALOGUE: &str = concat!(
    "WITH RECURSIVE parts AS (SELECT oid, relkind, relhassubclass, relpersistence, relreplident FROM pg_class WHERE oid = ",
    table_oid!("$1"),
    " UNION SELECT c.oid, c.relkind, c.relhassubclass, c.relpersistence, c.relreplident
        FROM parts, LATERAL (SELECT inhrelid FROM pg_inherits WHERE inhparent = parts.oid
            UNION ALL SELECT refobjid FROM pg_rewrite r JOIN pg_depend ON classid = 'pg_rewrite'::regclass AND objid = r.oid
                WHERE ev_class = parts.oid AND ev_type = '1' AND refclassid = 'pg_class'::regclass) AS p(part),
            LATERAL (SELECT * FROM pg_class WHERE oid = part OFFSET 0) AS c
        WHERE parts.relhassubclass OR parts.relkind = 'v'),
    published AS MATERIALIZED (SELECT relid FROM pg_publication, pg_get_publication_tables(pubname::text)
        WHERE pubupdate)
    SELECT (SELECT min(oid::regclass::text) FROM parts WHERE relpersistence = 'u' AND relkind = 'r') AS unlogged,
        (SELECT oid::regclass::text FROM (SELECT oid FROM parts c
                WHERE t.relkind = 'p' AND c.relkind = 'r' AND c.relreplident <> 'f' AND c.relpersistence = 'p'
                AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indimmediate
                    AND CASE c.relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END) OFFSET 0) AS bare
            WHERE ARRAY(SELECT pg_partition_ancestors(bare.oid)::oid) && ARRAY(TABLE published) LIMIT 1) AS unidentified,
        (SELECT min(attname::text) FROM pg_attribute JOIN pg_type y ON y.oid = atttypid
            WHERE attrelid = t.oid AND attnum > 0 AND attnotnull AND NOT atthasdef AND attidentity = ''
            AND typdefault IS NULL AND attname <> ALL($2) AND t.relkind <> 'f'
            AND NOT EXISTS (SELECT FROM parts JOIN pg_trigger ON tgrelid = parts.oid WHERE tgtype & 7 = 7)) AS required,
        (SELECT min(attname::text) FILTER (WHERE NOT
                has_sequence_privilege(pg_get_serial_sequence(t.oid::regclass::text, attname), 'USAGE, UPDATE'))
            FROM pg_attribute WHERE attrelid = t.oid AND attname <> ALL($3)
            AND (atthasdef OR attidentity = 'd' AND attname = ANY($2))) AS lacks_sequence,
        EXISTS (SELECT FROM pg_constraint, LATERAL (SELECT array_agg(attname::text) FROM pg_attribute
                WHERE attrelid = conrelid AND attnum = ANY(conkey)) AS k(names)
            WHERE conrelid = t.oid AND contype IN ('p', 'u') AND condeferrable AND names @> $3 AND names <@ $3) AS is_deferrable,
        row_security_active(t.oid) AND NOT EXISTS (SELECT FROM pg_policy, unnest(polroles) AS r(role)
            WHERE polrelid = t.oid AND polpermissive AND polcmd IN ('*', 'a', 'w')
            AND CASE role WHEN 0 THEN true ELSE pg_has_role(role, 'USAGE') END) AS lacks_policy
    FROM pg_class t WHERE t.oid = ",
    table_oid!("$1")
);

/// The latest findings of one connection.
#[derive(Debug)]
pub(super) struct MapCheck {
    /// In the order of the maps; `None` until a check has ended.
    verdicts: Vec<Option<Verdict>>,
    /// When each map is to be checked next, and then the schema `quorate`.
    due_at: Vec<Instant>,
    own_warning: Option<String>,
}

#[derive(Clone, Debug)]
struct Verdict {
    refusal: Option<String>,
    warnings: Vec<String>,
    has_table: bool,
}

/// Plans statements for one table.
struct Prober<'a> {
    client: &'a Client,
    map: TableMap,
    columns: Vec<Column>,
    /// Whether all its keys are read-through.
    is_cached: bool,
    unowned: Option<Unowned>,
}

impl MapCheck {
    pub(super) fn new(maps: &[TableMap]) -> Self {
        Self { verdicts: vec![None; maps.len()], due_at: vec![clock::now(); maps.len() + 1], own_warning: None }
    }

    /// Checks the maps that are due, and returns all findings. Runs outside a transaction.
    pub(super) async fn poll(
        &mut self,
        client: &Client,
        maps: &[TableMap],
        read_through: &ReadThrough,
    ) -> Result<Findings, Error> {
        let began = clock::now();
        while clock::now().since(began) < POLL_WITHIN
            && let Some((place, due_at)) =
                self.due_at.iter_mut().enumerate().filter(|(_, at)| **at <= began).min_by_key(|(_, at)| **at)
        {
            *due_at = began.saturating_add(CHECK_EVERY);
            let Some(map) = maps.get(place) else {
                let unlogged: Option<String> = client.query_typed_one(OWN_UNLOGGED, &[]).await?.try_get(0)?;
                self.own_warning = unlogged.map(|table| format!("{table} {UNLOGGED}"));
                continue;
            };
            let (columns, is_cached) = (tables::columns(client, map).await?, read_through.covers(map));
            let unowned = OwnedTables::read(client).await?.lacks(map, read_through);
            let prober = Prober { client, map: tables::resolve(client, map).await?, columns, is_cached, unowned };
            let found = match prober.judge().await {
                Ok(found) => found,
                Err(error) => {
                    if error.as_db_error().is_none() || client.batch_execute("ROLLBACK").await.is_err() {
                        return Err(error);
                    }
                    if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) {
                        *due_at = began.saturating_add(POLL_WITHIN);
                    }
                    continue;
                }
            };
            let is_locked = found.refusal.iter().chain(&found.warnings).any(|why| why.ends_with(LOCKED));
            if is_locked || found.refusal.is_some() {
                *due_at = began.saturating_add(POLL_WITHIN);
            }
            if !is_locked {
                self.verdicts[place] = Some(found);
            }
        }
        let mut findings = Findings { maps: Vec::new(), warnings: Vec::from_iter(self.own_warning.clone()) };
        for (map, verdict) in maps.iter().zip(&self.verdicts) {
            let Some(Verdict { refusal, warnings, has_table }) = verdict else { continue };
            findings.maps.push(MapVerdict { map: map.clone(), refusal: refusal.clone(), has_table: *has_table });
            findings.warnings.extend(warnings.iter().map(|why| format!("{map}: {why}")));
        }
        Ok(findings)
    }
}

impl Prober<'_> {
    async fn judge(&self) -> Result<Verdict, Error> {
        let (map, table) = (&self.map, tables::table(&self.map));
        let refuse = |why: String| Ok(Verdict { refusal: Some(why), warnings: Vec::new(), has_table: false });
        let read = if self.is_cached { listed(map.columns.iter()) } else { listed(map.key_columns()) };
        if let Some(why) = self.plan(&format!("SELECT {read} FROM {table} WHERE false")).await? {
            return refuse(why);
        }
        let keys: Vec<&String> = map.key_columns().collect();
        let values: [(&(dyn ToSql + Sync), Type); 3] =
            [(&table, Type::TEXT), (&map.columns, Type::TEXT_ARRAY), (&keys, Type::TEXT_ARRAY)];
        self.client.batch_execute(BEGIN).await?;
        let facts = self.client.query_typed_opt(CATALOGUE, &values).await?;
        self.client.batch_execute("COMMIT").await?;
        let Some(facts) = facts else { return refuse(String::from("its table is gone")) };
        let name = |column: &str| facts.try_get::<_, Option<&str>>(column).map(|it| it.map(without_controls));
        let required =
            name("required")?.map(|it| format!("the column {it} is NOT NULL, has no default and is not mapped"));
        let mut verdict = self.judge_writes(required).await?;
        if let Some(partition) = name("unidentified")? {
            verdict
                .refusal
                .get_or_insert(format!("the partition {partition} is published, but has no replica identity"));
        } else if facts.try_get("lacks_policy")? {
            verdict.refusal.get_or_insert(String::from("no row security policy lets this role write"));
        } else if facts.try_get("is_deferrable")? && !self.is_cached {
            verdict.refusal.get_or_insert(String::from("its key is DEFERRABLE, which ON CONFLICT does not support"));
        }
        if verdict.refusal.is_none() && self.has_foreign_rows().await? {
            verdict.refusal = Some(String::from(NOT_OWNED));
        }
        if let Some(why) = &mut verdict.refusal {
            why.push_str(if self.is_cached { "; correct that, or list its keys in sink.read_only" } else { "" });
        } else {
            let why = self.plan(&format!("DELETE FROM {table} WHERE false")).await?;
            verdict.warnings.extend(why.map(|why| format!("rows cannot be deleted: {why}")));
        }
        if let Some(column) = name("lacks_sequence")? {
            verdict.warnings.push(format!("rows cannot be inserted without {column}; grant USAGE on its sequence"));
        }
        verdict.warnings.extend(name("unlogged")?.map(|table| format!("{table} {UNLOGGED}")));
        Ok(verdict)
    }

    async fn has_foreign_rows(&self) -> Result<bool, Error> {
        let Some(Unowned { is_foreign, .. }) = &self.unowned else { return Ok(false) };
        self.client.batch_execute(BEGIN).await?;
        let found = self.client.query_typed_one(&format!("SELECT {is_foreign}"), &[]).await?;
        self.client.batch_execute("COMMIT").await?;
        found.try_get(0)
    }

    /// `required` says why an insert fails although it can be planned.
    async fn judge_writes(&self, required: Option<String>) -> Result<Verdict, Error> {
        let (map, table) = (&self.map, tables::table(&self.map));
        // If all are generated, PostgreSQL says so.
        let has_own = self.columns.iter().any(|column| !column.is_generated);
        let written = || self.columns.iter().filter(|column| !(has_own && column.is_generated));
        let names: Vec<&String> = map.key_columns().chain(written().map(|column| &column.name)).collect();
        let (nulls, names) = (vec!["NULL"; names.len()].join(", "), listed(names.into_iter()));
        let mut insert = format!("INSERT INTO {table} ({names}) OVERRIDING SYSTEM VALUE VALUES ({nulls})");
        if !self.is_cached {
            insert += &format!(" ON CONFLICT ({}) DO {}", listed(map.key_columns()), tables::on_conflict(written()));
        }
        let insert_fault = self.plan(&insert).await?.or(required);
        if !self.is_cached || self.columns.is_empty() {
            return Ok(Verdict { refusal: insert_fault, warnings: Vec::new(), has_table: true });
        }
        let update = |names: &[&String]| {
            let set: Vec<String> = names.iter().map(|name| format!("{} = NULL", quoted(name))).collect();
            format!("UPDATE {table} SET {} WHERE false", set.join(", "))
        };
        let (names, mut faults) = (Vec::from_iter(written().map(|column| &column.name)), Vec::new());
        if self.plan(&update(&names)).await?.is_some() {
            for name in &names {
                faults.extend(self.plan(&update(&[name])).await?.map(|why| format!("{name} cannot be updated: {why}")));
            }
        }
        if faults.len() == names.len() {
            return Ok(Verdict { refusal: faults.into_iter().next(), warnings: Vec::new(), has_table: true });
        }
        faults.extend(insert_fault.map(|why| format!("rows cannot be inserted: {why}")));
        Ok(Verdict { refusal: None, warnings: faults, has_table: true })
    }

    /// Returns why a statement cannot be planned. The server catches the error, which would otherwise fill its log.
    async fn plan(&self, statement: &str) -> Result<Option<String>, Error> {
        let block = format!(
            "BEGIN EXECUTE {}; EXCEPTION WHEN OTHERS THEN
                PERFORM set_config('quorate.fault', format('%s (%s)', SQLERRM, SQLSTATE), true); END",
            literal(&format!("EXPLAIN {statement}"))
        );
        // The statements of one query form a transaction.
        let query = format!(
            "SET LOCAL lock_timeout = 2; DO {}; SELECT current_setting('quorate.fault', true)",
            literal(&block)
        );
        Ok(self.client.simple_query(&query).await?.iter().find_map(|message| {
            let SimpleQueryMessage::Row(row) = message else { return None };
            row.get(0).filter(|why| !why.is_empty()).map(without_controls)
        }))
    }
}

fn without_controls(text: &str) -> String {
    text.replace(char::is_control, " ")
}
