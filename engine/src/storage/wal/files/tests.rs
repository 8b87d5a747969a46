use fastrand::Rng;

use super::*;
use crate::testing::disk::MemoryDisk;

/// Batch `n` is that byte, repeated.
fn batch(n: u8, len: usize) -> Batch {
    let mut batch = Batch::default();
    batch.extend(&vec![n; len]);
    batch
}

/// Returns a log with batches 1 and 2, and where it ends.
fn two_batches() -> (MemoryDisk, Writer) {
    let mut disk = MemoryDisk::default();
    let mut writer = Writer::create(&mut disk).unwrap();
    [batch(1, 100), batch(2, 5000)].iter_mut().for_each(|batch| writer.append(&mut disk, batch).unwrap());
    (disk, writer)
}

fn read(disk: &mut MemoryDisk) -> Result<(Vec<u8>, End), WalError> {
    let mut found = Vec::new();
    let (end, ..) = read_batches(disk, |records| {
        assert!(records.iter().all(|byte| *byte == records[0]), "nothing is invented");
        found.extend(records.first());
        Ok(())
    })?;
    Ok((found, end))
}

fn size(offset: u64) -> usize {
    usize::try_from(offset).unwrap()
}

#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn a_tail_that_is_torn_at_any_byte_is_dropped_and_the_log_goes_on() {
    let (whole, writer) = two_batches();
    let [start, end] = writer.end().batch.map(size);
    for at in start..start + 5000 {
        let mut disk = whole.clone();
        disk.edit(0, |file| file[at..end].fill(if at % 2 == 0 { 0 } else { 0xa5 }));
        let (found, end) = read(&mut disk).unwrap();
        assert_eq!(found, [1], "torn at {at}");
        assert!(at % 2 == 1 || tail(&mut disk) != Tail::Damaged, "a short write at {at}");
        if at % 97 == 0 {
            Writer::open_before(&mut disk, end, Tail::Torn).unwrap().append(&mut disk, &mut batch(3, 10)).unwrap();
            assert_eq!(read(&mut disk).unwrap().0, [1, 3]);
        }
    }
}

#[test]
fn a_flipped_bit_before_the_last_batch_is_damage() {
    let (whole, writer) = two_batches();
    for at in 0..size(writer.end().batch[0]) {
        let mut disk = whole.clone();
        disk.edit(0, |file| file[at] ^= 1 << (at % 8));
        assert!(matches!(read(&mut disk), Err(WalError::Damaged(_))), "flipped at {at}");
    }
}

#[test]
fn a_file_that_is_cut_off_is_damage() {
    let (whole, writer) = two_batches();
    for len in (0..=size(writer.end().offset())).step_by(512) {
        let mut disk = whole.clone();
        disk.edit(0, |file| file.truncate(len));
        assert!(matches!(read(&mut disk), Err(WalError::Damaged(_))), "cut at {len}");
    }
}

#[test]
fn a_missing_last_file_and_a_lost_end_of_the_one_before_are_noticed() {
    let (mut disk, mut writer) = two_batches();
    let end = size(writer.end().offset());
    let mut next = batch(3, 10);
    next.begins_file = true;
    writer.append(&mut disk, &mut next).unwrap();
    assert_eq!(read(&mut disk).unwrap().0, [1, 2, 3]);
    let mut shortened = disk.clone();
    shortened.edit(0, |file| file[end..].fill(0));
    assert!(matches!(read(&mut shortened), Err(WalError::Damaged(_))));
    disk.remove(1).unwrap();
    assert!(matches!(read(&mut disk), Err(WalError::Io(_))));
}

#[test]
fn a_power_cut_at_any_step_of_replacing_a_file_loses_at_most_that_batch() {
    for (changes, seed) in (0..14).flat_map(|changes| (0..12).map(move |seed| (changes, seed))) {
        let (mut disk, mut writer) = two_batches();
        let mut next = batch(3, 20_000);
        (next.begins_file, next.ends_checkpoint) = (true, true);
        disk.fail_after(changes);
        let is_synced = writer.append(&mut disk, &mut next).is_ok();
        disk.cut_power(&mut Rng::with_seed(seed));
        let (found, _) = read(&mut disk).unwrap();
        assert!(
            found == [3] || (!is_synced && [&[1, 2][..], &[1, 2, 3]].contains(&&found[..])),
            "{changes}: {found:?}"
        );
    }
}

