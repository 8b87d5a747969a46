//! Reads and checks an archive on another thread, so that a replay spends its own time on the machine.

use std::mem::take;
use std::ops::ControlFlow;
use std::panic::resume_unwind;
use std::sync::mpsc::{self, SyncSender};
use std::thread;

use quorate_engine::archive;

use super::{Cause, Directory, Error, shown};

/// A chunk is passed on once it has this many bytes or entries.
const CHUNK_BYTES: usize = 64 << 10;
const CHUNK_LEN: usize = 1024;
/// The most chunks that wait for the visitor.
const QUEUE_LEN: usize = 8;

/// Copies of consecutive entries.
#[derive(Default)]
struct Chunk {
    /// The id of each entry, and its number of fields.
    entries: Vec<(u64, usize)>,
    /// The lengths of the name and the value of each field.
    lens: Vec<[usize; 2]>,
    bytes: Vec<u8>,
}

/// Calls `visit` with each entry until it breaks off. Returns what it broke off with.
///
/// Damage beyond the entry at which `visit` has broken off is no error, although the reader may have found it.
pub(super) fn read<B>(
    directory: &mut Directory,
    mut visit: impl FnMut(u64, &[(&[u8], &[u8])]) -> ControlFlow<B>,
) -> Result<Option<B>, Error> {
    let path = shown(directory.path());
    thread::scope(|scope| {
        let (sender, receiver) = mpsc::sync_channel(QUEUE_LEN);
        let reader = thread::Builder::new().name("archive".to_owned());
        let reader = reader.spawn_scoped(scope, move || send_chunks(directory, &sender));
        let reader = reader.map_err(|error| Cause::Read(path, error))?;
        // This drops the receiver, which stops the reader.
        let broken = receiver.into_iter().find_map(|chunk| chunk.visit(&mut visit).break_value());
        match reader.join().unwrap_or_else(|panic| resume_unwind(panic)) {
            Err(error) if broken.is_none() => Err(error),
            _ => Ok(broken),
        }
    })
}

fn send_chunks(directory: &mut Directory, sender: &SyncSender<Chunk>) -> Result<(), Error> {
    let mut chunk = Chunk::default();
    let result = directory.run(|disk| {
        archive::read(disk, &mut |id, fields| {
            chunk.push(id, fields);
            let has_visitor = !chunk.is_full() || sender.send(take(&mut chunk)).is_ok();
            if has_visitor { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })
    });
    // The entries before any damage are valid. The visitor may have broken off already.
    drop(sender.send(chunk));
    result
}

impl Chunk {
    fn push(&mut self, id: u64, fields: &[(&[u8], &[u8])]) {
        self.entries.push((id, fields.len()));
        for (name, value) in fields {
            self.lens.push([name.len(), value.len()]);
            self.bytes.extend_from_slice(name);
            self.bytes.extend_from_slice(value);
        }
    }

    fn is_full(&self) -> bool {
        self.bytes.len() >= CHUNK_BYTES || self.entries.len() >= CHUNK_LEN
    }

    fn visit<B>(&self, visit: &mut impl FnMut(u64, &[(&[u8], &[u8])]) -> ControlFlow<B>) -> ControlFlow<B> {
        let (mut lens, mut bytes, mut fields) = (self.lens.iter(), self.bytes.as_slice(), Vec::new());
        let mut next = |len: usize| bytes.split_off(..len).expect("it was pushed");
        for &(id, field_count) in &self.entries {
            fields.clear();
            fields.extend(lens.by_ref().take(field_count).map(|&[name, value]| (next(name), next(value))));
            visit(id, &fields)?;
        }
        ControlFlow::Continue(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::archive::Archiver;

    use super::*;

    const SEGMENT_COUNT: u64 = 4;
    const SEGMENT_LEN: u64 = 3 * CHUNK_LEN as u64 + 7;

    /// Visits the entries through `last`, checks each, and returns how many there were.
    fn visit_through(directory: &mut Directory, last: u64) -> (u64, Result<Option<u64>, Error>) {
        let mut count = 0;
        let result = read(directory, |id, fields| {
            count += 1;
            assert_eq!((id, fields), (count, &[(&b"id"[..], &id.to_le_bytes()[..]), (b"", b"")][..]));
            if id == last { ControlFlow::Break(id) } else { ControlFlow::Continue(()) }
        });
        (count, result)
    }

    #[test]
    fn entries_arrive_in_order_and_later_damage_is_an_error_only_if_it_is_reached() {
        let (folder, count) = (tempfile::tempdir().unwrap(), SEGMENT_COUNT * SEGMENT_LEN);
        let mut directory = Directory::lock(folder.path()).unwrap();
        let (mut archiver, mut writer) = directory.run(|disk| Archiver::open(disk, b"s", 0)).unwrap();
        for id in 1..=count {
            archiver.push((id, 0), &[(b"id", &id.to_le_bytes()), (b"", b"")]).unwrap();
            if id % SEGMENT_LEN == 0 {
                directory.run(|disk| writer.append(disk, archiver.take_batch())).unwrap();
            }
        }
        assert!(matches!(visit_through(&mut directory, u64::MAX), (seen, Ok(None)) if seen == count));
        // The reader is waiting for room in the queue.
        assert!(matches!(visit_through(&mut directory, 1), (1, Ok(Some(1)))));

        let mut segments = Vec::from_iter(std::fs::read_dir(folder.path()).unwrap().map(|file| file.unwrap().path()));
        segments.sort();
        let mut bytes = std::fs::read(&segments[1]).unwrap();
        bytes[5_000] ^= 1;
        std::fs::write(&segments[1], bytes).unwrap();
        assert!(matches!(visit_through(&mut directory, u64::MAX), (SEGMENT_LEN, Err(_))));
        assert!(matches!(visit_through(&mut directory, SEGMENT_LEN), (SEGMENT_LEN, Ok(Some(_)))));
    }
}
