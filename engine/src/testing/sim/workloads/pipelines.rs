//! Clients that pipeline appends and reads over one connection to any node, through the [router](crate::testing::sim::routing).
//!
//! Each key has one writer, which appends its bytes 0, 1, 2, …; all clients read it. So a value lists the writes that took
//! effect, in their order, and each read can be judged when its reply arrives. In [`ORDER_SEEDS`] the connections are
//! ordered, and the whole history is also [checked across keys](order) at the end.

pub(in crate::testing::sim) mod failovers;
mod order;

use core::time::Duration;
use std::collections::VecDeque;

use fastrand::Rng;

use crate::base::ids::{NodeId, ReplicaId, Slot};
use crate::base::slots::slot_of;
use crate::group::Level;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::command::{Command, Flags, Op};
use crate::machine::leases::lease::LeaseVerb;
use crate::shard::{Chain, Code, Failed, Position};
use crate::testing::sim::names::Names;
use crate::testing::sim::node::Inbound;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::routing::{Operation, Outcome};
use crate::testing::sim::swarm::Feature;
use crate::testing::sim::{Event, Sim};
use crate::util::flat::FlatMap;
use order::{AfterUnknown, End, History, RequestId, Values, Verb, Violation};

/// The seeds whose clients also send pipelines through the router, if there is a consistent core.
pub const ROUTER_SEEDS: core::ops::Range<u64> = 6_000_000..7_000_000;
/// The seeds whose pipelines use ordered connections, if there is a consistent core.
pub const ORDER_SEEDS: core::ops::Range<u64> = 14_000_000..15_000_000;

pub(in crate::testing::sim) const CHAIN_REFUSED: &str = "a write was refused because its chain had broken";

pub(in crate::testing::sim) const SOMETIMES: [&str; 7] = [
    CHAIN_REFUSED,
    "a client's cache was invalidated",
    "a follower answered by read index",
    "a forwarded write was not answered",
    "a leader answered a read at once",
    "a read saw a write that was in flight when it was sent",
    "a refused request was parked",
];

/// Writes after which a client moves on to another key.
const WRITES_PER_KEY: usize = 100;
const PIPELINE_MAX: usize = 24;
const LEASE_WAIT_NS: i64 = 1_000_000_000;
/// This client caches what it reads.
const TRACKING_CLIENT: usize = 2;
/// This client puts its writes in chains, as a native client does.
const CHAINING_CLIENT: usize = 1;

impl Plan {
    pub(in crate::testing::sim) fn add_pipelines(&mut self, rng: &mut Rng) {
        self.pipelines = rng.usize(2..=4);
        self.require_memory(1 << 18);
        self.allow_bursts();
    }

    /// Allows enough waiters for a burst of requests.
    pub(in crate::testing::sim) fn allow_bursts(&mut self) {
        self.config.waiters_max = self.config.waiters_max.max(16);
    }

    /// Returns how long a node must try before it may tell a pipeline that its leader did not answer.
    pub(in crate::testing::sim) fn outage_min(&self) -> Duration {
        self.config.request_timeout.saturating_sub(Duration::from_millis(10))
    }

    /// Whether their keys match `reads.any`.
    pub(in crate::testing::sim) fn pipelines_read_anywhere(&self) -> bool {
        self.has(Feature::LocalReads) && !self.has(Feature::NoFaults)
    }
}

#[derive(Debug, Default)]
pub(in crate::testing::sim) struct Pipelines {
    clients: Vec<Pipeline>,
    keys: Vec<KeyRecord>,
    names: Names,
    /// Earlier keys predate an accepted loss, and are no longer checked.
    first_key: usize,
    /// Whether the connections have set `CLIENT ORDERED ON`.
    is_ordered: bool,
    history: History,
}

#[derive(Debug)]
struct Pipeline {
    rng: Rng,
    node: Option<ReplicaId>,
    /// The sequence numbers of the connection's first request, and of the oldest one without a reply.
    connected_at: u64,
    first: u64,
    pending: VecDeque<Pending>,
    /// Outcomes that wait for earlier ones.
    outcomes: FlatMap<u64, Outcome>,
    keys: [usize; 2],
    /// What its last read of each slot has observed.
    observed: FlatMap<Slot, Position>,
    failed_reads: usize,
    has_chains: bool,
}

