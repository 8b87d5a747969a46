//! Short texts on the stack. A reply may have one for each of its members.

use core::fmt;

/// Enough for two 64-bit numbers and a separator, and for any score.
const BYTES_MAX: usize = 48;

/// The text of a score or of a stream id.
pub(super) struct Text {
    bytes: [u8; BYTES_MAX],
    len: usize,
}

impl Text {
    pub(super) fn new() -> Self {
        Self { bytes: [0; BYTES_MAX], len: 0 }
    }

    pub(super) fn push(&mut self, byte: u8) {
        self.bytes[self.len] = byte;
        self.len += 1;
    }

    /// Appends a number in decimal, with leading zeros up to `digits_min`.
    pub(super) fn push_number(&mut self, mut number: u64, digits_min: usize) {
        let end = self.len + digits_min.max(1 + number.checked_ilog10().unwrap_or(0) as usize);
        for digit in self.bytes[self.len..end].iter_mut().rev() {
            *digit = b'0' + (number % 10) as u8;
            number /= 10;
        }
        self.len = end;
    }

    pub(super) fn trim_zeros(&mut self) {
        self.len = self.as_bytes().iter().rposition(|byte| *byte != b'0').map_or(0, |last| last + 1);
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl fmt::Write for Text {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let end = self.len + text.len();
        self.bytes.get_mut(self.len..end).ok_or(fmt::Error)?.copy_from_slice(text.as_bytes());
        self.len = end;
        Ok(())
    }
}
