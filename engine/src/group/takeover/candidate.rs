//! Takeover: a candidate seals members of the active configuration, adopts the best of their logs, and leads it.
//!
//! ```text
//!           S of them, or the leader,     the best log        VIEW held by W,
//!           have promised                 is here             leases have run out
//!  Sealing ──────────────────▶ Fetching ─────────────▶ a leader ────────────────▶ asks for activation
//!     ▲                            │ its holder is lost: another S
//!     └────────────────────────────┘
//! ```
//!
//! While it must wait for leases anyway, the candidate also waits for a connected active leader to respond, so that
//! entries which only that leader holds survive.
//!
//! After an accepted loss, every surviving member must promise, however few there are. The candidate then waits a full
//! lease, because the lost members' grants are unknown. After a core restore, every member of the new configuration
//! must promise: each current voter is either among them or considered dead.
//!
//! # Time and units
//! The candidate's monotonic clock. Requests are retried after [`Config::ask_again`]. The wait for earlier read leases
//! starts when the response that reports them arrives; if the active leader has promised, only its own report counts.
//! After a loss, the full lease runs from the start of the takeover.
//!
//! # Source
//! `docs/replication.md`, "Takeover" and "Accepted loss".
//!
//! [`Config::ask_again`]: crate::config::Config::ask_again

use core::time::Duration;

use crate::base::ids::{EntryId, Epoch, LogIndex, ReplicaId};
use crate::base::planted::{self, coherence, rule};
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::control::record::{Ask, Change, ChangeKind};
use crate::group::leader::Leader;
use crate::group::leader::replication::Status;
use crate::group::output::{Event, SmallMessage};
use crate::group::reads::readers::Coherence;
use crate::group::{Allowance, Group, Leading, Role, Shared};
use crate::machine::command::Command;
use crate::machine::extension::evaluation::{is_effects, overestimate_of};
use crate::protocol::message::{Append, Fetched, Sealed, StreamId};
use crate::protocol::quorum::seal_quorum;
use crate::storage::log::LogFull;
use crate::storage::replica::{Extended, Replica, Stop};

/// The state of a candidate beside its replica.
#[derive(Debug, Hash)]
pub(in crate::group) struct Candidate {
    /// The configuration that it will lead.
    config: GroupConfig,
    /// The active configuration.
    target: GroupConfig,
    /// Whom to seal.
    seals: Seals,
    answers: Vec<Answer>,
    /// The replica being fetched from, and the `after` of the last request.
    fetching: Option<(ReplicaId, LogIndex)>,
    pub(in crate::group) ask_at: Instant,
    /// Whether the log had no room for the last step.
    wants_room: bool,
}

/// Whose promises are needed.
#[derive(Clone, Debug, Hash)]
enum Seals {
    /// Enough members of the target to intersect every write quorum, or its leader.
    Quorum,
    /// All survivors. Leases granted by lost members have expired by `granted_until`.
    Left { replicas: Vec<ReplicaId>, granted_until: Instant, were: Were },
}

/// The survivors' previous role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Were {
    /// Members that were counted.
    Members,
    /// Only learners, with whatever they had copied. Unreachable ones are not awaited.
    Learners,
    /// Unknown, as are the active configuration and earlier accepted losses.
    Uncertain,
}

/// What one sealed replica holds.
#[derive(Clone, Copy, Debug, Hash)]
struct Answer {
    from: ReplicaId,
    tail: EntryId,
    commit: LogIndex,
    /// When the read leases that it has granted have run out.
    granted_until: Instant,
    /// False if it has diverged and has trimmed the entries that are needed.
    is_usable: bool,
}

