//! Moves leadership to other nodes before this one stops.
//!
//! A heartbeat lists the groups that its node cannot lead. The planner deposes a leader that lists its own group, and
//! avoids a successor that lists it. So a node hands over by *declining* groups, which every feature version understands:
//!
//! 1. It declines the groups it follows. Nodes that stop together see this in each other's heartbeats, find no
//!    successor, and exit without passing groups around.
//! 2. It finishes the requests in flight. It holds those of its RESP clients for the next leader, and refuses those of other
//!    nodes, which do the same.
//! 3. It declines each group it leads that has a successor, and replicates until all of them have moved.
//!
//! Only availability depends on this: an unfinished handover ends as an ordinary failover.

use std::time::Duration;

use quorate_engine::control::timing::Timing;
use quorate_engine::ids::{CpuId, GroupId};
use quorate_engine::time::Instant;

use super::Shared;
use super::facts::Facts;
use crate::context::census::{Census, GroupCensus, Leadership};
use crate::context::stage::Stage;
use crate::io::clock;

/// Limit of the whole handover: half of the 10 s that Docker allows before SIGKILL.
const HANDOVER_MAX: Duration = Duration::from_secs(5);
/// Limit of step 2, during which the groups led here serve no requests.
const QUIESCE_MAX: Duration = Duration::from_millis(250);
/// What step 2 may take longer at a distance: a request in flight may be forwarded, and wait behind another.
const QUIESCE_ROUND_TRIPS: u32 = 3;
/// The waits grow with the round trip up to this one, so that they leave half of [`HANDOVER_MAX`] for the takeovers.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(400);
/// Time for other nodes to learn that this one is stopping, and later who succeeds it. One round trip is added.
const PROPAGATION: Duration = Duration::from_millis(100);
const POLL_EVERY: Duration = Duration::from_millis(5);

/// Lets time pass. The daemon sleeps, and a simulation runs its nodes.
pub(super) type Sleep<'a> = &'a dyn Fn(Duration);

/// Returns when no more groups can be handed over, or after [`HANDOVER_MAX`]; `true` if the cluster goes on without this node.
pub(super) fn run(facts: &Facts, shared: &Shared, sleep: Sleep<'_>) -> bool {
    let round_trip = Timing::of(&shared.network.topology()).round_trip().min(ROUND_TRIP_MAX);
    let left = Handover { facts, shared, sleep, round_trip, deadline: clock::now().saturating_add(HANDOVER_MAX) }.run();
    match (left, crate::wal::obstacle(facts)) {
        (Some(0), _) => tracing::info!("handover complete: this node leads no group"),
        (Some(groups), None) => {
            tracing::info!(groups, "no node can take over these groups; they wait for this node's next start")
        }
        (Some(groups), Some(why)) => tracing::warn!(
            groups,
            "no node can take over these groups; data that only this node holds in memory is lost when it exits ({why}); use \
             `quorate safe-to-stop` before stopping a node"
        ),
        (None, _) => {
            tracing::warn!("handover timed out after {HANDOVER_MAX:?}; the remaining groups fail over after exit")
        }
    }
    left == Some(0)
}

struct Handover<'a> {
    facts: &'a Facts,
    shared: &'a Shared,
    sleep: Sleep<'a>,
    round_trip: Duration,
    deadline: Instant,
}

impl Handover<'_> {
    /// Returns how many groups are still led here, or `None` at the deadline.
    fn run(&self) -> Option<usize> {
        let census = self.census()?;
        self.decline(&census, |group| !group.is_led_here);
        let has_work = groups(&census).any(|group| self.can_move(group));
        if has_work {
            (self.sleep)(PROPAGATION + self.round_trip);
            self.quiesce()?;
        }
        loop {
            let census = self.census()?;
            self.decline(&census, |group| !group.is_led_here || self.can_move(group));
            if !groups(&census).any(|group| self.can_move(group) || self.is_arriving(group)) {
                if has_work {
                    self.shared.stop.enter(Stage::Forwarding);
                    (self.sleep)(PROPAGATION + self.round_trip);
                }
                return Some(groups(&census).filter(|group| group.is_led_here).count());
            }
        }
    }

    fn quiesce(&self) -> Option<()> {
        self.shared.stop.enter(Stage::HandingOver);
        let until = clock::now().saturating_add(QUIESCE_MAX + self.round_trip * QUIESCE_ROUND_TRIPS);
        while !self.census()?.iter().all(|cpu| cpu.is_quiesced) && clock::now() < until {}
        Some(())
    }

    fn can_move(&self, group: &GroupCensus) -> bool {
        let exchange = &self.shared.exchange;
        let mut connected = group.other_members.iter().filter(|member| member.is_connected);
        group.is_led_here
            && exchange.core().reaches_majority
            && connected.any(|member| !exchange.declines.is_declined_by(member.replica, group.group))
    }

    /// Whether this node is taking the group over. It finishes that first: only a leader writes the sink's backlog.
    fn is_arriving(&self, group: &GroupCensus) -> bool {
        let has_other_leader =
            matches!(group.lead, Leadership::Node { leader, is_reached: true } if leader != self.facts.node);
        group.is_led_here && has_other_leader && self.shared.exchange.core().reaches_majority
    }

    fn decline(&self, census: &[Census], is_declined: impl Fn(&GroupCensus) -> bool) {
        let declined = groups(census).filter(|group| group.held.is_some() && is_declined(group));
        let declined: Vec<GroupId> = declined.map(|group| group.group).collect();
        self.shared.exchange.decline(declined);
    }

    fn census(&self) -> Option<Vec<Census>> {
        take_census(self.facts, self.shared, self.sleep, self.deadline)
    }
}

/// Polls all CPUs; takes at least [`POLL_EVERY`]. Returns `None` at the deadline.
pub(super) fn take_census(facts: &Facts, shared: &Shared, sleep: Sleep<'_>, deadline: Instant) -> Option<Vec<Census>> {
    let cpus = (0..facts.cpu_count).map(CpuId);
    let mut pending: Vec<_> = cpus.map(|cpu| shared.exchange.request_census(cpu)).collect();
    let mut census = Vec::new();
    while !pending.is_empty() {
        if clock::now() >= deadline {
            return None;
        }
        sleep(POLL_EVERY);
        pending.retain_mut(|answer| answer.try_recv().map(|cpu| census.push(cpu)).is_err());
    }
    Some(census)
}

pub(super) fn groups(census: &[Census]) -> impl Iterator<Item = &GroupCensus> {
    census.iter().flat_map(|cpu| &cpu.groups)
}
