//! The marks that a database must have for the rows of a group's unpinned keys to be current (I1).

use super::SharedReadThrough;
use crate::base::ids::{LogIndex, Slot};
use crate::config::GroupConfig;
use crate::machine::confirmed_mark::ConfirmedMark;
use crate::machine::state::State;

/// The confirmed marks that hold under the present settings and loss generation.
#[derive(Debug, Default)]
pub(in crate::group) struct Marks {
    own: LogIndex,
    inherited: Vec<ConfirmedMark>,
    has_obsolete: bool,
}

impl Marks {
    pub(super) const fn new(own: LogIndex) -> Self {
        Self { own, inherited: Vec::new(), has_obsolete: false }
    }

    pub(in crate::group) fn logged(state: &State, config: &GroupConfig, shared: &SharedReadThrough) -> Self {
        let mut marks = Self::default();
        for mark in state.confirmed_marks().filter(|mark| mark.loss_gen == config.loss_gen) {
            if mark.settings_digest != shared.settings_digest {
                marks.has_obsolete = true;
            } else if mark.group == config.group {
                marks.own = mark.through;
            } else {
                marks.inherited.push(mark);
            }
        }
        marks
    }

    /// Returns 0 if the group has none.
    pub(in crate::group) fn own(&self) -> LogIndex {
        self.own
    }

    pub(in crate::group) fn inherited(&self) -> &[ConfirmedMark] {
        &self.inherited
    }

    pub(super) fn inherited_for(&self, slot: Slot) -> Option<&ConfirmedMark> {
        self.inherited.iter().filter(|mark| mark.slots.contains(slot)).max_by_key(|mark| mark.epoch)
    }

    /// Whether a mark was logged under other settings. It must be cleared, or it would hold again if they return.
    pub(super) fn has_obsolete(&self) -> bool {
        self.has_obsolete
    }
}
