//! Finds the last complete checkpoint of each group, in a first pass over a log.
//!
//! A recovery skips the others. It would otherwise hold a checkpoint beside the replica that it replaces, or the successors of a
//! cutover beside their sources.

use crate::base::ids::GroupId;
use crate::storage::wal::WalError;
use crate::storage::wal::files::{Disk, read_batches};
use crate::storage::wal::record::{Head, visit_records};
use crate::util::flat::FlatMap;

/// The checkpoints of a log, numbered from 1 in the order in which they begin, and the size of its entries.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    entries_bytes: usize,
    begun_count: u64,
    listed: Vec<GroupId>,
    unfinished: FlatMap<GroupId, u64>,
    complete: FlatMap<GroupId, u64>,
}

impl Survey {
    pub(super) fn read(disk: &mut impl Disk) -> Result<Self, WalError> {
        let mut survey = Self::default();
        read_batches(disk, |records| survey.add(records))?;
        Ok(survey.finish())
    }

    /// Takes the records of the next batch.
    pub(super) fn add(&mut self, records: &[u8]) -> Result<(), WalError> {
        visit_records(records, |head, body| {
            if matches!(head, Head::Entries { .. }) {
                self.entries_bytes = self.entries_bytes.saturating_add(body.len());
            }
            self.handle(head);
            Ok(())
        })
    }

    pub(super) fn finish(mut self) -> Self {
        self.handle(Head::Start);
        self
    }

    /// Returns the size of all entries but those that begin a checkpoint.
    pub(super) fn entries_bytes(&self) -> usize {
        self.entries_bytes
    }

    /// Returns the groups that the log ends with.
    pub(super) fn listed(&self) -> &[GroupId] {
        &self.listed
    }

    /// Returns the checkpoint from which a group resumes.
    pub(super) fn last_of(&self, group: GroupId) -> Option<u64> {
        self.complete.get(&group).copied()
    }

    fn handle(&mut self, head: Head) {
        match head {
            Head::Start => {
                self.unfinished.clear();
                self.complete.retain(|id, _| self.listed.contains(id));
            }
            Head::Groups(listed) => {
                self.unfinished.retain(|id, _| listed.contains(id));
                self.complete.retain(|id, _| listed.contains(id));
                self.listed = listed;
            }
            Head::Begin(group, _) => {
                self.begun_count += 1;
                self.unfinished.insert(group, self.begun_count);
            }
            Head::End { group, .. } => {
                if let Some(number) = self.unfinished.remove(&group) {
                    self.complete.insert(group, number);
                }
            }
            Head::Chunk { .. }
            | Head::Entries { .. }
            | Head::Description(_)
            | Head::Renewals { .. }
            | Head::Versions => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{Epoch, LogIndex};
    use crate::base::slots::SlotMap;
    use crate::storage::wal::record::Beginning;

    #[test]
    fn only_the_last_complete_checkpoint_of_a_listed_group_is_needed() {
        let (source, successor, at) = (GroupId(0), GroupId(1), (Epoch(0), LogIndex(0)));
        let slots = SlotMap::new(1).unwrap().slots_of(source);
        let beginning = Beginning { slots, base: at, applied: at, time: 0, commit: at.1, is_continuation: true };
        let (begin, end) = (|group| Head::Begin(group, beginning), |group| Head::End { group, digest: None });
        let mut survey = Survey::default();
        let mut after = |heads: [Head; 3]| {
            heads.into_iter().for_each(|head| survey.handle(head));
            [source, successor].map(|group| survey.last_of(group))
        };
        assert_eq!(after([begin(source), end(source), Head::Groups(vec![source])]), [Some(1), None]);
        assert_eq!(after([begin(source), end(source), begin(source)]), [Some(2), None]);
        assert_eq!(after([begin(successor), end(successor), Head::Start]), [Some(2), None]);
        assert_eq!(after([begin(successor), end(successor), Head::Groups(vec![successor])]), [None, Some(5)]);
    }
}
