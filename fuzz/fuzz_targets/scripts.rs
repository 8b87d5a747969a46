//! `cargo fuzz run scripts`: any bytes as a Lua script, or as the input of its decoders.
#![cfg_attr(fuzzing, no_main)]

quorate_fuzz::target!(quorate_fuzz::scripts::check);
