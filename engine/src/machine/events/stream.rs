//! One stream: which events it accepts, and when held ones move on.

use super::buffer::{Buffer, sort_key};
use super::command::{self, Heartbeat, List, NewEvent};
use super::event::{Event, Gap, Reason};
use super::history::{Finished, History, result_of};
use super::ledger::{AnyLedger, Fields, Item, join, push_numbers, split};
use super::options::{LatePolicy, MS, MissingPolicy, Options, StreamOptions};
use super::reply::Admission;
use super::sources::{Origin, Seen, Sources};
use super::streams::EventCounts;
use super::{STEPS_PER_ENTRY, answers};
use crate::base::ids::{Epoch, LogIndex};
use crate::base::time::LogTime;
use crate::machine::answer::AnswerSink;
use crate::machine::command::{Command, items, push_item};
use crate::machine::extension::Encoded;
use crate::machine::keys::kv::Garbage;
use crate::machine::leases::lease::{At, shown};
use crate::machine::legacy::Rules;
use crate::machine::module::Context;
use crate::machine::table::numbers;

// Shares of the memory limit, in 128ths.
const HELD: usize = 48;
/// The rest of the held share is kept for events that can let the buffer drain.
const HELD_ORDINARY: usize = 45;
const APPLIED: usize = 48;
const SIDE: usize = 16;
const IDS: usize = 13;
const SKIPPED: usize = 3;

/// How long sources have to find a new leader before `IDLE` or `GAP` ends, unless that option is shorter.
const RECONNECT_NS: u64 = 100 * MS;
/// The bit of a head's count of sources that says that the stream is revised again, and that more numbers follow.
const REVISED_AGAIN: u64 = 1 << 32;

pub(super) const LEDGERS: usize = 8;
/// The indexes of the first ledger of the buffer, and of the history, which is the applied list.
const BUFFER_LEDGER: u8 = 2;
const HISTORY_LEDGER: u8 = 5;

#[derive(Debug, Default)]
pub(super) struct Stream {
    created: LogIndex,
    /// Whether an entry of feature version 7 has changed it. Its timeouts and its head then follow that version.
    is_revised_again: bool,
    options: Options,
    clock: Clock,
    sources: Sources,
    buffer: Buffer,
    history: History,
    received: u64,
    side: u64,
    rejected: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Clock {
    /// Of the stream's last entry.
    now: LogTime,
    epoch: Epoch,
    /// Of its first entry in that epoch. Sources may not have reached a leader before.
    resumed: LogTime,
    /// By how many nanoseconds merges have put the clock of its group ahead of this one.
    behind: u64,
}

/// The entry being applied to a stream.
pub(super) struct Entry<'a, 'b> {
    pub(super) context: &'a mut Context<'b>,
    pub(super) stream: &'a [u8],
    /// The leader's wall clock, in events and heartbeats.
    pub(super) wall: u64,
    /// Whether the streams of the slot may grow.
    pub(super) has_room: bool,
    pub(super) rules: Rules,
}

/// Why a command was refused. The texts can enter digests as stored answers, so they must not change.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refused {
    #[error("ERR no such stream; create it with EVENT.CONFIG or EVENT.ADD")]
    NoStream,
    #[error("ERR unknown source '{0}'; declare it with EVENT.CONFIG stream SOURCES")]
    UnknownSource(String),
    #[error("ERR the stream declares sources; name one with SOURCE")]
    NoSource,
    #[error("ERR source '{0}' cannot be removed; keep it in SOURCES, or drop the stream")]
    RemovedSource(String),
    #[error("ERR SOURCES lacks source '{0}'; keep it there, or remove it with RETIRE")]
    OmittedSource(String),
    #[error("ERR the stream has no source '{0}' to retire; EVENT.CONFIG stream lists them")]
    NothingToRetire(String),
    #[error("ERR source '{0}' has held events or an open gap; retire it once they are released")]
    BusySource(String),
    #[error("ERR LAG has no effect without SOURCES; declare them, or set IDLE to hold every event")]
    LagWithoutSources,
    #[error("TOOEARLY timestamp {ts} is after {limit}; check the producer's clock and unit (ns), or raise {option}")]
    TooEarly { ts: u64, limit: u64, option: &'static str },
    #[error("FORGOTTEN sequence number {0} is too old to tell whether it has arrived; send the event with a new one")]
    Forgotten(u64),
    #[error(
        "DUPLICATE sequence number {0} was used by another event, or by one that was too late; send this one with a new \
         number, or RETIRE the source to start its numbers again"
    )]
    Reused(u64),
    #[error(
        "FORGOTTEN sequence number {0} was used, and the stream has forgotten too many ids to tell by which event; send a \
         new event with a new number"
    )]
    MaybeReused(u64),
    #[error("ERR the event takes {0} bytes, more than an eighth of the stream's MEMORY; raise that")]
    TooLarge(usize),
    #[error("OVERLOAD 1000 the stream's buffer is full; advance its watermark, or retry in 1000 us")]
    Full,
    #[error("OVERLOAD 1000000 the streams of this slot take 96 MiB; lower their MEMORY, drop one or use another name")]
    SlotFull,
}

