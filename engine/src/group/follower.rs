//! The follower role: accepts appends from one leader, acknowledges the matching prefix, and installs snapshots beside
//! the live log. `inbox` queues their chunks, and `overlap` makes room for them.
//!
//! # Invariants
//! *One leader*: a replica acknowledges only the leader that it is bound to.
//!
//! # After a loss
//! After an accepted loss, the leader may lack entries that are committed here. The replica then takes a snapshot from
//! it, but keeps its own data until the snapshot is complete, in case that leader is lost too. This requires a higher
//! loss generation from the core, and logs that conflict or cannot be compared because this one is trimmed. Otherwise
//! a member never discards committed entries.
//!
//! A conflicting leader gets no response until the core has announced its epoch. The log adopts the leader's loss
//! generation only once that is active, because an operator may accept a different loss instead.
//!
//! # Source
//! `docs/replication.md`, "Followers" and "Accepted loss".

mod inbox;
mod overlap;

use super::replication::fanout::{NO_LEASE, READING_FOR};
use super::replication::reading::Reading;
use super::{Group, Role, Shared};
use crate::base::ids::{Epoch, GroupId, LogIndex, ReplicaId};
use crate::base::planted::{self, rule};
use crate::base::time::Instant;
use crate::group::output::{Event, SmallMessage};
use crate::machine::snapshot::Assembly;
use crate::protocol::comparison::Notes;
use crate::protocol::entry::StoredEntries;
use crate::protocol::message::{
    Ack, Append, Chunk, ChunkAck, ChunkProgress, Envelope, Message, Mismatch, Renewals, StreamId,
};
use crate::storage::log::LogFull;
use crate::storage::replica::{Extended, Replica};
use crate::util::sync::pool::Pool;
use inbox::Inbox;
use overlap::Overlap;

/// The state of a follower beside its replica.
#[derive(Debug, Hash, Default)]
pub(super) struct Follower {
    /// The leader it takes entries from, at the epoch promised.
    leader: Option<ReplicaId>,
    /// End of the prefix known to be equal to that leader's log.
    matched: LogIndex,
    /// Where that log contradicts what is committed here, after a loss: a copy that goes so far takes its place.
    contradicted: Option<LogIndex>,
    /// The last renewal of leases that it has heard of from that leader.
    renewals: u64,
    /// Whether it answers reads.
    reading: Reading,
    /// When it may tell that leader again that this node has subscribers.
    report_at: Instant,
    /// What is to be acknowledged at the end of the turn.
    ack: Option<OwedAck>,
    install: Install,
}

/// An acknowledgement that is not sent yet.
#[derive(Clone, Copy, Debug, Hash)]
struct OwedAck {
    to: ReplicaId,
    epoch: Epoch,
    stream: StreamId,
    matched: LogIndex,
    sent: Instant,
    /// Whether it covers uncommitted entries, so that a client may be waiting. Otherwise it is sent after applying, to carry
    /// the latest digest.
    is_urgent: bool,
    /// Whether it was sent before, and is owed only for that digest.
    is_repeat: bool,
}

/// Snapshots.
#[derive(Debug, Hash, Default)]
enum Install {
    /// None under way.
    #[default]
    None,
    /// One is being installed.
    UnderWay(Box<Copy>),
    /// This one is installed. Appends that still carry its stream extend the live log, which may be the old one.
    Finished(StreamId),
}

/// A snapshot under way: the copy that will replace the replica once it is whole.
#[derive(Debug, Hash)]
struct Copy {
    stream: StreamId,
    next_sequence: u32,
    /// Whether all chunks are here. It replaces the replica once entries behind them have made it hold what that must not lose.
    is_complete: bool,
    replica: Replica,
    overlap: Overlap,
    assembly: Assembly,
    inbox: Inbox,
}

impl Follower {
    /// Creates the follower of a leader, if there is one.
    pub(super) fn of(leader: Option<ReplicaId>) -> Self {
        Self { leader, ..Self::default() }
    }

    /// Sets the leader, and resets all progress and pending acknowledgements.
    pub(super) fn follow(&mut self, leader: Option<ReplicaId>) {
        (self.leader, self.matched, self.contradicted, self.renewals, self.ack) = (leader, LogIndex(0), None, 0, None);
        (self.reading, self.report_at) = (Reading::default(), Instant(0));
    }

