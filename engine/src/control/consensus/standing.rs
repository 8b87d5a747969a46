//! Checks the identity, store and [`CoreConfig`] of other core nodes, and switches to newer configurations.

use omnipaxos::messages::Message;
use omnipaxos::messages::sequence_paxos::PaxosMsg;

use super::gate::Gate;
use super::paxos::Consensus;
use super::{Core, CoreConfig, CoreOutput, CoreStore, Entry, Place, Role, Standing};
use crate::base::ids::NodeId;
use crate::base::time::Instant;
use crate::control::types::voters::VOTERS_MAX;
use crate::util::flat::FlatSet;

impl<S: CoreStore> Core<S> {
    pub(super) fn handle_store_status(&mut self, from: NodeId, Standing { number, place }: Standing) {
        if !self.is_peer(from) {
            self.candidates.record_offer(from, number);
        } else if self.core_config.names(from, number) {
            self.unknown_stores.remove(&from);
        } else {
            self.unknown_stores.insert(from, number);
        }
        // A former voter may not know yet that it is one.
        let takes_part = self.is_peer(from) || matches!(place, Place::In(_));
        if takes_part && place.core_config().number < self.core_config.number {
            self.outputs
                .push_back(CoreOutput::ShowConfig { to: from, core_config: Box::new(self.core_config.clone()) });
        }
    }

    pub(super) fn handle_config(&mut self, now: Instant, from: NodeId, core_config: CoreConfig) {
        // The sender need not be a peer: all voters that this node knows may have left.
        if !(1..=VOTERS_MAX).contains(&core_config.stores.len()) || core_config.stores.contains_key(&NodeId(0)) {
            return;
        }
        let id = core_config.id();
        if core_config.follows(&self.core_config) {
            self.begin_config(now, core_config);
        }
        if id == self.core_config.id() && self.is_peer(from) && !self.role.has_left() {
            // The peer's earlier messages in this configuration arrived too soon, so treat it as newly connected.
            self.on_connected(from);
        }
    }

    pub(super) fn on_connected(&mut self, node: NodeId) {
        self.gate.on_connected(node);
        self.consensus.on_connected(node);
    }

    pub(super) fn begin_config(&mut self, now: Instant, core_config: CoreConfig) {
        let me = self.settings.me;
        if core_config.stores.get(&me).is_some_and(|store| *store != self.core_config.stores[&me]) {
            self.role = Role::Replaced;
            self.outputs.push_back(CoreOutput::Replaced);
            return;
        }
        self.store.begin_config(&core_config);
        self.backoff.record_new_config(now);
        self.gate = Gate::default();
        let informed: FlatSet<NodeId> =
            self.core_config.stores.keys().chain(core_config.stores.keys()).copied().collect();
        for to in informed.into_iter().filter(|node| *node != me) {
            self.outputs.push_back(CoreOutput::ShowConfig { to, core_config: Box::new(core_config.clone()) });
        }
        self.settings.nodes = core_config.stores.keys().copied().collect();
        self.retime_rounds();
        self.unknown_stores.retain(|node, store| core_config.stores.get(node).is_some_and(|named| named != store));
        if core_config.stores.contains_key(&me) {
            self.consensus = Consensus::new(me, &self.settings.nodes, self.store.clone());
            self.detector.set_observers(self.settings.nodes.iter().copied().filter(|node| *node != me).collect());
            // The image with which it begins is the first thing to be applied.
            (self.role, self.applied) = (Role::Follower, 0);
        } else {
            (self.role, self.state) = (Role::Demoted, core_config.start.clone());
        }
        self.core_config = core_config;
    }

    pub(super) fn is_peer(&self, node: NodeId) -> bool {
        node != self.settings.me && self.settings.nodes.contains(&node)
    }

    /// Whether a message is from a core peer, addressed to this node, and of a kind that core nodes send. OmniPaxos
    /// panics on unknown node ids.
    pub(super) fn is_acceptable(&self, from: NodeId, message: &Message<Entry>) -> bool {
        let is_of_kind = match message {
            Message::BLE(_) => true,
            Message::SequencePaxos(message) => match message.msg {
                PaxosMsg::PrepareReq(_)
                | PaxosMsg::Prepare(_)
                | PaxosMsg::Promise(_)
                | PaxosMsg::AcceptSync(_)
                | PaxosMsg::AcceptDecide(_)
                | PaxosMsg::Accepted(_)
                | PaxosMsg::NotAccepted(_)
                | PaxosMsg::Decide(_) => true,
                PaxosMsg::ProposalForward(_)
                | PaxosMsg::Compaction(_)
                | PaxosMsg::AcceptStopSign(_)
                | PaxosMsg::ForwardStopSign(_) => false,
            },
        };
        let me = u64::from(self.settings.me.0);
        let is_ours = (message.get_sender(), message.get_receiver()) == (u64::from(from.0), me);
        self.is_peer(from) && is_ours && is_of_kind
    }
}