#[derive(Clone, Copy, Debug)]
enum Timeout {
    Gap(Gap),
    Idle(u8),
    /// No source counts, and an event has waited for the watermark.
    Unwatched,
    Hold,
}

impl Stream {
    pub(super) fn new(at: At) -> Self {
        Self { created: at.id.index, ..Self::default() }
    }

    // ---- commands ----

    pub(super) fn configure(&mut self, entry: &mut Entry<'_, '_>, mut changes: StreamOptions) -> Result<(), Refused> {
        let retired = changes.retire.iter().map(|name| self.check_retirement(name)).collect::<Result<Vec<_>, _>>()?;
        if let Some(lag) = changes.lag.filter(|_| entry.rules.is_revised()) {
            if !lag.is_zero() && self.options.declared().count() == retired.len() && changes.sources.is_none() {
                return Err(Refused::LagWithoutSources);
            }
            changes.idle = changes.idle.or(self.options.default_idle(lag));
        }
        let omitted = if entry.rules.is_revised_again() { Refused::OmittedSource } else { Refused::RemovedSource };
        self.options = self.options.with(changes).map_err(|source| omitted(shown(source)))?;
        self.begin(entry);
        retired.into_iter().for_each(|source| self.sources.retire(source));
        self.sources.declare(&self.options.sources, self.clock.now);
        self.sources.trim(0, self.options.share(SKIPPED));
        self.advance(entry, STEPS_PER_ENTRY);
        Ok(())
    }

