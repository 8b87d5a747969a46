//! A simulated database that stalls, disconnects before or after a transaction, and receives some transactions after
//! the sink has abandoned them.
//!
//! It has its own random generator and runs between the nodes' turns, so adding it does not change the cluster's
//! schedule.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

use super::blocked_rows::{BlockedRows, check_owed};
use crate::base::ids::{EntryId, GroupId, LogIndex, NodeId, ReplicaId};
use crate::machine::answer::Answer as Shown;
use crate::machine::stored::Stored;
use crate::shard::sink::{Answer, Ask, Guard, Refused, Right, Settings, Settled, Sink, State};
use crate::testing::database::{Database, Mark};
use crate::testing::sim::node::Inbound;
use crate::testing::sim::plan::MS;
use crate::testing::sim::swarm::Feature;
use crate::testing::sim::wall_clocks::TIME_ERROR_MAX_NS;
use crate::testing::sim::{Event, LossGen, Sim};
use crate::util::flat::FlatMap;

/// The simulated database and the sinks that write to it.
pub(in crate::testing::sim) struct Outlet {
    pub(super) database: Database,
    /// Each node's sink, with the incarnation that runs it.
    pub(super) sinks: FlatMap<NodeId, (ReplicaId, Sink)>,
    /// By the entry that has proposed a write: its key, and when it was called.
    proposed: BTreeMap<(GroupId, EntryId), (String, u64)>,
    /// Those entries, with each loss generation in which the database has decided on them.
    decided: BTreeSet<((GroupId, EntryId), LossGen)>,
    blocked_rows: Option<BlockedRows>,
    /// The refused rows of the answers in flight, by node and request number.
    refused: BTreeMap<(ReplicaId, u64), Vec<Refused>>,
    settings: Settings,
    rng: Rng,
}

impl Outlet {
    pub(in crate::testing::sim) fn new(mut rng: Rng) -> Self {
        let settings = Settings {
            interval: core::time::Duration::from_micros(rng.u64(..20_000)),
            // Small enough that changed keys collapse into whole slots, and rounds take several batches.
            changed_bytes_max: 64 << rng.u8(..8),
            batch_rows_max: 1 << rng.u8(..5),
            ..Settings::default()
        };
        Self {
            database: Database::default(),
            sinks: FlatMap::new(),
            proposed: BTreeMap::new(),
            decided: BTreeSet::new(),
            blocked_rows: BlockedRows::new(rng.get_seed()),
            refused: BTreeMap::new(),
            settings,
            rng,
        }
    }
}

impl Sim {
    /// Starts the sink of a new incarnation, if there is a database.
    pub(in crate::testing::sim) fn begin_sink(&mut self, replica: ReplicaId) {
        let Some(outlet) = &mut self.outlet else { return };
        if let Some(workload) = &self.read_through {
            outlet.database.set_read_through(workload.keys());
            workload.rules.iter().for_each(|rules| rules.fill(&mut outlet.database));
        }
        outlet.sinks.insert(replica.node, (replica, Sink::new(outlet.settings.clone())));
        self.schedule(self.now, Event::SinkTurn(replica));
    }

