//! The engine's access to the [read-through](super::leader::read_through) of a group that it may lead.

use super::{Copies, Correction, Group, Load, Role, Shared};
use crate::base::ids::LogIndex;
use crate::base::time::Instant;
use crate::group::leader::read_through::{Marks, Unpinning};
use crate::machine::command::Command;
use crate::machine::confirmed_mark::ConfirmedMark;
use crate::machine::keys::stored::StoredValue;
use crate::storage::log::LogFull;

impl Group {
    /// Whether a read names a key that only the leader can find out about.
    #[inline(always)]
    pub(crate) fn misses(&self, shared: &Shared, read: &Command<'_>) -> bool {
        shared.read_through.misses(&self.replica.state, read)
    }

    pub(crate) fn has_checked_copies(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.read_through.has_checked_copies(&self.replica.state))
    }

    pub(crate) fn confirmed_mark(&self, shared: &Shared) -> Option<LogIndex> {
        let Role::Leader(leader) = &self.role else { return None };
        let logged = || leader.replication.may_read(self.replica.commit).then(|| self.logged_marks(shared).own());
        leader.read_through.marks().map(Marks::own).or_else(logged)
    }

    pub(crate) fn inherited_marks(&self, shared: &Shared) -> Vec<ConfirmedMark> {
        let Role::Leader(leader) = &self.role else { return Vec::new() };
        match leader.read_through.marks() {
            Some(marks) => marks.inherited().to_vec(),
            None => self.logged_marks(shared).inherited().to_vec(),
        }
    }

    fn logged_marks(&self, shared: &Shared) -> Marks {
        Marks::logged(&self.replica.state, &self.config, &shared.read_through)
    }

    pub(crate) fn try_correct(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        correction: Correction<'_>,
    ) -> Result<bool, LogFull> {
        self.leading().map_or(Ok(false), |mut leading| leading.loader(shared, now).try_correct(correction))
    }

    pub(crate) fn finish_load(
        &mut self,
        shared: &Shared,
        now: Instant,
        load: &Load,
        (row, ttl_ns): (Result<Option<StoredValue>, String>, Option<i64>),
    ) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(read_through) = leader.read_through.existing_mut()
        {
            read_through.finish_load(&shared.settings, now, load, (row, ttl_ns));
        }
    }

    /// Returns the end of the log.
    pub(crate) fn last_index(&self) -> LogIndex {
        self.replica.log.last()
    }

    pub(crate) fn unpin_stored(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        stored: LogIndex,
        lacks: &dyn Fn(&[u8]) -> bool,
        copies: Copies<'_>,
    ) -> Result<(), LogFull> {
        let (group, is_unused) = (self.id(), shared.read_through.is_unused_by(&self.replica.state));
        let Some(mut leading) = self.leading().filter(|_| !is_unused) else {
            shared.read_through.remove_group(group);
            return Ok(());
        };
        let mut pass = Unpinning::new(stored, lacks, copies, *shared.scheduler.budget());
        let result = leading.loader(shared, now).unpin_stored(&mut pass);
        *shared.scheduler.budget() = pass.budget();
        result
    }
}
