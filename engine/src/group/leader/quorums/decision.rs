//! How a quorum request ends, and what that adds to the metrics.

use crate::base::ids::{EntryId, LogIndex, NodeId};
use crate::group::output::Refusal;
use crate::machine::answer::AnswerSink;
use crate::quorum::{Evidence, QuorumCounts, WriteReply, WriteState};

/// The end of a quorum request.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::group) enum Decision {
    Answer(Completion),
    /// Only for reads: a write that waits is already in the log.
    Refuse(Refusal),
    /// The write of this entry may or may not take effect.
    Unknown(EntryId),
}

impl Decision {
    pub(in crate::group) fn add_to(&self, counts: &mut QuorumCounts) {
        match self {
            Self::Answer(completion) => match &completion.body {
                Body::Read { repaired, .. } => {
                    counts.reads_confirmed += 1;
                    counts.repairs += repaired.len() as u64;
                }
                Body::Written(WriteReply { state: WriteState::Committed, .. }) => counts.writes_committed += 1,
                Body::Written(WriteReply { state: WriteState::Accepted, .. }) => counts.writes_accepted += 1,
                Body::Underreplicated { .. } => counts.writes_underreplicated += 1,
                Body::Other(_) => {}
            },
            Self::Refuse(refusal) => counts.reads_refused += u64::from(matches!(refusal, Refusal::NoQuorum { .. })),
            Self::Unknown(_) => {}
        }
    }
}

/// An answer that has yet to be encoded.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::group) struct Completion {
    pub(super) id: EntryId,
    pub(super) is_coherent: bool,
    pub(super) body: Body,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Body {
    Read {
        value: Vec<u8>,
        acks: usize,
        repaired: Vec<NodeId>,
        announcements: Vec<Vec<u8>>,
    },
    Written(WriteReply),
    Underreplicated {
        have: usize,
        need: usize,
    },
    /// The state machine's answer to a write that did not set its key.
    Other(Vec<u8>),
}

impl Completion {
    /// Returns the entry of a write, or the last one that a read has seen.
    pub(in crate::group) fn id(&self) -> EntryId {
        self.id
    }

    pub(in crate::group) fn is_write(&self) -> bool {
        !matches!(self.body, Body::Read { .. })
    }

    /// Whether the answer must be held while local readers agree only up to `coherent`.
    pub(in crate::group) fn awaits_readers(&self, coherent: LogIndex) -> bool {
        self.is_coherent && coherent < self.id.index
    }

    /// Returns the messages to publish on the repair channel before the answer.
    pub(in crate::group) fn announcements(&self) -> &[Vec<u8>] {
        if let Body::Read { announcements, .. } = &self.body { announcements } else { &[] }
    }

    pub(in crate::group) fn write(&self, out: &mut AnswerSink<'_>) {
        match &self.body {
            Body::Read { value, acks, repaired, .. } => {
                Evidence { index: self.id.index, acks: *acks, maybe_stale: false, repaired }.write(value, out);
            }
            Body::Written(reply) => reply.write(out),
            Body::Underreplicated { have, need } => out.error(&format!(
                "UNDERREPLICATED have {have} need {need}: the write is committed, but fewer replicas hold it than \
                 requested; see `quorate status`"
            )),
            Body::Other(answer) => out.whole(answer),
        }
    }
}