impl Candidate {
    /// Returns the best log among a set of answers that meets every write quorum, or holds the leader's; `None` while there
    /// is no such set whose best log can be fetched. Never the second best of a set: that one may lack what is committed.
    fn best(&self, is_reachable: impl Fn(ReplicaId) -> bool) -> Option<Answer> {
        let mut answers = self.answers.clone();
        answers.sort_by(|one, other| other.tail.cmp(&one.tail).then(one.from.node.cmp(&other.from.node)));
        if planted::is(rule::STAMP_BEFORE_LENGTH) {
            answers.sort_by_key(|answer| (core::cmp::Reverse(answer.tail.index), answer.from.node));
        }
        if let Seals::Left { replicas, were, .. } = &self.seals {
            let are_learners = *were == Were::Learners;
            let is_sealed = |replica_id: &ReplicaId| answers.iter().any(|answer| answer.from == *replica_id);
            let is_over =
                |replica_id: &ReplicaId| is_sealed(replica_id) || (are_learners && !is_reachable(*replica_id));
            let can_give = |answer: &&Answer| answer.is_usable && is_reachable(answer.from);
            // No commit relied on a learner, so the best reachable one will do.
            let best = if are_learners { answers.iter().find(can_give) } else { answers.first().filter(can_give) };
            return best.filter(|_| replicas.iter().all(is_over)).copied();
        }
        let (members, write_quorum) = (self.target.members.len(), self.target.write_quorum);
        let need = if planted::is(rule::SEAL_QUORUM) { write_quorum } else { seal_quorum(members, write_quorum) };
        let leader = self.target.leader_replica();
        let sets = (0..answers.len()).map(|start| &answers[start..]);
        let enough = sets.take_while(|set| set.len() >= need || set.iter().any(|answer| Some(answer.from) == leader));
        enough.map(|set| set[0]).find(|best| best.is_usable && is_reachable(best.from))
    }

    /// Returns how many losses may have been accepted before.
    fn lost_before(&self) -> u64 {
        match self.seals {
            Seals::Left { were: Were::Uncertain, .. } => u64::MAX,
            // The one that is accepted now is among them.
            Seals::Left { .. } => self.config.loss_gen,
            Seals::Quorum => self.target.loss_gen,
        }
    }

    /// Returns when all read leases that may still be in use have expired. Once the active leader has promised, only
    /// its own grants matter: no other leader can have become active since.
    fn granted_until(&self) -> Instant {
        let latest = self.answers.iter().map(|answer| answer.granted_until).max().unwrap_or(Instant(0));
        match self.seals {
            _ if planted::is(rule::WAIT_FOR_LEASES) => Instant(0),
            Seals::Left { granted_until, .. } => latest.max(granted_until),
            Seals::Quorum if planted::is(coherence::REPORTED_BY_LEADER) && self.awaited().is_none() => Instant(0),
            Seals::Quorum => self.answer_of_leader().map_or(latest, |answer| answer.granted_until),
        }
    }

    fn answer_of_leader(&self) -> Option<&Answer> {
        self.answers.iter().find(|answer| Some(answer.from) == self.target.leader_replica())
    }

    /// Returns the active leader, if its promise is outstanding and would shorten the wait for leases.
    fn awaited(&self) -> Option<ReplicaId> {
        let is_silent = matches!(self.seals, Seals::Quorum) && self.answer_of_leader().is_none();
        self.target.leader_replica().filter(|_| is_silent)
    }

    /// Returns until when to wait for the active leader's optional response: while it is connected and leases must be
    /// waited for anyway. This saves entries that only it holds, and spares their clients an unknown outcome.
    fn waits_for_leader(&self, now: Instant, is_connected: impl Fn(ReplicaId) -> bool) -> Option<Instant> {
        let until = self.granted_until();
        let is_awaited = self.awaited().is_some_and(is_connected) && now < until;
        (is_awaited && !self.answers.is_empty() && !planted::is(rule::WAIT_BEFORE_ACTIVE)).then_some(until)
    }

    /// Returns the highest reported commit index of the best log. After a loss, a stale member may report on a
    /// different log, so only logs that end in the same epoch count: they are prefixes of the best one.
    fn commit(&self, best: &Answer) -> LogIndex {
        let is_about_best = |answer: &&Answer| self.lost_before() == 0 || answer.tail.epoch == best.tail.epoch;
        self.answers.iter().filter(is_about_best).map(|answer| answer.commit).max().unwrap_or_default()
    }

    /// Whether what a replica says it holds counts.
    fn counts(&self, replica: ReplicaId) -> bool {
        match &self.seals {
            Seals::Quorum => self.target.counts(replica),
            Seals::Left { replicas, .. } => replicas.contains(&replica),
        }
    }

