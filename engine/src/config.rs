//! The engine's limits and defaults. A host fills in a [`Config`] and validates it into [`Settings`].

mod lease;
mod timing;

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::ids::{Epoch, GroupId, Incarnation, NodeId, ReplicaId};
use crate::base::slots::{SlotMap, SlotRange};
use crate::base::time::{held_ns, nanos};
use crate::machine::custom::Machines;
use crate::protocol::entry::{BODY_BYTES_MAX, LARGE_BODY_BYTES_MAX};
use crate::util::sync::pool::PoolSize;
use lease::ShortLease;
use timing::BaseTimeouts;

pub use crate::base::limits::MEMBERS_MAX;
pub(crate) use lease::LeaseLength;

/// Longest read lease a node can be configured to grant.
pub const READ_LEASE_MAX: Duration = Duration::from_secs(10);
/// Largest string value a node can be configured to accept, in bytes; the state machine's own limit is the same.
pub const VALUE_BYTES_MAX: usize = crate::machine::keys::strings::STRING_BYTES_MAX;
/// How far the lasting rates of two healthy clocks differ at most, in parts per million. A node beyond that may not lead.
pub const CLOCK_DRIFT_PPM: u64 = 20_000;
/// One group's uncommitted entries may use the log memory divided by this.
pub const UNCOMMITTED_SHARE: usize = 8;
/// Most bytes that an entry adds to its key and value: entry header, command header and padding.
pub const ENTRY_OVERHEAD_BYTES: usize = 256;
/// Most bytes that an answer adds to one value.
pub const ANSWER_OVERHEAD_BYTES: usize = 16;
/// The bytes of large entries that a CPU keeps for followers, feeds and sinks: the largest one, rounded up to whole segments.
pub(crate) const LARGE_KEPT_BYTES: usize = LARGE_BODY_BYTES_MAX + (1 << 20);
/// Smallest segment of a log, in bytes.
const SEGMENT_BYTES_MIN: usize = 256;
/// Deadlines of keys that an engine handles in one turn, unless a node gives it a budget of time.
pub const EXPIRIES_PER_TURN: usize = crate::base::scheduler::DEFAULT_STEPS;

