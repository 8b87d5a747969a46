//! The replies of the quorum commands, and their encoding as [answers](crate::machine::answer).

use core::time::Duration;

use crate::base::ids::{LogIndex, NodeId};
use crate::machine::answer::{Answer, AnswerSink};
use crate::protocol::quorum_config::QuorumConfig;

/// The reply to a quorum read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadReply {
    /// The value, if the key exists.
    pub value: Option<Vec<u8>>,
    /// The last entry of the group's log that the value reflects.
    pub index: LogIndex,
    /// How many replicas the read waited for.
    pub acks: usize,
    /// Whether the read polled replicas, so that a newer value may exist.
    pub maybe_stale: bool,
    /// The replicas that were behind `index` and caught up before the reply.
    pub repaired: Vec<NodeId>,
}

/// What a read reports beside the value.
pub(crate) struct Evidence<'a> {
    pub(crate) index: LogIndex,
    pub(crate) acks: usize,
    pub(crate) maybe_stale: bool,
    pub(crate) repaired: &'a [NodeId],
}

impl Evidence<'_> {
    /// Writes a [`ReadReply`] around `value`, the answer to a `GET`. An error is written as it is.
    pub(crate) fn write(&self, value: &[u8], out: &mut AnswerSink<'_>) {
        if let Some((Answer::Error(_), _)) = Answer::read(value) {
            return out.whole(value);
        }
        out.map(5);
        out.bulk(b"value");
        out.whole(value);
        write_number(out, "index", self.index.0);
        write_number(out, "acks", self.acks);
        write_number(out, "maybe_stale", self.maybe_stale);
        out.bulk(b"repaired");
        out.array(self.repaired.len());
        self.repaired.iter().for_each(|node| out.int(node.0.into()));
    }
}

impl ReadReply {
    /// Writes the reply to a read that polled `acks` replicas. `value` is the newest answer to their `GET`, at `index`.
    pub fn write_stale(value: &[u8], index: LogIndex, acks: usize, out: &mut AnswerSink<'_>) {
        Evidence { index, acks, maybe_stale: true, repaired: &[] }.write(value, out);
    }

    /// Decodes an answer; `None` if it is not this reply.
    #[must_use]
    pub fn parse(answer: &[u8]) -> Option<Self> {
        let mut fields = Fields(answer);
        fields.map()?;
        let value = if let Answer::Bulk(value) = fields.field("value")? { Some(value.to_vec()) } else { None };
        let (index, acks) = (LogIndex(fields.number("index")?), fields.number("acks")?);
        let maybe_stale = fields.number::<u8>("maybe_stale")? != 0;
        let Answer::Array { count, .. } = fields.field("repaired")? else { return None };
        let repaired = (0..count).map(|_| number(fields.next()?).map(NodeId)).collect::<Option<_>>()?;
        Some(Self { value, index, acks, maybe_stale, repaired })
    }
}

/// The reply to a quorum write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteReply {
    /// What is promised about the write.
    pub state: WriteState,
    /// Its entry in the group's log.
    pub index: LogIndex,
    /// How many replicas the write waited for.
    pub acks: usize,
    /// How long the leader waited for them, in whole microseconds.
    pub waited: Duration,
}

/// What is promised about a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WriteState {
    /// It survives every failover.
    Committed,
    /// The requested replicas hold it, but a failover can lose it.
    Accepted,
}

impl WriteState {
    /// Returns the word for it in a reply.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Committed => "COMMITTED",
            Self::Accepted => "ACCEPTED",
        }
    }
}

impl WriteReply {
    pub(crate) fn write(&self, out: &mut AnswerSink<'_>) {
        out.map(4);
        out.bulk(b"state");
        out.bulk(self.state.word().as_bytes());
        write_number(out, "index", self.index.0);
        write_number(out, "acks", self.acks);
        write_number(out, "us", self.waited.as_micros());
    }

    /// Whether an answer is this reply with [`WriteState::Accepted`]. Costs one comparison for a plain `OK`.
    #[inline]
    #[must_use]
    pub fn is_accepted(answer: &[u8]) -> bool {
        answer.len() > 1 && Self::parse(answer).is_some_and(|reply| reply.state == WriteState::Accepted)
    }

    /// Decodes an answer; `None` if it is not this reply.
    #[must_use]
    pub fn parse(answer: &[u8]) -> Option<Self> {
        let mut fields = Fields(answer);
        fields.map()?;
        let word = fields.field("state")?;
        let mut states = [WriteState::Committed, WriteState::Accepted].into_iter();
        Some(Self {
            state: states.find(|state| word == Answer::Bulk(state.word().as_bytes()))?,
            index: LogIndex(fields.number("index")?),
            acks: fields.number("acks")?,
            waited: Duration::from_micros(fields.number("us")?),
        })
    }
}

/// The cluster's configuration, and how far the groups are from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConfigStatus {
    /// N, R and W.
    pub config: QuorumConfig,
    /// Groups that do not have N members and that W, or are changing.
    pub groups_pending: usize,
}

impl ConfigStatus {
    /// Creates a status.
    #[must_use]
    pub fn new(config: QuorumConfig, groups_pending: usize) -> Self {
        Self { config, groups_pending }
    }

    /// Encodes the reply.
    pub fn write(&self, out: &mut AnswerSink<'_>) {
        out.map(5);
        for (name, value) in CONFIG_FIELDS.into_iter().zip(<[u8; 4]>::from(self.config)) {
            write_number(out, name, value);
        }
        write_number(out, "groups_pending", self.groups_pending);
    }

    /// Decodes an answer; `None` if it is not this reply.
    #[must_use]
    pub fn parse(answer: &[u8]) -> Option<Self> {
        let mut fields = Fields(answer);
        fields.map()?;
        let config: Vec<u8> = CONFIG_FIELDS.iter().map(|name| fields.number(name)).collect::<Option<_>>()?;
        Some(Self { config: QuorumConfig::decode(&config)?, groups_pending: fields.number("groups_pending")? })
    }
}

const CONFIG_FIELDS: [&str; 4] = ["n", "r", "w", "stale"];

pub(super) fn write_number(out: &mut AnswerSink<'_>, name: &str, value: impl TryInto<i64>) {
    out.bulk(name.as_bytes());
    out.int(value.try_into().unwrap_or(i64::MAX));
}

/// Reads the fields of a reply in the order in which they were written.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    pub(super) fn next(&mut self) -> Option<Answer<'a>> {
        let (answer, rest) = Answer::read(self.0)?;
        self.0 = rest;
        Some(answer)
    }

    pub(super) fn map(&mut self) -> Option<()> {
        matches!(self.next()?, Answer::Map { .. }).then_some(())
    }

    pub(super) fn field(&mut self, name: &str) -> Option<Answer<'a>> {
        self.next().filter(|found| *found == Answer::Bulk(name.as_bytes()))?;
        self.next()
    }

    pub(super) fn number<T: TryFrom<i64>>(&mut self, name: &str) -> Option<T> {
        number(self.field(name)?)
    }
}

pub(super) fn number<T: TryFrom<i64>>(answer: Answer<'_>) -> Option<T> {
    if let Answer::Int(number) = answer { number.try_into().ok() } else { None }
}
