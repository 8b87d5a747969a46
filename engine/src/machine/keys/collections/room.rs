//! Decides what a command does when its reply may not fit.
//!
//! A caller takes a short reply to a pop for an empty key, and one to `XCLAIM` for entries that are gone. So these commands do
//! everything, or fail without effect. A reader of streams continues from its last id, so `XREAD` and `XREADGROUP` may return
//! fewer entries, as long as they leave out no stream that has some.
//!
//! Every replica must decide alike, so the leader puts the [reply limit](crate::machine::extension) into the entry. An entry from
//! before feature version 6 has none, and a pop then takes only what fits.

use super::{ELEMENTS_MAX, Outcome, Steps};
use crate::machine::answer::AnswerSink;
use crate::machine::command::Command;
use crate::machine::extension::Extension;
use crate::machine::keys::strings::STRING_BYTES_MAX;

pub(super) const TOO_LONG: &str = "ERR the reply would be too long (at most half of limits.output_max, which the pops of a \
    transaction share), so nothing was done; take less at a time";
/// The most that a reply adds to a popped element, with its score.
const FRAMING_BYTES: usize = 40;

/// Returns the most bytes that the leader allows for the reply to a logged command.
pub(super) fn reply_limit(command: &Command<'_>) -> Option<usize> {
    Extension::of(command)?.reply_limit()
}

/// The most bytes that a pop may answer. One element always fits.
#[derive(Clone, Copy)]
pub(super) enum PopLimit {
    /// A longer pop fails.
    Whole(usize),
    /// A longer pop takes fewer elements.
    Part(usize),
}

impl PopLimit {
    /// Returns the limit in a logged pop.
    pub(super) fn of(command: &Command<'_>) -> Self {
        let part_bytes = usize::try_from(command.time).ok().filter(|max| *max > 0).unwrap_or(STRING_BYTES_MAX);
        reply_limit(command).map_or(Self::Part(part_bytes), Self::Whole)
    }

    /// Returns the limit for a pop that the leader evaluates.
    pub(super) fn evaluated(steps: &dyn Steps, answer: &AnswerSink<'_>) -> Self {
        Self::Whole(steps.taken_bytes_max().min(answer.room_bytes()))
    }

    /// Returns how many of the elements with these lengths the pop takes.
    pub(super) fn count(self, lens: impl Iterator<Item = usize>) -> Outcome<usize> {
        match self {
            Self::Whole(bytes_max) => count_whole(lens.map(|len| len + FRAMING_BYTES), bytes_max),
            Self::Part(bytes_max) => Ok(count_fitting(lens, bytes_max)),
        }
    }
}

/// Counts the items of a reply from their sizes. Fails if there are several, and they exceed `bytes_max`.
pub(super) fn count_whole(sizes: impl Iterator<Item = usize>, bytes_max: usize) -> Outcome<usize> {
    let (mut count, mut bytes) = (0, 0);
    for size in sizes {
        (count, bytes) = (count + 1, bytes + size);
        if count > 1 && bytes > bytes_max {
            return Err(TOO_LONG.into());
        }
    }
    Ok(count)
}

/// Returns how many of the elements with these lengths fit a reply, but at least one.
pub(super) fn count_fitting(lens: impl Iterator<Item = usize>, bytes_max: usize) -> usize {
    let mut bytes = 0;
    let fits = |(rank, len): &(usize, usize)| {
        bytes += len + FRAMING_BYTES;
        *rank == 0 || bytes <= bytes_max
    };
    lens.take(ELEMENTS_MAX).enumerate().take_while(fits).count()
}

/// Shares `bytes_max` among streams, given the sizes of the entries that each could return. Returns how many each does return.
///
/// The streams take turns, so a busy one crowds out no other. Each gets its first entry, even beyond `bytes_max`.
pub(super) fn share<I: Iterator<Item = usize>>(streams: impl IntoIterator<Item = I>, bytes_max: usize) -> Vec<usize> {
    let mut open: Vec<(usize, I)> = streams.into_iter().enumerate().collect();
    let (mut counts, mut bytes) = (vec![0; open.len()], 0);
    while !open.is_empty() {
        open.retain_mut(|(position, sizes)| {
            let Some(size) = sizes.next().filter(|size| counts[*position] == 0 || bytes + size <= bytes_max) else {
                return false;
            };
            bytes += size;
            counts[*position] += 1;
            true
        });
    }
    counts
}
