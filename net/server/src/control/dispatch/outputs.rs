//! Performs the local core's outputs, for other nodes and then for this one.

use quorate_engine::control::consensus::CoreOutput;
use quorate_engine::control::founding::Founding;
use quorate_engine::control::record::ConfigUpdate;
use quorate_engine::ids::{NodeId, ReplicaId};
use quorate_engine::router::GroupUpdate;

use crate::context::failure::FailureKind;
use crate::control::joining::ClusterMap;
use crate::control::membership::check_peer;
use crate::control::messages::{AcceptedLog, FromCore, ToCore, caches_of};
use crate::control::{Control, updates};

impl Control {
    pub(in crate::control) fn perform(&mut self) {
        if self.has_failed() {
            return;
        }
        self.publish_state();
        let mut outputs = self.core.take_outputs();
        // A node learns its groups before its incarnation, or it would look ready with nothing to copy.
        outputs.sort_by_key(|output| matches!(output, CoreOutput::Registered { .. }));
        let mut outputs = outputs.into_iter().peekable();
        while let Some(output) = outputs.next().filter(|_| !self.has_failed()) {
            let Self { env, net, core, .. } = self;
            match output {
                CoreOutput::Send { to, core_config, message } => {
                    net.send_to_core_node(to, &ToCore::Consensus { core_config, message })
                }
                CoreOutput::ShowConfig { to, core_config } => net.show_config(to, core_config),
                CoreOutput::Replaced => env.shared.fail(
                    FailureKind::Rejected,
                    "this core store has been replaced; empty node.data_dir, start the node without --create, and \
                     run `quorate core replace`",
                ),
                CoreOutput::Registered { replica, nonce } => self.confirm_registration(replica, nonce),
                CoreOutput::Superseded { latest } => self.deliver(latest.node, FromCore::Current { replica: latest }),
                CoreOutput::Operated { to, number, outcome } => {
                    if let Some((to, number, outcome)) = self.users.try_pass((to, number, outcome)) {
                        self.deliver(to.node, FromCore::Operated { to, number, outcome });
                    }
                }
                CoreOutput::Rejected { node, why } => self.deliver(node, FromCore::Rejected(why)),
                CoreOutput::Roster => {
                    let Some(state) = core.state() else { continue };
                    net.broadcast(&FromCore::roster(state));
                    let removed: Vec<NodeId> = state.roster().removed().iter().copied().collect();
                    self.membership.record_roster(env, state.roster().version(), state.roster().listeners(), &removed);
                }
                CoreOutput::ConfigUpdate { update, .. } => {
                    let mut batch = vec![update];
                    let is_update = |output: &CoreOutput| matches!(output, CoreOutput::ConfigUpdate { .. });
                    while let Some(CoreOutput::ConfigUpdate { update, .. }) = outputs.next_if(is_update) {
                        batch.push(update);
                    }
                    self.publish_updates(batch);
                }
            }
        }
        self.publish_events();
        self.core.finish_outputs(&self.env, &mut self.net);
    }

    /// Publishes the core's identity, feature version and users, which nodes must know before they act on its decisions.
    fn publish_state(&mut self) {
        self.core.suspend_if_store_failed(&self.env, &mut self.net);
        let founding = self
            .core
            .voter()
            .filter(|core| !core.is_resting())
            .map(|core| Founding::of(core.core_config(), core.state()));
        let is_identity_new = founding.as_ref().is_some_and(|own| self.membership.gains_identity(own));
        if founding.is_some_and(|own| self.advance_founding(own)) {
            let count = self.net.peers().len();
            (0..count).for_each(|index| check_peer(&self.env, &mut self.net, &self.core, index));
            // A core node with an empty store learns the identity from nothing else.
            if is_identity_new {
                self.publish_directory();
            }
        }
        if self.upgrade.publish(&self.env, &mut self.net, &self.core) {
            self.registration.check_machines(&self.env);
            self.membership.record_caches(self.core.state().map(caches_of));
        }
        if let Some(core) =
            self.core.voter().filter(|core| core.directory_version() > self.membership.directory_version())
            && let Some(directory) = core.directory()
        {
            let founding = Founding::of(core.core_config(), core.state());
            self.handle_directory(ClusterMap { origin: founding.clone(), founding, directory });
        }
        let Self { env, net, core, users, .. } = self;
        users.publish(env, net, core.state());
        users.confirm(env, net);
        for (to, number, outcome) in users.release(env, core.state()) {
            self.deliver(to.node, FromCore::Operated { to, number, outcome });
        }
        // The next operation of this node may have begun, which a core of one applies at once.
        self.users.publish(&self.env, &mut self.net, self.core.state());
    }

    fn confirm_registration(&mut self, replica: ReplicaId, nonce: u64) {
        let state = self.core.state();
        // Another process of the node has registered since.
        if state.is_some_and(|state| state.registered(replica.node, nonce).is_none()) {
            return;
        }
        self.net.record_registered(replica);
        let state = state.filter(|state| state.has_accepted_log(replica));
        let log = state.map(|state| AcceptedLog { last_operation: state.last_operation(replica) });
        self.deliver(replica.node, FromCore::Registered { replica, nonce, log });
    }

    fn publish_updates(&mut self, batch: Vec<ConfigUpdate>) {
        let Some(state) = self.core.state() else { return };
        let batch: Vec<GroupUpdate> = batch.into_iter().map(|config| GroupUpdate::of(state, config)).collect();
        updates::messages(&batch).iter().for_each(|it| self.net.broadcast(it));
        self.handle_updates(batch);
    }

    pub(super) fn publish_events(&mut self) {
        self.events.copy(&self.env, self.core.state(), self.registration.replica(), &mut self.groups);
        self.events.send(self.env.now, &mut self.net, &self.core);
    }

    fn deliver(&mut self, to: NodeId, message: FromCore) {
        if to == self.env.facts.node {
            self.handle_from_core(to, message);
        } else {
            self.net.publish(&message, |_, peer| peer.node == Some(to));
        }
    }
}
