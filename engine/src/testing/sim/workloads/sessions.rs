//! The swarm's `sessions`: a client that renews a session lease ten times per duration, then goes silent, and begins
//! again.
//!
//! - Its lease ends only after the group has served for the lease's duration since the last acknowledged renewal was
//!   sent. Of a gap between two commits or changes of leader, at most [`GAP_COUNTED_NS`] and four round trips count as
//!   served.
//! - Once it is silent, a rival gets the lease after the group has answered promptly for that duration and [`LATE_NS`].
//!
//! # Time and units
//! True time, in nanoseconds. The checks allow for the [drift](Plan::drift_percent) of clocks.

use fastrand::Rng;

use super::leases::carried;
use crate::base::ids::{EntryId, Epoch, GroupId, LogIndex, NodeId};
use crate::base::slots::slot_of;
use crate::base::time::nanos;
use crate::engine::Engine;
use crate::machine::answer::Answer;
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Flags, Op};
use crate::machine::leases::lease::{GRANT_SESSION, LeaseVerb};
use crate::testing::sim::plan::{MS, Plan};
use crate::util::flat::FlatMap;

pub(in crate::testing::sim) const SOMETIMES: [&str; 2] = [OUTLASTED, ENDED];
const OUTLASTED: &str = "a session outlasted an outage";
const ENDED: &str = "a silent session ended";

/// A leader ticks every 100 ms. Its alarm may be 50 ms late, and the tick may take as long to commit.
const GAP_COUNTED_NS: u64 = 200 * MS;
/// The longest time from one request to the reply to the next in a group that answers promptly.
const PROMPT_NS: u64 = 40 * MS;
const LATE_NS: u64 = 100 * MS;

/// The holder of one session after another.
#[derive(Debug)]
pub(in crate::testing::sim) struct SessionHolder {
    rng: Rng,
    tag: String,
    /// Each grant has its own name, so that a delayed copy of a request cannot touch a later session.
    grant_count: u32,
    ttl_ns: u64,
    phase: Phase,
    /// When the last request was sent.
    sent: Moment,
    service: Service,
    /// The renewals of other clients can stop logged time while this one gets prompt answers.
    is_only_holder: bool,
    drift_percent: u64,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Acquiring,
    /// `renewed` is when the last acknowledged grant or renewal was sent.
    Renewing {
        token: EntryId,
        renewed: Moment,
    },
    /// It has sent a transfer to a holder that never renews, which voids its delayed renewals.
    Leaving,
    Silent(Option<PromptRun>),
}

#[derive(Clone, Copy, Debug, Default)]
struct Moment {
    at: u64,
    served_ns: u64,
}

/// Consecutive prompt answers of one epoch.
#[derive(Clone, Copy, Debug)]
struct PromptRun {
    epoch: Epoch,
    first_answered_at: u64,
    last_sent_at: u64,
}

/// An upper bound on the time for which the session's group has served.
#[derive(Debug, Default)]
struct Service {
    last: Moment,
    round_trip_ns: u64,
    leaders: FlatMap<NodeId, (GroupId, Epoch, LogIndex)>,
}

impl Service {
    /// Ends a gap.
    fn advance(&mut self, now: u64) -> Moment {
        let counted_ns = (now - self.last.at).min(GAP_COUNTED_NS + 4 * self.round_trip_ns);
        self.last = Moment { at: now, served_ns: self.last.served_ns + counted_ns };
        self.last
    }
}

impl SessionHolder {
    pub(in crate::testing::sim) fn new(plan: &Plan, rng: Rng) -> Self {
        Self {
            rng,
            tag: plan.names.resource("session"),
            grant_count: 0,
            ttl_ns: 0,
            phase: Phase::Acquiring,
            sent: Moment::default(),
            service: Service::default(),
            is_only_holder: plan.guests == 0,
            drift_percent: plan.drift_percent(),
        }
    }

    /// Looks at an engine after its turn.
    pub(in crate::testing::sim) fn observe(&mut self, now: u64, node: NodeId, engine: &Engine) {
        self.service.round_trip_ns = self.service.round_trip_ns.max(nanos(engine.settings().round_trip()));
        let group = engine.group_of(slot_of(self.tag.as_bytes())).filter(|group| engine.leads(*group));
        let Some(status) = group.and_then(|group| engine.status_of(group)) else {
            self.service.leaders.remove(&node);
            return;
        };
        let position = (status.group, status.epoch, status.commit);
        if self.service.leaders.insert(node, position) != Some(position) {
            self.service.advance(now);
        }
    }