    /// Returns `Ok(None)` for an event that is rejected as late.
    pub(super) fn add(&mut self, entry: &mut Entry<'_, '_>, new: &NewEvent<'_>) -> Result<Option<Admission>, Refused> {
        let (id, time) = (entry.context.at.id, self.own_time(entry.context.at.time));
        let (ts, origin) = self.check_origin(&new.origin, entry.wall)?;
        // An earlier leader's clock may have been ahead. With the last timestamp that may have been released, the event
        // is released at once and in order.
        let is_stamped = entry.rules.is_revised() && new.origin.ts.is_none();
        let released = self.sources.watermark().saturating_sub(1).max(split(self.buffer.waited_below()).0);
        let (is_behind, ts) = if is_stamped { (ts < released, ts.max(released)) } else { (false, ts) };
        let seen = origin.map_or(Seen::No, |origin| self.sources.seen(origin));
        if seen == Seen::Yes && entry.rules.is_revised_again() {
            self.check_retry(new)?;
        }
        let is_awaited = new.id.is_some_and(|id| self.buffer.is_awaited(id));
        let admission = match (seen, self.options.late) {
            (Seen::Forgotten, _) => return Err(Refused::Forgotten(new.origin.sequence.unwrap_or(0))),
            _ if seen == Seen::Yes || new.id.is_some_and(|id| self.knows(id)) => Some(Admission::Duplicate),
            _ if is_stamped || ts >= self.sources.watermark() => Some(Admission::Accepted),
            (_, late) if is_awaited || late == LatePolicy::Apply => Some(Admission::Late),
            (_, late) => (late == LatePolicy::Side).then_some(Admission::Side),
        };
        let event =
            admission.filter(|admission| *admission != Admission::Duplicate).map(|_| stored(new, (ts, time), entry));
        let (size, unseen) = (event.as_ref().map_or(0, Item::size), origin.filter(|_| seen == Seen::No));
        if size > self.options.share(SIDE) {
            return Err(Refused::TooLarge(size));
        }
        let early = unseen.map_or(0, |origin| self.sources.event_bytes(origin));
        let held = early + if admission == Some(Admission::Side) { 0 } else { size };
        let is_urgent = || is_awaited || origin.is_some_and(|origin| self.sources.is_urgent(origin));
        let is_slot_full = early + size > 0 && !entry.has_room;
        if is_slot_full || !(self.fits(held, HELD_ORDINARY) || (self.fits(held, HELD) && is_urgent())) {
            if let Some(origin) = origin.filter(|_| entry.rules.is_revised()) {
                self.record_backpressure(entry, origin.source);
            }
            return Err(if is_slot_full { Refused::SlotFull } else { Refused::Full });
        }

        self.begin(entry);
        self.received += 1;
        if let Some(origin) = origin {
            self.sources.hear(origin.source, time);
        }
        if let Some(origin) = unseen {
            self.sources.record_event(origin, ts.saturating_sub(self.options.lag), time);
            self.sources.trim(origin.source, self.options.share(SKIPPED));
        }
        match event {
            None => self.rejected += 1,
            Some(mut event) => {
                if admission != Some(Admission::Accepted) {
                    event.blame(Reason::Late);
                }
                if admission == Some(Admission::Side) {
                    self.finish(entry, List::Side, *event, Box::default());
                } else {
                    let key = sort_key(ts, origin, id.index);
                    self.hold(key, origin, event);
                    if is_behind && self.is_revised_again {
                        self.buffer.release_below(key + 1);
                    }
                }
            }
        }
        self.advance(entry, STEPS_PER_ENTRY);
        Ok(admission)
    }

    /// Keeps a source active while it retries an event, which would be late if the watermark went on without it.
    ///
    /// If every held event waits for this very source, only its idleness can drain the buffer, so it is left to time out.
    fn record_backpressure(&mut self, entry: &Entry<'_, '_>, source: u8) {
        let can_drain = self.is_busy() || self.buffer.oldest_aside().is_some() || self.buffer.len() == 0;
        if can_drain || !self.sources.is_at_watermark(source) {
            self.begin(entry);
            self.sources.hear(source, self.clock.now);
        }
    }

    fn hold(&mut self, key: u128, origin: Option<Origin>, mut event: Box<Event>) {
        if let Some((gap, _)) = origin.and_then(|origin| self.sources.gap(origin.source)) {
            event.blame(Reason::Gap(gap));
        }
        event.await_dependencies(|id| {
            self.history.touch(id) == Some(List::Applied) || matches!(self.buffer.find(id), Some((Some(_), _)))
        });
        self.buffer.hold(key, event);
    }

    pub(super) fn heartbeat(&mut self, entry: &mut Entry<'_, '_>, heartbeat: &Heartbeat<'_>) -> Result<(), Refused> {
        let (ts, origin) = self.check_origin(heartbeat, entry.wall)?;
        self.begin(entry);
        if let Some(origin) = origin {
            // Behind a gap in a full buffer it is ignored. As mere activity it would keep a source from going idle
            // whose gap has no record to time out.
            let bytes = self.sources.promise_bytes(origin);
            if bytes == 0 || (entry.has_room && self.fits(bytes, HELD_ORDINARY)) {
                self.sources.hear(origin.source, self.clock.now);
                self.sources.record_promise(origin, ts, self.clock.now);
            }
        } else {
            self.sources.force_watermark(ts);
        }
        self.advance(entry, STEPS_PER_ENTRY);
        Ok(())
    }

