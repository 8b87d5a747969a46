//! The leader's side of replication: its peers, what it sends them, the commit rule, the read lease and the quorum check.
//!
//! It knows no command, and neither appends nor applies. [`Replication`] holds the state and answers questions about it. What also
//! reads the log or sends is a method of [`Replicator`].
//!
//! # Invariants
//! *Voters only*: only acknowledgements of voters count.
//!
//! # Time and units
//! The leader's monotonic clock.
//!
//! # Source
//! `docs/replication.md`, "Leaders".

mod backup;
mod change;
mod commit;
mod comparison;
mod lazy;
mod lease_demand;
mod quorum_check;
mod read_lease;
mod renewals;
mod responses;
mod sending;
mod steady;

use crate::base::ids::{Epoch, GroupId, Incarnation, LogIndex, NodeId, ReplicaId};
use crate::base::planted;
use crate::base::scheduler::Scheduler;
use crate::base::time::{Instant, earlier};
use crate::config::{GroupConfig, LeaseLength, Settings};
use crate::group::output::{OutputQueue, Stuck};
use crate::group::reads::readers::{Coherence, Readers};
use crate::group::replication::fanout::Fanout;
use crate::group::replication::links::Links;
use crate::group::replication::notices::{Notices, Urgency};
use crate::group::replication::pace::Pace;
use crate::group::replication::progress::{Peer, Progress};
use crate::group::waiting::earliest;
use crate::storage::replica::Replica;
use crate::util::sync::pool::Pool;
use backup::ForBackup;
use change::LiveChange;
use comparison::Dispute;
use lazy::Backlog;
use lease_demand::LeaseDemand;
use quorum_check::QuorumCheck;
use read_lease::PlannedRenewal;
use renewals::Spread;

pub(super) use commit::Commit;
pub(in crate::group) use comparison::OwnFault;
pub(crate) use lazy::Released;
pub(super) use lazy::Turn;
pub(in crate::group) use lease_demand::length_for_reads;
pub(in crate::group) use read_lease::LeaseUse;
pub(super) use responses::Outcome;

/// What a leader knows of its peers and of its own standing. The fields that every write touches come first.
#[derive(Debug, Hash)]
#[repr(C)]
pub(in crate::group) struct Replication {
    peers: Vec<Peer>,
    status: Status,
    /// A change to another configuration that this leader leads too.
    change: Option<Box<LiveChange>>,
    /// Since when the leader has been waiting continuously for acknowledgements, a lease or a quorum.
    waits_since: Option<Instant>,
    /// Whether a write quorum answers.
    quorum_check: QuorumCheck,
    /// A fault found in the leader's own state, for which it has yet to step down.
    own_fault: Option<Box<OwnFault>>,
    /// How much of its own log counts toward a quorum. `None` until its epoch is on disk; it sends nothing until then.
    synced: Option<Synced>,
    /// The last entry that it may commit. Only a backup lowers it, for a moment.
    commit_max: LogIndex,
    /// Whether the core wants to retire the group: see [`cutover`](crate::group::takeover::cutover).
    is_closing: bool,
    /// Whether members refuse this leader because they have promised a later epoch.
    is_refused: bool,
    /// Whether the read lease is to be renewed at the end of the turn.
    wants_lease: bool,
    /// How the states of the members compare.
    dispute: Dispute,
    /// When peers that do not know the commit index yet must be told.
    notice_due: Option<Instant>,
    /// A renewal of the read lease that waits for those of other groups.
    renewal: PlannedRenewal,
    demand: LeaseDemand,
    /// What waits for the batch of the lazy followers.
    backlog: Backlog,
    /// How far renewals of leases have spread.
    spread: Spread,
    /// Replicas that become voters once they have caught up.
    learners: Vec<ReplicaId>,
    /// When to repeat an unanswered request to the core.
    ask_at: Option<Instant>,
    /// See [`Replication::renew_again`].
    renew_from: Instant,
    /// The epoch in which it goes on serving after a change, until it has applied the first entry of that change.
    outgoing_epoch: Option<Epoch>,
    /// Until it is active: the sealed members whose leases it waits for, and when those end.
    awaited_grants: Vec<(ReplicaId, Instant)>,
    backup: ForBackup,
}

