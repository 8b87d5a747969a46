//! The keys that blocked clients wait for, so that no later request takes an element before them.
//!
//! A client waits at its own CPU, and claims an element one round trip after the push. The blocking read of that CPU therefore
//! *reserves* the key, until the same read comes without a time to wait. While the condition of a reservation holds, the
//! [queue](crate::group::leader::queue) runs no request that may take from the key, other than the claims of woken waiters.
//! Each consumer group is a topic of its own, and its commands look at no other group's reservations.
//!
//! Reservations decide only who goes first. They are not replicated: a new leader gets them with the repeated reads.
//!
//! # Time and units
//! The leader's monotonic clock. A CPU that lets a request wait for a twentieth of `request_timeout` and two round trips loses
//! all its reservations in the group. Those of a node that is down or has no connection do not count.
//!
//! # Bounds
//! `waiters_max` per group. Further reads reserve nothing. A request yields to at most [`CHECKED_MAX`] reservations.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::{NodeId, Slot};
use crate::base::slots::slot_of;
use crate::base::time::{Instant, earlier};
use crate::config::Settings;
use crate::machine::answer::Answer;
use crate::machine::collections::waiting::{Holder, topic_of, visit_taken};
use crate::machine::command::Command;

use super::shares::{Found, HOLDERS_MAX, Share, Waiters, share_of};

const CHECKED_MAX: usize = 1024;
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// A key, a topic and the holder of their reservation. `None` sorts first.
type Name = (Slot, Vec<u8>, Vec<u8>, Option<Holder>);

#[derive(Debug, Default, Hash)]
pub(in crate::group) struct Reservations {
    by_name: BTreeMap<Name, Reservation>,
    /// When the request that was checked last stops waiting.
    wake_at: Option<Instant>,
    sweep_at: Option<Instant>,
}

#[derive(Debug, Hash)]
struct Reservation {
    /// The holder's read, encoded.
    condition: Vec<u8>,
    /// When it ends, unless it is renewed.
    until: Instant,
    /// Set while a request waits for it: when its holder has taken too long.
    overdue_at: Option<Instant>,
    waiters: Option<Waiters>,
}

/// What reservations depend on outside their group.
#[derive(Clone, Copy)]
pub(in crate::group) struct NodeFacts<'a> {
    pub(in crate::group) now: Instant,
    pub(in crate::group) settings: &'a Settings,
    pub(in crate::group) nodes: &'a dyn Reach,
}

/// Tells which nodes can act on a reply.
pub(in crate::group) trait Reach {
    fn reaches(&self, node: NodeId) -> bool;
}

impl NodeFacts<'_> {
    /// Whether a reservation has not expired, and its holder can be reached.
    fn counts(&self, holder: Holder, reservation: &Reservation) -> bool {
        reservation.until > self.now && self.nodes.reaches(holder.node)
    }

    /// Returns when a holder that is expected to act now has taken too long.
    fn grace_end(&self) -> Instant {
        self.now.saturating_add(self.settings.request_timeout / 20 + 2 * self.settings.round_trip())
    }
}

impl Reservations {
    pub(super) const EMPTY: Self = Self { by_name: BTreeMap::new(), wake_at: None, sweep_at: None };

    pub(super) fn next_alarm(&self) -> Option<Instant> {
        self.wake_at
    }

    /// Clears the alarm if it is due. The queue runs in the same turn.
    pub(super) fn on_alarm(&mut self, now: Instant) {
        self.wake_at.take_if(|at| *at <= now);
    }

    /// Makes, renews or releases a reservation, as a read of its holder asks. Returns whether its topic has waiters to share
    /// its elements among.
    pub(in crate::group) fn record(
        &mut self,
        facts: &NodeFacts<'_>,
        slot: Slot,
        holder: Holder,
        read: &Command<'_>,
    ) -> bool {
        let now = facts.now;
        if self.sweep_at.is_none_or(|at| at <= now) {
            self.by_name.retain(|_, reservation| reservation.until > now);
            self.sweep_at = Some(now.saturating_add(SWEEP_EVERY));
        }
        let name = (slot, read.key.to_vec(), topic_of(read), Some(holder));
        let timeout = Duration::from_nanos(read.patience_ns());
        self.by_name.remove(&name);
        if !timeout.is_zero() && self.by_name.len() < facts.settings.waiters_max {
            let (until, mut condition) = (facts.grace_end().saturating_add(timeout), Vec::new());
            read.encode_into(&mut condition);
            self.by_name
                .insert(name, Reservation { condition, until, overdue_at: None, waiters: Waiters::of(now, read) });
        }
        self.waiters_of(facts, slot, read).is_some_and(|all| !all.is_empty())
    }

