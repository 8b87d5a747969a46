//! Fills user tables from triggers on `quorate.keys`, in the same transaction.
//!
//! Their rows inherit that table's guarantees: they are written in order, once, and never by a deposed leader, and a
//! refused row is refused as a whole. Columns may have any type; the database parses the text as in an import.
//!
//! The old row of `quorate.keys` tells which columns have changed. Only those are written if the setting `quorate.filled` lists the
//! place of the map, or is `all`. Otherwise every column is: for a new map, for `SINK OVERWRITE`, and for the nodes of earlier releases.

use quorate_engine::feature::UpgradeStage;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};

use super::ownership::{NOT_OWNED, NOT_OWNED_CODE, Unowned};
use crate::config::table_map::{Piece, TableMap};

/// Returns the SQL for the OID of a table's name, or NULL. `to_regclass` alone fails if the role may not use the schema.
macro_rules! table_oid {
    ($name:literal) => {
        concat!(
            "(SELECT to_regclass(",
            $name,
            ")::oid WHERE NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = substring(",
            $name,
            r#", '"([^"]+)"[.]"[^"]+"$') AND NOT has_schema_privilege(oid, 'USAGE')))"#
        )
    };
}
pub(super) use table_oid;

/// The output function identifies the base type of a column, through any domains.
/// Given the table, `pg_get_expr` would lock it.
const COLUMN_TYPES: &str = concat!(
    "SELECT attname::text, typoutput::text, attnotnull,
        CASE attidentity WHEN 'd' THEN format('nextval(%L)', pg_get_serial_sequence(attrelid::regclass::text, attname))
            ELSE (SELECT format('(%s)::%s', pg_get_expr(adbin, 0), format_type(atttypid, -1)) FROM pg_attrdef
                WHERE adrelid = attrelid AND adnum = attnum AND attgenerated = '') END,
        attgenerated <> '' OR attidentity = 'a'
    FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
    WHERE attrelid = ",
    table_oid!("$1")
);
/// Returns the schema of a table if its name alone would be taken for a type, such as `line`, or for a transition table.
const NEEDED_SCHEMA: &str = "SELECT nspname::text FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE c.oid = to_regclass($1) AND (to_regtype($1) <> reltype OR relname IN ('came', 'went'))";
/// No write changes a materialized view, so its key does not matter.
const MATERIALIZED: &str = "SELECT FROM pg_class WHERE oid = to_regclass($1) AND relkind = 'm'";
const SOURCE: &str = "SELECT prosrc FROM pg_proc WHERE oid = to_regprocedure($1)";
/// Begins the function of a map until [`try_check_key`] has succeeded, so that every node knows.
const UNCHECKED: &str = "/* The key may not be unique. */ ";
/// The update triggers of earlier releases do not see the old rows.
const TRIGGERS: &str = "SELECT tgname::text FROM pg_trigger
    WHERE tgrelid = 'quorate.keys'::regclass AND (tgname !~ '_update$' OR tgoldtable IS NOT NULL)";
pub(super) const DELETE_SKIPPED: &str =
    "'row security or a trigger has skipped the delete; allow it, or delete the row by SQL'";
pub(super) const GENERATED: &str = "the database generates a column that the key sets; remove that field";
/// A function takes at most 100 arguments.
pub(super) const PAIRS_MAX: usize = 50;

/// A mapped column that is not part of the key.
#[derive(Debug)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) is_json: bool,
    pub(super) is_binary: bool,
    /// Whether it is `NOT NULL`.
    pub(super) is_required: bool,
    /// The expression for a missing field: in a new row, and in any if the column is required.
    pub(super) default: Option<String>,
    /// Whether it is `GENERATED ALWAYS`, as an expression or an identity. It is never written.
    pub(super) is_generated: bool,
}

/// What to do if the database has other maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OtherMaps {
    Replace,
    /// They are those of a node that has connected later, as during a rolling change of the settings.
    Keep,
}

/// What the triggers of a map depend on, besides its table.
#[derive(Debug)]
pub(super) struct Form {
    pub(super) unowned: Option<Unowned>,
    /// A node replaces a function that differs from its own, so all releases of a cluster must build the same.
    pub(super) upgrade: UpgradeStage,
}

