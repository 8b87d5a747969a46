//! `quorate.successors`: the slots of the groups that splits and merges have created. The first of them creates the table.

use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{GroupId, Slot};
use quorate_engine::partition::first_group;
use quorate_engine::sink::Overlap;
use quorate_engine::slots::SlotRange;
use tokio_postgres::types::{ToSql, Type};

use super::{Error, Group, Session, schema};

const EXISTS: &str = concat!("SELECT ", schema::has_table!("successors"));
const CREATE: &str = "CREATE TABLE IF NOT EXISTS quorate.successors (
    grp bigint PRIMARY KEY, first_slot integer NOT NULL, last_slot integer NOT NULL)";
const PUT: &str = "INSERT INTO quorate.successors VALUES ($1, $2, $3)
    ON CONFLICT (grp) DO UPDATE SET first_slot = $2, last_slot = $3";
const OVERLAPPING: &str = "SELECT grp, first_slot, last_slot FROM quorate.successors
    WHERE grp <> $1 AND last_slot >= $2 AND first_slot <= $3";

impl Session {
    /// Returns the other groups that may have claimed some of these slots.
    pub(super) async fn overlapping(
        &self,
        group: GroupId,
        slots: SlotRange,
    ) -> Result<Vec<(GroupId, SlotRange)>, Error> {
        let first = Some(first_group(self.partitions, group)).filter(|first| *first != group);
        let mut ranges = Vec::from_iter(first.map(|first| (first, self.partitions.slots_of(first))));
        if self.has_successors().await? {
            let (group, first, last) = values(group, slots);
            let values: [(&(dyn ToSql + Sync), Type); 3] =
                [(&group, Type::INT8), (&first, Type::INT4), (&last, Type::INT4)];
            for row in self.client.query_typed(OVERLAPPING, &values).await? {
                ranges.push(decode(&row).ok_or(Error::Unreadable { table: "successors" })?);
            }
        }
        Ok(ranges)
    }

    /// Returns the records of those among `ranges` that have claimed their slots.
    pub(super) fn overlaps(&self, groups: &FlatMap<GroupId, Group>, ranges: &[(GroupId, SlotRange)]) -> Vec<Overlap> {
        let overlap = |&(group, slots): &(GroupId, SlotRange)| {
            let Group { history, kept } = groups.get(&group).filter(|known| known.kept.term > 0)?;
            Some(Overlap { group, slots, kept: *kept, is_foreign: *history != self.history })
        };
        ranges.iter().filter_map(overlap).collect()
    }

    /// Records the slots of a group, if it is a successor.
    pub(super) async fn put_successor(&self, group: GroupId, slots: SlotRange) -> Result<(), Error> {
        if first_group(self.partitions, group) == group {
            return Ok(());
        }
        if !self.has_successors().await? {
            self.client.batch_execute(&format!("{}; {CREATE}", schema::LOCK)).await?;
        }
        let (group, first, last) = values(group, slots);
        self.client.execute_typed(PUT, &[(&group, Type::INT8), (&first, Type::INT4), (&last, Type::INT4)]).await?;
        Ok(())
    }

    /// Returns the SQL condition that every slot has a mark in a record `g` that satisfies `condition`.
    pub(super) async fn has_all_marks(&self, condition: &str) -> Result<String, Error> {
        let ranges = (0..self.partitions.partition_count()).map(|group| self.partitions.slots_of(GroupId(group)));
        let (firsts, lasts): (Vec<u16>, Vec<u16>) = ranges.map(|slots| (slots.first.0, slots.last.0)).unzip();
        let slot_count = lasts.last().map_or(0, |last| last + 1);
        let successors = if self.has_successors().await? { "UNION ALL TABLE quorate.successors" } else { "" };
        Ok(format!(
            "(SELECT count(DISTINCT slot) = {slot_count}
            FROM (SELECT n - 1, a, b FROM unnest(ARRAY{firsts:?}, ARRAY{lasts:?}) WITH ORDINALITY AS f(a, b, n) {successors})
                AS r(grp, a, b) JOIN quorate.groups g USING (grp), generate_series(a, b) AS slot
            WHERE {condition} AND g.through IS NOT NULL)"
        ))
    }

    pub(super) async fn has_successors(&self) -> Result<bool, Error> {
        Ok(self.client.query_typed_one(EXISTS, &[]).await?.get(0))
    }
}

fn values(group: GroupId, slots: SlotRange) -> (i64, i32, i32) {
    (group.0.into(), slots.first.0.into(), slots.last.0.into())
}

fn decode(row: &tokio_postgres::Row) -> Option<(GroupId, SlotRange)> {
    let slot = |at: usize| row.try_get::<_, i32>(at).ok()?.try_into().ok().map(Slot);
    Some((GroupId(row.try_get::<_, i64>(0).ok()?.try_into().ok()?), (slot(1)?, slot(2)?).try_into().ok()?))
}
