use fastrand::Rng;

use super::*;
use crate::storage::wal::files::read_batches;
use crate::testing::disk::MemoryDisk;
use crate::testing::mapping::MemoryMapping;

const HALF_BYTES: usize = 6000;

/// Drains a ring, and checks that the visitor has seen what the log holds afterwards.
fn drain(mapping: &mut MemoryMapping, disk: &mut MemoryDisk) -> Result<bool, WalError> {
    let (mut visited, mut stored) = (Vec::<u8>::new(), Vec::<u8>::new());
    let is_whole = super::drain(mapping, disk, |records| visited.extend_from_slice(records))?;
    read_batches(disk, |records| {
        stored.extend_from_slice(records);
        Ok(())
    })?;
    assert!(visited == stored, "{} bytes were visited, and {} are stored", visited.len(), stored.len());
    Ok(is_whole)
}

/// A process that records a stream of bytes as a recorder does.
struct Process {
    mapping: MemoryMapping,
    ring: Ring,
    disk: MemoryDisk,
    writer: Writer,
    end: End,
    next: Batch,
    /// With whether the ring has all of it.
    in_flight: Option<(Batch, bool)>,
    stream: Vec<u8>,
    acknowledged_len: usize,
}

impl Process {
    fn start() -> Self {
        let (mapping, mut disk) = (MemoryMapping::new(HEADER_BYTES + 2 * HALF_BYTES), MemoryDisk::default());
        let (ring, writer) = (Ring::new(Box::new(mapping.clone())), Writer::create(&mut disk).expect("it has room"));
        let (next, in_flight, stream, acknowledged_len) = Default::default();
        let mut process =
            Self { mapping, ring, disk, end: writer.end(), writer, next, in_flight, stream, acknowledged_len };
        process.record(&[1]);
        process
    }

    /// Returns one whose first batch is synced.
    fn serving() -> Self {
        let mut process = Self::start();
        process.seal();
        process.sync();
        process
    }

    fn record(&mut self, bytes: &[u8]) {
        self.next.extend(bytes);
        self.stream.extend(bytes);
        let may_publish = self.in_flight.as_ref().is_none_or(|(_, is_published)| *is_published);
        if may_publish && self.ring.try_publish(self.next.records()) && !self.mapping.has_died() {
            self.acknowledged_len = self.stream.len();
        }
    }

    fn seal(&mut self) {
        let (is_published, batch) = (self.ring.try_publish(self.next.records()), core::mem::take(&mut self.next));
        self.end = self.end.after(&batch);
        if !batch.records().is_empty() {
            self.ring.on_sealed(self.end);
        }
        self.in_flight = (!self.mapping.has_died()).then_some((batch, is_published));
    }

    fn sync(&mut self) {
        let (mut batch, _) = self.in_flight.take().expect("a batch is in flight");
        self.writer.append(&mut self.disk, &mut batch).expect("it has room");
        assert_eq!(self.writer.end(), self.end);
        self.writer.confirm(&mut self.disk).expect("it has room");
        self.acknowledged_len = self.acknowledged_len.max(self.stream.len() - self.next.records().len());
        self.ring.on_synced();
    }

    fn step(&mut self, rng: &mut Rng) {
        match rng.u8(..4) {
            0 if self.in_flight.is_some() => self.sync(),
            0 => {
                self.next.begins_file = !self.next.records().is_empty() && rng.u8(..4) == 0;
                self.seal();
            }
            _ => self.record(&vec![rng.u8(1..); rng.usize(1..HALF_BYTES / 2)]),
        }
    }
}

fn content(disk: &mut MemoryDisk) -> Vec<u8> {
    let mut found = Vec::new();
    let visit = |records: &[u8]| {
        found.extend_from_slice(records);
        Ok(())
    };
    read_batches(disk, visit).expect("it was written here");
    found
}

