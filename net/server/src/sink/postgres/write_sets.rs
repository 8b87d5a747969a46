//! `quorate.write_sets`: which writes to each pinned read-through key its row has, so that none is stored twice.

use std::collections::HashMap;

use quorate_engine::sink::{LivePins, Row, WriteSet};
use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

use super::{Error, column, signed};
use crate::sink::Request;

pub(super) const CREATE: &str = "CREATE TABLE quorate.write_sets (
    slot integer, pinned_at bigint, history bigint NOT NULL, loss_gen bigint NOT NULL, writes bytea NOT NULL,
    PRIMARY KEY (slot, pinned_at))";
const READ: &str = "SELECT slot, pinned_at, loss_gen, writes FROM quorate.write_sets
    JOIN unnest($1, $2) AS r(slot, pinned_at) USING (slot, pinned_at) WHERE history = $3";
const PUT: &str = "INSERT INTO quorate.write_sets (slot, pinned_at, loss_gen, writes, history)
    SELECT *, $5 FROM unnest($1, $2, $3, $4)
    ON CONFLICT (slot, pinned_at) DO UPDATE SET history = $5, loss_gen = excluded.loss_gen, writes = excluded.writes";
const PRUNE: &str =
    "DELETE FROM quorate.write_sets WHERE slot BETWEEN $1 AND $2 AND pinned_at NOT IN (SELECT unnest($3))";

/// The write sets that the database has for the rows of one transaction.
pub(super) struct StoredSets(HashMap<PinId, WriteSet>);

/// The write set that comes with a row.
#[derive(Clone, Copy)]
pub(super) struct NewSet<'a> {
    id: PinId,
    set: &'a WriteSet,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct PinId {
    slot: i32,
    pinned_at: i64,
    loss_gen: i64,
}

impl<'a> NewSet<'a> {
    pub(super) fn of(request: &'a Request, row: &Row) -> Option<Self> {
        let (set, loss_gen) = (request.guard.write_set(&row.key)?, signed(request.ask.loss_gen));
        Some(Self { id: PinId { slot: row.slot.0.into(), pinned_at: signed(set.pinned_at().0), loss_gen }, set })
    }
}

impl StoredSets {
    /// The records of the requests' groups must be locked.
    pub(super) async fn read(
        client: &Client,
        history: i64,
        requests: impl Iterator<Item = &Request>,
    ) -> Result<Self, Error> {
        let mut sets = Vec::new();
        for request in requests {
            let rows = request.batch().into_iter().flat_map(|batch| &batch.rows);
            sets.extend(rows.filter_map(|row| NewSet::of(request, row)));
        }
        let values: [(&(dyn ToSql + Sync), Type); 3] = [
            (&column(&sets, |new| new.id.slot), Type::INT4_ARRAY),
            (&column(&sets, |new| new.id.pinned_at), Type::INT8_ARRAY),
            (&history, Type::INT8),
        ];
        let rows = if sets.is_empty() { Vec::new() } else { client.query_typed(READ, &values).await? };
        let decode = |row: &tokio_postgres::Row| {
            let id = PinId { slot: row.try_get(0)?, pinned_at: row.try_get(1)?, loss_gen: row.try_get(2)? };
            Ok((id, WriteSet::decode(row.try_get(3)?).ok_or(Error::Unreadable { table: "write_sets" })?))
        };
        rows.iter().map(decode).collect::<Result<_, Error>>().map(Self)
    }

    /// Returns the set that a new one replaces.
    pub(super) fn before(&self, new: NewSet<'_>) -> Option<&WriteSet> {
        self.0.get(&new.id)
    }
}

pub(super) async fn put(client: &Client, history: i64, sets: &[NewSet<'_>]) -> Result<u64, tokio_postgres::Error> {
    let encode = |new: &NewSet<'_>| {
        let mut bytes = Vec::new();
        new.set.encode(&mut bytes);
        bytes
    };
    let values: [(&(dyn ToSql + Sync), Type); 5] = [
        (&column(sets, |new| new.id.slot), Type::INT4_ARRAY),
        (&column(sets, |new| new.id.pinned_at), Type::INT8_ARRAY),
        (&column(sets, |new| new.id.loss_gen), Type::INT8_ARRAY),
        (&column(sets, encode), Type::BYTEA_ARRAY),
        (&history, Type::INT8),
    ];
    if sets.is_empty() { Ok(0) } else { client.execute_typed(PUT, &values).await }
}

pub(super) async fn prune(client: &Client, live: &LivePins) -> Result<u64, tokio_postgres::Error> {
    let values: [(&(dyn ToSql + Sync), Type); 3] = [
        (&i32::from(live.slots.first.0), Type::INT4),
        (&i32::from(live.slots.last.0), Type::INT4),
        (&column(&live.pinned_at, |index| signed(index.0)), Type::INT8_ARRAY),
    ];
    client.execute_typed(PRUNE, &values).await
}
