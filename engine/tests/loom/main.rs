//! Every thread interleaving of the lock-free structures. Run with `bash .ci/run interleavings`.

#![cfg(loom)]

mod lines;
mod pipe;
mod rings;
mod sleeper;
