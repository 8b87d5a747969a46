//! Decides when the running script is suspended or aborted.
//!
//! # Time and units
//! The limit is CPU time of the thread, so that a script is not aborted because its thread was descheduled. Reading that takes a
//! system call, so the monotonic clock decides when to look, and a script that ends within [`SHORT_TIME`] never does. The budget of
//! a slice is charged by the monotonic clock.
//!
//! # Bounds
//! The clock is read once in a *stride* of Luau's interrupts, which adapts so that it takes about [`STRIDE_TIME`]. The work between
//! two interrupts can grow with the heap, so a larger heap or a long string shortens the strides, and a large allocation ends one.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use mlua::{Error, Result, VmState};
use quorate_engine::machine::extension::evaluation::Abort;
use quorate_engine::scheduler::{Budget, STEP_TIME, steps_of};
use quorate_engine::time::Instant;

use super::{MEMORY_BYTES_MAX, MEMORY_BYTES_MIN, raw};
use crate::io::clock;
use crate::script::SHORT_TIME;

const STRIDE_TIME: Duration = Duration::from_micros(4);
const FIRST_STRIDE: usize = 32;
const STRIDE_MAX: usize = 256;
/// The most that a stride times the size of the heap may be.
const STRIDE_BYTES_MAX: usize = 4 * MEMORY_BYTES_MAX;
/// The same for the longest string. Reading a number from one is far slower than any pass over a table of that size.
const STRIDE_STRING_BYTES_MAX: usize = 8 << 20;
/// Values that a library converts between two readings of the clock.
const VALUES_PER_CHECK: usize = 32;
/// Byte operations of one native function, which cannot be interrupted: some tens of milliseconds at worst.
const WORK_MAX: f64 = (1 << 26) as f64;

#[derive(Debug, Default)]
pub(super) struct Meter {
    limit: Cell<Duration>,
    /// The CPU time before `baseline`.
    used: Cell<Duration>,
    /// That of the running slice.
    budget: Cell<Option<Budget>>,
    charged_until: Cell<Instant>,
    /// The earliest time at which the limit can be reached.
    due: Cell<Instant>,
    /// The thread's CPU time at the first look, or when the script was resumed.
    baseline: Cell<Option<Duration>>,
    stride: Cell<usize>,
    stride_began: Cell<Instant>,
    /// Of the longest string that the script may have.
    string_bytes: Cell<usize>,
    value_count: Cell<usize>,
    /// What the node could spare when the script started.
    spare_bytes: Cell<usize>,
    abort: RefCell<Option<Abort>>,
}

impl Meter {
    /// Begins the first slice of a script.
    pub(super) fn begin(&self, limit: Duration, budget: Budget, argument_bytes: usize) {
        self.limit.set(limit);
        self.used.set(SHORT_TIME);
        self.baseline.take();
        // Those strings are arguments, or belong to another script.
        raw::take_longest_string_bytes();
        self.string_bytes.set(argument_bytes);
        self.set_stride(FIRST_STRIDE);
        self.begin_slice(budget, SHORT_TIME.min(limit));
    }

    pub(super) fn set_spare_bytes(&self, bytes: usize) {
        self.spare_bytes.set(bytes);
    }

    /// Returns how much the script may add to Lua's heap. Its result may take as much again.
    #[inline]
    pub(super) fn memory_bytes_max(&self) -> usize {
        self.spare_bytes.get().clamp(MEMORY_BYTES_MIN, MEMORY_BYTES_MAX)
    }

    #[cold]
    pub(super) fn out_of_memory(&self) -> Abort {
        let limit = self.memory_bytes_max() >> 20;
        Abort(if self.memory_bytes_max() == MEMORY_BYTES_MAX {
            format!("ERR the script exceeded its memory limit of {limit} MiB and had no effect; do less per call")
        } else {
            format!(
                "OOM the script exceeded the {limit} MiB that node.resident_max leaves it and had no effect; do less \
                 per call or add memory"
            )
        })
    }

    pub(super) fn resume(&self, budget: Budget) {
        self.baseline.set(Some(clock::thread_time()));
        self.begin_slice(budget, self.limit.get().saturating_sub(self.used.get()));
    }

    /// Whether the script is to be suspended as soon as Luau allows it.
    #[inline]
    pub(super) fn is_slice_over(&self) -> bool {
        self.budget.get().is_some_and(|budget| budget.is_spent())
    }

