//! Runs each fuzz target on its recorded regressions and on random input.

mod engine_input;
mod log_ops;
mod resp_parse;
mod resp_reply;
mod timer_wheel;
mod wal_read;
mod wire_decode;