/// Installs the triggers, each map in its form. Runs no DDL if they are current.
///
/// Nodes of earlier releases work with these functions. When they connect they may install their own, which work with these triggers.
pub(super) async fn set_up(
    client: &Client,
    maps: &[TableMap],
    forms: &[Form],
    others: OtherMaps,
) -> Result<(), super::Error> {
    let known = client.query_typed("SELECT map FROM quorate.maps ORDER BY place", &[]).await?;
    let known = known.iter().map(|row| row.try_get(0)).collect::<Result<Vec<String>, _>>()?;
    let wanted: Vec<String> = maps.iter().map(ToString::to_string).collect();
    if known != wanted {
        if others == OtherMaps::Keep && !known.is_empty() {
            return Ok(());
        }
        for place in 0..known.len() {
            let functions = format!("quorate.map_{place}(), quorate.map_{place}_delete()");
            client.batch_execute(&format!("DROP FUNCTION IF EXISTS {functions} CASCADE")).await?;
        }
        client.batch_execute("DELETE FROM quorate.maps").await?;
        let insert = "INSERT INTO quorate.maps SELECT place - 1, map FROM unnest($1) WITH ORDINALITY AS m(map, place)";
        client.execute_typed(insert, &[(&wanted, Type::TEXT_ARRAY)]).await?;
    }
    for (place, (map, form)) in maps.iter().zip(forms).enumerate() {
        install(client, &resolve(client, map).await?, place, form).await?;
    }
    Ok(())
}

/// Returns the map with a name for its table that is also the name of its row type.
pub(super) async fn resolve(client: &Client, map: &TableMap) -> Result<TableMap, Error> {
    let mut resolved = map.clone();
    if map.table.len() == 1
        && let Some(row) = client.query_typed_opt(NEEDED_SCHEMA, &[(&table(map), Type::TEXT)]).await?
    {
        resolved.table.insert(0, row.try_get(0)?);
    }
    Ok(resolved)
}

pub(super) async fn columns(client: &Client, map: &TableMap) -> Result<Vec<Column>, Error> {
    let types = client.query_typed(COLUMN_TYPES, &[(&table(map), Type::TEXT)]).await?;
    let columns = map.value_columns().map(|name| {
        let found = types.iter().find(|row| row.get::<_, &str>(0) == name);
        let output = found.map_or("", |row| row.get(1));
        Column {
            name: name.clone(),
            is_json: matches!(output, "json_out" | "jsonb_out"),
            is_binary: output == "byteaout",
            is_required: found.is_some_and(|row| row.get(2)),
            default: found.and_then(|row| row.get::<_, Option<String>>(3)),
            is_generated: found.is_some_and(|row| row.get(4)),
        }
    });
    Ok(columns.collect())
}

async fn install(client: &Client, map: &TableMap, place: usize, form: &Form) -> Result<(), super::Error> {
    let columns = columns(client, map).await?;
    let (upsert, delete) = (format!("quorate.map_{place}()"), format!("quorate.map_{place}_delete()"));
    for (function, mut body) in [(&upsert, put_body(map, &columns, place, form)), (&delete, delete_body(map, form))] {
        let installed = client.query_typed_opt(SOURCE, &[(function, Type::TEXT)]).await?;
        let installed = installed.as_ref().map(|row| row.get::<_, &str>(0));
        let needs_check = *function == upsert && installed.is_none_or(|body| body.starts_with(UNCHECKED));
        if needs_check && !try_check_key(client, map).await? {
            body.insert_str(0, UNCHECKED);
        }
        if installed != Some(body.as_str()) {
            let create = format!("CREATE OR REPLACE FUNCTION {function} RETURNS trigger LANGUAGE plpgsql");
            client.batch_execute(&format!("{create} AS {}", literal(&body))).await?;
        }
    }
    let installed = client.query_typed(TRIGGERS, &[]).await?;
    for (event, scope, function) in [
        ("insert", "REFERENCING NEW TABLE AS came FOR EACH STATEMENT", &upsert),
        ("update", "REFERENCING OLD TABLE AS went NEW TABLE AS came FOR EACH STATEMENT", &upsert),
        ("delete", "FOR EACH ROW", &delete),
    ] {
        let name = format!("map_{place}_{event}");
        if installed.iter().all(|row| row.get::<_, &str>(0) != name) {
            let create =
                format!("CREATE TRIGGER {name} AFTER {event} ON quorate.keys {scope} EXECUTE FUNCTION {function}");
            client.batch_execute(&format!("DROP TRIGGER IF EXISTS {name} ON quorate.keys; {create}")).await?;
        }
    }
    Ok(())
}

