//! Keeps the writes of a slot in order when a node refuses one that the client sends again.
//!
//! The writes in flight of a slot form a [`Chain`], so the node refuses the later ones too. A refusal puts the slot on hold. Its
//! refused and new writes wait until the backoff is over and none is in flight, and then go out in the order of submission, in a new
//! chain. A write that a later one may have overtaken, as one with an unknown outcome may, is not sent again.
//!
//! # Bounds
//! Three numbers per slot, in pages that are mapped when they are first used. A hold ends with the deadlines of its slot's writes.

use std::collections::{BTreeMap, BTreeSet};

use quorate_engine::ids::Slot;
use quorate_engine::serving::Chain;
use quorate_engine::slots::SLOT_COUNT;
use quorate_engine::time::Instant;

use crate::retry::secret;

/// The slots that are on hold, and what must be known of the others in case they will be.
#[derive(Debug)]
pub(super) struct Holds {
    /// By slot, how many writes are in flight, and the name of their chain.
    sent: Vec<(u32, [u8; 3])>,
    /// By slot, the highest request number that may have taken effect.
    latest: Vec<u64>,
    held: BTreeMap<Slot, Hold>,
    /// How many writes may be in flight for a slot that has had a refusal and has been busy since. The limit halves with each
    /// backoff and grows with each success, so that an overloaded node does not get the whole pipeline each time.
    limits: BTreeMap<Slot, u32>,
    /// The bits of the last chain, and the odd number that leads to the next. Both are random, so that clients rarely share a name.
    chain_bits: u64,
    chain_stride: u64,
}

#[derive(Debug, Default)]
struct Hold {
    /// The end of the backoff; `None` if the slot has only reached its limit.
    until: Option<Instant>,
    numbers: BTreeSet<u64>,
}

impl Holds {
    pub(super) fn new() -> Self {
        let len = usize::from(SLOT_COUNT);
        let [chain_bits, stride] = [(); 2].map(|()| secret().first_chunk().copied().map_or(0, u64::from_le_bytes));
        let (held, limits) = Default::default();
        Self { sent: vec![(0, [0; 3]); len], latest: vec![0; len], held, limits, chain_bits, chain_stride: stride | 1 }
    }

    /// Records that a write is in flight, and returns its chain.
    #[inline]
    pub(super) fn record_sent(&mut self, slot: Slot) -> Chain {
        let (count, name) = &mut self.sent[usize::from(slot.0)];
        if *count == 0 {
            self.chain_bits = self.chain_bits.wrapping_add(self.chain_stride);
            // The highest bit is set, because zero names no chain.
            *name = Chain::from_bits(self.chain_bits | 1 << 23).0;
        }
        *count += 1;
        Chain(*name)
    }

    /// Records that a write is no longer in flight.
    #[inline]
    pub(super) fn record_ended(&mut self, slot: Slot) {
        self.sent[usize::from(slot.0)].0 -= 1;
        if !self.limits.is_empty() && self.sent_count(slot) == 0 && !self.held.contains_key(&slot) {
            self.limits.remove(&slot);
        }
    }

    /// Records that a write may have taken effect.
    #[inline]
    pub(super) fn record_effect(&mut self, slot: Slot, number: u64) {
        let latest = &mut self.latest[usize::from(slot.0)];
        *latest = number.max(*latest);
        if let Some(limit) = self.limits.get_mut(&slot) {
            *limit = limit.saturating_add(1);
        }
    }

    /// Holds back a refused write. The first refusal of a hold decides its backoff; returns whether this is the first.
    pub(super) fn hold(&mut self, slot: Slot, number: u64, until: Instant) -> bool {
        let limit = self.sent_count(slot) / 2 + 1;
        let hold = self.held.entry(slot).or_default();
        hold.numbers.insert(number);
        let is_first = hold.until.is_none();
        if is_first {
            hold.until = Some(until);
            self.limits.insert(slot, limit);
        }
        is_first
    }

