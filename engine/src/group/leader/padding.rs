//! Writes that pad the same string share one memory reservation.
//!
//! `SETBIT`, `BITFIELD`, `SETRANGE` and `PFADD` may extend a string to a length that they state. Any number of them add at most the
//! largest of those lengths. The last entry holds that reservation, because an entry before it may delete the string.
//! It lasts for as long as such writes overlap.

use std::collections::BTreeMap;

use super::uncommitted::Uncommitted;
use crate::base::ids::LogIndex;
use crate::machine::carried::Carried;
use crate::machine::collections::stated_len;
use crate::machine::command::{Command, Op};
use crate::machine::extension::transaction;
use crate::machine::growth::growth_max;
use crate::machine::keys::strings::range_end;

/// Each write reserves a shorter padding for itself.
const SHARED_BYTES_MIN: usize = 1 << 10;

/// The paddings that a leader's entries have reserved.
#[derive(Debug, Default, Hash)]
pub(in crate::group) struct Paddings {
    /// The entry and the bytes, by key. Those of applied entries are void.
    by_key: BTreeMap<Box<[u8]>, (LogIndex, usize)>,
    /// The length of `by_key` from which the void ones are removed.
    prune_len: usize,
}

impl Paddings {
    /// Returns the bytes to reserve for a command, in addition to those of the entries after `applied`, and whether its entry needs
    /// [`Paddings::record`].
    #[inline(always)]
    pub(in crate::group) fn growth_of(&self, applied: LogIndex, command: &Command<'_>) -> (usize, bool) {
        let growth = growth_max(command);
        if growth < SHARED_BYTES_MIN { (growth, false) } else { self.discount(applied, command, growth) }
    }

    #[inline(never)]
    fn discount(&self, applied: LogIndex, command: &Command<'_>, mut growth: usize) -> (usize, bool) {
        let mut longest = BTreeMap::new();
        visit_paddings(command, |key, bytes| {
            let held = longest.entry(key).or_insert_with(|| self.held(applied, key).map_or(0, |(_, bytes)| bytes));
            growth = growth.saturating_sub(bytes.min(*held));
            *held = bytes.max(*held);
        });
        (growth, !longest.is_empty())
    }

    fn held(&self, applied: LogIndex, key: &[u8]) -> Option<(LogIndex, usize)> {
        self.by_key.get(key).copied().filter(|(index, _)| *index > applied)
    }

    /// Has the `last` entry of `uncommitted`, which has reserved [`Paddings::growth_of`] its command, take over what it shares.
    pub(in crate::group) fn record(
        &mut self,
        uncommitted: &mut Uncommitted,
        [applied, last]: [LogIndex; 2],
        command: &Command<'_>,
    ) {
        if applied.next() == last {
            *self = Self::default();
        }
        visit_paddings(command, |key, bytes| {
            let (holder, held) = self.held(applied, key).unwrap_or((last, 0));
            uncommitted.move_to_last(last.0 - holder.0, held);
            self.by_key.insert(key.into(), (last, bytes.max(held)));
            if self.by_key.len() > self.prune_len {
                self.by_key.retain(|_, (index, _)| *index > applied);
                self.prune_len = 2 * self.by_key.len();
            }
        });
    }
}

/// Calls `visit` with each key that a command pads, and the part of its growth that is due to that.
fn visit_paddings<'a>(command: &Command<'a>, mut visit: impl FnMut(&'a [u8], usize)) {
    let command = match (command.op == Op::Carry).then(|| Carried::read(command)).flatten() {
        // A fenced write may be staged, and then keeps its own reservation.
        Some((Carried { fence: Some(_), .. }, _)) => return,
        Some((_, inner)) => inner,
        None => *command,
    };
    let mut visit_write = |write: Command<'a>| {
        let len = if write.op == Op::SetRange { range_end(&write) } else { stated_len(&write) };
        if let Some(len) = len.map(|len| len.min(growth_max(&write))).filter(|len| *len >= SHARED_BYTES_MIN) {
            visit(write.key, len);
        }
    };
    if transaction::within(&command).is_some() {
        command.nested().for_each(visit_write);
    } else {
        visit_write(command);
    }
}