/// Fails if the key columns are not unique, because one key would then change many rows.
///
/// Returns false if the table is missing, forbidden or not writable. That holds up only the rows of this map, and the repair of
/// the table makes the next write install the map again.
async fn try_check_key(client: &Client, map: &TableMap) -> Result<bool, super::Error> {
    let (table, keys) = (table(map), listed(map.key_columns()));
    let explain = format!("EXPLAIN INSERT INTO {table} DEFAULT VALUES ON CONFLICT ({keys}) DO NOTHING");
    let Err(error) = client.batch_execute(&format!("SAVEPOINT fit; {explain}; RELEASE fit")).await else {
        return Ok(true);
    };
    let code = error.code().map_or("", SqlState::code);
    let is_about_table = ["0A", "3F", "42", "55000"].iter().any(|prefix| code.starts_with(prefix));
    if !is_about_table {
        return Err(error.into());
    }
    client.batch_execute("ROLLBACK TO fit; RELEASE fit").await?;
    if error.code() == Some(&SqlState::INVALID_COLUMN_REFERENCE)
        && client.query_typed_opt(MATERIALIZED, &[(&table, Type::TEXT)]).await?.is_none()
    {
        return Err(super::Error::NotUnique { map: map.to_string(), why: super::describe(&error) });
    }
    Ok(false)
}

/// Returns the trigger body that upserts rows, and refuses those that the table cannot represent.
fn put_body(map: &TableMap, columns: &[Column], place: usize, form: &Form) -> String {
    let unstorable = match columns {
        [] | [Column { is_binary: true, .. }] => "",
        [_] => "WHEN came.bytes IS NOT NULL THEN 'the value is not UTF-8 or contains NUL; map it to a bytea column'",
        _ => "WHEN came.fields IS NULL THEN 'a string cannot fill several mapped columns; write a hash'",
    };
    let generated = columns.iter().filter(|column| column.is_generated).map(|column| {
        format!(" WHEN coalesce(came.fields ? {}, true) THEN {}", literal(&column.name), literal(GENERATED))
    });
    let unstorable = format!("{unstorable}{}", generated.collect::<String>());
    let (put, put_changed) = (put(map, columns, "came"), put_changed(map, columns, form.upgrade));
    let (table, key, pattern) = (table(map), row(map, "came", std::iter::empty()), pattern(map));
    // Numbers in new keys must survive a round trip. Other types have spellings that are as usual as the printed one.
    let is_respelled = key_parts(map, "came").map(|(name, part)| {
        format!("jsonb_typeof(to_jsonb(made.{0})) = 'number' AND made.{0}::text COLLATE \"C\" <> {part}", quoted(name))
    });
    let (is_respelled, is_alias) = (is_respelled.collect::<Vec<_>>().join(" OR "), is_alias(map, "came"));
    let require_owner =
        form.unowned.as_ref().map_or_else(String::new, |Unowned { is_owned, is_foreign, record, .. }| {
            let refuse = format!("RAISE USING ERRCODE = '{NOT_OWNED_CODE}', MESSAGE = {}", literal(NOT_OWNED));
            format!(" IF {is_foreign} THEN {refuse}; ELSIF NOT {is_owned} THEN {record}; END IF;")
        });
    // The variables' names cannot be those of mapped columns. The check names the table so that it is planned
    // again when that is altered.
    format!(
        r#"DECLARE "first fault" text; "same columns" record;
            "is whole" boolean := NOT ARRAY['all', '{place}']
                && string_to_array(coalesce(current_setting('quorate.filled', true), ''), ',');
        BEGIN IF NOT EXISTS (SELECT FROM came WHERE came.key ~ {pattern}) THEN RETURN NULL; END IF;{require_owner}
        SELECT min(CASE {unstorable} WHEN (TG_OP = 'INSERT' AND ({is_respelled})) OR {is_alias}
            THEN 'the key changes when cast to its column; spell it as PostgreSQL prints it, such as 7 for 007' END)
            INTO "first fault" FROM came, LATERAL {key} AS made
            WHERE came.key ~ {pattern} AND NOT EXISTS (SELECT FROM {table} WHERE false);
        IF "first fault" IS NOT NULL THEN RAISE data_exception USING MESSAGE = "first fault"; END IF;
        IF "is whole" THEN {put}; ELSE {put_changed} END IF;
        RETURN NULL; END"#
    )
}

