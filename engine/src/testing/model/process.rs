//! Processes of the model: real engines, run step by step.
//!
//! Engines are deterministic, so a process state is stored as the inputs that led to it, and its engine is rebuilt by
//! replay. Engines with the same [`Engine::fingerprint`] are in the same state, and each transition is memoized.

use core::time::Duration;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rapidhash::v3::rapidhash_v3;

use super::bounds::Bounds;
use super::interned::{Interned, Recorder};
use super::mail::{Mail, Mails};
use crate::base::feature::UpgradeStage;
use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex, ReplicaId, Slot};
use crate::base::slots::SlotRange;
use crate::base::time::Instant;
use crate::config::{Config, GroupConfig, Settings};
use crate::engine::{Engine, Input};
use crate::group::output::{Event, Outcome, Output, Outputs, Token};
use crate::group::{GroupState, Level, Request};
use crate::machine::command::{Command, Op};
use crate::protocol::comparison::Note;
use crate::protocol::entry::{Entry, EntryKind};
use crate::protocol::message::{Envelope, Message};
use crate::util::flat::FlatMap;

/// The first group of the model.
pub(super) const GROUP: GroupId = GroupId(0);
/// Length of one tick of the clock.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// The clock at tick 0.
const START: Instant = Instant(1_000_000_000);
/// Tokens from here on are reads. The offset is the highest index that any reply had shown when the read began.
const READS: u64 = 1 << 32;
/// Large enough that no two writes fit in one message.
const VALUE_BYTES: usize = 200;

/// All process states reached so far.
#[derive(Debug)]
pub(super) struct Processes {
    settings: Settings,
    has_deferred_applying: bool,
    keeps_history: bool,
    slots: SlotRange,
    /// A key of the group, and its slot.
    key: (Vec<u8>, Slot),
    states: Interned<Process>,
    /// Engine steps executed, including replays.
    pub(super) steps: u64,
}

/// One state.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) me: ReplicaId,
    /// The previous state, act and tick; `None` for a process that has just started.
    before: Option<(u32, Act, u64)>,
    pub(super) view: View,
    /// Peers that it is connected to.
    pub(super) connected: Vec<ReplicaId>,
    steps: FlatMap<(Act, u64), Step>,
}

/// What a process does: it handles one input and ends its turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Act {
    /// A message arrives.
    Read(u32),
    /// A turn has no input: time has passed, or entries are left to apply or to send to lazy followers.
    Wake,
    /// A client writes; each write has a number.
    Write(u8),
    /// A client reads, after earlier replies have shown this index.
    Get(LogIndex),
    Connect(ReplicaId),
    Lose(ReplicaId),
}

/// The result of an act.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) next: u32,
    pub(super) sent: Vec<u32>,
    /// Requests that were executed.
    pub(super) done: Vec<Done>,
    /// Whether the process discarded data after an accepted loss.
    pub(super) has_forgotten: bool,
    /// The invariant violation, if any.
    pub(super) fault: Option<String>,
}

/// A request that was executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Done {
    /// A write's number and its entry.
    Write(u8, EntryId),
    /// A read, with the highest index shown before it began and the index that it saw.
    Get { before: LogIndex, seen: LogIndex },
}

/// The observable state of a process.
#[derive(Clone, Debug)]
pub(super) struct View {
    /// The group that holds the key, according to this process; the other fields describe that group.
    pub(super) group: GroupId,
    /// The groups that it has not retired.
    pub(super) live: Vec<GroupId>,
    pub(super) has_key: bool,
    pub(super) log: Vec<Line>,
    pub(super) commit: LogIndex,
    pub(super) applied: LogIndex,
    pub(super) digest: u64,
    pub(super) epoch: Epoch,
    pub(super) promise: Epoch,
    /// Whether it leads, or is about to.
    pub(super) leads: bool,
    wake_at: Option<Instant>,
}

/// One entry of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Line {
    pub(super) id: EntryId,
    /// The number of the write; 0 for a VIEW.
    pub(super) write: u8,
    /// A digest of all entries through this one. In a successor, whose logs may begin anywhere, it covers only this
    /// entry.
    pub(super) through: u64,
}

