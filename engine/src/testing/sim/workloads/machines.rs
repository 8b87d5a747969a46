//! The workload of [`MACHINE_SEEDS`]: clients call instances of an application's state machine, each input with a request id.
//!
//! Nodes learn of a new version one by one. At the end no instance has a fault, and all replicas of it are equal.
//!
//! With the built-in [`Alarms`], a client also checks that each input is applied once, that each timer fires exactly when it is
//! due, that the instance never ages faster than true time, and that its version is an activated one and never falls.
//! [Traders](trader) check the features around output streams.

mod archivist;
pub(in crate::testing::sim) mod bettor;
mod book;
mod consumer;
mod deadlines;
pub(in crate::testing::sim) mod deviation;
mod loader;
mod replayer;
mod session;
pub(in crate::testing::sim) mod trader;

use core::ops::{Range, RangeInclusive};
use core::time::Duration;
use std::sync::Arc;

use fastrand::Rng;

use self::book::Book;
use crate::base::ids::NodeId;
use crate::base::slots::slot_of;
use crate::base::time::{LogTime, nanos};
use crate::machine::answer::Answer;
use crate::machine::application::{ApplicationId, Contents, lane};
use crate::machine::carried::Carried;
use crate::machine::custom::{Call, Context, Machine, Machines, Maintenance, RestoreError};
use crate::machine::order::{Position, encode_envelope};
use crate::testing::sim::Sim;
use crate::testing::sim::names::Names;
use crate::testing::sim::plan::{MS, Plan};
use crate::testing::sim::swarm::Feature;
use crate::util::flat::FlatMap;

/// The seeds whose clients call an application's state machine, if there is a consistent core.
pub const MACHINE_SEEDS: Range<u64> = 12_000_000..13_000_000;

pub(in crate::testing::sim) const SOMETIMES: [&str; 14] = [
    FIRED,
    BURST_FIRED,
    UPGRADED,
    consumer::AHEAD,
    consumer::RESUMED,
    consumer::TRIMMED,
    deadlines::FIRED,
    session::ENDED,
    replayer::REPLAYED,
    archivist::REPLAYED,
    archivist::RESUMED,
    loader::LOADED,
    deviation::REPAIRED,
    deviation::FROZEN,
];
const BURST_FIRED: &str = "more timers were due than one entry fires";
const FIRED: &str = "a machine's timer fired";
const UPGRADED: &str = "an instance changed its version";

/// The machine that a run calls.
#[derive(Clone)]
pub(in crate::testing) struct Subject {
    pub(in crate::testing) machines: Machines,
    pub(in crate::testing) name: &'static str,
    pub(in crate::testing) versions: RangeInclusive<u32>,
    /// Makes an input from a random number.
    pub(in crate::testing) input: Arc<dyn Fn(u64) -> Vec<u8>>,
}

impl Subject {
    pub(in crate::testing) fn of<M: Machine>(input: impl Fn(u64) -> Vec<u8> + 'static) -> Self {
        Self { machines: Machines::default().with::<M>(), name: M::NAME, versions: M::VERSIONS, input: Arc::new(input) }
    }

    pub(in crate::testing::sim) fn alarms() -> Self {
        Self::of::<Alarms>(|random| random.to_le_bytes()[..2].into())
    }
}

impl core::fmt::Debug for Subject {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(self.name)
    }
}

impl Plan {
    pub(in crate::testing::sim) fn add_callers(&mut self, rng: &mut Rng) {
        (self.callers, self.subject) = (rng.u32(1..=3), Some(Subject::alarms()));
        self.make_room();
    }

    /// Returns the machines of every node.
    pub(in crate::testing::sim) fn machines(&self) -> Machines {
        let machines = self.subject.as_ref().map(|subject| subject.machines.clone()).unwrap_or_default();
        if self.traders > 0 { machines.with::<Book>() } else { machines }
    }