/// Returns the loop that runs one upsert for each set of changed columns. Naming another would fire its `UPDATE OF` triggers.
fn put_changed(map: &TableMap, columns: &[Column], upgrade: UpgradeStage) -> String {
    let assignments = columns.iter().filter(|column| !column.is_generated).map(|column| {
        let cell = |row: &str| format!("({row}.fields->>{}, {row}.value, {row}.bytes)", literal(&column.name));
        format!(
            "CASE WHEN {} IS DISTINCT FROM {} THEN {} END",
            cell("came"),
            cell("went"),
            literal(&assignment(column))
        )
    });
    let (assignments, pattern) = (assignments.collect::<Vec<_>>().join(", "), pattern(map));
    // A row without a slot is left from a read-through pattern, and may be stale.
    let changes = literal(&format!(
        "SELECT assignments, array_agg(came.key) AS keys
        FROM came LEFT JOIN went ON went.key = came.key AND went.slot >= 0,
            array_to_string(ARRAY[{assignments}]::text[], ', ') AS assignments
        WHERE came.key ~ {pattern} AND (assignments <> '' OR went.key IS NULL) GROUP BY 1 ORDER BY 1"
    ));
    let execute = |source: &str| {
        format!(
            r#"EXECUTE {} || coalesce(' UPDATE SET ' || nullif("same columns".assignments, ''), ' NOTHING')
                USING "same columns".keys"#,
            literal(&upsert(map, columns, source))
        )
    };
    let mut statement = execute("came WHERE key = ANY($1)");
    if columns.len() > 1 && upgrade == UpgradeStage::Finalized {
        statement = format!(
            r#"BEGIN {statement}; EXCEPTION WHEN data_exception OR check_violation OR not_null_violation THEN
                {}, "same columns".assignments; END"#,
            execute(&with_stored_fields(map, columns))
        );
    }
    format!(
        r#"FOR "same columns" IN
            EXECUTE CASE TG_OP WHEN 'INSERT' THEN 'WITH went AS (TABLE came LIMIT 0) ' ELSE '' END || {changes}
        LOOP
            {statement};
        END LOOP;"#
    )
}

/// Returns the rows of the keys `$1`, in which the fields that the assignments `$2` do not write are those of the table.
///
/// An upsert converts and checks every column. After a migration, a key may hold a value that its column no longer takes.
fn with_stored_fields(map: &TableMap, columns: &[Column]) -> String {
    let own = || columns.iter().filter(|column| !column.is_generated);
    let stored = own().map(|column| {
        let (name, is_written) = (literal(&column.name), literal(&assignment(column)));
        format!("({name}, held.{}::text, strpos($2, {is_written}) > 0)", quoted(&column.name))
    });
    let stored: Vec<String> = stored.chain([String::from("(NULL::text, NULL::text, true)")]).collect();
    let is_it: Vec<String> = map.key_columns().map(|name| format!("held.{0} = made.{0}", quoted(name))).collect();
    format!(
        "(SELECT key, value, bytes, fields || coalesce((SELECT jsonb_object_agg(cell.name, cell.stored)
            FROM {} AS held, {} AS made, LATERAL (VALUES {}) AS cell(name, stored, is_written)
            WHERE {} AND NOT cell.is_written), '{{}}') AS fields FROM came WHERE key = ANY($1) OFFSET 0) AS came",
        table(map),
        row(map, "came", std::iter::empty()),
        stored.join(", "),
        is_it.join(" AND ")
    )
}

