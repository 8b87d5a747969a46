//! Makes room by evicting the least used of the keys that are configured as a cache.
//!
//! ```text
//!  client ──▶ any node ── digests of used keys ──▶ the other nodes that hold the group
//!  a CPU that is short of memory ── victims ──▶ their leaders ── log ──▶ all replicas
//! ```
//!
//! A use is counted once, where its request enters the cluster, so it does not matter who answers. The leader counts the keys
//! that no request names. Every replica thus knows which of its keys are popular, and a follower can name victims as well as a
//! leader. The leader checks them again, and decides.
//!
//! # Bounds
//! Both messages may be lost. At most [`HINTS_MAX`] uses wait to be sent, and further ones count only on this node.

mod frequencies;
mod rounds;
mod sampler;
#[cfg(all(test, feature = "testing"))]
mod tests;

use core::time::Duration;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::router::RoutingTable;
use super::sink::Wanted;
use super::{Code, Failed, Host, Shard};
use crate::base::ids::{GroupId, NodeId};
use crate::base::planted;
use crate::base::scheduler::{Backlog, Job};
use crate::base::slots::slot_of;
use crate::base::time::{Instant, earlier};
use crate::engine::Engine;
use crate::machine::command::{Command, push_item};
use crate::machine::extension::eviction::is_eviction;
use crate::machine::extension::routing::Kind;
use crate::machine::keys::kv::digest_of_key;
use crate::util::flat::{FlatMap, FlatSet};
use rounds::Shortage;
use sampler::{Sampler, Victims};

pub use frequencies::Frequencies;

const NOT_A_COPY: &str = "ERR this key is not a cached copy; CACHE.EVICT takes keys that match sink.read_through, or that match \
    eviction.keys and are not written to a database";

const HINTS_MAX: usize = 8192;
/// Hints are sent when there are so many, or the first has waited [`HINT_DELAY`].
const HINTS_PER_BATCH: usize = 1024;
const HINT_DELAY: Duration = Duration::from_millis(10);
/// The table's clock is shared, so it is advanced once for so many increments.
const INCREMENTS_PER_STEP: u32 = 64;

/// The eviction state of one CPU.
#[derive(Debug)]
pub(super) struct Eviction {
    keys: Evictable,
    frequencies: Arc<Frequencies>,
    /// Since the table's clock was last advanced.
    increments: u32,
    /// What this CPU has added to the table's number of keys.
    key_count: u64,
    /// The groups and digests of keys that were used here.
    hints: Vec<(GroupId, u64)>,
    hints_due_at: Option<Instant>,
    sampler: Sampler,
    shortage: Option<Shortage>,
    /// Whether the engine has been told that it may hold writes.
    has_begun: bool,
}

#[derive(Debug)]
struct Evictable {
    configured: Wanted,
    /// The keys that a database gets.
    stored: Vec<Wanted>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Message {
    Used(Vec<u64>),
    Evict(GroupId, Victims),
}

impl<O: Copy> Shard<O> {
    /// Refuses a `CACHE.EVICT` that would lose the only value of a key, or delete the row that mirrors it.
    #[inline]
    pub(super) fn check_eviction(&self, command: &Command<'_>) -> Result<(), Failed> {
        let (executed, engine) = (command.executed(), &self.engine);
        let is_allowed = !is_eviction(&executed)
            || engine.is_read_through(executed.key)
            || self.eviction.as_ref().is_some_and(|eviction| eviction.keys.has(engine, executed.key));
        if is_allowed { Ok(()) } else { Err(Failed::refused(Code::NotBuilt, NOT_A_COPY)) }
    }

