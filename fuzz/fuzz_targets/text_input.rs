//! `cargo fuzz run text_input`: any bytes as HTTP requests, ACL rules, state machine definitions and request ids.
#![cfg_attr(fuzzing, no_main)]

quorate_fuzz::target!(quorate_fuzz::text_input::check);