#[derive(Debug)]
enum Pending {
    /// The client will not use it, so its node must release it for the next one.
    Lease,
    Write {
        key: usize,
        byte: usize,
    },
    /// What was known of the key when the read was sent.
    Read {
        key: usize,
        known_len: usize,
        acknowledged: Vec<usize>,
        sent_len: usize,
    },
}

#[derive(Debug, Default)]
struct KeyRecord {
    /// By byte: the write's sequence number, and its outcome once the client has it.
    writes: Vec<(u64, Option<Outcome>)>,
    writer: usize,
    /// The chain of the last write.
    chain: Chain,
    /// The longest value read.
    longest: Vec<u8>,
}

impl KeyRecord {
    fn is_done(&self, byte: usize) -> bool {
        matches!(self.writes[byte].1, Some(Outcome::Done(..)))
    }

    /// Returns the chain of the next write. It is a new one unless a write is in flight.
    fn next_chain(&mut self, sequence: u64) -> Chain {
        if self.writes.last().is_none_or(|(_, outcome)| outcome.is_some()) {
            self.chain = Chain::from_bits(sequence + 1);
        }
        self.chain
    }

    fn check_value(&mut self, value: &[u8]) {
        let (shorter, longer) =
            if value.len() <= self.longest.len() { (value, &self.longest[..]) } else { (&self.longest[..], value) };
        assert!(longer.starts_with(shorter), "two histories: {value:?} and {self:?}");
        self.longest = longer.to_vec();
        let bytes = || self.longest.iter().map(|byte| usize::from(*byte));
        for (at, byte) in bytes().enumerate() {
            assert!(!bytes().take(at).any(|earlier| earlier == byte), "R2: write {byte} ran twice: {self:?}");
            let is_refused = self.writes[byte].1.as_ref().is_some_and(|outcome| outcome.response().is_refusal());
            assert!(!is_refused, "write {byte} was refused and ran: {self:?}");
        }
        assert!(bytes().filter(|byte| self.is_done(*byte)).is_sorted(), "R3: writes were reordered: {self:?}");
    }
}

impl Pipelines {
    pub(in crate::testing::sim) fn new(count: usize, names: Names, mut rng: Rng) -> Self {
        let clients = (0..count).map(|client| Pipeline {
            rng: rng.fork(),
            node: None,
            connected_at: 0,
            first: 0,
            pending: VecDeque::new(),
            outcomes: FlatMap::new(),
            keys: [2 * client, 2 * client + 1],
            observed: FlatMap::new(),
            failed_reads: 0,
            has_chains: false,
        });
        let keys = (0..2 * count).map(|key| KeyRecord { writer: key / 2, ..KeyRecord::default() });
        Self { clients: clients.collect(), keys: keys.collect(), names, ..Self::default() }
    }

    pub(in crate::testing::sim) fn with_order(self, is_ordered: bool) -> Self {
        Self { is_ordered, ..self }
    }

    /// Moves all clients to new keys.
    pub(in crate::testing::sim) fn begin_era(&mut self) {
        self.first_key = self.keys.len();
        for (writer, client) in self.clients.iter_mut().enumerate() {
            client.keys = [self.keys.len(), self.keys.len() + 1];
            client.observed.clear();
            self.keys.extend([(); 2].map(|()| KeyRecord { writer, ..KeyRecord::default() }));
        }
    }

    pub(in crate::testing::sim) fn is_read(&self, client: usize, sequence: u64) -> bool {
        let Pipeline { first, pending, .. } = &self.clients[client];
        matches!(usize::try_from(sequence - first).ok().and_then(|at| pending.get(at)), Some(Pending::Read { .. }))
    }

    pub(in crate::testing::sim) fn is_idle(&self) -> bool {
        self.clients.iter().all(|client| client.pending.is_empty())
    }

