//! What a group shows to [version vectors](crate::shard::versions).

use super::{Group, Shared};
use crate::machine::versions::store::Store;
use crate::shard::versions::Site;

impl Group {
    pub(crate) fn versions_store(&self) -> &Store {
        self.replica.state.module()
    }

    /// Returns `None` until the consistent core has formed the group.
    pub(crate) fn site<'a>(&'a self, shared: &'a Shared) -> Option<Site<'a>> {
        Some(Site {
            me: shared.me,
            settings: &shared.settings,
            news: self.news.get()?,
            store: self.whole_state().map(|(state, _)| state.module()),
            applied: self.replica.applied,
            last: self.replica.log.last(),
            leads: self.leads(),
            serving: self.serves(),
            connected: &shared.connected,
            busy: &shared.busy,
            used_bytes: shared.used_bytes + shared.reserved_bytes,
        })
    }
}
