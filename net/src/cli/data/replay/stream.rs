//! `quorate replay --stream`: sends each row as an event of a delay buffer.
//!
//! With `--source` the rows are numbered, so the stream restores their order after a retry and drops duplicates. Heartbeats
//! keep the source active, and the first error ends the replay, so that a corrected file keeps its numbering. An event whose
//! outcome is unknown is sent again if it has a number or an id, and reported otherwise.
//!
//! # Bounds
//! The client's window bounds the events in flight. No row is read while one waits for a retry.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::time::Duration;

use clap::Args;
use quorate_client::clock;
use quorate_client::wire::RefusalCode;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::events::reply::Admission;
use quorate_engine::machine::events::{Heartbeat, InvalidEvent, NewEvent};
use quorate_engine::machine::extension::Encoded;
use quorate_engine::time::Instant;

use super::sender::{Finished, Flow, Watcher, shown};
use super::tally::Tally;
use crate::cli::data::replay_options::{Replay, ReplayOptions};
use crate::cli::{Exit, Failure};
use crate::client::polling::Client;
use crate::client::{Outcome, SubmitError, Ticket};
use crate::connectors::feed::{Feed, FeedError, Pacer, Row, Speed};

/// Stands for a line in the heartbeat after the last row.
const END: u64 = u64::MAX;
const RETRY_AFTER: Duration = Duration::from_millis(5);
const HEARTBEAT_EVERY: Duration = Duration::from_millis(20);
/// The replay ends when events have been outstanding for so long without a final answer.
const GIVE_UP_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(super) struct StreamFlags {
    /// Add each row to this delay buffer as an event, stamped with --time. One --key is then written on release
    #[arg(long, value_name = "NAME")]
    stream: Option<String>,
    /// The stream's source that this file is. Rows are numbered from 1, so replaying the file again adds nothing
    #[arg(long, value_name = "NAME", requires = "stream")]
    source: Option<String>,
    /// Payload of each event [default: the whole row]
    #[arg(long, value_name = "TEMPLATE", requires = "stream")]
    payload: Option<String>,
    /// Id of each event; a row with an empty one has none
    #[arg(long, value_name = "TEMPLATE", requires = "stream")]
    id: Option<String>,
    /// Id of an event that must be released first, unless empty. Repeat for several
    #[arg(long, value_name = "TEMPLATE", requires = "stream")]
    after: Vec<String>,
}

impl StreamFlags {
    pub(super) fn is_given(&self) -> bool {
        self.stream.is_some()
    }

    pub(super) fn description(&self) -> Option<String> {
        self.stream.as_ref().map(|stream| format!("events of stream {}; time from each row", shown(stream.as_bytes())))
    }

    /// Opens the file. The writes of each row end with its payload, id and dependencies.
    pub(super) fn open(&self, options: &ReplayOptions, path: &Path, speed: Speed) -> Result<Replay, Failure> {
        let usage = |text| Err(Failure::new(Exit::Usage, anyhow::anyhow!("{text}")));
        if options.key_count() > 1 {
            return usage("an event has at most one write; give one --key with --stream");
        }
        let replay = options.open_with(path, speed, &self.fields().collect::<Vec<_>>(), &[])?;
        if replay.reader.mapping().has_time() {
            Ok(replay)
        } else {
            usage("--stream needs each row's time; name its column with --time")
        }
    }

    fn fields(&self) -> impl Iterator<Item = &str> {
        let payload = self.payload.as_deref().unwrap_or("{@row}");
        std::iter::once(payload).chain(self.id.iter().chain(&self.after).map(String::as_str))
    }

    /// Returns a heartbeat of the source, if there is one.
    fn heartbeat(&self, ts: u64, sequence: Option<u64>) -> Option<Encoded> {
        Heartbeat::at(ts)
            .source(self.source.as_ref()?.as_bytes(), sequence)
            .build(self.stream.as_ref()?.as_bytes())
            .ok()
    }

    /// Returns the event of a row, and whether it is safe to send twice.
    fn event(&self, row: &Row, sequence: u64) -> Result<(Encoded, bool), InvalidEvent> {
        let (write, fields) = row.writes().split_at(row.writes().len() - self.fields().count());
        let (id, dependencies) = fields[1..].split_at(usize::from(self.id.is_some()));
        let ts = row.time_ns.and_then(|ns| u64::try_from(ns).ok()).ok_or(InvalidEvent::TIMESTAMP)?;
        let mut event = NewEvent::new(&fields[0].value).at(ts);
        if let Some(source) = &self.source {
            event = event.source(source.as_bytes(), Some(sequence));
        }
        event.id = id.first().map(|id| id.value.trim_ascii()).filter(|id| !id.is_empty());
        event.dependencies = dependencies.iter().map(|id| id.value.trim_ascii()).filter(|id| !id.is_empty()).collect();
        event.write = write.first().map(|write| Command { value: &write.value, ..Command::new(Op::Set, &write.key) });
        let command = event.build(self.stream.as_deref().unwrap_or_default().as_bytes())?;
        Ok((command, self.source.is_some() || event.id.is_some()))
    }
}

