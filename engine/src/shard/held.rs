//! Replies and cutovers that wait for a database.
//!
//! A write that must reach the database before it is acknowledged runs as usual, and its reply is held until the database has
//! the entry. A write that the database may refuse is first proposed, then settled by a second entry, whose answer goes to the
//! client.
//!
//! # Bounds
//! A reply is held for at most the request timeout after its entry commits. At most as many are held as requests may wait;
//! further writes are refused before they execute.

use core::ops::ControlFlow;
use core::time::Duration;
use std::collections::BTreeMap;

use super::levels::{KeyRules, Until};
use super::router::Barrier;
use super::sink::Sink;
use super::{Code, Failed, Position, Response};
use crate::base::ids::{GroupId, LogIndex};
use crate::base::time::{Instant, earlier};
use crate::control::record::Ask;
use crate::engine::Engine;
use crate::group::output::Token;
use crate::machine::carried::Carried;
use crate::machine::command::{Change, Command, changes_of};
use crate::machine::extension::evaluation::{has_reply, is_effects, is_script};
use crate::machine::proposed;
use crate::machine::read_through::is_read_through_error;
use crate::machine::scope::Scope;
use crate::util::flat::{FlatMap, FlatSet};

/// Well within the time after which the core cancels a cutover.
const CUTOVER_WAIT_MAX: Duration = Duration::from_millis(50);

/// `R` names a requester.
#[derive(Debug)]
pub(super) struct HeldReplies<R> {
    timeout: Duration,
    /// Writes that have not been executed yet.
    expected: BTreeMap<Token, (Until, Keys)>,
    written: Barrier<Held<R>>,
    settled: Barrier<Held<R>>,
    /// The entries of the scripts that were held in this turn. They may have changed no key that waits.
    new_scripts: Vec<(GroupId, LogIndex)>,
    /// Cutovers that the core is not asked for yet, and until when they wait for changes that no client waits for.
    activations: FlatMap<GroupId, (Ask, Instant)>,
    is_sink_crowded: bool,
    /// See [`Sink::outrun`].
    outrun: FlatSet<GroupId>,
}

/// The keys of a write, whose rows the database may refuse.
#[derive(Debug, Default)]
struct Keys {
    names: Vec<Box<[u8]>>,
    /// Those of the request, once `names` are those of its entry. Its reply waits for their rows, but is not refused with them.
    declared: Vec<Box<[u8]>>,
    /// Whether it may change others too, as a flush does.
    has_unnamed: bool,
    is_evaluated: bool,
    /// The [`request_id`] of an evaluated write.
    id: Option<[Box<[u8]>; 2]>,
}

impl Keys {
    /// Returns the keys of an entry, if it is still in the log. Returns `None` for a retry that was answered at another entry.
    fn logged(&self, engine: &Engine, at: Position, answer: &[u8]) -> Option<Self> {
        let mut keys = None;
        let read = engine.read_log(at.group, at.id.index, |entry| {
            let mut found = Self::default();
            // A script that changes nothing is answered at the entry of another write.
            let has_answer = |logged: Command<'_>| has_reply(&logged.executed(), answer);
            if !self.is_evaluated || self.id.is_some() || Command::decode(entry.body()).is_ok_and(has_answer) {
                changes_of(entry, |change| found.add(change));
            }
            let is_own = |logged: Command<'_>| request_id(&logged) == self.id && is_effects(&logged.executed());
            keys = (self.id.is_none() || Command::decode(entry.body()).is_ok_and(is_own)).then_some(found);
            ControlFlow::Break(())
        });
        read.ok().and(keys)
    }

    /// Whether they are those of an evaluated write that neither names nor has changed a key in group or sync mode.
    fn need_no_wait(&self, engine: &Engine, rules: &KeyRules, at: Position, answer: &[u8]) -> bool {
        let waits = |keys: &Self| keys.names.iter().any(|key| rules.waits_for_database(key));
        self.is_evaluated
            && !waits(self)
            && self.logged(engine, at, answer).is_some_and(|keys| !keys.has_unnamed && !waits(&keys))
    }

    fn add(&mut self, change: Change<'_>) {
        match change {
            Change::Key(key) => self.names.push(key.into()),
            Change::Slot | Change::Group => self.has_unnamed = true,
        }
    }
}

