//! Numbers the writes of one CPU, and tracks through which number all have ended.
//!
//! Each partition counts by itself, so one that is down does not make the others keep receipts, and the numbers stay valid
//! through splits and merges.

use crate::base::ids::GroupId;
use crate::protocol::serial::{SenderId, Serial};

#[derive(Debug)]
pub(super) struct Numbers {
    /// `None` until the host has told the time.
    pub(super) sender: Option<SenderId>,
    partition_count: u32,
    /// Two for each partition; the second is for blocking writes.
    windows: Vec<Window>,
}

/// Counts the writes in flight in two generations, so `acknowledged` lags by at most two round trips and needs no list.
#[derive(Clone, Copy, Debug, Default)]
struct Window {
    acknowledged: u64,
    /// The last number of the older generation.
    middle: u64,
    last: u64,
    older_len: u32,
    newer_len: u32,
}

impl Numbers {
    pub(super) fn new(partition_count: u32) -> Self {
        Self { sender: None, partition_count, windows: vec![Window::default(); 2 * partition_count as usize] }
    }

    /// Returns the serial of a write to the leader of `epoch`.
    #[inline]
    pub(super) fn issue(&mut self, (group, epoch): (GroupId, u32), is_blocking: bool) -> Serial {
        let Some(sender) = self.sender else { return Serial::NONE };
        let sender = if is_blocking { sender.blocking() } else { sender };
        let window = self.window(group, sender);
        if window.older_len == 0 {
            window.acknowledged = if window.newer_len == 0 { window.last } else { window.middle };
            (window.middle, window.older_len, window.newer_len) = (window.last, window.newer_len, 0);
        }
        window.last += 1;
        window.newer_len += 1;
        Serial::new(sender, (window.last, window.acknowledged), epoch)
    }

    /// Notes that no one will inquire about a write any more.
    #[inline]
    pub(super) fn release(&mut self, group: GroupId, serial: Serial) {
        if serial.is_some() {
            let window = self.window(group, serial.sender());
            *if serial.number() <= window.middle { &mut window.older_len } else { &mut window.newer_len } -= 1;
        }
    }

    #[inline]
    fn window(&mut self, group: GroupId, sender: SenderId) -> &mut Window {
        // Only successors need the division.
        let partition = if group.0 < self.partition_count { group.0 } else { group.0 % self.partition_count };
        &mut self.windows[2 * partition as usize + usize::from(sender.is_blocking())]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_write_in_flight_is_acknowledged_and_all_that_have_ended_are_in_the_end() {
        let (mut numbers, mut rng, mut in_flight) = (Numbers::new(2), fastrand::Rng::with_seed(1), Vec::new());
        numbers.sender = Some(SenderId(2));
        let blocked = numbers.issue((GroupId(1), 0), true);
        for _ in 0..1_000 {
            // A group and its successor.
            let serial = numbers.issue((GroupId(1 + 2 * rng.u32(..2)), 0), false);
            in_flight.push(serial);
            assert!(in_flight.iter().all(|write| write.number() > serial.acknowledged()));
            for _ in 0..rng.usize(..3).min(in_flight.len()) {
                numbers.release(GroupId(1), in_flight.swap_remove(rng.usize(..in_flight.len())));
            }
        }
        in_flight.into_iter().for_each(|serial| numbers.release(GroupId(3), serial));
        assert_eq!(numbers.issue((GroupId(1), 0), false).acknowledged(), 1_000);
        assert!(numbers.issue((GroupId(1), 0), true).acknowledged() < blocked.number());
    }
}
