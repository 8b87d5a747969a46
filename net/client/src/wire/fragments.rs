//! Carries frames between nodes in fragments, so that others can pass them.
//!
//! A *run* is one or more whole frames of one partition. Its fragments travel as chunks of a stream that no snapshot has, with the
//! partition as their group and the length of the run as their time. Their sequence number is a *mark*, which the receiver echoes.
//!
//! # Bounds
//! At most [`RUNS_MAX`] runs of a connection are incomplete, each within the limit of one frame.

use quorate_engine::ids::{EntryId, Epoch, GroupId};
use quorate_engine::message::{Append, Chunk, ChunkAck, ChunkProgress, Message, StreamId};
use quorate_engine::time::LogTime;

use super::header::seal;
use super::{About, BodyLimits, DecodeError, HEADER_BYTES, Kind, encode_message};

/// How many runs a sender may interleave.
pub const RUNS_MAX: usize = 4;

const STREAM: StreamId = StreamId(u64::MAX);

/// A frame of this protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part<'a> {
    /// The next bytes of a run.
    Fragment(Fragment<'a>),
    /// All fragments have arrived through one with this mark.
    Ack(u32),
}

/// Consecutive bytes of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fragment<'a> {
    /// The first group of the partition.
    pub partition: GroupId,
    /// The length of the whole run.
    pub run_bytes: u64,
    /// Means something only to the sender.
    pub mark: u32,
    /// The bytes.
    pub bytes: &'a [u8],
}

impl<'a> Part<'a> {
    /// Returns `None` for a message of replication.
    #[inline]
    #[must_use]
    pub fn of(group: GroupId, message: &Message<'a>) -> Option<Self> {
        match *message {
            Message::Chunk(Chunk { stream: STREAM, sequence, time, body, .. }) => {
                Some(Self::Fragment(Fragment { partition: group, run_bytes: time.0, mark: sequence, bytes: body }))
            }
            Message::ChunkAck(ChunkAck { stream: STREAM, progress: ChunkProgress::Received { sequence } }) => {
                Some(Self::Ack(sequence))
            }
            _ => None,
        }
    }

    /// Appends the frame to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Fragment(Fragment { partition, run_bytes, mark, bytes }) => {
                let (base, at, time) = (EntryId::START, EntryId::START, LogTime(run_bytes));
                let chunk = Chunk { stream: STREAM, sequence: mark, is_last: false, base, at, time, body: bytes };
                encode_message(out, About { group: partition, epoch: Epoch(0) }, &Message::Chunk(chunk));
            }
            Self::Ack(sequence) => {
                let ack = ChunkAck { stream: STREAM, progress: ChunkProgress::Received { sequence } };
                encode_message(out, About::NOTHING, &Message::ChunkAck(ack));
            }
        }
    }
}

/// Appends the frame of `append` up to its entries.
pub fn encode_append_head(out: &mut Vec<u8>, about: About, append: &Append<'_>) {
    let start = out.len();
    encode_message(out, about, &Message::Append(Append { entries: &[], ..*append }));
    seal(&mut out[start..], Kind::Append, append.entries.len());
}

/// The incomplete runs of one connection.
#[derive(Debug, Default)]
pub struct Reassembly {
    runs: Vec<Run>,
}

#[derive(Debug)]
struct Run {
    partition: GroupId,
    len: usize,
    bytes: Vec<u8>,
}

impl Reassembly {
    /// Returns the run that a fragment completes. Its frames are not checked yet.
    ///
    /// # Errors
    /// The fragment does not fit its run, or exceeds a bound. The connection must be closed.
    pub fn add(&mut self, fragment: &Fragment<'_>, limits: &BodyLimits) -> Result<Option<Vec<u8>>, DecodeError> {
        let Fragment { partition, run_bytes, bytes, .. } = *fragment;
        let error = |field| DecodeError::Field { kind: Kind::Chunk, field, value: run_bytes };
        let len = usize::try_from(run_bytes).unwrap_or(usize::MAX);
        let index = self.runs.iter().position(|run| run.partition == partition).unwrap_or(self.runs.len());
        if index == RUNS_MAX {
            return Err(error("the length of one run too many"));
        } else if index == self.runs.len() {
            // Growing would copy megabytes at once. The pages are not touched before their bytes arrive.
            let mut bytes = Vec::new();
            if len.saturating_sub(HEADER_BYTES) > limits.peer_bytes_max as usize
                || bytes.try_reserve_exact(len).is_err()
            {
                return Err(error("the length of a run"));
            }
            self.runs.push(Run { partition, len, bytes });
        }
        let run = &mut self.runs[index];
        if run.len != len || bytes.len() > len - run.bytes.len() {
            return Err(error("the length of a run"));
        }
        run.bytes.extend_from_slice(bytes);
        Ok((run.bytes.len() == len).then(|| self.runs.swap_remove(index).bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(runs: &mut Reassembly, partition: u32, run_bytes: u64, bytes: &[u8]) -> Result<Option<Vec<u8>>, ()> {
        let fragment = Fragment { partition: GroupId(partition), run_bytes, mark: 0, bytes };
        runs.add(&fragment, &BodyLimits::DEFAULT).map_err(drop)
    }

    #[test]
    fn the_head_of_an_append_and_its_entries_are_its_frame() {
        let (about, sent) = (About { group: GroupId(3), epoch: Epoch(2) }, quorate_engine::time::Instant(9));
        let (prev, commit) = (EntryId::START, EntryId::START.index);
        let append = Append { stream: StreamId::LIVE, prev, commit, sent, entries: &[7; 48] };
        let (mut whole, mut head) = (vec![1], vec![1]);
        encode_message(&mut whole, about, &Message::Append(append));
        encode_append_head(&mut head, about, &append);
        assert_eq!([&head, append.entries].concat(), whole);
    }

    #[test]
    fn interleaved_runs_are_put_together() {
        let runs = &mut Reassembly::default();
        assert_eq!([add(runs, 1, 4, b"ab"), add(runs, 2, 2, b"x")], [Ok(None), Ok(None)]);
        assert_eq!(add(runs, 1, 4, b"cd"), Ok(Some(b"abcd".to_vec())));
        assert_eq!(add(runs, 1, 1, b"e"), Ok(Some(b"e".to_vec())));
        assert_eq!(add(runs, 2, 2, b"y"), Ok(Some(b"xy".to_vec())));
    }

    #[test]
    fn a_fragment_beyond_a_bound_is_refused() {
        let runs = &mut Reassembly::default();
        assert_eq!(add(runs, 0, 2 << 30, b"a"), Err(()));
        (0..4).for_each(|partition| assert_eq!(add(runs, partition, 2, b"a"), Ok(None)));
        assert_eq!([add(runs, 4, 2, b"a"), add(runs, 0, 3, b"b"), add(runs, 0, 2, b"bc")], [Err(()), Err(()), Err(())]);
    }
}
