//! Commands from the process that embeds a node. They reach the group's CPU through its mailbox, and then take the same
//! path as a native client's.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};

use quorate_engine::machine::command::{Command, Op};
use quorate_engine::slots::slot_of;

use crate::client::blocking::{RequestError, Response, refused, response_of};
use crate::client::verdict::Verdict;
use crate::client::{Backoff, RefusedBy, Submission, Token, UnknownCause};
use crate::io::clock;
use crate::protocol::wire::{self, BodyLimits, RefusalCode, Stage};
use crate::server::context::Shared;
use crate::server::context::exchange::Call;
use crate::server::context::facts::Facts;

const STOPPED: RefusedBy<'static> =
    RefusedBy { code: RefusalCode::Stopping, details: [0; 2], text: "UNAVAILABLE this node has stopped" };

/// Executes commands on the [`Node`](super::Node) of this process, which replicates them to the other nodes.
///
/// A handle needs no socket and no password. It can be cloned and shared between threads; each call blocks its own thread.
#[derive(Clone, Debug)]
pub struct Handle {
    facts: Arc<Facts>,
    shared: Arc<Shared>,
}

impl Handle {
    pub(super) fn new(facts: Arc<Facts>, shared: Arc<Shared>) -> Self {
        Self { facts, shared }
    }

    /// Returns the string under `key`.
    ///
    /// # Errors
    /// As [`Handle::execute_with`].
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, RequestError> {
        self.execute(&Command::new(Op::Get, key))?.into_optional()
    }

    /// Sets `key` to `value`, and returns once a write quorum holds it.
    ///
    /// # Errors
    /// As [`Handle::execute_with`].
    pub fn set(&self, key: &[u8], value: &[u8]) -> Result<Token, RequestError> {
        Ok(self.execute(&Command { value, ..Command::new(Op::Set, key) })?.token)
    }

    /// Executes one command within `limits.request_timeout`.
    ///
    /// # Errors
    /// As [`Handle::execute_with`].
    pub fn execute(&self, command: &Command<'_>) -> Result<Response, RequestError> {
        self.execute_with(&Submission::new(*command))
    }

    /// Executes one command with options. A command that certainly had no effect is retried until its timeout.
    ///
    /// # Errors
    /// See [`RequestError`]. Only after `Unknown` may a write have happened. A node that has stopped refuses every command.
    pub fn execute_with(&self, submission: &Submission<'_>) -> Result<Response, RequestError> {
        let Submission { command, timeout, .. } = submission;
        let slots = self.facts.placement.slots();
        let group = submission.group.unwrap_or_else(|| slots.group_of(slot_of(command.routing_key())));
        let timeout_or_default = timeout.unwrap_or(self.facts.settings.limits().request_timeout);
        let deadline = clock::now().saturating_add(timeout_or_default);
        let mut attempt = 0;
        loop {
            let (reply, replied) = sync_channel(1);
            let mut frame = Vec::new();
            submission.encode(group, &mut frame);
            if !self.shared.exchange.post_call(self.facts.home_of(group), Call { frame, reply }) {
                return Err(refused(STOPPED));
            }
            // Without a timeout of the caller's, the node's own deadline ends the request.
            let frame = match timeout {
                Some(_) => replied.recv_timeout(deadline.since(clock::now())),
                None => replied.recv().map_err(RecvTimeoutError::from),
            };
            let frame = frame.map_err(|error| match error {
                RecvTimeoutError::Timeout if !command.op.is_write() => refused(RefusedBy::TIMED_OUT),
                RecvTimeoutError::Disconnected if !command.op.is_write() => refused(STOPPED),
                RecvTimeoutError::Timeout => RequestError::Unknown(UnknownCause::Deadline),
                RecvTimeoutError::Disconnected => RequestError::Unknown(UnknownCause::ConnectionLost),
            })?;
            let limits = BodyLimits { reply_bytes_max: u32::MAX, ..BodyLimits::DEFAULT };
            let (frame, _) = wire::decode(&frame, Stage::Server, &limits).map_err(|_| RequestError::Unexpected)?;
            match Verdict::of(&frame, false).ok_or(RequestError::Unexpected)? {
                (_, Verdict::Ended(outcome)) => return response_of(outcome),
                (_, Verdict::TryAgain { hint }) => {
                    let pause = Backoff::default().pause(hint, deadline.0, attempt);
                    if clock::now().saturating_add(pause) >= deadline {
                        return Err(refused(RefusedBy::TIMED_OUT));
                    }
                    std::thread::sleep(pause);
                    attempt += 1;
                }
            }
        }
    }
}
