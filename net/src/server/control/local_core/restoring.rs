//! Restores the core from one node's store, while nodes with blank stores wait. See
//! [`Restoration`](quorate_engine::control::core::Restoration).
//!
//! The restoring node belongs to no configuration meanwhile. A peer's status is valid only while the outbound
//! connection to it is up, because a different process may answer the next one.

use quorate_engine::control::core::{self, EraId, Place, Prospect, Restoration, Standing};
use quorate_engine::control::state::State;
use quorate_engine::ids::NodeId;

use crate::io::clock;
use crate::server::control::Control;
use crate::server::control::local_core::Part;
use crate::server::control::messages::ToCore;
use crate::server::control::store::Store;

/// The state of a node that is restoring the core.
pub(crate) struct Restoring {
    store: Store,
    known: Box<State>,
    restoration: Restoration,
    /// The awaited nodes, as last logged.
    waiting_logged: Vec<NodeId>,
}

impl Restoring {
    /// Begins at node `me`; `None` if its store knows of no groups, so that there is nothing to go on with.
    pub(in crate::server::control) fn new(me: NodeId, store: Store, nodes: &[NodeId]) -> Option<Self> {
        let era = store.era()?;
        let known = core::known(&store).filter(State::is_formed)?;
        let restoration = Restoration::new((me, store.number()), era, nodes);
        Some(Self { store, known: Box::new(known), restoration, waiting_logged: Vec::new() })
    }

    /// Returns the state that the core is restored from.
    pub(in crate::server::control) fn known(&self) -> &State {
        &self.known
    }

    pub(in crate::server::control) fn standing(&self) -> Standing {
        self.restoration.standing()
    }
}

impl Control {
    /// Records the store status of another core node.
    pub(in crate::server::control) fn hear_while_restoring(&mut self, node: NodeId, standing: Standing) {
        if let Part::Restoring(restoring) = &mut self.part {
            restoring.restoration.hear(node, standing);
            self.advance_restoration();
        }
    }

    /// Discards the status of a core node whose connection was lost.
    pub(in crate::server::control) fn forget_while_restoring(&mut self, node: NodeId) {
        if let Part::Restoring(restoring) = &mut self.part {
            restoring.restoration.forget(node);
        }
    }

    /// Restores the core, if that can be done by now, or gives up and ends.
    pub(in crate::server::control) fn advance_restoration(&mut self) {
        let Part::Restoring(restoring) = &mut self.part else { return };
        match restoring.restoration.prospect() {
            Prospect::Waiting(nodes) => {
                if restoring.waiting_logged != nodes {
                    tracing::info!(?nodes, "{WAITING}");
                    restoring.waiting_logged = nodes;
                }
            }
            Prospect::None(why) => {
                tracing::error!(node = self.facts.node.0, %why, "cannot restore the consistent core; exiting");
                std::process::exit(1);
            }
            Prospect::Ready(stores) => {
                let at_ms = clock::wall_clock_ns() / 1_000_000;
                let era = restoring.restoration.era(stores, &restoring.known, at_ms);
                let store = restoring.store.clone();
                tracing::warn!(node = self.facts.node.0, era = era.number, "{RESTORED}");
                self.take_part(store, &era);
            }
        }
    }

    /// Has the blank store here wait for the node that is to restore the core, and for no other one.
    pub(in crate::server::control) fn pledge(&mut self, standing: Standing) {
        let Part::Joining(store) = &mut self.part else { return };
        let Some(pledge) = standing.place.wants_pledge(standing.number).filter(|_| store.pledge().is_none()) else {
            return;
        };
        store.set_pledge(pledge);
        self.suspend_if_store_failed();
        tracing::info!(node = self.facts.node.0, "waiting for the consistent core to be restored");
        if let Some(standing) = self.standing() {
            self.say_to_core(&ToCore::Store(standing.into()));
        }
    }

    /// Whether a node is in an era that has nothing to do with the one here, as the core was restored from another node's store.
    pub(in crate::server::control) fn is_of_another_core(&self, place: Place) -> bool {
        let Some(own) = self.core().map(|core| core.era().id()) else { return false };
        let EraId { number, restored_from } = place.era();
        number >= own.number && number > 0 && restored_from != own.restored_from
    }
}

const WAITING: &str = "restoring the consistent core needs every core node; waiting for these; start those that lost their disks with \
     an empty node.data_dir and without --create";
const RESTORED: &str = "restoring the consistent core from this node's store; later decisions are lost and processes it does not know \
     will exit; there is no failover until you start all surviving nodes and run `quorate core accept-loss --all`";
