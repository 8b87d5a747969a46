//! `quorate.set_aside`: the keys whose rows are locked or forbidden, or whose tables no longer fit. The first creates the table.
//!
//! The engine takes such a row as refused, so the mark passes it. The same transaction records its key here, and whichever
//! node has claimed its slot writes it again until it is stored. The [`Rewrite`] of a full copy is recorded with it.
//!
//! # Bounds
//! One row per key. A poll offers few keys while none is stored, and up to [`OFFERED_MAX`].

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::time::Duration;

use quorate_engine::ids::{CpuId, GroupId};
use quorate_engine::sink::{Answer, BLOCKED, Guard, LISTED_MAX, Question, Rewrite, SET_ASIDE};
use quorate_engine::slots::{SlotRange, slot_of};
use quorate_engine::time::Instant;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error};

use super::dependencies::{CASCADES, REPLACES};
use super::{column, schema, signed, tables};
use crate::config::table_map::TableMap;
use crate::io::clock;
use crate::sink::{RefusedRow, Request, Retries};

const EXISTS: &str = concat!("SELECT ", schema::has_table!("set_aside"));
/// A key may be too long for an index.
const CREATE: &str = "CREATE TABLE IF NOT EXISTS quorate.set_aside (digest bytea PRIMARY KEY, key bytea NOT NULL,
    slot integer NOT NULL, pinned_in bigint, is_blocked boolean NOT NULL, why text NOT NULL, rewrite smallint NOT NULL)";
const PUT: &str = "INSERT INTO quorate.set_aside SELECT sha256(key), *
    FROM unnest($1, $2, $3, $4, $5, $6) AS r(key, slot, pinned_in, is_blocked, why, rewrite)
    WHERE true = ANY($4) OR EXISTS (SELECT FROM quorate.set_aside s WHERE s.is_blocked) ON CONFLICT DO NOTHING";
const DELETE: &str = "DELETE FROM quorate.set_aside WHERE digest = ANY(ARRAY(SELECT sha256(unnest($1))))";
const REWRITES: &str = "SELECT key, rewrite FROM quorate.set_aside
    WHERE digest = ANY(ARRAY(SELECT sha256(unnest($1)))) AND rewrite > 0";
/// A full copy writes every key, and a new leader every pinned one.
const FORGET: &str = "DELETE FROM quorate.set_aside WHERE slot BETWEEN $1 AND $2 AND ($3 OR pinned_in <> $4)";
const INHERIT: &str = "SELECT key FROM quorate.set_aside WHERE slot BETWEEN $1 AND $2 LIMIT $3";
const POLL: &str = "SELECT place, key, why, count(*) OVER ()
    FROM unnest($1, $2, $3, $4) WITH ORDINALITY AS c(grp, term, a, b, place) JOIN quorate.groups USING (grp, term)
        CROSS JOIN generate_series(a, b) AS s(slot) JOIN quorate.set_aside USING (slot) ORDER BY random() LIMIT $5";
const LIST: &str = "SELECT encode(key, 'escape'), count(*) OVER () FROM quorate.set_aside
    WHERE slot BETWEEN $1 AND $2 ORDER BY key LIMIT 100";