    /// Evaluates timeouts, earliest first. Each waits until the stream is at rest, as moving on may cancel it.
    pub(super) fn tick(&mut self, entry: &mut Entry<'_, '_>) {
        self.begin(entry);
        let mut steps = self.advance(entry, STEPS_PER_ENTRY);
        while steps > 0
            && let Some((_, timeout)) = self.next_timeout().filter(|(due, _)| *due <= self.clock.now)
        {
            self.time_out(entry, timeout);
            steps = self.advance(entry, steps - 1);
        }
    }

    fn time_out(&mut self, entry: &mut Entry<'_, '_>, timeout: Timeout) {
        match timeout {
            Timeout::Gap(gap) => {
                let since = self.sources.gap(gap.source).map_or(self.clock.now, |(_, since)| since);
                self.sources.skip(gap);
                self.sources.trim(gap.source, self.options.share(SKIPPED));
                self.finish(entry, List::Side, Event::notice(gap, since), Box::default());
            }
            Timeout::Idle(source) => self.sources.set_idle(source),
            Timeout::Unwatched => {
                let peak = self.buffer.peak_at(LogTime(self.clock.now.0.saturating_sub(self.options.idle)));
                let Some(peak) = peak else { return };
                if self.is_revised_again {
                    // More events with this timestamp may follow, so the watermark must not pass it.
                    self.sources.force_watermark(split(peak).0);
                    self.buffer.release_below(peak.saturating_add(1));
                } else {
                    self.sources.force_watermark(split(peak).0.saturating_add(1));
                }
            }
            Timeout::Hold => match (self.buffer.take_oldest_aside(), self.options.missing) {
                (Some(event), MissingPolicy::Apply) => self.buffer.assign_position(event),
                (Some(event), MissingPolicy::Side) => {
                    self.buffer.forget(&event);
                    self.finish(entry, List::Side, *event, Box::default());
                }
                (None, _) => {}
            },
        }
    }

    /// Executes `write` and publishes the event at `position` atomically, unless that is not the next one.
    pub(super) fn release(&mut self, entry: &mut Entry<'_, '_>, event: (LogIndex, u64), write: &Command<'_>) {
        if self.buffer.ready().next().map(|(position, _)| (self.created, position)) != Some(event) {
            return;
        }
        let Some(event) = self.buffer.take_ready() else { return };
        self.begin(entry);
        let mut answer = Vec::new();
        if event.is_authorized {
            entry.context.write_authorized(write, &mut AnswerSink::into(&mut answer));
        } else {
            entry.context.write(write, &mut AnswerSink::into(&mut answer));
        }
        self.finish(entry, List::Applied, *event, result_of(&answer));
        self.advance(entry, STEPS_PER_ENTRY);
    }

    fn begin(&mut self, entry: &Entry<'_, '_>) {
        if entry.rules.is_revised_again() {
            self.is_revised_again = true;
            self.history.track_forgotten(self.sources.watermark());
        }
        let At { id, time, .. } = entry.context.at;
        let now = self.own_time(time);
        let resumed = if id.epoch == self.clock.epoch { self.clock.resumed } else { now };
        self.clock = Clock { now, epoch: id.epoch, resumed, ..self.clock };
    }

    /// Converts logged time to the stream's own, in which all its times are kept.
    pub(super) fn own_time(&self, time: LogTime) -> LogTime {
        LogTime(time.0.saturating_sub(self.clock.behind))
    }

    /// Keeps its own time where it is while the clock of its group jumps `ns` ahead.
    pub(super) fn delay(&mut self, ns: u64) {
        self.clock.behind = self.clock.behind.saturating_add(ns);
    }

    /// Takes up to `steps` steps that need neither a timeout nor a release entry; returns how many are left.
    fn advance(&mut self, entry: &mut Entry<'_, '_>, mut steps: usize) -> usize {
        while steps > 0 {
            if self.can_publish()
                && let Some(event) = self.buffer.take_ready()
            {
                self.finish(entry, List::Applied, *event, Box::default());
            } else if !(self.sources.advance() || self.buffer.advance(self.sources.watermark())) {
                break;
            }
            steps -= 1;
        }
        self.buffer.pass(self.sources.watermark());
        self.history.trim([APPLIED, SIDE, IDS].map(|parts| self.options.share(parts)));
        steps
    }

