//! Replaces peer connections whose packets are dropped.
//!
//! Only an end that sends can notice, and idle connections carry nothing. So a node counts its drops in its beacons, and the others
//! then send a probe on each connection. It is answered with a reset or not at all if that connection is the one.
//!
//! A link whose drops recur counts as cut. A handshake is too small to meet a wrong MTU, so a connection that follows a drop is tested
//! with full-sized packets.

use std::time::Duration;

use quorate_engine::time::Instant;

use super::Peers;
use crate::cpu::connections::Connections;
use crate::cpu::env::Env;
use crate::cpu::frames;
use crate::io::transport::{AnyTransport, Close, Watchdog};

/// A little more than the watchdog's interval, so that a CPU seldom wakes only for a review.
const REVIEW_WITHIN: Duration = Duration::from_millis(120);
/// More than a jumbo frame.
const TEST_BYTES: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct Drops {
    watchdog: Watchdog,
    /// How many drops of other nodes have been followed up.
    remote_drops: u64,
    wake_at: Option<Instant>,
}

impl Drops {
    #[inline]
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.watchdog.is_due(now)
    }

    pub(crate) fn wake_at(&self) -> Option<Instant> {
        self.wake_at
    }

    #[cold]
    pub(crate) fn review(&mut self, env: &Env, conns: &mut Connections, peers: &mut Peers, transport: &AnyTransport) {
        self.wake_at = Some(env.now.saturating_add(REVIEW_WITHIN));
        let network = &env.shared.network;
        let sockets = peers.conns().chain(peers.dialling()).filter_map(|conn| Some((conn, transport.socket(conn)?)));
        let dropped = self.watchdog.review(env.now, network.longest_round_trip(), sockets);
        for conn in dropped {
            if peers.conns().any(|established| established == conn) {
                network.record_own_drop();
            }
            if let Some(node) = peers.on_dropped(conn) {
                network.record_unanswered(node);
            }
            conns.outbox.close(conn, Close::Now);
        }
        for conn in peers.take_untested() {
            // A full buffer is a test too.
            _ = conns.try_send(conn, encode_test);
        }
        let remote_drops = network.remote_drops();
        if std::mem::replace(&mut self.remote_drops, remote_drops) != remote_drops {
            for conn in peers.conns() {
                // A full buffer makes TCP send anyway.
                _ = conns.try_send(conn, frames::encode_probe);
            }
        }
    }
}

fn encode_test(out: &mut Vec<u8>) {
    let end = out.len() + TEST_BYTES;
    while out.len() < end {
        frames::encode_probe(out);
    }
}
