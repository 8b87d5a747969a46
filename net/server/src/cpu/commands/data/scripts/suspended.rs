//! The engine's handle on a script between two slices.
//!
//! # Threads
//! An engine may move between threads and an interpreter may not, so the handle holds only a number.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::extension::evaluation::{Abort, Calls, Slice, Suspended};
use quorate_engine::scheduler::Budget;

use super::Interpreter;
use crate::script::Paused;

const KILLED: &str = "ERR Script killed by user with SCRIPT KILL; it had no effect";

static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static PAUSED: RefCell<HashMap<u64, Paused>> = RefCell::default();
}

#[derive(Debug)]
pub(super) struct Handle {
    number: u64,
    interpreter: Interpreter,
    caller: Box<[u8]>,
}

impl Handle {
    pub(super) fn keep(interpreter: &Interpreter, caller: &[u8], script: Paused) -> Box<dyn Suspended> {
        // Relaxed: the numbers only have to differ.
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        PAUSED.with_borrow_mut(|paused| paused.insert(number, script));
        if let Some(killable) = interpreter.killable() {
            killable.insert(number);
        }
        Box::new(Self { number, interpreter: interpreter.clone(), caller: caller.into() })
    }
}

impl Suspended for Handle {
    fn resume(self: Box<Self>, calls: &mut dyn Calls, answer: &mut AnswerSink<'_>, budget: &mut Budget) -> Slice {
        let (number, killable) = (self.number, self.interpreter.killable());
        if killable.is_some_and(|killable| killable.is_killed(number)) {
            return (Duration::ZERO, Err(Abort(KILLED.to_owned())));
        }
        let script = PAUSED.with_borrow_mut(|paused| paused.remove(&number)).expect("resumed on its own thread");
        match self.interpreter.dispatch(&self.caller, calls, |commands| script.resume(commands, answer, budget)) {
            (spent, Ok(Some(script))) => {
                PAUSED.with_borrow_mut(|paused| paused.insert(number, script));
                let handle: Box<dyn Suspended> = self;
                (spent, Ok(Some(handle)))
            }
            // Another CPU has replied to `SCRIPT KILL` during the last slice.
            (spent, _) if killable.is_some_and(|killable| !killable.remove(number)) => {
                (spent, Err(Abort(KILLED.to_owned())))
            }
            (spent, result) => (spent, result.map(|_| None)),
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if let Some(killable) = self.interpreter.killable() {
            killable.remove(self.number);
        }
        // If the thread is ending, it has dropped the script already.
        if let Ok(Some(script)) = PAUSED.try_with(|paused| paused.borrow_mut().remove(&self.number)) {
            script.abandon();
        }
    }
}