    /// Returns the version that is active at a true time: they follow each other during the chaos.
    pub(in crate::testing::sim) fn machine_version(&self, now: u64) -> u32 {
        let (first, last) = self.subject.as_ref().map_or((0, 0), |subject| subject.versions.clone().into_inner());
        let step = u128::from(now) * u128::from(last - first + 1) / u128::from(self.chaos_ns);
        first.saturating_add(u32::try_from(step).unwrap_or(u32::MAX)).min(last)
    }
}

impl Sim {
    /// Tells a node the active version. The update reaches some nodes later than others.
    pub(in crate::testing::sim) fn spread_machine_version(&mut self, id: NodeId) {
        let version = self.plan.machine_version(self.now.saturating_sub(u64::from(id.0) * 30 * MS));
        if let Some((subject, engine)) =
            self.plan.subject.as_ref().zip(self.nodes.get_mut(&id).and_then(|it| it.engine_mut()))
        {
            let has_maps = self.now > self.plan.chaos_ns / 16;
            let book = (self.plan.traders > 0).then(|| (Book::NAME.to_owned(), 1 + u32::from(has_maps)));
            engine.set_machine_versions(book.into_iter().chain([(subject.name.to_owned(), version)]).collect());
        }
    }

    /// Whether no repair or event is outstanding. The cluster must otherwise be at rest.
    pub(in crate::testing::sim) fn are_books_settled(&mut self) -> bool {
        self.is_deviation_settled() && self.are_events_emitted()
    }

    /// Returns the state and the pending events of each replica of an instance, for a failure message.
    pub(in crate::testing::sim) fn describe_instances(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (id, engine) in self.nodes.iter().filter_map(|(id, node)| Some((id, node.engine()?))) {
            for (_, instances) in engine.instances() {
                lines.extend(instances.disputes().map(|(_, dispute)| format!("node {id}: {dispute:?}")));
                lines.extend(instances.fingerprints().map(|(key, fingerprint)| {
                    let bytes = instances.pending_bytes(slot_of(key), key);
                    format!("node {id}: {}: {fingerprint:?}, {bytes} bytes to emit", key.escape_ascii())
                }));
            }
        }
        lines
    }

    /// Returns an instance that has a fault, or differs between replicas, and why.
    pub(in crate::testing::sim) fn find_faulty_instance(&self) -> Option<String> {
        let mut known = FlatMap::new();
        for (id, engine) in self.nodes.iter().filter_map(|(id, node)| Some((id, node.engine()?))) {
            let held = engine.instances().filter(|(group, _)| self.is_holder(*id, group.id()));
            for (key, fingerprint) in held.flat_map(|(_, instances)| instances.fingerprints()) {
                let problem = match fingerprint {
                    _ if self.deviant.has_key(key) => continue,
                    Ok(own) if *known.entry(key).or_insert(own) == own => continue,
                    Ok(_) => String::from("its replicas differ at the end, so the machine is not deterministic"),
                    Err(problem) if problem == loader::FROZEN => continue,
                    Err(problem) => problem,
                };
                return Some(format!("instance {} on node {id}: {problem}", key.escape_ascii()));
            }
        }
        None
    }
}

/// A client with its own instance. It retries each request until it gets a reply.
#[derive(Debug)]
pub(in crate::testing::sim) struct Caller {
    key: String,
    subject: Subject,
    rng: Rng,
    /// `None` for a query.
    input: Option<Vec<u8>>,
    calls: u64,
    /// Whether each call releases the id of the one before.
    has_lane: bool,
    /// The number of a released call to send again before the next request, as a delayed copy would be.
    released: Option<u64>,
    has_wild_clocks: bool,
    /// How much faster than true time other clocks may run.
    drift_percent: u64,
    model: Model,
}

/// What an instance of [`Alarms`] must hold.
#[derive(Debug, Default)]
struct Model {
    deadlines: FlatMap<u64, u64>,
    fired: u64,
    version: u64,
    /// The age in the last reply, and a true time before that call.
    last: (u64, u64),
    /// When the call in flight was first sent.
    sent_at: u64,
}

