//! The state from which the core resumes when it is restored from one surviving store.
//!
//! That store holds a prefix of the decisions. Later ones are lost, but their effects remain: incarnations in use,
//! epochs promised, versions read and losses accepted. So the restored core reuses no number and treats its records as
//! uncertain:
//!
//! - Every counter (incarnations, epochs, versions, event indexes, loss generations) advances by [`JUMP`].
//! - An incarnation newer than its node's recorded one, but below the advanced counter, was registered by the lost
//!   core. It may have been a member of any group, so it is rejected and its process exits. Known incarnations keep
//!   running with their data.
//! - A group's recorded configuration may not be the active one. Its leader keeps serving as long as it does not need
//!   the core, which neither changes nor announces the group until an operator accepts a possible loss. Then a
//!   [`ChangeKind::Salvage`] begins: every known healthy incarnation promises the new epoch, whether or not it is
//!   assigned the group, and the best log is adopted. Unhealthy members and assigned nodes are declared dead.
//!
//! # Limits
//! A node assigned to a group only by a lost decision is not declared dead if the salvage omits it, because it is
//! unhealthy or more than [`MEMBERS_MAX`] nodes are healthy. It learns of the new leader when it next reaches the core.
//! A node removed only by a lost decision can register again.
//!
//! [`MEMBERS_MAX`]: crate::config::MEMBERS_MAX
//! [`ChangeKind::Salvage`]: crate::control::types::record::ChangeKind::Salvage

use super::{Group, Holder, State};
use crate::base::ids::{Incarnation, NodeId, ReplicaId};
use crate::control::types::JUMP;
use crate::control::types::journal::Event;

impl State {
    /// Returns the initial state of a core that is restored from this state on node `by`.
    #[must_use]
    pub fn restored(&self, at_ms: u64, by: NodeId) -> Self {
        let mut state = self.carried_over();
        state.horizon = Incarnation(state.last_incarnation.0.saturating_add(JUMP));
        state.last_incarnation = state.horizon;
        for known in state.nodes.values_mut() {
            // The lost core may have decided the last registrations differently, so a retry gets a new incarnation.
            if let Holder::Process(_) = known.holder {
                known.holder = Holder::Someone;
            }
        }
        state.groups.iter_mut().for_each(|Group { record, .. }| record.restore());
        state.forget_cutovers();
        state.keyspace.jump();
        state.roster.jump();
        state.passwords.jump(JUMP);
        state.membership.jump();
        state.journal.jump();
        state.journal.record(at_ms, Event::CoreRestored { by });
        state
    }

    /// If `replica` is unknown because a lost core registered it, returns a placeholder incarnation that supersedes it.
    #[must_use]
    pub fn stranger(&self, replica: ReplicaId) -> Option<ReplicaId> {
        let known = self.nodes.get(&replica.node).map_or(Incarnation(0), |known| known.incarnation);
        let is_stranger = known < replica.incarnation && replica.incarnation < self.horizon;
        is_stranger.then_some(ReplicaId { incarnation: self.horizon, ..replica })
    }

