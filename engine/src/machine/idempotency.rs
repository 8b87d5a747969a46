//! Deduplication of retried writes, by request id or by sequence number.

pub mod request;
pub mod source;
