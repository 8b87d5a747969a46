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
//! All times are the leader's monotonic clock. Logged time is the last stamp, or what the leader's clock has added since it
//! took over, whichever is later. It leaves out [outages].
//!
//! # Source
//! `docs/replication.md`, "Leaders".

pub(super) mod admission;
mod alarm;
mod append;
pub(super) mod applying;
mod blocking;
mod commit;
pub(super) mod downtime;
mod emissions;
pub(super) mod evaluations;
mod eviction;
pub(super) mod expiry;
mod held_up;
mod instance_repair;
pub(super) mod lazy;
pub(super) mod lease_demand;
mod machines;
mod outages;
mod padding;
pub(super) mod quorum_check;
mod quorum_requests;
pub(super) mod quorums;
mod read_lease;
pub(super) mod read_through;
mod read_through_driver;
pub(super) mod renewals;
pub(super) mod requests;
mod responses;
pub(super) mod sending;
mod steady;
mod sweep;
mod time_limits;
pub(super) mod wait_queues;
mod waiters;
mod watches;

use crate::base::ids::{Epoch, Incarnation, LogIndex, NodeId, ReplicaId};
use crate::base::planted;
use crate::base::time::{Instant, LogTime, nanos};
use crate::config::{GroupConfig, Settings};
use crate::group::output::{Event, Stuck};
use crate::group::replication::founding::{Founding, Verdict, view_quorum};
use crate::group::replication::links::Links;
use crate::group::replication::notices::Urgency;
use crate::group::replication::progress::Peer;
use crate::group::waiting::{RETRY_AFTER, WaitingList, earliest};
use crate::storage::log::LogFull;
use crate::storage::replica::Replica;
use crate::util::cold::ColdSort;
use crate::util::lazy_box::LazyBox;

use super::divergence::{Dispute, OwnFault};
use super::outboxes::Broadcast;
use super::reads::readers::Coherence;
use super::takeover::change::LiveChange;
use super::{Leading, Shared};
use emissions::Emissions;
use evaluations::Evaluations;
use expiry::Expiry;
use held_up::HeldUp;
use lazy::{Backlog, Turn};
use lease_demand::LeaseDemand;
use outages::Outages;
use padding::Paddings;
use quorum_check::QuorumCheck;
use quorums::QuorumRequests;
use read_lease::PlannedRenewal;
use read_through::ReadThrough;
use renewals::Spread;
use sweep::Sweep;
use wait_queues::WaitQueues;

pub(super) use append::NewEntry;
use append::Uncommitted;

/// The state of a leader beside its replica. The fields that every write touches come first.
#[derive(Debug, Hash)]
#[repr(C, align(64))]
pub(super) struct Leader {
    pub(super) peers: Vec<Peer>,
    pub(super) status: Status,
    /// Set from the start of a long entry until the requests that have arrived since are submitted.
    held_up: Option<Box<HeldUp>>,
    pub(super) waiting: WaitingList,
    /// Wait queues for leases and blocking reads.
    pub(super) wait_queues: LazyBox<WaitQueues>,
    pub(super) quorums: LazyBox<QuorumRequests>,
    pub(super) evaluations: LazyBox<Evaluations>,
    pub(super) uncommitted: Uncommitted,
    /// The coherent index, and the answers that wait for it.
    pub(super) coherence: Coherence,
    /// A change to another configuration that this leader leads too.
    pub(super) change: Option<Box<LiveChange>>,
    /// Since when the leader has been waiting continuously for acknowledgements, a lease or a quorum.
    waits_since: Option<Instant>,
    /// Whether a write quorum answers.
    pub(super) quorum_check: QuorumCheck,
    /// The leader's clock when it took over, plus the outages that it has skipped, and logged time then.
    pub(super) began: Option<(Instant, LogTime)>,
    /// The logged time of the last entry that it appended.
    pub(super) stamped: LogTime,
    pub(super) outages: Outages,
    pub(super) expiry: LazyBox<Expiry>,
    emissions: LazyBox<Emissions>,
    /// A fault found in the leader's own state, for which it has yet to step down.
    pub(super) own_fault: Option<Box<OwnFault>>,
    /// How much of its own log counts toward a quorum. `None` until its epoch is on disk; it sends nothing until then.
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
    /// A renewal of the read lease that waits for those of other groups.
    pub(super) renewal: PlannedRenewal,
    pub(super) demand: LeaseDemand,
    /// What waits for the batch of the lazy followers.
    backlog: Backlog,
    /// How far renewals of leases have spread.
    pub(super) spread: Spread,
    /// Replicas that become voters once they have caught up.
    pub(super) learners: Vec<ReplicaId>,
    /// When to repeat an unanswered request to the core.
    pub(super) ask_at: Option<Instant>,
    /// When to retry the bootstrap after the log was full.
    found_at: Option<Instant>,
    /// The last expiry that it has appended. The sweep pauses until that entry is applied.
    pub(super) expiring: LogIndex,
    sweep: Sweep,
    sweep_debt: usize,
    /// The last eviction that it has appended.
    pub(super) evicting: LogIndex,
    /// When the sweep resumes after the log was full.
    pub(super) expire_from: Instant,
    /// See [`Leader::renew_again`].
    renew_from: Instant,
    pub(super) read_through: LazyBox<ReadThrough>,
    pub(super) broadcast: Broadcast,
    pub(super) paddings: Paddings,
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
    /// leaders must have run out, or the previous leader, `awaited`, must have promised; then it asks for activation.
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
            held_up: None,
            waiting: WaitingList::default(),
            wait_queues: LazyBox::default(),
            quorums: LazyBox::default(),
            evaluations: LazyBox::default(),
            uncommitted: Uncommitted::default(),
            paddings: Paddings::default(),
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
            outages: Outages::NONE,
            expiring: LogIndex(0),
            sweep: Sweep::Prompt,
            sweep_debt: 0,
            evicting: LogIndex(0),
            expiry: LazyBox::default(),
            emissions: LazyBox::default(),
            expire_from: Instant(0),
            renew_from: Instant(0),
            read_through: LazyBox::default(),
            notice_due: None,
            renewal: PlannedRenewal::None,
            demand: LeaseDemand::default(),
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