    /// Gives up what was installed for a leader that is not followed any more.
    pub(super) fn drop_install(&mut self, shared: &mut Shared) {
        if let Install::UnderWay(mut copy) = core::mem::take(&mut self.install) {
            copy.overlap.set_counted(shared, false);
            shared.used_bytes = shared.used_bytes.saturating_sub(copy.replica.state.used_bytes());
            copy.replica.log.clear(&mut shared.pool);
            shared.garbage.append(&mut copy.replica.state.into_garbage());
        }
    }

    pub(super) fn leader(&self) -> Option<ReplicaId> {
        self.leader
    }

    /// Returns the end of the prefix that it shares with its leader.
    pub(super) fn matched(&self) -> LogIndex {
        self.matched
    }

    pub(super) fn renewals(&self) -> u64 {
        self.renewals
    }

    pub(super) fn reading(&self) -> &Reading {
        &self.reading
    }

    pub(super) fn reading_mut(&mut self) -> &mut Reading {
        &mut self.reading
    }

    /// Records the renewals in `(after, through]`. Returns the last one known, or 0 if there is a gap.
    pub(super) fn record_renewal_range(&mut self, after: u64, through: u64) -> u64 {
        self.renewals = if after > self.renewals { 0 } else { self.renewals.max(through) };
        self.renewals
    }

    pub(super) fn installing(&self) -> Option<&Replica> {
        match &self.install {
            Install::UnderWay(copy) => Some(&copy.replica),
            Install::None | Install::Finished(_) => None,
        }
    }

    pub(super) fn release_oldest(&mut self, pool: &mut Pool) {
        if let Install::UnderWay(copy) = &mut self.install {
            copy.replica.log.release_oldest(pool, copy.replica.applied.index);
        }
    }

    pub(super) fn on_peer_lost(&mut self, peer: ReplicaId) {
        if self.ack.is_some_and(|ack| ack.to == peer) {
            self.ack = None;
        }
    }

    pub(super) fn owes_urgent_ack(&self) -> bool {
        self.ack.is_some_and(|ack| ack.is_urgent)
    }

    /// Keeps a new acknowledgement from waiting for entries that are applied in later turns.
    pub(super) fn hasten_ack(&mut self) {
        self.ack.iter_mut().for_each(|ack| ack.is_urgent |= !ack.is_repeat);
    }

    /// Sends what is owed: only what is urgent, or all of it.
    pub(super) fn flush_ack(&mut self, shared: &mut Shared, group: GroupId, replica: &Replica, is_all: bool) {
        if let Some(owed) = self.ack.take_if(|ack| ack.is_urgent || is_all) {
            let OwedAck { to, epoch, stream, matched, sent, .. } = owed;
            // After a loss that it has not learned of, entries past `matched` may belong to another history.
            let state = Some(replica.digest_to_report()).filter(|note| note.applied <= matched).unwrap_or_default();
            let ack = Ack { stream, matched, sent, state };
            shared.outputs.small(to, group, epoch, SmallMessage::Ack(ack));
            // Acknowledge again after applying: no further append may come to collect the final digest.
            let owes_digest = !is_all && replica.applied.index < replica.commit && replica.commit == replica.log.last();
            self.ack = owes_digest.then_some(OwedAck { is_urgent: false, is_repeat: true, ..owed });
        }
    }

    /// Drops the pending acknowledgement.
    pub(super) fn owe_nothing(&mut self) {
        self.ack = None;
    }
}

