//! The `redb` sink: a local file with every group that this node holds, for recovery after all nodes lose their memory.
//!
//! | table | key | value |
//! |---|---|---|
//! | `keys` | slot (2 bytes, big-endian) and name | loss generation, entry, end in nanoseconds since the Unix epoch or 0 (8 bytes each, little-endian), 0 or 1, then a string as it is, or the fields of a hash, each with its value, each behind its length (4 bytes, little-endian) |
//! | `groups` | number | loss generation, epoch, claims, mark or 0, latest entry (8 bytes each, little-endian), then the history, a space and the patterns of the keys in UTF-8 |
//! | `successors` | number | first and last slot of a group that a split or merge has created |
//! | `transitions`, `transition_gaps` | see `audit` | |
//! | `about` | `format` | the format version; a file without it has format 1 |
//!
//! Keys and groups change in one transaction, which is durable before it is acknowledged.

mod audit;

use std::collections::HashSet;
use std::io::ErrorKind;
use std::ops::Bound;
use std::path::PathBuf;

use quorate_engine::flat::{FlatMap, FlatSet};
use quorate_engine::ids::{Epoch, GroupId, LogIndex, Slot};
use quorate_engine::machine::command::{items, push_item};
use quorate_engine::machine::stored::{Stored, StoredValue};
use quorate_engine::partition::first_group;
use quorate_engine::sink::{Answer, Batch, Guard, Kept, Mark, Overlap, Question, Row, claim_among, covering};
use quorate_engine::slots::{SlotMap, SlotRange};
use redb::backends::FileBackend;
use redb::{Database as File, ReadableDatabase as _, ReadableTable, Table, TableDefinition};

use super::copies::Age;
use super::{Database, Done, PAGE_ROWS_MAX, Page, Request};

pub use audit::read_audit;

/// The layout that this release reads and writes.
const FORMAT: u32 = 1;
/// The page cache is not counted in `node.memory_max`, and redb's default is 1 GiB.
const CACHE_BYTES: usize = 16 << 20;

const ABOUT: TableDefinition<'static, &'static str, u32> = TableDefinition::new("about");
const KEYS: TableDefinition<'static, &'static [u8], &'static [u8]> = TableDefinition::new("keys");
const GROUPS: TableDefinition<'static, u32, &'static [u8]> = TableDefinition::new("groups");
const SUCCESSORS: TableDefinition<'static, u32, (u16, u16)> = TableDefinition::new("successors");

type Keys<'a> = Table<'a, &'static [u8], &'static [u8]>;
type Groups<'a> = Table<'a, u32, &'static [u8]>;

/// A sink database in a local file.
#[derive(Debug)]
pub(super) struct Redb {
    path: PathBuf,
    /// The patterns of the keys that it gets.
    wanted: String,
    file: Option<File>,
    history: String,
    /// The same as a number.
    history_id: u64,
    /// Known once it is open.
    partitions: Option<SlotMap>,
}

impl Redb {
    pub(super) fn new(path: PathBuf, wanted: String) -> Self {
        Self { path, wanted, file: None, history: String::new(), history_id: 0, partitions: None }
    }

    /// Returns the file and its format. The tables of an unknown format are not touched.
    fn open_file(&self) -> Result<(File, u32), redb::Error> {
        if let Some(folder) = self.path.parent() {
            crate::io::private_file::create_dir(folder)?;
        }
        let file = crate::io::private_file::open(&self.path)?;
        // By default redb verifies checksums only after a crash.
        let file = File::builder()
            .set_cache_size(CACHE_BYTES)
            .set_check_integrity_on_open(true)
            .create_with_backend(FileBackend::new(file))?;
        let transaction = file.begin_write()?;
        let format = transaction.open_table(ABOUT)?.get("format")?.map_or(1, |format| format.value());
        if format == FORMAT {
            transaction.open_table(ABOUT)?.insert("format", FORMAT)?;
            transaction.open_table(KEYS)?;
            transaction.open_table(GROUPS)?;
            transaction.open_table(SUCCESSORS)?;
            transaction.commit()?;
        }
        Ok((file, format))
    }

