//! Sends large frames to peers in [fragments](quorate_client::wire::fragments), so that the frames of other partitions pass them.
//!
//! A large frame waits in the *lane* of its partition, and so do that partition's later frames. Few fragments are unacknowledged at
//! a time, so little is ahead of a small frame in the outbox, the kernel and the network together.
//!
//! # Invariants
//! - L1. The messages, requests and replies of one partition arrive in the order in which they were sent. That covers the
//!   successors of a split. Different partitions have no order, as they may use different connections.
//! - L2. Nothing overtakes a frame that is not in a lane. Refusals, read indexes, relayed changes, version vectors and published
//!   messages never are.
//!
//! # Bounds
//! A link holds its limit of output and two more frames. A low `node.resident_max` does not lower that limit, because lanes also
//! carry the log and replies, whose backpressure begins at fixed fractions of it. Large replies are also refused while the
//! lanes and the output together exceed the CPU's allowance for clients.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_client::wire::fragments::{Fragment, Part, RUNS_MAX, Reassembly};
use quorate_client::wire::{BodyLimits, DecodeError};
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::GroupId;
use quorate_engine::scheduler::Budget;
use quorate_engine::sync::pool::LargeBytes;

use crate::io::transport::{ConnId, Outbox, TransportSettings};

/// A frame with a longer tail is large. Appends of ordinary entries are not.
pub(crate) const SMALL_BYTES_MAX: usize = 256 << 10;
const FRAGMENT_BYTES: usize = 64 << 10;
/// The window between near nodes: 2 ms at 1 Gbit/s.
const WINDOW_BYTES_MIN: usize = 256 << 10;
/// It grows by what 1 Gbit/s sends in a round trip.
const WINDOW_BYTES_PER_MICROSECOND: usize = 125;
const WINDOW_BYTES_MAX: usize = 64 << 20;
const CREDIT_BYTES_MAX: usize = 1 << 20;

/// The lanes of one CPU's peer connections.
#[derive(Debug)]
pub(crate) struct Lanes {
    links: FlatMap<ConnId, Link>,
    /// Whether any link has something to send, and whether it may be able to.
    is_active: bool,
    is_due: bool,
    held_bytes_max: usize,
    /// Below the high-water mark, at which replication would stop.
    queued_bytes_max: usize,
}

#[derive(Debug, Default)]
struct Link {
    /// The first [`RUNS_MAX`] take turns. No other has begun a run.
    lanes: VecDeque<Lane>,
    turn: usize,
    held_bytes: usize,
    /// The longest run since it last held nothing.
    longest_bytes: usize,
    is_congested: bool,
    /// The marks of the last fragment that was sent and acknowledged. They count the bytes that were not paid with credit.
    sent: u32,
    acked: u32,
    /// Each byte that passes earns one, so small frames that fill the link leave half of it.
    credit_bytes: usize,
    /// How many bytes the connection had been given after the last flush.
    offset: Option<u64>,
    incoming: Reassembly,
    owed_ack: Option<u32>,
}

#[derive(Debug)]
struct Lane {
    partition: GroupId,
    runs: VecDeque<Run>,
    /// Of the first run.
    sent_bytes: usize,
}

/// Whole frames. The last may end in an entry that the log has lent.
#[derive(Debug, Default)]
pub(crate) struct Run {
    pub(crate) bytes: Vec<u8>,
    pub(crate) entry: Option<LargeBytes>,
}

impl Lanes {
    pub(crate) fn new(transport: &TransportSettings) -> Self {
        let (held_bytes_max, queued_bytes_max) = (transport.send_bytes_max, transport.send_high_bytes / 2);
        Self { links: FlatMap::new(), is_active: false, is_due: false, held_bytes_max, queued_bytes_max }
    }