impl Group {
    /// Handles an append or a chunk.
    ///
    /// # Errors
    /// The log is full.
    pub(super) fn handle_from_leader(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        envelope: &Envelope<'_>,
    ) -> Result<(), LogFull> {
        let Envelope { from, epoch, .. } = *envelope;
        if epoch > self.promise && self.is_named(from) {
            self.promise_to(shared, epoch, from);
        }
        let is_accepted = self.follows(from, epoch)
            || (planted::is(planted::common::OLD_LEADER_FOLLOWED) && matches!(self.role, Role::Follower(_)));
        if !is_accepted {
            self.refuse(shared, from, epoch);
            return Ok(());
        }
        self.recheck_unnamed_copy(shared, now);
        self.grant_lease(&shared.settings, now, envelope);
        if shared.fanout.has_subscribers() && shared.has_lazy_followers() {
            self.report_subscribers(shared, now, from);
        }
        match &envelope.message {
            // Chunks that wait keep the entries behind them in the log.
            Message::Append(append) => {
                self.handle_append(shared, now, (from, epoch), append).inspect_err(|_| self.drain_inbox(shared, now))
            }
            Message::Chunk(chunk) => {
                self.handle_chunk(shared, now, envelope.from, chunk);
                Ok(())
            }
            Message::Ack(_)
            | Message::Refused(_)
            | Message::Mismatch(_)
            | Message::ChunkAck(_)
            | Message::Renewals(_)
            | Message::Renewed { .. }
            | Message::WantsLease { .. }
            | Message::Coherent(_)
            | Message::Seen(_)
            | Message::Touched(_)
            | Message::Seal
            | Message::Sealed(_)
            | Message::Fetch { .. }
            | Message::Fetched(_)
            | Message::Unfetchable
            | Message::Diverged(_) => Ok(()),
        }
    }

    /// Keeps this node from being a lazy follower. This needs no timer, because a leader probes the nodes that are quiet.
    fn report_subscribers(&mut self, shared: &mut Shared, now: Instant, leader: ReplicaId) {
        if let Role::Follower(follower) = &mut self.role
            && follower.report_at <= now
        {
            follower.report_at = now.saturating_add(READING_FOR / 4);
            let report = SmallMessage::WantsLease { asked: NO_LEASE };
            shared.outputs.small(leader, self.config.group, self.promise, report);
        }
    }

    fn handle_append(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        (from, epoch): (ReplicaId, Epoch),
        append: &Append<'_>,
    ) -> Result<(), LogFull> {
        let Role::Follower(follower) = &self.role else { return Ok(()) };
        let stream = match &follower.install {
            Install::Finished(stream) if *stream == append.stream => StreamId::LIVE,
            Install::None | Install::Finished(_) | Install::UnderWay(_) => append.stream,
        };
        let loss_gen = self.loss_gen_of(epoch);
        let is_later = loss_gen.is_none_or(|loss_gen| loss_gen > self.loss_gen);
        if is_later && stream == StreamId::LIVE && self.contradicts(shared, append) {
            if loss_gen.is_some() {
                let last =
                    StoredEntries::new(append.entries).last().map_or(append.prev.index, |entry| entry.id().index);
                self.follower_mut().contradicted = Some(last);
                let mismatch = SmallMessage::Mismatch(Mismatch { stream: StreamId::LIVE, hint: Mismatch::COPY });
                shared.outputs.small(from, self.config.group, self.promise, mismatch);
            }
            return Ok(());
        }
        let active_gen = if is_later { self.active_gen(epoch) } else { None };
        if self.diverged.is_some() && stream == StreamId::LIVE {
            if self.stuck().is_none() {
                self.answer_diverged(shared, from);
            }
            return Ok(());
        }
        let Role::Follower(follower) = &mut self.role else { return Ok(()) };
        let replica = match &mut follower.install {
            _ if stream == StreamId::LIVE => &mut self.replica,
            Install::UnderWay(copy) if copy.stream == stream => &mut copy.replica,
            // A snapshot this replica knows nothing of: it was given up.
            Install::None | Install::Finished(_) | Install::UnderWay(_) => {
                let ack = ChunkAck { stream, progress: ChunkProgress::Broken };
                shared.outputs.small(from, self.config.group, self.promise, SmallMessage::ChunkAck(ack));
                return Ok(());
            }
        };
        if stream == StreamId::LIVE && replica.knows(&shared.pool, append.prev) {
            // Before the entries, which may find no room: what is committed can then be applied and make some.
            follower.matched = follower.matched.max(append.prev.index);
            replica.advance_commit(append.commit.min(follower.matched));
        }
        match replica.extend(&mut shared.pool, append)? {
            Extended::Through(last) => {
                let matched = if stream == StreamId::LIVE {
                    follower.matched = follower.matched.max(last);
                    follower.reading.use_lease(&shared.settings, now, follower.matched);
                    follower.matched
                } else {
                    last
                };
                replica.advance_commit(append.commit.min(matched));
                if stream == StreamId::LIVE && matched >= replica.commit {
                    self.loss_gen = active_gen.unwrap_or(self.loss_gen);
                }
                let matched = if planted::is(rule::ACK_WHAT_MATCHES) { replica.log.last() } else { matched };
                // What is live is applied at the end of the turn, so that a host can send the acknowledgement first.
                if stream != StreamId::LIVE {
                    follower.apply_to_copy(shared);
                }
                // One acknowledgement for all appends of a turn: they come in order, so the last one says it all.
                let before = follower.ack.filter(|ack| (ack.to, ack.epoch, ack.stream) == (from, epoch, stream));
                let is_urgent = is_awaited(shared, append, matched) || before.is_some_and(|ack| ack.is_urgent);
                let sent = append.sent;
                follower.ack = Some(OwedAck { to: from, epoch, stream, matched, sent, is_urgent, is_repeat: false });
                self.advance_install(shared, from, stream);
            }
            Extended::Mismatch(hint) => {
                let mismatch = SmallMessage::Mismatch(Mismatch { stream, hint });
                shared.outputs.small(from, self.config.group, self.promise, mismatch);
            }
            Extended::Malformed(what) => {
                shared.outputs.notify(Event::Malformed { group: self.config.group, from, what });
            }
        }
        Ok(())
    }

