//! One instance: the machine's state, and the clock, timers, audit and faults around it.
//!
//! # Time and units
//! Times are ages of the instance in nanoseconds: log time less `origin`. A merge moves the origin, and nothing else.

mod extension;
mod journal;
mod loading;
mod record;
mod repair;
mod sections;

use std::borrow::Cow;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::extension::Extension;
use self::loading::Loading;
pub(super) use self::sections::{FIRST, LAST, Layout, Outline};
use super::body::Body;
use super::catalog::{Machines, Object, printable};
use super::command::{self, SHORT_WAKE_TIMERS, TIMERS_PER_ENTRY, Versioned};
use super::context::Context;
use super::emitter::Emit;
use super::lease_watches::LeaseWatches;
use super::outbox::{Declared, Outbox, Output, OutputStream};
use super::outside::Outside;
use super::poll::Rule;
use super::timers::Timers;
use super::{DIGEST_KIND, REPLY_BYTES_MAX};
use crate::base::ids::LogIndex;
use crate::base::planted;
use crate::base::time::{LogTime, earlier};
use crate::machine::answer::AnswerSink;
use crate::machine::extension::Encoded;
use crate::machine::keys::key_clock::KeyClock;
use crate::machine::keys::kv::{Garbage, digest_of_record};
use crate::machine::leases::lease::At;
use crate::machine::module::Notice;

/// Counted for each instance beside its key, state and timers.
pub(crate) const OVERHEAD_BYTES: usize = 768;
/// A due timer waits this long for an input to fire it, which saves a log entry of its own.
pub(super) const TIMER_SLACK_NS: u64 = 1_000_000;
/// An audit follows a change by a second, and another for each megabyte: its snapshot pauses the CPU.
const AUDIT_AFTER_NS: u64 = 1_000_000_000;
const AUDIT_NS_PER_BYTE: u64 = 1_000;
/// Maps have running digests, so an instance with maps counts as no larger than this.
const AUDITED_BYTES_MAX: usize = 9_000_000;
/// A whole dump of more items or bytes could pause the CPU for over a millisecond.
const DUMPED_ITEMS_MAX: usize = 10_000;
const DUMPED_BYTES_MAX: usize = 4 << 20;

#[derive(Debug)]
pub(in crate::machine) struct Instance {
    head: Head,
    extension: Extension,
    body: Body,
    /// Of the body, as of its last change.
    bytes: usize,
    loading: Option<Box<Loading>>,
    /// The version that an entry needed and this process lacks.
    missing_version: Option<u32>,
    /// The output streams of the version that ran last.
    streams: Option<Declared>,
}

/// The order of its fields is part of the snapshot format. Only the first three are independent of the machine (I1).
#[derive(Debug, Default, Deserialize)]
struct Head {
    machine: String,
    /// The entry that created or last resumed it.
    generation: LogIndex,
    frozen: Option<String>,
    /// Why this replica has stopped running it.
    fault: Option<String>,
    version: u32,
    origin_ns: u64,
    timers: Timers,
    inputs: u64,
    /// A digest of all replies and published messages.
    outputs: u64,
    seal_at: Option<u64>,
    sealed: Option<Seal>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Seal {
    index: LogIndex,
    at: u64,
    digest: u64,
}

/// All that can change an instance's part of the group's digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Phase {
    generation: LogIndex,
    is_frozen: bool,
}

/// The log entry that is being applied to an instance.
pub(super) struct Entry<'a> {
    pub(super) at: At,
    pub(super) key: &'a [u8],
    pub(super) notices: &'a mut Vec<Notice>,
    pub(super) outside: Outside<'a>,
}

/// What an entry has the machine do.
#[derive(Clone, Copy)]
struct Work<'a> {
    timers_max: usize,
    input: Option<&'a [u8]>,
    user: Option<&'a str>,
}

/// An instance with more due timers than one entry should fire.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimerBacklog<'a> {
    key: &'a [u8],
    oldest: LogTime,
}

