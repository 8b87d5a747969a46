//! A reader of the feed that mirrors the strings of the whole cluster, through a different node each time.
//!
//! It begins with a snapshot, and again after a `reset`. At the end its mirror must equal the state, so no change was missed or
//! overtaken, whatever has failed, moved, split or merged. It runs between the nodes' turns and does not change their schedule.
//!
//! A crowd of blocking readers follows it through shared reads. Each begins as a copy of it, and must reach the same state.

use core::time::Duration;

use fastrand::Rng;

use crate::base::ids::GroupId;
use crate::base::slots::slot_of;
use crate::base::time::Instant;
use crate::feed::{Batch, Cursor, Options, Page, Query, Read, SharedReads, Start, Step, VALUE_BYTES_MAX, answer};
use crate::machine::database::{Database, FLUSH_EVENT};
use crate::shard::Changed;
use crate::shard::router::RoutingTable;
use crate::testing::sim::Sim;
use crate::testing::sim::swarm::Feature;
use crate::testing::sim::workloads::watchers::copy_of;
use crate::util::flat::FlatMap;

/// The reader runs once in this many node turns, on average.
const TURNS: u32 = 128;
const EARLY_QUERIES_MAX: u32 = 16;
const CROWD_LEN: usize = 3;
/// The crowd is empty in all but one of this many seeds, because it costs several times as much as the first reader.
const CROWD_SEEDS: u8 = 4;

/// Has a replica answer a query.
type Ask<'a> = &'a mut dyn FnMut(&mut Rng, GroupId, &Query) -> Option<Page>;

pub(in crate::testing::sim) struct FeedReader {
    first: Reader,
    crowd: Crowd,
}

struct Crowd {
    len: usize,
    readers: Vec<Reader>,
    reads: SharedReads<usize>,
    options: Options,
    /// Runs faster than the simulation, so that rescans and timeouts are frequent.
    now: Instant,
    rng: Rng,
}

#[derive(Clone)]
struct Reader {
    /// `None` until a snapshot has begun.
    cursor: Option<Cursor>,
    /// `None` for a value that the feed does not carry.
    mirror: FlatMap<Vec<u8>, Option<Vec<u8>>>,
    rng: Rng,
}

impl Default for FeedReader {
    fn default() -> Self {
        Self::new(0)
    }
}

impl FeedReader {
    pub(in crate::testing::sim) fn new(seed: u64) -> Self {
        let first = Reader { cursor: None, mirror: FlatMap::new(), rng: Rng::with_seed(seed) };
        let mut rng = Rng::with_seed(!seed);
        let options = Options { count: 1 << rng.u8(1..9), is_blocking: true, ..Options::default() };
        let len = if rng.u8(..CROWD_SEEDS) == 0 { CROWD_LEN } else { 0 };
        Self {
            first,
            crowd: Crowd { len, readers: Vec::new(), reads: SharedReads::default(), options, now: Instant(1), rng },
        }
    }
}

impl Crowd {
    /// Sends some requests, and takes a few steps, so that later requests find reads in any state.
    fn read(&mut self, first: &Reader, table: &RoutingTable, ask: Ask<'_>) {
        self.now = self.now.saturating_add(Duration::from_millis(self.rng.u64(..150)));
        self.readers.resize_with(self.len, || first.clone());
        for (key, reader) in self.readers.iter_mut().enumerate() {
            if self.rng.bool() || self.reads.count(key..=key) > 0 {
                continue;
            }
            let start = reader.cursor.clone().map_or(Start::Snapshot, Start::At);
            let read = Read::new(start, self.options.clone(), table);
            if read.is_shareable() {
                let until = self.now.saturating_add(Duration::from_millis(self.rng.u64(..1000)));
                self.reads.add(self.now, read, (key, until));
            } else {
                reader.clone_from(first);
            }
        }
        for group in table.groups().filter(|_| self.rng.bool()) {
            self.reads.record_change(&Changed::missed(table, group, ""));
        }
        for _ in 0..self.rng.u8(1..6) {
            for number in self.reads.take_due(self.now) {
                let work = self.reads.step(self.now, table, number);
                for (group, query) in work.queries {
                    self.reads.record(
                        self.now,
                        number,
                        group,
                        ask(&mut self.rng, group, &query).ok_or_else(String::new),
                    );
                }
                for (reply, keys) in work.replies {
                    let Ok(delivery) = reply else { continue };
                    for key in keys {
                        self.readers[key].follow(delivery.to_batch().expect("a cursor survives its text"));
                    }
                }
            }
        }
    }
}

impl Reader {
    /// Reads once. Returns whether it has caught up.
    fn read(
        &mut self,
        sim: &Sim,
        table: &RoutingTable,
        mut ask: impl FnMut(&mut Rng, GroupId, &Query) -> Option<Page>,
    ) -> bool {
        let start = self.cursor.clone().map_or(Start::Snapshot, Start::At);
        let options = Options { count: 1 << self.rng.u8(..9), ..Options::default() };
        let (mut read, now) = (Read::new(start, options, table), Instant(sim.now));
        loop {
            match read.step(now, table) {
                Step::Ask(queries) => queries.iter().for_each(|(group, query)| {
                    read.record(now, *group, ask(&mut self.rng, *group, query).ok_or_else(String::new));
                }),
                Step::Wait(_) | Step::Failed(_) => return false,
                Step::CaughtUp | Step::Done => return self.follow(read.finish()),
            }
        }
    }

