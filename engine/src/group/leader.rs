//! The leader role: appends entries, tracks each peer's acknowledgements, commits, and answers requests.
//!
//! # Invariants
//! - *Index order*: `applied <= commit <= last`.
//! - *Voters only*: only acknowledgements of voters count.
//! - *Leased reads*: a read is answered only if a read lease covers its arrival, by a leader whose own epoch is committed
//!   (`commit >= view`).
//! - *Single reply*: a waiter completes exactly once.
//!
//! # Time and units
//! All times are the leader's monotonic clock. The read lease ends at the W-th newest echoed send time + L(1 − ρ), its
//! own clock counting as its own echo. Logged time is the last stamp, or what the leader's clock has added since it took
//! over, whichever is later.
//!
//! # Source
//! `docs/replication.md`, "Leaders".

pub(super) mod admission;
mod alarm;
mod append;
pub(super) mod applying;
pub(super) mod downtime;
pub(super) mod evaluations;
mod eviction;
pub(super) mod expiry;
mod lazy;
mod machines;
pub(super) mod quorum_check;
pub(super) mod quorums;
mod read_lease;
pub(super) mod read_through;
pub(super) mod renewals;
pub(super) mod requests;
pub(super) mod sending;
pub(super) mod wait_queues;
mod watches;

use crate::base::ids::{Epoch, GroupId, Incarnation, LogIndex, NodeId, ReplicaId};
use crate::base::planted::{self, rule};
use crate::base::time::{Instant, LogTime, earlier, nanos};
use crate::config::{GroupConfig, Settings};
use crate::group::output::{Ended, Event, Refusal, Stuck};
use crate::group::replication::fanout::NO_LEASE;
use crate::group::replication::founding::{Founding, Verdict, view_quorum};
use crate::group::replication::links::Links;
use crate::group::replication::progress::{Peer, Progress, SnapshotSend, Tally};
use crate::group::waiting::{WaitingList, earliest};
use crate::machine::snapshot::SnapshotSender;
use crate::protocol::message::{Ack, ChunkAck, ChunkProgress, Envelope, Message, Mismatch, Refused, StreamId};
use crate::protocol::quorum::nth_largest;
use crate::storage::log::LogFull;
use crate::storage::replica::Replica;
use crate::util::cold::ColdSort;
use crate::util::lazy_box::LazyBox;

use super::divergence::{Dispute, OwnFault};
use super::outboxes::Broadcast;
use super::reads::readers::Coherence;
use super::takeover::change::LiveChange;
use super::{Leading, Shared};
use admission::RETRY_AFTER;
use evaluations::Evaluations;
use expiry::Expiry;
use lazy::{Backlog, Turn};
use quorum_check::QuorumCheck;
use quorums::QuorumRequests;
use read_through::ReadThrough;
use renewals::Spread;
use sending::next_chunk_at;
use wait_queues::WaitQueues;

pub(super) use append::NewEntry;
use append::Uncommitted;

