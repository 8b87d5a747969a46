//! A hashed timer wheel.
//!
//! A timer stays in the list for its *tick* modulo the number of lists until it fires or is cancelled; there is no
//! cascading (Varghese and Lauck, "Hashed and Hierarchical Timing Wheels", SOSP 1987, scheme 6). A 64-ary tree over the
//! lists tracks the earliest tick, so a poll skips idle time and the host knows how long to sleep. Scanning lists is
//! most of the work, so each is a chain of blocks of eight timers, which saves cache misses.
//!
//! ```text
//!  soonest:            [ 5 ]                 root: the earliest of all
//!             [ 5 ]  [ 69 ] ...  [ - ]       each: the earliest of 64 lists, a bit for each that is not empty
//!  lists:  0 .. 5 .. 63 | 64 .. 69 .. 127 | ...
//!               └ tick 5, tick 5 + n, tick 5 ...
//! ```
//!
//! # Time and units
//! Whole ticks of the caller's clock. Deadlines are rounded up, so a timer is never early, and is late by less than a
//! tick plus the time until the next poll. Tick comparisons wrap: a deadline more than 2^63 ticks ahead counts as past.
//!
//! # Bounds
//! Arming and cancelling usually take one step, and at most one per level (three for 2^18 lists). A timer is visited
//! whenever its list is scanned. A list takes 24 bytes. A timer takes 16 bytes plus its item, or eight times that if it
//! is alone in its list. Timer memory is freed after use.
//!
//! # Invariants
//! - I1. A timer's tick is `cursor` or later.
//! - I2. `soonest` of a non-empty list, and of every node above it, is no later than the list's earliest tick. A bit is
//!   set iff its subtree is not empty.
//! - I3. Only the block being scanned may be empty.

use core::num::NonZeroU32;
use core::time::Duration;

use crate::base::planted;
use crate::base::time::{Instant, nanos};
use crate::util::slab::Slab;

/// Identifies an armed timer. It may alias another timer after 2^32 more have been armed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TimerId {
    block: u32,
    position: u8,
    generation: NonZeroU32,
}

/// A set of timers, each with an item that is returned when it fires.
#[derive(Debug)]
pub struct Wheel<T> {
    tick: u64,
    /// The tick up to which all has been done.
    cursor: u64,
    lists: Box<[List]>,
    /// From the lists to the root.
    levels: Vec<Box<[Node]>>,
    blocks: Slab<Block<T>>,
    /// The list of `cursor`, while what is due in it is being taken.
    scan: Option<Scan>,
    generation: NonZeroU32,
    len: usize,
}

/// A chain of blocks, with timers in the order in which they were armed.
#[derive(Clone, Copy, Debug)]
struct List {
    first: u32,
    last: u32,
    soonest: u64,
}

/// What lies below a node of the tree.
#[derive(Clone, Copy, Debug, Default)]
struct Node {
    occupied: u64,
    soonest: u64,
}

#[derive(Debug)]
struct Block<T> {
    timers: [Option<Timer<T>>; BLOCK],
    before: u32,
    next: u32,
    /// Positions used so far, including those of removed timers.
    filled: u8,
    live: u8,
}

#[derive(Debug)]
struct Timer<T> {
    tick: u64,
    generation: NonZeroU32,
    item: T,
}

/// How far a list has been gone through.
#[derive(Clone, Copy, Debug)]
struct Scan {
    block: u32,
    position: u8,
    /// The earliest tick of those that stay.
    rest: Option<u64>,
}

/// Timers of a block.
const BLOCK: usize = 8;
/// No block.
const NONE: u32 = u32::MAX;
/// Children of a node, as a power of two.
const FAN_LOG2: u32 = 6;
const EMPTY: List = List { first: NONE, last: NONE, soonest: 0 };

impl<T> Wheel<T> {
    /// Creates a wheel with 2^`lists_log2` lists, starting at `now`. Timers more than one revolution ahead may be
    /// scanned repeatedly.
    ///
    /// # Panics
    /// If `tick` is 0, or there are to be fewer than 2^3 or more than 2^24 lists.
    #[must_use]
    pub fn new(tick: Duration, lists_log2: u32, now: Instant) -> Self {
        assert!((3..=24).contains(&lists_log2), "2^{lists_log2} lists: choose 2^3 to 2^24");
        let tick = nanos(tick);
        assert!(tick > 0, "a tick of no time");
        let mut levels = Vec::new();
        let mut width = lists_log2;
        while width > 0 {
            width = width.saturating_sub(FAN_LOG2);
            levels.push(vec![Node::default(); 1 << width].into_boxed_slice());
        }
        Self {
            tick,
            cursor: now.0 / tick,
            lists: vec![EMPTY; 1 << lists_log2].into_boxed_slice(),
            levels,
            blocks: Slab::default(),
            scan: None,
            generation: NonZeroU32::MIN,
            len: 0,
        }
    }

