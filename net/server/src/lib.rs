//! A node of Quorate, a replicated in-memory store, to run inside your own process.
//!
//! Load a [`config::Config`], start a [`node::Node`], and execute commands through its [`node::Handle`]. The node can
//! replicate your own [state machine](machine). The `quorate` crate re-exports these modules, and adds the command line
//! and the connectors.
//!
//! In `RUSTFLAGS`, `--cfg quorate_no_scripts` leaves out Luau, which needs a C++ compiler, and `--cfg quorate_no_postgres` leaves
//! out the PostgreSQL client.

#![cfg_attr(
    any(quorate_no_scripts, quorate_no_postgres),
    allow(unused, reason = "the full build checks for unused code")
)]

// Hidden items, here and elsewhere, are shared with the `quorate` crate and are not a stable API.
mod access;
mod admin;
pub mod archive;
pub mod config;
#[doc(hidden)]
pub mod context;
pub mod control;
#[doc(hidden)]
pub mod cpu;
mod driver;
mod http;
#[doc(hidden)]
pub mod io;
mod json;
#[cfg(test)]
mod manual;
mod metrics;
pub mod node;
pub mod report;
mod scheduler;
mod script;
#[doc(hidden)]
pub mod sink;
#[doc(hidden)]
pub mod version;
#[doc(hidden)]
pub mod wal;
#[doc(hidden)]
pub mod web;

#[doc(inline)]
pub use io::transport;
#[doc(inline)]
pub use quorate_client as client;
#[doc(inline)]
pub use quorate_engine::machine::custom as machine;
