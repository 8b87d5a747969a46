//! One write of the Tokio client: what each attempt carries, and what follows from its outcome.

use std::time::Duration;

use quorate_engine::ids::{EntryId, Slot};
use quorate_engine::machine::application::lane;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::order::{self, Position};
use quorate_engine::slots::slot_of;
use quorate_engine::time::Instant;
use quorate_engine::versions::Versions;

use super::ids::{Lane, RequestIds};
use crate::blocking::{RequestError, Response, refused};
use crate::retry::{Repeat, Retry, is_forgotten, is_transient, may_lack_lanes, session_name};
use crate::wire::{Level, RefusalCode};
use crate::{RefusedBy, Submission, SubmitError, Ticket};

pub(super) type Ended = Result<Response, RequestError>;

/// Hands an attempt to the polling client.
pub(super) type Submit<'a> = &'a mut dyn FnMut(&Submission<'_>) -> Result<Ticket, SubmitError>;

/// What a clone of the client adds to its writes.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteOptions {
    pub(super) has_ids: bool,
    pub(super) fence: Option<EntryId>,
}

/// A write to one slot.
#[derive(Debug)]
pub(super) struct Write {
    /// Without an envelope.
    command: Vec<u8>,
    /// Its own command is a placeholder.
    options: Submission<'static>,
    slot: Slot,
    fence: Option<EntryId>,
    /// Whether the client chooses its id. Otherwise `id` is the application's, if any.
    needs_id: bool,
    id: Option<Vec<u8>>,
    lane: Option<Lane>,
    may_have_lane: bool,
    may_have_position: bool,
    /// That of its last attempt.
    position: Option<Position>,
    retry: Retry,
    /// The client's request timeout.
    timeout: Duration,
}

/// What follows an attempt.
#[derive(Debug)]
pub(super) enum Step {
    End(Ended),
    Retry(Duration),
}

impl Write {
    /// Returns `None` if the command is not a write to a slot's log.
    pub(super) fn of(
        submission: &Submission<'_>,
        WriteOptions { has_ids, fence }: WriteOptions,
        deadline: Instant,
        timeout: Duration,
    ) -> Option<Self> {
        let own = Carried::read(&submission.command).filter(|_| submission.command.op == Op::Carry);
        let (carried, inner) = own.unwrap_or((Carried::default(), submission.command));
        if !inner.op.is_write() || inner.op.is_keyless() {
            return None;
        }
        let mut command = Vec::with_capacity(inner.encoded_len());
        inner.encode_into(&mut command);
        if Versions::takes(&command) {
            return None;
        }
        let &Submission { level, read_after, group, .. } = submission;
        let takes_envelope = inner.op != Op::Lease && level != Level::Accepted;
        let needs_id = has_ids && takes_envelope && carried.request.is_none();
        let writes_keys = Submission::new(inner).is_routable();
        let is_apt = needs_id || carried.request.is_some() || writes_keys;
        let safety = if needs_id { Repeat::Safe } else { Repeat::of(&submission.command, timeout) };
        Some(Self {
            command,
            options: Submission { command: Command::new(Op::Get, b""), level, timeout: None, read_after, group },
            slot: slot_of(inner.routing_key()),
            fence: carried.fence.or(fence),
            needs_id,
            id: carried.request.map(<[u8]>::to_vec),
            lane: None,
            may_have_lane: true,
            may_have_position: takes_envelope && is_apt && group.is_none() && inner.patience_ns() == 0,
            position: None,
            retry: Retry::new(safety, deadline),
            timeout,
        })
    }

    pub(super) fn slot(&self) -> Slot {
        self.slot
    }

    pub(super) fn deadline(&self) -> Instant {
        self.retry.deadline()
    }

    /// Whether it may wait for a later command, as a blocking pop does.
    pub(super) fn blocks(&self) -> bool {
        self.inner().patience_ns() > 0
    }

    /// Whether the clock of its partition must be read before its next attempt.
    pub(super) fn lacks_clock(&self, now: Instant, ids: &RequestIds) -> bool {
        ids.clock(now, self.slot).is_none() && (self.needs_id || (self.may_have_position && !ids.is_denied(now)))
    }

    /// Whether its next attempt has a position.
    pub(super) fn has_position(&self, now: Instant, ids: &RequestIds) -> bool {
        self.may_have_position && ids.clock(now, self.slot).is_some()
    }

