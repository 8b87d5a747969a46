//! What the [model](crate::testing::log_model) leaves open: exact sizes, broken invariants, and readers across restarts and threads.

use super::*;
use crate::util::sync::pool::PoolSize;

fn pool(segments: u32) -> Pool {
    Pool::new(PoolSize { segments, segment_bytes: 256 })
}

fn stamp(epoch: u64) -> EntryStamp {
    EntryStamp { epoch: Epoch(epoch), time: LogTime(epoch * 10), kind: EntryKind::Command, slot: Slot(7) }
}

/// Appends an entry of 64 bytes: four of them fill a segment but for the room of their offsets, so three fit.
fn append(log: &mut Log, pool: &mut Pool, epoch: u64) -> EntryId {
    log.append(pool, stamp(epoch), &[&[0xab; 24]]).unwrap()
}

/// Returns a log with `count` entries of epoch 1, three to a page.
fn filled(pool: &mut Pool, count: u64) -> Log {
    let mut log = Log::new(0);
    for _ in 0..count {
        append(&mut log, pool, 1);
    }
    log
}

fn id(epoch: u64, index: u64) -> EntryId {
    EntryId { epoch: Epoch(epoch), index: LogIndex(index) }
}

#[test]
fn entry_larger_than_a_segment_takes_a_run() {
    let mut pool = pool(5);
    let mut log = filled(&mut pool, 1);
    let large: Vec<u8> = (0..600_u32).map(|byte| (byte % 251) as u8).collect();
    log.append(&mut pool, stamp(1), &[&large[..1], &large[1..]]).unwrap();
    assert_eq!(pool.free_segments(), 1, "one for the first entry, three for the large one");
    append(&mut log, &mut pool, 1);
    assert_eq!(pool.free_segments(), 1, "the end of the run is used");
    assert_eq!(log.entry(&pool, LogIndex(2)).unwrap().body(), large);
    assert_eq!(log.append(&mut pool, stamp(1), &[&large]), Err(LogFull { segments_needed: 3, segments_free: 1 }));
    log.check(&pool);
}

#[test]
fn last_page_is_released_only_with_everything() {
    let mut pool = pool(2);
    let mut log = filled(&mut pool, 3);
    log.publish(LogIndex(3));
    assert_eq!(log.release_oldest(&mut pool, LogIndex(3)), 0);
    log.release_all(&mut pool);
    assert_eq!(pool.free_segments(), 2);
    assert_eq!((log.base(), log.last_id()), (id(1, 3), id(1, 3)));
    assert_eq!(append(&mut log, &mut pool, 1), id(1, 4));
    log.check(&pool);
}

#[test]
fn cut_removes_the_end_and_gives_pages_back() {
    let mut pool = pool(4);
    let mut log = filled(&mut pool, 4);
    append(&mut log, &mut pool, 2);
    log.publish(LogIndex(1));
    log.cut(&mut pool, LogIndex(6));
    assert_eq!(log.last_id(), id(2, 5), "nothing to cut");
    log.cut(&mut pool, LogIndex(5));
    assert_eq!(log.last_id(), id(1, 4));
    assert_eq!(pool.free_segments(), 2);
    log.cut(&mut pool, LogIndex(2));
    assert_eq!((log.last_id(), log.len_bytes(), pool.free_segments()), (id(1, 1), 64, 3));
    assert_eq!(append(&mut log, &mut pool, 3), id(3, 2));
    log.check(&pool);
}

#[test]
#[should_panic(expected = "L3")]
fn published_entries_are_never_cut() {
    let mut pool = pool(1);
    let mut log = filled(&mut pool, 2);
    log.publish(LogIndex(2));
    log.cut(&mut pool, LogIndex(2));
}

#[test]
#[should_panic(expected = "L2")]
fn epochs_never_fall() {
    let mut pool = pool(1);
    let mut log = Log::new(0);
    append(&mut log, &mut pool, 2);
    append(&mut log, &mut pool, 1);
}

