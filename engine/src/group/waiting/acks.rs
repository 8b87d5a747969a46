//! Requests for a number of follower acknowledgements. Those for the same number complete in index order.

use std::collections::BTreeMap;

use super::WaiterKey;
use crate::base::ids::LogIndex;
use crate::base::time::Instant;
use crate::group::output::Token;
use crate::util::wheel::TimerId;

#[derive(Debug)]
pub(crate) struct AckQueue<T>(BTreeMap<AckPlace, T>);

impl<T> AckQueue<T> {
    pub(super) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    pub(crate) fn insert(&mut self, place: AckPlace, request: T) {
        self.0.insert(place, request);
    }

    pub(crate) fn remove(&mut self, place: AckPlace) -> Option<T> {
        self.0.remove(&place)
    }

    /// See [`WaitingList::take_acked`](super::WaitingList::take_acked).
    pub(crate) fn take_acked(&mut self, holders: impl Fn(LogIndex) -> usize) -> Option<(AckPlace, T)> {
        let mut from = AckPlace { need: 0, index: LogIndex(0), number: 0 };
        while let Some((&first, _)) = self.0.range(from..).next() {
            if holders(first.index) >= first.need {
                return self.0.remove_entry(&first);
            }
            // The other requests with this `need` wait for the same or later entries.
            from.need = first.need + 1;
        }
        None
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&AckPlace, &T)> {
        self.0.iter()
    }
}

impl<T> Default for AckQueue<T> {
    fn default() -> Self {
        Self::new()
    }
}

/// Names a request that waits until `need` followers hold the entry at `index`. Sorts in completion order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AckPlace {
    pub(super) need: usize,
    /// The entry.
    pub(crate) index: LogIndex,
    pub(super) number: u64,
}

impl AckPlace {
    pub(crate) fn new(need: u8, index: LogIndex, key: WaiterKey) -> Self {
        Self { need: need.into(), index, number: key.number }
    }
}

/// A request that waits for follower acknowledgements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AckWaiter {
    /// The request.
    pub token: Token,
    /// When it times out.
    pub deadline: Instant,
    /// The timer for `deadline`.
    pub timer: TimerId,
}
