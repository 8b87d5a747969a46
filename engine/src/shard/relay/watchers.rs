//! Sends the changes or messages of this shard's groups to the nodes that watch them.
//!
//! # Bounds
//! One position per group and node, and nothing is queued: a node that falls behind the log is told so. A turn sends
//! batches while its budget lasts, and beyond that as many entries as it has [committed](Watchers::record_commit). It sends nothing
//! over a connection for which it [must wait](Topic::must_wait).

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
/// The most entries in a batch of changes.
pub(super) const BATCH_ENTRIES: u64 = 256;
/// A larger batch travels alone, so that the largest fits a frame.
const SHARED_BYTES_MAX: usize = 256 << 10;
/// The batches that share a frame have about this much at most.
const FRAME_BYTES_MAX: usize = 4 << 20;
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
    /// The last entry that is counted in `owed_len`.
    counted: LogIndex,
    /// By how many entries the commits have outrun its batches. A whole batch of them does not wait for a budget.
    owed_len: u64,
}

impl Watchers {
    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(in crate::shard) fn handle(&mut self, now: Instant, engine: &Engine, node: NodeId, requests: Vec<Request>) {
        for Request { group, number, start } in requests.into_iter().filter(|it| engine.told(it.group).is_some()) {
            let known = self.all.get(&(group, node)).filter(|watcher| watcher.number == number);
            let start = known.map_or(start, |watcher| watcher.start);
            let counted = engine.told(group).unwrap_or_default();
            let watcher = Watcher { number, start, renewed_at: now, awaits_reply: true, counted, owed_len: 0 };
            self.all.insert((group, node), watcher);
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

    /// Notes that a group has changes through entry `last`. Its watchers advance as far, or the log would leave them behind.
    pub(in crate::shard) fn record_commit(&mut self, group: GroupId, last: LogIndex) {
        for (_, watcher) in self.all.range_mut(names_of(group)) {
            let new_len = last.0.saturating_sub(watcher.counted.0);
            // What a congested connection has held up is left to the budget.
            watcher.owed_len = watcher.owed_len.min(BATCH_ENTRIES).saturating_add(new_len);
            watcher.counted = watcher.counted.max(last);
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
        let (mut local, mut may_send) = (Vec::new(), true);
        while self.send_round(host, topic, own, (&mut *budget, &mut may_send), &mut local) && T::REPEATS {}
        local
    }

    /// Sends each watcher at most one batch. Returns whether one that got a batch has more to get.
    fn send_round<O, T: Topic>(
        &mut self,
        host: &mut impl Host<O>,
        topic: &T,
        own: NodeId,
        (budget, may_send): (&mut Budget, &mut bool),
        local: &mut Vec<Batch<T::Item>>,
    ) -> bool {
        let now = host.now();
        let mut names: Vec<(GroupId, NodeId)> = self.due.iter().copied().collect();
        let served_len = names.partition_point(|name| Some(*name) <= self.served);
        names.rotate_left(served_len);
        let (mut outgoing, mut outgoing_bytes, mut has_more) = (Outgoing(Vec::new()), 0, false);
        self.retry_at = now.saturating_add(RETRY_AFTER);
        for name @ (group, node) in names {
            let path = topic.path::<O, _>(&*host, Address { from: own, to: node, group });
            let Some(watcher) = self.all.get_mut(&name).filter(|_| path.is_some() || node == own) else {
                self.due.remove(&name);
                continue;
            };
            if !*may_send && watcher.owed_len < BATCH_ENTRIES {
                self.retry_at = now;
                continue;
            } else if path.is_some_and(|path| T::must_wait::<O, _>(&*host, path.link)) {
                continue;
            } else if *may_send {
                self.served = Some(name);
            }
            let skips = planted::is(planted::WATCH_RESUMES_AT_THE_END) && watcher.awaits_reply;
            let read = topic.read(group, if skips { Start::Now } else { watcher.start });
            let Some(read) = read.filter(|read| watcher.wants(read)) else {
                self.due.remove(&name);
                continue;
            };
            watcher.owed_len = if read.has_more { watcher.owed_len.saturating_sub(BATCH_ENTRIES) } else { 0 };
            if read.has_more {
                (self.retry_at, has_more) = (now, true);
            } else {
                self.due.remove(&name);
            }
            *may_send = budget.spend(read.items.as_ref().map_or(0, Vec::len)) && budget.spend_bytes(read.bytes);
            outgoing_bytes += ITEM_BYTES + read.bytes;
            if outgoing_bytes > FRAME_BYTES_MAX {
                core::mem::replace(&mut outgoing, Outgoing(Vec::new())).send(host, T::message);
                outgoing_bytes = read.bytes;
            }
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
        has_more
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

    /// Whether a watcher may get several batches in one turn.
    const REPEATS: bool;

    /// Reads the next batch for a node, unless the replica here cannot tell now.
    fn read(&self, group: GroupId, start: Start) -> Option<Read<Self::Item>>;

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::output::{Output, Token};
    use crate::machine::command::Command;
    use crate::shard::router::{Effect, Retry, Task};
    use crate::shard::{Changed, Response, Source, versions};

    const GROUP: GroupId = GroupId(0);
    const OWN: NodeId = NodeId(1);

    /// A node without connections.
    struct Alone;

    impl Host<()> for Alone {
        type Link = ();

        fn now(&self) -> Instant {
            Instant(0)
        }
        fn wall_clock_ns(&self) -> u64 {
            1
        }
        fn answer_bytes_max(&self) -> usize {
            usize::MAX
        }
        fn link_to(&self, _: NodeId, _: GroupId) -> Option<()> {
            None
        }
        fn is_congested(&self, (): ()) -> bool {
            false
        }
        fn forward(&mut self, (): (), _: Token, _: &Task<'_>) -> bool {
            false
        }
        fn send_query(&mut self, (): (), _: &Command<'_>) {}
        fn retry_reads(&mut self) {}
        fn perform(&mut self, _: Output<'_>) {}
        fn perform_versions(&mut self, _: versions::Output) {}
        fn respond(&mut self, (): (), _: Effect, _: &Response<'_>) {}
        fn retry_policy(&self, (): ()) -> Retry {
            Retry::Never
        }
        fn has_left(&self, (): (), _: bool) -> bool {
            false
        }
        fn changed(&mut self, _: &Changed<'_>) {}
        fn count(&mut self, _: Source) {}
    }

    /// A log that ends with this entry. Each batch costs one step.
    struct Through(LogIndex);

    impl Topic for Through {
        type Item = ();

        const REPEATS: bool = true;

        fn read(&self, _: GroupId, start: Start) -> Option<Read<()>> {
            let Start::After(after) = start else { return None };
            let last = self.0.min(LogIndex(after.0 + BATCH_ENTRIES));
            Some(Read { items: Some(Vec::new()), bytes: 0, last, has_more: last < self.0, is_final: false })
        }

        fn must_wait<O, H: Host<O>>(_: &H, _: H::Link) -> bool {
            false
        }

        fn message(_: Vec<Batch<()>>) -> Message {
            Message::Changes(Vec::new())
        }
    }

    #[test]
    fn a_watcher_keeps_level_with_the_commits_without_a_budget_and_catches_up_with_one() {
        let (mut watchers, start) = (Watchers::default(), Start::After(LogIndex(0)));
        let counted = LogIndex(10 * BATCH_ENTRIES);
        let watcher = Watcher { number: 1, start, renewed_at: Instant(0), awaits_reply: false, counted, owed_len: 0 };
        watchers.all.insert((GROUP, OWN), watcher);
        let mut turn = |batch_count: u64, steps: usize| {
            let topic = Through(LogIndex(batch_count * BATCH_ENTRIES));
            watchers.record_commit(GROUP, topic.0);
            watchers.end_turn(&mut Alone, &topic, OWN, &[GROUP], &mut Budget::of_steps(steps)).len()
        };
        assert_eq!([turn(13, 0), turn(16, 0), turn(16, 4), turn(16, 100)], [3, 3, 4, 6]);
    }
}
