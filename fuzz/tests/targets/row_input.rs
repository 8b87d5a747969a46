//! The checks of the fuzz target `row_input`, in every test run: its kept inputs, and damaged copies of them.

#[test]
fn kept_and_damaged_inputs_keep_the_promises() {
    crate::replay_and_damage("row_input", 6, quorate_fuzz::row_input::check);
}