#[test]
fn no_death_loses_what_was_acknowledged() {
    for seed in 0..500 {
        let (mut rng, mut process) = (Rng::with_seed(seed), Process::start());
        process.mapping.die_after(rng.u32(..80));
        while !process.mapping.has_died() {
            process.step(&mut rng);
        }
        let Process { mapping, mut disk, mut writer, in_flight, stream, acknowledged_len, .. } = process;
        if let Some((mut batch, _)) = in_flight {
            disk.fail_after(rng.u32(..10));
            let _ = writer.append(&mut disk, &mut batch);
        }
        // The next process dies too, while it drains the ring.
        let mut mapping = mapping.reopened();
        disk.restart();
        disk.fail_after(rng.u32(..10));
        let _ = drain(&mut mapping, &mut disk);
        disk.restart();
        assert!(drain(&mut mapping, &mut disk).unwrap(), "seed {seed}");
        disk.cut_power(&mut rng);
        let found = content(&mut disk);
        assert!(found.len() >= acknowledged_len && stream.starts_with(&found), "seed {seed}");
    }
}

#[test]
fn a_moved_ring_has_all_that_was_acknowledged_or_is_refused() {
    for seed in 0..200 {
        let (mut rng, mut process) = (Rng::with_seed(seed), Process::serving());
        (0..rng.u32(..20)).for_each(|_| process.step(&mut rng));
        process.mapping = MemoryMapping::new(HEADER_BYTES + 2 * HALF_BYTES);
        process.mapping.die_after(rng.u32(..30));
        process.ring.move_to(Box::new(process.mapping.clone()));
        let is_moved = !process.mapping.has_died();
        while !process.mapping.has_died() {
            process.step(&mut rng);
        }
        assert_eq!(drain(&mut process.mapping.reopened(), &mut process.disk).unwrap(), is_moved, "seed {seed}");
        let found = content(&mut process.disk);
        assert!(process.stream.starts_with(&found), "seed {seed}");
        assert!(!is_moved || found.len() >= process.acknowledged_len, "seed {seed}");
    }
}

#[test]
fn a_suspended_ring_takes_nothing_until_it_is_moved() {
    let mut process = Process::serving();
    process.record(b"a");
    process.ring.suspend();
    for _ in 0..2 {
        process.record(b"b");
        assert_eq!(process.acknowledged_len, process.stream.len() - 1);
        process.seal();
        process.sync();
    }
    process.mapping = MemoryMapping::new(HEADER_BYTES + 2 * HALF_BYTES);
    process.ring.move_to(Box::new(process.mapping.clone()));
    process.record(b"c");
    process.seal();
    process.sync();
    process.record(b"d");
    assert!(drain(&mut process.mapping, &mut process.disk).unwrap());
    assert_eq!(content(&mut process.disk), b"\x01abbcd");
}

#[test]
fn an_older_copy_of_the_files_is_refused_and_left_alone() {
    let mut process = Process::serving();
    let mut copy = process.disk.clone();
    process.record(b"a");
    process.seal();
    process.sync();
    process.record(b"b");
    assert!(!drain(&mut process.mapping, &mut copy).unwrap());
    assert_eq!(content(&mut copy), [1]);
    assert!(drain(&mut process.mapping, &mut process.disk).unwrap());
    assert_eq!(content(&mut process.disk), b"\x01ab");
}

#[test]
fn a_wrong_bit_is_refused_or_harmless() {
    let mut process = Process::serving();
    // The halves then follow the positions 2 and 3, which differ in one bit.
    process.record(b"synced, ");
    process.seal();
    process.sync();
    process.record(b"in flight");
    process.seal();
    process.record(b", collected");
    let bytes = (0..HEADER_BYTES + 16).chain(HEADER_BYTES + HALF_BYTES..HEADER_BYTES + HALF_BYTES + 16);
    let mut refused_count = 0;
    for (byte, bit) in bytes.flat_map(|byte| (0..8).map(move |bit| (byte, bit))) {
        let (mut mapping, mut disk) = (process.mapping.reopened(), process.disk.clone());
        mapping.edit(|bytes| bytes[byte] ^= 1 << bit);
        if drain(&mut mapping, &mut disk).unwrap() {
            assert_eq!(content(&mut disk), b"\x01synced, in flight, collected", "byte {byte}, bit {bit}");
        } else {
            refused_count += 1;
        }
    }
    assert!(refused_count > 8 * b"in flight, collected".len());
}

#[test]
fn memory_that_no_process_has_formatted_is_refused() {
    for len_bytes in [0, HEADER_BYTES - 1, 4096] {
        assert!(!drain(&mut MemoryMapping::new(len_bytes), &mut Process::serving().disk).unwrap());
    }
}
