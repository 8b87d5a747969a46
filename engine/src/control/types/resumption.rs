//! How a process that has loaded a write-ahead log asks to continue its incarnation.

use serde::{Deserialize, Serialize};

use crate::base::ids::ReplicaId;
use crate::storage::wal::backup::Floors;

/// What a log holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Saved {
    /// Everything: its process has stopped cleanly.
    All,
    /// All that its process has acknowledged or promised.
    Acknowledged,
    /// Maybe less, so the incarnation is over.
    Part,
    /// The backup of another cluster, for a founder of this one.
    Backup {
        /// All founders must have the same.
        id: u64,
        /// Where the new cluster begins to count.
        floors: Floors,
    },
}

/// The registration of a process that has a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resumption {
    /// The incarnation that wrote the log.
    #[serde(rename = "run")]
    pub replica: ReplicaId,
    /// The nonce of the process that did.
    pub old: u64,
    /// The nonce of this process. It is stored with the log, so that a restart before the answer repeats it.
    pub new: u64,
    /// What the log holds.
    pub saved: Saved,
}
