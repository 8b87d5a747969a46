//! Requests the changes of the groups that this node is no member of, and hands each group to and from the local scan.

use super::{BEGIN_WITHIN, Batch, END_WITHIN, Item, Message, Outgoing, RENEW_EVERY, RETRY_EVERY, Request, Start};
use crate::base::ids::{EntryId, GroupId, NodeId, Slot};
use crate::base::slots::SlotRange;
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::shard::change_scan::{self, ChangeScan, Coverage};
use crate::shard::router::RoutingTable;
use crate::shard::{Changed, Host};
use crate::util::flat::{FlatMap, FlatSet};

#[derive(Debug, Default)]
pub(in crate::shard) struct Watches {
    all: FlatMap<GroupId, Watch>,
    /// The groups that the local scan has, with the loss generation at which it got them.
    local: FlatMap<GroupId, u64>,
    /// The partitions whose groups were all known at some review, by first group.
    known: FlatSet<GroupId>,
    began_at: Option<Instant>,
    /// The version of the routing table at the last review.
    version: u64,
    review_at: Instant,
    last_number: u64,
}

#[derive(Debug)]
struct Watch {
    /// Where the next batch must begin.
    start: Start,
    loss_gen: u64,
    /// The node that was asked last.
    source: Option<NodeId>,
    /// That of the current request; 0 if a new one is needed.
    number: u64,
    send_at: Instant,
    retired_at: Option<Instant>,
}

impl Watches {
    /// Ends all watches. Their leaders drop them when they are not renewed.
    pub(in crate::shard) fn clear(&mut self) {
        *self = Self { last_number: self.last_number, ..Self::default() };
    }

    pub(in crate::shard) fn contains(&self, group: GroupId) -> bool {
        self.all.contains_key(&group)
    }

    /// Whether every later change of a watched group will be reported.
    pub(in crate::shard) fn is_continuous(&self, group: GroupId) -> bool {
        self.all.get(&group).is_some_and(|watch| watch.start != Start::Now)
    }

    /// Whether all watches have begun, or have had their time.
    pub(in crate::shard) fn have_begun(&self, now: Instant) -> bool {
        self.began_at
            .is_some_and(|at| now.since(at) >= BEGIN_WITHIN || self.all.values().all(|it| it.start != Start::Now))
    }

    pub(in crate::shard) fn wake_at(&self) -> Option<Instant> {
        (!self.all.is_empty()).then_some(self.review_at)
    }

    /// Notes that batches from a node may have been lost.
    pub(in crate::shard) fn forget(&mut self, node: NodeId) {
        self.all.values_mut().filter(|watch| watch.source == Some(node)).for_each(|watch| watch.number = 0);
        self.review_at = Instant(0);
    }

    /// Reports the changes of the batches that continue their watches.
    pub(in crate::shard) fn handle<O>(
        &mut self,
        host: &mut impl Host<O>,
        table: &RoutingTable,
        batches: Vec<Batch<Item>>,
    ) {
        let now = host.now();
        for Batch { group, number, start, last, items: changes, is_final } in batches {
            let Some(watch) = self.all.get_mut(&group).filter(|watch| watch.number == number) else { continue };
            if start != watch.start {
                (watch.number, self.review_at) = (0, now);
                continue;
            }
            let is_late = start == Start::Now && self.began_at.is_some_and(|at| now.since(at) >= BEGIN_WITHIN);
            if changes.is_none() || is_late {
                host.changed(&Changed::missed(table, group, "reset"));
            } else if !matches!(start, Start::After(_)) || is_final {
                host.changed(&Changed::wakeup(table, group));
            }
            for Item { entry: (epoch, index), slots: [first, last], key, event } in changes.iter().flatten() {
                let (slots, id) =
                    (SlotRange { first: Slot(*first), last: Slot(*last) }, EntryId { epoch: *epoch, index: *index });
                if first <= last {
                    host.changed(&Changed { slots, key: key.as_deref(), at: (group, id), event });
                }
            }
            // Renewals do not wait for a pause in the batches.
            watch.send_at = if changes.is_some_and(|it| it.is_empty()) && start == Start::After(last) {
                now.saturating_add(RENEW_EVERY)
            } else {
                watch.send_at
            };
            watch.start = Start::After(last);
            if is_final && watch.retired_at.is_some() {
                self.all.remove(&group);
                self.review_at = now;
            }
        }
    }