impl TimerBacklog<'_> {
    /// Returns when the oldest of them came due.
    pub(crate) fn oldest(self) -> LogTime {
        self.oldest
    }

    /// Returns the entry that fires the oldest of them.
    pub(crate) fn wake(self) -> Encoded {
        command::wake(self.key, self.oldest.0)
    }
}

/// Whether an instance runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    Running {
        machine: &'static str,
        version: u32,
    },
    /// It has a fault here, and is not frozen yet.
    Faulty,
    Frozen,
    /// This process lacks its machine or version, and no entry has needed them.
    Dormant,
}

/// Why a call or query has no reply.
#[derive(Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error("FROZEN the instance is frozen: {0}; inspect it with MACHINE.DUMP, then use MACHINE.RESUME or MACHINE.DEL")]
    Frozen(String),
    #[error("MACHINEFAULT {0}; an input may have taken effect, and the instance is being repaired or frozen")]
    Fault(String),
    #[error("MACHINEFAULT {0}")]
    Read(String),
    #[error("WRONGTYPE the key holds an instance of state machine {0}")]
    OtherMachine(String),
    #[error("NOMACHINE this node lacks version {version} of state machine {machine}")]
    Missing { machine: String, version: u32 },
    #[error("OOM the instance uses {used} of {max} bytes and the input may add {growth}; it was not applied")]
    Full { used: usize, max: usize, growth: usize },
    #[error("EXECUTED the input was applied, but its reply of {0} bytes exceeds the limit of {REPLY_BYTES_MAX}")]
    LongReply(usize),
    #[error("ERR the instance has no journal; start one with MACHINE.JOURNAL")]
    NoJournal,
    #[error("ERR the instance is too large for one reply; save it in parts, with the subcommand `machine dump`")]
    Large,
    #[error("ERR the cursor has expired, or is of an earlier leader; start again with 0")]
    Cursor,
    #[error(
        "ERR the cursor was dropped, because its dump fell too far behind the instance's inputs or memory is short; start again \
         with 0, and read the parts faster or run fewer dumps at once"
    )]
    DumpDropped,
    #[error("ERR the instance has a journal in {0}; switch that OFF first")]
    OtherJournal(String),
}

impl Instance {
    pub(super) fn create(machines: &Machines, at: At, Versioned { machine, version, .. }: Versioned<'_>) -> Self {
        let head = Head {
            machine: String::from_utf8_lossy(machine).into_owned(),
            generation: at.id.index,
            version,
            origin_ns: at.time.0,
            ..Head::default()
        };
        let mut instance = Self::without_state(head, Extension::default());
        match machines.get(machine).filter(|definition| definition.supports(version)) {
            Some(definition) => instance.adopt(definition.create(version)),
            None => instance.head.fault = Some(instance.lacks(version)),
        }
        instance
    }

    fn without_state(head: Head, extension: Extension) -> Self {
        Self { head, extension, body: Body::Lost, bytes: 0, loading: None, missing_version: None, streams: None }
    }

