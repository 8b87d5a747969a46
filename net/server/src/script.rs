//! Lua scripts, and the choice between a build with an interpreter and one without. See `docs/scripts.md`.

mod kills;
#[cfg(not(quorate_no_scripts))]
mod luau;
#[cfg(quorate_no_scripts)]
mod no_luau;
mod source;

use std::time::Duration;

use quorate_engine::machine::extension::evaluation::Abort;
use quorate_resp::{Args, Encoder};

pub(crate) use kills::Killable;
pub(crate) use luau::{Paused, collect_garbage, compile, has_garbage, preload, run, start};
#[cfg(quorate_no_scripts)]
use no_luau as luau;
pub(crate) use source::Source;

/// The compiler recurses up to 1,000 levels deep, and native calls nest 200 deep.
pub(crate) const STACK_BYTES: usize = 16 << 20;
/// A request that ends within this time is never suspended. Those of job queues and rate limiters do.
pub(crate) const SHORT_TIME: Duration = Duration::from_micros(200);
const SOURCE_BYTES_MAX: usize = 256 << 10;

/// Executes the commands of a script.
pub(crate) trait Commands {
    /// Writes exactly one reply, unless it aborts. `args` is not empty.
    fn call(&mut self, args: Args<'_>, reply: &mut Encoder<'_, Vec<u8>>) -> Result<(), Abort>;

    /// Returns how much memory the node can spare for a script that starts now.
    fn spare_bytes(&self) -> usize;
}
