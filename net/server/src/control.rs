//! The control thread of a node: its role in the consistent core, and its connections to it.
//!
//! ```text
//!   other nodes ──▶ inbound ─────┐                       ┌──▶ CPUs: incarnation, members, group configurations
//!                                ├─▶ Core (core nodes) ──┤
//!   CPUs ──▶ requests, progress ─┤                       └──▶ inbound: the same
//!                                └─▶ links ──▶ other core nodes, and back
//! ```
//!
//! Every node has one. It registers the incarnation, sends heartbeats, forwards the engines' requests, and delivers the
//! core's decisions to the CPUs. On a core node it also runs [`Core`] and its store. It has its own transport on the
//! base peer port, so a busy CPU delays no heartbeat and a slow disk delays no CPU.
//!
//! Each component owns its state and its timers, which use the node's monotonic clock. This file runs the loop, and
//! `dispatch` routes messages and the core's outputs to the components.
//!
//! # Order
//! Heartbeats go first. Their connections are read in every turn, ahead of configuration updates and events, and they
//! are sent and read between any two messages of the core's log.
//!
//! # Threads
//! One, named `control`. It communicates with the CPUs only through the exchange. A voter writes its store on another.

mod cluster_time;
mod dispatch;
mod env;
mod events;
mod groups;
mod heartbeats;
mod joining;
mod local_core;
mod long_turns;
mod membership;
mod memory;
mod messages;
mod network;
mod operations;
mod probes;
mod registration;
mod standalone;
pub mod store;
mod subscribers;
mod survey;
mod tolerance;
mod topology;
mod updates;
mod upgrade;
mod users;
mod wills;

use std::sync::Arc;

use quorate_engine::control::consensus::{Core, CoreInput};
use quorate_engine::time::Instant;

use crate::context::Shared;
use crate::context::facts::Facts;
use crate::context::failure::FailureKind;
use crate::io::clock;
use crate::io::transport::{AnyTransport, CloseReason, ConnId, Handler, ListenerId, Outbox, PeerAddr, Wait, deliver};
use crate::wal::manifest::Manifest;

use env::Env;
use events::EventFeed;
use groups::{Groups, HeldUpdates};
use heartbeats::Heartbeats;
use joining::{Applicants, Reminders, Search};
use membership::Membership;
use messages::{FromCore, ToCore};
use network::{Arrival, Network};
use operations::Operations;
use probes::{Finding, Probes};
use standalone::Announcer;
use subscribers::SubscriberFeed;
use survey::Surveyor;
use tolerance::ToleranceFeed;
use topology::TopologyFeed;
use upgrade::Upgrade;
use users::UserFeed;
use wills::{Will, WillFeed};

pub use joining::JoinError;
pub(crate) use joining::Record;
#[doc(hidden)]
pub use joining::{RecordFile, resolve_settings};
pub(crate) use local_core::LocalCore;
pub use local_core::bootstrap as meeting;
pub(crate) use membership::FOUNDING_DELAY;
pub(crate) use network::INBOUND_MAX;
pub(crate) use registration::Registration;
pub(crate) use store::store_of;
#[doc(hidden)]
pub use store::store_path;

/// The components of the control thread.
pub(crate) struct Control {
    env: Env,
    net: Network,
    core: LocalCore,
    registration: Registration,
    membership: Membership,
    groups: Groups,
    heartbeats: Heartbeats,
    members: MemberServices,
    operations: Operations,
    events: EventFeed,
    upgrade: Upgrade,
    users: UserFeed,
    topology: TopologyFeed,
    /// The configuration updates that wait for the feature version to be raised, or for the cluster time.
    held_updates: HeldUpdates,
}

/// What a node does for the others, mostly as a voter.
#[derive(Default)]
struct MemberServices {
    probes: Probes,
    applicants: Applicants,
    reminders: Reminders,
    search: Search,
    tolerance: ToleranceFeed,
    surveyor: Surveyor,
    standalone: Announcer,
    subscribers: SubscriberFeed,
    will: WillFeed,
}

impl Control {
    pub(crate) fn new(
        facts: Arc<Facts>,
        shared: Arc<Shared>,
        mut core: LocalCore,
        (registration, record): (Registration, Option<Record>),
        outbox: Outbox,
    ) -> Self {
        let env = Env { facts, shared, now: clock::now() };
        let (mut net, membership) = (
            Network::new(outbox),
            Membership::new(&env, [core.stored_founding(), registration.saved_founding()], record),
        );
        core.follow_voters(&env, &mut net, membership.members().voters());
        let upgrade = Upgrade::new(&env, core.state_to_restore());
        // A core of one waits for no other node.
        core.try_form(&env, &mut net);
        Self {
            membership,
            groups: Groups::new(env.facts.placement.slots()),
            heartbeats: Heartbeats::default(),
            members: MemberServices::default(),
            operations: Operations::default(),
            events: EventFeed::new(),
            users: UserFeed::default(),
            topology: TopologyFeed::new(&env),
            held_updates: HeldUpdates::default(),
            env,
            net,
            core,
            registration,
            upgrade,
        }
    }