    /// Returns a line for each client that waits.
    pub(in crate::testing::sim) fn describe(&self) -> impl Iterator<Item = String> {
        self.clients
            .iter()
            .filter_map(|client| Some(format!("at {:?} waits {:?}", client.node, client.pending.front()?)))
    }

    /// Draws a client's next request.
    fn draw(&mut self, client: usize, write_percent: u8, takes_leases: bool) -> Operation {
        let all: Vec<usize> = self.clients.iter().flat_map(|other| other.keys).collect();
        let Pipeline { rng, connected_at, first, pending, keys, has_chains, .. } = &mut self.clients[client];
        let (sequence, own) = (*first + pending.len() as u64, &mut keys[rng.usize(..2)]);
        let (mut bytes, mut level, mut chain) = (Vec::new(), Level::Commit, Chain::NONE);
        if takes_leases && rng.u8(..) == 0 {
            let (holder, flags) = (format!("{client}.{sequence}"), Flags(LeaseVerb::Grant as u8));
            let (value, number, time) = (holder.as_bytes(), 60 * LEASE_WAIT_NS, LEASE_WAIT_NS);
            Command { flags, value, number, time, ..Command::new(Op::Lease, b"orphan") }.encode_into(&mut bytes);
            pending.push_back(Pending::Lease);
        } else if rng.u8(..100) < write_percent {
            if self.keys[*own].writes.len() == WRITES_PER_KEY {
                *own = self.keys.len();
                self.keys.push(KeyRecord { writer: client, ..KeyRecord::default() });
            }
            let (key, byte) = (*own, self.keys[*own].writes.len());
            let value = [u8::try_from(byte).expect("below WRITES_PER_KEY")];
            Command { value: &value, ..Command::new(Op::Append, self.names.key(&format!("p{key}")).as_bytes()) }
                .encode_into(&mut bytes);
            // Such a connection never reads by read index again.
            level = if client == 0 && rng.u8(..8) == 0 { Level::Accepted } else { level };
            if *has_chains {
                chain = self.keys[key].next_chain(sequence);
            }
            self.keys[key].writes.push((sequence, None));
            pending.push_back(Pending::Write { key, byte });
            self.history.record_sent(
                RequestId { client, sequence },
                *connected_at,
                Verb::Append { key, byte: value[0] },
            );
        } else {
            let key = if rng.bool() { *own } else { all[rng.usize(..all.len())] };
            let record = &self.keys[key];
            Command::new(Op::Get, self.names.key(&format!("p{key}")).as_bytes()).encode_into(&mut bytes);
            let (known_len, sent_len) = (record.longest.len(), record.writes.len());
            let acknowledged = (0..sent_len).filter(|byte| record.is_done(*byte)).collect();
            pending.push_back(Pending::Read { key, known_len, acknowledged, sent_len });
            self.history.record_sent(RequestId { client, sequence }, *connected_at, Verb::Get { key });
        }
        let is_tracked = client == TRACKING_CLIENT && matches!(pending.back(), Some(Pending::Read { .. }));
        let (is_ordered, later_parts) = (self.is_ordered, Vec::new());
        Operation { client, sequence, bytes, level, chain, is_tracked, is_ordered, later_parts, leaves_after_ns: None }
    }

    /// Ends a client's connection, and with it the requests that have no outcome.
    fn disconnect(&mut self, client: usize) {
        let Pipeline { first, pending, outcomes, .. } = &self.clients[client];
        let end = *first + pending.len() as u64;
        let lost: Vec<u64> = (*first..end).filter(|sequence| !outcomes.contains_key(sequence)).collect();
        for sequence in lost {
            self.history.record_end(RequestId { client, sequence }, End::Disconnected);
            self.receive(client, sequence, Outcome::Failed(Failed::unknown(Code::Timeout, "disconnected")));
        }
        self.clients[client].connected_at = end;
    }

    /// Takes an outcome that a dying node did not send. If that was a refusal, the next write may have run without this one.
    pub(in crate::testing::sim) fn record_unsent(&mut self, client: usize, sequence: u64, outcome: &Outcome) {
        if !matches!(outcome, Outcome::Done(..)) {
            self.history.record_end(RequestId { client, sequence }, end_of(outcome));
        }
    }

