//! Keeps the pipelined writes of a native client from overtaking one that it will retry.
//!
//! A client names each run of writes to a slot that are in flight together. That run is a [`Chain`]. A refusal that leads to a
//! retry breaks the chain on every CPU that it passes, and those refuse the rest of the chain too. The client waits for all of
//! these refusals, and then sends the writes again, in order and in a new chain.
//!
//! The order does not rest on this, because a client never retries a write that was overtaken. A chain only saves it from having
//! to give one up. So two chains may share a name, which costs one retry, and a broken chain may be forgotten.
//!
//! # Bounds
//! A CPU remembers [`BROKEN_MAX`] broken chains, each for [`BROKEN_FOR`].
//!
//! # Source
//! Go-back-N retransmission.

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use super::{Code, Failed};
use crate::base::ids::Epoch;
use crate::base::time::Instant;

/// Enough for four clients that are refused in every slot at once.
const BROKEN_MAX: usize = 1 << 16;
/// Longer than a write is usually parked or in transit.
const BROKEN_FOR: Duration = Duration::from_secs(10);
/// Tells a chain from the epoch of a token, which older clients may send with a write.
const EPOCH_MARK: u64 = 1 << 61;

/// Names the writes of one client to one slot that are in flight together. Three bytes fit in the padding of a request's origin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Chain(pub [u8; 3]);

impl Chain {
    /// Stands for no chain.
    pub const NONE: Self = Self([0; 3]);

    /// Returns the chain that the low bits of a number name.
    #[inline]
    #[must_use]
    pub fn from_bits(bits: u64) -> Self {
        let [low, middle, high, ..] = bits.to_le_bytes();
        Self([low, middle, high])
    }

    /// Returns its name as a number.
    #[inline]
    #[must_use]
    pub fn to_bits(self) -> u64 {
        let Self([low, middle, high]) = self;
        u32::from_le_bytes([low, middle, high, 0]).into()
    }

    /// Reads the epoch in the header of a client's write.
    #[inline]
    #[must_use]
    pub fn from_epoch(epoch: Epoch) -> Self {
        if epoch.0 & EPOCH_MARK == 0 { Self::NONE } else { Self::from_bits(epoch.0) }
    }

    /// Returns the epoch for the header of a client's write. Older nodes ignore it.
    #[inline]
    #[must_use]
    pub fn to_epoch(self) -> Epoch {
        Epoch(EPOCH_MARK | self.to_bits())
    }
}

/// The chains in which this CPU has refused a write, or has passed a refusal on.
#[derive(Debug, Default)]
pub struct BrokenChains {
    chains: BTreeSet<Chain>,
    /// The same, with the time at which each is forgotten, oldest first.
    expiries: VecDeque<(Instant, Chain)>,
}

impl BrokenChains {
    /// Whether a failed write may be sent again, by its client or by the node that has forwarded it. It then breaks its chain.
    pub(super) fn is_retried(failed: &Failed, is_forwarded: bool) -> bool {
        let is_transient = matches!(failed.code, Code::Overload | Code::NotLeader | Code::Stopping);
        !failed.may_have_run && (is_transient || (is_forwarded && failed.code == Code::NoQuorum))
    }

    /// Breaks a chain.
    pub fn insert(&mut self, now: Instant, chain: Chain) {
        if chain != Chain::NONE && self.chains.insert(chain) {
            self.expiries.push_back((now.saturating_add(BROKEN_FOR), chain));
            self.forget_oldest(now);
        }
    }

    /// Whether a write in this chain must be refused.
    #[inline]
    pub fn contains(&mut self, now: Instant, chain: Chain) -> bool {
        !self.expiries.is_empty() && chain != Chain::NONE && self.find(now, chain)
    }

    /// Returns the refusal for a write in a broken chain. The first refusal has told the client how long to wait.
    #[cold]
    pub(crate) fn refusal() -> Failed {
        Failed::refused(Code::Overload, "OVERLOAD 0 an earlier write to this slot was refused; retry after it")
    }

    #[inline(never)]
    fn find(&mut self, now: Instant, chain: Chain) -> bool {
        self.forget_oldest(now);
        self.chains.contains(&chain)
    }

    /// Forgets at most one chain, so that no request pays for many.
    fn forget_oldest(&mut self, now: Instant) {
        let is_full = self.expiries.len() > BROKEN_MAX;
        if let Some((_, chain)) = self.expiries.pop_front_if(|(until, _)| is_full || *until <= now) {
            self.chains.remove(&chain);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant(1);

    #[test]
    fn only_a_refusal_that_is_retried_breaks_a_chain() {
        let codes = [Code::Overload, Code::NotLeader, Code::Stopping, Code::NoQuorum, Code::OutOfMemory];
        let retried =
            |is_forwarded| codes.map(|code| BrokenChains::is_retried(&Failed::refused(code, "ERR"), is_forwarded));
        assert_eq!(retried(false), [true, true, true, false, false]);
        assert_eq!(retried(true), [true, true, true, true, false]);
        assert!(!BrokenChains::is_retried(&Failed::unknown(Code::Overload, "UNKNOWN"), true));
    }

    #[test]
    fn the_oldest_chain_is_forgotten_when_there_are_too_many_or_its_time_is_over() {
        let mut broken = BrokenChains::default();
        (1..=BROKEN_MAX as u64 + 1).for_each(|bits| broken.insert(NOW, Chain::from_bits(bits)));
        assert_eq!([1, 2].map(|bits| broken.contains(NOW, Chain::from_bits(bits))), [false, true]);
        assert!(!broken.contains(NOW.saturating_add(BROKEN_FOR), Chain::from_bits(2)));
    }

    #[test]
    fn the_epoch_of_a_token_names_no_chain() {
        let chain = Chain::from_bits(0xAB_CDEF);
        assert_eq!([chain.to_epoch(), Epoch(7)].map(Chain::from_epoch), [chain, Chain::NONE]);
    }
}