    /// Whether the groups have been formed.
    #[must_use]
    pub fn is_formed(&self) -> bool {
        !self.groups.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use core::time::Duration;

    use super::*;
    use crate::base::ids::{Epoch, GroupId};
    use crate::base::slots::SlotMap;
    use crate::base::time::Instant;
    use crate::config::Member;
    use crate::control::policy::detector::Detector;
    use crate::control::policy::planner::Planner;
    use crate::control::state::{Activation, Birth, Command, Hope, Planned};
    use crate::control::types::operation::{Decision, Outcome};
    use crate::control::types::record::{ChangeError, ChangeKind};

    const G: GroupId = GroupId(0);

    fn register(state: &mut State, node: u16, nonce: u64) -> ReplicaId {
        state
            .apply(&Command::Register { node: NodeId(node), nonce, is_cache: false })
            .registered
            .expect("a registration")
    }

    /// Four nodes, of which the first three hold the one group there is.
    fn formed() -> State {
        let nodes = (1..=4).map(NodeId).collect();
        let slots = SlotMap::new(1).expect("in range");
        let mut state = State::new(Birth { slots, nodes, replicas: 3, write_quorum: 2 });
        for node in 1..=4 {
            register(&mut state, node, 7);
        }
        state
    }

    fn replica(state: &State, node: u16) -> ReplicaId {
        state.current(NodeId(node)).expect("registered")
    }

    fn set(state: &mut State, caller: ReplicaId, number: u64) -> Option<Outcome> {
        let decision = Decision::Set { key: "k".into(), value: vec![1], version: None };
        state.apply(&Command::Operate { caller, number, decision }).outcome
    }

    /// What an operator accepts while these nodes are well.
    fn accepted(state: &State, well: &[u16]) -> Planned {
        let mut detector = Detector::new(Duration::from_millis(150), Vec::new());
        well.iter().for_each(|node| detector.expect(replica(state, *node), Instant(0)));
        Planner::accept_loss(state, &detector, G, Instant(0)).expect("enough are well")
    }

    #[test]
    fn what_the_lost_core_gave_out_is_not_given_again() {
        let mut lost = formed();
        let known = lost.clone();
        // Unknown to the one that is left: a key, a new incarnation, and what that was told of its group.
        let caller = replica(&lost, 1);
        let Some(Outcome::Stored { version }) = set(&mut lost, caller, 1) else { panic!("it is stored") };
        let stranger = register(&mut lost, 2, 8);
        let before = lost.config_update(G).expect("formed");

        let mut state = known.restored(9, NodeId(1));
        let Some(Outcome::Stored { version: later }) = set(&mut state, caller, 1) else { panic!("it is stored") };
        assert!(later > version);
        assert!(state.journal().first() > lost.journal().next());
        let recorded = state.journal().from(0).next().map(|recorded| (recorded.at_ms, recorded.event.clone()));
        assert_eq!(recorded, Some((9, Event::CoreRestored { by: NodeId(1) })));

        let told = state.stranger(stranger).expect("it is unknown");
        assert!(told.node == stranger.node && told.incarnation > stranger.incarnation);
        assert_eq!(state.stranger(caller), None, "it goes on, with its memory");
        let next = register(&mut state, 2, 9);
        assert!(next.incarnation > told.incarnation);
        assert_eq!(state.stranger(next), None);

        let operation = Decision::AcceptLoss(vec![accepted(&state, &[1, 2, 3])]);
        state.apply(&Command::Operate { caller, number: 2, decision: operation });
        let restored = state.config_update(G).expect("it has a candidate");
        assert!(restored.version > before.version);
        let pending = restored.pending.expect("a salvage");
        assert!(pending.config.epoch.0 > JUMP && pending.config.loss_gen == JUMP, "{pending:?}");
    }

    #[test]
    fn a_registration_that_may_have_been_decided_otherwise_is_not_repeated() {
        let known = formed();
        let before = replica(&known, 2);
        let mut state = known.restored(0, NodeId(1));
        assert!(state.is_current(before));
        assert_eq!(state.registered(NodeId(2), 7), None);
        assert!(register(&mut state, 2, 7) > before);
    }

    #[test]
    fn nothing_is_done_about_a_group_before_an_operator_says_so() {
        let mut state = formed().restored(0, NodeId(1));
        let record = state.group(G).expect("formed").clone();
        assert!(matches!(state.hope(G), Hope::Lost { missing } if missing.len() == 3));
        assert_eq!(state.config_update(G), None, "nodes keep their last update");
        let detector = Detector::new(Duration::from_millis(150), Vec::new());
        assert_eq!(Planner::new(Duration::from_secs(1)).plan(&state, &detector, Instant(0)), []);
        let members: Vec<Member> = record.active().members.clone();
        let mut other = record.clone();
        assert_eq!(other.take_over(NodeId(2), members.clone(), 2), Err(ChangeError::Uncertain));
        let leader = replica(&state, 1);
        assert_eq!(other.change_live(Epoch(1), leader, members.clone(), 2), Err(ChangeError::Uncertain));
        assert_eq!(other.accept_loss(NodeId(2), members, 2), Err(ChangeError::Uncertain));
        let applied = state.apply(&Command::Activate(vec![Activation { group: G, epoch: Epoch(2), caller: leader }]));
        assert_eq!(applied.changed, []);
    }

    #[test]
    fn all_that_may_hold_a_group_and_are_well_go_on_and_the_others_count_for_dead() {
        let mut known = formed();
        // Node 4 is to hold it in the place of node 3, which is a member still.
        known.apply(&Command::Place { group: G, nodes: [1, 2, 4].map(NodeId).to_vec() });
        let mut state = known.restored(0, NodeId(1));
        let planned = accepted(&state, &[2, 3]);
        assert_eq!((planned.kind, planned.members.len(), planned.leader), (ChangeKind::Salvage, 2, NodeId(2)));
        let (caller, [one, four]) = (replica(&state, 2), [1, 4].map(|node| replica(&state, node)));
        let decision = Decision::AcceptLoss(vec![planned]);
        let outcome = state.apply(&Command::Operate { caller, number: 1, decision }).outcome;
        let Some(Outcome::LossAccepted(losses)) = outcome else { panic!("{outcome:?}") };
        assert_eq!(losses[0].missing, [one, four]);
        assert!(!state.is_current(one) && !state.is_current(four));
        let epoch = state.group(G).and_then(|record| record.pending()).expect("a salvage").config.epoch;
        state.apply(&Command::Activate(vec![Activation { group: G, epoch, caller }]));
        let record = state.group(G).expect("formed");
        assert!(!record.is_uncertain() && record.active().epoch == epoch);
        assert_eq!(state.hope(G), Hope::Some);
    }

    #[test]
    fn what_is_read_again_is_the_same() {
        let state = formed().restored(3, NodeId(1));
        let text = serde_json::to_string(&state).expect("plain data");
        assert_eq!(serde_json::from_str::<State>(&text).expect("as written"), state);
        let later = text.replacen(r#""horizon":"#, r#""horizon":9"#, 1);
        assert!(serde_json::from_str::<State>(&later).is_err(), "names go on behind the horizon");
    }
}