impl Processes {
    pub(super) fn new(bounds: &Bounds, slots: SlotRange) -> Self {
        let default = Config::default();
        let config = Config {
            log_bytes: 64 << 8,
            segment_bytes: 1 << 8,
            key_bytes_max: 16,
            value_bytes_max: 1 << 10,
            append_bytes_max: 1 << 8,
            // Chunks are not rate-limited, or every snapshot sent would create distinct states.
            chunk_bytes: 1 << 10,
            copy_rate: 1 << 40,
            read_lease: TICK * bounds.lease_ticks,
            quorum_silence: Duration::from_secs(3_600),
            // Retransmission is not modelled, so these timers never fire.
            commit_notice: Duration::from_secs(1),
            probe_after: Duration::from_secs(60),
            ask_again: Duration::from_secs(60),
            request_timeout: Duration::from_secs(60),
            scrub_keys: 0,
            timer_lists: 8,
            batch_interval: if bounds.has_lazy_followers { default.batch_interval } else { Duration::ZERO },
            is_lease_adaptive: !bounds.has_fixed_lease,
            ..default
        };
        let settings = config.build().expect("valid settings");
        let Bounds { has_deferred_applying, keeps_history, .. } = *bounds;
        Self {
            settings,
            has_deferred_applying,
            keeps_history,
            slots,
            key: key(slots),
            states: Interned::new(),
            steps: 0,
        }
    }

    pub(super) fn get(&self, state: u32) -> &Process {
        self.states.get(state)
    }

    pub(super) fn len(&self) -> usize {
        self.states.len()
    }

    /// Returns the state of a process that starts, without memory and connected to no node.
    pub(super) fn start(&mut self, me: ReplicaId) -> u32 {
        let engine = self.engine(me);
        self.number(&engine, me, None, Vec::new())
    }

    /// Returns the result of an act in this state at this tick.
    pub(super) fn step(&mut self, mails: &mut Mails, state: u32, act: Act, tick: u64) -> &Step {
        if !self.states.get(state).steps.contains_key(&(act, tick)) {
            let step = self.make_step(mails, state, act, tick);
            self.states.get_mut(state).steps.insert((act, tick), step);
        }
        &self.states.get(state).steps[&(act, tick)]
    }

    /// Returns the tick at which the process's timer is due, if that is at most `ahead` ticks after `tick`.
    pub(super) fn due(&self, state: u32, tick: u64, ahead: u64) -> Option<u64> {
        let wake_at = self.get(state).view.wake_at?;
        (tick..=tick + ahead).find(|tick| wake_at <= at_tick(*tick))
    }

    fn make_step(&mut self, mails: &mut Mails, state: u32, act: Act, tick: u64) -> Step {
        let me = self.get(state).me;
        let mut engine = self.again(mails, state);
        let mut step = Step { next: state, ..Step::default() };
        let run = catch_unwind(AssertUnwindSafe(|| {
            self.act(&mut engine, me, mails, act, tick, &mut step);
            // A disabled rule may break internal invariants that are unrelated to its safety property.
            if !cfg!(planted) {
                engine.check();
            }
        }));
        if let Err(panic) = run {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            step.fault = Some(text.unwrap_or_else(|| "it stopped".to_owned()));
            return step;
        }
        let known = self.len();
        step.next = self.number_after(&engine, state, act, tick);
        if (step.next as usize) < known {
            self.compare(mails, engine, step.next, tick);
        }
        step
    }

    fn number_after(&mut self, engine: &Engine, state: u32, act: Act, tick: u64) -> u32 {
        let Process { me, connected, .. } = self.get(state);
        let (me, mut connected) = (*me, connected.clone());
        match act {
            Act::Connect(peer) => {
                connected.retain(|known| known.node != peer.node);
                connected.push(peer);
            }
            Act::Lose(peer) => connected.retain(|known| *known != peer),
            Act::Read(_) | Act::Wake | Act::Write(_) | Act::Get(_) => {}
        }
        self.number(engine, me, Some((state, act, tick)), connected)
    }

    /// Replays a known step on an engine that has reached a known state by a new path.
    ///
    /// # Panics
    /// If the result differs, which means that the fingerprint merges distinct states.
    fn compare(&mut self, mails: &mut Mails, mut engine: Engine, state: u32, tick: u64) {
        let process = self.get(state);
        let mut steps = process.steps.iter().filter(|((_, at), step)| *at >= tick && step.fault.is_none());
        let Some((&(act, tick), before)) = steps.next_back() else { return };
        let (me, before) = (process.me, before.clone());
        let mut step = Step::default();
        self.act(&mut engine, me, mails, act, tick, &mut step);
        step.next = self.number_after(&engine, state, act, tick);
        assert_eq!(step, before, "what decides this is not in the fingerprint: {act:?} in state {state}");
    }

