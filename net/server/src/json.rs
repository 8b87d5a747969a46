//! The JSON writer for derived types.
//!
//! serde compiles each type again for every formatter and every reader. So this crate writes with one formatter, and reads only
//! with `serde_json::from_slice`.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::ser::{CompactFormatter, Formatter, Serializer};

pub(crate) fn to_vec(value: &impl Serialize) -> Vec<u8> {
    Encoding::Arrays.encode(value)
}

pub(crate) fn to_string(value: &impl Serialize) -> String {
    String::from_utf8(to_vec(value)).expect("bytes are written as numbers")
}

/// How byte strings are written. Both encodings are read alike.
///
/// Compaction of the core's store reads and writes all values on the control thread, which sends no heartbeats meanwhile. For a
/// full key space that takes too long with arrays of numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// Arrays of numbers, as messages and store format 3 require.
    Arrays,
    /// Strings of raw bytes, in which only quotes, backslashes and control characters are escaped.
    Strings,
}

impl Encoding {
    pub(crate) fn encode<T: Serialize>(self, value: &T) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        let written = value.serialize(&mut Serializer::with_formatter(&mut out, self));
        written.expect("plain data, and maps by numbers only");
        out
    }
}

impl Formatter for Encoding {
    fn write_byte_array<W: ?Sized + Write>(&mut self, writer: &mut W, mut value: &[u8]) -> io::Result<()> {
        if *self == Self::Arrays {
            return CompactFormatter.write_byte_array(writer, value);
        }
        writer.write_all(b"\"")?;
        while let Some(at) = value.iter().position(|byte| matches!(byte, b'"' | b'\\' | ..0x20)) {
            let hex = |nibble: u8| b"0123456789abcdef"[usize::from(nibble)];
            writer.write_all(&value[..at])?;
            writer.write_all(&[b'\\', b'u', b'0', b'0', hex(value[at] >> 4), hex(value[at] & 0xF)])?;
            value = &value[at + 1..];
        }
        writer.write_all(value)?;
        writer.write_all(b"\"")
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::control::operation::Decision;

    use super::*;

    #[test]
    fn every_byte_is_read_back_from_both_encodings() {
        let decision = Decision::Set { value: (0..=255).collect(), key: String::new(), version: None };
        let (arrays, strings) = (Encoding::Arrays.encode(&decision), Encoding::Strings.encode(&decision));
        assert!(String::from_utf8_lossy(&arrays).contains("[0,1,2,"));
        assert_eq!(arrays, serde_json::to_vec(&decision).unwrap());
        assert!(strings.len() < arrays.len() / 2 + 50);
        for bytes in [arrays, strings] {
            assert_eq!(serde_json::from_slice::<Decision>(&bytes).unwrap(), decision);
        }
    }
}
