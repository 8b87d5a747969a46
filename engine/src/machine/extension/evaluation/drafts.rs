//! The drafts of one batch, by slot. Most serve a single request, so their memory is reused.
//!
//! # Invariants
//! I1. A spare draft is empty. It shares no pages with the applied state, whose next write would have to copy them.

use super::Draft;
use crate::base::ids::Slot;
use crate::machine::keys::kv::Garbage;

const SPARE_MAX: usize = 16;
/// A draft grows with every key that it sees written, so it serves no more batches than this.
const BATCHES_MAX: u32 = 32;

#[derive(Debug, Default)]
pub(crate) struct Drafts {
    /// Sorted by slot.
    used: Vec<(Slot, Box<Draft>)>,
    #[expect(clippy::vec_box, reason = "they move to `used` and back without being copied")]
    spare: Vec<Box<Draft>>,
    /// Those that are no longer in use, until the batch ends.
    #[expect(clippy::vec_box, reason = "as above")]
    retired: Vec<Box<Draft>>,
}

impl Drafts {
    pub(crate) fn get_mut(&mut self, slot: Slot) -> Option<&mut Draft> {
        let at = self.position(slot).ok()?;
        Some(&mut *self.used[at].1)
    }

    /// Returns the draft of a slot, which starts empty.
    pub(crate) fn open(&mut self, slot: Slot) -> &mut Draft {
        let at = self.position(slot).unwrap_or_else(|at| {
            let mut draft = self.spare.pop().unwrap_or_else(|| Box::new(Draft::new(slot)));
            draft.move_to(slot);
            self.used.insert(at, (slot, draft));
            at
        });
        &mut self.used[at].1
    }

    pub(crate) fn remove(&mut self, slot: Slot) -> Option<Box<Draft>> {
        let at = self.position(slot).ok()?;
        Some(self.used.remove(at).1)
    }

    /// Makes `draft` that of its slot.
    pub(crate) fn insert(&mut self, slot: Slot, draft: Box<Draft>) {
        match self.position(slot) {
            Ok(at) => self.retired.push(core::mem::replace(&mut self.used[at].1, draft)),
            Err(at) => self.used.insert(at, (slot, draft)),
        }
    }

    pub(crate) fn retire(&mut self, draft: Box<Draft>) {
        self.retired.push(draft);
    }

    pub(crate) fn discard(&mut self, slot: Slot) {
        if let Some(draft) = self.remove(slot) {
            self.retire(draft);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.retired.extend(self.used.drain(..).map(|(_, draft)| draft));
    }

    /// Takes out the drafts that may serve another batch.
    pub(crate) fn keep(&mut self) -> Self {
        let is_young = |(_, draft): &mut (Slot, Box<Draft>)| draft.count_batch() < BATCHES_MAX;
        Self { used: self.used.extract_if(.., is_young).collect(), ..Self::default() }
    }

    /// Takes back the result of [`Drafts::keep`]. It is used again if it `is_current` and there are no others.
    pub(crate) fn restore(&mut self, mut kept: Self, is_current: bool) {
        if is_current && self.is_empty() {
            self.used.append(&mut kept.used);
        } else {
            self.retired.extend(kept.used.into_iter().map(|(_, draft)| draft));
        }
    }

    /// Ends a batch. The keys of a large draft are freed later, as `garbage`.
    pub(crate) fn recycle(&mut self, garbage: &mut Garbage) {
        while let Some(mut draft) = self.used.pop().map(|(_, draft)| draft).or_else(|| self.retired.pop()) {
            draft.clear(garbage);
            if self.spare.len() < SPARE_MAX {
                self.spare.push(draft);
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.used.is_empty()
    }

    fn position(&self, slot: Slot) -> Result<usize, usize> {
        self.used.binary_search_by_key(&slot, |(slot, _)| *slot)
    }
}
