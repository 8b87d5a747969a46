//! Writes the messages of a feed, acknowledges them, and reports whatever is lost or stuck.

use std::collections::HashMap;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;

use quorate_client::clock;
use quorate_client::wire::Level;
use quorate_engine::ids::Slot;
use quorate_engine::machine::source::{FAILED, REUSED};
use quorate_engine::time::Instant;

use super::attempt::{Arrival, Attempt};
use super::checkpoint::Checkpoints;
use super::floors::{Floors, Memory};
use super::history::History;
use super::input::{self, Input};
use super::lanes::{Job, Lanes, Verdict};
use super::settings::FeedKind;
use super::{AHEAD_MAX, Event, Link, Message, Notice, Position, STALL_REPORTED_AFTER, Settings, Tally};
use crate::client::polling::Client;
use crate::connectors::feed::{Planned, WRITES_MAX, Words};

pub(super) struct Writer<'a> {
    lanes: Lanes<Owner>,
    link: &'a mut Link,
    /// Holds the numbered rows of standard input until they may be written.
    input: Option<Input>,
    plan: &'a Settings,
    pending: HashMap<u64, Pending>,
    next_id: u64,
    history: History,
    floors: Floors,
    /// Messages that wrote nothing, until the first write succeeds. The templates may be at fault, so they are not
    /// acknowledged yet.
    held: Option<Vec<Position>>,
    /// Since when and why the broker cannot be read.
    outage: Option<(Instant, String)>,
    /// When the reader reconnected. The outage ends with the next message, or once the connection has lasted.
    reconnected_at: Option<Instant>,
    /// See [`Event::Seal`].
    seal: Option<(Slot, Vec<u8>)>,
    is_stall_reported: bool,
    tally: Tally,
    notify: &'a mut dyn FnMut(Notice<'_>),
}

#[derive(Clone, Copy)]
enum Owner {
    /// The id of a pending message, and the index of the command if the write is one.
    Message(u64, Option<usize>),
    /// A mark that no acknowledgement waits for.
    Mark,
    CheckpointSequence(Option<i32>),
    Floor,
    /// A mark of [`Input`].
    Input,
}

/// A message with writes in flight.
struct Pending {
    label: String,
    number: Option<u64>,
    position: Option<Position>,
    commands: Vec<Words>,
    writes_left: usize,
    /// Its sequence number and the earlier one that it does not exceed.
    disorder: Option<(u64, u64)>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        client: Client,
        (link, input): (&'a mut Link, Option<Input>),
        (plan, has_floors): (&'a Settings, bool),
        notify: &'a mut dyn FnMut(Notice<'_>),
    ) -> Self {
        let stored = link.checkpoints.as_ref().map(Checkpoints::stored).unwrap_or_default();
        Self {
            floors: Floors::new(client.cluster().filter(|_| has_floors).map(|cluster| cluster.partitions), stored),
            lanes: Lanes::new(client, plan.when_denied()),
            link,
            input,
            plan,
            pending: HashMap::new(),
            next_id: 0,
            history: History::default(),
            held: (!plan.skips).then(Vec::new),
            outage: None,
            reconnected_at: None,
            seal: None,
            is_stall_reported: false,
            tally: Tally::default(),
            notify,
        }
    }

    /// Runs until the feed ends or `is_over`, and finishes the writes in flight.
    pub(super) fn run(
        mut self,
        events: Receiver<Event>,
        is_over: &dyn Fn() -> bool,
        retry_for: Duration,
    ) -> Result<Tally, String> {
        let result = self.write_all(&events, is_over, retry_for);
        (self.notify)(Notice::Progress(&self.tally));
        result.map(|()| self.tally)
    }

