//! The scenarios that instantiate hot generic code of the engine, and so need its optimisation. The others are in `suite`.

mod core;
#[cfg(feature = "embed")]
mod embed;
mod linearizability;
mod log;
#[path = "../../../net/tests/support/needs.rs"]
mod needs;
mod strict;
#[expect(dead_code, reason = "the suite uses the rest")]
#[path = "../../suite/scenarios/support.rs"]
mod support;
mod timer_wheel;