#[test]
fn logs_share_a_pool_and_the_oldest_memory_goes_first() {
    let mut pool = pool(4);
    let mut logs = [Log::new(0), Log::new(1)];
    let through = LogIndex(u64::MAX);
    for round in 0..100 {
        while logs[round % 2].append(&mut pool, stamp(1), &[&[1; 200]]).is_err() {
            let oldest = pool.oldest_owners().find(|&owner| logs[owner as usize].can_release_oldest(through)).unwrap();
            let victim = &mut logs[oldest as usize];
            let first = victim.first();
            victim.publish(victim.last());
            assert_eq!(victim.release_oldest(&mut pool, through), 1);
            assert_eq!(victim.first(), first.next());
        }
    }
    for log in &logs {
        log.check(&pool);
        assert_eq!(log.last(), LogIndex(50));
    }
}

/// Reads until nothing more comes and returns the indexes, with the laps as negative numbers.
fn read_all(reader: &mut LogReader) -> Vec<i64> {
    let mut buf = Vec::new();
    let mut seen = Vec::new();
    loop {
        match reader.next(&mut buf) {
            Read::Entry(entry) => {
                entry.verify().unwrap();
                seen.push(i64::try_from(entry.id().index.0).unwrap());
            }
            Read::Lapped { first } => seen.push(-i64::try_from(first.0).unwrap()),
            Read::UpToDate => return seen,
            Read::Busy => panic!("there is no concurrent writer"),
        }
    }
}

#[test]
fn reader_survives_a_new_start_with_lower_indexes() {
    let mut pool = pool(4);
    let mut log = filled(&mut pool, 5);
    log.publish(LogIndex(5));
    let mut reader = log.reader(&pool, LogIndex(1));
    assert_eq!(read_all(&mut reader), [1, 2, 3, 4, 5]);
    log.restart_after(&mut pool, id(1, 2));
    append(&mut log, &mut pool, 1);
    log.publish(LogIndex(3));
    assert!(read_all(&mut reader).is_empty(), "3 is known already");
    for _ in 0..3 {
        append(&mut log, &mut pool, 1);
    }
    log.publish(LogIndex(6));
    assert_eq!(read_all(&mut reader), [6]);
}

#[test]
fn two_threads_agree_on_what_was_written() {
    const ENTRIES: u64 = 20_000;
    let mut pool = pool(8);
    let mut log = Log::new(0);
    let mut reader = log.reader(&pool, LogIndex(1));
    std::thread::scope(|scope| {
        let watcher = scope.spawn(move || {
            let mut buf = Vec::new();
            let (mut read, mut missed) = (0_u64, 0_u64);
            while reader.next_index().0 <= ENTRIES {
                let next = reader.next_index();
                match reader.next(&mut buf) {
                    Read::Entry(entry) => {
                        entry.verify().unwrap();
                        assert_eq!(entry.id().index, next);
                        assert!(entry.body().iter().all(|&byte| u64::from(byte) == next.0 % 251));
                        read += 1;
                    }
                    Read::Lapped { first } => missed += first.0 - next.0,
                    Read::UpToDate | Read::Busy => std::thread::yield_now(),
                }
            }
            (read, missed)
        });
        for index in 1..=ENTRIES {
            let body = vec![(index % 251) as u8; (index * 7 % 300) as usize];
            while log.append(&mut pool, stamp(1), &[&body]).is_err() {
                assert!(log.release_oldest(&mut pool, log.last()) > 0);
            }
            log.publish(LogIndex(index));
            if index % 64 == 0 {
                std::thread::yield_now();
            }
        }
        let (read, missed) = watcher.join().unwrap();
        assert_eq!(read + missed, ENTRIES);
        assert!(read > 0, "nothing was read at all");
    });
}

#[test]
fn counted_segments_are_those_that_a_log_takes() {
    let (mut pool, mut log, mut lens) = (pool(1000), Log::new(0), Vec::new());
    for number in 0..300_usize {
        let body = vec![0_u8; number * 37 % [700, 30, 90, 30, 220][number % 5]];
        let id = log.append(&mut pool, stamp(1), &[&body[..]]).unwrap();
        lens.push(log.entry(&pool, id.index).unwrap().raw().len());
        assert_eq!(count_segments(&pool, lens.iter().copied()), 1000 - pool.free_segments() as usize);
    }
}
