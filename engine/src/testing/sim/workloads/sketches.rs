//! The part of the [workers'](super::workers) workload that writes a bitmap and a HyperLogLog.
//!
//! Write `n` sets bit `n` or adds element `n`. No write may be applied twice, and at the end each acknowledged one must show.
//! Both strings stay short, because some plans copy a few bytes at a time. The other plans also write a bitmap that is long
//! enough to be digested in blocks.

use fastrand::Rng;

use crate::util::flat::FlatSet;

pub(in crate::testing::sim) const WRITTEN: &str = "a bitmap or HyperLogLog was written";
/// Ends the names of the HyperLogLogs.
pub(super) const SUFFIX: &str = "sketch";

const BIT_COUNT: u32 = 2048;
const LONG_BIT_LAST: u32 = 8 * 4096 - 1;
/// The numbers below it have a register each, so their count is exact.
const ELEMENT_COUNT: u32 = 100;

#[derive(Debug, Default)]
pub(super) struct Sketches {
    has_long: bool,
    bits_sent: u32,
    elements_sent: u32,
    /// What was acknowledged.
    bits: FlatSet<u32>,
    elements: FlatSet<u32>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Write {
    Bit(u32),
    Element(u32),
}

impl Sketches {
    pub(super) fn new(chunk_bytes: usize) -> Self {
        Self { has_long: chunk_bytes >= 256, ..Self::default() }
    }

    /// Returns the same workload for new keys.
    pub(super) fn renewed(&self) -> Self {
        Self { has_long: self.has_long, ..Self::default() }
    }

    /// Returns a command, and its write if the reply is judged.
    pub(super) fn draw(&mut self, rng: &mut Rng) -> (String, Option<Write>) {
        match rng.u8(..8) {
            0..3 => {
                let number = self.bits_sent;
                self.bits_sent += 1;
                (format!("setbit {{q}}bits {} 1", number % BIT_COUNT), Some(Write::Bit(number)))
            }
            3..6 => {
                let number = self.elements_sent;
                self.elements_sent += 1;
                (format!("pfadd {{q}}sketch {}", number % ELEMENT_COUNT), Some(Write::Element(number)))
            }
            6 | 7 if self.has_long && rng.bool() => {
                let offset = LONG_BIT_LAST - if rng.bool() { rng.u32(..8) } else { rng.u32(..LONG_BIT_LAST) };
                (format!("setbit {{q}}long {offset} 1"), None)
            }
            6 => ("bitop xor {q}flipped {q}flipped {q}bits".to_owned(), None),
            _ => ("pfmerge {q}merged-sketch {q}sketch".to_owned(), None),
        }
    }

    /// Judges the reply to a write. A later write of the same bit or element may have overtaken it.
    pub(super) fn record(&mut self, write: Write, reply: i64) {
        match write {
            Write::Bit(number) => {
                assert!(reply == 0 || self.bits_sent > BIT_COUNT, "bit {number} was set twice");
                self.bits.insert(number % BIT_COUNT);
            }
            Write::Element(number) => {
                assert!(reply == 1 || self.elements_sent > ELEMENT_COUNT, "element {number} was added twice");
                self.elements.insert(number % ELEMENT_COUNT);
            }
        }
    }

    /// Checks the final state. `read` runs a command that answers a number.
    pub(super) fn check(&self, read: impl Fn(&str) -> i64) {
        for bit in &self.bits {
            assert_eq!(read(&format!("getbit {{q}}bits {bit}")), 1, "bit {bit} is lost");
        }
        assert!(read("bitcount {q}bits") <= i64::from(self.bits_sent), "a bit is set that no client has sent");
        let count = u32::try_from(read("pfcount {q}sketch")).expect("a small count");
        assert!(count as usize >= self.elements.len(), "only {count} of {:?} are counted", self.elements);
        assert!(count <= self.elements_sent, "{count} of {} elements are counted", self.elements_sent);
        assert_eq!(read("pfcount {q}sketch {q}merged-sketch"), i64::from(count), "a merge has added an element");
    }
}
