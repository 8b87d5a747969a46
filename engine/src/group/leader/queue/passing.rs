//! Decides which queued writes may pass those that wait for a load.
//!
//! Unanswered writes of different connections are concurrent, so any order of them is linearizable, whatever their keys. A write
//! of an unknown connection keeps its place among the writes, and so does an inquiry.
//!
//! # Bounds
//! A write passes fewer than [`PASSED_MAX`] requests, of at most [`CLIENTS_MAX`] connections that wait for loads.

use crate::machine::command::Command;
use crate::machine::extension::evaluation::is_claim;
use crate::machine::watches;
use crate::protocol::serial::{Client, Serial};

pub(in crate::group) const PASSED_MAX: usize = 1024;
const CLIENTS_MAX: usize = 128;

/// One walk along the queue.
#[derive(Default)]
pub(in crate::group) struct Passing {
    position: usize,
    waiting: Vec<Client>,
}

impl Passing {
    /// Returns the position of the request that runs. Those before it stay.
    pub(in crate::group) fn position(&self) -> usize {
        self.position
    }

    /// Records that the request which has run waits for a load.
    pub(in crate::group) fn record_waiting(&mut self, order: Order) {
        self.position += 1;
        match order {
            Order::Within(client) if self.waiting.len() < CLIENTS_MAX => self.waiting.push(client),
            Order::Within(_) | Order::Fixed => self.position = PASSED_MAX,
            Order::Behind => {}
        }
    }

    /// Returns the position of the next request that may run.
    #[inline]
    pub(in crate::group) fn advance(&mut self, order_at: impl Fn(usize) -> Option<Order>) -> Option<usize> {
        while (1..PASSED_MAX).contains(&self.position) {
            match order_at(self.position)? {
                Order::Within(client) if !self.waiting.contains(&client) => break,
                Order::Within(_) | Order::Behind => self.position += 1,
                Order::Fixed => return None,
            }
        }
        (self.position < PASSED_MAX).then_some(self.position)
    }
}

/// The order that a queued request has to keep.
#[derive(Clone, Copy)]
pub(in crate::group) enum Order {
    /// That of its connection.
    Within(Client),
    /// It passes nothing, but may be passed: its connection holds back the writes that must follow it.
    Behind,
    Fixed,
}

impl Order {
    pub(in crate::group) fn of(serial: Serial, command: &Command<'_>) -> Self {
        if watches::is_request(command) {
            Self::Fixed
        } else if !command.op.is_write() || is_claim(&command.executed()) {
            Self::Behind
        } else {
            serial.client().map_or(Self::Fixed, Self::Within)
        }
    }
}

#[cfg(test)]
mod tests {
    use core::num::NonZeroU32;

    use super::*;
    use crate::machine::command::Op;
    use crate::protocol::serial::SenderId;

    #[test]
    fn a_write_passes_reads_and_other_connections_but_no_unknown_one() {
        let queue = [(1, Op::Set), (1, Op::Set), (0, Op::Get), (2, Op::Set), (0, Op::Set), (3, Op::Set)];
        let queue = queue.map(|(connection, op)| {
            let serial = Serial::new(SenderId(2), (1, 0), 0).with_connection(NonZeroU32::new(connection));
            Order::of(serial, &Command::new(op, b"k"))
        });
        let (mut passing, mut run) = (Passing::default(), Vec::new());
        while let Some(position) = passing.advance(|at| queue.get(at).copied()) {
            run.push(position);
            passing.record_waiting(queue[position]);
        }
        assert_eq!(run, [0, 3]);
    }
}
