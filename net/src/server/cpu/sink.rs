//! Feeds this CPU's changes to the database sink, and holds the replies that wait for it.
//!
//! A node writes the groups that it leads, or all that it holds if each node has its own database. A write that must
//! reach the database before it is acknowledged runs as usual, and its reply is held until the database has the entry.
//! A write that the database may refuse is first proposed, then settled by a second entry, whose answer goes to the
//! client.
//!
//! # Time and units
//! A reply is held for at most `limits.request_timeout` after its entry commits, on this node's monotonic clock.
//!
//! # Bounds
//! At most as many replies are held as requests may wait. Further writes are refused before they execute.

mod commands;
mod keyspaces;
mod loading;
mod progress;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_engine::control::record::Ask;
use quorate_engine::engine::Input;
use quorate_engine::ids::{GroupId, LogIndex, Slot};
use quorate_engine::machine::command::{Change, Command, Op};
use quorate_engine::machine::lease::LeaseVerb;
use quorate_engine::machine::proposed;
use quorate_engine::output::Token;
use quorate_engine::router::Barrier;
use quorate_engine::router::Route;
use quorate_engine::router::{Effect, Executor, GroupNews};
use quorate_engine::sink::{Answer, Progress, Refused, Right, Settings, Settled, Sink, State};
use quorate_engine::time::Instant;
use quorate_engine::{Level, Request};

use crate::config::{DatabaseAddress, SinkMode, SinkSettings};
use crate::protocol::wire::{About, Audience, Certainty, Publish, RefusalCode};
use crate::server::context::exchange::FromDatabase;
use crate::server::context::sink_queue::{CpuProgress, Outlet};

use super::front::Front;
use super::requests::failures::overload;
use super::requests::origin::{InFlight, Origin};
use super::requests::outcome::{Ending, Failed};
use super::{Cpu, Task};

use keyspaces::{Keyspaces, Mixed};
pub(crate) use loading::Loading;
pub(crate) use progress::SinkProgress;

/// The channel on which refused rows are published.
const REFUSED_CHANNEL: &[u8] = b"sink:refused";
const NO_DATABASE: &str = "ERR no database is configured on this node; set sink.database";
/// Rows read per turn, which one batch may exceed. This bounds the delay for client requests.
const ROWS_PER_TURN: usize = 512;
/// Well within the time after which the core cancels a cutover.
const CUTOVER_WAIT_MAX: Duration = Duration::from_millis(50);

/// The database sink state of one CPU.
#[derive(Debug)]
pub(crate) struct Outflow {
    sink: Sink,
    keyspaces: Keyspaces,
    /// Whether every node has a database of its own, for all that it holds.
    is_own: bool,
    /// See [`CpuProgress::rewritten`].
    rewritten: u64,
    /// The entries that a stopping node still wants in the database.
    backlog: Option<Vec<Progress>>,
}

/// What an answer waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Until {
    /// That the database has the entry.
    Written,
    /// That the database has agreed to what the entry proposes.
    Settled,
}

/// What the answer of a write will wait for, and its keys, if their rows may be refused.
type Expected = (Until, Vec<Box<[u8]>>);

/// Writes whose answers are kept back.
#[derive(Debug, Default)]
pub(crate) struct Awaiting {
    /// Those that were not executed yet.
    expected: BTreeMap<Token, Expected>,
    written: Barrier<Held>,
    settled: Barrier<Held>,
    /// Cutovers that the core is not asked for yet, and until when they wait for changes that no client waits for.
    activations: BTreeMap<GroupId, (Ask, Instant)>,
}

#[derive(Debug)]
struct Held {
    /// The keys that it writes, if their rows may be refused.
    keys: Vec<Box<[u8]>>,
    in_flight: InFlight,
    about: About,
    loss_gen: u64,
    index: LogIndex,
    answer: Vec<u8>,
}

impl Outflow {
    pub(crate) fn new(settings: &SinkSettings) -> Self {
        let (keyspaces, interval) = (Keyspaces::new(settings), settings.interval);
        let sink = Sink::new(Settings { wanted: keyspaces.wanted.clone(), interval, ..Settings::default() });
        Self {
            sink,
            keyspaces,
            rewritten: 0,
            backlog: None,
            is_own: matches!(settings.database, DatabaseAddress::Redb(_)),
        }
    }

