//! Clients that write version vectors at random nodes, and an oracle that knows only what they did and saw.
//!
//! - Each delta adds a distinct power of four, so a total shows how often each one was counted: never twice, and once
//!   if it is durable.
//! - A durable put survives unless some write was based on a read that showed it.
//! - A value that a durable write overwrote or deleted stays gone.
//! - After the faults, all replicas answer alike, nothing is pending and every replaced actor is retired.

use fastrand::Rng;

use crate::base::ids::{Epoch, GroupId, NodeId, ReplicaId};
use crate::base::slots::slot_of;
use crate::engine::Engine;
use crate::group::output::Token;
use crate::machine::answer::Answer;
use crate::machine::command::Command;
use crate::machine::extension::Encoded;
use crate::machine::versions::clock::Actor;
use crate::protocol::message::{Envelope, Message, Renewals};
use crate::shard::versions::{Acknowledge, Error, Output, Reading, Request, Submission, Versions};
use crate::testing::sim::names::Names;
use crate::testing::sim::network::Parcel;
use crate::testing::sim::node::Inbound;
use crate::testing::sim::plan::{MS, Route};
use crate::testing::sim::routing::Outcome;
use crate::testing::sim::swarm::Feature;
use crate::testing::sim::{LossGen, Sim};
use crate::util::flat::{FlatMap, FlatSet};

/// The coverage points of this workload.
pub(in crate::testing::sim) const SOMETIMES: [&str; 5] = [ACCEPTED_ALONE, CONFLICT, RETIRED, FULL, SYNCED];
const ACCEPTED_ALONE: &str = "a versioned write was accepted without the leader";
const CONFLICT: &str = "versioned writes conflicted";
const RETIRED: &str = "an actor was retired";
const FULL: &str = "pending writes were at their limit";
const SYNCED: &str = "a replica synchronized its versioned writes";

/// Deltas per counter: their powers of four fit 63 bits.
const DELTAS_PER_KEY: usize = 31;
/// More than any write of these clients takes while it is pending.
const WRITE_BYTES_MAX: usize = 4 << 10;
const REGISTERS: [&str; 3] = ["{a}r", "{a}s", "{b}r"];

pub(in crate::testing::sim) enum Event {
    Client,
    Arrive(Parcel),
}

/// A request that goes through a shard.
#[derive(Clone, Copy, Debug)]
pub(in crate::testing::sim) enum Asked {
    /// Its position among the writes.
    Write(usize),
    Register(&'static str),
    Counter(usize),
    Sync,
}

pub(in crate::testing::sim) struct Workload {
    rng: Rng,
    names: Names,
    processes: FlatMap<NodeId, ReplicaId>,
    restarts: usize,
    /// Every write that was submitted. Its position is its token, and the value of a put.
    writes: Vec<Written>,
    /// The positions of the deltas among them.
    deltas: Vec<usize>,
    /// The latest read of each register, at any node.
    reads: FlatMap<&'static str, Reading>,
}

#[derive(Debug)]
struct Written {
    key: String,
    is_put: bool,
    /// The puts that its context had shown.
    overwrites: Vec<usize>,
    origin: ReplicaId,
    loss_gen: LossGen,
    restarts: usize,
    acknowledge: Acknowledge,
    /// Whether its node had no connection to the leader.
    is_alone: bool,
    outcome: Option<Result<(), Error>>,
}

impl Written {
    fn is_refused(&self) -> bool {
        matches!(self.outcome, Some(Err(error)) if error != Error::Unknown)
    }
}

const READ: Token = Token(u64::MAX);

impl Workload {
    pub(in crate::testing::sim) fn new(seed: u64, names: Names) -> Self {
        let (rng, (processes, writes, deltas, reads)) = (Rng::with_seed(seed ^ 0x7e25_1025), Default::default());
        Self { rng, names, processes, restarts: 0, writes, deltas, reads }
    }

    fn is_durable(&self, write: &Written, loss_gen: LossGen) -> bool {
        let copies = match write.acknowledge {
            Acknowledge::Commit => usize::MAX,
            Acknowledge::Copies(copies) => copies.into(),
            // The answer does not say whether its node went on alone.
            Acknowledge::SecondCopy => 1,
        };
        let has_survivor =
            self.processes[&write.origin.node] == write.origin || self.restarts - write.restarts < copies;
        write.outcome == Some(Ok(())) && write.loss_gen == loss_gen && has_survivor
    }