    fn with_file<T>(&self, work: impl FnOnce(&File) -> Result<T, redb::Error>) -> Result<T, String> {
        work(self.file.as_ref().ok_or("the file is not open")?).map_err(|error| self.describe(&error))
    }

    fn describe(&self, error: &redb::Error) -> String {
        let path = self.path.display();
        let is_damaged = match error {
            redb::Error::Io(error) => matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof),
            other => matches!(other, redb::Error::Corrupted(_)),
        };
        if is_damaged {
            format!("{path} is damaged ({error}); restore it from a backup, or move it away to start a new file")
        } else {
            format!("{path}: {error}")
        }
    }

    fn write(&self, file: &File, requests: &[Request]) -> Result<Done, redb::Error> {
        let transaction = file.begin_write()?;
        let (mut answers, mut rows) = (Vec::with_capacity(requests.len()), 0);
        let own_name = format!("{} {}", self.history, self.wanted);
        {
            let (mut keys, mut groups) = (transaction.open_table(KEYS)?, transaction.open_table(GROUPS)?);
            for Request { ask, guard, .. } in requests {
                let (name, mut kept) = read_group(&groups, ask.group.0)?;
                let (history, wanted) = name.split_once(' ').unwrap_or((&name, ""));
                // With other patterns, keys are missing or too many.
                kept.mark = kept.mark.filter(|_| wanted == self.wanted);
                let answer = match &ask.what {
                    Question::Claim { slots, may_overwrite } => {
                        let mut successors = transaction.open_table(SUCCESSORS)?;
                        let mut overlaps = self.overlaps(&groups, &successors, (ask.group, *slots))?;
                        // A file with a different group layout may still hold rows in these slots.
                        let has_others =
                            if kept.term == 0 { has_keys(&keys, *slots)? } else { history != self.history };
                        let answer = claim_among((&mut kept, &mut overlaps), (ask, *slots), *may_overwrite, has_others);
                        if let Answer::Claimed { mark, .. } = answer {
                            if has_others && mark.is_none() && *may_overwrite {
                                // They would look as new as those of this cluster.
                                delete_old(&mut keys, *slots, &|_, _| false)?;
                            }
                            overlaps.iter().try_for_each(|other| {
                                write_group(&mut groups, other.group.0, &own_name, &other.kept)
                            })?;
                            if self.partitions.is_some_and(|partitions| ask.group.0 >= partitions.partition_count()) {
                                successors.insert(ask.group.0, (slots.first.0, slots.last.0))?;
                            }
                        }
                        answer
                    }
                    Question::Write(batch) => {
                        let answer = kept.write_guarded(ask, batch, guard);
                        if answer == Answer::Written {
                            write_batch(&mut keys, ask.loss_gen, batch, guard)?;
                            audit::write(&transaction, self.history_id, guard)?;
                            rows += batch.rows.len() as u64;
                        }
                        answer
                    }
                };
                if let Answer::Claimed { .. } | Answer::Written = answer {
                    write_group(&mut groups, ask.group.0, &own_name, &kept)?;
                }
                answers.push(answer);
            }
        }
        transaction.commit()?;
        Ok(Done { answers, rows, refused: Vec::new(), unrelated: Vec::new() })
    }

    /// Returns the records of the other groups of a partition that have claimed some of these slots.
    fn overlaps(
        &self,
        groups: &impl ReadableTable<u32, &'static [u8]>,
        successors: &impl ReadableTable<u32, (u16, u16)>,
        (group, slots): (GroupId, SlotRange),
    ) -> Result<Vec<Overlap>, redb::StorageError> {
        let first = self.partitions.map(|partitions| (first_group(partitions, group), partitions));
        let mut ranges = Vec::from_iter(first.map(|(first, partitions)| (first, partitions.slots_of(first))));
        for entry in successors.iter()? {
            let (other, (first, last)) = entry.map(|(other, slots)| (other.value(), slots.value()))?;
            ranges.push((GroupId(other), SlotRange { first: Slot(first), last: Slot(last) }));
        }
        let mut overlaps = Vec::new();
        for (other, of_other) in
            ranges.into_iter().filter(|(other, of_other)| *other != group && slots.overlaps(*of_other))
        {
            let (name, kept) = read_group(groups, other.0)?;
            let (history, wanted) = name.split_once(' ').unwrap_or((&name, ""));
            let kept = Kept { mark: kept.mark.filter(|_| wanted == self.wanted), ..kept };
            overlaps.extend((kept.term > 0).then_some(Overlap {
                group: other,
                slots: of_other,
                kept,
                is_foreign: history != self.history,
            }));
        }
        Ok(overlaps)
    }

    /// Returns the record that describes all rows of a group, if one does.
    fn covering(&self, file: &File, group: GroupId, slots: SlotRange) -> Result<Option<Kept>, redb::Error> {
        let transaction = file.begin_read()?;
        let groups = transaction.open_table(GROUPS)?;
        let overlaps = self.overlaps(&groups, &transaction.open_table(SUCCESSORS)?, (group, slots))?;
        Ok(covering(read_group(&groups, group.0)?.1, &overlaps, slots))
    }

    fn age_in(&self, file: &File, group: GroupId, slots: SlotRange) -> Result<Age, redb::Error> {
        let transaction = file.begin_read()?;
        if let Some(kept @ Kept { mark: Some(mark), .. }) = self.covering(file, group, slots)? {
            return Ok((kept.loss_gen, mark.through, mark.latest));
        }
        let [start, end] = [slots.first, Slot(slots.last.0 + 1)].map(|slot| place(slot, b""));
        let keys = transaction.open_table(KEYS)?;
        let rank = keys.range(&*start..&*end)?.try_fold(1, |count, row| row.map(|_| count + 1))?;
        Ok((0, LogIndex(0), LogIndex(rank)))
    }

    fn page(file: &File, slots: SlotRange, after: Option<&Row>) -> Result<Vec<Row>, redb::Error> {
        let keys = file.begin_read()?.open_table(KEYS)?;
        let first = match after {
            None => Bound::Included(place(slots.first, b"")),
            Some(row) => Bound::Excluded(place(row.slot, &row.key)),
        };
        let last = slots.last.0.checked_add(1).map(|behind| place(Slot(behind), b""));
        let last = last.map_or(Bound::Unbounded, Bound::Excluded);
        let range = (as_slice(&first), as_slice(&last));
        let rows = keys.range(range)?.take(PAGE_ROWS_MAX).map(|entry| {
            let (key, value) = entry?;
            let (slot, name) = key.value().split_first_chunk().ok_or_else(|| unreadable("a key"))?;
            let slot = Slot(u16::from_be_bytes(*slot));
            Ok(Row { slot, key: name.to_vec(), stored: decode(value.value()) })
        });
        rows.collect::<Result<Vec<Row>, redb::StorageError>>().map_err(Into::into)
    }
}