    /// Decides a holder's share of the elements that the state's `answer` to its read counts. With `None`, the read is
    /// handled like any other.
    pub(in crate::group) fn share(
        &mut self,
        facts: &NodeFacts<'_>,
        holder: Holder,
        read: &Command<'_>,
        answer: &[u8],
    ) -> Option<Share> {
        let Some((Answer::Int(count @ 1..), _)) = Answer::read(answer) else { return None };
        // The largest count tells all readers of a consumer group that it is gone.
        if count == i64::MAX {
            return None;
        }
        let found = Found { holder, count: usize::try_from(count).unwrap_or(usize::MAX) };
        share_of(self.waiters_of(facts, slot_of(read.key), read)?, found, facts.settings, facts.now)
    }

    /// Iterates over the reservations of one topic of a key, of a key, or of a whole slot.
    fn of<'a>(&'a self, slot: Slot, key: Option<&'a [u8]>, topic: Option<&'a [u8]>) -> impl Iterator<Item = &'a Name> {
        let first = (slot, key.unwrap_or_default().to_vec(), topic.unwrap_or_default().to_vec(), None);
        self.by_name.range(first..).map(|(name, _)| name).take_while(move |(own_slot, own_key, own_topic, _)| {
            *own_slot == slot && key.is_none_or(|key| key == own_key) && topic.is_none_or(|topic| topic == own_topic)
        })
    }

    /// Returns the listed waiters of each reservation that counts and has the key and topic of `read`, or `None` if those have too
    /// many reservations.
    fn waiters_of(
        &mut self,
        facts: &NodeFacts<'_>,
        slot: Slot,
        read: &Command<'_>,
    ) -> Option<Vec<(Holder, &mut Waiters)>> {
        let (mut all, topic) = (Vec::new(), topic_of(read));
        let first = (slot, read.key.to_vec(), topic.clone(), None);
        for (position, (name, reservation)) in self.by_name.range_mut(first..).enumerate() {
            if name.0 != slot || name.1 != read.key || name.2 != topic {
                break;
            } else if position == HOLDERS_MAX {
                return None;
            }
            let holder = name.3.filter(|holder| facts.counts(*holder, reservation));
            all.extend(holder.zip(reservation.waiters.as_mut()));
        }
        Some(all)
    }

    /// Whether a request may take from a reserved key.
    #[inline]
    pub(in crate::group) fn concern(&self, slot: Slot, request: &Command<'_>) -> bool {
        let mut is_found = false;
        if !self.by_name.is_empty() && request.op.is_write() && self.of(slot, None, None).next().is_some() {
            visit_taken(request, |key, topic| is_found = is_found || self.of(slot, key, topic).next().is_some());
        }
        is_found
    }

    /// Begins to decide whether a request must wait, and returns the reservations of the keys that it may take from. The
    /// caller evaluates the [`Self::condition`] of each, reports to [`Self::on_checked`], and then asks [`Self::is_delaying`].
    pub(in crate::group) fn begin_check(&mut self, slot: Slot, request: &Command<'_>) -> Vec<Name> {
        self.wake_at = None;
        let mut taken = BTreeSet::new();
        visit_taken(request, |key, topic| _ = taken.insert((key, topic.map(<[u8]>::to_vec))));
        let names = taken.iter().flat_map(|(key, topic)| self.of(slot, *key, topic.as_deref()));
        names.take(CHECKED_MAX).cloned().collect()
    }

    /// Returns the condition of a reservation that still counts.
    pub(in crate::group) fn condition(&self, facts: &NodeFacts<'_>, name: &Name) -> Option<Command<'_>> {
        let (reservation, holder) = self.by_name.get(name).zip(name.3)?;
        facts.counts(holder, reservation).then(|| Command::decode(&reservation.condition).expect("encoded by `record`"))
    }

    /// Records whether the condition of a reservation is met.
    pub(in crate::group) fn on_checked(&mut self, facts: &NodeFacts<'_>, name: &Name, is_met: bool) {
        let Some((reservation, holder)) = self.by_name.get_mut(name).zip(name.3) else { return };
        if !facts.counts(holder, reservation) {
            self.by_name.remove(name);
        } else if !is_met {
            reservation.overdue_at = None;
        } else if *reservation.overdue_at.get_or_insert(facts.grace_end()) > facts.now {
            self.wake_at = earlier(self.wake_at, reservation.overdue_at);
        } else {
            self.by_name.retain(|(.., it), _| it.is_none_or(|it| (it.node, it.cpu) != (holder.node, holder.cpu)));
        }
    }

    /// Whether the request that was checked last must wait.
    pub(in crate::group) fn is_delaying(&self) -> bool {
        self.wake_at.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::CpuId;
    use crate::config::Config;
    use crate::machine::answer::AnswerSink;
    use crate::machine::collections::find;
    use crate::machine::collections::waiting::{Listed, conditions};
    use crate::machine::extension::Encoded;

    const MS: u64 = 1_000_000;
    const LOCAL: Holder = Holder { node: NodeId(1), cpu: CpuId(0), queue: 0 };
    const REMOTE: Holder = Holder { node: NodeId(2), ..LOCAL };

    impl<const N: usize> Reach for [NodeId; N] {
        fn reaches(&self, node: NodeId) -> bool {
            self.contains(&node)
        }
    }

    /// A holder has 50 ms to use a share, and may delay a request for 250 ms.
    fn settings() -> Settings {
        Config { request_timeout: Duration::from_secs(5), ..Config::default() }.build().unwrap()
    }

    fn at(settings: &Settings, ms: u64) -> NodeFacts<'_> {
        NodeFacts { now: Instant(ms * MS), settings, nodes: &[LOCAL.node, REMOTE.node] }
    }

    fn command(name: &str, args: &[&str]) -> Encoded {
        find(name).unwrap().encode(args.iter().map(|arg| arg.as_bytes()), 0)
    }

    /// Returns a read of the list `k`, without a timeout, for clients that want one element each.
    fn read(holder: Holder, waited_ms: &[u64]) -> Encoded {
        let condition = conditions(&command("blpop", &["k", "0"]).command()).remove(0);
        let listed = waited_ms.iter().map(|ms| Listed { waited: Duration::from_millis(*ms), wanted: 1 });
        holder.reserve(&condition.command(), listed).unwrap()
    }

    /// Reserves `k` for one second from time 0.
    fn reserved(settings: &Settings, holders: &[(Holder, &[u64])]) -> Reservations {
        let mut all = Reservations::default();
        for (holder, waited_ms) in holders {
            let read = read(*holder, waited_ms);
            all.record(&at(settings, 0), slot_of(b"k"), *holder, &Command { time: 1_000_000_000, ..read.command() });
        }
        all
    }

    fn concerns_pop(all: &Reservations) -> bool {
        all.concern(slot_of(b"k"), &command("lpop", &["k"]).command())
    }

    fn delays_pop(all: &mut Reservations, facts: &NodeFacts<'_>, has_elements: bool) -> bool {
        for name in all.begin_check(slot_of(b"k"), &command("lpop", &["k"]).command()) {
            let is_met = all.condition(facts, &name).is_some() && has_elements;
            all.on_checked(facts, &name, is_met);
        }
        all.is_delaying()
    }

    fn share(all: &mut Reservations, facts: &NodeFacts<'_>, holder: Holder, count: i64) -> Option<Share> {
        let mut answer = Vec::new();
        AnswerSink::into(&mut answer).int(count);
        all.share(facts, holder, &read(holder, &[]).command(), &answer)
    }

    #[test]
    fn a_reservation_concerns_pops_of_its_key_until_it_is_released() {
        let settings = &settings();
        let mut all = reserved(settings, &[(LOCAL, &[1]), (REMOTE, &[1])]);
        assert!(!all.concern(slot_of(b"k"), &command("rpush", &["k", "v"]).command()));
        assert!(!all.concern(slot_of(b"k"), &command("lpop", &["{k}2"]).command()));
        for (holder, has_others) in [(LOCAL, true), (REMOTE, false)] {
            assert_eq!(all.record(&at(settings, 1), slot_of(b"k"), holder, &read(holder, &[]).command()), has_others);
            assert_eq!(concerns_pop(&all), has_others);
        }
    }

    #[test]
    fn a_command_of_a_consumer_group_checks_only_the_reservations_of_that_group() {
        let (settings, slot, mut all) = (&settings(), slot_of(b"k"), Reservations::default());
        let group_read = |group: &str| command("xreadgroup", &["group", group, "ann", "streams", "k", ">"]);
        for queue in 0..200 {
            let condition = conditions(&group_read(&format!("g{queue}")).command()).remove(0);
            let (holder, listed) = (Holder { queue, ..LOCAL }, Listed { waited: Duration::ZERO, wanted: 1 });
            let read = holder.reserve(&condition.command(), core::iter::once(listed)).unwrap();
            let has_waiters = all.record(&at(settings, 0), slot, holder, &Command { time: 1, ..read.command() });
            assert!(has_waiters, "other groups do not count toward HOLDERS_MAX");
        }
        for (request, checked_count) in [
            (group_read("g1"), 1),
            (group_read("other"), 0),
            (command("xgroup|setid", &["k", "g1", "$"]), 1),
            (command("xautoclaim", &["k", "g1", "ann", "0", "0"]), 1),
            (command("xtrim", &["k", "maxlen", "0"]), 200),
        ] {
            assert_eq!(all.concern(slot, &request.command()), checked_count > 0);
            assert_eq!(all.begin_check(slot, &request.command()).len(), checked_count);
        }
    }

    #[test]
    fn a_pop_waits_while_the_condition_holds_until_the_holder_is_overdue() {
        let settings = &settings();
        let all = &mut reserved(settings, &[(REMOTE, &[1])]);
        assert!(delays_pop(all, &at(settings, 0), true));
        assert!(!delays_pop(all, &at(settings, 50), false));
        assert!(delays_pop(all, &at(settings, 100), true));
        assert!(delays_pop(all, &at(settings, 349), true));
        assert_eq!(all.next_alarm(), Some(Instant(350 * MS)));
        assert!(!delays_pop(all, &at(settings, 350), true));
        assert!(!concerns_pop(all));
    }

    #[test]
    fn an_expired_or_disconnected_holder_delays_nothing() {
        let settings = &settings();
        for facts in [at(settings, 1250), NodeFacts { nodes: &[LOCAL.node], ..at(settings, 0) }] {
            let all = &mut reserved(settings, &[(REMOTE, &[1])]);
            assert!(!delays_pop(all, &facts, true));
            assert!(!concerns_pop(all));
        }
    }

    #[test]
    fn elements_go_to_the_clients_that_have_waited_longest() {
        let settings = &settings();
        let all = &mut reserved(settings, &[(LOCAL, &[20]), (REMOTE, &[30, 10])]);
        let mut shares = |count| [LOCAL, REMOTE].map(|holder| share(all, &at(settings, 0), holder, count));
        assert_eq!(shares(1), [Some(Share::NoneUntil(Instant(50 * MS))), Some(Share::Waiters(1))]);
        for (count, expected) in [(2, [1, 1]), (3, [1, 2]), (7, [3, 4])] {
            assert_eq!(shares(count), expected.map(|share| Some(Share::Waiters(share))));
        }
        assert_eq!([shares(0), shares(i64::MAX)], [[None; 2]; 2]);
    }

    #[test]
    fn a_holder_that_does_not_use_its_share_loses_its_position() {
        let settings = &settings();
        let all = &mut reserved(settings, &[(LOCAL, &[20]), (REMOTE, &[30])]);
        assert_eq!(share(all, &at(settings, 0), REMOTE, 1), Some(Share::Waiters(1)));
        assert_eq!(share(all, &at(settings, 49), LOCAL, 1), Some(Share::NoneUntil(Instant(50 * MS))));
        assert_eq!(share(all, &at(settings, 50), LOCAL, 1), Some(Share::Waiters(1)));
        assert_eq!(share(all, &at(settings, 50), REMOTE, 1), None);
    }
}
