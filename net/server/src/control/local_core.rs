//! This node's role in the consistent core, which follows from its store and from those that other core nodes report.
//!
//! A node outside the core has no store until it is invited to vote. One that is demoted keeps its store, and shows the configuration
//! that demoted it to nodes in an earlier one.
//!
//! A node whose store cannot be written is suspended. To the other core nodes that is a crash and a restart: whatever
//! the core did since the failed write is discarded unsent, and it resumes from the file. Meanwhile the node works like
//! one outside the core, and keeps its data.

pub mod bootstrap;
mod restoring;
mod topology;
mod voters;

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use quorate_engine::control::consensus::{
    BufferedStore, Core, CoreConfig, CoreConfigId, CoreInput, CoreOutput, CoreSettings, CoreStore as _, Place,
    Standing, known,
};
use quorate_engine::control::founding::Founding;
use quorate_engine::control::operation::Operation;
use quorate_engine::control::rates::RoundTrip;
use quorate_engine::control::state::State;
use quorate_engine::feature::FeatureVersion;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{NodeId, ReplicaId};
use quorate_engine::time::Instant;

use super::env::Env;
use super::messages::{FromCore, StoreInfo, ToCore};
use super::network::{Network, Peer};
use super::store::writer::Writer;
use super::store::{Store, Use, store_of, store_path};
use crate::config::keys::KeyId;
use crate::context::exchange::{CoreLog, CoreRole, CoreView};
use crate::context::facts::Facts;
use crate::context::failure::FailureKind;
use crate::io::clock;
use bootstrap::{Bootstrap, Outcome};
use restoring::Restoring;
use topology::TopologyFeed;

/// The longest round of a core election among near nodes. An election takes two or three.
const ROUND_MAX: Duration = Duration::from_millis(40);
const RESUME_EVERY: Duration = Duration::from_secs(1);
/// Free space needed to resume, so that the next write does not fail again.
const HEADROOM_BYTES: usize = 1 << 20;
/// From this time per write, the six of a failover take about half a second.
const SLOW_WRITE: Duration = Duration::from_millis(80);
/// How many turns in a row a backlog may put off the store's writes.
const DEFERRED_FLUSHES_MAX: u8 = 4;

type Voter = Core<BufferedStore<Store>>;

/// The default is a node outside the core.
#[derive(Default)]
pub(crate) struct LocalCore {
    role: Role,
    /// The stores of other core nodes that have been logged as unable to vote.
    unknown_stores: FlatMap<NodeId, u64>,
    /// The voters, as far as this node knows.
    voters: Vec<NodeId>,
    /// When to try again to create a store.
    create_at: Instant,
    topology: TopologyFeed,
    /// Whether the disk has been logged as slow.
    is_disk_slow: bool,
    deferrals: Deferrals,
}

/// Counts the turns in a row that have put off the store's writes.
#[derive(Default)]
struct Deferrals(u8);

impl Deferrals {
    /// Returns whether this turn puts them off too.
    fn try_defer(&mut self, has_backlog: bool) -> bool {
        self.0 = if has_backlog && self.0 < DEFERRED_FLUSHES_MAX { self.0 + 1 } else { 0 };
        self.0 > 0
    }
}

/// See [`CoreRole`].
#[derive(Default)]
enum Role {
    #[default]
    None,
    Bootstrapping(Store, Bootstrap),
    /// With a blank store.
    Joining(Store),
    /// With the configuration that has no store of this node.
    Demoted(Store, Box<CoreConfig>),
    Restoring(Box<Restoring>),
    Voting(Box<Voter>, Store),
    /// With the time of the next attempt to resume.
    Suspended(Instant),
}

impl LocalCore {
    /// Resumes the role recorded in `store`.
    pub(crate) fn new(facts: &Facts, store: Store, is_voter: bool) -> Self {
        if is_voter && store.core_config().is_none() && store.usage() == Use::Join {
            tracing::warn!(
                node = facts.node.0,
                "this core node has an empty store, so it serves data but does not vote; if it lost its disk, run `quorate \
                 core replace {} --connect HOST:PORT`; if the cluster is new, restart it with --create",
                facts.node
            );
        }
        Self { role: Role::new(facts, store), ..Self::default() }
    }

    /// Prepares to restore the core from `store`; `None` if it holds nothing to restore.
    pub(crate) fn restoring(facts: &Facts, store: Store) -> Option<Self> {
        let restoring = Restoring::new(facts.node, store)?;
        Some(Self { role: Role::Restoring(Box::new(restoring)), ..Self::default() })
    }

