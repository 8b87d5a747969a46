//! A vector that grows and shrinks a chunk at a time, so that no turn copies millions of elements.

use core::ops::{Index, IndexMut};

const CHUNK_LEN: usize = 1024;

/// No chunk is empty, and all but the last are full.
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
            Some(_) | None => self.0.push(vec![element]),
        }
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        let element = self.0.last_mut()?.pop();
        self.0.pop_if(|last| last.is_empty());
        element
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