    fn engine(&self, me: ReplicaId) -> Engine {
        let mut engine = Engine::new(self.settings.clone(), me, vec![GroupConfig::undecided(GROUP, self.slots)]);
        engine.advance_upgrade(UpgradeStage::Finalized);
        engine.set_containing(false);
        // A timed round is a lease request, which `Bounds::renewals` explores. It would keep the first write from being lazy.
        engine.shared_mut().quorums.timer.finish(Instant(u64::MAX));
        // A pause only delays messages, which the model does anyway.
        engine.shared_mut().pace.resend_at_once();
        engine
    }

    /// Rebuilds an engine in this state by replay.
    fn again(&mut self, mails: &mut Mails, state: u32) -> Engine {
        let mut acts = Vec::new();
        let mut at = state;
        while let Some((before, act, tick)) = self.get(at).before {
            acts.push((act, tick));
            at = before;
        }
        let me = self.get(state).me;
        let mut engine = self.engine(me);
        for (act, tick) in acts.into_iter().rev() {
            self.act(&mut engine, me, mails, act, tick, &mut Step::default());
        }
        engine
    }

    fn act(&mut self, engine: &mut Engine, me: ReplicaId, mails: &mut Mails, act: Act, tick: u64, step: &mut Step) {
        self.steps += 1;
        let (now, group) = (at_tick(tick), self.group_in(engine));
        engine.set_idle(act == Act::Wake || !self.has_deferred_applying);
        if act == Act::Wake {
            engine.shared_mut().fanout.hasten(now);
        }
        match act {
            Act::Read(mail) => {
                let mail = mails.get(mail).clone();
                match &mail {
                    Mail::Letter { from, group, epoch, message, .. } => {
                        let envelope = Envelope { from: *from, group: *group, epoch: *epoch, message: message.get() };
                        take(me, mails, engine.handle(now, Input::Message(envelope)), step);
                    }
                    Mail::ConfigUpdate(update) => {
                        take(me, mails, engine.handle_group_update(now, update.config.active.group, update), step);
                    }
                    Mail::Ask { .. } => unreachable!("the core reads what it is asked"),
                }
            }
            Act::Wake => {}
            Act::Write(number) => {
                let value = [number; VALUE_BYTES];
                let command = Command { value: &value, ..Command::new(Op::Set, &self.key.0) };
                let token = Token(u64::from(number));
                take(
                    me,
                    mails,
                    engine.handle(now, Input::Request(self.request(group, token, &encoded(command)))),
                    step,
                );
            }
            Act::Get(before) => {
                let command = encoded(Command::new(Op::Get, &self.key.0));
                let request = self.request(group, Token(READS + before.0), &command);
                take(me, mails, engine.handle(now, Input::Request(request)), step);
            }
            Act::Connect(peer) => take(me, mails, engine.handle(now, Input::PeerConnected(peer)), step),
            Act::Lose(peer) => take(me, mails, engine.handle(now, Input::PeerLost(peer)), step),
        }
        take(me, mails, engine.end_turn(now), step);
        take(me, mails, engine.give_up_superseded(), step);
        if !self.keeps_history {
            engine.forget_history(START);
        }
    }

    fn group_in(&self, engine: &Engine) -> GroupId {
        engine.group_of(self.key.1).expect("every slot has a group")
    }

    fn request<'a>(&self, group: GroupId, token: Token, command: &'a [u8]) -> Request<'a> {
        Request { token, group, slot: self.key.1, command, level: Level::Commit, after: LogIndex(0) }
    }

    fn number(
        &mut self,
        engine: &Engine,
        me: ReplicaId,
        before: Option<(u32, Act, u64)>,
        connected: Vec<ReplicaId>,
    ) -> u32 {
        let mut key = Recorder::default();
        engine.fingerprint(&mut key);
        let group = self.group_in(engine);
        self.states.number(key, || Process {
            me,
            before,
            view: View::of(engine, group),
            connected,
            steps: FlatMap::new(),
        })
    }
}

