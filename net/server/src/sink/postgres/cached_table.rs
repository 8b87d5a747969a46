//! The statements that read and write a user's table for read-through keys.
//!
//! The table holds the truth, so these keys have no row in `quorate.keys`. A row has one key, the one that spells its id as
//! PostgreSQL prints it: two keys would be two copies that disagree. Keys and values are parameters.
//!
//! A plain table is joined with the keys. A view or a partitioned table also needs its ids as constants, which PostgreSQL
//! parses and quotes in an earlier query. Only constants spare it from planning and locking every partition, and from computing
//! every group. A list of them does not pass through a join in a view, as an equality does, so a view gets one lookup for each
//! key if that is estimated to be cheaper.

use quorate_engine::machine::stored::{Stored, StoredValue};
use quorate_engine::sink::Unstored;
use quorate_engine::time::Instant;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error};

use super::tables::{
    self, Column, DELETE_SKIPPED, GENERATED, PAIRS_MAX, empty_row, inserted, listed, literal, object, printed, quoted,
    sources, sources_as, table_oid,
};
use crate::config::table_map::TableMap;
use crate::io::clock;

/// What the statements call. An id that does not fit its column gives a row of NULLs, which matches nothing.
pub(super) const FUNCTIONS: &str = "
    CREATE OR REPLACE FUNCTION quorate.try_populate(base anyelement, fields jsonb) RETURNS anyelement
        LANGUAGE plpgsql STABLE AS $$ BEGIN RETURN jsonb_populate_record(base, fields);
        EXCEPTION WHEN data_exception OR check_violation OR syntax_error THEN RETURN base; END $$;
    CREATE OR REPLACE FUNCTION quorate.require(holds boolean, why text) RETURNS boolean LANGUAGE plpgsql AS $$
        BEGIN IF holds THEN RETURN true; END IF; RAISE data_exception USING MESSAGE = why; END $$";

/// Takes a table and the columns of an insert. What a view accepts is not in the catalogue.
const KIND: &str = concat!(
    "SELECT relkind IN ('r', 'm') AND NOT relhassubclass, relkind = 'v',
        relkind <> 'v' AND NOT EXISTS (SELECT FROM pg_attribute
        WHERE attrelid = c.oid AND attname = ANY($2)
            AND (attgenerated <> '' OR NOT has_column_privilege(attrelid, attnum, 'INSERT')))
    FROM pg_class c WHERE c.oid = ",
    table_oid!("$1")
);
const RESPELLED: &str = "'the key does not spell its id as PostgreSQL prints it, such as 7 for 007'";
/// The rows that [`update`] has not found.
const MISSING: &str = r#"FROM "new rows" WHERE "the key" NOT IN (SELECT "the key" FROM "old rows")"#;
/// What a row of [`converted`] was made from.
const INPUT: &str = r#""the key" AS key, "the value" AS value, "the bytes" AS bytes, "the fields" AS fields"#;
const UPDATE_SKIPPED: &str = "'row security or a trigger has skipped the update; allow it, or change the row by SQL'";
/// Stands for the time to plan, which estimates leave out. It is in their unit, and for each line of a plan.
const PLANNING_COST: f64 = 10.0;

/// The number of a key, from 1, and a constant for each column of its id.
type Id = (i64, Vec<String>);

/// A mapped table.
#[derive(Debug)]
pub(super) struct CachedTable {
    pub(super) map: TableMap,
    pub(super) described_at: Instant,
    columns: Vec<Column>,
    /// Whether it stores all its rows itself.
    is_plain: bool,
    is_view: bool,
    /// Whether an insert is known to be allowed. If not, one without rows might fail too.
    may_insert: bool,
    /// The end of a query that takes keys, and matches their rows as `held`.
    of_keys: String,
}

