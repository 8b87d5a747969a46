//! Clients that work under a lease on a hash tag of their own: the [feeder](super::events::feeder) of a delay buffer, and the
//! [bettor](super::machines::bettor) on a market. Each retries its request until it gets a reply.
//!
//! The lease outlasts the run and only changes hands, so a write without its token must always be refused. A handover also fences the
//! delayed copies of all earlier writes, which lets these clients know the exact state.
//!
//! Their checks are those of feature version 7. During an upgrade they set up their buffer or machine, and then only hand the lease over
//! until every node knows the new version.

use fastrand::Rng;

use super::events::feeder::Feeder;
use super::machines::bettor::Bettor;
use super::tenure::Tenure;
use crate::base::ids::EntryId;
use crate::testing::sim::names::Names;
use crate::testing::sim::swarm::Feature;

/// The features that add a tenant.
pub(in crate::testing::sim) const FEATURES: [Feature; 2] = [Feature::LeasedBuffers, Feature::LeasedMachines];

#[derive(Debug)]
pub(in crate::testing::sim) struct Tenant {
    feature: Feature,
    era: u32,
    tenure: Tenure,
    work: Work,
}

#[derive(Debug)]
enum Work {
    Feeding(Feeder),
    Betting(Bettor),
}

impl Tenant {
    /// `feature` is one of [`FEATURES`].
    pub(in crate::testing::sim) fn new(feature: Feature, names: Names, rng: Rng) -> Self {
        Self::in_era(0, feature, names, rng)
    }

    fn in_era(era: u32, feature: Feature, names: Names, rng: Rng) -> Self {
        let (name, work) = if feature == Feature::LeasedBuffers {
            ("feed", Work::Feeding(Feeder::new(rng)))
        } else {
            ("market", Work::Betting(Bettor::new(rng)))
        };
        Self { feature, era, tenure: Tenure::new(names.resource(&format!("{name}{era}"))), work }
    }

    /// Switches to a new hash tag.
    pub(in crate::testing::sim) fn begin_era(&mut self, names: Names, rng: Rng) {
        *self = Self::in_era(self.era + 1, self.feature, names, rng);
    }

    pub(in crate::testing::sim) fn workload(&self) -> Feature {
        match self.work {
            Work::Feeding(_) => Feature::Events,
            Work::Betting(_) => Feature::Machines,
        }
    }

    /// Returns the routing key and the command of the current request.
    pub(in crate::testing::sim) fn next(&mut self, is_upgrading: bool) -> (String, Vec<u8>) {
        let is_set_up = match &self.work {
            Work::Feeding(feeder) => feeder.is_set_up(),
            Work::Betting(bettor) => bettor.is_set_up(),
        };
        if is_upgrading && is_set_up && !self.tenure.is_changing() {
            self.tenure.hand_over();
        }
        let command = self.tenure.next().unwrap_or_else(|| match &mut self.work {
            Work::Feeding(feeder) => feeder.next(&self.tenure),
            Work::Betting(bettor) => bettor.next(&self.tenure),
        });
        (self.tenure.key(""), command)
    }

    /// Handles the answer of entry `id`, and returns the coverage point that it reaches.
    ///
    /// # Panics
    /// If it breaks a rule.
    pub(in crate::testing::sim) fn hear(&mut self, id: EntryId, answer: &[u8]) -> Option<&'static str> {
        if self.tenure.is_changing() {
            self.tenure.hear(answer);
            return None;
        }
        match &mut self.work {
            Work::Feeding(feeder) => feeder.hear(answer, &mut self.tenure),
            Work::Betting(bettor) => bettor.hear(id, answer),
        }
    }
}