/// The engine's configuration. The defaults are those of a node. All durations are on the host's monotonic clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Memory of the log of one CPU, in bytes: a whole number of segments, at least 16.
    pub log_bytes: usize,
    /// Size of a log segment in bytes: a power of two. Reduced if there would be fewer than four segments per group.
    pub segment_bytes: usize,
    /// Memory for keys and values on this CPU, in bytes. A leader refuses a write if current use plus the worst-case
    /// growth of this and all in-flight writes exceeds it. Writes that add nothing always pass. Followers apply entries
    /// regardless of their own limit.
    pub memory_bytes_max: usize,
    /// Memory for copies of keys whose groups this node does not hold, in bytes; 0 for none.
    pub cache_bytes: usize,
    /// Whether changes are reported only once they are coherent (`Engine::told`).
    /// Otherwise a notified client may still read the old value on another node.
    pub tells_agreed: bool,
    /// Longest key, in bytes.
    pub key_bytes_max: usize,
    /// Largest string or field of a hash, in bytes, as written or as it becomes. Numbers that the state machine computes are
    /// at most 327 bytes long and not limited further; a hash holds at most 64 MiB.
    pub value_bytes_max: usize,
    /// Longest answer to a read, in bytes: it is built in memory as a whole. Not less than the largest value takes.
    pub answer_bytes_max: usize,
    /// Most requests that wait on this CPU at one time.
    pub waiters_max: usize,
    /// Memory for the copies of requests in flight that may have to be sent again, in bytes. The last one may exceed it, but all
    /// together take at most 16 MiB. Requests of up to 64 KiB that wait for a leader may take as much again.
    pub resend_bytes: usize,
    /// Most bytes of entries in flight to one peer for one group.
    pub window_bytes: usize,
    /// Most bytes of entries in one message.
    pub append_bytes_max: usize,
    /// Wanted size of one chunk of a snapshot.
    pub chunk_bytes: usize,
    /// Most chunks in flight to one peer for one group.
    pub chunks_in_flight: u32,
    /// Most snapshot bytes sent per second, over all groups led here.
    pub copy_rate: usize,
    /// Whether snapshots may exceed `copy_rate` with the time that requests leave.
    pub has_adaptive_copy_rate: bool,
    /// How long a leader may hold entries back from the followers that a commit does not need, to send them in batches. With
    /// zero, all followers get them at once.
    pub batch_interval: Duration,
    /// How long a request waits before its outcome is unknown, from when the leader received it.
    pub request_timeout: Duration,
    /// Length of the read lease, from when the append it rests on was sent.
    pub read_lease: Duration,
    /// Whether `read_lease` is only an upper bound, and leaders ask for the lease that their reads need.
    pub is_lease_adaptive: bool,
    /// How long a leader waits for a silent write quorum before it refuses requests. At least the read lease, so that
    /// distant members can respond in time.
    pub quorum_silence: Duration,
    /// How long after it rose the commit index is sent by itself, if nothing else carried it. A CPU that is busy with many
    /// groups waits up to 220 times as long, and sends their notices together.
    pub commit_notice: Duration,
    /// How long a peer may owe an acknowledgement before the leader probes it.
    pub probe_after: Duration,
    /// Retry interval for requests to the core and for seals.
    pub ask_again: Duration,
    /// Whether a diverged replica copies its leader's state. Otherwise it stays out of service until an operator acts.
    pub repair: bool,
    /// Keys checked per scrub step, over all groups; 0 disables the scrub, so that simulations can go idle. Each
    /// kilobyte and each hash field counts as a key. The budget shrinks after the first hundred steps of a pass. The
    /// defaults check 44,000 small keys in the first second and 6,400 per second after that.
    pub scrub_keys: usize,
    /// Interval between scrub steps.
    pub scrub_period: Duration,
    /// Minimum time between the starts of two scrub passes.
    pub scrub_pass: Duration,
    /// Resolution of the timer wheel. A timer may be late by this much, plus the time until the next turn.
    pub timer_tick: Duration,
    /// Lists of the timer wheel, 24 bytes each: a power of two. Timers further away than so many ticks are looked at more than once.
    pub timer_lists: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            log_bytes: 64 << 20,
            segment_bytes: 64 << 10,
            memory_bytes_max: 4 << 30,
            cache_bytes: 0,
            resend_bytes: 16 << 20,
            tells_agreed: false,
            key_bytes_max: 64 << 10,
            value_bytes_max: 1 << 20,
            answer_bytes_max: 128 << 20,
            waiters_max: 1 << 17,
            window_bytes: 4 << 20,
            append_bytes_max: 256 << 10,
            chunk_bytes: 16 << 10,
            chunks_in_flight: 8,
            copy_rate: 12 << 20,
            has_adaptive_copy_rate: true,
            batch_interval: Duration::from_millis(2),
            request_timeout: Duration::from_secs(5),
            read_lease: Duration::from_millis(100),
            is_lease_adaptive: true,
            quorum_silence: Duration::from_millis(150),
            commit_notice: Duration::from_micros(100),
            probe_after: Duration::from_millis(200),
            ask_again: Duration::from_millis(20),
            repair: true,
            scrub_keys: 440,
            scrub_period: Duration::from_millis(10),
            scrub_pass: Duration::from_millis(500),
            timer_tick: Duration::from_millis(1),
            timer_lists: 1 << 14,
        }
    }
}

/// Why a [`Config`] is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A number is out of its range.
    #[error("{name} is {value}, allowed is {min} to {max}")]
    OutOfRange {
        /// Which field.
        name: &'static str,
        /// What it was.
        value: u64,
        /// Smallest allowed value.
        min: u64,
        /// Largest allowed value.
        max: u64,
    },
    /// A size is no power of two.
    #[error("{name} is {value}; it must be a power of two")]
    NoPowerOfTwo {
        /// Which field.
        name: &'static str,
        /// What it was.
        value: usize,
    },
}

/// A validated [`Config`].
#[derive(Clone, Debug)]
pub struct Settings {
    config: Config,
    machines: Machines,
    configured: BaseTimeouts,
    round_trip: Duration,
    short_lease: ShortLease,
}

impl core::ops::Deref for Settings {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.config
    }
}