impl Caller {
    pub(in crate::testing::sim) fn new(number: u32, plan: &Plan, mut rng: Rng) -> Option<Self> {
        let subject = plan.subject.clone()?;
        let key = Self::key_of(&subject, plan.names, number);
        let input = Some((subject.input)(rng.u64(..)));
        let has_lane = number % 2 == 1 && subject.name == Alarms::NAME;
        Some(Self {
            key,
            subject,
            rng,
            input,
            calls: 0,
            has_lane,
            released: None,
            has_wild_clocks: plan.has(Feature::WildClocks),
            drift_percent: plan.drift_percent(),
            model: Model::default(),
        })
    }

    /// An application's machine always gets a hash tag, which its streams need.
    fn key_of(subject: &Subject, names: Names, number: u32) -> String {
        let key = names.key(&format!("m{number}"));
        if subject.name == Alarms::NAME || key.starts_with('{') { key } else { format!("{{{key}}}") }
    }

    /// Switches to a new instance.
    pub(in crate::testing::sim) fn begin_era(&mut self, number: u32, names: Names) {
        self.released = None;
        (self.key, self.calls, self.model) = (Self::key_of(&self.subject, names, number), 0, Model::default());
        self.input = Some((self.subject.input)(self.rng.u64(..)));
    }

    /// Returns the routing key and the command of the current request.
    pub(in crate::testing::sim) fn next(&self) -> (String, Vec<u8>) {
        let (key, name, mut command) = (self.key.as_bytes(), self.subject.name, Vec::new());
        let copy = self.released.map(|number| (self.subject.input)(number));
        let Some(input) = copy.as_ref().or(self.input.as_ref()) else {
            // Only its own queries are known to be valid.
            let query =
                if name == Alarms::NAME { Call::query(key, name, b"").encode() } else { Maintenance::Info.encode(key) };
            query.command().encode_into(&mut command);
            return (self.key.clone(), command);
        };
        Call::new(key, name, input).encode().command().encode_into(&mut command);
        // Keys with one hash tag share their request ids.
        let id = [&self.calls.to_le_bytes()[..], if key.starts_with(b"{") { key } else { &[] }].concat();
        let id = if self.has_lane {
            Some(lane::encode(key, self.released.unwrap_or(self.calls), LANE_DEADLINE))
        } else {
            ApplicationId::encode(key, &id, Contents::default(), Duration::from_secs(3600))
        };
        let position = self.has_lane.then(|| Position {
            client: key.iter().fold(0_u128, |name, byte| name.rotate_left(8) ^ u128::from(*byte)).to_le_bytes(),
            number: self.released.unwrap_or(self.calls) + 1,
            after: 0,
            deadline: LANE_DEADLINE,
        });
        (self.key.clone(), encode_envelope(Carried { fence: None, request: id.as_deref() }, position, &command))
    }

