//! The record that a database stores for each group, and the rules for accepting claims and batches.

use super::{Answer, Ask, Batch, Guard, Mark};
use crate::base::ids::Epoch;

/// A group's fencing and progress record. All database backends decide by it, and must store the updated record in the
/// same transaction as the rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kept {
    /// The loss generation of the latest claim.
    pub loss_gen: u64,
    /// The epoch of the latest claim.
    pub epoch: Epoch,
    /// How often the group was claimed.
    pub term: u64,
    /// The log position that the rows reflect, or `None` if some may be missing or stale.
    pub mark: Option<Mark>,
}

impl Kept {
    /// Accepts or rejects a claim. `has_others` means that the database has rows from another cluster, or from an
    /// earlier cluster of the same name.
    pub fn claim(&mut self, ask: &Ask, may_overwrite: bool, has_others: bool) -> Answer {
        let has_foreign = has_others || (self.term > 0 && ask.loss_gen > self.loss_gen);
        if has_foreign && !may_overwrite {
            return Answer::Foreign;
        }
        if !has_foreign && (ask.loss_gen, ask.epoch) < (self.loss_gen, self.epoch) {
            return Answer::Fenced;
        }
        let mark = self.mark.filter(|_| !has_foreign);
        *self = Self { loss_gen: ask.loss_gen, epoch: ask.epoch, term: self.term + 1, mark };
        Answer::Claimed { term: self.term, mark }
    }

    /// As [`Kept::write`], but also fences a batch that builds on commits which the database has lost.
    pub fn write_guarded(&mut self, ask: &Ask, batch: &Batch, guard: &Guard) -> Answer {
        // A database that went back in time hands out terms again, so the term alone does not identify the writer.
        let is_expected = (self.loss_gen, self.epoch, self.mark) == (ask.loss_gen, ask.epoch, guard.previous);
        if is_expected { self.write(batch) } else { Answer::Fenced }
    }

    /// Accepts a batch and advances the mark, or fences the whole batch if its term is not current.
    pub fn write(&mut self, batch: &Batch) -> Answer {
        if batch.term != self.term {
            return Answer::Fenced;
        }
        self.mark = batch.mark_after(self.mark);
        Answer::Written
    }
}

impl Batch {
    /// Returns the mark of a database that has written this batch.
    pub(super) fn mark_after(&self, previous: Option<Mark>) -> Option<Mark> {
        self.mark.or(previous.map(|mark| mark.through)).map(|through| Mark { through, latest: self.at })
    }
}
