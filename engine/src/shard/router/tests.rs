use super::*;
use crate::base::ids::{LogIndex, Slot};
use crate::config::Config;
use crate::machine::command::Command;
use crate::testing::cluster::Cluster;

#[test]
fn the_time_that_a_write_was_parked_counts_toward_its_timeout() {
    let config = Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, ..Config::default() };
    let (group, mut cluster) = (GroupId(0), Cluster::start(3, 1, 3, 2, config));
    cluster.run_for(5);
    let second = |count| Instant(0).saturating_add(Duration::from_secs(count));
    let mut router = Router::<()>::new(NodeId(3), SlotMap::new(1).unwrap(), Duration::from_secs(3), 16);
    router.update(second(0), group, GroupUpdate::of(cluster.core(), cluster.record(group).config_update()), None);
    let mut bytes = Vec::new();
    Command::new(Op::Set, b"k").encode_into(&mut bytes);

    assert!(router.route(second(0), (), &Task::new(group, Slot(0), &bytes), |_| None::<Path<()>>).is_none());
    let unparked = router.unpark(second(2), |_, _| Some(Path::Remote(())));
    assert!(matches!(unparked[..], [(_, _, Action::Forward(..))]));
    assert_eq!([3, 4].map(|count| router.expire(second(count)).len()), [0, 1]);
}

#[test]
fn a_stop_ends_the_parked_requests_that_may_block_and_no_others() {
    let config = Config { log_bytes: 4 << 20, value_bytes_max: 256 << 10, ..Config::default() };
    let (now, group, mut cluster) = (Instant(0), GroupId(0), Cluster::start(3, 1, 3, 2, config));
    cluster.run_for(5);
    let mut router = Router::<u8>::new(NodeId(3), SlotMap::new(1).unwrap(), Duration::from_secs(3), 16);
    router.update(now, group, GroupUpdate::of(cluster.core(), cluster.record(group).config_update()), None);
    let (mut write, mut wait) = (Vec::new(), Vec::new());
    Command::new(Op::Set, b"k").encode_into(&mut write);
    Command::touched_behind(LogIndex(1), Duration::from_secs(60)).encode_into(&mut wait);
    let (write, wait) = (Task::new(group, Slot(0), &write), Task::new(group, Slot(0), &wait));

    // The local leader refuses the first request, and the others find no leader.
    let token = router.begin_task(now, 1, Executor::Here, &wait).unwrap();
    assert!(router.handle_not_leader(now, token, None, |_| Retry::Always).is_none());
    for (origin, task) in [(2, &write), (3, &wait)] {
        assert!(router.route(now, origin, task, |_| None::<Path<()>>).is_none());
    }
    let ended: Vec<_> = router.cancel_blocking().iter().map(|(request, failure)| (request.origin, *failure)).collect();
    assert_eq!(ended, [(1, Failure::Stopping), (3, Failure::Stopping)]);
    assert!(matches!(router.unpark(now, |_, _| Some(Path::<()>::Local))[..], [(2, _, Action::Execute)]));
    assert!(!router.has_parked());
}
