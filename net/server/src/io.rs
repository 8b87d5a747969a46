//! The operating system: clocks, sockets, TLS and private files.

pub(crate) mod courtesy;
pub(crate) mod private_file;
pub mod random;
pub mod reservation;
pub mod security;
pub mod transport;

pub use quorate_client::clock;