    /// Holds back a write if its slot is on hold or at its limit. Returns whether it is.
    #[inline]
    pub(super) fn try_join(&mut self, slot: Slot, number: u64) -> bool {
        let must_wait =
            self.held.contains_key(&slot) || self.limits.get(&slot).is_some_and(|max| self.sent_count(slot) >= *max);
        if must_wait {
            self.held.entry(slot).or_default().numbers.insert(number);
        }
        must_wait
    }

    /// Ends the holds that are over, and returns their writes.
    pub(super) fn take_due(&mut self, now: Instant) -> BTreeMap<u64, Slot> {
        let mut due = BTreeMap::new();
        self.held.retain(|slot, hold| {
            let is_over = hold.until.is_none_or(|until| until <= now) && self.sent[usize::from(slot.0)].0 == 0;
            if is_over {
                due.extend(hold.numbers.iter().map(|number| (*number, *slot)));
            }
            !is_over
        });
        due
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Whether a later write to the slot may have taken effect.
    pub(super) fn is_overtaken(&self, slot: Slot, number: u64) -> bool {
        number < self.latest[usize::from(slot.0)]
    }

    /// Returns when the next hold ends that waits for no reply.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        let drained = self.held.iter().filter(|(slot, _)| self.sent_count(**slot) == 0);
        drained.map(|(_, hold)| hold.until.unwrap_or(Instant(0))).min()
    }

