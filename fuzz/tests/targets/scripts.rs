//! The checks of the fuzz target `scripts`, in every test run: its kept inputs, and damaged copies of them.

#[test]
fn kept_and_damaged_inputs_keep_the_promises() {
    crate::replay_and_damage("scripts", 9, quorate_fuzz::scripts::check);
}