    fn finish(&mut self, entry: &mut Entry<'_, '_>, list: List, event: Event, result: Box<[u8]>) {
        self.side += u64::from(list == List::Side && event.payload().is_some());
        if let Some(id) = event.id() {
            entry.context.wake(entry.stream, Some(answers::id_topic(id)));
        }
        self.history.push(list, Finished { event, at: self.clock.now, epoch: self.clock.epoch, result });
    }

    // ---- queries ----

    /// Returns the timestamp and the origin of an event or heartbeat.
    fn check_origin(&self, given: &Heartbeat<'_>, wall: u64) -> Result<(u64, Option<Origin>), Refused> {
        let Options { ahead, until, .. } = &self.options;
        let source = match given.source {
            None if self.options.declared().next().is_none() => None,
            None => return Err(Refused::NoSource),
            Some(name) => Some(self.source_named(name).ok_or_else(|| Refused::UnknownSource(shown(name)))?),
        };
        let (ts, limit) = (given.ts.unwrap_or(wall), wall.saturating_add(*ahead));
        if *until > 0 && ts > *until {
            Err(Refused::TooEarly { ts, limit: *until, option: "UNTIL" })
        } else if ts > limit {
            Err(Refused::TooEarly { ts, limit, option: "AHEAD" })
        } else {
            Ok((ts, source.map(|source| Origin { source, sequence: given.sequence.unwrap_or(0) })))
        }
    }

    fn source_named(&self, name: &[u8]) -> Option<u8> {
        (0..).zip(&self.options.sources).find(|(_, known)| *known == name).map(|(source, _)| source)
    }

    /// Returns the index of a source that can be retired. Its successor's events could have the sort keys of held ones.
    fn check_retirement(&self, name: &[u8]) -> Result<u8, Refused> {
        let source = self.source_named(name).ok_or_else(|| Refused::NothingToRetire(shown(name)))?;
        if self.sources.has_early(source) || self.buffer.has_waiting_of(source) {
            return Err(Refused::BusySource(shown(name)));
        }
        Ok(source)
    }

    /// Checks that an event whose sequence number was seen before may be a retry. One with an id that the stream would
    /// remember is not. A timestamp of the leader's does not show how old a retry is.
    fn check_retry(&self, new: &NewEvent<'_>) -> Result<(), Refused> {
        let sequence = new.origin.sequence.unwrap_or(0);
        let forgotten_below =
            if self.is_revised_again { self.history.forgotten_below() } else { self.sources.watermark() };
        match new.origin.ts {
            _ if new.id.is_none_or(|id| self.knows(id)) => Ok(()),
            Some(ts) if ts < forgotten_below => Ok(()),
            None if forgotten_below > 0 => Err(Refused::MaybeReused(sequence)),
            Some(_) | None => Err(Refused::Reused(sequence)),
        }
    }

    fn knows(&self, id: &[u8]) -> bool {
        self.buffer.find(id).is_some() || self.history.find(id).is_some()
    }

    fn fits(&self, bytes: usize, parts: usize) -> bool {
        bytes == 0 || self.buffer.bytes() + self.sources.early_bytes() + bytes <= self.options.share(parts)
    }

    /// Whether the next ready event has no write, and so needs no entry of its own.
    fn can_publish(&self) -> bool {
        self.buffer.ready().next().is_some_and(|(_, event)| event.write().is_none())
    }

    fn can_advance(&self) -> bool {
        self.can_publish() || self.sources.can_advance() || self.buffer.can_advance(self.sources.watermark())
    }

    fn is_busy(&self) -> bool {
        self.buffer.ready().next().is_some() || self.can_advance()
    }

