//! The checks of the fuzz target `feed_input`, in every test run: its kept inputs, and damaged copies of them.

#[test]
fn kept_and_damaged_inputs_keep_the_promises() {
    crate::replay_and_damage("feed_input", 5, quorate_fuzz::feed_input::check);
}
