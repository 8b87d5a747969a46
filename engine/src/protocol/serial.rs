//! The serial of a write: who has sent it, and under which number. It travels in the head of the request and ends its log entry.
//!
//! ```text
//!  word 0   kind (2 bits) | window, high 12 bits | sender (48 bits)
//!  word 1   window, low 10 bits | number (52 bits)
//! ```
//!
//! Both words are below 2^62, so they fit the fields of a request that only reads use. The *window* is the distance to the number
//! through which the sender needs no receipt any more; 0 says nothing. In an inquiry, a window of 1 asks the leader to wait.
//!
//! A forwarded write may name its client's connection. It then travels with kind 0, and with a *tag* in
//! the high 12 bits of its number, if those are free. The tag is not logged.
//!
//! # Source
//! Lee and others, "Implementing linearizability at large scale and low latency", SOSP 2015 (RIFL).

use core::num::NonZeroU32;

use crate::base::ids::{Epoch, NodeId};

/// What a serial adds to an entry.
pub(crate) const SERIAL_BYTES: usize = 16;

const SENDER_BITS: u32 = 48;
const NUMBER_BITS: u32 = 52;
const KIND_AT: u32 = 60;
const WINDOW_LOW_BITS: u32 = 10;
const WINDOW_BITS: u32 = 22;
const TAG_BITS: u32 = 12;
const TAG_AT: u32 = NUMBER_BITS - TAG_BITS;

/// Names one attempt of a write among those of its partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Serial {
    words: [u64; 2],
    /// The low bits of the epoch whose leader it was sent to. Not logged. A whole word, because copies read one, and a
    /// load that is wider than the last store stalls. The high half holds the tag, or 0.
    epoch: u64,
}

/// A client's connection. Two connections of one node may be equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Client {
    node: u64,
    tag: u64,
}

/// What a request with a serial asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Execute it and keep a receipt.
    Write = 1,
    /// Do not execute it, but tell whether the write with this number was executed. It never is afterwards.
    Inquiry = 2,
    /// Execute it, and drop the receipt of the write with this number, which it reverts.
    Undo = 3,
}

/// One process of a node. Its blocking writes count as another sender, so that they do not hold up the window of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SenderId(pub(crate) u64);

impl SenderId {
    /// A process that resumes keeps its incarnation but not its numbers, so the time of its start tells it from the last one.
    pub(crate) fn new(node: NodeId, wall_clock_ns: u64) -> Self {
        Self(u64::from(node.0) << 32 | low_bits(wall_clock_ns / 1_000, 31) << 1)
    }

    pub(crate) fn blocking(self) -> Self {
        Self(self.0 | 1)
    }

    pub(crate) fn is_blocking(self) -> bool {
        self.0 & 1 == 1
    }

    pub(crate) fn node(self) -> NodeId {
        NodeId(u16::try_from(self.0 >> 32).unwrap_or(u16::MAX))
    }

    pub(crate) fn is_on(self, node: NodeId) -> bool {
        self.0 >> 32 == u64::from(node.0)
    }
}

impl Serial {
    /// That of a request without one.
    pub const NONE: Self = Self { words: [0; 2], epoch: 0 };

    /// Names a write. Its sender needs no receipts through `acknowledged`, which is below `number`.
    #[inline]
    pub(crate) fn new(sender: SenderId, (number, acknowledged): (u64, u64), epoch: u32) -> Self {
        let window = Some(number - acknowledged).filter(|window| window >> WINDOW_BITS == 0).unwrap_or(0);
        let first = (Purpose::Write as u64) << KIND_AT | (window >> WINDOW_LOW_BITS) << SENDER_BITS | sender.0;
        Self { words: [first, low_bits(window, WINDOW_LOW_BITS) << NUMBER_BITS | number], epoch: epoch.into() }
    }

