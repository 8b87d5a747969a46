//! The protocol-neutral encoding of replies, which each listener translates for its clients.
//!
//! An answer is a tree, written in one pass. Each node is a tag byte and its payload, if any: a 64-bit integer, a
//! 32-bit length and bytes, or a 32-bit count and the elements. All numbers are little-endian.
//!
//! # Bounds
//! Answers also arrive from other nodes, so readers treat them as untrusted and limit nesting to [`DEPTH_MAX`].

#[doc(hidden)]
pub mod typed;

/// Deepest nesting of arrays and maps that [`Answer::check`] accepts.
pub const DEPTH_MAX: usize = 4;

const OK: u8 = 0;
const NIL: u8 = 1;
const INT: u8 = 2;
const BULK: u8 = 3;
const ARRAY: u8 = 4;
const MAP: u8 = 5;
const ERROR: u8 = 6;
const WORD: u8 = 7;

/// A decoded answer that borrows from its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer<'a> {
    /// Success without a value.
    Ok,
    /// No value.
    Nil,
    /// A number.
    Int(i64),
    /// A byte string.
    Bulk(&'a [u8]),
    /// A short status string, such as the name of a type.
    Word(&'a [u8]),
    /// The command was applied and refused; the text begins with an upper-case code.
    Error(&'a [u8]),
    /// `count` answers in a row.
    Array {
        /// The number of elements.
        count: u32,
        /// The encoded elements and any bytes after them.
        rest: &'a [u8],
    },
    /// `count` pairs of answers.
    Map {
        /// How many pairs.
        count: u32,
        /// The encoded pairs and any bytes after them.
        rest: &'a [u8],
    },
}

impl<'a> Answer<'a> {
    /// Decodes the first answer in `bytes` and returns it with the remaining bytes. For an array or map, only the
    /// header is consumed. Returns `None` if the input is truncated or malformed.
    #[must_use]
    #[inline]
    pub fn read(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (&tag, rest) = bytes.split_first()?;
        match tag {
            OK => Some((Self::Ok, rest)),
            NIL => Some((Self::Nil, rest)),
            INT => {
                let (number, rest) = rest.split_first_chunk::<8>()?;
                Some((Self::Int(i64::from_le_bytes(*number)), rest))
            }
            BULK | ERROR | WORD => {
                let (len, rest) = rest.split_first_chunk::<4>()?;
                let (text, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
                let answer = match tag {
                    BULK => Self::Bulk(text),
                    ERROR => Self::Error(text),
                    _ => Self::Word(text),
                };
                Some((answer, rest))
            }
            ARRAY | MAP => {
                let (count, rest) = rest.split_first_chunk::<4>()?;
                let count = u32::from_le_bytes(*count);
                Some((if tag == ARRAY { Self::Array { count, rest } } else { Self::Map { count, rest } }, rest))
            }
            _ => None,
        }
    }

    /// Whether `bytes` are exactly one whole answer.
    #[must_use]
    pub fn check(bytes: &[u8]) -> bool {
        skip(bytes, DEPTH_MAX).is_some_and(<[u8]>::is_empty)
    }
}

/// Returns the bytes after the first answer and all its elements.
fn skip(bytes: &[u8], depth: usize) -> Option<&[u8]> {
    let (answer, mut rest) = Answer::read(bytes)?;
    let members = match answer {
        Answer::Array { count, .. } => u64::from(count),
        Answer::Map { count, .. } => 2 * u64::from(count),
        Answer::Ok | Answer::Nil | Answer::Int(_) | Answer::Bulk(_) | Answer::Word(_) | Answer::Error(_) => 0,
    };
    if members > 0 && depth == 0 {
        return None;
    }
    for _ in 0..members {
        rest = skip(rest, depth - 1)?;
    }
    Some(rest)
}

/// Encodes an answer into a buffer, or discards it if no client is waiting.
#[derive(Debug)]
pub struct AnswerSink<'a> {
    out: Option<&'a mut Vec<u8>>,
    /// The buffer's length limit. Exceeding it sets `is_over`, after which nothing is written.
    end_max: usize,
    is_over: bool,
}

impl<'a> AnswerSink<'a> {
    /// Creates a sink that appends to `out`.
    #[must_use]
    pub fn into(out: &'a mut Vec<u8>) -> Self {
        Self { out: Some(out), end_max: usize::MAX, is_over: false }
    }

    /// Creates a sink that discards everything.
    #[must_use]
    pub fn discard() -> Self {
        Self { out: None, end_max: usize::MAX, is_over: false }
    }

    /// Appends the answer that `write` gives to `out`, or an error in its place if it is longer than `bytes_max`. However
    /// long it would be, no more than that is kept in memory.
    pub fn bounded(out: &mut Vec<u8>, bytes_max: usize, write: impl FnOnce(&mut AnswerSink<'_>)) {
        let start = out.len();
        let mut sink = AnswerSink { end_max: start + bytes_max, ..AnswerSink::into(out) };
        write(&mut sink);
        if sink.is_over {
            out.truncate(start);
            AnswerSink::into(out).error(&format!(
                "ERR the answer is longer than {bytes_max} bytes (limits.output_max): ask for fewer keys or fields at a time, \
                 or walk them with SCAN, HSCAN or COUNT"
            ));
        }
    }

    /// Writes an answer of at most `bytes_max` bytes. If it is longer, writes nothing and returns `false`.
    pub(crate) fn try_within(&mut self, bytes_max: usize, write: impl FnOnce(&mut AnswerSink<'_>)) -> bool {
        let start = self.out.as_ref().map_or(0, |out| out.len());
        let end_max = self.end_max.min(start.saturating_add(bytes_max));
        let mut part = AnswerSink { out: self.out.as_deref_mut(), end_max, is_over: self.is_over };
        write(&mut part);
        if let Some(out) = part.out.filter(|_| part.is_over) {
            out.truncate(start);
        }
        !part.is_over
    }

    /// Whether anything written now would be kept.
    pub(super) fn has_room(&self) -> bool {
        self.is_wanted() && !self.is_over
    }

    /// Returns how many more bytes stay within the limit.
    pub(super) fn room_bytes(&self) -> usize {
        if self.is_over { 0 } else { self.end_max.saturating_sub(self.out.as_ref().map_or(0, |out| out.len())) }
    }

    /// Writes each of `members`, until nothing more would be kept.
    pub(super) fn each<T>(&mut self, members: impl Iterator<Item = T>, mut write: impl FnMut(&mut Self, T)) {
        for member in members {
            if !self.has_room() {
                return;
            }
            write(self, member);
        }
    }

    /// Makes room for `count` bulks with `bytes` in all. Returns whether they will be kept; if not, the answer is over its limit.
    pub(super) fn reserve_bulks(&mut self, count: usize, bytes: usize) -> bool {
        let len = count * (1 + size_of::<u32>()) + bytes;
        self.room(len).map(|out| out.reserve(len)).is_some()
    }

    /// Whether a client is waiting for the answer.
    pub(crate) fn is_wanted(&self) -> bool {
        self.out.is_some()
    }

    /// Returns the whole buffer, or nothing if a part of an answer is missing from it.
    #[inline]
    pub(super) fn written(&self) -> &[u8] {
        match &self.out {
            Some(out) if !self.is_over => out.as_slice(),
            Some(_) | None => &[],
        }
    }

    /// Answers [`Answer::Ok`].
    pub fn ok(&mut self) {
        self.tag(OK);
    }

    /// Answers [`Answer::Nil`].
    pub fn nil(&mut self) {
        self.tag(NIL);
    }

    /// Answers a number.
    pub fn int(&mut self, number: i64) {
        if let Some(out) = self.room(1 + size_of::<i64>()) {
            out.push(INT);
            out.extend_from_slice(&number.to_le_bytes());
        }
    }

    /// Answers a tally.
    pub fn count(&mut self, count: usize) {
        self.int(i64::try_from(count).unwrap_or(i64::MAX));
    }

    /// Answers bytes.
    #[inline]
    pub fn bulk(&mut self, bytes: &[u8]) {
        self.text(BULK, bytes);
    }

    /// Answers a short word.
    pub fn word(&mut self, word: &str) {
        self.text(WORD, word.as_bytes());
    }

    /// Answers an error; `text` begins with an upper-case code.
    pub fn error(&mut self, text: &str) {
        self.text(ERROR, text.as_bytes());
    }

    /// As [`AnswerSink::error`], but builds the text only if the answer is wanted.
    pub fn error_with(&mut self, text: impl FnOnce() -> String) {
        if self.is_wanted() {
            self.error(&text());
        }
    }

    /// Copies an already encoded answer.
    pub(crate) fn whole(&mut self, answer: &[u8]) {
        if let Some(out) = self.room(answer.len()) {
            out.extend_from_slice(answer);
        }
    }

    /// Begins an array of `count` answers, to be written next.
    pub fn array(&mut self, count: usize) {
        self.head(ARRAY, count);
    }

    /// Begins a map of `count` pairs of answers, to be written next.
    pub fn map(&mut self, count: usize) {
        self.head(MAP, count);
    }

    /// Returns the buffer, if there is one and `bytes` more fit within its limit.
    #[inline]
    fn room(&mut self, bytes: usize) -> Option<&mut Vec<u8>> {
        let out = self.out.as_deref_mut()?;
        self.is_over |= out.len().saturating_add(bytes) > self.end_max;
        (!self.is_over).then_some(out)
    }

    fn tag(&mut self, tag: u8) {
        if let Some(out) = self.room(1) {
            out.push(tag);
        }
    }

    #[inline]
    fn text(&mut self, tag: u8, bytes: &[u8]) {
        if let Some(out) = self.room(1 + size_of::<u32>() + bytes.len()) {
            out.extend_from_slice(&head_of(tag, bytes.len()));
            out.extend_from_slice(bytes);
        }
    }

    #[inline]
    fn head(&mut self, tag: u8, len: usize) {
        if let Some(out) = self.room(1 + size_of::<u32>()) {
            out.extend_from_slice(&head_of(tag, len));
        }
    }
}

#[inline]
fn head_of(tag: u8, len: usize) -> [u8; 5] {
    let [a, b, c, d] = u32::try_from(len).expect("answers are bounded far below 4 GiB").to_le_bytes();
    [tag, a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut sink = AnswerSink::into(&mut bytes);
        sink.array(3);
        sink.int(-5);
        sink.map(1);
        sink.bulk(b"field");
        sink.bulk(b"value");
        sink.nil();
        bytes
    }

    #[test]
    fn a_tree_is_read_in_the_order_it_was_written() {
        let bytes = sample();
        assert!(Answer::check(&bytes));
        let Some((Answer::Array { count: 3, .. }, rest)) = Answer::read(&bytes) else { panic!("an array") };
        let Some((Answer::Int(-5), rest)) = Answer::read(rest) else { panic!("a number") };
        let Some((Answer::Map { count: 1, .. }, rest)) = Answer::read(rest) else { panic!("a map") };
        let Some((Answer::Bulk(b"field"), _)) = Answer::read(rest) else { panic!("a field") };
    }

    #[test]
    fn cut_or_padded_bytes_are_not_an_answer() {
        let mut bytes = sample();
        for len in 0..bytes.len() {
            assert!(!Answer::check(&bytes[..len]));
        }
        bytes.push(0);
        assert!(!Answer::check(&bytes));
    }

    #[test]
    fn deep_nesting_is_refused() {
        let mut bytes = Vec::new();
        for _ in 0..100_000 {
            bytes.extend_from_slice(&[ARRAY, 1, 0, 0, 0]);
        }
        assert!(!Answer::check(&bytes));
    }
}
