//! Which puts of a transaction must run before its deletes, and which after them.
//!
//! Rows do not come in the order of their commands. Deletes run first, because a put may reuse their unique values. But a delete
//! must not cascade to a row that a put has yet to move to another parent: the put would insert it again, without its unmapped
//! columns and its children. Such a delete fails as on a constraint, and is retried after the puts.

use std::collections::{BTreeMap, HashMap, HashSet};

use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};

use super::cached_table::{is_same_row, typed_keys};
use super::column;
use super::tables::{empty_row, literal, quoted, table, table_oid};
use crate::config::table_map::TableMap;

/// The message with which [`Dependencies::check`] fails.
pub(super) const CASCADES: &str =
    "the delete would cascade to a row with an unstored write; correct that write, or delete the row by SQL";
/// Why a put is refused if it [precedes a delete](Dependencies::precedes_delete).
pub(super) const REPLACES: &str =
    "another key of the same row has an unstored delete; correct what refuses that delete";
const HAS_CASCADE: &str = concat!(
    "SELECT EXISTS (SELECT FROM pg_constraint WHERE conrelid = ",
    table_oid!("name"),
    " AND confdeltype = 'c')
    FROM unnest($1) WITH ORDINALITY AS t(name, place) ORDER BY place"
);

#[derive(Clone, Default)]
pub(super) struct Dependencies<'a> {
    children: Vec<Children<'a>>,
    /// Keys that put a row which another key deletes, through another map or another spelling of its id, with those keys.
    replacements: HashMap<String, Vec<String>>,
    /// The keys whose deletes have not run.
    pending_deletes: HashSet<String>,
}

/// The rows of a table with `ON DELETE CASCADE` whose puts have not run.
#[derive(Clone)]
struct Children<'a> {
    map: &'a TableMap,
    /// The primary key of each key's row, as a JSON object.
    ids: BTreeMap<String, String>,
}

/// The keys of a transaction.
pub(super) struct Keys<'a> {
    pub(super) put: Vec<&'a str>,
    pub(super) deleted: Vec<&'a str>,
}

/// Which tables to read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Enough for [`Dependencies::check`].
    Cascading,
    All,
}

struct RowId {
    /// The table and the id.
    qualified: String,
    id: String,
}

impl<'a> Dependencies<'a> {
    /// Runs before the first write. Sends no query unless mapped keys are both put and deleted.
    pub(super) async fn find(
        client: &Client,
        maps: &'a [TableMap],
        keys: &Keys<'_>,
        scope: Scope,
    ) -> Result<Self, Error> {
        let mut found = Self::default();
        let has_mapped = |keys: &[&str]| maps.iter().any(|map| keys.iter().any(|key| map.matches(key)));
        if !has_mapped(&keys.deleted) || !has_mapped(&keys.put) {
            return Ok(found);
        }
        let cascades = client.query_typed(HAS_CASCADE, &[(&column(maps, table), Type::TEXT_ARRAY)]).await?;
        let maps = maps.iter().zip(cascades.iter().map(|row| row.get::<_, bool>(0)));
        let maps = maps.filter(|(_, has_cascade)| *has_cascade || scope == Scope::All);
        let mut deleters: HashMap<String, Vec<String>> = HashMap::new();
        for (map, _) in maps.clone() {
            for (key, row) in existing_rows(client, map, &keys.deleted).await? {
                found.pending_deletes.insert(key.clone());
                deleters.entry(row.qualified).or_default().push(key);
            }
        }
        for (map, has_cascade) in maps {
            let mut ids = BTreeMap::new();
            for (key, row) in existing_rows(client, map, &keys.put).await? {
                if let Some(deleters) = deleters.get(&row.qualified) {
                    found.replacements.entry(key).or_default().extend_from_slice(deleters);
                } else if has_cascade {
                    ids.insert(key, row.id);
                }
            }
            found.children.push(Children { map, ids });
        }
        Ok(found)
    }

    /// Fails if a row is gone whose put has not run.
    pub(super) async fn check(&self, client: &Client) -> Result<(), Error> {
        for Children { map, ids } in self.children.iter().filter(|children| !children.ids.is_empty()) {
            let (why, base, table, is_same_row) = (literal(CASCADES), empty_row(map), table(map), is_same_row(map));
            let query = format!(
                "SELECT quorate.require(false, {why})
                FROM unnest($1::jsonb[]) AS came(id), jsonb_populate_record({base}, came.id) AS made
                WHERE NOT EXISTS (SELECT FROM {table} AS held WHERE {is_same_row})"
            );
            client.query_typed(&query, &[(&Vec::from_iter(ids.values()), Type::TEXT_ARRAY)]).await?;
        }
        Ok(())
    }

    /// Whether one of `keys` puts a row that a key outside them has yet to delete.
    pub(super) fn precedes_delete<'k>(&self, keys: impl Iterator<Item = &'k str> + Clone) -> bool {
        let mut awaited = HashSet::new();
        for deleter in keys.clone().filter_map(|key| self.replacements.get(key)).flatten() {
            if self.pending_deletes.contains(deleter) {
                awaited.insert(deleter.clone());
            }
        }
        for key in keys {
            awaited.remove(key);
        }
        !awaited.is_empty()
    }

    /// Ends the wait for the change of `key`, which is written or never will be.
    pub(super) fn settle(&mut self, key: &str) {
        self.pending_deletes.remove(key);
        for children in &mut self.children {
            children.ids.remove(key);
        }
    }

    /// Whether a later delete would remove the row that `key` puts.
    pub(super) fn is_replacement(&self, key: &str) -> bool {
        self.replacements.contains_key(key)
    }
}

async fn existing_rows(client: &Client, map: &TableMap, keys: &[&str]) -> Result<Vec<(String, RowId)>, Error> {
    let keys: Vec<&str> = keys.iter().copied().filter(|key| map.matches(key)).collect();
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    let id: Vec<String> = map.key_columns().map(|name| format!("{}, held.{}", literal(name), quoted(name))).collect();
    let (id, table, typed_keys, is_same_row) = (id.join(", "), table(map), typed_keys(map), is_same_row(map));
    let query = format!(
        "SELECT came.key, pg_typeof(NULL::{table})::text, jsonb_build_object({id})::text
        FROM {table} AS held, {typed_keys} WHERE {is_same_row}"
    );
    let rows = client.query_typed(&query, &[(&keys, Type::TEXT_ARRAY)]).await?;
    let rows = rows.iter().map(|row| {
        let (table, id): (&str, String) = (row.try_get(1)?, row.try_get(2)?);
        Ok((row.try_get(0)?, RowId { qualified: format!("{table} {id}"), id }))
    });
    rows.collect()
}
