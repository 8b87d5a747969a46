//! Plans failovers and membership changes on the leader of the core.
//!
//! Each group's next change follows from the core's state, the failure detector and the replicas' requests:
//!
//! | Pending change | Active leader healthy | Action |
//! |---|---|---|
//! | none | yes | Hand over to a member that more nodes reach, if a link is cut; promote a learner, demote a member or renew the epoch on request; hand over to the preferred leader; remove leaving members once their replacements have joined, moving the leadership first; then apply the configured W |
//! | none | no | A healthy member takes over |
//! | on time, with a healthy leader | | Wait |
//! | late, or its leader is suspected | yes | The active leader continues in a new epoch, unless its link is cut |
//! | late, or its leader is suspected | no | Another member takes over |
//! | an accepted loss | | Wait: only an operator can accept further loss |
//! | none, after a restore of the core | | Wait for an operator: leader and members are uncertain |
//!
//! The member that the most nodes reach takes over; of those one with a near quorum, and then the one that leads the fewest groups.
//! One that reports being unable to lead, such as a diverged replica ([`Engine::unled`](crate::engine::Engine::unled)), is a last resort.
//! A leader that lacks only a quorum stays healthy until its report is confirmed.
//!
//! The new members are the healthy active ones, since they hold the log. Other assigned nodes catch up as learners, and
//! become members immediately only if the write quorum needs them. If even that is not enough, membership stays
//! unchanged and writes wait for nodes to return.
//!
//! # Time and units
//! The core node's monotonic clock. A change is late once `timeout` has passed since this planner first saw it. That
//! timeout doubles for each earlier late change from the same active configuration, and is suspended while the change's
//! leader reports sending a snapshot. A change is never superseded by an identical one, which would only restart it,
//! unless its candidate asks for that.
//! After a slow change, reports of no quorum are ignored for another `timeout`; between distant nodes, after any change for two
//! round trips. There, and while a link is cut, a member whose takeover was late is not handed the group again for a time that doubles.
//! The core's back-off lengthens the patience, and a new leader of the core inherits its doublings.
//!
//! # Bounds
//! A `window` bounds the changes in flight. Groups without a healthy leader go first, and of those the ones that changed longest ago.
//! A change gives up its slot after the undoubled patience, so that groups which cannot recover do not block those which can.

mod backoffs;
mod links;
mod reports;
mod window;

use core::time::Duration;
use std::collections::BTreeMap;

use self::backoffs::{Backoffs, Failure};
use self::links::Handicap;
use self::reports::{Evidence, QuorumReports};
use self::window::Window;
use crate::base::ids::{Epoch, GroupId, NodeId, ReplicaId};
use crate::base::planted;
use crate::base::time::Instant;
use crate::config::{GroupConfig, MEMBERS_MAX, Member};
use crate::control::policy::detector::Detector;
use crate::control::policy::network::{Network, Reach};
use crate::control::state::{Planned, State};
use crate::control::types::record::{Ask, Change, ChangeKind, Record};
use crate::protocol::quorum::seal_quorum;
use crate::protocol::topology::Topology;
use crate::util::flat::FlatMap;
use crate::util::id_map::IdMap;

pub use crate::control::types::refusal::NotLost;

/// Decides the next configuration change of each group.
#[derive(Debug)]
pub struct Planner {
    /// How long a change may take before it is superseded. Longer than two read leases: the leases of a leader that was never
    /// active are waited for by the next one.
    timeout: Duration,
    /// The change of each group that is pending, or was the last time.
    seen: IdMap<GroupId, Seen>,
    /// What was asked last for each group, and by whom.
    asked: IdMap<GroupId, (ReplicaId, Ask)>,
    backoffs: Backoffs,
    /// Until when no member of a group is removed, after a takeover.
    lingers_until: FlatMap<GroupId, Instant>,
    /// When it last saw the cluster without groups.
    unformed_at: Option<Instant>,
    network: Network,
    reports: QuorumReports,
}

/// How long a former leader stays a member. It answers its last writes when it applies them, and nodes that hear of the takeover
/// and of its removal together take it for failed.
const LINGER: Duration = Duration::from_millis(100);