impl View {
    fn of(engine: &Engine, group: GroupId) -> Self {
        let all = engine.status();
        let status = all.iter().find(|status| status.group == group).expect("the group lives here");
        let mut log: Vec<Line> = Vec::new();
        engine.visit_entries(group, |entry| {
            let mut bytes = log.last().filter(|_| group == GROUP).map_or(0, |line| line.through).to_le_bytes().to_vec();
            bytes.extend_from_slice(entry.raw());
            log.push(Line { id: entry.id(), write: write_of(entry), through: rapidhash_v3(&bytes) });
        });
        Self {
            group,
            live: all.iter().map(|status| status.group).collect(),
            has_key: engine.key_count() > 0,
            log,
            commit: status.commit,
            applied: status.applied,
            digest: status.digest,
            epoch: status.epoch,
            promise: engine.promise(group),
            leads: !matches!(status.state, GroupState::Following { .. } | GroupState::Installing),
            wake_at: if engine.is_behind() || engine.holds_entries_back() { Some(START) } else { engine.wake_at() },
        }
    }

    /// Whether it is the candidate of an epoch, and has not adopted a log yet.
    pub(super) fn seals(&self, epoch: Epoch) -> bool {
        self.leads && self.promise == epoch && self.epoch != epoch
    }

    /// Whether it leads this epoch, or a change to it.
    pub(super) fn leads_at(&self, epoch: Epoch) -> bool {
        self.leads && (self.epoch == epoch || self.promise == epoch)
    }

    /// Whether a committed entry is in the log, or in the state that the log of a successor begins with.
    pub(super) fn holds(&self, line: &Line) -> bool {
        match self.line(line.id.index) {
            Some(own) => own == line,
            None => self.group != GROUP && line.id.index <= self.applied && (line.write == 0 || self.has_key),
        }
    }

    /// Returns the entry at `index`, if it is in the log.
    pub(super) fn line(&self, index: LogIndex) -> Option<&Line> {
        let first = self.log.first()?.id.index;
        self.log.get(usize::try_from(index.0.checked_sub(first.0)?).expect("a short log"))
    }
}

/// Returns the key that clients use, which is in one of these slots, and its slot.
pub(super) fn key(slots: SlotRange) -> (Vec<u8>, Slot) {
    let keys = (0..).map(|number| format!("k{number}").into_bytes());
    let mut keys = keys.map(|key| (crate::base::slots::slot_of(&key), key));
    let (slot, key) = keys.find(|(slot, _)| slots.contains(*slot)).expect("every slot has a key");
    (key, slot)
}

fn at_tick(tick: u64) -> Instant {
    Instant(START.0 + tick * crate::base::time::nanos(TICK))
}

fn encoded(command: Command<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode_into(&mut bytes);
    bytes
}

fn write_of(entry: &Entry<'_>) -> u8 {
    match entry.kind() {
        EntryKind::View => 0,
        EntryKind::Command => {
            let command = Command::decode(entry.body()).expect("entries hold checked commands");
            command.value.first().copied().unwrap_or_default()
        }
    }
}

/// Records a process's outputs in `step`.
fn take(me: ReplicaId, mails: &mut Mails, outputs: Outputs<'_>, step: &mut Step) {
    for output in outputs {
        match output {
            Output::Send { to, group, epoch, mut message } => {
                if let Message::Ack(ack) = &mut message {
                    // The judge compares states itself, so clearing this field merges otherwise equal messages.
                    ack.state = Note::default();
                }
                step.sent.push(mails.number(Mail::Letter { from: me, to, group, epoch, message: (&message).into() }));
            }
            Output::Ask { group, ask } => step.sent.push(mails.number(Mail::Ask { from: me, group, ask })),
            Output::Reply { token: Token(token), outcome: Outcome::Done { id, .. } } => {
                step.done.push(match token.checked_sub(READS) {
                    Some(before) => Done::Get { before: LogIndex(before), seen: id.index },
                    None => Done::Write(u8::try_from(token).expect("the number of a write"), id),
                });
            }
            Output::Reply { .. } | Output::Publish { .. } => {}
            // A replica drops invalid messages; with a planted bug, the search goes on to the resulting violation.
            Output::Notify(Event::Malformed { from, what, .. }) if !cfg!(planted) => {
                step.fault = Some(format!("{from:?} has sent {what}"));
            }
            Output::Notify(Event::Forgotten { .. }) => step.has_forgotten = true,
            Output::Notify(_) => {}
        }
    }
}
