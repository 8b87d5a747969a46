//! User-defined finite-state machines, each given as a transition table.
//!
//! An event with a matching rule moves the machine to another state, at the same log entry on every replica. Any other
//! event has no effect, which the reply reports. A rule can depend on the event's value, and on how often the event has
//! occurred since the state was entered. The latest transitions are kept as history.
//!
//! # Invariants
//! - I1. The current state is in the machine's own table. A [shared] one is checked when it differs from the last one used.
//! - I2. There is one count per rule. A machine with a shared table omits trailing zeros.
//!
//! # Bounds
//! `RULES_MAX` rules, and `STEPS_MAX` transitions of history, or `SHARED_STEPS_MAX` with a shared table.

mod inspect;
mod module;
pub mod shared;
mod toml;

use std::borrow::Cow;

use super::answer::AnswerSink;
use super::command::{Command, Flags, Opcode, items, push_item};
use super::leases::lease::{At, shown};
use super::module::{Details, Effect};
use super::table::{Record, Table, numbers};
use crate::base::ids::{EntryId, Epoch, LogIndex, Slot};
use crate::base::time::LogTime;

pub(super) use module::{Automata, describe};
use shared::{Definition, Definitions};

/// Most rules of one machine.
pub const RULES_MAX: usize = 256;
/// The number of transitions kept in a machine's history.
pub const STEPS_MAX: usize = 64;
/// The same for a machine with a shared definition, of which there may be millions.
const SHARED_STEPS_MAX: usize = 8;
/// Longest name of a state or event, and longest action, in bytes: each step keeps four of them.
pub const TEXT_BYTES_MAX: usize = 256;
/// The most bytes by which a step makes a machine longer.
const STEP_BYTES_MAX: usize = 5 * (4 + TEXT_BYTES_MAX) + 32;

/// The name of the change event.
pub(crate) const TRANSITION: &str = "transition";

/// A state machine subcommand, stored in the command's flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum MachineVerb {
    /// Defines the machine with the [`Chart`] in `value`.
    Define,
    /// Applies an [`Occurrence`].
    Apply,
    /// Deletes the machine and its history.
    Delete,
}

/// The flags of a [`MachineVerb::Apply`] whose event happened at the command's `time`.
const APPLY_STAMPED: Flags = Flags(3);

/// Gives a [`MachineVerb::Apply`] the Unix time at which a node received it. Unlike [`Occurrence::at_ns`], that time may differ
/// between the retries of one request.
#[must_use]
pub fn stamped(apply: Command<'_>, received_ns: i64) -> Command<'_> {
    Command { flags: APPLY_STAMPED, time: received_ns, ..apply }
}

/// A transition rule.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rule<'a> {
    /// The source state.
    pub from: &'a [u8],
    /// The triggering event.
    pub event: &'a [u8],
    /// The target state.
    pub to: &'a [u8],
    /// The action that is published to subscribers.
    pub action: &'a [u8],
    /// Only if the event has a value greater than this.
    pub above: Option<f64>,
    /// Only if the event has a value less than this.
    pub below: Option<f64>,
    /// The number of matching events, since the state was entered, at which the rule fires.
    pub count: u32,
}

/// A transition table: the initial state, and the rules as packed items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chart<'a> {
    initial: &'a [u8],
    rules: &'a [u8],
}

impl<'a> Rule<'a> {
    /// Appends the rule to the list of a table.
    pub fn push_into(&self, rules: &mut Vec<u8>) {
        let bound = |bound: Option<f64>| bound.map(f64::to_le_bytes);
        let (above, below) = (bound(self.above), bound(self.below));
        let mut rule = Vec::new();
        for item in [self.from, self.event, self.to, self.action] {
            push_item(&mut rule, item);
        }
        for bound in [&above, &below] {
            push_item(&mut rule, bound.as_ref().map_or(&[][..], |bytes| bytes));
        }
        push_item(&mut rule, &self.count.to_le_bytes());
        push_item(rules, &rule);
    }