    /// Returns the members' responses to the bootstrap, while that is in progress.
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
            // An adopted leader accepts writes, which commit once its epoch is active.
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

    /// Returns since when the leader has been waiting continuously.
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
        self.stamped.max(self.time_at(now))
    }

    /// Returns the logged time of an instant that may lie before the last entry, as if all skipped outages had preceded it.
    fn time_at(&self, at: Instant) -> LogTime {
        LogTime(self.began.map_or(0, |(began, base)| base.0.saturating_add(at.0.saturating_sub(began.0))))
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
        if self.has_ready_reads || (self.wait_queues.has_rechecks() && !replica.state.is_mid_entry()) {
            return Some(Instant(0));
        }
        earliest([
            self.next_sweep(replica),
            earliest(self.peers.iter().map(|peer| peer.answers_by(settings.probe_after))),
            self.waiting.next_deadline(),
            self.found_at,
            self.ask_at,
            self.next_quorum_check(config, replica, settings, set),
            self.wait_queues.next_alarm(),
            self.emissions.next_alarm(),
            self.spread.next_alarm(),
            self.read_through.next_alarm(),
            self.quorums.next_alarm(settings),
            self.notice_due,
            self.renewal.due(),
        ])
    }
}

impl Leading<'_> {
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
            // A member that has not responded has acknowledged nothing, so its first incarnation becomes the voter.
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

    /// Returns the epoch of what it appends and sends: that of the change under way, if there is one.
    pub(super) fn epoch(&self) -> Epoch {
        self.leader.change.as_ref().map_or(self.config.epoch, |change| change.config.epoch)
    }

    /// Whether the coherent index is needed: by readers, or by change feeds.
    #[inline]
    fn has_readers(&self, shared: &Shared) -> bool {
        !self.readers.is_empty() || self.leader.coherence.has_lease_requests() || shared.settings.tells_agreed
    }

    pub(super) fn end_turn(&mut self, shared: &mut Shared, now: Instant, position: usize) {
        if let Status::Founding(_) = self.leader.status {
            let _ = self.try_found(shared, now);
        }
        self.anchor_key_clock(shared, now);
        // Acknowledgements advance the commit index as they arrive, but W = 1 needs none.
        if self.config.write_quorum == 1 {
            self.advance_commit(shared, now);
        }
        self.note_echoes(now);
        self.call_freed(shared, now);
        self.advance_lanes(shared, now);
        // If the log is full, the alarm makes room.
        let _ = self.advance_loads(shared, now);
        let _ = self.emit_due(shared, now);
        // Commit the lease requests and events that were just appended.
        if self.config.write_quorum == 1 {
            self.advance_commit(shared, now);
        }
        self.review_outages(shared, now);
        let has_readers = self.has_readers(shared);
        if has_readers {
            self.advance_coherent(shared, now);
        }
        if self.leader.has_ready_reads || self.leader.waiting.has_reads() {
            self.serve_reads(shared, now);
        }
        if self.leader.wait_queues.has_rechecks() {
            self.continue_waking(shared, now);
        }
        self.end_read_through_turn(shared, now);
        let awaits_confirmation = self.advance_quorums(shared, now);
        let wants_lease = core::mem::take(&mut self.leader.wants_lease);
        self.leader.renewal.arm();
        let urgency = if shared.has_lazy_followers() {
            self.send_lazily(shared, now, position, Turn { wants_lease, has_readers })
        } else {
            self.send_appends(shared, now, position, wants_lease).then_some(Urgency::Normal)
        };
        if has_readers {
            self.notify_readers(shared, now);
        }
        if self.replica.state.renewals().last() > 0 {
            self.spread_renewals(shared, now);
        }
        let due = self.leader.notice_due;
        self.leader.notice_due = urgency.map(|urgency| due.unwrap_or_else(|| shared.notices.schedule(now, urgency)));
        // A leader without a quorum has no waiters, as it refuses requests, but must still count as waiting.
        let is_waiting = self.replica.commit < self.replica.log.last()
            || self.leader.waiting.has_reads()
            || awaits_confirmation
            || self.leader.evaluations.len() > 0
            || self.check_quorum(shared).is_err();
        self.leader.waits_since = self.leader.waits_since.or(Some(now)).filter(|_| is_waiting);
    }
}