impl Config {
    /// Checks the values and their relations.
    ///
    /// # Errors
    /// The first value that is out of range, with the range.
    pub fn build(self) -> Result<Settings, ConfigError> {
        let check = |name, value: usize, min: usize, max: usize| {
            if (min..=max).contains(&value) {
                return Ok(());
            }
            Err(ConfigError::OutOfRange { name, value: value as u64, min: min as u64, max: max as u64 })
        };
        for (name, value) in [("segment_bytes", self.segment_bytes), ("timer_lists", self.timer_lists)] {
            if !value.is_power_of_two() {
                return Err(ConfigError::NoPowerOfTwo { name, value });
            }
        }
        check("segment_bytes", self.segment_bytes, SEGMENT_BYTES_MIN, 1 << 20)?;
        check("log_bytes", self.log_bytes, 16 * self.segment_bytes, 1 << 40)?;
        // An entry with the longest key and value must fit into what one group may have uncommitted, or it could never be
        // written.
        let share = self.log_bytes / UNCOMMITTED_SHARE;
        check("key_bytes_max", self.key_bytes_max, 1, (share / 2).min(1 << 20))?;
        let value_max = share.saturating_sub(self.key_bytes_max + ENTRY_OVERHEAD_BYTES).min(VALUE_BYTES_MAX);
        check("value_bytes_max", self.value_bytes_max, 1, value_max)?;
        check("answer_bytes_max", self.answer_bytes_max, self.value_bytes_max + ANSWER_OVERHEAD_BYTES, 1 << 31)?;
        check("waiters_max", self.waiters_max, 1, 1 << 24)?;
        check("window_bytes", self.window_bytes, 256, 1 << 30)?;
        check("append_bytes_max", self.append_bytes_max, 256, 1 << 20)?;
        check("chunk_bytes", self.chunk_bytes, 1, 1 << 20)?;
        check("chunks_in_flight", self.chunks_in_flight as usize, 1, 1024)?;
        check("copy_rate", self.copy_rate, 1 << 10, 1 << 40)?;
        let micros = |duration: Duration| usize::try_from(duration.as_micros()).unwrap_or(usize::MAX);
        check("request_timeout in µs", micros(self.request_timeout), 1_000, 3_600_000_000)?;
        check("read_lease in µs", micros(self.read_lease), 1_000, micros(READ_LEASE_MAX))?;
        let lease = micros(self.read_lease);
        check("quorum_silence in µs", micros(self.quorum_silence), lease, 3_600_000_000)?;
        check("commit_notice in µs", micros(self.commit_notice), 0, 1_000_000)?;
        check("batch_interval in µs", micros(self.batch_interval), 0, 1_000_000)?;
        check("probe_after in µs", micros(self.probe_after), 1_000, 60_000_000)?;
        check("ask_again in µs", micros(self.ask_again), 1_000, 60_000_000)?;
        check("scrub_keys", self.scrub_keys, 0, 1 << 20)?;
        check("scrub_period in µs", micros(self.scrub_period), 100, 60_000_000)?;
        check("scrub_pass in µs", micros(self.scrub_pass), 100, 3_600_000_000)?;
        check("timer_tick in µs", micros(self.timer_tick), 100, 1_000_000)?;
        check("timer_lists", self.timer_lists, 8, 1 << 24)?;
        Ok(Settings {
            configured: BaseTimeouts::of(&self),
            round_trip: Duration::ZERO,
            short_lease: ShortLease::new(1, self.read_lease),
            config: self,
            machines: Machines::default(),
        })
    }
}

impl Settings {
    /// Sets the application's state machines. They take calls after `Engine::set_machine_versions`.
    #[must_use]
    pub fn with_machines(self, machines: Machines) -> Self {
        Self { machines, ..self }
    }

    /// Returns the application's state machines.
    #[must_use]
    pub fn machines(&self) -> &Machines {
        &self.machines
    }

    /// Fits the short lease to the number of groups that a CPU starts with.
    pub(crate) fn with_group_count(self, group_count: usize) -> Self {
        Self { short_lease: ShortLease::new(group_count, self.read_lease), ..self }
    }

    /// Returns the length of an adaptive lease for plain reads.
    #[inline]
    pub(crate) fn short_lease(&self) -> LeaseLength {
        self.short_lease.length()
    }

    /// Stretches `quorum_silence`, `probe_after`, `ask_again` and `chunks_in_flight` for the round trip to the farthest peer.
    pub(crate) fn set_round_trip(&mut self, round_trip: Duration) {
        self.round_trip = round_trip;
        self.short_lease.set_round_trip(round_trip, self.config.read_lease);
        self.configured.stretch(round_trip, &mut self.config);
    }

    /// Returns the round trip to the farthest peer; zero if that is negligible or unknown.
    pub(crate) fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// Whether the round trip to some peer is long enough to matter.
    #[inline]
    pub(crate) fn has_distant_peer(&self) -> bool {
        !self.round_trip.is_zero()
    }