    /// Sends one of this node's requests to every core node, this one included.
    pub(super) fn submit(&mut self, env: &Env, net: &mut Network, message: ToCore) {
        net.send_to_core(&message);
        self.handle(env, net, env.facts.node, message);
    }

    pub(super) fn handle(&mut self, env: &Env, net: &mut Network, node: NodeId, message: ToCore) {
        let input = match message {
            ToCore::Register { nonce, resumption: Some(saved), .. }
                if (saved.replica.node, saved.new) == (node, nonce) =>
            {
                return self.drive(env, net, |core| core.handle_resumption(env.now, saved));
            }
            ToCore::Register { nonce, is_cache, .. } => CoreInput::Register { node, nonce, is_cache },
            ToCore::Heartbeat(heartbeat) => {
                return self.drive(env, net, |core| {
                    core.align_round(node, env.now);
                    core.handle(env.now, CoreInput::Heartbeat(heartbeat));
                });
            }
            ToCore::Ask { from, group, ask } => CoreInput::Ask { from, group, ask },
            ToCore::Operate { from, number, operation } => CoreInput::Operate { from, number, operation },
            ToCore::Consensus { core_config, message } => CoreInput::Message { from: node, core_config, message },
            ToCore::CoreConfig(core_config) => return self.handle_config(env, net, node, core_config),
            ToCore::Load { from, report } => {
                return self.drive(env, net, |core| core.balancer_mut().record_load(env.now, from, report));
            }
            // These are handled with their connection.
            ToCore::Pong { .. }
            | ToCore::Beacon(_)
            | ToCore::LongTurn
            | ToCore::Standalone(_)
            | ToCore::Subscribers(_)
            | ToCore::Will(_)
            | ToCore::Events { .. }
            | ToCore::UsersApplied { .. }
            | ToCore::Survey
            | ToCore::Activity(_)
            | ToCore::Store(_)
            | ToCore::Join(_)
            | ToCore::Directory(_) => return,
        };
        self.input(env, net, input);
    }

    pub(super) fn input(&mut self, env: &Env, net: &mut Network, input: CoreInput) {
        self.drive(env, net, |core| core.enqueue(env.now, input));
    }

    pub(super) fn tick(&mut self, env: &Env, net: &mut Network) {
        self.follow_topology(env);
        self.drive(env, net, |core| {
            if core.wake_at() <= env.now {
                core.set_wall_clock(env.now, clock::wall_clock_ns() / 1_000_000);
                core.on_alarm(env.now);
            }
        });
    }

    /// Handles the end of a write on the store's thread. Returns whether one has ended.
    pub(super) fn poll_store(&mut self, env: &Env, net: &mut Network) -> bool {
        let mut has_ended = false;
        self.drive(env, net, |core| has_ended = core.poll_store(env.now));
        has_ended
    }

    /// Passes this turn's writes to the store's thread. A node without one, such as a simulated node, has written them itself.
    pub(super) fn flush_store(&mut self, env: &Env) {
        let Role::Voting(core, store) = &self.role else { return };
        if let Some(waker) = env.shared.exchange.waker.get().filter(|_| !core.store().has_writer()) {
            match Writer::start(store.clone(), Arc::clone(&env.shared), waker.clone()) {
                Ok(writer) => core.store().set_writer(Box::new(writer)),
                Err(error) => tracing::debug!(%error, "cannot start the thread of the core store"),
            }
        }
        // With a backlog the next turn follows at once, so log messages that have arrived together can share a write.
        if self.deferrals.try_defer(core.has_backlog()) {
            return;
        }
        core.store().flush(env.now);
        let slow_write = self.slow_write(env.now);
        if let Some(write_time) = slow_write.filter(|_| !self.is_disk_slow) {
            tracing::warn!(
                path = %store_path(&env.facts.settings).display(),
                ?write_time,
                "the disk of the core store is slow, which delays failovers; put node.data_dir on a faster one"
            );
        }
        self.is_disk_slow = slow_write.is_some();
    }

    fn slow_write(&self, now: Instant) -> Option<Duration> {
        self.voter().map(|core| core.store().write_time(now)).filter(|time| *time >= SLOW_WRITE)
    }

