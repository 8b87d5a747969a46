//! Limits how fast a node repeats its groups' requests to the core. This module is not a stable API.
//!
//! Each group repeats its [`Ask`] until the core has answered, so a slow core would receive ever more of them, on the connection
//! that carries the heartbeats. A new request is sent at once. Retries share a budget, and take turns when they exceed it.
//!
//! # Bounds
//! One request per group, and `RETRIES_MAX` retries per `PERIOD` of the node's monotonic clock.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::GroupId;
use crate::base::planted;
use crate::base::time::Instant;
use crate::control::types::record::Ask;

/// The default of [`Config::ask_again`](crate::config::Config::ask_again).
const PERIOD: Duration = Duration::from_millis(20);
/// Enough for every group of a default cluster.
const RETRIES_MAX: usize = 64;

/// One node's retry budget.
#[derive(Debug, Default)]
pub struct Retries {
    /// The last request of each group since its last configuration update.
    sent: BTreeMap<GroupId, Ask>,
    /// The groups that have repeated it since.
    waiting: BTreeSet<GroupId>,
    /// Where the round robin continues.
    next: u32,
    period_end: Instant,
    budget: usize,
}

impl Retries {
    /// Takes the requests made since the last call, and returns those to send now.
    pub fn admit(&mut self, now: Instant, asks: impl IntoIterator<Item = (GroupId, Ask)>) -> Vec<(GroupId, Ask)> {
        let mut due = Vec::new();
        for (group, ask) in asks {
            if self.sent.insert(group, ask) == Some(ask) && !planted::is(planted::UNDAMPED_RECOVERY) {
                self.waiting.insert(group);
            } else {
                self.waiting.remove(&group);
                due.push((group, ask));
            }
        }
        if now >= self.period_end {
            (self.period_end, self.budget) = (now.saturating_add(PERIOD), RETRIES_MAX);
        }
        while self.budget > 0
            && let Some(&group) = self.waiting.range(GroupId(self.next)..).next().or(self.waiting.first())
        {
            self.waiting.remove(&group);
            (self.next, self.budget) = (group.0.wrapping_add(1), self.budget - 1);
            due.push((group, self.sent[&group]));
        }
        due
    }

    /// Forgets the request of a group whose configuration has changed. If that was no answer, the group repeats it.
    pub fn record_update(&mut self, group: GroupId) {
        self.sent.remove(&group);
        self.waiting.remove(&group);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::Epoch;

    fn asks(count: u32, epoch: u64) -> Vec<(GroupId, Ask)> {
        (0..count).map(|group| (GroupId(group), Ask::Activate { epoch: Epoch(epoch) })).collect()
    }

    #[test]
    fn retries_take_turns_and_never_delay_a_new_request() {
        let (mut retries, all) = (Retries::default(), asks(256, 2));
        assert_eq!(retries.admit(Instant(0), all.clone()), all);
        for (period, turn) in (0..8).zip(all.chunks(RETRIES_MAX).cycle()) {
            let now = Instant(0).saturating_add(period * PERIOD);
            assert_eq!(retries.admit(now, all.clone()), turn);
            assert_eq!(retries.admit(now, all.clone()), []);
        }
        assert_eq!(retries.admit(Instant(0).saturating_add(7 * PERIOD), asks(256, 3)), asks(256, 3));
    }

    #[test]
    fn an_answered_request_is_not_retried() {
        let (mut retries, all) = (Retries::default(), asks(66, 2));
        (0..2).for_each(|_| drop(retries.admit(Instant(0), all.clone())));
        retries.record_update(GroupId(64));
        assert_eq!(retries.admit(Instant(0).saturating_add(PERIOD), []), all[65..]);
    }
}