impl Database for Redb {
    fn open(&mut self, history: u64, partitions: SlotMap) -> Result<(), String> {
        // Releases the file lock.
        self.file = None;
        let (file, format) = self.open_file().map_err(|error| self.describe(&error))?;
        if format != FORMAT {
            let path = self.path.display();
            return Err(format!("{path} has format {format} but this release supports {FORMAT}; upgrade Quorate"));
        }
        (self.file, self.history, self.partitions) = (Some(file), format!("{history:016x}"), Some(partitions));
        self.history_id = history;
        Ok(())
    }

    fn answer(&mut self, requests: &[Request]) -> Result<Done, String> {
        self.with_file(|file| self.write(file, requests))
    }

    fn records(&mut self, groups: &FlatSet<GroupId>) -> Result<FlatMap<GroupId, Kept>, String> {
        self.with_file(|file| {
            let table = file.begin_read()?.open_table(GROUPS)?;
            groups.iter().map(|group| Ok((*group, read_group(&table, group.0)?.1))).collect()
        })
    }

    fn read(&mut self, slots: SlotRange, after: Option<&Row>) -> Result<Vec<Row>, String> {
        self.with_file(|file| Self::page(file, slots, after))
    }

    fn is_partial(&mut self, page: &Page) -> Result<bool, String> {
        let kept = self.with_file(|file| self.covering(file, page.group, page.slots))?;
        Ok(kept.is_none_or(|kept| kept.term > 0 && kept.mark.is_none()))
    }

