//! A process that has loaded a [write-ahead log](crate::shard::wal) asks whether it may use it.
//!
//! That is a compare-and-set of the incarnation's nonce, so a log is continued by at most one process: a copy or an older one finds
//! another nonce. Its process is then registered as a new incarnation, and must drop the log.
//!
//! If the node has run without its log meanwhile, and groups are lost for that, the log is accepted as a learner's copy.
//!
//! # Source
//! `docs/storage.md`, "Resuming".

use super::{Holder, Hope, Planned, Registered, Resumption, Saved, State};
use crate::base::feature::FeatureVersion;
use crate::base::ids::{Incarnation, ReplicaId};
use crate::config::GroupConfig;
use crate::control::types::journal::Event;
use crate::control::types::record::{ChangeKind, Record};

impl State {
    /// Returns the number of the last operation of an incarnation, or 0. It shows whether a copy of a log has been used.
    #[must_use]
    pub fn last_operation(&self, replica: ReplicaId) -> u64 {
        self.answered
            .get(&replica.node)
            .filter(|answered| answered.replica == replica)
            .map_or(0, |answered| answered.number)
    }

    /// Whether the current process of a node has shown the latest log of that node.
    #[must_use]
    pub fn has_accepted_log(&self, replica: ReplicaId) -> bool {
        self.is_current(replica) && self.nodes[&replica.node].has_log
    }

    /// Returns the incarnation of the process. A restored core knows no nonces, and checks only the incarnation.
    pub(super) fn resume(
        &mut self,
        Resumption { replica, old, new, saved }: Resumption,
        happened: &mut Vec<Event>,
    ) -> Option<ReplicaId> {
        if FeatureVersion::of_nonce(new) < self.feature_version {
            return None;
        }
        let is_holder = |holder: Holder| self.is_held_by(holder, old) || holder == Holder::Someone;
        let is_latest = match saved {
            Saved::Backup { id, floors } => {
                self.registered(replica.node, new).is_none() && self.try_found(replica.node, id, floors)
            }
            Saved::All | Saved::Acknowledged | Saved::Part => {
                self.is_current(replica) && is_holder(self.nodes[&replica.node].holder)
            }
        };
        let is_missed = !is_latest && self.take_missed(replica, old);
        let replica = if is_latest && matches!(saved, Saved::All | Saved::Acknowledged) {
            self.keep_incarnation(replica, new, happened)
        } else {
            self.register((replica.node, new), false, happened).ok()?
        };
        self.nodes.get_mut(&replica.node)?.has_log |= is_latest || is_missed;
        Some(replica)
    }

    /// Returns whose log may still be of use when an incarnation is registered.
    pub(super) fn replaced_by(&self, replica: ReplicaId) -> Option<(Incarnation, u64)> {
        let Registered { incarnation, holder, replaced, .. } = *self.nodes.get(&replica.node)?;
        let last = if let Holder::Process(nonce) = holder { Some((incarnation, nonce)) } else { None };
        let is_counted = |(incarnation, _): &(Incarnation, u64)| {
            let earlier = ReplicaId { incarnation: *incarnation, ..replica };
            earlier != replica && self.groups().any(|record| record.active().counts(earlier))
        };
        replaced.into_iter().chain(last).find(is_counted).filter(|_| self.rules().remembers_logs())
    }

    /// Whether a lost group is missing the process that wrote a log. Returns `true` at most once.
    fn take_missed(&mut self, replica: ReplicaId, nonce: u64) -> bool {
        let misses = |group| matches!(self.hope(group), Hope::Lost { missing } if missing.contains(&replica));
        let is_writer = |(incarnation, last)| incarnation == replica.incarnation && self.is_same_process([last, nonce]);
        let is_missed = self.nodes.get(&replica.node).and_then(|node| node.replaced).is_some_and(is_writer)
            && self.groups().any(|record| misses(record.active().group));
        self.nodes.get_mut(&replica.node).and_then(|node| node.replaced.take_if(|_| is_missed)).is_some()
    }

    fn keep_incarnation(&mut self, replica: ReplicaId, new: u64, happened: &mut Vec<Event>) -> ReplicaId {
        let takeovers: Vec<Planned> = self.groups().filter_map(|record| takeover(record, replica)).collect();
        takeovers.iter().for_each(|planned| self.change(planned, happened));
        let was_down = self.down.contains(&replica);
        self.assign_incarnation(replica, new, happened);
        if was_down && self.feature_version >= FeatureVersion::V7 {
            self.announce_resyncs(replica, happened);
        }
        self.end_drain(replica.node, happened);
        self.place();
        replica
    }
}

