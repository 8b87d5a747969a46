//! Sends commands one at a time per slot, and retries each until its outcome is known.
//!
//! Deduplication keeps one number per slot, so a command must not overtake an earlier one of its slot.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use quorate_engine::ids::Slot;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::source;
use quorate_engine::time::Instant;

use super::{RETRY_PAUSE, marks};
use crate::client::polling::Client;
use crate::client::{Outcome, Submission, SubmitError};
use crate::protocol::wire::{Level, RefusalCode};

pub(super) struct Lanes<T> {
    client: Client,
    /// The first job of each slot is ready, in flight or paused.
    jobs: HashMap<Slot, VecDeque<Job<T>>>,
    ready: VecDeque<Slot>,
    in_flight: HashMap<u64, Slot>,
    /// Ordered by the time of the next attempt.
    paused: VecDeque<(Instant, Slot)>,
    stalls: HashMap<Slot, Stall>,
}

pub(super) struct Job<T> {
    pub(super) owner: T,
    pub(super) level: Level,
    pub(super) command: Vec<u8>,
    /// A [`marks::probe`] to send first, and the command to send instead if its id is known.
    pub(super) unless: Option<(Vec<u8>, Vec<u8>)>,
}

/// How a job ended.
pub(super) enum Verdict {
    Written,
    Duplicate,
    Refused(String),
    /// The cluster does not offer the acknowledgement level.
    Unsupported(String),
}

/// A job that is being retried.
pub(super) struct Stall {
    pub(super) since: Instant,
    pub(super) why: String,
    /// The cluster works, but the key is leased.
    pub(super) is_lease: bool,
}

impl<T> Lanes<T> {
    pub(super) fn new(mut client: Client) -> Self {
        client.report_sink_refusals();
        let (jobs, ready, in_flight, paused, stalls) = Default::default();
        Self { client, jobs, ready, in_flight, paused, stalls }
    }

    pub(super) fn push(&mut self, slot: Slot, job: Job<T>) {
        let jobs = self.jobs.entry(slot).or_default();
        jobs.push_back(job);
        if jobs.len() == 1 {
            self.ready.push_back(slot);
        }
    }

    /// Sends what is due and returns the jobs that have ended.
    pub(super) fn poll(&mut self, now: Instant) -> Vec<(T, Verdict)> {
        let mut results = Vec::new();
        while let Some((_, slot)) = self.paused.pop_front_if(|(at, _)| *at <= now) {
            self.ready.push_back(slot);
        }
        while let Some(&slot) = self.ready.front() {
            let job = &self.jobs[&slot][0];
            let (bytes, level) =
                job.unless.as_ref().map_or((&job.command, job.level), |(probe, _)| (probe, Level::Commit));
            let command = Command::decode(bytes).expect("it was encoded here");
            match self.client.submit_with(&Submission { level, ..Submission::new(command) }) {
                Ok(ticket) => _ = self.in_flight.insert(ticket.0, slot),
                Err(SubmitError::Full { .. }) => break,
                Err(error) => results.push((slot, Ok(Verdict::Refused(error.to_string())))),
            }
            self.ready.pop_front();
        }
        self.client.poll(|completion| {
            results
                .extend(self.in_flight.remove(&completion.ticket.0).map(|slot| (slot, judge(completion.outcome, now))));
        });
        let mut ended = Vec::new();
        for (slot, result) in results {
            match result {
                Ok(verdict) => ended.extend(self.advance(slot, verdict)),
                Err(stall) => {
                    let earlier = self.stalls.get(&slot).filter(|earlier| earlier.is_lease == stall.is_lease);
                    self.stalls.insert(slot, Stall { since: earlier.map_or(now, |earlier| earlier.since), ..stall });
                    self.paused.push_back((now.saturating_add(RETRY_PAUSE), slot));
                }
            }
        }
        ended
    }

    pub(super) fn wait(&self, timeout: Duration) {
        self.client.wait(timeout);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    pub(super) fn stalls(&self) -> impl Iterator<Item = &Stall> {
        self.stalls.values()
    }

    fn advance(&mut self, slot: Slot, verdict: Verdict) -> Option<(T, Verdict)> {
        self.stalls.remove(&slot);
        let jobs = self.jobs.get_mut(&slot)?;
        let ended = match (jobs[0].unless.take(), verdict) {
            (Some((_, instead)), Verdict::Duplicate) => {
                jobs[0].command = instead;
                None
            }
            (Some(_), Verdict::Refused(why)) if marks::is_fenced(why.as_bytes()) => None,
            (_, verdict) => jobs.pop_front().map(|job| (job.owner, verdict)),
        };
        if jobs.is_empty() {
            self.jobs.remove(&slot);
        } else {
            self.ready.push_back(slot);
        }
        ended
    }
}

fn judge(outcome: Outcome<'_>, since: Instant) -> Result<Verdict, Stall> {
    let retry = |why| Err(Stall { since, why, is_lease: false });
    match outcome {
        Outcome::Done { answer: Answer::Error(text), .. } => {
            let why = String::from_utf8_lossy(text).into_owned();
            // Only a probe carries a token, and for it FENCED is an answer.
            if source::is_passing(text) && !marks::is_fenced(text) {
                return Err(Stall { since, why, is_lease: !text.starts_with(b"OVERLOAD") });
            }
            Ok(Verdict::Refused(why))
        }
        // Nil is the answer to SET NX on an existing key.
        Outcome::Done { answer, .. } if marks::is_duplicate(answer) || answer == Answer::Nil => Ok(Verdict::Duplicate),
        Outcome::Done { .. } | Outcome::Accepted { .. } | Outcome::Status { .. } => Ok(Verdict::Written),
        Outcome::Refused(refused) => match refused.code {
            // The message is kept until the user is given the right.
            _ if refused.text.starts_with("NOPERM") => retry(refused.text.to_owned()),
            RefusalCode::NotBuilt => Ok(Verdict::Unsupported(refused.text.to_owned())),
            RefusalCode::TooLarge | RefusalCode::CrossSlot => Ok(Verdict::Refused(refused.text.to_owned())),
            _ if refused.text.starts_with("SINKREFUSED") => Ok(Verdict::Refused(refused.text.to_owned())),
            _ => retry(refused.text.to_owned()),
        },
        Outcome::Unknown(cause) => retry(cause.to_string()),
    }
}