    fn write_all(
        &mut self,
        events: &Receiver<Event>,
        is_over: &dyn Fn() -> bool,
        retry_for: Duration,
    ) -> Result<(), String> {
        let (mut end, mut stopped_at, mut checked_at) = (None, None, clock::now());
        loop {
            let now = clock::now();
            let ended = self.lanes.poll(now);
            let (mut is_idle, mut is_drained) = (ended.is_empty(), false);
            ended.into_iter().try_for_each(|(owner, verdict)| self.on_ended(owner, verdict))?;
            for _ in self.pending.len()..self.pending_max() {
                if let Some(row) = self.input.as_mut().and_then(Input::pop) {
                    self.begin(row);
                    is_idle = false;
                    continue;
                } else if end.is_some() || !self.has_room() {
                    break;
                }
                match events.try_recv() {
                    Ok(event) => end = self.handle(event, now),
                    Err(TryRecvError::Empty) => {
                        is_drained = true;
                        break;
                    }
                    Err(TryRecvError::Disconnected) => end = Some(Err("the feed reader stopped unexpectedly".into())),
                }
                is_idle = false;
            }
            self.update_checkpoint();
            self.update_input();
            self.check_templates()?;
            if is_over() {
                let waited = now.since(*stopped_at.get_or_insert(now));
                end = end.or_else(|| self.stop_result(is_drained, waited));
                if waited > DRAIN_TIME {
                    let count = self.pending.len();
                    return Err(format!(
                        "stopped before the cluster confirmed all writes ({count} messages in flight)"
                    ));
                }
            }
            let explain = if stopped_at.is_some() { input::interrupted } else { input::differs };
            if end.is_some()
                && self.lanes.is_empty()
                && let Some(checked) = self.input.as_ref().map_or(Some(Ok(())), |input| input.result(explain))
                && let Some(end) = end.take()
            {
                self.seal();
                return end.and(checked);
            }
            if now.since(checked_at) >= CHECK_INTERVAL {
                checked_at = now;
                (self.notify)(Notice::Progress(&self.tally));
                self.check_outages(now, retry_for)?;
                if end.is_none() {
                    self.check_floors();
                }
            }
            if is_idle {
                self.lanes.wait(IDLE_TIME);
            }
        }
    }

    /// Records a clean end. A failure only makes the next run doubt redeliveries, so it is no error.
    fn seal(&mut self) {
        // The outcome of a held message's write may be unknown.
        let is_covered = self.held.as_ref().is_none_or(Vec::is_empty);
        let Some((slot, command)) = self.seal.take().filter(|_| is_covered) else { return };
        let job = Job { owner: Owner::Mark, level: Level::Commit, command, unless: None, is_repeatable: true };
        self.lanes.push(slot, job);
        let started = clock::now();
        while self.lanes.poll(clock::now()).is_empty() && clock::now().since(started) < SEAL_TIME {
            self.lanes.wait(IDLE_TIME);
        }
    }

    /// Returns the result of the feed once it has ended.
    fn handle(&mut self, event: Event, now: Instant) -> Option<Result<(), String>> {
        match event {
            Event::Message(message) => {
                self.end_outage();
                match &mut self.input {
                    Some(input) => return input.push(message).err().map(Err),
                    None => self.begin(message),
                }
            }
            Event::Unmapped { why, position } => self.on_unmapped(&why, position),
            Event::Malformed { why, position } => {
                self.reject(&why);
                self.link.record_handled(position);
            }
            Event::Gap { why, position } => {
                self.tally.problems += 1;
                (self.notify)(Notice::Loss(&why));
                position.into_iter().for_each(|position| self.link.record_handled(position));
            }
            Event::Vacant(position) => self.link.record_handled(position),
            Event::Seal(slot, command) => self.seal = Some((slot, command)),
            Event::Lag(lag) => (self.notify)(Notice::Lag(lag)),
            Event::Warning(text) => (self.notify)(Notice::Warning(&text)),
            Event::Outage(why) => {
                self.reconnected_at = None;
                let since = self.outage.take().map(|(since, _)| since);
                if since.is_none() {
                    (self.notify)(Notice::Warning(&format!("{why}; retrying")));
                }
                self.outage = Some((since.unwrap_or(now), why));
            }
            Event::Connected => self.reconnected_at = Some(now),
            Event::End(result) => return Some(result),
        }
        None
    }