    /// Returns the loss generation of an epoch, if the core has told of it last.
    pub(super) fn loss_gen_of(&self, epoch: Epoch) -> Option<u64> {
        // A replica that has inherited a log may not have heard from the core yet.
        let (active, loss_gen) = self.update.active()?;
        if active == epoch {
            return Some(loss_gen);
        }
        let pending = &self.update.get()?.pending.as_ref()?.config;
        (pending.epoch == epoch).then_some(pending.loss_gen)
    }

    /// As [`Group::loss_gen_of`], if no other loss can be accepted instead.
    fn active_gen(&self, epoch: Epoch) -> Option<u64> {
        let active = self.update.get().map_or(self.loss_gen, |update| update.active.loss_gen);
        self.loss_gen_of(epoch).filter(|loss_gen| *loss_gen <= active)
    }

    /// Whether a log that entries come from lacks what is committed here, for all that can be seen.
    fn contradicts(&self, shared: &Shared, append: &Append<'_>) -> bool {
        let Role::Follower(follower) = &self.role else { return false };
        let base = self.replica.log.base().index;
        // What lies before the base is not there to be compared.
        let is_hidden = append.prev.index < base && follower.matched < base;
        let mut entries = StoredEntries::new(append.entries);
        is_hidden
            || (self.replica.knows(&shared.pool, append.prev)
                && entries.any(|entry| self.replica.contradicts(&shared.pool, entry.id())))
    }

    /// Starts a new copy, if this is the first chunk of a snapshot.
    fn begin_install(&mut self, shared: &mut Shared, chunk: &Chunk<'_>) {
        let continues = planted::is(planted::common::SNAPSHOTS_MIXED) && self.installing().is_some();
        if chunk.sequence == 0 && chunk.stream != StreamId::LIVE && !continues {
            self.follower_mut().drop_install(shared);
            let owner = u32::try_from(self.position).expect("checked when the group was made");
            let application = shared.settings.machines();
            let replica = Replica::behind(owner, self.config.slots, application, chunk.base, chunk.time);
            let (stream, (overlap, assembly, inbox)) = (chunk.stream, Default::default());
            let copy = Copy { stream, next_sequence: 0, is_complete: false, replica, overlap, assembly, inbox };
            self.follower_mut().install = Install::UnderWay(Box::new(copy));
        }
    }

