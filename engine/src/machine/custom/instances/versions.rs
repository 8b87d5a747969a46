//! Which versions of the machines a group still needs, in memory and in its write-ahead log.
//!
//! A recovery restores the instances of the last checkpoint and runs every later entry again. So it needs each version that an
//! instance has had since that checkpoint began. An instance's version only rises, so it is recorded once, at its insertion.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Instances, Standing};
use crate::machine::custom::ActiveVersions;

/// The name of a machine, and one of its versions.
type Version = (&'static str, u32);

/// The oldest version of each machine since a checkpoint began. It is local to a replica.
#[derive(Debug, Default)]
pub(super) struct VersionHistory {
    since_durable: BTreeMap<&'static str, u32>,
    since_complete: BTreeMap<&'static str, u32>,
    /// Since the latest checkpoint, which may still be in progress.
    since_begun: BTreeMap<&'static str, u32>,
}

impl VersionHistory {
    pub(super) fn record(&mut self, (machine, version): Version) {
        lower(&mut self.since_durable, machine, version);
        lower(&mut self.since_complete, machine, version);
        lower(&mut self.since_begun, machine, version);
    }
}

/// What an operator must know about the instances of an engine, a node or a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MachineReport {
    /// The frozen instances, each counted by its leader.
    pub frozen: usize,
    /// The oldest version of each active machine that an instance or a write-ahead log needs.
    pub oldest_versions: BTreeMap<String, u32>,
}

impl MachineReport {
    /// Adds that of another engine or node.
    pub fn add(&mut self, other: Self) {
        self.frozen = self.frozen.saturating_add(other.frozen);
        for (machine, version) in other.oldest_versions {
            lower(&mut self.oldest_versions, machine, version);
        }
    }

    /// Whether there is nothing to report.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.frozen == 0 && self.oldest_versions.is_empty()
    }

    pub(crate) fn record(&mut self, (machine, version): Version) {
        if self.oldest_versions.get(machine).is_none_or(|oldest| version < *oldest) {
            self.oldest_versions.insert(machine.to_owned(), version);
        }
    }
}

impl Instances {
    /// Iterates over the versions of the instances, with repeats. Cost: O(frozen instances).
    pub(crate) fn versions(&self) -> impl Iterator<Item = Version> {
        let running = self.index.by_standing.keys().filter_map(|standing| {
            let Standing::Running { machine, version } = *standing else { return None };
            Some((machine, version))
        });
        let stopped = self.with_standing(Standing::Faulty).chain(self.with_standing(Standing::Frozen));
        running.chain(stopped.filter_map(|(.., instance)| instance.live_version()))
    }

    /// Iterates over the oldest versions that a recovery would run after a crash now.
    pub(crate) fn durable_versions(&self) -> impl Iterator<Item = Version> {
        self.history.since_durable.iter().map(|(machine, version)| (*machine, *version))
    }

    /// The same, once the last complete checkpoint is synced.
    fn logged_versions(&self) -> impl Iterator<Item = Version> {
        self.history.since_complete.iter().map(|(machine, version)| (*machine, *version))
    }

    /// Whether a checkpoint would end the need for a version that has been replaced.
    pub(crate) fn has_obsolete_version(&self, active: &ActiveVersions) -> bool {
        self.logged_versions().any(|logged @ (machine, version)| {
            active.get(machine).is_some_and(|active| version < *active) && !self.versions().any(|it| it == logged)
        })
    }

    /// Whether a recovery would run a version that has been replaced or retired.
    pub(crate) fn has_inactive_version(&self, active: &ActiveVersions) -> bool {
        self.logged_versions().any(|(machine, version)| active.get(machine).is_none_or(|active| version < *active))
    }

    pub(crate) fn on_checkpoint_begun(&mut self) {
        let mut oldest = BTreeMap::new();
        self.versions().for_each(|(machine, version)| lower(&mut oldest, machine, version));
        self.history.since_begun = oldest;
    }

    pub(crate) fn on_checkpoint_complete(&mut self) {
        self.history.since_complete.clone_from(&self.history.since_begun);
    }

    pub(crate) fn on_checkpoint_durable(&mut self) {
        self.history.since_durable.clone_from(&self.history.since_complete);
    }
}

fn lower<K: Ord>(oldest: &mut BTreeMap<K, u32>, machine: K, version: u32) {
    let known = oldest.entry(machine).or_insert(version);
    *known = version.min(*known);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_needed_until_a_checkpoint_without_it_is_durable() {
        let mut instances = Instances::default();
        instances.history.record(("book", 1));
        instances.on_checkpoint_begun();
        instances.on_checkpoint_complete();
        assert_eq!(instances.logged_versions().next(), None, "no second checkpoint is due");
        assert_eq!(instances.durable_versions().next(), Some(("book", 1)));
        instances.on_checkpoint_durable();
        assert_eq!(instances.durable_versions().next(), None);
    }
}
