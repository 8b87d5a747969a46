//! Tracks this node's role in the consistent core, and the stores and configurations that other core nodes report.

pub mod bootstrap;
pub(super) mod restoring;

use std::time::Duration;

use quorate_engine::control::core::{Core, CoreInput, CoreSettings, Era, EraStore as _, Place, Standing};
use quorate_engine::feature::FeatureVersion;
use quorate_engine::ids::NodeId;
use quorate_engine::time::Instant;

use super::Control;
use super::dispatch::inbound::Visitor;
use super::messages::{FromCore, ToCore};
use super::store::{Store, Use};
use crate::io::clock;
use crate::server::context::exchange::CorePart;
use crate::server::context::facts::Facts;
use bootstrap::{Meeting, Met};
use restoring::Restoring;

/// The longest round of an election of the core, which takes two or three of them.
const ROUND_MAX: Duration = Duration::from_millis(40);

/// This node's role in the core.
pub(crate) enum Part {
    /// Not a core node.
    None,
    /// Bootstrapping: the other stores are not known yet.
    Meeting(Box<Store>, Box<Meeting>),
    /// It has lost its store and waits to be readmitted.
    Joining(Box<Store>),
    /// Restoring the core from its own store.
    Restoring(Box<Restoring>),
    /// A voting member.
    Core(Box<Core<Store>>, Box<Store>),
    /// A member that cannot write its store.
    Suspended { retry_at: Instant },
}

impl Control {
    pub(super) fn core(&self) -> Option<&Core<Store>> {
        match &self.part {
            Part::Core(core, _) => Some(core),
            Part::None | Part::Meeting(..) | Part::Joining(_) | Part::Restoring(_) | Part::Suspended { .. } => None,
        }
    }

    /// Returns the store status that this node sends to other core nodes.
    pub(super) fn standing(&self) -> Option<Standing> {
        let (number, place) = match &self.part {
            Part::None | Part::Suspended { .. } => return None,
            Part::Meeting(store, _) => (store.number(), Place::Founding(self.facts.founders())),
            Part::Joining(store) => {
                (store.number(), store.pledge().map_or(Place::Joining, |pledge| Place::Pledged(pledge.to)))
            }
            Part::Restoring(restoring) => return Some(restoring.standing()),
            Part::Core(core, store) => (store.number(), Place::In(core.era().id())),
        };
        Some(Standing { number, place })
    }

    /// Handles the store status of another core node.
    pub(super) fn handle_store_status(&mut self, node: NodeId, standing: Standing) {
        let is_of_another = self.is_of_another_core(standing.place);
        let Some(link) = self.links.iter_mut().find(|link| link.node == node) else { return };
        let Standing { number, place } = standing;
        match &mut self.part {
            Part::None | Part::Suspended { .. } => {}
            Part::Joining(_) => self.pledge(standing),
            Part::Restoring(_) => self.hear_while_restoring(node, standing),
            Part::Meeting(_, meeting) if matches!(place, Place::Founding(nodes) if nodes != self.facts.founders()) => {
                meeting.forget(node);
                if link.unknown_store_logged.replace(number) != Some(number) {
                    tracing::error!(
                        node = node.0,
                        "this core node would create the cluster with other nodes; list the same nodes in [[peers]] \
                         everywhere and restart it"
                    );
                }
            }
            // A node that has a configuration sends it, and is counted then.
            Part::Meeting(_, meeting) if matches!(place, Place::Founding(_)) => {
                meeting.hear(node, number);
                self.end_meeting();
            }
            Part::Meeting(_, meeting) => {
                meeting.forget(node);
                if place.era().number == 0 && link.unknown_store_logged.replace(number) != Some(number) {
                    tracing::warn!(
                        node = node.0,
                        "this core node has no cluster and was started without --create; if the cluster is new, \
                         restart it with --create"
                    );
                }
            }
            Part::Core(core, _) => {
                let is_named = core.era().names(node, number);
                let said = core::mem::replace(&mut link.unknown_store_logged, (!is_named).then_some(number));
                if !is_named && said != Some(number) && is_of_another {
                    tracing::error!(
                        node = node.0,
                        "this core node belongs to a core that was restored from another store; stop it, empty its \
                         node.data_dir, start it without --create, and run `quorate core replace {node} --connect \
                         HOST:PORT`"
                    );
                } else if !is_named && said != Some(number) {
                    tracing::error!(
                        node = node.0,
                        "this core node has lost its disk and does not vote; run `quorate core replace {node} \
                         --connect HOST:PORT`"
                    );
                    self.log_if_majority_is_lost();
                }
                self.input(CoreInput::Standing { from: node, standing });
            }
        }
    }

