//! The phase after the chaos: all faults are healed, and the cluster must converge without losing data.

use super::client::Client;
use super::key::{Asked, Generation, KeyOp};
use super::order::{Verdict, explain};
use super::plan::MS;
use super::swarm::Feature;
use super::{HEALED_NS, LossGen, Report, SEARCH_STEPS_MAX, Sim, WALK_STEPS_MAX, scale};
use crate::base::ids::{GroupId, NodeId};
use crate::base::time::Instant;
use crate::engine::Engine;
use crate::group::{self, Level};
use crate::testing::history::{Operation, is_linearizable};
use crate::util::flat::{FlatMap, FlatSet};

/// How many keys, fields and records the scrub may have to check before it finds a flipped byte.
const SCRUBBED_KEYS_MAX: u64 = 10_000;

impl Sim {
    pub(super) fn heal(&mut self) {
        self.trace(7, 0, self.now);
        self.is_healed = true;
        self.links.heal();
        self.spare_dying();
        if self.plan.has(Feature::FullNodes) {
            self.report_memory();
        }
        for node in self.nodes.values_mut() {
            node.paused_until = node.paused_until.min(self.now + MS);
        }
        // One more client reads every key at the end.
        let rng = self.rng.fork();
        let number = u32::try_from(self.clients.len() + 1).expect("few clients");
        self.clients.push(Client::new(number, &self.plan, rng));
    }

    /// Whether all groups serve, and all replicas have applied everything.
    pub(super) fn is_settled(&mut self) -> bool {
        if self.clients.iter().any(|client| !client.is_idle())
            || !self.pipelines.is_idle()
            || !self.upgrade.is_over(self.now)
            || !self.are_workers_settled()
        {
            return false;
        }
        if self.nodes.values().any(|node| node.shard.is_none() || !node.inbox.is_empty()) {
            return false;
        }
        if !self.do_errand() {
            return false;
        }
        // A group with a lease logs a tick every 100 ms, so distant replicas would never all have applied everything.
        self.links.remove_distances();
        if self.is_damaged() {
            return false;
        }
        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        let is_placed = match self.plan.moves {
            Some(_) => self.is_balanced(),
            None => self.core.as_ref().is_none_or(|core| core.is_settled(&nodes)),
        };
        if !is_placed {
            return false;
        }
        let mut applied: FlatMap<GroupId, FlatSet<_>> = FlatMap::new();
        for (id, node) in &self.nodes {
            let Some(engine) = node.engine() else { continue };
            for status in engine.status() {
                if !self.is_holder(*id, status.group) {
                    continue;
                }
                if let group::GroupState::Diverged { .. } = status.state {
                    return false;
                }
                if self.leader_of(status.group) == *id
                    && (status.state != group::GroupState::Serving || status.applied < status.last)
                {
                    return false;
                }
                applied.entry(status.group).or_default().insert(status.applied);
            }
        }
        if self.owed_messages().next().is_some() {
            return false;
        }
        applied.values().all(|indexes| indexes.len() == 1)
            && self.is_written()
            && self.are_versions_settled()
            && self.are_books_settled()
    }

    /// Returns the extra time that a run with a damaged replica gets to settle. The slowest scrub checks 50 keys a second.
    pub(super) fn scrub_allowance_ns(&self) -> u64 {
        let config = &self.plan.config;
        if self.damaged.is_none() || config.scrub_keys == 0 {
            return 0;
        }
        // The later steps of a pass are smaller.
        let step_count = SCRUBBED_KEYS_MAX / config.scrub_keys.div_ceil(2) as u64;
        step_count * u64::try_from(config.scrub_period.as_nanos()).expect("a short period")
    }

    /// Returns the extra time until the slowest clock has advanced by [`HEALED_NS`]. Healing leaves clock rates as they
    /// are, and a leader paces snapshots by its own clock.
    pub(super) fn slow_clock_allowance_ns(&self) -> u64 {
        let rate = self.plan.clocks.iter().map(|(rate, _)| *rate).fold(0, i64::min);
        scale(HEALED_NS, 1_000_000, 1_000_000 + rate) - HEALED_NS
    }

    pub(super) fn leader_of(&self, group: GroupId) -> NodeId {
        let assigned = self.core.as_ref().and_then(|core| core.active(group)).map(|config| config.leader);
        assigned.unwrap_or_else(|| self.placement.leader_of(group))
    }

    /// Issues the next final request; returns whether none was left. Each group first gets one more write, which
    /// propagates the commit index to all its replicas; then every key is read.
    pub(super) fn do_errand(&mut self) -> bool {
        // A cutover restarts the final requests.
        if self.last_keys.iter().map(|(group, _)| *group).ne(self.groups()) {
            self.last_keys = self.groups().map(|group| (group, self.group_key("last", group))).collect();
            self.errands_done = 0;
        }
        let last = self.last_keys.iter().map(|(_, key)| (key.clone(), true));
        let is_read = |key: &&String| !key.starts_with("last") && !key.starts_with("flip");
        let read = self.histories.keys().filter(is_read).map(|key| (key.clone(), false));
        let errand = last.chain(read).nth(self.errands_done);
        let Some((key, is_write)) = errand else { return true };
        self.moment += 1;
        let reader = self.clients.len() - 1;
        // A deletion is never refused for want of memory.
        let asked = if is_write { Asked::Delete } else { Asked::Get };
        let request = self.clients[reader].ask(self.moment, key, asked);
        self.send_request(reader, request);
        false
    }

