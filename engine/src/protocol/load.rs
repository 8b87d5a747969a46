//! The load that a CPU reports to the balancer.

use serde::{Deserialize, Serialize};

use crate::base::ids::{GroupId, Slot};

/// The load of one CPU. Rates are per second.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CpuLoad {
    /// How much of the time it had work, without idle polling, in thousandths.
    pub busy_permille: u64,
    /// The operations of all its groups.
    pub operations: u64,
    /// Bytes of keys and values.
    pub used_bytes: u64,
    /// Their limit.
    pub memory_max: u64,
    /// The busiest groups, in descending order.
    pub groups: Vec<GroupLoad>,
    /// The bytes of each group that it leads.
    pub sizes: Vec<(GroupId, u64)>,
    /// For each group that this node's clients use: their requests, and how many of those are from clients that do not follow
    /// its leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ingress: Vec<(GroupId, u32, u32)>,
    /// Its groups, led or not, with so many keys that a split or merge would stall the CPU.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub large: Vec<GroupId>,
}

/// The load of one replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupLoad {
    /// The group.
    pub group: GroupId,
    /// Its operations.
    pub operations: u64,
    /// Those that would move with its leadership.
    pub requests: u64,
    /// The key that most requests name, with unprintable bytes escaped.
    pub hot_key: Option<String>,
    /// The slots of a sample of its requests, ascending.
    #[serde(default)]
    pub slots: Vec<Slot>,
}

impl CpuLoad {
    /// Returns the busy time that so many of its operations take.
    pub(crate) fn share(&self, operations: u64) -> u64 {
        self.busy_permille.saturating_mul(operations).checked_div(self.operations).unwrap_or(0)
    }
}
