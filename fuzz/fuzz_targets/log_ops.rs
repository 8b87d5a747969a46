//! `cargo fuzz run log_ops`: any bytes as operations on logs that share a tiny pool.
#![cfg_attr(fuzzing, no_main)]

quorate_fuzz::target!(quorate_engine::testing::log_model::run_bytes);