    /// Logs if so many core nodes have lost their stores that none can be readmitted.
    fn log_if_majority_is_lost(&self) {
        let lost = self.links.iter().filter(|link| link.unknown_store_logged.is_some());
        let lost: Vec<u16> = lost.map(|link| link.node.0).collect();
        let node_count = self.facts.settings.core_nodes().len();
        if 2 * (node_count - lost.len()) <= node_count {
            tracing::error!(
                ?lost,
                "a majority of core nodes lost their disks; groups keep serving but cannot fail over; restart those \
                 nodes with their original disks, or, if the disks are gone, restart this node with --restore \
                 (which may lose data)"
            );
        }
    }

    /// Handles the store status on an inbound connection. Messages on earlier connections may have been lost.
    pub(super) fn hear_visitor(&mut self, index: usize, node: NodeId, standing: Standing) {
        if !self.is_other_core_node(node) {
            return;
        }
        self.visitors[index].shown = Some(standing);
        let conn = self.visitors[index].conn;
        if self.is_rival(index) {
            // The peer closes the connection. Closing it here while the peer is sending could discard this reply.
            self.visitors[index].is_rival = true;
            return self.send(conn, &FromCore::Occupied);
        }
        // Pledge before replying, because the peer acts on the last status it receives.
        self.pledge(standing);
        if let Some(own) = self.standing() {
            self.send(conn, &FromCore::Store(own.into()));
        }
        // The peer may not be the process at its node's address, so reply on this connection.
        if let Some(era) = self.core().map(Core::era).filter(|era| standing.place.era().number < era.number).cloned() {
            self.send(conn, &FromCore::Era(Box::new(era)));
        }
        self.input(CoreInput::Connected(node));
        self.handle_store_status(node, standing);
    }

    fn is_other_core_node(&self, node: NodeId) -> bool {
        self.links.iter().any(|link| link.node == node)
    }

    /// Whether an inbound peer has an unknown store while another process of its node seems alive. Either a second
    /// process was started, or the first has only just exited.
    pub(super) fn is_rival(&self, index: usize) -> bool {
        let Part::Core(core, _) = &self.part else { return false };
        let Visitor { node: Some(node), run, shown: Some(shown), .. } = self.visitors[index] else {
            return false;
        };
        let is_current = run.is_some() && run == core.state().and_then(|state| state.current(node));
        // A bootstrapping process learns that the cluster exists, and exits.
        let is_stranger = !core.era().names(node, shown.number) && !matches!(shown.place, Place::Founding(_));
        is_stranger && !is_current && core.is_heard(node, self.now)
    }

    /// Handles the configuration reported by another core node.
    pub(super) fn hear_era(&mut self, node: NodeId, era: Box<Era>) {
        if !self.is_other_core_node(node) {
            return;
        }
        match &mut self.part {
            Part::None | Part::Restoring(_) | Part::Suspended { .. } => {}
            Part::Meeting(_, meeting) => {
                meeting.hear_era(node, era);
                self.end_meeting();
            }
            Part::Joining(store) if era.admits(self.facts.node, store.number(), store.pledge()) => {
                let store = (**store).clone();
                self.take_part(store, &era);
            }
            Part::Joining(_) => {}
            Part::Core(..) => self.input(CoreInput::Era { from: node, era }),
        }
    }