    pub(super) fn finish(mut self) -> Report {
        assert!(self.is_healed, "the queue ran dry before the chaos was over");
        for node in self.nodes.values() {
            node.engine().expect("all nodes are up").check();
        }
        self.check_database();
        self.check_watchers();
        self.check_feed();
        self.check_relays();
        self.check_versions();
        self.check_workers();
        self.check_order();
        self.revive_writes();
        for client in &mut self.clients {
            client.lose(LossGen::MAX, None, &mut self.histories);
        }
        for (key, history) in &self.histories {
            for generation in history.generations() {
                self.report.undecided += u64::from(!is_decided(key, &generation, self.plan.level()));
            }
        }
        self.report.sometimes.extend(self.meetings.points());
        if self.plan.has_node_defaults() {
            self.note(super::RAN_NODE_DEFAULTS);
        }
        self.report.simulated_ns = self.now;
        self.report
    }

    /// Fails a run whose cluster does not converge.
    pub(super) fn give_up(&self, why: &str) -> ! {
        panic!("{why}, and the cluster has not come to rest at {} ns:\n{}", self.now, self.describe());
    }

    /// Returns the state of the cluster and the plan, for a failure message.
    pub(super) fn describe(&self) -> String {
        let mut lines = self.consensus.describe();
        for (id, node) in &self.nodes {
            let groups = node.engine().map(Engine::status).unwrap_or_default();
            lines.push(format!("node {id}: inbox {}, clock {:?}", node.inbox.len(), self.clock(*id)));
            for group::GroupStatus { group, state, last, commit, applied, members, waiter_count, .. } in groups {
                let members = members.iter().map(|member| {
                    format!("{} {:?} {:?} {}", member.node, member.incarnation, member.standing, member.matched)
                });
                let members = members.collect::<Vec<_>>().join(", ");
                lines.push(format!(
                    "  group {group}: {state:?}, last {last}, commit {commit}, applied {applied}, {waiter_count} waiters; {members}"
                ));
            }
        }
        for group in self.groups() {
            let record = self.core.as_ref().and_then(|core| core.state.group(group));
            lines.push(format!("core: group {group}: {record:?}"));
        }
        lines.extend(
            self.core.iter().map(|core| format!("{:?}", core.balancer.progress(&core.state, Instant(self.now)))),
        );
        lines.extend(self.pipelines.describe());
        lines.extend(self.describe_instances());
        lines.push(format!("errands done: {}; the database has everything: {}", self.errands_done, self.is_written()));
        let (workers, versions) = (self.are_workers_settled(), self.are_versions_settled());
        lines.push(format!("settled: workers {workers}, versions {versions}"));
        if let Some((node, group)) = self.damaged.filter(|_| self.is_damaged()) {
            lines.push(format!("group {group} is still damaged on node {node}"));
        }
        for (node, group, index) in self.owed_messages() {
            lines.push(format!("node {node} is owed the messages of entry {index} of group {group}"));
        }
        let shards = self.nodes.values().flat_map(|node| &node.shard).filter(|_| self.versions.is_some());
        lines.extend(shards.map(|shard| format!("{:?}", shard.versions())));
        let busy = self.clients.iter().filter(|client| !client.is_idle());
        lines.extend(busy.map(|client| format!("{client:?}")));
        format!("{}\n{:?}\n{:?}", lines.join("\n"), self.upgrade, self.plan)
    }
}

/// Checks a key's history by log order and by the linearizability search; returns whether either could decide.
///
/// # Panics
/// If either check fails.
fn is_decided(key: &str, generation: &Generation, level: Level) -> bool {
    let history = generation.history();
    // A follower's read reply names the last entry that it applied, while others may have applied later entries for
    // other keys.
    let by_log = if level == Level::Coherent { Verdict::Undecided } else { explain(generation, WALK_STEPS_MAX) };
    if let Verdict::AgainstTime | Verdict::Impossible = by_log {
        panic!("the order of the log does not explain {key}, {by_log:?}:\n{}", listing(&history));
    }
    let by_search = is_linearizable(&generation.model, &history, SEARCH_STEPS_MAX);
    assert!(by_search != Ok(false), "no single copy answers like this for {key}:\n{}", listing(&history));
    by_log == Verdict::Explained || by_search.is_ok()
}

/// Formats a history for a failure message.
fn listing(history: &[Operation<KeyOp>]) -> String {
    let mut lines: Vec<&Operation<KeyOp>> = history.iter().collect();
    lines.sort_by_key(|operation| operation.called);
    lines.iter().map(|operation| format!("{operation:?}\n")).collect()
}