    /// Runs a step that may write to the store, if this node votes. Its outputs survive only if the write does.
    pub(super) fn drive(&mut self, env: &Env, net: &mut Network, step: impl FnOnce(&mut Voter)) {
        if let Role::Voting(core, _) = &mut self.role {
            step(core);
            self.suspend_if_store_failed(env, net);
        }
    }

    pub(super) fn record_pong(&mut self, from: Option<ReplicaId>, [sent_ns, clock_ns]: [u64; 2]) {
        if let (Role::Voting(core, _), Some(from)) = (&mut self.role, from) {
            let trip = RoundTrip { sent: Instant(sent_ns), remote: Instant(clock_ns), received: clock::now() };
            core.record_round_trip(from, trip);
        }
    }

    pub(super) fn balance_step(&mut self, now: Instant) -> Option<Operation> {
        if let Role::Voting(core, _) = &mut self.role { core.balance_step(now) } else { None }
    }

    pub(super) fn take_outputs(&mut self) -> Vec<CoreOutput> {
        if let Role::Voting(core, _) = &mut self.role { core.drain_outputs().collect() } else { Vec::new() }
    }

    pub(super) fn wake_at(&self) -> Option<Instant> {
        if let Role::Suspended(retry_at) = self.role { Some(retry_at) } else { self.voter().map(Core::wake_at) }
    }

    pub(super) fn voter(&self) -> Option<&Voter> {
        if let Role::Voting(core, _) = &self.role { Some(core) } else { None }
    }

    pub(super) fn state(&self) -> Option<&State> {
        self.voter()?.state()
    }

    pub(super) fn state_to_restore(&self) -> Option<&State> {
        if let Role::Restoring(restoring) = &self.role { Some(restoring.state()) } else { None }
    }

    /// Returns the founding of the cluster that this node's store belongs to. Reads the store's whole log.
    pub(super) fn stored_founding(&self) -> Option<Founding> {
        let store = match &self.role {
            Role::None | Role::Bootstrapping(..) | Role::Joining(_) | Role::Suspended(_) => return None,
            Role::Demoted(store, _) | Role::Voting(_, store) => store,
            Role::Restoring(restoring) => restoring.store(),
        };
        Some(Founding::of(&store.core_config()?, known(store).as_ref()))
    }

    /// See [`Store::failure`].
    pub(super) fn store_failure(&self) -> Option<&str> {
        match &self.role {
            Role::None | Role::Suspended(_) => None,
            Role::Bootstrapping(store, _) | Role::Joining(store) | Role::Demoted(store, _) | Role::Voting(_, store) => {
                store.failure()
            }
            Role::Restoring(restoring) => restoring.store().failure(),
        }
    }

    pub(super) fn is_bootstrapping(&self) -> bool {
        matches!(self.role, Role::Bootstrapping(..))
    }

    /// Also reads the store, because the applied state lags behind it after a restart.
    pub(super) fn has_registered(&self, node: NodeId) -> bool {
        let Some(core) = self.voter() else { return false };
        let knows = |state: &State| state.latest(node).is_some() || state.roster().removed().contains(&node);
        core.state().is_some_and(knows) || known(core.store()).as_ref().is_some_and(knows)
    }

    /// Whether `peer` has an unknown store while another process of its node seems alive. Either a second process was
    /// started, or the first has only just exited.
    pub(super) fn is_duplicate(&self, now: Instant, peer: &Peer) -> bool {
        let (Some(core), Some(node), Some(store)) = (self.voter(), peer.node, peer.store) else { return false };
        let is_current = peer.replica.is_some() && peer.replica == core.state().and_then(|state| state.current(node));
        // A bootstrapping process learns that the cluster exists, and exits.
        let is_unknown = core.core_config().stores.get(&node).is_some_and(|known| *known != store.number)
            && !matches!(store.place, Place::Founding(_));
        is_unknown && !is_current && core.is_heard(node, now)
    }

    /// Returns the store status that this node sends to others.
    pub(super) fn store_info(&self, env: &Env) -> Option<StoreInfo> {
        let (store, place) = match &self.role {
            Role::None | Role::Suspended(_) => return None,
            Role::Bootstrapping(store, _) => (store, Place::Founding(env.facts.founders())),
            Role::Joining(store) => (store, store.pledge().map_or(Place::Joining, |pledge| Place::Pledged(pledge.to))),
            Role::Demoted(store, core_config) => (store, Place::In(core_config.id())),
            Role::Restoring(restoring) => return Some(restoring.status().into()),
            Role::Voting(core, store) => (store, Place::In(core.core_config().id())),
        };
        Some(Standing { number: store.number(), place }.into())
    }