    /// Ends a slice, and writes back what is left of its budget. Returns why the script was aborted, if it was.
    pub(super) fn end(&self, budget: &mut Budget) -> Option<Abort> {
        if let Some(left) = self.budget.take() {
            *budget = left;
        }
        self.abort.take()
    }

    /// Charges the slice of a script that has been suspended.
    pub(super) fn suspend(&self) {
        self.used.set(self.measure());
    }

    /// Handles the interrupt that ends a stride.
    pub(super) fn end_stride(&self, heap_bytes: usize) -> Result<VmState> {
        let now = clock::now();
        self.check_at(now)?;
        let time = now.since(self.stride_began.replace(now));
        let fitting = self.stride.get().saturating_mul(steps_of(STRIDE_TIME)) / steps_of(time).max(1);
        self.string_bytes.set(self.string_bytes.get().max(raw::take_longest_string_bytes()));
        self.set_stride(fitting.min(2 * self.stride.get()).min(STRIDE_BYTES_MAX / heap_bytes.max(1)));
        if self.is_slice_over() {
            // Within a native function or a metamethod, mlua ignores this. The next interrupt then tries again.
            return Ok(VmState::Yield);
        }
        raw::skip_interrupts(self.stride.get() - 1);
        Ok(VmState::Continue)
    }

    /// Accounts for one value that a library has converted.
    #[inline]
    pub(super) fn step(&self) -> Result<()> {
        self.value_count.set(self.value_count.get().wrapping_add(1));
        if self.value_count.get().is_multiple_of(VALUES_PER_CHECK) { self.check() } else { Ok(()) }
    }

    /// Accounts for work of any length.
    pub(super) fn check(&self) -> Result<()> {
        self.check_at(clock::now())
    }

    /// Admits a native function that may take `work` byte operations.
    pub(super) fn reserve(&self, work: f64) -> Result<()> {
        if work > WORK_MAX {
            let text = "ERR the script passed too much data to a string or table function and had no effect; use \
                        shorter strings and patterns";
            return Err(self.abort(Abort(text.to_owned())));
        }
        self.stride.set(1);
        raw::skip_interrupts(0);
        self.check()
    }

    /// Keeps the first reason, and returns the error that unwinds the script.
    #[cold]
    pub(super) fn abort(&self, abort: Abort) -> Error {
        self.abort.borrow_mut().get_or_insert(abort);
        raw::skip_interrupts(0);
        aborted()
    }

    fn set_stride(&self, wanted: usize) {
        self.stride.set(wanted.min(STRIDE_STRING_BYTES_MAX / self.string_bytes.get().max(1)).clamp(1, STRIDE_MAX));
    }

    fn begin_slice(&self, budget: Budget, time_left: Duration) {
        let now = clock::now();
        self.budget.set(Some(budget));
        self.charged_until.set(now);
        self.stride_began.set(now);
        self.due.set(now.saturating_add(time_left));
        // At least one: the instruction at which a script was suspended interrupts again.
        raw::skip_interrupts(self.stride.get());
    }

    fn check_at(&self, now: Instant) -> Result<()> {
        if self.abort.borrow().is_some() {
            return Err(aborted());
        }
        let Some(mut budget) = self.budget.get() else { return Ok(()) };
        let steps = steps_of(now.since(self.charged_until.get()));
        let charged = STEP_TIME * u32::try_from(steps).unwrap_or(u32::MAX);
        self.charged_until.set(self.charged_until.get().saturating_add(charged));
        if !budget.spend(steps) {
            raw::skip_interrupts(0);
        }
        self.budget.set(Some(budget));
        if now < self.due.get() { Ok(()) } else { self.check_limit(now) }
    }

    #[cold]
    fn check_limit(&self, now: Instant) -> Result<()> {
        let (limit, used) = (self.limit.get(), self.measure());
        if used < limit {
            self.due.set(now.saturating_add(limit.saturating_sub(used)));
            return Ok(());
        }
        Err(self.abort(Abort(format!(
            "ERR the script exceeded its time budget of {} ms (limits.script_time) and had no effect; do less per call",
            limit.as_millis()
        ))))
    }

    /// Returns the CPU time of all slices.
    fn measure(&self) -> Duration {
        let cpu_time = clock::thread_time();
        let baseline = self.baseline.get().unwrap_or(cpu_time);
        self.baseline.set(Some(baseline));
        self.used.get() + cpu_time.saturating_sub(baseline)
    }
}

fn aborted() -> Error {
    Error::runtime("the script was aborted")
}
