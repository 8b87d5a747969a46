//! `cargo fuzz run resp_reply`: any bytes as requests, each of which gets one whole reply.
#![cfg_attr(fuzzing, no_main)]

quorate_fuzz::target!(quorate_fuzz::resp_reply::check);
