//! Sends requests one at a time per slot, and retries each until its outcome is known, if that is safe.
//!
//! Deduplication keeps one number per slot, so a command must not overtake an earlier one of its slot. A request is one
//! command, or one of the [`batches`] of a busy slot.

mod batches;

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use quorate_client::wire::{Level, RefusalCode};
use quorate_engine::ids::Slot;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::{floor, source};
use quorate_engine::serving::Unwritable;
use quorate_engine::time::Instant;

use super::{RETRY_PAUSE, marks};
use crate::client::polling::Client;
use crate::client::wording::reword;
use crate::client::{Outcome, Submission, SubmitError};
use batches::Batches;

pub(crate) struct Lanes<T> {
    client: Client,
    when_denied: WhenDenied,
    /// Whether the client had no room for the first ready job.
    is_full: bool,
    /// The first job of each slot is ready, in flight or paused.
    jobs: HashMap<Slot, VecDeque<Job<T>>>,
    batches: Batches,
    ready: VecDeque<Slot>,
    in_flight: HashMap<u64, Slot>,
    /// Ordered by the time of the next attempt.
    paused: VecDeque<(Instant, Slot)>,
    stalls: HashMap<Slot, Stall>,
}

pub(crate) struct Job<T> {
    pub(crate) owner: T,
    pub(crate) level: Level,
    pub(crate) command: Vec<u8>,
    /// A [`marks::probe`] to send first, and the command to send instead if its id is known.
    pub(crate) unless: Option<(Vec<u8>, Vec<u8>)>,
    /// Whether it may be sent again when its outcome is unknown.
    pub(crate) is_repeatable: bool,
}

/// What becomes of a write to a key that is leased, that the user may not write, or whose table map is refused.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WhenDenied {
    Wait,
    /// Also waits for a state machine, stream or consumer group that does not exist yet.
    WaitForSetup,
    Refuse,
}

/// How a job ended.
pub(crate) enum Verdict {
    Written,
    Duplicate,
    Refused(String),
    /// The cluster does not offer the acknowledgement level or the command.
    Unsupported(String),
    /// It may have been applied, and is not repeatable.
    Unknown(String),
}

impl Verdict {
    fn unknown(cause: &str) -> Self {
        Self::Unknown(format!("outcome unknown: {cause}; not retried, as it could be applied twice"))
    }

    /// Corrects the verdict on a retry. A refusal that looks curable uses up the write's number if it comes from the application's
    /// code, or below feature version 7.
    fn after(self, stall: Option<&Stall>) -> Self {
        let has_failed = matches!(&self, Self::Refused(why) if why == source::FAILED);
        let is_used_up = has_failed || matches!(self, Self::Duplicate);
        match stall {
            Some(stall) if stall.may_use_number && is_used_up => Self::Refused(stall.why.clone()),
            _ => self,
        }
    }
}

/// A job that is being retried.
pub(crate) struct Stall {
    pub(crate) since: Instant,
    pub(crate) why: String,
    /// The cluster works, but the key is leased.
    pub(crate) is_lease: bool,
    may_use_number: bool,
}

impl Stall {
    fn new(since: Instant, why: String) -> Self {
        Self { since, why, is_lease: false, may_use_number: false }
    }
}

impl<T> Lanes<T> {
    pub(crate) fn new(mut client: Client, when_denied: WhenDenied) -> Self {
        client.report_sink_refusals();
        let (jobs, batches, ready, in_flight, paused, stalls) = Default::default();
        Self { client, when_denied, is_full: false, jobs, batches, ready, in_flight, paused, stalls }
    }

    pub(crate) fn push(&mut self, slot: Slot, job: Job<T>) {
        let jobs = self.jobs.entry(slot).or_default();
        jobs.push_back(job);
        if jobs.len() == 1 {
            self.ready.push_back(slot);
        }
    }

    /// Sends what is due and returns the jobs that have ended.
    pub(crate) fn poll(&mut self, now: Instant) -> Vec<(T, Verdict)> {
        let mut results = Vec::new();
        while let Some((_, slot)) = self.paused.pop_front_if(|(at, _)| *at <= now) {
            self.ready.push_back(slot);
        }
        while let Some(&slot) = self.ready.front() {
            let jobs = &self.jobs[&slot];
            let batch = self.batches.request(slot, jobs.iter().map_while(Job::plain_command), now);
            let (bytes, level) = match (batch, &jobs[0].unless) {
                (Some(batch), _) => (batch, Level::Commit),
                (None, Some((probe, _))) => (probe.as_slice(), Level::Commit),
                (None, None) => (jobs[0].command.as_slice(), jobs[0].level),
            };
            let command = Command::decode(bytes).expect("it was encoded here");
            let submitted = self.client.submit_with(&Submission { level, ..Submission::new(command) });
            match submitted {
                Ok(ticket) => _ = self.in_flight.insert(ticket.0, slot),
                Err(SubmitError::Full { .. }) => break,
                Err(_) if self.batches.try_split(slot) => results.push((slot, Ok(Vec::new()))),
                Err(error) => results.push((slot, Ok(vec![Verdict::Refused(error.to_string())]))),
            }
            self.ready.pop_front();
        }
        self.is_full = !self.ready.is_empty();
        self.client.poll(|completion| {
            let Some(slot) = self.in_flight.remove(&completion.ticket.0) else { return };
            self.is_full = false;
            let result = match self.batches.judge(slot, completion.outcome) {
                Some(result) => result.map_err(|why| Stall::new(now, why)),
                None => {
                    let result = self.jobs[&slot][0].judge(completion.outcome, self.when_denied, now);
                    result.map(|verdict| vec![verdict.after(self.stalls.get(&slot))])
                }
            };
            results.push((slot, result));
        });
        let mut ended = Vec::new();
        for (slot, result) in results {
            match result {
                Ok(verdicts) => self.advance(slot, verdicts, &mut ended),
                Err(stall) => {
                    let earlier = self.stalls.get(&slot).filter(|earlier| earlier.is_lease == stall.is_lease);
                    self.stalls.insert(slot, Stall { since: earlier.map_or(now, |earlier| earlier.since), ..stall });
                    self.paused.push_back((now.saturating_add(RETRY_PAUSE), slot));
                }
            }
        }
        ended
    }

