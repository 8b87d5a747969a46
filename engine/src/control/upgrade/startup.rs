//! Decides whether a starting process may take part in its cluster, which may be older than [`OLDEST`].
//!
//! ```text
//!  Unknown ──▶ Founding ──▶ Running
//!     │           │            ▲ the core has raised the version
//!     └───────────┴──▶ Outdated ──▶ exit, if an earlier release is running
//! ```
//!
//! A process registers only in a cluster that is being founded or runs. So one that exits has used up neither its node's incarnation
//! nor its saved data. Both ways out of `Outdated` wait for [`GRACE`]: the raise so that nodes which still run an earlier release
//! are noticed, and the exit because a voter that has just restarted may report a version that the core has left.

use core::fmt;
use core::time::Duration;
use std::collections::BTreeSet;

use super::{OLDEST, UpgradeStatus};
use crate::base::feature::FeatureVersion;
use crate::base::ids::NodeId;
use crate::base::time::Instant;

/// A running node dials every voter twenty times in this time.
const GRACE: Duration = Duration::from_secs(1);
/// How long the raise waits for a registered node that has not linked. A dial of an earlier release can hang for two seconds.
const GRACE_FOR_ABSENT: Duration = Duration::from_secs(5);

/// What a process has learned about the age of its cluster.
#[derive(Debug)]
pub struct Startup {
    /// The highest version that a voter has reported.
    version: Option<FeatureVersion>,
    /// Whether the cluster has had groups or members below [`OLDEST`].
    was_outdated: bool,
    has_met_old_build: bool,
    /// The nodes that any voter has reported as registered.
    registered: BTreeSet<NodeId>,
    /// The nodes that are known to run this build.
    upgraded: BTreeSet<NodeId>,
    started_at: Instant,
    exit_at: Option<Instant>,
}

/// How far a process has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// No voter has reported yet.
    Unknown,
    /// The cluster is new, and gets its version when all founders have registered.
    Founding,
    /// The cluster is below [`OLDEST`].
    Outdated,
    /// The cluster has at least that version.
    Running,
}

/// What the host must do about an outdated cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Call [`Core::raise_version`](crate::control::consensus::Core::raise_version), if this node votes.
    Raise,
    /// Stop the node.
    Exit(TooOld<FeatureVersion>),
}

/// Why this build does not join a running cluster of some feature version. The text gives the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooOld<V>(pub V);

impl Startup {
    /// Returns the state of a process that begins to listen `now`.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            version: None,
            was_outdated: false,
            has_met_old_build: false,
            registered: BTreeSet::new(),
            upgraded: BTreeSet::new(),
            started_at: now,
            exit_at: None,
        }
    }

    /// Records the status of any voter, the local one included.
    pub fn record_status(&mut self, status: &UpgradeStatus) {
        self.version = self.version.max(Some(status.version));
        self.was_outdated |= status.is_outdated();
        self.registered.extend(status.nodes.keys().copied());
    }

    /// Records that the cluster has groups. A voter reports its status before them.
    pub fn record_groups(&mut self) {
        self.was_outdated |= self.version < Some(OLDEST);
    }

    /// Records that a node of the cluster runs an earlier release.
    pub fn record_old_build(&mut self) {
        self.has_met_old_build = true;
    }

    /// Records that a node runs this build: the local one, or one that has linked to it.
    pub fn record_new_build(&mut self, node: NodeId) {
        self.upgraded.insert(node);
    }

    /// Returns what is due.
    pub fn step(&mut self, now: Instant) -> Option<Step> {
        if self.stage() != Stage::Outdated {
            None
        } else if self.has_met_old_build {
            let exit_at = *self.exit_at.get_or_insert(now.saturating_add(GRACE));
            (exit_at <= now).then(|| Step::Exit(TooOld(self.version.unwrap_or_default())))
        } else {
            let grace = if self.registered.is_subset(&self.upgraded) { GRACE } else { GRACE_FOR_ABSENT };
            (self.started_at.saturating_add(grace) <= now).then_some(Step::Raise)
        }
    }

    /// Returns how far the process has come.
    #[must_use]
    pub fn stage(&self) -> Stage {
        match self.version {
            Some(version) if version >= OLDEST => Stage::Running,
            _ if self.was_outdated => Stage::Outdated,
            Some(_) => Stage::Founding,
            None => Stage::Unknown,
        }
    }

    /// Whether the process may ask for an incarnation.
    #[must_use]
    pub fn may_register(&self) -> bool {
        matches!(self.stage(), Stage::Founding | Stage::Running)
    }

    /// Returns the version that the build of another node must support.
    #[must_use]
    pub fn required(&self) -> FeatureVersion {
        if self.stage() == Stage::Outdated {
            FeatureVersion::LATEST
        } else {
            self.version.unwrap_or(OLDEST).max(OLDEST)
        }
    }
}

