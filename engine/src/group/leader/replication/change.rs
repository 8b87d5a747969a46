//! The leader's requests to the consistent core: activation, live membership changes, and the promotion of learners
//! that have caught up.
//!
//! ```text
//!           VIEW(f) appended            W' of f hold it           the core's decision
//!  serving ────────────────▶ Proposed ─────────────────▶ Asked ─┬─▶ serving f
//!     e                          ▲                              └─▶ Superseded: reads go on at e, nothing commits
//!                                └───────────────────────────────────────┘ another change
//! ```
//!
//! # Time and units
//! The leader's monotonic clock. Requests to the core are retried after [`Config::ask_again`].
//!
//! # Source
//! `docs/replication.md`, "Membership changes".
//!
//! [`Config::ask_again`]: crate::config::Config::ask_again

use super::{Network, Replication, Replicator, Status};
use crate::base::ids::{EntryId, LogIndex, NodeId, ReplicaId};
use crate::base::planted::{self, rule};
use crate::base::time::Instant;
use crate::config::GroupConfig;
use crate::control::record::{Ask, ConfigUpdate};
use crate::group::replication::progress::{Peer, Progress};
use crate::group::waiting::RETRY_AFTER;
use crate::protocol::message::Sealed;
use crate::protocol::quorum::nth_largest;

/// A configuration change that keeps the same leader.
#[derive(Debug, Hash)]
pub(in crate::group) struct LiveChange {
    /// The proposed configuration.
    pub(in crate::group) config: GroupConfig,
    /// The first entry of its epoch.
    view: LogIndex,
    /// The first entry that was not born in the active epoch: that of this change, or of one that was given up before it.
    pub(in crate::group) first_view: LogIndex,
    state: ChangeState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ChangeState {
    /// The new members are given the log.
    Proposed,
    /// Enough of them hold it, and the core was asked to activate the change; whether it did is not known.
    Asked,
    /// The core has given it up. What was appended since it began cannot be committed by it.
    Superseded,
}

impl LiveChange {
    /// Whether the change may be active already, for all that is known here.
    pub(in crate::group) fn is_asked(&self) -> bool {
        self.state == ChangeState::Asked
    }

    /// Whether the core has given it up.
    pub(in crate::group) fn is_superseded(&self) -> bool {
        self.state == ChangeState::Superseded
    }
}

impl Replication {
    /// Whether the core has yet to activate this leader's epoch, or a change.
    #[inline]
    pub(in crate::group) fn awaits_activation(&self) -> bool {
        !matches!(self.status, Status::Serving { .. }) || self.change.is_some()
    }

    /// Records that the core has activated the epoch that begins at `view`.
    pub(in crate::group) fn activate(&mut self, view: LogIndex) {
        (self.status, self.ask_at) = (Status::Serving { view }, None);
        self.awaited_grants = Vec::new();
    }

    /// Records when the leases end that the sealed members have reported.
    pub(in crate::group) fn await_grants(&mut self, now: Instant, ends: impl Iterator<Item = (ReplicaId, Instant)>) {
        self.awaited_grants = ends.filter(|(_, until)| now < *until).collect();
    }

    /// Proposes a configuration whose first entry will be at `view`. Returns the change that it replaces.
    pub(in crate::group) fn propose(&mut self, config: &GroupConfig, view: LogIndex) -> Option<Box<LiveChange>> {
        let first_view = self.change.as_ref().map_or(view, |before| before.first_view);
        let change = LiveChange { config: config.clone(), view, first_view, state: ChangeState::Proposed };
        self.change.replace(Box::new(change))
    }

    /// Undoes [`Replication::propose`].
    pub(in crate::group) fn withdraw(&mut self, before: Option<Box<LiveChange>>) {
        self.change = before;
    }

    /// Switches to the change that the core has activated. Returns its configuration and its first entry.
    ///
    /// A leader that serves in `before` goes on doing so: no other has led in between, so its state lacks no acknowledged write.
    pub(in crate::group) fn enter_change(
        &mut self,
        before: &GroupConfig,
        commit: LogIndex,
    ) -> Option<(GroupConfig, LogIndex)> {
        let LiveChange { config, view, .. } = *self.change.take()?;
        self.outgoing_epoch = self.served_epoch(before, commit);
        self.activate(view);
        self.peers.iter_mut().for_each(Peer::enter_next);
        Some((config, view))
    }