    /// Whether another event may be taken.
    fn has_room(&self) -> bool {
        self.held.as_ref().is_none_or(|held| held.len() < usize::from(AHEAD_MAX))
            && self.input.as_ref().is_none_or(Input::has_room)
    }

    /// Most refusals use up a message's number, so few are risked until a command has succeeded.
    fn pending_max(&self) -> usize {
        match &self.held {
            Some(held) if !self.plan.commands.is_empty() => HELD_MAX.saturating_sub(held.len()),
            _ => usize::from(AHEAD_MAX),
        }
    }

    fn on_unmapped(&mut self, why: &str, position: Option<Position>) {
        self.reject(why);
        self.link.record_received(position);
        self.settle(position);
    }

    fn begin(&mut self, Message { label, number, position, retained, writes, commands }: Message) {
        let planned = match Planned::all(&writes, &commands) {
            Ok(planned) => planned,
            Err(why) => return self.on_unmapped(&format!("{label}: {why}"), position),
        };
        let partition = position.and_then(|position| position.partition);
        let live = number.filter(|_| retained.is_none() && partition.is_none());
        let disorder = live.and_then(|number| Some((number, self.history.record(number, &writes, &commands)?)));
        let not_retained = if self.plan.kind == FeedKind::Mqtt { Arrival::Live } else { Arrival::Only };
        let (id, arrival) = (self.next_id, retained.map_or(not_retained, Arrival::Retained));
        self.next_id += 1;
        self.link.record_received(position);
        self.pending.insert(id, Pending { label, number, position, commands, writes_left: planned.len(), disorder });
        for (index, write) in planned.iter().enumerate() {
            let attempt = match number.map(|number| u128::from(number) * WRITES_MAX as u128 + index as u128) {
                Some(number) => Some(Attempt::numbered(write, arrival, &self.link.source_of(partition), number)),
                None => Attempt::unnumbered(write, arrival),
            };
            let index = index.checked_sub(writes.len());
            let Some(Attempt { command, unless }) = attempt else {
                self.on_write_ended(id, index, Verdict::Duplicate);
                continue;
            };
            partition.into_iter().for_each(|partition| self.floors.record_write(partition));
            let level = if write.level == Level::Commit { self.plan.level } else { write.level };
            let is_repeatable = number.is_some() || write.is_idempotent;
            self.lanes
                .push(write.slot, Job { owner: Owner::Message(id, index), level, command, unless, is_repeatable });
        }
    }

    fn on_ended(&mut self, owner: Owner, verdict: Verdict) -> Result<(), String> {
        if matches!(owner, Owner::Floor) {
            self.floors.record_ended();
        }
        match (owner, verdict) {
            (Owner::Message(_, index), Verdict::Unsupported(why)) if self.held.is_some() || index.is_some() => {
                return Err(why);
            }
            (Owner::Message(id, index), verdict) => self.on_write_ended(id, index, verdict),
            (Owner::Floor, Verdict::Refused(why)) if why.starts_with("NOPERM") => {
                if self.floors.stop() {
                    let text = format!("this run will not free the records that deduplicate the feed: {why}");
                    (self.notify)(Notice::Warning(&text));
                }
            }
            // The next one makes up for a failure.
            (Owner::Floor, _) => {}
            (Owner::Input, Verdict::Refused(why)) if why == REUSED => {
                return Err(input::differs("the same numbers have other rows or templates"));
            }
            (_, Verdict::Refused(why) | Verdict::Unsupported(why)) => {
                return Err(format!("cannot store the feed's position in the cluster: {why}"));
            }
            (Owner::Mark, _) => {}
            (Owner::Input, _) => self.input.iter_mut().for_each(Input::record_raised),
            (Owner::CheckpointSequence(partition), _) => self.on_checkpoint(partition),
        }
        Ok(())
    }

