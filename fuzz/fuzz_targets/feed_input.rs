//! `cargo fuzz run feed_input`: any bytes as feed cursors, requests and pages, and as relay messages.
#![cfg_attr(fuzzing, no_main)]

quorate_fuzz::target!(quorate_fuzz::feed_input::check);
