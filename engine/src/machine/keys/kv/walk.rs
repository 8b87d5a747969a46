//! A resumable walk over the strings, hash fields and members under a prefix, for snapshots of the feed.
//!
//! The order is by slot, key and [scan position](super::scan) of the field. It depends on names alone, so a walk can continue on
//! any replica and in a successor. What exists throughout is visited once.
//!
//! # Bounds
//! A call sorts about [`SORTED_MAX`] keys at most, and looks at one bucket of a large hash at a time.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::slot::HASHED_LEN_MAX;
use super::{Collection, Item, Kind, Kv, SCORE_BYTES, Value, scan};
use crate::base::ids::Slot;
use crate::base::slots::{SLOT_COUNT, slot_of};

const SORTED_MAX: usize = 8192;
const FIELDS_PER_STEP: usize = 1024;

/// A value, or a part of one.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Piece<'a> {
    Text(&'a [u8]),
    Field(&'a [u8], &'a [u8]),
    /// With its score, if it is of a sorted set.
    Member(&'a [u8], Option<[u8; SCORE_BYTES]>),
    /// A list or stream.
    Sequence(Collection<'a>),
}

/// Where a walk continues.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WalkPosition {
    slot: Slot,
    /// The last key that was begun, and the position of its next field unless it is finished.
    key: Option<(ByteBuf, Option<i64>)>,
}

impl WalkPosition {
    pub(crate) fn slot(&self) -> Slot {
        // It may come from a client.
        Slot(self.slot.0.min(SLOT_COUNT - 1))
    }
}

impl Kv {
    /// Calls `visit` with each key and its pieces, from a slot of this group on, until it returns false. Returns where to continue, or
    /// `None` after the last slot of the cluster.
    pub(crate) fn walk(
        &self,
        from: &WalkPosition,
        prefix: &[u8],
        mut visit: impl FnMut(&[u8], Piece<'_>) -> bool,
    ) -> Option<WalkPosition> {
        let (mut slot, mut sorted) = (from.slot(), 0);
        let mut begun = from.key.as_ref().map(|(key, field)| (&key[..], *field)).filter(|(key, _)| *key >= prefix);
        while slot <= self.slots.last && sorted < SORTED_MAX {
            let (key, field) = begun.take().unwrap_or((prefix, Some(0)));
            let first =
                field.filter(|_| slot_of(key) == slot).and_then(|field| Some((self.item_in(slot, key)?, field)));
            let rest = self.table(slot).sorted_after(Some(key)).map(|item| (item, 0));
            for (item, field) in first.into_iter().chain(rest).take_while(|(item, _)| item.key().starts_with(prefix)) {
                if let Err(field) = visit_item(item, field, &mut visit) {
                    return Some(WalkPosition { slot, key: Some((ByteBuf::from(item.key()), field)) });
                }
            }
            sorted += self.table(slot).len().min(HASHED_LEN_MAX);
            slot = Slot(slot.0 + 1);
        }
        (slot.0 < SLOT_COUNT).then_some(WalkPosition { slot, key: None })
    }
}

fn visit_members(
    (key, set): (&[u8], Collection<'_>),
    mut position: i64,
    visit: &mut impl FnMut(&[u8], Piece<'_>) -> bool,
) -> Result<(), Option<i64>> {
    loop {
        let (next, found) = set.scan(position, 1);
        let goes_on = found
            .into_iter()
            .fold(true, |goes_on, (member, score)| visit(key, Piece::Member(member, score)) && goes_on);
        match (goes_on, next) {
            (true, 0) => return Ok(()),
            (true, next) => position = next,
            (false, next) => return Err(Some(next).filter(|next| *next != 0)),
        }
    }
}

/// Visits a value from a position on. If `visit` stops, returns the position of the next field.
fn visit_item(
    item: &Item,
    mut position: i64,
    visit: &mut impl FnMut(&[u8], Piece<'_>) -> bool,
) -> Result<(), Option<i64>> {
    let fields = match item.value() {
        Value::Text(text) => return visit(item.key(), Piece::Text(text)).then_some(()).ok_or(None),
        Value::Collection(whole) if matches!(whole.kind(), Kind::List | Kind::Stream) => {
            return visit(item.key(), Piece::Sequence(whole)).then_some(()).ok_or(None);
        }
        Value::Collection(set) => return visit_members((item.key(), set), position, visit),
        Value::Hash(fields) => fields,
    };
    loop {
        let scan::Step { next, mut found } = fields.scan(position, FIELDS_PER_STEP);
        found.sort_by_cached_key(|(name, _)| scan::position_of(name));
        let mut goes_on = true;
        for (name, value) in found {
            // Fields with the same position stay together.
            let at = scan::position_of(name);
            if !goes_on && at != position {
                return Err(Some(at));
            }
            goes_on &= visit(item.key(), Piece::Field(name, value));
            position = at;
        }
        match (goes_on, next) {
            (true, 0) => return Ok(()),
            (true, next) => position = next,
            (false, next) => return Err(Some(next).filter(|next| *next != 0)),
        }
    }
}