    /// Follows the routing table, and sends the requests that are due. Must precede the local scan in each turn, while that
    /// still has its position in a replica that was just dropped.
    pub(in crate::shard) fn review<O>(
        &mut self,
        host: &mut impl Host<O>,
        (engine, table): (&Engine, &RoutingTable),
        scan: &mut ChangeScan,
    ) {
        let now = host.now();
        if self.began_at.is_none() || self.version != table.version() {
            (self.version, self.began_at) = (table.version(), self.began_at.or(Some(now)));
            let own: Vec<GroupId> = table.groups().filter(|group| host.other_owner(*group).is_none()).collect();
            self.add_watches(&own, table, scan, &mut |changed| host.changed(changed));
        } else if self.all.is_empty() || now < self.review_at {
            return;
        }
        self.end_watches(host, (engine, table), scan);
        let is_ending = |(group, watch): (&GroupId, &Watch)| watch.retired_at.map(|_| table.first_group(*group));
        let ending: FlatSet<GroupId> = self.all.iter().filter_map(is_ending).collect();
        let mut outgoing = Outgoing(Vec::new());
        for (&group, watch) in &mut self.all {
            let source = table.leader(group).or(watch.source);
            let is_held_back =
                watch.retired_at.is_none() && watch.source.is_none() && ending.contains(&table.first_group(group));
            let Some(link) = source.filter(|_| !is_held_back).and_then(|node| host.link_to(node, group)) else {
                continue;
            };
            if watch.number == 0 || source != watch.source {
                self.last_number += 1;
                (watch.number, watch.source, watch.send_at) = (self.last_number, source, now);
            }
            if watch.send_at <= now {
                watch.send_at = now.saturating_add(RETRY_EVERY);
                outgoing.push(link, Request { group, number: watch.number, start: watch.start });
            }
        }
        outgoing.send(host, Message::Watch);
        self.review_at = now.saturating_add(RETRY_EVERY);
    }

