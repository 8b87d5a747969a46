//! Memory shared between threads: the log segment pool, mailboxes, published values and wake-up flags.
//!
//! Shared memory consists of 64-bit atomic words (`words`). Regions that another thread may read concurrently use
//! relaxed atomics, which cost the same as plain moves. Regions with exclusive access may be viewed as bytes. The types
//! enforce the distinction: an owner's `&mut` excludes byte views, and a mailbox record belongs to one side at a time.
//!
//! All of the crate's `unsafe` code is here: the byte views, whose contract is stated in `words` and upheld by `pool`
//! and `mailbox`, and one `set_len` in `lines`. `tests/loom*.rs` checks these with loom's atomics. `thin` and
//! `hardware` share nothing between threads, but are here because they also need `unsafe`.
//!
//! # Threads
//! - `pool::Pool`: one owner, any number of `PoolReader`s.
//! - `mailbox`: one producer, one consumer.
//! - `pipe`: one writer and one reader, in two processes.
//! - `lines::LineWriter`: one writer, any number of readers.
//! - `doorbell::Doorbell` and `sleeper::Sleeper`: one owner, any number of wakers.
#![expect(unsafe_code, reason = "views of shared memory as bytes; see the contract in `words`")]

mod atomic;
#[doc(hidden)]
pub mod doorbell;
#[doc(hidden)]
pub mod hardware;
pub mod lines;
#[doc(hidden)]
pub mod mailbox;
#[doc(hidden)]
pub mod pipe;
#[doc(hidden)]
pub mod pool;
#[doc(hidden)]
pub mod sleeper;
pub(crate) mod thin;
mod words;

pub(crate) use atomic::{AtomicU64, Ordering, fence};
pub(crate) use words::WordWriter;

const _: () = assert!(usize::BITS >= 64, "positions in shared memory are 64-bit and index it");
