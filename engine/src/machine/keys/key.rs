//! Storage for key and field names: inline if short, otherwise on the heap.
//!
//! Most keys are short, and comparing keys in place saves the cache miss that following a pointer costs at every step
//! of a look-up.

use core::borrow::Borrow;
use core::cmp::Ordering;
use core::fmt;
use core::hash::{Hash, Hasher};

/// Longest name kept in place, in bytes. Together with length and tag this makes 24 bytes.
const INLINE_MAX: usize = 22;

/// A name; compared as bytes.
#[derive(Clone)]
pub(crate) enum Key {
    /// Kept in place.
    Inline {
        /// Bytes used.
        len: u8,
        /// The bytes, zeros behind them.
        bytes: [u8; INLINE_MAX],
    },
    /// Kept on the heap.
    Heap(Box<[u8]>),
}

impl Key {
    pub(crate) fn new(name: &[u8]) -> Self {
        if name.len() > INLINE_MAX {
            return Self::Heap(name.into());
        }
        let mut bytes = [0; INLINE_MAX];
        bytes[..name.len()].copy_from_slice(name);
        Self::Inline { len: u8::try_from(name.len()).expect("at most 22"), bytes }
    }

    /// Returns the key of a name that is kept in place. Such keys compare faster than their bytes.
    #[inline]
    pub(crate) fn inline(name: &[u8]) -> Option<Self> {
        (name.len() <= INLINE_MAX).then(|| Self::new(name))
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Self::Heap(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for Key {}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        let (Self::Inline { len, bytes }, Self::Inline { len: other_len, bytes: other_bytes }) = (self, other) else {
            return self.as_bytes().cmp(other.as_bytes());
        };
        // Zeros sort first, so the padding leaves only the length to tell a name from one that has zeros appended.
        words_of(bytes).cmp(&words_of(other_bytes)).then(len.cmp(other_len))
    }
}

/// Returns overlapping words that sort as the bytes do. Comparing those needs no call.
#[inline]
fn words_of(bytes: &[u8; INLINE_MAX]) -> (u128, u64) {
    let (head, tail) = (bytes.first_chunk().expect("16 of 22 bytes"), bytes.last_chunk().expect("8 of 22 bytes"));
    (u128::from_be_bytes(*head), u64::from_be_bytes(*tail))
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.as_bytes().escape_ascii())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_sort_as_their_bytes() {
        let ends: [&[u8]; 5] = [b"", b"\0", b"\0\0", b"\x01", b"\xFF"];
        let names: Vec<_> = (0..24).flat_map(|len| ends.map(|end| [&[1; 24][..len], end].concat())).collect();
        for (one, other) in names.iter().flat_map(|one| names.iter().map(move |other| (one, other))) {
            assert_eq!(Key::new(one).cmp(&Key::new(other)), one.cmp(other), "{one:?}, {other:?}");
        }
    }
}
