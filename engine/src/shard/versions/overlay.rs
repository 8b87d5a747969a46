//! The combined effect of one key's pending writes, and the view that readers get of it.
//!
//! An overlay is a summary, so a read costs the same however many writes are pending, and the log can advance
//! underneath it without a rebuild.

use crate::machine::versions::clock::{Clock, Dot};
use crate::machine::versions::key::{KeyState, Sibling};
use crate::machine::versions::vector::Counts;
use crate::machine::versions::write::{Change, Write};

#[derive(Debug, Default)]
pub(super) struct Overlay {
    len: usize,
    /// The puts that no pending write has overwritten.
    puts: Vec<Sibling>,
    /// The contexts of puts and deletes. One that is logged meanwhile may stay: it has the same effect there.
    overwritten: Clock,
    delta_count: usize,
    delta_sum: i128,
    /// Of the writes that arrived after `counted_after`.
    counts: Counts,
    /// The arrival of the last delete that emptied the key, which restarts its vector.
    counted_after: u64,
    /// Whether that delete is still pending, so that the logged vector is obsolete.
    hides_logged_counts: bool,
}

/// A key as this replica sees it.
#[derive(Debug, Default)]
pub(super) struct View {
    /// Sorted by dot.
    pub(super) siblings: Vec<Sibling>,
    pub(super) total: Option<i128>,
    pub(super) counts: Counts,
    pub(super) conflicts: u64,
    /// The dots that the key itself adds to a reader's context.
    pub(super) dots: Clock,
}

impl Overlay {
    pub(super) fn add(&mut self, arrival: u64, dot: Dot, write: &Write, logged: Option<&KeyState>) {
        self.len += 1;
        self.counts.add(dot.actor.node, 1);
        match &write.change {
            Change::Put { value, stamp } => {
                if !self.overwritten.covers(dot) {
                    self.puts.push(Sibling { dot, stamp: *stamp, value: value.clone() });
                }
                self.overwrite(&write.context);
            }
            Change::Delete => {
                self.overwrite(&write.context);
                if !View::of(logged, Some(self)).exists() {
                    (self.counts, self.counted_after, self.hides_logged_counts) = (Counts::default(), arrival, true);
                }
            }
            Change::Delta(amount) => {
                self.delta_count += 1;
                self.delta_sum += i128::from(*amount);
            }
        }
    }

    /// Takes out a write that the log covers. Returns whether none is left.
    pub(super) fn remove(&mut self, arrival: u64, dot: Dot, write: &Write) -> bool {
        self.len -= 1;
        if arrival > self.counted_after {
            self.counts.decrement(dot.actor.node);
        }
        self.hides_logged_counts &= arrival != self.counted_after;
        match write.change {
            Change::Put { .. } => self.puts.retain(|put| put.dot != dot),
            Change::Delete => {}
            Change::Delta(amount) => {
                self.delta_count -= 1;
                self.delta_sum -= i128::from(amount);
            }
        }
        self.len == 0
    }

    fn overwrite(&mut self, context: &Clock) {
        self.overwritten.extend(context.dots());
        self.puts.retain(|put| !context.covers(put.dot));
    }
}

impl View {
    pub(super) fn of(logged: Option<&KeyState>, overlay: Option<&Overlay>) -> Self {
        let mut view = logged.map_or_else(Self::default, |state| Self {
            siblings: state.siblings().to_vec(),
            total: state.total(),
            counts: state.counts().clone(),
            conflicts: state.conflicts(),
            dots: state.dots().collect::<Vec<_>>().into(),
        });
        let Some(overlay) = overlay else { return view };
        let is_live = |put: &&Sibling| !logged.is_some_and(|state| state.ahead().covers(put.dot));
        view.siblings.retain(|sibling| !overlay.overwritten.covers(sibling.dot));
        view.siblings.extend(overlay.puts.iter().filter(is_live).cloned());
        view.siblings.sort_by_key(|sibling| sibling.dot);
        view.dots.extend(overlay.overwritten.dots());
        if overlay.delta_count > 0 {
            view.total = Some(view.total.unwrap_or(0).saturating_add(overlay.delta_sum));
        }
        if overlay.hides_logged_counts {
            (view.counts, view.conflicts) = Default::default();
        }
        view.counts.add_all(&overlay.counts);
        view
    }

    fn exists(&self) -> bool {
        !self.siblings.is_empty() || self.total.is_some()
    }
}
