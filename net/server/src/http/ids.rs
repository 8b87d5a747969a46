//! The ids of events. An id is the cursor if that is short, and otherwise a name for it that only this process knows.
//!
//! A cursor grows with the number of groups, and a browser sends its last id in a header, of which nginx takes 8 KiB. Consecutive
//! cursors differ in few groups, so most are stored as a difference from an earlier one.
//!
//! # Bounds
//! [`BYTES_MAX`], or as little as an eighth of it under a low `node.resident_max`, but always one series. The oldest names are
//! forgotten first.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};

use quorate_engine::feed::Cursor;

/// Enough for the default of 64 partitions, however long their logs are.
const CURSOR_BYTES_MAX: usize = 1536;
const BYTES_MAX: usize = 16 << 20;

pub(super) struct Ids {
    /// Random, so that the names of another node or an earlier process are not mistaken.
    issuer: u64,
    series: VecDeque<Series>,
    /// The base of the last series.
    base: Cursor,
    next: u64,
    bytes: usize,
    bytes_max: usize,
}

/// Cursors with consecutive numbers, as differences from the first.
struct Series {
    first: u64,
    base: Box<str>,
    differences: Vec<Box<[u8]>>,
    bytes: usize,
}

/// The short id of a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Name {
    issuer: u64,
    number: u64,
}

impl Ids {
    /// Returns ids that take the usual memory divided by `divisor`.
    pub(super) fn new(divisor: usize) -> Self {
        let issuer = RandomState::new().hash_one(0);
        Self {
            issuer,
            series: VecDeque::new(),
            base: Cursor::default(),
            next: 0,
            bytes: 0,
            bytes_max: BYTES_MAX / divisor,
        }
    }

    /// Returns the id of a cursor, whose `text` is given too.
    pub(super) fn issue(&mut self, cursor: &Cursor, text: &str) -> String {
        if text.len() <= CURSOR_BYTES_MAX {
            return text.to_owned();
        }
        let mut difference = cursor.difference_from(&self.base);
        if self.series.back().and_then(|series| series.differences.last()).is_none_or(|last| **last != *difference) {
            // Differences grow, so after a while a new base is cheaper.
            if self.series.back().is_none_or(|series| series.bytes + difference.len() > 2 * series.base.len()) {
                self.begin_series(cursor, text);
                difference = cursor.difference_from(cursor);
            }
            self.push(difference);
        }
        format!("{:016x}.{}", self.issuer, self.next - 1)
    }

    /// Returns the cursor of a name; `None` if it is foreign or forgotten.
    pub(super) fn resolve(&self, Name { issuer, number }: Name) -> Option<Cursor> {
        let series = self.series.iter().rfind(|series| series.first <= number).filter(|_| issuer == self.issuer)?;
        let difference = series.differences.get(usize::try_from(number - series.first).ok()?)?;
        Cursor::parse(series.base.as_bytes())?.with_difference(difference)
    }

    fn begin_series(&mut self, cursor: &Cursor, text: &str) {
        self.base.clone_from(cursor);
        self.bytes += text.len();
        self.series.push_back(Series {
            first: self.next,
            base: text.into(),
            differences: Vec::new(),
            bytes: text.len(),
        });
    }

    fn push(&mut self, difference: Vec<u8>) {
        let series = self.series.back_mut().expect("a series has begun");
        let bytes = difference.len() + size_of::<Box<[u8]>>();
        series.differences.push(difference.into());
        series.bytes += bytes;
        self.bytes += bytes;
        self.next += 1;
        while self.bytes > self.bytes_max && self.series.len() > 1 {
            self.bytes -= self.series.pop_front().map_or(0, |series| series.bytes);
        }
    }
}

impl Name {
    /// No cursor has this form.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let (issuer, number) = str::from_utf8(text).ok()?.split_once('.')?;
        Some(Self { issuer: u64::from_str_radix(issuer, 16).ok()?, number: number.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::changes::ChangeId;
    use quorate_engine::ids::{GroupId, LogIndex};

    use super::*;

    /// Returns a cursor in which the groups below `moved` are at `index`.
    fn cursor(groups: std::ops::Range<u32>, moved: u32, index: u64) -> Cursor {
        let id = |group| ChangeId { index: LogIndex(if group < moved { index } else { 1 }), rest: 1 << 50 };
        Cursor::from_positions(groups.map(|group| (GroupId(group), id(group))))
    }

    fn issue(ids: &mut Ids, cursor: &Cursor) -> Name {
        Name::parse(ids.issue(cursor, &cursor.to_string()).as_bytes()).unwrap()
    }

    #[test]
    fn the_default_number_of_groups_needs_no_name() {
        let cursor = cursor(0..64, 64, 1 << 40);
        assert_eq!(Ids::new(1).issue(&cursor, &cursor.to_string()), cursor.to_string());
    }

    #[test]
    fn a_name_leads_to_its_cursor_only_where_it_was_issued() {
        let mut ids = Ids::new(1);
        // Groups also come and go.
        let cursors: Vec<Cursor> = (0..100).map(|step| cursor(step / 10..200 + step / 7, step, 7)).collect();
        let names: Vec<Name> = cursors.iter().map(|cursor| issue(&mut ids, cursor)).collect();
        assert!((2..50).contains(&ids.series.len()));
        assert_eq!(issue(&mut ids, &cursors[99]), names[99]);
        assert_eq!(names.iter().map(|name| ids.resolve(*name).unwrap()).collect::<Vec<_>>(), cursors);
        let mut other = Ids::new(1);
        issue(&mut other, &cursors[0]);
        assert_eq!((other.resolve(names[0]), ids.resolve(Name { number: u64::MAX, ..names[0] })), (None, None));
    }

    #[test]
    #[ignore = "slow; `.ci/run` runs it"]
    fn the_oldest_names_are_forgotten() {
        let (mut ids, cursors) = (Ids::new(2), [2, 3, 4].map(|index| cursor(0..4096, 4096, index)));
        let names: Vec<Name> = cursors.iter().cycle().take(300).map(|cursor| issue(&mut ids, cursor)).collect();
        assert!(ids.bytes <= BYTES_MAX / 2);
        assert_eq!((ids.resolve(names[0]), ids.resolve(names[299])), (None, Some(cursors[2].clone())));
    }
}