/// Returns the request id of a command, and the key to whose slot that belongs.
fn request_id(command: &Command<'_>) -> Option<[Box<[u8]>; 2]> {
    let (_, id) = Scope::split(Carried::request_of(command).filter(|id| !id.is_empty())?);
    Some([id.into(), command.executed().routing_key().into()])
}

#[derive(Debug)]
pub(super) struct Held<R> {
    pub(super) request: R,
    keys: Keys,
    at: Position,
    answer: Vec<u8>,
}

impl<R> Held<R> {
    pub(super) fn response(&self) -> Response<'_> {
        Response::Done(self.at, &self.answer)
    }

    fn waits_for_rows(&self, rules: &KeyRules, sink: &Sink) -> bool {
        (self.keys.has_unnamed && sink.has_set_aside(self.at.group))
            || self.keys.names.iter().any(|key| sink.owes(self.at.group, key))
            || self.keys.declared.iter().any(|key| sink.owes(self.at.group, key) && rules.waits_for_database(key))
    }
}

impl<R> HeldReplies<R> {
    pub(super) fn new(timeout: Duration) -> Self {
        let (expected, written, settled, activations, outrun) = Default::default();
        Self {
            timeout,
            expected,
            written,
            settled,
            new_scripts: Vec::new(),
            activations,
            is_sink_crowded: false,
            outrun,
        }
    }

    /// Has the reply to a write wait, once it comes.
    pub(super) fn expect(&mut self, token: Token, until: Until, command: &Command<'_>) {
        let is_evaluated = command.is_evaluated();
        let id = if is_evaluated { request_id(command) } else { None };
        let mut keys = Keys { is_evaluated, id, ..Keys::default() };
        command.changes(|change| keys.add(change));
        if is_evaluated {
            // A script that changes nothing may repeat a write that the database still lacks.
            command.executed().for_each_leaf(&mut |leaf| {
                if is_script(leaf) {
                    leaf.descriptor().keys.of(leaf).for_each(|key| keys.add(Change::Key(key)));
                }
            });
        }
        self.expected.insert(token, (until, keys));
    }

    #[inline]
    pub(super) fn is_expecting(&self) -> bool {
        !self.expected.is_empty()
    }

    pub(super) fn forget(&mut self, token: Token) {
        self.expected.remove(&token);
    }

    /// Holds a reply that was expected, unless its write has failed. Returns whether it did.
    #[inline]
    pub(super) fn try_hold(&mut self, now: Instant, token: Token, request: R, response: &Response<'_>) -> bool {
        if self.expected.is_empty() {
            return false;
        }
        let (Some((until, keys)), &Response::Done(at, answer)) = (self.expected.remove(&token), response) else {
            return false;
        };
        let barrier = match until {
            Until::Written if is_read_through_error(answer) => return false,
            Until::Written => &mut self.written,
            Until::Settled if proposed::is_queued(answer) => &mut self.settled,
            Until::Settled => return false,
        };
        if keys.is_evaluated && keys.has_unnamed {
            self.new_scripts.push((at.group, at.id.index));
        }
        let held = Held { request, keys, at, answer: answer.to_vec() };
        barrier.hold((at.group, at.id.index, token), now.saturating_add(self.timeout), held);
        true
    }

    /// Has a cutover wait until the database has all of its source; otherwise the successors would rewrite every row.
    pub(super) fn hold_activation(&mut self, now: Instant, group: GroupId, ask: Ask) {
        self.activations.entry(group).or_insert((ask, now.saturating_add(CUTOVER_WAIT_MAX))).0 = ask;
    }

    pub(super) fn take_activations(
        &mut self,
        now: Instant,
        engine: &Engine,
        sink: &Sink,
    ) -> impl Iterator<Item = (GroupId, Ask)> {
        let written = &self.written;
        let is_due = move |group: &GroupId, (_, until): &mut (Ask, Instant)| {
            let is_written = sink.through(*group) >= engine.applied(*group).map(|applied| applied.index);
            !written.holds(*group) && (is_written || *until <= now)
        };
        self.activations.extract_if(is_due).map(|(group, (ask, _))| (group, ask))
    }