pub(super) struct StreamSender<'a> {
    client: Client,
    flags: &'a StreamFlags,
    sequence: u64,
    /// The greatest timestamp sent.
    last_ts: u64,
    heartbeat_at: Instant,
    ledger: Ledger,
}

struct Ledger {
    /// Not submitted yet, or to be retried, by line.
    queued: BTreeMap<u64, Flight>,
    in_flight: HashMap<Ticket, Flight>,
    /// Of the last final answer, or the last moment with nothing outstanding.
    progress_at: Instant,
    /// The reason for the last retry.
    last_refusal: Option<String>,
    /// Events answered `LATE`, `SIDE` and `DUPLICATE`.
    unusual: [u64; 3],
    tally: Tally,
}

struct Flight {
    line: u64,
    command: Encoded,
    is_idempotent: bool,
    /// Whether an earlier attempt may have been applied.
    is_uncertain: bool,
    due: Instant,
    send_at: Instant,
}

impl Flight {
    /// Adds an event that was due, and will not be acknowledged, to the latencies.
    fn record_failure(&self, tally: &mut Tally, now: Instant) {
        if self.line != END && self.due <= now {
            tally.record_failed_wait(self.due, now);
        }
    }
}

impl<'a> StreamSender<'a> {
    pub(super) fn new(client: Client, flags: &'a StreamFlags) -> Self {
        let (now, queued, in_flight) = (clock::now(), BTreeMap::new(), HashMap::new());
        let ledger =
            Ledger { queued, in_flight, progress_at: now, last_refusal: None, unusual: [0; 3], tally: Tally::new(now) };
        Self { client, flags, sequence: 0, last_ts: 0, heartbeat_at: now, ledger }
    }

    /// Sends all rows and waits for their outcomes.
    pub(super) fn run(
        &mut self,
        feed: &mut dyn Feed,
        speed: Speed,
        watcher: &mut dyn Watcher,
    ) -> Result<Finished, Failure> {
        let (started, mut pacer, mut row, mut finished) = (clock::now(), Pacer::new(speed), Row::default(), None);
        loop {
            self.client.poll(|completion| self.ledger.complete(completion.ticket, &completion.outcome));
            let now = clock::now();
            if watcher.tick(now, &mut self.ledger.tally, self.ledger.in_flight.len())? == Flow::Finish {
                for flight in std::mem::take(&mut self.ledger.queued).into_values() {
                    flight.record_failure(&mut self.ledger.tally, now);
                }
                finished = Some(Finished::Stopped);
            }
            self.keep_active(now);
            while self.submit_queued(now) && finished.is_none() && feed.wait_until_ready(Duration::ZERO) {
                match if self.has_failed() { Ok(false) } else { feed.read(&mut row) } {
                    Ok(true) => self.queue(
                        &row,
                        if speed == Speed::Max { now } else { started.saturating_add(pacer.due(row.time_ns)) },
                    ),
                    Ok(false) => {
                        self.queue_last_heartbeat(now);
                        finished = Some(Finished::AllRows);
                    }
                    Err(error) => {
                        self.ledger.tally.record_error(|| error.to_string());
                        finished = (!matches!(error, FeedError::Row { .. })).then_some(Finished::AllRows);
                    }
                }
            }
            let next = self.ledger.queued.values().next();
            if self.ledger.in_flight.is_empty() && next.is_none_or(|flight| flight.due > now) {
                if let Some(finished) = finished.take_if(|_| next.is_none()) {
                    return Ok(finished);
                }
                self.ledger.progress_at = now;
            } else if now.since(self.ledger.progress_at) > GIVE_UP_AFTER {
                for flight in self.ledger.queued.values().chain(self.ledger.in_flight.values()) {
                    flight.record_failure(&mut self.ledger.tally, now);
                }
                return self.give_up();
            }
            let until_next = next.map(|flight| flight.send_at.since(now)).filter(|wait| !wait.is_zero());
            self.client.wait(until_next.map_or(RETRY_AFTER, |wait| wait.min(10 * RETRY_AFTER)));
        }
    }

    fn has_failed(&self) -> bool {
        self.flags.source.is_some() && self.ledger.tally.errors > 0
    }

    /// Keeps the source from going idle while rows wait, which would make the following ones late.
    fn keep_active(&mut self, now: Instant) {
        if now >= self.heartbeat_at
            && let Some(heartbeat) = self.flags.heartbeat(0, None)
        {
            self.heartbeat_at = now.saturating_add(HEARTBEAT_EVERY);
            // With a full window, the events in flight are activity enough.
            let _ = self.client.submit(&heartbeat.command());
        }
    }

    /// Releases the last events of a complete file without waiting for `IDLE`.
    fn queue_last_heartbeat(&mut self, now: Instant) {
        let heartbeat = self.flags.heartbeat(self.last_ts + 1, Some(self.sequence));
        if let Some(command) = heartbeat.filter(|_| self.sequence > 0 && !self.has_failed()) {
            let flight =
                Flight { line: END, command, is_idempotent: true, is_uncertain: false, due: now, send_at: now };
            self.ledger.queued.insert(END, flight);
        }
    }

