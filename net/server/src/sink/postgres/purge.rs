//! Deletes the rows of read-through keys that have expired under `sink.expire_rows`. Loads already take them for absent.
//!
//! A key whose new deadline is not stored yet loses nothing, because its write inserts the whole row.
//!
//! # Bounds
//! A step reads [`PAGE_LEN`] rows in the order of their keys, so it needs no index of its own. It skips locked rows.

use std::time::Duration;

use quorate_engine::time::Instant;
use tokio_postgres::Client;
use tokio_postgres::types::Type;

use super::read_through::{NO_SLOT, ReadThrough};
use super::{Error, describe};
use crate::io::clock;

const PAGE_LEN: usize = 4096;
/// The pause between two passes over the table.
const PAUSE: Duration = Duration::from_secs(60);
const BEGIN: &str = "BEGIN; SET LOCAL lock_timeout = 20; SET LOCAL statement_timeout = '2s';
    SET LOCAL idle_in_transaction_session_timeout = '60s'";
/// By the database's clock and by the cluster time, so that one wrong host deletes no live row.
const HAS_EXPIRED: &str = "ends_at < least(now(), to_timestamp($2 / 1e9))";

/// The position of one connection in the table.
#[derive(Debug, Default)]
pub(super) struct Purge {
    first_key: String,
    paused_at: Option<Instant>,
}

impl Purge {
    /// Purges a page if one is due. The maps must be installed. Fails only if the connection is lost.
    pub(super) async fn step(&mut self, client: &Client, keys: &ReadThrough, now_ns: i64) -> Result<(), Error> {
        if !keys.expires_rows(None) || self.paused_at.is_some_and(|at| clock::now().since(at) < PAUSE) {
            return Ok(());
        }
        if let Err(error) = self.purge_page(client, keys, now_ns).await {
            tracing::warn!(why = describe(&error), "cannot delete expired rows; this will be retried");
            self.paused_at = Some(clock::now());
            client.batch_execute("ROLLBACK").await?;
        }
        Ok(())
    }

    async fn purge_page(
        &mut self,
        client: &Client,
        keys: &ReadThrough,
        now_ns: i64,
    ) -> Result<(), tokio_postgres::Error> {
        client.batch_execute(BEGIN).await?;
        let page = format!(
            "SELECT key, ({HAS_EXPIRED}) IS TRUE FROM quorate.keys
            WHERE slot = {NO_SLOT} AND key >= $1 ORDER BY key LIMIT {PAGE_LEN}"
        );
        let rows = client.query_typed(&page, &[(&self.first_key, Type::TEXT), (&now_ns, Type::INT8)]).await?;
        let mut expired: Vec<&str> = Vec::new();
        for row in &rows {
            let key: &str = row.try_get(0)?;
            // A row from before its map stays, since its trigger would delete the user's row.
            if row.try_get::<_, bool>(1)? && keys.has(key) && keys.table_of(key).is_none() {
                expired.push(key);
            }
        }
        if !expired.is_empty() {
            let delete = format!(
                "DELETE FROM quorate.keys WHERE key = ANY(ARRAY(SELECT key FROM quorate.keys
                    WHERE key = ANY($1) AND {HAS_EXPIRED} FOR UPDATE SKIP LOCKED))"
            );
            client.execute_typed(&delete, &[(&expired, Type::TEXT_ARRAY), (&now_ns, Type::INT8)]).await?;
        }
        client.batch_execute("COMMIT").await?;
        *self = match rows.get(PAGE_LEN - 1) {
            Some(last) => Self { first_key: last.try_get(0)?, paused_at: None },
            None => Self { first_key: String::new(), paused_at: Some(clock::now()) },
        };
        Ok(())
    }
}
