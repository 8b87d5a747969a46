//! The logs of a backup end at one cut, which no stall, failover or dead client can falsify or keep open.

use std::time::Duration;

use quorate_engine::ids::{GroupId, NodeId};
use quorate_engine::slots::slot_of;
use quorate_engine::testing::cluster::Cluster;
use quorate_engine::testing::disk::MemoryDisk;
use quorate_engine::time::Instant;
use quorate_engine::wal::backup::{Cut, GroupBackup, PageError, Position};
use quorate_engine::wal::{Batch, Writer};

use crate::support::{A, B, Calls, G, fixed_lease, short_log, warm};

const LIMIT: Duration = Duration::from_millis(5);

/// The backup of one group, as its client holds it.
struct Reader {
    group: GroupId,
    position: Position,
    batch: Batch,
}

impl Reader {
    fn copy(cluster: &mut Cluster, group: GroupId) -> Self {
        let (position, batch, leader) = (Position::default(), Batch::default(), cluster.record(group).active().leader);
        let mut reader = Self { group, position, batch };
        let mut cursor = reader.read(cluster, leader, None).expect("it has a lease");
        while cursor.is_some() {
            cursor = reader.read(cluster, leader, cursor).expect("it leads");
        }
        reader
    }

    fn read(
        &mut self,
        cluster: &mut Cluster,
        node: NodeId,
        cursor: Option<Vec<u8>>,
    ) -> Result<Option<Vec<u8>>, PageError> {
        let (now, mut page) = (cluster.now(), Batch::default());
        let next = cluster.engine_mut(node).read_backup(now, (self.group, cursor.as_deref()), &mut page)?;
        self.position.advance(page.records()).expect("it is well-formed");
        self.batch.extend(page.records());
        Ok(next)
    }

    /// Reads a page toward the cut. Returns whether the log is complete.
    fn read_to(&mut self, cluster: &mut Cluster, node: NodeId, cut: &Cut) -> Result<bool, PageError> {
        let cursor = self.position.cursor_to(cut).expect("the group has a mark");
        Ok(self.read(cluster, node, Some(cursor))?.is_none())
    }

    fn key_count(mut self) -> usize {
        let mut disk = MemoryDisk::default();
        let mut writer = Writer::create(&mut disk).expect("it has room");
        writer.append(&mut disk, &mut self.batch).expect("it has room");
        GroupBackup::read(&mut disk).expect("it is whole").key_count()
    }
}

fn hold(cluster: &mut Cluster, node: NodeId, limit: Duration) -> Instant {
    let now = cluster.now();
    cluster.engine_mut(node).hold_commits(now, limit);
    now
}

fn release(cluster: &mut Cluster, node: NodeId, since: Instant, cut: &mut Cut) {
    let now = cluster.now();
    cut.add(&cluster.engine_mut(node).release_commits(now, since)).expect("it is well-formed");
    cluster.end_turn(node);
}

fn key_in(cluster: &Cluster, group: GroupId, number: usize) -> Vec<u8> {
    let keys = (0..1000).map(|key| format!("key {key}").into_bytes());
    keys.filter(|key| cluster.group_of(slot_of(key)) == group).nth(number).expect("there are enough")
}

#[test]
fn no_write_is_acknowledged_between_the_marks_of_two_leaders() {
    let mut cluster = Cluster::start(3, 2, 3, 2, fixed_lease());
    cluster.run_for(5);
    let groups = [G, GroupId(1)];
    let leaders = groups.map(|group| cluster.record(group).active().leader);
    assert_ne!(leaders[0], leaders[1]);
    let readers = groups.map(|group| Reader::copy(&mut cluster, group));
    for group in groups {
        let key = key_in(&cluster, group, 0);
        cluster.write(&key, b"before the cut");
    }
    let first = hold(&mut cluster, leaders[0], LIMIT);
    let key = key_in(&cluster, G, 1);
    let held = cluster.set(&key, b"behind the cut");
    cluster.run_for(2);
    // Its client could otherwise go on to write to the second group, before that has its mark.
    assert!(cluster.end(held).is_none());
    let (second, mut cut) = (hold(&mut cluster, leaders[1], LIMIT), Cut::default());
    release(&mut cluster, leaders[0], first, &mut cut);
    release(&mut cluster, leaders[1], second, &mut cut);
    cluster.run_for(1);
    cluster.assert_done(held);
    let key = key_in(&cluster, groups[1], 1);
    cluster.write(&key, b"behind the cut");
    for (mut reader, leader) in readers.into_iter().zip(leaders) {
        assert_eq!(reader.read_to(&mut cluster, leader, &cut), Ok(true));
        assert_eq!(reader.key_count(), 1);
    }
    cluster.check();
}

