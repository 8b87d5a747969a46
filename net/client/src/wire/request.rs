//! Request and response frames, used by clients and by nodes that forward requests.
//!
//! Each request gets exactly one response: a [`Reply`] (done, or accepted by the leader) or a [`Refusal`] (no effect,
//! or outcome unknown). Responses arrive in any order and are matched to requests by `number`.
//!
//! # Time and units
//! `timeout_us` starts on arrival at the first node, which subtracts the elapsed time when it forwards the request.

use quorate_engine::Unaligned;
use quorate_engine::ids::LogIndex;
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::command::Command;
use rkyv::bytecheck::CheckBytes;
use rkyv::{Archive, Portable, Serialize};

use super::header::{push_archived, push_frame};
use super::hello::cut;
use super::{About, Kind};

/// Longest text of a [`Refusal`], in bytes.
pub(super) const REFUSAL_TEXT_BYTES_MAX: usize = 1024;

/// The acknowledgement level: how far a request must progress before it is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default, Archive, Serialize, Portable, CheckBytes)]
#[rkyv(as = Level)]
#[bytecheck(crate = rkyv::bytecheck)]
#[repr(u8)]
pub enum Level {
    /// The leader has appended it. It may still be lost with the leader.
    Accepted,
    /// A write quorum holds it and it has been applied.
    #[default]
    Commit,
    /// As `Commit`, and no node serves an older value any more. A read at this level is consistent with such writes.
    Coherent,
    /// As `Commit`, and the sink database has stored the write.
    Sink,
    /// As `Commit`, for data restored from the database after a loss. It does not wait for the sink.
    Restored,
}

impl From<quorate_engine::Level> for Level {
    fn from(level: quorate_engine::Level) -> Self {
        match level {
            quorate_engine::Level::Accepted => Self::Accepted,
            quorate_engine::Level::Commit => Self::Commit,
            quorate_engine::Level::Coherent => Self::Coherent,
            quorate_engine::Level::Restored => Self::Restored,
            // Only the leader chooses `Decided`; other nodes request `Sink`.
            quorate_engine::Level::Sink | quorate_engine::Level::Decided => Self::Sink,
        }
    }
}

impl From<Level> for quorate_engine::Level {
    fn from(level: Level) -> Self {
        match level {
            Level::Accepted => Self::Accepted,
            Level::Commit => Self::Commit,
            Level::Coherent => Self::Coherent,
            Level::Sink => Self::Sink,
            Level::Restored => Self::Restored,
        }
    }
}

/// The number and options of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RequestHead {
    /// The request number, echoed in the response. The sender keeps it unique among its requests in flight on this
    /// connection.
    pub number: u64,
    /// The acknowledgement level.
    pub level: Level,
    /// How many nodes have forwarded the request.
    pub hops: u8,
    /// The timeout in microseconds; 0 selects the node's limit.
    pub timeout_us: u32,
    /// A log index that a read must observe; its epoch is in the frame header. With 0, the latest committed state
    /// suffices.
    pub read_after: LogIndex,
}

/// A command and how it is to be executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request<'a> {
    /// The request number and options.
    pub head: RequestHead,
    /// The command, checked.
    pub command: Command<'a>,
    /// The encoded command, as stored in the log.
    pub encoded: &'a [u8],
}

/// The archived head of a [`Request`]; the command is the tail.
#[derive(Clone, Copy, Debug, Archive, Serialize)]
pub(super) struct RequestWire {
    #[rkyv(with = Unaligned)]
    pub(super) number: u64,
    #[rkyv(with = Unaligned)]
    pub(super) read_after: u64,
    #[rkyv(with = Unaligned)]
    pub(super) timeout_us: u32,
    pub(super) level: Level,
    pub(super) hops: u8,
    pub(super) zero: [u8; 2],
}

impl From<&RequestHead> for RequestWire {
    fn from(head: &RequestHead) -> Self {
        Self {
            number: head.number,
            read_after: head.read_after.0,
            timeout_us: head.timeout_us,
            level: head.level,
            hops: head.hops,
            zero: [0; 2],
        }
    }
}

impl RequestHead {
    /// Appends a request for `command` to `out`.
    pub fn encode(&self, out: &mut Vec<u8>, about: About, command: &Command<'_>) {
        push_frame(out, Kind::Request, about, |out| {
            push_archived(out, &RequestWire::from(self));
            command.encode_into(out);
        });
    }
}

/// Appends a request for an already encoded command, for example to forward it.
pub fn encode_request_bytes(out: &mut Vec<u8>, about: About, head: &RequestHead, command: &[u8]) {
    push_frame(out, Kind::Request, about, |out| {
        push_archived(out, &RequestWire::from(head));
        out.extend_from_slice(command);
    });
}

/// The response to a request that was executed or accepted. The frame header carries the group and epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reply<'a> {
    /// The request number, level and log position.
    pub head: ReplyHead,
    /// With [`Level::Commit`] the answer of the state machine, to be read with
    /// [`Answer::read`](quorate_engine::machine::answer::Answer::read); with [`Level::Accepted`] empty.
    pub answer: &'a [u8],
}