    /// Queues frames with about `len` bytes, unless the link is full. Returns whether it did.
    pub(crate) fn try_push(
        &mut self,
        (conn, partition): (ConnId, GroupId),
        len: usize,
        encode: impl FnOnce(&mut Run),
    ) -> bool {
        let link = self.links.entry(conn).or_default();
        if link.excess_bytes() >= self.held_bytes_max {
            return false;
        }
        let index = link.lanes.iter().position(|lane| lane.partition == partition).unwrap_or_else(|| {
            link.lanes.push_back(Lane { partition, runs: VecDeque::new(), sent_bytes: 0 });
            link.lanes.len() - 1
        });
        let runs = &mut link.lanes[index].runs;
        // The first run may have announced its length.
        let is_joined =
            runs.len() > 1 && runs.back().is_some_and(|run| run.entry.is_none() && run.len() + len <= FRAGMENT_BYTES);
        let mut run = runs.pop_back_if(|_| is_joined).unwrap_or_default();
        let start = run.len();
        encode(&mut run);
        link.held_bytes += run.len() - start;
        link.longest_bytes = link.longest_bytes.max(run.len());
        runs.push_back(run);
        link.is_congested |= link.excess_bytes() > self.held_bytes_max / 2;
        (self.is_active, self.is_due) = (true, true);
        true
    }

    /// Takes a frame of a peer. Returns the run of frames that it completes.
    pub(crate) fn receive(
        &mut self,
        conn: ConnId,
        part: &Part<'_>,
        limits: &BodyLimits,
    ) -> Result<Option<Vec<u8>>, DecodeError> {
        let link = self.links.entry(conn).or_default();
        (self.is_active, self.is_due) = (true, true);
        match part {
            Part::Fragment(fragment) => {
                link.owed_ack = Some(fragment.mark);
                link.incoming.add(fragment, limits)
            }
            Part::Ack(mark) => {
                link.acked = *mark;
                Ok(None)
            }
        }
    }

    /// Moves acknowledgements, and the fragments that the windows allow, to the outbox. Returns the links that are no longer congested.
    pub(crate) fn flush(&mut self, outbox: &mut Outbox, budget: &mut Budget, round_trip: Duration) -> Vec<ConnId> {
        let micros = usize::try_from(round_trip.as_micros()).unwrap_or(usize::MAX);
        let in_transit = micros.saturating_mul(WINDOW_BYTES_PER_MICROSECOND).min(WINDOW_BYTES_MAX);
        let mut relieved = Vec::new();
        (self.is_active, self.is_due) = (false, false);
        for (&conn, link) in self.links.iter_mut() {
            if let Some(mark) = link.owed_ack
                && let Ok(buffer) = outbox.buffer(conn)
            {
                Part::Ack(mark).encode(buffer.as_vec());
                link.owed_ack = None;
            }
            let limits = (WINDOW_BYTES_MIN + in_transit, self.queued_bytes_max);
            self.is_due |= link.send((outbox, conn), budget, limits);
            self.is_active |= link.owed_ack.is_some() || !link.lanes.is_empty();
            if link.is_congested && link.excess_bytes() <= self.held_bytes_max / 4 {
                link.is_congested = false;
                relieved.push(conn);
            }
        }
        relieved
    }

    pub(crate) fn forget(&mut self, conn: ConnId) {
        self.links.remove(&conn);
    }

    /// `false` only if no frame waits, and no acknowledgement.
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.is_active
    }

    /// Whether to flush without waiting for input.
    #[inline]
    pub(crate) fn is_due(&self) -> bool {
        self.is_due
    }

    pub(crate) fn has_lane(&self, conn: ConnId, partition: GroupId) -> bool {
        self.links.get(&conn).is_some_and(|link| link.lanes.iter().any(|lane| lane.partition == partition))
    }

    /// Whether so much waits that replication must pause.
    pub(crate) fn is_congested(&self, conn: ConnId) -> bool {
        self.links.get(&conn).is_some_and(|link| link.is_congested)
    }

    /// Returns the bytes that wait, apart from the longest frame.
    pub(crate) fn excess_bytes(&self, conn: ConnId) -> usize {
        self.links.get(&conn).map_or(0, Link::excess_bytes)
    }

    /// As [`Lanes::excess_bytes`], for all links.
    pub(crate) fn excess_bytes_total(&self) -> usize {
        self.links.values().map(Link::excess_bytes).sum()
    }
}

