//! One module per benchmark.

pub mod coherence;
pub mod core_commits;
pub(crate) mod curve;
pub(crate) mod day;
pub(crate) mod disturb;
pub(crate) mod durability;
pub mod embed;
pub(crate) mod events;
pub mod fanout;
pub(crate) mod feed;
pub(crate) mod hit_rate;
pub(crate) mod hot_key;
pub(crate) mod latency;
pub mod leases;
pub(crate) mod local;
pub(crate) mod moves;
pub(crate) mod quorum_reads;
pub mod rejoin;
mod remote;
pub mod sink;
pub mod sweep;
pub(crate) mod throughput;
pub(crate) mod versions;
pub(crate) mod workloads;