    /// `own` has the groups of this CPU.
    fn add_watches(
        &mut self,
        own: &[GroupId],
        table: &RoutingTable,
        scan: &ChangeScan,
        report: &mut dyn FnMut(&Changed<'_>),
    ) {
        for &group in own.iter().filter(|group| table.get(**group).is_some()) {
            let loss_gen = table.loss_gen(group);
            if let Some(watch) = self.all.get_mut(&group) {
                if core::mem::replace(&mut watch.loss_gen, loss_gen) != loss_gen {
                    // The position may be beyond the end of the log now.
                    (watch.start, watch.number) = (Start::Now, 0);
                    report(&Changed::missed(table, group, "reset"));
                }
            } else if table.is_member(group) {
                self.local.entry(group).or_insert(loss_gen);
            } else {
                let local_gen = self.local.remove(&group);
                // A replica can receive entries before the routing table names it as a member.
                let was_local = local_gen.is_some() || scan.has_advanced(group);
                let start = match scan.position(group).filter(|_| was_local) {
                    // The replica may have left with entries that the group has lost.
                    _ if local_gen.is_some_and(|known| known != loss_gen) => {
                        report(&Changed::missed(table, group, "reset"));
                        Start::Now
                    }
                    Some(index) => Start::After(index),
                    None if self.known.contains(&table.first_group(group)) => Start::Beginning,
                    None => Start::Now,
                };
                self.all.insert(
                    group,
                    Watch { start, loss_gen, source: None, number: 0, send_at: Instant(0), retired_at: None },
                );
            }
        }
        self.local.retain(|group, _| !table.is_retired(*group));
        let is_known = |first: &GroupId| table.groups_of(*first).all(|(group, _)| table.get(group).is_some());
        self.known.extend(own.iter().map(|group| table.first_group(*group)).filter(is_known));
    }

    /// Ends the watches of groups that the local replica can continue, and of retired ones that have had their time.
    fn end_watches<O>(
        &mut self,
        host: &mut impl Host<O>,
        (engine, table): (&Engine, &RoutingTable),
        scan: &mut ChangeScan,
    ) {
        let now = host.now();
        self.all.retain(|&group, watch| {
            if table.is_retired(group) && watch.retired_at.is_none() {
                (watch.retired_at, watch.send_at) = (Some(now), now);
            }
            let after = match watch.start {
                Start::Now | Start::Upgrade => change_scan::end_of(engine, group),
                Start::Beginning => engine.seeded_at(group).unwrap_or_default(),
                Start::After(index) => index,
            };
            let is_local = (table.is_member(group) || engine.successors_of(group).is_some())
                && (engine.leads(group) || change_scan::coverage(engine, group, after) == Coverage::Whole);
            let is_overdue = watch.retired_at.is_some_and(|at| now.since(at) >= END_WITHIN);
            if if is_local { watch.start == Start::Now } else { is_overdue } {
                host.changed(&Changed::missed(table, group, "reset"));
            }
            if is_local {
                self.local.insert(group, watch.loss_gen);
                scan.resume(group, after);
                scan.advance(engine, table, group, &mut |changed| host.changed(changed));
            }
            !is_local && !is_overdue
        });
    }
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use core::time::Duration;

    use super::*;
    use crate::base::slots::SlotMap;
    use crate::config::Config;
    use crate::control::update::GroupUpdate;
    use crate::shard::router::Router;
    use crate::testing::cluster::Cluster;

    fn formed() -> Cluster {
        let config = Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, ..Config::default() };
        let mut cluster = Cluster::start(3, 1, 3, 2, config);
        cluster.run_for(5);
        cluster
    }

    #[test]
    fn a_stale_configuration_starts_a_watch_after_the_changes_that_the_replica_has_reported() {
        let (node, group, mut cluster) = (NodeId(3), GroupId(0), formed());
        let mut router = Router::<()>::new(node, SlotMap::new(1).unwrap(), Duration::from_secs(1), 16);
        let mut scan = ChangeScan::new(cluster.engine(node), router.table());
        cluster.set(b"k", b"v");
        cluster.run_for(20);
        scan.advance(cluster.engine(node), router.table(), group, &mut |_| ());

        let (mut stale, mut watches) = (cluster.record(group).config_update(), Watches::default());
        stale.active.members.retain(|member| member.node != node);
        router.update(cluster.now(), group, GroupUpdate::of(cluster.core(), stale), None);
        watches.add_watches(&[group], router.table(), &scan, &mut |_| ());
        assert_eq!(watches.all[&group].start, Start::After(cluster.status(node, group).commit));
    }

    #[test]
    fn a_former_member_continues_at_its_position_unless_it_left_in_a_loss() {
        let (node, group, cluster) = (NodeId(3), GroupId(0), formed());
        for is_loss in [false, true] {
            let slots = SlotMap::new(1).expect("one partition");
            let mut router = Router::<()>::new(node, slots, Duration::from_secs(1), 16);
            let mut update = cluster.core().config_update(group).expect("it is formed");
            router.update(cluster.now(), group, GroupUpdate::of(cluster.core(), update.clone()), None);
            let scan = ChangeScan::new(cluster.engine(node), router.table());
            let (mut watches, mut resets) = (Watches::default(), 0_u64);
            watches.add_watches(&[group], router.table(), &scan, &mut |_| resets += 1);

            update.version += 1;
            update.active.members.retain(|member| member.node != node);
            update.active.loss_gen += u64::from(is_loss);
            router.update(cluster.now(), group, GroupUpdate::of(cluster.core(), update), None);
            watches.add_watches(&[group], router.table(), &scan, &mut |_| resets += 1);
            let start = if is_loss { Start::Now } else { Start::After(scan.position(group).expect("it is scanned")) };
            assert_eq!((watches.all[&group].start, resets), (start, u64::from(is_loss)));
        }
    }
}