    /// Finishes bootstrap once its outcome is known.
    pub(super) fn end_meeting(&mut self) {
        let Part::Meeting(store, meeting) = &self.part else { return };
        let mut store = (**store).clone();
        match meeting.outcome() {
            Met::Waiting => {}
            Met::Excluded => {
                // Persist this for the next start.
                store.set_usage(Use::Join);
                tracing::error!(
                    node = self.facts.node.0,
                    "--create was given, but the cluster already exists and this node's core store is lost; \
                     exiting; start it without --create and run `quorate core replace`"
                );
                std::process::exit(1);
            }
            Met::Agreed(era) => {
                // A new cluster may start at the latest version, without a round of confirmations.
                store.require(FeatureVersion::LATEST);
                tracing::info!(node = self.facts.node.0, "all core nodes are present; creating the cluster");
                self.take_part(store, &era);
            }
        }
    }

    /// Takes part in the core, in an era that names the store here.
    pub(super) fn take_part(&mut self, mut store: Store, era: &Era) {
        store.begin_era(era);
        tracing::info!(node = self.facts.node.0, era = era.number, "joined the consistent core");
        self.part = Part::core(&self.facts, store, era.clone());
        self.suspend_if_store_failed();
        // Both ends must treat earlier messages as lost.
        if let Some(standing) = self.standing() {
            self.say_to_core(&ToCore::Store(standing.into()));
        }
        let others: Vec<NodeId> = self.links.iter().map(|link| link.node).collect();
        others.into_iter().for_each(|node| self.input(CoreInput::Connected(node)));
    }
}

impl Part {
    /// Prepares to restore the core from `store`; `None` if it holds nothing to restore.
    pub(crate) fn restoring(facts: &Facts, store: Store) -> Option<Self> {
        let restoring = Restoring::new(facts.node, store, facts.settings.core_nodes())?;
        Some(Self::Restoring(Box::new(restoring)))
    }

    /// Resumes the role recorded in `store`.
    pub(crate) fn new(facts: &Facts, store: Store) -> Self {
        match (store.era(), store.usage()) {
            (Some(era), _) => Self::core(facts, store, era),
            (None, Use::Found) => {
                let meeting = Meeting::new((facts.node, store.number()), facts.settings.core_nodes());
                Self::Meeting(Box::new(store), Box::new(meeting))
            }
            (None, Use::Join) => {
                tracing::warn!(
                    node = facts.node.0,
                    "this core node has an empty store, so it serves data but does not vote; if it lost its disk, \
                     run `quorate core replace {} --connect HOST:PORT`; if the cluster is new, restart it with \
                     --create",
                    facts.node
                );
                store.survive_write_failures();
                Self::Joining(Box::new(store))
            }
        }
    }

    /// Returns the role for status reports.
    pub(super) fn shown(&self) -> CorePart {
        match self {
            Self::None => CorePart::None,
            Self::Meeting(..) => CorePart::Meeting,
            Self::Joining(_) => CorePart::Joining,
            Self::Restoring(_) => CorePart::Restoring,
            Self::Suspended { .. } => CorePart::Suspended,
            Self::Core(core, _) => CorePart::Voting(core.era().number),
        }
    }

    /// Takes part in the core.
    pub(super) fn core(facts: &Facts, store: Store, era: Era) -> Self {
        let replication = facts.settings.replication();
        let settings = CoreSettings {
            me: facts.node,
            nodes: facts.settings.core_nodes().to_vec(),
            era,
            birth: facts.birth(),
            suspicion: replication.suspicion,
            patience: facts.patience(),
            // A core election must finish within the suspicion timeout, whatever its value.
            round: (replication.suspicion * 4 / 15).min(ROUND_MAX),
        };
        store.survive_write_failures();
        let mut core = Core::new(settings, store.clone(), clock::now());
        core.balancer_mut().configure(facts.settings.balance());
        Self::Core(Box::new(core), Box::new(store))
    }
}