impl Link {
    fn excess_bytes(&self) -> usize {
        self.held_bytes.saturating_sub(self.longest_bytes)
    }

    /// Sends fragments. Returns whether it was the budget that stopped it.
    fn send(
        &mut self,
        (outbox, conn): (&mut Outbox, ConnId),
        budget: &mut Budget,
        (window_bytes, queued_bytes_max): (usize, usize),
    ) -> bool {
        let offset = |outbox: &Outbox| outbox.sent_bytes(conn) + outbox.queued_bytes(conn) as u64;
        let passed = self.offset.map_or(0, |before| offset(outbox).saturating_sub(before));
        let passed = usize::try_from(passed).unwrap_or(usize::MAX);
        self.credit_bytes = self.credit_bytes.saturating_add(passed).min(CREDIT_BYTES_MAX);
        let (mut sent_bytes, mut is_spent) = (0, false);
        while !self.lanes.is_empty() && !is_spent {
            let in_flight = self.sent.wrapping_sub(self.acked) as usize;
            // With nothing in flight, no input would bring the next turn.
            let has_room = in_flight == 0 || (in_flight < window_bytes && outbox.queued_bytes(conn) < queued_bytes_max);
            if !has_room && self.credit_bytes < FRAGMENT_BYTES {
                break;
            }
            let Ok(buffer) = outbox.buffer(conn) else { break };
            let len = self.push_fragment(buffer.as_vec());
            sent_bytes += len;
            // One fragment a turn would not keep up with the requests that have spent the budget.
            is_spent = !budget.spend_bytes(len) && sent_bytes >= WINDOW_BYTES_MIN;
        }
        self.offset = (!self.lanes.is_empty()).then(|| offset(outbox));
        if self.lanes.is_empty() {
            (self.longest_bytes, self.credit_bytes) = (0, 0);
        }
        is_spent && !self.lanes.is_empty()
    }

    /// Appends a fragment of the lane whose turn it is. Returns its length.
    fn push_fragment(&mut self, out: &mut Vec<u8>) -> usize {
        self.turn = (self.turn + 1) % self.lanes.len().min(RUNS_MAX);
        let lane = &mut self.lanes[self.turn];
        let (run, mut copy) = (&lane.runs[0], Vec::new());
        let bytes = run.fragment(lane.sent_bytes, &mut copy);
        let len = bytes.len();
        match self.credit_bytes.checked_sub(len) {
            Some(left) => self.credit_bytes = left,
            None => self.sent = self.sent.wrapping_add(u32::try_from(len).expect("a fragment is short")),
        }
        let (partition, run_bytes) = (lane.partition, run.len() as u64);
        Part::Fragment(Fragment { partition, run_bytes, mark: self.sent, bytes }).encode(out);
        lane.sent_bytes += len;
        self.held_bytes -= len;
        if lane.sent_bytes == run.len() {
            lane.runs.pop_front();
            lane.sent_bytes = 0;
            let lane = self.lanes.remove(self.turn);
            self.lanes.extend(lane.filter(|lane| !lane.runs.is_empty()));
        }
        len
    }
}

impl Run {
    fn len(&self) -> usize {
        self.bytes.len() + self.entry.as_ref().map_or(0, LargeBytes::len_bytes)
    }

    /// Returns the fragment that begins at `start`, where the previous one has ended.
    fn fragment<'a>(&'a self, start: usize, copy: &'a mut Vec<u8>) -> &'a [u8] {
        match (&self.entry, start.checked_sub(self.bytes.len())) {
            (Some(entry), Some(offset)) => {
                copy.resize(FRAGMENT_BYTES.min(entry.len_bytes() - offset), 0);
                entry.copy_to(offset, copy);
                copy
            }
            _ => &self.bytes[start..self.bytes.len().min(start + FRAGMENT_BYTES)],
        }
    }
}

#[cfg(test)]
mod tests;