    /// Polls a node's sink, and sends the resulting requests to the database.
    pub(in crate::testing::sim) fn turn_sink(&mut self, replica: ReplicaId) {
        let clock = self.clock(replica.node);
        let Some(outlet) = &mut self.outlet else { return };
        let node = &self.nodes[&replica.node];
        let (Some(engine), Some((_, sink))) = (node.engine(), outlet.sinks.get_mut(&replica.node)) else { return };
        if node.incarnation != replica.incarnation {
            return;
        }
        let again_at = self.now + outlet.rng.u64(MS..20 * MS);
        let (mut asks, mut settled, mut is_foreign) = (Vec::new(), Vec::new(), false);
        if node.paused_until <= self.now {
            let mut groups = Vec::new();
            engine.visit_positions(|group, _, _, _| groups.push(group));
            sink.groups().collect::<Vec<_>>().into_iter().for_each(|group| sink.leave_if_retired(engine, group));
            let loss_gen_of = |group, epoch| self.core.as_ref().map_or(0, |core| core.loss_gen(group, epoch));
            for group in groups {
                match engine.serves(group) {
                    Some(epoch) => {
                        let loss_gen = loss_gen_of(group, epoch);
                        sink.take(clock, engine, group, Right { epoch, loss_gen, is_leader: true });
                        sink.look(clock, engine, group);
                    }
                    None => sink.leave(group),
                }
            }
            is_foreign = sink.progress().any(|progress| progress.state == State::Foreign);
            if is_foreign && outlet.rng.bool() {
                sink.overwrite(clock, engine, None);
            }
            while let Some(ask) = sink.next(clock, engine) {
                // Any failure restarts the first full copy, and no read-through key is unpinned or dropped until that ends.
                let is_spared = self.plan.has(Feature::ReadThrough) && sink.through(ask.group) == Some(LogIndex(0));
                let is_cut = !self.is_healed && outlet.rng.u8(..if is_spared { 64 } else { 4 }) == 0;
                let (there, back) = (outlet.rng.u64(..5 * MS), outlet.rng.u64(..5 * MS));
                let late = there + outlet.rng.u64(..300 * MS);
                asks.push((Box::new((sink.guard(&ask), ask)), is_cut, (there, back, late), outlet.rng.u8(..3)));
            }
            settled = sink.take_settled();
            for &Settled { group, id, .. } in &settled {
                outlet.decided.extend(engine.serves(group).map(|epoch| ((group, id), loss_gen_of(group, epoch))));
            }
        }
        for settled in settled {
            self.note("a database has decided on a write");
            self.deliver(replica.node, Inbound::Settled(settled));
        }
        if is_foreign {
            self.note("a database had what the cluster has lost");
        }
        for (ask, is_cut, (there, back, late), how) in asks {
            let failed =
                Event::SinkAnswer { replica, group: ask.1.group, number: ask.1.number, answer: Answer::Failed };
            if is_cut {
                self.schedule(self.now + there + back, failed);
            }
            match (is_cut, how) {
                (false, _) => self.schedule(self.now + there, Event::SinkAsk { replica, ask, back: Some(back) }),
                // It never arrives.
                (true, 0) => {}
                (true, 1) => self.schedule(self.now + there, Event::SinkAsk { replica, ask, back: None }),
                (true, _) => self.schedule(self.now + late, Event::SinkAsk { replica, ask, back: None }),
            }
        }
        self.turn_blocked_rows(replica);
        self.turn_read_through(replica);
        self.schedule(again_at, Event::SinkTurn(replica));
    }

    fn turn_blocked_rows(&mut self, replica: ReplicaId) {
        let clock = self.clock(replica.node);
        let Some(Outlet { database, sinks, blocked_rows: Some(rows), .. }) = &mut self.outlet else { return };
        let node = &self.nodes[&replica.node];
        let (Some(engine), Some((_, sink))) = (node.engine(), sinks.get_mut(&replica.node)) else { return };
        if node.paused_until <= self.now {
            // The record of a group keeps its epoch when successors take its rows.
            if !self.plan.has(Feature::Cutovers) {
                check_owed(database, engine, sink);
            }
            rows.retry(clock, database, engine, sink);
        }
    }

    /// Handles a request at the database. The reply takes `back` nanoseconds, or is lost if that is `None`.
    pub(in crate::testing::sim) fn ask_database(
        &mut self,
        replica: ReplicaId,
        (guard, ask): &(Guard, Ask),
        back: Option<u64>,
    ) {
        let Some(outlet) = &mut self.outlet else { return };
        if let Some(rows) = &mut outlet.blocked_rows {
            let keys = if self.is_healed { Vec::new() } else { rows.draw(&outlet.database, guard, ask) };
            outlet.database.set_blocked(keys);
        }
        // The guard's check of the mark is left out, since it would hide faults of the sink.
        let answer = outlet.database.answer_sparing(ask, Some(guard), Mark::Ignored);
        let refused = outlet.database.take_refused();
        if back.is_some() && !refused.is_empty() {
            outlet.refused.insert((replica, ask.number), refused);
        }
        if let Some(rules) = self.read_through.as_ref().and_then(|workload| workload.rules.as_ref()) {
            rules.check(&outlet.database);
        }
        self.meetings.record(self.now, ask.group, Feature::Database);
        if answer == Answer::Fenced {
            self.note("a database fenced a former leader");
        }
        if let Some(back) = back {
            self.schedule(self.now + back, Event::SinkAnswer { replica, group: ask.group, number: ask.number, answer });
        }
    }

    pub(in crate::testing::sim) fn hear_database(&mut self, replica: ReplicaId, asked: (GroupId, u64), answer: Answer) {
        let clock = self.clock(replica.node);
        let Some(outlet) = &mut self.outlet else { return };
        let refused = outlet.refused.remove(&(replica, asked.1)).unwrap_or_default();
        let (Some((writer, sink)), Some(engine)) =
            (outlet.sinks.get_mut(&replica.node), self.nodes[&replica.node].engine())
        else {
            return;
        };
        if *writer == replica {
            sink.hear(clock, engine, asked, (answer, &refused));
        }
    }