    /// Applies a call, or an upgrade, which leaves `reply` empty.
    pub(super) fn call(
        &mut self,
        entry: Entry<'_>,
        write: Versioned<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Rejection> {
        self.check_usable(write.machine)?;
        let version = match &self.body {
            Body::Live(object) if planted::is(planted::machines::VERSION_OF_BINARY) => {
                write.version + u32::from(object.definition.supports(write.version + 1))
            }
            Body::Live(_) | Body::Stored(_) | Body::Rejected(_) | Body::Lost => write.version,
        };
        let timers_max = if write.fires_all { usize::MAX } else { TIMERS_PER_ENTRY };
        self.run(
            entry,
            version.max(self.head.version),
            Work { timers_max, input: write.input, user: write.user },
            reply,
        )?;
        if reply.len() > REPLY_BYTES_MAX { Err(Rejection::LongReply(reply.len())) } else { Ok(()) }
    }

    /// Returns about how many timers it has fired.
    pub(super) fn wake(&mut self, entry: Entry<'_>, timers_max: usize) -> usize {
        let count_before = self.timer_count();
        if !self.is_stopped() {
            // No client waits for the result, and a fault is recorded.
            let _ = self.run(entry, self.head.version, Work { timers_max, input: None, user: None }, &mut Vec::new());
        }
        count_before.saturating_sub(self.timer_count())
    }

    fn timer_count(&self) -> usize {
        self.head.timers.len() + self.extension.wall.timers.len()
    }

    pub(super) fn seal(&mut self, at: At) {
        (self.head.seal_at, self.head.sealed) = (None, None);
        if !self.is_stopped() {
            match self.fingerprint() {
                Ok(digest) => self.head.sealed = Some(Seal { index: at.id.index, at: self.age(at.time), digest }),
                Err(reason) => self.head.fault = Some(reason),
            }
        }
    }

    pub(super) fn verify(&mut self, sealed: LogIndex, digest: u64) {
        if self.head.sealed.take_if(|seal| seal.index == sealed).is_some_and(|seal| seal.digest != digest) {
            let reason = format!("its replicas differ at entry {sealed}, so the machine is not deterministic");
            self.head.fault.get_or_insert(reason);
        }
    }

    /// Drops the events that the leader has logged. `ids` has the streams with their new last ids.
    pub(super) fn on_emitted<'a>(&mut self, emit: Emit, ids: impl Iterator<Item = (&'a [u8], u64)>) {
        ids.for_each(|(stream, id)| self.extension.outbox.record_id(stream, id));
        if self.extension.outbox.drain(emit.end) != emit.digest && !self.is_stopped() {
            self.head.fault = Some("its replicas differ in their events, so the machine is not deterministic".into());
        }
    }

    /// Returns whether it was not frozen before. A request from an earlier `generation` has no effect.
    pub(super) fn freeze(&mut self, generation: Option<LogIndex>, reason: &[u8]) -> bool {
        let is_new = self.head.frozen.is_none() && generation.is_none_or(|index| index == self.head.generation);
        if is_new {
            self.head.frozen = Some(printable(&String::from_utf8_lossy(reason)));
        }
        is_new
    }

    /// Returns whether it was frozen. The replicas may have stopped at different entries, so an audit follows at once.
    pub(super) fn resume(&mut self, at: At, rule: Option<Rule>, garbage: &mut Garbage) -> bool {
        let was_frozen = self.head.frozen.take().is_some();
        if was_frozen {
            (self.head.generation, self.head.sealed) = (at.id.index, None);
            self.head.seal_at = Some(self.age(at.time));
            self.head.fault.take_if(|_| matches!(self.body, Body::Live(_)));
            self.cancel_load(garbage);
            self.poll_after_freeze(at, rule);
        }
        was_frozen
    }

    /// Keeps its age when the clock of its group jumps ahead.
    pub(super) fn delay(&mut self, ns: u64) {
        if !planted::is(planted::machines::CLOCK_JUMPS_AT_MERGE) {
            self.head.origin_ns = self.head.origin_ns.saturating_add(ns);
        }
    }

    pub(super) fn query(&self, machine: &[u8], input: &[u8]) -> Result<Vec<u8>, Rejection> {
        self.check_usable(machine)?;
        let Body::Live(object) = &self.body else {
            return Err(Rejection::Missing { machine: self.head.machine.clone(), version: self.head.version });
        };
        object.query(input).map_err(Rejection::Read)
    }

    pub(super) fn snapshot(&self) -> Result<Cow<'_, [u8]>, String> {
        self.body.snapshot()
    }

    /// Answers `MACHINE.DUMP`.
    pub(super) fn dump(&self) -> Result<Cow<'_, [u8]>, Rejection> {
        self.check_small()?;
        self.snapshot().map_err(Rejection::Read)
    }

    fn check_small(&self) -> Result<(), Rejection> {
        let is_large = self.item_count() > DUMPED_ITEMS_MAX || self.bytes > DUMPED_BYTES_MAX;
        if self.layout().is_some() && is_large { Err(Rejection::Large) } else { Ok(()) }
    }

    /// Returns the digest that an audit compares.
    pub(super) fn fingerprint(&self) -> Result<u64, String> {
        let Head { version, timers, inputs, outputs, .. } = &self.head;
        let own = if let Body::Live(object) = &self.body { object.state_digest()? } else { None };
        let snapshot = if own.is_none() { self.body.rest()? } else { Cow::default() };
        let head = match own {
            _ if self.body.map_count() > 0 => {
                postcard::to_vec(&(version, timers.digest(), inputs, outputs, own, self.body.maps_digest()?))
            }
            None => postcard::to_vec(&(version, timers, inputs, outputs)),
            Some(own) => postcard::to_vec(&(version, timers.digest(), inputs, outputs, own)),
        };
        let mut head = head.expect("plain data");
        self.extension.encode_audited(&mut head);
        Ok(digest_of_record(DIGEST_KIND, &head, &snapshot))
    }

    pub(super) fn phase(&self) -> Phase {
        Phase { generation: self.head.generation, is_frozen: self.head.frozen.is_some() }
    }

    /// Returns its part of the group's digest (I1) in a phase.
    pub(super) fn digest(&self, key: &[u8], Phase { generation, is_frozen }: Phase) -> u64 {
        let name = digest_of_record(is_frozen.into(), self.head.machine.as_bytes(), &generation.0.to_le_bytes());
        digest_of_record(DIGEST_KIND, key, &name.to_le_bytes())
    }

    pub(super) fn used_bytes(&self) -> usize {
        self.bytes
            + self.head.timers.used_bytes()
            + self.extension.wall.timers.used_bytes()
            + self.watches().used_bytes()
            + self.outbox().used_bytes()
            + self.loading.as_ref().map_or(0, |loading| loading.bytes)
            + self.extension.repair.as_ref().map_or(0, |repair| repair.used_bytes())
    }

    pub(super) fn standing(&self) -> Standing {
        match &self.body {
            _ if self.head.frozen.is_some() => Standing::Frozen,
            _ if self.head.fault.is_some() => Standing::Faulty,
            Body::Live(object) => Standing::Running { machine: object.definition.name, version: self.head.version },
            Body::Stored(_) | Body::Rejected(_) | Body::Lost => Standing::Dormant,
        }
    }

    /// Returns its machine and version, if this process has restored its state.
    pub(super) fn live_version(&self) -> Option<(&'static str, u32)> {
        let Body::Live(object) = &self.body else { return None };
        Some((object.definition.name, self.head.version))
    }

    /// Whether the instance has had a state that this replica could not receive or restore.
    pub(super) fn lacks_state(&self) -> bool {
        match self.body {
            Body::Live(_) | Body::Stored(_) => false,
            Body::Rejected(_) => true,
            Body::Lost => self.head.inputs > 0,
        }
    }

    /// Returns the fault that `MACHINE.RESUME` cannot clear, because this replica has no state to run.
    pub(super) fn lasting_fault(&self) -> Option<&str> {
        self.head.fault.as_deref().filter(|_| self.live_version().is_none())
    }

    /// Returns why it is frozen, or else why it has stopped on this replica.
    pub(super) fn problem(&self) -> Option<&str> {
        self.head.frozen.as_deref().or(self.head.fault.as_deref())
    }

    pub(super) fn generation(&self) -> LogIndex {
        self.head.generation
    }

    /// Returns the machine and version for lack of which this process has skipped entries.
    pub(super) fn missing(&self) -> Option<(&str, u32)> {
        self.missing_version.map(|version| (&*self.head.machine, version))
    }

    pub(super) fn cached_streams(&self, machine: &str, version: u32) -> Option<Arc<[OutputStream]>> {
        let Declared { version: cached, streams, .. } = self.streams.as_ref()?;
        (*cached == version && self.head.machine == machine).then(|| Arc::clone(streams))
    }

    /// Returns the output streams of its version.
    pub(super) fn streams_of(&self, key: &[u8]) -> Arc<[OutputStream]> {
        let Body::Live(object) = &self.body else { return Arc::default() };
        let cached = self.cached_streams(object.definition.name, self.head.version);
        cached.unwrap_or_else(|| object.definition.output_streams(self.head.version, key))
    }

    /// Whether `stream` is one of those.
    pub(super) fn declares(&self, key: &[u8], stream: &[u8]) -> bool {
        self.streams_of(key).iter().any(|declared| declared.key == stream)
    }

    pub(super) fn outbox(&self) -> &Outbox {
        &self.extension.outbox
    }

    pub(super) fn watches(&self) -> &LeaseWatches {
        &self.extension.leases
    }

    pub(super) fn watches_mut(&mut self) -> &mut LeaseWatches {
        &mut self.extension.leases
    }

    /// Returns what the key clock must show for the next absolute timer to fire.
    pub(super) fn wall_due(&self) -> Option<u64> {
        self.extension.wall.due().filter(|_| self.is_running())
    }

    /// Returns the entry that must precede a query at `time`, if a timer is due or a lease has ended.
    pub(super) fn overdue_wake(&self, key: &[u8], time: LogTime, clock: KeyClock) -> Option<Encoded> {
        let first = self.next_wake(clock).filter(|due| *due <= time)?;
        let wall = &self.extension.wall;
        // An entry in flight does not fire the timers that have come due since it was appended.
        let last = wall.timers.due(wall.peek(clock.wall_ns(time))).next_back();
        Some(command::wake(key, last.unwrap_or(first.0)))
    }

    pub(super) fn timer_backlog<'a>(&self, key: &'a [u8], time: LogTime, clock: KeyClock) -> Option<TimerBacklog<'a>> {
        let (oldest, wall) = (self.next_wake(clock).filter(|due| *due <= time)?, &self.extension.wall);
        let mut due = self.head.timers.due(self.age(time)).chain(wall.timers.due(wall.peek(clock.wall_ns(time))));
        due.nth(SHORT_WAKE_TIMERS).map(|_| TimerBacklog { key, oldest })
    }

    /// Returns when the leader must append [`Instance::due_entry`].
    pub(super) fn due(&self) -> Option<LogTime> {
        let Head { timers, seal_at, sealed, .. } = &self.head;
        let wake_at = timers.next_deadline().map(|deadline| deadline.saturating_add(TIMER_SLACK_NS));
        let wake_at = self.lease_end_due().or(timers.first_deferred().map(|_| 0)).or(wake_at);
        self.log_time(earlier(wake_at, earlier(*seal_at, sealed.map(|seal| seal.at))))
    }

    pub(super) fn due_entry(&self, key: &[u8], time: LogTime) -> Encoded {
        let is_due = |at: &u64| *at <= self.age(time);
        match (self.head.sealed, self.head.seal_at.filter(is_due)) {
            (Some(Seal { index, digest, .. }), _) => command::verify(key, index, digest),
            (None, Some(_)) => command::seal(key),
            (None, None) => command::wake(key, self.head.timers.next_deadline().unwrap_or_default()),
        }
    }

    /// Answers `MACHINE.INFO`, and a row of a listing.
    pub(in crate::machine) fn answer_info(&self, key: &[u8], answer: &mut AnswerSink<'_>) {
        answer.map(8);
        let state = match self.standing() {
            Standing::Running { .. } => "running",
            Standing::Faulty | Standing::Frozen => "frozen",
            Standing::Dormant => "dormant",
        };
        for (name, text) in [("name", key), ("machine", self.head.machine.as_bytes()), ("state", state.as_bytes())] {
            answer.word(name);
            answer.bulk(text);
        }
        answer.word("reason");
        match self.problem() {
            Some(reason) => answer.bulk(reason.as_bytes()),
            None => answer.nil(),
        }
        let timers = self.timer_count() as u64;
        let bytes = self.used_bytes() as u64;
        for (name, number) in
            [("version", self.head.version.into()), ("inputs", self.head.inputs), ("timers", timers), ("bytes", bytes)]
        {
            answer.word(name);
            answer.int(number.cast_signed());
        }
    }

    /// Returns when the machine must next run without an input.
    fn next_wake(&self, clock: KeyClock) -> Option<LogTime> {
        let by_age = self.log_time(self.lease_end_due().or(self.head.timers.next_deadline()));
        earlier(by_age, self.wall_due().map(|wall_ns| clock.log_time_at(wall_ns)))
    }

    /// The end of a lease is due at any age.
    fn lease_end_due(&self) -> Option<u64> {
        self.watches().ended().first().map(|_| 0)
    }

    fn is_running(&self) -> bool {
        matches!(self.body, Body::Live(_)) && !self.is_stopped()
    }

    fn is_stopped(&self) -> bool {
        self.problem().is_some()
    }

    fn check_usable(&self, machine: &[u8]) -> Result<(), Rejection> {
        match &self.head {
            Head { machine: own, .. } if own.as_bytes() != machine => Err(Rejection::OtherMachine(own.clone())),
            Head { frozen: Some(reason), .. } => Err(Rejection::Frozen(reason.clone())),
            Head { fault: Some(reason), .. } => Err(Rejection::Fault(reason.clone())),
            Head { .. } => Ok(()),
        }
    }

    fn run(&mut self, entry: Entry<'_>, version: u32, work: Work<'_>, reply: &mut Vec<u8>) -> Result<(), Rejection> {
        if self.extension.journal.is_some() {
            return self.execute_journalled(entry, version, work, reply);
        }
        self.execute(entry, version, work, reply)
    }

    /// Fires the due timers, and then applies the input. After a fault, nothing of the entry is published.
    fn execute(
        &mut self,
        entry: Entry<'_>,
        version: u32,
        work: Work<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Rejection> {
        let (published, now_ns) = (entry.notices.len(), self.age(entry.at.time));
        let result = match &mut self.body {
            Body::Live(object) if object.definition.supports(version) => {
                let Head { version: own_version, timers, outputs, .. } = &mut self.head;
                *own_version = version;
                let (outside, wall, leases) = (entry.outside, &mut self.extension.wall, &mut self.extension.leases);
                let (key, notices, entry) = (entry.key, &mut *entry.notices, entry.at.id);
                self.streams.take_if(|declared| declared.version != version);
                let declare = || Declared::new(key, version, object.definition.output_streams(version, key));
                let declared = self.streams.get_or_insert_with(declare);
                let context = Context {
                    entry,
                    key,
                    now_ns,
                    version,
                    timers,
                    outputs,
                    notices,
                    user: None,
                    outside,
                    wall,
                    leases,
                    output: Output::new(&mut self.extension.outbox, declared),
                    published_bytes: 0,
                    draws: 0,
                    fired: None,
                };
                step(object, context, &mut self.bytes, work, reply)
            }
            Body::Live(_) | Body::Stored(_) | Body::Rejected(_) | Body::Lost => {
                Err(Rejection::Fault(self.lacks(version)))
            }
        };
        if let Err(Rejection::Fault(reason)) = &result {
            entry.notices.truncate(published);
            self.head.fault = Some(reason.clone());
        }
        self.head.inputs += u64::from(work.input.is_some() && result.is_ok());
        if self.head.seal_at.is_none() {
            let bytes = self.used_bytes().min(if self.body.map_count() > 0 { AUDITED_BYTES_MAX } else { usize::MAX });
            self.head.seal_at = Some(now_ns.saturating_add(AUDIT_AFTER_NS + AUDIT_NS_PER_BYTE * bytes as u64));
        }
        result
    }

    fn adopt(&mut self, object: Result<Object, String>) {
        match object.and_then(|mut object| Ok((object.used_bytes()?, object))) {
            Ok((bytes, object)) => (self.bytes, self.body) = (bytes, Body::Live(object)),
            Err(reason) => _ = self.head.fault.get_or_insert(reason),
        }
    }

    /// Records that an entry cannot be applied here, and returns the reason.
    fn lacks(&mut self, version: u32) -> String {
        self.missing_version = Some(version);
        format!("a replica lacks version {version} of state machine {}", self.head.machine)
    }

    fn age(&self, time: LogTime) -> u64 {
        time.0.saturating_sub(self.head.origin_ns)
    }

    /// Converts an age to log time. Nothing is due unless the instance runs.
    fn log_time(&self, age: Option<u64>) -> Option<LogTime> {
        let age = age.filter(|_| self.is_running())?;
        Some(LogTime(self.head.origin_ns).after(age))
    }
}