    /// Returns whom to seal.
    fn to_seal(&self) -> Vec<ReplicaId> {
        match &self.seals {
            Seals::Quorum => self.target.members.iter().filter_map(|member| member.replica()).collect(),
            Seals::Left { replicas, .. } => replicas.clone(),
        }
    }

    /// Updates the candidate's own answer to include the entries that it has fetched.
    fn note_own(&mut self, me: ReplicaId, tail: EntryId) {
        if let Some(own) = self.answers.iter_mut().find(|answer| answer.from == me) {
            own.tail = tail;
        }
    }

    /// Records that no lease which `member` has reported is in use any more. Returns whether one was still awaited.
    pub(in crate::group) fn end_grants_of(&mut self, now: Instant, member: ReplicaId) -> bool {
        let awaited = self.answers.iter_mut().find(|answer| answer.from == member && now < answer.granted_until);
        let Some(answer) = awaited else { return false };
        answer.granted_until = now;
        true
    }

    pub(in crate::group) fn config(&self) -> &GroupConfig {
        &self.config
    }
}

impl Group {
    /// Begins to take over.
    pub(in crate::group) fn start_takeover(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        Change { config, kind }: &Change,
        target: &GroupConfig,
    ) {
        self.promise_to(shared, config.epoch, shared.me);
        let (group, epoch) = (config.group, config.epoch);
        shared.outputs.notify(Event::TakingOver { group, epoch });
        let target = if planted::is(rule::SEAL_THE_ACTIVE) { config } else { target };
        let seals = match kind {
            ChangeKind::Takeover | ChangeKind::Live => Seals::Quorum,
            ChangeKind::Loss | ChangeKind::Salvage => {
                let left = || config.members.iter().filter_map(|member| member.replica());
                let were = if *kind == ChangeKind::Salvage {
                    Were::Uncertain
                } else if left().any(|replica_id| target.counts(replica_id)) {
                    Were::Members
                } else {
                    Were::Learners
                };
                let replicas =
                    left().filter(|replica_id| were != Were::Members || target.counts(*replica_id)).collect();
                let granted_until = now.saturating_add(shared.settings.read_lease);
                Seals::Left { replicas, granted_until, were }
            }
        };
        let mut candidate = Candidate {
            config: config.clone(),
            target: target.clone(),
            seals,
            answers: Vec::new(),
            fetching: None,
            ask_at: now,
            wants_room: false,
        };
        if candidate.counts(shared.me) {
            candidate.answers.push(Answer {
                from: shared.me,
                tail: self.replica.log.last_id(),
                commit: self.replica.commit,
                granted_until: self.granted_until(),
                is_usable: true,
            });
        }
        self.role = Role::Candidate(Box::new(candidate));
    }

    /// Notes what a sealed replica holds.
    ///
    /// # Errors
    /// The log has no room for what follows.
    pub(in crate::group) fn handle_sealed(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        from: ReplicaId,
        sealed: Sealed<'_>,
    ) -> Result<(), LogFull> {
        if let Role::Leader(_) = &self.role {
            if let Some(mut leading) = self.leading() {
                leading.replicator().handle_late_promise(shared, now, from, sealed);
            }
            return Ok(());
        }
        let Role::Candidate(candidate) = &mut self.role else { return Ok(()) };
        let is_known = candidate.answers.iter().any(|answer| answer.from == from);
        let is_sooner = sealed.grant_left.is_zero() && candidate.end_grants_of(now, from);
        // Neither learners nor members of a change that was given up count.
        if !is_known && candidate.counts(from) {
            let Sealed { tail, commit, grant_left, renewals } = sealed;
            self.replica.state.renewals_mut().hear(renewals, false);
            let granted_until = now.saturating_add(grant_left);
            candidate.answers.push(Answer { from, tail, commit, granted_until, is_usable: true });
        } else if !candidate.wants_room && !is_sooner {
            return Ok(());
        }
        self.advance_takeover(shared, now)
    }

