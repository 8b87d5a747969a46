//! The rules of `quorate-sim --strict`.

use std::process::Command;

use quorate_engine::testing::sim::{FINALIZED_UPGRADE, Mode, RAN_NODE_DEFAULTS, SWARM_SEEDS, run, seeds_with};

const FEW_DEFAULTS: &str = "fewer than half of the seeds ran the daemon's defaults";
const NO_UPGRADE: &str = "no seed finalized an upgrade under faults";

/// Returns which of those two rules a strict run reports as broken. So few seeds always miss some coverage point.
fn broken_rules(arguments: &str) -> Vec<&'static str> {
    let mut program = Command::new(env!("CARGO_BIN_EXE_quorate-sim"));
    let output = program.arg("--strict").args(arguments.split(' ')).output().expect("Cargo has built it");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{errors}");
    [FEW_DEFAULTS, NO_UPGRADE].into_iter().filter(|rule| errors.contains(rule)).collect()
}

#[test]
fn a_strict_run_needs_both_the_defaults_and_an_upgrade() {
    let cases = [("upgrade", FINALIZED_UPGRADE, FEW_DEFAULTS), ("!upgrade", RAN_NODE_DEFAULTS, NO_UPGRADE)];
    for (feature, point, broken) in cases {
        let reaches = |seed: &u64| run(*seed, Mode::Core).sometimes.contains(point);
        let seed = seeds_with(SWARM_SEEDS.start, &[feature]).take(50).find(reaches).expect("the point is common");
        assert_eq!(broken_rules(&format!("--first {seed} --seeds 1")), [broken]);
    }
}

#[test]
fn low_seeds_need_an_upgrade_too_unless_leaders_are_fixed() {
    assert_eq!(broken_rules("--first 1 --seeds 0"), [NO_UPGRADE]);
    assert!(broken_rules("--first 1 --seeds 0 --fixed-leaders").is_empty());
}
