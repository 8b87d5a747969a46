//! What the engine offers to the host of the application's [state machines](crate::machine::custom).
//!
//! # Bounds
//! One round of chores has at most [`UPGRADES_MAX`] upgrades. For each group it has at most [`FREEZES_MAX`] freezes to save, and
//! the reports that [`Instances::disputes`] allows.

mod disputes;

use core::time::Duration;

use self::disputes::Disputes;
use super::Engine;
use crate::base::time::Instant;
use crate::group::Group;
use crate::machine::custom::{ActiveVersions, Chore, InstanceCounts, Instances, MachineReport};

const ROUND: Duration = Duration::from_millis(50);
const FREEZES_MAX: usize = 32;
const UPGRADES_MAX: usize = 256;

impl Engine {
    /// Sets the versions that leaders put into new entries. Every replica must support them. A machine without one refuses calls.
    pub fn set_machine_versions(&mut self, versions: ActiveVersions) {
        self.shared.machine_versions = versions;
    }

    /// Declares that the host repairs and freezes no instances. A follower that fails an audit of this leader then stops its own.
    pub fn disable_chores(&mut self) {
        self.shared.runs_chores = false;
    }

    /// Counts the instances of all replicas here.
    #[must_use]
    pub fn instance_counts(&self) -> InstanceCounts {
        let mut counts = InstanceCounts::default();
        self.instances().for_each(|(_, instances)| instances.add_counts(&mut counts));
        counts
    }

    /// Counts the frozen instances of the groups that are led here.
    #[must_use]
    pub fn frozen_instance_count(&self) -> usize {
        let mut counts = InstanceCounts::default();
        if !self.settings().machines().is_empty() {
            self.instances().filter(|(group, _)| group.leads()).for_each(|(_, it)| it.add_counts(&mut counts));
        }
        counts.frozen
    }

    /// Describes the first instance whose state a replica here could not receive or restore, if there is one.
    #[must_use]
    pub fn instance_without_state(&self) -> Option<String> {
        self.instances().find_map(|(_, instances)| instances.without_state().next())
    }

    /// Returns the count of frozen instances, and the versions that the replicas here need.
    #[must_use]
    pub fn machine_report(&self) -> MachineReport {
        let mut report = MachineReport { frozen: self.frozen_instance_count(), ..MachineReport::default() };
        for (group, instances) in self.instances() {
            let logged = instances.durable_versions().filter(|_| group.is_recorded());
            instances.versions().chain(logged).for_each(|version| report.record(version));
        }
        report.oldest_versions.retain(|machine, _| self.machine_versions().contains_key(machine));
        report
    }

    pub(crate) fn machine_versions(&self) -> &ActiveVersions {
        &self.shared.machine_versions
    }

    pub(crate) fn instances(&self) -> impl Iterator<Item = (&Group, &Instances)> {
        self.live_groups().map(|group| (group, group.instances()))
    }
}

/// Schedules the writes that a node submits for its instances. They repeat until they have had their effect.
#[derive(Debug)]
pub(crate) struct Chores {
    /// `None` on a node without machines.
    due_at: Option<Instant>,
    disputes: Disputes,
}

impl Chores {
    pub(crate) fn new(engine: &Engine) -> Self {
        Self { due_at: (!engine.settings().machines().is_empty()).then_some(Instant(0)), disputes: Disputes::default() }
    }

    #[inline]
    pub(crate) fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    /// Begins a round. Only the first report of a fault carries its reason. `on_repair` gets the key of each instance that has been
    /// repaired here.
    pub(crate) fn take(&mut self, engine: &mut Engine, now: Instant, on_repair: impl FnMut(&[u8])) -> Vec<Chore> {
        self.due_at = Some(now.saturating_add(ROUND));
        let mut chores = self.disputes.advance(engine, now, on_repair);
        chores.extend(engine.instances().flat_map(|(_, it)| it.unsaved_freezes(FREEZES_MAX)));
        let led = engine.instances().filter(|(group, _)| group.leads());
        chores.extend(led.flat_map(|(_, it)| it.upgrades(&engine.shared.machine_versions)).take(UPGRADES_MAX));
        chores
    }
}
