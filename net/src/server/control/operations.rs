//! Submits this node's operations to the core one at a time, and retries each until its outcome arrives.

use std::time::Duration;

use quorate_engine::control::core::CoreInput;
use quorate_engine::control::operation::{Operation, Outcome};
use quorate_engine::ids::ReplicaId;
use quorate_engine::time::Instant;

use super::Control;
use super::messages::ToCore;
use crate::server::context::exchange::{Asker, Wanted};

/// The retry interval of an unanswered operation.
const OPERATE_EVERY: Duration = Duration::from_millis(100);

/// The operation in flight.
pub(super) struct Wish {
    pub(super) wanted: Wanted,
    pub(super) number: u64,
    pub(super) say_at: Instant,
}

/// Wraps one of the control thread's own operations, which have no deadline.
fn own(operation: Operation) -> Wanted {
    Wanted { by: Asker::Control, operation, until: Instant(u64::MAX) }
}

impl Control {
    /// Sends the queued operations to the core, one at a time, once this node is registered.
    pub(super) fn submit_operations(&mut self) {
        let Some(from) = self.run else { return };
        self.wish.take_if(|wish| wish.wanted.until <= self.now);
        if self.wish.is_none() {
            let Some(wanted) = self.next_wanted() else { return };
            self.wish_count += 1;
            self.wish = Some(Wish { wanted, number: self.wish_count, say_at: self.now });
        }
        let Some(wish) = self.wish.as_mut().filter(|wish| wish.say_at <= self.now) else { return };
        wish.say_at = self.now.saturating_add(OPERATE_EVERY);
        let (number, operation) = (wish.number, wish.wanted.operation.clone());
        self.say_to_core(&ToCore::Operate { from, number, operation: operation.clone() });
        self.input(CoreInput::Operate { from, number, operation });
    }

    /// Until this node is admitted, it sends only the keys of a backup.
    fn next_wanted(&mut self) -> Option<Wanted> {
        if self.manifest.is_none() {
            return self.take_restored_keys().map(own);
        }
        self.announcement()
            .or_else(|| self.take_restored_keys().map(own))
            .or_else(|| self.upgrade.take_step().map(own))
            .or_else(|| self.take_zone_step().map(own))
            .or_else(|| self.known.take_offer().map(own))
            .or_else(|| self.shared.exchange.take_wanted(self.now))
            .or_else(|| self.reports())
            .or_else(|| self.take_balance_step())
    }

    /// Has the core record an operation of this process, which proves that its log has been used.
    pub(super) fn report_nothing(&mut self) {
        self.wish_count += 1;
        self.wish =
            Some(Wish { wanted: own(Operation::Report(Vec::new())), number: self.wish_count, say_at: self.now });
    }

    /// Returns the one-time announcement of this node's addresses, if it knows them.
    fn announcement(&mut self) -> Option<Wanted> {
        if core::mem::replace(&mut self.is_announced, true) {
            return None;
        }
        let doors = self.facts.settings.listen().advertised();
        if doors.is_none() {
            tracing::warn!(
                node = self.facts.node.0,
                "a listener is bound to all addresses and listen.advertise is not set, so only nodes that list this \
                 one in [[peers]] can reach it; set listen.advertise"
            );
        }
        Some(own(Operation::Announce(doors?)))
    }

    /// Returns what is to be reported to the core, if there is something.
    fn reports(&self) -> Option<Wanted> {
        let events = self.shared.exchange.take_reports();
        (!events.is_empty()).then(|| own(Operation::Report(events)))
    }

    pub(super) fn hear_outcome(&mut self, to: ReplicaId, number: u64, outcome: Outcome) {
        let is_mine = |wish: &mut Wish| self.run == Some(to) && wish.number == number;
        if let Some(Wish { wanted, .. }) = self.wish.take_if(is_mine) {
            match wanted.by {
                Asker::Control => {}
                Asker::Cpu(cpu, key) => self.shared.exchange.post_outcome(cpu, key, outcome),
                // The caller may have timed out.
                Asker::Thread(asked) => drop(asked.send(outcome)),
            }
            self.submit_operations();
        }
    }
}