    /// Runs until the node stops. Returns the manifest of its data, if it was admitted.
    pub(crate) fn run(mut self, mut transport: AnyTransport) -> Option<Manifest> {
        Arc::clone(&self.env.shared).survives(|| self.serve(&mut transport));
        self.registration.into_manifest()
    }

    fn serve(&mut self, transport: &mut AnyTransport) {
        while !self.env.shared.exchange.is_closed() {
            let mut wait = Wait::Until(Some(self.begin_turn(Some(transport))));
            if self.has_backlog() {
                wait = Wait::No;
                transport.turn(self, wait);
                self.handle_backlog();
            }
            transport.turn(self, wait);
        }
    }

    /// Does the work that is due, and returns when more will be. A simulated node has no `transport` whose sockets it could watch.
    pub(crate) fn begin_turn(&mut self, transport: Option<&AnyTransport>) -> Instant {
        self.env.now = clock::now();
        // First, like a received message: an outcome starts the next operation, whose outputs the tick must perform.
        if self.core.poll_store(&self.env, &mut self.net) {
            self.perform();
        }
        self.follow_cluster_time();
        self.tick();
        self.topology.tick(&self.env, &mut self.net, self.membership.members(), transport);
        self.core.flush_store(&self.env);
        self.wake_at()
    }

    /// Reviews the cluster time, and lets the CPUs begin with their groups once there is one.
    fn follow_cluster_time(&mut self) {
        if !self.registration.is_formed() && !self.held_updates.is_empty() {
            self.handle_updates(Vec::new());
        }
        if !self.registration.is_in_cluster() {
            return;
        }
        let was_settled = self.env.shared.cluster_time.is_settled();
        self.topology.tick_clock(&self.env, &mut self.net, &self.membership);
        if !was_settled && self.env.shared.cluster_time.is_settled() {
            self.handle_updates(Vec::new());
        }
    }

    /// Whether the core has deferred work so that heartbeats can go first.
    pub(crate) fn has_backlog(&self) -> bool {
        self.core.voter().is_some_and(Core::has_backlog)
    }

    pub(crate) fn handle_backlog(&mut self) {
        let was_leader = self.core.voter().is_some_and(Core::is_leader);
        self.core.drive(&self.env, &mut self.net, |core| core.handle_backlog(clock::now()));
        if !was_leader && self.core.voter().is_some_and(Core::is_leader) {
            // Its first plan then leaves with the log that it has adopted, and followers write both at once.
            self.env.now = clock::now();
            self.core.tick(&self.env, &mut self.net);
        }
        self.perform();
    }

    /// After a failure, nothing may leave this thread: it may depend on a write that has failed.
    fn has_failed(&self) -> bool {
        if let Some(message) = self.core.store_failure() {
            self.env.shared.fail(FailureKind::Storage, message);
        }
        self.env.shared.termination.is_aborted()
    }

    fn wake_at(&self) -> Instant {
        let timers = [
            self.net.wake_at(),
            self.core.wake_at(),
            self.registration.wake_at(&self.core, &self.upgrade),
            self.members.probes.wake_at(),
            self.members.search.wake_at(),
            self.operations.wake_at(),
            self.events.wake_at(&self.net, &self.core),
            self.users.wake_at(),
            Some(self.topology.wake_at()),
            (self.registration.is_in_cluster() && !self.topology.has_clock_begun(&self.env)).then_some(self.env.now),
            Some(self.heartbeats.look_at()),
        ];
        timers.into_iter().flatten().fold(self.heartbeats.wake_at(&self.core), Instant::min)
    }