/// The last entry and the last renewal that a leader's write-ahead log has, in its ring or synced.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(in crate::group) struct Synced {
    pub(in crate::group) last: LogIndex,
    pub(in crate::group) renewals: u64,
}

impl Synced {
    /// Without a write-ahead log, memory is enough.
    pub(in crate::group) fn initial(has_wal: bool) -> Option<Self> {
        let all = Self { last: LogIndex(u64::MAX), renewals: u64::MAX };
        (!has_wal || planted::is(planted::durability::LEADER_NOT_SYNCED)).then_some(all)
    }
}

/// A leader's stage on the way to serving.
#[derive(Debug, Hash)]
pub(in crate::group) enum Status {
    /// Its epoch is not active yet. W members must hold its first entry, at this index, and all read leases of earlier
    /// leaders must have run out, or the previous leader, `awaited`, must have promised; then it asks for activation.
    /// Nothing is committed or read before.
    Adopted { view: LogIndex, wait_until: Instant, awaited: Option<ReplicaId> },
    /// Its epoch is active. It commits, and reads, when its first entry is committed.
    Serving { view: LogIndex },
}

impl Replication {
    pub(super) fn new(status: Status, has_wal: bool) -> Self {
        Self {
            peers: Vec::new(),
            status,
            change: None,
            waits_since: None,
            quorum_check: QuorumCheck::Passed,
            own_fault: None,
            synced: Synced::initial(has_wal),
            commit_max: backup::UNLIMITED,
            is_closing: false,
            is_refused: false,
            wants_lease: false,
            dispute: Dispute::None,
            notice_due: None,
            renewal: PlannedRenewal::None,
            demand: LeaseDemand::default(),
            backlog: Backlog::default(),
            spread: Spread::default(),
            learners: Vec::new(),
            ask_at: None,
            renew_from: Instant(0),
            outgoing_epoch: None,
            awaited_grants: Vec::new(),
            backup: ForBackup::default(),
        }
    }

