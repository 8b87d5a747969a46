//! Keeps requests in order while their group is replaced by successors.
//!
//! A request is addressed by its sender's map, and readdressed by slot on the CPU that owns its partition. While
//! requests for a retired group are in flight or parked, new ones for the same partition are *held*; then all proceed,
//! oldest first.
//!
//! A request forwarded by another node is never readdressed, because that node keeps its order. If its group is
//! retired, it is sent back. If it names a successor that is not known here yet, it is held until the configuration
//! update arrives: refusing it would let the next request overtake it.
//!
//! # Bounds
//! Held requests have the limits of parked ones. A partition waits [`SUCCESSOR_TIMEOUT`] for its successors' configurations;
//! then only the requests for those still missing fail.

use core::time::Duration;
use std::sync::Arc;

use super::parked::ParkedTask;
use super::{Action, EXECUTOR_GRACE, Executor, Failure, NEVER, Router, StoredTask, Task};
use crate::base::ids::GroupId;
use crate::base::time::Instant;
use crate::protocol::partition::PartitionMap;
use crate::shard::versions::Versions;

/// The core announces all successors together, unless it was restored and some are still uncertain.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);

/// What becomes of a request for a partition that has been split.
#[derive(Clone, Copy, Debug)]
pub enum Admission<'a> {
    /// It goes on as this task.
    Ready(Task<'a>),
    /// It comes back from [`Router::unpark`].
    Held,
    /// It concerns every key of a group that is not live: see [`Gather`](super::Gather).
    Gather,
    /// It must be ended.
    Fail(Failure),
}

type Unparked<O, L> = Vec<(O, StoredTask, Action<L>)>;