    /// Takes a piece of the best log.
    ///
    /// # Errors
    /// The log has no room for it.
    pub(in crate::group) fn handle_fetched(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        from: ReplicaId,
        fetched: &Fetched<'_>,
    ) -> Result<(), LogFull> {
        let Role::Candidate(candidate) = &mut self.role else { return Ok(()) };
        let Some((holder, after)) = candidate.fetching else { return Ok(()) };
        // Retries cause duplicates. Only the response to the latest request counts.
        if holder != from || fetched.prev.index != after {
            return if candidate.wants_room { self.advance_takeover(shared, now) } else { Ok(()) };
        }
        let commit = self.replica.commit;
        let (prev, entries) = (fetched.prev, fetched.entries);
        let append = Append { stream: StreamId::LIVE, prev, commit, sent: Instant(0), entries };
        let extended = self.replica.extend(&mut shared.pool, &append);
        candidate.note_own(shared.me, self.replica.log.last_id());
        let what = match extended? {
            // No progress; the alarm retries.
            Extended::Through(last) if last == after => return Ok(()),
            Extended::Through(last) => {
                candidate.fetching = Some((holder, last));
                return self.advance_takeover(shared, now);
            }
            // Entries committed here were dropped by an accepted loss. Hand over to the holder of the best log.
            Extended::Mismatch(_) if self.loss_gen < candidate.lost_before() => {
                self.handle_unfetchable(shared, from);
                return Ok(());
            }
            Extended::Mismatch(_) => "entries that do not extend the committed log",
            Extended::Malformed(what) => what,
        };
        shared.outputs.notify(Event::Malformed { group: self.config.group, from, what });
        Ok(())
    }

    /// The best log cannot be fetched: its holder shall take over itself.
    pub(in crate::group) fn handle_unfetchable(&mut self, shared: &mut Shared, from: ReplicaId) {
        let Role::Candidate(candidate) = &self.role else { return };
        if candidate.fetching.is_some_and(|(holder, _)| holder == from) {
            let ask = Ask::HandOver { epoch: candidate.config.epoch, to: from.node };
            shared.outputs.ask(self.config.group, ask);
        }
    }

    /// The best log cannot be fetched, and its holder cannot take over: its state is wrong. It is left out with its answer, as
    /// one that has died.
    ///
    /// # Errors
    /// The log has no room for what follows.
    pub(in crate::group) fn handle_unusable(
        &mut self,
        shared: &mut Shared,
        now: Instant,
        from: ReplicaId,
        epoch: Epoch,
    ) -> Result<(), LogFull> {
        let Role::Candidate(candidate) = &mut self.role else { return Ok(()) };
        if candidate.fetching.is_none_or(|(holder, _)| holder != from) || epoch != self.promise {
            return Ok(());
        }
        candidate.answers.iter_mut().filter(|answer| answer.from == from).for_each(|answer| answer.is_usable = false);
        candidate.fetching = None;
        self.advance_takeover(shared, now)
    }

    /// Asks again what was not answered.
    ///
    /// # Errors
    /// The log has no room for what follows.
    pub(in crate::group) fn on_candidate_alarm(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        let Role::Candidate(candidate) = &mut self.role else { return Ok(()) };
        if candidate.ask_at > now {
            return if candidate.wants_room { self.advance_takeover(shared, now) } else { Ok(()) };
        }
        candidate.ask_at = now.saturating_add(shared.settings.ask_again);
        let (group, epoch) = (self.config.group, candidate.config.epoch);
        for member in candidate.to_seal() {
            let is_silent = candidate.answers.iter().all(|answer| answer.from != member);
            if is_silent && member != shared.me && shared.is_connected(member) {
                shared.outputs.small(member, group, epoch, SmallMessage::Seal);
            }
        }
        // This also repeats the current fetch, in case the request or its receiver was lost.
        self.advance_takeover(shared, now)
    }

    /// Goes as far as the answers allow.
    fn advance_takeover(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        let Role::Candidate(candidate) = &mut self.role else { return Ok(()) };
        candidate.wants_room = false;
        let (me, group, epoch) = (shared.me, self.config.group, candidate.config.epoch);
        if let Some(until) = candidate.waits_for_leader(now, |leader| shared.is_connected(leader)) {
            candidate.ask_at = candidate.ask_at.min(until);
            return Ok(());
        }
        let best = candidate.best(|holder| holder == me || shared.is_connected(holder));
        let Some(best) = best else { return Ok(()) };
        if self.replica.log.last_id() == best.tail {
            return self.adopt(shared, now, &best);
        }
        let after = match candidate.fetching {
            Some((holder, after)) if holder == best.from => after,
            // Barring an accepted loss, the best log contains every committed entry.
            Some(_) | None => self.replica.commit,
        };
        candidate.fetching = Some((best.from, after));
        shared.outputs.small(best.from, group, epoch, SmallMessage::Fetch { after });
        Ok(())
    }

