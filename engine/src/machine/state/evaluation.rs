//! What an [evaluation](crate::machine::extension::evaluation) asks of the applied state. None of it changes anything.

use core::time::Duration;

use super::State;
use crate::base::ids::EntryId;
use crate::base::poison;
use crate::machine::answer::AnswerSink;
use crate::machine::collections::{self, LongWrite};
use crate::machine::command::Command;
use crate::machine::idempotency::Attempt;
use crate::machine::leases::lease::{self, At};

pub(super) const STAGED_REPLY: &str = "ERR pops, scripts and commands on several keys are not supported under a PREFIX \
    lease, because their replies cannot wait; send them after LEASE.RELEASE";

impl State {
    /// Estimates the time that a command spends on the size of its keys.
    pub(crate) fn cost_of(&self, command: &Command<'_>) -> Duration {
        let (command, mut cost) = (command.executed(), Duration::ZERO);
        // Only a transaction runs its nested commands now.
        if command.is_transaction() {
            command.for_each_leaf(&mut |leaf| cost += collections::cost_of(&self.kv, leaf));
        } else {
            cost = collections::cost_of(&self.kv, &command);
        }
        // A draft would run such a write in one piece, which its entry need not.
        if !cost.is_zero() && LongWrite::is_needed(&self.kv, &command, 0) { Duration::ZERO } else { cost }
    }

    /// Checks that a write would take effect at once.
    pub(in crate::machine) fn check_fence(
        &self,
        at: At,
        fence: Option<EntryId>,
        write: &Command<'_>,
    ) -> Result<(), String> {
        poison::check("panic:script", || write.routing_key());
        if fence.is_none() && self.leases.table.is_empty() {
            return Ok(());
        }
        lease::check(&self.leases.table, at, fence, write).map_err(|fenced| fenced.to_string())?;
        let is_staged = fence.is_some() && lease::staging(&self.leases.table, at, write).is_some();
        if is_staged { Err(STAGED_REPLY.into()) } else { Ok(()) }
    }

    /// Returns whether a request with an id, which may be that of a claim, is to be executed. Otherwise answers it.
    pub(in crate::machine) fn admits(
        &self,
        at: At,
        (id, is_claim): (&[u8], bool),
        write: &Command<'_>,
        answer: &mut AnswerSink<'_>,
    ) -> bool {
        let attempt = Attempt { at, turn: self.turn_in(at.slot), first: self.kv.slots().first, id, write: *write };
        (is_claim && self.requests.replaces_receipt(&attempt)) || self.requests.admits(&attempt, answer)
    }
}
