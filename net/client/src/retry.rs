//! Decides whether, and when, a failed request is sent again. The blocking client, the Tokio client and the handle of an
//! embedded node all follow it; they supply the clock, the attempts and the sleeps.
//!
//! # Invariants
//! - P1. After an unknown outcome, a request is sent again only if that is [safe](Repeat::Safe).
//! - P2. After an unknown outcome, a request never ends as refused: a refusal says nothing about earlier attempts.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use quorate_engine::machine::application::{ApplicationId, Lifetime};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::request::session_of;
use quorate_engine::serving::is_panic;
use quorate_engine::time::{Instant, LogTime};

use crate::blocking::{RequestError, Response, refused};
use crate::wire::RefusalCode;
use crate::{Backoff, RefusedBy, SubmitError, UnknownCause};

/// So many attempts fit in a timeout. A host that has crashed never answers, so time must remain to try another.
const ATTEMPTS: u32 = 4;
/// The pause after a failure that is not backpressure.
const PAUSE: Duration = Duration::from_millis(5);

/// The attempts of one request so far.
#[derive(Debug)]
pub struct Retry {
    repeat: Repeat,
    deadline: Instant,
    count: u32,
    unknown: Option<UnknownCause>,
    /// The refusal to report at the deadline. A timeout does not replace one that names a cause.
    refusal: Option<RequestError>,
}

/// Whether a command may be sent again after an attempt with an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeat {
    /// It takes effect at most once.
    Safe,
    /// It could take effect twice.
    Unsafe,
}

impl Retry {
    /// Begins a request that must end by `deadline`.
    #[must_use]
    pub fn new(repeat: Repeat, deadline: Instant) -> Self {
        Self { repeat, deadline, count: 0, unknown: None, refusal: None }
    }

    /// Returns how long the next attempt over a connection may take, given the client's `timeout`.
    pub(crate) fn attempt_timeout(&self, now: Instant, command: &Command<'_>, timeout: Duration) -> Duration {
        let is_divided = self.repeat == Repeat::Safe && command.patience_ns() == 0;
        self.deadline.since(now).min(if is_divided { timeout / ATTEMPTS } else { timeout })
    }

    /// Records a failed attempt, and returns the pause before the next.
    ///
    /// # Errors
    /// The request has ended with this error.
    pub fn pause_after(&mut self, now: Instant, error: RequestError) -> Result<Duration, RequestError> {
        let backoff = |micros| Backoff::default().pause(Duration::from_micros(micros), self.deadline.0, self.count);
        let pause = match error {
            // The polling client backs off from these within an attempt, unless a later write has overtaken the command.
            RequestError::Refused { code: RefusalCode::Overload, details: [micros, _], .. } => backoff(micros),
            RequestError::Refused { code: RefusalCode::NotLeader | RefusalCode::Stopping, .. }
            | RequestError::Submit(SubmitError::Full { .. }) => backoff(0),
            // The request may be the cause, and would take out the next leader too.
            RequestError::Refused { ref text, .. } if is_panic(text) => return Err(self.conclude(error)),
            // Only `SINKREFUSED` comes as this. A retry would get the stored reply, as if the database had the write.
            RequestError::Unknown(UnknownCause::Node(RefusalCode::Unavailable)) => return Err(error),
            RequestError::Refused { code: RefusalCode::Timeout, .. } => {
                self.refusal.get_or_insert(error);
                PAUSE
            }
            RequestError::Refused { code, .. } if is_transient(code) => {
                self.refusal = Some(error);
                PAUSE
            }
            RequestError::Unknown(cause) if self.repeat == Repeat::Safe => {
                self.unknown = Some(cause);
                // The next attempt goes to another node, which holds it until the group has a leader.
                if cause == UnknownCause::ConnectionLost { backoff(0) } else { PAUSE }
            }
            RequestError::Answer { text } if text.starts_with("EXECUTED") => {
                return Err(RequestError::Executed { text });
            }
            RequestError::Refused { .. } => return Err(self.conclude(error)),
            _ if is_forgotten(&error) => return Err(self.conclude(error)),
            _ => return Err(error),
        };
        self.count = self.count.saturating_add(1);
        // An attempt that has no time to be answered would turn a refusal into an unknown outcome.
        if self.deadline.since(now) <= pause + pause.min(PAUSE) {
            return Err(self.give_up());
        }
        Ok(pause)
    }

    /// Returns the error of a request that has no time for another attempt.
    pub(crate) fn give_up(&mut self) -> RequestError {
        let refusal = self.refusal.take().unwrap_or_else(|| refused(RefusedBy::TIMED_OUT));
        self.conclude(refusal)
    }

    #[cfg(feature = "tokio")]
    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Whether an attempt has had an unknown outcome.
    #[cfg(feature = "tokio")]
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.unknown.is_some()
    }

    /// Returns the error of a request whose last attempt ends with `refusal` (P2).
    #[must_use]
    pub fn conclude(&self, refusal: RequestError) -> RequestError {
        self.unknown.map_or(refusal, RequestError::Unknown)
    }
}

