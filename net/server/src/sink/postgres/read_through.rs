//! Which rows belong to read-through keys, and how they are loaded.
//!
//! Such a row is in the first mapped table that matches its key, or else in `quorate.keys` with the slot [`NO_SLOT`]. Full
//! copies and restores go by slot, so they pass it by without reading it, even at a node that lacks the setting. Rows from before
//! the setting have a slot, and [`ReadThrough::regex`] excludes them.

use std::collections::HashMap;
use std::time::Duration;

use quorate_engine::feature::UpgradeStage;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::GroupId;
use quorate_engine::machine::stored::{Stored, StoredValue};
use quorate_engine::slots::SlotRange;
use quorate_resp::glob;
use tokio::time::Instant;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};

use super::cached_table::CachedTable;
use super::schema::{FORMAT, READ_THROUGH_FORMAT, Relations};
use super::{Error, Session, decode_hash, expiry, signed, text};
use crate::config::table_map::TableMap;
use crate::io::clock;

pub(super) const NO_SLOT: i32 = -1;
/// The key with one character per byte, as globs see it.
pub(super) const KEY_BYTES: &str = "convert_from(convert_to(key, 'UTF8'), 'LATIN1')";

/// Precedes [`ReadThrough::load`], so that the transaction waits for no table and survives its errors. The costs of a batch
/// add up, so PostgreSQL might compile one whose lookups it would never compile alone.
pub(super) const BEGIN_TABLES: &str = "SET LOCAL lock_timeout = 2; SET LOCAL jit = off; SAVEPOINT loads";
/// How long loads rely on the description of a table. A migration may replace it with a view or a partitioned table.
const DESCRIBE_EVERY: Duration = Duration::from_secs(1);
/// How often loads try a locked table.
pub(in crate::sink) const LOCK_POLL_EVERY: Duration = Duration::from_millis(50);

const SELECT_KEYS: &str =
    "SELECT key, coalesce(convert_to(value, 'UTF8'), bytes), fields::text FROM quorate.keys WHERE key = ANY($1)";
const ENDS_AT_US: &str = "(SELECT (extract(epoch FROM ends_at) * 1000000)::bigint FROM quorate.keys k
    WHERE k.key = loaded.key AND isfinite(ends_at))";
const RECORD_PATTERNS: &str = "INSERT INTO quorate.read_through AS p
    SELECT DISTINCT pattern, regex, $3, pattern = ANY($4) FROM unnest($1, $2) AS r(pattern, regex) ORDER BY pattern
    ON CONFLICT (pattern) DO UPDATE SET wanted = $3, is_stored = p.is_stored OR excluded.is_stored WHERE p.wanted <> $3";
/// A query returns values until they exceed this.
const QUERY_BYTES: usize = 4 << 20;

/// The configuration of read-through.
#[derive(Clone, Debug, Default)]
pub(in crate::sink) struct CachedKeys {
    pub(in crate::sink) patterns: Vec<String>,
    /// The largest row that is loaded. A hash counts as its JSON text.
    pub(in crate::sink) bytes_max: usize,
    /// Whether rows of `quorate.keys` have the deadlines of their keys; `None` leaves that to the database.
    pub(in crate::sink) expires_rows: Option<bool>,
}

/// The read-through keys and their tables, as one connection has found them.
#[derive(Debug)]
pub(super) struct ReadThrough {
    patterns: Vec<String>,
    /// The settings of the sink, as in `quorate.groups`.
    wanted: String,
    /// The patterns that had a complete full copy under earlier settings.
    old_patterns: Vec<String>,
    bytes_max: usize,
    configured_expiry: Option<bool>,
    expires_rows: bool,
    regex: Option<String>,
    tables: Vec<CachedTable>,
    /// When a load last found each [table](Self::table_of) locked.
    locked_at: FlatMap<Option<usize>, Instant>,
}

/// What the database has under a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::sink) enum Found {
    Value(Stored),
    Nothing,
    /// The row cannot be loaded, for this reason.
    Unusable(String),
    /// The other rows have filled the reply, so this one needs another query.
    Postponed,
    /// Another transaction has locked its table.
    Locked,
}

impl ReadThrough {
    pub(super) fn new(keys: &CachedKeys, wanted: &str) -> Self {
        let CachedKeys { patterns, bytes_max, expires_rows } = keys.clone();
        let regex = (!patterns.is_empty()).then(|| regex_of(&patterns));
        Self {
            patterns,
            wanted: wanted.to_owned(),
            old_patterns: Vec::new(),
            bytes_max,
            configured_expiry: expires_rows,
            expires_rows: expires_rows == Some(true),
            regex,
            tables: Vec::new(),
            locked_at: FlatMap::new(),
        }
    }

