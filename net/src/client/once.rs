//! Commands that have their effect once, however often they have to be sent.
//!
//! Each carries an id, which it keeps when it is sent again: the cluster executes one of them and answers all with what that one was
//! answered with, whoever leads meanwhile ([`quorate_engine::machine::request`]). An id belongs to a session, which the cluster
//! opens by its own clock, for each group anew; one that has become old is left before it is over.
//!
//! # Time and units
//! How old a session is counts on this client's monotonic clock, from before it was asked for.
//!
//! # Bounds
//! One session for each group that was asked. The cluster keeps each answer for ten minutes, which takes memory there: this is for
//! what must not happen twice, like a payment, and not for what may, like a price.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_engine::ids::GroupId;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::request::SESSION_NS;
use quorate_engine::time::Instant;

use super::blocking::{Client, RequestError, Response, Value};
use super::{Submission, SubmitError, UnknownCause, now};
use crate::wire::RefusalCode;

/// Sessions of one client.
#[derive(Debug)]
pub(super) struct Sessions {
    count: u64,
    open: BTreeMap<GroupId, Session>,
}

#[derive(Debug)]
struct Session {
    name: Vec<u8>,
    asked_at: Instant,
}

impl Sessions {
    pub(super) fn new() -> Self {
        Self { count: 0, open: BTreeMap::new() }
    }
}

impl Client {
    /// Executes a write that must not happen twice: where others end as unknown, because a connection or a leader was lost, this one
    /// is sent again, and has its effect once. Only if that takes longer than
    /// [`request_timeout`](super::ClientOptions::request_timeout) it is not known what has become of it.
    ///
    /// Cost: some bytes more on the way and in the log, and memory of the cluster for ten minutes.
    ///
    /// # Errors
    /// As [`Client::execute`]. A command that is no write, or names no key, is refused here.
    pub fn execute_once(&mut self, command: &Command<'_>) -> Result<Response, RequestError> {
        if !command.op.is_write() || command.op.is_keyless() || matches!(command.op, Op::Carry | Op::Lease) {
            return Err(RequestError::Submit(SubmitError::NotOnce { op: command.op }));
        }
        let mut bytes = Vec::new();
        command.encode_into(&mut bytes);
        let deadline = now().saturating_add(self.polling().request_timeout());
        loop {
            let (group, id) = self.next_id(command, deadline)?;
            match self.insist(&id, &bytes, deadline) {
                // Nothing has happened: no other has come with this id.
                Err(RequestError::Answer { text }) if has_no_session(&text) && now() < deadline => {
                    self.sessions.open.remove(&group);
                }
                ended => return ended,
            }
        }
    }

    /// Sends a command until it is known what has become of it, or there is no time left.
    fn insist(&mut self, id: &[u8], command: &[u8], deadline: Instant) -> Result<Response, RequestError> {
        let command = Carried { fence: None, request: Some(id) }.around(command);
        let mut is_first = true;
        loop {
            match self.attempt(command, deadline) {
                Err(RequestError::Answer { text }) if text.starts_with("EXECUTED") => {
                    return Err(RequestError::Executed { text });
                }
                Err(RequestError::Unknown(_)) => {}
                // That it is refused now says nothing of the time before.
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

    /// Sends a command once. That takes a part of the time only: a node that has died with its machine says nothing, and the next
    /// attempt is made with another one.
    fn attempt(&mut self, command: Command<'_>, deadline: Instant) -> Result<Response, RequestError> {
        let left = Duration::from_nanos(deadline.0.saturating_sub(now().0));
        let timeout = Some(left.min(self.polling().request_timeout() / ATTEMPTS));
        self.execute_with(&Submission { timeout, ..Submission::new(command) })
    }

    /// Returns an id that no request has had, in a session of the group that owns the key.
    fn next_id(&mut self, command: &Command<'_>, deadline: Instant) -> Result<(GroupId, Vec<u8>), RequestError> {
        let key = command.routing_key();
        let group = self.polling().group_of(key).unwrap_or_default();
        let is_young = |session: &Session| now().since(session.asked_at) < Duration::from_nanos(SESSION_NS / 2);
        if !self.sessions.open.get(&group).is_some_and(is_young) {
            let asked_at = now();
            // Opened twice, it is another one.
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
            self.sessions.open.insert(group, Session { name, asked_at });
        }
        self.sessions.count += 1;
        let mut id = self.sessions.open[&group].name.clone();
        id.extend_from_slice(format!("-{}", self.sessions.count).as_bytes());
        Ok((group, id))
    }
}

/// Whether an answer says that the session of a request is over, or, after a loss that was accepted, never was.
fn has_no_session(text: &str) -> bool {
    text.starts_with("FORGOTTEN") || text.starts_with("NOSESSION")
}

/// Into how many attempts the time of a command is divided at least.
const ATTEMPTS: u32 = 4;
/// Between two attempts, when a node says that it cannot take the command just now.
const PAUSE: Duration = Duration::from_millis(5);