    fn read(bytes: &'a [u8]) -> Option<Self> {
        let mut list = items(bytes);
        let (from, event, to, action) = (list.next()?, list.next()?, list.next()?, list.next()?);
        let bound = |bytes: &[u8]| match bytes {
            [] => Some(None),
            bytes => Some(Some(f64::from_le_bytes(bytes.try_into().ok()?)).filter(|bound| !bound.is_nan())),
        };
        let (above, below) = (bound(list.next()?)?, bound(list.next()?)?);
        let count = u32::from_le_bytes(list.next()?.try_into().ok()?);
        list.next().is_none().then_some(Self { from, event, to, action, above, below, count })
    }

    fn takes(&self, value: Option<f64>) -> bool {
        let is_above = self.above.is_none_or(|bound| value.is_some_and(|value| value > bound));
        is_above && self.below.is_none_or(|bound| value.is_some_and(|value| value < bound))
    }

    /// Whether there is an event that both would take.
    fn meets(&self, other: &Self) -> bool {
        let bound = |one: Option<f64>, other: Option<f64>, none: f64| (one.unwrap_or(none), other.unwrap_or(none));
        let (low, other_low) = bound(self.above, other.above, f64::NEG_INFINITY);
        let (high, other_high) = bound(self.below, other.below, f64::INFINITY);
        self.from == other.from && self.event == other.event && low.max(other_low) < high.min(other_high)
    }
}

impl<'a> Chart<'a> {
    /// Returns the table that begins with `initial` and has these rules, packed by [`Rule::push_into`].
    #[must_use]
    pub fn new(initial: &'a [u8], rules: &'a [u8]) -> Self {
        Self { initial, rules }
    }

    /// Appends the table as the value of a command.
    pub fn encode(&self, out: &mut Vec<u8>) {
        push_item(out, self.initial);
        push_item(out, self.rules);
    }

    fn read(value: &'a [u8]) -> Option<Self> {
        let mut list = items(value);
        let chart = Self { initial: list.next()?, rules: list.next()? };
        list.next().is_none().then_some(chart)
    }

    fn rules(&self) -> impl Iterator<Item = Rule<'a>> + use<'a> {
        items(self.rules).filter_map(Rule::read)
    }

    /// Iterates over the states of a valid table, with repetitions.
    fn states(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.rules().map(|rule| rule.to).chain([self.initial])
    }

    /// Whether the table speaks of a state.
    fn has(&self, state: &[u8]) -> bool {
        self.initial == state || self.rules().any(|rule| rule.from == state || rule.to == state)
    }

    /// Returns what is wrong with the table, in words.
    ///
    /// Cost: O(rules²).
    #[must_use]
    pub fn fault(&self) -> Option<String> {
        let rules: Vec<Rule<'_>> = self.rules().collect();
        if self.initial.is_empty() || rules.is_empty() || rules.len() != items(self.rules).count() {
            return Some("a machine needs an initial state and rules".to_owned());
        }
        if self.initial.len() > TEXT_BYTES_MAX {
            return Some(format!("the name of the initial state has more than {TEXT_BYTES_MAX} bytes"));
        }
        if rules.len() > RULES_MAX {
            return Some(format!("a machine has {RULES_MAX} rules at most"));
        }
        for (number, rule) in rules.iter().enumerate() {
            let (from, event) = (shown(rule.from), shown(rule.event));
            if [rule.from, rule.event, rule.to, rule.action].iter().any(|text| text.len() > TEXT_BYTES_MAX) {
                return Some(format!("rule {} has a text of more than {TEXT_BYTES_MAX} bytes", number + 1));
            }
            if rule.event.is_empty() || rule.from.is_empty() || rule.to.is_empty() {
                return Some(format!("rule {} lacks a state or its event: nothing moves by itself", number + 1));
            }
            if rule.above.zip(rule.below).is_some_and(|(above, below)| above >= below) {
                return Some(format!("no value of {event} is above and below these bounds in state {from}"));
            }
            if rules[..number].iter().any(|other| other.meets(rule)) {
                return Some(format!("two rules take the same {event} in state {from}"));
            }
        }
        let mut reached = vec![self.initial];
        let mut at = 0;
        while let Some(state) = reached.get(at).copied() {
            at += 1;
            let next = rules.iter().filter(|rule| rule.from == state).map(|rule| rule.to);
            let next: Vec<&[u8]> = next.filter(|to| !reached.contains(to)).collect();
            reached.extend(next);
        }
        let lost = rules.iter().find(|rule| !reached.contains(&rule.from))?;
        Some(format!("nothing leads to state {}", shown(lost.from)))
    }
}