    fn on_checkpoint(&mut self, partition: Option<i32>) {
        let Some((end, number)) = self.link.acknowledge_checkpoint(partition).zip(partition) else { return };
        if self.floors.record_checkpoint(number, end) {
            self.raise_floor(number);
        }
    }

    fn check_floors(&mut self) {
        let is_full = self.lanes.stalls().any(|stall| stall.why.starts_with("OOM"));
        for partition in self.floors.check(if is_full { Memory::Full } else { Memory::Available }) {
            self.raise_floor(partition);
        }
    }

    fn raise_floor(&mut self, partition: i32) {
        let commands =
            self.floors.raise(partition, &self.link.source_of(Some(partition)), |slot| self.lanes.is_busy(slot));
        for (slot, command) in commands {
            let job = Job { owner: Owner::Floor, level: Level::Commit, command, unless: None, is_repeatable: false };
            self.lanes.push(slot, job);
        }
    }

    fn on_write_ended(&mut self, id: u64, command: Option<usize>, verdict: Verdict) {
        let mut pending = self.pending.remove(&id).expect("a message is pending until its last write ends");
        if matches!(verdict, Verdict::Written | Verdict::Duplicate) {
            self.held.take().into_iter().flatten().for_each(|position| self.link.record_handled(position));
        }
        let label =
            || command.map_or(pending.label.clone(), |index| format!("{}: {}", pending.label, pending.commands[index]));
        // The writes of `--key` share one number. A feed with `--sequence` leaves room for it.
        let number = pending.number.filter(|_| self.input.is_some());
        let number = number.map(|number| number * WRITES_MAX as u64 + command.map_or(0, |index| index as u64 + 1));
        let input = self.input.as_mut().zip(number);
        // The cluster remembers a refusal only until the next write to its slot.
        let was_refused = match (&verdict, pending.disorder) {
            (Verdict::Duplicate, None) => input.as_ref().is_some_and(|(input, number)| input.was_refused(*number)),
            (Verdict::Refused(why), _) => why == FAILED,
            _ => false,
        };
        if let (Some((input, number)), Verdict::Refused(_)) = (input, &verdict) {
            input.record_refused(number);
        }
        match (verdict, pending.disorder) {
            (Verdict::Written, _) => {}
            _ if was_refused => self.reject(&format!(
                "{}: skipped, because it was refused in an earlier run or attempt, which has used up its number; check the \
                 data, and send the refused rows under a new --source",
                label()
            )),
            (Verdict::Duplicate, None) => self.tally.duplicates += 1,
            (Verdict::Duplicate, Some((number, highest))) => self.reject(&format!(
                "{}: not written, because the sequence went backwards or was reused ({number} after {highest}); \
                 numbers must increase, so use a new --source if the producer restarted its count",
                label()
            )),
            (Verdict::Refused(why) | Verdict::Unsupported(why) | Verdict::Unknown(why), _) => {
                let explained = command.map(|index| pending.commands[index].explain(&why));
                self.reject(&format!("{}: {}", pending.label, explained.unwrap_or(why)));
            }
        }
        pending.writes_left -= 1;
        if pending.writes_left > 0 {
            self.pending.insert(id, pending);
        } else {
            self.tally.messages += 1;
            self.settle(pending.position);
        }
    }

    fn end_outage(&mut self) {
        if let Some(at) = self.reconnected_at.take()
            && let Some((since, _)) = self.outage.take()
        {
            (self.notify)(Notice::Warning(&format!("the feed resumed after {:.1?}", at.since(since))));
        }
    }

    /// Returns the result of a run that was asked to stop `waited` ago; `None` while queued input is still to be taken.
    fn stop_result(&self, is_drained: bool, waited: Duration) -> Option<Result<(), String>> {
        // Everything above the checkpoint of a log is read again.
        if !is_drained && self.plan.kind != FeedKind::Log {
            let why = "stopped with input still queued; standard input and QoS 0 messages are not redelivered";
            return (waited > DRAIN_TIME / 2).then(|| Err(why.to_owned()));
        }
        let outage = self.outage.as_ref().filter(|_| self.reconnected_at.is_none());
        Some(outage.map_or(Ok(()), |(_, why)| Err(format!("stopped during an outage: {why}"))))
    }

