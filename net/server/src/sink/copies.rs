//! Chooses which database to restore from when each node has its own.
//!
//! After all nodes are lost, their copies differ in age, and a key found only in an older copy has since been deleted.
//! Each node therefore reports the age of its copy to the consistent core. Once all members of a group have reported,
//! the newest copy is loaded and the others are rewritten.

use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{LogIndex, NodeId};
use serde::{Deserialize, Serialize};

/// How far a copy is: the loss generation, the entry through which it has everything, and that of its last rows. One that is not whole is older than
/// any other, and has one more than its row count in the last place. All zeros: there is nothing to load.
pub(super) type Age = (u64, LogIndex, LogIndex);

/// Groups per core key. The core holds at most 1024 keys, with values of up to 4096 bytes.
pub(super) const BUNDLE: u32 = 16;

/// What the core knows of the copies of a bundle of groups.
pub(super) type Bundle = FlatMap<u32, Copies>;

/// What the core knows of the copies of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Copies {
    /// The loss after which they are loaded.
    loss_gen: u64,
    ages: FlatMap<u16, [u64; 3]>,
    /// The age of the one that was loaded.
    loaded: Option<[u64; 3]>,
}

/// What is to be done with the copy of a node.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Load,
    /// A newer copy has been loaded, so this one is rewritten.
    Replace,
    /// Nothing yet, for this reason.
    Wait(String),
    /// It is newer than the one that was loaded without it.
    TooLate,
}

impl Copies {
    /// Forgets what was known after another loss.
    pub(super) fn begin(&mut self, loss_gen: u64) {
        if self.loss_gen != loss_gen {
            *self = Self { loss_gen, ..Self::default() };
        }
    }

    pub(super) fn add(&mut self, node: NodeId, (loss_gen, through, latest): Age) {
        self.ages.insert(node.0, [loss_gen, through.0, latest.0]);
    }

    /// The copy of a node is loaded.
    pub(super) fn note_loaded(&mut self, node: NodeId) {
        self.loaded = self.ages.get(&node.0).copied().or(self.loaded);
        self.ages.clear();
    }

    /// Decides what to do with the copy of `node`, given the group's current `members`.
    pub(super) fn judge(&self, node: NodeId, members: &[NodeId]) -> Verdict {
        if let Some(loaded) = self.loaded {
            let is_newer = self.ages.get(&node.0).is_some_and(|age| *age > loaded);
            return if is_newer { Verdict::TooLate } else { Verdict::Replace };
        }
        if let Some(missing) = members.iter().find(|member| !self.ages.contains_key(&member.0)) {
            return Verdict::Wait(format!("waiting for node {missing}, whose file may be newer"));
        }
        let newest = members.iter().max_by_key(|member| (self.ages[&member.0], core::cmp::Reverse(member.0)));
        match newest {
            Some(newest) if *newest != node => {
                Verdict::Wait(format!("the file of node {newest} is newer; waiting for that node to load it"))
            }
            Some(_) | None => Verdict::Load,
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::control::keyspace::VALUE_BYTES_MAX;

    use super::*;

    #[test]
    fn what_is_known_of_a_bundle_is_no_longer_than_a_value_of_the_core() {
        let mut copies = Copies::default();
        copies.begin(9_999);
        (1..=5).for_each(|node| copies.add(NodeId(node), (9_999, LogIndex(99_999_999_999), LogIndex(99_999_999_999))));
        let bundle: Bundle = (16_384 - BUNDLE..16_384).map(|group| (group, copies.clone())).collect();
        let bytes = serde_json::to_vec(&bundle).expect("numbers and their names").len();
        assert!(bytes <= VALUE_BYTES_MAX, "{bytes}");
    }

    #[test]
    fn the_newest_copy_is_loaded_when_all_are_known_and_replaces_the_others() {
        let members = [NodeId(1), NodeId(2), NodeId(3)];
        let age = |through, latest| (0, LogIndex(through), LogIndex(latest));
        let mut copies = Copies::default();
        copies.begin(1);
        copies.add(members[0], age(7, 12));
        copies.add(members[2], age(9, 9));
        assert!(matches!(copies.judge(members[2], &members), Verdict::Wait(why) if why.contains("node 2")));
        let there = [members[0], members[2]];
        assert_eq!(copies.judge(members[2], &there), Verdict::Load, "node 2 holds the group no more");
        copies.add(members[1], age(9, 10));
        copies.begin(1);
        assert!(matches!(copies.judge(members[2], &members), Verdict::Wait(why) if why.contains("node 2 is newer")));
        assert_eq!(copies.judge(members[1], &members), Verdict::Load);
        copies.note_loaded(members[1]);
        assert_eq!(copies.judge(members[0], &members), Verdict::Replace);
        copies.add(members[0], age(9, 11));
        assert_eq!(copies.judge(members[0], &members), Verdict::TooLate);
        copies.begin(2);
        assert_eq!(copies, Copies { loss_gen: 2, ..Copies::default() });
    }
}
