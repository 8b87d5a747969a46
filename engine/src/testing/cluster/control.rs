//! The consistent core of a [`Cluster`]: it decides what the test tells it to, and what replicas request.

use super::Cluster;
use crate::base::ids::{GroupId, NodeId};
use crate::config::Member;
use crate::control::operation::Decision;
use crate::control::record::{Ask, ChangeKind, Record};
use crate::control::state::Command::{Activate, Change, Operate, Place};
use crate::control::state::{Activation, Planned, State};
use crate::control::update::GroupUpdate;

impl Cluster {
    /// Has a member of `group` take over; all members stay.
    pub fn take_over(&mut self, group: GroupId, leader: NodeId) {
        let members = self.record(group).active().members.clone();
        self.change(group, ChangeKind::Takeover, leader, members);
    }

    /// Has a member of `group` take over, with the current incarnations of `nodes` as the members.
    pub fn take_over_with(&mut self, group: GroupId, leader: NodeId, nodes: &[NodeId]) {
        let members = nodes.iter().filter_map(|node| self.core().current(*node)).map(Member::from).collect();
        self.change(group, ChangeKind::Takeover, leader, members);
    }

    /// Places `group` on these nodes, and has its leader make their current incarnations the members.
    pub fn change_members(&mut self, group: GroupId, nodes: &[NodeId]) {
        self.place(group, nodes);
        let members = nodes.iter().filter_map(|node| self.core.current(*node)).map(Member::from).collect();
        let leader = self.record(group).active().leader;
        self.change(group, ChangeKind::Live, leader, members);
    }

    /// Returns the core's state.
    #[must_use]
    pub fn core(&self) -> &State {
        &self.core
    }

    /// Restores the core from an earlier state, losing all later decisions.
    pub fn restore_core(&mut self, known: &State) {
        self.core = known.restored(0, NodeId(1));
    }

    /// Accepts data loss: `group` continues with what the current incarnations of these nodes hold, led by the first;
    /// other members are declared dead. After [`Self::restore_core`], the replica with the most complete log leads.
    ///
    /// # Panics
    /// If the group is not formed, or the first node has not registered.
    pub fn accept_loss(&mut self, group: GroupId, nodes: &[NodeId]) {
        let core = &mut self.core;
        let record = core.group(group).expect("it is formed");
        let (version, write_quorum) = (record.version(), record.active().write_quorum);
        let members = nodes.iter().filter_map(|node| core.current(*node)).map(Member::from).collect();
        let kind = if record.is_uncertain() { ChangeKind::Salvage } else { ChangeKind::Loss };
        let planned = Planned { group, version, kind, leader: nodes[0], members, write_quorum };
        let caller = core.current(nodes[0]).expect("registered");
        core.apply(&Operate { caller, number: version, decision: Decision::AcceptLoss(vec![planned]) });
        self.tell();
    }

    /// Sets the target placement of `group`; its members do not change yet.
    pub fn place(&mut self, group: GroupId, nodes: &[NodeId]) {
        self.core.apply(&Place { group, nodes: nodes.to_vec() });
        self.tell();
    }

    /// Stops promoting learners, even those that have caught up, and demoting members.
    pub fn keep_learners(&mut self) {
        self.keeps_learners = true;
    }

    /// Withholds configuration updates from a node, which can still send requests to the core.
    pub fn withhold_updates(&mut self, node: NodeId) {
        self.untold.insert(node);
    }

    /// Resumes configuration updates to a node, and sends the current ones.
    pub fn deliver_updates(&mut self, node: NodeId) {
        self.untold.remove(&node);
        self.tell();
    }

    /// Returns the core's record of a group.
    ///
    /// # Panics
    /// If the core has not formed the group.
    #[must_use]
    pub fn record(&self, group: GroupId) -> &Record {
        self.core.group(group).expect("the core has formed the group")
    }

    pub(super) fn change(&mut self, group: GroupId, kind: ChangeKind, leader: NodeId, members: Vec<Member>) {
        let record = self.record(group);
        let (version, write_quorum) = (record.version(), record.active().write_quorum);
        let planned = Planned { group, version, kind, leader, members, write_quorum };
        self.core.apply(&Change(vec![planned]));
        self.tell();
    }

    /// Handles the replicas' requests to the core; returns whether there were any.
    pub(crate) fn handle_control_requests(&mut self) -> bool {
        let asks = core::mem::take(&mut self.stage.asks);
        for (caller, group, ask) in &asks {
            let Some(record) = self.core().group(*group) else { continue };
            let (group, active) = (*group, record.active().clone());
            match *ask {
                Ask::Activate { epoch } => {
                    self.core.apply(&Activate(vec![Activation { group, epoch, caller: *caller }]));
                    self.tell();
                }
                Ask::Promote { learner, .. } if !self.keeps_learners && self.record(group).pending().is_none() => {
                    let others = active.members.iter().copied().filter(|member| member.node != learner.node);
                    let promoted = (!ask.is_demotion(*caller)).then(|| Member::from(learner));
                    let members = others.chain(promoted).collect();
                    self.change(group, ChangeKind::Live, active.leader, members);
                }
                Ask::Renew { .. } => self.change(group, ChangeKind::Live, active.leader, active.members),
                Ask::HandOver { to, .. } => {
                    let pending = self.record(group).pending().cloned();
                    let is_of_loss = |kind| matches!(kind, ChangeKind::Loss | ChangeKind::Salvage);
                    if let Some(kept) = pending.filter(|change| is_of_loss(change.kind) || to == caller.node) {
                        self.change(group, kept.kind, to, kept.config.members);
                    } else {
                        self.take_over(group, to);
                    }
                }
                Ask::Promote { .. } => {}
            }
        }
        !asks.is_empty()
    }

    /// Sends the configuration updates to all nodes.
    pub(super) fn tell(&mut self) {
        let core = &self.core;
        let configs = core.groups().filter_map(|record| core.config_update(record.active().group));
        let updates: Vec<GroupUpdate> = configs.map(|config| GroupUpdate::of(core, config)).collect();
        let told = self.node_ids().into_iter().filter(|place| !self.untold.contains(place)).collect::<Vec<_>>();
        for (place, update) in told.into_iter().flat_map(|place| updates.iter().map(move |update| (place, update))) {
            let now = self.clock(place);
            let (me, engine) = self.nodes.get_mut(&place).expect("the node is up");
            self.stage.perform((place, *me), engine.handle_group_update(now, update.config.active.group, update));
        }
    }
}
