use std::collections::BTreeSet;

use super::*;
use crate::base::ids::{Incarnation, NodeId};
use crate::base::slots::SlotMap;
use crate::config::{Config, GroupConfig};
use crate::shard::versions::Versions;
use crate::shard::wal::Recovery;
use crate::testing::cluster::Cluster;

const GROUP_COUNT: u32 = 4;
const KEY_COUNT: usize = 600;

/// Returns a new engine, and the saved groups of a node that it has staged.
fn staged() -> (Engine, Recovery) {
    let config = Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, ..Config::default() };
    let mut cluster = Cluster::start(3, GROUP_COUNT, 3, 2, config.clone());
    cluster.settle();
    for number in 0..KEY_COUNT {
        cluster.set(number.to_string().as_bytes(), &[0; 1000]);
        cluster.settle();
    }
    cluster.run_for(100);
    let (settings, slots) = (config.build().unwrap(), SlotMap::new(GROUP_COUNT).unwrap());
    let mut recovery = Recovery::default();
    recovery.read(&mut cluster.stop(NodeId(1)).disk, &settings, |_| true).unwrap();
    let groups = (0..GROUP_COUNT).map(GroupId).map(|group| GroupConfig::undecided(group, slots.slots_of(group)));
    let me = ReplicaId { node: NodeId(1), incarnation: Incarnation(1) };
    let mut engine = Engine::new(settings, me, groups.collect());
    recovery.fit(&engine).unwrap();
    recovery.stage(&mut engine);
    assert_eq!(recovery.key_count(), KEY_COUNT);
    assert!(engine.shared.pool.oldest_owners().count() > 2 * GROUP_COUNT as usize);
    // The engine turns while it waits for the core.
    assert!(!engine.release_applied(|_| true));
    assert_eq!(engine.end_turn(Instant(0)).count(), 0);
    (engine, recovery)
}

#[test]
fn a_resumed_group_owns_the_log_memory_that_was_staged_for_it() {
    let (mut engine, recovery) = staged();
    let free_segments = engine.shared.pool.free_segments();
    recovery.resume(&mut engine, &mut Versions::new(""), Instant(0), Heir { is_same_incarnation: true, start: 1 });
    assert_eq!((engine.shared.pool.free_segments(), engine.key_count()), (free_segments, KEY_COUNT));
    assert_eq!(engine.shared.pool.oldest_owners().collect::<BTreeSet<_>>(), (0..GROUP_COUNT).collect());
    while engine.release_applied(|_| true) {}
    assert_eq!(engine.shared.pool.oldest_owners().count(), 0);
    engine.check();
}

#[test]
fn discarded_groups_return_their_log_memory_at_once_and_their_keys_in_slices() {
    let (mut engine, recovery) = staged();
    recovery.discard(&mut engine);
    assert_eq!((engine.shared.pool.oldest_owners().count(), engine.key_count()), (0, 0));
    assert!(!engine.shared.garbage.is_empty());
}
