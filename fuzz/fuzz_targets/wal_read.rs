//! `cargo fuzz run wal_read`: any bytes as a write-ahead log, with its checkpoints, or a backup.
#![cfg_attr(fuzzing, no_main)]

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(|data: &[u8]| _ = quorate_engine::testing::wal_input::run_bytes(data));

#[cfg(not(fuzzing))]
fn main() {
    eprintln!("a fuzz target: run it with `cargo fuzz run wal_read`");
}
