//! Models and harnesses for tests, fuzzing and simulation. Nothing here affects production builds.

// Only `quorate-sim` uses it, and Cargo would warn of it in a build without that program.
#[cfg(not(test))]
use clap as _;

pub mod cluster;
pub mod collections;
pub mod database;
pub mod disk;
pub mod history;
pub mod log_model;
pub mod machine;
pub mod model;
mod parcel;
pub mod sim;
pub mod store;
pub mod versions;
pub mod wal_input;
pub mod wheel_model;
