//! The recent pages of the shared read, encoded once for all readers. A reader is only an index into them.
//!
//! # Invariants
//! The last entry is a mark, unless there are none. Indexes are never reused.
//!
//! # Bounds
//! [`BYTES_MAX`], or as little as an eighth of it under a low `node.resident_max`, but always one page. The oldest entries are
//! evicted, even if unread.

use std::collections::VecDeque;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_engine::changes::ChangeId;
use quorate_engine::feed::{self, Cursor};
use quorate_engine::ids::GroupId;
use serde_json::{Map, Value};

const BYTES_MAX: usize = 16 << 20;
/// What a cursor takes in memory, roughly.
const CURSOR_BYTES_PER_GROUP: usize = 64;
/// How many marks a reader that has caught up is compared with. It is nearly always past one of the last few.
const MARKS_SEARCHED: usize = 256;

pub(super) struct History {
    entries: VecDeque<Entry>,
    /// The index of the oldest entry.
    first: u64,
    bytes: usize,
    bytes_max: usize,
}

enum Entry {
    Event(Event),
    Mark(Mark),
}

pub(super) struct Event {
    /// `None` if it concerns a range of keys.
    pub(super) key: Option<Box<[u8]>>,
    /// Its place in the logs. `None` for `snapshot` and `reset`.
    pub(super) change: Option<(GroupId, ChangeId)>,
    /// The `data` line.
    pub(super) line: Box<str>,
}

/// The position after a page.
pub(super) struct Mark {
    pub(super) cursor: Cursor,
    /// What readers get for it.
    pub(super) id: String,
}

/// Where a reader is in the history.
pub(super) struct Position {
    next: u64,
    /// How far it has read by itself, while that is ahead of `next` in some group.
    seen: Option<Cursor>,
}

/// The entries that a reader needs have been discarded.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Overtaken;

/// Messages for one reader.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    text: String,
    /// Whether the last message lacks its closing blank line, so that it can still get an id.
    is_open: bool,
    pub(super) event_count: u64,
    /// Whether keys have changed without an event of their own.
    pub(super) has_gap: bool,
}

impl History {
    /// Returns an empty history that takes the usual memory divided by `divisor`.
    pub(super) fn new(divisor: usize) -> Self {
        Self { entries: VecDeque::new(), first: 0, bytes: 0, bytes_max: BYTES_MAX / divisor }
    }

    pub(super) fn append(&mut self, events: Vec<Event>, mark: Mark) {
        let page_first = self.end();
        for entry in events.into_iter().map(Entry::Event).chain([Entry::Mark(mark)]) {
            self.bytes += entry.bytes();
            self.entries.push_back(entry);
        }
        while self.bytes > self.bytes_max && self.first < page_first {
            self.bytes -= self.entries.pop_front().map_or(0, |entry| entry.bytes());
            self.first += 1;
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self { entries: VecDeque::new(), first: self.end(), bytes: 0, bytes_max: self.bytes_max };
    }

    /// Returns the index of the next entry.
    pub(super) fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    pub(super) fn last_mark(&self) -> Option<&Mark> {
        self.entries.back().and_then(Entry::mark)
    }

    /// Returns the position of a reader that wants no past events.
    pub(super) fn join_now(&self) -> Position {
        Position { next: self.end(), seen: None }
    }

    /// Returns a position, not below `since`, from which a reader at `cursor` misses and repeats nothing.
    pub(super) fn join_at(&self, cursor: Cursor, since: u64) -> Option<Position> {
        let entries = (since..=self.end()).rev().zip(self.entries.iter().rev());
        let mut marks = entries.filter_map(|(next, entry)| Some((next, entry.mark()?))).take(MARKS_SEARCHED);
        let (next, mark) = marks.find(|(_, mark)| cursor.has_reached(&mark.cursor))?;
        Some(Position { next, seen: (!mark.cursor.has_reached(&cursor)).then_some(cursor) })
    }

    /// Returns a reader's next events, until they fill `bytes_max`, and advances its position.
    pub(super) fn read(&self, position: &mut Position, prefix: &[u8], bytes_max: usize) -> Result<Chunk, Overtaken> {
        let mut chunk = Chunk::default();
        for entry in self.since(position.next)? {
            match entry {
                Entry::Event(event) if !event.matches(prefix) || position.has_seen(event) => {}
                Entry::Event(_) if chunk.text.len() >= bytes_max => break,
                Entry::Event(event) => chunk.push(event),
                Entry::Mark(mark) => {
                    position.seen.take_if(|seen| mark.cursor.has_reached(seen));
                    if chunk.is_open {
                        chunk.push_id(&mark.id);
                    }
                }
            }
            position.next += 1;
        }
        Ok(chunk)
    }

    fn since(&self, index: u64) -> Result<impl Iterator<Item = &Entry>, Overtaken> {
        let offset = index.checked_sub(self.first).and_then(|offset| usize::try_from(offset).ok());
        Ok(self.entries.range(offset.ok_or(Overtaken)?..))
    }
}

impl Position {
    fn has_seen(&self, event: &Event) -> bool {
        self.seen.as_ref().zip(event.change).is_some_and(|(seen, (group, id))| seen.includes(group, id))
    }
}

impl Entry {
    fn mark(&self) -> Option<&Mark> {
        if let Self::Mark(mark) = self { Some(mark) } else { None }
    }