    fn key_name(&self, key: usize) -> String {
        self.names.key(&format!("p{key}"))
    }

    /// Takes an outcome, and judges the replies that are now in order. Returns whether a read saw a write that was in flight.
    pub(in crate::testing::sim) fn receive(&mut self, client: usize, sequence: u64, outcome: Outcome) -> bool {
        let Pipeline { connected_at, first, pending, outcomes, observed, failed_reads, .. } = &mut self.clients[client];
        let names = self.names;
        let slot_of_key = |key: usize| slot_of(names.key(&format!("p{key}")).as_bytes());
        let mut saw_in_flight = false;
        outcomes.insert(sequence, outcome);
        while let Some(outcome) = outcomes.remove(first) {
            self.history.record_end(RequestId { client, sequence: *first }, end_of(&outcome));
            *first += 1;
            match (pending.pop_front().expect("an outcome has a request"), outcome) {
                (Pending::Write { key, .. } | Pending::Read { key, .. }, _) if key < self.first_key => {}
                (Pending::Write { key, byte }, outcome) => {
                    if let (Outcome::Done(at, _), Some(read)) = (&outcome, observed.get(&slot_of_key(key))) {
                        let is_in_order = read.id < at.id || read.loss_gen != at.loss_gen;
                        assert!(is_in_order, "a read ran at {read:?}, behind its connection's later write at {at:?}");
                    }
                    self.keys[key].writes[byte].1 = Some(outcome);
                    self.keys[key].check_value(&[]);
                }
                (Pending::Read { key, known_len, acknowledged, sent_len }, Outcome::Done(at, answer)) => {
                    observed.insert(slot_of_key(key), at);
                    let value = value_in(&answer);
                    let (record, has) = (&mut self.keys[key], |byte| value.iter().any(|at| usize::from(*at) == byte));
                    record.check_value(value);
                    let is_current = value.len() >= known_len && acknowledged.iter().all(|byte| has(*byte));
                    assert!(is_current, "a stale read: {value:?} of {record:?}");
                    let own = record.writes.iter().enumerate().filter(|_| record.writer == client);
                    for (byte, (_, outcome)) in own.filter(|(_, (sequence, _))| sequence >= connected_at) {
                        let is_due = matches!(outcome, Some(Outcome::Accepted(own)) if own.id.epoch == at.id.epoch)
                            || record.is_done(byte);
                        assert!(!is_due || has(byte), "a read missed its connection's write {byte}: {record:?}");
                        assert!(byte < sent_len || !has(byte), "a read saw its connection's later write {byte}");
                        saw_in_flight |= record.is_done(byte) && !acknowledged.contains(&byte);
                    }
                }
                (Pending::Lease, Outcome::Done(_, answer)) => {
                    let answer = Answer::read(&answer);
                    assert!(matches!(answer, Some((Answer::Map { .. }, _))), "a lease was not released: {answer:?}");
                }
                (Pending::Read { .. }, _) => *failed_reads += 1,
                (Pending::Lease, _) => {}
            }
        }
        saw_in_flight
    }
}

/// Returns the value in the answer to a `GET`. That of a missing key is empty.
fn value_in(answer: &[u8]) -> &[u8] {
    if let Some((Answer::Bulk(value), _)) = Answer::read(answer) { value } else { &[] }
}

fn end_of(outcome: &Outcome) -> End {
    match outcome {
        Outcome::Done(_, answer) => End::Done(value_in(answer).to_vec()),
        Outcome::Accepted(_) => End::Accepted,
        Outcome::Failed(Failed { may_have_run: true, .. }) => End::Unknown,
        Outcome::Failed(_) => End::Refused,
    }
}

impl Sim {
    /// Fails unless the requests of ordered connections took effect in their order. The cluster must be at rest.
    pub(in crate::testing::sim) fn check_order(&mut self) {
        if self.pipelines.is_ordered {
            // An ordered connection begins its next request after any reply, even if that leaves a write undecided.
            let verdict = self.judge_order(AfterUnknown::Released);
            self.report.ordered = verdict.unwrap_or_else(|violation| panic!("{violation}"));
        }
    }