    /// Returns the deltas that a counter's total contains, and checks that each may count and does so once.
    fn counted(&self, counter: usize, reading: &Reading) -> FlatSet<usize> {
        let mut total: u64 = reading.value().map_or(0, number);
        let mut counted = FlatSet::new();
        for delta in self.deltas.iter().skip(counter * DELTAS_PER_KEY).take(DELTAS_PER_KEY) {
            assert!(
                total % 4 <= u64::from(!self.writes[*delta].is_refused()),
                "{:?} counts too often",
                self.writes[*delta]
            );
            counted.extend((total % 4 == 1).then_some(*delta));
            total /= 4;
        }
        assert_eq!(total, 0, "counter {counter} holds more than was added");
        counted
    }
}

fn number<T: core::str::FromStr>(text: &[u8]) -> T {
    String::from_utf8_lossy(text).parse().ok().expect("only numbers are written")
}

fn counter_key(names: Names, counter: usize) -> String {
    names.key(&format!("{{{}}}{counter}", ["a", "b", "c"][counter % 3]))
}

/// Returns the message that a parcel of [`Sim::perform_versioned`] carries.
pub(in crate::testing::sim) fn unwrapped<'a>(envelope: &Envelope<'a>) -> Command<'a> {
    let Message::Renewals(carrier) = envelope.message else { panic!("no other message carries them") };
    Command::check(carrier.told).expect("messages are commands")
}

impl Sim {
    pub(in crate::testing::sim) fn start_versions(&mut self, me: ReplicaId) {
        let Some(workload) = &mut self.versions else { return };
        let before = workload.processes.insert(me.node, me);
        workload.restarts += usize::from(before.is_some_and(|before| before != me));
        if before.is_none() {
            self.schedule(self.now, crate::testing::sim::Event::Versions(Event::Client));
        }
    }

    pub(in crate::testing::sim) fn handle_versions(&mut self, event: Event) {
        match event {
            Event::Client if self.is_healed => {}
            Event::Client => {
                let wait = self.workload().rng.u64(..10 * MS);
                self.schedule(self.now + wait, crate::testing::sim::Event::Versions(Event::Client));
                self.use_versions();
            }
            Event::Arrive(parcel) => {
                let node = parcel.to();
                if self.links.reaches(&parcel, ReplicaId { node, incarnation: self.nodes[&node].incarnation }) {
                    self.deliver(node, Inbound::Versions(parcel));
                }
            }
        }
    }

    /// Checks a node's version vectors after its turn.
    pub(in crate::testing::sim) fn observe_versions(&mut self, id: NodeId) {
        let Some(shard) = self.nodes[&id].shard.as_ref().filter(|_| self.versions.is_some()) else { return };
        let stats = shard.versions().stats(shard.engine());
        let bytes_max = self.plan.config.memory_bytes_max / 4 + self.plan.partitions as usize * WRITE_BYTES_MAX;
        assert!(stats.pending_bytes <= bytes_max, "{stats:?}");
        for (count, what) in [(stats.conflicts, CONFLICT), (stats.retirements, RETIRED)] {
            if count > 0 {
                self.report.sometimes.insert(what);
            }
        }
    }