    pub(in crate::group) fn on_peer_lost(&mut self, node: NodeId, incarnation: Incarnation) {
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.node == node) else { return };
        if peer.present == Some(incarnation) {
            peer.on_lost();
        }
    }

    /// Resends what backpressure may have dropped. Acknowledgements reveal lost entries, but not a lost commit index.
    pub(in crate::group) fn on_peer_ready(&mut self, settings: &Settings, node: NodeId) {
        // At a distance, not every response repeats a probe that found the connection busy.
        self.wants_lease |= settings.has_distant_peer() && self.quorum_check != QuorumCheck::Passed;
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.node == node) {
            (peer.sent_commit, peer.sent_coherent) = (LogIndex(0), LogIndex(0));
            peer.resend_renewals();
        }
    }

    /// Returns since when the leader has been waiting continuously.
    pub(in crate::group) fn waits_since(&self) -> Option<Instant> {
        self.waits_since
    }

    /// Returns why it serves nothing, although it leads.
    pub(in crate::group) fn stuck(&self) -> Option<Stuck> {
        matches!(self.dispute, Dispute::Undecided).then_some(Stuck::Undecided)
    }

    /// Whether its epoch is active, and it has committed its first entry of that epoch or of the one that it was serving in.
    pub(in crate::group) fn is_serving(&self, commit: LogIndex) -> bool {
        matches!(self.status, Status::Serving { view } if commit >= view || self.outgoing_epoch.is_some())
    }

    /// Returns the epoch in which it serves, if it does.
    pub(in crate::group) fn served_epoch(&self, config: &GroupConfig, commit: LogIndex) -> Option<Epoch> {
        self.is_serving(commit).then(|| self.outgoing_epoch.unwrap_or(config.epoch))
    }

    /// Records that the first entry of the active epoch is applied.
    pub(in crate::group) fn on_view_applied(&mut self) {
        self.outgoing_epoch = None;
    }

    /// Whether it has appended the last entry of the group.
    pub(in crate::group) fn is_closed(&self) -> bool {
        self.is_closing && self.change.as_ref().is_some_and(|change| !change.is_superseded())
    }

    /// Records whether the group drains for a cutover or a handover.
    pub(in crate::group) fn set_closing(&mut self, is_closing: bool) {
        self.is_closing = is_closing;
    }

    /// Has every peer get an append at the end of the turn, which renews the read lease.
    #[inline]
    pub(in crate::group) fn request_lease(&mut self) {
        self.wants_lease = true;
    }

    /// Returns the peers that have yet to be sent this coherent index, and records that they are.
    pub(in crate::group) fn take_uninformed(&mut self, coherent: LogIndex) -> impl Iterator<Item = ReplicaId> {
        self.peers
            .iter_mut()
            .filter(move |peer| peer.sent_coherent < coherent)
            .filter_map(move |peer| peer.replica().inspect(|_| peer.sent_coherent = coherent))
    }

    /// Begins the sends of a turn. Returns whether they renew the read lease.
    #[inline]
    pub(super) fn begin_sending(&mut self) -> bool {
        self.renewal.arm();
        core::mem::take(&mut self.wants_lease)
    }

    /// Plans the commit notice that a peer needs with this urgency, or cancels it if none does.
    #[inline]
    pub(super) fn schedule_notice(&mut self, net: &mut impl Network, now: Instant, urgency: Option<Urgency>) {
        let due = self.notice_due;
        self.notice_due = urgency.map(|urgency| due.unwrap_or_else(|| net.notices_mut().schedule(now, urgency)));
    }

    /// Records whether anything waits for the peers at the end of a turn.
    #[inline]
    pub(super) fn record_waiting(&mut self, now: Instant, is_waiting: bool) {
        self.waits_since = self.waits_since.or(Some(now)).filter(|_| is_waiting);
    }

    #[inline(always)]
    pub(in crate::group) fn peers(&self) -> &[Peer] {
        &self.peers
    }

    #[inline(always)]
    pub(in crate::group) fn status(&self) -> &Status {
        &self.status
    }

    #[inline(always)]
    pub(in crate::group) fn change(&self) -> Option<&LiveChange> {
        self.change.as_deref()
    }

    #[inline(always)]
    pub(in crate::group) fn synced(&self) -> Option<Synced> {
        self.synced
    }

    #[inline(always)]
    pub(in crate::group) fn is_closing(&self) -> bool {
        self.is_closing
    }

    /// Returns the epoch of what it appends and sends: that of the change under way, if there is one.
    #[inline(always)]
    pub(in crate::group) fn epoch(&self, config: &GroupConfig) -> Epoch {
        self.change.as_ref().map_or(config.epoch, |change| change.config.epoch)
    }

    /// Whether it has taken over, and its epoch is not active yet or it has inherited entries to apply.
    #[inline(always)]
    pub(in crate::group) fn is_taking_over(&self, applied: LogIndex) -> bool {
        matches!(self.status, Status::Adopted { .. }) || self.is_applying_inherited(applied)
    }

    /// Whether its epoch is active, and its state still lacks entries of earlier leaders.
    #[inline(always)]
    fn is_applying_inherited(&self, applied: LogIndex) -> bool {
        matches!(self.status, Status::Serving { view } if applied.next() < view && self.outgoing_epoch.is_none())
    }

    /// Whether the end of this turn renews the read lease.
    #[inline(always)]
    pub(in crate::group) fn wants_lease(&self) -> bool {
        self.wants_lease
    }

    /// Whether a renewal is planned, and its alarm is not set yet.
    #[inline(always)]
    pub(in crate::group) fn has_unarmed_renewal(&self) -> bool {
        self.renewal.is_wanted()
    }

    /// Whether a peer has not been told yet how far the log is committed.
    #[inline(always)]
    pub(in crate::group) fn owes_notice(&self) -> bool {
        self.notice_due.is_some()
    }

    /// See [`Group::next_alarm`](crate::group::Group::next_alarm).
    #[inline(always)]
    pub(super) fn next_alarm(
        &self,
        config: &GroupConfig,
        replica: &Replica,
        settings: &Settings,
        set: Option<Instant>,
    ) -> Option<Instant> {
        earliest([
            earliest(self.peers.iter().map(|peer| earlier(peer.answers_by(settings.probe_after), peer.paused_until()))),
            self.ask_at,
            self.next_quorum_check(config, replica, settings, set),
            self.spread.next_alarm(),
            self.notice_due,
            self.renewal.due(),
        ])
    }
}

