//! The state of the model and its steps: three nodes, the consistent core, the network and the connections.

use crate::log::{Epoch, Log};
use crate::node::{Ack, Convoy, Node, Role};
use crate::setup::{Design, Rule, Setup};

pub(crate) type GroupId = usize;
pub(crate) type NodeId = u8;

pub(crate) const GROUPS: [GroupId; 2] = [0, 1];
pub(crate) const NODES: [NodeId; 3] = [0, 1, 2];
/// Every set of groups but the empty one.
pub(crate) const GROUP_SETS: [[bool; 2]; 3] = [[true, true], [true, false], [false, true]];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct World {
    nodes: [Node; 3],
    pub(crate) core: [Record; 2],
    /// How often each node was ousted.
    tenures: [u8; 3],
    /// The message that is delayed, and its receiver.
    pub(crate) late: Option<(NodeId, Message)>,
    pub(crate) restarts: u8,
    /// The epoch in which each write was appended, or 0.
    pub(crate) stamps: [Epoch; 4],
    /// The most that any leader has committed. Clients may have read all of it, and have the replies.
    pub(crate) committed: [Log; 2],
    /// Whether a leader has committed entries that contradict `committed`.
    pub(crate) has_forked: bool,
}

/// What the core stores for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Record {
    pub(crate) active: Config,
    pub(crate) pending: Option<Config>,
    pub(crate) last_epoch: Epoch,
    /// How often the active leader had been ousted when it was activated.
    pub(crate) tenure: u8,
    /// Whether it has been ousted since.
    pub(crate) is_barred: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Config {
    pub(crate) epoch: Epoch,
    pub(crate) leader: NodeId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Message {
    Convoy(NodeId, Convoy),
    Ack(Ack),
    Seal(GroupId, Epoch),
    Update(GroupId, Record),
}

/// What becomes of a message, and of the acknowledgement of a convoy. To lose a message is not to take its step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Arrives,
    IsLate,
    AckIsLost,
    AckIsLate,
    /// The follower crashes, and has kept only the append of this group.
    IsTorn(GroupId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Write {
        at: NodeId,
        write: u8,
    },
    Send {
        from: NodeId,
        to: NodeId,
        ends: [Option<u8>; 2],
        fate: Fate,
    },
    Sync {
        at: NodeId,
    },
    SyncGroup {
        at: NodeId,
        group: GroupId,
    },
    Restart {
        at: NodeId,
    },
    /// The core names a candidate, and tells it.
    TakeOver {
        group: GroupId,
        candidate: NodeId,
        fate: Fate,
    },
    Seal {
        from: NodeId,
        to: NodeId,
        group: GroupId,
        fate: Fate,
    },
    /// A candidate acts on the answer of a sealed member.
    Adopt {
        at: NodeId,
        member: NodeId,
        group: GroupId,
    },
    Activate {
        groups: [bool; 2],
    },
    Update {
        to: NodeId,
        group: GroupId,
    },
    /// The late message arrives.
    Deliver {
        fate: Fate,
    },
    /// The late message is lost.
    Lose,
}

impl World {
    pub(crate) fn new(setup: &Setup) -> Self {
        let record = |leader| Record {
            active: Config { epoch: 1, leader },
            pending: None,
            last_epoch: 1,
            tenure: 0,
            is_barred: false,
        };
        Self {
            nodes: NODES.map(|node| Node::new(setup.leaders.map(|leader| leader == node))),
            core: setup.leaders.map(record),
            tenures: [0; 3],
            late: None,
            restarts: 0,
            stamps: [0; 4],
            committed: [Log::default(); 2],
            has_forked: false,
        }
    }

    /// Takes a step. Returns `None`, and changes nothing, if it is not possible.
    pub(crate) fn step(&mut self, setup: &Setup, step: Step) -> Option<()> {
        match step {
            Step::Write { at, write } => self.write(setup, at, write)?,
            Step::Send { from, to, ends, fate } => {
                let convoy = self.node(from).convoy(setup, ends, self.node(to), self.committed)?;
                self.post(setup, to, Message::Convoy(from, convoy), fate)?;
            }
            Step::Sync { at } => self.node_mut(at).sync(setup),
            Step::SyncGroup { at, group } => self.node_mut(at).sync_group(group),
            Step::Restart { at } => self.restart(setup, at),
            Step::TakeOver { group, candidate, fate } => self.take_over(setup, group, candidate, fate)?,
            Step::Seal { from, to, group, fate } => {
                let replica = Some(self.node(from).replicas[group]).filter(|it| it.role == Role::Candidate)?;
                self.post(setup, to, Message::Seal(group, replica.promise), fate)?;
            }
            Step::Adopt { at, member, group } => {
                let member = *self.node(member);
                self.node_mut(at).advance_takeover(setup, group, &member)?;
            }
            Step::Activate { groups } => self.activate(setup, groups)?,
            Step::Update { to, group } => self.update(setup, to, group, Fate::Arrives)?,
            Step::Deliver { fate } => {
                let (to, message) = self.late.take()?;
                self.post(setup, to, message, fate);
            }
            Step::Lose => self.late = None,
        }
        self.record_commits();
        Some(())
    }

    pub(crate) fn node(&self, node: NodeId) -> &Node {
        &self.nodes[usize::from(node)]
    }

    /// Returns the same state with nodes 1 and 2 exchanged.
    pub(crate) fn mirrored(mut self) -> Self {
        let mirror = |node: &mut NodeId| *node = (3 - *node) % 3;
        let mirror_record = |record: &mut Record| {
            mirror(&mut record.active.leader);
            record.pending.iter_mut().for_each(|pending| mirror(&mut pending.leader));
        };
        self.nodes.swap(1, 2);
        self.tenures.swap(1, 2);
        self.core.iter_mut().for_each(mirror_record);
        if let Some((to, message)) = &mut self.late {
            mirror(to);
            match message {
                Message::Convoy(from, _) => mirror(from),
                Message::Update(_, record) => mirror_record(record),
                Message::Ack(_) | Message::Seal(..) => {}
            }
        }
        self
    }

    fn record_commits(&mut self) {
        for node in &self.nodes {
            for (replica, committed) in node.replicas.iter().zip(&mut self.committed) {
                let Some(log) = replica.committed() else { continue };
                self.has_forked |= !log.starts_with(*committed) && !committed.starts_with(log);
                committed.extend(log);
            }
        }
    }

    fn node_mut(&mut self, node: NodeId) -> &mut Node {
        &mut self.nodes[usize::from(node)]
    }

    fn write(&mut self, setup: &Setup, at: NodeId, write: u8) -> Option<()> {
        let is_appended = |write: u8| self.stamps[usize::from(write)] > 0;
        let predecessor = setup.writes[usize::from(write)].predecessor;
        if is_appended(write) || !predecessor.is_none_or(is_appended) {
            return None;
        }
        let is_answered = predecessor.is_none_or(|write| self.committed[setup.group_of(write)].has(write));
        self.stamps[usize::from(write)] = self.node_mut(at).append(setup, write, is_answered)?;
        Some(())
    }

    fn post(&mut self, setup: &Setup, to: NodeId, message: Message, fate: Fate) -> Option<()> {
        match (message, fate) {
            (_, Fate::IsLate) => self.late = Some((to, message)),
            (Message::Convoy(_, mut convoy), Fate::IsTorn(group)) => {
                { *self.node(to) }.take(setup, convoy)?;
                convoy[1 - group] = None;
                self.node_mut(to).take(setup, convoy)?;
                self.restart(setup, to);
            }
            (Message::Convoy(from, convoy), Fate::Arrives | Fate::AckIsLate | Fate::AckIsLost) => {
                let ack = self.node_mut(to).take(setup, convoy)?;
                if fate == Fate::Arrives {
                    self.node_mut(from).handle_ack(setup, ack);
                } else if fate == Fate::AckIsLate {
                    self.late = Some((from, Message::Ack(ack)));
                }
            }
            (Message::Ack(ack), _) => self.node_mut(to).handle_ack(setup, ack),
            (Message::Seal(group, epoch), _) => self.node_mut(to).handle_seal(setup, group, epoch)?,
            (Message::Update(group, record), _) => {
                self.drop_late_update(to, group);
                self.node_mut(to).handle_update(setup, to, group, record);
            }
        }
        Some(())
    }

    fn update(&mut self, setup: &Setup, to: NodeId, group: GroupId, fate: Fate) -> Option<()> {
        self.post(setup, to, Message::Update(group, self.core[group]), fate)
    }

    /// A node ignores an update that is older than one that it has seen, or that was meant for an earlier process.
    fn drop_late_update(&mut self, node: NodeId, group: GroupId) {
        self.late.take_if(|(to, message)| *to == node && matches!(message, Message::Update(late, _) if *late == group));
    }

    fn restart(&mut self, setup: &Setup, at: NodeId) {
        self.restarts += 1;
        for group in GROUPS {
            self.drop_late_update(at, group);
            // No epoch is begun twice. The takeover that supersedes this one is a step of its own.
            self.core[group].pending.take_if(|pending| pending.leader == at);
        }
        let (leads, committed) = (self.core.map(|record| record.active.leader == at), self.committed);
        self.node_mut(at).restart(setup, leads, committed);
    }

    fn take_over(&mut self, setup: &Setup, group: GroupId, candidate: NodeId, fate: Fate) -> Option<()> {
        let record = &mut self.core[group];
        let is_barred = record.is_barred && setup.has(Rule::BarredNeverLeads);
        if candidate == record.active.leader && (is_barred || !setup.has(Rule::GiveBack)) {
            return None;
        }
        record.last_epoch += 1;
        record.pending = Some(Config { epoch: record.last_epoch, leader: candidate });
        self.update(setup, candidate, group, fate)
    }

    /// Activates the pending epochs of some groups in one write, and tells their leaders.
    fn activate(&mut self, setup: &Setup, groups: [bool; 2]) -> Option<()> {
        let (mut core, mut is_ousted) = (self.core, [false; 3]);
        let activated = || GROUPS.into_iter().filter(|group| groups[*group]);
        for group in activated() {
            let (Record { active, is_barred, .. }, pending) = (core[group], core[group].pending?);
            let candidate = &self.node(pending.leader).replicas[group];
            if candidate.promise != pending.epoch || !candidate.is_view_held() {
                return None;
            }
            let has_yielded = self.node(active.leader).replicas[group].promise == pending.epoch;
            is_ousted[usize::from(active.leader)] |= setup.is_joint() && !has_yielded && !is_barred;
            core[group] = Record { active: pending, pending: None, is_barred: false, ..core[group] };
        }
        for (group, before) in self.core.iter().enumerate() {
            let leader = before.active.leader;
            let stays = core[group].active.leader == leader && !before.is_barred;
            if is_ousted[usize::from(leader)] && stays && setup.has(Rule::ActivateTogether) {
                core[group].is_barred = (!groups[group] && self.may_bar(setup, group)).then_some(true)?;
            }
        }
        self.tenures.iter_mut().zip(is_ousted).for_each(|(tenure, is_ousted)| *tenure += u8::from(is_ousted));
        self.core = core;
        for group in activated() {
            let leader = core[group].active.leader;
            self.core[group].tenure = self.tenures[usize::from(leader)];
            self.update(setup, leader, group, Fate::Arrives);
        }
        Some(())
    }

    /// Whether both followers have promised the pending epoch of one of them. Its candidate has waited out their leases.
    fn may_bar(&self, setup: &Setup, group: GroupId) -> bool {
        let Record { active, pending, .. } = self.core[group];
        let is_sealed = |pending: Config| {
            let mut followers = NODES.into_iter().filter(|node| *node != active.leader);
            followers.all(|node| self.node(node).replicas[group].promise == pending.epoch)
        };
        let pending = pending.filter(|pending| pending.leader != active.leader);
        setup.design == Design::JointOrBarred
            && pending.is_some_and(|it| is_sealed(it) || !setup.has(Rule::BarAfterSeals))
    }
}
