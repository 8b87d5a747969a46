//! Sends the changes or messages of this shard's groups to the nodes that watch them.
//!
//! # Bounds
//! One position per group and node, and nothing is queued: a node that falls behind the log is told so. A turn sends
//! batches while its budget lasts, and nothing over a connection for which it [must wait](Topic::must_wait).

use core::ops::RangeInclusive;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::path::{Address, Path};
use super::{Batch, Message, Outgoing, RENEW_EVERY, Request, Start};
use crate::base::ids::{GroupId, LogIndex, NodeId};
use crate::base::planted;
use crate::base::scheduler::Budget;
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::shard::Host;

/// About what an item or a batch takes beside its texts.
pub(super) const ITEM_BYTES: usize = 32;
/// A larger batch travels alone, so that the largest fits a frame.
const SHARED_BYTES_MAX: usize = 256 << 10;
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

    /// Has each watcher of a group get a batch, even an empty one.
    pub(super) fn reply_to_all(&mut self, now: Instant, group: GroupId) {
        for (name, watcher) in self.all.range_mut(names_of(group)) {
            (watcher.awaits_reply, self.retry_at) = (true, now);
            self.due.insert(*name);
        }
    }

    /// Sends what is new, and returns the batches for the node `own`. `committed` lists the groups that may have something new.
    pub(in crate::shard) fn end_turn<O, T: Topic>(
        &mut self,
        host: &mut impl Host<O>,
        topic: &T,
        own: NodeId,
        committed: &[GroupId],
        budget: &mut Budget,
    ) -> Vec<Batch<T::Item>> {
        let now = host.now();
        if now >= self.expire_at {
            self.expire_at = now.saturating_add(RENEW_EVERY);
            self.all.retain(|_, watcher| now.since(watcher.renewed_at) < 6 * RENEW_EVERY);
        }
        for group in committed {
            self.due.extend(self.all.range(names_of(*group)).map(|(name, _)| *name));
        }
        let mut names: Vec<(GroupId, NodeId)> = self.due.iter().copied().collect();
        let served_len = names.partition_point(|name| Some(*name) <= self.served);
        names.rotate_left(served_len);
        let (mut outgoing, mut local, mut may_send) = (Outgoing(Vec::new()), Vec::new(), true);
        self.retry_at = now.saturating_add(RETRY_AFTER);
        for name @ (group, node) in names {
            let path = topic.path::<O, _>(&*host, Address { from: own, to: node, group });
            let Some(watcher) = self.all.get_mut(&name).filter(|_| path.is_some() || node == own) else {
                self.due.remove(&name);
                continue;
            };
            if !may_send {
                self.retry_at = now;
                break;
            } else if path.is_some_and(|path| T::must_wait::<O, _>(&*host, path.link)) {
                continue;
            }
            self.served = Some(name);
            let skips = planted::is(planted::WATCH_RESUMES_AT_THE_END) && watcher.awaits_reply;
            let read = topic.read(group, node, if skips { Start::Now } else { watcher.start });
            let Some(read) = read.filter(|read| watcher.wants(read)) else {
                self.due.remove(&name);
                continue;
            };
            if read.has_more {
                self.retry_at = now;
            } else {
                self.due.remove(&name);
            }
            may_send = budget.spend(read.items.as_ref().map_or(0, Vec::len)) && budget.spend_bytes(read.bytes);
            let Read { items, last, is_final, .. } = read;
            let batch = Batch { group, number: watcher.number, start: watcher.start, last, items, is_final };
            (watcher.start, watcher.awaits_reply) = (Start::After(last), false);
            match path {
                Some(path) if path.is_direct() && read.bytes <= SHARED_BYTES_MAX => outgoing.push(path.link, batch),
                Some(path) => path.send(host, &T::message(vec![batch])),
                None => local.push(batch),
            }
        }
        outgoing.send(host, T::message);
        local
    }
}

impl Watcher {
    fn wants<T>(&self, read: &Read<T>) -> bool {
        self.awaits_reply || read.is_final || self.start != Start::After(read.last)
    }
}

fn names_of(group: GroupId) -> RangeInclusive<(GroupId, NodeId)> {
    (group, NodeId(0))..=(group, NodeId(u16::MAX))
}

/// What is watched.
pub(in crate::shard) trait Topic {
    type Item;

    /// Reads the next batch for a node, unless the replica here cannot tell now.
    fn read(&self, group: GroupId, node: NodeId, start: Start) -> Option<Read<Self::Item>>;

    fn path<O, H: Host<O>>(&self, host: &H, address: Address) -> Option<Path<H::Link>> {
        Path::direct(host, address)
    }

    /// Whether a connection takes no batch now.
    fn must_wait<O, H: Host<O>>(host: &H, link: H::Link) -> bool;

    fn message(batches: Vec<Batch<Self::Item>>) -> Message;
}

/// The content of a [`Batch`].
pub(in crate::shard) struct Read<T> {
    pub(super) items: Option<Vec<T>>,
    pub(super) bytes: usize,
    pub(super) last: LogIndex,
    pub(super) has_more: bool,
    pub(super) is_final: bool,
}
