//! How one RESP connection leaves a node that is stopping or cut off.
//!
//! A client that loses its connection may send its whole pipeline again, so a close must not fall inside one. RESP does not mark
//! the end of a pipeline, and clients write a long one in several pieces. But a client that waits for replies sends nothing. So the
//! connection *gathers* its input without executing it until the client is quiet, executes all of that, and is closed behind the
//! last reply. Whatever the client sends later is never executed.
//!
//! Before that, cluster clients are redirected to the new leaders. A transaction never is: node-redis does not follow `MOVED` in
//! one, and watched keys belong to their connection.
//!
//! A node that is cut off closes connections in the same way, but only those that it fails. An operator's connection stays, and so does
//! one that uses the commands which need no quorum.

use std::time::Duration;

use quorate_engine::ids::Slot;
use quorate_engine::serving::Code;
use quorate_engine::slots::slot_of;
use quorate_engine::time::Instant;
use quorate_resp::Args;
use quorate_resp::table::CommandRow;

use super::{Moment, Resp};
use crate::context::pubsub::SWITCH_MASTER;
use crate::context::stage::Stage;

/// A plain client that has sent nothing for this long does not prolong the grace period.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// A client that has sent nothing for this long is taken to have sent its whole pipeline.
const QUIET: Duration = Duration::from_millis(200);
/// Limit of gathering, for clients that do not wait for replies.
const GATHERING_MAX: Duration = Duration::from_secs(1);
/// Time for the last replies to arrive. Once the process has closed the socket, more input resets it and discards what is unsent.
const LINGER: Duration = Duration::from_millis(250);
/// Subscribers to these channels have a reason to stay at a node that is cut off.
const PARTITION_CHANNELS: [&[u8]; 2] = [SWITCH_MASTER, b"vv:conflict"];

#[derive(Debug)]
pub(crate) struct Parting {
    /// Whether it came to an address that is advertised as a master.
    is_cluster_client: bool,
    batch: Batch,
    /// The sequence number of the oldest reply that was owed, or next, when the latest batch began.
    batch_sequence: u64,
    step: Step,
    active_at: Instant,
    service: Service,
    /// When it began to leave a node that is cut off.
    leaving_since: Option<Instant>,
}

/// What a connection's requests have shown of its need for other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Service {
    Unaffected,
    /// A data command has failed for want of a leader or a quorum.
    Failed,
    /// It has used stale reads or versioned keys.
    NeedsNoQuorum,
}

/// Whether the node is cut off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Outage {
    #[default]
    None,
    /// Clients that wait in silence leave only now. If they come back, they have found no better node.
    New,
    Lasting,
}

/// What happens to the requests that arrive together. The first one with a key decides, so that a pipeline stays whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Batch {
    Undecided,
    Served,
    Redirected,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Open,
    /// Input is read, and not executed.
    Gathering,
    /// It is closed as soon as its input is executed and no transaction is open.
    Last,
}

/// What the caller does with a connection while the node closes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Closing {
    /// Handle its stalled request again.
    pub(crate) resumes: bool,
    /// Close it after its last reply.
    pub(crate) closes: bool,
}

impl Resp {
    /// Returns the error that redirects a request, unless it is to be served here. `moved` makes that error for a slot that
    /// another node leads.
    #[cold]
    pub(crate) fn redirect(
        &mut self,
        row: &CommandRow,
        args: Args<'_>,
        moved: impl FnOnce(Slot) -> Option<String>,
    ) -> Option<String> {
        if row.control.is_some() || self.transaction.is_open() {
            self.parting.decide(Batch::Served);
            return None;
        }
        let (_, key) = row.keys(args).next().filter(|_| row.planner.is_some())?;
        let is_allowed = self.may_be_redirected() && self.parting.batch != Batch::Served;
        let text = if is_allowed { moved(slot_of(key)) } else { None };
        self.parting.decide(if text.is_some() { Batch::Redirected } else { Batch::Served });
        text
    }

    /// Takes the next [`Step`] of [`Stage::Closing`], if it is due. `unsent`: the bytes in the connection's output.
    pub(crate) fn advance_closing(&mut self, moment: Moment, unsent: usize) -> Closing {
        let parting = &mut self.parting;
        let may_send_more = moment.time_in_stage() < GATHERING_MAX && parting.idle_time(moment.now) < QUIET;
        let step = match parting.step {
            Step::Open => Step::Gathering,
            Step::Gathering if may_send_more => return Closing::default(),
            Step::Gathering | Step::Last => Step::Last,
        };
        let resumes = core::mem::replace(&mut parting.step, step) != step && self.input.is_stalled();
        // A stalled client may only seem quiet, because it is not being read.
        if resumes || (step == Step::Last && (!self.replies.is_empty() || unsent > 0)) {
            parting.active_at = moment.now;
        }
        Closing { resumes, closes: self.input.is_empty() && self.is_due_to_close() && self.input.close() }
    }