    /// Returns how long something that was granted for this time lasts for its holder.
    pub(crate) fn held(&self, granted: Duration) -> Duration {
        Duration::from_nanos(held_ns(nanos(granted)))
    }

    /// Returns the size of the log's pool, for so many groups.
    pub(crate) fn pool_size(&self, group_count: usize) -> PoolSize {
        // A group holds whole segments: with fewer than groups, each could wait for what the others hold.
        let share = (self.log_bytes / (4 * group_count.max(1))).max(SEGMENT_BYTES_MIN);
        let segment_bytes = self.segment_bytes.min(1 << share.ilog2());
        PoolSize {
            segment_bytes: u32::try_from(segment_bytes).expect("at most 1 MiB"),
            segments: u32::try_from(self.log_bytes / segment_bytes).expect("at most 2^32 segments"),
        }
    }

    /// Returns the largest command that fits any log, in bytes. It does not depend on this log's size: another member's log may
    /// be far smaller, and an entry that does not fit there would block the group for ever. Every log has room for
    /// eight entries with the largest key and value.
    pub(crate) fn command_bytes_max(&self) -> usize {
        4 * (self.key_bytes_max + self.value_bytes_max + ENTRY_OVERHEAD_BYTES)
    }

    /// Returns the size above which a command needs a large entry.
    pub(crate) fn regular_bytes_max(&self) -> usize {
        self.command_bytes_max().min(self.uncommitted_bytes_max()).min(BODY_BYTES_MAX)
    }

    /// Returns how many bytes of one group may be uncommitted.
    pub(crate) fn uncommitted_bytes_max(&self) -> usize {
        self.log_bytes / UNCOMMITTED_SHARE
    }
}

/// A group's leader, members and write quorum in one epoch.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "GroupParts")]
pub struct GroupConfig {
    /// Which group.
    pub group: GroupId,
    /// Its slots.
    pub slots: SlotRange,
    /// The epoch of this configuration.
    pub epoch: Epoch,
    /// Loss generation: how many times an operator has accepted the loss of acknowledged writes in this group.
    pub loss_gen: u64,
    /// The member that leads.
    pub leader: NodeId,
    /// All members, the leader included; ascending.
    pub members: Vec<Member>,
    /// How many replicas, the leader included, must hold an entry before it is committed.
    pub write_quorum: usize,
}

/// One member of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    /// Which node.
    pub node: NodeId,
    /// Its incarnation. `None` only in what a [`Placement`] computes, which no engine runs.
    pub incarnation: Option<Incarnation>,
}

impl From<ReplicaId> for Member {
    fn from(replica: ReplicaId) -> Self {
        Self { node: replica.node, incarnation: Some(replica.incarnation) }
    }
}

impl Member {
    /// Returns the member's replica id, if its incarnation is assigned.
    #[must_use]
    pub fn replica(self) -> Option<ReplicaId> {
        self.incarnation.map(|incarnation| ReplicaId { node: self.node, incarnation })
    }
}

impl GroupConfig {
    /// Returns the configuration of a group for which the core has not decided on any: it has no member.
    #[must_use]
    pub fn undecided(group: GroupId, slots: SlotRange) -> Self {
        Self { group, slots, epoch: Epoch(0), loss_gen: 0, leader: NodeId(0), members: Vec::new(), write_quorum: 1 }
    }

    /// Returns the configuration in which every member is this incarnation of its node.
    #[must_use]
    pub fn with_incarnation(mut self, incarnation: Incarnation) -> Self {
        self.members.iter_mut().for_each(|member| member.incarnation = Some(incarnation));
        self
    }

    /// Whether any incarnation of `node` is a member.
    #[must_use]
    pub fn has_node(&self, node: NodeId) -> bool {
        self.members.iter().any(|member| member.node == node)
    }

    /// Whether this exact incarnation is a member.
    #[must_use]
    pub fn counts(&self, replica: ReplicaId) -> bool {
        self.members.contains(&Member::from(replica))
    }

    /// Returns the leader's replica id, if its incarnation is assigned.
    #[must_use]
    pub fn leader_replica(&self) -> Option<ReplicaId> {
        self.members.iter().find(|member| member.node == self.leader)?.replica()
    }

    /// Returns the assigned incarnation of `node`, if it is a member.
    #[must_use]
    pub fn incarnation_of(&self, node: NodeId) -> Option<Incarnation> {
        self.members.iter().find(|member| member.node == node)?.incarnation
    }
}

