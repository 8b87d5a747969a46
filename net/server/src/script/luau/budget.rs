//! Decides when the running script is suspended or aborted.
//!
//! # Time and units
//! The budget is CPU time of the thread, so that a script is not aborted because its thread was descheduled. Reading that takes a
//! system call, so the monotonic clock decides when to look, and a script that ends within one [`SLICE_TIME`] never does.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use mlua::{Error, Result};
use quorate_engine::machine::extension::evaluation::Abort;
use quorate_engine::time::Instant;

use super::{MEMORY_BYTES_MAX, SLICE_TIME};
use crate::io::clock;

/// Steps between two readings of the clock, as long as steps are short.
const STRIDE: u32 = 16;
/// Byte operations of one native function, which cannot be interrupted: some tens of milliseconds at worst.
const WORK_MAX: f64 = (1 << 26) as f64;

#[derive(Debug, Default)]
pub(super) struct Budget {
    limit: Cell<Duration>,
    /// The CPU time before `baseline`.
    used: Cell<Duration>,
    is_sliced: Cell<bool>,
    is_slice_over: Cell<bool>,
    /// The earliest time at which the slice can be over or the budget spent.
    due: Cell<Option<Instant>>,
    /// The thread's CPU time at the first look, or when the script was resumed.
    baseline: Cell<Option<Duration>>,
    stride: Cell<u32>,
    steps_left: Cell<u32>,
    abort: RefCell<Option<Abort>>,
}

impl Budget {
    pub(super) fn begin(&self, limit: Duration, is_sliced: bool) {
        self.limit.set(limit);
        self.used.set(SLICE_TIME);
        self.is_sliced.set(is_sliced);
        self.due.set(Some(clock::now().saturating_add(SLICE_TIME.min(limit))));
        self.baseline.take();
        self.stride.set(STRIDE);
        self.steps_left.set(STRIDE);
    }

    /// Whether the script is to be suspended as soon as Luau allows it.
    #[inline]
    pub(super) fn is_slice_over(&self) -> bool {
        self.is_slice_over.get()
    }

    /// Ends a slice. Returns why the script was aborted, if it was.
    pub(super) fn end(&self) -> Option<Abort> {
        self.due.set(None);
        self.is_slice_over.set(false);
        self.abort.take()
    }

    /// Charges the slice of a script that has been suspended.
    pub(super) fn suspend(&self) {
        self.used.set(self.measure());
    }

    pub(super) fn resume(&self) {
        self.baseline.set(Some(clock::thread_time()));
        self.due
            .set(Some(clock::now().saturating_add(SLICE_TIME.min(self.limit.get().saturating_sub(self.used.get())))));
    }

    /// Accounts for a short piece of work.
    #[inline]
    pub(super) fn step(&self) -> Result<()> {
        let Some(left) = self.steps_left.get().checked_sub(1) else { return self.check() };
        self.steps_left.set(left);
        Ok(())
    }

    /// Accounts for work of any length.
    pub(super) fn check(&self) -> Result<()> {
        if self.abort.borrow().is_some() {
            return Err(aborted());
        }
        self.steps_left.set(self.stride.get());
        let now = clock::now();
        if self.due.get().is_none_or(|due| now < due) {
            return Ok(());
        }
        let (limit, used) = (self.limit.get(), self.measure());
        // It may have built large values by now, which make single steps long.
        self.expect_long_steps();
        if used < limit {
            self.is_slice_over.set(self.is_sliced.get());
            self.due.set(Some(now.saturating_add(limit.saturating_sub(used))));
            return Ok(());
        }
        Err(self.abort(Abort(format!(
            "ERR the script exceeded its time budget of {} ms (limits.script_time) and had no effect; do less per call",
            limit.as_millis()
        ))))
    }

    /// Admits a native function that may take `work` byte operations.
    pub(super) fn reserve(&self, work: f64) -> Result<()> {
        if work > WORK_MAX {
            let text = "ERR the script passed too much data to a string or table function and had no effect; use \
                        shorter strings and patterns";
            return Err(self.abort(Abort(text.to_owned())));
        }
        self.expect_long_steps();
        self.check()
    }

    /// Keeps the first reason, and returns the error that unwinds the script.
    #[cold]
    pub(super) fn abort(&self, abort: Abort) -> Error {
        self.abort.borrow_mut().get_or_insert(abort);
        self.steps_left.set(0);
        aborted()
    }

    /// Returns the CPU time of all slices.
    fn measure(&self) -> Duration {
        let cpu_time = clock::thread_time();
        let baseline = self.baseline.get().unwrap_or(cpu_time);
        self.baseline.set(Some(baseline));
        self.used.get() + cpu_time.saturating_sub(baseline)
    }

    fn expect_long_steps(&self) {
        self.stride.set(0);
        self.steps_left.set(0);
    }
}

pub(super) fn out_of_memory() -> Abort {
    let limit = MEMORY_BYTES_MAX >> 20;
    Abort(format!("ERR the script exceeded its memory limit of {limit} MiB and had no effect; do less per call"))
}

fn aborted() -> Error {
    Error::runtime("the script was aborted")
}
