//! The log of one replica, small enough to copy.

use std::fmt;

/// The number of a configuration of one group. The first is 1.
pub(crate) type Epoch = u8;

/// At most eight entries, one in each byte from the lowest. The first has index 1.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Log(u64);

/// The stamp is in the high half of an entry's byte. The low half is the number of a write, or this.
const VIEW: u8 = 0xf;

impl Log {
    pub(crate) fn push_write(&mut self, stamp: Epoch, write: u8) {
        assert!(self.last() < 8 && stamp < 16, "the size is too large for a log: {self:?}");
        self.0 |= u64::from(stamp << 4 | write) << (8 * self.last());
    }

    pub(crate) fn push_view(&mut self, stamp: Epoch) {
        self.push_write(stamp, VIEW);
    }

    /// Takes the entries of `other`. Truncates only where a stamp differs.
    pub(crate) fn extend(&mut self, other: Self) {
        let shared = self.shared_with(other);
        if shared < other.last() {
            *self = Self(self.through(shared).0 | (other.0 ^ other.through(shared).0));
        }
    }

    pub(crate) fn through(self, index: u8) -> Self {
        Self(self.0 & u64::MAX.unbounded_shr(64 - 8 * u32::from(index)))
    }

    pub(crate) fn last(self) -> u8 {
        u8::try_from(8 - self.0.leading_zeros() / 8).expect("at most 8")
    }

    /// Returns what a takeover compares.
    pub(crate) fn tail(self) -> (Epoch, u8) {
        (self.entries().last().map_or(0, |entry| entry >> 4), self.last())
    }

    /// Returns the index through which both logs have the same stamps.
    pub(crate) fn shared_with(self, other: Self) -> u8 {
        let equal = ((self.0 ^ other.0) & 0xf0f0_f0f0_f0f0_f0f0).trailing_zeros() / 8;
        u8::try_from(equal).expect("at most 8").min(self.last())
    }

    pub(crate) fn starts_with(self, prefix: Self) -> bool {
        self.through(prefix.last()) == prefix
    }

    pub(crate) fn index_of(self, write: u8) -> Option<u8> {
        (1..).zip(self.entries()).find(|(_, entry)| entry & 0xf == write).map(|(index, _)| index)
    }

    pub(crate) fn has(self, write: u8) -> bool {
        self.index_of(write).is_some()
    }

    fn entries(self) -> impl Iterator<Item = u8> {
        self.0.to_le_bytes().into_iter().take_while(|entry| *entry != 0)
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |entry: u8| match entry & 0xf {
            VIEW => format!("VIEW@{}", entry >> 4),
            write => format!("w{write}@{}", entry >> 4),
        };
        write!(f, "[{}]", self.entries().map(name).collect::<Vec<_>>().join(" "))
    }
}
