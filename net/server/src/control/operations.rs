//! Numbers this node's core operations, and retries one at a time until its outcome arrives or it times out.

use std::time::Duration;

use quorate_engine::control::balance::OrderError;
use quorate_engine::control::operation::{Operation, Outcome};
use quorate_engine::time::Instant;

use super::env::Env;
use super::local_core::LocalCore;
use crate::context::exchange::{Caller, CoreRequest};

const RETRY_EVERY: Duration = Duration::from_millis(100);
/// How long the core has to report a zone before it is registered again.
const REGISTER_ZONE_EVERY: Duration = Duration::from_secs(1);
/// The same for a step on state machines, unless the next one differs.
const REPEAT_MACHINE_STEP_AFTER: Duration = Duration::from_secs(1);
/// The same for this node's configured password.
const REPORT_PASSWORD_EVERY: Duration = Duration::from_secs(1);
/// How often a growth is tried for which a node lacks room.
const RETRY_GROWTH_EVERY: Duration = Duration::from_secs(10);
/// A balancer's order that could not be submitted in this time is outdated.
const ORDER_VALID_FOR: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Operations {
    in_flight: Option<CoreRequest>,
    /// The number of the latest operation.
    number: u64,
    send_at: Instant,
    is_announced: bool,
    is_located: bool,
    grow_at: Instant,
    register_zone_at: Instant,
    report_password_at: Instant,
    /// The last step on state machines, and when it may be repeated.
    machine_step: Option<(Operation, Instant)>,
}

impl Operations {
    /// Whether the last operation has completed or timed out.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        self.in_flight.as_ref().is_none_or(|request| request.deadline <= now)
    }

    /// Replaces the operation in flight.
    pub(super) fn start(&mut self, now: Instant, next: Option<CoreRequest>) {
        self.number += u64::from(next.is_some());
        (self.in_flight, self.send_at) = (next, now);
    }

    /// Continues after `number` with an empty operation, which proves to the core that the saved log has been used.
    pub(super) fn resume(&mut self, now: Instant, number: u64) {
        self.number = number;
        self.start(now, Some(internal(Operation::Report(Vec::new()))));
    }

    /// Returns the operation in flight and its number, if it is time to send it.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<(u64, Operation)> {
        let request = self.in_flight.as_ref().filter(|_| self.send_at <= now)?;
        self.send_at = now.saturating_add(RETRY_EVERY);
        Some((self.number, request.operation.clone()))
    }

    /// Passes an outcome to its caller. Returns whether that operation was in flight.
    pub(super) fn complete(&mut self, env: &Env, number: u64, outcome: Outcome) -> bool {
        let Some(request) = self.in_flight.take_if(|_| number == self.number) else { return false };
        match request.caller {
            Caller::Control => {}
            Caller::Cpu(cpu, key) => env.shared.exchange.post_outcome(cpu, key, outcome),
            // The caller may have timed out.
            Caller::Thread(reply) => drop(reply.send(outcome)),
        }
        true
    }

    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.in_flight.as_ref().map(|_| self.send_at)
    }

    /// Returns the operation that reports this node's configured password, if the core lacks it.
    pub(super) fn take_password(&mut self, env: &Env) -> Option<Operation> {
        let is_due = self.report_password_at <= env.now;
        let step = is_due.then(|| env.shared.security.keyring().next_step(env.shared.feature_version()))??;
        self.report_password_at = env.now.saturating_add(REPORT_PASSWORD_EVERY);
        Some(step)
    }

    /// Returns the next announcement of this node's addresses. Each is made once.
    pub(super) fn take_announcement(&mut self, env: &Env) -> Option<Operation> {
        // First, because it makes the core remember the addresses that the other one replaces.
        if env.shared.upgrade.is_supported() && !std::mem::replace(&mut self.is_located, true) {
            return Some(env.facts.location().operation());
        } else if std::mem::replace(&mut self.is_announced, true) {
            return None;
        }
        env.facts.settings.listen().advertised().map(Operation::Announce)
    }

    /// Returns the operation that makes a cluster fault-tolerant which this node has founded by a bare start, if that is due.
    pub(super) fn take_growth(&mut self, env: &Env, core: &LocalCore) -> Option<CoreRequest> {
        let voter = core.voter().filter(|_| self.grow_at <= env.now && env.facts.settings.is_bare())?;
        let operation = match voter.growth_step(env.now)? {
            Ok(operation) => operation,
            Err(OrderError::Unreported(_)) => {
                self.grow_at = env.now.saturating_add(RETRY_EVERY);
                return None;
            }
            Err(error) => {
                self.grow_at = env.now.saturating_add(RETRY_GROWTH_EVERY);
                tracing::warn!("cannot grow to three replicas: {error}");
                return None;
            }
        };
        self.grow_at = env.now.saturating_add(2 * ORDER_VALID_FOR);
        tracing::info!("three nodes are up; growing to three replicas and three voters");
        Some(CoreRequest { deadline: env.now.saturating_add(ORDER_VALID_FOR), ..internal(operation) })
    }

    /// Returns the operation that corrects this node's zone in the core, if one is due.
    pub(super) fn take_zone(&mut self, env: &Env) -> Option<Operation> {
        let (node, zone) = (env.facts.node, env.facts.settings.zone());
        (self.register_zone_at <= env.now && env.shared.exchange.quorums.has_other_zone(node, zone)).then(|| {
            self.register_zone_at = env.now.saturating_add(REGISTER_ZONE_EVERY);
            Operation::register_zone(node, zone)
        })
    }

    /// Returns the operation that declares this node's state machines or activates a new one, if one is due.
    pub(super) fn take_machine_step(&mut self, env: &Env) -> Option<Operation> {
        let step =
            env.shared.exchange.machines.read(|it| it.next_step(env.facts.node, env.facts.engine.machines()))??;
        self.machine_step.as_ref().is_none_or(|(last, repeat_at)| *last != step || *repeat_at <= env.now).then(|| {
            self.machine_step = Some((step.clone(), env.now.saturating_add(REPEAT_MACHINE_STEP_AFTER)));
            step
        })
    }
}

/// Wraps one of the control thread's own operations, which have no deadline.
pub(super) fn internal(operation: Operation) -> CoreRequest {
    CoreRequest { caller: Caller::Control, operation, deadline: Instant(u64::MAX) }
}

/// Takes another thread's operation, or else unreported events, or else an order of the balancer.
pub(super) fn take_queued(env: &Env, core: &mut LocalCore) -> Option<CoreRequest> {
    env.shared.exchange.take_operation(env.now).or_else(|| {
        let events = env.shared.exchange.take_reports();
        if !events.is_empty() {
            return Some(internal(Operation::Report(events)));
        }
        Some(CoreRequest { deadline: env.now.saturating_add(ORDER_VALID_FOR), ..internal(core.balance_step(env.now)?) })
    })
}