    /// As [`Resp::advance_closing`], for a client that should look for another node. Returns `None` if it stays. Once it has begun to
    /// leave, it does so even if the outage ends.
    pub(crate) fn advance_leaving(&mut self, moment: Moment, outage: Outage, unsent: usize) -> Option<Closing> {
        let is_subscribed =
            || self.subscriptions.iter().any(|(_, name)| !PARTITION_CHANNELS.contains(&name.as_slice()));
        let is_stranded = match self.parting.service {
            Service::Unaffected => outage == Outage::New && (self.gates.is_blocked || is_subscribed()),
            Service::Failed => outage != Outage::None,
            Service::NeedsNoQuorum => false,
        };
        self.parting.leaving_since = self.parting.leaving_since.or(is_stranded.then_some(moment.now));
        let stage_since = self.parting.leaving_since?;
        Some(self.advance_closing(Moment { stage_since, ..moment }, unsent))
    }

    /// Prepares the end of a blocking command without a timeout. If the connection is closing, the command gets no reply, so
    /// that the client sends it again. Within a pipeline it does get the error, or the client would repeat the other requests too.
    pub(crate) fn interrupt(&mut self, sequence: u64) {
        if self.has_ended
            && self.parting.batch_sequence == sequence
            && let Some(waiting) = self.replies.waiting(sequence)
        {
            waiting.is_wanted = false;
        }
    }

    /// Whether it has a blocking command that must end in this stage.
    pub(crate) fn must_unblock(&self, stage: Stage) -> bool {
        self.gates.is_blocked && (self.parting.is_last() || (stage == Stage::Redirecting && self.may_be_redirected()))
    }

    /// Whether the client needs the current stage of a stop to go on.
    pub(crate) fn prolongs_stage(&self, moment: Moment, is_open: bool) -> bool {
        let idle_time = self.parting.idle_time(moment.now);
        match moment.stage {
            Stage::Redirecting => self.parting.is_cluster_client || idle_time < IDLE_AFTER,
            Stage::Closing => is_open || idle_time < LINGER,
            Stage::Starting | Stage::Serving | Stage::HandingOver | Stage::Forwarding => false,
        }
    }

    /// Whether a stop closes it once its input is handled.
    #[inline]
    pub(super) fn is_due_to_close(&self) -> bool {
        self.parting.is_last() && !self.is_in_transaction()
    }

    /// Whether the client follows `MOVED`, and its next request would mean the same on another connection.
    fn may_be_redirected(&self) -> bool {
        self.parting.is_cluster_client
            && !self.replies.is_muted
            && !self.is_in_transaction()
            && self.write_options.is_empty()
    }

    fn is_in_transaction(&self) -> bool {
        self.transaction.is_open() || self.transaction.has_watches() || self.transaction.is_watch_in_flight()
    }
}

impl Parting {
    pub(super) fn new(now: Instant, is_cluster_client: bool) -> Self {
        Self {
            is_cluster_client,
            batch: Batch::Served,
            batch_sequence: 0,
            step: Step::Open,
            active_at: now,
            service: Service::Unaffected,
            leaving_since: None,
        }
    }

    /// Notes that input has arrived. `begins_batch`: all earlier input is handled. `sequence` names the next reply to leave.
    #[inline]
    pub(super) fn record_input(&mut self, moment: Moment, begins_batch: bool, sequence: u64) {
        self.active_at = moment.now;
        if begins_batch {
            self.batch_sequence = sequence;
            if moment.stage == Stage::Redirecting && self.is_cluster_client {
                self.batch = Batch::Undecided;
            }
        }
    }

    /// Notes that a data command or a read of the feed has failed.
    pub(crate) fn record_failure(&mut self, code: Code) {
        let lacks_nodes =
            matches!(code, Code::NoQuorum | Code::NotLeader | Code::Unavailable | Code::Timeout | Code::LeaderLost);
        if lacks_nodes && self.service == Service::Unaffected {
            self.service = Service::Failed;
        }
    }

    pub(super) fn record_use_without_quorum(&mut self) {
        self.service = Service::NeedsNoQuorum;
    }

    fn decide(&mut self, batch: Batch) {
        if self.batch == Batch::Undecided {
            self.batch = batch;
        }
    }

    #[inline]
    pub(super) fn is_gathering(&self) -> bool {
        self.step == Step::Gathering
    }

    #[inline]
    pub(super) fn is_last(&self) -> bool {
        self.step == Step::Last
    }

    pub(super) fn is_cluster_client(&self) -> bool {
        self.is_cluster_client
    }

    pub(crate) fn idle_time(&self, now: Instant) -> Duration {
        now.since(self.active_at)
    }
}
