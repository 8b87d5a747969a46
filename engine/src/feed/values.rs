//! Turns changes into events with their resulting values.
//!
//! The log has the result of `SET` and `HSET`. For other writes the replica looks the key up, and so may find a later value.
//! From then on logged values are looked up too, until the reader has passed that state (I3).

use std::borrow::Cow;

use super::VALUE_BYTES_MAX;
use super::cursor::Shown;
use super::page::Event;
use crate::base::ids::{GroupId, LogIndex};
use crate::base::slots::slot_of;
use crate::engine::Engine;
use crate::group::changes::Change;
use crate::machine::collections::{Score, len_of};
use crate::machine::keys::kv::{Kind, Piece, Value};
use crate::shard::router::RoutingTable;

/// Finds the values for one page of a group.
pub(super) struct Values<'a> {
    engine: &'a Engine,
    table: &'a RoutingTable,
    group: GroupId,
    shown: Shown,
}

/// Why a value cannot be read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NoState {
    /// A retired group's keys belong to a successor that this node does not hold.
    Gone,
    /// An entry is half applied.
    MidEntry,
}

impl<'a> Values<'a> {
    pub(super) fn new(engine: &'a Engine, table: &'a RoutingTable, group: GroupId, shown: Shown) -> Self {
        let current = engine.applied(group).map(|applied| Shown::Through(applied.index));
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
            // The name of a field or member is needed whatever its size.
            if matches!(*name, "field" | "member") || (*name != "value" && value.len() <= VALUE_BYTES_MAX) {
                event.push(name, &value[..]);
            }
        }
        let Some(key) = change.key.filter(|_| leaves_value(change.event)) else { return Ok(()) };
        let logged = detail("value");
        let is_fresh = logged.is_some() && self.shown < Shown::Through(index);
        let current = if is_fresh { None } else { self.look_up(key, detail("field"), detail("member"))? };
        current.as_deref().or(logged).into_iter().for_each(|value| push_value(event, value));
        Ok(())
    }

    fn look_up(
        &mut self,
        key: &[u8],
        field: Option<&[u8]>,
        member: Option<&[u8]>,
    ) -> Result<Option<Cow<'a, [u8]>>, NoState> {
        let owner = self.table.group_of(slot_of(key));
        if self.engine.is_mid_entry(self.group) || self.engine.is_mid_entry(owner) {
            return Err(NoState::MidEntry);
        }
        let (keys, shown) = match self.engine.applied_keys(self.group) {
            Some((keys, applied)) => (keys, Shown::Through(applied)),
            None => (self.engine.applied_keys(owner).ok_or(NoState::Gone)?.0, Shown::Unknown),
        };
        self.shown = self.shown.max(shown);
        Ok(keys.item(key).and_then(|item| match (item.value(), field) {
            (Value::Text(text), None) => Some(text.into()),
            (Value::Hash(fields), Some(field)) => fields.value(field).map(Into::into),
            (Value::Collection(set), _) if set.kind() == Kind::SortedSet => set.score_of(member?).map(score_text),
            (Value::Text(_), Some(_)) | (Value::Hash(_), None) | (Value::Collection(_), _) => None,
        }))
    }
}

fn score_text<'a>(score: [u8; 8]) -> Cow<'a, [u8]> {
    Score::from_bytes(score).to_string().into_bytes().into()
}

/// Adds what names a piece of a snapshot, and returns its value.
pub(super) fn push_piece<'a>(event: &mut Event, piece: Piece<'a>) -> Option<Cow<'a, [u8]>> {
    match piece {
        Piece::Text(text) => Some(text.into()),
        Piece::Field(field, value) => {
            event.push("field", field);
            Some(value.into())
        }
        Piece::Member(member, score) => {
            event.push("member", member);
            score.map(score_text)
        }
        Piece::Sequence(collection) => {
            event.push("type", collection.kind().name());
            event.push("length", len_of(collection).to_string());
            None
        }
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
    !matches!(event, "del" | "expired" | "evicted" | "hdel" | "zrem" | "transition") && !event.starts_with("waitlist.")
}
