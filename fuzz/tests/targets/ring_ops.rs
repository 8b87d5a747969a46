//! The checks of the fuzz target `ring_ops`, in every test run: its kept inputs, and damaged copies of them.

#[test]
fn kept_and_damaged_inputs_keep_the_promises() {
    crate::replay_and_damage("ring_ops", 2, quorate_fuzz::ring_ops::check);
}