/// Runs the machine for one entry, within its memory limit. `bytes` follows its size.
fn step(
    object: &mut Object,
    mut context: Context<'_>,
    bytes: &mut usize,
    Work { timers_max, input, user }: Work<'_>,
    reply: &mut Vec<u8>,
) -> Result<(), Rejection> {
    object.set_version(context.version).map_err(Rejection::Fault)?;
    let max = object.definition.bytes_max(context.version).map_err(Rejection::Fault)?;
    // What this entry defers waits for the next.
    let deferred = if input.is_none() { context.timers.first_deferred() } else { None };
    context.wall.advance(context.outside.wall_ns);
    context.leases.forget_added();
    if !context.leases.ended().is_empty() {
        deliver_lease_ends(object, &mut context)?;
        measure(object, &context, bytes, max)?;
    }
    for count in 0..timers_max {
        let Some(id) = context.take_due_timer() else { break };
        if count.is_multiple_of(TIMERS_PER_ENTRY) {
            // They may publish as much as in an entry of their own.
            context.published_bytes = 0;
        }
        object.on_timer(&mut context, id).map_err(Rejection::Fault)?;
        measure(object, &context, bytes, max)?;
    }
    if let Some(id) = deferred.filter(|id| context.timers.take_deferred(*id)) {
        object.on_timer(&mut context, id).map_err(Rejection::Fault)?;
        measure(object, &context, bytes, max)?;
    }
    let Some(input) = input else { return Ok(()) };
    let growth = object.definition.growth(context.version, input).map_err(Rejection::Fault)?;
    let used = *bytes + context.trigger_bytes();
    if growth > 0 && used + growth > max {
        return Err(Rejection::Full { used, max, growth });
    }
    let mut context = Context { user, ..context };
    object.apply(&mut context, input, reply).map_err(Rejection::Fault)?;
    context.record_output(reply);
    measure(object, &context, bytes, max)
}

/// Tells the machine of the leases that have ended. After a panic, the later ones wait until it is resumed.
#[cold]
fn deliver_lease_ends(object: &mut Object, context: &mut Context<'_>) -> Result<(), Rejection> {
    let (names, mut count) = (context.leases.ended().to_vec(), 0);
    let result = names.iter().try_for_each(|name| {
        count += 1;
        object.on_lease_end(context, name)
    });
    context.leases.record_delivered(count);
    result.map_err(Rejection::Fault)
}

/// Updates `bytes`. Timers and watches are not part of the declared growth, so they have a limit of their own.
fn measure(object: &mut Object, context: &Context<'_>, bytes: &mut usize, max: usize) -> Result<(), Rejection> {
    let before = core::mem::replace(bytes, object.used_bytes().map_err(Rejection::Fault)?);
    if *bytes > max.max(before) || context.trigger_bytes() > max {
        let used = *bytes + context.trigger_bytes();
        return Err(Rejection::Fault(format!("it has grown to {used} bytes, beyond its limit of {max}")));
    }
    Ok(())
}