    /// Returns the status for other threads.
    pub(super) fn view(&self, env: &Env, net: &Network) -> CoreView {
        let part = match &self.role {
            Role::None | Role::Demoted(..) => CoreRole::None,
            Role::Joining(_) if !self.voters.contains(&env.facts.node) => CoreRole::None,
            Role::Bootstrapping(..) => CoreRole::Bootstrapping,
            Role::Joining(_) => CoreRole::Joining,
            Role::Restoring(_) => CoreRole::Restoring,
            Role::Suspended(_) => CoreRole::Suspended,
            Role::Voting(core, _) => CoreRole::Voting(core.core_config().number),
        };
        // Core nodes send each other their store status when they connect, unless they are suspended.
        let has_store = |node| net.peers().any(|peer| peer.node == Some(node) && peer.store.is_some());
        let others = net.connected_core_nodes().filter(|node| part == CoreRole::None || has_store(*node)).count();
        let voter = self.voter();
        let reaches_majority = 2 * (others + usize::from(voter.is_some())) > self.voters.len();
        let log = voter.map(|core| CoreLog {
            round: core.round(),
            applied: core.applied() as u64,
            hears_majority: core.hears_majority(env.now),
        });
        let slow_write = self.slow_write(env.now);
        CoreView { part, reaches_majority, leader: voter.and_then(Core::leader), log, sent: net.sent(), slow_write }
    }
}

/// Role changes.
impl LocalCore {
    /// Handles the store status on an inbound connection. Messages on earlier connections may have been lost.
    pub(super) fn handle_inbound_store(&mut self, env: &Env, net: &mut Network, index: usize, status: Standing) {
        let Some(node) = net.peer(index).node else { return };
        net.peer(index).store = Some(status);
        if !net.other_core_nodes().contains(&node) {
            // It offers its store, or has missed a change of voters, or this node has.
            self.show_later_config(net, node, status);
            return self.input(env, net, CoreInput::Standing { from: node, standing: status });
        }
        if self.is_duplicate(env.now, net.peer(index)) {
            // The peer closes the connection. Closing it here while the peer is sending could discard this reply.
            net.peer(index).is_ignored = true;
            return net.reply(index, &FromCore::Occupied);
        }
        // Pledge before replying, because the peer acts on the last status it receives.
        self.pledge(env, net, status);
        if let Some(own) = self.store_info(env) {
            net.reply(index, &FromCore::Store(own));
        }
        // The peer may not be the process at its node's address, so reply on this connection.
        if let Some(core_config) = self
            .voter()
            .map(Core::core_config)
            .filter(|core_config| status.place.core_config().number < core_config.number)
        {
            net.reply(index, &FromCore::CoreConfig(Box::new(core_config.clone())));
        }
        self.input(env, net, CoreInput::Connected(node));
        self.handle_store(env, net, node, status);
    }

    /// Handles the store status of another core node.
    pub(super) fn handle_store(&mut self, env: &Env, net: &mut Network, node: NodeId, status: Standing) {
        let Standing { number, place } = status;
        let mut is_first_report = || self.unknown_stores.insert(node, number) != Some(number);
        match &mut self.role {
            Role::None | Role::Suspended(_) => {}
            Role::Joining(_) => self.pledge(env, net, status),
            Role::Demoted(..) => self.show_later_config(net, node, status),
            Role::Restoring(restoring) => {
                restoring.record(node, status);
                self.try_form(env, net);
            }
            Role::Bootstrapping(_, bootstrap) if place == Place::Founding(env.facts.founders()) => {
                bootstrap.record(node, number);
                self.try_form(env, net);
            }
            // A node that has a configuration sends it, and is counted then.
            Role::Bootstrapping(_, bootstrap) => {
                bootstrap.forget(node);
                if matches!(place, Place::Founding(_)) && is_first_report() {
                    tracing::error!(
                        node = node.0,
                        "this core node would create the cluster with other nodes; list the same nodes in [[peers]] \
                         everywhere and restart it"
                    );
                } else if place.core_config().number == 0 && is_first_report() {
                    tracing::warn!(
                        node = node.0,
                        "this core node has no cluster and was started without --create; if the cluster is new, \
                         restart it with --create"
                    );
                }
            }
            Role::Voting(core, _) => {
                if core.core_config().stores.get(&node).is_none_or(|known| *known == number) {
                    self.unknown_stores.remove(&node);
                } else if is_first_report() {
                    let core_configs = [core.core_config().id(), place.core_config()];
                    self.log_unknown_store(node, core_configs);
                }
                self.input(env, net, CoreInput::Standing { from: node, standing: status });
            }
        }
    }

