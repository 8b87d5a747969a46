//! Where the keys stand among the arguments of a command on several keys.

use core::ops::Range;

use crate::machine::keys::strings::parse_integer;

/// A rule that finds keys. Arguments that break it have none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Layout {
    /// The first two.
    Two,
    /// All.
    All,
    /// All but the last.
    AllButLast,
    /// As many as the argument at this position says, after it.
    Counted(u8),
    /// The first, and as many as the second says.
    OneAndCounted,
    /// The first half of those after `STREAMS`.
    Streams,
    /// All but the first.
    AllButFirst,
}

impl Layout {
    /// Returns the position of the first key; `usize::MAX` if there is none.
    pub(in crate::machine) fn first<'a>(self, args: impl Iterator<Item = &'a [u8]> + Clone) -> usize {
        if self == Self::OneAndCounted { 0 } else { self.positions(args).next().unwrap_or(usize::MAX) }
    }

    /// Leaves out the first key of [`Layout::OneAndCounted`].
    pub(super) fn positions<'a>(self, mut args: impl Iterator<Item = &'a [u8]> + Clone) -> Range<usize> {
        match self {
            Self::Two => args.nth(1).map_or(0..0, |_| 0..2),
            Self::All => 0..args.count(),
            Self::AllButFirst => {
                let len = args.count();
                len.min(1)..len
            }
            Self::AllButLast => 0..args.count().saturating_sub(1),
            Self::OneAndCounted => Self::Counted(1).positions(args),
            Self::Counted(at) => {
                let (count, start) = (args.nth(at.into()).and_then(parse_integer), usize::from(at) + 1);
                match count.map(usize::try_from) {
                    Some(Ok(count)) => {
                        let present = args.take(count).count();
                        if present == count { start..start + count } else { 0..0 }
                    }
                    Some(Err(_)) | None => 0..0,
                }
            }
            Self::Streams => streams_at(args.clone()).map_or(0..0, |start| start..start.midpoint(args.count())),
        }
    }
}

/// Returns the position after `STREAMS`. A group or consumer may have that name too.
fn streams_at<'a>(args: impl Iterator<Item = &'a [u8]>) -> Option<usize> {
    let mut args = args.enumerate();
    loop {
        let (at, word) = args.next()?;
        if word.eq_ignore_ascii_case(b"streams") {
            return Some(at + 1);
        } else if !word.eq_ignore_ascii_case(b"noack") {
            args.nth(word.eq_ignore_ascii_case(b"group").into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_never_lie_beyond_the_arguments() {
        for (layout, args, positions) in [
            (Layout::Two, "a", 0..0),
            (Layout::Two, "a b c", 0..2),
            (Layout::Counted(1), "x 2 a b c", 2..4),
            (Layout::Counted(1), "x 2 a", 0..0),
            (Layout::Counted(0), "-1 a", 0..0),
            (Layout::Streams, "streams a b 0 0", 1..3),
        ] {
            assert_eq!(layout.positions(args.split(' ').map(str::as_bytes)), positions, "{layout:?}: {args}");
        }
    }
}