    fn install_chunk(&mut self, shared: &mut Shared, chunk: &Chunk<'_>) -> ChunkProgress {
        let Install::UnderWay(copy) = &mut self.follower_mut().install else { return ChunkProgress::Broken };
        let replica = &mut copy.replica;
        let has_entry = replica.log.epoch_at(&shared.pool, chunk.at.index) == Some(chunk.at.epoch);
        let is_next = (copy.stream == chunk.stream && copy.next_sequence == chunk.sequence)
            || planted::is(planted::common::SNAPSHOTS_MIXED);
        if !is_next || !has_entry || replica.applied.index > chunk.at.index {
            return ChunkProgress::Broken;
        }
        let used_before = replica.state.used_bytes();
        replica.advance_commit(chunk.at.index);
        replica.apply_silently(&shared.pool, chunk.at.index);
        let body = copy.assembly.add(chunk.body, chunk.is_last);
        let installed = body.and_then(|body| replica.state.install(&body, chunk.is_last));
        shared.used_bytes = (shared.used_bytes + replica.state.used_bytes()).saturating_sub(used_before);
        shared.garbage.append(replica.state.garbage_mut());
        shared.memory.exempt(replica.state.used_bytes().saturating_sub(used_before));
        if installed.is_err() {
            return ChunkProgress::Broken;
        }
        copy.next_sequence += 1;
        if chunk.is_last {
            // What was noted before was not the state of all keys.
            replica.notes = Notes::default();
            replica.notes.note(replica.applied.index, replica.state.digest());
            copy.is_complete = true;
        }
        self.follower_mut().apply_to_copy(shared);
        if chunk.is_last { self.finish_install(shared) } else { ChunkProgress::Received { sequence: chunk.sequence } }
    }

    /// Goes on with a copy that lacks nothing but entries, if some have come with its stream. Drops any copy if the leader has
    /// extended the live log instead.
    fn advance_install(&mut self, shared: &mut Shared, from: ReplicaId, stream: StreamId) {
        let Role::Follower(follower) = &self.role else { return };
        let Install::UnderWay(copy) = &follower.install else { return };
        let (is_live, stream) = (stream == StreamId::LIVE, copy.stream);
        if !is_live && !copy.is_complete {
            return;
        }
        // After a live append, the leader has given up that copy, or the append was overtaken by it.
        let progress = if is_live { ChunkProgress::Broken } else { self.finish_install(shared) };
        match progress {
            ChunkProgress::Received { .. } => return,
            ChunkProgress::Broken => self.follower_mut().drop_install(shared),
            ChunkProgress::Installed { .. } => {}
        }
        let ack = SmallMessage::ChunkAck(ChunkAck { stream, progress });
        shared.outputs.small(from, self.config.group, self.promise, ack);
    }