/// A change as this planner has seen it.
#[derive(Clone, Copy, Debug)]
struct Seen {
    /// The configuration it starts from.
    active: Epoch,
    epoch: Epoch,
    /// When it was first and last seen pending.
    first_at: Instant,
    last_at: Instant,
    /// When it last made progress.
    at: Instant,
    is_late: bool,
    /// Whether its leader has reported no quorum ever since it was a pending takeover.
    lacks_quorum: bool,
    /// How many before it started from there, and were late.
    late_count: u32,
}

impl Seen {
    fn new(record: &Record, epoch: Epoch, now: Instant, late_count: u32) -> Self {
        let active = record.active().epoch;
        Self { active, epoch, first_at: now, last_at: now, at: now, is_late: false, lacks_quorum: false, late_count }
    }
}

/// A change that needs a slot in the window.
struct Wanted {
    planned: Planned,
    has_leader: bool,
    /// The request behind a membership change. It is kept until the change is decided, so that the next plan wants it too.
    asked: Option<(ReplicaId, Ask)>,
}

/// How many doublings a new leader of the core inherits at most. It cannot tell late changes from those whose leader failed.
const INHERITED_DOUBLINGS_MAX: u32 = 4;

/// The maximum number of times that the timeout doubles.
///
/// A new leader may first have to send a snapshot, which can take minutes. If it were always replaced sooner, no
/// takeover would finish.
const DOUBLINGS_MAX: u32 = 12;