    /// Returns when there is something to ask next.
    pub(crate) fn wakes_at(&self) -> Option<Instant> {
        self.sink.wakes_at()
    }

    /// Whether reads of a connection have to wait for its writes: those take effect later than they stand in the log.
    pub(crate) fn delays_writes(&self) -> bool {
        self.keyspaces.strictest() == SinkMode::Sync
    }
}

impl Drop for Outflow {
    fn drop(&mut self) {
        let groups = self.sink.progress().filter(is_behind).count();
        if groups > 0 {
            tracing::warn!(groups, "stopped before the database caught up; recent writes may be only on other nodes");
        }
    }
}

/// Whether the database may lack changes that it can get without an operator.
fn is_behind(progress: &Progress) -> bool {
    match progress.state {
        State::Claiming => true,
        State::Following | State::Copying => progress.waiting > 0,
        State::Foreign => false,
    }
}

impl Awaiting {
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn len(&self) -> usize {
        self.expected.len() + self.written.held_len() + self.settled.held_len()
    }

    fn holds(&self, group: GroupId) -> bool {
        self.written.holds(group) || self.settled.holds(group)
    }

    /// Returns when the next answer is given up.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        [&self.written, &self.settled].into_iter().filter_map(Barrier::next_deadline).min()
    }

    /// Has the answer to a request wait.
    pub(crate) fn expect(&mut self, key: Token, until: Until, command: &Command<'_>) {
        let mut keys = Vec::new();
        command.changes(|change| {
            if let Change::Key(key) = change {
                keys.push(key.into());
            }
        });
        self.expected.insert(key, (until, keys));
    }

    /// Returns what the answer to a request that has just ended waits for.
    #[inline]
    pub(crate) fn take(&mut self, key: Token) -> Option<Expected> {
        if self.expected.is_empty() { None } else { self.expected.remove(&key) }
    }
}

impl Front {
    /// Has a cutover wait until the database has all of its source; otherwise the successors would rewrite every row. Returns
    /// whether `ask` is one.
    pub(crate) fn hold_activation(&mut self, group: GroupId, ask: Ask) -> bool {
        let is_held = self.router.table().get(group).is_some_and(GroupNews::is_cutover)
            && self.shared.outlet.is_some()
            && matches!(ask, Ask::Activate { .. });
        if is_held {
            self.awaiting.activations.entry(group).or_insert((ask, self.now.saturating_add(CUTOVER_WAIT_MAX))).0 = ask;
        }
        is_held
    }

    /// Holds a reply until the database has confirmed the write. Failures are delivered at once.
    #[cold]
    pub(crate) fn hold_back(&mut self, key: Token, (until, keys): Expected, in_flight: InFlight, ending: &Ending<'_>) {
        let Ending::Done { about, loss_gen, index, answer } = ending else {
            return self.finish_request(&in_flight, ending);
        };
        if until == Until::Settled && !proposed::is_queued(answer) {
            // There was no room for it.
            return self.finish_request(&in_flight, ending);
        }
        let place = (about.group, *index, key);
        let deadline = self.now.saturating_add(self.facts.settings.limits().request_timeout);
        let barrier = match until {
            Until::Written => &mut self.awaiting.written,
            Until::Settled => &mut self.awaiting.settled,
        };
        let (about, loss_gen, index, answer) = (*about, *loss_gen, *index, answer.to_vec());
        barrier.hold(place, deadline, Held { keys, in_flight, about, loss_gen, index, answer });
    }

    /// Answers those whose entry the database has.
    fn release_written(&mut self, group: GroupId, through: LogIndex) {
        for held in self.awaiting.written.release(group, LogIndex(0)..=through, |_| true) {
            let Held { in_flight, about, loss_gen, index, answer, .. } = held;
            self.finish_request(&in_flight, &Ending::Done { about, loss_gen, index, answer: &answer });
        }
    }

