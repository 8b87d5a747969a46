//! Limits on the model's state space.

/// The size of a model, and limits on each kind of action.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// Nodes 1, 2, 3, …
    pub nodes: u16,
    /// The number of initial members, from node 1 on; the other nodes are learners. Node 1 leads.
    pub members: u16,
    /// Nodes that do not replicate the log unless they are members.
    pub idle: Vec<u16>,
    /// How many members must hold a write.
    pub write_quorum: usize,
    /// The delivery guarantees between processes.
    pub links: Links,
    /// How often an ordered link may deliver a message after losing an earlier one, if that is limited. Even with 0, each link may
    /// stop delivering at any point.
    pub gaps_max: Option<u8>,
    /// Nodes that get no configuration update after the start. They still follow any leader that contacts them.
    pub unaware: Vec<u16>,
    /// The number of client writes.
    pub writes: u8,
    /// Reads that renew a leader's lease. Reads that a leader answers at once have no effect, so they are unlimited.
    pub renewals: u8,
    /// Changes that the core may decide on, at any time.
    pub changes: Vec<Change>,
    /// The order of those changes.
    pub order: Order,
    /// Nodes that may lose their memory.
    pub restarts: Vec<u16>,
    /// The total number of restarts.
    pub restarts_max: u8,
    /// Whether losses are accepted though nothing is lost: a process that is declared dead keeps running, unaware.
    pub has_liar: bool,
    /// Ticks of the global clock. With 0 there is none: each process's clock advances only when it waits for leases to
    /// expire, as if the others had waited as long. Leases then guarantee nothing.
    pub ticks: u64,
    /// Whether there is a global clock even with 0 ticks. Reads are then checked, all at one instant.
    pub has_stopped_clock: bool,
    /// Length of a read lease, in ticks.
    pub lease_ticks: u32,
    /// Whether read leases are initially valid, or expired.
    pub leased: bool,
    /// Whether every lease is `lease_ticks` long. Otherwise leaders ask only for the leases that their reads need, which end at
    /// the next tick.
    pub has_fixed_lease: bool,
    /// Whether leaders hold entries back from the followers that a commit does not need.
    pub has_lazy_followers: bool,
    /// Whether followers may apply entries in a later turn than they acknowledge them.
    pub has_deferred_applying: bool,
    /// Whether processes keep outdated alarms, the times of responses, and their ranking of followers after they are deposed.
    pub keeps_history: bool,
}

/// The operator's order pending when the model begins. No node has received it yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cutover {
    /// The group is split in two. The successor that does not get the key is never started.
    Split,
    /// The group is merged with its neighbor, which has no keys.
    Merge,
}

/// The delivery guarantees between processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Links {
    /// As on real connections: messages arrive in order, and any may be lost.
    Ordered,
    /// Messages may be reordered or lost.
    Unordered,
    /// Messages may be reordered, duplicated or lost.
    Repeating,
}

/// In which order the core decides on changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// In the listed order, each once.
    Given,
    /// In any order and with repeats, up to this many in total.
    Any(u8),
}

/// A change that the core may decide on. Members are given as nodes: a takeover uses their active incarnations, other
/// changes the latest registered ones.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// A node takes over.
    Takeover {
        /// The new leader.
        leader: u16,
        /// The members, including the leader.
        members: Vec<u16>,
    },
    /// The leader of the active configuration changes members.
    Live {
        /// The members, including the leader.
        members: Vec<u16>,
    },
    /// An operator accepts data loss once the group cannot be led: its leader has lost its memory, and too few members
    /// have kept theirs.
    Loss {
        /// The new leader.
        leader: u16,
        /// The members, including the leader.
        members: Vec<u16>,
    },
}

impl Default for Bounds {
    /// Three members, a write quorum of two, a node's way of replicating, and no actions.
    fn default() -> Self {
        Self {
            nodes: 3,
            members: 3,
            idle: Vec::new(),
            write_quorum: 2,
            links: Links::Ordered,
            gaps_max: None,
            unaware: Vec::new(),
            writes: 0,
            renewals: 0,
            changes: Vec::new(),
            order: Order::Given,
            restarts: Vec::new(),
            restarts_max: 0,
            has_liar: false,
            ticks: 0,
            has_stopped_clock: false,
            lease_ticks: 1,
            leased: false,
            has_fixed_lease: false,
            has_lazy_followers: true,
            has_deferred_applying: true,
            keeps_history: false,
        }
    }
}