    /// Estimates its memory.
    fn bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Event(event) => event.line.len() + event.key.as_ref().map_or(0, |key| key.len()),
                Self::Mark(mark) => CURSOR_BYTES_PER_GROUP * mark.cursor.group_count() + mark.id.len(),
            }
    }
}

impl Event {
    /// JSON escapes line breaks, so no key or value can end the `data` line.
    pub(super) fn new(event: &feed::Event) -> Self {
        let object = event.fields().map(|(name, bytes)| match str::from_utf8(bytes) {
            Ok(text) => (name.to_owned(), Value::from(text)),
            Err(_) => (format!("{name}_base64"), STANDARD.encode(bytes).into()),
        });
        let group = event.field("group").and_then(|group| str::from_utf8(group).ok()?.parse().ok()).map(GroupId);
        Self {
            key: event.field("key").map(Box::from),
            change: group.zip(event.field("id").and_then(|id| ChangeId::parse(id, 0))),
            line: format!("data: {}\n", Value::Object(object.collect::<Map<_, _>>())).into(),
        }
    }

    fn matches(&self, prefix: &[u8]) -> bool {
        self.key.as_ref().is_none_or(|key| key.starts_with(prefix))
    }
}

impl Chunk {
    pub(super) fn push(&mut self, event: &Event) {
        self.close();
        self.text.push_str(&event.line);
        self.is_open = true;
        self.event_count += 1;
        self.has_gap |= event.key.is_none();
    }

    /// Gives the last message an id. Without one, the id stands alone, which only moves the browser's position.
    pub(super) fn push_id(&mut self, id: &str) {
        self.text.extend(["id: ", id, "\n\n"]);
        self.is_open = false;
    }

    pub(super) fn capacity(&self) -> usize {
        self.text.capacity()
    }

    pub(super) fn into_text(mut self) -> String {
        self.close();
        self.text
    }

    fn close(&mut self) {
        if std::mem::take(&mut self.is_open) {
            self.text.push('\n');
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::ids::LogIndex;

    use super::*;

    fn id(index: u64) -> ChangeId {
        ChangeId { index: LogIndex(index), rest: 1 }
    }

    fn cursor(indexes: [u64; 2]) -> Cursor {
        Cursor::from_positions((0..).map(GroupId).zip(indexes.map(id)))
    }

    /// Appends changes, given by group and index, and a mark that is named after its indexes.
    fn append(history: &mut History, changes: &[(u32, u64)], end: [u64; 2]) {
        let event = |&(group, index): &(u32, u64)| Event {
            key: Some(b"k".as_slice().into()),
            change: Some((GroupId(group), id(index))),
            line: format!("data: {group}.{index}\n").into(),
        };
        history.append(changes.iter().map(event).collect(), Mark { cursor: cursor(end), id: format!("{end:?}") });
    }

    #[test]
    fn a_reader_between_two_marks_gets_each_later_change_once() {
        let mut history = History::new(1);
        append(&mut history, &[], [1, 1]);
        append(&mut history, &[(0, 2), (0, 3), (1, 2)], [3, 2]);
        assert!(history.join_at(cursor([0, 3]), 0).is_none(), "it would miss a change");
        assert!(history.join_at(cursor([2, 3]), 2).is_none(), "that page was read for a narrower prefix");
        let mut position = history.join_at(cursor([2, 3]), 0).unwrap();
        append(&mut history, &[(1, 3), (1, 4)], [3, 4]);
        let text = history.read(&mut position, b"k", usize::MAX).unwrap().into_text();
        assert_eq!(text, "data: 0.3\nid: [3, 2]\n\ndata: 1.4\nid: [3, 4]\n\n");
        assert!(position.seen.is_none());
    }

    #[test]
    fn it_keeps_its_part_of_the_memory_or_one_page() {
        let (mut rng, mut history) = (fastrand::Rng::with_seed(1), History::new(BYTES_MAX / 4096));
        history.clear();
        for index in 1..200 {
            let page_first = history.end();
            append(&mut history, &vec![(0, index); rng.usize(..60)], [index, 1]);
            let bytes: usize = history.entries.iter().map(Entry::bytes).sum();
            assert!(history.first <= page_first && (bytes <= 4096 || history.first == page_first), "{bytes} bytes");
        }
    }

    #[test]
    fn only_the_last_chunk_of_a_page_has_its_id() {
        let mut history = History::new(1);
        let mut position = history.join_now();
        append(&mut history, &[(0, 1), (1, 1)], [1, 1]);
        let chunks = [(); 3].map(|()| history.read(&mut position, b"", 1).unwrap().into_text());
        assert_eq!(chunks, ["data: 0.1\n\n", "data: 1.1\nid: [1, 1]\n\n", ""]);
    }
}