/// Returns the change by which a process that resumes leads again what it led, or was taking over. It never begins an epoch twice.
fn takeover(record: &Record, replica: ReplicaId) -> Option<Planned> {
    let pending = record.pending().filter(|change| change.kind != ChangeKind::Live);
    let (kind, config) =
        pending.map_or((ChangeKind::Takeover, record.active()), |change| (change.kind, &change.config));
    let GroupConfig { group, leader, members, write_quorum, .. } = config.clone();
    (config.leader_replica() == Some(replica)).then(|| Planned {
        group,
        version: record.version(),
        kind,
        leader,
        members,
        write_quorum,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{GroupId, NodeId};
    use crate::base::slots::SlotMap;
    use crate::control::state::{Birth, Command};
    use crate::storage::wal::backup::Floors;

    const NODE: NodeId = NodeId(1);

    fn single() -> (State, ReplicaId) {
        let birth = Birth { slots: SlotMap::new(1).unwrap(), nodes: vec![NODE], replicas: 1, write_quorum: 1 };
        let mut state = State::new(birth);
        let nonce = FeatureVersion::LATEST.nonce(1);
        let replica = state.apply(&Command::Register { node: NODE, nonce, is_cache: false }).registered.unwrap();
        (state, replica)
    }

    fn resume(state: &mut State, replica: ReplicaId, nonces: [u64; 2]) -> ReplicaId {
        let [old, new] = nonces.map(|random| FeatureVersion::LATEST.nonce(random));
        state.apply(&Resumption { replica, old, new, saved: Saved::All }.command()).registered.unwrap()
    }

    fn pending_epoch(state: &State) -> Option<u64> {
        state.group(GroupId(0))?.pending().map(|change| change.config.epoch.0)
    }

    #[test]
    fn a_log_is_used_once_and_each_use_takes_over_in_a_new_epoch() {
        let (mut state, replica) = single();
        for (nonces, epoch) in [([1, 2], 2), ([1, 2], 2), ([2, 3], 3)] {
            assert_eq!((resume(&mut state, replica, nonces), pending_epoch(&state)), (replica, Some(epoch)));
        }
        for stale in [[1, 4], [2, 4]] {
            assert!(resume(&mut state.clone(), replica, stale) > replica, "an older log, or a copy");
        }
    }

    #[test]
    fn a_log_of_another_cluster_is_refused_even_if_the_incarnation_happens_to_be_the_same() {
        let (mut state, foreign) = (single().0, ReplicaId { node: NodeId(2), incarnation: Incarnation(2) });
        let replica = resume(&mut state, foreign, [5, 6]);
        assert_eq!((replica, state.has_accepted_log(replica)), (foreign, false));
    }

    #[test]
    fn a_log_that_may_be_incomplete_is_accepted_for_a_new_incarnation() {
        let ((mut state, replica), [old, new]) = (single(), [1, 2].map(|random| FeatureVersion::LATEST.nonce(random)));
        for _ in 0..2 {
            let next = state.apply(&Resumption { replica, old, new, saved: Saved::Part }.command()).registered.unwrap();
            assert!(next > replica && state.has_accepted_log(next));
        }
    }

    #[test]
    fn a_cluster_is_formed_above_a_backup_once_every_founder_has_restored_that_one() {
        let nodes = vec![NODE, NodeId(2)];
        let mut state = State::new(Birth { slots: SlotMap::new(1).unwrap(), nodes, replicas: 2, write_quorum: 2 });
        let mut nonces = (1..).map(|random| FeatureVersion::V2.nonce(random));
        let mut show = |state: &mut State, node, id, age| {
            let (replica, floors) =
                (ReplicaId { node, incarnation: Incarnation(0) }, Floors::default().advanced_by(age));
            let resumption =
                Resumption { replica, old: 0, new: nonces.next().unwrap(), saved: Saved::Backup { id, floors } };
            let replica = state.apply(&resumption.command()).registered.unwrap();
            (state.has_accepted_log(replica), state.is_formed())
        };
        assert_eq!(show(&mut state, NODE, 7, 200), (true, false));
        assert_eq!(show(&mut state, NodeId(2), 8, 900), (false, false), "another backup");
        assert_eq!(show(&mut state, NodeId(2), 7, 100), (true, true));
        let active = state.group(GroupId(0)).unwrap().active();
        assert_eq!((active.epoch.0, active.loss_gen), (201, 200));
        assert!(state.incarnations().all(|replica| replica.incarnation.0 > 200));
        assert_eq!(show(&mut state, NODE, 7, 300), (false, true), "the cluster exists");
    }

    #[test]
    fn a_log_that_a_lost_group_misses_is_accepted_once_after_starts_without_it() {
        let (mut state, replica) = single();
        for random in [8, 9] {
            state.apply(&Command::Register {
                node: NODE,
                nonce: FeatureVersion::LATEST.nonce(random),
                is_cache: false,
            });
        }
        for (nonces, is_accepted) in [([7, 2], false), ([1, 3], true), ([1, 4], false)] {
            let next = resume(&mut state, replica, nonces);
            assert_eq!((next > replica, state.has_accepted_log(next)), (true, is_accepted), "{nonces:?}");
        }
    }

    #[test]
    fn an_incarnation_that_was_replaced_or_declared_dead_stays_so() {
        let (state, replica) = single();
        let (mut replaced, mut superseded) = (state.clone(), state.clone());
        replaced.apply(&Command::Register { node: NODE, nonce: FeatureVersion::LATEST.nonce(9), is_cache: false });
        superseded.declare_dead(replica);
        assert!(resume(&mut replaced, replica, [1, 2]) > replica && resume(&mut superseded, replica, [1, 2]) > replica);
        assert_eq!(resume(&mut state.restored(0, NODE), replica, [7, 8]), replica);
    }
}
