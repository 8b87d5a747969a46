//! Counts error replies by code, for `INFO errorstats`.
//!
//! An encoder for a client counts on its thread, so that other replies carry no counter around. The node collects from there.
//!
//! # Bounds
//! Scripts choose their own codes, so only the first `CODES_MAX` are listed. The total includes the others. Nothing allocates.

use std::cell::RefCell;
use std::ops::ControlFlow;

const CODES_MAX: usize = 128;
const CODE_BYTES_MAX: usize = 31;

thread_local! {
    static OF_THREAD: RefCell<ErrorCounts> = const { RefCell::new(ErrorCounts::EMPTY) };
}

#[derive(Debug)]
pub struct ErrorCounts {
    total: u64,
    /// The unused rows come last, and have a count of 0.
    rows: [(Code, u64); CODES_MAX],
}

impl ErrorCounts {
    pub const EMPTY: Self = Self { total: 0, rows: [(Code::EMPTY, 0); CODES_MAX] };

    /// Hands over what this thread has counted since the last call, if anything.
    pub fn drain_thread(take: impl FnOnce(&Self)) {
        OF_THREAD.with_borrow_mut(|counts| {
            if counts.total > 0 {
                take(counts);
                *counts = Self::EMPTY;
            }
        });
    }

    pub fn merge(&mut self, other: &Self) {
        self.total += other.total;
        other.used_rows().for_each(|(code, count)| self.add(*code, *count));
    }

    pub fn total(&self) -> u64 {
        self.total
    }

    pub fn by_code(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.used_rows().map(|(code, count)| (code.as_bytes(), *count))
    }

    fn used_rows(&self) -> impl Iterator<Item = &(Code, u64)> {
        self.rows.iter().take_while(|(_, count)| *count > 0)
    }

    fn add(&mut self, code: Code, count: u64) {
        if let Some(row) = self.rows.iter_mut().find(|row| row.1 == 0 || row.0.as_bytes() == code.as_bytes()) {
            *row = (code, row.1 + count);
        }
    }
}

/// Counts the error that `parts` make up.
#[cold]
pub(crate) fn record_parts(parts: &[&[u8]]) {
    let mut code = Code::EMPTY;
    let _ = parts.iter().try_for_each(|part| code.push(part));
    record(code);
}

fn record(code: Code) {
    OF_THREAD.with_borrow_mut(|counts| {
        counts.total += 1;
        counts.add(code, 1);
    });
}

/// The first word of an error. Any that is not a short word in upper case counts as `ERR`, so none can break a line of `INFO`.
#[derive(Clone, Copy, Debug)]
struct Code {
    bytes: [u8; CODE_BYTES_MAX],
    len: u8,
}

impl Code {
    const EMPTY: Self = Self { bytes: [0; CODE_BYTES_MAX], len: 0 };

    /// Takes the next part of the text. Breaks once it needs no more.
    fn push(&mut self, part: &[u8]) -> ControlFlow<()> {
        for &byte in part {
            match (byte, self.bytes.get_mut(usize::from(self.len))) {
                (b' ', _) => return ControlFlow::Break(()),
                (b'A'..=b'Z' | b'0'..=b'9' | b'_', Some(next)) => *next = byte,
                _ => {
                    self.len = 0;
                    return ControlFlow::Break(());
                }
            }
            self.len += 1;
        }
        ControlFlow::Continue(())
    }

    fn as_bytes(&self) -> &[u8] {
        if self.len == 0 { b"ERR" } else { &self.bytes[..usize::from(self.len)] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_codes_count_as_err_and_surplus_ones_only_in_the_total() {
        ErrorCounts::drain_thread(|_| {});
        for text in ["ERR x", "", "no code", "A:B x", "A".repeat(CODE_BYTES_MAX + 1).as_str()] {
            record_parts(&[text.as_bytes()]);
        }
        (0..200).for_each(|number| record_parts(&[format!("E{number} x").as_bytes()]));
        let mut counts = ErrorCounts::EMPTY;
        for _ in 0..2 {
            ErrorCounts::drain_thread(|new| counts.merge(new));
        }
        let rows: Vec<_> = counts.by_code().collect();
        assert_eq!(rows[..2], [(b"ERR".as_slice(), 5), (b"E0".as_slice(), 1)]);
        assert_eq!((counts.total(), rows.len()), (205, CODES_MAX));
    }
}
