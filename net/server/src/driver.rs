//! The event loop of one CPU, and its idle policy.
//!
//! Each turn polls the transport, then runs the CPU's remaining work. Under every policy, an idle loop that stays awake
//! yields (`sched_yield`) unless an acknowledgement is imminent ([`ACK_SPIN`]). On a shared processor, spinning would
//! starve the process that sends the next message.
//!
//! The policies differ in when the thread sleeps: `spin` never, `park` at once, and `adaptive` as [`idle`] decides.

mod accounting;
mod idle;
mod preemption;

use std::sync::Arc;
use std::time::Duration;

use quorate_engine::time::Instant;

use crate::config::Poll;
use crate::context::bell::Wakeup;
use crate::context::stop::Phase;
use crate::context::{STOP_GRACE, Shared};
use crate::cpu::Cpu;
use crate::io::clock;
use crate::io::courtesy::Courtesy;
use crate::io::transport::{AnyTransport, Handler as _, Wait};

/// The longest that a yield may take for `adaptive` to stay awake. Each yield puts a thread behind all runnable ones
/// for a whole time slice, whereas a thread that wakes from sleep runs first (`yield_task_fair` in Linux 6.18).
const AWAY_MAX: Duration = Duration::from_micros(200);
/// How long a leader with a lone write in flight keeps its processor. That is about what a follower on another processor of the machine
/// takes to answer. If a process that shares this one got it meanwhile, the answer would wait for all of that one's turn.
const ACK_SPIN: Duration = Duration::from_micros(12);
/// How much longer a node may take to stop while its database catches up.
const SINK_GRACE: Duration = Duration::from_secs(15);

/// Runs one [`Cpu`] on its transport.
pub(crate) struct Driver {
    cpu: Cpu,
    transport: AnyTransport,
    bell: Arc<Wakeup>,
    shared: Arc<Shared>,
    poll: Poll,
    /// The current streak of idle turns; `None` after a turn with work.
    idle: Option<Idle>,
    adaptive: idle::Adaptive,
    courtesy: Courtesy,
    accounting: accounting::Accounting,
}

#[derive(Clone, Copy)]
struct Idle {
    /// When the first and the last of these turns ended.
    since: Instant,
    until: Instant,
    /// Time between the ends of the last two idle turns, which is about how long other threads had the processor.
    away: Duration,
}

impl Driver {
    pub(crate) fn new(
        mut cpu: Cpu,
        transport: AnyTransport,
        bell: Arc<Wakeup>,
        shared: Arc<Shared>,
        poll: Poll,
    ) -> Self {
        cpu.set_clock(preemption::CLOCK);
        let (adaptive, courtesy, accounting) = Default::default();
        Self { cpu, transport, bell, shared, poll, idle: None, adaptive, courtesy, accounting }
    }

    pub(crate) fn cpu_mut(&mut self) -> &mut Cpu {
        &mut self.cpu
    }

    /// Runs until the node is stopping and its work has drained or timed out, or it has failed, then closes all connections.
    pub(crate) fn run(mut self) -> Cpu {
        if !Arc::clone(&self.shared).survives(|| self.serve()) {
            self.cpu.set_panicked();
        }
        self.cpu
    }