    /// Keeps one peer for every other member, proposed member and learner, connected or not.
    fn retain_peers(
        &mut self,
        config: &GroupConfig,
        learners: &[ReplicaId],
        net: &impl Network,
        last: LogIndex,
        now: Instant,
    ) {
        self.learners = learners.to_vec();
        let change = self.change.as_ref().map(|change| &change.config);
        let members = config.members.iter().chain(change.iter().flat_map(|config| &config.members));
        let nodes = members.map(|member| member.node).chain(learners.iter().map(|learner| learner.node));
        let mut wanted: Vec<NodeId> = nodes.filter(|node| *node != net.me().node).collect();
        wanted.sort();
        wanted.dedup();
        self.peers.retain(|peer| wanted.contains(&peer.node));
        // The peers of a thousand groups then take half as many pages of memory.
        self.peers.reserve_exact(wanted.len() - self.peers.len());
        for node in wanted {
            if self.peers.iter().all(|peer| peer.node != node) {
                let mut peer = Peer::new(node);
                if let Some(incarnation) = net.connected(node) {
                    peer.on_connected(incarnation, last, now);
                }
                self.peers.push(peer);
            }
        }
        for peer in &mut self.peers {
            peer.is_member = config.has_node(peer.node);
        }
    }
}

impl Replicator<'_> {
    /// Begins to replicate the adopted log. No peer holds `view` yet, so a probe asks for the entry before it.
    pub(in crate::group) fn begin_replication(
        &mut self,
        net: &impl Network,
        now: Instant,
        view: LogIndex,
        tails: impl Iterator<Item = (ReplicaId, EntryId)>,
    ) {
        for peer in self.own.peers.iter_mut().filter(|peer| peer.present.is_some()) {
            peer.begin_probe(view, now);
        }
        for (member, tail) in tails {
            self.skip_probe(net, member, tail);
        }
    }

    /// Sends a sealed member the entries after its `tail` at once, if that is in the adopted log. Only its acknowledgement counts.
    fn skip_probe(&mut self, net: &impl Network, member: ReplicaId, tail: EntryId) {
        let Status::Adopted { view, .. } = self.own.status else { return };
        let Some(peer) = self.own.peers.iter_mut().find(|peer| peer.replica() == Some(member)) else { return };
        let is_prefix = tail.index < view && self.replica.log.epoch_at(net.pool(), tail.index) == Some(tail.epoch);
        if is_prefix && peer.is_voter_present() && matches!(peer.progress, Progress::Probe { .. }) {
            peer.progress = Progress::Replicate { next: tail.index.next() };
        }
    }

    /// Handles a promise that arrives after the log was adopted. If it is the previous leader's, that has stopped serving reads, so
    /// its own lease no longer matters.
    pub(in crate::group) fn handle_late_promise(
        &mut self,
        net: &mut impl Network,
        now: Instant,
        from: ReplicaId,
        sealed: Sealed<'_>,
    ) {
        self.skip_probe(net, from, sealed.tail);
        let Status::Adopted { wait_until, awaited, .. } = &mut self.own.status else { return };
        if awaited.take_if(|leader| *leader == from).is_some() {
            *wait_until = (*wait_until).min(now.saturating_add(sealed.grant_left));
            self.own.ask_at = None;
            self.ask_core(net, now);
        } else if sealed.grant_left.is_zero() {
            self.end_grants_of(net, now, from);
        }
    }

    /// Stops waiting for the leases that a sealed member has reported, because none of them is in use any more.
    pub(in crate::group) fn end_grants_of(&mut self, net: &mut impl Network, now: Instant, member: ReplicaId) {
        let Replication { status, awaited_grants, .. } = &mut *self.own;
        // Otherwise the wait is for the previous leader's own report, or for members that are lost.
        let Status::Adopted { wait_until, awaited: Some(_), .. } = status else { return };
        awaited_grants.retain(|(granter, _)| *granter != member);
        let until = awaited_grants.iter().map(|(_, until)| *until).fold(now, Instant::max);
        if until < *wait_until {
            *wait_until = until;
            self.own.ask_at = None;
            self.ask_core(net, now);
        }
    }

    /// Begins to replicate a proposed change, whose first entry is the last of the log.
    pub(in crate::group) fn on_proposed(&mut self, net: &mut impl Network, now: Instant, update: &ConfigUpdate) {
        self.own.is_refused = false;
        // Earlier acknowledgements do not count for the change: another leader may have truncated those entries since.
        let last = self.replica.log.last();
        for peer in &mut self.own.peers {
            peer.begin_next(None);
            peer.forget_matched(last);
        }
        self.set_peers(net, now, update);
        // Its own copy may be all that is needed.
        self.own.ask_at = None;
        self.ask_core(net, now);
    }

    /// The core has given up the change under way.
    pub(in crate::group) fn leave_change(&mut self, net: &mut impl Network, now: Instant) {
        if let Some(change) = &mut self.own.change
            && change.state != ChangeState::Superseded
        {
            change.state = ChangeState::Superseded;
            self.own.ask_at = None;
            self.ask_core(net, now);
        }
    }

    /// Updates the peers and their voting incarnations from the active and proposed configurations.
    pub(in crate::group) fn set_peers(&mut self, net: &mut impl Network, now: Instant, update: &ConfigUpdate) {
        let last = self.replica.log.last();
        self.own.retain_peers(self.config, &update.learners, net, last, now);
        for peer in &mut self.own.peers {
            match self.config.incarnation_of(peer.node) {
                Some(incarnation) => peer.count(incarnation),
                None => peer.count_none(),
            }
            let next = self.own.change.as_ref().and_then(|change| change.config.incarnation_of(peer.node));
            if next != peer.next_voter {
                peer.begin_next(next);
            }
        }
        self.judge_again(net);
    }

