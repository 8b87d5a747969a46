//! Data structures that know nothing of replication: queues, the timer wheel and lock-free primitives.

pub(crate) mod block_queue;
pub(crate) mod command_buffer;
#[doc(hidden)]
pub mod flat;
pub(crate) mod id_map;
pub(crate) mod inline_queue;
pub(crate) mod lazy_box;
pub(crate) mod slab;
pub mod sync;
pub(crate) mod unaligned;
pub mod wheel;
