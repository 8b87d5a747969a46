//! The versions of the application's [state machines](crate::machine::custom) in the core's state.
//!
//! Each node declares the versions that its program implements. A version becomes active when every data node has declared it:
//! by itself for a new machine, and otherwise when an operator asks. Both are writes to reserved keys, as JSON.
//!
//! # Invariants
//! The active version of a machine never decreases, even across a retirement. A node that lacks it stops.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::State;
use crate::base::ids::NodeId;
use crate::control::types::operation::{Operation, Refusal};
use crate::control::types::refusal::MachineError;
use crate::control::types::reserved::{ActiveVersion, Declaration};
use crate::machine::custom::{ActiveVersions, Machines};

/// What the core has recorded about state machines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MachineStatus {
    /// By the name of the machine.
    pub activations: BTreeMap<String, ActiveVersion>,
    /// What each data node has declared.
    pub nodes: BTreeMap<NodeId, Declaration>,
}

impl MachineStatus {
    /// Returns the versions that leaders put into entries.
    #[must_use]
    pub fn active_versions(&self) -> ActiveVersions {
        self.active().map(|(name, version)| (name.to_owned(), version)).collect()
    }

    /// Returns an active version that is not among `machines`.
    #[must_use]
    pub fn missing_from(&self, machines: &Machines) -> Option<(&str, u32)> {
        let has = |name: &str, version| machines.get(name.as_bytes()).is_some_and(|machine| machine.supports(version));
        self.active().find(|(name, version)| !has(name, *version))
    }

    /// Returns the operation that a node with these machines has to submit: its declaration, or a first activation.
    #[must_use]
    pub fn next_step(&self, node: NodeId, machines: &Machines) -> Option<Operation> {
        let own: Declaration = machines.versions().map(|(name, range)| (name.to_owned(), range.into_inner())).collect();
        if *self.nodes.get(&node)? != own {
            return Some(Operation::declare_machines(node, &own));
        }
        own.keys().filter(|name| !self.activations.contains_key(*name)).find_map(|name| {
            let activation =
                self.checked(name, ActiveVersion { version: self.newest(name)?, is_retired: false }).ok()?;
            Some(Operation::activate_machine(name, activation, Some(0)))
        })
    }

    /// Returns the operation that activates `version`, or the newest one that any node has.
    ///
    /// # Errors
    /// See [`MachineError`]. The core checks again when it applies the operation.
    pub fn activate(&self, name: &str, version: Option<u32>) -> Result<Operation, MachineError> {
        let newest = self.declared(name).map(|(_, last)| last).max().ok_or(MachineError::Unknown)?;
        let activation = self.checked(name, ActiveVersion { version: version.unwrap_or(newest), is_retired: false })?;
        Ok(Operation::activate_machine(name, activation, None))
    }

    /// Returns the operation that retires a machine.
    ///
    /// # Errors
    /// It has never been active.
    pub fn retire(&self, name: &str) -> Result<Operation, MachineError> {
        let active = self.activations.get(name).ok_or(MachineError::Unknown)?;
        Ok(Operation::activate_machine(name, ActiveVersion { is_retired: true, ..*active }, None))
    }

    fn active(&self) -> impl Iterator<Item = (&str, u32)> {
        self.activations.iter().filter(|(_, it)| !it.is_retired).map(|(name, it)| (name.as_str(), it.version))
    }

    fn declared(&self, name: &str) -> impl Iterator<Item = (u32, u32)> {
        self.nodes.values().filter_map(move |declaration| declaration.get(name).copied())
    }

    /// Returns the newest version that all nodes with the machine have.
    fn newest(&self, name: &str) -> Option<u32> {
        self.declared(name).map(|(_, last)| last).min()
    }

    fn checked(&self, name: &str, activation: ActiveVersion) -> Result<ActiveVersion, MachineError> {
        let ActiveVersion { version, is_retired } = activation;
        if let Some(active) = self.activations.get(name).map(|it| it.version).filter(|active| *active > version) {
            return Err(MachineError::Downgrade { active });
        }
        let has_it =
            |declaration: &Declaration| declaration.get(name).is_some_and(|it| (it.0..=it.1).contains(&version));
        let nodes: Vec<u16> = self.nodes.iter().filter(|(_, it)| !has_it(it)).map(|(node, _)| node.0).collect();
        if is_retired || nodes.is_empty() { Ok(activation) } else { Err(MachineError::Unsupported { version, nodes }) }
    }
}

impl State {
    /// Returns the versions of the application's state machines; `None` until the cluster has a feature version.
    #[must_use]
    pub fn machine_status(&self) -> Option<MachineStatus> {
        let activations = self.keyspace.active_machines();
        let nodes = self.nodes.keys().filter(|node| !self.roster.is_cache(**node));
        let nodes = nodes.map(|node| (*node, self.keyspace.declaration_of(*node).unwrap_or_default()));
        self.rules()
            .has_machines()
            .then(|| MachineStatus { activations: activations.collect(), nodes: nodes.collect() })
    }

    pub(super) fn check_activation(&self, name: &str, version: ActiveVersion) -> Result<(), Refusal> {
        Ok(self.machine_status().map_or(Ok(()), |status| status.checked(name, version).map(drop))?)
    }
}
