//! Bounds the changes in flight, so that a recovery proceeds at the pace at which nodes complete it.
//!
//! Takeovers and membership changes have a window each, so neither starves the other.

use crate::base::planted;
use crate::control::types::record::ChangeKind;

/// A window's worth of changes takes a control thread a few milliseconds.
const SIZE_MIN: usize = 128;
/// Each commit costs a pass over all groups, so a larger cluster gets a window of this fraction of them.
const WAVES_MAX: usize = 16;

/// The free slots while one plan is made.
pub(super) struct Window {
    takeovers: usize,
    membership_changes: usize,
}

impl Window {
    pub(super) fn new(group_count: usize) -> Self {
        let size = SIZE_MIN.max(group_count / WAVES_MAX);
        Self { takeovers: size, membership_changes: size }
    }

    /// Takes a slot, and returns whether one was free.
    pub(super) fn try_take(&mut self, kind: ChangeKind) -> bool {
        let free = if kind == ChangeKind::Live { &mut self.membership_changes } else { &mut self.takeovers };
        core::mem::replace(free, free.saturating_sub(1)) > 0 || planted::is(planted::UNDAMPED_RECOVERY)
    }
}
