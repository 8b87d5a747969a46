//! Decides which of the user's tables may mirror keys. A mirrored key overwrites and deletes its row without having read it.
//!
//! `quorate.owned_tables` lists them: those that had no rows, those whose map ends in `owned`, and those that an earlier release
//! has mirrored. The triggers of any other table ask again at each write, so they change no row even if a node accepts its key.

use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};

use super::read_through::{KEY_BYTES, ReadThrough};
use super::schema::has_table;
use super::tables::{self, literal};
use crate::config::table_map::TableMap;

/// The SQLSTATE of a write to a table that is not owned. Its class makes the row wait for a repair.
pub(super) const NOT_OWNED_CODE: &str = "42Q01";
pub(super) const NOT_OWNED: &str = "the table has rows that Quorate did not write, which a mirror would overwrite and delete; \
    list the keys in sink.read_through, or give the rows up by ending the map with `owned`";

const CREATE: &str = "CREATE TABLE quorate.owned_tables (name text PRIMARY KEY)";
const EXISTS: &str = concat!("SELECT ", has_table!("owned_tables"));
const ADD: &str = "INSERT INTO quorate.owned_tables SELECT unnest($1) ON CONFLICT DO NOTHING";
/// The settings of the latest claims name their patterns, even those that an operator has deleted since.
const IN_USE: &str = "SELECT ARRAY(SELECT map FROM quorate.maps),
    ARRAY(SELECT DISTINCT unnest((string_to_array(wanted, '; read through '))[2:]) FROM quorate.groups WHERE term > 0)";

/// The names of the owned tables.
#[derive(Debug)]
pub(super) struct OwnedTables {
    names: Vec<String>,
    is_stored: bool,
}

/// The SQL that decides on a table which is not owned yet.
#[derive(Debug)]
pub(super) struct Unowned {
    /// The condition that the table has been recorded as owned since.
    pub(super) is_owned: String,
    /// The condition that it has not, and has rows which the map would put at risk.
    pub(super) is_foreign: String,
    /// The statement that records it.
    pub(super) record: String,
    has_rows: String,
}

impl OwnedTables {
    pub(super) async fn read(client: &Client) -> Result<Self, Error> {
        if client.query_typed_one(EXISTS, &[]).await?.try_get(0)? {
            let names = client.query_typed_one("SELECT ARRAY(TABLE quorate.owned_tables)", &[]).await?.try_get(0)?;
            return Ok(Self { names, is_stored: true });
        }
        let row = client.query_typed_one(IN_USE, &[]).await?;
        let (maps, patterns): (Vec<&str>, Vec<String>) = (row.try_get(0)?, row.try_get(1)?);
        let mirrored = maps.into_iter().filter_map(TableMap::parse).filter(|map| !map.is_within(&patterns));
        Ok(Self { names: mirrored.map(|map| name_of(&map)).collect(), is_stored: false })
    }

    /// Brings the record up to date with the maps, before they are installed.
    pub(super) async fn install(client: &Client, maps: &[TableMap], keys: &ReadThrough) -> Result<Self, Error> {
        let before = Self::read(client).await?;
        if maps.is_empty() && (before.is_stored || before.names.is_empty()) {
            return Ok(before);
        } else if !before.is_stored {
            client.batch_execute(CREATE).await?;
        }
        let (cached, mirrored): (Vec<&TableMap>, Vec<&TableMap>) = maps.iter().partition(|map| keys.covers(map));
        let mut added: Vec<String> = mirrored.iter().filter(|map| map.is_owner).map(|map| name_of(map)).collect();
        added.extend(before.names.iter().filter(|_| !before.is_stored).cloned());
        client.execute_typed(ADD, &[(&added, Type::TEXT_ARRAY)]).await?;
        // Other programs may fill a table while its keys are read-through.
        let mut shared: Vec<String> = cached.into_iter().map(name_of).collect();
        shared.retain(|name| mirrored.iter().all(|map| name_of(map) != *name));
        let remove = "DELETE FROM quorate.owned_tables WHERE name = ANY($1)";
        client.execute_typed(remove, &[(&shared, Type::TEXT_ARRAY)]).await?;
        for Unowned { has_rows, record, .. } in mirrored.into_iter().filter_map(|map| before.lacks(map, keys)) {
            // A table that is missing or forbidden is left to its triggers.
            let block = format!(
                "BEGIN IF NOT {has_rows} THEN {record}; END IF; EXCEPTION WHEN syntax_error_or_access_rule_violation
                    OR invalid_schema_name OR feature_not_supported OR object_not_in_prerequisite_state THEN NULL; END"
            );
            client.batch_execute(&format!("DO {}", literal(&block))).await?;
        }
        Self::read(client).await
    }

    /// Returns how to decide on the table of a map, unless it is owned or mirrors no key.
    pub(super) fn lacks(&self, map: &TableMap, keys: &ReadThrough) -> Option<Unowned> {
        let name = name_of(map);
        if map.is_owner || keys.covers(map) || self.names.contains(&name) {
            return None;
        }
        let (table, name) = (tables::table(map), literal(&name));
        let has_rows = match keys.regex() {
            Some(regex) => format!(
                "EXISTS (SELECT FROM (SELECT {} AS key FROM {table} AS held) AS held WHERE {KEY_BYTES} !~ {})",
                tables::printed(map, "held"),
                literal(regex)
            ),
            None => format!("EXISTS (SELECT FROM {table})"),
        };
        let is_owned = format!("EXISTS (SELECT FROM quorate.owned_tables WHERE name = {name})");
        // Both parts see the same snapshot, so the first row of another node does not count as foreign.
        let is_foreign = if self.is_stored { format!("(NOT {is_owned} AND {has_rows})") } else { has_rows.clone() };
        let record = format!("INSERT INTO quorate.owned_tables VALUES ({name}) ON CONFLICT DO NOTHING");
        Some(Unowned { is_owned, is_foreign, record, has_rows })
    }
}

fn name_of(map: &TableMap) -> String {
    map.table.join(".")
}
