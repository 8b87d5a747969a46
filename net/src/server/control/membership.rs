//! Keeps the members of a cluster apart from a core that was founded anew under the same name.
//!
//! Core nodes check each other's stores when they [meet](super::local_core::bootstrap). The other nodes remember the [`Founding`] that has
//! registered them, also beside their saved data, and a core node shows its own before anything else. On a mismatch each side
//! ignores the other. The only node of a core needs no other node to found a cluster, so it also stops when a member that it has never
//! registered connects. That works for members of any release.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::getpid;
use quorate_engine::control::core;
use quorate_engine::control::founding::Founding;
use quorate_engine::control::state::State;
use quorate_engine::ids::NodeId;

use crate::io::private_file;
use crate::server::context::conflict::marker_path;
use crate::server::control::messages::{FromCore, StoreInfo};
use crate::server::control::{Control, Part};
use crate::server::wal::disk::sync_dir;

/// How long a node that founds a cluster alone waits before it serves. Former members dial it every 50 ms.
pub(crate) const FOUNDING_DELAY: Duration = Duration::from_millis(75);

/// The cluster that this process belongs to.
#[derive(Debug)]
pub(super) struct Identity {
    founding: Option<Founding>,
    /// Whether the process has data or an incarnation of that cluster. Until then it follows any core.
    is_bound: bool,
}

impl Identity {
    pub(super) fn new(saved: Option<Founding>) -> Self {
        Self { is_bound: saved.is_some(), founding: saved }
    }

    pub(super) fn bind(&mut self) {
        self.is_bound = true;
    }

    pub(super) fn bound(&self) -> Option<&Founding> {
        self.founding.as_ref().filter(|_| self.is_bound)
    }

    fn accepts(&self, core: &Founding) -> bool {
        self.bound().is_none_or(|own| own.accepts(core))
    }

    /// Returns whether that is a change.
    fn advance(&mut self, core: Founding) -> bool {
        let is_new = self.founding.as_ref() != Some(&core) && self.bound().is_none_or(|own| own.is_before(&core));
        if is_new {
            self.founding = Some(core);
        }
        is_new
    }
}

impl Control {
    /// Shows a new configuration of the local core to the connected members, before any of its decisions.
    pub(super) fn publish_founding(&mut self) {
        let Some(founding) = self.core().map(|core| Founding::of(core.era())) else { return };
        if self.identity.advance(founding) {
            self.store_founding();
            (0..self.visitors.len()).for_each(|index| self.show_founding(index));
        }
    }

    /// Checks what a member has shown so far, and sends it the identity of the local core. Halts a lone founder.
    pub(super) fn show_founding(&mut self, index: usize) {
        let visitor = &self.visitors[index];
        let Some(node) = visitor.node.filter(|node| !self.facts.settings.core_nodes().contains(node)) else { return };
        let (Some(core), Some(standing)) = (self.core(), self.standing()) else { return };
        let (conn, founding) = (visitor.conn, Founding::of(core.era()));
        let mut is_foreign = visitor.founding.as_ref().is_some_and(|theirs| !theirs.accepts(&founding));
        if (is_foreign || visitor.was_registered) && self.links.is_empty() && !self.has_registered(node) {
            self.halt(node);
            is_foreign = true;
        } else if is_foreign {
            tracing::warn!(node = node.0, "ignoring a member of another cluster of this name; see its log");
        }
        self.visitors[index].is_rival |= is_foreign;
        self.send(conn, &FromCore::Store(StoreInfo { founding: Some(founding), is_foreign, ..standing.into() }));
    }

    /// Handles the identity that a core node shows to this member.
    pub(super) fn handle_founding(&mut self, from: NodeId, core: Founding, is_foreign: bool) {
        let is_foreign = is_foreign || !self.identity.accepts(&core);
        self.links.iter_mut().filter(|link| link.node == from).for_each(|link| link.is_foreign = is_foreign);
        if !is_foreign && self.identity.advance(core) {
            self.store_founding();
        }
        if !self.shared.conflict.record(from, is_foreign) {
            return;
        }
        self.post_members();
        match self.shared.conflict.describe() {
            // Its saved data has no identity, so it has taken the other cluster's groups for its own.
            Some(conflict) if !self.identity.is_bound => {
                tracing::error!("{conflict}; exiting");
                std::process::exit(1);
            }
            Some(conflict) => tracing::error!("{conflict}"),
            None => tracing::info!(node = from.0, "this core node belongs to the cluster again"),
        }
    }

    /// Tells the CPUs which nodes to replicate with. Another cluster reuses this one's incarnations and epochs.
    pub(super) fn post_members(&self) {
        let members = self.members.without(|node| self.shared.conflict.is_foreign(node));
        self.shared.exchange.post_members(&Arc::new(members));
    }

    /// Ends a halted daemon by a clean stop, which keeps what it has been given meanwhile.
    pub(super) fn stop_if_halted(&self) {
        if self.shared.conflict.is_halted() && self.shared.accepts_stop.swap(false, Ordering::Relaxed) {
            let _ = kill(getpid(), Signal::SIGTERM);
        }
    }

    /// After a restart the applied state lags behind the store.
    fn has_registered(&self, node: NodeId) -> bool {
        let Part::Core(local, store) = &self.part else { return false };
        let knows = |state: &State| state.latest(node).is_some() || state.roster().removed().contains(&node);
        local.state().is_some_and(knows) || core::known(&**store).as_ref().is_some_and(knows)
    }

    fn halt(&self, member: NodeId) {
        if !self.shared.conflict.halt() {
            return;
        }
        // Release: pairs with the drivers' load.
        self.shared.is_stopping.store(true, Ordering::Release);
        self.shared.exchange.wake_cpus();
        tracing::error!(
            node = member.0,
            "a member of an earlier cluster of this name has connected; this node stops serving"
        );
        let settings = &self.facts.settings;
        if let Err(error) = private_file::open(&marker_path(settings)).and_then(|_| sync_dir(&settings.node().data_dir))
        {
            tracing::error!(%error, "cannot record the conflict in node.data_dir; do not start this node again");
        }
    }

    fn store_founding(&mut self) {
        if let Some(manifest) = &mut self.manifest {
            manifest.founding = self.identity.bound().cloned();
            self.update_manifest();
        }
    }
}