/// The state of a leader beside its replica. The fields that every write touches come first.
#[derive(Debug, Hash)]
#[repr(C, align(64))]
pub(super) struct Leader {
    pub(super) peers: Vec<Peer>,
    pub(super) status: Status,
    pub(super) waiting: WaitingList,
    /// Wait queues for leases and blocking reads.
    pub(super) wait_queues: LazyBox<WaitQueues>,
    pub(super) quorums: LazyBox<QuorumRequests>,
    pub(super) evaluations: LazyBox<Evaluations>,
    pub(super) uncommitted: Uncommitted,
    /// How far those who answer reads agree.
    pub(super) coherence: Coherence,
    /// A change to another configuration that this leader leads too.
    pub(super) change: Option<Box<LiveChange>>,
    /// Since when there has been something to wait for without a break: acknowledgements, a lease, or enough members.
    waits_since: Option<Instant>,
    /// Whether a write quorum answers.
    pub(super) quorum_check: QuorumCheck,
    /// The leader's clock when it took over, and logged time then.
    pub(super) began: Option<(Instant, LogTime)>,
    /// The last stamp given.
    pub(super) stamped: LogTime,
    pub(super) expiry: LazyBox<Expiry>,
    /// What it has found out about its own state, until it steps down for it.
    pub(super) own_fault: Option<Box<OwnFault>>,
    /// What its own copy counts for. Until its epoch is on disk that is `None`, and it sends nothing.
    pub(super) synced: Option<Synced>,
    /// Whether the core wants to retire the group: see [`cutover`](super::takeover::cutover).
    pub(super) is_closing: bool,
    /// Whether members refuse this leader because they have promised a later epoch.
    pub(super) is_refused: bool,
    /// Whether the read lease is to be renewed at the end of the turn.
    pub(super) wants_lease: bool,
    /// How the states of the members compare.
    pub(super) dispute: Dispute,
    /// Whether reads that could be answered were left for the next turn, which is to come at once.
    pub(super) has_ready_reads: bool,
    /// When peers that do not know the commit index yet must be told.
    pub(super) notice_due: Option<Instant>,
    /// What waits for the batch of the lazy followers.
    backlog: Backlog,
    /// How far renewals of leases have spread.
    pub(super) spread: Spread,
    /// Replicas that are to be counted when they hold the log.
    pub(super) learners: Vec<ReplicaId>,
    /// When the core is asked again for what it has not answered.
    pub(super) ask_at: Option<Instant>,
    /// When to begin although the log had no room the last time.
    found_at: Option<Instant>,
    /// The last entry that ends a key: no key is looked at again before it is applied.
    pub(super) expiring: LogIndex,
    /// The last eviction that it has appended.
    pub(super) evicting: LogIndex,
    /// No key is looked at before this: the log had no room.
    pub(super) expire_from: Instant,
    /// See [`Leader::renew_again`].
    renew_from: Instant,
    pub(super) read_through: LazyBox<ReadThrough>,
    pub(super) broadcast: Broadcast,
}

/// The last entry and the last renewal that a leader would still have after a power cut.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct Synced {
    pub(super) last: LogIndex,
    pub(super) renewals: u64,
}

impl Synced {
    /// Unless the node waits for its disk, memory is enough.
    pub(super) fn initial(is_sync: bool) -> Option<Self> {
        let all = Self { last: LogIndex(u64::MAX), renewals: u64::MAX };
        (!is_sync || planted::is(planted::durability::LEADER_NOT_SYNCED)).then_some(all)
    }
}

/// A leader's stage on the way to serving.
#[derive(Debug, Hash)]
pub(super) enum Status {
    /// Asking the members whether they follow an earlier incarnation of this node.
    Founding(Founding),
    /// Its first entry, at `view`, is not committed yet. Members may still turn to another incarnation.
    Proposing { view: LogIndex, founding: Founding },
    /// Its epoch is not active yet. W members must hold its first entry, at this index, and all read leases of earlier
    /// leaders must have run out, or the one that is `awaited`, who led last, must have promised; then it asks for activation.
    /// Nothing is committed or read before.
    Adopted { view: LogIndex, wait_until: Instant, awaited: Option<ReplicaId> },
    /// Its epoch is active. It commits, and reads, when its first entry is committed.
    Serving { view: LogIndex },
}

impl Leader {
    /// Creates the leader of a static configuration, which bootstraps without a core.
    pub(super) fn new(config: &GroupConfig, me: NodeId) -> Self {
        let mut leader = Self::with_status(Status::Founding(Founding::default()), false);
        let others = config.members.iter().map(|member| member.node).filter(|node| *node != me);
        leader.peers = others.map(Peer::new).collect();
        leader
    }

    /// Creates the leader of a configuration that the core has decided.
    pub(super) fn with_status(status: Status, is_sync: bool) -> Self {
        Self {
            broadcast: Broadcast::after(if let Status::Adopted { view, .. } = status { view } else { LogIndex(0) }),
            peers: Vec::new(),
            status,
            waiting: WaitingList::default(),
            wait_queues: LazyBox::default(),
            quorums: LazyBox::default(),
            evaluations: LazyBox::default(),
            uncommitted: Uncommitted::default(),
            coherence: Coherence::default(),
            spread: Spread::default(),
            change: None,
            is_closing: false,
            learners: Vec::new(),
            ask_at: None,
            waits_since: None,
            quorum_check: QuorumCheck::Passed,
            is_refused: false,
            began: None,
            found_at: None,
            stamped: LogTime(0),
            expiring: LogIndex(0),
            evicting: LogIndex(0),
            expiry: LazyBox::default(),
            expire_from: Instant(0),
            renew_from: Instant(0),
            read_through: LazyBox::default(),
            notice_due: None,
            backlog: Backlog::default(),
            wants_lease: false,
            dispute: Dispute::None,
            own_fault: None,
            has_ready_reads: false,
            synced: Synced::initial(is_sync),
        }
    }

