//! Reports errors under the codes that Redis clients know.
//!
//! A Redis code is put in front of the whole text, so nothing is lost and [`untranslated`] can undo it.
//!
//! Clients raise a code that they do not know, so most of ours stay. php-redis instead returns `false` for `ERR`, `NOSCRIPT`,
//! `NOQUORUM`, `NOGOODSLAVE`, `WRONGTYPE`, `BUSYGROUP` and `NOGROUP`. So on every connection, `NOQUORUM` and the `ERR` of a limit
//! that Redis lacks get another code in front.
//!
//! The codes that make cluster clients retry are optional: redis-py then repeats a whole pipeline, with the writes that succeeded.
//!
//! # Invariants
//! I1. An error gets a code that clients retry only if no part of its request has had an effect.

use quorate_engine::serving::is_panic;

use crate::glob;

/// How the errors of the limits that Redis lacks go on after `ERR`, as glob patterns. Many are stored replies, whose text is fixed.
const LIMITS: &[&str] = &[
    "argument of * bytes is larger than the limit of *",
    "command of * bytes is larger than the limit of *",
    "value of * bytes is larger than the limit of *",
    "key of * bytes is longer than the limit of *",
    "core value of * bytes exceeds the limit of *",
    "a snapshot of * bytes exceeds the limit of *",
    "string exceeds maximum allowed size *",
    "hash exceeds maximum allowed size *",
    "collection exceeds maximum allowed size *",
    "* staged writes, which is the *",
    "* parties have already responded to *",
    "Protocol error: invalid multibulk length: * (limits.arguments_max)",
    "a connection may *",
    "a reply within the script is longer than *",
    "an event of the instance needs a log entry of *",
    "more than *",
    "request is larger than the limit of *",
    "the answer is longer than *",
    "the arguments of this call exceed *",
    "the cluster is at its limit of *",
    "the command would look at more than *",
    "the destination would have more than *",
    "the event takes * bytes, *",
    "the instance is too large *",
    "the keys are larger than *",
    "the reply does not fit *",
    "the reply is longer than *",
    "the reply would be too long *",
    "the rules of a user may take *",
    "the script exceeded its *",
    "the script is longer than *",
    "the script passed too much data *",
    "the slot has more than *",
    "the sources have more than *",
    "the transaction took more than *",
    "the value does not fit *",
    "the writes and the reply do not fit *",
    "there are too many shared definitions*",
    "this connection already uses *",
    "transaction or command exceeds *",
    "value is out of range, at most *",
];

const MATCHED_BYTES_MAX: usize = 256;

/// The codes under which a connection reports errors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ErrorCodes {
    /// Ours, unless a client would take the error for a result.
    #[default]
    Quorate,
    /// Also those that Redis clients retry.
    Redis,
}

/// What an error stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extent {
    Request,
    /// One of several commands or slots, whose others may have run.
    Part,
}

/// Returns the code that goes in front of an error, if it needs one.
pub(crate) fn added_code(text: &str, codes: ErrorCodes, extent: Extent) -> Option<&'static str> {
    let (code, rest) = text.split_once(' ').unwrap_or((text, ""));
    // A request that has caused a panic would cause the next.
    let may_retry = || extent == Extent::Request && !is_panic(rest);
    match code {
        "ERR" => limit_code(text.as_bytes()),
        "NOQUORUM" if may_retry() => Some("NOREPLICAS"),
        _ if codes == ErrorCodes::Quorate => None,
        "UNAVAILABLE" if may_retry() => Some("CLUSTERDOWN"),
        "NOTLEADER" if may_retry() => Some("TRYAGAIN"),
        "OVERLOAD" if rest.starts_with(|first: char| first.is_ascii_digit()) && may_retry() => Some("TRYAGAIN"),
        "OVERLOAD" => Some("OOM"),
        _ => None,
    }
}

/// Returns the code that goes in front of the error of a limit that Redis lacks. No client retries it.
pub(crate) fn limit_code(text: &[u8]) -> Option<&'static str> {
    let rest = text.strip_prefix(b"ERR ")?;
    // The start of each pattern is enough, and a script may raise a text of any length.
    let rest = &rest[..rest.len().min(MATCHED_BYTES_MAX)];
    LIMITS.iter().any(|pattern| glob::matches(pattern.as_bytes(), rest)).then_some("LIMIT")
}

/// Returns an error without the code that was put in front of it.
#[must_use]
pub fn untranslated(text: &[u8]) -> &[u8] {
    let Some((code, rest)) = str::from_utf8(text).ok().and_then(|text| text.split_once(' ')) else { return text };
    let is_added = [Extent::Request, Extent::Part]
        .into_iter()
        .any(|extent| added_code(rest, ErrorCodes::Redis, extent) == Some(code));
    if is_added { rest.as_bytes() } else { text }
}

#[cfg(test)]
mod tests;
