//! The keys of commands that one [`KeySpec`] cannot describe.

use std::ops::Range;

use super::{CommandRow, KeyFlags, KeySpec};
use crate::Args;

/// One key specification, as `COMMAND` publishes it.
#[derive(Clone, Copy, Debug)]
pub enum KeySearch {
    Range(KeySpec),
    /// The argument at this index says how many keys follow it.
    Counted(u8, KeyFlags),
    /// The first half of what follows the word `STREAMS`, which is searched from this index on.
    Streams(u8, KeyFlags),
}

impl KeySearch {
    pub fn flags(self) -> KeyFlags {
        match self {
            Self::Range(KeySpec { flags, .. }) | Self::Counted(_, flags) | Self::Streams(_, flags) => flags,
        }
    }

    /// Iterates over the indexes of a request's keys. A malformed count has none.
    pub fn indexes(self, args: Args<'_>) -> impl Iterator<Item = usize> + use<> {
        let (first, end, step) = match self {
            Self::Range(keys) => {
                let Range { start, end } = keys.span(args.len());
                (start, end, usize::from(keys.step))
            }
            Self::Counted(at, _) => {
                let first = usize::from(at) + 1;
                let count = args.get(at.into()).and_then(|text| str::from_utf8(text).ok()?.parse::<usize>().ok());
                (first, first + count.filter(|count| *count <= args.skip(first).len()).unwrap_or(0), 1)
            }
            Self::Streams(from, _) => {
                let word = (from.into()..args.len()).find(|index| args[*index].eq_ignore_ascii_case(b"streams"));
                let first = word.map_or(args.len(), |index| index + 1);
                (first, first + args.skip(first).len() / 2, 1)
            }
        };
        (first..end).step_by(step)
    }
}

impl KeySpec {
    /// Returns the indexes from the first key through the last, in a request of `count` arguments.
    #[inline]
    pub(crate) fn span(self, count: usize) -> Range<usize> {
        let (first, back) = (usize::from(self.first), usize::from(self.last.unsigned_abs()));
        let end = if self.last < 0 { (count + 1).saturating_sub(back) } else { first + back + 1 };
        first..end.min(count)
    }
}

impl CommandRow {
    /// Iterates over all key specifications. If there are two, `keys` spans their fixed positions and has the flags of
    /// the first.
    pub fn key_searches(&self) -> impl Iterator<Item = KeySearch> + use<> {
        let first = self.keys.map(|keys| if self.further_keys.is_some() { KeySpec { last: 0, ..keys } } else { keys });
        first.map(KeySearch::Range).into_iter().chain(self.further_keys)
    }
}
