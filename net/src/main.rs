//! The daemon and its command line: arguments, run, exit code.

mod allocator;

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

fn main() -> ExitCode {
    quorate::cli::run(std::env::args_os()).into()
}