    fn next_timeout(&self) -> Option<(LogTime, Timeout)> {
        // Logged time pauses while there is no leader. Before feature version 7, a new one also restarts these timeouts.
        let after_with_grace = |since: LogTime, ns: u64, grace_ns| {
            let grace_ns = if self.is_revised_again { ns.min(grace_ns) } else { ns };
            if grace_ns == 0 { since.after(ns) } else { since.after(ns).max(self.clock.resumed.after(grace_ns)) }
        };
        let after = |since, ns| after_with_grace(since, ns, RECONNECT_NS);
        let sources = self.sources.awaited().map(|(source, gap, since)| match gap {
            Some(gap) => (after(since, self.options.gap), Timeout::Gap(gap)),
            None => (after(since, self.options.idle), Timeout::Idle(source)),
        });
        let unwatched = self.buffer.oldest_queued().filter(|_| !self.sources.is_any_counting());
        let unwatched = unwatched.map(|since| (after_with_grace(since, self.options.idle, 0), Timeout::Unwatched));
        let hold = self.buffer.oldest_aside().map(|since| (since.after(self.options.hold), Timeout::Hold));
        sources.chain(unwatched).chain(hold).min_by_key(|(due, _)| *due)
    }

    /// Returns when the leader must append an entry. Work that is left is due as of the last entry, so busy streams
    /// take turns.
    pub(super) fn due(&self) -> Option<LogTime> {
        let due = if self.is_busy() { Some(self.clock.now) } else { self.next_timeout().map(|(due, _)| due) };
        due.map(|due| due.after(self.clock.behind))
    }