/// A deserialized configuration before validation.
#[derive(Deserialize)]
struct GroupParts {
    group: GroupId,
    slots: SlotRange,
    epoch: Epoch,
    loss_gen: u64,
    leader: NodeId,
    members: Vec<Member>,
    write_quorum: usize,
}

impl TryFrom<GroupParts> for GroupConfig {
    type Error = &'static str;

    fn try_from(parts: GroupParts) -> Result<Self, Self::Error> {
        let GroupParts { group, slots, epoch, loss_gen, leader, members, write_quorum } = parts;
        let is_ascending = members.is_sorted_by(|one, two| one.node < two.node);
        let is_led = members.iter().any(|member| member.node == leader);
        if !is_ascending || !is_led || !(1..=members.len().min(MEMBERS_MAX)).contains(&write_quorum) {
            return Err("invalid combination of members, leader and write quorum");
        }
        Ok(Self { group, slots, epoch, loss_gen, leader, members, write_quorum })
    }
}

/// The static map of a cluster: which node leads and holds which group, computed the same by everyone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    slots: SlotMap,
    nodes: Vec<NodeId>,
    replicas: usize,
    write_quorum: usize,
}

impl Placement {
    /// Creates the map: group g is led by node g mod N (with numbers from 1: node (g mod N) + 1), and held by it and the
    /// `replicas` − 1 nodes that follow it in a circle. `None` if the numbers do not fit together: no node, a node twice,
    /// more replicas than nodes or than [`MEMBERS_MAX`], a write quorum of 0 or above the number of replicas.
    #[must_use]
    pub fn new(slots: SlotMap, mut nodes: Vec<NodeId>, replicas: usize, write_quorum: usize) -> Option<Self> {
        nodes.sort();
        let is_valid = nodes.windows(2).all(|pair| pair[0] != pair[1])
            && (1..=nodes.len().min(MEMBERS_MAX)).contains(&replicas)
            && (1..=replicas).contains(&write_quorum);
        is_valid.then_some(Self { slots, nodes, replicas, write_quorum })
    }

    /// Returns the map of slots to groups.
    #[must_use]
    pub fn slots(&self) -> SlotMap {
        self.slots
    }

    /// Returns all nodes, ascending.
    #[must_use]
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Returns how many replicas each group has.
    #[must_use]
    pub fn replicas(&self) -> usize {
        self.replicas
    }

    /// Returns how many of them must hold a write.
    #[must_use]
    pub fn write_quorum(&self) -> usize {
        self.write_quorum
    }

    /// Returns the node that leads `group`.
    #[must_use]
    pub fn leader_of(&self, group: GroupId) -> NodeId {
        self.nodes[group.0 as usize % self.nodes.len()]
    }

    /// Returns the configuration of `group` in epoch 1.
    #[must_use]
    pub fn group(&self, group: GroupId) -> GroupConfig {
        let first = group.0 as usize;
        let nodes = (first..first + self.replicas).map(|position| self.nodes[position % self.nodes.len()]);
        let mut members: Vec<Member> = nodes.map(|node| Member { node, incarnation: None }).collect();
        members.sort_by_key(|member| member.node);
        GroupConfig {
            group,
            slots: self.slots.slots_of(group),
            epoch: Epoch(1),
            loss_gen: 0,
            leader: self.leader_of(group),
            members,
            write_quorum: self.write_quorum,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid() {
        assert!(Config::default().build().is_ok());
    }

    #[test]
    fn a_value_that_could_never_be_written_is_refused_with_the_range() {
        let with = |value_bytes_max| Config { value_bytes_max, ..Config::default() }.build();
        // An eighth of 64 MiB, less the longest key and 256 bytes.
        assert!(with(8_322_816).is_ok());
        let error = with(8_322_817).expect_err("an entry must fit its group's share");
        assert_eq!(error.to_string(), "value_bytes_max is 8322817, allowed is 1 to 8322816");
    }

    #[test]
    fn groups_go_round_the_nodes() {
        let nodes = (1..=5).map(NodeId).collect();
        let placement = Placement::new(SlotMap::new(8).expect("in range"), nodes, 3, 2).expect("valid");
        let group = placement.group(GroupId(4));
        assert_eq!(group.leader, NodeId(5));
        assert_eq!(group.members.iter().map(|member| member.node.0).collect::<Vec<_>>(), [1, 2, 5]);
    }
}
