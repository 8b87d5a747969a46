//! `cargo fuzz run wire_decode`: any bytes as a stream of frames.
#![cfg_attr(fuzzing, no_main)]

quorate_fuzz::target!(quorate_fuzz::wire_decode::check);