impl CachedTable {
    pub(super) async fn describe(client: &Client, map: &TableMap) -> Result<Self, Error> {
        let (map, columns) = (tables::resolve(client, map).await?, tables::columns(client, map).await?);
        let names: Vec<&String> = inserted(&map, &columns).collect();
        let kind =
            client.query_typed_opt(KIND, &[(&tables::table(&map), Type::TEXT), (&names, Type::TEXT_ARRAY)]).await?;
        // The query for a plain table has the clearer error if it is missing.
        let (is_plain, is_view, may_insert) =
            kind.map_or((true, false, false), |row| (row.get(0), row.get(1), row.get(2)));
        let is_its_row = format!("{} AND came.key = {}", is_same_row(&map), printed(&map, "held"));
        let of_keys = format!("{} WHERE {is_its_row}", typed_keys(&map));
        Ok(Self { map, described_at: clock::now(), columns, is_plain, is_view, may_insert, of_keys })
    }

    /// Returns the query that takes these keys, and returns each with its string as `bytea` or its hash as JSON text.
    pub(super) async fn select(&self, client: &Client, keys: &[&str]) -> Result<String, Error> {
        let (table, value) = (tables::table(&self.map), value(&self.columns));
        let ids = self.constants(client, keys).await?;
        if !self.is_plain && ids.is_empty() {
            // In a join, `false` would spare no partition.
            return Ok(format!("SELECT NULL::text, {value} FROM {table} AS held WHERE false"));
        }
        let join =
            format!("SELECT came.key, {value} FROM {table} AS held, {}{}", self.of_keys, self.and_is_among(&ids));
        if !self.is_view || ids.len() < 2 {
            return Ok(join);
        }
        let printed = printed(&self.map, "held");
        // The key is compared outside, where it cannot mislead the planner.
        let lookup = |id: &[Id]| {
            format!(
                "SELECT * FROM (SELECT {printed}, {value} FROM {table} AS held WHERE true{} OFFSET 0)
                    AS one(key, string, fields) WHERE key = ($1)[{}]",
                self.and_is_among(id),
                id[0].0
            )
        };
        let lookups_cost = estimate(client, &lookup(&ids[..1]), keys).await? * ids.len() as f64;
        if lookups_cost < estimate(client, &join, keys).await? {
            return Ok(Vec::from_iter(ids.chunks(1).map(lookup)).join(" UNION ALL "));
        }
        Ok(join)
    }

    /// Returns the ids that fit their columns. A plain table needs none.
    async fn constants(&self, client: &Client, keys: &[&str]) -> Result<Vec<Id>, Error> {
        if self.is_plain {
            return Ok(Vec::new());
        }
        let (map, table) = (&self.map, tables::table(&self.map));
        let parts = map.key_columns().map(|name| format!("quote_literal(made.{}::text)", quoted(name)));
        let query = format!(
            "SELECT came.number, ARRAY[{}] FROM unnest($1) WITH ORDINALITY AS came(key, number), {}",
            parts.collect::<Vec<_>>().join(", "),
            parsed_id(map)
        );
        // `coalesce` gives a literal the type of its column without naming that, and is gone before the query is planned.
        let constant = |(name, part): (&String, Option<&str>)| {
            Some(format!("coalesce({}, (NULL::{table}).{})", part?, quoted(name)))
        };
        let mut ids = Vec::new();
        for row in client.query_typed(&query, &[(&keys, Type::TEXT_ARRAY)]).await? {
            let (number, parts): (i64, Vec<Option<&str>>) = (row.try_get(0)?, row.try_get(1)?);
            let id: Option<Vec<String>> = map.key_columns().zip(parts).map(constant).collect();
            ids.extend(id.map(|id| (number, id)));
        }
        Ok(ids)
    }

    /// Returns the end of a condition that keeps a statement to the partitions and groups of these ids.
    fn and_is_among(&self, ids: &[Id]) -> String {
        if self.is_plain {
            return String::new();
        }
        let lists = self.map.key_columns().enumerate().map(|(at, name)| {
            let parts: Vec<&str> = ids.iter().map(|(_, id)| id[at].as_str()).collect();
            format!(" AND held.{} IN ({})", quoted(name), parts.join(", "))
        });
        if ids.is_empty() { String::from(" AND false") } else { lists.collect() }
    }

