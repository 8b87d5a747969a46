//! Simulated clients and operators, one module per feature, each with its oracle.

mod blocked_rows;
pub(super) mod cutovers;
pub(super) mod events;
pub(super) mod eviction;
pub(super) mod feed;
pub(super) mod flushes;
pub(super) mod leases;
pub(super) mod machines;
pub(super) mod messages;
pub(super) mod moves;
pub(super) mod pipelines;
pub(super) mod quorums;
pub(super) mod read_through;
pub(super) mod relays;
mod row_rules;
pub(super) mod sessions;
pub(super) mod sink;
pub(super) mod sketches;
pub(super) mod stops;
pub(super) mod tenants;
mod tenure;
pub(super) mod transactions;
pub(super) mod versions;
pub(super) mod wal;
pub(super) mod watchers;
pub(super) mod workers;