    fn settle(&mut self, position: Option<Position>) {
        let Some(position) = position else { return };
        match &mut self.held {
            Some(held) => held.push(position),
            None => self.link.record_handled(position),
        }
    }

    fn reject(&mut self, why: &str) {
        self.tally.problems += 1;
        (self.notify)(Notice::Rejected(why));
    }

    fn update_checkpoint(&mut self) {
        let mut unchanged = Vec::new();
        for (partition, checkpoint) in self.link.checkpoints.iter_mut().flat_map(Checkpoints::iter_mut) {
            let Some((slot, commands)) = checkpoint.begin_update() else { continue };
            if commands == [None, None] {
                unchanged.push(partition);
            }
            for (owner, command) in [Owner::Mark, Owner::CheckpointSequence(partition)].into_iter().zip(commands) {
                let Some(command) = command else { continue };
                self.lanes.push(slot, Job { owner, level: Level::Commit, command, unless: None, is_repeatable: true });
            }
        }
        unchanged.into_iter().for_each(|partition| self.on_checkpoint(partition));
    }

    fn update_input(&mut self) {
        for (slot, command) in self.input.as_mut().map(Input::take_commands).unwrap_or_default() {
            let job = Job { owner: Owner::Input, level: Level::Commit, command, unless: None, is_repeatable: true };
            self.lanes.push(slot, job);
        }
    }

    fn check_templates(&self) -> Result<(), String> {
        let count = self.held.as_ref().map_or(0, Vec::len);
        if count < HELD_MAX || !self.pending.is_empty() {
            return Ok(());
        }
        // The cluster records the number of a refused write too.
        let (templates, caveat) = match self.plan.commands.is_empty() {
            true => ("--key and --value", ""),
            false => ("--command", "; writes that the cluster refused are tried again only under a new --source"),
        };
        Err(format!(
            "the first {count} messages produced no write, so none was acknowledged; check {templates}, or pass --skip to \
             discard them{caveat}"
        ))
    }

    fn check_outages(&mut self, now: Instant, retry_for: Duration) -> Result<(), String> {
        let give_up = |why: &str| Err(format!("{why}; gave up after {} s (--retry-for)", retry_for.as_secs()));
        if self.reconnected_at.is_some_and(|at| now.since(at) >= HEALTHY_AFTER) {
            self.end_outage();
        }
        if self.reconnected_at.is_none()
            && let Some((_, why)) = self.outage.as_ref().filter(|(since, _)| now.since(*since) >= retry_for)
        {
            return give_up(why);
        }
        if let Some(stall) = self.lanes.stalls().find(|stall| !stall.is_lease && now.since(stall.since) >= retry_for) {
            return give_up(&format!("cannot write to the cluster: {}", stall.why));
        }
        let stall = self.lanes.stalls().find(|stall| now.since(stall.since) >= STALL_REPORTED_AFTER);
        if let Some(stall) = stall.filter(|_| !self.is_stall_reported) {
            (self.notify)(Notice::Warning(&format!(
                "a write keeps failing and delays later ones: {}; retrying",
                stall.why
            )));
        }
        self.is_stall_reported = stall.is_some();
        Ok(())
    }
}

/// After this many messages without any write, the templates are assumed wrong. It is below the number of unacknowledged
/// messages that brokers send.
const HELD_MAX: usize = 10;
const IDLE_TIME: Duration = Duration::from_millis(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long queued input and writes in flight may take after a request to stop.
const DRAIN_TIME: Duration = Duration::from_secs(8);
const SEAL_TIME: Duration = Duration::from_secs(2);
const HEALTHY_AFTER: Duration = Duration::from_secs(3);
