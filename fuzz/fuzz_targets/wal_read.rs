//! `cargo fuzz run wal_read`: any bytes as a write-ahead log, with its checkpoints, or a backup.
#![cfg_attr(fuzzing, no_main)]

quorate_fuzz::target!(quorate_engine::testing::wal_input::run_bytes);
