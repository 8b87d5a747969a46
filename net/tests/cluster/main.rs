//! Clusters as users run them: one `quorate start` process per node, with real sockets and signals.
//!
//! Each test has its own nodes, ports and folder; checks that inject no fault may share a test. Tests wait for
//! conditions, up to a deadline. Most clusters have several partitions, and a long suspicion timeout, so that a busy
//! machine causes no failover.

mod acl;
mod admin;
mod applications;
mod backup;
mod blocked_links;
mod browsers;
mod caches;
mod channels;
mod clocks;
mod coherence;
mod collections;
mod common_commands;
mod consistent_core;
mod copying;
#[path = "../support/daemons.rs"]
mod daemons;
mod database;
mod defaults;
mod delay_buffer;
mod direct_routing;
mod divergence;
mod durability;
mod embedded_machines;
mod error_codes;
mod events;
mod eviction;
mod exhaustion;
mod feed;
mod following;
mod graceful_stop;
mod grown;
mod hostile_bytes;
mod ingest;
mod joining;
mod large_bitmaps;
mod large_database;
mod large_replies;
mod large_values;
mod large_writes;
mod leadership;
mod lean;
mod leases;
mod limits;
#[path = "../support/load.rs"]
mod load;
mod log_read;
mod logs;
mod lost_connection;
mod lost_follower;
mod lost_memory;
mod lost_quorum;
mod machine_guide;
mod machines;
mod many_cpus;
mod membership;
mod memory;
mod meta;
mod mixed_pipelines;
mod monitoring;
#[path = "../support/needs.rs"]
mod needs;
mod one_server;
mod operator;
mod order_book;
mod panics;
mod password;
mod planned_stop;
mod promises;
mod publishing;
mod quorums;
mod read_through;
mod rebalancing;
mod redis_tools;
mod relays;
mod released_ids;
mod resending;
#[path = "../support/resp.rs"]
mod resp;
mod restored_core;
mod returning;
mod rolling_restart;
mod safe_writes;
mod second_founding;
mod security;
mod sentinel;
mod shared_memory;
mod sink;
mod standalone;
mod starting;
mod status;
mod stopping;
mod storms;
mod streams;
mod takeover;
mod teardown;
mod tokio_client;
mod tracking;
mod trading_feed;
mod transactions;
mod upgrade;
mod versions;
mod write_order;