    /// Reads the column types of the mapped tables. It must precede loads and writes.
    pub(super) async fn describe(&mut self, client: &Client, maps: &[TableMap]) -> Result<(), Error> {
        self.tables.clear();
        for map in maps.iter().filter(|_| !self.patterns.is_empty()) {
            self.tables.push(CachedTable::describe(client, map).await?);
        }
        Ok(())
    }

    /// Learns whether rows expire, without changing the database.
    pub(super) async fn read_expiry(&mut self, client: &Client, found: &Relations) -> Result<(), Error> {
        if self.configured_expiry.is_none() {
            self.expires_rows = expiry::read(client, found).await?;
        }
        Ok(())
    }

    /// Decides and records whether rows expire, in the transaction that installs the patterns.
    pub(super) async fn install_expiry(
        &mut self,
        client: &Client,
        found: &Relations,
        upgrade: UpgradeStage,
    ) -> Result<(), Error> {
        if !self.patterns.is_empty() {
            self.expires_rows = expiry::install(client, found, self.configured_expiry, upgrade).await?;
        }
        Ok(())
    }

    /// Fails if this node lacks a recorded pattern, because it would treat a miss as an absent row.
    pub(super) async fn check_patterns(&self, client: &Client) -> Result<(), Error> {
        let patterns: [(&(dyn ToSql + Sync), Type); 1] = [(&self.patterns, Type::TEXT_ARRAY)];
        let missing = "SELECT pattern FROM quorate.read_through WHERE pattern <> ALL($1) LIMIT 1";
        if let Some(row) = client.query_typed_opt(missing, &patterns).await? {
            return Err(Error::MissingPattern { pattern: row.try_get(0)? });
        }
        Ok(())
    }

    /// Records the patterns. Only the transaction of an accepted claim may: otherwise a cluster that has the wrong address would
    /// lock the owner out. It comes last there, because all nodes lock these rows.
    pub(super) async fn record(&self, client: &Client) -> Result<(), Error> {
        if self.patterns.is_empty() {
            return Ok(());
        }
        let regexes: Vec<String> = self.patterns.chunks(1).map(regex_of).collect();
        let values: [(&(dyn ToSql + Sync), Type); 4] = [
            (&self.patterns, Type::TEXT_ARRAY),
            (&regexes, Type::TEXT_ARRAY),
            (&self.wanted, Type::TEXT),
            (&self.old_patterns, Type::TEXT_ARRAY),
        ];
        client.execute_typed(RECORD_PATTERNS, &values).await?;
        Ok(())
    }

    pub(super) fn has(&self, key: &str) -> bool {
        glob::matches_any(&self.patterns, key.as_bytes())
    }

    /// Whether all keys of a map are read-through.
    pub(super) fn covers(&self, map: &TableMap) -> bool {
        map.is_within(&self.patterns)
    }

    /// Whether a key was read-through, and stored as such, before the settings last changed.
    pub(super) fn had(&self, key: &[u8]) -> bool {
        glob::matches_any(&self.old_patterns, key)
    }

    /// Returns the regular expression for the [`KEY_BYTES`] of read-through keys, if there are any.
    pub(super) fn regex(&self) -> Option<&str> {
        self.regex.as_deref()
    }

    pub(super) fn tables(&self) -> &[CachedTable] {
        &self.tables
    }

    /// Returns the index of the user's table that holds the truth about a key.
    pub(super) fn table_of(&self, key: &str) -> Option<usize> {
        self.tables.iter().position(|table| table.map.matches(key)).filter(|_| self.has(key))
    }

    /// Whether the rows of a [table](Self::table_of) expire with their keys.
    pub(super) fn expires_rows(&self, table: Option<usize>) -> bool {
        self.expires_rows && table.is_none()
    }

    /// Whether a value could not be loaded again for its size. `json` is the compact text of a hash.
    pub(super) fn is_too_large(&self, value: &StoredValue, json: Option<&str>) -> bool {
        let (StoredValue::Hash(fields), Some(json)) = (value, json) else { return false };
        // PostgreSQL prints a space after each colon and comma.
        json.len() + 2 * fields.len() > self.bytes_max
    }

