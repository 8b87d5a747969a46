//! RESP parsing errors.
//!
//! A [`ProtocolError`] closes the connection, because framing is lost. A [`Refusal`] fails only one request.

use thiserror::Error;

/// Why a connection has to be closed. The text is the reply, without the leading `-`.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProtocolError {
    /// The count after `*` is malformed.
    #[error("ERR Protocol error: invalid multibulk length")]
    MultibulkLength,
    /// The number after `*` is beyond the limit.
    #[error("ERR Protocol error: invalid multibulk length: {count} arguments, at most {max} (limits.arguments_max)")]
    TooManyArguments {
        /// The declared count.
        count: i64,
        /// [`Limits::args_max`](crate::Limits::args_max).
        max: u32,
    },
    /// The length after `$` is malformed or exceeds 512 MiB.
    #[error("ERR Protocol error: invalid bulk length")]
    BulkLength,
    /// More than 10 arguments before authentication.
    #[error("ERR Protocol error: unauthenticated multibulk length")]
    UnauthenticatedMultibulk,
    /// More than 16 KiB in one argument before authentication.
    #[error("ERR Protocol error: unauthenticated bulk length")]
    UnauthenticatedBulk,
    /// An argument does not start with `$`.
    #[error("ERR Protocol error: expected '$', got '{}'", got.escape_ascii())]
    ExpectedBulk {
        /// The byte in its place.
        got: u8,
    },
    /// An argument is not followed by CR LF.
    #[error("ERR Protocol error: expected CRLF after {length} bytes of bulk string")]
    UnterminatedBulk {
        /// The declared length.
        length: u32,
    },
    /// An inline request beyond the limit.
    #[error("ERR Protocol error: too big inline request")]
    InlineTooLong,
    /// An inline request with a quote that is not closed, or is followed by more than a space.
    #[error("ERR Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
}

/// Why a request was discarded. The connection stays open. The message is the reply, without the leading `-`.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// One argument is larger than any value may be.
    #[error("ERR argument of {length} bytes is larger than the limit of {max} bytes (limits.value_max)")]
    ArgumentTooLarge {
        /// The declared length.
        length: u32,
        /// [`Limits::bulk_bytes_max`](crate::Limits::bulk_bytes_max).
        max: u32,
    },
    /// All arguments together are too large.
    #[error("ERR request is larger than the limit of {max} bytes; split it")]
    RequestTooLarge {
        /// [`Limits::request_bytes_max`](crate::Limits::request_bytes_max).
        max: u32,
    },
}
