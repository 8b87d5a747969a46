//! Bounds the requests that wait in the output of each peer connection.
//!
//! Replies and the log share that output and have their own limits, so they do not count. Nor does a request that finds the
//! connection below its high-water mark, which keeps the bookkeeping off the common path.
//!
//! Requests in [lanes](super::lanes) do not count either. The large ones are bounded by the node's input pool.
//!
//! # Bounds
//! A connection holds requests up to its high-water mark, the limit and one more request.

use std::collections::VecDeque;

use quorate_engine::flat::FlatMap;

use crate::io::transport::{ConnId, Outbox, TransportSettings};

/// Dividing leaves room for a long pipeline.
const BYTES_MIN: usize = 4 << 20;
/// Requests are counted together up to this size, until the last of them is sent.
const SPAN_BYTES: usize = 64 << 10;

/// The unsent requests of one CPU's peer connections.
#[derive(Debug)]
pub(crate) struct Forwarding {
    unsent: FlatMap<ConnId, Unsent>,
    high_water: usize,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct Unsent {
    /// Bytes of requests, each with the offset in the connection's output at which they end.
    spans: VecDeque<(usize, u64)>,
    bytes: usize,
}

impl Forwarding {
    /// The limit is that of a connection's output, divided by `divisor`.
    pub(crate) fn new(transport: &TransportSettings, divisor: usize) -> Self {
        let bytes_max = (transport.send_bytes_max / divisor).max(BYTES_MIN);
        Self { unsent: FlatMap::new(), high_water: transport.send_high_bytes, bytes_max }
    }

    /// Appends a request to a connection's output if there is room. Returns whether there was.
    #[inline]
    pub(crate) fn try_send(&mut self, outbox: &mut Outbox, conn: ConnId, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        if let Ok(buffer) = outbox.buffer_within(conn, self.high_water) {
            encode(buffer.as_vec());
            return true;
        }
        self.try_send_counted(outbox, conn, encode)
    }

    pub(crate) fn forget(&mut self, conn: ConnId) {
        self.unsent.remove(&conn);
    }

    #[cold]
    fn try_send_counted(&mut self, outbox: &mut Outbox, conn: ConnId, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        let (sent, queued) = (outbox.sent_bytes(conn), outbox.queued_bytes(conn));
        let Ok(buffer) = outbox.buffer(conn) else { return false };
        let unsent = self.unsent.entry(conn).or_default();
        unsent.release(sent);
        if unsent.bytes >= self.bytes_max {
            return false;
        }
        let out = buffer.as_vec();
        let start = out.len();
        encode(out);
        let bytes = out.len() - start;
        unsent.record(bytes, sent + (queued + bytes) as u64);
        true
    }
}

impl Unsent {
    fn record(&mut self, bytes: usize, end: u64) {
        let joined = self.spans.pop_back_if(|span| span.0 < SPAN_BYTES).map_or(0, |span| span.0);
        self.spans.push_back((joined + bytes, end));
        self.bytes += bytes;
    }

    fn release(&mut self, sent_bytes: u64) {
        while let Some((bytes, _)) = self.spans.pop_front_if(|span| span.1 <= sent_bytes) {
            self.bytes -= bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::transport::Address;

    /// Returns how many bytes of requests a stalled peer's connection takes behind `reply_bytes`.
    fn accepted_bytes(divisor: usize, reply_bytes: usize) -> usize {
        let settings = TransportSettings::default();
        let (mut forwarding, mut outbox) = (Forwarding::new(&settings, divisor), Outbox::new(&settings));
        let conn = outbox.connect(Address::Tcp("127.0.0.1:1".parse().unwrap())).unwrap();
        outbox.send(conn, &vec![0; reply_bytes]).unwrap();
        while forwarding.try_send(&mut outbox, conn, |out| out.extend_from_slice(&[0; 4096])) {}
        assert!(outbox.buffer(conn).is_ok(), "the log has room");
        outbox.queued_bytes(conn) - reply_bytes
    }

    #[test]
    fn requests_for_a_stalled_peer_stop_at_their_share_and_leave_room_for_the_log() {
        assert_eq!([2, 8, 100].map(|divisor| accepted_bytes(divisor, 0)), [17 << 20, 5 << 20, 5 << 20]);
    }

    #[test]
    fn replies_take_none_of_that_share() {
        assert_eq!([4 << 20, 16 << 20].map(|reply_bytes| accepted_bytes(8, reply_bytes)), [4 << 20; 2]);
    }

    #[test]
    fn requests_stop_counting_once_they_are_sent() {
        let mut unsent = Unsent::default();
        for (bytes, end) in [(SPAN_BYTES, 1_000_000), (10, 2_000_000), (20, 3_000_000)] {
            unsent.record(bytes, end);
        }
        let left = [999_999, 1_000_000, 2_000_000, 3_000_000].map(|sent_bytes| {
            unsent.release(sent_bytes);
            unsent.bytes
        });
        assert_eq!(left, [SPAN_BYTES + 30, 30, 30, 0]);
    }
}
