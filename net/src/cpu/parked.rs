//! Requests that wait until somebody leads their group and can be reached.
//!
//! None of them has been executed, so they are refused with certainty when that takes too long. While one waits,
//! those that come after it for the same group wait behind it: a connection's requests keep their order.
//!
//! # Time and units
//! The deadline is on the node's monotonic clock: the time of a request, counted from when it came here.
//!
//! # Bounds
//! [`PARKED_BYTES_MAX`] of commands and their heads on one CPU; one more is refused at once.

use std::collections::{BTreeMap, VecDeque};

use quorate_engine::Level;
use quorate_engine::ids::{GroupId, LogIndex, Slot};
use quorate_engine::time::Instant;

use super::directory::Route;
use super::ending::{Ending, Failed};
use super::requests::{Effect, Origin};
use super::{Cpu, Task};
use crate::wire::RefusalCode;

/// What may wait on one CPU, in bytes.
pub(super) const PARKED_BYTES_MAX: usize = 16 << 20;
/// What a request counts beside its command.
const HEAD_BYTES: usize = size_of::<ParkedTask>();

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Parked {
    groups: BTreeMap<GroupId, VecDeque<ParkedTask>>,
    bytes: usize,
}

/// A request with a copy of its command.
#[derive(Debug)]
pub(super) struct ParkedTask {
    pub(super) origin: Origin,
    pub(super) deadline: Instant,
    group: GroupId,
    slot: Slot,
    command: Box<[u8]>,
    level: Level,
    after: LogIndex,
    effect: Effect,
    resend: Option<Resend>,
}

/// How to resend a request that a former leader refused.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resend {
    /// Its position among the forwarded requests of its group.
    pub(super) sequence: u64,
    /// Whether it must not run after a later request.
    pub(super) is_ordered: bool,
}

impl ParkedTask {
    /// Whether resending it would reorder it, given the latest request that may have been `executed`.
    pub(super) fn is_overtaken(&self, executed: u64) -> bool {
        self.resend.is_some_and(|resend| resend.is_ordered && resend.sequence <= executed)
    }

    pub(super) fn task(&self) -> Task<'_> {
        let Self { group, slot, ref command, level, after, effect, .. } = *self;
        Task { group, slot, command, level, after, hops: 0, effect }
    }
}

impl Parked {
    /// Whether requests for a group wait.
    pub(super) fn has(&self, group: GroupId) -> bool {
        !self.groups.is_empty() && self.groups.contains_key(&group)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Has a request wait; `false` if there is no room.
    pub(super) fn push(&mut self, origin: Origin, task: &Task<'_>, deadline: Instant) -> bool {
        self.insert(origin, task, deadline, None)
    }

    /// As [`Parked::push`]. Requests to resend go first, in the order in which they were sent.
    pub(super) fn insert(
        &mut self,
        origin: Origin,
        task: &Task<'_>,
        deadline: Instant,
        resend: Option<Resend>,
    ) -> bool {
        let Task { group, slot, command, level, after, effect, .. } = *task;
        let bytes = HEAD_BYTES + command.len();
        if self.bytes + bytes > PARKED_BYTES_MAX {
            return false;
        }
        self.bytes += bytes;
        let command = command.into();
        let parked = ParkedTask { origin, deadline, group, slot, command, level, after, effect, resend };
        let rank = |parked: &ParkedTask| parked.resend.map_or(u64::MAX, |resend| resend.sequence);
        let queue = self.groups.entry(group).or_default();
        queue.insert(queue.partition_point(|other| rank(other) <= rank(&parked)), parked);
        true
    }

    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.groups.keys().copied().collect()
    }

    /// Takes the first request of a group, if `is_wanted`.
    pub(super) fn pop_if(&mut self, group: GroupId, is_wanted: impl FnOnce(&ParkedTask) -> bool) -> Option<ParkedTask> {
        let queue = self.groups.get_mut(&group)?;
        let parked = queue.pop_front_if(|first| is_wanted(first))?;
        if queue.is_empty() {
            self.groups.remove(&group);
        }
        self.bytes -= HEAD_BYTES + parked.command.len();
        Some(parked)
    }
}

