//! Keeps the interpreters of a thread between scripts, and collects their garbage in the background.
//!
//! # Bounds
//! A script does not get an interpreter that is full of another's garbage. It gets another, unless [`CLOGGED_MAX`] wait for their
//! collection. It then finishes one of those itself.

use std::cell::{Cell, RefCell};

use quorate_engine::machine::extension::evaluation::Abort;
use quorate_engine::scheduler::Budget;

use super::vm::Vm;

const CLOGGED_MAX: usize = 2;

thread_local! {
    /// Boxed, so that taking one copies only a pointer.
    #[expect(clippy::vec_box, reason = "see above")]
    static IDLE: RefCell<Vec<Box<Vm>>> = const { RefCell::new(Vec::new()) };
    /// Whether one of them may have garbage. Every turn reads it.
    static HAS_GARBAGE: Cell<bool> = const { Cell::new(false) };
}

pub(super) fn take() -> Result<Box<Vm>, Abort> {
    // Luau raises errors as C++ exceptions, which pass through Rust frames.
    if cfg!(panic = "abort") {
        return Err(Abort("ERR this program cannot run scripts; build it with panic = \"unwind\"".to_owned()));
    }
    let reuse = |idle: &mut Vec<Box<Vm>>| {
        if let Some(at) = idle.iter().rposition(|vm| !vm.is_clogged()) {
            return Some(idle.remove(at));
        }
        let mut vm = (idle.len() >= CLOGGED_MAX).then(|| idle.remove(0))?;
        vm.collect_garbage(&mut { Budget::UNLIMITED });
        Some(vm)
    };
    let create = || Vm::new().map(Box::new).map_err(|error| Abort(format!("ERR cannot start Lua: {error}")));
    IDLE.with_borrow_mut(reuse).map_or_else(create, Ok)
}

pub(super) fn give_back(mut vm: Box<Vm>) {
    vm.restore_memory_limit();
    vm.plan_collection();
    HAS_GARBAGE.set(HAS_GARBAGE.get() || vm.has_garbage());
    // If the thread is ending, the interpreter is dropped.
    _ = IDLE.try_with(|idle| idle.borrow_mut().push(vm));
}

/// Whether [`collect_garbage`] has work on this thread.
#[inline]
pub(crate) fn has_garbage() -> bool {
    HAS_GARBAGE.get()
}

/// Frees what the ended scripts of this thread have left, for as long as the budget lasts.
pub(crate) fn collect_garbage(budget: &mut Budget) {
    IDLE.with_borrow_mut(|idle| {
        if let Some(vm) = idle.iter_mut().find(|vm| vm.has_garbage()) {
            vm.collect_garbage(budget);
        }
        HAS_GARBAGE.set(idle.iter().any(|vm| vm.has_garbage()));
    });
}