    /// Returns the positions of the columns to write. Refuses a write to a generated column, unless the whole value is written:
    /// a loaded key that is renamed or written again has that field too.
    pub(super) fn positions(&self, unstored: &Unstored, stored: Option<&Stored>) -> Result<Vec<usize>, &'static str> {
        let positions = (0..self.columns.len()).filter(|at| unstored.has(self.columns[*at].name.as_bytes()));
        let is_set = |column: &Column| match stored.map(|stored| &stored.value) {
            Some(StoredValue::Hash(fields)) => {
                !unstored.is_whole() && fields.iter().any(|(field, _)| field == column.name.as_bytes())
            }
            value => value.is_some(),
        };
        if positions.clone().any(|at| self.columns[at].is_generated && is_set(&self.columns[at])) {
            return Err(GENERATED);
        }
        Ok(positions.collect())
    }

    /// Updates the columns at these positions, or inserts all. `values` has arrays of `keys`, texts, binary strings and hashes.
    pub(super) async fn put(
        &self,
        client: &Client,
        keys: &[&str],
        written: &[usize],
        values: &[(&(dyn ToSql + Sync), Type)],
    ) -> Result<(), Error> {
        let (map, columns) = (&self.map, self.columns.as_slice());
        let is_its_row = is_same_row(map) + &self.and_is_among(&self.constants(client, keys).await?);
        let (mut with, mut values) = (update(map, columns, written, &is_its_row, "true"), values.to_vec());
        let missing: Vec<String>;
        if !self.may_insert {
            let rows = client.query_typed(&format!(r#"{with} SELECT "the key" {MISSING}"#), &values).await?;
            missing = rows.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>()?;
            if missing.is_empty() {
                return Ok(());
            }
            // Another program may have inserted these rows since.
            with = update(map, columns, written, &is_its_row, "came.key = ANY($5)");
            values.push((&missing, Type::TEXT_ARRAY));
        }
        let (table, names) = (tables::table(map), listed(inserted(map, columns)));
        let cell = |name: &String| or_default(cell(columns, name), columns.iter().find(|column| column.name == *name));
        let cells = inserted(map, columns).map(cell).collect::<Vec<_>>().join(", ");
        let made = converted(map, columns, |_| true, &format!(r#"(SELECT {INPUT} {MISSING} OFFSET 0) AS came"#));
        let insert = format!(
            "{with} INSERT INTO {table} ({names}) OVERRIDING SYSTEM VALUE SELECT {cells} FROM ({made}) AS made"
        );
        client.execute_typed(&insert, &values).await.map(drop)
    }

    /// Deletes the rows of keys that have lost the columns at these positions, and have none left. A row in which another program
    /// has set another column only loses those. A row without a value stays, since its key is absent already.
    pub(super) async fn remove(&self, client: &Client, keys: &[&str], written: &[usize]) -> Result<(), Error> {
        let (table, of_keys) = (tables::table(&self.map), &self.of_keys);
        let names = |is_written: bool| -> Vec<String> {
            let positions = (0..self.columns.len()).filter(|at| written.contains(at) == is_written);
            positions.map(|at| quoted(&self.columns[at].name)).collect()
        };
        let (removed, has_others) = (names(true), has_value(&names(false)));
        let has_removed = if self.columns.is_empty() { String::from("true") } else { has_value(&removed) };
        let rows = format!("{of_keys}{} AND {has_removed}", self.and_is_among(&self.constants(client, keys).await?));
        let values: [(&(dyn ToSql + Sync), Type); 1] = [(&keys, Type::TEXT_ARRAY)];
        let delete = format!("DELETE FROM {table} AS held USING {rows} AND NOT {has_others}");
        let mut count = client.execute_typed(&delete, &values).await?;
        let cleared = written.iter().map(|at| &self.columns[*at]).filter(|column| !column.is_generated);
        let cleared: Vec<String> = cleared.map(|column| quoted(&column.name)).collect();
        if count < keys.len() as u64 && !cleared.is_empty() && removed.len() < self.columns.len() {
            let set = cleared.join(" = NULL, ");
            let update = format!("UPDATE {table} AS held SET {set} = NULL FROM {rows} AND {has_others}");
            count += client.execute_typed(&update, &values).await?;
        }
        if count < keys.len() as u64 {
            let refuse = format!("SELECT quorate.require(false, {DELETE_SKIPPED}) FROM {table} AS held, {rows}");
            client.query_typed(&refuse, &values).await?;
        }
        Ok(())
    }

    /// Refuses a value that would come back from the table with another type or without some of its fields.
    pub(super) fn check(&self, value: &StoredValue) -> Result<(), &'static str> {
        let is_column = |field: &[u8]| self.map.value_columns().any(|name| name.as_bytes() == field);
        match (value, self.map.value_columns().count()) {
            (StoredValue::Text(text), 0) if !text.is_empty() => Err("the map has no column for a value"),
            (StoredValue::Text(_), 0 | 1) => Ok(()),
            (StoredValue::Text(_), _) => Err("a string cannot fill several mapped columns; write a hash"),
            (StoredValue::Hash(_), 0 | 1) => Err("a row with one mapped column is read as a string; write a string"),
            (StoredValue::Hash(fields), _) if fields.iter().all(|(field, _)| is_column(field)) => Ok(()),
            (StoredValue::Hash(_), _) => Err("the hash has a field that is not a mapped column, or is part of the key"),
        }
    }
}

/// Returns the estimated cost of planning and running a query that takes keys.
async fn estimate(client: &Client, query: &str, keys: &[&str]) -> Result<f64, Error> {
    let plan = client.query_typed(&format!("EXPLAIN {query}"), &[(&keys, Type::TEXT_ARRAY)]).await?;
    // The first line ends like `(cost=0.28..8.29 rows=1 width=4)`.
    let total = |line: &str| line.rsplit_once("..")?.1.split(' ').next()?.parse::<f64>().ok();
    let total = plan.first().and_then(|row| total(row.try_get(0).ok()?));
    Ok(total.unwrap_or(f64::INFINITY) + PLANNING_COST * plan.len() as f64)
}

/// Returns the `FROM` items that take keys as `came`, and parse their ids as `made`.
pub(super) fn typed_keys(map: &TableMap) -> String {
    format!("unnest($1) AS came(key), {}", parsed_id(map))
}

fn parsed_id(map: &TableMap) -> String {
    format!("quorate.try_populate({}, {}) AS made", empty_row(map), object(map, "came", std::iter::empty()))
}

pub(super) fn is_same_row(map: &TableMap) -> String {
    let columns = map.key_columns().map(|name| format!("held.{0} = made.{0}", quoted(name)));
    columns.collect::<Vec<_>>().join(" AND ")
}

fn has_value(quoted_names: &[String]) -> String {
    let tests: Vec<String> = quoted_names.iter().map(|name| format!(" OR held.{name}::text IS NOT NULL")).collect();
    format!("(false{})", tests.concat())
}

/// Returns the expressions for the string and the hash of the row `held`. One of them is NULL. They hold for columns of any type.
fn value(columns: &[Column]) -> String {
    match columns {
        [] => String::from("''::bytea, NULL::text"),
        // `coalesce` gives the base type of a domain.
        [Column { name, .. }] => format!(
            "CASE WHEN pg_typeof(coalesce(held.{0}, NULL)) = 'bytea'::regtype THEN held.{0}::text::bytea
                ELSE convert_to(held.{0}::text, 'UTF8') END, NULL::text",
            quoted(name)
        ),
        _ => {
            let pair = |column: &Column| format!("{}, held.{}::text", literal(&column.name), quoted(&column.name));
            let pairs: Vec<String> = columns.iter().map(pair).collect();
            let objects = pairs.chunks(PAIRS_MAX).map(|pairs| format!("jsonb_build_object({})", pairs.join(", ")));
            let object = objects.collect::<Vec<_>>().join(" || ");
            format!("NULL::bytea, nullif(jsonb_strip_nulls({object}), '{{}}')::text")
        }
    }
}

fn or_default(cell: String, column: Option<&Column>) -> String {
    match column {
        Some(Column { default: Some(default), is_json: true, .. }) => format!("coalesce({cell}, {default}::json)"),
        Some(Column { default: Some(default), .. }) => format!("coalesce({cell}, {default})"),
        _ => cell,
    }
}

/// Returns the query that converts the keys `came` of `source` to rows of the table. It leaves the columns NULL whose positions
/// are not needed: after a migration, a copy may hold a value that its column no longer takes.
fn converted(map: &TableMap, columns: &[Column], is_needed: impl Fn(usize) -> bool, source: &str) -> String {
    let needed = sources(columns).enumerate().filter(|(at, _)| is_needed(*at)).map(|(_, source)| source);
    let row = format!("jsonb_populate_record({}, {})", empty_row(map), object(map, "came", needed));
    // These bypass the record, in which a JSON `null` would become NULL, and a `json` column would be reformatted.
    let jsons = sources_as(columns, "json").enumerate().filter(|(at, _)| columns[*at].is_json && is_needed(*at));
    let jsons = jsons.map(|(at, (_, source))| format!(r#", {source} AS "json {at}""#)).collect::<Vec<_>>().concat();
    format!(
        r#"SELECT came.key AS "the key", came.value AS "the value", came.bytes AS "the bytes", came.fields AS "the fields",
            made.*{jsons} FROM {source}, {row} AS made"#
    )
}

/// Returns a column of the row `made` from [`converted`].
fn cell(columns: &[Column], name: &str) -> String {
    match columns.iter().position(|column| column.is_json && column.name == name) {
        Some(at) => format!(r#"made."json {at}""#),
        None => format!("made.{}", quoted(name)),
    }
}

/// Returns the `WITH` clause that updates the rows before an insert: an upsert would fail on an unmapped column that is
/// `NOT NULL`, even if the row exists. Names with a space cannot be those of a mapped table or column.
///
/// A trigger may skip an update that changes nothing, so a row that was not updated may still exist. `filter` selects among
/// the keys `came`.
fn update(map: &TableMap, columns: &[Column], written: &[usize], is_same_row: &str, filter: &str) -> String {
    let table = tables::table(map);
    let input = "unnest($1, $2, $3, $4::jsonb[]) AS came(key, value, bytes, fields)";
    let rows = converted(map, columns, |at| written.contains(&at), input);
    let is_storable = match columns {
        [Column { is_binary: false, .. }] => "came.bytes IS NULL",
        _ => "true",
    };
    // Equal ids can print differently, as in a `citext` column.
    let checked = format!(r#"made."the key", quorate.require(made."the key" = {}, {RESPELLED})"#, printed(map, "held"));
    let cell = |name: &String| cell(columns, name);
    let column = |name: &String| columns.iter().find(|column| column.name == *name);
    let updated = |name: &String| or_default(cell(name), column(name).filter(|column| column.is_required));
    let written = || written.iter().map(|at| &columns[*at]).filter(|it| !it.is_generated).map(|it| &it.name);
    let set: Vec<String> = written().map(|name| format!("{} = {}", quoted(name), updated(name))).collect();
    let found = format!(r#"FROM {table} AS held, "new rows" AS made WHERE {is_same_row}"#);
    let existing = if set.is_empty() {
        format!(r#""old rows" AS (SELECT {checked} {found})"#)
    } else {
        let is_equal = written().map(|name| {
            let is_held = format!(r#"held.{}::text COLLATE "C" IS NOT DISTINCT FROM"#, quoted(name));
            format!("({is_held} made.{}::text OR {is_held} {}::text)", quoted(name), cell(name))
        });
        let (set, is_equal) = (set.join(", "), is_equal.collect::<Vec<_>>().join(" AND "));
        format!(
            r#""updated rows" AS (
                UPDATE {table} AS held SET {set} FROM "new rows" AS made WHERE {is_same_row} RETURNING {checked}
            ), "skipped rows" AS (
                SELECT {checked}, quorate.require({is_equal}, {UPDATE_SKIPPED}) {found}
                    AND made."the key" NOT IN (SELECT "the key" FROM "updated rows")
            ), "old rows" AS (SELECT "the key" FROM "updated rows" UNION ALL SELECT "the key" FROM "skipped rows")"#
        )
    };
    format!(
        r#"WITH "new rows" AS (
            {rows}
            WHERE {filter} AND quorate.require(came.key = {}, {RESPELLED}) AND quorate.require({is_storable},
                'the value is not UTF-8 or contains NUL; map it to a bytea column')
        ), {existing}"#,
        printed(map, "made"),
    )
}