#[test]
fn nothing_is_written_after_a_failed_sync() {
    let (mut disk, mut writer) = two_batches();
    disk.fail_next_sync();
    assert!(writer.append(&mut disk, &mut batch(3, 10)).is_err());
    assert!(writer.append(&mut disk, &mut batch(4, 10)).is_err());
}

#[test]
fn a_restart_at_any_step_of_beginning_a_file_and_a_later_power_cut_lose_nothing_synced() {
    for (changes, seed) in (0..10).flat_map(|changes| (0..8).map(move |seed| (changes, seed))) {
        let (mut disk, mut writer) = two_batches();
        let mut next = batch(3, 10);
        next.begins_file = true;
        disk.fail_after(changes);
        let _ = writer.append(&mut disk, &mut next);
        disk.restart();
        let (mut expected, end) = read(&mut disk).unwrap();
        let tail = tail(&mut disk);
        Writer::open_before(&mut disk, end, tail).unwrap().append(&mut disk, &mut batch(4, 10)).unwrap();
        disk.cut_power(&mut Rng::with_seed(seed));
        expected.push(4);
        assert_eq!(read(&mut disk).unwrap().0, expected, "{changes}");
    }
}

fn tail(disk: &mut MemoryDisk) -> Tail {
    read_batches(disk, |_| Ok(())).unwrap().2
}

/// Returns a batch with blank sectors of its own.
fn sparse() -> Batch {
    let mut batch = batch(3, 700);
    batch.extend(&[&[0; 1500][..], &[3; 2000], &[0; 600]].concat());
    batch
}

#[test]
fn a_flipped_bit_anywhere_in_the_last_batch_is_not_taken_for_a_torn_write() {
    for (mut last, begins_file) in [(batch(3, 100), false), (batch(3, 5000), true), (sparse(), false)] {
        let (mut whole, mut writer) = two_batches();
        last.begins_file = begins_file;
        writer.append(&mut whole, &mut last).unwrap();
        assert_eq!(tail(&mut whole), Tail::Clean);
        let [start, end] = writer.end().batch.map(|offset| 8 * size(offset));
        for bit in (start..start + 256).chain((start..end).rev().step_by(251)) {
            let mut disk = whole.clone();
            disk.edit(writer.end().file, |file| file[bit / 8] ^= 1 << (bit % 8));
            assert_eq!(tail(&mut disk), Tail::Damaged, "bit {}", bit - start);
        }
    }
}

#[test]
fn a_confirmed_batch_is_damaged_even_if_it_is_wiped_and_the_log_goes_on_without_it() {
    let (mut disk, mut writer) = two_batches();
    writer.confirm(&mut disk).unwrap();
    let [start, end] = writer.end().batch.map(size);
    disk.edit(0, |file| file[start..end].fill(0));
    assert_eq!(tail(&mut disk), Tail::Damaged);
    let (_, end) = read(&mut disk).unwrap();
    Writer::open_before(&mut disk, end, Tail::Torn).unwrap().append(&mut disk, &mut batch(3, 10)).unwrap();
    assert_eq!((read(&mut disk).unwrap().0, tail(&mut disk)), (vec![1, 3], Tail::Clean));
}

#[test]
fn repeated_power_cuts_are_never_taken_for_damage() {
    let mut torn_count = 0;
    for mut rng in (0..60).map(Rng::with_seed) {
        let (mut disk, mut writer) = two_batches();
        for _ in 0..8 {
            if rng.bool() {
                writer.confirm(&mut disk).unwrap();
                disk.sync(0).unwrap();
            }
            let mut next = if rng.bool() { sparse() } else { batch(rng.u8(1..), rng.usize(1..9000)) };
            disk.fail_after(1);
            writer.append(&mut disk, &mut next).unwrap_err();
            disk.cut_power(&mut rng);
            let (end, _, tail) = read_batches(&mut disk, |_| Ok(())).unwrap();
            assert_ne!(tail, Tail::Damaged);
            torn_count += usize::from(tail == Tail::Torn);
            writer = Writer::open_before(&mut disk, end, tail).unwrap();
        }
    }
    assert!(torn_count > 50, "{torn_count}");
}
