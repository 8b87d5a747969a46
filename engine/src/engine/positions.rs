//! Where each group stands among those of its CPU. Every input looks that up, so an entry takes four bytes.

use core::num::NonZeroU32;

use crate::base::ids::GroupId;
use crate::protocol::partition::ByGroup;

/// Positions, plus one. Groups that live elsewhere or are retired have none.
#[derive(Debug)]
pub(super) struct Positions(ByGroup<Option<NonZeroU32>>);

impl Positions {
    /// `successors_from`: every initial group has a lower id.
    pub(super) fn new(successors_from: GroupId) -> Self {
        Self(ByGroup::new(successors_from.0))
    }

    #[inline]
    pub(super) fn get(&self, group: GroupId) -> Option<usize> {
        self.0.get(group)?.map(|number| number.get() as usize - 1)
    }

    pub(super) fn insert(&mut self, group: GroupId, position: usize) {
        *self.0.entry(group) = NonZeroU32::new(u32::try_from(position + 1).expect("far fewer groups than 2^32"));
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        self.0.remove(group);
    }
}
