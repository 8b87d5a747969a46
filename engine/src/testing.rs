//! Models and harnesses for tests, fuzzing and simulation. Nothing here affects production builds.

// Only `quorate-sim` uses it, and Cargo would warn of it in a build without that program.
#[cfg(not(test))]
use clap as _;

#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod collections;
#[doc(hidden)]
pub mod database;
#[doc(hidden)]
pub mod disk;
#[doc(hidden)]
pub mod history;
#[doc(hidden)]
pub mod log_model;
pub mod machine;
#[doc(hidden)]
pub mod mapping;
#[doc(hidden)]
pub mod model;
mod parcel;
#[doc(hidden)]
pub mod sim;
#[doc(hidden)]
pub mod store;
#[doc(hidden)]
pub mod versions;
#[doc(hidden)]
pub mod wal_input;
#[doc(hidden)]
pub mod wheel_model;
