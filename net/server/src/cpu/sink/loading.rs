//! Loads data from the database that the cluster has lost or never had.
//!
//! The node that writes a group to the database reads the rows of its slots, a page at a time. It restores only absent
//! keys, so newer writes win. The sink resumes once all rows are in the log. If each node has its own database, the
//! node with the newest rows sends them to the leader.
//!
//! # Bounds
//! Each group has one page in memory and up to [`IN_FLIGHT_MAX`] writes in flight. An unreadable row stops the load,
//! since the sink would later delete a skipped row.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_engine::flat::FlatMap;
use quorate_engine::ids::GroupId;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Flags, Op, push_item, resolve_absolute};
use quorate_engine::machine::stored::{Stored, StoredValue};
use quorate_engine::router::RoutingTable;
use quorate_engine::serving::{Code, Response};
use quorate_engine::sink::Row;
use quorate_engine::time::Instant;

use crate::context::cluster_time;
use crate::context::sink_queue::{LoadHalt, Page};
use crate::cpu::env::Env;

/// Maximum number of writes in flight per group.
const IN_FLIGHT_MAX: usize = 32;
/// Minimum interval between announcements that there is nothing to load, since an operator may repeat the command.
const ANNOUNCE_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Bytes of fields that are written at once, with the one that takes it over that.
const PIECE_BYTES: usize = 4 << 10;

/// The running and suspended loads of one CPU.
#[derive(Debug, Default)]
pub(crate) struct Loading {
    groups: FlatMap<GroupId, Load>,
    /// Groups for which this node has nothing to load, and when it last announced that.
    announced: FlatMap<GroupId, Instant>,
    /// Loads that `SINK LOAD` resumes at the page where they stopped.
    suspended: FlatMap<GroupId, Load>,
    /// Pages that were loaded.
    loaded: u64,
}

#[derive(Debug, Default)]
struct Load {
    /// The loss generation of the group when the load began. A further loss takes the loaded pages with it.
    loss_gen: u64,
    /// Whether the database was asked for a page.
    is_reading: bool,
    /// The row before the current page.
    before: Option<Row>,
    /// The last row that it gave.
    last: Option<Row>,
    /// Rows that are to be written.
    rows: VecDeque<Writes>,
    in_flight: usize,
    /// Why not all can be loaded.
    halt: Option<LoadHalt>,
}

impl Loading {
    pub(super) fn loaded(&self) -> u64 {
        self.loaded
    }

    /// A write has ended.
    pub(crate) fn record_write(&mut self, group: GroupId, response: &Response<'_>) {
        let Some(load) = self.groups.get_mut(&group) else { return };
        load.in_flight = load.in_flight.saturating_sub(1);
        let halt = match response {
            Response::Failed(failed) if matches!(failed.code, Code::OutOfMemory | Code::TooLarge) => {
                LoadHalt::Failed(failed.text.clone())
            }
            Response::Failed(failed) => LoadHalt::Retry(failed.text.clone()),
            Response::Done(_, answer) => match Answer::read(answer) {
                // WRONGTYPE: the key was written since the loss, and that write wins.
                Some((Answer::Error(text), _)) if !text.starts_with(b"WRONGTYPE") => {
                    LoadHalt::Failed(String::from_utf8_lossy(text).into_owned())
                }
                _ => return,
            },
            Response::Accepted(..) => return,
        };
        load.halt.get_or_insert(halt);
    }

    /// Begins or resumes loading a group whose database waits for an operator.
    pub(super) fn begin(&mut self, table: &RoutingTable, group: GroupId) {
        let loss_gen = table.loss_gen(group);
        let suspended = self.suspended.remove(&group).filter(|load| load.loss_gen == loss_gen);
        self.groups.entry(group).or_insert(suspended.unwrap_or(Load { loss_gen, ..Load::default() }));
    }

