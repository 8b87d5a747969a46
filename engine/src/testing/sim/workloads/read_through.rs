//! Makes the keys of the string clients and some of the pipelines read-through, and keeps dropping their copies by expiry, `CACHE.EVICT` and eviction.
//!
//! None of that may be visible, so the histories of these keys are checked as in any other seed. Loads fail, get lost and come late.

use core::time::Duration;

use fastrand::Rng;

use super::row_rules::RowRules;
use crate::base::ids::{GroupId, LogIndex, NodeId, ReplicaId};
use crate::base::slots::slot_of;
use crate::engine::Engine;
use crate::machine::command::{Command, Flags, Op};
use crate::machine::extension::eviction::cache_evict;
use crate::machine::keys::stored::StoredValue;
use crate::machine::read_through::is_read_through_error;
use crate::shard::sink::{Load, Sink, Wanted};
use crate::testing::sim::client::Request;
use crate::testing::sim::node::Inbound;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::swarm::Feature;
use crate::testing::sim::{self, End, Sim};
use crate::util::flat::FlatSet;

/// The coverage points of this workload.
pub(in crate::testing::sim) const LOADED: &str = "a row was loaded";
pub(in crate::testing::sim) const FAILED: &str = "a request needed the database in vain";

#[derive(Debug)]
pub(in crate::testing::sim) struct Workload {
    keys: FlatSet<Vec<u8>>,
    pub(super) rules: Option<RowRules>,
    rng: Rng,
}

pub(in crate::testing::sim) enum Event {
    /// A load reaches the database.
    Query(Load),
    /// Its row, and the time to live of that.
    Result(Load, Result<Option<StoredValue>, String>, Option<i64>),
}

impl Plan {
    /// The final reads must be able to load.
    pub(in crate::testing::sim) fn add_read_through(&mut self) {
        self.require_memory(1 << 30);
        self.config.request_timeout += Duration::from_millis(200);
    }
}

impl Workload {
    pub(in crate::testing::sim) fn new(plan: &Plan, seed: u64) -> Option<Self> {
        let names = (0..plan.keys).flat_map(|number| [format!("t{number}"), format!("n{number}")]);
        let pipelined = (0..6 * plan.pipelines).step_by(2).map(|number| format!("p{number}"));
        let keys = names.chain(pipelined).map(|name| plan.names.key(&name).into_bytes());
        let rules = RowRules::new(plan, seed);
        let keys = keys.chain(rules.iter().flat_map(RowRules::keys)).collect();
        plan.has(Feature::ReadThrough).then(|| Self { keys, rules, rng: Rng::with_seed(seed ^ 0x10ad_0001) })
    }

    pub(in crate::testing::sim) fn configure(&self, engine: &mut Engine) {
        if let Some(rules) = &self.rules {
            rules.configure(engine);
        }
    }

    pub(in crate::testing::sim) fn keys(&self) -> Wanted {
        let keys = self.keys.clone();
        Wanted::new(move |key| keys.contains(key))
    }
}

impl Sim {
    pub(in crate::testing::sim) fn is_read_through(&self, key: &[u8]) -> bool {
        self.read_through.as_ref().is_some_and(|workload| workload.keys.contains(key))
    }

    /// Gives some `SET`s a short time to live.
    pub(in crate::testing::sim) fn with_expiry(&mut self, request: Request) -> Request {
        let Some(Workload { keys, rng, .. }) = &mut self.read_through else { return request };
        let set = Command::decode(&request.command).expect("it was encoded here");
        if set.op != Op::Set || !keys.contains(set.key) || rng.bool() {
            return request;
        }
        let mut command = Vec::new();
        Command { flags: Flags::TTL, time: rng.u64(1..30 * MS).cast_signed(), ..set }.encode_into(&mut command);
        Request { command, ..request }
    }

    /// Turns the error of a request that needed the database into a refusal.
    pub(in crate::testing::sim) fn without_load_failure(&mut self, end: End) -> End {
        if matches!(&end, End::Done(_, answer, _) if is_read_through_error(answer)) {
            self.note(FAILED);
            return End::Gone { is_sent: false };
        }
        end
    }