    /// Waits for an outcome, unless there is something to send.
    pub(crate) fn wait(&self, timeout: Duration) {
        if self.ready.is_empty() || self.is_full {
            self.client.wait(timeout);
        }
    }

    pub(crate) fn overload_count(&self) -> u64 {
        self.client.overload_count()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    pub(crate) fn is_busy(&self, slot: Slot) -> bool {
        self.jobs.contains_key(&slot)
    }

    pub(crate) fn stalls(&self) -> impl Iterator<Item = &Stall> {
        self.stalls.values()
    }

    /// Applies the verdicts on a slot's first jobs, and makes the next one ready.
    fn advance(&mut self, slot: Slot, verdicts: Vec<Verdict>, ended: &mut Vec<(T, Verdict)>) {
        let Some(jobs) = self.jobs.get_mut(&slot) else { return };
        for verdict in verdicts {
            self.stalls.remove(&slot);
            match (jobs[0].unless.take(), verdict) {
                (Some((_, instead)), Verdict::Duplicate) => jobs[0].command = instead,
                (Some(_), Verdict::Refused(why)) if marks::is_fenced(why.as_bytes()) => {}
                (_, verdict) => {
                    self.batches.record_ended(slot);
                    ended.extend(jobs.pop_front().map(|job| (job.owner, verdict)));
                }
            }
        }
        if jobs.is_empty() {
            self.jobs.remove(&slot);
        } else {
            self.ready.push_back(slot);
        }
    }
}

impl<T> Job<T> {
    /// Returns the command, unless it needs a probe or a level that a batch does not have.
    fn plain_command(&self) -> Option<&[u8]> {
        (self.unless.is_none() && self.level == Level::Commit).then_some(self.command.as_slice())
    }

    fn judge(&self, outcome: Outcome<'_>, when_denied: WhenDenied, since: Instant) -> Result<Verdict, Stall> {
        let retry = |why| Err(Stall::new(since, why));
        let (waits, waits_for_setup) = (when_denied != WhenDenied::Refuse, when_denied == WhenDenied::WaitForSetup);
        match outcome {
            Outcome::Done { answer: Answer::Error(text), .. } => {
                let (why, is_lease) =
                    (String::from_utf8_lossy(&reword(text)).into_owned(), !text.starts_with(b"OVERLOAD"));
                // FENCED is the answer to a probe, and a stale token stays stale.
                if source::is_passing(text) && !marks::is_fenced(text) && (waits || !is_lease) {
                    return Err(Stall { is_lease, ..Stall::new(since, why) });
                } else if waits_for_setup && source::is_curable(text) {
                    return Err(Stall { may_use_number: true, ..Stall::new(since, why) });
                }
                Ok(Verdict::Refused(why))
            }
            Outcome::Done { answer, .. } if marks::is_duplicate(answer) => Ok(Verdict::Duplicate),
            Outcome::Done { answer: Answer::Nil, .. } if self.is_nil_if_present() => Ok(Verdict::Duplicate),
            Outcome::Done { .. } | Outcome::Accepted { .. } | Outcome::Status { .. } => Ok(Verdict::Written),
            Outcome::Refused(refused) => match refused.code {
                // No message depends on it.
                _ if self.is_floor() => Ok(Verdict::Refused(refused.text.to_owned())),
                // The message is kept until the user is given the right, or the table is repaired.
                _ if waits && ["NOPERM", Unwritable::ERROR].iter().any(|start| refused.text.starts_with(start)) => {
                    retry(refused.text.to_owned())
                }
                _ if waits_for_setup && refused.text.starts_with("NOMACHINE") => retry(refused.text.to_owned()),
                _ if ["NOPERM", "SINKREFUSED"].iter().any(|code| refused.text.starts_with(code)) => {
                    Ok(Verdict::Refused(refused.text.to_owned()))
                }
                RefusalCode::NotBuilt => Ok(Verdict::Unsupported(refused.text.to_owned())),
                RefusalCode::TooLarge | RefusalCode::CrossSlot => Ok(Verdict::Refused(refused.text.to_owned())),
                _ => retry(refused.text.to_owned()),
            },
            Outcome::Unknown(cause) if self.is_repeatable => retry(cause.to_string()),
            Outcome::Unknown(cause) => Ok(Verdict::unknown(&cause.to_string())),
        }
    }

    fn is_floor(&self) -> bool {
        floor::is_command(&Command::decode(&self.command).expect("it was encoded here"))
    }

    /// Whether it is a `SET NX` without `GET`.
    fn is_nil_if_present(&self) -> bool {
        let command = Command::decode(&self.command).expect("it was encoded here").executed();
        command.op == Op::Set && command.flags.has(Flags::IF_ABSENT) && !command.flags.has(Flags::GET)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_whose_number_is_used_up_reports_the_first_refusal() {
        let stall = Stall { may_use_number: true, ..Stall::new(Instant(0), "NOGROUP g".to_owned()) };
        for verdict in [Verdict::Duplicate, Verdict::Refused(source::FAILED.to_owned())] {
            assert!(matches!(verdict.after(Some(&stall)), Verdict::Refused(why) if why == stall.why));
        }
    }
}
