//! Idempotent writes, which take effect once however often they are retried.
//!
//! Every attempt carries the same request id. The cluster executes one attempt and returns its reply to all of them,
//! even across a failover ([`quorate_engine::machine::request`]). An id belongs to a per-group session, which expires
//! by the cluster's clock. The client opens a new session before that happens.
//!
//! # Time and units
//! A session's age is measured on the client's monotonic clock, from just before it was requested.
//!
//! # Bounds
//! One session per group used. The cluster keeps each reply in memory for ten minutes, so use this for writes that must
//! not repeat, such as payments, and not for price updates.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_engine::ids::GroupId;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::request::SESSION_NS;
use quorate_engine::time::Instant;

use super::{Client, RequestError, Response, Value};
use crate::wire::RefusalCode;
use crate::{Submission, SubmitError, UnknownCause, now};

/// Sessions of one client.
#[derive(Debug)]
pub(super) struct Sessions {
    count: u64,
    open: BTreeMap<GroupId, Session>,
}

#[derive(Debug)]
struct Session {
    name: Vec<u8>,
    requested_at: Instant,
}

impl Sessions {
    pub(super) fn new() -> Self {
        Self { count: 0, open: BTreeMap::new() }
    }
}

impl Client {
    /// Executes a write at most once, retrying if a connection or a leader is lost. The outcome is unknown only if the
    /// retries take longer than [`request_timeout`](crate::ClientOptions::request_timeout).
    ///
    /// Cost: a few more bytes on the wire and in the log, and cluster memory for ten minutes.
    ///
    /// # Errors
    /// As [`Client::execute`]. Reads, keyless commands and lease commands are rejected without being sent.
    pub fn execute_once(&mut self, command: &Command<'_>) -> Result<Response, RequestError> {
        if !command.op.is_write() || command.op.is_keyless() || matches!(command.op, Op::Carry | Op::Lease) {
            return Err(RequestError::Submit(SubmitError::NotOnce { op: command.op }));
        }
        let mut bytes = Vec::new();
        command.encode_into(&mut bytes);
        let deadline = now().saturating_add(self.polling().request_timeout());
        loop {
            let (group, id) = self.next_id(command, deadline)?;
            match self.retry(&id, &bytes, deadline) {
                // This was the only attempt with this id, so it is safe to retry in a new session.
                Err(RequestError::Answer { text }) if has_no_session(&text) && now() < deadline => {
                    self.sessions.open.remove(&group);
                }
                ended => return ended,
            }
        }
    }

    /// Retries a command until its outcome is known or the deadline passes.
    fn retry(&mut self, id: &[u8], command: &[u8], deadline: Instant) -> Result<Response, RequestError> {
        let command = Carried { fence: None, request: Some(id) }.around(command);
        let mut is_first = true;
        loop {
            match self.attempt(command, deadline) {
                Err(RequestError::Answer { text }) if text.starts_with("EXECUTED") => {
                    return Err(RequestError::Executed { text });
                }
                Err(RequestError::Unknown(_)) => {}
                // An earlier attempt may still have taken effect.
                Err(RequestError::Refused { .. }) if !is_first => std::thread::sleep(PAUSE),
                Err(RequestError::Answer { text }) if !is_first && has_no_session(&text) => {
                    return Err(RequestError::Unknown(UnknownCause::Deadline));
                }
                ended => return ended,
            }
            if now() >= deadline {
                return Err(RequestError::Unknown(UnknownCause::Deadline));
            }
            is_first = false;
        }
    }

    /// Makes one attempt with a fraction of the timeout. A crashed machine never responds, so time must remain to try
    /// another node.
    fn attempt(&mut self, command: Command<'_>, deadline: Instant) -> Result<Response, RequestError> {
        let left = Duration::from_nanos(deadline.0.saturating_sub(now().0));
        let timeout = Some(left.min(self.polling().request_timeout() / ATTEMPTS));
        self.execute_with(&Submission { timeout, ..Submission::new(command) })
    }

    /// Returns a fresh request id in a session of the group that owns the key.
    fn next_id(&mut self, command: &Command<'_>, deadline: Instant) -> Result<(GroupId, Vec<u8>), RequestError> {
        let key = command.routing_key();
        let group = self.polling().group_of(key).unwrap_or_default();
        let is_young = |session: &Session| now().since(session.requested_at) < Duration::from_nanos(SESSION_NS / 2);
        if !self.sessions.open.get(&group).is_some_and(is_young) {
            let requested_at = now();
            // Safe to retry: each attempt opens a separate session.
            let name = loop {
                match self.attempt(Command::new(Op::SessionTime, key), deadline) {
                    Ok(Response { value: Some(Value::Bulk(name)), .. }) => break name,
                    Ok(_) => return Err(RequestError::Unexpected),
                    Err(RequestError::Unknown(_)) if now() < deadline => {}
                    Err(RequestError::Unknown(_)) => {
                        let text =
                            "TIMEOUT opening a request session timed out; the command was not sent and can be retried"
                                .to_owned();
                        return Err(RequestError::Refused { code: RefusalCode::Timeout, details: [0, 0], text });
                    }
                    Err(error) => return Err(error),
                }
            };
            self.sessions.open.insert(group, Session { name, requested_at });
        }
        self.sessions.count += 1;
        let mut id = self.sessions.open[&group].name.clone();
        id.extend_from_slice(format!("-{}", self.sessions.count).as_bytes());
        Ok((group, id))
    }
}

/// Whether an error says that the session has expired, or is unknown after an accepted data loss.
fn has_no_session(text: &str) -> bool {
    text.starts_with("FORGOTTEN") || text.starts_with("NOSESSION")
}

/// Minimum number of attempts that fit in the request timeout.
const ATTEMPTS: u32 = 4;
/// Delay after a retry is refused.
const PAUSE: Duration = Duration::from_millis(5);
