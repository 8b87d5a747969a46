//! Keeps `sink.expire_rows` in the database, which decides for the nodes that do not set it.
//!
//! A database without the record has it off, as earlier releases had by default. It is turned on with the first read-through
//! pattern that a database ever gets.

use quorate_engine::feature::UpgradeStage;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};

use super::schema::Relations;

const CREATE: &str = "CREATE TABLE quorate.settings (name text PRIMARY KEY, is_on boolean NOT NULL)";
const READ: &str = "SELECT is_on FROM quorate.settings WHERE name = 'expire_rows'";
const WRITE: &str =
    "INSERT INTO quorate.settings VALUES ('expire_rows', $1) ON CONFLICT (name) DO UPDATE SET is_on = $1";

/// Returns the recorded setting.
pub(super) async fn read(client: &Client, found: &Relations) -> Result<bool, Error> {
    if !found.has("settings") {
        return Ok(false);
    }
    client.query_typed_opt(READ, &[]).await?.map_or(Ok(false), |row| row.try_get(0))
}

/// Returns the setting in force, and records it. `found` is the schema before this transaction.
pub(super) async fn install(
    client: &Client,
    found: &Relations,
    configured: Option<bool>,
    upgrade: UpgradeStage,
) -> Result<bool, Error> {
    let recorded = read(client, found).await?;
    // The nodes of earlier releases would load the expired rows.
    let is_new = !found.has("read_through") && upgrade == UpgradeStage::Finalized;
    let expires_rows = configured.unwrap_or(recorded || is_new);
    if expires_rows != recorded {
        if !found.has("settings") {
            client.batch_execute(CREATE).await?;
        }
        client.execute_typed(WRITE, &[(&expires_rows, Type::BOOL)]).await?;
    }
    Ok(expires_rows)
}