    fn age(&self, group: GroupId, slots: SlotRange) -> Result<Option<Age>, String> {
        self.with_file(|file| self.age_in(file, group, slots)).map(Some)
    }
}

fn unreadable(what: &str) -> redb::StorageError {
    redb::StorageError::Corrupted(format!("{what} is unreadable"))
}

fn as_slice(bound: &Bound<Vec<u8>>) -> Bound<&[u8]> {
    match bound {
        Bound::Included(key) => Bound::Included(key),
        Bound::Excluded(key) => Bound::Excluded(key),
        Bound::Unbounded => Bound::Unbounded,
    }
}

fn place(slot: Slot, key: &[u8]) -> Vec<u8> {
    [&slot.0.to_be_bytes(), key].concat()
}

fn write_batch(keys: &mut Keys<'_>, loss_gen: u64, batch: &Batch, guard: &Guard) -> Result<(), redb::StorageError> {
    for Row { slot, key, stored } in &batch.rows {
        let place = place(*slot, key);
        match stored {
            Some(stored) => drop(keys.insert(&*place, &*encode(loss_gen, batch.at, stored))?),
            None => drop(keys.remove(&*place)?),
        }
    }
    let spared: HashSet<&[u8]> = guard.spared().collect();
    // One sweep per range: each one reads the neighbouring row, which may be a hash too large for the cache.
    for slots in batch.whole.chunk_by(|slot, next| slot.0 + 1 == next.0) {
        delete_old(keys, SlotRange { first: slots[0], last: slots[slots.len() - 1] }, &|place, value| {
            numbers(value).is_some_and(|([of, at], _)| of == loss_gen && at >= batch.fresh.0)
                || place.get(2..).is_some_and(|key| spared.contains(key))
        })?;
    }
    Ok(())
}

/// Deletes the keys of some slots but those whose value stays.
fn delete_old(
    keys: &mut Keys<'_>,
    slots: SlotRange,
    stays: &dyn Fn(&[u8], &[u8]) -> bool,
) -> Result<(), redb::StorageError> {
    let first = place(slots.first, b"");
    let end = slots.last.0.checked_add(1).map_or(Bound::Unbounded, |behind| Bound::Excluded(place(Slot(behind), b"")));
    keys.retain_in((Bound::Included(&*first), as_slice(&end)), |place, value| stays(place, value))
}

fn has_keys(keys: &Keys<'_>, slots: SlotRange) -> Result<bool, redb::StorageError> {
    let first = place(slots.first, b"");
    let found = keys.range(&*first..)?.next().transpose()?;
    Ok(found.is_some_and(|(key, _)| key.value().get(..2).is_some_and(|slot| *slot <= slots.last.0.to_be_bytes()[..])))
}

fn read_group(
    groups: &impl ReadableTable<u32, &'static [u8]>,
    group: u32,
) -> Result<(String, Kept), redb::StorageError> {
    let Some(value) = groups.get(group)? else { return Ok((String::new(), Kept::default())) };
    let damaged = || unreadable(&format!("the record of group {group}"));
    let ([loss_gen, epoch, term, through, latest], history) = numbers(value.value()).ok_or_else(damaged)?;
    let mark = (through > 0).then_some(Mark { through: LogIndex(through), latest: LogIndex(latest) });
    let history = String::from_utf8(history.to_vec()).map_err(|_| damaged())?;
    Ok((history, Kept { loss_gen, epoch: Epoch(epoch), term, mark }))
}

