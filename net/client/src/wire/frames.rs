//! Reassembles frames from a byte stream.
//!
//! Each connection owns a [`FrameReader`] and passes every received buffer to [`FrameReader::frames`]. Complete frames
//! are decoded in place. Only a partial frame at the end is copied, to be completed by later input.
//!
//! ```text
//!   delivered:  ┌ ─ ─ ─ ┬─────────┬─────────┬────── ┐      ┌ ──────┬─────────┬ ─ ─ ─
//!                rest   │ frame 2 │ frame 3 │ begin   ...    rest  │ frame 5 │
//!               └ ─ ─ ─ ┴─────────┴─────────┴────── ┘      └ ──────┴─────────┴ ─ ─ ─
//!   remainder:  frame 1                       └──── copied ───►└─ frame 4
//! ```
//!
//! # Invariants
//! - F1. Each frame is returned once, in stream order, however the stream is split.
//! - F2. Nothing is returned after an error.
//!
//! # Bounds
//! The remainder is shorter than one frame: a header plus the limit of its kind. Memory is allocated as bytes arrive,
//! and from the declared length only beyond [`REMAINDER_KEPT_BYTES`]. Capacity above that is released after use.

use quorate_engine::engine::Upcoming;
use quorate_engine::ids::{GroupId, LogIndex};

use super::decode::{Announced, announce};
use super::error::DecodeError;
use super::header::{APPEND_HEAD_BYTES, HEADER_BYTES, Header, access};
use super::peer::{ArchivedAckHead, ArchivedAppendHead};
use super::{BodyLimits, Frame, Kind, Stage};

/// Capacity that a reader keeps between frames, in bytes: enough that values up to this size cost no allocation.
pub const REMAINDER_KEPT_BYTES: usize = 256 << 10;

/// Reassembles and decodes the frames of one connection.
///
/// ```
/// use quorate_client::wire::{Body, BodyLimits, FrameReader, Stage, StatusRequest};
///
/// let mut bytes = Vec::new();
/// StatusRequest { number: 1 }.encode(&mut bytes);
/// StatusRequest { number: 2 }.encode(&mut bytes);
///
/// let mut reader = FrameReader::new(Stage::Client, BodyLimits::DEFAULT);
/// let mut seen = Vec::new();
/// for piece in bytes.chunks(50) {
///     let mut frames = reader.frames(piece);
///     while let Some(frame) = frames.next() {
///         if let Body::Status(status) = frame?.body {
///             seen.push(status.number);
///         }
///     }
/// }
/// assert_eq!(seen, [1, 2]);
/// # Ok::<(), quorate_client::wire::DecodeError>(())
/// ```
#[derive(Debug)]
pub struct FrameReader {
    stage: Stage,
    limits: BodyLimits,
    remainder: Vec<u8>,
    is_broken: bool,
    /// Whether bytes have arrived since [`FrameReader::release_if_unused`].
    is_used: bool,
}

impl FrameReader {
    /// Creates the reader of a new connection.
    #[must_use]
    pub const fn new(stage: Stage, limits: BodyLimits) -> Self {
        Self { stage, limits, remainder: Vec::new(), is_broken: false, is_used: false }
    }

    /// Returns what the other end may send.
    #[must_use]
    pub const fn stage(&self) -> Stage {
        self.stage
    }

    /// Changes what the other end may send, from the next frame on.
    pub fn enter(&mut self, stage: Stage) {
        self.stage = stage;
    }

    /// Iterates over the frames in `received`, the next bytes of the stream. Unconsumed bytes are buffered for the next
    /// call.
    pub fn frames<'r>(&'r mut self, received: &'r [u8]) -> Frames<'r> {
        self.is_used = true;
        Frames { reader: self, received, taken: 0 }
    }

    /// Frees its buffer if that is empty, and nothing has arrived since the last call.
    pub fn release_if_unused(&mut self) {
        if !core::mem::take(&mut self.is_used) && self.remainder.is_empty() {
            self.remainder = Vec::new();
        }
    }

    /// Returns how many bytes wait for the rest of their frame.
    #[must_use]
    pub fn remainder_bytes(&self) -> usize {
        self.remainder.len()
    }

    #[cfg(test)]
    pub(super) fn remainder_capacity(&self) -> usize {
        self.remainder.capacity()
    }
}

/// A lending iterator over received frames. Each frame must be dropped before the next is requested.
#[derive(Debug)]
pub struct Frames<'r> {
    reader: &'r mut FrameReader,
    received: &'r [u8],
    /// Bytes at the front of the remainder whose frames have been returned.
    taken: usize,
}