/// A leader's [`Replication`], borrowed together with the replica that it copies.
pub(in crate::group) struct Replicator<'a> {
    pub(super) own: &'a mut Replication,
    pub(super) config: &'a GroupConfig,
    pub(super) replica: &'a mut Replica,
    pub(super) snapshot_count: &'a mut u64,
    /// With `coherence`, it tells what the read lease has to cover.
    pub(super) readers: &'a Readers,
    pub(super) coherence: &'a Coherence,
}

impl Replicator<'_> {
    #[inline]
    fn epoch(&self) -> Epoch {
        self.own.epoch(self.config)
    }

    #[inline]
    fn wanted_lease(&self, net: &impl Network, now: Instant) -> LeaseLength {
        self.own.wanted_lease(net, self.coherence.lease_use(self.readers), now)
    }

    /// Repeats the requests to the core, the commit notices and the probes that are due.
    pub(super) fn retry_due(&mut self, net: &mut impl Network, now: Instant) {
        if self.own.ask_at.take_if(|at| *at <= now).is_some() {
            self.ask_core(net, now);
        }
        if self.own.notice_due.is_some_and(|due| due <= now) {
            // The end of the turn sends the notice.
            self.own.notice_due = None;
            if net.fanout().is_enabled() {
                self.own.backlog.request_notice();
            } else {
                self.own.wants_lease = true;
            }
        }
        let last = self.replica.log.last();
        for peer in &mut self.own.peers {
            peer.resume_if_due(now);
            if peer.answers_by(net.settings().probe_after).is_some_and(|due| due <= now) {
                let is_queued = net.settings().has_distant_peer()
                    && matches!(peer.progress, Progress::Replicate { .. })
                    && net.links().is_behind(peer.node, peer.heard, now);
                if is_queued {
                    // Its node still answers earlier messages. Sending the window again would lengthen that queue.
                    peer.heard = now;
                    continue;
                }
                // An answered prefix stays answered; a snapshot under way is given up and begun again if need be.
                let next = if peer.matched > LogIndex(0) { peer.matched.next() } else { last.next() };
                peer.begin_probe(next, now);
            }
        }
    }
}

/// What replication may use of its CPU. Unlike a struct of so many borrows, a trait costs nothing to pass.
pub(in crate::group) trait Network {
    fn settings(&self) -> &Settings;
    fn me(&self) -> ReplicaId;
    /// Whether an echo waits for the write-ahead log.
    fn is_sync(&self) -> bool;
    /// Returns the memory of the logs.
    fn pool(&self) -> &Pool;
    /// Returns the connected incarnation of `node`.
    fn connected(&self, node: NodeId) -> Option<Incarnation>;
    /// Whether the connection to `node` takes no more bytes at the moment.
    fn is_busy(&self, node: NodeId) -> bool;
    fn outputs(&mut self) -> &mut OutputQueue;
    fn scheduler(&mut self) -> &mut Scheduler;
    fn links(&self) -> &Links;
    fn links_mut(&mut self) -> &mut Links;
    fn fanout(&self) -> &Fanout;
    fn fanout_mut(&mut self) -> &mut Fanout;
    fn notices(&self) -> &Notices;
    fn notices_mut(&mut self) -> &mut Notices;
    fn pace(&self) -> &Pace;
    fn pace_mut(&mut self) -> &mut Pace;
    /// Returns when the next chunk of a group may leave. The group has a turn then.
    fn schedule_chunk(&mut self, group: GroupId, bytes: usize, now: Instant) -> Instant;
}