    /// Takes the replies whose entries the database has, and those that turn out not to need it.
    pub(super) fn release(&mut self, engine: &Engine, rules: &KeyRules, sink: &Sink, len_max: usize) -> Vec<Held<R>> {
        self.is_sink_crowded = sink.is_crowded(len_max);
        let mut released = Vec::new();
        self.new_scripts.dedup();
        for (group, index) in self.new_scripts.drain(..) {
            let is_free = |held: &Held<R>| held.keys.need_no_wait(engine, rules, held.at, &held.answer);
            released.extend(self.written.release(group, index..=index, is_free));
        }
        if self.written.held_len() == 0 {
            return released;
        }
        if sink.groups().any(|group| sink.has_set_aside(group)) {
            self.name_keys(engine);
        }
        let entries = |group| LogIndex(0)..=sink.through(group).unwrap_or_default();
        let is_stored = |held: &Held<R>| !held.waits_for_rows(rules, sink);
        released.extend(sink.groups().flat_map(|group| self.written.release(group, entries(group), is_stored)));
        released
    }

    /// Finds the keys that held scripts have written, which only their entries tell.
    fn name_keys(&mut self, engine: &Engine) {
        for held in self.written.answers_mut().filter(|held| held.keys.has_unnamed) {
            if let Some(keys) = held.keys.logged(engine, held.at, &held.answer) {
                held.keys = Keys { declared: core::mem::take(&mut held.keys.names), ..keys };
            }
        }
    }

    /// Has the rows that replies wait for written again.
    pub(super) fn retry_rows(&mut self, now: Instant, sink: &mut Sink) {
        for Held { keys, at, .. } in self.written.answers_mut() {
            for key in keys.names.iter().chain(&keys.declared) {
                if sink.owes(at.group, key) {
                    sink.write_again(now, at.group, key);
                }
            }
        }
    }

    /// Takes the writes of `key`, through entry `last`.
    pub(super) fn take_writers(&mut self, engine: &Engine, group: GroupId, last: LogIndex, key: &[u8]) -> Vec<Held<R>> {
        self.name_keys(engine);
        self.written.release(group, LogIndex(0)..=last, |held| held.keys.names.iter().any(|own| **own == *key))
    }

    /// Takes the write that an entry has proposed.
    pub(super) fn take_proposer(&mut self, group: GroupId, index: LogIndex) -> Vec<Held<R>> {
        self.settled.release(group, index..=index, |_| true)
    }

    /// Takes the replies that have timed out, and all of the group that this node has `left`.
    pub(super) fn take_late(
        &mut self,
        now: Instant,
        left: Option<GroupId>,
        reason: impl Fn() -> String,
    ) -> Vec<(R, Failed)> {
        let mut late = Vec::new();
        for (barrier, state, outlook) in [
            (
                &mut self.written,
                "has taken effect, but the database has not confirmed it",
                "it will be written when the database is available",
            ),
            (
                &mut self.settled,
                "is waiting for the database",
                "it stays invisible until the database accepts or refuses it",
            ),
        ] {
            for Held { request, at: Position { group, id, .. }, .. } in barrier.take_late(now, left) {
                let entry = format!("entry {} of group {group}", id.index);
                let text = format!("SINKUNAVAILABLE {entry} {state}: {}; {outlook}; see SINK STATUS", reason());
                late.push((request, Failed::unknown(Code::Timeout, text)));
            }
        }
        late
    }

    pub(super) fn len(&self) -> usize {
        self.expected.len() + self.written.held_len() + self.settled.held_len()
    }

    pub(super) fn is_full(&self, len_max: usize) -> bool {
        self.len() >= len_max || self.is_sink_crowded
    }

    pub(super) fn set_outrun(&mut self, groups: FlatSet<GroupId>) {
        self.outrun = groups;
    }

    /// Whether the writers of a group are too far ahead of the database.
    #[inline]
    pub(super) fn is_outrun(&self, group: GroupId) -> bool {
        !self.outrun.is_empty() && self.outrun.contains(&group)
    }

    pub(super) fn has(&self, group: GroupId) -> bool {
        self.written.holds(group) || self.settled.holds(group)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        earlier(self.written.next_deadline(), self.settled.next_deadline())
    }
}