    pub(super) fn on_peer_lost(&mut self, node: NodeId, incarnation: Incarnation) {
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.node == node) else { return };
        if peer.present == Some(incarnation) {
            peer.on_lost();
            if let Some(founding) = self.founding() {
                founding.forget(node);
            }
        }
    }

    /// Resends what backpressure may have dropped. Acknowledgements reveal lost entries, but not a lost commit index.
    pub(super) fn on_peer_ready(&mut self, settings: &Settings, node: NodeId) {
        // At a distance, not every response repeats a probe that found the connection busy.
        self.wants_lease |= settings.has_distant_peer() && self.quorum_check != QuorumCheck::Passed;
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.node == node) {
            (peer.sent_commit, peer.sent_coherent) = (LogIndex(0), LogIndex(0));
            peer.resend_renewals();
        }
    }

    /// Fails all waiting requests, except writes that await their commit.
    pub(super) fn refuse_all(&mut self, shared: &mut Shared, group: GroupId, leader: NodeId) {
        let never = Instant(u64::MAX);
        let refusal = Refusal::NotLeader { group, leader };
        while let Some(read) = self.waiting.take_late_read(never) {
            shared.waiter_count -= 1;
            shared.outputs.reply(read.token, Ended::Refused(refusal));
        }
        // The renewal may have taken effect, but a retry at the next leader is harmless.
        while let Some(renewal) = self.waiting.take_late_renewal(never) {
            shared.waiter_count -= 1;
            shared.outputs.reply(renewal.token, Ended::Refused(refusal));
        }
        self.refuse_ack_waits(shared, refusal);
        self.coherence.end_all(shared, refusal);
        self.end_quorum_requests(shared, refusal);
        self.refuse_queued(shared, refusal);
        if let Some(read_through) = self.read_through.existing_mut() {
            read_through.refuse_reads(shared, refusal);
        }
        if let Some(evaluations) = self.evaluations.existing_mut() {
            evaluations.refuse_until(shared, never, refusal);
        }
        shared.reserved_bytes -= self.reserved_bytes();
    }

    /// Refuses the requests that wait for a number of followers.
    pub(super) fn refuse_ack_waits(&mut self, shared: &mut Shared, refusal: Refusal) {
        while let Some(waiter) = self.waiting.take_any_acks() {
            shared.timers.cancel(waiter.timer);
            shared.waiter_count -= 1;
            shared.outputs.reply(waiter.token, Ended::Refused(refusal));
        }
    }

    /// Refuses all requests in wait queues.
    pub(super) fn refuse_queued(&mut self, shared: &mut Shared, refusal: Refusal) {
        for (token, timer) in self.wait_queues.drain() {
            timer.map(|timer| shared.timers.cancel(timer));
            shared.parked_count -= 1;
            shared.outputs.reply(token, Ended::Refused(refusal));
        }
    }

    /// Returns what the members have said, until it serves.
    fn founding(&mut self) -> Option<&mut Founding> {
        match &mut self.status {
            Status::Founding(founding) | Status::Proposing { founding, .. } => Some(founding),
            Status::Adopted { .. } | Status::Serving { .. } => None,
        }
    }

    /// Returns whether the bootstrap allows this incarnation to serve.
    #[inline]
    pub(super) fn verdict(&self, links: &Links, config: &GroupConfig) -> Verdict {
        let (count, write_quorum) = (config.members.len(), config.write_quorum);
        match &self.status {
            // What it appends waits until it serves.
            Status::Adopted { .. } | Status::Serving { .. } => Verdict::Founded,
            Status::Proposing { founding, .. } => {
                let need = view_quorum(count, write_quorum);
                let waiting = Verdict::Waiting { have: self.reachable(links), need };
                founding.refusal(count - 1, need - 1).unwrap_or(waiting)
            }
            Status::Founding(founding) => match founding.verdict(count, write_quorum) {
                // The log has no room for its first entry.
                Verdict::Founded => Verdict::Waiting { have: self.reachable(links), need: write_quorum },
                verdict @ (Verdict::Waiting { .. } | Verdict::Refused { .. }) => verdict,
            },
        }
    }

    /// Returns how many bytes are reserved for what is not applied.
    pub(super) fn reserved_bytes(&self) -> usize {
        self.uncommitted.reserved_bytes()
    }

    /// Returns since when there has been something to wait for without a break.
    pub(super) fn waits_since(&self) -> Option<Instant> {
        self.waits_since
    }

    /// Returns why it serves nothing, although it leads.
    pub(super) fn stuck(&self) -> Option<Stuck> {
        matches!(self.dispute, Dispute::Undecided).then_some(Stuck::Undecided)
    }

    /// Whether its epoch is active, and its first entry committed.
    pub(super) fn is_serving(&self, commit: LogIndex) -> bool {
        matches!(self.status, Status::Serving { view } if commit >= view)
    }

    /// Whether it has appended the last entry of the group.
    pub(super) fn is_closed(&self) -> bool {
        self.is_closing && self.change.as_ref().is_some_and(|change| !change.is_superseded())
    }

    /// Returns the logged time at `now`.
    pub(super) fn log_time(&self, now: Instant) -> LogTime {
        let time = self.began.map_or(0, |(began, base)| base.0.saturating_add(now.0.saturating_sub(began.0)));
        self.stamped.max(LogTime(time))
    }

    /// Returns when to log the next clock tick. Ticks are aligned across groups, so that the node wakes only once.
    pub(super) fn next_tick(&self, replica: &Replica) -> Option<Instant> {
        let (tick, stamped_at) = (nanos(replica.state.tick()?), self.instant_of(self.stamped)?);
        Some(Instant((stamped_at.0 / tick + 1).saturating_mul(tick)))
    }

    /// Returns the instant at which logged time reaches `time`.
    pub(super) fn instant_of(&self, time: LogTime) -> Option<Instant> {
        let (began, base) = self.began?;
        Some(Instant(began.0.saturating_add(time.0.saturating_sub(base.0))))
    }

    /// Keeps one peer for every other member, proposed member and learner, connected or not.
    pub(super) fn set_peers(
        &mut self,
        config: &GroupConfig,
        learners: &[ReplicaId],
        shared: &Shared,
        last: LogIndex,
        now: Instant,
    ) {
        self.learners = learners.to_vec();
        let change = self.change.as_ref().map(|change| &change.config);
        let members = config.members.iter().chain(change.iter().flat_map(|config| &config.members));
        let nodes = members.map(|member| member.node).chain(learners.iter().map(|learner| learner.node));
        let mut wanted: Vec<NodeId> = nodes.filter(|node| *node != shared.me.node).collect();
        wanted.cold_sort();
        wanted.dedup();
        self.peers.retain(|peer| wanted.contains(&peer.node));
        // The peers of a thousand groups then take half as many pages of memory.
        self.peers.reserve_exact(wanted.len() - self.peers.len());
        for node in wanted {
            if self.peers.iter().all(|peer| peer.node != node) {
                let mut peer = Peer::new(node);
                if let Some(incarnation) = shared.connected(node) {
                    peer.on_connected(incarnation, last, now);
                }
                self.peers.push(peer);
            }
        }
        for peer in &mut self.peers {
            peer.is_member = config.has_node(peer.node);
        }
    }

    /// See [`Group::next_alarm`](crate::group::Group::next_alarm).
    pub(super) fn next_alarm(
        &self,
        config: &GroupConfig,
        replica: &Replica,
        settings: &Settings,
        set: Option<Instant>,
    ) -> Option<Instant> {
        if self.has_ready_reads {
            return Some(Instant(0));
        }
        let is_expiring =
            self.expiring > replica.applied.index || self.is_closing || matches!(self.status, Status::Adopted { .. });
        let due = replica.state.next_deadline().and_then(|at| self.instant_of(at));
        let expiry = earlier(due, self.next_tick(replica)).filter(|_| !is_expiring);
        let expiry = expiry.map(|at| at.max(self.expire_from));
        earliest([
            expiry,
            earliest(self.peers.iter().map(|peer| peer.answers_by(settings.probe_after))),
            self.waiting.next_deadline(),
            self.evaluations.next_deadline(),
            self.found_at,
            self.ask_at,
            self.next_quorum_check(config, replica, settings, set),
            self.wait_queues.next_alarm(),
            self.spread.next_alarm(),
            self.read_through.next_alarm(),
            self.quorums.next_alarm(settings),
            self.notice_due,
        ])
    }
}

