//! `cargo fuzz run timer_wheel`: any bytes as operations on a timer wheel.
#![cfg_attr(fuzzing, no_main)]

quorate_fuzz::target!(quorate_engine::testing::wheel_model::run_bytes);