    /// Looks keys up table by table. The result is in their order.
    pub(super) async fn load(&mut self, client: &Client, keys: &[&[u8]]) -> Result<Vec<Found>, Error> {
        let mut by_table: FlatMap<Option<usize>, Vec<&str>> = FlatMap::new();
        // A key that is not text has no row.
        for key in keys.iter().filter_map(|key| text(key)) {
            by_table.entry(self.table_of(key)).or_default().push(key);
        }
        let (mut found, mut failed) = (HashMap::new(), HashMap::new());
        for (table, mut keys) in by_table {
            if self.locked_at.get(&table).is_some_and(|at| at.elapsed() < LOCK_POLL_EVERY) {
                failed.extend(keys.iter().map(|key| (key.as_bytes().to_vec(), Found::Locked)));
                continue;
            }
            keys.sort_unstable();
            keys.dedup();
            let rows = match self.query(client, table, &keys).await {
                Ok(rows) => rows,
                Err(error) => {
                    let failure = self.recover(client, table, error).await?;
                    failed.extend(keys.iter().map(|key| (key.as_bytes().to_vec(), failure.clone())));
                    continue;
                }
            };
            for row in rows {
                found.insert(row.try_get::<_, String>(0)?.into_bytes(), decode(&row, self.bytes_max)?);
            }
        }
        // A key that occurs twice is loaded again.
        let mut take = |key: &[u8]| found.get_mut(key).map(|it| std::mem::replace(it, Found::Postponed));
        Ok(keys.iter().map(|key| take(key).or_else(|| failed.get(*key).cloned()).unwrap_or(Found::Nothing)).collect())
    }

    async fn query(
        &mut self,
        client: &Client,
        table: Option<usize>,
        keys: &[&str],
    ) -> Result<Vec<tokio_postgres::Row>, tokio_postgres::Error> {
        let query = match table.map(|table| &mut self.tables[table]) {
            Some(table) => {
                if clock::now().since(table.described_at) > DESCRIBE_EVERY {
                    *table = CachedTable::describe(client, &table.map).await?;
                }
                bounded(&table.select(client, keys).await?)
            }
            None => bounded(SELECT_KEYS),
        };
        let ends_at = if self.expires_rows(table) { ENDS_AT_US } else { "NULL::bigint" };
        let query = format!("SELECT *, {ends_at} FROM ({query}) AS loaded");
        client.query_typed(&query, &[(&keys, Type::TEXT_ARRAY), (&signed(self.bytes_max as u64), Type::INT8)]).await
    }

    /// Returns what the keys of a failed query get, or its error if the connection is lost.
    async fn recover(
        &mut self,
        client: &Client,
        table: Option<usize>,
        error: tokio_postgres::Error,
    ) -> Result<Found, Error> {
        if client.batch_execute("ROLLBACK TO loads").await.is_err() {
            Err(error.into())
        } else if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) {
            self.locked_at.insert(table, Instant::now());
            Ok(Found::Locked)
        } else {
            Ok(Found::Unusable(format!("its table cannot be read: {}", super::describe(&error))))
        }
    }
}

impl Session {
    /// Finds the patterns whose keys were all stored under earlier settings. A claim voids the old marks, so it
    /// [records](ReadThrough::record) the result.
    ///
    /// A pattern's `wanted` is the settings of the latest claim. It is stored once every slot has had a mark under those.
    pub(super) async fn find_old_patterns(&mut self) -> Result<(), Error> {
        if self.read_through.patterns.is_empty() {
            return Ok(());
        }
        let has_marks = self.has_all_marks("g.wanted = p.wanted").await?;
        let query =
            format!("SELECT pattern FROM quorate.read_through p WHERE is_stored OR (wanted <> $1 AND {has_marks})");
        let values: [(&(dyn ToSql + Sync), Type); 1] = [(&self.wanted, Type::TEXT)];
        let rows = self.in_transaction(async { Ok(self.client.query_typed(&query, &values).await?) }).await?;
        for row in rows {
            self.read_through.old_patterns.push(row.try_get(0)?);
        }
        Ok(())
    }

    /// Whether this node has patterns, and this database of another cluster has had none of them. No key is then a copy of its rows.
    ///
    /// This cluster's records of other slots do not count: an operator may have just taken those over.
    pub(super) async fn lacks_patterns(
        &self,
        group: GroupId,
        overlapping: &[(GroupId, SlotRange)],
    ) -> Result<bool, Error> {
        if self.read_through.patterns.is_empty() || !self.read_through.old_patterns.is_empty() {
            return Ok(false);
        }
        let query = "SELECT EXISTS (SELECT FROM quorate.groups
            WHERE term > 0 AND wanted = $1 AND (history <> $2 OR grp = ANY($3)))";
        let groups: Vec<i64> =
            overlapping.iter().map(|(other, _)| *other).chain([group]).map(|group| i64::from(group.0)).collect();
        let values: [(&(dyn ToSql + Sync), Type); 3] =
            [(&self.wanted, Type::TEXT), (&self.history, Type::INT8), (&groups, Type::INT8_ARRAY)];
        let has_same_settings: bool = self.client.query_typed_one(query, &values).await?.try_get(0)?;
        Ok(!has_same_settings)
    }

    /// Whether these slots have only read-through rows, so that a loss leaves nothing to restore or to delete.
    pub(super) async fn is_only_cache(&self, slots: SlotRange) -> Result<bool, Error> {
        let Some(regex) = self.read_through.regex() else { return Ok(false) };
        let query =
            format!("SELECT NOT EXISTS (SELECT FROM quorate.keys WHERE slot BETWEEN $1 AND $2 AND {KEY_BYTES} !~ $3)");
        let [first, last] = [slots.first, slots.last].map(|slot| i32::from(slot.0));
        let values: [(&(dyn ToSql + Sync), Type); 3] =
            [(&first, Type::INT4), (&last, Type::INT4), (&regex, Type::TEXT)];
        Ok(self.client.query_typed_one(&query, &values).await?.try_get(0)?)
    }
}

