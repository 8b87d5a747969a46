//! Finds the end of a reply with an independent decoder. Several test binaries include this file.

use redis_protocol::{resp2, resp3};

/// Returns the length of the first reply, in RESP2 or RESP3, or `None` if it is incomplete. Panics if it is malformed.
pub(crate) fn reply_len(bytes: &[u8]) -> Option<usize> {
    resp2::decode::decode_range(bytes)
        .map(|frame| frame.map(|(_, len)| len))
        .or_else(|_| resp3::decode::complete::decode_range(bytes).map(|frame| frame.map(|(_, len)| len)))
        .unwrap_or_else(|error| panic!("{error}: {}", bytes.escape_ascii()))
}