    fn follow(&mut self, Batch { next, events, has_more }: Batch) -> bool {
        self.cursor = Some(Cursor::parse(next.to_string().as_bytes()).expect("a cursor survives its text"));
        for event in events {
            let (name, value) = (event.field("event").expect("the first field"), event.field("value"));
            if name == FLUSH_EVENT.as_bytes() {
                let is_named = |it: Database| event.field("slots") == Some(format!("{0}-{0}", it.slot().0).as_bytes());
                self.mirror.retain(|key, _| !Database::of_key(key).is_some_and(is_named));
                continue;
            }
            let Some(key) = event.field("key").map(<[u8]>::to_vec) else {
                (self.cursor, self.mirror) = Default::default();
                return false;
            };
            if matches!(name, b"del" | b"expired" | b"evicted")
                || event.field("field").or(event.field("member")).is_some()
            {
                self.mirror.remove(&key);
            } else if value.is_some() || event.field("size").is_some() {
                self.mirror.insert(key, value.map(<[u8]>::to_vec));
            }
        }
        !has_more
    }
}

impl Sim {
    /// Reads the feed now and then, from any members.
    pub(in crate::testing::sim) fn read_feed(&mut self) {
        if !self.plan.has(Feature::Feed) || self.feed.first.rng.u32(..TURNS) != 0 {
            return;
        }
        let mut reader = core::mem::take(&mut self.feed);
        let mut served = Vec::new();
        let shards: Vec<_> = self.nodes.values().filter_map(|node| node.shard.as_ref()).collect();
        if let Some(shard) = reader.first.rng.choice(&shards) {
            let mut early_count = 0;
            let mut ask = |rng: &mut Rng, group: GroupId, query: &Query| {
                // In the middle of an entry a replica has the reader ask again, and no turn passes here.
                let is_early = shards.iter().any(|shard| shard.engine().groups().iter().any(|it| it.is_mid_entry()));
                early_count += u32::from(is_early);
                if early_count > EARLY_QUERIES_MAX {
                    return None;
                }
                let first = rng.usize(..shards.len());
                let ring = shards[first..].iter().chain(&shards[..first]);
                let members = ring.filter(|shard| shard.table().is_member(group) || shard.table().is_retired(group));
                let pages = members.filter_map(|shard| answer(shard.engine(), shard.table(), group, query).ok());
                pages.min_by_key(|page| !page.is_final()).inspect(|_| served.push(group))
            };
            reader.first.read(self, shard.table(), &mut ask);
            reader.crowd.read(&reader.first, shards[0].table(), &mut ask);
        }
        served.into_iter().for_each(|group| self.meetings.record(self.now, group, Feature::Feed));
        self.feed = reader;
    }

    /// Reads the feed to its end, and compares the mirrors with the leaders.
    ///
    /// # Panics
    /// If they differ.
    pub(in crate::testing::sim) fn check_feed(&mut self) {
        if !self.plan.has(Feature::Feed) {
            return;
        }
        let FeedReader { first, crowd } = core::mem::take(&mut self.feed);
        self.check_feed_reader(first);
        crowd
            .readers
            .into_iter()
            .filter(|reader| reader.cursor.is_some())
            .for_each(|reader| self.check_feed_reader(reader));
    }

    fn check_feed_reader(&self, mut reader: Reader) {
        let shard_of = |group| self.nodes[&self.leader_of(group)].shard.as_ref().expect("all nodes are up");
        let table = shard_of(self.groups().next().expect("there is a group")).table();
        // Without a core, nodes have no routing table.
        if self.core.is_none() || !table.groups().all(|group| self.groups().any(|live| live == group)) {
            return;
        }
        let ask = |_: &mut Rng, group, query: &Query| {
            let leader = (!table.is_retired(group)).then(|| shard_of(group));
            let all = self.nodes.values().filter_map(|node| node.shard.as_ref());
            let shards: Vec<_> = leader.map_or_else(|| all.collect(), |leader| vec![leader]);
            let pages = shards.into_iter().filter_map(|shard| answer(shard.engine(), shard.table(), group, query).ok());
            pages.min_by_key(|page| !page.is_final())
        };
        assert!((0..100_000).any(|_| reader.read(self, table, ask)), "the reader of the feed does not catch up");
        let is_compared = |key: &[u8]| !key.starts_with(b"flip") && !self.is_read_through(key);
        let held = table.groups().flat_map(|group| copy_of(shard_of(group).engine(), group));
        let held = held.map(|(key, value)| (key, Some(value).filter(|value| value.len() <= VALUE_BYTES_MAX)));
        let held: FlatMap<_, _> = held.filter(|(key, _)| is_compared(key)).collect();
        for key in held.keys().chain(reader.mirror.keys()).filter(|key| is_compared(key)) {
            let (name, group) = (key.escape_ascii(), table.group_of(slot_of(key)));
            assert_eq!(reader.mirror.get(key), held.get(key), "the feed has led to another {name} in group {group}");
        }
    }
}