    /// Whether an attempt may have taken effect.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.retry.is_in_doubt()
    }

    /// Sends the request for the clock of its partition.
    pub(super) fn read_clock(&self, now: Instant, submit: Submit<'_>) -> Result<Ticket, SubmitError> {
        let command = lane::open_session(self.inner().routing_key());
        let timeout = Retry::new(Repeat::Safe, self.deadline()).attempt_timeout(now, &command, self.timeout);
        submit(&Submission { timeout: Some(timeout), ..Submission::new(command) })
    }

    /// Sends an attempt. `numbers` are those of the write that it follows, or 0, and of itself.
    pub(super) fn send(
        &mut self,
        now: Instant,
        ids: &mut RequestIds,
        numbers: [u64; 2],
        submit: Submit<'_>,
    ) -> Result<Ticket, SubmitError> {
        let clock = ids.clock(now, self.slot);
        if let Some(clock) = clock.filter(|_| self.needs_id && self.id.is_none()) {
            if self.may_have_lane {
                (self.id, self.lane) = Some(ids.next_lane_id(now, clock)).unzip();
            } else {
                self.id = Some(ids.next_id(now, self.inner().routing_key(), clock));
            }
        }
        let clock = clock.filter(|_| self.has_position(now, ids));
        self.position = clock.map(|clock| ids.position(now, (self.slot, clock), numbers));
        let carried = Carried { fence: self.fence, request: self.id.as_deref() };
        let has_envelope = !carried.is_empty() || self.position.is_some();
        let envelope = has_envelope.then(|| order::encode_envelope(carried, self.position, &self.command));
        let command = Command::decode(envelope.as_deref().unwrap_or(&self.command)).expect("encoded just now");
        let timeout = Some(self.retry.attempt_timeout(now, &command, self.timeout));
        submit(&Submission { command, timeout, ..self.options })
    }

    /// Takes the outcome of [`Write::read_clock`], which was called `at` this time. Returns `None` if the write can be sent.
    pub(super) fn on_clock(&mut self, now: Instant, ids: &mut RequestIds, at: Instant, ended: Ended) -> Option<Step> {
        let error = session_name(ended).and_then(|name| ids.record_session(self.slot, at, &name)).err()?;
        if !self.needs_id && !matches!(error, RequestError::Refused { code, .. } if is_transient(code)) {
            ids.record_denial(now);
            return None;
        }
        Some(self.retry.pause_after(now, error).map_or_else(|error| Step::End(Err(error)), Step::Retry))
    }

    /// Takes the outcome of [`Write::send`].
    pub(super) fn on_reply(&mut self, now: Instant, ids: &mut RequestIds, ended: Ended) -> Step {
        let error = match ended {
            Ok(response) => {
                ids.release(self.lane.take());
                return Step::End(Ok(response));
            }
            Err(error) if self.position.is_none() || !is_answer(&error, order::EARLY) => error,
            // Its predecessor has failed, and decides the pause.
            Err(_) if self.position.is_some_and(|it| it.after > 0) && now < self.deadline() => {
                return Step::Retry(Duration::ZERO);
            }
            Err(_) => refused(RefusedBy::TIMED_OUT),
        };
        match self.retry.pause_after(now, error) {
            Ok(pause) => Step::Retry(pause),
            Err(error) if now < self.deadline() && self.try_renew(ids, &error) => Step::Retry(Duration::ZERO),
            Err(error) => Step::End(Err(error)),
        }
    }

    /// Returns the error with which it ends if no further attempt is made.
    pub(super) fn give_up(&mut self) -> RequestError {
        self.retry.give_up()
    }

    /// Drops what the client has added, if that may be the cause of a final error. Returns whether it did. Such an error shows that
    /// no attempt has taken effect, so the write may get a new id.
    fn try_renew(&mut self, ids: &mut RequestIds, error: &RequestError) -> bool {
        let is_out_of_memory = matches!(error, RequestError::Refused { code: RefusalCode::OutOfMemory, .. });
        if (self.needs_id && is_forgotten(error)) || (self.position.is_some() && is_answer(error, order::LATE)) {
            ids.forget_clock(self.slot);
        } else if may_lack_lanes(error) && (self.lane.is_some() || self.position.is_some()) {
            (self.may_have_lane, self.may_have_position) = (false, false);
        } else if is_out_of_memory && self.id.is_none() && self.position.is_some() {
            // A position takes memory, and a write that frees some must still be possible.
            self.may_have_position = false;
        } else {
            return false;
        }
        if self.needs_id {
            (self.id, self.lane) = (None, None);
        }
        true
    }

    fn inner(&self) -> Command<'_> {
        Command::decode(&self.command).expect("encoded by `of`")
    }
}

fn is_answer(error: &RequestError, expected: &str) -> bool {
    matches!(error, RequestError::Answer { text } if text == expected)
}
