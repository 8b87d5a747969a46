//! The table maps of one connection: whether their triggers and statements are current, and which tables have had a full copy.
//!
//! They are installed in the transaction of an accepted claim, so a cluster with the wrong address changes nothing. Every later
//! transaction compares the catalogue after its writes, when it holds the locks that keep `ALTER TABLE` out. If a column or a
//! trigger has changed, it is rolled back, and the next attempt installs them again.

use quorate_engine::feature::UpgradeStage;
use quorate_engine::sink::Rewrite;
use tokio_postgres::Client;
use tokio_postgres::types::Type;

use super::read_through::ReadThrough;
use super::tables::OtherMaps;
use super::{Error, column, schema, tables};
use crate::config::table_map::TableMap;

const CATALOGUE: &str = concat!("SELECT
    ARRAY(SELECT concat_ws(' ', attname, atttypid, attnotnull, attgenerated, attidentity, relkind, relhassubclass,
            has_column_privilege(attrelid, attnum, 'INSERT'),
            (SELECT pg_get_expr(adbin, 0) FROM pg_attrdef WHERE adrelid = attrelid AND adnum = attnum AND attgenerated = ''))
        FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
        WHERE attrelid = ANY(ARRAY(SELECT ", tables::table_oid!("name"), " FROM unnest($1) AS t(name))) ORDER BY attrelid, attnum)::text,
    ARRAY(SELECT (SELECT p.xmin::text FROM pg_proc p WHERE p.oid = tgfoid) FROM pg_trigger
        WHERE tgrelid = 'quorate.keys'::regclass ORDER BY tgname)::text");
const FILLED: &str =
    "SELECT array_to_string(ARRAY(SELECT place FROM quorate.maps JOIN quorate.filled_maps USING (map)), ',')";
/// Whether the record `g` was written under settings with the map `m`.
pub(super) const HAS_MAP: &str = "strpos(g.wanted, '; ' || m.map) > 0";

#[derive(Debug)]
pub(super) struct Installation {
    configured: Vec<TableMap>,
    /// The same, [resolved](tables::resolve) once they are installed.
    maps: Vec<TableMap>,
    /// What the statements and triggers were made for.
    catalogue: Option<Catalogue>,
    is_committed: bool,
    others: OtherMaps,
    upgrade: UpgradeStage,
    /// The places of the maps that a full copy need not fill.
    filled: String,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Catalogue {
    columns: String,
    triggers: String,
}

impl Installation {
    pub(super) fn new(maps: &[TableMap]) -> Self {
        Self {
            configured: maps.to_vec(),
            maps: maps.to_vec(),
            catalogue: None,
            is_committed: false,
            others: OtherMaps::Replace,
            upgrade: UpgradeStage::Pending,
            filled: String::new(),
        }
    }

    pub(super) fn maps(&self) -> &[TableMap] {
        &self.maps
    }

    pub(super) fn is_committed(&self) -> bool {
        self.is_committed
    }

    /// Has the triggers installed again if the cluster's feature version has risen.
    pub(super) fn advance_upgrade(&mut self, upgrade: UpgradeStage) {
        if upgrade > self.upgrade {
            (self.upgrade, self.is_committed, self.catalogue) = (upgrade, false, None);
        }
    }

    /// Takes the lock for [`Self::install`]. Waiting for it after a read of `quorate.keys` would deadlock with its holder's DDL.
    pub(super) async fn lock(&self, client: &Client) -> Result<(), Error> {
        if !self.is_committed {
            client.batch_execute(schema::LOCK).await?;
        }
        Ok(())
    }

    /// Creates what the settings need, unless that is done. The transaction has had a claim or a batch accepted.
    pub(super) async fn install(&mut self, client: &Client, read_through: &mut ReadThrough) -> Result<(), Error> {
        if !self.is_committed {
            let columns = self.read_catalogue(client).await?.columns;
            schema::install(client, &self.configured, (self.others, self.upgrade), read_through).await?;
            for (map, configured) in self.maps.iter_mut().zip(&self.configured) {
                *map = tables::resolve(client, configured).await?;
            }
            read_through.describe(client, &self.maps).await?;
            // A row that a full copy has left over may come without another call of `find_filled`.
            self.read_filled(client).await?;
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
        if self.is_committed {
            self.others = OtherMaps::Keep;
        }
    }

    pub(super) fn on_rollback(&mut self) {
        self.catalogue.take_if(|_| !self.is_committed);
    }

    /// Records the maps whose tables have had all keys, before a claim voids the marks that tell. `has_marks` is the condition
    /// that every slot has one that [`HAS_MAP`].
    pub(super) async fn find_filled(&mut self, client: &Client, has_marks: &str) -> Result<(), Error> {
        if !self.maps.is_empty() {
            let record = format!(
                "INSERT INTO quorate.filled_maps SELECT map FROM (SELECT map FROM quorate.maps EXCEPT TABLE quorate.filled_maps) m
                WHERE NOT EXISTS (SELECT FROM quorate.keys) OR {has_marks} ORDER BY map ON CONFLICT DO NOTHING"
            );
            client.batch_execute(&record).await?;
        }
        self.read_filled(client).await
    }

    async fn read_filled(&mut self, client: &Client) -> Result<(), Error> {
        if !self.maps.is_empty() {
            self.filled = client.query_typed_one(FILLED, &[]).await?.try_get(0)?;
        }
        Ok(())
    }

    /// Returns the places of the maps that get only the changed columns of a row, separated by commas.
    pub(super) fn filled(&self, rewrite: Rewrite) -> &str {
        match rewrite {
            Rewrite::None => "all",
            Rewrite::NewTables => &self.filled,
            Rewrite::All => "",
        }
    }

    async fn read_catalogue(&self, client: &Client) -> Result<Catalogue, Error> {
        if self.maps.is_empty() {
            return Ok(Catalogue::default());
        }
        let names = column(&self.configured, tables::table);
        let row = client.query_typed_one(CATALOGUE, &[(&names, Type::TEXT_ARRAY)]).await?;
        Ok(Catalogue { columns: row.try_get(0)?, triggers: row.try_get(1)? })
    }
}
