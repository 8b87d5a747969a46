//! Holds back the first mark of a group, which tells every later leader that the database has all unpinned read-through keys.
//!
//! The full copy stores the keys from before their pattern, and the database may refuse some. So the mark waits for the answer to
//! the last batch that has such keys, and until the pins of the refused ones are committed. A leader that takes over earlier finds
//! no mark, and copies again. A write set lacks the writes from before its pin, so the mark also waits for the keys that have one,
//! and a refused key loses it.
//!
//! Rows, transitions and the replies that wait for them go on meanwhile, because a leader may be unable to pin for a long time
//! while it hands over.

use std::collections::BTreeSet;

use super::Refused;
use super::read_through::{pin_of, write_set_of};
use super::rewrites::Rewrites;
use crate::base::ids::GroupId;
use crate::engine::Engine;

/// What keeps the first mark back, under one claim.
#[derive(Debug, Default)]
pub(super) struct FirstMark {
    is_withheld: bool,
    unpinned: BTreeSet<Box<[u8]>>,
    /// The keys with write sets that the database has neither stored nor refused yet.
    unanswered: BTreeSet<Box<[u8]>>,
}

impl FirstMark {
    /// Whether the full copy has ended without the mark.
    pub(super) fn is_withheld(&self) -> bool {
        self.is_withheld
    }

    /// Returns the refused keys that the leader has to pin.
    pub(super) fn unpinned(&self) -> &BTreeSet<Box<[u8]>> {
        &self.unpinned
    }

    /// Returns whether the batch that ends a round may set a mark. `copies`: its unpinned read-through keys.
    pub(super) fn try_release(&mut self, copies: &BTreeSet<Box<[u8]>>) -> bool {
        self.is_withheld = !copies.is_empty() || !self.unpinned.is_empty() || !self.unanswered.is_empty();
        !self.is_withheld
    }

    /// Records an unpinned key that the database has refused.
    pub(super) fn record_refused(&mut self, key: &[u8]) {
        self.unpinned.insert(key.into());
    }

    /// Records a key with a write set, whose rewrite is due.
    pub(super) fn record_unanswered(&mut self, key: &[u8]) {
        self.unanswered.insert(key.into());
    }

    /// Takes the answer to a batch, after `rewrites` has.
    pub(super) fn on_written(&mut self, rewrites: &Rewrites, refused: &[Refused]) {
        for row in refused {
            self.unpinned.extend(self.unanswered.take(&row.key[..]));
        }
        self.unanswered.retain(|key| rewrites.has(key));
    }

    /// Forgets the keys whose pins are applied, or that have gone. The leader pins them in this order.
    pub(super) fn advance(&mut self, engine: &Engine, group: GroupId) {
        while let Some(key) = self.unpinned.first()
            && let Some((keys, _)) = engine.whole_keys(group)
            && (keys.item(key).is_none()
                || (pin_of(engine, group, key).is_some() && write_set_of(engine, group, key).is_none()))
        {
            self.unpinned.pop_first();
        }
    }
}