    /// Fails the held writes, through entry `at`, to a row that the database has refused.
    fn refuse_written(&mut self, (group, at): (GroupId, LogIndex), row: &Refused) {
        let has_key = |held: &Held| held.keys.iter().any(|key| **key == *row.key);
        for held in self.awaiting.written.release(group, LogIndex(0)..=at, has_key) {
            let text = format!("SINKREFUSED the write has taken effect, but the database refused it: {}", row.why);
            self.finish_request(&held.in_flight, &Ending::Failed(Failed::unknown(RefusalCode::Unavailable, text)));
        }
    }

    /// Replies to the client whose proposed write has been settled.
    pub(crate) fn answer_settled(&mut self, group: GroupId, index: LogIndex, ending: &Ending<'_>) {
        if matches!(ending, Ending::Failed(Failed { certainty: Certainty::Never, .. })) {
            // The settlement will be retried.
            return;
        }
        for held in self.awaiting.settled.release(group, index..=index, |_| true) {
            self.finish_request(&held.in_flight, ending);
        }
    }

    /// Fails the held replies that have timed out, and all of group `left`, which is no longer led here.
    fn give_up_writing(&mut self, left: Option<GroupId>) {
        let why = |front: &Self| match (left, &front.shared.outlet) {
            (Some(_), _) | (_, None) => String::from("this node is no longer the leader"),
            (None, Some(outlet)) => outlet.reason(),
        };
        for Held { in_flight, about: About { group, .. }, index, .. } in self.awaiting.written.take_late(self.now, left)
        {
            let text = format!(
                "SINKUNAVAILABLE entry {index} of group {group} has taken effect, but the database has not confirmed \
                 it: {}; it will be written when the database is available; see SINK STATUS",
                why(self)
            );
            self.finish_request(&in_flight, &Ending::Failed(Failed::unknown(RefusalCode::Timeout, text)));
        }
        for Held { in_flight, about: About { group, .. }, index, .. } in self.awaiting.settled.take_late(self.now, left)
        {
            let text = format!(
                "SINKUNAVAILABLE entry {index} of group {group} is waiting for the database: {}; it stays invisible \
                 until the database accepts or refuses it; see SINK STATUS",
                why(self)
            );
            self.finish_request(&in_flight, &Ending::Failed(Failed::unknown(RefusalCode::Timeout, text)));
        }
    }

    /// Publishes that the database has refused a row.
    fn publish_refused(&mut self, key: &[u8], why: &str) {
        let payload = [key, b" ", why.as_bytes()].concat();
        let publish = Publish { audience: Audience::Channel, channel: REFUSED_CHANNEL, payload: &payload };
        self.deliver(&publish);
        self.spread(&publish, true);
    }
}

/// Whether a command asks for a lease under which writes are staged.
fn stages(command: &Command<'_>) -> bool {
    command.op == Op::Lease && LeaseVerb::of(command) == Some(LeaseVerb::Stage)
}