    /// Returns how many timers are armed.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether no timer is armed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Arms a timer. One whose deadline is over is due at the next poll.
    ///
    /// # Panics
    /// If there are 2^32 − 1 timers already.
    pub fn arm(&mut self, deadline: Instant, item: T) -> TimerId {
        let tick = deadline.0.div_ceil(self.tick);
        let tick = if self.is_past(tick) { self.cursor } else { tick };
        self.generation = self.generation.checked_add(1).unwrap_or(NonZeroU32::MIN);
        let generation = self.generation;
        let number = self.list_of(tick);
        let was_empty = self.lists[number].first == NONE;
        let (block, position) = self.push(number, Timer { tick, generation, item });
        self.len += 1;
        if was_empty || self.distance(tick) < self.distance(self.lists[number].soonest) {
            self.lists[number].soonest = tick;
            self.announce(number, tick);
        }
        TimerId { block, position, generation }
    }

    /// Cancels a timer and returns its item; `None` if it has already fired or been cancelled.
    pub fn cancel(&mut self, id: TimerId) -> Option<T> {
        let block = self.blocks.get_mut(id.block)?;
        let timer = block.timers[usize::from(id.position)].take_if(|timer| timer.generation == id.generation)?;
        block.live -= 1;
        let is_empty = block.live == 0;
        self.len -= 1;
        if is_empty && self.scan.is_none_or(|scan| scan.block != id.block) {
            let number = self.list_of(timer.tick);
            self.free_block(number, id.block);
            if self.lists[number].first == NONE {
                self.withdraw(number);
            }
        }
        Some(timer.item)
    }

    /// Takes the next due timer, by tick and then in arming order. The caller may stop early without losing any.
    pub fn take_due(&mut self, now: Instant) -> Option<T> {
        loop {
            while let Some(scan) = self.scan {
                if let Some(item) = self.advance(scan) {
                    return Some(item);
                }
            }
            let now = now.0 / self.tick;
            let now = if self.is_past(now) { self.cursor } else { now };
            let Some(tick) = self.soonest().filter(|tick| self.distance(*tick) <= self.distance(now)) else {
                self.cursor = now;
                return None;
            };
            self.cursor = tick;
            let block = self.lists[self.list_of(tick)].first;
            self.scan = Some(Scan { block, position: 0, rest: None });
        }
    }

    /// Returns when to poll next: no later than the tick of the earliest timer, and earlier only if one was cancelled or not all that
    /// were due have been taken.
    #[must_use]
    pub fn next_at(&self) -> Option<Instant> {
        let tick = match self.scan {
            Some(_) if self.is_empty() => return None,
            Some(_) => self.cursor,
            None => self.soonest()?,
        };
        Some(Instant(tick.saturating_mul(self.tick)))
    }

    /// Recomputes what is kept of all lists and compares (I1, I2, I3).
    ///
    /// # Panics
    /// If something does not hold.
    pub fn check(&self) {
        let mut count = 0;
        for (number, list) in self.lists.iter().enumerate() {
            count += self.walk(list).count();
            assert!(self.walk(list).all(|timer| !self.is_past(timer.tick) && self.list_of(timer.tick) == number), "I1");
            let mut earliest = self.walk(list).map(|timer| self.distance(timer.tick)).min();
            let mut place = number;
            let mut bound = list.soonest;
            for level in &self.levels {
                let Some(below) = earliest else { break };
                assert!(self.distance(bound) <= below, "I2: above list {number}");
                let node = &level[place >> FAN_LOG2];
                assert_ne!(node.occupied & bit(place), 0, "I2: no bit for list {number}");
                (earliest, bound) = (Some(self.distance(bound)), node.soonest);
                place >>= FAN_LOG2;
            }
            assert_eq!(self.levels[0][number >> FAN_LOG2].occupied & bit(number) != 0, list.first != NONE, "I2");
        }
        for (level, below) in self.levels.iter().skip(1).zip(&self.levels) {
            for (place, node) in below.iter().enumerate() {
                assert_eq!(level[place >> FAN_LOG2].occupied & bit(place) != 0, node.occupied != 0, "I2: a bit");
            }
        }
        assert_eq!(count, self.len, "each timer is in one list");
        assert!(self.blocks.len() <= self.len + usize::from(self.scan.is_some()), "I3");
    }

    fn walk(&self, list: &List) -> impl Iterator<Item = &Timer<T>> {
        let blocks = core::iter::successors(self.blocks.get(list.first), |block| self.blocks.get(block.next));
        blocks.flat_map(|block| block.timers.iter().flatten())
    }

    fn list_of(&self, tick: u64) -> usize {
        usize::try_from(tick & (self.lists.len() as u64 - 1)).expect("a number of a list")
    }

    /// How far a tick lies ahead.
    fn distance(&self, tick: u64) -> u64 {
        tick.wrapping_sub(self.cursor)
    }

    fn is_past(&self, tick: u64) -> bool {
        self.distance(tick) > u64::MAX / 2
    }

    fn soonest(&self) -> Option<u64> {
        let root = self.levels.last()?.first()?;
        (root.occupied != 0).then_some(root.soonest)
    }

