//! What every component of a CPU may read: its identity, the node's configuration and the time.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_engine::ids::{CpuId, GroupId, ReplicaId};
use quorate_engine::quorum::QuorumConfig;
use quorate_engine::time::Instant;
use quorate_resp::plan::{self, Parts, PlanError};

use super::handovers::Handovers;
use crate::access::Users;
use crate::context::cluster_time;
use crate::context::facts::Facts;
use crate::context::members::Members;
use crate::context::stage::Stage;
use crate::context::{Counters, Shared};
use crate::io::transport::ConnId;

pub(crate) const STOPPING: &str = "UNAVAILABLE this node is shutting down; connect to another node";
/// A little more than the default interval between probes.
const SLEEP_MAX: Duration = Duration::from_millis(60);

#[derive(Debug)]
pub(crate) struct Env {
    pub(super) id: CpuId,
    pub(super) facts: Arc<Facts>,
    pub(super) shared: Arc<Shared>,
    /// This node's incarnation, once the core has registered it.
    pub(super) own: Option<ReplicaId>,
    /// The latest cluster membership received from the core.
    pub(super) members: Arc<Members>,
    pub(super) handovers: Handovers,
    pub(super) users: Arc<Users>,
    pub(super) now: Instant,
    /// The cluster time when handling of the current RESP input began, in nanoseconds since the Unix epoch.
    pub(super) wall_now_ns: u64,
    /// Whether all new requests are refused, at the very end of a stop or after a failure.
    pub(super) is_stopping: bool,
    pub(super) stage: Stage,
    /// When the stage began; `None` before the first turn.
    pub(super) stage_since: Option<Instant>,
    /// When a client last got `MOVED`.
    pub(super) redirected_at: Option<Instant>,
    /// `balance.follow_clients`.
    pub(super) follows_clients: bool,
    /// The longest sleep. The failure detector relies on turns this often.
    pub(super) sleep_max: Duration,
    id_retention: Duration,
    random: Cell<u64>,
}

impl Env {
    pub(super) fn new(id: CpuId, facts: Arc<Facts>, shared: Arc<Shared>) -> Self {
        let (members, users) = (Arc::new(Members::configured(&facts)), Arc::default());
        let (now, wall_now_ns, random) = (Instant(0), cluster_time::now_ns(), Cell::new(u64::from(id.0) + 1));
        Self {
            id,
            follows_clients: facts.settings.leader_policy().follow_rate_min.is_some(),
            sleep_max: SLEEP_MAX.min(facts.settings.replication().suspicion * 3 / 8),
            id_retention: facts.settings.id_retention(),
            facts,
            shared,
            own: None,
            members,
            handovers: Handovers::default(),
            users,
            now,
            wall_now_ns,
            is_stopping: false,
            stage: Stage::Starting,
            stage_since: None,
            redirected_at: None,
            random,
        }
    }

    /// Whether native clients and other nodes are to go elsewhere.
    #[inline]
    pub(super) fn is_leaving(&self) -> bool {
        self.is_stopping || self.stage >= Stage::HandingOver
    }

    /// Whether a group lives on this CPU.
    #[inline]
    pub(super) fn owns(&self, group: GroupId) -> bool {
        self.facts.cpu_count == 1 || self.facts.home_of(group) == self.id
    }

    #[inline]
    pub(super) fn counters(&self) -> &Counters {
        self.shared.counters(self.id)
    }

    /// Increments a counter. Only this thread writes it, except for a statistics reset.
    #[inline]
    pub(super) fn count(&self, counter: impl FnOnce(&Counters) -> &AtomicU64) {
        let counter = counter(self.counters());
        counter.store(counter.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Returns the id of a client, unique within the node.
    pub(super) fn client_id(&self, conn: ConnId) -> u64 {
        conn.to_u64() * u64::from(self.facts.cpu_count) + u64::from(self.id.0) + 1
    }

    /// Returns the CPU of a client: the inverse of [`Env::client_id`].
    pub(super) fn cpu_of(&self, client: u64) -> CpuId {
        let index = client.wrapping_sub(1) % u64::from(self.facts.cpu_count);
        CpuId(index.try_into().expect("below the number of CPUs"))
    }

    pub(super) fn quorum_config(&self) -> QuorumConfig {
        self.shared.exchange.quorums.config(&self.facts)
    }

    /// Checks that this node has registered, and so has resumed its groups and knows the current users.
    pub(super) fn check_started(&self) -> Result<(), PlanError> {
        self.own.map(drop).ok_or(PlanError::Starting)
    }

    /// Prepares `parts` for planning a request.
    #[inline]
    pub(super) fn plan_context(&self, parts: &mut Parts) -> plan::Context {
        parts.set_upgrade(self.shared.upgrade_stage(), self.own.is_none());
        parts.set_id_retention(self.id_retention);
        plan::Context { map: self.facts.placement.slots(), wall_now_ns: self.wall_now_ns, random: self.random() }
    }

    /// Registers a consumer of changes, and wakes all CPUs so that they scan their logs.
    pub(super) fn begin_following(&self) {
        self.shared.trackers.fetch_add(1, Ordering::AcqRel);
        self.shared.exchange.wake_cpus();
    }

    pub(super) fn end_following(&self) {
        self.shared.trackers.fetch_sub(1, Ordering::AcqRel);
    }

    /// Returns a pseudorandom number that is not cryptographically secure (splitmix64).
    fn random(&self) -> u64 {
        self.random.update(|state| state.wrapping_add(0x9E37_79B9_7F4A_7C15));
        let mut bits = self.random.get() ^ self.now.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        bits ^ (bits >> 31)
    }
}
