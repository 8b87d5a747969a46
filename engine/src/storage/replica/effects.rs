//! Records which entries changed no key, for example because a condition failed or a lease had another holder.
//!
//! The log holds commands, but change feeds need their effects, which each replica learns when it applies them.
//!
//! # Bounds
//! 8 bytes for each such entry that is in the log, and 16 for each such write in a transaction. The [`Journal`] and the
//! [`Outbox`] have their own.

use core::hash::{Hash, Hasher};
use std::sync::Arc;

use super::journal::Journal;
use super::outbox::Outbox;
use crate::base::ids::LogIndex;
use crate::machine::keys::history::Details;
use crate::machine::module::Effect;
use crate::machine::publication::Publication;
use crate::storage::log::Log;
use crate::util::block_queue::BlockQueue;
use crate::util::lazy_box::LazyBox;

/// The applied entries and transaction writes that changed no key.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    /// Effects are unknown through this index.
    unknown: LogIndex,
    /// Later entries that changed no key, ascending.
    idle: LazyBox<BlockQueue<LogIndex>>,
    /// Entry and position of the writes that changed nothing, in transactions that changed something.
    idle_writes: LazyBox<BlockQueue<(LogIndex, usize)>>,
    journal: LazyBox<Journal>,
    outbox: LazyBox<Outbox>,
}

/// Equal logs have equal effects.
impl Hash for Effects {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl Effects {
    /// Creates the effects of a replica whose state begins behind `base`.
    pub(crate) fn behind(base: LogIndex) -> Self {
        Self { unknown: base, ..Self::default() }
    }

    /// Notes that an entry, the last one applied, has changed no key; those before `first` have left the log.
    pub(crate) fn note_idle(&mut self, index: LogIndex, first: LogIndex) {
        self.idle.drop_while(|idle| *idle < first);
        self.idle.push_back(index);
    }

    /// As [`Effects::note_idle`], for some writes of a transaction. Records the side effects of the others.
    #[inline(never)]
    pub(crate) fn record_details(&mut self, index: LogIndex, details: &Details, log: &Log) {
        self.idle_writes.drop_while(|(idle, _)| *idle < log.first());
        details.idle_writes.iter().for_each(|position| self.idle_writes.push_back((index, *position)));
        if !details.side_effects.is_empty() {
            self.journal.record_side_effects(index, &details.side_effects, log);
        }
        if !details.generated_ids.is_empty() {
            self.journal.record_generated_ids(index, &details.generated_ids, log);
        }
    }

    /// Records what the last entry applied did to a state machine or a pending request.
    #[cold]
    pub(crate) fn record(&mut self, index: LogIndex, effect: Arc<Effect>, log: &Log) {
        self.journal.record(index, effect, log);
    }

    /// Frees what is known of entries that have left the log.
    pub(crate) fn trim(&mut self, log: &Log) {
        self.journal.existing_mut().into_iter().for_each(|journal| journal.trim(log));
    }

    /// Takes the messages of the entries applied last.
    pub(super) fn record_messages(&mut self, publications: &mut Vec<Publication>) {
        self.outbox.append(publications);
    }

    #[inline]
    pub(crate) fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// Returns the outbox, if it has ever had a message.
    #[inline]
    pub(crate) fn outbox_mut(&mut self) -> Option<&mut Outbox> {
        self.outbox.existing_mut()
    }

    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Whether the write at `position` of a transaction is known to have changed nothing.
    pub(crate) fn is_idle_write(&self, index: LogIndex, position: usize) -> bool {
        self.idle_writes.find(&(index, position), |idle| *idle).is_some()
    }

    /// Notes that nothing is known of the entries through `last`, the last one applied.
    pub(crate) fn forget_through(&mut self, last: LogIndex) {
        *self = Self::behind(last);
    }

    /// Whether an entry may have changed a key: it has, or that is not known.
    pub(crate) fn may_have_changed(&self, index: LogIndex) -> bool {
        index <= self.unknown || self.idle.find(&index, |idle| *idle).is_none()
    }

    /// Returns the last entry of which nothing is known.
    pub(crate) fn unknown(&self) -> LogIndex {
        self.unknown
    }
}
