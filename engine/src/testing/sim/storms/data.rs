//! A simulated data thread: one engine with default timeouts and no clients.

use core::time::Duration;

use super::control::ControlMessage;
use super::thread::{Sent, Turn};
use crate::base::feature::UpgradeStage;
use crate::base::ids::{Epoch, GroupId, NodeId, ReplicaId};
use crate::base::slots::SlotMap;
use crate::base::time::Instant;
use crate::config::{Config, GroupConfig};
use crate::control::record::Record;
use crate::control::state::Birth;
use crate::control::update::GroupUpdate;
use crate::engine::{Engine, Input};
use crate::group::output::{Output, Outputs};
use crate::protocol::message::Envelope;
use crate::testing::parcel::OwnedMessage;
use crate::testing::sim::meter::Meter;
use crate::util::flat::FlatMap;

/// The cost of sending or receiving a replication message.
const MESSAGE_NS: u64 = 1_000;
/// The cost of following a configuration update.
const UPDATE_NS: u64 = 4_000;
/// How often the daemon collects the groups without a quorum, at 1,024 groups.
const REPORT_EVERY: Duration = Duration::from_millis(80);

pub(in crate::testing::sim) enum DataMessage {
    Registered(ReplicaId),
    Connected(ReplicaId),
    Updates(Vec<GroupUpdate>),
    Peer(ReplicaId, GroupId, Epoch, OwnedMessage),
    /// Sent with each heartbeat, so that an idle thread shows progress.
    Wake,
}

pub(super) struct DataThread {
    node: NodeId,
    slots: SlotMap,
    node_count: u16,
    engine: Option<(ReplicaId, Engine)>,
    /// Messages that wait for the registration.
    early: Vec<DataMessage>,
    versions: FlatMap<GroupId, u64>,
    turn_count: u64,
    without_quorum: Vec<GroupId>,
    report_at: Instant,
    meter: Meter,
}

impl DataThread {
    pub(super) fn new(node: NodeId, birth: &Birth) -> Self {
        let (slots, node_count) = (birth.slots, u16::try_from(birth.nodes.len()).expect("nodes have 16-bit ids"));
        let (early, versions, without_quorum) = Default::default();
        Self {
            node,
            slots,
            node_count,
            engine: None,
            early,
            versions,
            turn_count: 0,
            without_quorum,
            report_at: Instant(0),
            meter: Meter::default(),
        }
    }

    pub(super) fn turn(&mut self, turn: &mut Turn, inbox: Vec<DataMessage>) {
        self.turn_count += 1;
        let began = turn.now();
        inbox.into_iter().for_each(|message| self.handle(turn, message));
        let Some((me, engine)) = &mut self.engine else { return };
        let now = turn.now();
        perform(turn, *me, engine.end_turn(now));
        self.meter.record_turn(engine, turn.now(), turn.now().since(began));
        if now >= self.report_at {
            (self.without_quorum, self.report_at) = (engine.review_leaders(now).0, now.saturating_add(REPORT_EVERY));
        }
    }

    pub(super) fn wake_at(&self) -> Instant {
        self.engine.as_ref().and_then(|(_, engine)| engine.wake_at()).unwrap_or(Instant(u64::MAX))
    }

    /// Returns its part of a heartbeat.
    pub(super) fn report(&self) -> (Vec<u64>, Vec<GroupId>) {
        (vec![self.turn_count], self.without_quorum.clone())
    }

    /// Whether it knows this version of a group, and leads the group with a quorum.
    pub(super) fn serves(&self, record: &Record) -> bool {
        let group = record.active().group;
        self.versions.get(&group) == Some(&record.version())
            && self.engine.as_ref().is_some_and(|(_, engine)| engine.leads(group))
            && !self.without_quorum.contains(&group)
    }

    fn handle(&mut self, turn: &mut Turn, message: DataMessage) {
        let now = turn.now();
        match (message, &mut self.engine) {
            (DataMessage::Registered(me), _) => self.start(turn, me),
            (DataMessage::Wake, _) => {}
            (message, None) => self.early.push(message),
            (DataMessage::Connected(peer), Some((me, engine))) => {
                perform(turn, *me, engine.handle(now, Input::PeerConnected(peer)))
            }
            (DataMessage::Updates(updates), Some((me, engine))) => {
                turn.compute(updates.len(), UPDATE_NS);
                for update in updates {
                    self.versions.insert(update.config.active.group, update.config.version);
                    perform(turn, *me, engine.handle_group_update(now, update.config.active.group, &update));
                }
            }
            (DataMessage::Peer(from, group, epoch, message), Some((me, engine))) => {
                turn.compute(1, MESSAGE_NS);
                let envelope = Envelope { from, group, epoch, message: message.get() };
                perform(turn, *me, engine.handle(now, Input::Message(envelope)));
            }
        }
    }

    fn start(&mut self, turn: &mut Turn, me: ReplicaId) {
        let config = Config {
            log_bytes: 8 << 20,
            segment_bytes: 1 << 10,
            key_bytes_max: 64,
            value_bytes_max: 512,
            scrub_keys: 0,
            ..Config::default()
        };
        let groups = (0..self.slots.group_count()).map(GroupId);
        let groups = groups.map(|group| GroupConfig::undecided(group, self.slots.slots_of(group))).collect();
        let mut engine = Engine::new(config.build().expect("valid settings"), me, groups);
        engine.set_containing(false);
        engine.advance_upgrade(UpgradeStage::Finalized);
        self.engine = Some((me, engine));
        let peers = (1..=self.node_count).map(NodeId).filter(|peer| *peer != self.node);
        peers.for_each(|peer| turn.send(Sent::Data(peer, DataMessage::Connected(me))));
        core::mem::take(&mut self.early).into_iter().for_each(|message| self.handle(turn, message));
    }
}

fn perform(turn: &mut Turn, me: ReplicaId, outputs: Outputs<'_>) {
    for output in outputs {
        match output {
            Output::Send { to, group, epoch, message } => {
                turn.compute(1, MESSAGE_NS);
                turn.send(Sent::Data(to.node, DataMessage::Peer(me, group, epoch, OwnedMessage::from(&message))));
            }
            Output::Ask { group, ask } => turn.send(Sent::Control(me.node, ControlMessage::Ask(group, ask))),
            Output::Reply { .. } | Output::Publish { .. } | Output::Notify(_) => {}
        }
    }
}