    /// Evicts `keys` when memory is short. All CPUs of a node share `frequencies`, of which `reserved_bytes` count against
    /// this one's limit. Call it at most once.
    pub fn enable_eviction(&mut self, keys: Wanted, frequencies: Arc<Frequencies>, reserved_bytes: usize) {
        self.engine.reserve_for_eviction(reserved_bytes);
        let stored = self.rules.sink.iter().map(|(_, keys)| keys.clone()).collect();
        self.eviction = Some(Box::new(Eviction {
            keys: Evictable { configured: keys, stored },
            frequencies,
            increments: 0,
            key_count: 0,
            hints: Vec::new(),
            hints_due_at: None,
            sampler: Sampler::default(),
            shortage: None,
            has_begun: false,
        }));
    }

    /// Handles the bytes of an [eviction message](super::router::Message::Eviction).
    pub fn receive_eviction(&mut self, now: Instant, bytes: &[u8]) {
        let Some(eviction) = &mut self.eviction else { return };
        match postcard::from_bytes(bytes) {
            Ok(Message::Used(digests)) => {
                digests.into_iter().take(HINTS_MAX).for_each(|digest| _ = eviction.increment(digest));
            }
            Ok(Message::Evict(group, victims)) => {
                eviction.keys.evict(&mut self.engine, now, group, &victims);
            }
            Err(_) => {}
        }
    }
}

impl Eviction {
    /// Counts the keys that a client's command uses.
    #[inline(never)]
    pub(super) fn record(&mut self, now: Instant, group: GroupId, command: &Command<'_>) {
        command.visit_used_keys(|key| self.record_key(now, group, key));
    }

    #[inline]
    fn record_key(&mut self, now: Instant, group: GroupId, key: &[u8]) {
        let Some(digest) = self.keys.configured.has(key).then(|| digest_of_key(key)) else { return };
        // The other nodes have had the hints that made the count reach its maximum.
        if self.increment(digest) && self.hints.len() < HINTS_MAX {
            self.hints.push((group, digest));
            self.hints_due_at.get_or_insert(now.saturating_add(HINT_DELAY));
        }
    }

    fn increment(&mut self, digest: u64) -> bool {
        let has_counted = self.frequencies.increment(digest);
        self.increments += u32::from(has_counted);
        if self.increments == INCREMENTS_PER_STEP {
            self.frequencies.age(core::mem::take(&mut self.increments));
        }
        has_counted
    }

    /// Returns when [`Eviction::advance`] has work.
    pub(super) fn wake_at(&self, engine: &Engine) -> Option<Instant> {
        let begins_at = || (engine.eviction_demand() > 0).then_some(Instant(0));
        earlier(self.hints_due_at, self.shortage.as_ref().map(Shortage::due_at).or_else(begins_at))
    }

    /// Sends the hints and runs the round that are due. The engine's turn must end afterwards.
    #[inline(never)]
    pub(super) fn advance<O>(&mut self, host: &mut impl Host<O>, engine: &mut Engine, table: &RoutingTable) {
        let now = host.now();
        engine.drain_uses(|key| self.record_key(now, table.group_of(slot_of(key)), key));
        if !core::mem::replace(&mut self.has_begun, true) {
            engine.review_held_writes(true);
        }
        if self.hints.len() >= HINTS_PER_BATCH || self.hints_due_at.is_some_and(|at| at <= now) {
            self.send_hints(host, engine.replica_id().node, table);
        }
        if self.shortage.as_ref().is_some_and(|shortage| !shortage.is_due(now, engine)) {
            return;
        }
        if engine.eviction_demand() > 0 {
            let mut shortage = self.shortage.take().unwrap_or_else(|| Shortage::new(now, engine));
            // Writes wait for this.
            if let Some(slice) = engine.scheduler().try_enter(Job::Eviction, Backlog::FULL) {
                if self.advance_round(host, engine, table, &mut shortage) {
                    self.sampler.abandon();
                    let has_hope = shortage.end_round(now, engine);
                    engine.review_held_writes(has_hope);
                }
                engine.scheduler().leave(slice);
            }
            self.shortage = Some(shortage);
        } else if self.shortage.take().is_some() {
            self.sampler.abandon();
            engine.review_held_writes(true);
        }
    }

