//! Decides what a command does when its reply may not fit.
//!
//! - `XCLAIM` claims everything or fails without effect, because a caller would take a missing entry for a deleted one.
//! - A pop takes as many elements as fit, up to its count. It takes at least one, so that a loop always drains the key.
//! - `XREAD` and `XREADGROUP` may return fewer entries, because a reader continues from its last id. Their streams share
//!   the available bytes.
//!
//! Every replica must decide alike, so the leader puts the [reply limit](Rules::reply_limit) into the entry. A pop without
//! that mark has its limit in `time`, and takes at most [`ELEMENTS_MAX`] elements.

use super::{ELEMENTS_MAX, Outcome};
use crate::machine::command::Command;
use crate::machine::keys::strings::STRING_BYTES_MAX;
use crate::machine::legacy::Rules;

const TOO_LONG: &str =
    "ERR the reply would be too long (at most half of limits.output_max), so nothing was done; claim fewer entries";
/// The most that a reply adds to a popped element, with its score.
const FRAMING_BYTES: usize = 40;

/// The most that a pop may take. One element always fits.
#[derive(Clone, Copy)]
pub(super) struct PopLimit {
    bytes_max: usize,
    count_max: usize,
}

impl PopLimit {
    /// Returns the limit for a reply of so many bytes.
    pub(super) fn bytes(bytes_max: usize) -> Self {
        Self { bytes_max, count_max: usize::MAX }
    }

    /// Returns the limit in a logged pop.
    pub(super) fn of(command: &Command<'_>) -> Self {
        let rules = Rules::of(command);
        let bytes_max = rules.pop_limit_in_time().unwrap_or(STRING_BYTES_MAX);
        rules.reply_limit().map_or(Self { bytes_max, count_max: ELEMENTS_MAX }, Self::bytes)
    }

    /// Returns how many of the elements with these lengths the pop takes.
    pub(super) fn count(self, lens: impl Iterator<Item = usize>) -> usize {
        let mut bytes = 0;
        let fits = |(rank, len): &(usize, usize)| {
            bytes += len + FRAMING_BYTES;
            *rank == 0 || bytes <= self.bytes_max
        };
        lens.take(self.count_max).enumerate().take_while(fits).count()
    }
}

/// Fails if a reply has several items, and their sizes exceed `bytes_max`.
pub(super) fn check_whole(sizes: impl Iterator<Item = usize>, bytes_max: usize) -> Outcome {
    let mut bytes = 0;
    for (rank, size) in sizes.enumerate() {
        bytes += size;
        if rank > 0 && bytes > bytes_max {
            return Err(TOO_LONG.into());
        }
    }
    Ok(())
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