    fn sent_count(&self, slot: Slot) -> u32 {
        self.sent[usize::from(slot.0)].0
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::time::Duration;

    use quorate_engine::ids::{Epoch, GroupId, LogIndex};
    use quorate_engine::machine::command::{Command, Flags, Op};
    use quorate_engine::machine::lease::LeaseVerb;
    use quorate_engine::serving::BrokenChains;
    use quorate_engine::slots::SlotMap;

    use super::*;
    use crate::lanes::Lane;
    use crate::window::Window;
    use crate::wire::{self, Body, BodyLimits, Stage};
    use crate::{Backoff, Outcome, RefusedBy, Submission, Token, UnknownCause};

    const LATER: Instant = Instant(1_000_000);
    const LOADED: usize = 1_000;
    const DONE: Outcome<'static> =
        Outcome::Accepted { token: Token { group: GroupId(0), epoch: Epoch(1), index: LogIndex(1), loss_gen: 0 } };

    fn submit(window: &mut Window, key: &[u8]) -> u64 {
        window.submit(&Submission::new(Command::new(Op::Set, key)), Duration::from_secs(5)).unwrap().0
    }

    /// Returns the request numbers that go out.
    fn send_all(window: &mut Window, now: Instant) -> Vec<u64> {
        window.advance(now, &mut |completion| panic!("{completion:?}"));
        take_requests(window, now).into_iter().map(|(number, _)| number).collect()
    }

    fn take_requests(window: &mut Window, now: Instant) -> Vec<(u64, Chain)> {
        let (map, mut requests) = (SlotMap::new(1).unwrap(), Vec::new());
        while window.peek(map).is_some() {
            let mut bytes = Vec::new();
            window.send(Lane::default(), &mut bytes, map, now);
            let (frame, _) = wire::decode(&bytes, Stage::Client, &BodyLimits::DEFAULT).unwrap();
            let Body::Request(request) = frame.body else { panic!("{frame:?}") };
            requests.push((request.head.number, Chain::from_epoch(frame.about.epoch)));
        }
        requests
    }

    #[test]
    fn refused_writes_go_out_again_in_order_and_hold_up_only_their_slot() {
        let mut window = Window::new(8);
        let [first, second] = [(); 2].map(|()| submit(&mut window, b"a"));
        assert_eq!(send_all(&mut window, Instant(0)), [first, second]);
        window.pause(second, Instant(0), |_, _| Duration::ZERO);
        let [third, other] = [b"a", b"b"].map(|key| submit(&mut window, key));
        assert_eq!(send_all(&mut window, LATER), [other]);
        window.pause(first, LATER, |_, _| Duration::ZERO);
        assert_eq!(send_all(&mut window, LATER), [first, second]);
        for number in [first, second] {
            window.complete(number, DONE, &mut |_| ());
        }
        assert_eq!(send_all(&mut window, LATER), [third]);
    }

    #[test]
    fn a_renewal_does_not_wait_behind_a_refused_write() {
        let mut window = Window::new(8);
        let write = submit(&mut window, b"a");
        send_all(&mut window, Instant(0));
        window.pause(write, Instant(0), |_, _| Duration::from_secs(1));
        let renewal =
            Submission::new(Command { flags: Flags(LeaseVerb::KeepAlive as u8), ..Command::new(Op::Lease, b"a") });
        let ticket = window.submit(&renewal, Duration::from_secs(5)).unwrap();
        window.advance(LATER, &mut |completion| panic!("{completion:?}"));
        assert!(window.peek(SlotMap::new(1).unwrap()).is_some(), "{ticket:?} is held");
    }

    /// Pipelines writes to two keys through a node that has room for a few in each step, and sometimes for none. Returns the
    /// writes in the order in which they took effect, and how many requests that took.
    fn load(seed: u64) -> (Vec<(usize, u64)>, usize) {
        let (mut random, mut window) = (fastrand::Rng::with_seed(seed), Window::new(256));
        let (mut now, mut keys, mut in_transit) = (Instant(1), BTreeMap::new(), VecDeque::<(u64, Chain)>::new());
        let (mut broken, mut effects, mut request_count) = (BrokenChains::default(), Vec::new(), 0);
        while keys.len() < LOADED || window.len() > 0 {
            now = now.saturating_add(Duration::from_micros(100));
            while keys.len() < LOADED && window.len() < 256 {
                let key = random.usize(..2);
                keys.insert(submit(&mut window, [b"a", b"b"][key]), key);
            }
            window.advance(now, &mut |_| ());
            in_transit.extend(take_requests(&mut window, now));
            let mut room = random.usize(..8);
            for (number, chain) in in_transit.drain(..random.usize(..=in_transit.len())) {
                request_count += 1;
                if room == 0 || broken.contains(now, chain) {
                    broken.insert(now, chain);
                    window.pause(number, now, |number, count| Backoff::default().pause(Duration::ZERO, number, count));
                } else {
                    room -= 1;
                    effects.push((keys[&number], number));
                    window.complete(number, DONE, &mut |_| ());
                }
            }
        }
        for key in 0..2 {
            assert!(effects.iter().filter(|(of, _)| *of == key).is_sorted_by(|one, two| one < two), "seed {seed}");
        }
        (effects, request_count)
    }

    #[test]
    fn an_overloaded_node_gets_every_write_in_order_and_not_much_more() {
        for seed in 0..20 {
            let (effects, request_count) = load(seed);
            assert_eq!(effects.len(), LOADED, "seed {seed}");
            assert!((LOADED + 1..4 * LOADED).contains(&request_count), "seed {seed}: {request_count}");
        }
    }

    #[test]
    fn a_refused_write_that_may_be_overtaken_is_not_retried() {
        let (mut window, mut ended) = (Window::new(8), Vec::new());
        let [first, second] = [(); 2].map(|()| submit(&mut window, b"a"));
        send_all(&mut window, Instant(0));
        window.complete(second, Outcome::Unknown(UnknownCause::Deadline), &mut |_| ());
        window.pause(first, Instant(0), |_, _| Duration::ZERO);
        window
            .advance(LATER, &mut |it| ended.push((it.ticket.0, it.outcome == Outcome::Refused(RefusedBy::OVERTAKEN))));
        assert_eq!((ended, window.len()), (vec![(first, true)], 0));
    }
}
