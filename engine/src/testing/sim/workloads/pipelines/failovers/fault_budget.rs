//! The simulator destroys no copy that a repair may still depend on.

use super::*;
use crate::machine::keys::kv::Damage;
use crate::testing::sim::workloads::wal::WalPlan;

fn with_a_damaged_follower(wal: WalPlan) -> Story {
    let features = Features::default().with(&[Feature::Wal]);
    let config = Config { log_bytes: 16 << 20, ..Config::default() };
    let plan = Plan { pipelines: 1, wal: Some(wal), config, ..Plan::quiet(3, features) };
    let mut story = Story::at_follower_of(start(plan));
    story.write(1, 1_000 * MS);
    let Story { mut sim, group, leader, node } = story;
    let key = sim.pipelines.names.key("p0");
    assert!(sim.nodes.get_mut(&node).unwrap().engine_mut().unwrap().corrupt(group, key.as_bytes(), Damage::Byte));
    sim.damaged = Some((node, group));
    Story { sim, group, leader, node }
}

#[test]
fn no_async_log_fails_until_a_repair_is_on_disk() {
    let Story { mut sim, node, .. } = with_a_damaged_follower(WalPlan::ASYNC);
    let is_any_down = |sim: &Sim| sim.nodes.values().any(|node| node.shard.is_none());
    sim.plan.wal = Some(WalPlan::FAILING_ASYNC);
    sim.is_healed = false;
    run_until(&mut sim, |sim| is_any_down(sim) || !sim.is_damaged());
    assert!(sim.would_resume_corrupt(node), "the repair is only in memory");
    run_until(&mut sim, |sim| is_any_down(sim) || !sim.would_resume_corrupt(node));
    assert!(!is_any_down(&sim));
    run_until(&mut sim, is_any_down);
}

#[test]
fn no_other_copy_is_destroyed_until_a_repair_is_on_disk() {
    let Story { mut sim, leader, node, .. } = with_a_damaged_follower(WalPlan::STEADY);
    run_until(&mut sim, |sim| !sim.is_damaged());
    assert!(sim.would_resume_corrupt(node), "the repair is only in memory");

    sim.crash(leader, MS);
    sim.lose_memory(MS);
    assert!(sim.nodes.values().all(|node| node.shard.is_some()));

    run_until(&mut sim, |sim| !sim.is_repair_pending());
    sim.crash(leader, MS);
    assert!(sim.nodes[&leader].shard.is_none());
}

#[test]
fn no_replica_is_damaged_while_its_group_has_yet_to_shrink_to_one() {
    let mut sim = start(Plan { pipelines: 1, ..Plan::quiet(3, Features::default()) });
    assert!(sim.nodes.keys().all(|id| sim.may_damage(*id)));
    while sim.core.as_ref().unwrap().state.quorum_config().replicas() > 1 {
        sim.reconfigure();
    }
    assert!(sim.nodes.keys().all(|id| !sim.may_damage(*id)));
}
