//! `cargo fuzz run collections`: commands on sets, sorted sets, lists and streams, with snapshots in between.
#![cfg_attr(fuzzing, no_main)]

quorate_fuzz::target!(quorate_fuzz::collections::check);
