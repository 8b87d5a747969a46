//! The client library and server of Quorate, a replicated in-memory store.
//!
//! A quorum of nodes holds every write before it is acknowledged, and reads are linearizable. Use this crate to connect to
//! a cluster, or to run a node inside your own process. The protocol itself is in [`quorate_engine`].
//! To build less, depend on `quorate-client` for the client alone.
//!
//! **To embed a node, start at [`quorate_server`].** Its front page has a complete member that sets a price, calls a state
//! machine and follows its fills. This crate re-exports the modules that the member uses.
//!
//! # Example
//!
//! With `quorate dev` running:
//!
//! ```no_run
//! use quorate::client::{ClientOptions, blocking::Client};
//!
//! let mut client = Client::connect(ClientOptions::default())?;
//! client.set(b"px:ACME", b"100.25")?; // returns once a quorum holds it
//! assert_eq!(client.get(b"px:ACME")?.as_deref(), Some(&b"100.25"[..]));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Modules
//!
//! | Purpose | Modules |
//! |---|---|
//! | Connect to a cluster: blocking, from an event loop, or with Tokio | [`client`] |
//! | Run a node | [`node`], [`config`] |
//! | Replicate your own state machine | [`machine`], [`Node::builder`](node::Node::builder), [`cli::run_with`] |
//! | Replay its journal, and read archives of its streams | [`archive`] |
//! | The `quorate` command | [`cli`] |

// The exchange demo includes the example book, which imports from this crate by name.
extern crate self as quorate;

pub mod cli;
mod connectors;
mod program;

#[doc(inline)]
pub use quorate_client as client;
#[doc(inline)]
pub use quorate_engine::machine::custom as machine;
#[doc(inline)]
pub use quorate_server::{archive, config, node};
// For the tests, the benchmarks and the fuzz targets. These are not a stable API.
#[doc(hidden)]
pub use {
    cli::local_cluster,
    connectors::feed,
    quorate_client::{clock, wire},
    quorate_resp as resp,
    quorate_server::{io::transport, report},
};

/// Compiles the examples in `docs/embedding.md`, and runs its in-process cluster.
#[cfg(doctest)]
#[doc = include_str!("../../docs/embedding.md")]
mod embedding_page {}

/// Compiles the example in `docs/architecture.md`.
#[cfg(doctest)]
#[doc = include_str!("../../docs/architecture.md")]
mod architecture_page {}

/// Compiles the examples in `docs/rust-machines.md`.
#[cfg(doctest)]
#[doc = include_str!("../../docs/rust-machines.md")]
mod machines_page {}

/// Compiles the example in `docs/machine-replay.md`.
#[cfg(doctest)]
#[doc = include_str!("../../docs/machine-replay.md")]
mod replay_page {}

/// The command families, for the fuzz targets. Not a stable API.
#[doc(hidden)]
pub mod families {
    pub use quorate_server::cpu::commands::{run_script, session, specs};
}
