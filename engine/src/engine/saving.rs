//! Saves the groups of a CPU to an [image](crate::image), and resumes them.

use std::io::{self, Write};

use super::Engine;
use crate::group::{Group, SavedGroup};
use crate::ids::GroupId;
use crate::image::ImageError;
use crate::image::frames::FrameWriter;
use crate::sync::pool::Pool;
use crate::time::Instant;

impl Engine {
    /// Retired groups are left out: their logs serve only the readers of changes.
    pub(crate) fn save_groups<W: Write>(
        &self,
        now: Instant,
        frames: &mut FrameWriter<W>,
        mut save_versions: impl FnMut(GroupId, &mut FrameWriter<W>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut groups = self.live_groups();
        groups.try_for_each(|group| group.save(&self.shared, now, frames, |frames| save_versions(group.id(), frames)))
    }

    /// See [`Image::fit`](crate::image::Image::fit).
    pub(crate) fn fit_saved(&self, saved: &mut [SavedGroup]) -> Result<(), ImageError> {
        saved.sort_by_key(|group| group.slots().first);
        let mut own: Vec<&Group> = self.groups.iter().collect();
        own.sort_by_key(|group| group.slots().first);
        let slots = saved.iter().flat_map(|group| group.slots().slots());
        let mut ids: Vec<GroupId> = saved.iter().map(SavedGroup::id).collect();
        ids.sort_unstable();
        let is_placed = |group: &SavedGroup| match self.position(group.id()) {
            Some(position) => self.groups[position].slots() == group.slots(),
            None => group.id() >= self.shared.successors_from,
        };
        let is_whole = slots.eq(own.iter().flat_map(|group| group.slots().slots()));
        if !(is_whole && ids.is_sorted_by(|one, other| one < other) && saved.iter().all(is_placed)) {
            return Err(ImageError::Damaged("its groups are not those of this node"));
        }
        let fits = |saved: &[SavedGroup]| {
            let mut pool = Pool::new(self.shared.settings.pool_size(self.groups.len()));
            saved.iter().all(|group| group.build_log(0, &mut pool).is_ok())
        };
        if fits(saved) {
            return Ok(());
        }
        saved.iter_mut().for_each(SavedGroup::drop_applied);
        if fits(saved) { Ok(()) } else { Err(ImageError::LogTooSmall) }
    }

    /// See [`Image::resume`](crate::image::Image::resume).
    pub(crate) fn resume_groups(&mut self, now: Instant, saved: Vec<SavedGroup>) {
        let mut ids: Vec<GroupId> = saved.iter().map(SavedGroup::id).collect();
        ids.sort_unstable();
        let split = self.live_groups().map(Group::id).filter(|group| ids.binary_search(group).is_err());
        split.collect::<Vec<_>>().into_iter().for_each(|group| drop(self.retire(now, group, None)));
        for group in saved {
            let position = self.position(group.id()).unwrap_or_else(|| self.add(group.id(), group.slots(), None));
            self.groups[position].resume(&mut self.shared, now, group);
            self.may_be_stuck[position] = true;
            self.mark_dirty(position);
        }
    }
}
