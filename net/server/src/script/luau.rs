//! Runs Lua scripts in a sandbox.
//!
//! The interpreter is Luau, a dialect of Lua 5.1; `dialect` and `standard.lua` undo most differences. This module knows nothing
//! about commands: `redis.call` hands its arguments to [`Commands`] and converts the RESP reply that it gets back.
//!
//! # Invariants
//! I1. Nothing that one script does is visible to the next.
//! I2. Once a script is aborted, every call, return and loop iteration raises an error, so `pcall` cannot resume it.
//!
//! # Bounds
//! The caller's time budget, [`MEMORY_BYTES_MAX`] per interpreter, and [`super::SOURCE_BYTES_MAX`] per script. A script adds no more
//! to its interpreter than the node [can spare](Commands::spare_bytes). Garbage is collected between scripts, as a background job,
//! and while one runs that has outlasted its first slice.
//!
//! # Threads
//! Each thread has its own interpreters, created on demand: a suspended script takes one with it, so the caller bounds their
//! number. The thread needs a stack of [`super::STACK_BYTES`].

mod call;
mod checkpoints;
mod dialect;
mod headroom;
mod libraries;
mod meter;
mod number;
mod pool;
mod raw;
mod reply;
mod result;
mod sort;
mod vm;

use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::extension::evaluation::{Abort, Invocation};
use quorate_engine::scheduler::Budget;
use quorate_resp::script_cache::Sha;

use super::{Commands, Source};
pub(crate) use pool::{collect_garbage, has_garbage};
use vm::{Outcome, Vm};

const MEMORY_BYTES_MAX: usize = 64 << 20;
/// What a script may add however little the node can spare, so that workers can drain a full node.
const MEMORY_BYTES_MIN: usize = 4 << 20;
/// The deepest nesting of tables that is converted to a reply or from MessagePack.
const DEPTH_MAX: usize = 128;

/// Runs a script, and writes its result or its error unless it aborts.
pub(crate) fn run(
    invocation: &Invocation<'_>,
    commands: &mut dyn Commands,
    answer: &mut AnswerSink<'_>,
) -> Result<(), Abort> {
    start(invocation, commands, answer, &mut { Budget::UNLIMITED }).map(drop)
}

/// As [`run`], but returns the script if it outlasts the budget.
pub(crate) fn start(
    invocation: &Invocation<'_>,
    commands: &mut dyn Commands,
    answer: &mut AnswerSink<'_>,
    budget: &mut Budget,
) -> Result<Option<Paused>, Abort> {
    advance(pool::take()?, |vm| vm.start((invocation, budget), commands, answer))
}

/// A script between two slices, with its interpreter.
pub(crate) struct Paused(Box<Vm>);

impl Paused {
    /// Runs the next slice, as [`start`] does the first.
    pub(crate) fn resume(
        self,
        commands: &mut dyn Commands,
        answer: &mut AnswerSink<'_>,
        budget: &mut Budget,
    ) -> Result<Option<Self>, Abort> {
        advance(self.0, |vm| vm.resume(commands, answer, budget))
    }

    /// Ends the script. Unlike dropping it, this leaves its memory to [`collect_garbage`].
    pub(crate) fn abandon(mut self) {
        self.0.abandon();
        pool::give_back(self.0);
    }
}

/// Compiles a script without running it.
pub(crate) fn compile(sha: &Sha, source: &[u8]) -> Result<(), Abort> {
    advance(pool::take()?, |vm| vm.compile(sha, source).map(|_| Outcome::Answered)).map(drop)
}

/// Compiles the libraries that are written in Lua, so that the first script does not.
pub(crate) fn preload() {
    // The compiler, too, uses C++ exceptions.
    if cfg!(panic = "unwind") {
        Vm::preload();
    }
}

/// A panic drops the interpreter, with whatever the script has left behind.
fn advance(mut vm: Box<Vm>, work: impl FnOnce(&mut Vm) -> Result<Outcome, Abort>) -> Result<Option<Paused>, Abort> {
    let outcome = work(&mut vm);
    if outcome == Ok(Outcome::Suspended) {
        return Ok(Some(Paused(vm)));
    }
    pool::give_back(vm);
    outcome.map(|_| None)
}

#[cfg(test)]
mod tests;
