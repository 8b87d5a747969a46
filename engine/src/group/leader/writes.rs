//! How a leader turns a write whose turn has come into an entry.

use core::ops::Range;

use super::borrows::Parts;
use super::quorums::NewWrite;
use super::wait_queues::{Awaited, gives_up_lease};
use super::{Leader, NewEntry};
use crate::base::ids::EntryId;
use crate::base::time::Instant;
use crate::group::output::{Ended, Refusal, Token};
use crate::group::{Leading, Level, Request, Shared, Submitted};
use crate::machine::application::lane;
use crate::machine::classified::Classified;
use crate::machine::command::{Command, Op, limit_at};
use crate::machine::extension::{self, transaction};
use crate::machine::proposed;
use crate::protocol::serial::Serial;
use crate::quorum::WriteQuorum;
use crate::storage::log::LogFull;
use crate::storage::replica::WatchScan;

impl Leading<'_> {
    /// Submits a write with the marks that say how leases apply to it.
    #[inline]
    pub(super) fn submit_marked(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
    ) -> Result<Submitted, Refusal> {
        let Some(marked) = self.replica.state.with_fencing_marks(request.slot, shared.upgrade, command) else {
            return self.submit_write(shared, now, request, *command);
        };
        let command = Command::decode(&marked).expect("encoded just now");
        self.submit_write(shared, now, &Request { command: &marked, ..*request }, command)
    }

    /// Opens a session. A successor puts its id into the name, as a sibling may open one at the same time and index.
    #[cold]
    pub(super) fn submit_session(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: Command<'_>,
    ) -> Result<Submitted, Refusal> {
        let successor = Some(self.config.group).filter(|group| *group >= shared.successors_from);
        let group = successor.map_or(0, |group| group.0.into());
        let number = lane::session_suffix(&command, group);
        let (command, mut bytes) = (Command { number, ..command }, Vec::new());
        command.encode_into(&mut bytes);
        self.submit_write(shared, now, &Request { command: &bytes, ..*request }, command)
    }

    /// Checks the watched keys, and submits the transaction with the verdict.
    #[inline(never)]
    pub(super) fn submit_transaction(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
        scan: &mut WatchScan,
    ) -> Result<Submitted, Refusal> {
        let verdict = self.replica.check_watches(&shared.pool, request.slot, command, scan);
        let (answer_bytes_max, value_bytes_max) = (shared.settings.answer_bytes_max, shared.settings.value_bytes_max);
        let limits = transaction::Limits { answer_bytes_max, value_bytes_max };
        let mut decided = transaction::decided(command, verdict, limits);
        extension::revise_collections(&mut decided);
        let command = Command::decode(&decided).expect("encoded just now");
        self.submit_marked(shared, now, &Request { command: &decided, ..*request }, &command)
    }

    /// Submits a command that is, carries or settles a quorum write.
    #[inline(never)]
    pub(super) fn submit_quorum_write(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: Command<'_>,
        quorum: WriteQuorum,
    ) -> Result<Submitted, Refusal> {
        let Request { token, level, .. } = *request;
        let is_inquiry = shared.serials.of(token).is_inquiry();
        let plan = match self.quorums(shared, now).plan_write(NewWrite { op: command.op, level, quorum, is_inquiry }) {
            Ok(Some(plan)) => plan,
            Ok(None) => return self.submit_write(shared, now, request, command),
            Err(error) => {
                self.quorums(shared, now).reject(token, error);
                return Ok(Submitted::Taken);
            }
        };
        let growth = self.room(shared).check(&command)?;
        if self.pin_keys(shared, now, &command).is_err() {
            return Ok(Submitted::LogFull);
        }
        let body = [request.command];
        let entry = NewEntry::command(request.slot, &body, growth);
        let Ok(id) = self.append_for(shared, now, token, &entry) else { return Ok(Submitted::LogFull) };
        self.quorums(shared, now).await_write(token, id, plan);
        Ok(Submitted::Taken)
    }

    pub(super) fn submit_write(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: Command<'_>,
    ) -> Result<Submitted, Refusal> {
        self.submit_measured(shared, now, request, command, None)
    }

    /// As [`Leading::submit_write`]. `measured` is the growth of a write that has run on a draft.
    pub(super) fn submit_measured(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: Command<'_>,
        measured: Option<usize>,
    ) -> Result<Submitted, Refusal> {
        if request.level == Level::Decided && proposed::is_apt(&command) {
            return self.submit_proposal(shared, now, request, &command);
        }
        let applied = self.replica.applied.index;
        let padded = || self.leader.paddings.growth_of(applied, &command);
        let (growth, pads) = measured.map_or_else(padded, |growth| (growth, false));
        self.room(shared).check_for(&command, growth, 0)?;
        if self.pin_keys(shared, now, &command).is_err() {
            return Ok(Submitted::LogFull);
        }
        if command.patience_ns() > 0 {
            let Parts { mut log, mut waiters, wait_queues, .. } = self.split(shared, now);
            return wait_queues.submit(&mut log, &mut waiters, request, &command);
        }
        if command.op == Op::LeaseRenew && self.renew(shared, now, request.token, command.value) {
            return Ok(Submitted::Taken);
        }
        let patch = leader_patch(shared, &command);
        let body: &[&[u8]] = match &patch {
            None => &[request.command],
            Some((at, bytes)) => &[&request.command[..at.start], bytes, &request.command[at.end..]],
        };
        let entry = NewEntry::command(request.slot, body, growth);
        if self.append_request(shared, now, request, &command, &entry).is_err() {
            return Ok(Submitted::LogFull);
        }
        self.leader.clock.record_appended(self.replica, request.slot, &command);
        if pads {
            let Leader { paddings, uncommitted, .. } = &mut *self.leader;
            paddings.record(uncommitted, [applied, self.replica.log.last()], &command);
        }
        if gives_up_lease(&command) {
            shared.eviction.uses.record_staged(&self.replica.state, request.slot, &command);
            if !self.leader.wait_queues.is_empty() {
                self.call_first(shared, now, Awaited::Lease(request.slot, command.routing_key().to_vec()));
            }
        }
        Ok(Submitted::Taken)
    }

    /// As [`Leading::append_write`], and records the deadlines that the write may set.
    #[inline(always)]
    pub(super) fn append_request(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
        entry: &NewEntry<'_>,
    ) -> Result<(), LogFull> {
        let id = self.append_write(shared, now, request.token, request.level, entry)?;
        // Log memory is never cached. This arrives while other groups are served.
        self.replica.log.prefetch_for_append(&shared.pool);
        if command.may_set_deadline() {
            let at = (request.slot, self.leader.clock.log_time(now));
            self.leader.clock.record_tick(command);
            self.leader.expiry.record_write(&self.leader.clock, &self.replica.state, id.index, at, command);
        }
        Ok(())
    }

    /// Appends the entry of a write, and answers the request or has it wait, as its level asks.
    #[inline(always)]
    pub(super) fn append_write(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        token: Token,
        level: Level,
        entry: &NewEntry<'_>,
    ) -> Result<EntryId, LogFull> {
        let id = self.append_for(shared, now, token, entry)?;
        match level {
            Level::Accepted => shared.outputs.reply(token, Ended::Accepted { id }),
            Level::Commit | Level::Coherent | Level::Sink | Level::Restored | Level::Decided => {
                self.waiters(shared).await_commit(now, id.index, token);
                if level == Level::Coherent {
                    self.leader.waiting.mark_coherent();
                }
            }
        }
        Ok(id)
    }

    /// Appends the entry of a request, with its serial if it has one.
    #[inline(always)]
    fn append_for(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        token: Token,
        entry: &NewEntry<'_>,
    ) -> Result<EntryId, LogFull> {
        let serial = shared.serials.of(token);
        if serial.is_some() {
            self.append_serial(shared, now, entry, serial)
        } else {
            self.appender(shared, now).append(entry)
        }
    }

    #[inline(never)]
    fn append_serial(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        entry: &NewEntry<'_>,
        serial: Serial,
    ) -> Result<EntryId, LogFull> {
        self.appender(shared, now).append_serial(entry, serial)
    }

    /// Submits, in the place of a write, the command that proposes it: it takes effect later, once it is settled.
    #[cold]
    fn submit_proposal(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        request: &Request<'_>,
        command: &Command<'_>,
    ) -> Result<Submitted, Refusal> {
        // The database gets the row before the key has its deadline. For read-through keys, `pin_keys` sets the clock.
        if self.leader.clock.lacks_key_clock(self.replica, request.slot, command)
            && !shared.read_through.concerns(command)
            && self.appender(shared, now).log_wall_clock().is_err()
        {
            return Ok(Submitted::LogFull);
        }
        let mut write = request.command.to_vec();
        if let Some((at, bytes)) = leader_patch(shared, command) {
            write[at].copy_from_slice(&bytes);
        }
        let mut proposal = Vec::new();
        proposed::proposing(command, &write).encode_into(&mut proposal);
        let command = Command::decode(&proposal).expect("encoded just now");
        let request = Request { command: &proposal, ..*request };
        self.submit_now(shared, now, &request, &Classified::of(&command), &mut WatchScan::default())
    }
}

/// Returns the field of an encoded write that the leader fills in, with its bytes.
fn leader_patch(shared: &Shared, command: &Command<'_>) -> Option<(Range<usize>, [u8; 8])> {
    match limit_at(command) {
        Some(at) => Some((at, (shared.settings.value_bytes_max as u64).to_le_bytes())),
        None => extension::reply_limit(command, shared.settings.answer_bytes_max / 2)
            .or_else(|| extension::revision(command, shared.upgrade)),
    }
}