    fn log_unknown_store(&self, node: NodeId, [own, theirs]: [CoreConfigId; 2]) {
        if theirs.number >= own.number.max(1) && theirs.restored_from != own.restored_from {
            return tracing::error!(
                node = node.0,
                "this core node belongs to a core that was restored from another store; stop it, empty its \
                 node.data_dir, start it without --create, and run `quorate core replace {node} --connect HOST:PORT`"
            );
        }
        tracing::error!(
            node = node.0,
            "this core node has lost its disk and does not vote; run `quorate core replace {node} --connect HOST:PORT`"
        );
        let lost: Vec<u16> = self.unknown_stores.keys().map(|node| node.0).collect();
        if 2 * lost.len() >= self.voters.len() {
            tracing::error!(
                ?lost,
                "a majority of core nodes lost their disks; groups keep serving but cannot fail over; restart those \
                 nodes with their original disks, or, if the disks are gone, restart this node with --restore \
                 (which may lose data)"
            );
        }
    }

    /// Handles the configuration reported by another core node.
    pub(super) fn handle_config(&mut self, env: &Env, net: &mut Network, node: NodeId, core_config: Box<CoreConfig>) {
        match &mut self.role {
            Role::Bootstrapping(_, bootstrap) => {
                bootstrap.record_config(node, core_config);
                self.try_form(env, net);
            }
            Role::Joining(store) if core_config.admits(env.facts.node, store.number(), store.pledge()) => {
                let store = store.clone();
                self.become_voter(env, net, store, *core_config);
            }
            Role::Demoted(store, last)
                if core_config.follows(last) && core_config.names(env.facts.node, store.number()) =>
            {
                let store = store.clone();
                self.become_voter(env, net, store, *core_config);
            }
            Role::Voting(..) => self.input(env, net, CoreInput::CoreConfig { from: node, core_config }),
            Role::None | Role::Joining(_) | Role::Demoted(..) | Role::Restoring(_) | Role::Suspended(_) => {}
        }
    }

    /// Discards the status of a core node whose link is down, because another process may answer next.
    pub(super) fn forget(&mut self, node: NodeId) {
        match &mut self.role {
            Role::Bootstrapping(_, bootstrap) => bootstrap.forget(node),
            Role::Restoring(restoring) => restoring.forget(node),
            Role::None | Role::Joining(_) | Role::Demoted(..) | Role::Voting(..) | Role::Suspended(_) => {}
        }
    }

    /// Finishes a bootstrap or a restore once its outcome is known.
    pub(super) fn try_form(&mut self, env: &Env, net: &mut Network) {
        let formed = match &mut self.role {
            Role::Bootstrapping(store, bootstrap) => match bootstrap.outcome() {
                Outcome::Waiting => None,
                Outcome::Excluded => {
                    // Persist this for the next start.
                    store.set_usage(Use::Join);
                    let message = "--create was given, but the cluster already exists and this node's core store is lost; \
                                   start it without --create and run `quorate core replace`";
                    return env.shared.fail(FailureKind::Rejected, message);
                }
                Outcome::Agreed(core_config) => {
                    // A new cluster may start at the latest version, without a round of confirmations.
                    store.require(FeatureVersion::LATEST);
                    tracing::info!(node = env.facts.node.0, "all core nodes are present; creating the cluster");
                    Some((store.clone(), *core_config))
                }
            },
            Role::Restoring(restoring) => restoring.try_finish(env),
            Role::None | Role::Joining(_) | Role::Demoted(..) | Role::Voting(..) | Role::Suspended(_) => None,
        };
        if let Some((store, core_config)) = formed {
            self.become_voter(env, net, store, core_config);
        }
    }

    fn become_voter(&mut self, env: &Env, net: &mut Network, mut store: Store, core_config: CoreConfig) {
        store.begin_config(&core_config);
        tracing::info!(node = env.facts.node.0, era = core_config.number, "joined the consistent core");
        self.role = Role::voting(&env.facts, store, core_config);
        self.topology.repeat();
        // Both ends must treat earlier messages as lost.
        self.announce_store(env, net);
        net.other_core_nodes().into_iter().for_each(|node| self.input(env, net, CoreInput::Connected(node)));
    }

