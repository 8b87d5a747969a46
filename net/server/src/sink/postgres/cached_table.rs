//! The statements that read and write a user's table for read-through keys.
//!
//! The table holds the truth, so these keys have no row in `quorate.keys`. A row has one key, the one that spells its id as
//! PostgreSQL prints it: two keys would be two copies that disagree. Keys and values are always parameters.

use quorate_engine::machine::stored::StoredValue;
use quorate_engine::sink::Unstored;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error};

use super::tables::{
    self, Column, DELETE_SKIPPED, PAIRS_MAX, empty_row, listed, literal, object, printed, quoted, sources, sources_as,
};
use crate::config::table_map::TableMap;

/// What the statements call. An id that does not fit its column gives a row of NULLs, which matches nothing.
pub(super) const FUNCTIONS: &str = "
    CREATE OR REPLACE FUNCTION quorate.try_populate(base anyelement, fields jsonb) RETURNS anyelement
        LANGUAGE plpgsql STABLE AS $$ BEGIN RETURN jsonb_populate_record(base, fields);
        EXCEPTION WHEN data_exception OR check_violation OR syntax_error THEN RETURN base; END $$;
    CREATE OR REPLACE FUNCTION quorate.require(holds boolean, why text) RETURNS boolean LANGUAGE plpgsql AS $$
        BEGIN IF holds THEN RETURN true; END IF; RAISE data_exception USING MESSAGE = why; END $$";

const RESPELLED: &str = "'the key does not spell its id as PostgreSQL prints it, such as 7 for 007'";
const UPDATE_SKIPPED: &str = "'row security or a trigger has skipped the update; allow it, or change the row by SQL'";

/// A mapped table.
#[derive(Debug)]
pub(super) struct CachedTable {
    pub(super) map: TableMap,
    /// Takes keys, and returns each with its string as `bytea` or its hash as JSON text.
    pub(super) select: String,
    columns: Vec<Column>,
    /// The end of a query that takes keys, and matches their rows as `held`.
    of_keys: String,
}

impl CachedTable {
    pub(super) async fn describe(client: &Client, map: &TableMap) -> Result<Self, Error> {
        let (table, columns) = (tables::table(map), tables::columns(client, map).await?);
        let is_its_row = format!("{} AND came.key = {}", is_same_row(map), printed(map, "held"));
        let of_keys = format!("{} WHERE {is_its_row}", typed_keys(map));
        let select = format!("SELECT came.key, {} FROM {table} AS held, {of_keys}", value(&columns));
        Ok(Self { map: map.clone(), select, columns, of_keys })
    }

    /// Returns the positions of the columns to write.
    pub(super) fn positions(&self, unstored: &Unstored) -> Vec<usize> {
        (0..self.columns.len()).filter(|at| unstored.has(self.columns[*at].name.as_bytes())).collect()
    }

    /// Returns the statement that updates the columns at these positions, or inserts all. It takes arrays of keys, texts, binary
    /// strings and hashes.
    pub(super) fn put(&self, written: &[usize]) -> String {
        put(&self.map, &self.columns, written)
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
        let rows = format!("{of_keys} AND {has_removed}");
        let values: [(&(dyn ToSql + Sync), Type); 1] = [(&keys, Type::TEXT_ARRAY)];
        let delete = format!("DELETE FROM {table} AS held USING {rows} AND NOT {has_others}");
        let mut count = client.execute_typed(&delete, &values).await?;
        if count < keys.len() as u64 && (1..self.columns.len()).contains(&removed.len()) {
            let set = removed.join(" = NULL, ");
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

/// Returns the `FROM` items that take keys as `came`, and parse their ids as `made`.
pub(super) fn typed_keys(map: &TableMap) -> String {
    let id = object(map, "came", std::iter::empty());
    format!("unnest($1) AS came(key), quorate.try_populate({}, {id}) AS made", empty_row(map))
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

/// Updates before it inserts: an upsert would fail on an unmapped column that is `NOT NULL`, even if the row exists. Names with
/// a space cannot be those of a mapped table or column.
///
/// A trigger may skip an update that changes nothing, so a row that was not updated may still exist.
fn put(map: &TableMap, columns: &[Column], written: &[usize]) -> String {
    let (table, all, is_same_row) = (tables::table(map), listed(map.columns.iter()), is_same_row(map));
    let row = format!("jsonb_populate_record({}, {})", empty_row(map), object(map, "came", sources(columns)));
    let is_storable = match columns {
        [Column { is_binary: false, .. }] => "came.bytes IS NULL",
        _ => "true",
    };
    // Equal ids can print differently, as in a `citext` column.
    let checked = format!(r#"made."the key", quorate.require(made."the key" = {}, {RESPELLED})"#, printed(map, "held"));
    // These bypass the record, in which a JSON `null` would become NULL, and a `json` column would be reformatted.
    let jsons = sources_as(columns, "json").enumerate().filter(|(at, _)| columns[*at].is_json);
    let jsons = jsons.map(|(at, (_, source))| format!(r#", {source} AS "json {at}""#)).collect::<Vec<_>>().concat();
    let cell = |name: &String| match columns.iter().position(|column| column.is_json && column.name == *name) {
        Some(at) => format!(r#"made."json {at}""#),
        None => format!("made.{}", quoted(name)),
    };
    let column = |name: &String| columns.iter().find(|column| column.name == *name);
    let updated = |name: &String| or_default(cell(name), column(name).filter(|column| column.is_required));
    let cells = map.columns.iter().map(|name| or_default(cell(name), column(name))).collect::<Vec<_>>().join(", ");
    let written = || written.iter().map(|at| &columns[*at].name);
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
            SELECT came.key AS "the key", made.*{jsons}
            FROM unnest($1, $2, $3, $4::jsonb[]) AS came(key, value, bytes, fields), {row} AS made
            WHERE quorate.require(came.key = {}, {RESPELLED}) AND quorate.require({is_storable},
                'the value is not UTF-8 or contains NUL; map it to a bytea column')
        ), {existing}
        INSERT INTO {table} ({all}) OVERRIDING SYSTEM VALUE
        SELECT {cells} FROM "new rows" AS made WHERE "the key" NOT IN (SELECT "the key" FROM "old rows")"#,
        printed(map, "made"),
    )
}