    fn serve(&mut self) {
        let mut stop_at = None;
        if self.shared.termination.is_halted() {
            self.cpu.stop_accepting();
        }
        loop {
            let has_worked = self.turn(stop_at.is_some());
            let phase = self.shared.stop.phase();
            if phase.refuses_work() {
                if self.shared.termination.is_aborted() {
                    return;
                }
                self.cpu.stop_accepting();
                if phase == Phase::Halted {
                    continue;
                }
                let limit = self.cpu.facts().settings.limits().request_timeout + STOP_GRACE;
                let deadline = *stop_at.get_or_insert_with(|| clock::now().saturating_add(limit));
                let is_finished = !has_worked && self.cpu.is_finished();
                if is_finished {
                    return;
                }
                if clock::now() >= deadline {
                    if clock::now() >= deadline.saturating_add(SINK_GRACE) || !self.cpu.has_sink_backlog() {
                        return;
                    }
                    // Only the sink is still awaited, and its thread may share this processor.
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
        }
    }

    fn turn(&mut self, is_stopping: bool) -> bool {
        let wait = if is_stopping { Wait::No } else { self.wait() };
        let expects_ack = |idle: Idle| idle.until.since(idle.since) < ACK_SPIN && self.cpu.awaits_lone_ack();
        // When the thread last got the processor, unless it parks or has yet to run.
        let mut resumed = Some(self.cpu.last_turn().end).filter(|at| wait == Wait::No && *at > Instant(0));
        if wait == Wait::No && self.idle.is_some_and(|idle| !expects_ack(idle)) {
            std::thread::yield_now();
            let now = clock::now();
            self.adaptive.record_yield(now, now.since(self.cpu.now()));
            resumed = Some(now);
        }
        // The threads that work on a full turn's output may share this processor.
        if wait == Wait::No && self.cpu.was_turn_full() {
            self.transport.flush(self.cpu.outbox());
            resumed = self.courtesy.try_yield().or(resumed);
        }
        let mut began = self.cpu.now();
        let mut stats = self.transport.turn(&mut self.cpu, wait);
        // The output of the last slice has left by now.
        if stats.events == 0
            && wait == Wait::No
            && self.cpu.accounts().1.is_background_spent()
            && let Some(now) = self.courtesy.try_yield()
        {
            (resumed, stats) = (Some(now), self.transport.turn(&mut self.cpu, wait));
        }
        if wait != Wait::No {
            began = self.cpu.now();
            self.bell.doorbell.cancel_park();
        }
        let has_worked = preemption::watch(&mut self.transport, || self.cpu.end_turn(stats.events > 0));
        let turn = self.cpu.last_turn();
        let (counters, scheduler) = self.cpu.accounts();
        let usage = self.accounting.record(counters, scheduler, resumed.unwrap_or(turn.start)..turn.end, has_worked);
        if let Some(usage) = usage.filter(|it| self.shared.stalls.is_stall(it.on_cpu + it.off_cpu)) {
            self.shared.stalls.record(usage.into_stall(self.cpu.id()));
        }
        self.cpu.close_dropped(&self.transport);
        let load = self.cpu.take_load();
        // The CPU's own background work is no sign of more input.
        if stats.events > 0 || load > 0 {
            self.adaptive.record_work(self.cpu.now(), load);
        }
        // The turn after one with work sends its output.
        if has_worked || self.idle.is_none() {
            self.cpu.add_busy_time(began);
        }
        let now = self.cpu.now();
        self.idle = (!has_worked).then(|| match self.idle {
            None => Idle { since: now, until: now, away: Duration::ZERO },
            Some(Idle { since, until, .. }) => Idle { since, until: now, away: now.since(until) },
        });
        has_worked
    }

    /// Decides whether to sleep in the next turn.
    fn wait(&mut self) -> Wait {
        let Some(idle) = self.idle else { return Wait::No };
        let is_sleepy = match self.poll {
            Poll::Spin => false,
            Poll::Park => true,
            // After a spurious wakeup, it sleeps again at once.
            Poll::Adaptive => idle.away > AWAY_MAX || self.adaptive.sleeps(idle.until),
        };
        if !is_sleepy {
            return Wait::No;
        }
        // Earlier rings can be discarded: `park_until` checks the links after `prepare_park`.
        let _ = self.bell.doorbell.take();
        if !self.bell.doorbell.prepare_park() {
            return Wait::No;
        }
        match self.cpu.park_until() {
            Some(until) => Wait::Until(until),
            None => {
                self.bell.doorbell.cancel_park();
                Wait::No
            }
        }
    }
}
