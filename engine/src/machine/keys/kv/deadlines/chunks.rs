//! A vector that grows and shrinks a chunk at a time, so that no turn copies millions of elements.

use core::ops::{Index, IndexMut};

/// Each of the many heaps has a last chunk that is partly empty.
const CHUNK_LEN: usize = 128;
/// An only chunk of at most this capacity stays when it becomes empty.
const KEPT_LEN_MAX: usize = 4;

/// All chunks but the last are full. Only the first can be empty.
#[derive(Debug)]
pub(super) struct Chunks<T>(Vec<Vec<T>>);

impl<T> Default for Chunks<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Chunks<T> {
    pub(super) fn len(&self) -> usize {
        self.0.last().map_or(0, |last| (self.0.len() - 1) * CHUNK_LEN + last.len())
    }

    pub(super) fn get(&self, at: usize) -> Option<&T> {
        self.0.get(at / CHUNK_LEN)?.get(at % CHUNK_LEN)
    }

    pub(super) fn push(&mut self, element: T) {
        match self.0.last_mut() {
            Some(last) if last.len() < CHUNK_LEN => last.push(element),
            Some(_) => {
                self.0.push(Vec::with_capacity(CHUNK_LEN));
                self.push(element);
            }
            None => self.0.push(vec![element]),
        }
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        let element = self.0.last_mut()?.pop();
        // A draft adds and removes a deadline for each request.
        let is_kept = matches!(&self.0[..], [only] if only.capacity() <= KEPT_LEN_MAX);
        self.0.pop_if(|last| last.is_empty() && !is_kept);
        element
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.0.iter_mut().flatten()
    }

    pub(super) fn into_elements(self) -> impl Iterator<Item = T> {
        self.0.into_iter().flatten()
    }
}

impl<T> Index<usize> for Chunks<T> {
    type Output = T;

    fn index(&self, at: usize) -> &T {
        &self.0[at / CHUNK_LEN][at % CHUNK_LEN]
    }
}

impl<T> IndexMut<usize> for Chunks<T> {
    fn index_mut(&mut self, at: usize) -> &mut T {
        &mut self.0[at / CHUNK_LEN][at % CHUNK_LEN]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_small_chunk_is_kept_when_empty() {
        let mut chunks = Chunks::default();
        for (len, kept) in [(1, 1), (2, 1), (CHUNK_LEN + 1, 0)] {
            (0..len).for_each(|element| chunks.push(element));
            assert!(core::iter::from_fn(|| chunks.pop()).eq((0..len).rev()));
            assert_eq!((chunks.len(), chunks.0.len()), (0, kept));
        }
    }
}
