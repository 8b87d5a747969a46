//! A ring does not prove that its process has ended, so the core gives its incarnation to no other process while it hears that one.

use quorate_engine::control::state::{Resumption, Saved};

use super::stage::{SUSPICION_MS, Stage, nonce};
use super::{A, C, settled, state};

/// Returns whether the core has accepted the claim shortly afterwards.
fn claim(stage: &mut Stage, resumption: Resumption) -> bool {
    stage.resume(A, resumption);
    stage.run_for(SUSPICION_MS);
    state(stage, A).registered(C, resumption.new) == Some(resumption.replica)
}

fn resumption_of(stage: &Stage, saved: Saved) -> Resumption {
    let node = &stage.nodes[&C];
    Resumption { replica: node.replica.expect("registered"), old: node.nonce, new: nonce(u64::MAX), saved }
}

#[test]
fn a_log_from_a_ring_keeps_its_incarnation_only_once_the_old_process_is_silent() {
    let mut stage = settled(1, 3);
    let resumption = resumption_of(&stage, Saved::Acknowledged);
    assert!(!claim(&mut stage, resumption));
    assert_eq!(state(&stage, A).registered(C, resumption.old), Some(resumption.replica));
    stage.crash(C);
    stage.run_for(4 * SUSPICION_MS);
    assert!(claim(&mut stage, resumption));
}

#[test]
fn the_log_of_a_clean_stop_does_not_wait_for_silence() {
    let mut stage = settled(1, 3);
    let resumption = resumption_of(&stage, Saved::All);
    stage.crash(C);
    assert!(claim(&mut stage, resumption));
}