/// Returns the statement that upserts all columns of the rows from `source`.
fn put(map: &TableMap, others: &[Column], source: &str) -> String {
    format!("{} {}", upsert(map, others, source), on_conflict(others.iter().filter(|column| !column.is_generated)))
}

/// Returns the action of an upsert that writes these columns.
pub(super) fn on_conflict<'a>(written: impl Iterator<Item = &'a Column>) -> String {
    let set: Vec<String> = written.map(assignment).collect();
    if set.is_empty() { "NOTHING".to_owned() } else { format!("UPDATE SET {}", set.join(", ")) }
}

/// Returns the columns that an insert names.
pub(super) fn inserted<'a>(map: &'a TableMap, others: &'a [Column]) -> impl Iterator<Item = &'a String> {
    map.columns.iter().filter(|name| !others.iter().any(|column| column.is_generated && column.name == **name))
}

fn assignment(column: &Column) -> String {
    format!("{0} = excluded.{0}", quoted(&column.name))
}

/// Returns an upsert up to its action on a conflict.
fn upsert(map: &TableMap, others: &[Column], source: &str) -> String {
    let (table, columns, keys) = (table(map), listed(inserted(map, others)), listed(map.key_columns()));
    let row = row(map, "came", sources(others));
    let values: Vec<String> = inserted(map, others).map(|name| cell(map, others, name)).collect();
    let (values, pattern) = (values.join(", "), pattern(map));
    format!(
        "INSERT INTO {table} ({columns}) OVERRIDING SYSTEM VALUE SELECT {values}
            FROM (SELECT * FROM {source}) AS came, LATERAL {row} AS made
            WHERE came.key ~ {pattern} ON CONFLICT ({keys}) DO"
    )
}

/// Returns the value that an upsert gives to a column.
fn cell(map: &TableMap, others: &[Column], name: &str) -> String {
    let made = format!("made.{}", quoted(name));
    let Some(Column { default: Some(default), is_required, .. }) = others.iter().find(|column| column.name == name)
    else {
        return made;
    };
    let is_it: Vec<String> = map.key_columns().map(|name| format!("held.{0} = made.{0}", quoted(name))).collect();
    let is_new = format!("NOT EXISTS (SELECT FROM {} AS held WHERE {})", table(map), is_it.join(" AND "));
    format!(
        "CASE WHEN NOT came.fields ? {} AND ({is_required} OR {is_new}) THEN {default} ELSE {made} END",
        literal(name)
    )
}

/// Returns each column with the expression for its value in the row `came`.
pub(super) fn sources(others: &[Column]) -> impl Iterator<Item = (&String, String)> {
    sources_as(others, "jsonb")
}

/// As [`sources`], with this type for JSON.
pub(super) fn sources_as<'a>(
    others: &'a [Column],
    json_type: &'static str,
) -> impl Iterator<Item = (&'a String, String)> {
    others.iter().map(move |Column { name, is_json, is_binary, .. }| {
        let field = format!("came.fields->>{}", literal(name));
        let hex = r"E'\\x' || encode(coalesce(came.bytes, convert_to(came.value, 'UTF8')), 'hex')";
        let string = if *is_binary { hex } else { "came.value" };
        let source = if others.len() == 1 { format!("coalesce({field}, {string})") } else { field };
        (name, if *is_json { format!("({source})::{json_type}") } else { source })
    })
}

/// Returns the trigger body that deletes a row. A key that predates the map may not fit the columns; it has no row.
///
/// A trigger of the table may keep the row, to mark it as deleted. Row security may not.
fn delete_body(map: &TableMap, form: &Form) -> String {
    let or_unowned = form.unowned.as_ref().map_or_else(String::new, |it| format!(" OR NOT {}", it.is_owned));
    let (table, row, pattern) = (table(map), row(map, "old", std::iter::empty()), pattern(map));
    let is_it = map.key_columns().map(|name| format!("held.{0} = made.{0}", quoted(name)));
    let is_it = is_it.chain([format!("NOT {}", is_alias(map, "old"))]).collect::<Vec<_>>().join(" AND ");
    format!(
        "BEGIN IF old.key !~ {pattern}{or_unowned} THEN RETURN NULL; END IF;
        BEGIN PERFORM FROM {table} AS held, {row} AS made WHERE {is_it};
            EXCEPTION WHEN data_exception OR check_violation THEN RETURN NULL; END;
        IF NOT FOUND THEN RETURN NULL; END IF;
        DELETE FROM {table} AS held USING {row} AS made WHERE {is_it};
        IF NOT FOUND AND row_security_active({}) THEN RAISE data_exception USING MESSAGE = {DELETE_SKIPPED}; END IF;
        RETURN NULL; END",
        literal(&table)
    )
}

