//! Decides when pins are removed: those of writes once the database has them (I1), and those of missing keys once no request
//! waits for them.
//!
//! # Bounds
//! A pass over written pins ends with its budget, or after a few keys if the database lacks them all. There is at most one
//! missing key for each request that has waited.

use std::collections::VecDeque;

use super::copies::{CheckPass, drop_copy, is_storable, pin_stale};
use super::entries::Effect;
use super::{Append, Copies, Corrected, Correction, Facts, ReadThrough, SharedReadThrough};
use crate::base::ids::LogIndex;
use crate::base::scheduler::Budget;
use crate::machine::read_through::{Pin, pinning};

/// A pass reviews so many keys while the database lacks all. They spend no budget, or the thread would never park.
const LACKED_REVIEWS_MAX: usize = 16;

/// One pass over a group with a report of its sink. It clears an obsolete mark, checks the copies, and then reviews the pins.
pub(in crate::group) struct Unpinning<'a> {
    stored: LogIndex,
    lacks: &'a dyn Fn(&[u8]) -> bool,
    check: CheckPass<'a>,
    review: Option<Review>,
    budget: Budget,
}

impl<'a> Unpinning<'a> {
    /// The database has everything through entry `stored`, except the keys that it `lacks`.
    pub(in crate::group) fn new(
        stored: LogIndex,
        lacks: &'a dyn Fn(&[u8]) -> bool,
        copies: Copies<'a>,
        budget: Budget,
    ) -> Self {
        Self { stored, lacks, check: CheckPass::new(copies), review: None, budget }
    }

    /// Returns what is left of its budget.
    pub(in crate::group) fn budget(&self) -> Budget {
        self.budget
    }
}

struct Review {
    /// The entry that the database must have before a rewritten key is reviewed again.
    last: LogIndex,
    left: usize,
    /// The remaining entries of the key that is being unpinned.
    decided: VecDeque<Append>,
}

/// One pass over the missing keys that no request waits for.
pub(in crate::group) struct UnheldKeys(VecDeque<Box<[u8]>>);

impl UnheldKeys {
    pub(in crate::group) fn next_entry(&mut self, facts: &Facts<'_>) -> Option<Append> {
        self.0.pop_front().filter(|_| facts.may_unpin()).map(|key| unpin_missing(&key))
    }
}

impl ReadThrough {
    /// Returns the next entry of a pass, or `None` at its end.
    pub(in crate::group) fn next_unpinning(
        &mut self,
        cpu: &mut SharedReadThrough,
        facts: &Facts<'_>,
        pass: &mut Unpinning<'_>,
    ) -> Option<Append> {
        if pass.review.is_none() {
            if !self.adopt_pins(cpu, facts) {
                return None;
            }
            if self.marks.has_obsolete() {
                match self.correct(cpu, facts, Correction::Mark(LogIndex(0))) {
                    Corrected::Later => return None,
                    Corrected::By(append) => return Some(append),
                    Corrected::Now => {}
                }
            }
            if let Some(append) = self.check_copies(cpu, facts, &mut pass.check, &mut pass.budget) {
                return Some(append);
            } else if !self.may_have_unstored(b"") {
                cpu.remove_group(facts.config.group);
                return None;
            }
        }
        let review = pass.review.get_or_insert_with(|| self.begin_review(facts.replica.log.last()));
        while review.decided.is_empty() && review.left > 0 && self.pins.is_first_due(pass.stored) && facts.may_unpin() {
            review.left = if self.pins.are_all_lacked() {
                review.left.min(LACKED_REVIEWS_MAX) - 1
            } else if pass.budget.spend(1) {
                review.left - 1
            } else {
                0
            };
            if self.pins.keep_first(review.last, pass.lacks) {
                continue;
            }
            let key = self.pins.first()?;
            if self.pins.is_stale(key) && cpu.has(key) && is_storable(&facts.replica.state, key) {
                // The flag outlasts the copy, so a failover between these entries is harmless. The pin becomes blind first,
                // or the absent key would count as deleted.
                review.decided.push_back(pin_stale(key, Pin::Blind));
                review.decided.push_back(drop_copy(key));
            }
            review.decided.push_back(Append::of_key(pinning(key, None), Effect::UnpinStored));
        }
        review.decided.pop_front()
    }

    pub(in crate::group) fn unheld_keys(&self, facts: &Facts<'_>) -> UnheldKeys {
        let missing = self.pins.missing().take_while(|_| facts.may_unpin());
        UnheldKeys(missing.filter(|key| !self.loads.holds(key)).map(Box::from).collect())
    }

    fn begin_review(&self, last: LogIndex) -> Review {
        Review {
            // No key waits for the entry of the mark itself.
            last: if last == self.marked_at { last.previous() } else { last },
            // A key that was rewritten needs a second look.
            left: 2 * self.pins.written_count(),
            decided: VecDeque::new(),
        }
    }
}

/// Returns the entry that forgets that a key has no row.
pub(super) fn unpin_missing(key: &[u8]) -> Append {
    Append::of_key(pinning(key, None), Effect::UnpinMissing)
}