    /// Returns whether the round is over.
    fn advance_round<O>(
        &mut self,
        host: &mut impl Host<O>,
        engine: &mut Engine,
        table: &RoutingTable,
        shortage: &mut Shortage,
    ) -> bool {
        let now = host.now();
        let wanted @ (1.., _) = shortage.begin_round(now, engine) else { return true };
        if !shortage.is_idle() && engine.replicas_with_keys().all(|group| shortage.is_busy(group.id())) {
            return true;
        }
        let mut budget = *engine.scheduler().budget();
        let (keys, frequencies, replicas) = (&self.keys, &self.frequencies, &*engine);
        let count_of = |key: &[u8]| keys.has(replicas, key).then(|| frequencies.rank(digest_of_key(key)));
        let is_sampled = self.sampler.sample((now, replicas), count_of, &mut budget);
        *engine.scheduler().budget() = budget;
        if !is_sampled {
            return false;
        }
        let round = self.sampler.choose(wanted, |group| shortage.is_busy(group));
        shortage.record_sample(now, engine, &round);
        let key_count = round.evictable_count as u64;
        self.frequencies.add_keys(key_count.wrapping_sub(core::mem::replace(&mut self.key_count, key_count)));
        for (group, (victims, bytes)) in round.victims {
            let is_in_flight = if engine.leads(group) {
                self.keys.evict(engine, now, group, &victims)
            } else if let Some(link) = table.leader(group).and_then(|leader| host.link_to(leader, group)) {
                Message::Evict(group, victims).send(host, link);
                true
            } else {
                false
            };
            if is_in_flight {
                shortage.record_in_flight(now, engine, group, bytes);
            }
        }
        true
    }

    /// Sends each node the hints for the groups that it holds. Its table is shared, so any of its CPUs can take them.
    fn send_hints<O>(&mut self, host: &mut impl Host<O>, own: NodeId, table: &RoutingTable) {
        let mut batches: FlatMap<NodeId, (GroupId, Vec<u64>)> = FlatMap::new();
        self.hints.sort_unstable_by_key(|(group, _)| *group);
        for hints in self.hints.chunk_by(|one, other| one.0 == other.0) {
            let group = hints[0].0;
            for node in table.holders(group).filter(|node| *node != own).collect::<FlatSet<_>>() {
                let (_, digests) = batches.entry(node).or_insert((group, Vec::new()));
                digests.extend(hints.iter().map(|(_, digest)| *digest));
            }
        }
        for (node, (group, digests)) in batches {
            if let Some(link) = host.link_to(node, group).filter(|link| !host.is_congested(*link)) {
                Message::Used(digests).send(host, link);
            }
        }
        self.hints.clear();
        self.hints_due_at = None;
    }
}

impl Evictable {
    /// A database that merely mirrors a key would lose its row.
    fn has(&self, engine: &Engine, key: &[u8]) -> bool {
        (self.configured.has(key) || planted::is(planted::eviction::ANY_KEY))
            && (engine.is_read_through(key) || !self.stored.iter().any(|keys| keys.has(key)))
    }

    /// Passes on the victims that this node's own configuration allows. Returns whether evictions are in flight afterwards.
    fn evict(&self, engine: &mut Engine, now: Instant, group: GroupId, victims: &Victims) -> bool {
        let keys = victims.keys.iter().map(|key| &key[..]);
        let keys: Vec<&[u8]> = keys.filter(|key| self.has(engine, key)).collect();
        engine.evict(now, group, (victims.seen, &keys[..]))
    }
}

impl Message {
    fn send<O, H: Host<O>>(&self, host: &mut H, link: H::Link) {
        let mut value = Vec::new();
        push_item(&mut value, &postcard::to_vec(self).expect("plain data"));
        host.send_query(link, &Kind::Eviction.command(0, &value));
    }
}
