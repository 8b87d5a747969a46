//! The demos, and one quick test of each other feature against real processes. `cluster` and `clients` go into depth.
//!
//! The demos cover leases, quorums, the waiting list, delay buffers, state machines, version vectors and rebalancing.
//! A test here needs no other program and no privileges, and passes on a busy machine.

mod commands;
mod demos;
mod embedded_member;
mod listeners;
mod operations;
mod subscriptions;
mod unix_sockets;

#[expect(dead_code, reason = "`cluster` uses the rest")]
#[path = "../support/daemons.rs"]
mod daemons;
#[expect(dead_code, reason = "`cluster` uses the rest")]
#[path = "../support/load.rs"]
mod load;
#[path = "../support/needs.rs"]
mod needs;
#[expect(dead_code, reason = "`cluster` uses the rest")]
#[path = "../support/resp.rs"]
mod resp;
#[path = "../support/running.rs"]
mod running;
