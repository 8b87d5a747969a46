//! Keeps the writes of a slot in order when a node refuses one that the client sends again.
//!
//! A refusal puts the slot on hold. Its refused and new writes wait until the backoff is over and none is in flight, and then go out
//! in the order of submission. A write that a later one may have overtaken meanwhile is not sent again.
//!
//! # Bounds
//! Two numbers per slot, in pages that are mapped when they are first used. A hold ends with the deadlines of its slot's writes.

use std::collections::{BTreeMap, BTreeSet};

use quorate_engine::ids::Slot;
use quorate_engine::slots::SLOT_COUNT;
use quorate_engine::time::Instant;

/// The slots that are on hold, and what must be known of the others in case they will be.
#[derive(Debug)]
pub(super) struct Holds {
    /// By slot, how many writes are in flight.
    sent_counts: Vec<u32>,
    /// By slot, the highest request number that may have taken effect.
    latest: Vec<u64>,
    held: BTreeMap<Slot, Hold>,
}

#[derive(Debug)]
struct Hold {
    until: Instant,
    numbers: BTreeSet<u64>,
}

impl Holds {
    pub(super) fn new() -> Self {
        let len = usize::from(SLOT_COUNT);
        Self { sent_counts: vec![0; len], latest: vec![0; len], held: BTreeMap::new() }
    }

    pub(super) fn record_sent(&mut self, slot: Slot) {
        self.sent_counts[usize::from(slot.0)] += 1;
    }

    /// Records that a write is no longer in flight.
    pub(super) fn record_ended(&mut self, slot: Slot) {
        self.sent_counts[usize::from(slot.0)] -= 1;
    }

    /// Records that a write may have taken effect.
    pub(super) fn record_effect(&mut self, slot: Slot, number: u64) {
        let latest = &mut self.latest[usize::from(slot.0)];
        *latest = number.max(*latest);
    }

    /// Holds back a refused write. The first refusal of a hold decides its backoff.
    pub(super) fn hold(&mut self, slot: Slot, number: u64, until: Instant) {
        self.held.entry(slot).or_insert_with(|| Hold { until, numbers: BTreeSet::new() }).numbers.insert(number);
    }

    /// Holds back a write if its slot is on hold. Returns whether it is.
    #[inline]
    pub(super) fn try_join(&mut self, slot: Slot, number: u64) -> bool {
        self.held.get_mut(&slot).map(|hold| hold.numbers.insert(number)).is_some()
    }

    /// Ends the holds that are over, and returns their writes.
    pub(super) fn take_due(&mut self, now: Instant) -> BTreeMap<u64, Slot> {
        let mut due = BTreeMap::new();
        self.held.retain(|slot, hold| {
            let is_over = hold.until <= now && self.sent_counts[usize::from(slot.0)] == 0;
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
        let drained = self.held.iter().filter(|(slot, _)| self.sent_counts[usize::from(slot.0)] == 0);
        drained.map(|(_, hold)| hold.until).min()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_engine::machine::command::{Command, Op};
    use quorate_engine::slots::SlotMap;

    use super::*;
    use crate::lanes::Lane;
    use crate::window::Window;
    use crate::wire::{self, Body, BodyLimits, Stage};
    use crate::{Outcome, RefusedBy, Submission, UnknownCause};

    const LATER: Instant = Instant(1_000_000);

    fn submit(window: &mut Window, key: &[u8]) -> u64 {
        window.submit(&Submission::new(Command::new(Op::Set, key)), Duration::from_secs(5)).unwrap().0
    }

    /// Returns the request numbers that go out.
    fn send_all(window: &mut Window, now: Instant) -> Vec<u64> {
        let (map, mut numbers) = (SlotMap::new(1).unwrap(), Vec::new());
        window.advance(now, &mut |completion| panic!("{completion:?}"));
        while window.peek(map).is_some() {
            let mut bytes = Vec::new();
            window.send(Lane::default(), &mut bytes, map, now);
            let (frame, _) = wire::decode(&bytes, Stage::Client, &BodyLimits::DEFAULT).unwrap();
            let Body::Request(request) = frame.body else { panic!("{frame:?}") };
            numbers.push(request.head.number);
        }
        numbers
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
        assert_eq!(send_all(&mut window, LATER), [first, second, third]);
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
