//! How an idle thread waits: by spinning, yielding or parking.
//!
//! Every spinning policy eventually yields, because on a shared CPU a spinning thread starves the one it waits for. A
//! yield is a system call and costs more than a round trip between threads, so the first idle turns only spin, for
//! about 2 µs. That covers several round trips if the other thread is running, and is small next to a time slice if it
//! is not.

use core::hint;
use core::time::Duration;
use std::thread;

use parking_lot::{Condvar, Mutex};

use crate::util::sync::sleeper::Sleeper;

/// How idle threads wait for work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum PollPolicy {
    /// Poll continuously, yielding to other threads. Has the lowest latency, but keeps a CPU busy per thread.
    Spin,
    /// Poll for a while, then sleep.
    #[default]
    Adaptive,
    /// Sleep at once. A wake-up costs tens of microseconds; an idle cluster costs nothing.
    Park,
}

/// Empty turns in a row that pause the CPU, before the first that yields it.
const PAUSES: u32 = 128;

/// Empty turns of an adaptive thread before it sleeps: with a yield of a few hundred nanoseconds, about a millisecond.
const EMPTY_TURNS_MAX: u32 = 2048;

impl PollPolicy {
    /// Whether a thread that has had `empty_turns` in a row is to sleep.
    pub(super) fn wants_sleep(self, empty_turns: u32) -> bool {
        match self {
            Self::Spin => false,
            Self::Adaptive => empty_turns > EMPTY_TURNS_MAX,
            Self::Park => true,
        }
    }

    /// Spins or yields for one idle turn.
    #[inline]
    pub(super) fn pass(empty_turns: u32) {
        if empty_turns <= PAUSES {
            hint::spin_loop();
        } else {
            thread::yield_now();
        }
    }
}

/// Parks and wakes one thread.
#[derive(Debug)]
pub(super) struct Bed {
    policy: PollPolicy,
    sleeper: Sleeper,
    /// A wake-up is remembered until the owner has slept.
    is_woken: Mutex<bool>,
    woken: Condvar,
}

impl Bed {
    pub(super) fn new(policy: PollPolicy) -> Self {
        Self { policy, sleeper: Sleeper::new(), is_woken: Mutex::new(false), woken: Condvar::new() }
    }

    /// Wakes the owner if it sleeps. Call it after what it waits for was made visible; once per batch is enough.
    ///
    /// Cost: nothing if the owner never sleeps, a fence if it is awake.
    #[inline]
    pub(super) fn wake(&self) {
        if self.policy != PollPolicy::Spin && self.sleeper.must_wake() {
            self.wake_now();
        }
    }

    #[cold]
    fn wake_now(&self) {
        *self.is_woken.lock() = true;
        self.woken.notify_one();
    }

    /// Owner only: applies the policy after `empty_turns` consecutive idle turns, including this one. Returns whether
    /// it tried to sleep. `has_work` is the final check before sleeping, and `timeout` bounds the sleep.
    pub(super) fn rest(
        &self,
        empty_turns: u32,
        timeout: impl FnOnce() -> Option<Duration>,
        has_work: impl FnOnce() -> bool,
    ) -> bool {
        if !self.policy.wants_sleep(empty_turns) {
            PollPolicy::pass(empty_turns);
            return false;
        }
        let timeout = timeout();
        self.sleeper.announce();
        if !has_work() {
            let mut is_woken = self.is_woken.lock();
            if !*is_woken {
                match timeout {
                    Some(timeout) => {
                        self.woken.wait_for(&mut is_woken, timeout);
                    }
                    None => self.woken.wait(&mut is_woken),
                }
            }
            *is_woken = false;
        }
        self.sleeper.retract();
        true
    }
}
