//! The swarm's `deviating instances`: once in a run, the first trader's [book](super::book) acts differently on one node.
//!
//! The judge still requires equal digests of the group. At the end the instance must be equal on all members, or frozen. Faults can
//! leave it without a majority, so a freeze fails the run only if the poll began after the cluster had recovered.

use core::cell::RefCell;

use fastrand::Rng;

use super::trader::key_of;
use crate::base::ids::NodeId;
use crate::config::GroupConfig;
use crate::engine::Engine;
use crate::machine::answer::AnswerSink;
use crate::machine::custom::Maintenance;
use crate::testing::collections::texts;
use crate::testing::sim::Sim;
use crate::testing::sim::plan::Plan;
use crate::testing::sim::swarm::Feature;

pub(super) const REPAIRED: &str = "a deviating instance was repaired";
pub(super) const FROZEN: &str = "a deviating instance was frozen";

thread_local! {
    /// What the instance under a key is to do during the current turn. A machine has no other way to tell its node.
    static ARMED: RefCell<Option<(String, Deviation)>> = const { RefCell::new(None) };
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Deviation {
    /// It changes a part of its state that no reply shows.
    State,
    /// It appends an event with other padding.
    Event,
}

impl Deviation {
    /// Whether the instance under `key` is to deviate in this way now.
    pub(super) fn try_take(self, key: &[u8]) -> bool {
        ARMED.with_borrow_mut(|armed| armed.take_if(|(of, kind)| of.as_bytes() == key && *kind == self).is_some())
    }
}

/// The instance that deviates in a run.
#[derive(Default)]
pub(in crate::testing::sim) struct Deviant {
    /// The node, the earliest true time and the kind, until it has happened.
    planned: Option<(NodeId, u64, Deviation)>,
    /// Set from then on.
    key: Option<String>,
    must_be_repaired: bool,
    is_frozen: bool,
}

impl Deviant {
    pub(in crate::testing::sim) fn new(plan: &Plan, seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed ^ 0xde71_a7e5);
        let planned = plan.has(Feature::DeviatingInstances).then(|| {
            let kind = if rng.bool() { Deviation::State } else { Deviation::Event };
            (NodeId(rng.u16(1..=plan.nodes)), rng.u64(..plan.chaos_ns / 2), kind)
        });
        Self { planned, ..Self::default() }
    }

    pub(super) fn has_key(&self, key: &[u8]) -> bool {
        self.key.as_ref().is_some_and(|own| own.as_bytes() == key)
    }

    pub(super) fn is_frozen(&self, key: &str) -> bool {
        self.is_frozen && self.has_key(key.as_bytes())
    }
}

impl Sim {
    /// Runs a turn of a node, in which the instance may deviate.
    pub(in crate::testing::sim) fn turn_with_deviation(&mut self, id: NodeId) {
        let due = self.deviant.planned.filter(|(node, at, _)| *node == id && *at <= self.now && !self.is_healed);
        let armed = due.map(|(.., kind)| (key_of(0, self.era), kind));
        // Without a spare member, the run would idle for ten seconds until the freeze.
        let armed = armed.filter(|(key, _)| self.config_of(key).is_some_and(has_spare_member));
        ARMED.set(armed.clone());
        self.turn_within_memory(id);
        if let (Some((key, _)), None) = (armed, ARMED.take()) {
            (self.deviant.planned, self.deviant.key) = (None, Some(key));
        }
    }

    /// Whether the instance is repaired or frozen. The cluster must otherwise be at rest.
    ///
    /// # Panics
    /// If it is frozen without need.
    pub(super) fn is_deviation_settled(&mut self) -> bool {
        let Some(key) = self.deviant.key.clone() else { return true };
        let Some(config) = self.config_of(&key) else { return false };
        let members: Vec<&Engine> = config.members.iter().filter_map(|it| self.nodes[&it.node].engine()).collect();
        let replicas = || members.iter().flat_map(|it| it.instances()).filter(|(it, _)| it.id() == config.group);
        if replicas().any(|(_, instances)| instances.disputes().next().is_some()) {
            return false;
        }
        let was_polled =
            replicas().any(|(_, all)| all.fingerprints().any(|it| it.0 == key.as_bytes() && it.1.is_err()));
        let dump = Maintenance::Dump.encode(key.as_bytes());
        let expected = self.peek_at_leader(&key, &dump);
        let is_equal = members.iter().all(|engine| {
            let mut answer = Vec::new();
            engine.peek(config.group, &dump.command(), &mut AnswerSink::into(&mut answer));
            answer == expected
        });
        // Copies may have spread the deviation, but one of two states has a majority among an odd number.
        let is_repairable = has_spare_member(config) && members.len() % 2 == 1;
        let info = texts(&self.peek_at_leader(&key, &Maintenance::Info.encode(key.as_bytes())));
        self.deviant.is_frozen = info.iter().any(|text| text == "frozen");
        if self.deviant.is_frozen {
            assert!(!self.deviant.must_be_repaired, "an instance was frozen instead of repaired: {info:?}");
            self.note(FROZEN);
        } else if !is_equal {
            self.deviant.must_be_repaired = is_repairable;
        } else if was_polled {
            self.note(REPAIRED);
        }
        self.deviant.is_frozen || is_equal
    }

    fn config_of(&self, key: &str) -> Option<&GroupConfig> {
        self.core.as_ref()?.active(self.owner_of(key.as_bytes()))
    }
}

fn has_spare_member(config: &GroupConfig) -> bool {
    config.members.len() > config.write_quorum
}
