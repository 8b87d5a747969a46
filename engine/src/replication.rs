//! Replication of one group in steady state: what a replica does with an append, what a leader does with an answer.
//!
//! The rules are described in `docs/replication.md`. [`quorum`] decides what is committed and how
//! long a lease lasts, `progress` what a peer is sent next, `pace` how fast it is sent what others have
//! long held, `founding` whether a leader may begin at all, and [`comparison`] whose state is wrong if two of them differ.

pub(crate) mod batching;
pub(crate) mod bundle;
pub mod comparison;
pub(crate) mod founding;
pub(crate) mod notices;
pub(crate) mod pace;
pub(crate) mod progress;
pub mod quorum;
pub(crate) mod witness;
pub(crate) mod write_buffer;
