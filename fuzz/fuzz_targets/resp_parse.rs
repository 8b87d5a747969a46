//! `cargo fuzz run resp_parse`: any bytes as a stream of requests.
#![cfg_attr(fuzzing, no_main)]

quorate_fuzz::target!(quorate_fuzz::resp_parse::check);
