use super::*;
use crate::base::ids::Slot;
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