    pub(in crate::testing::sim) fn note_proposed(&mut self, client: usize, entry: (GroupId, EntryId)) {
        if let (Some(outlet), Some((key, called))) = (&mut self.outlet, self.clients[client].call()) {
            outlet.proposed.insert(entry, (key.to_owned(), called));
        }
    }

    /// Records in the key histories the writes that waited for the database again after a loss.
    pub(in crate::testing::sim) fn revive_writes(&mut self) {
        let Some(outlet) = &self.outlet else { return };
        for (entry, loss_gen) in &outlet.decided {
            if let Some((key, called)) = outlet.proposed.get(entry)
                && let Some(history) = self.histories.get_mut(key)
            {
                history.revive(*loss_gen, *called);
            }
        }
    }

    /// Checks a reply as it is sent to a client.
    ///
    /// # Panics
    /// If writes wait for the database, and the reply shows a value that the database has never held (Database first).
    pub(in crate::testing::sim) fn check_agreed(&mut self, client: usize, answer: &[u8]) {
        let client = &self.clients[client];
        let Some(outlet) = self.outlet.as_ref().filter(|_| self.plan.has(Feature::DatabaseFirst) && !client.is_guest())
        else {
            return;
        };
        let (Some((key, _)), Some((Shown::Bulk(text), _))) = (client.call(), Shown::read(answer)) else { return };
        let has_agreed = outlet.database.has_had(key.as_bytes(), text);
        assert!(has_agreed, "Database first: {key} shows {} before the database has it", text.escape_ascii());
        self.note("a value was read that had waited for the database");
    }

    /// Whether the leader of every group considers the database up to date.
    pub(in crate::testing::sim) fn is_written(&self) -> bool {
        let Some(outlet) = &self.outlet else { return true };
        self.groups().all(|group| {
            let leader = self.leader_of(group);
            let through = outlet.sinks.get(&leader).and_then(|(_, sink)| sink.through(group));
            let applied = self.nodes[&leader].engine().and_then(|engine| engine.applied(group));
            let is_owed = outlet.sinks.get(&leader).is_some_and(|(_, sink)| sink.has_set_aside(group));
            !is_owed && through.is_some() && through == applied.map(|applied| applied.index)
        }) && outlet.sinks.values().all(|(_, sink)| sink.progress().all(|progress| progress.waiting == 0))
    }

    /// Compares the database with the groups.
    ///
    /// # Panics
    /// If they differ.
    pub(in crate::testing::sim) fn check_database(&self) {
        let Some(outlet) = &self.outlet else { return };
        for group in self.groups() {
            let engine = self.nodes[&self.leader_of(group)].engine().expect("all nodes are up");
            let slots = engine.slots(group).expect("it leads the group");
            let mut names = Vec::new();
            for slot in slots.slots() {
                names.extend(engine.names_behind(group, slot, None, usize::MAX));
            }
            // A collection has no row.
            let held = names.iter().filter_map(|name| Some((&**name, engine.stored(group, name).expect("sound")?)));
            let (copies, held): (FlatMap<_, _>, FlatMap<_, _>) = held.partition(|(key, _)| self.is_read_through(key));
            for (key, copy) in copies {
                let row = outlet.database.row(key).map(|row| &row.value);
                assert_eq!(row, Some(&copy.value), "the copy of {} differs from its row", key.escape_ascii());
            }
            let rows = outlet.database.rows().filter(|(key, _)| slots.contains(crate::base::slots::slot_of(key)));
            let rows = rows.filter(|(key, _)| !self.is_read_through(key));
            // A write that states no Unix deadline gets that of the key clock, which each leader sets to its own cluster time.
            let slack_ns = if self.plan.has(Feature::WrongWallClocks) { TIME_ERROR_MAX_NS } else { 0 };
            let aligned = |(key, row): (_, &Stored)| {
                let is_close = |own: &i64| row.ends_at_ns.is_some_and(|stored| stored.abs_diff(*own) <= slack_ns);
                let own = held.get(&key).and_then(|own| own.ends_at_ns).filter(is_close);
                (key, Stored { ends_at_ns: own.or(row.ends_at_ns), ..row.clone() })
            };
            let rows: FlatMap<_, _> = rows.map(aligned).collect();
            assert_eq!(rows, held, "the database differs from group {group}");
        }
    }
}
