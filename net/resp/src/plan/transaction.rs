//! Combines the plans of the commands between `MULTI` and `EXEC` into one engine command.

use std::sync::Arc;

use quorate_engine::Level;
use quorate_engine::ids::{EntryId, Slot};
use quorate_engine::machine::command::Command;
use quorate_engine::machine::database;
use quorate_engine::machine::extension::transaction::Transaction;
use quorate_engine::machine::watches;
use quorate_engine::slots::slot_of;

use super::{Parts, Plan, PlanError, Request, commit};
use crate::render::{QueuedReply, Shape};

/// What all commands of a transaction must agree on.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scope {
    slot: Option<Slot>,
    fence: Option<EntryId>,
    level: Option<Level>,
}

impl Scope {
    pub fn add_key(&mut self, key: &[u8]) -> Result<(), PlanError> {
        agree(&mut self.slot, Some(slot_of(key)), PlanError::TransactionSlots)
    }

    /// Checks that a planned command can join the transaction; returns its engine command and the shape of its reply.
    pub fn add<'a>(
        &mut self,
        name: &'static str,
        plan: Plan,
        parts: &'a Parts,
    ) -> Result<(Command<'a>, Shape), PlanError> {
        let command = parts.iter().next().and_then(|part| Command::decode(part.command).ok());
        // `FLUSHALL` has a part for each database.
        let is_whole = parts.len() == 1 && command.as_ref().is_some_and(database::is_whole);
        let command = command.filter(|command| is_whole || Transaction::accepts(command));
        let (Plan::Parts { level, shape } | Plan::EveryGroup { level, shape }, Some(command)) = (plan, command) else {
            return Err(PlanError::NotInTransaction { command: name });
        };
        // Keys of one slot make one part.
        for part in parts.iter().filter(|_| !command.is_slotless()) {
            let slot = if is_whole { slot_of(command.key) } else { part.slot };
            agree(&mut self.slot, Some(slot), PlanError::TransactionSlots)?;
        }
        agree(&mut self.fence, parts.fence(), PlanError::TransactionOption { option: "FENCE" })?;
        let level = Some(level).filter(|level| !matches!(level, Level::Commit | Level::Accepted));
        agree(&mut self.level, level, PlanError::TransactionOption { option: "ACK" })?;
        Ok((command, shape))
    }

    /// Plans `EXEC`.
    pub fn plan(
        self,
        transaction: &Transaction,
        replies: impl Into<Arc<[QueuedReply]>>,
        parts: &mut Parts,
    ) -> Result<Plan, PlanError> {
        parts.clear();
        parts.push_extension(&transaction.build())?;
        Ok(self.complete(replies.into(), parts))
    }

    /// As [`Scope::plan`], for a transaction that is too long to be copied.
    pub fn plan_long(
        self,
        transaction: Transaction,
        replies: Vec<QueuedReply>,
        parts: &mut Parts,
    ) -> Result<Plan, PlanError> {
        parts.set_extension(transaction.into_encoded())?;
        Ok(self.complete(replies.into(), parts))
    }

    #[inline]
    fn complete(self, replies: Arc<[QueuedReply]>, parts: &mut Parts) -> Plan {
        parts.set_queued(replies);
        if let Some(token) = self.fence {
            parts.set_fence(token);
        }
        Plan::Parts { level: self.level.unwrap_or(Level::Commit), shape: Shape::Reply }
    }
}

fn agree<T: Copy + Eq>(known: &mut Option<T>, new: Option<T>, error: PlanError) -> Result<(), PlanError> {
    if new.is_none_or(|new| *known.get_or_insert(new) == new) { Ok(()) } else { Err(error) }
}

/// Plans `WATCH` as a read that only the leader answers. Its reply gives the log position that `EXEC` refers to.
pub fn watch(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let (keys, mut scope) = (request.args.skip(1), Scope::default());
    keys.iter().try_for_each(|key| scope.add_key(key))?;
    parts.push_extension(&watches::request(keys.iter()))?;
    Ok(commit(Shape::Done))
}
