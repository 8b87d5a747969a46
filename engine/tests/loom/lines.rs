//! Lines under all interleavings of two and three threads and all values that weak memory allows, with two preemptions at most.
//!
//! Run with `RUSTFLAGS="--cfg loom --cfg planted" cargo test -p quorate-engine --test loom --release`. Stories say whether they have ended
//! well and do not panic: they are told again with each ordering weakened, and one of them must not end well then.
#![cfg(planted)]

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use loom::sync::atomic::{AtomicU64, Ordering};
use loom::thread;
use quorate_engine::ids::{EntryId, Epoch, LogIndex};
use quorate_engine::planted::{choose, coherence, ordering};
use quorate_engine::sync::lines::leased::LeasedWriter;
use quorate_engine::sync::lines::{LineReader, LineWriter, Read};
use quorate_engine::time::Instant;

const STORIES: [fn() -> bool; 5] = [
    a_new_lease_is_not_for_what_was_withdrawn_before,
    a_line_is_read_whole_and_never_older_than_what_was_heard_of,
    a_new_line_is_found_with_its_words_or_not_at_all,
    a_reader_goes_over_to_the_next_table,
    no_reader_sees_less_than_another_one_has_told_it,
];

/// One test, as there is one switch for the process.
#[test]
fn all_stories_end_well_and_every_ordering_is_needed_for_that() {
    assert_eq!(STORIES.map(always_ends_well), [true; STORIES.len()]);
    for weakened in ordering::ALL.into_iter().chain([coherence::END_FIRST]) {
        choose(weakened);
        assert!(!STORIES.into_iter().all(always_ends_well), "nothing goes wrong without {weakened}");
    }
}

fn always_ends_well(story: fn() -> bool) -> bool {
    let mut model = loom::model::Builder::new();
    (model.preemption_bound, model.max_branches) = (Some(2), 100_000);
    let is_well = Arc::new(AtomicBool::new(true));
    let noted = Arc::clone(&is_well);
    model.check(move || {
        noted.fetch_and(story(), Ordering::Relaxed);
    });
    is_well.load(Ordering::Relaxed)
}

/// The value and the entry of each write say the same number, in three words.
fn write(writer: &mut LineWriter, key: &[u8], number: u64) {
    let id = EntryId { epoch: Epoch(number), index: LogIndex(number) };
    writer.put(id, key, Ok(Some(&number.to_le_bytes())));
}

/// Returns the number that a line says, 0 if there is no such key; `None` if it is torn.
fn read(reader: &mut LineReader, key: &[u8]) -> Option<u64> {
    let mut value = Vec::new();
    match reader.read(key, &mut value) {
        Read::Absent => Some(0),
        Read::Value(id) => whole(id, &value),
        Read::Elsewhere => None,
    }
}

fn whole(id: EntryId, value: &[u8]) -> Option<u64> {
    (id.epoch.0 == id.index.0 && value == id.index.0.to_le_bytes()).then_some(id.index.0)
}

/// With 1 under `a`, another thread writes these and tells of the last number; `look` is given what was heard of by then.
fn beside_writer(writes: &'static [(&[u8], u64)], look: impl FnOnce(&mut LineReader, u64) -> bool) -> bool {
    let mut writer = LineWriter::new(8);
    write(&mut writer, b"a", 1);
    let (mut reader, heard) = (writer.reader(), Arc::new(AtomicU64::new(1)));
    let told = Arc::clone(&heard);
    let other = thread::spawn(move || {
        writes.iter().for_each(|(key, number)| write(&mut writer, key, *number));
        told.store(writes[writes.len() - 1].1, Ordering::Release);
        writer
    });
    let is_well = look(&mut reader, heard.load(Ordering::Acquire));
    drop(other.join().unwrap());
    is_well
}

fn a_line_is_read_whole_and_never_older_than_what_was_heard_of() -> bool {
    beside_writer(&[(b"a", 2)], |reader, heard| [Some(heard), read(reader, b"a"), read(reader, b"a")].is_sorted())
}

fn a_reader_goes_over_to_the_next_table() -> bool {
    // The table has two lines, and must not be more than half full.
    beside_writer(&[(b"b", 2), (b"a", 3)], |reader, heard| {
        let (later, earlier) = (read(reader, b"a"), read(reader, b"b"));
        Some(heard) <= later && earlier.is_some() && (later < Some(3) || earlier == Some(2))
    })
}

fn a_new_line_is_found_with_its_words_or_not_at_all() -> bool {
    let mut writer = LineWriter::new(8);
    let mut reader = writer.reader();
    let other = thread::spawn(move || {
        // The key whose name a line without words would have.
        write(&mut writer, b"", 1);
        writer
    });
    let found = read(&mut reader, b"");
    drop(other.join().unwrap());
    matches!(found, Some(0 | 1))
}

/// With readers that try once: two that spin could take turns for ever, for all that loom knows.
fn no_reader_sees_less_than_another_one_has_told_it() -> bool {
    let put = |writer: &mut LeasedWriter, number: u64| {
        writer.put(EntryId { epoch: Epoch(number), index: LogIndex(number) }, b"a", &number.to_le_bytes());
    };
    let mut writer = LeasedWriter::new(1);
    put(&mut writer, 1);
    writer.lease(Instant(1));
    let (reader, heard) = (writer.reader(), Arc::new(AtomicU64::new(1)));
    let look = move || {
        let (before, mut value) = (heard.load(Ordering::Acquire), Vec::new());
        let Some(id) = reader.read(b"a", &mut value, || Instant(0)) else { return true };
        heard.store(id.index.0, Ordering::Release);
        Some(before) <= whole(id, &value)
    };
    let readers = [thread::spawn(look.clone()), thread::spawn(look)];
    put(&mut writer, 2);
    readers.map(|reader| reader.join().unwrap()) == [true; 2]
}

fn a_new_lease_is_not_for_what_was_withdrawn_before() -> bool {
    let mut writer = LeasedWriter::new(1);
    writer.put(EntryId::START, b"a", b"old");
    let reader = writer.reader();
    let other = thread::spawn(move || reader.read(b"a", &mut Vec::new(), || Instant(5)));
    writer.withdraw(b"a");
    writer.lease(Instant(10));
    other.join().unwrap().is_none()
}