const CHILDREN: &str = concat!(
    "SELECT key FROM quorate.set_aside WHERE is_blocked AND EXISTS (SELECT FROM pg_constraint
    WHERE confdeltype = 'c' AND conrelid = ANY(ARRAY(SELECT ",
    tables::table_oid!("name"),
    " FROM unnest($1) AS t(name)))) LIMIT $2"
);

const OFFERED_MIN: u64 = 64;
const OFFERED_MAX: u64 = 16 << 10;
/// How long waits stay short after one has timed out.
const CONTENDED_FOR: Duration = Duration::from_secs(5);
const SHORT_WAIT: &str = "SET LOCAL lock_timeout = 20";
const LONG_WAIT: &str = "SET LOCAL lock_timeout = 250";

/// What one connection knows about the table.
#[derive(Debug, Default)]
pub(super) struct SetAside {
    claims: Vec<Claim>,
    /// False if the claimed slots are known to have none.
    may_have_keys: bool,
    /// The keys of the last poll.
    offered: HashSet<Vec<u8>>,
    /// Keys that have left the table since then.
    stored_count: u64,
    /// The recorded rewrites of the keys in the current transaction.
    rewrites: HashMap<Vec<u8>, Rewrite>,
    timed_out_at: Cell<Option<Instant>>,
    /// When each of up to [`OFFERED_MAX`] keys was last tried in vain.
    blocked_at: RefCell<HashMap<String, Instant>>,
}

#[derive(Debug)]
struct Claim {
    cpu: CpuId,
    group: GroupId,
    slots: SlotRange,
    term: u64,
}

impl SetAside {
    /// Takes over the keys of the slots that a transaction claims, and returns up to [`LISTED_MAX`] for each claim.
    pub(super) async fn claim(
        &mut self,
        client: &Client,
        requests: &[Request],
        answers: &[Answer],
    ) -> Result<Vec<RefusedRow>, Error> {
        let mut inherited = Vec::new();
        let has_table = exists(client).await?;
        self.may_have_keys = has_table;
        for (index, (Request { cpu, ask, .. }, answer)) in requests.iter().zip(answers).enumerate() {
            let (&Question::Claim { slots, .. }, &Answer::Claimed { term, mark }) = (&ask.what, answer) else {
                continue;
            };
            self.claims.retain(|claim| claim.group != ask.group);
            self.claims.push(Claim { cpu: *cpu, group: ask.group, slots, term });
            if has_table && mark.is_some() {
                let values: [(&(dyn ToSql + Sync), Type); 3] = [
                    (&i32::from(slots.first.0), Type::INT4),
                    (&i32::from(slots.last.0), Type::INT4),
                    (&signed(LISTED_MAX as u64), Type::INT8),
                ];
                for row in client.query_typed(INHERIT, &values).await? {
                    inherited.push((index, row.try_get(0)?, SET_ASIDE.to_owned()));
                }
            }
            if has_table {
                let values: [(&(dyn ToSql + Sync), Type); 4] = [
                    (&i32::from(slots.first.0), Type::INT4),
                    (&i32::from(slots.last.0), Type::INT4),
                    (&mark.is_none(), Type::BOOL),
                    (&signed(ask.epoch.0), Type::INT8),
                ];
                client.execute_typed(FORGET, &values).await?;
            }
        }
        Ok(inherited)
    }

    /// Prepares [`Self::rewrite`] for a transaction.
    pub(super) async fn read_rewrites(&mut self, client: &Client, requests: &[Request]) -> Result<(), Error> {
        self.rewrites.clear();
        if self.may_have_keys && exists(client).await? {
            let rows = requests.iter().filter_map(Request::batch).flat_map(|batch| &batch.rows);
            let keys: Vec<&[u8]> = rows.map(|row| row.key.as_slice()).collect();
            for row in client.query_typed(REWRITES, &[(&keys, Type::BYTEA_ARRAY)]).await? {
                let is_all = row.try_get::<_, i16>(1)? == code(Rewrite::All);
                self.rewrites.insert(row.try_get(0)?, if is_all { Rewrite::All } else { Rewrite::NewTables });
            }
        }
        Ok(())
    }

    /// Returns where a row is written although it is unchanged. An earlier leader may have left that undone.
    pub(super) fn rewrite(&self, guard: &Guard, key: &[u8]) -> Rewrite {
        guard.rewrite(key).max(self.rewrites.get(key).copied().unwrap_or_default())
    }

    /// Updates the table for the written batches, and puts [`SET_ASIDE`] before the reasons of the rows that it has taken.
    pub(super) async fn record(
        &mut self,
        client: &Client,
        (requests, answers): (&[Request], &[Answer]),
        refused: &mut [RefusedRow],
    ) -> Result<(), Error> {
        if !self.may_have_keys && !refused.iter().any(|(.., why)| may_pass(why)) {
            return Ok(());
        }
        let mut is_proposed: HashMap<&[u8], bool> = HashMap::new();
        for (request, _) in requests.iter().zip(answers).filter(|(_, answer)| **answer == Answer::Written) {
            let Some(batch) = request.batch() else { continue };
            for (place, unit) in request.guard.units(batch).enumerate() {
                is_proposed.extend(unit.iter().map(|row| (row.key.as_slice(), place < request.guard.proposed_count())));
            }
        }
        let mut kept: Vec<&mut RefusedRow> = Vec::new();
        for row in refused {
            let guard = &requests[row.0].guard;
            // A full copy passes over the key of a proposed write, which thus carries its rewrite.
            let owes_rewrite = row.2.starts_with(BLOCKED)
                && guard.rewrite(&row.1) != Rewrite::None
                && guard.write_set(&row.1).is_none();
            if is_proposed.get(row.1.as_slice()) == Some(&true) && !owes_rewrite {
                // It has no effect, so its key stays as it is.
                is_proposed.remove(row.1.as_slice());
            } else if may_pass(&row.2) {
                kept.push(row);
            }
        }
        let is_blocked = column(&kept, |row| row.2.starts_with(BLOCKED));
        if !exists(client).await? {
            if !is_blocked.contains(&true) {
                return Ok(());
            }
            client.batch_execute(&format!("{}; {CREATE}", schema::LOCK)).await?;
        }
        self.may_have_keys = true;
        // The rows of a sweep are in no batch.
        let swept = kept.iter().map(|row| row.1.clone()).filter(|key| !is_proposed.contains_key(key.as_slice()));
        let tried: Vec<Vec<u8>> = is_proposed.keys().map(|key| key.to_vec()).chain(swept).collect();
        let deleted_count = client.execute_typed(DELETE, &[(&tried, Type::BYTEA_ARRAY)]).await?;
        self.stored_count += deleted_count.saturating_sub(kept.len() as u64);
        let pinned_in = column(&kept, |row| {
            let Request { ask, guard, .. } = &requests[row.0];
            guard.write_set(&row.1).map(|_| signed(ask.epoch.0))
        });
        let values: [(&(dyn ToSql + Sync), Type); 6] = [
            (&column(&kept, |row| row.1.clone()), Type::BYTEA_ARRAY),
            (&column(&kept, |row| i32::from(slot_of(&row.1).0)), Type::INT4_ARRAY),
            (&pinned_in, Type::INT8_ARRAY),
            (&is_blocked, Type::BOOL_ARRAY),
            (&column(&kept, |row| row.2.clone()), Type::TEXT_ARRAY),
            (&column(&kept, |row| code(self.rewrite(&requests[row.0].guard, &row.1))), Type::INT2_ARRAY),
        ];
        if !kept.is_empty() && client.execute_typed(PUT, &values).await? > 0 {
            kept.retain(|row| is_proposed.get(row.1.as_slice()) != Some(&true));
            kept.into_iter().for_each(|row| row.2.insert_str(0, SET_ASIDE));
        }
        Ok(())
    }

    /// Returns keys to write again. They are drawn at random, so that those which stay blocked starve no others.
    pub(super) async fn poll(&mut self, client: &Client) -> Result<Retries, Error> {
        let mut retries = Retries::default();
        if self.may_have_keys && exists(client).await? {
            let limit = (OFFERED_MIN + 4 * core::mem::take(&mut self.stored_count)).min(OFFERED_MAX);
            let values: [(&(dyn ToSql + Sync), Type); 5] = [
                (&column(&self.claims, |claim| i64::from(claim.group.0)), Type::INT8_ARRAY),
                (&column(&self.claims, |claim| signed(claim.term)), Type::INT8_ARRAY),
                (&column(&self.claims, |claim| i32::from(claim.slots.first.0)), Type::INT4_ARRAY),
                (&column(&self.claims, |claim| i32::from(claim.slots.last.0)), Type::INT4_ARRAY),
                (&signed(limit), Type::INT8),
            ];
            for row in client.query_typed(POLL, &values).await? {
                let index = usize::try_from(row.try_get::<_, i64>(0)? - 1).ok();
                let Some(claim) = index.and_then(|index| self.claims.get(index)) else { continue };
                retries.keys.push((claim.cpu, claim.group, row.try_get(1)?));
                retries.why = row.try_get(2)?;
                retries.count = row.try_get::<_, i64>(3)?.unsigned_abs();
            }
        }
        self.may_have_keys = retries.count > 0;
        self.offered = retries.keys.iter().map(|(.., key)| key.clone()).collect();
        Ok(retries)
    }

    /// Returns up to [`OFFERED_MAX`] blocked keys, if a delete can cascade to a mapped table.
    pub(super) async fn children(&self, client: &Client, maps: &[TableMap]) -> Result<Vec<Vec<u8>>, Error> {
        if !self.may_have_keys || !exists(client).await? {
            return Ok(Vec::new());
        }
        let values: [(&(dyn ToSql + Sync), Type); 2] =
            [(&column(maps, tables::table), Type::TEXT_ARRAY), (&signed(OFFERED_MAX), Type::INT8)];
        let rows = client.query_typed(CHILDREN, &values).await?;
        rows.iter().map(|row| row.try_get(0)).collect()
    }

    /// Returns the order in which to try rows: new ones first, and then those whose last try is oldest.
    pub(super) fn rank(&self, key: &str) -> (Option<Instant>, bool) {
        (self.blocked_at.borrow().get(key).copied(), self.offered.contains(key.as_bytes()))
    }

    pub(super) fn record_blocked(&self, key: &str) {
        let mut blocked_at = self.blocked_at.borrow_mut();
        if blocked_at.len() as u64 >= OFFERED_MAX {
            blocked_at.clear();
        }
        blocked_at.insert(key.to_owned(), clock::now());
    }

    pub(super) fn record_error(&self, error: &Error) {
        if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) {
            self.timed_out_at.set(Some(clock::now()));
        }
    }

    /// Limits the wait for another program's lock, since all other rows wait too.
    pub(super) async fn limit_wait(&self, client: &Client) -> Result<(), Error> {
        let is_contended = self.timed_out_at.get().is_some_and(|at| clock::now().since(at) < CONTENDED_FOR);
        client.batch_execute(if is_contended { SHORT_WAIT } else { LONG_WAIT }).await
    }
}

/// Returns how many keys of some slots are listed, and the names of the first few.
pub(super) async fn list(client: &Client, slots: SlotRange) -> Result<(u64, Vec<String>), Error> {
    let (mut count, mut names) = (0, Vec::new());
    if exists(client).await? {
        let values: [(&(dyn ToSql + Sync), Type); 2] =
            [(&i32::from(slots.first.0), Type::INT4), (&i32::from(slots.last.0), Type::INT4)];
        for row in client.query_typed(LIST, &values).await? {
            names.push(row.try_get(0)?);
            count = row.try_get::<_, i64>(1)?.unsigned_abs();
        }
    }
    Ok((count, names))
}

/// Returns the end of a condition: no full copy has left a row here. Until then its marks do not show that a table is filled.
pub(super) async fn and_is_copied(client: &Client) -> Result<&'static str, Error> {
    Ok(if exists(client).await? { " AND NOT EXISTS (SELECT FROM quorate.set_aside WHERE rewrite > 0)" } else { "" })
}

/// Returns the value of the column `rewrite`.
fn code(rewrite: Rewrite) -> i16 {
    match rewrite {
        Rewrite::None => 0,
        Rewrite::NewTables => 1,
        Rewrite::All => 2,
    }
}

async fn exists(client: &Client) -> Result<bool, Error> {
    client.query_typed_one(EXISTS, &[]).await?.try_get(0)
}

/// Whether a row is blocked, or may be waiting for one that is: for its parent, or for a unique value.
fn may_pass(why: &str) -> bool {
    [BLOCKED, CASCADES, REPLACES].iter().any(|start| why.starts_with(start))
        || ["(23503)", "(23505)"].iter().any(|code| why.ends_with(code))
}