impl Planner {
    /// Creates a planner that has seen nothing.
    #[must_use]
    pub fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            seen: IdMap::new(),
            asked: IdMap::new(),
            backoffs: Backoffs::default(),
            lingers_until: FlatMap::new(),
            unformed_at: None,
            network: Network::default(),
            reports: QuorumReports::default(),
        }
    }

    /// Continues the back-off of earlier leaders of the core: each epoch between the active and the pending one was a failed attempt.
    pub(crate) fn inherit(&mut self, state: Option<&State>, now: Instant) {
        let Some(state) = state.filter(|state| state.is_formed()) else {
            self.unformed_at = Some(now);
            return;
        };
        self.network.hold(state.cuts(), now);
        for record in state.groups().filter(|_| !planted::is(planted::UNDAMPED_RECOVERY)) {
            let Some(Change { config, .. }) = record.pending() else { continue };
            let failed_count = u32::try_from(config.epoch.0 - record.active().epoch.0 - 1).unwrap_or(u32::MAX);
            self.seen
                .insert(config.group, Seen::new(record, config.epoch, now, failed_count.min(INHERITED_DOUBLINGS_MAX)));
        }
    }

    /// Takes what the nodes have measured of the network. To be called with each new topology, and on a new planner.
    pub fn set_topology(&mut self, topology: &Topology, now: Instant) {
        self.network.record(topology, now);
    }

    pub(in crate::control) fn reach(&self, state: &State, now: Instant) -> Reach {
        self.network.reach(state, now)
    }

    /// Iterates over the nodes that are not handed a group for now, because they have failed to take it over.
    pub(in crate::control) fn backed_off(&self, now: Instant) -> impl Iterator<Item = (NodeId, GroupId)> {
        self.backoffs.running(now)
    }

    /// Records that the change to `epoch` waits only for the core to activate it, so that it is not late.
    pub(crate) fn record_ready(&mut self, group: GroupId, epoch: Epoch, now: Instant) {
        if let Some(seen) = self.seen.get_mut(&group).filter(|seen| seen.epoch == epoch) {
            seen.at = now;
        }
    }

    /// Records a replica's request for the next plan. Activations are handled elsewhere.
    pub fn note(&mut self, from: ReplicaId, group: GroupId, ask: Ask) {
        // A demotion that is refused again and again must not displace the leader's requests.
        if !ask.is_demotion(from) || !self.asked.contains_key(&group) {
            self.asked.insert(group, (from, ask));
        }
    }

    pub(in crate::control) fn has_requests(&self) -> bool {
        !self.asked.is_empty()
    }

    /// Whether every group is as it should be, so that the passing of time alone leads to no change.
    pub(in crate::control) fn is_settled(&self, state: &State, detector: &Detector) -> bool {
        let (write_quorum, off) = (state.quorum_config().write_quorum(), BTreeMap::new());
        let is_settled = |record: &Record| {
            let active = record.active();
            record.pending().is_none()
                && active.write_quorum == write_quorum
                && state.preferred_leader(active.group).is_none()
                && active.members.iter().all(|member| state.nodes_of(active.group).contains(&member.node))
                && active.leader_replica().is_some_and(|leader| !detector.is_unable(leader, active.group, &off))
        };
        state.is_formed() && state.off().is_empty() && !self.network.has_cuts() && state.groups().all(is_settled)
    }

    /// Returns what shall change, by what is known now.
    ///
    /// Cost: O(groups × members).
    pub fn plan(&mut self, state: &State, detector: &Detector, now: Instant) -> Vec<Planned> {
        self.plan_except(state, detector, now, |_| false)
    }

    /// As [`Planner::plan`], without the changes that are proposed but undecided. They count as in flight.
    pub(crate) fn plan_except(
        &mut self,
        state: &State,
        detector: &Detector,
        now: Instant,
        is_proposed: impl Fn(&Planned) -> bool,
    ) -> Vec<Planned> {
        if !state.is_formed() {
            self.unformed_at = Some(now);
        }
        self.backoffs.prune(state);
        let mut wanted = self.wanted(state, detector, now);
        let mut window = Window::new(state.groups().len());
        let timeout = self.timeout(detector);
        for Change { config, kind } in state.groups().filter_map(Record::pending) {
            let is_recent = self.seen.get(&config.group).is_some_and(|seen| now.since(seen.first_at) <= timeout);
            if is_recent && wanted.binary_search_by_key(&config.group, |it| it.planned.group).is_err() {
                window.try_take(*kind);
            }
        }
        let changed_at = |group| self.seen.get(&group).map(|seen| seen.first_at);
        wanted.sort_by_cached_key(|it| (!is_proposed(&it.planned), it.has_leader, changed_at(it.planned.group)));
        let mut plan = Vec::new();
        for Wanted { planned, asked, .. } in wanted {
            let is_new = !is_proposed(&planned);
            let has_slot = window.try_take(planned.kind);
            if let Some(asked) = asked {
                self.asked.insert(planned.group, asked);
            }
            plan.extend((has_slot && is_new).then_some(planned));
        }
        plan.sort_by_key(|planned| planned.group);
        plan
    }

    /// Returns the changes that groups need, by ascending group.
    fn wanted(&mut self, state: &State, detector: &Detector, now: Instant) -> Vec<Wanted> {
        let well: Vec<ReplicaId> = state.incarnations().filter(|it| !detector.is_suspected(*it, now)).collect();
        let is_well = |replica: ReplicaId| well.contains(&replica);
        let (off, reach) = (detector.clocks_off(now), &self.reach(state, now));
        let report_delay = reach.longest_round_trip().saturating_mul(2);
        let is_heard = &|node: NodeId| detector.is_heard(node, now);
        // A node behind a cut is not heard here, but it is up.
        let is_expected = &|replica: ReplicaId| {
            state.is_current(replica) && (detector.is_expected(replica, now) || reach.is_avoided(replica.node))
        };
        let evidence = Evidence { state, detector, well: &well, timeout: self.timeout(detector), now };
        let (mut load, mut plan) = (Load::of(state), Vec::new());
        for record in state.groups() {
            let group = record.active().group;
            let asked = self.asked.remove(&group);
            if let Some((from, Ask::HandOver { .. })) = asked {
                self.backoffs.record(group, from.node, Failure::Behind, now);
            }
            if record.is_uncertain() && record.pending().is_none() {
                continue;
            }
            let lingers = self.lingers(record, now);
            self.record_quorum_report(record, detector);
            let is_settling = self.is_settling(record, detector, report_delay, now);
            let excused = self.reports.review(&evidence, record.active());
            let is_unable = |it: ReplicaId| {
                off.contains_key(&it) || (!is_settling && excused != Some(it) && detector.is_unable(it, group, &off))
            };
            let view = View { state, record, reach, is_well: &is_well, is_unable: &is_unable, is_expected, is_heard };
            if let Some(seen) = self.seen.get_mut(&group).filter(|_| view.is_copying(asked)) {
                seen.at = now;
            }
            let is_stuck = record.pending().is_some_and(|change| {
                self.is_late(record, change.config.epoch, detector, now) || view.is_doomed(change)
            });
            if is_stuck && !reach.is_uniform() {
                self.note_failed_takeover(record, now);
            }
            let is_behind = |node: NodeId| self.backoffs.is_running(group, node, now);
            let leader = record.active().leader_replica();
            let has_healthy_leader = leader.is_some_and(|leader| is_well(leader) && !is_unable(leader));
            let has_quorum = |replica: ReplicaId| !detector.is_unable(replica, group, &BTreeMap::new());
            let leads_by_bad_clock =
                !has_healthy_leader && leader.is_some_and(|leader| is_well(leader) && has_quorum(leader));
            // If clocks disagree and none is known to be right, no other node would be better, so the leader stays.
            let successor = (leads_by_bad_clock && record.pending().is_none())
                .then(|| view.take_over(|node| node != record.active().leader && view.is_able(node), &load))
                .flatten();
            let planned = view.hand_over(asked, &load).or_else(|| match record.pending() {
                None if successor.is_some() => successor,
                Some(Change { kind: ChangeKind::Loss | ChangeKind::Salvage, .. }) => None,
                Some(_) if !is_stuck => None,
                Some(_) if has_healthy_leader => {
                    view.avoid_cut(&load, is_behind).or_else(|| view.change_live(view.members(record.active().leader)))
                }
                None if has_healthy_leader || leads_by_bad_clock => view
                    .avoid_cut(&load, is_behind)
                    .or_else(|| asked.and_then(|(from, ask)| view.answer(from, ask)))
                    .or_else(|| view.relocate(&load, is_behind))
                    .filter(|planned| !lingers || !view.removes_healthy_member(planned))
                    .or_else(|| view.change_write_quorum()),
                Some(_) | None => view.fail_over(&load),
            });
            if let Some(planned) = planned.filter(|planned| !view.is_pending(planned) || view.is_abandoned(asked)) {
                load.add(planned.leader);
                let asked = asked.filter(|(_, ask)| view.may_keep(*ask));
                plan.push(Wanted { planned, has_leader: has_healthy_leader, asked });
            }
        }
        plan
    }

    /// Plans the recovery of a lost group, for an operator who declares its unhealthy members dead. The survivors
    /// continue. If they are fewer than the write quorum, other assigned nodes join with whatever data they have.
    ///
    /// # Errors
    /// There is no such group, it is not lost, or too few nodes are well to hold a write.
    pub fn accept_loss(state: &State, detector: &Detector, group: GroupId, now: Instant) -> Result<Planned, NotLost> {
        let record = state.group(group).ok_or(NotLost::Unknown { group })?;
        let is_well = |replica: ReplicaId| state.is_current(replica) && !detector.is_suspected(replica, now);
        let off = detector.clocks_off(now);
        let is_unable = |replica: ReplicaId| detector.is_unable(replica, group, &off);
        let is_expected = |replica: ReplicaId| state.is_current(replica) && detector.is_expected(replica, now);
        let (reach, is_heard) = (&Reach::default(), &|node: NodeId| detector.is_heard(node, now));
        let view = View {
            state,
            record,
            reach,
            is_well: &is_well,
            is_unable: &is_unable,
            is_expected: &is_expected,
            is_heard,
        };
        if record.is_uncertain() {
            return view.salvage();
        }
        let active = record.active();
        let mut members = view.well();
        let need = seal_quorum(active.members.len(), active.write_quorum);
        if members.len() >= need || members.iter().any(|member| member.node == active.leader) {
            return Err(NotLost::Led { group });
        }
        let load = Load::of(state);
        let others = view.others();
        let candidates = if members.is_empty() { &others } else { &members };
        let leader = candidates.iter().map(|member| member.node).min_by_key(|node| view.rank(*node, &load));
        if members.len() < view.write_quorum() {
            members.extend(&others);
        }
        let (have, need) = (members.len(), view.write_quorum());
        match leader {
            Some(leader) if have >= need => Ok(view.planned(ChangeKind::Loss, leader, members)),
            Some(_) | None => Err(NotLost::TooFew { group, have, need }),
        }
    }

    /// Sets how long a change may take before it is superseded.
    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    fn timeout(&self, detector: &Detector) -> Duration {
        self.timeout.saturating_mul(detector.backoff())
    }

    /// Backs off from the candidate of a takeover that is about to be superseded.
    fn note_failed_takeover(&mut self, record: &Record, now: Instant) {
        if let Some(Change { config, kind: ChangeKind::Takeover }) = record.pending() {
            self.backoffs.record(config.group, config.leader, Failure::Late, now);
        }
    }

    /// Whether a takeover is pending, or has just ended.
    fn lingers(&mut self, record: &Record, now: Instant) -> bool {
        let group = record.active().group;
        if record.pending().is_some_and(|change| change.kind == ChangeKind::Takeover) {
            self.lingers_until.insert(group, now.saturating_add(LINGER));
        }
        self.lingers_until.get(&group).is_some_and(|until| now < *until)
    }

    fn record_quorum_report(&mut self, record: &Record, detector: &Detector) {
        let takeover = record.pending().filter(|change| change.kind != ChangeKind::Live);
        let config = takeover.map_or(record.active(), |change| &change.config);
        let Some(seen) = self.seen.get_mut(&config.group) else { return };
        let is_reported = |leader| detector.is_unable(leader, config.group, &BTreeMap::new());
        seen.lacks_quorum =
            (takeover.is_some() || seen.lacks_quorum) && config.leader_replica().is_some_and(is_reported);
    }

    /// Whether a change has just become active, and a report of no quorum may date from when it was pending. Or many groups
    /// have just been formed, and their nodes may still be connecting.
    fn is_settling(&self, record: &Record, detector: &Detector, report_delay: Duration, now: Instant) -> bool {
        if detector.backoff() > 1 && self.unformed_at.is_some_and(|at| now.since(at) <= self.timeout(detector)) {
            return true;
        }
        self.seen.get(&record.active().group).is_some_and(|seen| {
            let was_slow = seen.last_at.since(seen.first_at) > self.timeout / 3;
            let age = now.since(seen.last_at);
            seen.epoch == record.active().epoch
                && (age < report_delay || ((was_slow || seen.lacks_quorum) && age <= self.timeout(detector)))
        })
    }

    /// Whether the change to `epoch`, which is pending, has had its time. It is noted when it is first seen.
    fn is_late(&mut self, record: &Record, epoch: Epoch, detector: &Detector, now: Instant) -> bool {
        let GroupConfig { group, epoch: active, .. } = *record.active();
        let before = self.seen.get(&group).copied().filter(|seen| seen.active == active);
        let late_count = before.map_or(0, |seen| seen.late_count + u32::from(seen.is_late));
        let first = Seen::new(record, epoch, now, late_count);
        let mut seen = before.filter(|seen| seen.epoch == epoch).unwrap_or(first);
        let timeout = self.timeout(detector).saturating_mul(1 << seen.late_count.min(DOUBLINGS_MAX));
        seen.is_late = now.since(seen.at) > timeout;
        seen.last_at = now;
        self.seen.insert(group, seen);
        seen.is_late
    }
}