/// An input event for a machine.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Occurrence<'a> {
    /// The event's name.
    pub event: &'a [u8],
    /// The value that rules compare with their bounds.
    pub value: Option<f64>,
    /// The event time given by the sender, in nanoseconds since the Unix epoch, or 0.
    pub at_ns: i64,
}

impl<'a> Occurrence<'a> {
    /// Appends the event as the value of a command.
    pub fn encode(&self, out: &mut Vec<u8>) {
        push_item(out, self.event);
        push_item(out, self.value.map(f64::to_le_bytes).as_ref().map_or(&[][..], |bytes| bytes));
        push_item(out, &self.at_ns.to_le_bytes());
    }

    fn read(value: &'a [u8]) -> Option<Self> {
        let mut list = items(value);
        let (event, number, at) = (list.next()?, list.next()?, list.next()?);
        let value = if number.is_empty() { None } else { Some(f64::from_le_bytes(number.try_into().ok()?)) };
        let at_ns = i64::from_le_bytes(at.try_into().ok()?);
        let is_whole = list.next().is_none() && !event.is_empty() && value.is_none_or(f64::is_finite);
        is_whole.then_some(Self { event, value, at_ns })
    }

    /// Returns the event of a command that applies one.
    fn of(apply: &Command<'a>) -> Option<Self> {
        let (encoded, is_stamped) = match apply.opcode() {
            Opcode::Basic(_) => (apply.value, apply.flags == APPLY_STAMPED),
            Opcode::Extension(..) => (shared::using(apply)?.1, apply.time != 0),
        };
        let stated = Self::read(encoded)?;
        Some(if is_stamped { Self { at_ns: apply.time, ..stated } } else { stated })
    }

    /// Returns what it adds to the change event of a transition.
    fn details(&self) -> Details<'a> {
        let mut details = vec![("trigger", Cow::Borrowed(self.event))];
        details.extend(self.value.map(|value| ("input", value.to_string().into_bytes().into())));
        details.push(("at_ns", self.at_ns.to_string().into_bytes().into()));
        details
    }
}

/// A machine of a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Automaton {
    source: Source,
    state: Box<[u8]>,
    /// How often each rule could have been taken since the state was entered.
    counts: Vec<u32>,
    /// What it did last, one item for each step.
    steps: Vec<Box<[u8]>>,
}

/// Where a machine has its rules.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    /// An encoded [`Chart`].
    Own(Box<[u8]>),
    /// The name of a definition, and its digest at the last event.
    Shared { name: Box<[u8]>, digest: u64 },
}

impl Source {
    /// Starts the encoding of a shared source. In a table it would be an empty initial state.
    const SHARED: [u8; 4] = [0; 4];

    fn steps_max(&self) -> usize {
        if matches!(self, Self::Own(_)) { STEPS_MAX } else { SHARED_STEPS_MAX }
    }
}

impl Record for Automaton {
    const KIND: u8 = 4;

    fn encode(&self, out: &mut Vec<u8>) {
        match &self.source {
            Source::Own(chart) => push_item(out, chart),
            Source::Shared { name, digest } => {
                push_item(out, &[&Source::SHARED[..], &digest.to_le_bytes(), name].concat())
            }
        }
        push_item(out, &self.state);
        let counts: Vec<u8> = self.counts.iter().flat_map(|count| count.to_le_bytes()).collect();
        push_item(out, &counts);
        self.steps.iter().for_each(|step| push_item(out, step));
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut list = items(bytes);
        let (chart, state, counts) = (list.next()?, list.next()?, list.next()?);
        let counts: Vec<u32> = counts.as_chunks().0.iter().map(|count| u32::from_le_bytes(*count)).collect();
        let source = if let Some(shared) = chart.strip_prefix(&Source::SHARED) {
            let ([digest], name) = numbers(shared)?;
            Source::Shared { name: name.into(), digest }
        } else {
            Chart::read(chart).filter(|known| known.has(state) && counts.len() == known.rules().count())?;
            Source::Own(chart.into())
        };
        Some(Self { source, state: state.into(), counts, steps: list.map(Box::from).collect() })
    }

