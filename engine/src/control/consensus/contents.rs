//! What OmniPaxos keeps in a store, in memory.

use omnipaxos::ballot_leader_election::Ballot;
use omnipaxos::storage::{StopSign, Storage, StorageOp, StorageResult};

use super::entry::{Entry, Image};

/// The promises and the log of one configuration.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    pub(crate) promise: Option<Ballot>,
    pub(crate) accepted_round: Option<Ballot>,
    /// From `compacted` on.
    pub(crate) log: Vec<Entry>,
    pub(crate) compacted: usize,
    pub(crate) decided: usize,
    pub(crate) image: Option<Image>,
    pub(crate) stop_sign: Option<StopSign>,
}

impl Contents {
    pub(super) fn read(store: &impl Storage<Entry>) -> StorageResult<Self> {
        let compacted = store.get_compacted_idx()?;
        Ok(Self {
            promise: store.get_promise()?,
            accepted_round: store.get_accepted_round()?,
            log: store.get_suffix(compacted)?,
            compacted,
            decided: store.get_decided_idx()?,
            image: store.get_snapshot()?,
            stop_sign: store.get_stopsign()?,
        })
    }

    pub(crate) fn write(&mut self, op: &StorageOp<Entry>) {
        match op {
            StorageOp::AppendEntry(entry) => self.log.push(entry.clone()),
            StorageOp::AppendEntries(entries) => self.log.extend_from_slice(entries),
            StorageOp::AppendOnPrefix(first, entries) => {
                self.log.truncate(first.saturating_sub(self.compacted));
                self.log.extend_from_slice(entries);
            }
            StorageOp::SetPromise(ballot) => self.promise = Some(*ballot),
            StorageOp::SetDecidedIndex(index) => self.decided = *index,
            StorageOp::SetAcceptedRound(ballot) => self.accepted_round = Some(*ballot),
            // `SetCompactedIdx` follows in the same write, and moves the start of the log.
            StorageOp::Trim(index) => {
                let gone = index.saturating_sub(self.compacted).min(self.log.len());
                self.log.drain(..gone);
            }
            StorageOp::SetCompactedIdx(index) => self.compacted = *index,
            StorageOp::SetStopsign(stop_sign) => self.stop_sign.clone_from(stop_sign),
            StorageOp::SetSnapshot(image) => self.image.clone_from(image),
        }
    }

    /// Returns the index behind the last entry.
    pub(crate) fn end(&self) -> usize {
        self.compacted.saturating_add(self.log.len())
    }

    /// Returns the entries of a half-open range, or none if one is missing.
    pub(crate) fn entries(&self, start: usize, end: usize) -> Vec<Entry> {
        let range = start.checked_sub(self.compacted).zip(end.checked_sub(self.compacted));
        range.and_then(|(start, end)| self.log.get(start..end)).unwrap_or_default().to_vec()
    }
}
