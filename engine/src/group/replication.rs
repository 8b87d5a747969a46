//! Building blocks of the replication protocol, which `docs/replication.md` describes.
//!
//! [`quorum`] computes commit indexes and lease ends, `progress` tracks what to send each peer, `fanout` chooses who gets
//! it at once, `pace` schedules copies, and [`comparison`] detects diverged replicas.

pub(crate) mod distances;
pub(crate) mod fanout;
pub(crate) mod links;
pub(crate) mod notices;
pub(crate) mod pace;
pub(crate) mod progress;
pub(crate) mod reading;

pub use crate::protocol::comparison;
pub use crate::protocol::quorum;