    fn due(&self) -> Option<LogTime> {
        None
    }
}

/// How a transition is announced.
struct Moved {
    /// For subscribers.
    message: Vec<u8>,
    effect: Effect,
}

impl Moved {
    fn by(rule: &Rule<'_>) -> Self {
        let action = (!rule.action.is_empty()).then_some(("action", rule.action));
        let effect = Effect::new(TRANSITION, [("from", rule.from), ("to", rule.to)].into_iter().chain(action));
        Self { message: [rule.from, rule.to, rule.event, rule.action].join(&b' '), effect }
    }
}

/// Applies a command. Returns the transition, if there was one.
fn apply(
    (machines, definitions): (&mut Table<Automaton>, &Definitions),
    at: At,
    command: &Command<'_>,
    answer: &mut AnswerSink<'_>,
) -> Option<Moved> {
    if command.flags.0 == MachineVerb::Delete as u8 {
        answer.int(i64::from(machines.change(at.slot, command.key, Option::take).is_some()));
        return None;
    }
    if machines.is_full(at.slot) {
        answer.error("OVERLOAD the machines of this slot take too much memory: delete one first (SM.DELETE)");
        return None;
    }
    if command.flags.0 == MachineVerb::Define as u8 {
        define(machines, at, command, answer);
        return None;
    }
    let Some(occurrence) = Occurrence::of(command) else {
        answer.error("ERR this is no event");
        return None;
    };
    machines.change(at.slot, command.key, |machine| match prepare(machine, (definitions, at.slot), command) {
        Ok(definition) => machine.as_mut()?.take(definition, at, &occurrence, answer),
        Err(refusal) => {
            answer.error(&refusal);
            None
        }
    })
}

/// Returns the shared definition for an event, if any, after creating the machine or moving it to that definition.
fn prepare<'d>(
    machine: &mut Option<Automaton>,
    (definitions, slot): (&'d Definitions, Slot),
    command: &Command<'_>,
) -> Result<Option<&'d Definition>, String> {
    let key = || shown(command.key);
    let name = match (machine.as_ref().map(|machine| &machine.source), shared::using(command)) {
        (None, None) => return Err(format!("ERR there is no machine {}; SM.DEFINE makes one", key())),
        (Some(Source::Own(_)), None) => return Ok(None),
        (Some(Source::Own(_)), Some(_)) => {
            return Err(format!("CONFLICT machine {} has its own definition; omit USING, or delete it first", key()));
        }
        (None | Some(Source::Shared { .. }), Some((name, _))) => name,
        (Some(Source::Shared { name, .. }), None) => name,
    };
    let Some(definition) = definitions.get(slot, name) else {
        return Err(format!("ERR there is no shared definition {}; create it with SM SHARE", shown(name)));
    };
    let (chart, source) = (definition.chart(), Source::Shared { name: name.into(), digest: definition.digest() });
    match machine {
        Some(known) if known.source == source => {}
        Some(known) if chart.has(&known.state) => (known.source, known.counts) = (source, Vec::new()),
        Some(known) => {
            let (key, state) = (key(), shown(&known.state));
            return Err(format!(
                "CONFLICT machine {key} is in state {state}, which the shared definition lacks; use one that has it, or \
                 delete the machine"
            ));
        }
        None => {
            *machine = Some(Automaton { source, state: chart.initial.into(), counts: Vec::new(), steps: Vec::new() })
        }
    }
    Ok(Some(definition))
}