    /// Iterates over the entries that are due at `time`.
    pub(super) fn due_entries<'a>(&'a self, name: &'a [u8], time: LogTime) -> impl Iterator<Item = Encoded> {
        let needs_tick = self.can_advance() || self.next_timeout().is_some_and(|(due, _)| due <= self.own_time(time));
        let ready = self.buffer.ready().take(STEPS_PER_ENTRY);
        let releases =
            ready.filter_map(|(position, event)| Some(command::release(name, self.created, position, &event.write()?)));
        needs_tick.then(|| command::tick(name)).into_iter().chain(releases)
    }

    pub(super) fn counts(&self) -> EventCounts {
        let Self { received, side, rejected, .. } = *self;
        EventCounts {
            received,
            applied: self.history.list(List::Applied).last(),
            side,
            rejected,
            held: self.buffer.len() as u64,
        }
    }

    /// Returns the memory that counts against the stream's limit.
    pub(super) fn bytes(&self) -> usize {
        self.buffer.bytes() + self.history.bytes() + self.sources.early_bytes() + self.sources.skipped_bytes()
    }

    pub(super) fn created(&self) -> LogIndex {
        self.created
    }

    pub(super) fn options(&self) -> &Options {
        &self.options
    }

    pub(super) fn sources(&self) -> &Sources {
        &self.sources
    }

    pub(super) fn buffer(&self) -> &Buffer {
        &self.buffer
    }

    pub(super) fn history(&self) -> &History {
        &self.history
    }

    // ---- snapshots ----

    pub(super) fn ledgers(&self) -> [&dyn AnyLedger; LEDGERS] {
        let ([a, b], [c, d, e], [f, g, h]) = (self.sources.ledgers(), self.buffer.ledgers(), self.history.ledgers());
        [a, b, c, d, e, f, g, h]
    }

    pub(super) fn ledgers_mut(&mut self) -> [&mut dyn AnyLedger; LEDGERS] {
        let ([a, b], [c, d, e], [f, g, h]) =
            (self.sources.ledgers_mut(), self.buffer.ledgers_mut(), self.history.ledgers_mut());
        [a, b, c, d, e, f, g, h]
    }

    pub(super) fn discard(mut self, garbage: &mut Garbage) {
        let ledgers = self.ledgers_mut().map(AnyLedger::discard);
        let indexes = self.buffer.discard_indexes().into_iter().chain([self.history.discard_index()]);
        indexes.chain(ledgers).for_each(|collection| garbage.push(collection));
    }

    /// Writes everything but the ledgers.
    pub(super) fn encode_head(&self, out: &mut Vec<u8>) {
        let (Self { created, received, side, rejected, .. }, Clock { now, epoch, resumed, behind }) =
            (self, self.clock);
        let source_count = self.options.sources.len() as u64 | if self.is_revised_again { REVISED_AGAIN } else { 0 };
        push_numbers(out, &[created.0, now.0, epoch.0, resumed.0, *received, *side, *rejected, source_count, behind]);
        if self.is_revised_again {
            let (ts, tie) = split(self.buffer.waited_below());
            push_numbers(out, &[ts, tie, self.history.forgotten_below()]);
        }
        self.sources.encode_head(out);
        self.buffer.encode_head(out);
        self.history.encode_head(out);
        self.options.encode(out);
    }

    /// Writes the head and each ledger as an item.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let mut part = Vec::new();
        self.encode_head(&mut part);
        push_item(out, &part);
        for ledger in self.ledgers() {
            part.clear();
            ledger.encode(&mut part);
            push_item(out, &part);
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let [head, ledgers @ ..]: [&[u8]; LEDGERS + 1] =
            items(bytes).take(LEDGERS + 2).collect::<Vec<_>>().try_into().ok()?;
        let mut stream = Self::default();
        for (ledger, mut rest) in (0..).zip(ledgers) {
            while !rest.is_empty() {
                let (key, item) = rest.split_first_chunk()?;
                let (fields, next) = Fields::split(item)?;
                stream.install_item((ledger, u128::from_le_bytes(*key)), Some(fields))?;
                rest = next;
            }
        }
        stream.with_head(head)
    }

    /// Writes or removes an item of a stream that has no head yet. `None` if it is malformed.
    pub(super) fn install_item(&mut self, (ledger, key): (u8, u128), fields: Option<Fields<'_>>) -> Option<()> {
        match ledger {
            _ if usize::from(ledger) >= LEDGERS => None,
            ..BUFFER_LEDGER => self.sources.install_item(ledger, key, fields),
            BUFFER_LEDGER..HISTORY_LEDGER => self.buffer.install_item(ledger - BUFFER_LEDGER, key, fields),
            HISTORY_LEDGER.. => self.history.install_item(ledger - HISTORY_LEDGER, key, fields),
        }
    }

    /// Corrects the result of a write that ran before its key was installed; returns whether that changed anything.
    pub(super) fn correct_item(&mut self, (ledger, key): (u8, u128), fields: Fields<'_>) -> bool {
        ledger == HISTORY_LEDGER && self.history.correct_result(key, fields)
    }

    /// Returns the entry that created the stream with this head.
    pub(super) fn created_in(head: &[u8]) -> Option<LogIndex> {
        numbers(head).map(|([created], _)| LogIndex(created))
    }

    /// Completes the installed items with the head. `None` if that is malformed or contradicts them.
    pub(super) fn with_head(mut self, head: &[u8]) -> Option<Self> {
        let ([created, now, epoch, resumed, received, side, rejected, packed, behind], mut head) = numbers(head)?;
        let (is_revised_again, source_count) = (packed & REVISED_AGAIN != 0, packed & !REVISED_AGAIN);
        if is_revised_again {
            let ([ts, tie, forgotten_below], rest) = numbers(head)?;
            self.buffer.release_below(join(ts, tie));
            self.history.track_forgotten(forgotten_below);
            head = rest;
        }
        let (sources, head) = self.sources.with_head(usize::try_from(source_count).ok()?, head)?;
        let (mut buffer, head) = self.buffer.with_head(head)?;
        let (history, head) = self.history.with_head(head)?;
        let options = Options::decode(head)?;
        buffer.pass(sources.watermark());
        let clock = Clock { now: LogTime(now), epoch: Epoch(epoch), resumed: LogTime(resumed), behind };
        let created = LogIndex(created);
        let stream =
            Self { created, is_revised_again, options, clock, sources, buffer, history, received, side, rejected };
        let is_valid = stream.options.sources.len() as u64 == source_count
            && created.0.max(received) < 1 << 62
            && split(stream.buffer.waited_below()).0 <= stream.sources.watermark();
        (is_valid && stream.counts().is_balanced()).then_some(stream)
    }
}

fn stored(new: &NewEvent<'_>, times: (u64, LogTime), entry: &Entry<'_, '_>) -> Box<Event> {
    let mut write = Vec::new();
    new.write.inspect(|command| command.encode_into(&mut write));
    let mut event =
        Event::new(times, [new.id.unwrap_or_default(), new.payload, &write], new.dependencies.iter().copied());
    event.is_authorized = entry.rules.is_revised_again();
    event
}