    /// Unpins what a node's sink has stored, sends its loads to the database, and may evict a key there.
    pub(super) fn turn_read_through(&mut self, replica: ReplicaId) {
        let (clock, now, is_healed) = (self.clock(replica.node), self.now, self.is_healed);
        let (Some(Workload { keys, rules, rng }), Some(outlet)) = (&mut self.read_through, &mut self.outlet) else {
            return;
        };
        let node = self.nodes.get_mut(&replica.node).expect("a node of the plan");
        let (is_paused, nonce) = (node.paused_until > now, node.nonce);
        let Some(engine) = node.engine_mut().filter(|_| !is_paused) else { return };
        let (_, sink) = outlet.sinks.get_mut(&replica.node).expect("it has a turn");
        sink.unpin_stored(clock, engine);
        assert_eq!(sink.take_rollbacks(), [], "this database loses no commit");
        let mut events = Vec::new();
        while let Some(load) = engine.next_load() {
            let at = now + rng.u64(..3 * MS);
            match if is_healed { u8::MAX } else { rng.u8(..32) } {
                0 => {}
                1..3 => events.push((at, Event::Result(load, Err(String::from("the database is down")), None))),
                _ => events.push((at, Event::Query(load))),
            }
        }
        let victim = rng.choice(keys.iter()).filter(|_| !is_healed);
        let victim = victim.and_then(|key| Some((engine.group_of(slot_of(key))?, key)));
        let victim = victim
            .filter(|(group, key)| engine.leads(*group) && may_evict(engine, sink, (*group, key.as_slice()), rng));
        let victim = victim.map(|(group, key)| (group, cache_evict(key).as_bytes().to_vec()));
        let write = rules.as_mut().filter(|_| !is_healed).and_then(RowRules::next_write);
        let write = write.and_then(|(key, command)| Some((engine.group_of(slot_of(&key))?, command)));
        let write = write.filter(|(group, _)| engine.leads(*group) && engine.has_checked_copies(*group));
        if engine.has_work() {
            self.want_turn(replica.node, now);
        }
        for (group, command) in victim.into_iter().chain(write) {
            self.deliver(replica.node, Inbound::Unanswered(group, command));
        }
        events.into_iter().for_each(|(at, event)| self.schedule(at, sim::Event::Load(replica.node, nonce, event)));
    }

    pub(in crate::testing::sim) fn handle_load(&mut self, id: NodeId, nonce: u64, event: Event) {
        let clock = self.clock(id);
        let (Some(Workload { rules, rng, .. }), Some(outlet)) = (&mut self.read_through, &self.outlet) else { return };
        match event {
            Event::Query(load) => {
                let mark = outlet.database.records().get(&load.mark_group).and_then(|kept| kept.mark);
                assert!(
                    mark.map_or(LogIndex(0), |mark| mark.through) >= load.mark_min,
                    "{load:?} needs more than {mark:?}"
                );
                let row = outlet.database.row(&load.key).map(|stored| stored.value.clone());
                let ttl_ns = rules.as_mut().and_then(|rules| rules.ttl_ns(&load.key, outlet.database.row(&load.key)));
                let delay_max = if !self.is_healed && rng.u8(..4) == 0 { 60 * MS } else { 3 * MS };
                let at = self.now + rng.u64(..delay_max);
                if row.is_some() {
                    self.note(LOADED);
                }
                self.schedule(at, sim::Event::Load(id, nonce, Event::Result(load, Ok(row), ttl_ns)));
            }
            Event::Result(load, row, ttl_ns) => {
                let node = self.nodes.get_mut(&id).filter(|node| node.nonce == nonce);
                if let Some(engine) = node.and_then(|node| node.engine_mut()) {
                    engine.finish_load(clock, &load, row, ttl_ns);
                    self.want_turn(id, self.now);
                }
            }
        }
    }
}

/// Decides whether to send a `CACHE.EVICT`. One that waits for the database holds up the writes of its group, so those are rare,
/// and rarer during the first full copy, when they mostly wait until they time out.
fn may_evict(engine: &Engine, sink: &Sink, (group, key): (GroupId, &[u8]), rng: &mut Rng) -> bool {
    let is_pinned = engine.pins(group).is_some_and(|pins| pins.get(slot_of(key), key).is_some());
    let is_copied = sink.through(group).is_some_and(|through| through > LogIndex(0));
    (engine.has_checked_copies(group) && !is_pinned) || rng.u8(..if is_copied { 4 } else { 64 }) == 0
}
