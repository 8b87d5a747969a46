//! When the groups of a new cluster are formed.
//!
//! A cluster that is restored from a backup first needs the backup's core keys, users among them. Any founder may send them, all
//! in order, and the first to finish forms the groups. Nothing is served before that and later pages are ignored, so no client
//! misses a key or sees a deleted one return.
//!
//! From feature version 7, the step that forms the groups also records whether a founder has a sink. Such a cluster has never served
//! without asking its database. A founder says so in its nonce, which earlier releases store unchanged.

use serde::{Deserialize, Serialize};

use super::{Holder, State};
use crate::base::feature::FeatureVersion;
use crate::base::ids::{Incarnation, NodeId, ReplicaId};
use crate::control::types::journal::Event;
use crate::control::types::reserved::{BackupPage, SINK_ORIGIN_KEY};
use crate::storage::wal::backup::Floors;
use crate::util::flat::FlatSet;

/// The highest random bit of a [nonce](FeatureVersion::nonce). From feature version 7, it is set if the process has a sink.
pub const NONCE_HAS_SINK: u64 = 1 << 35;

/// A cluster that is created from a backup, until its groups are formed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Founding {
    backup: u64,
    floors: Floors,
    /// Those that have restored it.
    founders: FlatSet<ReplicaId>,
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    has_keys: bool,
}

impl Founding {
    pub(super) fn floors(&self) -> Floors {
        self.floors
    }
}

impl State {
    /// Counts the next incarnation of a founder among those that have restored a backup, if the cluster is to be created from it.
    pub(super) fn try_found(&mut self, node: NodeId, backup: u64, floors: Floors) -> bool {
        if self.is_formed() || !self.birth.nodes.contains(&node) {
            return false;
        }
        let founding =
            self.founding.get_or_insert_with(|| Founding { backup, floors, founders: FlatSet::new(), has_keys: false });
        if founding.backup != backup {
            return false;
        }
        founding.floors = founding.floors.max(floors);
        self.last_incarnation = self.last_incarnation.max(Incarnation(floors.incarnation));
        self.keyspace.raise_version(floors.key_version);
        founding.founders.retain(|founder| founder.node != node);
        founding.founders.insert(ReplicaId { node, incarnation: Incarnation(self.last_incarnation.0 + 1) });
        true
    }

    /// Forms the groups once every founder has registered, with the backup if there is one.
    pub(super) fn form_if_ready(&mut self) {
        let has_data = |replica| self.founding.as_ref().is_none_or(|founding| founding.founders.contains(&replica));
        if self.is_formed() || !self.birth.nodes.iter().all(|node| self.latest(*node).is_some_and(has_data)) {
            return;
        }
        self.feature_version = self.common_version();
        if !self.rules().restores_keys() || self.founding.as_ref().is_none_or(|founding| founding.has_keys) {
            self.record_sink_origin();
            self.form_groups();
        }
    }

    fn record_sink_origin(&mut self) {
        let says_so = |nonce| FeatureVersion::of_nonce(nonce) >= FeatureVersion::V7 && nonce & NONCE_HAS_SINK != 0;
        let has_sink = |node: &NodeId| matches!(self.nodes[node].holder, Holder::Process(nonce) if says_so(nonce));
        if self.feature_version >= FeatureVersion::V7 && self.birth.nodes.iter().any(has_sink) {
            self.keyspace.set(SINK_ORIGIN_KEY, b"new", None).expect("a short key of the cluster's own");
        }
    }

    /// Adds a page of the backup's keys. That is idempotent and so needs no operation number: a founder that restarts begins again.
    pub(super) fn restore_keys(&mut self, BackupPage { keys, is_last }: BackupPage, happened: &mut Vec<Event>) {
        let Some(founding) = &mut self.founding else { return };
        founding.has_keys |= is_last;
        for (key, value) in keys {
            happened.extend(self.keyspace.set(&key, &value, Some(0)).map(|version| Event::Stored { key, version }));
        }
        self.form_if_ready();
        self.place();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::slots::SlotMap;
    use crate::control::state::{Birth, Command, Resumption, Saved, restore_operations};
    use crate::control::types::operation::{Decision, Operation};

    /// Registers these processes with a cluster that nodes 1 and 2 found. Returns whether it counts as founded with a sink.
    fn is_founded_with_sink(version: FeatureVersion, processes: &[(u16, u64)]) -> bool {
        let (slots, nodes) = (SlotMap::new(1).unwrap(), vec![NodeId(1), NodeId(2)]);
        let mut state = State::new(Birth { slots, nodes, replicas: 2, write_quorum: 2 });
        for (start, &(node, sink)) in (0_u64..).zip(processes) {
            state.apply(&Command::Register { node: NodeId(node), nonce: version.nonce(start | sink), is_cache: false });
        }
        assert!(state.is_formed());
        state.keyspace.get(SINK_ORIGIN_KEY).is_some()
    }

    #[test]
    fn only_the_processes_that_form_the_groups_decide_whether_a_cluster_is_founded_with_a_sink() {
        let (version, sink) = (FeatureVersion::V7, NONCE_HAS_SINK);
        assert!(is_founded_with_sink(version, &[(1, sink), (1, sink), (2, sink), (2, 0)]), "founders restart");
        assert!(is_founded_with_sink(version, &[(3, sink), (1, 0), (2, sink)]), "a node joins first");
        assert!(!is_founded_with_sink(version, &[(1, 0), (2, 0), (1, sink), (3, sink)]), "the sink comes later");
        assert!(!is_founded_with_sink(FeatureVersion::V6, &[(1, sink), (2, sink)]), "the bit is random");
    }

    #[test]
    fn the_groups_wait_for_all_keys_and_a_late_page_revives_none() {
        let nodes = [1, 2].map(NodeId);
        let birth = Birth { slots: SlotMap::new(1).unwrap(), nodes: nodes.to_vec(), replicas: 2, write_quorum: 2 };
        let (mut state, saved) = (State::new(birth), Saved::Backup { id: 7, floors: Floors::default() });
        let [first, late] = nodes.map(|node| {
            let (replica, new) = (ReplicaId { node, incarnation: Incarnation(0) }, FeatureVersion::V3.nonce(1));
            state.apply(&Resumption { replica, old: 0, new, saved }.command()).registered.unwrap()
        });
        let pages = restore_operations(&(0..20).map(|key| (key.to_string(), vec![key; 4000])).collect::<Vec<_>>());
        let send = |state: &mut State, caller, pages: &[Operation]| {
            for (number, page) in (1..).zip(pages.to_vec()) {
                let Operation::Set { key, value, version } = page else { panic!("{page:?}") };
                let decision = Decision::Set { key, value, version };
                assert!(state.apply(&Command::Operate { caller, number, decision }).outcome.is_some());
            }
            (state.is_formed(), state.keyspace.with_prefix("").count())
        };
        assert_eq!(send(&mut state, first, &pages[..3]), (false, 15));
        assert_eq!(send(&mut state, first, &pages), (true, 20), "it has restarted");
        state.keyspace.delete("0", None).unwrap();
        assert_eq!(send(&mut state, late, &pages), (true, 19));
    }
}
