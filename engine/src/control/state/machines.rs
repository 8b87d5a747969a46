//! The versions of the application's [state machines](crate::machine::custom) in the core's state.
//!
//! Each node declares the versions that its program implements. A version becomes active when every data node has declared it:
//! by itself for a new machine, and otherwise when an operator asks. Both are writes to reserved keys, as JSON.
//!
//! # Invariants
//! The active version of a machine never decreases, even across a retirement. A node that lacks it stops.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::State;
use crate::base::ids::NodeId;
use crate::control::operation::Operation;
use crate::machine::custom::{ActiveVersions, Machines};
use crate::util::cold::ColdCollect;

const DECLARATION_PREFIX: &str = "quorate:machines:";
const ACTIVATION_PREFIX: &str = "quorate:machine:";

/// The first and last version of each machine.
type Declaration = BTreeMap<String, (u32, u32)>;

/// What the core has recorded about state machines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MachineStatus {
    /// By the name of the machine.
    pub activations: BTreeMap<String, ActiveVersion>,
    /// What each data node has declared.
    pub nodes: BTreeMap<NodeId, Declaration>,
}

/// The version of a machine that was activated last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ActiveVersion {
    /// The version.
    pub version: u32,
    /// Whether it takes no more calls, and nodes no longer need it.
    pub is_retired: bool,
}

/// Why a version cannot be activated or retired.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MachineError {
    /// It has never been active, or no node has it.
    #[error("NOMACHINE the cluster has no such state machine; see MACHINE STATUS")]
    Unknown,
    /// Some data nodes lack it.
    #[error(
        "ERR version {version} is missing on nodes {nodes:?}; start them with a program that has it, or remove them"
    )]
    Unsupported {
        /// The version.
        version: u32,
        /// Their ids.
        nodes: Vec<u16>,
    },
    /// It is lower than the last active one.
    #[error("ERR version {active} has been active, and instances cannot go back to an earlier one")]
    Downgrade {
        /// The last active one.
        active: u32,
    },
}

impl MachineStatus {
    /// Returns the versions that leaders put into entries.
    #[must_use]
    pub fn active_versions(&self) -> ActiveVersions {
        self.active().map(|(name, version)| (name.to_owned(), version)).cold_collect()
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
        let own: Declaration =
            machines.versions().map(|(name, range)| (name.to_owned(), range.into_inner())).cold_collect();
        if *self.nodes.get(&node)? != own {
            return Some(set(declaration_key(node), &own, None));
        }
        own.keys().filter(|name| !self.activations.contains_key(*name)).find_map(|name| {
            let activation =
                self.checked(name, ActiveVersion { version: self.newest(name)?, is_retired: false }).ok()?;
            Some(set(format!("{ACTIVATION_PREFIX}{name}"), &activation, Some(0)))
        })
    }

    /// Returns the operation that activates `version`, or the newest one that any node has.
    ///
    /// # Errors
    /// See [`MachineError`]. The core checks again when it applies the operation.
    pub fn activate(&self, name: &str, version: Option<u32>) -> Result<Operation, MachineError> {
        let newest = self.declared(name).map(|(_, last)| last).max().ok_or(MachineError::Unknown)?;
        let activation = self.checked(name, ActiveVersion { version: version.unwrap_or(newest), is_retired: false })?;
        Ok(set(format!("{ACTIVATION_PREFIX}{name}"), &activation, None))
    }

    /// Returns the operation that retires a machine.
    ///
    /// # Errors
    /// It has never been active.
    pub fn retire(&self, name: &str) -> Result<Operation, MachineError> {
        let active = self.activations.get(name).ok_or(MachineError::Unknown)?;
        Ok(set(format!("{ACTIVATION_PREFIX}{name}"), &ActiveVersion { is_retired: true, ..*active }, None))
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
        let activations = self.keyspace.with_prefix(ACTIVATION_PREFIX);
        let activations = activations.filter_map(|(name, stored)| Some((name.to_owned(), parse(&stored.value)?)));
        let declared = |node| self.keyspace.get(&declaration_key(node)).and_then(|stored| parse(&stored.value));
        let nodes = self.nodes.keys().filter(|node| !self.roster.is_cache(**node));
        let nodes = nodes.map(|node| (*node, declared(*node).unwrap_or_default()));
        self.rules()
            .has_machines()
            .then(|| MachineStatus { activations: activations.cold_collect(), nodes: nodes.cold_collect() })
    }

    /// Checks a write to the core's keys, if it is an activation.
    pub(super) fn check_activation(&self, key: &str, value: &[u8]) -> Result<(), MachineError> {
        let Some((name, activation)) = key.strip_prefix(ACTIVATION_PREFIX).zip(parse(value)) else { return Ok(()) };
        self.machine_status().map_or(Ok(()), |status| status.checked(name, activation).map(drop))
    }
}

pub(super) fn declaration_key(node: NodeId) -> String {
    format!("{DECLARATION_PREFIX}{node}")
}

fn set(key: String, value: &impl Serialize, version: Option<u64>) -> Operation {
    Operation::Set { key, value: serde_json::to_vec(value).expect("plain data"), version }
}

fn parse<T: DeserializeOwned>(value: &[u8]) -> Option<T> {
    serde_json::from_slice(value).ok()
}
