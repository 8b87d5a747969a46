//! Turns changes into events with their resulting values.
//!
//! The log has the result of `SET` and `HSET`. For other writes the replica looks the key up, and so may find a later value.
//! From then on logged values are looked up too, until the reader has passed that state (I3).

use super::VALUE_BYTES_MAX;
use super::cursor::Shown;
use super::page::Event;
use crate::base::ids::{GroupId, LogIndex};
use crate::base::slots::slot_of;
use crate::engine::Engine;
use crate::group::changes::Change;
use crate::machine::keys::kv::Value;
use crate::shard::router::RoutingTable;

/// Finds the values for one page of a group.
pub(super) struct Values<'a> {
    engine: &'a Engine,
    table: &'a RoutingTable,
    group: GroupId,
    shown: Shown,
}

/// A retired group's keys belong to a successor that this node does not hold.
pub(super) struct NoState;

impl<'a> Values<'a> {
    pub(super) fn new(engine: &'a Engine, table: &'a RoutingTable, group: GroupId, shown: Shown) -> Self {
        let current = engine.applied_keys(group).map(|(_, applied)| Shown::Through(applied));
        Self { engine, table, group, shown: current.filter(|_| shown == Shown::Unknown).unwrap_or(shown) }
    }

    /// Returns what the reader has been shown once it is at `index`.
    pub(super) fn shown_at(&self, index: LogIndex) -> Shown {
        if self.shown < Shown::Through(index) { Shown::Nothing } else { self.shown }
    }

    /// Adds the details of the change at `index` to its event.
    pub(super) fn describe(&mut self, index: LogIndex, change: &Change<'_>, event: &mut Event) -> Result<(), NoState> {
        let detail = |name| change.details.iter().find(|(known, _)| *known == name).map(|(_, value)| &value[..]);
        for (name, value) in &change.details {
            // A field's name is needed whatever its size.
            if *name == "field" || (*name != "value" && value.len() <= VALUE_BYTES_MAX) {
                event.push(name, &value[..]);
            }
        }
        let Some(key) = change.key.filter(|_| leaves_value(change.event)) else { return Ok(()) };
        let logged = detail("value");
        let is_fresh = logged.is_some() && self.shown < Shown::Through(index);
        let current = if is_fresh { None } else { self.look_up(key, detail("field"))? };
        current.or(logged).into_iter().for_each(|value| push_value(event, value));
        Ok(())
    }

    fn look_up(&mut self, key: &[u8], field: Option<&[u8]>) -> Result<Option<&'a [u8]>, NoState> {
        let (keys, shown) = match self.engine.applied_keys(self.group) {
            Some((keys, applied)) => (keys, Shown::Through(applied)),
            None => (self.engine.applied_keys(self.table.group_of(slot_of(key))).ok_or(NoState)?.0, Shown::Unknown),
        };
        self.shown = self.shown.max(shown);
        Ok(keys.item(key).and_then(|item| match (item.value(), field) {
            (Value::Text(text), None) => Some(text),
            (Value::Hash(fields), Some(field)) => fields.value(field),
            (Value::Text(_), Some(_)) | (Value::Hash(_), None) => None,
        }))
    }
}

/// Adds a value, or its size if it is large.
pub(super) fn push_value(event: &mut Event, value: &[u8]) {
    if value.len() <= VALUE_BYTES_MAX {
        event.push("value", value)
    } else {
        event.push("size", value.len().to_string())
    }
}

fn leaves_value(event: &str) -> bool {
    !matches!(event, "del" | "expired" | "hdel" | "transition") && !event.starts_with("waitlist.")
}