    /// Does the work that is due.
    fn tick(&mut self) {
        let (env, net, core, own) = (&self.env, &mut self.net, &mut self.core, self.registration.replica());
        core.try_resume(env, net);
        core.follow_voters(env, net, self.membership.members().voters());
        self.members.search.tick(env, net, self.membership.directory(), || self.membership.cluster());
        net.redial(env, self.membership.members());
        self.upgrade.tick(env, net, core);
        self.registration.tick(env, net, core, &self.upgrade);
        if self.heartbeats.tick(env, net, core, own) {
            self.topology.record_heartbeat();
            env.shared.stalls.log(env.now);
            net.close_late_handshakes(env.now);
            self.members.tolerance.publish(env, net, core, own);
            let reminds = self.membership.has_record() && core.voter().is_some_and(Core::is_leader);
            self.members.reminders.tick(env, net, reminds.then(|| self.membership.members()));
        }
        self.members.surveyor.tick(env, net, core, (self.membership.members(), &self.groups));
        self.members.standalone.tick(env, net, self.membership.members());
        self.members.subscribers.tick(env, net, self.membership.members());
        self.members.will.tick(env, net, self.membership.members(), own);
        self.members.probes.expire(env.now, net.outbox());
        if let Some(from) = own {
            self.heartbeats.report_load(env, net, core, from);
            for (group, ask) in self.groups.take_requests(env) {
                core.submit(env, net, ToCore::Ask { from, group, ask });
            }
        }
        self.submit_operation();
        self.core.tick(&self.env, &mut self.net);
        self.perform();
        for (conn, reply) in self.members.applicants.take_replies(&self.env, || self.membership.cluster()) {
            self.net.send(conn, &FromCore::Join(reply));
        }
        self.env.shared.exchange.set_core(self.core.view(&self.env, &self.net));
    }

    /// Acts on the proof that a process has exited.
    fn handle_exit(&mut self, Will { replica, led, .. }: &Will) {
        self.env.shared.exchange.post_exit(*replica, led);
        self.core.input(&self.env, &mut self.net, CoreInput::Gone(*replica));
        tracing::info!(node = replica.node.0, led = led.len(), "received the exit notice of a process");
    }

    /// Sends or retries this node's next core operation. Until it is admitted, it sends only the keys of a backup.
    fn submit_operation(&mut self) {
        let Self { env, net, core, registration, operations, .. } = self;
        let Some(from) = registration.replica() else { return };
        if operations.is_idle(env.now) {
            let next = if registration.is_admitted() {
                let internal = operations
                    .take_announcement(env)
                    .or_else(|| operations.take_password(env))
                    .or_else(|| registration.take_key(env))
                    .or_else(|| self.upgrade.take_step())
                    .or_else(|| operations.take_zone(env))
                    .or_else(|| operations.take_machine_step(env))
                    .or_else(|| self.groups.take_offer());
                internal
                    .map(operations::internal)
                    .or_else(|| operations.take_growth(env, core))
                    .or_else(|| operations::take_queued(env, core))
            } else {
                registration.take_backup_keys(env, core).map(operations::internal)
            };
            operations.start(env.now, next);
        }
        if let Some((number, operation)) = operations.take_due(env.now) {
            core.submit(env, net, ToCore::Operate { from, number, operation });
        }
    }
}

impl Handler for Control {
    fn fetched(&mut self) {
        self.env.now = clock::now();
    }

    fn accepted(&mut self, _listener: ListenerId, conn: ConnId, peer: PeerAddr) {
        self.net.accept(&self.env, conn, peer);
    }

    fn connected(&mut self, conn: ConnId) {
        let own = self.registration.replica();
        self.net.send_hello(&self.env, conn, own);
        self.members.reminders.handle_connected(&self.env, &mut self.net, (conn, own), || self.membership.cluster());
    }

    fn received(&mut self, conn: ConnId, bytes: &[u8]) {
        match self.net.find_inbound(conn) {
            Some(index) => match self.net.classify(index, bytes) {
                Arrival::Frames => self.read_inbound(index, bytes),
                Arrival::Layered => deliver(self, conn, bytes),
                Arrival::Exit(will) => self.handle_exit(&will),
                Arrival::Nothing => {}
            },
            None => self.read_link(conn, bytes),
        }
        self.perform();
    }

    fn drained(&mut self, _conn: ConnId) {}

    fn closed(&mut self, conn: ConnId, reason: CloseReason) {
        let Self { env, net, core, .. } = self;
        if let Some((node, _)) = net.take_link(conn) {
            tracing::debug!(node = node.0, %reason, "no connection to a core node");
            core.forget(node);
            core.drive(env, net, Core::end_rest);
        }
        net.forget_mesh(conn);
        self.members.applicants.forget(conn);
        let replica = net.remove_inbound(conn).and_then(|peer| peer.replica);
        match self.members.probes.handle_close(net, conn, reason, replica) {
            Some(Finding::Gone(replica)) => core.input(env, net, CoreInput::Gone(replica)),
            Some(Finding::Suspect(target)) if core.voter().is_some() => {
                self.members.probes.start(env, net.outbox(), self.membership.members(), target);
            }
            Some(Finding::Suspect(_)) | None => {}
        }
    }

    fn outbox(&mut self) -> &mut Outbox {
        if self.has_failed() {
            self.net.outbox().close_all();
        }
        self.net.outbox()
    }
}
