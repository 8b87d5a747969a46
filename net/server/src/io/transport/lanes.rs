//! Decides in which order a turn delivers its input, and when it stops.
//!
//! Input waits in one of three [`Lane`]s, so that a short request never queues behind a deep pipeline or a crowd of new
//! connections. Each lane has a small share of every turn, and gets more while the [handler has time](Handler::has_time).
//!
//! # Bounds
//! A turn delivers [`PREFERRED_BYTES`] from preferred connections and [`TURN_BYTES`] from the others, or [`LIGHT_TURN_BYTES`].
//! It exceeds a limit by one read at most.

use super::Handler;
use super::settings::{PREFERRED_BYTES, TURN_BYTES};

/// A read of this length is a pipeline or a large value.
pub(crate) const BULK_BYTES_MIN: usize = 2 << 10;
/// The most turns in a row in which a handler [postpones bulk input](Handler::postpones_bulk). A request causes several messages
/// between nodes, and work must finish faster than it is admitted.
pub(crate) const BULK_WAITS_MAX: u8 = 7;
/// Bounds the accepts of a handler whose time never ends.
pub(super) const ACCEPT_BATCH_LEN: usize = 64;
/// The limit of a [light](Handler::is_turn_light) turn.
const LIGHT_TURN_BYTES: u64 = 4 * TURN_BYTES;
/// What each lane gets without time, in bytes. An event counts as [`EVENT_BYTES`] more.
const SHARES: [u64; 3] = [16 << 10, 8 << 10, 1];
const EVENT_BYTES: u64 = 1 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    /// Other nodes.
    Preferred,
    /// Short input. The end of a stream belongs here too, or a later request could still serve a client that has left.
    Prompt,
    /// Long input, new connections and their handshakes.
    Bulk,
}

/// What the current turn has delivered from each lane.
#[derive(Debug, Default)]
pub(super) struct Quota {
    events: [u64; 3],
    bytes: [u64; 3],
    is_bulk_refused: bool,
    /// The turns in a row that have refused all bulk input.
    bulk_waits: u8,
}

impl Quota {
    pub(super) fn begin_turn(&mut self) {
        let has_waited = self.is_bulk_refused && self.events[Lane::Bulk as usize] == 0;
        *self = Self { bulk_waits: if has_waited { self.bulk_waits.saturating_add(1) } else { 0 }, ..Self::default() };
    }

    /// Returns the lanes in this turn's order. Bulk input that is overdue goes first, because the others may leave it no time.
    pub(super) fn order(&self) -> [Lane; 3] {
        if self.bulk_waits < BULK_WAITS_MAX {
            [Lane::Preferred, Lane::Prompt, Lane::Bulk]
        } else {
            [Lane::Bulk, Lane::Preferred, Lane::Prompt]
        }
    }

    /// Whether the turn delivers another event of `lane`. If so, [`Quota::record`] must follow.
    #[inline]
    pub(super) fn admits(&mut self, lane: Lane, handler: &mut impl Handler) -> bool {
        if lane == Lane::Bulk && handler.postpones_bulk() {
            self.is_bulk_refused = true;
            return false;
        }
        let at = lane as usize;
        self.bytes[at] + self.events[at] * EVENT_BYTES < SHARES[at]
            || (self.has_room(lane, handler) && handler.has_time())
    }

    #[inline]
    pub(super) fn record(&mut self, lane: Lane, bytes: u64) {
        self.events[lane as usize] += 1;
        self.bytes[lane as usize] += bytes;
    }

    /// Whether the turn has delivered nothing.
    pub(super) fn is_unused(&self) -> bool {
        self.events == [0; 3]
    }

    fn has_room(&self, lane: Lane, handler: &impl Handler) -> bool {
        let [preferred, prompt, bulk] = self.bytes;
        match lane {
            Lane::Preferred => preferred < PREFERRED_BYTES,
            Lane::Prompt | Lane::Bulk => {
                prompt + bulk < if handler.is_turn_light() { LIGHT_TURN_BYTES } else { TURN_BYTES }
            }
        }
    }
}
