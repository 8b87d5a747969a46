//! Divides a long chunk among several messages, so that no frame limits what a peer can be sent.
//!
//! All pieces show the state after the same entry. The sender holds back later entries until the last piece has left, and the
//! receiver installs the chunk when that arrives. Each piece is acknowledged, so a slow transfer does not time out.
//!
//! # Bounds
//! Each side holds one chunk, outside its memory limit.

use std::borrow::Cow;

use super::{InstallError, LAST_PIECE, PIECE};

/// The length of a piece, in chunks of the configured size: 4 MiB by default.
const PIECE_CHUNKS: usize = 256;

/// A chunk that is being sent in pieces.
#[derive(Debug, Hash)]
pub(crate) struct Pieces {
    chunk: Vec<u8>,
    piece_bytes: usize,
    sent_bytes: usize,
}

impl Pieces {
    /// Replaces the chunk from `start` to the end of `out` by its first piece, if it must be divided. Returns the other pieces.
    pub(crate) fn divide(out: &mut Vec<u8>, start: usize, chunk_bytes: usize) -> Option<Self> {
        let piece_bytes = PIECE_CHUNKS * chunk_bytes;
        (out.len() - start > piece_bytes).then(|| {
            let mut pieces = Self { chunk: out.split_off(start), piece_bytes, sent_bytes: 0 };
            pieces.push_next(out);
            out.shrink_to_fit();
            pieces
        })
    }

    /// Appends the next piece. Returns whether it is the last.
    pub(crate) fn push_next(&mut self, out: &mut Vec<u8>) -> bool {
        let end = self.chunk.len().min(self.sent_bytes + self.piece_bytes);
        let is_last = end == self.chunk.len();
        out.push(if is_last { LAST_PIECE } else { PIECE });
        out.extend_from_slice(&self.chunk[core::mem::replace(&mut self.sent_bytes, end)..end]);
        is_last
    }
}

/// The pieces of a chunk that have arrived.
#[derive(Debug, Default, Hash)]
pub(crate) struct Assembly(Vec<u8>);

impl Assembly {
    /// Takes the body of the next message. Returns the chunk to install, which is empty while pieces are missing.
    ///
    /// # Errors
    /// The chunk before it, or the snapshot, has ended without its last piece.
    pub(crate) fn add<'a>(&mut self, body: &'a [u8], is_last: bool) -> Result<Cow<'a, [u8]>, InstallError> {
        match body {
            [PIECE, piece @ ..] if !is_last => {
                self.0.extend_from_slice(piece);
                Ok(Cow::default())
            }
            [LAST_PIECE, piece @ ..] => {
                self.0.extend_from_slice(piece);
                Ok(Cow::Owned(core::mem::take(&mut self.0)))
            }
            [PIECE, ..] => Err(InstallError::Malformed),
            _ if self.0.is_empty() => Ok(Cow::Borrowed(body)),
            _ => Err(InstallError::Malformed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_chunk_is_divided_and_put_together_again() {
        for len in [257, 512, 1000] {
            let chunk: Vec<u8> = (0..=u8::MAX).cycle().take(len).collect();
            let mut out = [b"before", &chunk[..]].concat();
            let mut pieces = Pieces::divide(&mut out, 6, 1).unwrap();
            let (mut assembly, mut piece, mut is_last) = (Assembly::default(), out.split_off(6), false);
            while !is_last {
                assert_eq!((piece.len(), assembly.add(&piece, false).unwrap().len()), (257, 0));
                piece.clear();
                is_last = pieces.push_next(&mut piece);
            }
            assert_eq!(assembly.add(&piece, true).unwrap(), chunk);
            assert_eq!(assembly.add(b"whole", false).unwrap(), &b"whole"[..]);
        }
    }

    #[test]
    fn a_chunk_without_its_last_piece_is_refused() {
        let mut assembly = Assembly::default();
        assert_eq!(assembly.add(&[PIECE, 1], true), Err(InstallError::Malformed));
        assembly.add(&[PIECE, 1], false).unwrap();
        assert_eq!(assembly.add(b"whole", false), Err(InstallError::Malformed));
    }
}