impl Cpu {
    /// Has those executed that wait for a leader, if there is one by now; gives up on those that have waited too long.
    pub(super) fn retry_parked(&mut self) {
        for group in self.front.parked.groups() {
            let (leader, is_hopeless) = match self.front.directory.route(group) {
                Route::Led(leader) => (Some(leader), false),
                Route::Unformed | Route::Lost(_) => (None, true),
            };
            let (now, lanes) = (self.front.now, self.front.requests.lanes());
            // A request at its deadline skips the backoff for one last attempt.
            let first = self.front.parked.groups.get(&group).and_then(VecDeque::front);
            let at = if first.is_some_and(|first| first.deadline <= now) { Instant(u64::MAX) } else { now };
            let leader = leader.filter(|leader| lanes.is_open(group, *leader, at));
            let executed = lanes.executed(group);
            loop {
                // Looked at for each of them: what one sets off may have closed the connection.
                let way = leader.and_then(|leader| self.way_to(leader, group));
                let is_over = way.is_some() || is_hopeless;
                let Some(parked) = self.front.parked.pop_if(group, |first| is_over || first.deadline <= now) else {
                    break;
                };
                match way {
                    Some(_) if parked.is_overtaken(executed) => {
                        let text = format!(
                            "NOTLEADER the leader of group {group} changed; the write was not executed, send it again"
                        );
                        let failed = Failed::never(RefusalCode::NotLeader, [0; 2], text);
                        self.front.finish(parked.origin, &Ending::Failed(failed));
                    }
                    Some(way) => self.execute_over(way, parked.origin, &parked.task(), parked.deadline),
                    None => {
                        let failed = self.front.unreachable(group);
                        self.front.finish(parked.origin, &Ending::Failed(failed));
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_engine::ids::CpuId;

    fn task(group: u32, command: &[u8]) -> Task<'_> {
        let (level, after, effect) = (Level::Commit, LogIndex(0), Effect::Write);
        Task { group: GroupId(group), slot: Slot(0), command, level, after, hops: 0, effect }
    }

    fn origin(key: u64) -> Origin {
        Origin::Cpu { cpu: CpuId(0), key }
    }

    #[test]
    fn requests_of_a_group_leave_in_the_order_in_which_they_came() {
        let mut parked = Parked::default();
        for key in 1..=3 {
            assert!(parked.push(origin(key), &task(7, b"x"), Instant(key)));
        }
        assert!(parked.has(GroupId(7)) && !parked.has(GroupId(8)));
        assert!(parked.pop_if(GroupId(7), |first| first.deadline > Instant(1)).is_none());
        let order: Vec<Origin> =
            std::iter::from_fn(|| parked.pop_if(GroupId(7), |_| true)).map(|parked| parked.origin).collect();
        assert_eq!(order, [origin(1), origin(2), origin(3)]);
        assert!(parked.is_empty());
        assert_eq!(parked.bytes, 0);
    }

    #[test]
    fn refused_requests_are_resent_first_and_in_order() {
        let mut parked = Parked::default();
        assert!(parked.push(origin(9), &task(7, b"x"), Instant(1)));
        for sequence in [2, 1, 3] {
            let resend = Some(Resend { sequence, is_ordered: true });
            assert!(parked.insert(origin(sequence), &task(7, b"x"), Instant(1), resend));
        }
        let order = std::iter::from_fn(|| parked.pop_if(GroupId(7), |_| true));
        let order: Vec<_> = order.map(|parked| (parked.origin, parked.is_overtaken(1))).collect();
        assert_eq!(order, [(origin(1), true), (origin(2), false), (origin(3), false), (origin(9), false)]);
    }

    #[test]
    fn full_is_a_value() {
        let mut parked = Parked::default();
        let large = vec![0; PARKED_BYTES_MAX / 2];
        assert!(parked.push(origin(1), &task(1, &large), Instant(1)));
        assert!(!parked.push(origin(2), &task(2, &large), Instant(1)));
        assert!(parked.push(origin(3), &task(2, b"small"), Instant(1)));
    }
}
