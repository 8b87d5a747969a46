//! Tests of the harness against real processes.

mod clusters;
mod command_line;
mod faults;
mod floor;
mod peers;
mod workloads;
