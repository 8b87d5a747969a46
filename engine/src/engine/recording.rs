//! The access to groups that a write-ahead log's recorder needs. Groups are identified by position.

use super::Engine;
use crate::base::time::Instant;
use crate::group::output::{Outputs, Withheld};
use crate::group::{Group, Shared};
use crate::storage::wal::Mode;

impl Engine {
    /// Starts tracking the groups that change. Followers that wait for a disk stop deferring, as no acknowledgement is urgent.
    pub(crate) fn begin_recording(&mut self, mode: Mode) {
        if mode == Mode::Sync {
            self.resume_deferred();
            self.deferred = None;
        }
        (self.shared.wal, self.turned) = (Some(mode), Some((0..self.groups.len()).collect()));
    }

    /// Returns the outputs that the recorder has released.
    #[inline]
    pub(crate) fn take_outputs(&mut self) -> Outputs<'_> {
        Outputs::new(&mut self.shared.outputs, &self.groups, &self.shared.pool)
    }

    /// Sets whether the write-ahead log is waiting for free space.
    #[inline]
    pub fn set_disk_full(&mut self, is_full: bool) {
        self.shared.disk.set_full(is_full);
    }

    #[inline]
    pub(crate) fn is_disk_full(&self) -> bool {
        self.shared.disk.is_full()
    }

    /// Whether this CPU declines to lead because its write-ahead log lags behind those of other nodes.
    #[inline]
    #[must_use]
    pub fn is_disk_slow(&self) -> bool {
        self.shared.disk.is_slow()
    }

    /// Returns since when this CPU has withheld its acknowledgements for a disk that is not full. Its host
    /// [announces](crate::control::long_turns::is_long_sync) a long wait, because leaders would take it for silence.
    #[inline]
    #[must_use]
    pub fn awaits_disk_since(&self) -> Option<Instant> {
        self.shared.disk.waits_since()
    }

    /// Returns all groups, including retired ones.
    pub(crate) fn groups(&self) -> &[Group] {
        &self.groups
    }

    pub(crate) fn group_mut(&mut self, position: usize) -> (&mut Group, &mut Shared) {
        (&mut self.groups[position], &mut self.shared)
    }

    pub(crate) fn shared_mut(&mut self) -> &mut Shared {
        &mut self.shared
    }

    /// Returns all groups, and the positions of those that may have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> (&[Group], impl Iterator<Item = usize>) {
        let turned = self.turned.iter_mut().flat_map(|turned| turned.drain(..));
        (&self.groups, turned.chain(self.dirty.iter().copied()))
    }

    /// Sends the withheld messages, except those that `withhold` keeps.
    #[inline]
    pub(crate) fn review_withheld(&mut self, mut withhold: Option<impl FnMut(usize, Withheld) -> Option<Withheld>>) {
        while let Some(message) = self.shared.outputs.take_withheld() {
            let due = match &mut withhold {
                Some(withhold) => self.position(message.group()).and_then(|position| withhold(position, message)),
                None => Some(message),
            };
            due.into_iter().for_each(|message| self.shared.outputs.release(message));
        }
    }
}
