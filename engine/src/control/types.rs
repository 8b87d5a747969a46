//! What the core logs, keeps and sends. Nothing here knows the [`State`](super::state::State) as a whole.

pub(super) mod birth;
pub(super) mod command;
pub mod directory;
pub mod founding;
pub mod journal;
pub mod keyspace;
pub mod operation;
pub(super) mod order;
pub mod passwords;
pub mod record;
pub(super) mod refusal;
pub(super) mod reserved;
pub(super) mod resumption;
pub mod roster;
pub mod users;
pub mod voters;

/// How far a restore advances each counter: more than thirty years of one decision per millisecond. A power of ten
/// keeps the original value readable, and a thousand restores stay below 2^53.
pub const JUMP: u64 = 1_000_000_000_000;