fn write_group(groups: &mut Groups<'_>, group: u32, history: &str, kept: &Kept) -> Result<(), redb::StorageError> {
    let [through, latest] = kept.mark.map_or([0; 2], |mark| [mark.through.0, mark.latest.0]);
    let numbers = [kept.loss_gen, kept.epoch.0, kept.term, through, latest].map(u64::to_le_bytes);
    groups.insert(group, &*[numbers.as_flattened(), history.as_bytes()].concat())?;
    Ok(())
}

fn encode(loss_gen: u64, at: LogIndex, stored: &Stored) -> Vec<u8> {
    let mut value = Vec::with_capacity(25 + stored.value.len_bytes());
    value.extend_from_slice(&loss_gen.to_le_bytes());
    value.extend_from_slice(&at.0.to_le_bytes());
    value.extend_from_slice(&stored.ends_at_ns.unwrap_or(0).to_le_bytes());
    match &stored.value {
        StoredValue::Text(text) => {
            value.push(0);
            value.extend_from_slice(text);
        }
        StoredValue::Hash(fields) => {
            value.push(1);
            fields.iter().flat_map(|(field, of)| [field, of]).for_each(|item| push_item(&mut value, item));
        }
    }
    value
}

/// Returns `None` for an unreadable value, which fails the load with the name of its key.
fn decode(value: &[u8]) -> Option<Stored> {
    let ([_, _, ends_at_ns], rest) = numbers(value)?;
    let value = match rest.split_first()? {
        (0, text) => StoredValue::Text(text.to_vec()),
        (1, content) => {
            let all: Vec<&[u8]> = items(content).collect();
            let (pairs, _) = all.as_chunks::<2>();
            let read_bytes: usize = pairs.as_flattened().iter().map(|item| size_of::<u32>() + item.len()).sum();
            if pairs.is_empty() || read_bytes != content.len() {
                return None;
            }
            StoredValue::Hash(pairs.iter().map(|[field, of]| (field.to_vec(), of.to_vec())).collect())
        }
        _ => return None,
    };
    Some(Stored { value, ends_at_ns: Some(ends_at_ns.cast_signed()).filter(|at| *at != 0) })
}

/// Splits `N` numbers off the front of a record.
fn numbers<const N: usize>(record: &[u8]) -> Option<([u64; N], &[u8])> {
    let numbers = record.as_chunks::<8>().0.first_chunk::<N>()?;
    Some((numbers.map(u64::from_le_bytes), &record[8 * N..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_stored_comes_back() {
        let fields = vec![(b"a".to_vec(), b"1".to_vec()), (b"".to_vec(), vec![0, 255])];
        for value in [StoredValue::Text(vec![]), StoredValue::Text(vec![0, 255, 7]), StoredValue::Hash(fields)] {
            for ends_at_ns in [None, Some(-1), Some(1_700_000_000_000_000_000)] {
                let stored = Stored { value: value.clone(), ends_at_ns };
                assert_eq!(decode(&encode(1, LogIndex(2), &stored)), Some(stored));
            }
        }
        assert_eq!(decode(b"short"), None);
    }

    #[test]
    fn a_truncated_hash_or_an_unknown_type_is_unreadable() {
        let value = StoredValue::Hash(vec![(b"city".to_vec(), b"Rome".to_vec())]);
        let mut record = encode(1, LogIndex(2), &Stored { value, ends_at_ns: None });
        (0..record.len()).for_each(|len| assert_eq!(decode(&record[..len]), None, "{len} bytes"));
        record[24] = 2;
        assert_eq!(decode(&record), None);
    }
}