/// Which request was answered, and with which token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct ReplyHead {
    /// The request number.
    pub number: u64,
    /// The acknowledgement level reached.
    pub level: Level,
    /// Of a write: its entry. Of a read: the last entry it saw.
    pub index: LogIndex,
    /// How many times the group has permanently lost data. Tokens from another generation prove nothing.
    pub loss_gen: u64,
}

/// The archived head of a [`Reply`]; the answer is the tail.
#[derive(Clone, Copy, Debug, Archive, Serialize)]
pub(super) struct ReplyWire {
    #[rkyv(with = Unaligned)]
    pub(super) number: u64,
    #[rkyv(with = Unaligned)]
    pub(super) index: u64,
    #[rkyv(with = Unaligned)]
    pub(super) loss_gen: u64,
    pub(super) level: Level,
    pub(super) zero: [u8; 7],
}

impl From<&ReplyHead> for ReplyWire {
    fn from(head: &ReplyHead) -> Self {
        Self { number: head.number, index: head.index.0, loss_gen: head.loss_gen, level: head.level, zero: [0; 7] }
    }
}

impl ReplyHead {
    /// Appends a reply whose answer is written by `write_answer` straight into `out`. With [`Level::Accepted`] it must
    /// write nothing.
    pub fn encode_with(&self, out: &mut Vec<u8>, about: About, write_answer: impl FnOnce(&mut AnswerSink<'_>)) {
        push_frame(out, Kind::Reply, about, |out| {
            push_archived(out, &ReplyWire::from(self));
            write_answer(&mut AnswerSink::into(out));
        });
    }
}

impl Reply<'_> {
    /// Appends the frame to `out`.
    pub fn encode(&self, out: &mut Vec<u8>, about: About) {
        debug_assert!(self.head.level != Level::Accepted || self.answer.is_empty(), "nothing was executed yet");
        push_frame(out, Kind::Reply, about, |out| {
            push_archived(out, &ReplyWire::from(&self.head));
            out.extend_from_slice(self.answer);
        });
    }
}

/// Whether a failed request may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Portable, CheckBytes)]
#[rkyv(as = Certainty)]
#[bytecheck(crate = rkyv::bytecheck)]
#[repr(u8)]
pub enum Certainty {
    /// It was not appended, so it had no effect and never will.
    Never,
    /// It was or may have been appended, and its outcome is not yet known.
    Unknown,
}

/// Why a request failed. Parentheses give the meaning of the [`Refusal`]'s `details`; unused details are 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Portable, CheckBytes)]
#[rkyv(as = RefusalCode)]
#[bytecheck(crate = rkyv::bytecheck)]
#[repr(u8)]
pub enum RefusalCode {
    /// A queue, window or log is full (retry delay in microseconds).
    Overload,
    /// Too few replicas respond (number responding, number required).
    NoQuorum,
    /// Another node leads the group (its id, or 0 if unknown).
    NotLeader,
    /// The group is unavailable until an operator intervenes (number of missing replicas).
    Unavailable,
    /// The memory limit is reached (bytes used, limit).
    OutOfMemory,
    /// The key, value or command is too long (length in bytes, limit).
    TooLarge,
    /// The keys belong to different slots.
    CrossSlot,
    /// The request timed out (timeout in microseconds).
    Timeout,
    /// The leader was lost while the request was in flight.
    LeaderLost,
    /// The request was forwarded too many times (hop count).
    TooManyHops,
    /// The node does not support the request.
    NotBuilt,
    /// The node is shutting down.
    Stopping,
}

/// The response to a request that was refused or whose outcome is unknown. The frame header carries the group and
/// epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal<'a> {
    /// The request number.
    pub number: u64,
    /// Whether it may have happened.
    pub certainty: Certainty,
    /// The reason.
    pub code: RefusalCode,
    /// Two numbers whose meaning depends on `code`.
    pub details: [u64; 2],
    /// A human-readable message that starts with an upper-case code, truncated to 1 KiB.
    pub text: &'a str,
}

/// The archived head of a [`Refusal`]; the text is the tail.
#[derive(Clone, Copy, Debug, Archive, Serialize)]
pub(super) struct RefusalWire {
    #[rkyv(with = Unaligned)]
    pub(super) number: u64,
    #[rkyv(with = Unaligned)]
    pub(super) first_detail: u64,
    #[rkyv(with = Unaligned)]
    pub(super) second_detail: u64,
    #[rkyv(with = Unaligned)]
    pub(super) text_len: u16,
    pub(super) code: RefusalCode,
    pub(super) certainty: Certainty,
    pub(super) zero: [u8; 4],
}

impl Refusal<'_> {
    /// Appends the frame to `out`.
    pub fn encode(&self, out: &mut Vec<u8>, about: About) {
        let text = cut(self.text, REFUSAL_TEXT_BYTES_MAX);
        let head = RefusalWire {
            number: self.number,
            first_detail: self.details[0],
            second_detail: self.details[1],
            text_len: u16::try_from(text.len()).expect("cut to 1 KiB"),
            code: self.code,
            certainty: self.certainty,
            zero: [0; 4],
        };
        push_frame(out, Kind::Refusal, about, |out| {
            push_archived(out, &head);
            out.extend_from_slice(text.as_bytes());
        });
    }
}
