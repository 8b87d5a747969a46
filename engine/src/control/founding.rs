//! Tells apart two clusters with the same name and settings, such as one whose only core node was wiped and has founded another.
//!
//! Each core store draws a random number when it is created, so the stores of a core identify its founding. Every release has
//! stored those numbers. A later core configuration drops at most one store, or is restored and numbered far ahead.

use serde::{Deserialize, Serialize};

use super::core::Era;

/// The identity of a cluster, as of one core configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founding {
    era: u32,
    stores: Vec<u64>,
}

impl Founding {
    /// Returns the founding of the cluster whose core has this configuration.
    #[must_use]
    pub fn of(era: &Era) -> Self {
        Self { era: era.number, stores: era.stores.values().copied().collect() }
    }

    /// Whether a member of this cluster may follow `core`: it shares a store, or is so much later that all may have been replaced.
    #[must_use]
    pub fn accepts(&self, core: &Self) -> bool {
        self.stores.iter().any(|store| core.stores.contains(store))
            || core.era.saturating_sub(self.era) as usize >= self.stores.len()
    }

    /// Whether it is of an earlier core configuration than `other`.
    #[must_use]
    pub fn is_before(&self, other: &Self) -> bool {
        self.era < other.era
    }

    /// Whether two cores have the same era and no store in common.
    #[doc(hidden)]
    #[must_use]
    pub fn is_rival_of(&self, other: &Self) -> bool {
        self.era == other.era && !self.accepts(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_stores_keep_the_identity_and_a_second_founding_has_another() {
        let founding = |era, stores: [u64; 3]| Founding { era, stores: stores.into() };
        let history = [founding(1, [1, 2, 3]), founding(2, [4, 2, 3]), founding(3, [4, 5, 3]), founding(4, [4, 5, 6])];
        for (at, known) in history.iter().enumerate() {
            assert!(history[at.saturating_sub(2)..].iter().all(|core| known.accepts(core)), "{known:?}");
            assert!(!known.accepts(&founding(1, [7, 8, 9])), "{known:?}");
        }
    }
}