/// How many groups each node leads, or is to lead.
struct Load(FlatMap<NodeId, usize>);

impl Load {
    fn of(state: &State) -> Self {
        let mut load = Self(FlatMap::new());
        for record in state.groups() {
            load.add(record.pending().map_or(record.active().leader, |change| change.config.leader));
        }
        load
    }

    fn add(&mut self, node: NodeId) {
        *self.0.entry(node).or_default() += 1;
    }

    fn get(&self, node: NodeId) -> usize {
        self.0.get(&node).copied().unwrap_or_default()
    }
}

/// One group, and what is known of its nodes.
struct View<'a> {
    state: &'a State,
    record: &'a Record,
    reach: &'a Reach,
    is_well: &'a dyn Fn(ReplicaId) -> bool,
    /// Whether an incarnation is unfit to lead the group.
    is_unable: &'a dyn Fn(ReplicaId) -> bool,
    /// Whether an incarnation is healthy or expected back soon.
    is_expected: &'a dyn Fn(ReplicaId) -> bool,
    /// Whether this core node gets the heartbeats of a node, and so its requests.
    is_heard: &'a dyn Fn(NodeId) -> bool,
}

impl View<'_> {
    /// Whether a node shall hold the group.
    fn is_placed(&self, node: NodeId) -> bool {
        self.state.nodes_of(self.record.active().group).contains(&node)
    }

    fn is_able(&self, node: NodeId) -> bool {
        self.state.current(node).is_some_and(|replica| !(self.is_unable)(replica))
    }

    /// Returns the healthy active members, the only replicas that are certain to hold the log.
    fn well(&self) -> Vec<Member> {
        let is_well = |member: &Member| member.replica().is_some_and(self.is_well);
        self.record.active().members.iter().copied().filter(is_well).collect()
    }

    /// Returns the members that the group shall have if `leader`, an active member that is well, leads it.
    fn members(&self, leader: NodeId) -> Vec<Member> {
        let active = self.record.active();
        let is_enough = |members: &[Member]| members.len() >= self.write_quorum();
        let mut members = self.well();
        // The old leader stays for now, to learn the outcome of its last writes from the new one.
        let stays =
            |member: &&Member| self.is_placed(member.node) || (member.node == active.leader && active.leader != leader);
        let staying: Vec<Member> = members.iter().filter(stays).copied().collect();
        // Leaving members stay until their replacements have joined.
        if self.awaited() == 0 && is_enough(&staying) && staying.iter().any(|member| member.node == leader) {
            return staying;
        }
        if is_enough(&members) {
            return members;
        }
        members.extend(self.others());
        members.truncate(MEMBERS_MAX);
        if is_enough(&members) { members } else { active.members.clone() }
    }

    /// Returns the healthy incarnations that are assigned the group but are not members.
    fn others(&self) -> Vec<Member> {
        self.coming().filter(|replica| (self.is_well)(*replica)).map(Member::from).collect()
    }

    /// Counts the incarnations that are expected to join, including briefly silent ones.
    fn awaited(&self) -> usize {
        self.coming().filter(|replica| (self.is_expected)(*replica)).count()
    }

    /// Returns the incarnations that are assigned the group but are not yet members.
    fn coming(&self) -> impl Iterator<Item = ReplicaId> {
        let active = self.record.active();
        let replicas = self.state.nodes_of(active.group).iter().filter_map(|node| self.state.current(*node));
        replicas.filter(|replica| !active.counts(*replica))
    }

    /// Returns the W of the next change. A lower W applies at once, so that it can revive a group that lacks its old quorum;
    /// a higher one waits for [`View::change_write_quorum`].
    fn write_quorum(&self) -> usize {
        self.record.active().write_quorum.min(self.state.quorum_config().write_quorum())
    }

    /// Gives the group the configured W, once all new members have joined and that many are well.
    fn change_write_quorum(&self) -> Option<Planned> {
        let (active, write_quorum) = (self.record.active(), self.state.quorum_config().write_quorum());
        let staying = || self.well().iter().filter(|member| self.is_placed(member.node)).count();
        if active.write_quorum == write_quorum || self.awaited() > 0 || staying() < write_quorum {
            return None;
        }
        Some(Planned { write_quorum, ..self.change_live(active.members.clone())? })
    }

    /// Whether the leader of the pending change reports a snapshot transfer that any other leader would have to repeat. If a
    /// member has come back with its data, a new change that includes it is quicker.
    fn is_copying(&self, asked: Option<(ReplicaId, Ask)>) -> bool {
        let (Some((from, Ask::Promote { epoch, learner })), Some(Change { config, .. })) =
            (asked, self.record.pending())
        else {
            return false;
        };
        (config.epoch, config.leader_replica()) == (epoch, Some(from))
            && (self.is_well)(learner)
            && self.well().iter().all(|member| config.members.contains(member))
    }

    /// Whether the pending change lacks a replica that it cannot do without: its leader, or any member for a cutover.
    fn is_doomed(&self, change: &Change) -> bool {
        !change.config.leader_replica().is_some_and(self.is_well)
            || (self.is_closing() && self.well().len() < change.config.members.len())
    }

    /// Whether the pending change is the group's last one.
    fn is_closing(&self) -> bool {
        self.state.final_epoch(self.record.active().group).is_some()
    }

    /// Whether this is what is pending already.
    fn is_pending(&self, planned: &Planned) -> bool {
        self.record.pending().filter(|_| !self.is_closing()).is_some_and(|Change { config, kind }| {
            *kind == planned.kind
                && (config.leader, config.write_quorum) == (planned.leader, planned.write_quorum)
                && config.members == planned.members
        })
    }

    /// Whether the candidate of the pending change has given it up after a panic, and asks for a new epoch.
    fn is_abandoned(&self, asked: Option<(ReplicaId, Ask)>) -> bool {
        let Some((from, Ask::HandOver { epoch, to })) = asked else { return false };
        to == from.node && self.record.pending().is_some_and(|change| change.config.epoch == epoch)
    }

    /// Has a member take over that holds a log its candidate cannot fetch.
    fn hand_over(&self, asked: Option<(ReplicaId, Ask)>, load: &Load) -> Option<Planned> {
        let (from, Ask::HandOver { epoch, to }) = asked? else { return None };
        let Change { config, kind } = self.record.pending()?;
        if config.epoch != epoch || config.leader_replica() != Some(from) {
            return None;
        }
        match kind {
            ChangeKind::Takeover | ChangeKind::Live => self.take_over(|node| node == to, load),
            // Keep the members, so that no further loss is accepted.
            ChangeKind::Loss | ChangeKind::Salvage if config.has_node(to) => {
                Some(self.planned(*kind, to, config.members.clone()))
            }
            ChangeKind::Loss | ChangeKind::Salvage => None,
        }
    }

    /// Ranks a candidate for leadership. Lower is better.
    fn rank(&self, node: NodeId, load: &Load) -> (bool, bool, Handicap, usize, NodeId) {
        let is_unable = self.state.current(node).is_some_and(self.is_unable);
        (is_unable, !self.is_placed(node), self.handicap(node), load.get(node), node)
    }

    /// Has an active member take over that is well and wanted: one that stays, of those one with the best links, and then the one
    /// that leads the fewest groups.
    fn take_over(&self, is_wanted: impl Fn(NodeId) -> bool, load: &Load) -> Option<Planned> {
        let candidates = self.well().into_iter().filter(|member| is_wanted(member.node));
        let leader = candidates.map(|member| member.node).min_by_key(|node| self.rank(*node, load))?;
        Some(self.planned(ChangeKind::Takeover, leader, self.members(leader)))
    }

    /// Replaces a leader that is not healthy. One that was deposed for nothing may be the only one that is well, or the only one
    /// that can lead: then it leads again.
    fn fail_over(&self, load: &Load) -> Option<Planned> {
        let (deposed, late) = (self.record.active().leader, self.record.pending().map(|change| change.config.leader));
        self.take_over(|node| node != deposed && Some(node) != late && self.is_able(node), load)
            .or_else(|| self.take_over(|node| node == deposed && Some(node) != late, load))
            .or_else(|| self.take_over(|node| Some(node) != late, load))
            .or_else(|| self.take_over(|_| true, load))
    }

    /// Has the active leader go on with these members.
    fn change_live(&self, mut members: Vec<Member>) -> Option<Planned> {
        let leader = self.record.active().leader_replica()?;
        if !members.contains(&Member::from(leader)) {
            members.clone_from(&self.record.active().members);
        }
        Some(self.planned(ChangeKind::Live, leader.node, members))
    }

    /// Transfers the leadership to the preferred leader once that is a member. A leader that is to leave waits for it, so that
    /// clients pause once and not twice.
    fn relocate(&self, load: &Load, is_behind: impl Fn(NodeId) -> bool) -> Option<Planned> {
        let active = self.record.active();
        let is_fit = |replica: &ReplicaId| {
            (self.is_well)(*replica)
                && !(self.is_unable)(*replica)
                && !is_behind(replica.node)
                && !self.is_cut_off(replica.node)
        };
        match self.state.preferred_leader(active.group).and_then(|node| self.state.current(node)).filter(is_fit) {
            Some(replica) if active.counts(replica) => self.take_over(|node| node == replica.node, load),
            Some(_) if !self.is_placed(active.leader) => None,
            Some(_) | None => self.leave(load, is_behind),
        }
    }

    fn removes_healthy_member(&self, planned: &Planned) -> bool {
        self.well().iter().any(|member| !planned.members.contains(member))
    }

    /// Has members go that are not to hold the group any more: if the leader is among them, another one takes over first;
    /// then those come in that are to hold it and are up; then they go.
    fn leave(&self, load: &Load, is_behind: impl Fn(NodeId) -> bool) -> Option<Planned> {
        let active = self.record.active();
        let stays = |member: &Member| self.is_placed(member.node);
        let (staying, leaving): (Vec<Member>, Vec<Member>) = active.members.iter().copied().partition(stays);
        if leaving.is_empty() {
            return None;
        }
        if !self.is_placed(active.leader) {
            return self.take_over(|node| self.is_placed(node) && !is_behind(node), load);
        }
        let is_whole = self.awaited() == 0 && staying.len() >= self.write_quorum();
        if is_whole { self.change_live(staying) } else { None }
    }

    /// Whether a request can still be granted by a later plan.
    fn may_keep(&self, ask: Ask) -> bool {
        match ask {
            Ask::Renew { .. } => self.record.pending().is_none(),
            Ask::Promote { learner, .. } => self.record.pending().is_none() && (self.is_well)(learner),
            Ask::Activate { .. } | Ask::HandOver { .. } => false,
        }
    }

    /// Makes a follower a learner, if the other healthy members are a write quorum.
    fn demote(&self, replica: ReplicaId) -> Option<Planned> {
        let active = self.record.active();
        let stays = |member: &Member| member.node != replica.node;
        let able_count = self.well().into_iter().filter(|member| stays(member) && self.is_able(member.node)).count();
        if !active.counts(replica) || able_count < active.write_quorum {
            return None;
        }
        self.change_live(active.members.iter().copied().filter(stays).collect())
    }

    /// Does what the leader asks for. A follower can ask only for its own demotion.
    fn answer(&self, from: ReplicaId, ask: Ask) -> Option<Planned> {
        let active = self.record.active();
        if active.leader_replica() != Some(from) {
            let demotion = Ask::Promote { epoch: active.epoch, learner: from };
            return if ask == demotion { self.demote(from) } else { None };
        }
        match ask {
            Ask::Renew { epoch } if epoch == active.epoch => self.change_live(active.members.clone()),
            Ask::Promote { epoch, learner } if epoch == active.epoch && self.record.learners().contains(&learner) => {
                let others = active.members.iter().copied().filter(|member| member.node != learner.node);
                self.change_live(others.chain([Member::from(learner)]).collect())
            }
            Ask::Renew { .. } | Ask::Promote { .. } | Ask::Activate { .. } | Ask::HandOver { .. } => None,
        }
    }

    /// Plans a recovery after a restore of the core. All healthy nodes take part, because a lost decision may have
    /// placed the group on any of them; surplus members leave afterwards. The last known leader is preferred.
    fn salvage(&self) -> Result<Planned, NotLost> {
        let active = self.record.active();
        let mut members = self.well();
        members.extend(self.others());
        let rest = self.state.incarnations().filter(|replica| (self.is_well)(*replica)).map(Member::from);
        let rest: Vec<Member> = rest.filter(|member| !members.contains(member)).collect();
        members.extend(rest);
        members.truncate(MEMBERS_MAX);
        let load = Load::of(self.state);
        let rank = |node: &NodeId| {
            let is_unable = self.state.current(*node).is_some_and(self.is_unable);
            (is_unable, *node != active.leader, self.rank(*node, &load))
        };
        let leader = members.iter().map(|member| member.node).min_by_key(rank);
        let (have, need) = (members.len(), self.write_quorum());
        match leader {
            Some(leader) if have >= need => Ok(self.planned(ChangeKind::Salvage, leader, members)),
            Some(_) | None => Err(NotLost::TooFew { group: active.group, have, need }),
        }
    }

    fn planned(&self, kind: ChangeKind, leader: NodeId, mut members: Vec<Member>) -> Planned {
        members.sort_by_key(|member| member.node);
        let write_quorum = self.write_quorum().min(members.len());
        Planned {
            group: self.record.active().group,
            version: self.record.version(),
            kind,
            leader,
            members,
            write_quorum,
        }
    }
}

#[cfg(test)]
mod tests;
