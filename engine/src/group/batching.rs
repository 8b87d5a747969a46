//! Fewer messages and cache misses per write on a CPU with very many groups.

pub(super) mod batch;
pub(super) mod bundle;
pub(super) mod steady;
pub(super) mod write_buffer;