/// Returns the condition that the row `made` belongs to another key than that of `from`: the one which is spelled as
/// the columns print.
fn is_alias(map: &TableMap, from: &str) -> String {
    let printed = printed(map, "made");
    format!("({from}.key <> {printed} AND (SELECT true FROM quorate.keys k WHERE k.key = {printed}) IS NOT NULL)")
}

/// Returns an expression for the key that spells the id of `row` as its columns print.
pub(super) fn printed(map: &TableMap, row: &str) -> String {
    let pieces = map.keys.iter().map(|piece| match piece {
        Piece::Text(text) => literal(text),
        Piece::Column(name) => format!("{row}.{}::text", quoted(name)),
    });
    format!("({}) COLLATE \"C\"", pieces.collect::<Vec<_>>().join(" || "))
}

/// Returns each key column with the expression for its part of the key.
fn key_parts<'a>(map: &'a TableMap, from: &str) -> impl Iterator<Item = (&'a String, String)> {
    let parts = format!("(regexp_match({from}.key, {}))", pattern(map));
    (1..).zip(map.key_columns()).map(move |(number, name)| (name, format!("{parts}[{number}]")))
}

/// Returns an expression that is a row of the table, with the types of its columns.
fn row<'a>(map: &'a TableMap, from: &str, others: impl Iterator<Item = (&'a String, String)>) -> String {
    format!("jsonb_populate_record({}, {})", empty_row(map), object(map, from, others))
}

/// Returns an expression that is a JSON object of the key columns and `others`.
pub(super) fn object<'a>(map: &'a TableMap, from: &str, others: impl Iterator<Item = (&'a String, String)>) -> String {
    let pairs = key_parts(map, from).chain(others).map(|(name, source)| format!("{}, {source}", literal(name)));
    let pairs: Vec<String> = pairs.collect();
    let objects = pairs.chunks(PAIRS_MAX).map(|pairs| format!("jsonb_build_object({})", pairs.join(", ")));
    objects.collect::<Vec<_>>().join(" || ")
}

/// Returns a row of NULLs. With NULL itself as the base of a record, absent columns would be checked against their domains.
pub(super) fn empty_row(map: &TableMap) -> String {
    format!("ROW((NULL::{0}).*)::{0}", table(map))
}

/// Returns a regular expression for the keys, with a group for each column.
fn pattern(map: &TableMap) -> String {
    let mut pattern = String::from("^");
    for (at, piece) in map.keys.iter().enumerate() {
        match (piece, map.keys.get(at + 1)) {
            (Piece::Text(text), _) => text.chars().for_each(|letter| push_escaped(&mut pattern, letter)),
            (Piece::Column(_), Some(Piece::Text(next))) => {
                pattern.push_str("([^");
                next.chars().take(1).for_each(|letter| push_escaped(&mut pattern, letter));
                pattern.push_str("]+)");
            }
            (Piece::Column(_), _) => pattern.push_str("(.+)"),
        }
    }
    literal(&(pattern + "$"))
}

fn push_escaped(pattern: &mut String, letter: char) {
    if !letter.is_alphanumeric() {
        pattern.push('\\');
    }
    pattern.push(letter);
}

pub(super) fn table(map: &TableMap) -> String {
    map.table.iter().map(|name| quoted(name)).collect::<Vec<_>>().join(".")
}

pub(super) fn listed<'a>(names: impl Iterator<Item = &'a String>) -> String {
    names.map(|name| quoted(name)).collect::<Vec<_>>().join(", ")
}

pub(super) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

pub(super) fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))
}
