//! `cargo fuzz run ring_ops`: transfers through a shared-memory ring whose words may be overwritten.
#![cfg_attr(fuzzing, no_main)]

quorate_fuzz::target!(quorate_fuzz::ring_ops::check);
