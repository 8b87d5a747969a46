//! Frame decoding errors.

use quorate_engine::entry::EntryError;
use quorate_engine::ids::{EntryId, Epoch};
use quorate_engine::machine::command::{CommandError, Op};
use thiserror::Error;

use super::header::MAGIC;
use super::{Kind, Stage};

/// Why a frame could not be decoded. Framing is lost, so the connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The sender uses a different protocol.
    #[error("not the native protocol: expected magic {MAGIC:#010x}, found {found:#010x}; check the port")]
    Magic {
        /// The first four bytes, zero-padded if fewer have arrived.
        found: u32,
    },
    /// The sender uses a different wire version.
    #[error("the peer uses wire version {theirs} but this build uses {ours}; run compatible releases")]
    Version {
        /// The remote version.
        theirs: u16,
        /// The local version.
        ours: u16,
    },
    /// No kind has this number.
    #[error("unknown kind of frame: {number}")]
    Kind {
        /// The number.
        number: u16,
    },
    /// The kind is not allowed at this stage of the connection.
    #[error("unexpected {kind:?} frame at connection stage {stage:?}")]
    Unexpected {
        /// The kind.
        kind: Kind,
        /// The connection's stage.
        stage: Stage,
    },
    /// The declared length exceeds the limit for this kind.
    #[error("a {kind:?} frame of {length} bytes is longer than {limit}")]
    TooLong {
        /// The kind.
        kind: Kind,
        /// Bytes of the body, as announced.
        length: u32,
        /// The limit in bytes.
        limit: u32,
    },
    /// The body's length does not match its head.
    #[error("a {kind:?} frame should have {said} bytes and has {length}")]
    Length {
        /// The kind.
        kind: Kind,
        /// The expected length, or the size of the head if that is incomplete.
        said: u64,
        /// Bytes of the body.
        length: usize,
    },
    /// The bytes given end before the frame does.
    #[error("truncated frame: need {needed} bytes, have {have}")]
    Truncated {
        /// Bytes of the frame, or of its header.
        needed: usize,
        /// Bytes given.
        have: usize,
    },
    /// The checksum does not match.
    #[error("checksum mismatch in a {kind:?} frame: stored {stored:#010x}, computed {computed:#010x}")]
    Checksum {
        /// The kind in the header.
        kind: Kind,
        /// The checksum in the header.
        stored: u32,
        /// The checksum of the received bytes.
        computed: u32,
    },
    /// The head contains a value that is invalid for its type.
    #[error("the header of a {kind:?} frame is malformed")]
    Head {
        /// The kind.
        kind: Kind,
    },
    /// A field is out of range.
    #[error("{field} of a {kind:?} frame cannot be {value}")]
    Field {
        /// The kind.
        kind: Kind,
        /// The field.
        field: &'static str,
        /// Its value.
        value: u64,
    },
    /// A reserved field is not zero.
    #[error("a reserved field of a {kind:?} frame is not zero")]
    NotZero {
        /// The kind.
        kind: Kind,
    },
    /// A text is not UTF-8.
    #[error("{field} of a {kind:?} frame is not UTF-8")]
    Text {
        /// The kind.
        kind: Kind,
        /// The field.
        field: &'static str,
    },
    /// An `Append` contains a truncated or corrupt entry.
    #[error(transparent)]
    Entry(#[from] EntryError),
    /// The entries of an `Append` do not follow one another.
    #[error("entry {found} cannot follow {previous} in an append of epoch {epoch}")]
    Order {
        /// The entry before.
        previous: EntryId,
        /// The out-of-order entry.
        found: EntryId,
        /// The epoch of the leader that sends.
        epoch: Epoch,
    },
    /// The tail of a request is not a command.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// A request contains an internal command, which only leaders may append.
    #[error("{op:?} is an internal operation and cannot be requested")]
    Internal {
        /// Its operation.
        op: Op,
    },
    /// The tail of a reply is not an answer.
    #[error("the answer in a {kind:?} frame is malformed")]
    Answer {
        /// The kind.
        kind: Kind,
    },
}
