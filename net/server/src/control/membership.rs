//! Which cluster this process belongs to, and which nodes are in it.
//!
//! A node takes the cluster's identity from its core store, its record or its saved data, and keeps it while it runs. One that has
//! none of them adopts the identity of the first core node that it dials, never that of a node that dials it. Handshakes compare it.
//!
//! A cluster below feature version 7 has no identity. Its core nodes compare stores. The other nodes remember the [`Founding`] that
//! has registered them, and a core node sends its own before anything else. On a mismatch each side ignores the other.
//!
//! A core of one needs no other node to found a cluster. So the process that has done that stops when a member of another cluster
//! connects: it may have lost its disk. After a restart, it stops only for a member that expects a node with its id at its address.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::wire::{Hello, Role};
use quorate_engine::control::directory::Directory;
use quorate_engine::control::founding::{ClusterIdentity, Founding};
use quorate_engine::control::roster::ListenerAddresses;
use quorate_engine::flat::FlatSet;
use quorate_engine::ids::{Incarnation, NodeId};

use super::env::Env;
use super::joining::{ClusterMap, Record, RecordFile};
use super::local_core::LocalCore;
use super::messages::{FromCore, StoreInfo};
use super::network::Network;
use crate::context::conflict::marker_path;
use crate::context::failure::FailureKind;
use crate::context::greeting;
use crate::context::members::Members;
use crate::io::private_file;
use crate::wal::disk::sync_dir;

/// How long a node that founds a cluster alone waits before it serves. Former members dial it every 50 ms.
pub(crate) const FOUNDING_DELAY: Duration = Duration::from_millis(75);

/// The cache nodes as of an index of the core's events.
#[derive(Default)]
struct CacheNodes {
    index: u64,
    nodes: Vec<NodeId>,
}

pub(super) struct Membership {
    founding: Option<Founding>,
    /// Whether the process has data or an incarnation of that cluster. Until then it follows any core.
    is_bound: bool,
    /// The cluster of the core store when the process started.
    stored: Option<Founding>,
    /// The voters at whose addresses another cluster has last answered.
    displaced: FlatSet<NodeId>,
    members: Members,
    /// 0 before the first roster.
    roster_version: u64,
    caches: CacheNodes,
    /// `None` until the cluster has a feature version.
    directory: Option<Directory>,
    /// See [`ClusterMap`].
    origin: Option<Founding>,
    /// What is saved in `node.data_dir`, if anything has to be.
    record: Option<Record>,
}

impl Membership {
    /// `stored` and `saved` are the clusters of the node's core store and of its saved data.
    pub(super) fn new(env: &Env, [stored, saved]: [Option<Founding>; 2], record: Option<Record>) -> Self {
        let cluster = record.as_ref().map(|record| record.cluster.clone());
        let origin = cluster.as_ref().map(|cluster| cluster.origin.clone());
        let (founding, directory) = cluster.map(|cluster| (cluster.founding, cluster.directory)).unzip();
        let members = directory
            .as_ref()
            .map_or_else(|| Members::configured(&env.facts), |it| Members::from_directory(&env.facts, it));
        if let Some(identity) = [&stored, &founding, &saved].into_iter().flatten().find_map(Founding::identity) {
            adopt(env, identity);
        }
        let founding = founding.or(saved).map(|founding| founding.or_identity(env.shared.identity()));
        let (is_bound, caches) = (founding.is_some(), CacheNodes::default());
        let membership = Self {
            is_bound,
            stored,
            displaced: FlatSet::new(),
            founding,
            members,
            roster_version: 0,
            caches,
            directory,
            origin,
            record,
        };
        if membership.has_record() {
            membership.post_members(env);
        }
        membership
    }

    pub(super) fn bind(&mut self) {
        self.is_bound = true;
    }

    /// Returns the cluster that this process is bound to.
    pub(super) fn founding(&self) -> Option<&Founding> {
        self.founding.as_ref().filter(|_| self.is_bound)
    }

    pub(super) fn members(&self) -> &Members {
        &self.members
    }

