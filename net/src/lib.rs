//! Everything that acts: clocks, transports, the wire, the doors of the daemon, the client library and the command line.

pub mod cli;
pub mod client;
pub mod config;
mod connectors;
mod io;
#[cfg(test)]
mod manual;
mod program;
mod protocol;
mod server;

pub use cli::local_cluster;
pub use connectors::feed;
pub use connectors::ingest;
pub use io::clock;
pub use io::transport;
pub use protocol::report;
pub use protocol::resp;
pub use protocol::wire;
pub use server::control;
pub use server::node;

/// The command families, for the fuzz targets. Not a stable API.
#[doc(hidden)]
pub mod families {
    pub use crate::server::cpu::commands::{plan, session, specs};
}