    /// Binds a blank store to the first node that offers to restore the core.
    fn pledge(&mut self, env: &Env, net: &mut Network, status: Standing) {
        let Role::Joining(store) = &mut self.role else { return };
        let is_free = store.pledge().is_none() && self.voters.contains(&env.facts.node);
        let Some(pledge) = status.place.wants_pledge(status.number).filter(|_| is_free) else {
            return;
        };
        store.set_pledge(pledge);
        self.announce_store(env, net);
        tracing::info!(node = env.facts.node.0, "waiting for the consistent core to be restored");
    }

    /// Sends the store's new status, if it has reached the disk.
    fn announce_store(&mut self, env: &Env, net: &mut Network) {
        self.suspend_if_store_failed(env, net);
        if let Some(store) = self.store_info(env) {
            net.send_to_core(&ToCore::Store(store));
        }
    }

    /// Must follow every call that may write to the store, before anything is sent or read from the core.
    pub(super) fn suspend_if_store_failed(&mut self, env: &Env, net: &mut Network) {
        let (Role::Voting(_, store) | Role::Joining(store)) = &self.role else { return };
        let Some(error) = store.write_failure() else { return };
        tracing::error!(
            path = %store_path(&env.facts.settings).display(),
            %error,
            "cannot write the core store; this node keeps serving data but does not vote; free space or repair the disk, and \
             it resumes without a restart"
        );
        self.role = Role::Suspended(env.now.saturating_add(RESUME_EVERY));
        net.reconnect();
    }

    pub(super) fn try_resume(&mut self, env: &Env, net: &mut Network) {
        match &mut self.role {
            Role::Suspended(retry_at) if *retry_at <= env.now => *retry_at = env.now.saturating_add(RESUME_EVERY),
            _ => return,
        }
        let Some(store) = reopen(&env.facts) else { return };
        tracing::info!("the core store is writable again; rejoining the consistent core");
        self.role = Role::new(&env.facts, store);
        self.topology.repeat();
        self.suspend_if_store_failed(env, net);
        net.reconnect();
    }
}

impl Role {
    fn new(facts: &Facts, store: Store) -> Self {
        match (store.core_config(), store.usage()) {
            (Some(core_config), _) if !core_config.stores.contains_key(&facts.node) => {
                Self::Demoted(store, Box::new(core_config))
            }
            (Some(core_config), _) => Self::voting(facts, store, core_config),
            (None, Use::Found) => {
                let bootstrap = Bootstrap::new((facts.node, store.number()), facts.settings.core_nodes());
                Self::Bootstrapping(store, bootstrap)
            }
            (None, Use::Join) => {
                store.survive_write_failures();
                Self::Joining(store)
            }
        }
    }

    fn voting(facts: &Facts, store: Store, core_config: CoreConfig) -> Self {
        let (me, nodes) = (facts.node, core_config.stores.keys().copied().collect());
        let (birth, suspicion, patience) = (facts.birth(), facts.settings.replication().suspicion, facts.patience());
        // A core election must finish within the suspicion timeout, whatever its value.
        let round = (suspicion * 4 / 15).min(ROUND_MAX);
        let settings = CoreSettings { me, nodes, core_config, birth, suspicion, patience, round };
        store.survive_write_failures();
        let mut core = Core::new(settings, BufferedStore::new(store.clone()), clock::now());
        if facts.settings.is_explicit(KeyId::Suspicion) {
            core.fix_suspicion();
        }
        core.balancer_mut().configure(facts.settings.balance());
        core.balancer_mut().configure_leaders(facts.settings.leader_policy());
        Self::Voting(Box::new(core), store)
    }
}

fn reopen(facts: &Facts) -> Option<Store> {
    let (path, identity) = store_of(facts);
    let probe = path.with_extension("probe");
    fs::write(&probe, vec![0xA5; HEADROOM_BYTES]).and(fs::remove_file(&probe)).ok()?;
    Store::open(&path, &identity).inspect_err(|error| tracing::warn!(%error, "cannot reopen the core store")).ok()?
}

#[cfg(test)]
mod tests {
    use super::Deferrals;

    #[test]
    fn a_lasting_backlog_is_flushed_in_every_fifth_turn() {
        let mut deferrals = Deferrals::default();
        let flushed: Vec<u8> = (1..=13).filter(|turn| !deferrals.try_defer(*turn != 3)).collect();
        assert_eq!(flushed, [3, 8, 13], "only turn 3 has no backlog");
    }
}
