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
//! The caller's time budget, [`MEMORY_BYTES_MAX`] per interpreter, and [`super::SOURCE_BYTES_MAX`] per script. Garbage is collected
//! between scripts, so that none pays for another's, and while one runs that has outlasted its first slice.
//!
//! # Threads
//! Each thread has its own interpreters, created on demand: a suspended script takes one with it, so the caller bounds their
//! number. The thread needs a stack of [`super::STACK_BYTES`].

mod budget;
mod call;
mod checkpoints;
mod dialect;
mod headroom;
mod libraries;
mod number;
mod reply;
mod result;
mod vm;

use std::cell::RefCell;
use std::collections::VecDeque;

use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::extension::evaluation::{Abort, Invocation};
use quorate_resp::script_cache::Sha;

use super::{Commands, SLICE_TIME, Source};
use vm::{Outcome, Vm};

const MEMORY_BYTES_MAX: usize = 64 << 20;
/// The deepest nesting of tables that is converted to a reply or from MessagePack.
const DEPTH_MAX: usize = 128;

thread_local! {
    /// Boxed, so that taking one copies only a pointer.
    static IDLE: RefCell<VecDeque<Box<Vm>>> = const { RefCell::new(VecDeque::new()) };
}

/// Runs a script, and writes its result or its error unless it aborts.
pub(crate) fn run(
    invocation: &Invocation<'_>,
    commands: &mut dyn Commands,
    answer: &mut AnswerSink<'_>,
) -> Result<(), Abort> {
    advance(take_vm()?, |vm| vm.start((invocation, false), commands, answer)).map(drop)
}

/// As [`run`], but returns the script if it outlasts [`SLICE_TIME`].
pub(crate) fn start(
    invocation: &Invocation<'_>,
    commands: &mut dyn Commands,
    answer: &mut AnswerSink<'_>,
) -> Result<Option<Paused>, Abort> {
    advance(take_vm()?, |vm| vm.start((invocation, true), commands, answer))
}

/// A script between two slices, with its interpreter.
pub(crate) struct Paused(Box<Vm>);

impl Paused {
    /// Runs the next slice, as [`start`] does the first.
    pub(crate) fn resume(
        self,
        commands: &mut dyn Commands,
        answer: &mut AnswerSink<'_>,
    ) -> Result<Option<Self>, Abort> {
        advance(self.0, |vm| vm.resume(commands, answer))
    }
}

/// Compiles a script without running it.
pub(crate) fn compile(sha: &Sha, source: &[u8]) -> Result<(), Abort> {
    advance(take_vm()?, |vm| vm.compile(sha, source).map(|_| Outcome::Answered)).map(drop)
}

fn take_vm() -> Result<Box<Vm>, Abort> {
    // Luau raises errors as C++ exceptions, which pass through Rust frames.
    if cfg!(panic = "abort") {
        return Err(Abort("ERR this program cannot run scripts; build it with panic = \"unwind\"".to_owned()));
    }
    let create = || Vm::new().map(Box::new).map_err(|error| Abort(format!("ERR cannot start Lua: {error}")));
    IDLE.with_borrow_mut(VecDeque::pop_back).map_or_else(create, Ok)
}

/// A panic drops the interpreter, with whatever the script has left behind.
fn advance(mut vm: Box<Vm>, work: impl FnOnce(&mut Vm) -> Result<Outcome, Abort>) -> Result<Option<Paused>, Abort> {
    let outcome = work(&mut vm);
    if outcome == Ok(Outcome::Suspended) {
        return Ok(Some(Paused(vm)));
    }
    vm.collect_garbage();
    IDLE.with_borrow_mut(|idle| idle.push_back(vm));
    outcome.map(|_| None)
}

#[cfg(test)]
mod tests;
