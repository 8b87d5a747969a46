//! Tells the copies in progress what an entry has changed in an instance.

use super::Instances;
use super::transfer::{KIND, section_part};
use crate::base::ids::Slot;
use crate::base::time::LogTime;
use crate::machine::custom::instance::{FIRST, LAST, Layout};
use crate::machine::custom::map::section::keys_in;
use crate::machine::keys::precopy::Progress;
use crate::machine::table::Part;

/// An instance before an entry.
#[derive(Clone, Copy)]
pub(super) enum Before {
    /// No copy is in progress.
    Untracked,
    Tracked(Option<Layout>),
}

/// What a copy must send again.
enum Change {
    /// The one record, of about this size.
    Whole(usize),
    /// Everything, in these sections.
    Anew(Layout),
    /// The changed keys of each section, or `None` for all.
    Items(Vec<(u8, Option<Vec<u8>>)>),
}

impl Instances {
    /// Call it before an entry changes an instance, and give the result to [`Instances::report_change`].
    #[inline]
    pub(super) fn begin_change(&mut self, slot: Slot, key: &[u8]) -> Before {
        if self.trackers.is_tracking(slot) || self.dumps.has(key) {
            Before::Tracked(self.begin_logging(slot, key))
        } else {
            Before::Untracked
        }
    }

    /// Has the copies in progress send the change, unless their receivers already apply its entries.
    #[inline]
    pub(super) fn report_change(&mut self, (slot, key): (Slot, &[u8]), time: LogTime, before: Before) {
        if let Before::Tracked(layout) = before {
            let change = self.end_logging(slot, key, layout);
            self.trackers.report_until_current(slot, |progress| change.report(key, progress));
            self.dumps.report(key, time, |progress| change.report(key, progress));
        }
    }

    #[inline(never)]
    fn begin_logging(&mut self, slot: Slot, key: &[u8]) -> Option<Layout> {
        let instance = self.slots.get_mut(&slot)?.get_mut(key)?;
        self.logged_count += 1;
        instance.layout().inspect(|layout| instance.begin_logging(*layout, self.logged_count))
    }

    #[inline(never)]
    fn end_logging(&mut self, slot: Slot, key: &[u8], before: Option<Layout>) -> Change {
        let Some(instance) = self.slots.get_mut(&slot).and_then(|instances| instances.get_mut(key)) else {
            return Change::Whole(key.len());
        };
        let sections = before.into_iter().flat_map(Layout::sections);
        let changed = sections.map(|id| (id, instance.end_logging(id, self.logged_count)));
        let changed = changed.filter(|(_, keys)| keys.as_ref().is_none_or(|keys| !keys.is_empty())).collect();
        match instance.layout() {
            None => Change::Whole(key.len() + instance.used_bytes()),
            Some(layout) if Some(layout) == before => Change::Items(changed),
            Some(layout) => Change::Anew(layout),
        }
    }
}

impl Change {
    fn report(&self, key: &[u8], progress: &mut Progress<Part>) {
        match self {
            Self::Whole(bytes) => return progress.record_whole(Part::of_record(KIND, key), *bytes),
            Self::Anew(layout) => {
                progress.record_divided(&Part::of_record(KIND, key), section_part(key, FIRST, None));
                layout.sections().for_each(|id| progress.record_section(section_part(key, id, None)));
            }
            Self::Items(sections) => {
                for (id, keys) in sections {
                    let section = section_part(key, *id, None);
                    match keys {
                        Some(keys) => {
                            progress
                                .record_items(section, keys_in(keys).map(|item| section_part(key, *id, Some(item))));
                        }
                        None => progress.record_section(section),
                    }
                }
            }
        }
        progress.record_section(section_part(key, LAST, None));
    }
}
