//! One node with its replicas of both groups. Every rule of authors and followers is here.

use crate::log::{Epoch, Log};
use crate::setup::{Link, Rule, Setup};
use crate::world::{GROUPS, GroupId, NodeId, Record};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Node {
    pub(crate) replicas: [Replica; 2],
    /// For each write that this node has appended, whether it does not know yet that the predecessor survives.
    is_open: [bool; 4],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Replica {
    pub(crate) log: Log,
    pub(crate) promise: Epoch,
    pub(crate) role: Role,
    /// How many entries at the end of the log a crash takes back.
    unsynced: u8,
    /// Whether it is tied without a known open write: after a restart, or when the other group is lost.
    is_uncertain: bool,
}

/// The role in the promised epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Role {
    #[default]
    Follower,
    Candidate,
    Leader(Leader),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Leader {
    /// The index of its `VIEW`, or 0 in the first epoch.
    view: u8,
    /// The highest index that a follower has acknowledged, if that has reached the `VIEW`.
    acknowledged: u8,
    /// Known once the epoch is active.
    tenure: Option<u8>,
}

/// The appends of up to two groups, which arrive together.
pub(crate) type Convoy = [Option<Append>; 2];

/// For each group of a convoy, the epoch and the match.
pub(crate) type Ack = [Option<(Epoch, u8)>; 2];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Append {
    epoch: Epoch,
    /// The leader's log through the last entry that is carried.
    log: Log,
    /// The follower must hold the entries through this index already.
    prev: u8,
    commit: u8,
}

impl Replica {
    pub(crate) fn leader(&self) -> Option<Leader> {
        if let Role::Leader(leader) = self.role { Some(leader) } else { None }
    }

    /// Whether it leads, and W members hold its `VIEW`.
    pub(crate) fn is_view_held(&self) -> bool {
        self.leader().is_some_and(|leader| leader.acknowledged >= leader.view)
    }

    /// Returns the entries that it may have applied and answered, if it takes requests.
    pub(crate) fn committed(&self) -> Option<Log> {
        self.leader().filter(|leader| leader.tenure.is_some()).map(|_| self.held())
    }

    fn synced(&self) -> Log {
        self.log.through(self.log.last() - self.unsynced)
    }

    /// Returns the entries that it knows W members to hold in its epoch. A leader must itself be among them.
    fn held(&self) -> Log {
        self.synced().through(self.leader().map_or(0, |leader| leader.acknowledged))
    }

    fn adopt(&mut self) {
        self.log.push_view(self.promise);
        self.role = Role::Leader(Leader { view: self.log.last(), ..Leader::default() });
    }
}

impl Node {
    pub(crate) fn new(leads: [bool; 2]) -> Self {
        let leader = Role::Leader(Leader { tenure: Some(0), ..Leader::default() });
        let role = |leads| if leads { leader } else { Role::Follower };
        let replicas = leads.map(|leads| Replica { promise: 1, role: role(leads), ..Replica::default() });
        Self { replicas, is_open: [false; 4] }
    }

    /// Appends a write, unless it must wait at its connection. `is_answered` says whether its predecessor is.
    pub(crate) fn append(&mut self, setup: &Setup, write: u8, is_answered: bool) -> Option<Epoch> {
        let group = setup.group_of(write);
        let tenure = self.replicas[group].leader()?.tenure?;
        if let Some(link) = setup.links().find(|link| link.write == write).filter(|_| !is_answered) {
            let other = &self.replicas[link.predecessor_group];
            let is_same = |other: u8| other == tenure || !setup.has(Rule::SameTenure);
            let is_leader = other.leader().and_then(|leader| leader.tenure).is_some_and(is_same);
            let is_author = is_leader && other.log.has(link.predecessor);
            if !is_author && setup.has(Rule::WaitAtConnection) {
                return None;
            }
            self.is_open[usize::from(write)] = is_author;
        }
        let replica = &mut self.replicas[group];
        replica.log.push_write(replica.promise, write);
        replica.unsynced += u8::from(setup.is_sync);
        self.settle(setup);
        Some(self.replicas[group].promise)
    }

    /// Returns the convoy that ends at these indexes, if the rules let it leave for `follower`.
    ///
    /// `committed` stands for the commit indexes in the write-ahead log, which are at most these.
    pub(crate) fn convoy(
        &self,
        setup: &Setup,
        ends: [Option<u8>; 2],
        follower: &Self,
        committed: [Log; 2],
    ) -> Option<Convoy> {
        let guards_probes = setup.is_joint() && setup.has(Rule::ProbeWithPredecessor);
        let mut convoy = Convoy::default();
        for group in GROUPS {
            let (Some(end), replica) = (ends[group], &self.replicas[group]) else { continue };
            let log = replica.leader().map(|_| replica.log.through(end))?;
            // The lowest `prev` is refused least often, and the highest one carries the fewest entries.
            let prev = if guards_probes { 0 } else { log.shared_with(follower.replicas[group].log) };
            let commit = replica.committed().filter(|_| !setup.is_joint()).map_or(0, |it| it.last().min(end));
            convoy[group] = Some(Append { epoch: replica.promise, log, prev, commit });
        }
        let reaches_view = |group: GroupId| {
            let view = self.replicas[group].leader().map(|leader| leader.view);
            ends[group].is_some() && (ends[group] >= view || !setup.has(Rule::SendThroughView))
        };
        let is_covered = |link: Link| {
            let is_sent = convoy[link.group].is_some_and(|it| it.log.index_of(link.write) > Some(it.prev));
            let (group, predecessor) = (link.predecessor_group, link.predecessor);
            let needs_sync = !setup.is_joint() && setup.has(Rule::SyncBeforeConvoy);
            !is_sent
                || (convoy[group].is_some_and(|append| append.log.has(predecessor))
                    && reaches_view(group)
                    && (!needs_sync || self.replicas[group].synced().has(predecessor)))
        };
        let uncertain = || GROUPS.into_iter().filter(|group| self.replicas[*group].is_uncertain);
        let is_risky = |group: GroupId| convoy[group].is_some_and(|append| !committed[group].starts_with(append.log));
        let is_in_order = self.open_links(setup).all(is_covered) || !setup.has(Rule::SendWithPredecessor);
        let is_together = !uncertain().any(is_risky) || uncertain().all(reaches_view);
        (is_in_order && (is_together || !setup.has(Rule::ResumeTogether))).then_some(convoy)
    }

    /// Takes a convoy as a follower, or refuses it.
    pub(crate) fn take(&mut self, setup: &Setup, mut convoy: Convoy) -> Option<Ack> {
        for group in GROUPS {
            let replica = &self.replicas[group];
            let is_deaf = setup.is_joint() && setup.has(Rule::IgnoreAppends) && self.is_tied(setup, group);
            let is_refused = |append: &mut Append| {
                is_deaf || append.epoch < replica.promise || replica.log.shared_with(append.log) < append.prev
            };
            if convoy[group].take_if(is_refused).is_some() && setup.has(Rule::TakeWhole) {
                return None;
            }
        }
        self.sync(setup);
        for group in GROUPS {
            let Some(Append { epoch, log, commit, .. }) = convoy[group] else { continue };
            let replica = &mut self.replicas[group];
            (replica.promise, replica.role) = (epoch, Role::Follower);
            replica.log.extend(log);
            self.close(setup, |link| log.through(commit).has(link.predecessor));
        }
        self.settle(setup);
        Some(convoy.map(|append| append.map(|append| (append.epoch, append.log.last()))))
    }

    pub(crate) fn handle_ack(&mut self, setup: &Setup, ack: Ack) {
        for (replica, ack) in self.replicas.iter_mut().zip(ack) {
            if let (Role::Leader(leader), Some((epoch, matched))) = (&mut replica.role, ack)
                && epoch == replica.promise
                && matched >= leader.view
            {
                leader.acknowledged = leader.acknowledged.max(matched);
                replica.is_uncertain = false;
            }
        }
        self.settle(setup);
    }

    /// Returns the least that a read can see, if it is served. The caller checks the read lease.
    pub(crate) fn read(&self, setup: &Setup, group: GroupId) -> Option<Log> {
        let replica = &self.replicas[group];
        let (committed, view) = (replica.committed()?, replica.leader()?.view);
        if !setup.is_joint() && setup.has(Rule::ReadAfterAppended) {
            Some(replica.log)
        } else {
            Some(if setup.has(Rule::ReadAfterHeld) { committed } else { committed.through(view) })
        }
    }

    pub(crate) fn handle_seal(&mut self, setup: &Setup, group: GroupId, epoch: Epoch) -> Option<()> {
        (epoch > self.replicas[group].promise && !self.ignores_seals(setup, group)).then(|| {
            self.sync(setup);
            (self.replicas[group].promise, self.replicas[group].role) = (epoch, Role::Follower);
        })
    }

    /// As a candidate, fetches one entry from a sealed member with a higher tail, or else appends its `VIEW`.
    pub(crate) fn advance_takeover(&mut self, setup: &Setup, group: GroupId, member: &Self) -> Option<()> {
        let (own, sealed) = (self.replicas[group], member.replicas[group]);
        let is_withheld = !setup.is_joint() && member.ignores_seals(setup, group);
        (own.role == Role::Candidate && sealed.promise == own.promise && !is_withheld).then(|| {
            self.sync(setup);
            if sealed.log.tail() > own.log.tail() {
                self.replicas[group].log.extend(sealed.log.through(own.log.shared_with(sealed.log) + 1));
            } else {
                self.replicas[group].adopt();
            }
            self.settle(setup);
        })
    }

    /// Handles the core's record of a group.
    pub(crate) fn handle_update(&mut self, setup: &Setup, me: NodeId, group: GroupId, record: Record) {
        let (Record { active, pending, tenure, .. }, replica) = (record, &mut self.replicas[group]);
        if active.leader != me {
            self.give_up(setup, group, active.epoch);
        } else if let (Role::Leader(leader), true) = (&mut replica.role, replica.promise == active.epoch) {
            leader.tenure = Some(tenure);
        }
        if let Some(pending) = pending.filter(|it| it.leader == me && it.epoch > self.replicas[group].promise) {
            self.sync(setup);
            let replica = &mut self.replicas[group];
            (replica.promise, replica.role) = (pending.epoch, Role::Candidate);
            // The active leader's own answer is enough.
            if (active.leader == me && setup.has(Rule::AdoptOwnLog)) || !setup.has(Rule::SealQuorum) {
                replica.adopt();
            }
        }
    }

    /// Another node leads the group, in the active `epoch`.
    fn give_up(&mut self, setup: &Setup, group: GroupId, epoch: Epoch) {
        let replica = &mut self.replicas[group];
        replica.is_uncertain = false;
        if replica.promise < epoch {
            replica.role = Role::Follower;
        }
        // With two groups, each open write involves both.
        if setup.is_joint() && self.is_open.contains(&true) {
            let other = &mut self.replicas[1 - group];
            (other.role, other.is_uncertain) = (Role::Follower, setup.has(Rule::StayTied));
        }
        self.close(setup, |link| link.group == group || setup.is_joint());
    }

    /// Syncs the entries of one group only.
    pub(crate) fn sync_group(&mut self, group: GroupId) {
        self.replicas[group].unsynced = 0;
    }

    /// Keeps all appended entries. So does any other change of the node, which shows only once its batch is synced.
    pub(crate) fn sync(&mut self, setup: &Setup) {
        if setup.is_sync {
            self.replicas.iter_mut().for_each(|replica| replica.unsynced = 0);
            self.settle(setup);
        }
    }

    /// Crashes and resumes. `leads` says in which groups the core has it as the active leader.
    pub(crate) fn restart(&mut self, setup: &Setup, leads: [bool; 2], committed: [Log; 2]) {
        for group in GROUPS {
            let (log, promise) = (self.replicas[group].synced(), self.replicas[group].promise);
            let is_suspect = setup.has(Rule::TieWithoutEntries) || !committed[group].starts_with(log);
            let is_uncertain = setup.is_joint() && setup.has(Rule::TieAtRestart) && leads[group] && is_suspect;
            self.replicas[group] = Replica { log, promise, is_uncertain, ..Replica::default() };
        }
        let forgets = setup.is_joint() || !setup.has(Rule::StorePredecessors);
        self.close(setup, |link| forgets || !leads[link.group]);
        self.settle(setup);
    }

    fn ignores_seals(&self, setup: &Setup, group: GroupId) -> bool {
        setup.has(Rule::IgnoreSeals) && self.is_tied(setup, group)
    }

    fn is_tied(&self, setup: &Setup, group: GroupId) -> bool {
        let ties_predecessor = setup.is_joint() && setup.has(Rule::TiePredecessor);
        let ties = |link: Link| link.group == group || (link.predecessor_group == group && ties_predecessor);
        self.replicas[group].is_uncertain || self.open_links(setup).any(ties)
    }

    fn open_links(&self, setup: &Setup) -> impl Iterator<Item = Link> + use<> {
        let is_open = self.is_open;
        setup.links().filter(move |link| is_open[usize::from(link.write)])
    }

    fn close(&mut self, setup: &Setup, is_closed: impl Fn(Link) -> bool) {
        for link in self.open_links(setup) {
            self.is_open[usize::from(link.write)] = !is_closed(link);
        }
    }

    /// Closes the writes whose predecessors are held, and cuts those whose predecessors are replaced.
    fn settle(&mut self, setup: &Setup) {
        // A predecessor has a lower number, so one pass follows a chain.
        for link in self.open_links(setup) {
            let (other, replica) = (self.replicas[link.predecessor_group], &mut self.replicas[link.group]);
            if let Some(index) = replica.log.index_of(link.write)
                && !other.log.has(link.predecessor)
                && !setup.is_joint()
                && setup.has(Rule::CutDependents)
            {
                (replica.log, replica.role) = (replica.log.through(index - 1), Role::Follower);
            }
            self.is_open[usize::from(link.write)] = replica.log.has(link.write) && !other.held().has(link.predecessor);
        }
    }
}