impl Cpu {
    /// Returns what the answer to a task waits for, if it concerns the database.
    ///
    /// # Errors
    /// It would have to wait, and cannot.
    pub(crate) fn wait_for_database(&self, task: &Task<'_>) -> Result<Option<Until>, Failed> {
        let is_asked_for = task.level == Level::Sink;
        let refuse = |text: &str| {
            if is_asked_for { Err(Failed::never(RefusalCode::NotBuilt, [0; 2], text)) } else { Ok(None) }
        };
        let Some(outflow) = &self.outflow else {
            let text = NO_DATABASE;
            // Another one that leads the group one day may.
            return if is_asked_for { Err(Failed::never(RefusalCode::Unavailable, [0; 2], text)) } else { Ok(None) };
        };
        if task.effect() == Effect::None
            || task.level == Level::Restored
            || (!is_asked_for && outflow.keyspaces.strictest() == SinkMode::Behind)
        {
            return Ok(None);
        }
        let command = task.command;
        if outflow.delays_writes() && stages(&command.executed()) {
            let text = "ERR no PREFIX leases can be granted while any key is in sync mode (sink.mode, sink.sync); \
                        use a lease without PREFIX";
            return Err(Failed::never(RefusalCode::NotBuilt, [0; 2], text));
        }
        if outflow.keyspaces.defers_sync_write(&command) {
            let text = "ERR DO cannot write a key in sync mode (sink.mode, sink.sync); write it when reading the event";
            return Err(Failed::never(RefusalCode::NotBuilt, [0; 2], text));
        }
        let mode = match outflow.keyspaces.mode_of(&command) {
            Ok(None) => return refuse("ERR this key is not written to the database; add it to sink.keys"),
            Ok(Some(SinkMode::Behind)) if !is_asked_for => return Ok(None),
            Ok(Some(mode)) => mode,
            Err(Mixed) => {
                let text = "ERR the write mixes keys in sync mode (sink.mode, sink.sync) with others; use two commands";
                return Err(Failed::never(RefusalCode::NotBuilt, [0; 2], text));
            }
        };
        let limit = self.front.facts.settings.limits().waiters_len_max;
        if self.front.awaiting.len() >= limit || outflow.sink.is_crowded(limit) {
            return Err(overload("the database write queue"));
        }
        let is_settled = mode == SinkMode::Sync && proposed::is_apt(&command);
        Ok(Some(if is_settled { Until::Settled } else { Until::Written }))
    }

    /// Looks at what these groups may have committed, and asks the database for what follows.
    pub(crate) fn write_out(&mut self, followed: &[GroupId]) {
        let Self { outflow: Some(outflow), engine, front, .. } = self else { return };
        for group in followed {
            outflow.sink.look(front.now, engine, *group);
        }
        let outlet = front.shared.outlet.as_ref().expect("made where there are settings for it");
        let mut rows = 0;
        while rows < ROWS_PER_TURN
            && let Some((ask, large)) = outflow.sink.next_unfilled(front.now, engine)
        {
            // Sharing a page of a large value counts as a row.
            rows += ask.row_count() + large.len_bytes() / 1024;
            let guard = outflow.sink.guard(&ask);
            outlet.ask(front.id, (ask, large), guard);
        }
        let settled = outflow.sink.take_settled();
        if front.awaiting.written.held_len() > 0 {
            for group in outflow.sink.groups() {
                let through = outflow.sink.through(group).unwrap_or_default();
                front.release_written(group, through);
            }
        }
        let Awaiting { activations, written, .. } = &mut front.awaiting;
        let is_due = |group: &GroupId, (_, until): &mut (Ask, Instant)| {
            let is_written = outflow.sink.through(*group) >= engine.applied(*group).map(|applied| applied.index);
            !written.holds(*group) && (is_written || *until <= front.now)
        };
        activations.extract_if(.., is_due).for_each(|(group, (ask, _))| front.shared.exchange.ask(group, ask));
        for output in engine.hand_over(front.now, |group| !front.awaiting.holds(group)) {
            front.perform(output);
        }
        settled.into_iter().for_each(|settled| self.settle(&settled));
        self.advance_loading();
    }

    /// Writes to the log what the database has decided about a write.
    #[cold]
    fn settle(&mut self, settled: &Settled) {
        let Settled { group, slot, id, ref command } = *settled;
        let origin = Origin::Settled { group, index: id.index };
        // The client may have requested a coherent write.
        self.write_here(origin, (group, slot), command, Level::Coherent);
    }

    /// Executes an internal write in a group that is led here. It bypasses the client path, which may wait for the
    /// database.
    fn write_here(&mut self, origin: Origin, (group, slot): (GroupId, Slot), command: &[u8], level: Level) {
        let in_flight = InFlight { origin, executor: Executor::Here, effect: Effect::Write, group };
        let Some(key) = self.front.add_request(in_flight) else { return };
        let request = Request { token: key, group, slot, command, level, after: LogIndex(0) };
        for output in self.engine.handle(self.front.now, Input::Request(request)) {
            self.front.perform(output);
        }
    }

