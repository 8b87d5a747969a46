//! Tests of the engine through its public API, one subject a module. They share a binary to keep the build short.

mod automata;
mod bootstrap;
mod bundles;
mod caches;
mod changes;
mod coherent_reads;
mod collections;
mod cutovers;
mod deposed_writes;
mod distance;
mod divergence;
mod downtime;
mod events;
mod exactly_once;
mod expiry;
mod hosted;
mod lazy_followers;
mod leases;
mod limits;
mod machines;
mod moves;
#[path = "../../../net/tests/support/needs.rs"]
mod needs;
mod panics;
mod quorums;
mod replication;
mod silence;
mod sim;
mod sink;
mod snapshot_transfer;
mod stops;
mod support;
mod takeover;
mod transactions;
mod versions;
mod waiting_list;
