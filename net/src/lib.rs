//! Everything that acts: clocks, transports, the wire, the doors of the daemon, the client library and the command line.

mod access;
mod admin;
pub mod cli;
pub mod client;
pub mod clock;
pub mod config;
mod context;
pub mod control;
mod cpu;
mod driver;
pub mod feed;
pub mod ingest;
mod kafka;
pub mod local_cluster;
#[cfg(test)]
mod manual;
pub mod node;
mod private_file;
pub mod report;
pub mod resp;
mod scheduler;
mod security;
mod sink;
pub mod transport;
mod wal;
pub mod wire;

/// The command families, for the fuzz targets. Not a stable API.
#[doc(hidden)]
pub mod families {
    pub use crate::cpu::commands::{plan, session, specs};
}
