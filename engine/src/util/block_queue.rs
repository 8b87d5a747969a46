//! A queue that never moves more than one block, however long it gets. Doubling a `VecDeque` of megabytes takes milliseconds.

use std::collections::VecDeque;

const BLOCK_LEN: usize = 1 << 11;

#[derive(Debug)]
pub(crate) struct BlockQueue<T> {
    /// None is empty, and all but the first and the last are full.
    blocks: VecDeque<VecDeque<T>>,
    /// An empty block, kept for its memory while there are others.
    spare: VecDeque<T>,
}

impl<T> BlockQueue<T> {
    pub(crate) const EMPTY: Self = Self { blocks: VecDeque::new(), spare: VecDeque::new() };

    pub(crate) fn push_back(&mut self, item: T) {
        if let Some(last) = self.blocks.back_mut().filter(|last| last.len() < BLOCK_LEN) {
            return last.push_back(item);
        }
        let mut block = core::mem::take(&mut self.spare);
        block.reserve_exact(if self.blocks.is_empty() { 0 } else { BLOCK_LEN });
        block.push_back(item);
        self.blocks.push_back(block);
    }

    /// Drops items from the front while they are stale.
    pub(crate) fn drop_while(&mut self, is_stale: impl Fn(&T) -> bool) {
        while let Some(mut block) = self.blocks.pop_front_if(|block| block.back().is_some_and(&is_stale)) {
            block.clear();
            self.spare = if self.blocks.is_empty() { VecDeque::new() } else { block };
        }
        if let Some(first) = self.blocks.front_mut() {
            while first.pop_front_if(|item| is_stale(item)).is_some() {}
        }
    }

    /// Returns the item that has `count` others behind it.
    pub(crate) fn nth_back(&self, count: usize) -> Option<&T> {
        let last = self.blocks.back()?;
        let Some(earlier) = count.checked_sub(last.len()) else { return last.iter().nth_back(count) };
        self.blocks.iter().nth_back(1 + earlier / BLOCK_LEN)?.iter().nth_back(earlier % BLOCK_LEN)
    }

    /// Finds an item, if the keys ascend.
    pub(crate) fn find<K: Ord>(&self, key: &K, key_of: impl Fn(&T) -> K) -> Option<&T> {
        let is_before = |block: &VecDeque<T>| block.back().is_some_and(|last| key_of(last) < *key);
        let block = self.blocks.get(self.blocks.partition_point(is_before))?;
        block.get(block.binary_search_by_key(key, key_of).ok()?)
    }
}

impl<T> Default for BlockQueue<T> {
    fn default() -> Self {
        Self::EMPTY
    }
}

impl<T: 'static> super::lazy_box::Empty for BlockQueue<T> {
    const EMPTY: &'static Self = &Self { blocks: VecDeque::new(), spare: VecDeque::new() };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_acts_as_one_queue_and_no_block_outgrows_its_limit() {
        let (mut rng, mut queue, mut model) = (fastrand::Rng::with_seed(1), BlockQueue::EMPTY, 0..0);
        for _ in 0..200 {
            let end = model.end + rng.usize(..2 * BLOCK_LEN);
            (model.end..end).for_each(|item| queue.push_back(2 * item));
            model = rng.usize(model.start..=end)..end;
            queue.drop_while(|item| *item < 2 * model.start);
            for count in [0, rng.usize(..=model.len()), model.len().saturating_sub(1), model.len()] {
                assert_eq!(queue.nth_back(count).map(|item| item / 2), model.clone().nth_back(count));
            }
            for key in [2 * model.start, 2 * end, rng.usize(..=2 * end), rng.usize(2 * model.start..=2 * end)] {
                let is_there = key % 2 == 0 && model.contains(&(key / 2));
                assert_eq!(queue.find(&key, |item| *item), is_there.then_some(&key));
            }
            assert!(queue.blocks.iter().all(|block| block.capacity() <= BLOCK_LEN));
        }
    }
}
