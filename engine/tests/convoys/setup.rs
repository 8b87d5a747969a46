//! What one search explores: the writes, the faults and the rules.

use crate::world::{GroupId, NodeId};

/// The parameters of one search.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup {
    pub(crate) design: Design,
    pub(crate) removed: Option<Rule>,
    pub(crate) writes: &'static [Write],
    /// Whether all writes are appended before anything else happens.
    pub(crate) writes_first: bool,
    /// The first leader of each group.
    pub(crate) leaders: [NodeId; 2],
    /// How many takeovers the core begins, in both groups together.
    pub(crate) takeovers: u8,
    pub(crate) restarts: u8,
    /// Whether a leader can send entries that a crash takes back, as in `sync` mode. With a ring it cannot.
    pub(crate) is_sync: bool,
    /// Whether one message at a time may arrive arbitrarily late. The others arrive at once or never.
    pub(crate) has_delays: bool,
}

/// How the copy that only an author holds is kept from breaking the order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Design {
    /// An author that does not yield loses all its groups in one write of the core.
    Joint,
    /// As `Joint`, but the core may also bar the author from a group instead of waiting for its takeover.
    JointOrBarred,
    /// Takeovers are independent. The author stores predecessors, and cuts its log when one is replaced.
    Cut,
}

/// What a search can remove. The crate's header states each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    WaitAtConnection,
    SameTenure,
    SendWithPredecessor,
    ProbeWithPredecessor,
    SendThroughView,
    TakeWhole,
    KeepWhole,
    KeepInOrder,
    IgnoreSeals,
    IgnoreAppends,
    TiePredecessor,
    TieAtRestart,
    TieWithoutEntries,
    AdoptOwnLog,
    ResumeTogether,
    ActivateTogether,
    GiveBack,
    BarAfterSeals,
    StayTied,
    BarredNeverLeads,
    ReadAfterHeld,
    ReadAfterAppended,
    StorePredecessors,
    CutDependents,
    SyncBeforeConvoy,
    /// A rule of every takeover: a candidate that is not the active leader seals another member.
    SealQuorum,
}

/// A write, whose number is its position in [`Setup::writes`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Write {
    pub(crate) group: GroupId,
    /// The previous write of its connection.
    pub(crate) predecessor: Option<u8>,
}

/// A write and its predecessor, which is in the other group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    pub(crate) write: u8,
    pub(crate) group: GroupId,
    pub(crate) predecessor: u8,
    pub(crate) predecessor_group: GroupId,
}

impl Setup {
    pub(crate) fn has(&self, rule: Rule) -> bool {
        self.removed != Some(rule)
    }

    pub(crate) fn is_joint(&self) -> bool {
        self.design != Design::Cut
    }

    pub(crate) fn group_of(&self, write: u8) -> GroupId {
        self.writes[usize::from(write)].group
    }

    pub(crate) fn links(&self) -> impl Iterator<Item = Link> + use<> {
        let writes = self.writes;
        (0..).zip(writes).filter_map(|(write, &Write { group, predecessor })| {
            let predecessor = predecessor?;
            Some(Link { write, group, predecessor, predecessor_group: writes[usize::from(predecessor)].group })
        })
    }
}
