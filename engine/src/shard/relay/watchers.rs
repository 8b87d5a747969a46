//! Sends the changes of this shard's groups to the nodes that watch them.
//!
//! # Bounds
//! One position per group and node, and nothing is queued: a node that falls behind the log is told so. A turn sends about
//! [`TURN_BYTES`], and nothing over a congested connection.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::{Batch, Item, Message, Outgoing, RENEW_EVERY, Request, Start};
use crate::base::ids::{GroupId, NodeId};
use crate::base::planted;
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::shard::change_scan::{self, Coverage};
use crate::shard::router::RoutingTable;
use crate::shard::{Changed, Host};

const BATCH_ENTRIES: u64 = 256;
const TURN_BYTES: usize = 256 << 10;
/// A batch with more than this is replaced by a reset.
const BATCH_BYTES_MAX: usize = 2 << 20;
const ITEM_BYTES: usize = 32;
const RETRY_AFTER: Duration = Duration::from_millis(2);

#[derive(Debug, Default)]
pub(in crate::shard) struct Watchers {
    all: BTreeMap<(GroupId, NodeId), Watcher>,
    /// Those that may have something to get.
    due: BTreeSet<(GroupId, NodeId)>,
    /// The last one that was served, so that a busy group starves no other.
    served: Option<(GroupId, NodeId)>,
    retry_at: Instant,
    expire_at: Instant,
}

#[derive(Debug)]
struct Watcher {
    number: u64,
    start: Start,
    renewed_at: Instant,
    /// Whether it gets a batch even if that is empty.
    awaits_reply: bool,
}

impl Watchers {
    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(in crate::shard) fn handle(&mut self, now: Instant, engine: &Engine, node: NodeId, requests: Vec<Request>) {
        for Request { group, number, start } in requests.into_iter().filter(|it| engine.told(it.group).is_some()) {
            let known = self.all.get(&(group, node)).filter(|watcher| watcher.number == number);
            let start = known.map_or(start, |watcher| watcher.start);
            self.all.insert((group, node), Watcher { number, start, renewed_at: now, awaits_reply: true });
            self.due.insert((group, node));
        }
        self.retry_at = now;
    }

    pub(in crate::shard) fn forget(&mut self, node: NodeId) {
        self.all.retain(|(_, watcher), _| *watcher != node);
    }

    pub(in crate::shard) fn wake_at(&self) -> Option<Instant> {
        (!self.due.is_empty()).then_some(self.retry_at)
    }

    /// Sends what is new. `committed` lists the groups that may have committed something in this turn.
    pub(in crate::shard) fn end_turn<O>(
        &mut self,
        host: &mut impl Host<O>,
        (engine, table): (&Engine, &RoutingTable),
        committed: &[GroupId],
    ) {
        let now = host.now();
        if now >= self.expire_at {
            self.expire_at = now.saturating_add(RENEW_EVERY);
            self.all.retain(|_, watcher| now.since(watcher.renewed_at) < 6 * RENEW_EVERY);
        }
        for group in committed {
            self.due.extend(self.all.range((*group, NodeId(0))..=(*group, NodeId(u16::MAX))).map(|(name, _)| *name));
        }
        let mut names: Vec<(GroupId, NodeId)> = self.due.iter().copied().collect();
        let served_len = names.partition_point(|name| Some(*name) <= self.served);
        names.rotate_left(served_len);
        let (mut outgoing, mut bytes) = (Outgoing(Vec::new()), 0);
        self.retry_at = now.saturating_add(RETRY_AFTER);
        for name @ (group, node) in names {
            let Some((watcher, link)) = self.all.get_mut(&name).zip(host.link_to(node, group)) else {
                self.due.remove(&name);
                continue;
            };
            if bytes >= TURN_BYTES {
                self.retry_at = now;
                break;
            } else if !host.is_congested(link) {
                let batch = watcher.next_batch((engine, table), group, &mut bytes);
                if batch.as_ref().is_some_and(|batch| Some(batch.last) < engine.told(group)) {
                    self.retry_at = now;
                } else {
                    self.due.remove(&name);
                }
                batch.into_iter().for_each(|batch| outgoing.push(link, batch));
                self.served = Some(name);
            }
        }
        outgoing.send(host, Message::Changes);
    }
}

impl Watcher {
    /// Returns what it has to be sent, if anything, and adds its size to `bytes`.
    fn next_batch(
        &mut self,
        (engine, table): (&Engine, &RoutingTable),
        group: GroupId,
        bytes: &mut usize,
    ) -> Option<Batch> {
        let is_retired = engine.successors_of(group).is_some();
        if !is_retired && table.holders(group).all(|node| node != engine.replica_id().node) {
            return None;
        }
        let (visible, before) = (change_scan::end_of(engine, group), *bytes);
        let after = match self.start {
            Start::After(_) if planted::is(planted::WATCH_RESUMES_AT_THE_END) && self.awaits_reply => visible,
            Start::Now => visible,
            Start::Beginning => engine.seeded_at(group).unwrap_or_default(),
            Start::After(index) => index,
        };
        let mut items = Vec::new();
        let last = match change_scan::coverage(engine, group, after) {
            Coverage::None => return None,
            Coverage::Gap => None,
            Coverage::Whole => {
                let mut add = |&Changed { slots, key, at: (_, id), event }: &Changed<'_>| {
                    *bytes += ITEM_BYTES + key.map_or(0, <[u8]>::len);
                    if *bytes - before <= BATCH_BYTES_MAX {
                        let (slots, key) = ([slots.first.0, slots.last.0], key.map(<[u8]>::to_vec));
                        items.push(Item { entry: (id.epoch, id.index), slots, key, event: event.to_owned() });
                    }
                };
                change_scan::read((engine, table), group, (after, BATCH_ENTRIES), &mut add).map(|(last, _)| last)
            }
        };
        let changes = last.filter(|_| *bytes - before <= BATCH_BYTES_MAX).map(|_| items);
        let (start, last) = (self.start, last.unwrap_or(visible));
        let is_final = is_retired && last >= visible;
        self.start = Start::After(last);
        *bytes += ITEM_BYTES;
        (core::mem::take(&mut self.awaits_reply) || is_final || start != self.start).then_some(Batch {
            group,
            number: self.number,
            start,
            last,
            changes,
            is_final,
        })
    }
}
