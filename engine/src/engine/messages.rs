//! The shard's access to the [messages of applied entries](crate::group::outboxes).

use super::Engine;
use crate::base::ids::GroupId;
use crate::group::outboxes::{Outboxes, Retained};

impl Engine {
    /// Has leaders leave their messages to the shard.
    pub(crate) fn enable_message_relay(&mut self) {
        self.shared.outboxes.enable_relay(self.shared.settings.log_bytes);
    }

    #[inline]
    pub(crate) fn outboxes_mut(&mut self) -> &mut Outboxes {
        &mut self.shared.outboxes
    }

    /// Returns the messages of a group, which may be retired.
    pub(crate) fn retained(&self, group: GroupId) -> Option<Retained<'_>> {
        Retained::of(&self.groups[self.log_position(group)?])
    }
}
