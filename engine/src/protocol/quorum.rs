//! Quorum arithmetic: pure functions over one value per voter.
//!
//! # Source
//! `nth(k, set)` is the k-th largest value over exactly the given set. In steady state the
//! commit index is `nth(W, acks)` and the read lease ends at `nth(W, echoed send times) + L(1 - ρ)`.

use crate::base::limits::MEMBERS_MAX;

/// Returns the `nth`-largest of `values`; `nth` counts from 1.
///
/// `values`: one per voter, any order, 1 to [`MEMBERS_MAX`] of them.
///
/// Cost: keeps the `nth` largest on the stack, no allocation.
///
/// # Panics
/// If there are too many values, or fewer than `nth`, or `nth` is 0.
#[must_use]
pub fn nth_largest(values: impl IntoIterator<Item = u64>, nth: usize) -> u64 {
    // Descending. Which follower is ahead is unpredictable, so no branch depends on a value.
    let mut sorted = [0; MEMBERS_MAX];
    let mut len = 0;
    values.into_iter().for_each(|mut value| {
        for kept in sorted.iter_mut().take(nth) {
            (*kept, value) = (value.max(*kept), value.min(*kept));
        }
        len += 1;
    });
    assert!(len <= MEMBERS_MAX, "more than {MEMBERS_MAX} voters");
    assert!((1..=len).contains(&nth), "value {nth} of {len}");
    sorted[nth - 1]
}

/// Returns how many members a takeover must seal to intersect every write quorum.
#[must_use]
pub fn seal_quorum(member_count: usize, write_quorum: usize) -> usize {
    member_count - write_quorum + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quorum_is_the_nth_largest_in_any_order() {
        assert_eq!(nth_largest([5, 1, 3], 2), 3);
        assert_eq!(nth_largest([1, 5, 3], 1), 5);
        assert_eq!(nth_largest([3, 3, 1, 9, 2], 3), 3);
        assert_eq!(nth_largest([7], 1), 7);
    }

    #[test]
    fn every_write_quorum_meets_every_seal_quorum() {
        for members in 1..=MEMBERS_MAX {
            for write_quorum in 1..=members {
                assert!(write_quorum + seal_quorum(members, write_quorum) > members);
            }
        }
    }
}