impl Frames<'_> {
    /// Returns the next whole frame.
    ///
    /// Cost: O(frame). Allocates only if a split frame outgrows the reassembly buffer.
    #[expect(clippy::should_implement_trait, reason = "the frame borrows the walk, which `Iterator` cannot say")]
    pub fn next(&mut self) -> Option<Result<Frame<'_>, DecodeError>> {
        if self.reader.is_broken {
            return None;
        }
        let whole = if self.taken < self.reader.remainder.len() {
            self.complete_remainder().map(|whole| whole.map(Place::Remainder))
        } else {
            self.complete_received().map(|whole| whole.map(Place::Received))
        };
        let frame = match whole {
            Ok(None) => return None,
            Ok(Some(Place::Remainder(whole))) => {
                let start = self.taken;
                self.taken += whole.frame_bytes();
                whole.open(&self.reader.remainder[start..self.taken])
            }
            Ok(Some(Place::Received(whole))) => {
                let (frame, rest) = self.received.split_at(whole.frame_bytes());
                self.received = rest;
                whole.open(frame)
            }
            Err(error) => Err(error),
        };
        self.reader.is_broken = frame.is_err();
        Some(frame)
    }

    /// Fills `upcoming` with what the next frames are likely to touch; returns how many frames it has looked at, and how many
    /// of them concern a group. Nothing is checked: this is a hint for prefetching.
    pub fn peek(&self, upcoming: &mut [Upcoming]) -> (usize, usize) {
        let mut rest = if self.taken < self.reader.remainder.len() { &[] } else { self.received };
        let (mut frames, mut len) = (0, 0);
        while len < upcoming.len()
            && let Some(header) = rest.first_chunk().and_then(Header::read)
            && let Some((frame, after)) = rest.split_at_checked(HEADER_BYTES + header.length as usize)
        {
            if let Some(hint) = hint_of(&header, &frame[HEADER_BYTES..]) {
                upcoming[len] = hint;
                len += 1;
            }
            (frames, rest) = (frames + 1, after);
        }
        (frames, len)
    }

    /// Changes the stage during iteration, since the handshake and later frames may arrive together.
    pub fn enter(&mut self, stage: Stage) {
        self.reader.enter(stage);
    }
}

/// Buffers the bytes that were not returned as frames.
impl Drop for Frames<'_> {
    fn drop(&mut self) {
        let remainder = &mut self.reader.remainder;
        if self.reader.is_broken {
            *remainder = Vec::new();
            return;
        }
        remainder.drain(..self.taken);
        remainder.extend_from_slice(self.received);
        if remainder.capacity() > REMAINDER_KEPT_BYTES && remainder.len() <= REMAINDER_KEPT_BYTES {
            remainder.shrink_to(REMAINDER_KEPT_BYTES);
        }
    }
}

impl Frames<'_> {
    /// Tops the remainder up from what was received until the frame at its front is whole; `None` if it cannot be yet.
    fn complete_remainder(&mut self) -> Result<Option<Announced>, DecodeError> {
        let FrameReader { stage, limits, remainder, .. } = &mut *self.reader;
        loop {
            let pending = &remainder[self.taken..];
            let needed = match announce(pending, *stage, limits) {
                Ok(announced) if pending.len() >= announced.frame_bytes() => return Ok(Some(announced)),
                Ok(announced) => announced.frame_bytes(),
                Err(DecodeError::Truncated { .. }) => HEADER_BYTES,
                Err(error) => return Err(error),
            };
            let missing = needed - pending.len();
            let (more, rest) = self.received.split_at(missing.min(self.received.len()));
            if more.is_empty() {
                return Ok(None);
            }
            if remainder.len() > REMAINDER_KEPT_BYTES {
                // Each doubling would copy all that has arrived.
                remainder.reserve_exact(missing);
            }
            remainder.extend_from_slice(more);
            self.received = rest;
        }
    }

    /// Looks at the frame at the front of what was received; `None` if it is not whole.
    fn complete_received(&self) -> Result<Option<Announced>, DecodeError> {
        match announce(self.received, self.reader.stage, &self.reader.limits) {
            Ok(announced) if self.received.len() >= announced.frame_bytes() => Ok(Some(announced)),
            Ok(_) | Err(DecodeError::Truncated { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

#[inline]
fn hint_of(header: &Header, body: &[u8]) -> Option<Upcoming> {
    let group = GroupId(header.group);
    if header.kind == Kind::Append as u16 {
        let head = access::<ArchivedAppendHead>(body.get(..APPEND_HEAD_BYTES)?)?;
        Some(Upcoming::append(group, LogIndex(head.commit.to_native())))
    } else if header.kind == Kind::Ack as u16 {
        Some(Upcoming::ack(group, LogIndex(access::<ArchivedAckHead>(body)?.matched.to_native())))
    } else {
        (header.kind == Kind::Request as u16).then(|| Upcoming::append(group, LogIndex(0)))
    }
}

/// A whole frame, and where it lies.
enum Place {
    Remainder(Announced),
    Received(Announced),
}