    /// Checks the history since the last accepted loss against the values at the leaders, as if all connections were ordered.
    fn judge_order(&self, after_unknown: AfterUnknown) -> Result<usize, Violation> {
        let final_value = |key: usize| {
            let (name, mut answer) = (self.pipelines.key_name(key), Vec::new());
            let (group, read) = (self.owner_of(name.as_bytes()), Command::new(Op::Get, name.as_bytes()));
            let engine = self.nodes[&self.leader_of(group)].engine().expect("each leader is up");
            engine.peek(group, &read, &mut AnswerSink::into(&mut answer)).expect("a leader at rest has its keys");
            (key, value_in(&answer).to_vec())
        };
        let values: Values = (self.pipelines.first_key..self.pipelines.keys.len()).map(final_value).collect();
        self.pipelines.history.check(&values, after_unknown)
    }

    /// Has a client send its next burst, or connect to another node if its own has crashed.
    pub(in crate::testing::sim) fn pipeline(&mut self, client: usize) {
        let Pipeline { rng, node, pending, has_chains, .. } = &mut self.pipelines.clients[client];
        // A move may break a chain. This client does not retry, and without faults no write may fail.
        *has_chains = client == CHAINING_CLIENT && !self.plan.has(Feature::NoFaults) && !self.pipelines.is_ordered;
        let up = |id: NodeId| {
            let node = &self.nodes[&id];
            node.engine().map(|_| ReplicaId { node: id, incarnation: node.incarnation })
        };
        let (pause, write_percent) = (rng.u64(..8 * MS), [0, 0, 30, 100][rng.usize(..4)]);
        let len = rng.usize(1..=8).min(PIPELINE_MAX - pending.len());
        match node.filter(|node| up(node.node) == Some(*node)) {
            Some(ReplicaId { node, .. }) if len > 0 && !self.is_healed => {
                let operations = (0..len)
                    .map(|_| self.pipelines.draw(client, write_percent, self.plan.has(Feature::NoFaults)))
                    .collect();
                self.deliver(node, Inbound::Operations(operations));
            }
            Some(_) => {}
            None => {
                *node = up(NodeId(rng.u16(1..=self.plan.nodes)));
                self.pipelines.disconnect(client);
            }
        }
        if !self.is_healed || !self.pipelines.is_idle() {
            self.schedule(self.now + pause, Event::Pipeline(client));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::failovers::{quiet_cluster, run_until};
    use super::*;

    /// Sends alternating reads and writes of 64 slots. Returns how many network round trips pass until all are answered.
    fn round_trips(sim: &mut Sim) -> u64 {
        sim.pipelines.keys.resize_with(64, KeyRecord::default);
        let draw = |key| {
            sim.pipelines.clients[0].keys = [key; 2];
            Operation { level: Level::Commit, ..sim.pipelines.draw(0, [0, 100][key % 2], false) }
        };
        let (operations, began): (Vec<_>, _) = ((0..64).map(draw).collect(), sim.now);
        let slots: BTreeSet<_> = operations.iter().map(|one| Command::key_in(&one.bytes).map(slot_of)).collect();
        assert_eq!(slots.len(), 64);
        sim.deliver(NodeId(1), Inbound::Operations(operations));
        run_until(sim, |sim| sim.pipelines.is_idle());
        assert!(sim.pipelines.keys.iter().all(|key| (0..key.writes.len()).all(|byte| key.is_done(byte))));
        ((sim.now - began) / MS).div_ceil(2)
    }

    #[test]
    #[ignore = "slow; `.ci/run properties` runs it"]
    fn a_mixed_pipeline_of_different_slots_takes_two_round_trips() {
        let mut sim = quiet_cluster(&[]);
        // At first the read window of the connection is small. No leader has a read lease, and only a read makes it ask for one.
        let (cold, warm) = (round_trips(&mut sim), round_trips(&mut sim));
        assert!(cold <= 4 && warm == 2, "{cold}, then {warm}");
    }
}