    /// Returns the members that are not known to be cache nodes.
    pub(super) fn data_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.members.nodes().map(|(node, _)| node).filter(|node| !self.caches.nodes.contains(node))
    }

    /// Adopts a list of the cache nodes, unless the known one has a higher index.
    pub(super) fn record_caches(&mut self, caches: Option<(u64, Vec<NodeId>)>) {
        if let Some((index, nodes)) = caches.filter(|(index, _)| *index >= self.caches.index) {
            self.caches = CacheNodes { index, nodes };
        }
    }

    /// Adopts the founding of a core if it is newer, and its identity. Returns whether anything has changed.
    pub(super) fn advance(&mut self, env: &Env, core: Founding) -> bool {
        core.identity().into_iter().for_each(|identity| adopt(env, identity));
        let kept = self.founding().filter(|own| !own.is_before(&core)).cloned();
        let founding = kept.unwrap_or(core).or_identity(env.shared.identity());
        if let Some(record) = &mut self.record
            && record.cluster.founding.identity().is_none()
            && founding.identity().is_some()
        {
            record.cluster.founding = founding.clone();
            save(env, record);
        }
        let is_new = self.founding.as_ref() != Some(&founding);
        self.founding = Some(founding);
        is_new
    }

    /// Whether `core` is this node's cluster with an identity that its own founding still lacks.
    pub(super) fn gains_identity(&self, core: &Founding) -> bool {
        self.founding
            .as_ref()
            .is_some_and(|own| own.identity().is_none() && Some(own.expected_identity()) == core.identity())
    }

    /// Returns the founding of the cluster of this node's store or data, if it has either.
    pub(super) fn known_founding(&self, core: &LocalCore) -> Option<Founding> {
        let voting = core.voter().map(|voter| Founding::of(voter.core_config(), voter.state()));
        voting.or_else(|| self.founding().or(self.stored.as_ref()).cloned())
    }

    /// Returns the identity that this cluster gets at its upgrade, unless its core changes before.
    fn expected_identity(&self, core: &LocalCore) -> Option<ClusterIdentity> {
        self.known_founding(core).as_ref().map(Founding::expected_identity)
    }

    /// Prepares the check of a handshake: a member that has missed the end of the upgrade adopts its cluster's identity. Halts a lone
    /// founder for a member of another cluster with the same settings.
    pub(super) fn check_identity(&self, env: &Env, net: &Network, core: &LocalCore, hello: &Hello<'_>) {
        if let Some(identity) =
            hello.identity.filter(|it| env.shared.identity().is_none() && self.expected_identity(core) == Some(*it))
        {
            adopt(env, identity);
        }
        let is_namesake = hello.role == Role::Control && hello.fingerprint == env.facts.fingerprint;
        // A node that founds anew with the same command has the same id. The address of any other node has merely passed to it.
        let may_be_second =
            self.stored.is_none() || greeting::dialled_node(hello).is_none_or(|node| node == env.facts.node);
        if is_namesake && may_be_second && hello.identity != env.shared.identity() {
            check_refused(env, net, core, hello);
        }
    }

    /// Handles the identity and the founding with which the address of a voter has rejected this node. A node without an identity
    /// may have missed a change of the core before the upgrade, so it also compares the stores.
    pub(super) fn handle_identity(
        &mut self,
        env: &Env,
        core: &LocalCore,
        node: NodeId,
        found: ClusterIdentity,
        theirs: Option<Founding>,
    ) {
        let unidentified = self.known_founding(core).filter(|own| own.identity().or(env.shared.identity()).is_none());
        if unidentified.zip(theirs).is_some_and(|(own, theirs)| own.shares_store(&theirs)) {
            return adopt(env, found);
        }
        let own = env.shared.identity().or_else(|| self.expected_identity(core));
        let Some(own) = own.filter(|own| *own != found) else { return adopt(env, found) };
        if self.displaced.insert(node) {
            tracing::error!(
                node = node.0,
                identity = %found,
                expected = %own,
                "a node of another cluster of this name answers at the address of this core node; going on without it"
            );
            self.review_displaced(env);
        }
    }

    /// Records that a voter has accepted this node.
    pub(super) fn record_welcome(&mut self, env: &Env, node: NodeId) {
        if self.displaced.remove(&node) {
            self.record_conflict(env, node, false);
            self.review_displaced(env);
        }
    }

    /// Reports a conflict while the other voters are no majority.
    fn review_displaced(&self, env: &Env) {
        let displaced_count = self.members.voters().iter().filter(|voter| self.displaced.contains(*voter)).count();
        let is_core_lost = 2 * displaced_count >= self.members.voters().len();
        self.displaced.iter().for_each(|node| self.record_conflict(env, *node, is_core_lost));
    }

    pub(super) fn record_roster(
        &mut self,
        env: &Env,
        version: u64,
        nodes: &BTreeMap<NodeId, ListenerAddresses>,
        removed: &[NodeId],
    ) {
        if version > self.roster_version && self.directory.is_none() {
            (self.roster_version, self.members) = (version, Members::from_roster(&env.facts, nodes, removed));
            self.post_members(env);
        }
    }

    pub(super) fn directory(&self) -> Option<&Directory> {
        self.directory.as_ref()
    }

    pub(super) fn directory_version(&self) -> Option<(u32, u64)> {
        self.directory.as_ref().map(|directory| directory.version)
    }

    pub(super) fn cluster(&self) -> Option<ClusterMap> {
        Some(ClusterMap {
            founding: self.founding.clone()?,
            origin: self.origin.clone()?,
            directory: self.directory.clone()?,
        })
    }

    /// Whether the configuration alone would not lead this node to the core.
    pub(super) fn has_record(&self) -> bool {
        self.record.is_some()
    }

    /// Adopts a directory of this cluster if it is newer, and returns whether it is.
    pub(super) fn record_directory(&mut self, env: &Env, mut cluster: ClusterMap) -> bool {
        let ClusterMap { founding, origin, directory } = &mut cluster;
        let (settings, is_own) = (&env.facts.settings, self.founding().is_none_or(|own| own.accepts(founding)));
        if !is_own || self.origin.as_ref().is_some_and(|own| own.is_rival_of(origin)) {
            return false;
        }
        *founding = founding.clone().or_identity(env.shared.identity());
        self.origin.take_if(|own| origin.is_before(own));
        *origin = self.origin.get_or_insert_with(|| origin.clone()).clone();
        if Some(directory.version) <= self.directory_version() {
            return false;
        }
        (self.members, self.directory) = (Members::from_directory(&env.facts, directory), Some(directory.clone()));
        self.post_members(env);
        let has_moved =
            |node| directory.nodes.get(node).is_some_and(|it| *node != env.facts.node && !it.former.is_empty());
        if self.has_record() || directory.voters != settings.core_nodes() || directory.voters.iter().any(has_moved) {
            let shared = self.record.take().filter(|record| record.has_joined).map(|record| record.settings);
            let (has_joined, shared) = (shared.is_some(), shared.unwrap_or_else(|| settings.shared()));
            let record = self.record.insert(Record { node: env.facts.node, has_joined, settings: shared, cluster });
            save(env, record);
        }
        true
    }

    /// Records whether a core node belongs to another cluster.
    pub(super) fn record_conflict(&self, env: &Env, node: NodeId, is_foreign: bool) {
        if env.shared.conflict.record(node, is_foreign) {
            self.post_members(env);
            match env.shared.conflict.describe() {
                // Its saved data has no identity, so it has taken the other cluster's groups for its own.
                Some(conflict) if !self.is_bound => env.shared.fail(FailureKind::Rejected, conflict),
                Some(conflict) => tracing::error!("{conflict}"),
                None => tracing::info!(node = node.0, "this core node belongs to the cluster again"),
            }
        }
    }

    /// Tells the CPUs which nodes to replicate with. Another cluster reuses this one's incarnations and epochs.
    fn post_members(&self, env: &Env) {
        env.shared.exchange.post_members(&Arc::new(self.members.without(|node| env.shared.conflict.is_foreign(node))));
    }
}

