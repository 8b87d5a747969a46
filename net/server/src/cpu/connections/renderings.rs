//! The large replies of one CPU that are being rendered, oldest first.
//!
//! # Bounds
//! A connection that has one here begins no further request, and the answers count toward the [budget](super::budget).

use std::collections::VecDeque;

use quorate_engine::scheduler::Budget;

use super::resp::rendering::Rendering;
use crate::io::transport::ConnId;

#[derive(Debug, Default)]
pub(crate) struct Renderings {
    queue: VecDeque<(ConnId, Rendering)>,
    /// Whether the first was added in this turn.
    is_new: bool,
}

impl Renderings {
    pub(crate) fn push(&mut self, conn: ConnId, rendering: Rendering) {
        self.is_new |= self.queue.is_empty();
        self.queue.push_back((conn, rendering));
    }

    /// Returns `true` once if the turn has produced the first answer, which has made it long enough.
    pub(crate) fn take_new(&mut self) -> bool {
        core::mem::take(&mut self.is_new)
    }

    /// Renders a slice of the first reply, and removes it if it is complete.
    pub(crate) fn advance(&mut self, budget: &mut Budget) -> Option<(ConnId, Rendering)> {
        self.queue.pop_front_if(|(_, rendering)| rendering.advance(budget))
    }

    /// The connection is closed.
    pub(super) fn forget(&mut self, conn: ConnId) {
        self.queue.retain(|(other, _)| *other != conn);
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}
