//! The consistent core, which decides the members and leader of every group.
//!
//! Replicas commit entries by counting acknowledgements, and the core decides whose acknowledgements count. It keeps a
//! [`record::Record`] per group and sends configuration updates to the nodes as [`record::News`].

#[doc(hidden)]
pub mod balance;
pub mod core;
pub mod detector;
#[doc(hidden)]
pub mod directory;
#[doc(hidden)]
pub mod founding;
pub mod journal;
pub mod keyspace;
mod legacy;
#[doc(hidden)]
pub mod long_turns;
mod network;
pub mod operation;
#[doc(hidden)]
pub mod passwords;
pub mod planner;
pub mod rates;
pub mod record;
#[doc(hidden)]
pub mod retries;
pub mod roster;
pub mod state;
#[doc(hidden)]
pub mod timing;
#[doc(hidden)]
pub mod tolerance;
pub(crate) mod update;
pub mod upgrade;
#[doc(hidden)]
pub mod users;
#[doc(hidden)]
pub mod voters;