fn regex_of(patterns: &[String]) -> String {
    let branches: Vec<String> = patterns.iter().map(|pattern| glob::to_regex(pattern.as_bytes())).collect();
    format!("^(?:{})$", branches.join("|"))
}

/// Returns the statements that create the table of patterns, and the trigger that keeps the format in step with it.
///
/// When an operator deletes a pattern, its rows lose their slots. Otherwise a full copy would delete those from before the
/// setting, and their mapped rows with them. They may be stale, so the maps must not see that update.
pub(super) fn patterns_table() -> String {
    format!(
        "CREATE TABLE quorate.read_through (pattern text PRIMARY KEY, regex text NOT NULL, wanted text NOT NULL,
            is_stored boolean NOT NULL DEFAULT false);
        CREATE TABLE IF NOT EXISTS quorate.format AS SELECT {FORMAT} AS version;
        CREATE OR REPLACE FUNCTION quorate.follow_patterns() RETURNS trigger LANGUAGE plpgsql AS $$
        DECLARE map name; maps name[] := ARRAY(SELECT tgname FROM pg_trigger
            WHERE tgrelid = 'quorate.keys'::regclass AND tgname ~ '^map_[0-9]+_update$');
        BEGIN
            IF TG_OP = 'DELETE' THEN
                FOREACH map IN ARRAY maps LOOP EXECUTE format('ALTER TABLE quorate.keys DISABLE TRIGGER %I', map); END LOOP;
                UPDATE quorate.keys SET slot = {NO_SLOT} WHERE slot >= 0 AND {KEY_BYTES} ~ old.regex COLLATE \"C\";
                FOREACH map IN ARRAY maps LOOP EXECUTE format('ALTER TABLE quorate.keys ENABLE TRIGGER %I', map); END LOOP;
            ELSIF TG_OP <> 'INSERT' THEN
                RAISE 'use DELETE to give up a read-through pattern';
            END IF;
            UPDATE quorate.format
                SET version = CASE WHEN EXISTS (SELECT FROM quorate.read_through) THEN {READ_THROUGH_FORMAT} ELSE {FORMAT} END;
            RETURN NULL;
        END $$;
        CREATE TRIGGER follow AFTER INSERT OR DELETE ON quorate.read_through
            FOR EACH ROW EXECUTE FUNCTION quorate.follow_patterns();
        CREATE TRIGGER refuse BEFORE UPDATE OF pattern, regex OR TRUNCATE ON quorate.read_through
            EXECUTE FUNCTION quorate.follow_patterns()"
    )
}

/// Wraps a query for keys, strings and hashes, so that it sends no value above `$2` bytes and few beyond [`QUERY_BYTES`].
fn bounded(select: &str) -> String {
    format!(
        "SELECT key, size, is_sent, CASE WHEN is_sent THEN string END, CASE WHEN is_sent THEN fields END
        FROM (SELECT *, size <= $2
                AND sum(size) FILTER (WHERE size <= $2) OVER (ROWS UNBOUNDED PRECEDING) - size < {QUERY_BYTES} AS is_sent
            FROM (SELECT *, coalesce(octet_length(string), octet_length(fields))::bigint AS size
                FROM ({select} OFFSET 0) AS found(key, string, fields)) AS sized WHERE size IS NOT NULL) AS judged"
    )
}

fn decode(row: &tokio_postgres::Row, bytes_max: usize) -> Result<Found, Error> {
    let (size, is_sent): (i64, bool) = (row.try_get(1)?, row.try_get(2)?);
    let (string, fields): (Option<Vec<u8>>, Option<&str>) = (row.try_get(3)?, row.try_get(4)?);
    let ends_at_ns = row.try_get::<_, Option<i64>>(5)?.map(|us| us.saturating_mul(1000));
    Ok(match string.map(StoredValue::Text).or_else(|| decode_hash(fields?)) {
        Some(value) => Found::Value(Stored { value, ends_at_ns }),
        None if is_sent => {
            Found::Unusable(String::from("its fields are not a JSON object with members; correct the row"))
        }
        None if size <= signed(bytes_max as u64) => Found::Postponed,
        None => Found::Unusable(format!("the row has {size} bytes; raise limits.value_max")),
    })
}
