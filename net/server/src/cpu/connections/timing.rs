//! Measures the data requests of clients, for the latency histograms, the slow log and `INFO commandstats`.
//!
//! # Time and units
//! A request starts with the clock reading of the receive that brought it, and ends with the turn that writes its reply. So it
//! includes forwarding and replication, and costs one clock reading per turn. Requests that may block are not measured.

use quorate_engine::machine::command::{Command, Op};
use quorate_engine::router::{Effect, leaders};
use quorate_engine::time::Instant;

use super::admission::Admission;
use super::resp::started::{Started, wrapped_us};
use crate::access::needs::name_of_op;
use crate::context::slow_log::{ShortKey, SlowRequest};
use crate::cpu::env::Env;
use crate::io::clock;
use crate::io::transport::ConnId;

/// Finished requests that wait for the end of the turn.
const BATCH_LEN: usize = 256;

/// A native request in flight. It travels in the request's origin, so it has no key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    at_us: u32,
    /// `None` if it is not measured.
    op: Option<Op>,
}

impl Stamp {
    pub(crate) const NONE: Self = Self { at_us: 0, op: None };

    #[inline]
    pub(crate) fn of(command: &Command<'_>, now: Instant) -> Self {
        let is_plain = command.op.writes_keys() || command.op.reads_keys();
        Self { at_us: wrapped_us(now), op: if is_plain { Some(command.op) } else { measured_op(command) } }
    }

    #[inline]
    pub(super) fn started(self) -> Option<(Effect, Started)> {
        let effect = if self.op?.is_write() { Effect::Write } else { Effect::None };
        Some((effect, Started { at_us: self.at_us, row: None, name: native_name(self.op?), key: ShortKey::default() }))
    }
}

/// Returns the operation that a command is measured under: that of the first command in it, if it is an envelope.
fn measured_op(command: &Command<'_>) -> Option<Op> {
    let command = command.executed();
    let may_block = command.patience_ns() > 0 || command.op == Op::WaitAcks;
    if may_block || leaders::known_version(&command).is_some() {
        return None;
    }
    let nested = command.nested().next();
    Some(nested.map(|nested| nested.op).filter(|op| op.is_write() == command.op.is_write()).unwrap_or(command.op))
}

#[derive(Debug)]
pub(crate) struct Timings {
    finished: Vec<(ConnId, Effect, Started)>,
}

impl Timings {
    pub(crate) fn new() -> Self {
        Self { finished: Vec::with_capacity(BATCH_LEN) }
    }

    #[inline]
    pub(crate) fn push(
        &mut self,
        (env, admission): (&Env, &Admission),
        conn: ConnId,
        effect: Effect,
        started: &Started,
    ) {
        self.finished.push((conn, effect, *started));
        if self.finished.len() >= BATCH_LEN {
            self.record(env, admission);
        }
    }

    pub(crate) fn record(&mut self, env: &Env, admission: &Admission) {
        let finished = &self.finished;
        if finished.is_empty() {
            return;
        }
        let (now_us, counters, mut slowest_us) = (wrapped_us(clock::now()), env.shared.counters(env.id), 0);
        let latency_us = |started: &Started| u64::from(now_us.wrapping_sub(started.at_us));
        for same in finished.chunk_by(|one, two| (one.1, one.2.at_us, one.2.row) == (two.1, two.2.at_us, two.2.row)) {
            let (_, effect, started) = &same[0];
            let histogram = if *effect == Effect::Write { &counters.writes } else { &counters.reads };
            histogram.record(latency_us(started), same.len() as u64);
            if let Some(row) = started.row {
                counters.calls.add_latency(row, latency_us(started) * same.len() as u64);
            }
            slowest_us = latency_us(started).max(slowest_us);
        }
        let threshold_us = u64::try_from(env.shared.slow_log.threshold_us()).unwrap_or(u64::MAX);
        if slowest_us >= threshold_us {
            let unix_seconds = clock::wall_clock_ns() / 1_000_000_000;
            let slow = finished.iter().filter(|(_, _, started)| latency_us(started) >= threshold_us);
            env.shared.slow_log.record(slow.map(|(conn, _, started)| SlowRequest {
                unix_seconds,
                latency_us: latency_us(started),
                name: started.name,
                key: started.key,
                client: env.client_id(*conn),
                address: admission.address_of(*conn),
            }));
        }
        self.finished.clear();
    }
}

/// Operations that several commands share are named by their kind.
fn native_name(op: Op) -> &'static str {
    match op {
        Op::Machine | Op::Pending | Op::Lease => "(write)",
        Op::MachineInfo | Op::PendingInfo => "(read)",
        op => name_of_op(op),
    }
}