    pub(in crate::testing::sim) fn are_versions_settled(&self) -> bool {
        let Some(workload) = &self.versions else { return true };
        let is_retired = |site: crate::group::Site<'_>| {
            let floors = workload.processes.values().map(|replica| Actor::new(*replica, site.update.active.loss_gen));
            let slots = ["a", "b", "c"].map(|tag| slot_of(workload.names.key(tag).as_bytes()));
            let mut places = floors.flat_map(|floor| slots.map(|slot| (slot, floor)));
            !self.is_holder(site.me.node, site.update.active.group)
                || (site.update.active.counts(site.me)
                    && site.store.is_some_and(|store| !places.any(|(slot, floor)| store.has_before(slot, floor))))
        };
        let mut shards = self.nodes.values().flat_map(|node| &node.shard);
        shards.all(|shard| shard.versions().is_idle() && shard.engine().sites().all(is_retired))
    }

    pub(in crate::testing::sim) fn check_versions(&mut self) {
        let Some(workload) = &self.versions else { return };
        let names = workload.names;
        let counters = (0..workload.deltas.len().div_ceil(DELTAS_PER_KEY)).map(|at| (counter_key(names, at), Some(at)));
        for (key, counter) in counters.chain(REGISTERS.map(|key| (names.key(key), None))) {
            let group = self.owner_of(key.as_bytes());
            let nodes: Vec<NodeId> = self.nodes.keys().copied().filter(|node| self.is_holder(*node, group)).collect();
            let readings: Vec<_> = nodes.into_iter().map(|id| self.read_versioned(id, &key)).collect();
            assert!(readings.iter().all(|other| *other == readings[0]), "replicas differ on {key}: {readings:?}");
            let reading = readings[0].as_ref().expect("every node serves");
            let loss_gen = self.core.as_ref().map_or(0, |core| core.latest_loss_gen(group));
            let workload = &*self.workload();
            let present: FlatSet<usize> = match counter {
                Some(counter) => workload.counted(counter, reading),
                None => reading.siblings().iter().map(|value| number(value)).collect(),
            };
            let writes = || workload.writes.iter().enumerate().filter(|(_, write)| write.key == key);
            let may_be_gone =
                writes().filter(|(_, write)| !write.is_refused()).flat_map(|(_, write)| &write.overwrites);
            let may_be_gone: FlatSet<usize> = may_be_gone.copied().collect();
            for (at, write) in writes() {
                assert!(!(write.is_refused() && present.contains(&at)), "{write:?} was refused and took effect");
                if workload.is_durable(write, loss_gen) {
                    let must_stay = (write.is_put || counter.is_some()) && !may_be_gone.contains(&at);
                    assert!(!must_stay || present.contains(&at), "write {at} is lost: {write:?}, {reading:?}");
                    let returned = write.overwrites.iter().find(|old| present.contains(old));
                    assert_eq!(returned, None, "a value has returned that {write:?} removed");
                }
            }
        }
    }

    fn workload(&mut self) -> &mut Workload {
        self.versions.as_mut().expect("only seeds with a workload schedule its events")
    }

    /// Returns the group of a key, according to a node's configuration.
    fn group_at(&self, id: NodeId, key: &[u8]) -> GroupId {
        self.nodes[&id].engine().and_then(|engine| engine.group_of(slot_of(key))).unwrap_or_default()
    }

    /// Issues one client request at a random node.
    fn use_versions(&mut self) {
        let mut rng = self.workload().rng.fork();
        let Some((&id, node)) = rng.choice(&self.nodes) else { return };
        if node.shard.is_none() || node.paused_until > self.now {
            return;
        }
        let (name, names) = (REGISTERS[rng.usize(..REGISTERS.len())], self.plan.names);
        let register = &names.key(name);
        let acknowledge =
            [Acknowledge::Commit, Acknowledge::Copies(2)].get(rng.usize(..5)).copied().unwrap_or_default();
        let Workload { writes, deltas, reads, .. } = self.workload();
        let (at, counter) = (writes.len(), deltas.len() / DELTAS_PER_KEY);
        let read = reads.get(name).filter(|_| rng.u8(..4) > 0).cloned();
        match (rng.u8(..16), read) {
            (0, _) => {
                let slots =
                    self.placement.slots().slots_of(self.placement.slots().group_of(slot_of(register.as_bytes())));
                self.route_versioned(id, Asked::Sync, &Request::sync(slots), true);
            }
            (1..=3, _) => self.route_versioned(id, Asked::Register(name), &Request::get(register.as_bytes()), true),
            (4, _) => {
                self.route_versioned(
                    id,
                    Asked::Counter(counter),
                    &Request::get(counter_key(names, counter).as_bytes()),
                    true,
                );
            }
            (5..=6, Some(read)) => {
                let delete = Request::delete(register.as_bytes(), Some(read.context()), acknowledge);
                self.write_versioned(id, &delete, (false, Some(&read)), acknowledge);
            }
            (5..=10, read) => {
                let context = read.as_ref().map(Reading::context);
                let put = Request::put(register.as_bytes(), at.to_string().as_bytes(), context, acknowledge);
                self.write_versioned(id, &put, (true, read.as_ref()), acknowledge);
            }
            _ => {
                let amount = 1 << (2 * (deltas.len() % DELTAS_PER_KEY));
                deltas.push(at);
                let delta = Request::delta(counter_key(names, counter).as_bytes(), amount, acknowledge);
                self.write_versioned(id, &delta, (false, None), acknowledge);
            }
        }
    }

    fn route_versioned(&mut self, id: NodeId, asked: Asked, request: &Encoded, may_forward: bool) {
        let hops = u8::from(!may_forward || self.plan.route != Route::Anywhere);
        self.deliver(id, Inbound::Versioned(asked, request.as_bytes().to_vec(), hops));
    }

    /// Handles the outcome of a request that went through a shard.
    pub(in crate::testing::sim) fn hear_versioned(&mut self, asked: Asked, outcome: &Outcome) {
        let answer = match outcome {
            Outcome::Done(_, answer) if matches!(Answer::read(answer), Some((Answer::Error(_), _))) => {
                Err(Error::Unavailable)
            }
            Outcome::Done(at, answer) => {
                self.meetings.record(self.now, at.group, Feature::Versions);
                Ok(answer)
            }
            Outcome::Failed(failed) if failed.text == Error::PendingFull.to_string() => Err(Error::PendingFull),
            Outcome::Failed(failed) if !failed.may_have_run => Err(Error::Unavailable),
            Outcome::Failed(_) | Outcome::Accepted(_) => Err(Error::Unknown),
        };
        let reading = || answer.ok().map(|answer| Reading::of(answer).expect("a reading"));
        match asked {
            Asked::Write(at) => self.end_versioned(at, answer.map(drop)),
            Asked::Register(name) => self.workload().reads.extend(reading().map(|reading| (name, reading))),
            Asked::Counter(counter) => _ = reading().map(|reading| self.workload().counted(counter, &reading)),
            Asked::Sync => self.report.sometimes.extend(answer.ok().map(|_| SYNCED)),
        }
    }

    fn end_versioned(&mut self, at: usize, result: Result<(), Error>) {
        if result == Err(Error::PendingFull) {
            self.note(FULL);
        }
        let write = &mut self.workload().writes[at];
        assert_eq!(write.outcome.replace(result), None, "{write:?} was answered twice");
        if result.is_ok() && write.is_alone && write.acknowledge != Acknowledge::Commit {
            self.note(ACCEPTED_ALONE);
        }
    }

    fn write_versioned(
        &mut self,
        id: NodeId,
        request: &Encoded,
        (is_put, read): (bool, Option<&Reading>),
        acknowledge: Acknowledge,
    ) {
        let key = request.command().key;
        let site = self.nodes[&id].engine().and_then(|engine| engine.site(self.group_at(id, key)));
        let loss_gen = site.map_or(0, |site| site.update.active.loss_gen);
        let is_alone = site.is_some_and(|site| {
            !site.leads && site.connected.iter().all(|peer| peer.node != site.update.active.leader)
        });
        let at = self.workload().writes.len();
        // Whether copies survive depends on the node that takes the write.
        self.route_versioned(id, Asked::Write(at), request, acknowledge == Acknowledge::Commit);
        let Workload { writes, processes, restarts, .. } = self.workload();
        writes.push(Written {
            key: String::from_utf8_lossy(key).into_owned(),
            is_put,
            overwrites: read.iter().flat_map(|read| read.siblings()).map(|value| number(value)).collect(),
            origin: processes[&id],
            loss_gen,
            restarts: *restarts,
            acknowledge,
            is_alone,
            outcome: None,
        });
    }

    fn read_versioned(&mut self, id: NodeId, key: &str) -> Option<Reading> {
        // The answer would wait for the disk.
        if !self.nodes[&id].shard.as_ref()?.versions().is_synced() {
            return None;
        }
        self.perform_versions(id);
        let (request, clock) = (Request::get(key.as_bytes()), self.clock(id));
        let submission = Submission::new(READ, self.group_at(id, key.as_bytes()), request.command(), clock.0);
        let (versions, engine) = self.versions_of(id)?;
        versions.submit(engine, clock, &submission).ok()?;
        self.perform_versions(id)
    }

    /// Returns the answer to a read, if there is one among the outputs.
    fn perform_versions(&mut self, id: NodeId) -> Option<Reading> {
        let (me, mut reading) = (self.workload().processes[&id], None);
        while let Some(output) = self.versions_of(id)?.0.next_output() {
            reading = self.perform_versioned(me, output).or(reading);
        }
        reading
    }

    fn versions_of(&mut self, id: NodeId) -> Option<(&mut Versions, &mut Engine)> {
        Some(self.nodes.get_mut(&id)?.shard.as_mut()?.versions_mut())
    }

    pub(in crate::testing::sim) fn perform_versioned(&mut self, me: ReplicaId, output: Output) -> Option<Reading> {
        match output {
            Output::Send { to, group, message } => {
                let mut told = Vec::new();
                message.command().encode_into(&mut told);
                // The simulated network carries engine messages, and this one holds any bytes.
                let carrier = Message::Renewals(Renewals { after: 0, through: 0, told: &told });
                let (parcel, times) = self.links.send(self.now, me, to, (group, Epoch(0)), &carrier)?;
                for at in times {
                    self.schedule(at, crate::testing::sim::Event::Versions(Event::Arrive(parcel.clone())));
                }
            }
            Output::Reply { token: READ, result, .. } => return Reading::of(&result.ok()?),
            Output::Reply { token, .. } => panic!("the shard has no request for the reply to {token:?}"),
        }
        None
    }
}
