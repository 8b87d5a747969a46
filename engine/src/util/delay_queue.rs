//! Timers whose deadlines come in the order in which they are armed, as they do with a fixed delay.
//!
//! Arming and cancelling touch consecutive memory, whereas a heap or a wheel costs each of a thousand groups several cache misses.
//!
//! # Bounds
//! One slot for each timer that was armed since the oldest one that is still armed.

use core::hash::{Hash, Hasher};
use std::collections::VecDeque;

use crate::base::time::Instant;

/// Names a timer of one queue. The default is not armed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Ticket(u64);

/// Hashes nothing: behaviour depends on the deadline, not on the ticket.
impl Hash for Ticket {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

#[derive(Debug)]
pub(crate) struct DelayQueue<T> {
    /// `None` if cancelled, which the first one never is.
    timers: VecDeque<Option<(Instant, T)>>,
    /// How many slots were removed. Tickets count from 1.
    removed: u64,
}

impl<T> Default for DelayQueue<T> {
    fn default() -> Self {
        Self { timers: VecDeque::new(), removed: 0 }
    }
}

impl<T> DelayQueue<T> {
    /// Arms the timer of `ticket` unless it is armed already, or cancels it if `at` is `None`. `at` is not before any earlier deadline.
    #[inline]
    pub(crate) fn set(&mut self, ticket: &mut Ticket, at: Option<Instant>, item: T) {
        match at {
            Some(at) => self.arm(ticket, at, item),
            None => self.cancel(ticket),
        }
    }

    #[inline]
    fn arm(&mut self, ticket: &mut Ticket, at: Instant, item: T) {
        if ticket.0 <= self.removed {
            self.timers.push_back(Some((at, item)));
            ticket.0 = self.removed + self.timers.len() as u64;
        }
    }

    #[inline]
    fn cancel(&mut self, ticket: &mut Ticket) {
        if let Some(at) = core::mem::take(ticket).0.checked_sub(self.removed + 1) {
            self.timers[usize::try_from(at).expect("below the length")] = None;
            self.remove_cancelled();
        }
    }

    /// Returns the earliest deadline.
    #[inline]
    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.timers.front()?.as_ref().map(|(at, _)| *at)
    }

    pub(crate) fn take_due(&mut self, now: Instant) -> Option<T> {
        let (_, item) = self.timers.front_mut()?.take_if(|(at, _)| *at <= now)?;
        self.remove_cancelled();
        Some(item)
    }

    #[inline]
    fn remove_cancelled(&mut self) {
        while self.timers.pop_front_if(|timer| timer.is_none()).is_some() {
            self.removed += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_is_due_once_at_its_first_deadline_unless_it_is_cancelled() {
        let (mut queue, mut tickets, mut expected) = (DelayQueue::default(), [Ticket::default(); 8], [None; 8]);
        for step in 0..4_000_u64 {
            let (now, random) = (Instant(step), step.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            let item = (random >> 61) as usize;
            if random >> 40 & 3 == 0 {
                queue.set(&mut tickets[item], None, item);
                expected[item] = None;
            } else {
                queue.set(&mut tickets[item], Some(Instant(step + 20)), item);
                expected[item].get_or_insert(Instant(step + 20));
            }
            let due = expected.iter_mut().position(|at| at.take_if(|at| *at <= now).is_some());
            assert_eq!([queue.take_due(now), queue.take_due(now)], [due, None], "step {step}");
            assert_eq!(queue.next_at(), expected.into_iter().flatten().min());
            assert!(queue.timers.len() <= 20);
        }
    }
}
