//! What [polls](crate::machine::custom::poll) do to an instance.

use serde::{Deserialize, Serialize};

use super::Instance;
use crate::base::ids::LogIndex;
use crate::machine::custom::body::Body;
use crate::machine::custom::catalog::{Definition, Machines};
use crate::machine::custom::poll::{Dispute, Motion, Poll, Rule};
use crate::machine::leases::lease::At;

/// The polls and loads of one instance. It differs between sound replicas, so an audit leaves it out.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Repair {
    /// Whether this replica has failed an audit since the last poll.
    differs: bool,
    poll: Option<Poll>,
    /// Set by a load, for the poll at the resumption. Whether it is set depends on the log alone.
    pub(super) next_rule: Option<Rule>,
    /// What has arrived of a snapshot that is being loaded, and is not restored yet.
    pub(super) parts: Vec<u8>,
}

impl Repair {
    pub(super) fn used_bytes(&self) -> usize {
        self.parts.len()
    }
}

impl Instance {
    /// As [`Instance::verify`], but a replica that differs runs on and asks for a poll.
    pub(in crate::machine::custom) fn compare(&mut self, sealed: LogIndex, digest: u64) {
        let seal = self.head.sealed.take_if(|seal| seal.index == sealed);
        if seal.is_some_and(|seal| seal.digest != digest) && self.open_poll().is_none() {
            self.extension.repair.get_or_insert_default().differs = true;
        }
    }

    pub(in crate::machine::custom) fn apply_motion(&mut self, at: At, since: LogIndex, motion: Motion<'_>) {
        if self.head.frozen.is_some() || since != self.polled_at() {
            return;
        }
        let poll = self.extension.repair.as_mut().and_then(|repair| repair.poll.as_mut()).filter(|poll| poll.is_open());
        match (motion, poll) {
            (Motion::Open, None) => self.begin_poll(at, Rule::Majority),
            (Motion::Vote(node, vote), Some(poll)) => poll.record(node, vote),
            (Motion::Close, Some(poll)) => {
                poll.close();
                // Audits have been ignored while it was open.
                (self.head.sealed, self.head.seal_at) = (None, Some(self.age(at.time)));
            }
            (Motion::Open, Some(_)) | (Motion::Vote(..) | Motion::Close, None) => {}
        }
    }

    /// Drops an unfinished load, and has the replicas compared. `rule` applies if there has been no poll or load.
    pub(super) fn poll_after_freeze(&mut self, at: At, rule: Option<Rule>) {
        let repair = self.extension.repair.take().unwrap_or_default();
        if let Some(rule) = repair.next_rule.or(repair.poll.is_some().then_some(Rule::All)).or(rule) {
            self.begin_poll(at, rule);
        }
    }

    pub(in crate::machine::custom) fn is_disputed(&self) -> bool {
        let is_polling =
            self.extension.repair.as_ref().is_some_and(|repair| repair.differs) || self.open_poll().is_some();
        (is_polling || self.head.fault.is_some()) && self.head.frozen.is_none()
    }

    pub(in crate::machine::custom) fn dispute<'a>(&'a self, key: &'a [u8]) -> Dispute<'a> {
        Dispute {
            key,
            since: self.polled_at(),
            generation: self.head.generation,
            fault: self.head.fault.as_deref(),
            is_missing: self.missing_version.is_some(),
            is_lost: matches!(self.body, Body::Lost) && self.lacks_state(),
            poll: self.open_poll(),
        }
    }

    /// As [`Instance::problem`], but also one that has been repaired, which a test must not miss.
    #[cfg(any(test, feature = "testing", feature = "embed"))]
    pub(in crate::machine::custom) fn any_problem(&self) -> Option<&str> {
        let has_differed = self.last_poll().is_some_and(Poll::is_complaint);
        self.problem().or(has_differed.then_some("its replicas differed, so the machine is not deterministic"))
    }

    fn begin_poll(&mut self, at: At, rule: Rule) {
        let own = self.head.fault.clone().map_or_else(|| self.fingerprint(), Err);
        let poll = Poll::open(self.last_poll(), (at.id.index, self.age(at.time)), rule, own);
        self.extension.repair = Some(Box::new(Repair { poll: Some(poll), ..Repair::default() }));
    }

    fn last_poll(&self) -> Option<&Poll> {
        self.extension.repair.as_ref()?.poll.as_ref()
    }

    fn open_poll(&self) -> Option<&Poll> {
        self.last_poll().filter(|poll| poll.is_open())
    }

    fn polled_at(&self) -> LogIndex {
        self.last_poll().map_or(self.head.generation, Poll::index)
    }

    pub(super) fn definition_in<'a>(&self, machines: &'a Machines) -> Option<&'a Definition> {
        machines.get(self.head.machine.as_bytes()).filter(|definition| definition.supports(self.head.version))
    }
}