    /// Leads the log as it is here now.
    fn adopt(&mut self, shared: &mut Shared, now: Instant, best: &Answer) -> Result<(), LogFull> {
        self.finish_entry(shared);
        let Role::Candidate(candidate) = &mut self.role else { return Ok(()) };
        // These entries may be applied, and nothing is said about them before activation.
        let commit = candidate.commit(best);
        let (config, wait_until, awaited) = (candidate.config.clone(), candidate.granted_until(), candidate.awaited());
        self.replica.advance_commit(commit);
        let commit = self.replica.commit;
        if self.left.apply_through(shared, &mut self.replica, commit, Allowance::Turn) != Stop::Done {
            shared.applying.push_urgent(config.group);
        }
        #[cfg(feature = "planted")]
        if planted::is(rule::KEEP_STAMPS) {
            self.replica.restamp(&mut shared.pool, config.epoch);
        }
        let view = self.replica.log.last().next();
        let mut leader = Leader::with_status(Status::Adopted { view, wait_until, awaited }, shared.wal.is_some());
        let time = self.replica.log.entry(&shared.pool, view.previous()).map_or(self.replica.time, |tail| tail.time());
        // Planted bug 26: the clock of the group jumps.
        let time = if planted::is(planted::common::CLOCK_JUMPS_AT_TAKEOVER) { time.after(200_000_000) } else { time };
        leader.clock.start(now, time);
        leader.coherence = Coherence::from(view);
        leader.replication.await_grants(now, candidate.answers.iter().map(|it| (it.from, it.granted_until)));
        leader.replication.inherit_renewals(self.replica.state.renewals_mut().lead());
        record_unapplied(&mut leader, shared, &self.replica);
        let before = core::mem::replace(&mut self.config, config);
        let mut leading = Leading {
            config: &mut self.config,
            replica: &mut self.replica,
            snapshot_count: &mut self.snapshot_count,
            readers: &mut self.readers,
            leader: &mut leader,
        };
        if let Err(full) = leading.appender(shared, now).append_view() {
            shared.reserved_bytes -= leader.reserved_bytes();
            self.config = before;
            candidate.wants_room = true;
            return Err(full);
        }
        if let Some(update) = self.update.get() {
            leading.replicator().set_peers(shared, now, update);
        }
        leading.replicator().begin_replication(
            shared,
            now,
            view,
            candidate.answers.iter().map(|it| (it.from, it.tail)),
        );
        let (group, epoch) = (leading.config.group, leading.config.epoch);
        shared.outputs.notify(Event::Adopted { group, epoch });
        leading.replicator().ask_core(shared, now);
        self.left.hand_to(&mut leader.waiting, shared, &self.replica);
        self.role = Role::Leader(Box::new(leader));
        Ok(())
    }

    /// Promises an epoch to its candidate.
    pub(in crate::group) fn handle_seal(&mut self, shared: &mut Shared, now: Instant, from: ReplicaId, epoch: Epoch) {
        if planted::is(planted::common::LOWER_EPOCH_PROMISED) && epoch < self.promise {
            self.promise = Epoch(0);
        }
        if planted::is(planted::common::PARTIAL_SNAPSHOT_SEALED) && self.installing().is_some() {
            let _ = self.finish_install(shared);
        }
        let goes_on = planted::is(rule::SEALED_IS_DEPOSED) && matches!(self.role, Role::Leader(_));
        if epoch > self.promise && self.is_named(from) {
            if goes_on {
                self.promise = epoch;
            } else {
                self.promise_to(shared, epoch, from);
            }
        }
        if !self.follows(from, epoch) && !goes_on {
            return self.refuse(shared, from, epoch);
        }
        let short = if planted::is(rule::WHOLE_GRANT) { shared.settings.read_lease / 2 } else { Duration::ZERO };
        let grant_left = self.granted_until().since(now).saturating_sub(short);
        let Replica { log, commit, state, .. } = &self.replica;
        let sealed = Sealed { tail: log.last_id(), commit: *commit, grant_left, renewals: &[] };
        shared.outputs.sealed(from, self.config.group, epoch, sealed, |out| state.renewals().tell(0, out));
    }