    /// Handles the reply at true time `now`, when `active` is the highest version. Returns which of [`SOMETIMES`] it
    /// reaches.
    ///
    /// # Panics
    /// If the answer breaks one of the rules above.
    pub(in crate::testing::sim) fn hear(&mut self, (now, active): (u64, u32), answer: &[u8]) -> Option<&'static str> {
        if let Some(number) = self.released.take() {
            let is_refused =
                matches!(Answer::read(answer), Some((Answer::Error(it), _)) if it.starts_with(b"FORGOTTEN"));
            assert!(is_refused, "the released call {number} of {} got {:?}", self.key, Answer::read(answer));
            return None;
        }
        // The current request may be a query, so the reply to the last call may still be stored.
        self.released = self.calls.checked_sub(2).filter(|_| self.has_lane && self.rng.u8(..16) == 0);
        let next = (self.rng.u8(..6) == 0).then(|| (self.subject.input)(self.rng.u64(..)));
        let input = core::mem::replace(&mut self.input, next);
        self.calls += u64::from(input.is_some());
        let sent_at = core::mem::replace(&mut self.model.sent_at, now);
        if self.subject.name != Alarms::NAME {
            return None;
        }
        let Some((Answer::Bulk(reply), _)) = Answer::read(answer) else { panic!("{:?}", Answer::read(answer)) };
        let Alarms { inputs, fired, age_ns, version } = Alarms::decode(reply).expect("a reply is a snapshot");
        let model = &mut self.model;
        assert_eq!(inputs, self.calls, "an input of {} was lost or applied twice", self.key);
        let Some(&[id, delay]) = input.as_deref() else {
            assert!(
                (model.fired..=model.fired + model.deadlines.len() as u64).contains(&fired),
                "{fired} of {model:?}"
            );
            return None;
        };
        let elapsed_ns = now - model.last.1;
        let drift_ns = elapsed_ns * self.drift_percent / 100;
        let age_ns_max = if self.has_wild_clocks { u64::MAX } else { model.last.0 + elapsed_ns + drift_ns };
        assert!((model.last.0..=age_ns_max).contains(&age_ns), "{age_ns} of {model:?}");
        assert!((model.version..=active.into()).contains(&version), "version {version} of {active}, {model:?}");
        let due = model.deadlines.extract_if(|_, deadline| *deadline <= age_ns).count() as u64;
        assert_eq!(fired, model.fired + due, "a timer fired early, twice or never: {model:?}");
        model.deadlines.extend(Alarms::timers(id).map(|id| (id, age_ns + nanos(Alarms::delay(delay)))));
        let is_upgraded = model.version > 0 && version > model.version;
        (model.fired, model.version, model.last) = (fired, version, (age_ns, sent_at));
        if is_upgraded {
            Some(UPGRADED)
        } else {
            (due > 0).then_some(if due >= BURST_LEN { BURST_FIRED } else { FIRED })
        }
    }
}

/// No run lasts a day.
const LANE_DEADLINE: LogTime = LogTime(86_400_000 * MS);
const TIMERS: u64 = 8;
const BURST_LEN: u64 = 2_100;

/// Each input sets one of a few timers, or rarely a burst of them. The reply is the state.
#[derive(Default)]
struct Alarms {
    inputs: u64,
    fired: u64,
    /// As of the last input.
    age_ns: u64,
    version: u64,
}

impl Alarms {
    fn timers(input: u8) -> Range<u64> {
        let id = u64::from(input) % TIMERS;
        if input < 4 { TIMERS..TIMERS + BURST_LEN } else { id..id + 1 }
    }

    fn delay(input: u8) -> Duration {
        Duration::from_micros(500 * (1 + u64::from(input)))
    }

    fn decode(bytes: &[u8]) -> Result<Self, RestoreError> {
        let (inputs, fired, age_ns, version) = postcard::from_bytes(bytes)?;
        Ok(Self { inputs, fired, age_ns, version })
    }
}

impl Machine for Alarms {
    const NAME: &'static str = "simulated-alarms";
    const VERSIONS: RangeInclusive<u32> = 1..=3;

    fn create(_version: u32) -> Self {
        Self::default()
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        Self::timers(input[0]).for_each(|id| context.set_timer(id, Self::delay(input[1])));
        (self.inputs, self.age_ns, self.version) = (self.inputs + 1, nanos(context.now()), context.version().into());
        self.query(input, reply);
        context.publish(b"inputs", reply);
    }

    fn on_timer(&mut self, _context: &mut Context<'_>, _id: u64) {
        self.fired += 1;
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        *reply = postcard::to_vec(&(self.inputs, self.fired, self.age_ns, self.version)).expect("plain data");
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        self.query(b"", out);
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Self::decode(snapshot).map_err(|error| error.to_string().into())
    }

    fn used_bytes(&self) -> usize {
        size_of::<Self>()
    }
}
