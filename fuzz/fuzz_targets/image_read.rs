//! `cargo fuzz run image_read`: any bytes as the image of a clean stop.
#![cfg_attr(fuzzing, no_main)]

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(|data: &[u8]| _ = quorate_engine::testing::image_input::run_bytes(data));

#[cfg(not(fuzzing))]
fn main() {
    eprintln!("a fuzz target: run it with `cargo fuzz run image_read`");
}
