//! How the leader registers and releases [watches](crate::machine::watches).
//!
//! A `WATCH` is a read that waits for its registration, and holds from that entry on. If all its keys exist and nothing in
//! flight names them, it holds from the applied entry and does not wait: should a failover lose the registration, the keys
//! still show their last change.

use std::collections::BTreeSet;

use super::NewEntry;
use crate::base::ids::{EntryId, LogIndex};
use crate::base::time::Instant;
use crate::group::output::Refusal;
use crate::group::{Leading, Request, Shared, Submitted};
use crate::machine::command::Command;
use crate::machine::extension::transaction;
use crate::machine::watches::{self, WatchList};

const VERSIONED: &str = "ERR a versioned key cannot be watched, because any replica accepts its writes without the \
    leader; use VV.PUT with CONTEXT, or watch a plain key";

impl Leading<'_> {
    #[inline(never)]
    pub(super) fn submit_watch(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
    ) -> Result<Submitted, Refusal> {
        if self.room(shared).check_quorum().is_ok() && self.appender(shared, now).log_outage().is_err() {
            return Ok(Submitted::LogFull);
        }
        let (replica, slot, keys) = (&*self.replica, request.slot, command.read_keys().collect::<BTreeSet<_>>());
        if replica.is_any_versioned(&shared.pool, slot, &keys) {
            shared.outputs.answer(request.token, replica.applied, |answer| answer.error(VERSIONED));
            return Ok(Submitted::Taken);
        }
        let all_exist = keys.iter().all(|key| replica.state.keys().item(key).is_some());
        let is_immediate = all_exist
            && !keys.iter().any(|key| replica.state.watches().contains(slot, key, replica.applied))
            && !replica.is_any_named_in_flight(&shared.pool, slot, &keys);
        let next = EntryId { epoch: self.leader.replication.epoch(self.config), index: replica.log.last().next() };
        let (seen, awaited) = if is_immediate { (replica.applied, LogIndex(0)) } else { (next, next.index) };

        let registration = WatchList::default().with(keys, seen).registration();
        let growth = watches::growth_of(&registration.command());
        // A full node takes it, because the transaction may free memory.
        match self
            .room(shared)
            .check(&registration.command())
            .and_then(|_| self.room(shared).check_memory(growth, true))
        {
            Err(_) if all_exist => return self.submit_read(shared, now, request, command),
            checked => checked?,
        }
        if self.appender(shared, now).append(&NewEntry::command(slot, &[registration.as_bytes()], growth)).is_err() {
            return Ok(Submitted::LogFull);
        }
        let read = transaction::answering_with(command, seen);
        let request = Request { command: read.as_bytes(), after: request.after.max(awaited), ..*request };
        self.submit_read(shared, now, &request, &read.command())
    }

    /// Most transactions write the keys that they watch, and so leave nothing to release. That takes no entry.
    #[inline(never)]
    pub(super) fn submit_release(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: Command<'_>,
    ) -> Result<Submitted, Refusal> {
        if self.replica.may_hold_watches(&shared.pool, request.slot, &watches::listed(&command).collect()) {
            return self.submit_write(shared, now, request, command);
        }
        shared.outputs.answer(request.token, self.replica.applied, |answer| answer.ok());
        Ok(Submitted::Taken)
    }
}
