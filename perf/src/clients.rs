//! The clients that generate load, one per protocol.

pub mod connection;
pub(crate) mod eager;
pub mod native;
pub mod resp;
pub(crate) mod subscriber;