/// Binds this process to a cluster, unless it is bound already.
fn adopt(env: &Env, identity: ClusterIdentity) {
    if env.shared.identity.set(identity).is_ok() {
        tracing::info!(%identity, "the cluster's identity is known");
    }
}

fn save(env: &Env, record: &Record) {
    if let Err(error) = RecordFile::of(&env.facts.settings).save(record) {
        tracing::warn!(%error, "cannot save the cluster's members in node.data_dir");
    }
}

/// Checks what a node outside the core has reported so far, and sends it the core's identity. Halts a lone founder.
pub(super) fn check_peer(env: &Env, net: &mut Network, core: &LocalCore, index: usize) {
    let (voters, peer) = (net.other_core_nodes(), net.peer(index));
    let (Some(node), Some(voter)) = (peer.node.filter(|node| !voters.contains(node)), core.voter()) else { return };
    let Some(store) = core.store_info(env) else { return };
    let founding = Founding::of(voter.core_config(), voter.state()).or_identity(env.shared.identity());
    let mut is_foreign = peer.founding.as_ref().is_some_and(|theirs| !theirs.accepts(&founding));
    if (is_foreign || peer.was_registered) && voters.is_empty() && !core.has_registered(node) {
        halt(env, node);
        is_foreign = true;
    } else if is_foreign {
        tracing::warn!(node = node.0, "ignoring a member of another cluster of this name; see its log");
    }
    peer.is_ignored |= is_foreign;
    net.reply(index, &FromCore::Store(StoreInfo { founding: Some(founding), is_foreign, ..store }));
}

/// Halts a lone founder for a refused node that is a member of some cluster.
pub(super) fn check_refused(env: &Env, net: &Network, core: &LocalCore, hello: &Hello<'_>) {
    let is_alone = core.voter().is_some() && net.other_core_nodes().is_empty();
    let is_foreign = hello.identity.is_some() && hello.identity != env.shared.identity();
    if is_alone && (is_foreign || hello.incarnation != Incarnation(0)) && !core.has_registered(hello.node) {
        halt(env, hello.node);
    }
}

fn halt(env: &Env, member: NodeId) {
    if env.shared.termination.is_halted() {
        return;
    }
    let message = format!("a member of an earlier cluster of this name has connected: node {member}");
    env.shared.fail(FailureKind::SecondCluster, message);
    let settings = &env.facts.settings;
    if let Err(error) = private_file::open(&marker_path(settings)).and_then(|_| sync_dir(&settings.node().data_dir)) {
        tracing::error!(%error, "cannot record the conflict in node.data_dir; do not start this node again");
    }
}
