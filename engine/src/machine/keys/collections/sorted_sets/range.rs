//! Ranges of a sorted set by rank, score or member, all of which come down to ranks.

use core::ops::Range;

use crate::machine::keys::collections::args::{Args, End, SYNTAX, ranks_between};
use crate::machine::keys::collections::{Outcome, Score};
use crate::machine::keys::kv::Sorted;
use crate::machine::keys::strings::{NOT_INTEGER, parse_integer};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum By {
    Rank,
    Score,
    Member,
}

#[derive(Clone, Copy)]
pub(super) enum Bounds<'a> {
    /// Inclusive.
    Ranks(i64, i64),
    /// Half open.
    Scores(Score, Score),
    Members(MemberBound<'a>, MemberBound<'a>),
}

/// A position between members.
#[derive(Clone, Copy)]
pub(super) enum MemberBound<'a> {
    Outside(End),
    Before(&'a [u8]),
    After(&'a [u8]),
}

impl<'a> Bounds<'a> {
    pub(super) fn parse(by: By, min: &'a [u8], max: &'a [u8]) -> Outcome<Self> {
        let bounds = match by {
            By::Rank => parse_integer(min).zip(parse_integer(max)).map(|(min, max)| Self::Ranks(min, max)),
            By::Score => {
                score_bound(min, End::First).zip(score_bound(max, End::Last)).map(|(min, max)| Self::Scores(min, max))
            }
            By::Member => {
                let bounds = MemberBound::parse(min, End::First).zip(MemberBound::parse(max, End::Last));
                bounds.map(|(min, max)| Self::Members(min, max))
            }
        };
        bounds.ok_or(Into::into(match by {
            By::Rank => NOT_INTEGER,
            By::Score => "ERR min or max is not a float",
            By::Member => "ERR min or max not valid string range item",
        }))
    }

    pub(super) fn ranks(self, records: Sorted<'_>) -> Range<usize> {
        let (start, end) = match self {
            Self::Ranks(first, last) => return ranks_between(first, last, records.len()),
            Self::Scores(start, end) => (records.rank(&start.name(b"")), records.rank(&end.name(b""))),
            Self::Members(start, end) => (start.rank(records), end.rank(records)),
        };
        start..end.max(start)
    }
}

fn score_bound(text: &[u8], end: End) -> Option<Score> {
    let (number, is_excluded) = text.strip_prefix(b"(").map_or((text, false), |number| (number, true));
    let score = if number.is_empty() { Score::ZERO } else { Score::new(str::from_utf8(number).ok()?.parse().ok()?)? };
    Some(if is_excluded == (end == End::First) { score.next() } else { score })
}

impl<'a> MemberBound<'a> {
    fn parse(text: &'a [u8], end: End) -> Option<Self> {
        Some(match (text, end) {
            (b"-", _) => Self::Outside(End::First),
            (b"+", _) => Self::Outside(End::Last),
            ([b'[', member @ ..], End::First) | ([b'(', member @ ..], End::Last) => Self::Before(member),
            ([b'(', member @ ..], End::First) | ([b'[', member @ ..], End::Last) => Self::After(member),
            _ => return None,
        })
    }

    /// As in Redis, the result means something only if the order of the members is that of their scores.
    fn rank(self, records: Sorted<'_>) -> usize {
        let mut ranks = 0..records.len();
        while !ranks.is_empty() {
            let middle = ranks.start.midpoint(ranks.end);
            let (member, _) = Score::split(records.at(middle).unwrap_or_default().0);
            let is_below = match self {
                Self::Outside(end) => return end.pick(0, records.len()),
                Self::Before(bound) => member < bound,
                Self::After(bound) => member <= bound,
            };
            ranks = if is_below { middle + 1..ranks.end } else { ranks.start..middle };
        }
        ranks.start
    }
}

/// The arguments of `ZRANGE` after its key.
pub(crate) struct Selection<'a> {
    bounds: Bounds<'a>,
    pub(super) from: End,
    offset: usize,
    count: usize,
    pub(crate) has_scores: bool,
}

impl<'a> Selection<'a> {
    /// `fixed` is what the name of an older command says.
    pub(crate) fn parse(mut args: Args<'a>, fixed: Option<(By, End)>) -> Outcome<Self> {
        let (first, last) = (args.value()?, args.value()?);
        let ((mut by, mut from), mut has_scores, (mut offset, mut count)) = (fixed.unzip(), false, (0, -1));
        while !args.is_empty() {
            if args.flag("withscores") {
                has_scores = true;
            } else if args.len() > 2 && args.flag("limit") {
                (offset, count) = (args.integer()?, args.integer()?);
            } else if from.is_none() && args.flag("rev") {
                from = Some(End::Last);
            } else if by.is_none() {
                by = Some(args.choice(&[("byscore", By::Score), ("bylex", By::Member)])?);
            } else {
                return Err(SYNTAX.into());
            }
        }
        let (by, from) = (by.unwrap_or(By::Rank), from.unwrap_or(End::First));
        if by == By::Rank && count != -1 {
            return Err("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX".into());
        } else if by == By::Member && has_scores {
            return Err("ERR syntax error, WITHSCORES not supported in combination with BYLEX".into());
        }
        let (min, max) = if by == By::Rank { (first, last) } else { from.pick((first, last), (last, first)) };
        // A negative offset selects nothing, and a negative count all.
        let [offset, count] =
            [if by == By::Rank { 0 } else { offset }, count].map(|it| it.try_into().unwrap_or(usize::MAX));
        Ok(Self { bounds: Bounds::parse(by, min, max)?, from, offset, count, has_scores })
    }

    pub(crate) fn ranks(&self, records: Sorted<'_>) -> Range<usize> {
        let mut all = self.bounds.ranks(records);
        if let (Bounds::Ranks(..), End::Last) = (self.bounds, self.from) {
            all = records.len() - all.end..records.len() - all.start;
        }
        let offset = self.offset.min(all.len());
        let count = self.count.min(all.len() - offset);
        let start = self.from.pick(all.start + offset, all.end - offset - count);
        start..start + count
    }
}