    /// Reads what [`Serial::to_parts`] has returned. Any input is valid.
    #[inline]
    #[must_use]
    pub fn from_parts(words: [u64; 2], epoch: u32) -> Self {
        let [first, second] = words.map(|word| low_bits(word, KIND_AT + 2));
        let tag = low_bits(second >> TAG_AT, TAG_BITS);
        if first >> KIND_AT != 0 || first == 0 || tag == 0 {
            return Self { words: [first, second], epoch: epoch.into() };
        }
        let words = [(Purpose::Write as u64) << KIND_AT | first, second ^ (tag << TAG_AT)];
        Self { words, epoch: tag << u32::BITS | u64::from(epoch) }
    }

    /// Returns two words below 2^62, of which the first is not 0, and the low bits of an epoch; `None` for [`Serial::NONE`].
    #[inline]
    #[must_use]
    pub fn to_parts(self) -> Option<([u64; 2], u32)> {
        let words = match self.client() {
            Some(Client { tag, .. }) if self.number() >> TAG_AT == 0 => {
                [low_bits(self.words[0], KIND_AT), self.words[1] | tag << TAG_AT]
            }
            Some(_) | None => self.words,
        };
        self.purpose().map(|_| (words, short_epoch(Epoch(self.epoch))))
    }

    /// Names the connection of a write among those of its node.
    pub(crate) fn with_connection(self, connection: Option<NonZeroU32>) -> Self {
        let Some(connection) = connection.filter(|_| self.is_some()) else { return self };
        let tag = 1 + u64::from(connection.get()) % ((1 << TAG_BITS) - 1);
        Self { epoch: tag << u32::BITS | low_bits(self.epoch, u32::BITS), ..self }
    }

    /// Returns the client of a write; `None` if it may be any.
    #[inline]
    pub(crate) fn client(self) -> Option<Client> {
        let tag = self.epoch >> u32::BITS;
        (tag != 0 && self.purpose() == Some(Purpose::Write)).then(|| Client { node: self.sender().0 >> 32, tag })
    }

    #[inline]
    pub(crate) fn from_bytes(bytes: &[u8; SERIAL_BYTES]) -> Self {
        let (words, _) = bytes.as_chunks::<8>();
        Self { words: [words[0], words[1]].map(|word| low_bits(u64::from_le_bytes(word), KIND_AT + 2)), epoch: 0 }
    }

    #[inline]
    pub(crate) fn to_bytes(self) -> [u8; SERIAL_BYTES] {
        (u128::from(self.words[0]) | u128::from(self.words[1]) << 64).to_le_bytes()
    }

    /// Returns `None` if the request has no serial.
    #[inline]
    pub(crate) fn purpose(self) -> Option<Purpose> {
        match self.words[0] >> KIND_AT {
            0 => None,
            1 => Some(Purpose::Write),
            2 => Some(Purpose::Inquiry),
            _ => Some(Purpose::Undo),
        }
    }

    #[inline]
    pub(crate) fn is_some(self) -> bool {
        self.purpose().is_some()
    }

    #[inline]
    pub(crate) fn is_inquiry(self) -> bool {
        self.purpose() == Some(Purpose::Inquiry)
    }

    /// Returns the same number for another purpose. No serial stays none.
    pub(crate) fn with_purpose(self, purpose: Purpose) -> Self {
        let first = (purpose as u64) << KIND_AT | low_bits(self.words[0], KIND_AT);
        if self.is_some() { Self { words: [first, self.words[1]], ..self } } else { self }
    }

    /// Returns the serial of an inquiry about this write. If it `waits`, the leader holds the verdict as it would the write's reply.
    pub(crate) fn inquiry(self, waits: bool) -> Self {
        let first = (Purpose::Inquiry as u64) << KIND_AT | self.sender().0;
        Self { words: [first, u64::from(waits) << NUMBER_BITS | self.number()], ..self }
    }

