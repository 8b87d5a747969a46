//! Checks the format of the `quorate` schema and creates what is missing.
//!
//! `IF NOT EXISTS` takes locks and checks privileges even when the object exists. The catalogue is read first, so a
//! reconnect runs no DDL.

use quorate_engine::feature::UpgradeStage;
use tokio_postgres::Client;

use crate::config::table_map::TableMap;

use super::cached_table::FUNCTIONS;
use super::ownership::OwnedTables;
use super::read_through::{ReadThrough, patterns_table};
use super::tables::Form;
use super::{Error, tables, write_sets};

/// The layout that this release reads and writes. A schema without `quorate.format` has format 1.
pub(super) const FORMAT: i32 = 1;
/// The format while some keys are read-through. Earlier releases would mirror them, and so overwrite and delete their rows.
pub(super) const READ_THROUGH_FORMAT: i32 = 2;

/// Serializes setup across nodes. The number is "Quorate" in ASCII.
pub(super) const LOCK: &str = "SELECT pg_advisory_xact_lock(x'51756f72617465'::bigint)";
/// Returns no row without the schema, and one NULL if it is empty.
const RELATIONS: &str = "SELECT relname::text FROM pg_namespace n LEFT JOIN pg_class ON relnamespace = n.oid
    WHERE nspname = 'quorate'";

/// Returns the SQL condition that a table of the schema exists in the statement's snapshot. `to_regclass` reads the session's
/// catalogue cache instead, and can miss a table that another node has just committed.
macro_rules! has_table {
    ($name:literal) => {
        concat!(
            "EXISTS (SELECT FROM pg_class WHERE relname = '",
            $name,
            "' AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = 'quorate'))"
        )
    };
}
pub(super) use has_table;

/// `quorate.format` has no key, and a published table needs a replica identity to be updated.
const LACKS_IDENTITY: &str = "SELECT FROM pg_class WHERE relname = 'format' AND relreplident = 'd'
    AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = 'quorate') AND pg_has_role(relowner, 'USAGE')";
/// A reader such as `pg_dump` must not hold up the sink, so this may be left to the next connection.
const ADD_IDENTITY: &str = "DO $$ DECLARE wait text := current_setting('lock_timeout'); BEGIN
        SET LOCAL lock_timeout = 250;
        ALTER TABLE quorate.format REPLICA IDENTITY FULL;
        PERFORM set_config('lock_timeout', wait, true);
    EXCEPTION WHEN lock_not_available THEN NULL; END $$";

const OBJECTS: [(&str, &str); 4] = [
    (
        "groups",
        "CREATE TABLE quorate.groups (
            grp      bigint  PRIMARY KEY,
            history  bigint  NOT NULL,
            wanted   text    NOT NULL,
            loss_gen bigint  NOT NULL,
            epoch    bigint  NOT NULL,
            term     bigint  NOT NULL,
            through  bigint,
            latest   bigint  NOT NULL
        )",
    ),
    (
        "keys",
        "CREATE TABLE quorate.keys (
            key      text COLLATE \"C\" PRIMARY KEY,
            value    text,          -- a string
            bytes    bytea,         -- a string that is not text
            fields   jsonb,         -- a hash
            ends_at  timestamptz,
            slot     integer NOT NULL,
            history  bigint  NOT NULL,
            loss_gen bigint  NOT NULL,
            at       bigint  NOT NULL
        );
        UPDATE quorate.groups SET through = NULL -- marks of a dropped table are void",
    ),
    ("keys_slot", "CREATE INDEX keys_slot ON quorate.keys (slot, key)"),
    ("maps", "CREATE TABLE quorate.maps (place integer PRIMARY KEY, map text NOT NULL)"),
];

/// The tables and indexes of the schema, as [`RELATIONS`] returns them.
pub(super) struct Relations(Vec<tokio_postgres::Row>);

impl Relations {
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|row| row.get::<_, Option<&str>>(0) == Some(name))
    }
}

/// Fails if this node must not use the database.
pub(super) async fn check(client: &Client, read_through: &ReadThrough) -> Result<Relations, Error> {
    let found = Relations(client.query_typed(RELATIONS, &[]).await?);
    if found.has("format") {
        let query = concat!("SELECT max(version), ", has_table!("read_through"), " FROM quorate.format");
        let row = client.query_typed_one(query, &[]).await?;
        match row.try_get(0).map_err(|_| Error::Unreadable { table: "format" })? {
            FORMAT => {}
            READ_THROUGH_FORMAT if row.try_get(1)? => {}
            found => return Err(Error::Format { found }),
        }
    }
    if found.has("read_through") {
        read_through.check_patterns(client).await?;
    }
    Ok(found)
}

/// Creates the tables in which claims are decided. A database that has an owner has them all. Runs inside a transaction.
pub(super) async fn prepare_claims(client: &Client, read_through: &ReadThrough) -> Result<Relations, Error> {
    client.batch_execute(LOCK).await?;
    let found = check(client, read_through).await?;
    if found.0.is_empty() {
        client.batch_execute("CREATE SCHEMA quorate").await?;
    }
    if !found.has("format") && !found.has("groups") {
        client.batch_execute(&format!("CREATE TABLE quorate.format AS SELECT {FORMAT} AS version")).await?;
    }
    for (_, create) in OBJECTS.iter().filter(|(name, _)| !found.has(name)) {
        client.batch_execute(create).await?;
    }
    Ok(found)
}

/// Creates what depends on the settings. Runs inside a transaction of the database's owner, under [`LOCK`].
pub(super) async fn install(
    client: &Client,
    maps: &[TableMap],
    (others, upgrade): (tables::OtherMaps, UpgradeStage),
    read_through: &mut ReadThrough,
) -> Result<(), Error> {
    let found = check(client, read_through).await?;
    read_through.install_expiry(client, &found, upgrade).await?;
    let patterns = format!("{}; {FUNCTIONS}", patterns_table());
    let objects = [("read_through", patterns.as_str()), ("write_sets", write_sets::CREATE)];
    for (_, create) in objects.iter().filter(|(name, _)| read_through.regex().is_some() && !found.has(name)) {
        client.batch_execute(create).await?;
    }
    if client.query_typed_opt(LACKS_IDENTITY, &[]).await?.is_some() {
        client.batch_execute(ADD_IDENTITY).await?;
    }
    let owned = OwnedTables::install(client, maps, read_through).await?;
    let unowned = maps.iter().map(|map| owned.lacks(map, read_through));
    let forms: Vec<Form> = unowned.map(|unowned| Form { unowned, upgrade }).collect();
    tables::set_up(client, maps, &forms, others).await?;
    if found.has("filled_maps") {
        client.batch_execute("DELETE FROM quorate.filled_maps WHERE map NOT IN (SELECT map FROM quorate.maps)").await?;
    } else if !maps.is_empty() {
        client.batch_execute("CREATE TABLE quorate.filled_maps (map text PRIMARY KEY)").await?;
        client.batch_execute(FUNCTIONS).await?;
    }
    Ok(())
}
