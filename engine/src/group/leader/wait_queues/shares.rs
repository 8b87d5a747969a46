//! Shares the elements of a key among the CPUs whose clients wait for it, in the order in which the clients began to wait.
//!
//! If all were woken, the CPU nearest to the leader would win every race. So the read of a [reservation](super::reservations)
//! lists its waiters, and is answered with the number of them that the elements reach. While that is none, it stays parked.
//!
//! Shares decide only who goes first. Each read says how long its waiters have waited, so a new leader finds the same order.
//!
//! # Time and units
//! The leader's monotonic clock. A CPU that has a share must read again, or release the key, within a hundredth of
//! `request_timeout` and two round trips. Otherwise the waiters of its node have no place in the order until it does.
//!
//! # Bounds
//! If more than [`HOLDERS_MAX`] reservations name one key and topic, all are woken.

use core::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::base::ids::NodeId;
use crate::base::time::{Instant, earlier, nanos};
use crate::config::Settings;
use crate::machine::collections::waiting::{Holder, Listed};
use crate::machine::command::Command;

pub(super) const HOLDERS_MAX: usize = 128;

/// The waiters that one read has listed.
#[derive(Debug, Hash)]
pub(super) struct Waiters {
    /// When each began to wait, which may be before the clock's zero, and how many elements it takes. Oldest first.
    arrivals: Vec<(i64, u16)>,
    /// When their holder must have read again. Set once they have a share.
    late_at: Option<Instant>,
}

impl Waiters {
    /// Returns `None` if the read lists none.
    pub(super) fn of(now: Instant, read: &Command<'_>) -> Option<Self> {
        let arrival = |it: Listed| (now.0.cast_signed().saturating_sub_unsigned(nanos(it.waited)), it.wanted);
        let arrivals: Vec<_> = Listed::all_of(read).map(arrival).collect();
        (!arrivals.is_empty()).then_some(Self { arrivals, late_at: None })
    }
}

/// The decision on the read of a holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::group) enum Share {
    /// This many of the holder's waiters may claim.
    Waiters(usize),
    /// Others go first, until this time at most.
    NoneUntil(Instant),
}

/// The elements that a holder's read has found.
pub(super) struct Found {
    pub(super) holder: Holder,
    pub(super) count: usize,
}

/// Returns a holder's share in the elements that it has found, or `None` if it has no place in the order.
pub(super) fn share_of(
    mut holders: Vec<(Holder, &mut Waiters)>,
    found: Found,
    settings: &Settings,
    now: Instant,
) -> Option<Share> {
    let Found { holder, count } = found;
    let late_at = now.saturating_add(settings.request_timeout / 100 + 2 * settings.round_trip());
    let is_late = |waiters: &Waiters| waiters.late_at.is_some_and(|at| at <= now);
    let late: Vec<NodeId> = holders.iter().filter(|(_, waiters)| is_late(waiters)).map(|(it, _)| it.node).collect();
    holders.retain(|(it, _)| !late.contains(&it.node));
    let own = holders.iter().position(|(it, _)| *it == holder)?;
    // Merges the lists only as far as the elements reach, as every parked read of the topic does this at every change.
    let arrival = |position: usize, waiters: &Waiters, index: usize| {
        waiters.arrivals.get(index).map(|&(since, wanted)| Reverse((since, position, index, wanted)))
    };
    let mut order: BinaryHeap<_> =
        holders.iter().enumerate().filter_map(|(position, (_, waiters))| arrival(position, waiters, 0)).collect();
    let (mut left, mut share, mut until) = (count, 0, None);
    while left > 0
        && let Some(Reverse((_, position, index, wanted))) = order.pop()
    {
        let waiters = &mut *holders[position].1;
        left = left.saturating_sub(usize::from(wanted));
        share += usize::from(position == own);
        until = earlier(until, Some(*waiters.late_at.get_or_insert(late_at)));
        order.extend(arrival(position, waiters, index + 1));
    }
    // What is left is for waiters that no read has listed yet.
    Some(if share == 0 { Share::NoneUntil(until?) } else { Share::Waiters(share + left / holders.len()) })
}
