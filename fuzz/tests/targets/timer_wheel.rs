//! What the fuzz target `timer_wheel` runs, in every test run.

use quorate_engine::testing::wheel_model::run_bytes;

#[test]
fn what_was_found_once_stays_fixed() {
    quorate_fuzz::replay("timer_wheel", 5, run_bytes);
}
