//! Restores the core from one node's store, while nodes with blank stores wait. See [`Restoration`].
//!
//! The restoring node belongs to no configuration meanwhile. A peer's status is valid only while the outbound
//! connection to it is up, because a different process may answer the next one.

use quorate_engine::control::consensus::{self, CoreConfig, Prospect, Restoration, Standing};
use quorate_engine::control::state::State;
use quorate_engine::ids::NodeId;

use crate::context::failure::FailureKind;
use crate::control::env::Env;
use crate::control::store::Store;
use crate::io::clock;

pub(super) struct Restoring {
    store: Store,
    state: State,
    restoration: Restoration,
    /// The awaited nodes, as last logged.
    waiting_logged: Vec<NodeId>,
}

impl Restoring {
    /// Returns `None` if the store holds no groups, or no longer votes.
    pub(super) fn new(me: NodeId, store: Store) -> Option<Self> {
        let core_config = store.core_config().filter(|core_config| core_config.stores.contains_key(&me))?;
        let nodes: Vec<NodeId> = core_config.stores.keys().copied().collect();
        let state = consensus::known(&store).filter(State::is_formed)?;
        let restoration = Restoration::new((me, store.number()), core_config, &nodes);
        Some(Self { store, state, restoration, waiting_logged: Vec::new() })
    }

    pub(super) fn state(&self) -> &State {
        &self.state
    }

    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    pub(super) fn status(&self) -> Standing {
        self.restoration.standing()
    }

    pub(super) fn record(&mut self, node: NodeId, status: Standing) {
        self.restoration.hear(node, status);
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.restoration.forget(node);
    }

    /// Returns the configuration of the restored core, once all nodes have reported.
    pub(super) fn try_finish(&mut self, env: &Env) -> Option<(Store, CoreConfig)> {
        match self.restoration.prospect() {
            Prospect::Waiting(nodes) => {
                if self.waiting_logged != nodes {
                    tracing::info!(?nodes, "{WAITING}");
                    self.waiting_logged = nodes;
                }
                None
            }
            Prospect::None(why) => {
                env.shared.fail(FailureKind::Rejected, format!("cannot restore the consistent core: {why}"));
                None
            }
            Prospect::Ready(stores) => {
                let core_config = self.restoration.core_config(stores, &self.state, clock::wall_clock_ns() / 1_000_000);
                tracing::warn!(node = env.facts.node.0, era = core_config.number, "{RESTORED}");
                Some((self.store.clone(), core_config))
            }
        }
    }
}

const WAITING: &str = "restoring the consistent core needs every core node; waiting for these; start those that lost their disks with \
     an empty node.data_dir and without --create";
const RESTORED: &str = "restoring the consistent core from this node's store; later decisions are lost and processes it does not know \
     will exit; there is no failover until you start all surviving nodes and run `quorate core accept-loss --all`";
