//! The entries with which a sink keeps I1 true although the database can lose commits.

use super::entries::Effect;
use super::{Append, Check, Facts, ReadThrough, SharedReadThrough};
use crate::base::ids::LogIndex;
use crate::config::GroupConfig;
use crate::machine::confirmed_mark::ConfirmedMark;
use crate::machine::read_through::{Pin, WriteSet, pinning, repinning};

/// What a sink has found out about the database.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Correction<'a> {
    /// The rows of unpinned keys are current in a database that has this mark.
    Mark(LogIndex),
    /// The row lacks these parts of the copy.
    Store(&'a [u8], &'a WriteSet),
    /// The row of this absent key has to be deleted again, for these writes.
    Delete(&'a [u8], &'a WriteSet),
    /// The copy may differ from its row, although no command has changed it.
    Evict(&'a [u8]),
    /// Any copy may differ from its row, so all are unchecked again.
    DoubtCopies,
}

/// When a correction takes effect.
#[derive(Debug)]
pub(in crate::group) enum Corrected {
    /// It needs no entry.
    Now,
    By(Append),
    /// The sink has to report it again.
    Later,
}

impl ReadThrough {
    pub(in crate::group) fn correct(
        &mut self,
        cpu: &mut SharedReadThrough,
        facts: &Facts<'_>,
        correction: Correction<'_>,
    ) -> Corrected {
        if !self.adopt_pins(cpu, facts) || !facts.may_unpin() {
            return Corrected::Later;
        }
        match correction {
            Correction::Mark(through) => {
                let GroupConfig { group, slots, epoch, loss_gen, .. } = *facts.config;
                let settings_digest = cpu.settings_digest;
                let mark = ConfirmedMark { group, slots, epoch, loss_gen, settings_digest, through };
                return Corrected::By(Append::of_mark(mark));
            }
            Correction::Store(key, lost) => {
                return Corrected::By(repin(facts, key, self.pins.get(key).unwrap_or(Pin::Blind), lost));
            }
            Correction::Delete(key, lost) => return Corrected::By(repin(facts, key, Pin::Known, lost)),
            Correction::Evict(key) => {
                if let Some(append) = self.invalidate(cpu, facts, key) {
                    return Corrected::By(append);
                }
            }
            Correction::DoubtCopies => self.check = Check::new(),
        }
        cpu.add_group(facts.config.group);
        Corrected::Now
    }
}

/// Pins a key whose write is already in the log. The sink stores the `lost` parts, or the whole value if the entry cannot
/// list them.
fn repin(facts: &Facts<'_>, key: &[u8], pin: Pin, lost: &WriteSet) -> Append {
    let entry = repinning(key, pin, lost);
    let fits = entry.command().value.len() <= facts.settings.value_bytes_max;
    Append::of_key(if fits { entry } else { pinning(key, Some(pin)) }, Effect::Pin(pin))
}
