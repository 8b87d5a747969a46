//! A node of Quorate, a replicated in-memory store, to run inside your own process.
//!
//! Load a [`config::Config`], start a [`node::Node`], and execute commands through its [`node::Handle`]. The node can
//! replicate your own [state machine](machine). The `quorate` crate re-exports these modules, and adds the command line
//! and the connectors.
//!
//! # Example
//!
//! This member sets a price, sends two orders to a replicated order book, and follows the fills. Run it on each of three
//! nodes with the configuration file of `quorate start`, and pass `--create` at the first start of the cluster.
//!
//! ```no_run
//! use std::{env, error::Error, fs, io, time::Duration};
//!
//! use quorate_server::client::follow::{StreamCursor, StreamId};
//! use quorate_server::config::Config;
//! use quorate_server::machine::{Call, Context, Machine, OutputStream, RestoreError};
//! use quorate_server::node::{Birth, Handle, Node};
//!
//! fn main() -> Result<(), Box<dyn Error>> {
//!     let path = env::args().nth(1).ok_or("usage: member CONFIG [--create]")?;
//!     let birth = if env::args().any(|argument| argument == "--create") { Birth::Create } else { Birth::Join };
//!     let settings = Config::from_text(&path, &fs::read_to_string(&path)?).build()?;
//!     let node = Node::builder(settings).machine::<Book>().start(birth)?;
//!     node.wait_until_ready(Duration::from_secs(60))?;
//!
//!     trade(&node.handle())?;
//!
//!     io::stdin().read_line(&mut String::new())?; // the node serves until you press Enter
//!     node.stop(); // hands its groups over to the other members
//!     Ok(())
//! }
//!
//! /// Sets a price, sends two orders and prints the fills. Returns the id of the last fill.
//! fn trade(handle: &Handle) -> Result<StreamId, Box<dyn Error>> {
//!     handle.set(b"px:ACME", b"100.25")?; // returns once a quorum holds it
//!     handle.call(&Call::new(b"{ACME}", "book", b"SELL"))?;
//!     handle.call(&Call::new(b"{ACME}", "book", b"BUY"))?;
//!
//!     let mut fills = StreamCursor::new(b"{ACME}:fills", StreamId::ZERO);
//!     while let Some(fill) = handle.follow(&mut fills, Duration::from_secs(1))? {
//!         println!("fill {}: {} lot", fill.id, fill.field("lots").unwrap_or_default().escape_ascii());
//!     }
//!     Ok(fills.position())
//! }
//!
//! /// The state that every member replicates: how many lots are for sale.
//! struct Book(u64);
//!
//! impl Machine for Book {
//!     const NAME: &'static str = "book";
//!
//!     fn create(_version: u32) -> Self {
//!         Self(0)
//!     }
//!
//!     fn output_streams(_version: u32, key: &[u8]) -> Vec<OutputStream> {
//!         vec![OutputStream::new([key, b":fills"].concat(), 10_000)]
//!     }
//!
//!     fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
//!         match input {
//!             b"SELL" => self.0 += 1,
//!             b"BUY" if self.0 > 0 => {
//!                 self.0 -= 1;
//!                 context.append(0, &[(b"lots", b"1")]);
//!             }
//!             _ => return reply.extend(b"REJECTED"),
//!         }
//!         reply.extend(b"ACCEPTED");
//!     }
//!
//!     fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
//!         reply.extend(self.0.to_string().bytes());
//!     }
//!
//!     fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
//!         out.extend(self.0.to_le_bytes());
//!     }
//!
//!     fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
//!         Ok(Self(u64::from_le_bytes(snapshot.try_into()?)))
//!     }
//!
//!     fn used_bytes(&self) -> usize {
//!         size_of::<Self>()
//!     }
//! }
//! ```
//!
//! `docs/embedding.md` in the repository explains leadership, failures and retries.
//!
//! # Build flags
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
#[doc(hidden)]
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
#[doc(hidden)]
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
pub use quorate_client as client;
#[doc(inline)]
pub use quorate_engine::machine::custom as machine;
