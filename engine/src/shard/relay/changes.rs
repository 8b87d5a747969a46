//! Reads the changes of a group for a node that watches them.

use super::watchers::{BATCH_ENTRIES, ITEM_BYTES, Read, Topic};
use super::{Batch, Item, Message, Start};
use crate::base::ids::GroupId;
use crate::engine::Engine;
use crate::shard::change_scan::{self, Coverage};
use crate::shard::router::RoutingTable;
use crate::shard::{Changed, Host};

/// A batch with more than this is replaced by a reset.
const BATCH_BYTES_MAX: usize = 2 << 20;

pub(in crate::shard) struct Changes<'a> {
    pub(in crate::shard) engine: &'a Engine,
    pub(in crate::shard) table: &'a RoutingTable,
}

impl Topic for Changes<'_> {
    type Item = Item;

    const REPEATS: bool = true;

    fn read(&self, group: GroupId, start: Start) -> Option<Read<Item>> {
        let Self { engine, table } = *self;
        let is_retired = engine.successors_of(group).is_some();
        if !is_retired && table.holders(group).all(|node| node != engine.replica_id().node) {
            return None;
        }
        let visible = change_scan::end_of(engine, group);
        let after = match start {
            Start::Now | Start::Upgrade => visible,
            Start::Beginning => engine.seeded_at(group).unwrap_or_default(),
            Start::After(index) => index,
        };
        let (mut items, mut bytes) = (Vec::new(), 0);
        let last = match change_scan::coverage(engine, group, after) {
            Coverage::None => return None,
            Coverage::Gap => None,
            Coverage::Whole => {
                let mut add = |&Changed { slots, key, at: (_, id), event }: &Changed<'_>| {
                    bytes += ITEM_BYTES + key.map_or(0, <[u8]>::len);
                    if bytes <= BATCH_BYTES_MAX {
                        let (slots, key) = ([slots.first.0, slots.last.0], key.map(<[u8]>::to_vec));
                        items.push(Item { entry: (id.epoch, id.index), slots, key, event: event.to_owned() });
                    }
                };
                change_scan::read((engine, table), group, (after, BATCH_ENTRIES), &mut add).map(|(last, _)| last)
            }
        };
        let (items, last) = (last.filter(|_| bytes <= BATCH_BYTES_MAX).map(|_| items), last.unwrap_or(visible));
        let has_more = Some(last) < engine.told(group);
        Some(Read { items, bytes, last, has_more, is_final: is_retired && last >= visible })
    }

    fn must_wait<O, H: Host<O>>(host: &H, link: H::Link) -> bool {
        host.is_congested(link)
    }

    fn message(batches: Vec<Batch<Item>>) -> Message {
        Message::Changes(batches)
    }
}