    /// Gives a candidate entries; only while its epoch is the one promised, so that the log does not change meanwhile.
    pub(in crate::group) fn handle_fetch(
        &mut self,
        shared: &mut Shared,
        from: ReplicaId,
        epoch: Epoch,
        after: LogIndex,
    ) {
        if !self.follows(from, epoch) {
            return self.refuse(shared, from, epoch);
        }
        let (group, log) = (self.config.group, &self.replica.log);
        let Some(stamp) = log.epoch_at(&shared.pool, after) else {
            if self.diverged.as_ref().is_some_and(|diverged| !diverged.may_return()) {
                return self.answer_diverged(shared, from);
            }
            return shared.outputs.small(from, group, epoch, SmallMessage::Unfetchable);
        };
        let prev = EntryId { epoch: stamp, index: after };
        let last = match log.last() {
            last if last <= after => after,
            last => log.piece(&shared.pool, after.next()..=last, shared.settings.append_bytes_max).0,
        };
        shared.outputs.fetched(from, self.position, epoch, prev, last);
    }
}

/// Tells a new leader of the entries that it has to apply, and reserves memory for them.
fn record_unapplied(leader: &mut Leader, shared: &mut Shared, replica: &Replica) {
    // Effects were admitted by their measured growth. Older entries lack it, and their bound may far exceed all memory.
    let mut effects_bytes = shared.bytes_below_target() / 2;
    replica.visit_from(&shared.pool, replica.applied.index.next(), |entry| {
        let (write, applied) = (Command::decode(entry.body()).ok(), replica.applied.index);
        let (mut growth, pads) = write.map_or((0, false), |write| leader.paddings.growth_of(applied, &write));
        match write.map(|write| write.executed()).filter(is_effects).as_ref().map(overestimate_of) {
            Some(Some(overestimate)) => growth = growth.saturating_sub(overestimate),
            Some(None) => {
                growth = growth.min(effects_bytes);
                effects_bytes -= growth;
            }
            None => {}
        }
        leader.uncommitted.add(entry.raw().len(), growth);
        shared.reserved_bytes += growth;
        if let Some(write) = write {
            if pads {
                leader.paddings.record(&mut leader.uncommitted, [applied, entry.id().index], &write);
            }
            leader.record_inherited(&replica.state, entry, &write);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{GroupId, Incarnation, NodeId};
    use crate::base::slots::SlotMap;
    use crate::config::Member;

    fn replica(node: u16) -> ReplicaId {
        ReplicaId { node: NodeId(node), incarnation: Incarnation(1) }
    }

    fn candidate(members: u16, write_quorum: usize, answers: &[(u16, u64, u64)]) -> Candidate {
        let target = GroupConfig {
            group: GroupId(0),
            slots: SlotMap::new(1).expect("in range").slots_of(GroupId(0)),
            epoch: Epoch(1),
            loss_gen: 0,
            leader: NodeId(1),
            members: (1..=members).map(|node| Member::from(replica(node))).collect(),
            write_quorum,
        };
        let answers = answers.iter().map(|&(node, epoch, index)| Answer {
            from: replica(node),
            tail: EntryId { epoch: Epoch(epoch), index: LogIndex(index) },
            commit: LogIndex(0),
            granted_until: Instant(0),
            is_usable: true,
        });
        let config = GroupConfig { epoch: Epoch(9), leader: NodeId(2), ..target.clone() };
        let (seals, answers) = (Seals::Quorum, answers.collect());
        Candidate { config, target, seals, answers, fetching: None, ask_at: Instant(0), wants_room: false }
    }

    fn best(candidate: &Candidate, lost: &[u16]) -> Option<u16> {
        candidate.best(|holder| !lost.contains(&holder.node.0)).map(|answer| answer.from.node.0)
    }

    #[test]
    fn the_later_birth_epoch_wins_over_the_longer_log() {
        assert_eq!(best(&candidate(3, 2, &[(2, 1, 9), (3, 2, 5)]), &[]), Some(3));
        assert_eq!(best(&candidate(3, 2, &[(2, 2, 9), (3, 2, 5)]), &[]), Some(2));
    }

    #[test]
    fn the_answers_must_meet_every_write_quorum_or_hold_the_leaders() {
        assert_eq!(best(&candidate(3, 2, &[(3, 2, 5)]), &[]), None);
        assert_eq!(best(&candidate(3, 2, &[(1, 2, 5)]), &[]), Some(1), "the leader of the target");
        assert_eq!(best(&candidate(4, 2, &[(3, 1, 5), (4, 1, 5)]), &[]), None, "two of four may have missed it");
        assert_eq!(best(&candidate(4, 2, &[(2, 1, 4), (3, 1, 5), (4, 1, 5)]), &[]), Some(3));
    }

    #[test]
    fn after_a_loss_all_who_are_left_must_answer_and_the_best_of_them_is_taken() {
        let left = |were, replicas: &[u16], answers: &[(u16, u64, u64)]| {
            let replicas = replicas.iter().copied().map(replica).collect();
            let seals = Seals::Left { replicas, granted_until: Instant(7), were };
            Candidate { seals, ..candidate(5, 3, answers) }
        };
        assert_eq!(best(&left(Were::Members, &[2, 3], &[(2, 1, 9)]), &[]), None);
        assert_eq!(best(&left(Were::Members, &[2, 3], &[(2, 1, 9), (3, 2, 5)]), &[]), Some(3));
        assert_eq!(best(&left(Were::Members, &[2, 3], &[(2, 1, 9), (3, 2, 5)]), &[3]), None);
        assert_eq!(best(&left(Were::Learners, &[2, 3], &[(2, 1, 9)]), &[]), None, "3 may have copied more");
        assert_eq!(best(&left(Were::Learners, &[2, 3], &[(2, 1, 9)]), &[3]), Some(2), "3 is gone too");
        assert_eq!(
            best(&left(Were::Learners, &[2, 3], &[(2, 1, 9), (3, 2, 5)]), &[3]),
            Some(2),
            "it has answered, and is gone then"
        );
        assert_eq!(left(Were::Members, &[], &[]).granted_until(), Instant(7));
    }

    #[test]
    fn who_can_neither_give_its_log_nor_lead_is_left_out_with_its_answer() {
        let mut three = candidate(3, 2, &[(1, 1, 9), (2, 1, 9), (3, 1, 7)]);
        three.answers[0].is_usable = false;
        assert_eq!(best(&three, &[]), Some(2), "2 and 3 are enough without it");
        let mut two = candidate(3, 2, &[(1, 1, 9), (3, 1, 7)]);
        two.answers[0].is_usable = false;
        assert_eq!(best(&two, &[]), None, "3 alone may lack what is committed");
    }

    #[test]
    fn what_was_committed_before_a_loss_says_nothing_about_another_log() {
        let mut candidate = candidate(3, 2, &[(1, 1, 9), (2, 5, 9), (3, 5, 7)]);
        for (answer, commit) in candidate.answers.iter_mut().zip([8, 4, 6]) {
            answer.commit = LogIndex(commit);
        }
        let best = candidate.best(|_| true).expect("there are enough");
        assert_eq!((best.from, candidate.commit(&best)), (replica(2), LogIndex(8)));
        candidate.target.loss_gen = 1;
        assert_eq!(candidate.commit(&best), LogIndex(6), "the log of 3 is the beginning of that of 2");
        // A loss may have been accepted of which the restored core knows nothing.
        candidate.target.loss_gen = 0;
        let replicas = [1, 2, 3].into_iter().map(replica).collect();
        candidate.seals = Seals::Left { replicas, granted_until: Instant(7), were: Were::Uncertain };
        assert_eq!(candidate.commit(&best), LogIndex(6));
    }

    #[test]
    fn the_second_best_of_a_set_is_never_taken() {
        let three = candidate(3, 2, &[(2, 1, 7), (3, 1, 9)]);
        assert_eq!(best(&three, &[3]), None, "without 3 there are too few");
        let five = candidate(5, 3, &[(2, 1, 7), (3, 1, 9), (4, 1, 6), (5, 1, 8)]);
        assert_eq!(best(&five, &[3]), Some(5), "2, 4 and 5 are enough without 3");
        assert_eq!(best(&five, &[3, 5]), None);
    }
}
