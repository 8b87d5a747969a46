//! Follows changes of the core's voters.

use quorate_engine::control::consensus::{CoreStore as _, Place, Standing};
use quorate_engine::control::upgrade::OLDEST;
use quorate_engine::ids::NodeId;

use super::{LocalCore, RESUME_EVERY, Role};
use crate::control::env::Env;
use crate::control::messages::FromCore;
use crate::control::network::Network;
use crate::control::store::{Store, StoreError, Use, store_of};

impl LocalCore {
    /// Links this node to the voters. It must not be called while a link is being read.
    pub(in crate::control) fn follow_voters(&mut self, env: &Env, net: &mut Network, voters: &[NodeId]) {
        let is_changed = self.voters != voters;
        if is_changed {
            self.voters = voters.to_vec();
        }
        // Its own store may be behind the directory, or ahead of it.
        let own = self.voter().into_iter().flat_map(|core| core.core_config().stores.keys());
        net.follow_voters(env, voters.iter().chain(own).copied());
        let (is_voter, votes) = (voters.contains(&env.facts.node), self.voter().is_some());
        if is_voter && matches!(self.role, Role::None) || is_changed && is_voter != votes {
            // Voters reply with their configuration.
            self.offer_store(env, net);
        }
    }

    /// Announces this node's store to the voters, after creating it if there is none.
    pub(in crate::control) fn offer_store(&mut self, env: &Env, net: &mut Network) {
        if matches!(self.role, Role::None) && self.create_at <= env.now {
            self.create_at = env.now.saturating_add(RESUME_EVERY);
            match open_or_create(env) {
                Ok(store) => self.role = Role::new(&env.facts, store),
                Err(error) => tracing::error!(%error, "this node cannot become a voter"),
            }
            self.topology.repeat();
        }
        self.announce_store(env, net);
    }

    /// Sends the core's invitations, and leaves it if this node was demoted. Its outputs must have been performed.
    pub(in crate::control) fn finish_outputs(&mut self, env: &Env, net: &mut Network) {
        let Role::Voting(core, store) = &mut self.role else { return };
        for node in core.take_invitations() {
            net.publish(&FromCore::Invitation, |_, peer| peer.node == Some(node) && !peer.is_ignored);
        }
        if core.is_demoted() {
            tracing::info!(node = env.facts.node.0, era = core.core_config().number, "left the consistent core");
            self.role = Role::Demoted(store.clone(), Box::new(core.core_config().clone()));
            env.shared.exchange.forget_core();
        }
    }

    /// Shows the configuration that has demoted this node to one that may still count on its vote.
    pub(super) fn show_later_config(&self, net: &mut Network, node: NodeId, Standing { place, .. }: Standing) {
        if let Role::Demoted(_, core_config) = &self.role
            && (matches!(place, Place::In(_)) || core_config.stores.contains_key(&node))
            && place.core_config().number < core_config.number
        {
            net.show_config(node, core_config.clone());
        }
    }
}

fn open_or_create(env: &Env) -> Result<Store, StoreError> {
    let ((path, identity), dir) = (store_of(&env.facts), &env.facts.settings.node().data_dir);
    crate::io::private_file::create_dir(dir).map_err(|source| StoreError::Io { path: dir.clone(), source })?;
    let mut store = Store::open(&path, &identity)?.map_or_else(|| Store::create(&path, &identity, Use::Join), Ok)?;
    store.survive_write_failures();
    store.require(OLDEST);
    Ok(store)
}
