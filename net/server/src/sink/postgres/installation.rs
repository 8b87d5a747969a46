//! The table maps of one connection: whether their triggers and statements are current, and which tables have had a full copy.
//!
//! They are installed in the transaction of an accepted claim, so a cluster with the wrong address changes nothing. Every later
//! transaction compares the catalogue after its writes, when it holds the locks that keep `ALTER TABLE` out. If a column or a
//! trigger has changed, it is rolled back, and the next attempt installs them again.

use std::collections::BTreeMap;

use quorate_engine::ids::GroupId;
use quorate_engine::sink::Rewrite;
use quorate_engine::slots::SlotRange;
use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

use super::read_through::ReadThrough;
use super::{Error, column, schema, tables};
use crate::config::table_map::TableMap;

const CATALOGUE: &str = "SELECT
    ARRAY(SELECT attname || ' ' || atttypid FROM pg_attribute
        WHERE attrelid = ANY(ARRAY(SELECT to_regclass(unnest($1))::oid)) ORDER BY attrelid, attnum)::text,
    ARRAY(SELECT (SELECT p.xmin::text FROM pg_proc p WHERE p.oid = tgfoid) FROM pg_trigger
        WHERE tgrelid = 'quorate.keys'::regclass ORDER BY tgname)::text";
/// A mark says that every row was written under the settings in `wanted`.
const FILLED: &str = "SELECT array_to_string(ARRAY(SELECT n - 1 FROM unnest($1) WITH ORDINALITY AS m(map, n)
    WHERE NOT EXISTS (SELECT FROM quorate.keys WHERE slot BETWEEN $3 AND $4)
        OR (SELECT bool_and(through IS NOT NULL AND strpos(wanted, '; ' || map) > 0)
            FROM quorate.groups WHERE grp = ANY($2) AND term > 0)), ',')";

#[derive(Debug)]
pub(super) struct Installation {
    maps: Vec<TableMap>,
    /// What the statements and triggers were made for.
    catalogue: Option<Catalogue>,
    is_committed: bool,
    all_places: String,
    /// For each group that is copied in full, the places of the maps that had its rows before.
    filled: BTreeMap<GroupId, String>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Catalogue {
    columns: String,
    triggers: String,
}

impl Installation {
    pub(super) fn new(maps: &[TableMap]) -> Self {
        let all_places = (0..maps.len()).map(|place| place.to_string()).collect::<Vec<_>>().join(",");
        Self { maps: maps.to_vec(), catalogue: None, is_committed: false, all_places, filled: BTreeMap::new() }
    }

    /// Creates what the settings need, unless that is done. The transaction has had a claim or a batch accepted.
    pub(super) async fn install(&mut self, client: &Client, read_through: &mut ReadThrough) -> Result<(), Error> {
        if !self.is_committed {
            let columns = self.read_catalogue(client).await?.columns;
            schema::install(client, &self.maps, read_through).await?;
            read_through.describe(client, &self.maps).await?;
            self.catalogue = Some(Catalogue { columns, ..self.read_catalogue(client).await? });
        }
        Ok(())
    }

    /// Fails if the writes of this transaction have met other columns or triggers than they were made for.
    pub(super) async fn verify(&mut self, client: &Client) -> Result<(), Error> {
        if self.catalogue == Some(self.read_catalogue(client).await?) {
            return Ok(());
        }
        self.is_committed = false;
        Err(Error::Altered)
    }

    pub(super) fn on_commit(&mut self) {
        self.is_committed = self.catalogue.is_some();
    }

    pub(super) fn on_rollback(&mut self) {
        self.catalogue.take_if(|_| !self.is_committed);
    }

    /// Finds the tables that a group's full copy need not fill, before its claim replaces the records that tell.
    pub(super) async fn find_filled(
        &mut self,
        client: &Client,
        group: GroupId,
        slots: SlotRange,
        overlapping: &[(GroupId, SlotRange)],
    ) -> Result<(), Error> {
        if self.maps.is_empty() {
            return Ok(());
        }
        let mut groups = column(overlapping, |(other, _)| i64::from(other.0));
        groups.push(group.0.into());
        let values: [(&(dyn ToSql + Sync), Type); 4] = [
            (&column(&self.maps, ToString::to_string), Type::TEXT_ARRAY),
            (&groups, Type::INT8_ARRAY),
            (&i32::from(slots.first.0), Type::INT4),
            (&i32::from(slots.last.0), Type::INT4),
        ];
        self.filled.insert(group, client.query_typed_one(FILLED, &values).await?.try_get(0)?);
        Ok(())
    }

    /// Returns the places of the maps that get only the changed columns of a row, separated by commas.
    pub(super) fn filled(&self, group: GroupId, rewrite: Rewrite) -> &str {
        match rewrite {
            Rewrite::None => &self.all_places,
            Rewrite::NewTables => self.filled.get(&group).map_or("", String::as_str),
            Rewrite::All => "",
        }
    }

    async fn read_catalogue(&self, client: &Client) -> Result<Catalogue, Error> {
        if self.maps.is_empty() {
            return Ok(Catalogue::default());
        }
        let row = client.query_typed_one(CATALOGUE, &[(&column(&self.maps, tables::table), Type::TEXT_ARRAY)]).await?;
        Ok(Catalogue { columns: row.try_get(0)?, triggers: row.try_get(1)? })
    }
}
