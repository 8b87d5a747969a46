//! Tests of the harness against real processes.

mod clusters;
mod command_line;
mod exclusive;
mod faults;
#[path = "../../../net/tests/support/needs.rs"]
mod needs;
mod programs;
mod remote;
mod systems;
mod workloads;
