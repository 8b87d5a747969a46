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
//! One session per group used. A write releases the reply to the one before it in its slot. Other
//! replies stay in the cluster's memory until their session ends.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use quorate_engine::ids::GroupId;
use quorate_engine::machine::application::lane;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::order::{Position, encode_envelope};
use quorate_engine::machine::request::SESSION_NS;
use quorate_engine::time::Instant;

use super::{Client, RequestError, Response};
use crate::retry::{Repeat, Retry, is_forgotten, may_lack_lanes, secret, session_name, session_time};
use crate::{Submission, SubmitError, now};

/// Sessions of one client.
#[derive(Debug, Default)]
pub(super) struct Sessions {
    count: u64,
    /// Changes after each failed write.
    lane: u64,
    /// Keeps other users from guessing the name of a lane.
    secret: RandomState,
    open: BTreeMap<GroupId, Session>,
    /// Names the client in the positions of its writes.
    client: Option<[u8; 16]>,
}

#[derive(Debug)]
struct Session {
    name: Vec<u8>,
    requested_at: Instant,
}

impl Client {
    /// Executes a write at most once, retrying until [`request_timeout`](crate::ClientOptions::request_timeout) while a
    /// connection, a leader or a quorum is missing. A write whose outcome stays unknown cannot take effect after
    /// a later one that this method sends to its slot.
    ///
    /// Cost: a few more bytes on the wire and in the log, and cluster memory for up to ten minutes.
    /// The next write to the same slot frees that.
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
        let mut has_lane = true;
        loop {
            let (group, session) = self.current_session(command.routing_key(), deadline)?;
            self.sessions.count += 1;
            let id = if has_lane {
                let name = [&session[..], &self.sessions.secret.hash_one(self.sessions.lane).to_le_bytes()].concat();
                lane::encode(&name, self.sessions.count, session_time(&session)?.after(SESSION_NS))
            } else {
                [&session[..], format!("-{}", self.sessions.count).as_bytes()].concat()
            };
            let position = Position {
                client: *self.sessions.client.get_or_insert_with(secret),
                number: self.sessions.count,
                after: 0,
                deadline: session_time(&session)?.after(SESSION_NS),
            };
            let position = has_lane.then_some(position);
            let envelope = encode_envelope(Carried { fence: None, request: Some(&id) }, position, &bytes);
            let result = self.repeat(Command::decode(&envelope).expect("encoded just now"), deadline);
            self.sessions.lane += u64::from(result.is_err());
            match result {
                Err(error) if is_forgotten(&error) && now() < deadline => drop(self.sessions.open.remove(&group)),
                Err(error) if has_lane && may_lack_lanes(&error) && now() < deadline => has_lane = false,
                ended => return ended,
            }
        }
    }

    /// Sends a command that is safe to repeat until its outcome is final or the deadline passes.
    pub(super) fn repeat(&mut self, command: Command<'_>, deadline: Instant) -> Result<Response, RequestError> {
        let mut retry = Retry::new(Repeat::Safe, deadline);
        loop {
            let timeout = Some(retry.attempt_timeout(now(), &command, self.polling().request_timeout()));
            match self.execute_with(&Submission { timeout, ..Submission::new(command) }) {
                Ok(response) => return Ok(response),
                Err(error) => std::thread::sleep(retry.pause_after(now(), error)?),
            }
        }
    }

    /// Returns the group that owns the key, and the name of a session there.
    fn current_session(&mut self, key: &[u8], deadline: Instant) -> Result<(GroupId, Vec<u8>), RequestError> {
        let group = self.polling().group_of(key).unwrap_or_default();
        let is_young = |session: &Session| now().since(session.requested_at) < Duration::from_nanos(SESSION_NS / 2);
        if !self.sessions.open.get(&group).is_some_and(is_young) {
            let requested_at = now();
            // Safe to retry: each attempt opens a separate session.
            let name = session_name(self.repeat(lane::open_session(key), deadline))?;
            self.sessions.open.insert(group, Session { name, requested_at });
        }
        Ok((group, self.sessions.open[&group].name.clone()))
    }
}
