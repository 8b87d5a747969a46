//! Coverage points: situations that a sufficient share of seeds must reach.

use super::workloads::{
    cutovers, events, machines, moves, pipelines, quorums, relays, stops, transactions, versions, wal, workers,
};
use super::{Mode, Sim, consensus, meetings, regions};
use crate::base::ids::ReplicaId;
use crate::group::output::{Event as Notice, Refusal};

/// Returns the coverage points that a large enough set of seeds must reach together in this mode.
pub fn sometimes(mode: Mode) -> Vec<&'static str> {
    let with_core = SOMETIMES_WITH_CORE.iter().filter(|_| mode == Mode::Core);
    SOMETIMES.iter().chain(with_core).copied().collect()
}

/// Returns the coverage points that a large enough set of [swarm seeds](super::SWARM_SEEDS) must reach together: those
/// of every workload and fault, and each pair of workloads sharing a group.
#[must_use]
pub fn sometimes_in_swarm() -> Vec<&'static str> {
    sometimes(Mode::Core).into_iter().chain(OF_WORKLOADS.concat()).chain(meetings::all_points()).collect()
}

/// The coverage point of a run whose engines had the daemon's default switches and the latest feature version throughout.
pub const RAN_NODE_DEFAULTS: &str = "the engines ran the daemon's defaults";

/// The points of features that have no list of their own.
const SINGLE_POINTS: &[&str] = &[
    RAN_NODE_DEFAULTS,
    super::workloads::sketches::WRITTEN,
    "a follower reported its subscribers",
    "a late acknowledgement was hedged",
    "a stream of commits delayed a notice",
    "a script was suspended",
    "a leader was in the middle of an entry",
    "a follower was in the middle of an entry",
    super::workloads::read_through::LOADED,
    super::workloads::read_through::FAILED,
    super::workloads::flushes::REFILLED,
    super::memory::LED_WITH_FULL_MEMBER,
    super::wall_clocks::WRONG_CLOCK_LED,
    super::stale::DEMOTION_ASKED,
    super::stale::EMPTIED,
    super::workloads::eviction::EVICTED,
    regions::READ_CONFIRMED,
    regions::LEADER_MOVED,
    regions::LINK_BLOCKED,
    consensus::LEADER_REPLACED,
    consensus::WRITES_LOST,
    pipelines::failovers::ANSWERED_BY_RECEIPT,
    pipelines::failovers::RESENT,
];

const OF_WORKLOADS: &[&[&str]] = &[
    SINGLE_POINTS,
    &super::upgrade::SOMETIMES,
    &super::faults::SOMETIMES,
    &super::races::SOMETIMES,
    &super::slews::SOMETIMES,
    &transactions::SOMETIMES,
    &events::SOMETIMES,
    &events::feeder::SOMETIMES,
    &machines::SOMETIMES,
    &machines::bettor::SOMETIMES,
    &quorums::SOMETIMES,
    &pipelines::SOMETIMES,
    &moves::SOMETIMES,
    &cutovers::SOMETIMES,
    &super::workloads::messages::SOMETIMES,
    &relays::SOMETIMES,
    &super::workloads::sessions::SOMETIMES,
    &stops::SOMETIMES,
    &versions::SOMETIMES,
    &wal::SOMETIMES,
    &wal::rings::SOMETIMES,
    &workers::SOMETIMES,
];

const SOMETIMES_WITH_CORE: [&str; 26] = [
    "a byte flipped",
    "a cache answered a read",
    "a database had what the cluster has lost",
    "a database fenced a former leader",
    "a candidate asked for entries",
    "a candidate asked the replica with the log to take over",
    "a leader asked for a new epoch",
    "a leader asked to count a learner",
    "a leader was deposed",
    "a follower restarted without memory",
    "a leader restarted without memory",
    "a learner copied a group",
    "a loss was accepted without survivors",
    "a loss was accepted with survivors",
    "a member was dropped",
    "a node joined",
    "a node was to give up what it held",
    "a replica copied the state of its leader",
    "a replica gave up what was lost",
    "a replica took over",
    "a replica was found to be wrong",
    "a live incarnation was declared dead",
    "an incarnation was declared dead",
    "a value was read that had waited for the database",
    "another thread answered a read",
    "the core had no answer",
];

const SOMETIMES: [&str; 14] = [
    "a follower answered a read",
    "a lease, a repeated request or one that waits was asked for",
    "a database has decided on a write",
    "a message was lost",
    "a node paused for longer than a lease",
    "a read waited for its lease in vain",
    "a reader of changes could not go on",
    "a request found no quorum",
    "a request found the log, the group or the waiting list full",
    "a request found the memory full",
    "a snapshot was installed",
    "a write was accepted and not waited for",
    "an outcome was unknown",
    "five nodes",
];

impl Sim {
    pub(super) fn note_refusal(&mut self, refusal: &Refusal) {
        match refusal {
            Refusal::NoQuorum { .. } => self.note("a request found no quorum"),
            Refusal::NoLease { .. } => self.note("a read waited for its lease in vain"),
            Refusal::Overload { .. } => self.note("a request found the log, the group or the waiting list full"),
            Refusal::OutOfMemory { .. } => self.note("a request found the memory full"),
            Refusal::NotLeader { .. }
            | Refusal::NotHere { .. }
            | Refusal::Diverged { .. }
            | Refusal::NoMachine
            | Refusal::MachineInactive
            | Refusal::KeyTooLong { .. }
            | Refusal::ValueTooLarge { .. }
            | Refusal::CommandTooLarge { .. } => {}
        }
    }

    pub(super) fn note_notice(&mut self, from: ReplicaId, notice: &Notice) {
        match notice {
            Notice::Learner { .. } => self.note("a learner copied a group"),
            Notice::SnapshotInstalled { .. } => self.note("a snapshot was installed"),
            Notice::Malformed { what, .. } => panic!("no replica of ours sends {what}, as {from:?} says: {notice:?}"),
            Notice::Deposed { .. } => self.note("a leader was deposed"),
            Notice::Forgotten { group, .. } => {
                let is_lost = self.core.as_ref().is_some_and(|core| core.has_lost(*group));
                assert!(is_lost, "{from:?} gives up {group}, of which no loss was accepted");
                self.note("a replica gave up what was lost");
            }
            Notice::TakingOver { .. } => self.note("a replica took over"),
            Notice::Diverged { .. } => self.note("a replica was found to be wrong"),
            Notice::Resynchronised { .. } => self.note("a replica copied the state of its leader"),
            Notice::ManualInterventionRequired { group, why } => panic!("{group} needs an operator: {why}"),
            Notice::Founded { .. } | Notice::Adopted { .. } | Notice::Serving { .. } => {}
            Notice::SnapshotStarted { group, .. } => self.disturb_snapshot(*group),
        }
    }

    pub(super) fn note(&mut self, what: &'static str) {
        if self.report.sometimes.insert(what) {
            let mut lists = [&SOMETIMES[..], &SOMETIMES_WITH_CORE].into_iter().chain(OF_WORKLOADS.iter().copied());
            assert!(lists.any(|list| list.contains(&what)), "{what} is not listed");
        }
    }
}