    fn queue(&mut self, row: &Row, due: Instant) {
        let (line, tally) = (row.number, &mut self.ledger.tally);
        tally.rows += 1;
        match self.flags.event(row, self.sequence + 1) {
            Ok((command, is_idempotent)) => {
                self.sequence += 1;
                self.last_ts = self.last_ts.max(row.time_ns.unwrap_or(0).unsigned_abs());
                tally.writes += 1;
                self.ledger
                    .queued
                    .insert(line, Flight { line, command, is_idempotent, is_uncertain: false, due, send_at: due });
            }
            Err(error) => tally.record_error(|| format!("row {line}: {error}")),
        }
    }

    /// Submits queued events in file order; returns whether none is left.
    fn submit_queued(&mut self, now: Instant) -> bool {
        while let Some(first) = self.ledger.queued.first_entry().filter(|first| first.get().send_at <= now) {
            // The stream ignores the last heartbeat unless it has every event, and one in flight may yet be refused.
            if *first.key() == END && !self.ledger.in_flight.is_empty() {
                break;
            }
            match self.client.submit(&first.get().command.command()) {
                Ok(ticket) => drop(self.ledger.in_flight.insert(ticket, first.remove())),
                Err(SubmitError::Full { .. }) => break,
                Err(error) => {
                    let line = first.remove().line;
                    self.ledger.tally.record_error(|| format!("row {line}: {error}"));
                }
            }
        }
        self.ledger.queued.is_empty()
    }

    fn give_up(&self) -> Result<Finished, Failure> {
        if !self.client.is_connected() {
            return Ok(Finished::Unreachable(self.client.last_error().map_or_else(String::new, ToString::to_string)));
        }
        let (count, cause) =
            (self.ledger.tally.acknowledged, self.ledger.last_refusal.as_deref().unwrap_or("no answer"));
        let error =
            anyhow::anyhow!("stopped after {count} events, as none was accepted for {GIVE_UP_AFTER:?}: {cause}");
        Err(Failure::new(Exit::Failed, error))
    }

    pub(super) fn tally(&self) -> &Tally {
        &self.ledger.tally
    }

    /// Describes the events that the stream took, but not in order.
    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        let texts = [
            "were late and released out of order; use --source and raise the stream's LAG",
            "were late and put on the side list; see EVENT.LATE",
            "were duplicates and ignored; a different file needs its own --source and ids",
        ];
        let stopped = "stopped at the first error; correct it and replay the file again, which skips what was added";
        self.ledger
            .unusual
            .into_iter()
            .zip(texts)
            .filter(|(count, _)| *count > 0)
            .map(|(count, text)| format!("{count} events {text}"))
            .chain(self.has_failed().then(|| stopped.to_owned()))
    }
}

impl Ledger {
    fn complete(&mut self, ticket: Ticket, outcome: &Outcome<'_>) {
        let Some(mut flight) = self.in_flight.remove(&ticket) else { return };
        let (now, line) = (clock::now(), flight.line);
        let (text, can_retry) = match outcome {
            Outcome::Done { .. } if line == END => return,
            Outcome::Done { answer: Answer::Word(word), .. } => {
                let unusual =
                    [Admission::Late, Admission::Side, Admission::Duplicate].into_iter().zip(&mut self.unusual);
                for (admission, count) in unusual.filter(|(admission, _)| admission.word().as_bytes() == *word) {
                    *count += u64::from(admission != Admission::Duplicate || !flight.is_uncertain);
                }
                self.tally.record_acknowledged(flight.due, now);
                self.tally.rows_acknowledged += 1;
                self.progress_at = now;
                return;
            }
            Outcome::Done { answer: Answer::Error(text), .. } => {
                self.tally.overloads += u64::from(text.starts_with(b"OVERLOAD"));
                (String::from_utf8_lossy(text).into_owned(), text.starts_with(b"OVERLOAD"))
            }
            Outcome::Refused(by) => {
                let transient =
                    [RefusalCode::NotLeader, RefusalCode::NoQuorum, RefusalCode::Overload, RefusalCode::Timeout];
                (by.text.to_owned(), transient.contains(&by.code))
            }
            Outcome::Unknown(cause) if !flight.is_idempotent => {
                flight.record_failure(&mut self.tally, now);
                return self.tally.record_unknown(|| format!("row {line}: outcome unknown: {cause}"));
            }
            Outcome::Unknown(cause) => {
                flight.is_uncertain = true;
                (cause.to_string(), true)
            }
            other => (format!("unexpected reply {other:?}"), false),
        };
        if can_retry {
            self.last_refusal = Some(text);
            self.queued.insert(line, Flight { send_at: now.saturating_add(RETRY_AFTER), ..flight });
        } else {
            flight.record_failure(&mut self.tally, now);
            self.tally.record_error(|| format!("row {line}: {text}"));
            self.progress_at = now;
        }
    }
}
