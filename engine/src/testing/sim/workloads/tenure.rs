//! The lease of a [tenant](super::tenants), which it hands over to a new holder name now and then.
//!
//! Lease commands take no request id. So it reads the lease after each one, and relies on a token only once it has been transferred: the
//! delayed copy of a grant then finds another holder.

use crate::base::ids::{EntryId, Epoch, LogIndex};
use crate::machine::answer::Answer;
use crate::machine::carried::Carried;
use crate::machine::command::{Command, Flags, Op};
use crate::machine::leases::lease::LeaseVerb;
use crate::testing::collections::texts;
use crate::testing::sim::plan::MS;
use crate::testing::sim::workloads::leases::carried;

const TTL_NS: u64 = 3_600_000 * MS;

#[derive(Debug)]
pub(super) struct Tenure {
    tag: String,
    /// The name of the holder, or of the next one during a handover. The grant goes to 0.
    holder: u32,
    /// As last read.
    token: EntryId,
    /// The token that was last transferred.
    stale: EntryId,
    step: Option<Step>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Grant,
    Read,
    Transfer,
}

/// What a write presents.
#[derive(Clone, Copy, Debug)]
pub(super) enum Proof {
    Current,
    Stale,
    Absent,
}

impl Tenure {
    pub(super) fn new(tag: String) -> Self {
        Self { tag, holder: 1, token: EntryId::START, stale: EntryId::START, step: Some(Step::Grant) }
    }

    pub(super) fn hand_over(&mut self) {
        (self.holder, self.step) = (self.holder + 1, Some(Step::Transfer));
    }

    /// Returns the next command of a handover, if one is under way.
    pub(super) fn next(&self) -> Option<Vec<u8>> {
        let (tag, holder) = (self.tag.as_bytes(), self.holder.to_string());
        let lease = |verb: LeaseVerb| Command { flags: Flags(verb as u8), ..Command::new(Op::Lease, tag) };
        let (proof, command) = match self.step? {
            Step::Grant => {
                (Proof::Absent, Command { number: TTL_NS.cast_signed(), value: b"0", ..lease(LeaseVerb::Grant) })
            }
            Step::Read => (Proof::Absent, Command::new(Op::LeaseInfo, tag)),
            Step::Transfer => (Proof::Current, Command { value: holder.as_bytes(), ..lease(LeaseVerb::Transfer) }),
        };
        Some(self.encode(proof, None, command))
    }

    /// Handles the answer to that command.
    pub(super) fn hear(&mut self, answer: &[u8]) {
        let Some(Step::Read) = self.step else {
            self.step = Some(Step::Read);
            return;
        };
        let [holder, token] = &texts(answer)[..] else {
            // A node releases a grant whose client is gone.
            assert_eq!(self.holder, 1, "{self:?} is lost: {}", answer.escape_ascii());
            self.step = Some(Step::Grant);
            return;
        };
        let mut numbers = token.split('-').map(str::parse);
        let (Some(Ok(epoch)), Some(Ok(index))) = (numbers.next(), numbers.next()) else { panic!("no token: {token}") };
        let before = core::mem::replace(&mut self.token, EntryId { epoch: Epoch(epoch), index: LogIndex(index) });
        if *holder == self.holder.to_string() {
            (self.stale, self.step) = (before, None);
        } else {
            assert_eq!(*holder, (self.holder - 1).to_string(), "a stranger has {self:?}");
            self.step = Some(Step::Transfer);
        }
    }

    pub(super) fn is_changing(&self) -> bool {
        self.step.is_some()
    }

    pub(super) fn holder(&self) -> u32 {
        self.holder
    }

    /// Returns a key that the lease covers.
    pub(super) fn key(&self, name: &str) -> String {
        format!("{{{}}}{name}", self.tag)
    }

    pub(super) fn encode(&self, proof: Proof, request: Option<&[u8]>, command: Command<'_>) -> Vec<u8> {
        let fence = match proof {
            Proof::Current => Some(self.token),
            Proof::Stale => Some(self.stale),
            Proof::Absent => None,
        };
        carried(Carried { fence, request }, command)
    }
}

impl Proof {
    /// Whether an answer is the refusal that a write with this proof must get.
    pub(super) fn is_refused_by(self, answer: Answer<'_>) -> bool {
        match self {
            Self::Current => false,
            Self::Stale => is_error(answer, "FENCED"),
            Self::Absent => is_error(answer, "LEASEREQUIRED"),
        }
    }
}

pub(super) fn is_error(answer: Answer<'_>, start: &str) -> bool {
    matches!(answer, Answer::Error(text) if text.starts_with(start.as_bytes()))
}