impl Leading<'_> {
    // ---- peers ----

    pub(super) fn on_peer_connected(&mut self, shared: &mut Shared, now: Instant, replica: ReplicaId) {
        let last = self.replica.log.last();
        self.readers.resend_invalidations(replica.node);
        let Some(peer) = self.leader.peers.iter_mut().find(|peer| peer.node == replica.node) else { return };
        peer.on_connected(replica.incarnation, last, now);
        self.judge_again(shared);
        let Some(peer) = self.leader.peers.iter_mut().find(|peer| peer.node == replica.node) else { return };
        match &mut self.leader.status {
            Status::Founding(founding) => return founding.forget(replica.node),
            Status::Proposing { founding, view } => {
                founding.forget(replica.node);
                // Until the peer has acknowledged the first entry, any incarnation may become the voter.
                if peer.voted < *view {
                    peer.count(replica.incarnation);
                }
            }
            Status::Serving { .. } if !self.config.is_assigned() && peer.voter.is_none() => {
                peer.count(replica.incarnation);
            }
            Status::Adopted { .. } | Status::Serving { .. } => {}
        }
        if peer.is_learner_present() {
            shared.outputs.notify(Event::Learner { group: self.config.group, replica });
        }
    }

    /// Handles what a peer answers. Answers from a replica that is not the one at the other end of the connection, and
    /// to messages of another epoch, are dropped.
    pub(super) fn handle_answer(&mut self, shared: &mut Shared, now: Instant, envelope: &Envelope<'_>) {
        let Some(position) = self.leader.peers.iter().position(|peer| peer.replica() == Some(envelope.from)) else {
            return;
        };
        if let Message::WantsLease { asked: NO_LEASE } = envelope.message {
            shared.fanout.record_reader(envelope.from.node, now);
            return;
        }
        let ack = if let Message::Ack(ack) = envelope.message { Some(ack) } else { None };
        let sent = ack.filter(|ack| ack.stream == StreamId::LIVE && ack.sent <= now).map(|ack| ack.sent);
        shared.links.record_reply(envelope.from.node, sent, now);
        if let Some(sent) = sent {
            shared.fanout.record_ack(envelope.from.node, sent, now);
        }
        let tally = match &self.leader.change {
            None if envelope.epoch == self.config.epoch => Tally::Current,
            Some(_) if envelope.epoch == self.config.epoch => Tally::Before,
            Some(change) if envelope.epoch == change.config.epoch => Tally::Next,
            Some(_) | None => return,
        };
        let was_replicating = matches!(self.leader.peers[position].progress, Progress::Replicate { .. });
        match envelope.message {
            // The change's epoch sends its own probe.
            Message::Mismatch(_) if tally == Tally::Before => {}
            Message::Ack(ack) => self.handle_ack(shared, now, position, tally, ack),
            Message::Mismatch(mismatch) => self.handle_mismatch(shared, now, position, mismatch),
            Message::ChunkAck(ack) => self.handle_chunk_ack(shared, now, position, tally, ack),
            Message::Refused(refused) => self.handle_refused(shared, now, position, refused),
            Message::Renewed { through } => self.handle_renewed(shared, now, position, tally, through),
            Message::WantsLease { .. } | Message::Diverged(_) if tally == Tally::Before => {}
            Message::WantsLease { asked } => self.handle_reader(now, envelope.from, asked, None),
            Message::Diverged(_) => self.handle_peer_diverged(shared, now, position),
            Message::Append(_)
            | Message::Chunk(_)
            | Message::Renewals(_)
            | Message::Coherent(_)
            | Message::Seen(_)
            | Message::Touched(_)
            | Message::Seal
            | Message::Sealed(_)
            | Message::Fetch { .. }
            | Message::Fetched(_)
            | Message::Unfetchable => {}
        }
        // Probe again if this response did not answer the quorum probe.
        let peer = &self.leader.peers[position];
        if self.leader.is_still_asked(peer) {
            // Responses to appends from before the probe need no pacing on a short link, where they are few.
            let is_earlier = sent.is_some_and(|sent| sent <= peer.echo_of(peer.voter));
            if !was_replicating || (is_earlier && !shared.settings.has_distant_peer()) {
                self.leader.wants_lease = true;
            } else {
                self.leader.renew_again(&shared.settings, now);
            }
        }
    }

    fn handle_ack(&mut self, shared: &mut Shared, now: Instant, position: usize, tally: Tally, ack: Ack) {
        let last = self.replica.log.last();
        let peer = &mut self.leader.peers[position];
        if ack.matched > last || ack.sent > now {
            let from = peer.replica().expect("found by it");
            let what = "an acknowledgement of entries that were never sent";
            return shared.outputs.notify(Event::Malformed { group: self.config.group, from, what });
        }
        if ack.stream != StreamId::LIVE {
            return peer.on_snapshot_ack(&ack, now);
        }
        if !self.compare(shared, position, &ack) {
            // It may have been repaired since, and can say so only behind the entries that it lacks.
            if tally != Tally::Before {
                self.leader.peers[position].go_on(ack.matched, now);
            }
            return;
        }
        let peer = &mut self.leader.peers[position];
        let sent = if planted::is(planted::common::LEASE_FROM_RECEIPT) { now } else { ack.sent };
        peer.on_ack(tally, ack.matched, sent, now);
        if let (Status::Founding(founding), Some(replica)) = (&mut self.leader.status, peer.replica()) {
            founding.record_accepted(replica);
            // If there is no room, the alarm is set.
            let _ = self.try_found(shared, now);
            return;
        }
        self.advance_commit(shared, now);
        if self.is_asking(position) {
            self.ask_core(shared, now);
        }
        self.serve_reads(shared, now);
        if self.leader.waiting.has_acks() {
            self.complete_ack_waits(shared);
        }
    }

    #[cold]
    fn handle_mismatch(&mut self, shared: &mut Shared, now: Instant, position: usize, mismatch: Mismatch) {
        let last = self.replica.log.last();
        let peer = &mut self.leader.peers[position];
        if matches!(&peer.progress, Progress::Snapshot(send) if send.is_asked_for && send.stream != mismatch.stream) {
            return;
        }
        if mismatch.stream != StreamId::LIVE {
            return peer.begin_probe(last.next(), now);
        }
        if mismatch.hint == Mismatch::COPY {
            self.begin_snapshot(shared, position, now);
            if let Progress::Snapshot(send) = &mut self.leader.peers[position].progress {
                send.is_asked_for = true;
            }
            return;
        }
        // An acknowledged prefix never has to be looked for again, except at a learner that was removed and has freed it.
        if self.config.is_assigned() && !peer.is_voter_present() && peer.next_voter.is_none() {
            peer.matched = peer.matched.min(mismatch.hint);
        }
        let hint = mismatch.hint.max(peer.matched).min(last);
        if hint < self.replica.log.base().index {
            self.begin_snapshot(shared, position, now);
        } else {
            peer.begin_probe(hint.next(), now);
        }
    }

    /// Begins to send a peer the state as it is now, because what it needs has left the log.
    #[cold]
    pub(super) fn begin_snapshot(&mut self, shared: &mut Shared, peer: usize, now: Instant) {
        let base = self.replica.applied;
        *self.snapshot_count += 1;
        let stream = StreamId(*self.snapshot_count);
        let peer = &mut self.leader.peers[peer];
        if let Some(to) = peer.replica() {
            shared.outputs.notify(Event::SnapshotStarted { group: self.config.group, to });
        }
        peer.clear_window();
        peer.heard = now;
        peer.progress = Progress::Snapshot(Box::new(SnapshotSend {
            stream,
            base,
            next: base.index.next(),
            cursor: SnapshotSender::start(),
            sent: 0,
            acked: 0,
            is_complete: false,
            is_asked_for: false,
            next_at: next_chunk_at(shared, self.config.group, shared.settings.chunk_bytes, now),
            chunk_sent_at: now,
            progressed_at: now,
        }));
    }

    #[cold]
    fn handle_chunk_ack(&mut self, shared: &mut Shared, now: Instant, position: usize, tally: Tally, ack: ChunkAck) {
        let last = self.replica.log.last();
        let peer = &mut self.leader.peers[position];
        let Progress::Snapshot(send) = &mut peer.progress else { return };
        if send.stream != ack.stream {
            return;
        }
        (peer.heard, send.progressed_at) = (now, now);
        match ack.progress {
            ChunkProgress::Received { sequence } => {
                send.acked = send.acked.max(sequence.saturating_add(1)).min(send.sent)
            }
            ChunkProgress::Installed { matched } if send.is_complete && matched <= last => {
                let next = send.next;
                match tally {
                    Tally::Current | Tally::Next => peer.progress = Progress::Replicate { next },
                    Tally::Before => peer.begin_probe(last.next(), now),
                }
                // Whatever its state was before, it is this one now.
                peer.compared.forget();
                // Not an answer to an append: it echoes nothing.
                peer.on_ack(tally, matched, Instant(0), now);
                let to = peer.replica().expect("it has just answered");
                shared.outputs.notify(Event::SnapshotInstalled { group: self.config.group, to });
                self.advance_commit(shared, now);
                if self.is_asking(position) {
                    self.ask_core(shared, now);
                }
            }
            ChunkProgress::Installed { .. } | ChunkProgress::Broken => peer.begin_probe(last.next(), now),
        }
    }

    #[cold]
    fn handle_refused(&mut self, shared: &mut Shared, now: Instant, position: usize, refused: Refused) {
        if self.config.is_assigned() {
            if refused.promise > self.epoch() {
                if !core::mem::replace(&mut self.leader.is_refused, true) {
                    self.leader.ask_at = None;
                }
                self.ask_core(shared, now);
            }
            return;
        }
        let member = self.leader.peers[position].node;
        let Some(earlier) = refused.leader.filter(|leader| leader.node == self.config.leader && *leader != shared.me)
        else {
            return;
        };
        let before = self.leader.verdict(&shared.links, self.config);
        let Some(founding) = self.leader.founding() else { return };
        founding.record_refused(member, earlier.incarnation);
        if let (Verdict::Waiting { .. }, Verdict::Refused { .. }) =
            (before, self.leader.verdict(&shared.links, self.config))
        {
            shared.outputs.notify(Event::Unavailable { group: self.config.group, missing: earlier });
        }
    }

    /// Begins to lead if enough members accept this incarnation.
    ///
    /// # Errors
    /// The log has no room for the first entry: an alarm tries again, when the caller can make some.
    #[cold]
    fn try_found(&mut self, shared: &mut Shared, now: Instant) -> Result<(), LogFull> {
        let Status::Founding(founding) = &mut self.leader.status else { return Ok(()) };
        if founding.verdict(self.config.members.len(), self.config.write_quorum) != Verdict::Founded {
            return Ok(());
        }
        let founding = core::mem::take(founding);
        for peer in &mut self.leader.peers {
            // Members not heard yet acknowledged nothing: whichever incarnation comes first is the voter.
            if let Some(incarnation) = peer.present {
                peer.count(incarnation);
            }
        }
        self.leader.began = Some((now, LogTime(0)));
        match self.append_view(shared, now) {
            Ok(view) => {
                self.leader.status = Status::Proposing { view: view.index, founding };
                shared.outputs.notify(Event::Founded { group: self.config.group });
                self.advance_commit(shared, now);
            }
            Err(full) => {
                self.leader.began = None;
                self.leader.status = Status::Founding(founding);
                self.leader.found_at = Some(now.saturating_add(RETRY_AFTER));
                return Err(full);
            }
        }
        Ok(())
    }

    // ---- commit ----

    /// Returns the epoch of what it appends and sends: that of the change under way, if there is one.
    pub(super) fn epoch(&self) -> Epoch {
        self.leader.change.as_ref().map_or(self.config.epoch, |change| change.config.epoch)
    }

    /// Returns how far `quorum` members of the epoch that is led hold the log.
    pub(super) fn held(&self, quorum: usize) -> LogIndex {
        // What follows the first entry of a change belongs to that epoch.
        let own = self.leader.change.as_ref().map_or(self.replica.log.last(), |change| change.first_view.previous());
        let members = self.leader.peers.iter().filter(|peer| peer.is_member || planted::is(rule::MEMBERS_COUNT));
        let held = LogIndex(nth_largest(members.map(|peer| peer.voted.0).chain([own.0]), quorum));
        // A takeover trusts the log of the leader alone, so its disk must be among them.
        held.min(self.leader.synced.unwrap_or_default().last)
    }

    pub(super) fn on_synced(&mut self, shared: &mut Shared, now: Instant, synced: Synced) {
        if !planted::is(planted::durability::LEADER_NOT_SYNCED) {
            self.leader.synced = Some(synced);
        }
        self.advance_commit(shared, now);
        if !matches!(self.leader.status, Status::Serving { .. }) || self.leader.change.is_some() {
            self.ask_core(shared, now);
        }
    }

    /// Commits what W replicas hold, applies it and answers who waited for it.
    pub(super) fn advance_commit(&mut self, shared: &mut Shared, now: Instant) {
        let write_quorum = self.config.write_quorum;
        // Entries of older epochs commit only through this epoch's VIEW, its first entry.
        let (view, quorum) = match self.leader.status {
            Status::Adopted { view, .. } if planted::is(rule::ACTIVE_BEFORE_ACK) => (view, write_quorum),
            Status::Founding(_) | Status::Adopted { .. } => return,
            Status::Proposing { view, .. } => (view, view_quorum(self.config.members.len(), write_quorum)),
            Status::Serving { view } if planted::is(planted::common::QUORUM_TOO_SMALL) => {
                (view, write_quorum.saturating_sub(1).max(1))
            }
            Status::Serving { view } => (view, write_quorum),
        };
        let (before, held) = (self.replica.commit, self.held(quorum));
        if held <= before || held < view {
            return;
        }
        self.replica.advance_commit(held);
        if let Status::Proposing { .. } = self.leader.status {
            self.leader.status = Status::Serving { view };
        }
        if before < view {
            let (group, epoch) = (self.config.group, self.config.epoch);
            shared.outputs.notify(Event::Serving { group, epoch });
            shared.read_through.groups.insert(group);
        }
        self.apply_in_order(shared, now);
    }

    // ---- the end of a turn ----

    pub(super) fn end_turn(&mut self, shared: &mut Shared, now: Instant, position: usize) {
        if let Status::Founding(_) = self.leader.status {
            let _ = self.try_found(shared, now);
        }
        self.anchor_key_clock(shared, now);
        // Acknowledgements have advanced it as they came; without any, the leader's own copy may be enough.
        if self.config.write_quorum == 1 {
            self.advance_commit(shared, now);
        }
        self.note_echoes(now);
        self.call_freed(shared, now);
        // If the log is full, the alarm makes room.
        let _ = self.advance_loads(shared, now);
        // Commit the lease requests that were just appended.
        if self.config.write_quorum == 1 {
            self.advance_commit(shared, now);
        }
        // Change feeds need the coherent index too.
        let has_readers =
            !self.readers.is_empty() || self.leader.coherence.has_lease_requests() || shared.settings.tells_agreed;
        if has_readers {
            self.advance_coherent(shared, now);
        }
        self.serve_reads(shared, now);
        self.end_read_through_turn(shared, now);
        let awaits_confirmation = self.advance_quorums(shared, now);
        let wants_lease = core::mem::take(&mut self.leader.wants_lease);
        let is_behind = if shared.has_lazy_followers() {
            self.send_lazily(shared, now, position, Turn { wants_lease, has_readers })
        } else {
            self.send_appends(shared, now, position, wants_lease)
        };
        if has_readers {
            self.notify_readers(shared, now);
        }
        if self.replica.state.renewals().last() > 0 {
            self.spread_renewals(shared, now);
        }
        if !is_behind {
            self.leader.notice_due = None;
        } else if self.leader.notice_due.is_none() {
            self.leader.notice_due = Some(shared.notices.schedule(now));
        }
        // A leader without a quorum has no waiters, as it refuses requests, but must still count as waiting.
        let is_waiting = self.replica.commit < self.replica.log.last()
            || self.leader.waiting.has_reads()
            || awaits_confirmation
            || self.leader.evaluations.len() > 0
            || self.check_quorum(shared).is_err();
        self.leader.waits_since = self.leader.waits_since.or(Some(now)).filter(|_| is_waiting);
    }
}
