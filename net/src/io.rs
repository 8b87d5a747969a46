//! The operating system: clocks, sockets, TLS and private files.

pub mod clock;
pub(crate) mod private_file;
pub(crate) mod security;
pub mod transport;