    /// Puts a timer at the end of a list.
    fn push(&mut self, number: usize, timer: Timer<T>) -> (u32, u8) {
        let last = self.lists[number].last;
        if let Some(block) = self.blocks.get_mut(last)
            && usize::from(block.filled) < BLOCK
        {
            return (last, block.push(timer));
        }
        let mut block = Block { timers: core::array::from_fn(|_| None), before: last, next: NONE, filled: 0, live: 0 };
        let position = block.push(timer);
        let index = self.blocks.insert(block);
        self.lists[number].last = index;
        match self.blocks.get_mut(last) {
            Some(before) => before.next = index,
            None => self.lists[number].first = index,
        }
        (index, position)
    }

    /// Takes a block out of its list.
    fn free_block(&mut self, number: usize, index: u32) {
        let Some(Block { before, next, .. }) = self.blocks.remove(index) else { return };
        match self.blocks.get_mut(before) {
            Some(before) => before.next = next,
            None => self.lists[number].first = next,
        }
        match self.blocks.get_mut(next) {
            Some(next) => next.before = before,
            None => self.lists[number].last = before,
        }
    }

    /// Continues scanning the current tick's list and returns the next due timer. At the end of the list, recomputes
    /// its earliest tick.
    fn advance(&mut self, mut scan: Scan) -> Option<T> {
        let tick = self.cursor;
        let number = self.list_of(tick);
        while let Some(block) = self.blocks.get_mut(scan.block) {
            while scan.position < block.filled {
                let place = &mut block.timers[usize::from(scan.position)];
                scan.position += 1;
                if let Some(timer) =
                    place.take_if(|timer| timer.tick == tick || planted::is(planted::common::TIMER_FIRES_EARLY))
                {
                    block.live -= 1;
                    self.len -= 1;
                    self.scan = Some(scan);
                    return Some(timer.item);
                }
                let own = place.as_ref().map(|timer| timer.tick);
                scan.rest = [own, scan.rest].into_iter().flatten().min_by_key(|own| own.wrapping_sub(tick));
            }
            let (next, is_empty) = (block.next, block.live == 0);
            if is_empty {
                self.free_block(number, scan.block);
            }
            (scan.block, scan.position) = (next, 0);
        }
        self.scan = None;
        self.lists[number].soonest = scan.rest.unwrap_or(tick);
        self.settle(number);
        None
    }

    /// Tells the nodes above a list that its earliest tick is now this one, which is earlier than the one before.
    fn announce(&mut self, list: usize, tick: u64) {
        let distance = self.distance(tick);
        let mut place = list;
        for level in &mut self.levels {
            let node = &mut level[place >> FAN_LOG2];
            let was_empty = node.occupied == 0;
            node.occupied |= bit(place);
            if !was_empty && node.soonest.wrapping_sub(self.cursor) <= distance {
                return;
            }
            node.soonest = tick;
            place >>= FAN_LOG2;
        }
    }

    /// Tells the nodes above a list that it is empty. What they take for the earliest tick may be too early then.
    fn withdraw(&mut self, list: usize) {
        let mut place = list;
        for level in &mut self.levels {
            let node = &mut level[place >> FAN_LOG2];
            node.occupied &= !bit(place);
            if node.occupied != 0 {
                return;
            }
            place >>= FAN_LOG2;
        }
    }

    /// Recomputes the nodes above a list.
    fn settle(&mut self, list: usize) {
        let mut is_occupied = self.lists[list].first != NONE;
        let mut place = list;
        for number in 0..self.levels.len() {
            let at = place >> FAN_LOG2;
            let mut node = self.levels[number][at];
            node.occupied = if is_occupied { node.occupied | bit(place) } else { node.occupied & !bit(place) };
            let below = |child: usize| match number.checked_sub(1) {
                None => self.lists[child].soonest,
                Some(lower) => self.levels[lower][child].soonest,
            };
            let children = bits(node.occupied).map(|child| below((at << FAN_LOG2) + child));
            node.soonest = children.min_by_key(|tick| self.distance(*tick)).unwrap_or(node.soonest);
            self.levels[number][at] = node;
            is_occupied = node.occupied != 0;
            place = at;
        }
    }
}

impl<T> Block<T> {
    /// Appends a timer. The block must not be full.
    fn push(&mut self, timer: Timer<T>) -> u8 {
        let position = self.filled;
        self.timers[usize::from(position)] = Some(timer);
        self.filled += 1;
        self.live += 1;
        position
    }
}

/// The bit of a child in its node.
fn bit(place: usize) -> u64 {
    1 << (place & ((1 << FAN_LOG2) - 1))
}

/// Returns which bits are set, from the lowest.
fn bits(mut word: u64) -> impl Iterator<Item = usize> {
    core::iter::from_fn(move || {
        let lowest = (word != 0).then(|| word.trailing_zeros() as usize)?;
        word &= word - 1;
        Some(lowest)
    })
}
