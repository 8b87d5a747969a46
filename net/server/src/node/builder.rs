//! Starts a node with the application's state machines.

use quorate_engine::machine::custom::{Machine, Machines};

use super::{Birth, Node, StartError};
use crate::config::{Settings, cgroup};
use crate::context::memory::unreclaimable_bytes;

/// Describes a node before it starts. See [`Node::builder`].
#[derive(Debug)]
#[must_use]
pub struct NodeBuilder {
    settings: Settings,
    machines: Machines,
}

impl NodeBuilder {
    pub(super) fn new(settings: Settings) -> Self {
        Self { settings, machines: Machines::default() }
    }

    /// Adds a state machine. Every data node of the cluster needs it.
    ///
    /// # Panics
    /// As [`Machines::with`].
    pub fn machine<M: Machine>(self) -> Self {
        Self { machines: self.machines.with::<M>(), ..self }
    }

    /// Replaces all state machines.
    pub fn machines(self, machines: Machines) -> Self {
        Self { machines, ..self }
    }

    /// Starts the node.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub fn start(self, birth: Birth) -> Result<Node, StartError> {
        let (limit_bytes, program_bytes) = (cgroup::memory_limit_bytes(), unreclaimable_bytes().unwrap_or(0));
        let settings = self.settings.with_memory_limit(limit_bytes, program_bytes).map_err(StartError::Memory)?;
        Self { settings, ..self }.start_then(birth, |_| ())
    }

    /// Starts the node, and calls `on_loaded` once any saved data is loaded, before it answers a client. Until then the process
    /// may end without losing that data. The caller has applied the default memory limits.
    #[doc(hidden)]
    pub fn start_then(self, birth: Birth, on_loaded: impl FnOnce(&Node)) -> Result<Node, StartError> {
        Node::start_with(self.settings, self.machines, birth, Box::new(on_loaded))
    }
}
