//! Handles messages from core nodes, this node's own core included.

use quorate_client::wire::{Body, RejectCode, Stage};
use quorate_engine::control::consensus::CoreInput;
use quorate_engine::control::founding::{ClusterIdentity, Founding};
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::NodeId;
use quorate_engine::router::GroupUpdate;

use super::{Next, read};
use crate::context::failure::FailureKind;
use crate::context::greeting;
use crate::control::joining::ClusterMap;
use crate::control::messages::{FromCore, Roster, StoreInfo, ToCore};
use crate::control::{Control, events, upgrade, users};
use crate::io::clock;
use crate::io::transport::{Close, ConnId};

impl Control {
    pub(in crate::control) fn read_link(&mut self, conn: ConnId, bytes: &[u8]) {
        if let Some((node, beacons)) = self.net.read_mesh(&self.env, conn, bytes) {
            return beacons.into_iter().for_each(|beacon| self.topology.handle_beacon(&self.env, node, beacon));
        }
        let Some((node, mut reader)) = self.net.take_link(conn) else {
            return self.members.reminders.handle_reply(&self.env, conn, bytes);
        };
        if !self.net.is_foreign(node) {
            self.topology.record_traffic(node);
        }
        let is_open = read(&mut reader, bytes, |frame| {
            frame
                .inspect_err(|error| tracing::warn!(node = node.0, %error, "a core node sent a malformed frame"))
                .map_or(Next::Close, |frame| self.handle_link_frame(node, conn, frame.body))
        });
        if !is_open {
            self.net.outbox().close(conn, Close::Now);
        } else if reader.stage() == Stage::Core {
            // That node may be the core's leader.
            self.registration.retry_now(self.env.now);
        }
        self.net.restore_link(node, conn, reader);
    }

    fn handle_link_frame(&mut self, node: NodeId, conn: ConnId, body: Body<'_>) -> Next {
        let Self { env, net, core, .. } = self;
        match body {
            Body::Welcome(welcome) if greeting::is_expected(&env.facts, &welcome, node) => {
                net.handle_welcome(node);
                self.membership.record_welcome(env, node);
                if let Some(store) = core.store_info(env) {
                    net.send(conn, &ToCore::Store(store));
                }
                let (next, founding) = (env.shared.exchange.journal().next(), self.membership.founding().cloned());
                net.send(conn, &ToCore::Events { next, founding, supported: Some(FeatureVersion::LATEST) });
                // It may have been away while all the voters that it knows were demoted.
                if let Some(cluster) = core.voter().and_then(|_| self.membership.cluster()) {
                    net.send(conn, &ToCore::Directory(Box::new(cluster)));
                }
                core.input(env, net, CoreInput::Connected(node));
                self.heartbeats.send_now(env.now);
                return Next::Established;
            }
            Body::Welcome(other) => {
                net.handle_rejection(node, "an unexpected node answered; check [[peers]]", other.node)
            }
            // A running member stays: one misconfigured daemon must not stop the nodes that hold the data.
            Body::Reject(reject) if greeting::is_build_rejected(&reject) && self.registration.replica().is_none() => {
                env.shared.fail(FailureKind::Rejected, reject.text);
            }
            Body::Reject(reject)
                if reject.code == RejectCode::WrongCluster
                    && let Some(identity) = ClusterIdentity::from_bits(reject.ours) =>
            {
                self.membership.handle_identity(env, core, node, identity, greeting::founding_of(&reject));
            }
            Body::Reject(reject) if reject.code == RejectCode::NotRegistered => {
                tracing::debug!(node = node.0, text = reject.text, "a core node is not ready for connections");
            }
            Body::Reject(reject) => {
                let will_retry = env.shared.security.record_rejection(node, reject.code);
                if !will_retry {
                    net.handle_rejection(node, reject.text, node);
                }
            }
            Body::Control(_) if net.is_foreign(node) => return Next::Continue,
            Body::Control(control) => match serde_json::from_slice(control.json.as_bytes()) {
                Ok(FromCore::Occupied) => net.handle_occupied(env, node),
                Ok(FromCore::Ping { sent_ns }) => {
                    net.send(conn, &ToCore::Pong { sent_ns, clock_ns: clock::now().0 });
                    return Next::Continue;
                }
                Ok(FromCore::Survey) => {
                    if let Some(report) = self.members.surveyor.take_report(env, net, core) {
                        // The link that is being read is not among those to the core.
                        net.send_to_core(&report);
                        net.send(conn, &report);
                    }
                    return Next::Continue;
                }
                Ok(FromCore::Invitation) => {
                    core.offer_store(env, net);
                    // The announcement skips the link that is being read.
                    core.store_info(env).into_iter().for_each(|store| net.send(conn, &ToCore::Store(store)));
                    return Next::Continue;
                }
                Ok(message) => {
                    self.handle_from_core(node, message);
                    return Next::Continue;
                }
                Err(error) => {
                    tracing::warn!(node = node.0, %error, "cannot decode a message from a core node; check its version");
                }
            },
            _ => {}
        }
        Next::Close
    }

