//! Encodings: RESP, the native protocol and status reports.

pub mod report;
pub mod resp;

pub use quorate_client::wire;