impl Repeat {
    /// Reads are safe, and so are writes whose request id outlasts the attempts that fit in `timeout`.
    #[must_use]
    pub fn of(command: &Command<'_>, timeout: Duration) -> Self {
        let id = (command.op == Op::Carry).then(|| Carried::read(command)?.0.request).flatten();
        let lifetime = id.and_then(ApplicationId::decode).map(|id| id.lifetime());
        let is_brief = matches!(lifetime, Some(Lifetime::For(retention)) if retention / 2 < timeout);
        if !command.op.is_write() || (id.is_some() && !is_brief) { Self::Safe } else { Self::Unsafe }
    }
}

/// Whether the same request may succeed later.
pub(crate) fn is_transient(code: RefusalCode) -> bool {
    use RefusalCode::{CrossSlot, NotBuilt, OutOfMemory, TooLarge};
    !matches!(code, OutOfMemory | TooLarge | CrossSlot | NotBuilt)
}

/// Whether the request id has expired, or is unknown after an accepted data loss. A request that ends so has had no effect (P2).
pub(crate) fn is_forgotten(error: &RequestError) -> bool {
    matches!(error, RequestError::Answer { text } if text.starts_with("FORGOTTEN") || text.starts_with("NOSESSION"))
}

/// Whether a node may have refused a write for its lane or position, because it runs the previous release and has just started.
/// The write has had no effect (P2).
pub(crate) fn may_lack_lanes(error: &RequestError) -> bool {
    matches!(error, RequestError::Refused { code: RefusalCode::NotBuilt, .. })
}

/// Returns bytes that another client cannot guess.
pub(crate) fn secret() -> [u8; 16] {
    let [high, low] = [0, 1].map(|half| u128::from(RandomState::new().hash_one(half)));
    (high << 64 | low).to_le_bytes()
}

/// Returns when the session of this name was opened.
pub(crate) fn session_time(name: &[u8]) -> Result<LogTime, RequestError> {
    session_of(name).map(|ms| LogTime(ms.saturating_mul(1_000_000))).ok_or(RequestError::Unexpected)
}

/// Returns the name in the reply to [`Op::SessionTime`]. The write that needs it has not been sent, so its outcome is not unknown.
pub(crate) fn session_name(result: Result<Response, RequestError>) -> Result<Vec<u8>, RequestError> {
    match result {
        Err(RequestError::Unknown(_)) => Err(refused(RefusedBy::TIMED_OUT)),
        result => result?.into_optional()?.ok_or(RequestError::Unexpected),
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::machine::custom::Call;

    use super::*;

    #[test]
    fn the_deadline_reports_the_most_telling_failure() {
        let refusal = |code| refused(RefusedBy { code, ..RefusedBy::TIMED_OUT });
        let [timeout, no_quorum] = [RefusalCode::Timeout, RefusalCode::NoQuorum].map(refusal);
        let (lost, deadline) = (RequestError::Unknown(UnknownCause::Deadline), Instant(1_000_000_000));
        for (first, last, expected) in [
            (&timeout, &refusal(RefusalCode::Overload), &timeout),
            (&no_quorum, &timeout, &no_quorum),
            (&lost, &no_quorum, &lost),
        ] {
            let mut retry = Retry::new(Repeat::Safe, deadline);
            assert_eq!(retry.pause_after(Instant(0), first.clone()), Ok(PAUSE));
            assert_eq!(retry.pause_after(deadline, last.clone()), Err(expected.clone()));
        }
    }

    #[test]
    fn a_lost_connection_causes_only_the_shortest_backoff() {
        let mut retry = Retry::new(Repeat::Safe, Instant(1_000_000_000));
        let pause = retry.pause_after(Instant(0), RequestError::Unknown(UnknownCause::ConnectionLost));
        assert!(pause.unwrap() <= Backoff::default().first);
    }

    #[test]
    fn a_read_that_has_caused_a_panic_is_not_repeated() {
        let text = "UNAVAILABLE group 3 has panicked on node 1, which is a bug that this request may trigger";
        let panicked = refused(RefusedBy { code: RefusalCode::Unavailable, details: [0; 2], text });
        let mut retry = Retry::new(Repeat::Safe, Instant(1_000_000_000));
        assert_eq!(retry.pause_after(Instant(0), panicked.clone()), Err(panicked));
    }

    #[test]
    fn a_write_is_repeated_only_while_its_id_is_retained() {
        let (call, timeout) = (Call::new(b"key", "machine", b""), Duration::from_secs(5));
        let [brief, lasting] = [timeout, timeout * 2].map(|retention| call.with_id(b"id", retention).unwrap());
        let repeats = [call, brief, lasting].map(|call| Repeat::of(&call.command(&mut Vec::new()), timeout));
        assert_eq!(repeats, [Repeat::Unsafe, Repeat::Unsafe, Repeat::Safe]);
    }
}
