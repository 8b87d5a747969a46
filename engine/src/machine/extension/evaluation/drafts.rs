//! The drafts of one batch, by slot. Most serve a single request, so their memory is reused.
//!
//! # Invariants
//! I1. A spare draft is empty. It shares no pages with the applied state, whose next write would have to copy them.

use super::Draft;
use crate::base::ids::Slot;

const SPARE_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Drafts {
    /// Sorted by slot.
    used: Vec<(Slot, Box<Draft>)>,
    #[expect(clippy::vec_box, reason = "they move to `used` and back without being copied")]
    spare: Vec<Box<Draft>>,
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

    pub(crate) fn clear(&mut self) {
        while let Some((_, mut draft)) = self.used.pop() {
            if self.spare.len() < SPARE_MAX {
                draft.clear();
                self.spare.push(draft);
            }
        }
    }

    fn position(&self, slot: Slot) -> Result<usize, usize> {
        self.used.binary_search_by_key(&slot, |(slot, _)| *slot)
    }
}
