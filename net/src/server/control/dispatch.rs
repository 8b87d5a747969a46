//! Routes received messages and the local core's outputs.

pub(super) mod inbound;
pub(super) mod links;
pub(super) mod outputs;
