//! Per-request read and write quorums.
//!
//! A quorum read is a ReadIndex read: the leader evaluates it, then has enough members confirm that it still leads. Polling
//! any R replicas would not be linearizable even with R + W > N, because a membership change seals only the leader and a
//! takeover may seal members that the read never asks. A quorum write is an ordinary log entry whose reply waits for more
//! or fewer copies than the commit rule does.
//!
//! This module holds the settings, replies and measurements. The commands are in
//! `extension::quorum`, and the leader's rules in `leader::quorums`.
//!
//! # Source
//! `docs/quorums.md`. ReadIndex: D. Ongaro, "Consensus: Bridging Theory and Practice", 2014, section 6.4.

mod advisor;
pub(crate) mod meter;
mod policy;
mod reply;

pub use crate::protocol::quorum_config::{QuorumConfig, QuorumError, ReadOptions, ReadQuorum, WriteQuorum};
pub use advisor::{Advice, Percentiles};
pub(crate) use policy::{Copies, Goal};
pub(crate) use reply::Evidence;
pub use reply::{ConfigStatus, ReadReply, WriteReply, WriteState};
#[doc(hidden)]
pub use {
    crate::protocol::quorum_config::ReadPlan,
    advisor::Advisor,
    meter::{QuorumCounts, Round},
    policy::QuorumPolicy,
};

/// The channel that reports `key node` when a quorum read has waited for a replica to catch up.
pub const REPAIR_CHANNEL: &str = "quorum:repair";