fn define(machines: &mut Table<Automaton>, at: At, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let Some(chart) = Chart::read(command.value) else { return answer.error("ERR this is no table of a machine") };
    let (source, counts) = (Source::Own(command.value.into()), vec![0; chart.rules().count()]);
    machines.change(at.slot, command.key, |machine| match machine {
        Some(known) if !chart.has(&known.state) => answer.error_with(|| {
            let state = shown(&known.state);
            format!("CONFLICT the machine is in state {state}, which the new table does not have; nothing was changed")
        }),
        Some(known) => {
            if known.source != source {
                (known.source, known.counts) = (source, counts);
            }
            answer.ok();
        }
        None => {
            *machine = Some(Automaton { source, state: chart.initial.into(), counts, steps: Vec::new() });
            answer.ok();
        }
    });
}

impl Automaton {
    /// Takes the step that an event asks for, if the table has one.
    fn take(
        &mut self,
        shared: Option<&Definition>,
        at: At,
        occurrence: &Occurrence<'_>,
        answer: &mut AnswerSink<'_>,
    ) -> Option<Moved> {
        let chart = match &self.source {
            Source::Own(chart) => Chart::read(chart).expect("I1: read before it was kept"),
            Source::Shared { .. } => shared?.chart(),
        };
        let mut taken = None;
        for (position, rule) in chart.rules().enumerate() {
            if rule.from == &*self.state && rule.event == occurrence.event && rule.takes(occurrence.value) {
                self.counts.resize(self.counts.len().max(position + 1), 0);
                let count = &mut self.counts[position];
                *count += 1;
                taken = taken.or((*count >= rule.count).then_some(rule));
            }
        }
        let Some(rule) = taken else {
            answer_state(&self.state, None, answer);
            return None;
        };
        let mut step = Vec::new();
        for item in [rule.from, rule.to, rule.event, rule.action] {
            push_item(&mut step, item);
        }
        for number in [at.id.epoch.0, at.id.index.0, occurrence.at_ns.cast_unsigned()] {
            step.extend_from_slice(&number.to_le_bytes());
        }
        let moved = Moved::by(&rule);
        answer_state(rule.to, Some(rule.action), answer);
        let to = rule.to.into();
        if self.steps.len() >= self.source.steps_max() {
            self.steps.remove(0);
        }
        self.steps.push(step.into());
        self.state = to;
        match self.source {
            Source::Own(_) => self.counts.fill(0),
            Source::Shared { .. } => self.counts = Vec::new(),
        }
        Some(moved)
    }
}

/// Answers the current state, and the action if there was a transition.
fn answer_state(state: &[u8], action: Option<&[u8]>, answer: &mut AnswerSink<'_>) {
    answer.map(2 + usize::from(action.is_some()));
    answer.word("state");
    answer.bulk(state);
    answer.word("moved");
    answer.int(i64::from(action.is_some()));
    if let Some(action) = action {
        answer.word("action");
        answer.bulk(action);
    }
}

/// Answers in which state a machine is, or, if the flags of the command say so, what it did from an entry on.
fn read(machines: &Table<Automaton>, slot: Slot, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
    let Some(machine) = machines.get(slot, command.key) else { return answer.nil() };
    if command.flags.0 == 0 {
        return answer.bulk(&machine.state);
    }
    let from = LogIndex(u64::try_from(command.number).unwrap_or(0));
    let steps = || machine.steps.iter().filter_map(|step| Step::read(step)).filter(|step| step.id.index >= from);
    answer.array(steps().count());
    for step in steps() {
        answer.map(6);
        for (name, text) in ["from", "to", "event", "action"].into_iter().zip(step.texts) {
            answer.word(name);
            answer.bulk(text);
        }
        answer.word("entry");
        answer.bulk(step.id.to_string().as_bytes());
        answer.word("at_ns");
        answer.int(step.at_ns);
    }
}

/// What a machine did at one entry.
struct Step<'a> {
    texts: [&'a [u8]; 4],
    id: EntryId,
    at_ns: i64,
}

impl<'a> Step<'a> {
    fn read(bytes: &'a [u8]) -> Option<Self> {
        let mut list = items(bytes);
        let texts = [list.next()?, list.next()?, list.next()?, list.next()?];
        let ([epoch, index, at], _) = numbers(bytes.last_chunk::<24>()?)?;
        let id = EntryId { epoch: Epoch(epoch), index: LogIndex(index) };
        Some(Self { texts, id, at_ns: at.cast_signed() })
    }
}