#[test]
fn a_write_in_flight_at_the_mark_commits_during_the_hold_and_is_awaited() {
    let mut cluster = warm(fixed_lease());
    let mut reader = Reader::copy(&mut cluster, G);
    let write = cluster.set(b"x", b"1");
    let (since, mut cut) = (hold(&mut cluster, A, LIMIT), Cut::default());
    release(&mut cluster, A, since, &mut cut);
    assert_eq!(reader.read_to(&mut cluster, A, &cut), Ok(false));
    hold(&mut cluster, A, LIMIT);
    cluster.run_for(1);
    cluster.assert_done(write);
    assert_eq!(reader.read_to(&mut cluster, A, &cut), Ok(true));
    assert_eq!(reader.key_count(), 1);
}

#[test]
fn a_hold_ends_at_its_limit_and_leaves_no_mark() {
    let mut cluster = warm(fixed_lease());
    let reader = Reader::copy(&mut cluster, G);
    let (since, mut cut) = (hold(&mut cluster, A, LIMIT), Cut::default());
    let write = cluster.set(b"x", b"1");
    cluster.run_for(2);
    let second = hold(&mut cluster, A, Duration::from_secs(1));
    cluster.run_for(8);
    cluster.assert_done(write);
    [since, second].into_iter().for_each(|since| release(&mut cluster, A, since, &mut cut));
    assert_eq!(reader.position.cursor_to(&cut), None);
    cluster.check();
}

#[test]
fn a_leader_commits_for_a_while_between_two_holds() {
    let mut cluster = warm(fixed_lease());
    hold(&mut cluster, A, LIMIT);
    cluster.run_for(10);
    hold(&mut cluster, A, Duration::from_secs(1));
    let write = cluster.set(b"x", b"1");
    cluster.run_for(40);
    cluster.assert_done(write);
    hold(&mut cluster, A, LIMIT);
    let write = cluster.set(b"x", b"2");
    cluster.run_for(2);
    assert!(cluster.end(write).is_none());
}

#[test]
fn the_mark_of_a_deposed_leader_is_never_confirmed_and_its_successor_continues_the_log() {
    let mut cluster = warm(fixed_lease());
    let mut reader = Reader::copy(&mut cluster, G);
    let (since, mut cut) = (hold(&mut cluster, A, Duration::from_secs(1)), Cut::default());
    cluster.withhold_updates(A);
    cluster.isolate(A);
    cluster.take_over(G, B);
    cluster.run_for(300);
    cluster.write(b"x", b"1");
    release(&mut cluster, A, since, &mut cut);
    assert_eq!(reader.read_to(&mut cluster, A, &cut), Ok(false));
    assert_eq!(reader.read_to(&mut cluster, B, &cut), Err(PageError::NotLeader));
    let since = hold(&mut cluster, B, LIMIT);
    release(&mut cluster, B, since, &mut cut);
    assert_eq!(reader.read_to(&mut cluster, B, &cut), Ok(true));
    assert_eq!(reader.key_count(), 1);
}

#[test]
fn a_quiet_group_keeps_its_unread_entries_beside_a_busy_one_while_its_log_is_short() {
    let mut cluster = Cluster::start(1, 2, 1, 1, short_log(64));
    cluster.run_for(5);
    let (quiet, busy) = (key_in(&cluster, G, 0), key_in(&cluster, GroupId(1), 0));
    let mut reader = Reader::copy(&mut cluster, G);
    let mut write = |quiet_count: usize, busy_count: usize| {
        (0..quiet_count).for_each(|_| cluster.write(&quiet, &[7; 200]));
        (0..busy_count).for_each(|_| cluster.write(&busy, &[7; 800]));
        let cursor = reader.position.cursor();
        reader.read(&mut cluster, A, Some(cursor))
    };
    // The busy group turns the whole log over between any two pages.
    (0..10).for_each(|_| assert_eq!(write(2, 100), Ok(None)));
    assert_eq!(write(40, 100), Err(PageError::Cursor));
}

#[test]
fn no_entries_are_kept_for_a_backup_that_has_ended() {
    let mut cluster = Cluster::start(1, 2, 1, 1, short_log(64));
    cluster.run_for(5);
    let (quiet, busy) = (key_in(&cluster, G, 0), key_in(&cluster, GroupId(1), 0));
    let mut reader = Reader::copy(&mut cluster, G);
    (0..10).for_each(|_| cluster.write(&quiet, &[7; 200]));
    cluster.run_for(2_100);
    (0..100).for_each(|_| cluster.write(&busy, &[7; 800]));
    let cursor = reader.position.cursor();
    assert_eq!(reader.read(&mut cluster, A, Some(cursor)), Err(PageError::Cursor));
}
