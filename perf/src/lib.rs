//! The end-to-end harness: starts real processes, loads them over real sockets, and checks every reply.
//!
//! Absolute latencies depend on the machine and its load. Ratios between systems measured in turn are stable, above all
//! the ratio to the [`floor`]: the same processes and sockets, which only forward bytes.
//!
//! - [`load`] generates load through one [`load::Driver`] per protocol; [`histogram`] records the latencies.
//! - [`system`] lists the systems; [`process`] and [`nodes`] start them.
//! - [`measure`], [`report`] and [`plot`] produce the results; [`machine`] describes the host.
//! - [`faults`] injects faults and checks what clients observe. The other modules are mostly benchmarks.

mod benchmarks;
pub mod cli;
mod clients;
pub mod clock;
pub mod faults;
pub mod histogram;
pub mod load;
pub mod machine;
pub mod measure;
mod page;
pub mod plot;
mod record;
pub mod report;
mod rounds;
mod steal;
mod systems;
mod workers;

pub use benchmarks::{coherence, core_commits, embed, fanout, leases, rejoin, sink, sweep};
pub use clients::{connection, native, resp};
pub use systems::{floor, nodes, peers, process, quorum, system};
