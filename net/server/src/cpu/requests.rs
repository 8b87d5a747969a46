//! Turns the input of clients, peers and other CPUs into calls of the shard.

mod handshake;
pub(super) mod inbox;
pub(super) mod native;
pub(super) mod reads;
pub(super) mod resp;
pub(super) mod submit;