impl<V: fmt::Display> fmt::Display for TooOld<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the cluster is running an earlier release at feature version {}, and this build can join it only from feature \
             version {OLDEST} on; either upgrade all nodes to 0.1.6 and run `quorate upgrade finalize`, or stop every node and \
             start them all with this build (which keeps only saved data, and feature version 1 saves none)",
            self.0
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(count: u64) -> Instant {
        Instant(count * 1_000_000)
    }

    fn status(version: u8, supported: u8) -> UpgradeStatus {
        let version = FeatureVersion::new(version);
        UpgradeStatus { version, target: version, nodes: [(NodeId(1), FeatureVersion::new(supported))].into() }
    }

    fn told(version: u8, supported: u8) -> Startup {
        let mut startup = Startup::new(ms(0));
        assert!(!startup.may_register());
        startup.record_status(&status(version, supported));
        startup
    }

    #[test]
    fn an_outdated_cluster_of_new_builds_is_raised_after_the_grace() {
        let mut startup = told(5, 5);
        startup.record_new_build(NodeId(1));
        assert_eq!((startup.may_register(), startup.required()), (false, FeatureVersion::LATEST));
        assert_eq!([999, 1_000].map(|at| startup.step(ms(at))), [None, Some(Step::Raise)]);
        startup.record_status(&status(7, 7));
        startup.record_status(&status(5, 5));
        assert_eq!((startup.may_register(), startup.step(ms(2_000))), (true, None));
    }

    #[test]
    fn the_raise_waits_longer_for_a_registered_node_that_has_not_linked() {
        let mut startup = told(5, 5);
        startup.record_new_build(NodeId(2));
        assert_eq!([1_000, 4_999, 5_000].map(|at| startup.step(ms(at))), [None, None, Some(Step::Raise)]);
    }

    #[test]
    fn a_running_earlier_release_prevents_the_raise_and_ends_the_process() {
        for (version, supported) in [(1, 1), (2, 2), (5, 6)] {
            let mut startup = told(version, supported);
            startup.record_old_build();
            let exit = Step::Exit(TooOld(FeatureVersion::new(version)));
            assert_eq!([500, 1_499, 1_500].map(|at| startup.step(ms(at))), [None, None, Some(exit)]);
        }
    }

    #[test]
    fn a_voter_that_has_missed_the_last_finalization_goes_on_with_the_previous_release() {
        let mut startup = told(5, 6);
        startup.record_old_build();
        assert_eq!(startup.step(ms(0)), None);
        startup.record_status(&status(6, 6));
        assert_eq!((startup.step(ms(5_000)), startup.required()), (None, OLDEST));
    }

    #[test]
    fn only_its_groups_tell_a_cluster_at_version_1_from_one_that_is_being_founded() {
        let mut startup = told(1, 6);
        startup.record_old_build();
        assert_eq!((startup.may_register(), startup.step(ms(5_000)), startup.required()), (true, None, OLDEST));
        startup.record_groups();
        assert_eq!(startup.stage(), Stage::Outdated);
    }
}
