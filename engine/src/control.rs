//! The consistent core, which decides the members and leader of every group.
//!
//! Replicas commit entries by counting acknowledgements, and the core decides whose acknowledgements count. It keeps a
//! [`record::Record`] per group and sends configuration updates to the nodes as [`record::ConfigUpdate`].
//!
//! Each module uses only those above it:
//!
//! | Module | Job |
//! |---|---|
//! | `legacy` | The rules for entries that were logged at an early feature version |
//! | `types` | What is logged and sent: commands, operations, events, errors, and the parts of the state |
//! | [`upgrade`] | The steps by which the feature version rises |
//! | [`state`] | The replicated state machine |
//! | `policy` | What the leader proposes: the failure detector, the planner and the balancer |
//! | [`consensus`] | A voter: its log, its elections, and the requests of nodes |

pub mod consensus;
mod legacy;
mod policy;
pub mod state;
mod types;
pub mod upgrade;

pub use self::policy::{balance, long_turns, retries, timing, tolerance};
pub use self::policy::{detector, planner, rates};
pub(crate) use self::state::update;
pub use self::types::{directory, founding, passwords, users, voters};
pub use self::types::{journal, keyspace, operation, record, roster};