    pub(super) fn handle_from_core(&mut self, from: NodeId, message: FromCore) {
        let Self { env, net, core, registration, membership, .. } = self;
        match message {
            FromCore::Store(StoreInfo { founding: Some(founding), is_foreign, .. }) => {
                let is_foreign = is_foreign || membership.founding().is_some_and(|own| !own.accepts(&founding));
                net.set_foreign(from, is_foreign);
                if !is_foreign {
                    self.advance_founding(founding);
                }
                self.membership.record_conflict(&self.env, from, is_foreign);
            }
            FromCore::Store(store) => {
                if self.upgrade.admit(from, store.supported) {
                    core.handle_store(env, net, from, store.standing);
                }
            }
            FromCore::CoreConfig(core_config) => core.handle_config(env, net, from, core_config),
            FromCore::Registered { replica, nonce, log } => {
                if registration.complete(env, replica, nonce, log) {
                    self.heartbeats.send_now(env.now);
                    membership.bind();
                    registration.try_admit(env, membership.founding(), &mut self.groups, &mut self.operations);
                }
                registration.check_current(env, replica);
            }
            FromCore::Current { replica } => registration.check_current(env, replica),
            FromCore::Events(events) => events::record(env, &events, registration.replica(), &mut self.groups),
            FromCore::Operated { to, number, outcome } => {
                if registration.replica() == Some(to) && self.operations.complete(env, number, outcome) {
                    self.submit_operation();
                }
            }
            FromCore::Rejected(why) => env.shared.fail(FailureKind::Rejected, why.to_string()),
            FromCore::Roster(roster) => self.handle_roster(*roster),
            FromCore::Update { config, missing, is_closing, map, .. } => {
                let (config, missing, map) = (config.into(), missing.into(), map.map(Into::into));
                self.handle_updates(vec![GroupUpdate { config, missing, is_closing, map }]);
            }
            FromCore::Updates(batch) => self.handle_updates(batch.0),
            FromCore::Directory(cluster) => self.handle_directory(*cluster),
            FromCore::Tolerance(tolerance) => self.members.tolerance.adopt(env, core, tolerance),
            FromCore::Activity { node, activity } => self.members.surveyor.record(env, node, *activity),
            FromCore::Beacon(beacon) => self.topology.handle_beacon(env, from, beacon),
            FromCore::LongTurn => env.shared.exchange.post_long_turn(from),
            FromCore::Standalone(listener) => env.shared.record_standalone(from, listener),
            FromCore::Subscribers(report) => env.shared.remote_subscribers.record(from, &report),
            FromCore::Will(will) => net.wills.record(from, will),
            // These concern only their link.
            FromCore::Occupied
            | FromCore::Ping { .. }
            | FromCore::Survey
            | FromCore::Join(_)
            | FromCore::Invitation => {}
        }
    }

    fn handle_roster(&mut self, roster: Roster) {
        let Self { env, registration, membership, .. } = self;
        let Roster { version, listeners, removed, upgrade, quorums, users, machines, caches, passwords, supported } =
            roster;
        // Before the users, whose index confirms both.
        passwords.into_iter().for_each(|report| env.shared.security.keyring().record(&report));
        if let Some((index, rules)) = users {
            users::record(env, index, &rules);
        }
        upgrade::record(env, quorums, machines);
        self.upgrade.handle_status(env, upgrade, supported);
        registration.check_machines(env);
        membership.record_roster(env, version, &listeners, &removed);
        membership.record_caches(caches);
    }

    /// Passes the configuration updates that are new to the CPUs, all at once.
    pub(in crate::control) fn handle_updates(&mut self, mut updates: Vec<GroupUpdate>) {
        let Self { env, registration, groups, .. } = self;
        if !updates.is_empty() {
            self.upgrade.record_groups();
        }
        // No CPU learns of the groups of an outdated cluster.
        if !env.shared.upgrade.is_supported() {
            return self.held_updates.hold(updates);
        }
        updates.splice(..0, self.held_updates.take());
        if !updates.is_empty() {
            registration.record_formed();
        }
        // A group may lead as soon as a CPU has both its update and the incarnation, so the later of them waits.
        if registration.is_admitted() && !env.shared.cluster_time.is_settled() {
            return self.held_updates.hold(updates);
        }
        registration.try_admit(env, self.membership.founding(), groups, &mut self.operations);
        updates.retain(|update| groups.record(update));
        if updates.iter().any(|update| update.map.is_some()) {
            registration.save_maps(env, groups);
        }
        if !updates.is_empty() {
            env.shared.exchange.post_updates(&updates);
        }
    }

    /// Adopts a newer directory, and passes it on to the nodes that are connected here.
    pub(super) fn handle_directory(&mut self, cluster: ClusterMap) {
        let is_newer = self.membership.record_directory(&self.env, cluster.clone());
        if is_newer || self.membership.gains_identity(&cluster.founding) {
            self.advance_founding(cluster.founding);
            self.publish_directory();
        }
    }

    pub(super) fn publish_directory(&mut self) {
        if let Some(cluster) = self.membership.cluster() {
            self.net.publish_to_linked(&FromCore::Directory(Box::new(cluster)));
        }
    }

    /// Adopts and saves the founding of a core. Returns whether it is new.
    pub(super) fn advance_founding(&mut self, founding: Founding) -> bool {
        let is_new = self.membership.advance(&self.env, founding);
        if is_new {
            self.registration.save_founding(&self.env, self.membership.founding());
        }
        is_new
    }
}