    /// Whether it is an inquiry that is answered as soon as it commits.
    #[inline]
    pub(crate) fn is_prompt_inquiry(self) -> bool {
        self.is_inquiry() && self.words[1] >> NUMBER_BITS == 0
    }

    #[inline]
    pub(crate) fn sender(self) -> SenderId {
        SenderId(low_bits(self.words[0], SENDER_BITS))
    }

    #[inline]
    pub(crate) fn number(self) -> u64 {
        low_bits(self.words[1], NUMBER_BITS)
    }

    /// Returns a number through which the sender needs no receipts.
    #[inline]
    pub(crate) fn acknowledged(self) -> u64 {
        let high = low_bits(self.words[0], KIND_AT) >> SENDER_BITS;
        let window = high << WINDOW_LOW_BITS | self.words[1] >> NUMBER_BITS;
        if window == 0 { 0 } else { self.number().saturating_sub(window) }
    }

    /// Whether it was sent to the leader of an epoch in `first..=last`.
    #[inline]
    pub(crate) fn is_from(self, first: Epoch, last: Epoch) -> bool {
        short_epoch(Epoch(self.epoch)).wrapping_sub(short_epoch(first))
            <= short_epoch(last).wrapping_sub(short_epoch(first))
    }
}

/// Returns the bits of an epoch that a serial holds.
#[inline]
pub(crate) fn short_epoch(epoch: Epoch) -> u32 {
    u32::try_from(low_bits(epoch.0, u32::BITS)).expect("masked")
}

#[inline]
const fn low_bits(word: u64, count: u32) -> u64 {
    word & ((1 << count) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_serial_keeps_its_fields_and_says_nothing_of_a_window_that_is_too_wide() {
        let (sender, number) = (SenderId::new(NodeId(u16::MAX), u64::MAX).blocking(), (1 << NUMBER_BITS) - 1);
        let widest = (1 << WINDOW_BITS) - 1;
        for (window, acknowledged) in
            [(1, number - 1), (1 << 10, number - 1024), (widest, number - widest), (widest + 1, 0)]
        {
            let serial = Serial::new(sender, (number, number - window), 7).with_purpose(Purpose::Undo);
            let (words, epoch) = serial.to_parts().unwrap();
            assert!(words.iter().all(|word| word >> 62 == 0));
            assert_eq!(Serial::from_parts(words, epoch), serial);
            let logged = Serial::from_bytes(&serial.to_bytes());
            assert_eq!((logged.sender(), logged.number(), logged.acknowledged()), (sender, number, acknowledged));
            assert_eq!(logged.purpose(), Some(Purpose::Undo));
        }
        assert_eq!(Serial::NONE.with_purpose(Purpose::Inquiry).to_parts(), None);
    }

    #[test]
    fn the_connection_travels_if_the_number_leaves_room_and_is_not_logged() {
        for (number, has_room) in [(1, true), ((1 << TAG_AT) - 1, true), (1 << TAG_AT, false)] {
            let plain = Serial::new(SenderId::new(NodeId(1), 0), (number, 0), u32::MAX);
            let tagged = plain.with_connection(NonZeroU32::new(4094));
            let (words, epoch) = tagged.to_parts().unwrap();
            assert_eq!(Serial::from_parts(words, epoch), if has_room { tagged } else { plain });
            assert_eq!(tagged.to_bytes(), plain.to_bytes());
            assert!(tagged.client().is_some() && tagged.inquiry(false).client().is_none());
        }
    }

    #[test]
    fn epochs_are_compared_across_the_wrap_of_their_low_bits() {
        let (first, last) = (Epoch((1 << 32) - 1), Epoch((1 << 32) + 1));
        let is_within = |epoch| Serial::new(SenderId(0), (1, 0), short_epoch(Epoch(epoch))).is_from(first, last);
        assert_eq!([first.0 - 1, first.0, last.0, last.0 + 1].map(is_within), [false, true, true, false]);
    }
}