    /// Sends the leader's outstanding requests to the core, at most once per retry interval. To send a new request at
    /// once, clear `ask_at` first.
    pub(in crate::group) fn ask_core(&mut self, net: &mut impl Network, now: Instant) {
        if self.own.ask_at.is_some_and(|at| at > now) {
            return;
        }
        let mut is_asking = self.ask_to_activate(net, now);
        if let Status::Serving { .. } = self.own.status {
            let (group, epoch) = (self.config.group, self.config.epoch);
            let is_superseded = self.own.change.as_ref().is_some_and(|change| change.state == ChangeState::Superseded);
            if is_superseded || self.own.is_refused {
                net.outputs().ask(group, Ask::Renew { epoch });
                is_asking = true;
            }
            if self.own.change.is_none() {
                is_asking |= self.ask_to_promote(net);
            }
        }
        if is_asking {
            self.own.ask_at = Some(now.saturating_add(net.settings().ask_again));
        }
    }

    fn ask_to_activate(&mut self, net: &mut impl Network, now: Instant) -> bool {
        let group = self.config.group;
        if let Status::Adopted { view, wait_until, .. } = self.own.status {
            if (self.own.held(self.replica, self.config.write_quorum) < view
                && !planted::is(planted::common::ACTIVATED_EARLY))
                || !self.may_activate_with_renewals()
            {
                return self.report_snapshot(net);
            }
            if now < wait_until && !planted::is(rule::WAIT_BEFORE_ACTIVE) {
                self.own.ask_at = Some(wait_until);
                return false;
            }
            net.outputs().ask(group, Ask::Activate { epoch: self.config.epoch });
            return true;
        }
        let (own, knows_renewals) = (self.replica.log.last(), self.may_activate_with_renewals());
        let own_lease = self.own.reader_lease_end(self.config, net.settings(), now);
        if self.own.change.is_some() && self.readers.until() > own_lease {
            // A successor waits for what the new members have granted, and has not heard of readers.
            self.own.wants_lease = true;
            self.own.ask_at = Some(now.saturating_add(RETRY_AFTER));
            return false;
        }
        let synced = self.own.synced.unwrap_or_default();
        let Some(change) = &mut self.own.change else { return false };
        let members = self.own.peers.iter().filter(|peer| peer.next_voter.is_some());
        // Every member of a successor must be able to seed it.
        let needs_all = self.own.is_closing && !planted::is(planted::moves::CUTOVER_BY_QUORUM);
        let quorum = if needs_all { change.config.members.len() } else { change.config.write_quorum };
        let held = nth_largest(members.map(|peer| peer.next_voted.0).chain([own.0]), quorum);
        let holds_view =
            LogIndex(held).min(synced.last) >= change.view || planted::is(planted::common::ACTIVATED_EARLY);
        if change.state == ChangeState::Superseded || !holds_view || !knows_renewals {
            return false;
        }
        change.state = ChangeState::Asked;
        net.outputs().ask(group, Ask::Activate { epoch: change.config.epoch });
        true
    }

    /// Tells the core that the takeover waits for a snapshot transfer, so that it is not superseded for being slow. Returns whether
    /// a transfer is in progress.
    fn report_snapshot(&self, net: &mut impl Network) -> bool {
        let mut is_sending = false;
        for peer in self.own.peers.iter().filter(|peer| peer.is_voter_present()) {
            let (Progress::Snapshot(send), Some(learner)) = (&peer.progress, peer.replica()) else { continue };
            is_sending = true;
            // With nothing matched, a transfer begins only on the peer's answer, and ends when the peer falls silent.
            if send.acked > 0 || peer.matched == LogIndex(0) {
                net.outputs().ask(self.config.group, Ask::Promote { epoch: self.config.epoch, learner });
                break;
            }
        }
        is_sending
    }

    /// Requests the promotion of learners that are within one window of the log's end.
    fn ask_to_promote(&mut self, net: &mut impl Network) -> bool {
        let (group, epoch) = (self.config.group, self.config.epoch);
        let mut is_asking = false;
        for peer in &self.own.peers {
            let Progress::Replicate { .. } = peer.progress else { continue };
            let is_learner = |replica: &ReplicaId| self.own.learners.contains(replica);
            // Never promote a learner that has diverged or may have copied a corrupt state.
            let is_right = !peer.compared.is_wrong && self.own.stuck().is_none();
            let Some(learner) = peer.replica().filter(|replica| is_learner(replica) && is_right) else { continue };
            let behind = self.replica.log.bytes_after(net.pool(), peer.matched);
            if behind <= net.settings().window_bytes {
                net.outputs().ask(group, Ask::Promote { epoch, learner });
                is_asking = true;
            }
        }
        is_asking
    }
}
