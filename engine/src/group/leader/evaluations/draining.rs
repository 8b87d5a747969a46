//! Lets a transaction drain a full node as a script does.
//!
//! Only an evaluation shows how much a transaction removes. So one that removes elements and does not fit is evaluated, and is
//! refused as usual if it turns out to add too much.

use crate::group::output::Refusal;
use crate::group::{Leading, Shared};
use crate::machine::collections;
use crate::machine::command::{Command, Op};
use crate::machine::extension::evaluation::Evaluated;
use crate::machine::extension::transaction;
use crate::machine::growth::{growth_max, only_drains};

impl Leading<'_> {
    /// Checks that a transaction which removes elements has room without an evaluation. Any other command passes.
    #[inline]
    pub(super) fn check_plain_fit(&self, shared: &Shared, command: &Command<'_>) -> Result<(), Refusal> {
        let Some(transaction) = transaction::within(command) else { return Ok(()) };
        let (growth, _) = self.leader.paddings.growth_of(self.replica.applied.index, command);
        let is_short = growth > 0 && shared.used_bytes + shared.reserved_bytes + growth > shared.memory.lowest();
        let is_removal = |write: Command<'_>| collections::is_write(&write) && growth_max(&write) == 0;
        if is_short && command.op != Op::Settle && !command.is_evaluated() && transaction.commands().any(is_removal) {
            self.check_memory(shared, growth, only_drains(command))?;
        }
        Ok(())
    }

    /// Refuses such a transaction if its evaluation has found no room either.
    #[inline]
    pub(super) fn check_drained(
        &self,
        shared: &Shared,
        command: &Command<'_>,
        evaluated: &Evaluated,
    ) -> Result<(), Refusal> {
        if evaluated.is_out_of_memory { self.check_plain_fit(shared, command) } else { Ok(()) }
    }
}
