//! Limits on the size of a cluster.

/// Most members a group can have.
pub const MEMBERS_MAX: usize = 15;

/// The maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 128;
