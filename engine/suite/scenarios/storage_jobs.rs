//! Checkpoints, backups and compaction take what the scheduler grants them.

use quorate_engine::config::Config;
use quorate_engine::engine::Compaction;
use quorate_engine::scheduler::{self, Backlog, Job};
use quorate_engine::testing::cluster::Cluster;
use quorate_engine::testing::disk::MemoryDisk;
use quorate_engine::wal::backup::GroupBackup;
use quorate_engine::wal::{Batch, Disk, Limits, Recovery, Writer};

use crate::support::{A, G, config, fixed_lease, warm};
use crate::wal::Wal;

const KEY_COUNT: usize = 400;
const VALUE: [u8; 1000] = [7; _];

fn filled() -> Cluster {
    let mut cluster = warm(fixed_lease());
    for key in 0..KEY_COUNT {
        cluster.set(key.to_string().as_bytes(), &VALUE);
        cluster.settle();
    }
    cluster
}

fn begin_turn(cluster: &mut Cluster, steps: usize) {
    let (now, limits) = (cluster.now(), scheduler::Limits::Steps { foreground: steps, background: steps });
    cluster.engine_mut(A).scheduler().begin_turn(now, limits);
}

/// Begins a turn whose background another job has used up.
fn begin_spent_turn(cluster: &mut Cluster) {
    begin_turn(cluster, 1);
    let scheduler = cluster.engine_mut(A).scheduler();
    let slice = scheduler.try_enter(Job::Freeing, Backlog::NONE).expect("it is the first");
    scheduler.budget().exhaust();
    scheduler.leave(slice);
}

impl Wal {
    /// Returns how many turns the rest of the checkpoint takes.
    fn finish_checkpoint(&mut self, cluster: &mut Cluster, steps: usize) -> usize {
        let is_done = |_: &usize| {
            begin_turn(cluster, steps);
            self.end_turn(cluster) == 0
        };
        (0..1000).find(is_done).expect("it ends")
    }
}

#[test]
fn a_checkpoint_waits_for_its_slice_and_takes_as_much_as_that_grants() {
    let turns = [1, 4096].map(|steps| {
        let mut cluster = filled();
        let mut wal = Wal::start(&mut cluster, Limits::default());
        begin_spent_turn(&mut cluster);
        assert!(wal.end_turn(&mut cluster) < VALUE.len());
        assert!(wal.recorder.wake_at(&wal.versions).is_some_and(|at| at <= cluster.now()), "it stays due");
        wal.finish_checkpoint(&mut cluster, steps)
    });
    assert!(turns[0] > 50 && turns[1] < 5, "{turns:?}");
}

#[test]
fn a_checkpoint_keeps_up_with_large_entries_on_the_least_budget() {
    const ENTRY_BYTES: usize = 64 << 10;
    let mut cluster = filled();
    let mut wal = Wal::start(&mut cluster, Limits { file_bytes: 1, ..Limits::default() });
    wal.finish_checkpoint(&mut cluster, 4096);
    let mut turns_with_two_files = 0;
    for _ in 0..200 {
        begin_turn(&mut cluster, 4096);
        cluster.set(b"large", &vec![7; ENTRY_BYTES]);
        cluster.settle();
        begin_turn(&mut cluster, 1);
        wal.end_turn(&mut cluster);
        let files = wal.disk.files().expect("the disk is in memory");
        turns_with_two_files += usize::from(files.len() > 1);
        if !files.contains(&0) {
            // Chunks of the least size would take 100.
            return assert!(turns_with_two_files < 80, "{turns_with_two_files} turns");
        }
    }
    panic!("the first file is still there");
}

#[test]
fn a_backlog_of_entries_is_copied_in_slices_although_more_arrive() {
    const SLICE_LEN: usize = 8;
    for arriving_len in [0, SLICE_LEN / 2, 4 * SLICE_LEN] {
        // Nothing commits before the batch is synced, and the leader limits uncommitted entries to a share of its log.
        let config = Config { log_bytes: 16 << 20, ..config() };
        let mut cluster = warm(config.clone());
        let mut wal = Wal::start(&mut cluster, Limits { slice_bytes: VALUE.len(), ..Limits::default() });
        wal.finish_checkpoint(&mut cluster, 4096);
        let (mut key_count, first_keys) = (0, cluster.engine(A).key_count());
        let mut write = |cluster: &mut Cluster, len: usize| {
            (key_count..key_count + len).for_each(|key| _ = cluster.set(format!("key {key}").as_bytes(), &VALUE));
            key_count += len;
        };
        write(&mut cluster, KEY_COUNT);
        cluster.settle();
        let mut turn_count = 1;
        while wal.end_turn(&mut cluster) == 0 {
            assert!(wal.recorder.wake_at(&wal.versions).is_some_and(|at| at <= cluster.now()), "it stays due");
            write(&mut cluster, arriving_len);
            cluster.settle();
            turn_count += 1;
            assert!(turn_count < KEY_COUNT, "it does not end");
        }
        assert!(turn_count >= KEY_COUNT / (SLICE_LEN + arriving_len), "{turn_count} turns");
        assert!(key_count <= 2 * KEY_COUNT + arriving_len, "{key_count} entries");
        // The next batch has the commit index.
        cluster.run_for(10);
        cluster.set(b"key 0", b"");
        cluster.settle();
        assert!(wal.end_turn(&mut cluster) > 0);
        let mut recovery = Recovery::default();
        recovery.read(&mut wal.disk, &config.build().unwrap(), |_| true).unwrap();
        assert_eq!(recovery.key_count(), first_keys + key_count);
    }
}

#[test]
fn the_pages_of_a_backup_end_with_the_budget() {
    let mut cluster = filled();
    let pages = [1, 4096].map(|steps| {
        let (mut batch, mut cursor, mut count) = (Batch::default(), None::<Vec<u8>>, 0);
        while count == 0 || cursor.is_some() {
            begin_turn(&mut cluster, steps);
            let (now, mut page) = (cluster.now(), Batch::default());
            cursor = cluster.engine_mut(A).read_backup(now, (G, cursor.as_deref()), &mut page).expect("it leads");
            batch.extend(page.records());
            count += 1;
        }
        let mut disk = MemoryDisk::default();
        Writer::create(&mut disk).and_then(|mut writer| writer.append(&mut disk, &mut batch)).expect("it has room");
        assert_eq!(GroupBackup::read(&mut disk).expect("it is whole").key_count(), KEY_COUNT);
        count
    });
    assert!(pages[0] > 10 && pages[1] == 2, "{pages:?}");
}

#[test]
fn compaction_waits_for_its_slice_and_takes_as_much_as_that_grants() {
    let (mut cluster, mut compaction) = (filled(), Compaction::default());
    let turns = [64, 1 << 20].map(|steps| {
        compaction.begin();
        for _ in 0..1000 {
            begin_spent_turn(&mut cluster);
            cluster.engine_mut(A).compact(&mut compaction);
            // The rotation begins anew.
            (0..2).for_each(|_| begin_turn(&mut cluster, 1));
        }
        let is_done = |_: &usize| {
            begin_turn(&mut cluster, steps);
            cluster.engine_mut(A).compact(&mut compaction);
            !compaction.is_running()
        };
        (1..10_000).find(is_done).expect("it ends")
    });
    assert!(turns[0] > 1000 && turns[1] == 4, "{turns:?}");
    cluster.check();
}