    /// Replaces the replica by the copy, at once, unless it holds all that the copy does.
    pub(super) fn finish_install(&mut self, shared: &mut Shared) -> ChunkProgress {
        let is_later = self.loss_gen_of(self.promise).is_some_and(|loss_gen| loss_gen > self.loss_gen);
        let (active_gen, repair_end) = (self.active_gen(self.promise), self.instance_repair_end());
        let Role::Follower(follower) = &mut self.role else { return ChunkProgress::Broken };
        let Install::UnderWay(mut copy) = core::mem::take(&mut follower.install) else { return ChunkProgress::Broken };
        let end = copy.replica.log.last_id();
        let contradicted = follower.contradicted;
        if contradicted.is_some_and(|contradicted| end.index < contradicted) || end.index < repair_end {
            let sequence = copy.next_sequence.saturating_sub(1);
            follower.install = Install::UnderWay(copy);
            return ChunkProgress::Received { sequence };
        }
        // A leader whose epoch is not active yet may know less to be committed than this replica does, and learns no more before
        // that acknowledges, which it does not while its state is wrong. What both logs hold is committed in both.
        let commit = self.replica.commit;
        let shared_commit = commit.min(end.index);
        let stamp = self.replica.log.epoch_at(&shared.pool, shared_commit);
        if stamp.is_some()
            && copy.replica.log.epoch_at(&shared.pool, shared_commit) == stamp
            && !planted::is(planted::common::REPAIR_IGNORES_OWN_COMMIT)
        {
            copy.replica.advance_commit(shared_commit);
            shared.apply_committed(&mut copy.replica);
        }
        let holds_end = self.replica.log.epoch_at(&shared.pool, end.index) == Some(end.epoch);
        if holds_end && self.replica.log.last() > end.index {
            // The log has everything that the snapshot stands for. What follows may have been acknowledged to an earlier
            // leader, and be needed by a later one.
            copy.overlap.set_counted(shared, false);
            let Copy { stream, replica: mut rest, .. } = *copy;
            if self.diverged.is_some() && rest.applied.index >= self.replica.log.base().index {
                rest = self.replica.take_state(rest);
                self.on_repaired(shared);
            } else {
                self.replica.advance_commit(rest.commit);
            }
            shared.used_bytes = shared.used_bytes.saturating_sub(rest.state.used_bytes());
            rest.log.clear(&mut shared.pool);
            shared.garbage.append(&mut rest.state.into_garbage());
            let follower = self.follower_mut();
            (follower.install, follower.contradicted) = (Install::Finished(stream), None);
            follower.matched = follower.matched.max(end.index);
            return ChunkProgress::Installed { matched: follower.matched };
        }
        let takes_back = copy.replica.commit < self.replica.commit;
        let may_take_back = is_later && follower.matched < self.replica.commit;
        let needed = if may_take_back { follower.matched } else { follower.matched.max(commit) };
        if copy.replica.log.last() < needed {
            // What this replica has committed, or acknowledged, is still on its way; or it is not, as overtaken messages belong
            // to an earlier copy.
            let sequence = copy.next_sequence.saturating_sub(1);
            follower.install = Install::UnderWay(copy);
            return ChunkProgress::Received { sequence };
        }
        if takes_back && !may_take_back {
            follower.install = Install::UnderWay(copy);
            return ChunkProgress::Broken;
        }
        copy.overlap.set_counted(shared, false);
        let Copy { stream, replica, .. } = *copy;
        let mut old = core::mem::replace(&mut self.replica, replica);
        self.replica.keep_renewals(&mut old);
        shared.used_bytes = shared.used_bytes.saturating_sub(old.state.used_bytes());
        old.log.clear(&mut shared.pool);
        shared.garbage.append(&mut old.state.into_garbage());
        follower.install = Install::Finished(stream);
        follower.matched = self.replica.log.last();
        (follower.contradicted, follower.ack) = (None, None);
        self.loss_gen = active_gen.unwrap_or(self.loss_gen);
        let matched = follower.matched;
        if takes_back || contradicted.is_some() {
            shared.outputs.notify(Event::Forgotten { group: self.config.group, commit: old.commit });
        }
        self.on_repaired(shared);
        ChunkProgress::Installed { matched }
    }

    /// Returns the entry that a copy must reach to repair an instance, or 0. A shorter one would be dropped for the replica.
    fn instance_repair_end(&self) -> LogIndex {
        let Role::Follower(follower) = &self.role else { return LogIndex(0) };
        let is_disputed = self.diverged.is_none() && self.instances().disputes().next().is_some();
        if is_disputed { follower.matched } else { LogIndex(0) }
    }

    fn follower_mut(&mut self) -> &mut Follower {
        match &mut self.role {
            Role::Follower(follower) => follower,
            Role::Leader(_) | Role::Candidate(_) => unreachable!("a replica that accepts a chunk follows its sender"),
        }
    }

    /// Records and acknowledges renewals from the leader.
    pub(in crate::group) fn handle_renewals(
        &mut self,
        shared: &mut Shared,
        from: ReplicaId,
        epoch: Epoch,
        heard: &Renewals<'_>,
    ) {
        if !self.follows(from, epoch) {
            return;
        }
        let Role::Follower(follower) = &mut self.role else { return };
        let through = follower.record_renewal_range(heard.after, heard.through);
        if through > 0 {
            // A full set that arrives out of order must not replace newer renewals.
            let is_all = heard.after == 0 && heard.through == through;
            self.replica.state.renewals_mut().hear(heard.told, is_all);
        }
        shared.outputs.small(from, self.config.group, epoch, SmallMessage::Renewed { through });
    }
}

/// Whether to acknowledge an append before applying. No commit waits for the committed entries of a lazy follower's batch, so one
/// acknowledgement afterwards is enough.
#[inline]
fn is_awaited(shared: &Shared, append: &Append<'_>, matched: LogIndex) -> bool {
    let is_committed = append.commit >= matched && append.stream == StreamId::LIVE && shared.has_lazy_followers();
    !append.entries.is_empty() && !is_committed
}