impl<O: Copy> Router<O> {
    /// The first step of a request whose group [is split](super::RoutingTable::is_split), on the CPU that owns its partition.
    #[inline(never)]
    pub fn admit<'a>(&mut self, now: Instant, origin: O, task: &Task<'a>) -> Admission<'a> {
        let owner = self.table.group_of(task.slot);
        // Any replica takes these, in any order.
        let is_leaderless = Versions::takes(task.bytes) && !task.is_group_wide();
        let queue = match task.hops {
            0 if self.is_between_groups(owner) => self.table.first_group(owner),
            1.. if self.table.is_awaited(task.group) => task.group,
            _ if self.table.get(task.group).is_some() && (task.group == owner || task.is_group_wide()) => {
                // The sender may not have known the slots of the group.
                let slot =
                    if task.command.op.is_keyless() { self.table.slots_around(task.group).first } else { task.slot };
                return Admission::Ready(Task { slot, ..*task });
            }
            1.. if !is_leaderless => {
                return Admission::Fail(Failure::NotLeader(self.table.leader(owner).unwrap_or(self.node)));
            }
            1.. if self.table.is_awaited(owner) => owner,
            0 if task.is_group_wide() => return Admission::Gather,
            _ => return Admission::Ready(task.readdressed(owner)),
        };
        let deadline = now.saturating_add(self.request_timeout);
        let held = ParkedTask { origin, task: StoredTask::of(task), deadline, resend: None };
        if self.held.insert(queue, held) { Admission::Held } else { Admission::Fail(Failure::Full) }
    }

    /// Whether a new request for the partition of `group` has to wait for the end of a cutover, or comes too late for `group`.
    #[inline]
    pub(super) fn is_between_groups(&self, group: GroupId) -> bool {
        let first = self.table.first_group(group);
        self.table.is_split(group)
            && (self.table.is_retired(group) || self.held.first(first).is_some() || self.is_cutting_over(first))
    }

    fn is_cutting_over(&self, first: GroupId) -> bool {
        self.draining_in(first).any(|group| !self.has_drained(group)) || self.awaits_update(first)
    }

    fn draining_in(&self, first: GroupId) -> impl Iterator<Item = GroupId> {
        self.draining.iter().copied().filter(move |group| self.table.first_group(*group) == first)
    }

    fn awaits_update(&self, first: GroupId) -> bool {
        self.successors_due.contains_key(&first)
            && self.table.groups_of(first).any(|(group, _)| self.table.is_awaited(group))
    }

    fn has_drained(&self, group: GroupId) -> bool {
        self.requests.lanes().is_idle(group) && self.parked.first(group).is_none()
    }

    #[cold]
    pub(super) fn cut_over(&mut self, now: Instant, map: &Arc<PartitionMap>) -> Vec<GroupId> {
        let first = self.table.first_group(map.newest());
        let leaders: Vec<_> = self.table.groups_of(first).map(|(group, _)| (group, self.table.leader(group))).collect();
        let retired = self.table.update_map(map);
        if !retired.is_empty() {
            self.successors_due.insert(first, now.saturating_add(SUCCESSOR_TIMEOUT));
        }
        for (group, leader) in leaders.into_iter().filter(|(group, _)| retired.contains(group)) {
            // Its leader has answered all that it took, and refuses the rest.
            let round_trip = leader.map_or(Duration::ZERO, |leader| self.distances.round_trip(leader));
            let late = now.saturating_add(EXECUTOR_GRACE + round_trip);
            leader.into_iter().for_each(|leader| self.requests.shorten_deadlines(Executor::Node(leader), group, late));
            self.read_indexes.retire(group);
            self.draining.push(group);
        }
        retired
    }

    /// Takes the requests for retired groups, once nothing would hold them again, behind newer ones. They go on in the order of their
    /// arrival, so the parts of a flush for the two sources of a merge have no write between them.
    pub(super) fn unpark_retired<L>(&mut self, now: Instant, groups: &[GroupId], unparked: &mut Unparked<O, L>) {
        let mut taken = Vec::new();
        for &group in groups {
            let (first, lanes) = (self.table.first_group(group), self.requests.lanes());
            let is_idle = self.draining_in(first).all(|source| lanes.is_idle(source)) && !self.awaits_update(first);
            let (executed, overtakers) = (lanes.unawaited(group), lanes.overtakers(group));
            while let Some(parked) = self.parked.pop_until(group, if is_idle { NEVER } else { now }) {
                let action = match is_idle {
                    false => Action::Fail(Failure::Unreachable),
                    true if parked.is_overtaken(executed, overtakers) => Action::Fail(Failure::Overtaken),
                    true => Action::Reroute,
                };
                taken.push((parked, action));
            }
        }
        taken.sort_by_key(|(parked, _)| parked.deadline);
        unparked.extend(taken.into_iter().map(|(parked, action)| (parked.origin, parked.task, action)));
    }

    /// Takes the held requests that need wait no longer, or have waited too long.
    pub(super) fn release_held<L>(&mut self, now: Instant, unparked: &mut Unparked<O, L>) {
        for group in core::mem::take(&mut self.draining) {
            if self.has_drained(group) { self.requests.retire(group) } else { self.draining.push(group) }
        }
        for queue in self.held.groups() {
            let is_own = queue == self.table.first_group(queue);
            let waits = if is_own { self.is_cutting_over(queue) } else { self.table.is_awaited(queue) };
            while let Some(held) = self.held.pop_until(queue, if waits { now } else { NEVER }) {
                let action = if waits { Action::Fail(Failure::Unreachable) } else { Action::Reroute };
                unparked.push((held.origin, held.task, action));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{Epoch, NodeId, Slot};
    use crate::base::slots::{SlotMap, SlotRange};
    use crate::config::{GroupConfig, Member};
    use crate::control::record::ConfigUpdate;
    use crate::machine::command::{Command, Op};
    use crate::protocol::partition::{Origin, Successor};
    use crate::shard::router::{GroupUpdate, Path};

    const HERE: NodeId = NodeId(1);
    const START: Instant = Instant(0);

    /// A router whose only partition is being split into groups 1 and 2, and the outcome of each request, in order.
    struct Host(Router<u8>, Vec<(u8, bool)>);

    impl Host {
        fn closing() -> Self {
            let mut host = Self(Router::new(HERE, SlotMap::new(1).unwrap(), 5 * SUCCESSOR_TIMEOUT, 16), Vec::new());
            host.hear(0);
            host
        }

        fn hear(&mut self, group: u32) {
            self.hear_of(group, group == 0);
        }

        /// Group 3 is the merge of 1 and 2.
        fn hear_of(&mut self, group: u32, is_closing: bool) {
            let range = |(first, last)| SlotRange { first: Slot(first), last: Slot(last) };
            let slots = [(0, 16383), (0, 99), (100, 16383), (0, 16383)].map(range);
            let (live, sources): (&[u32], &[u32]) = if group == 3 { (&[3], &[1, 2]) } else { (&[1, 2], &[0]) };
            let origin = Origin { sources: sources.iter().map(|id| (GroupId(*id), Epoch(2))).collect(), loss_gen: 0 };
            let successor =
                |id: &u32| Successor { group: GroupId(*id), slots: slots[*id as usize], origin: origin.clone() };
            let map = (group > 0).then(|| Arc::new(live.iter().map(successor).collect::<Vec<_>>().try_into().unwrap()));
            let (members, undecided) = (
                vec![Member { node: HERE, incarnation: None }],
                GroupConfig::undecided(GroupId(group), slots[group as usize]),
            );
            let active = GroupConfig { epoch: Epoch(1 + u64::from(group)), leader: HERE, members, ..undecided };
            let config =
                Arc::new(ConfigUpdate { version: 1 + u64::from(group), active, pending: None, learners: Vec::new() });
            let update = GroupUpdate { config, missing: Arc::new([]), is_closing, map };
            self.0.update(START, GroupId(group), update, None);
        }

        fn write(&mut self, number: u8) {
            self.write_to(number, Slot(7));
        }

        fn write_to(&mut self, number: u8, slot: Slot) {
            let mut bytes = Vec::new();
            Command::new(Op::Set, b"k").encode_into(&mut bytes);
            self.submit(number, &Task::new(GroupId(0), slot, &bytes));
        }

        fn submit(&mut self, number: u8, task: &Task<'_>) {
            let is_split = self.0.table().is_split(task.group);
            let admission = if is_split { self.0.admit(START, number, task) } else { Admission::Ready(*task) };
            if let Admission::Ready(task) = admission {
                let action = self.0.route(START, number, &task, |_| Some(Path::<()>::Local));
                self.1.extend(action.map(|action| (number, action == Action::Execute)));
            }
        }

        fn unpark(&mut self, now: Instant) {
            for (number, stored, action) in self.0.unpark(now, |_, _| Some(Path::<()>::Local)) {
                match action {
                    Action::Reroute => self.submit(number, &stored.task()),
                    Action::Execute | Action::Forward(..) | Action::Fail(_) => {
                        self.1.push((number, action == Action::Execute))
                    }
                }
            }
        }
    }

    #[test]
    fn a_parked_request_stays_ahead_of_one_that_is_held_for_the_news_of_a_sibling() {
        let mut host = Host::closing();
        host.write(1);
        host.hear(1);
        host.write(2);
        host.unpark(START);
        host.hear(2);
        host.unpark(START);
        assert_eq!(host.1, [(1, true), (2, true)]);
    }

    #[test]
    fn a_request_for_a_successor_does_not_overtake_one_that_waits_for_its_source() {
        let mut host = Host::closing();
        host.write(1);
        [1, 2].into_iter().for_each(|group| host.hear(group));
        host.write(2);
        host.unpark(START);
        assert_eq!(host.1, [(1, true), (2, true)]);
    }

    /// Otherwise the parts of a flush would not meet, and it would delete a later write or spare an earlier one.
    #[test]
    fn the_requests_for_the_sources_of_a_merge_go_on_in_the_order_of_their_arrival() {
        let mut host = Host::closing();
        [1, 2].into_iter().for_each(|group| host.hear_of(group, true));
        host.unpark(START);
        (1..).zip([200, 7, 200, 7]).for_each(|(number, slot)| host.write_to(number, Slot(slot)));
        host.hear(3);
        host.unpark(START);
        assert_eq!(host.1, [(1, true), (2, true), (3, true), (4, true)]);
    }

    #[test]
    fn a_sibling_without_news_holds_up_its_partition_only_for_a_while() {
        let mut host = Host::closing();
        host.hear(1);
        host.write(1);
        assert_eq!(host.1, []);
        host.unpark(START.saturating_add(SUCCESSOR_TIMEOUT));
        host.write(2);
        assert_eq!(host.1, [(1, true), (2, true)]);
    }
}
