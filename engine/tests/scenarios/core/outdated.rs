//! The stores of an earlier release, whose nodes all restart with this build.

use quorate_engine::control::consensus::{CoreConfig, CoreStore as _};
use quorate_engine::control::state::{Command, State};
use quorate_engine::feature::FeatureVersion;
use quorate_engine::time::Instant;

use super::stage::Stage;
use super::{A, B, C, state};

/// Returns three stopped nodes whose stores hold a cluster at this version.
fn stopped_at(version: FeatureVersion) -> (Stage, State) {
    let mut stage = Stage::stopped(3, 3, 7);
    let mut old = State::new(stage.bootstrap.clone());
    for node in [A, B, C] {
        old.apply(&Command::Register { node, nonce: version.nonce(1 << 30), is_cache: false });
    }
    let core_config = CoreConfig { number: 2, start: Some(old.clone()), ..stage.latest_config() };
    stage.nodes.values_mut().for_each(|node| node.store.begin_config(&core_config));
    (stage, old)
}

fn raise(stage: &mut Stage) {
    let now = Instant(stage.now);
    stage.nodes.values_mut().filter_map(|node| node.core.as_mut()).for_each(|core| core.raise_version(now));
    stage.run_for(1_000);
}

#[test]
fn two_voters_of_three_raise_an_outdated_cluster_and_change_nothing_before() {
    for version in (1..=5).map(FeatureVersion::new) {
        let (mut stage, old) = stopped_at(version);
        [A, B].into_iter().for_each(|node| stage.boot(node));
        stage.run_for(2_000);
        assert_eq!((state(&stage, A), stage.nodes[&A].replica), (&old, None));
        raise(&mut stage);
        assert!([A, B].iter().all(|node| stage.nodes[node].replica.is_some()));
        stage.boot(C);
        stage.run_until("registered", |stage| stage.nodes[&C].replica.is_some());
        stage.run_for(500);
        assert!([A, B, C].iter().all(|node| state(&stage, *node).upgrade_status().version == FeatureVersion::LATEST));
    }
}

#[test]
fn one_voter_of_three_raises_nothing() {
    let (mut stage, old) = stopped_at(FeatureVersion::new(5));
    stage.boot(A);
    stage.run_for(2_000);
    raise(&mut stage);
    assert_eq!(state(&stage, A), &old);
}

#[test]
fn a_cluster_at_version_6_waits_for_its_operator() {
    let (mut stage, _) = stopped_at(FeatureVersion::V6);
    stage.heal();
    stage.run_for(2_000);
    raise(&mut stage);
    assert!(stage.nodes.values().all(|node| node.replica.is_some()));
    assert_eq!(state(&stage, A).upgrade_status().version, FeatureVersion::V6);
}