    /// Tells the other nodes that this node's database has nothing of a group that is older than the loss.
    pub(super) fn announce_empty(&mut self, env: &Env, table: &RoutingTable, group: GroupId) {
        if self.announced.get(&group).is_none_or(|at| env.now >= at.saturating_add(ANNOUNCE_AGAIN_AFTER)) {
            self.announced.insert(group, env.now);
            super::sink_queue(env).read(env.id, Page { is_old: false, ..page(env, table, group, None) });
        }
    }

    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.groups.keys().copied().collect()
    }

    /// Returns the next row, or piece of one, to write now.
    pub(super) fn next_write(&mut self, group: GroupId) -> Option<Vec<u8>> {
        let load = self.groups.get_mut(&group).filter(|load| load.halt.is_none() && load.in_flight < IN_FLIGHT_MAX)?;
        loop {
            if let Some(write) = load.rows.front_mut()?.next() {
                load.in_flight += 1;
                return Some(write);
            }
            load.rows.pop_front();
        }
    }

    /// Takes a page of rows, or why there is none. Returns whether the group is now restored.
    pub(super) fn take_page(&mut self, table: &RoutingTable, group: GroupId, rows: Result<Vec<Row>, LoadHalt>) -> bool {
        let Some(load) = self.groups.get_mut(&group) else { return false };
        load.is_reading = false;
        let rows = match rows {
            // `advance` ends it.
            Ok(_) if load.loss_gen != table.loss_gen(group) => return false,
            Ok(rows) => rows,
            Err(halt) => {
                load.halt = Some(halt);
                return false;
            }
        };
        if rows.is_empty() {
            self.groups.remove(&group);
            tracing::info!(group = group.0, "restored the group from the database");
            return true;
        }
        load.last = rows.last().map(|row| Row { slot: row.slot, key: row.key.clone(), stored: None });
        for Row { key, stored, .. } in rows {
            let Some(stored) = stored else {
                let why = format!("the stored value of key {} is unreadable; correct or delete it", key.escape_ascii());
                load.halt = Some(LoadHalt::Failed(why));
                return false;
            };
            if !is_over(&stored) {
                load.rows.push_back(Writes::new(key, stored));
            }
        }
        false
    }

    /// Asks for the next page, or halts, once all writes of the last one have ended.
    pub(super) fn advance(&mut self, env: &Env, table: &RoutingTable, group: GroupId) {
        let Some(load) = self.groups.get_mut(&group).filter(|load| load.in_flight == 0 && !load.is_reading) else {
            return;
        };
        if load.loss_gen != table.loss_gen(group) {
            load.halt = Some(LoadHalt::Retry(String::from("the group lost data again during the load")));
        }
        if let Some(halt) = load.halt.take() {
            let (loss_gen, last) = (load.loss_gen, load.before.take());
            let resumed = Load { loss_gen, before: last.clone(), last, ..Load::default() };
            self.groups.remove(&group);
            match &halt {
                LoadHalt::Retry(why) => {
                    tracing::debug!(group = group.0, why, "the load is suspended");
                    self.suspended.insert(group, resumed);
                }
                LoadHalt::Failed(why) => tracing::warn!(group = group.0, why, "cannot restore the group"),
            }
            return super::sink_queue(env).record_halt(group, halt);
        }
        load.is_reading = true;
        let after = load.last.take();
        self.loaded += u64::from(after != load.before);
        load.before.clone_from(&after);
        super::sink_queue(env).read(env.id, page(env, table, group, after));
    }
}

fn page(env: &Env, table: &RoutingTable, group: GroupId, after: Option<Row>) -> Page {
    // Nodes that are about to become members have files too.
    let (members, slots) = (table.holders(group).collect(), table.slots_around(group));
    Page { group, slots, after, is_old: true, node: env.facts.node, loss_gen: table.loss_gen(group), members }
}

/// Whether the time of a key has ended meanwhile.
fn is_over(stored: &Stored) -> bool {
    stored.ends_at_ns.is_some_and(|at| at <= i64::try_from(cluster_time::now_ns()).unwrap_or(i64::MAX))
}

/// The commands that write what is stored under a key, as far as that is not there. Each is encoded when it is due, which
/// spreads a large hash over many turns.
#[derive(Debug)]
struct Writes {
    key: Vec<u8>,
    ends_at_ns: Option<i64>,
    rest: Rest,
}

#[derive(Debug)]
enum Rest {
    Text(Option<Vec<u8>>),
    Fields(std::vec::IntoIter<(Vec<u8>, Vec<u8>)>),
}

impl Writes {
    fn new(key: Vec<u8>, Stored { value, ends_at_ns }: Stored) -> Self {
        let rest = match value {
            StoredValue::Text(text) => Rest::Text(Some(text)),
            StoredValue::Hash(fields) => Rest::Fields(fields.into_iter()),
        };
        Self { key, ends_at_ns, rest }
    }
}

impl Iterator for Writes {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let (op, value) = match &mut self.rest {
            Rest::Text(text) => (Op::Set, text.take()?),
            Rest::Fields(fields) => {
                let mut piece = Vec::new();
                while piece.len() < PIECE_BYTES
                    && let Some((field, value)) = fields.next()
                {
                    push_item(&mut piece, &field);
                    push_item(&mut piece, &value);
                }
                (Op::HashSet, Some(piece).filter(|piece| !piece.is_empty())?)
            }
        };
        // A key that was written since does not get the deadline of the stored one.
        let flags = if self.ends_at_ns.is_some() { Flags::IF_ABSENT.with(Flags::ABSOLUTE) } else { Flags::IF_ABSENT };
        let (time, mut bytes) = (self.ends_at_ns.unwrap_or_default(), Vec::new());
        Command { flags, time, value: &value, ..Command::new(op, &self.key) }.encode_into(&mut bytes);
        resolve_absolute(&mut bytes, i64::try_from(cluster_time::now_ns()).unwrap_or(i64::MAX));
        Some(bytes)
    }
}
