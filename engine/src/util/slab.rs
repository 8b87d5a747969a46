//! A slab that shrinks: items are stored in chunks, and empty chunks are freed.
//!
//! # Bounds
//! At most 2^32 − 1 items. An empty slab keeps one chunk, to avoid allocating each time it is refilled, and 44 bytes
//! per 256 items of its peak size.
//!
//! # Invariants
//! - I1. A chunk has a vacancy iff its number is in `open`, at position `open_at`.
//! - I2. `count` is the number of items in a chunk. At most one chunk is empty.

/// Items per chunk.
const CHUNK: u32 = 256;
/// End of a free list.
const NONE: u32 = u32::MAX;

/// Items addressed by stable `u32` indexes.
#[derive(Debug)]
pub(crate) struct Slab<T> {
    chunks: Vec<Option<Chunk<T>>>,
    /// Numbers of chunks that were freed.
    freed: Vec<u32>,
    /// Numbers of chunks with a free place. The last one is filled first.
    open: Vec<u32>,
    /// Whether one of them is empty.
    has_empty: bool,
    len: usize,
}

#[derive(Debug)]
struct Chunk<T> {
    places: Vec<Place<T>>,
    free: u32,
    count: u32,
    open_at: u32,
}

#[derive(Debug)]
enum Place<T> {
    Free { next: u32 },
    Taken(T),
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Slab<T> {
    pub(crate) const fn new() -> Self {
        Self { chunks: Vec::new(), freed: Vec::new(), open: Vec::new(), has_empty: false, len: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Puts an item at a free place and returns its number.
    ///
    /// # Panics
    /// If there are 2^32 − 1 already.
    pub(crate) fn insert(&mut self, item: T) -> u32 {
        let number = self.open.last().copied().unwrap_or_else(|| self.add_chunk());
        let chunk = self.chunks[number as usize].as_mut().expect("I1");
        self.has_empty &= chunk.count > 0;
        let offset = chunk.take(item);
        if chunk.count == CHUNK {
            self.open.pop();
        }
        self.len += 1;
        number * CHUNK + offset
    }

    /// Takes an item from its place.
    pub(crate) fn remove(&mut self, index: u32) -> Option<T> {
        let (number, offset) = (index / CHUNK, index % CHUNK);
        let chunk = self.chunks.get_mut(number as usize)?.as_mut()?;
        let item = chunk.give_back(offset)?;
        self.len -= 1;
        if chunk.count == CHUNK - 1 {
            chunk.open_at = u32::try_from(self.open.len()).expect("fewer than 2^32 chunks");
            self.open.push(number);
        }
        if chunk.count == 0 {
            if self.has_empty {
                self.free_chunk(number);
            }
            self.has_empty = true;
        }
        Some(item)
    }

    pub(crate) fn get(&self, index: u32) -> Option<&T> {
        match self.chunks.get((index / CHUNK) as usize)?.as_ref()?.places.get((index % CHUNK) as usize)? {
            Place::Taken(item) => Some(item),
            Place::Free { .. } => None,
        }
    }

    pub(crate) fn get_mut(&mut self, index: u32) -> Option<&mut T> {
        match self.chunks.get_mut((index / CHUNK) as usize)?.as_mut()?.places.get_mut((index % CHUNK) as usize)? {
            Place::Taken(item) => Some(item),
            Place::Free { .. } => None,
        }
    }

    fn add_chunk(&mut self) -> u32 {
        let open_at = u32::try_from(self.open.len()).expect("fewer than 2^32 chunks");
        let chunk = Chunk { places: Vec::with_capacity(CHUNK as usize), free: NONE, count: 0, open_at };
        let number = match self.freed.pop() {
            Some(number) => {
                self.chunks[number as usize] = Some(chunk);
                number
            }
            None => {
                let number = u32::try_from(self.chunks.len()).expect("fewer than 2^32 chunks");
                assert!(number < u32::MAX / CHUNK, "a table of 2^32 - 1 items is full");
                self.chunks.push(Some(chunk));
                number
            }
        };
        self.open.push(number);
        number
    }

    /// Gives the memory of a chunk back. The other one that is empty stays.
    fn free_chunk(&mut self, number: u32) {
        let chunk = self.chunks[number as usize].take().expect("it was there");
        self.open.swap_remove(chunk.open_at as usize);
        if let Some(moved) = self.open.get(chunk.open_at as usize) {
            self.chunks[*moved as usize].as_mut().expect("I1").open_at = chunk.open_at;
        }
        self.freed.push(number);
    }
}

impl<T> Chunk<T> {
    /// Puts an item at a free place of this chunk, which has one.
    fn take(&mut self, item: T) -> u32 {
        self.count += 1;
        if self.free == NONE {
            self.places.push(Place::Taken(item));
            return u32::try_from(self.places.len() - 1).expect("a chunk is small");
        }
        let offset = self.free;
        let place = core::mem::replace(&mut self.places[offset as usize], Place::Taken(item));
        self.free = match place {
            Place::Free { next } => next,
            Place::Taken(_) => unreachable!("only free places are on the list"),
        };
        offset
    }

    fn give_back(&mut self, offset: u32) -> Option<T> {
        let place = self.places.get_mut(offset as usize)?;
        if matches!(place, Place::Free { .. }) {
            return None;
        }
        let free = Place::Free { next: core::mem::replace(&mut self.free, offset) };
        self.count -= 1;
        match core::mem::replace(place, free) {
            Place::Taken(item) => Some(item),
            Place::Free { .. } => unreachable!("it was looked at"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl<T> Slab<T> {
        fn chunk_count(&self) -> usize {
            self.chunks.iter().flatten().count()
        }
    }

    #[test]
    fn chunks_that_are_empty_are_given_back_but_for_one() {
        let mut slab = Slab::default();
        let count = 10 * CHUNK;
        let places: Vec<u32> = (0..count).map(|item| slab.insert(item)).collect();
        assert_eq!((slab.chunk_count(), slab.len()), (10, count as usize));
        // One of each chunk stays.
        for (item, place) in places.iter().enumerate().filter(|(item, _)| item % CHUNK as usize != 7) {
            assert_eq!(slab.remove(*place), Some(u32::try_from(item).unwrap()));
            assert_eq!(slab.remove(*place), None);
        }
        assert_eq!((slab.chunk_count(), slab.len()), (10, 10));
        for place in places.iter().skip(7).step_by(CHUNK as usize) {
            assert!(slab.remove(*place).is_some());
        }
        assert_eq!((slab.chunk_count(), slab.len()), (1, 0));
        let again: Vec<u32> = (0..count).map(|item| slab.insert(item)).collect();
        assert_eq!(slab.chunk_count(), 10, "numbers of chunks are used again");
        assert!(again.iter().enumerate().all(|(item, place)| slab.get(*place) == Some(&u32::try_from(item).unwrap())));
    }
}