    /// Whether the database is writable and still lacks changes from this CPU.
    pub(crate) fn has_unwritten(&self) -> bool {
        let is_stuck = self.front.shared.outlet.as_ref().is_some_and(Outlet::is_stuck);
        let is_waiting = |outflow: &Outflow| outflow.sink.progress().any(|progress| is_behind(&progress));
        !is_stuck && self.outflow.as_ref().is_some_and(is_waiting)
    }

    /// Whether the database can be written to and still lacks entries that were applied before the first call. Unlike
    /// [`Cpu::has_unwritten`], this ends even if writes keep arriving.
    pub(crate) fn has_sink_backlog(&mut self) -> bool {
        let has_unwritten = self.has_unwritten();
        let Some(Outflow { sink, backlog, .. }) = &mut self.outflow else { return false };
        let backlog = backlog.get_or_insert_with(|| sink.progress().filter(is_behind).collect());
        has_unwritten && backlog.iter().any(|one| sink.through(one.group).is_some_and(|through| through < one.seen))
    }

    /// Handles database responses and operator commands.
    pub(crate) fn hear_database(&mut self, words: Vec<FromDatabase>) {
        for word in words {
            let Self { outflow: Some(Outflow { sink, rewritten, .. }), engine, front, .. } = self else { return };
            match word {
                FromDatabase::Answer { group, number, answer, refused, at } => {
                    *rewritten += u64::from(answer == Answer::Written && sink.through(group) == Some(LogIndex(0)));
                    sink.hear(front.now, engine, (group, number), (answer, &refused));
                    for row in &refused {
                        front.publish_refused(&row.key, &row.why);
                        front.refuse_written((group, at), row);
                    }
                }
                FromDatabase::Again { group, key } => sink.write_again(front.now, group, &key),
                FromDatabase::Overwrite => sink.overwrite(front.now, engine, None),
                FromDatabase::Records(records) => sink.verify(front.now, &records),
                FromDatabase::Load => self.load(),
                FromDatabase::Rows { group, rows } => self.take_page(group, rows),
            }
        }
    }

    /// Writes from here what is led here, and nothing else; gives up on the database where that is due.
    pub(crate) fn follow_leaders(&mut self) {
        let Self { outflow: Some(Outflow { sink, is_own, rewritten, .. }), engine, front, .. } = self else { return };
        for group in sink.groups().filter(|group| !engine.has_group(*group)).collect::<Vec<_>>() {
            sink.leave_if_retired(engine, group);
            front.give_up_writing(Some(group));
        }
        let groups = front.home_groups();
        for &group in &groups {
            // Only a member writes its own file. A restarted node is empty, and must not act for its last incarnation.
            let own = front.router.table().active(group);
            let own = own.filter(|config| *is_own && front.run.is_some_and(|run| config.counts(run)));
            let served = engine.serves(group);
            match served.or(own.map(|config| config.epoch)) {
                Some(epoch) => {
                    let right =
                        Right { epoch, loss_gen: front.router.table().loss_gen(group), is_leader: served.is_some() };
                    sink.take(front.now, engine, group, right);
                }
                // A write that was appended here may be committed after the leadership has moved.
                None if sink.through(group).is_some() || front.awaiting.holds(group) => {
                    sink.leave(group);
                    front.give_up_writing(Some(group));
                }
                None => {}
            }
        }
        front.give_up_writing(None);
        if let Some(outlet) = &front.shared.outlet {
            let claimed = sink.progress().filter(|one| matches!(one.state, State::Following | State::Copying));
            let claimed: BTreeSet<GroupId> = claimed.map(|one| one.group).collect();
            // Until a claim succeeds, the contents of the database are unknown. Every new epoch starts with a claim.
            let unrestored = groups.into_iter().filter(|group| match front.router.table().route(*group) {
                Route::Unformed | Route::Lost(_) => true,
                Route::Led(_) if claimed.contains(group) => false,
                Route::Led(leader) => leader == front.facts.node || (*is_own && front.holds(*group)),
            });
            let (unrestored, loaded) = (unrestored.count() as u64, front.loading.loaded());
            outlet.set_progress(
                front.id,
                CpuProgress { groups: sink.progress().collect(), unrestored, loaded, rewritten: *rewritten },
            );
        }
    }
}
