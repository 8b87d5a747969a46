//! How one RESP connection leaves a node that is stopping.
//!
//! A client that loses its connection may send its whole pipeline again, so a close must not fall inside one. RESP does not mark
//! the end of a pipeline, and clients write a long one in several pieces. But a client that waits for replies sends nothing. So the
//! connection *gathers* its input without executing it until the client is quiet, executes all of that, and is closed behind the
//! last reply. Whatever the client sends later is never executed.

use std::time::Duration;

use quorate_engine::time::Instant;

use crate::context::stage::Stage;
use crate::cpu::env::Env;

#[derive(Debug)]
pub(crate) struct Parting {
    /// Whether it came to an address that is advertised as a master.
    is_cluster_client: bool,
    batch: Batch,
    /// The sequence number of the oldest reply that was owed, or next, when the latest batch began.
    batch_sequence: u64,
    step: Step,
    active_at: Instant,
}

/// What happens to the requests that arrive together. The first one with a key decides, so that a pipeline stays whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Batch {
    Undecided,
    Served,
    Redirected,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Open,
    /// Input is read, and not executed.
    Gathering,
    /// It is closed as soon as its input is executed and no transaction is open.
    Last,
}

impl Parting {
    pub(crate) fn new(now: Instant, is_cluster_client: bool) -> Self {
        Self { is_cluster_client, batch: Batch::Served, batch_sequence: 0, step: Step::Open, active_at: now }
    }

    /// Notes that input has arrived. `begins_batch`: all earlier input is handled. `sequence` names the next reply to leave.
    #[inline]
    pub(crate) fn record_input(&mut self, env: &Env, begins_batch: bool, sequence: u64) {
        self.active_at = env.now;
        if begins_batch {
            self.batch_sequence = sequence;
            if env.stage == Stage::Redirecting && self.is_cluster_client {
                self.batch = Batch::Undecided;
            }
        }
    }

    /// Whether no request was submitted before this one in the latest batch.
    pub(crate) fn is_first_of_batch(&self, sequence: u64) -> bool {
        self.batch_sequence == sequence
    }

    pub(crate) fn record_activity(&mut self, now: Instant) {
        self.active_at = now;
    }

    /// Notes what has happened to a request with a key, or to a part of a transaction.
    pub(crate) fn record_decision(&mut self, is_redirected: bool) {
        if self.batch == Batch::Undecided {
            self.batch = if is_redirected { Batch::Redirected } else { Batch::Served };
        }
    }

    pub(crate) fn advance(&mut self, step: Step) {
        self.step = step;
    }

    #[inline]
    pub(crate) fn step(&self) -> Step {
        self.step
    }

    pub(crate) fn is_cluster_client(&self) -> bool {
        self.is_cluster_client
    }

    pub(crate) fn is_batch_served(&self) -> bool {
        self.batch == Batch::Served
    }

    pub(crate) fn idle_time(&self, now: Instant) -> Duration {
        now.since(self.active_at)
    }
}
