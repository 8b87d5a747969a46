//! One scenario for each cutover rule that the simulator seldom needs. `tests/planted.rs` runs each without its rule.

use quorate_engine::config::Config;
use quorate_engine::ids::{GroupId, NodeId, Slot};
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::testing::cluster::End;

use crate::support::{Calls, D, G, config, set, start, three};

const MIDDLE: Slot = Slot(8192);

#[test]
pub(crate) fn a_successor_waits_for_the_readers_of_its_source() {
    let (mut cluster, cache) = (start(4, 3, 2, Config { cache_bytes: 4096, ..config() }), D);
    assert_eq!(cluster.read_at(cache, b"a"), None, "it asks for a lease");
    cluster.settle();
    assert_eq!(cluster.read_through(cache, b"a"), "nil");
    cluster.isolate(cache);
    cluster.withhold_updates(cache);
    cluster.split(G, MIDDLE);
    cluster.run_for(10);
    let write = cluster.submit_coherent(set(b"a", b"1"));
    cluster.run_for(10);
    assert_eq!(cluster.read_at(cache, b"a").as_deref(), Some("nil"), "it does not know of the cutover");
    assert_eq!((cluster.group_of(MIDDLE), cluster.end(write)), (GroupId(2), None));
    cluster.run_for(200);
    cluster.assert_done(write);
    assert_eq!(cluster.read_at(cache, b"a"), None);
}

#[test]
pub(crate) fn a_merge_keeps_the_time_that_keys_have_left() {
    let (mut cluster, [first, second], slow) = (three(), [1, 2].map(GroupId), NodeId(2));
    cluster.split(G, MIDDLE);
    cluster.run_for(200);
    // The log clock of the second group falls ten seconds behind.
    cluster.take_over(second, slow);
    cluster.run_for(200);
    cluster.stop_clock(Some(slow));
    cluster.run_for(10_000);
    cluster.execute(Command { flags: Flags::TTL, value: b"1", time: 2_000_000_000, ..Command::new(Op::Set, b"a") });
    cluster.take_over(second, NodeId(1));
    cluster.settle();
    cluster.stop_clock(None);
    cluster.run_for(300);
    cluster.merge(first, second);
    for (wait_ms, value) in [(300, "1"), (3_000, "nil")] {
        cluster.run_for(wait_ms);
        assert_eq!((&*cluster.read(b"a"), cluster.group_of(MIDDLE)), (value, GroupId(3)));
    }
}

#[test]
pub(crate) fn a_cutover_waits_for_every_member() {
    let (mut cluster, late) = (three(), NodeId(3));
    cluster.pause(late);
    let write = cluster.set(b"a", b"1");
    cluster.split(G, MIDDLE);
    cluster.run_for(10);
    cluster.assert_done(write);
    assert_eq!(cluster.group_of(MIDDLE), G);
    cluster.resume(late);
    cluster.run_for(10);
    assert_eq!((cluster.group_of(MIDDLE), cluster.peek(late, b"a")), (GroupId(2), b"1".to_vec()));
}

#[test]
pub(crate) fn a_group_takes_no_write_after_its_last_entry() {
    let (mut cluster, late) = (three(), NodeId(3));
    cluster.pause(late);
    cluster.split(G, MIDDLE);
    cluster.run_for(10);
    let write = cluster.set(b"a", b"1");
    cluster.run_for(10);
    assert!(matches!(cluster.end(write), Some(End::Refused(_))));
}