    /// Returns how long it waits before its next request.
    pub(in crate::testing::sim) fn pause_ns(&self) -> u64 {
        if let Phase::Renewing { .. } = self.phase { self.ttl_ns / 10 } else { 10 * MS }
    }

    /// Returns the routing key and the next command.
    pub(in crate::testing::sim) fn next(&mut self, now: u64) -> (String, Vec<u8>) {
        self.sent = self.service.advance(now);
        if let Phase::Acquiring | Phase::Leaving = self.phase {
            (self.phase, self.ttl_ns) = (Phase::Acquiring, self.rng.u64(250..350) * MS);
            self.grant_count += 1;
        }
        let name = format!("{{{}}}{}", self.tag, self.grant_count);
        let lease = |verb: LeaseVerb| Command { flags: Flags(verb as u8), ..Command::new(Op::Lease, name.as_bytes()) };
        let grant = Command { flags: GRANT_SESSION, number: self.ttl_ns.cast_signed(), ..lease(LeaseVerb::Grant) };
        let (fence, command) = match (self.phase, self.rng.u8(..20)) {
            (Phase::Acquiring | Phase::Leaving, _) => (None, Command { value: name.as_bytes(), ..grant }),
            (Phase::Silent(_), _) => (None, Command { value: b"rival", ..grant }),
            (Phase::Renewing { token, .. }, 0) => {
                self.phase = Phase::Leaving;
                (Some(token), Command { value: b"silent", ..lease(LeaseVerb::Transfer) })
            }
            (Phase::Renewing { token, .. }, 1..12) => (Some(token), lease(LeaseVerb::KeepAlive)),
            (Phase::Renewing { .. }, _) => {
                (None, Command { value: name.as_bytes(), ..Command::new(Op::LeaseRenew, b"") })
            }
        };
        let bytes = carried(Carried { fence, request: None }, command);
        (name, bytes)
    }

    /// Handles the answer of entry `id`, and returns the coverage point that it reaches.
    ///
    /// # Panics
    /// If it breaks a rule.
    pub(in crate::testing::sim) fn hear(&mut self, now: u64, id: EntryId, answer: &[u8]) -> Option<&'static str> {
        let answer = Answer::read(answer).expect("the engine writes whole answers").0;
        let is_granted = matches!(answer, Answer::Map { .. } | Answer::Int(1));
        let error = if let Answer::Error(text) = answer { text } else { &[] };
        let (phase, reached) = match self.phase {
            Phase::Acquiring if is_granted => (Phase::Renewing { token: id, renewed: self.sent }, None),
            Phase::Renewing { token, renewed } if is_granted => {
                let has_outlasted = self.sent.at - renewed.at > self.ttl_ns;
                (Phase::Renewing { token, renewed: self.sent }, has_outlasted.then_some(OUTLASTED))
            }
            Phase::Renewing { renewed, .. } if matches!(answer, Answer::Int(0)) || error.ends_with(b"has ended") => {
                let served_ns = self.service.advance(now).served_ns - renewed.served_ns;
                assert!(
                    served_ns >= self.ttl_ns / 100 * (100 - self.drift_percent),
                    "a session ended after {served_ns} ns of service: {self:?}"
                );
                (Phase::Acquiring, None)
            }
            Phase::Leaving if is_granted => (Phase::Silent(None), None),
            Phase::Silent(_) if is_granted => (Phase::Acquiring, Some(ENDED)),
            Phase::Silent(run) if error.starts_with(b"LEASEHELD") => {
                (Phase::Silent(Some(self.extend_run(run, now, id.epoch))), None)
            }
            Phase::Acquiring | Phase::Renewing { .. } | Phase::Leaving | Phase::Silent(_) => (Phase::Acquiring, None),
        };
        self.phase = phase;
        reached
    }

    /// Checks that the silent lease may still be held.
    fn extend_run(&self, run: Option<PromptRun>, now: u64, epoch: Epoch) -> PromptRun {
        let run = run.filter(|run| run.epoch == epoch && now - run.last_sent_at <= PROMPT_NS);
        let first_answered_at = run.map_or(now, |run| run.first_answered_at);
        let is_late = self.sent.at > first_answered_at + self.ttl_ns * 100 / (100 - self.drift_percent) + LATE_NS;
        assert!(!(is_late && self.is_only_holder), "a silent session has not ended at {now}: {self:?}");
        PromptRun { epoch, first_answered_at, last_sent_at: self.sent.at }
    }
}
