//! Commands from the process that embeds a node. They reach the group's CPU through a queue, and then take the same path as a
//! native client's.

use std::sync::Arc;
use std::time::Duration;

use quorate_engine::ids::CpuId;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::custom::Call;
use quorate_engine::slots::slot_of;

use super::NodeFailure;
use super::pending::{self, Pending, Reply};
use crate::client::blocking::{RequestError, Response, refused};
use crate::client::{Backoff, RefusedBy, Submission, SubmitError, Token};
use crate::io::clock;
use crate::protocol::wire::RefusalCode;
use crate::server::context::Shared;
use crate::server::context::facts::Facts;

/// Executes commands on the [`Node`](super::Node) of this process, which replicates them to the other nodes.
///
/// A handle needs no socket and no password. It can be cloned and shared between threads. [`Handle::submit`] and
/// [`Handle::submit_call`] neither block nor allocate; the other commands block their thread.
#[derive(Clone, Debug)]
pub struct Handle {
    facts: Arc<Facts>,
    shared: Arc<Shared>,
}

impl Handle {
    pub(super) fn new(facts: Arc<Facts>, shared: Arc<Shared>) -> Self {
        Self { facts, shared }
    }

    /// Starts a command. Writes to one key take effect in the order of their submission.
    ///
    /// # Errors
    /// The node has stopped, or its handles have 4,096 [`Pending`] requests and [`Reply`] values together.
    pub fn submit(&self, submission: &Submission<'_>) -> Result<Pending, RequestError> {
        let is_write = submission.command.op.is_write();
        Pending::start(&self.shared, (is_write, submission.timeout), |frame, _| self.encode(submission, frame))
    }

    /// Starts an input or a query for a state machine.
    ///
    /// # Errors
    /// As [`Handle::submit`].
    pub fn submit_call(&self, call: &Call<'_>) -> Result<Pending, RequestError> {
        Pending::start(&self.shared, (call.is_write(), None), |frame, scratch| {
            self.encode(&Submission::new(call.command(scratch)), frame)
        })
    }

    /// Gives an input or a query to a state machine, and waits for its reply.
    ///
    /// # Errors
    /// As [`Handle::execute_with`].
    pub fn call(&self, call: &Call<'_>) -> Result<Reply, RequestError> {
        self.retry(None, |_| self.submit_call(call))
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
        self.retry(submission.timeout, |timeout| self.submit(&Submission { timeout, ..*submission }))?.to_response()
    }

    /// Returns why the node has stopped serving by itself, if it has.
    #[must_use]
    pub fn failure(&self) -> Option<&NodeFailure> {
        self.shared.termination.failure()
    }

    /// Completes when the node no longer serves: with the reason, or with `None` after [`Node::stop`](super::Node::stop).
    pub async fn stopped(&self) -> Option<&NodeFailure> {
        self.shared.termination.ended().await
    }

    /// Blocks until [`Handle::stopped`] would complete.
    pub fn wait_until_stopped(&self) -> Option<&NodeFailure> {
        self.shared.termination.wait()
    }

    fn encode(&self, submission: &Submission<'_>, frame: &mut Vec<u8>) -> CpuId {
        let slots = self.facts.placement.slots();
        let group = submission.group.unwrap_or_else(|| slots.group_of(slot_of(submission.command.routing_key())));
        submission.encode(group, frame);
        self.facts.home_of(group)
    }

    /// `submit` gets what is left of `timeout`. Without one, the node's own deadline ends each attempt.
    fn retry(
        &self,
        timeout: Option<Duration>,
        submit: impl Fn(Option<Duration>) -> Result<Pending, RequestError>,
    ) -> Result<Reply, RequestError> {
        let deadline = clock::now().saturating_add(timeout.unwrap_or(self.facts.settings.limits().request_timeout));
        let mut attempt = 0;
        loop {
            let hint = match submit(timeout.map(|_| deadline.since(clock::now()))).and_then(Pending::wait) {
                Err(RequestError::Refused { code: RefusalCode::Overload, details: [micros, _], .. }) => micros,
                Err(RequestError::Refused { code: RefusalCode::Stopping, .. }) if self.shared.exchange.is_closed() => {
                    return Err(pending::stopped(&self.shared));
                }
                Err(RequestError::Refused { code: RefusalCode::Stopping | RefusalCode::NotLeader, .. })
                | Err(RequestError::Submit(SubmitError::Full { .. })) => 0,
                ended => return ended,
            };
            let pause = Backoff::default().pause(Duration::from_micros(hint), deadline.0, attempt);
            if clock::now().saturating_add(pause) >= deadline {
                return Err(refused(RefusedBy::TIMED_OUT));
            }
            std::thread::sleep(pause);
            attempt += 1;
        }
    }
}
