//! `cargo fuzz run row_input`: any bytes as files and messages to ingest, with any templates.
#![cfg_attr(fuzzing, no_main)]

quorate_fuzz::target!(quorate_fuzz::row_input::check);
