//! Loads data from the database that the cluster has lost or never had.
//!
//! The node that writes a group to the database reads the rows of its slots, a page at a time. It restores only absent
//! keys, so newer writes win. The sink resumes once all rows are in the log. If each node has its own database, the
//! node with the newest rows sends them to the leader.
//!
//! # Bounds
//! Each group has one page in memory and up to [`UNDER_WAY_MAX`] writes in flight. An unreadable row stops the load,
//! since the sink would later delete a skipped row.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_engine::Level;
use quorate_engine::ids::GroupId;
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Flags, Op, push_item, resolve_absolute};
use quorate_engine::machine::stored::{Stored, StoredValue};
use quorate_engine::sink::{Row, State};
use quorate_engine::slots::slot_of;
use quorate_engine::time::Instant;

use crate::io::clock;
use crate::protocol::wire::RefusalCode;
use crate::server::context::sink_queue::{Halt, Page};
use crate::server::cpu::front::Front;
use crate::server::cpu::requests::origin::Origin;
use crate::server::cpu::requests::outcome::Ending;
use crate::server::cpu::{Cpu, Task};

/// Maximum number of writes in flight per group.
const UNDER_WAY_MAX: usize = 32;
/// Minimum interval between announcements that there is nothing to load, since an operator may repeat the command.
const TELL_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Bytes of fields that are written at once, with the one that takes it over that.
const PIECE_BYTES: usize = 4 << 10;

/// The running and suspended loads of one CPU.
#[derive(Debug, Default)]
pub(crate) struct Loading {
    groups: BTreeMap<GroupId, Load>,
    /// Groups for which this node has nothing to load, and when it last announced that.
    told: BTreeMap<GroupId, Instant>,
    /// Loads that `SINK LOAD` resumes at the page where they stopped.
    suspended: BTreeMap<GroupId, Load>,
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
    under_way: usize,
    /// Why not all can be loaded.
    halt: Option<Halt>,
}

impl Loading {
    pub(super) fn loaded(&self) -> u64 {
        self.loaded
    }

    /// A write has ended.
    pub(crate) fn note(&mut self, group: GroupId, ending: &Ending<'_>) {
        let Some(load) = self.groups.get_mut(&group) else { return };
        load.under_way = load.under_way.saturating_sub(1);
        let halt = match ending {
            Ending::Failed(failed) if matches!(failed.code, RefusalCode::OutOfMemory | RefusalCode::TooLarge) => {
                Halt::Failed(failed.text.clone())
            }
            Ending::Failed(failed) => Halt::Retry(failed.text.clone()),
            Ending::Done { answer, .. } => match Answer::read(answer) {
                // WRONGTYPE: the key was written since the loss, and that write wins.
                Some((Answer::Error(text), _)) if !text.starts_with(b"WRONGTYPE") => {
                    Halt::Failed(String::from_utf8_lossy(text).into_owned())
                }
                _ => return,
            },
            Ending::Accepted { .. } => return,
        };
        load.halt.get_or_insert(halt);
    }
}

impl Cpu {
    /// Begins to load the groups whose database waits for an operator.
    pub(super) fn load(&mut self) {
        let Some(outflow) = &self.outflow else { return };
        for progress in outflow.sink.progress() {
            match progress.state {
                State::Foreign => {
                    let loss_gen = self.front.router.table().loss_gen(progress.group);
                    let load = self.front.loading.suspended.remove(&progress.group);
                    let load =
                        load.filter(|load| load.loss_gen == loss_gen).unwrap_or(Load { loss_gen, ..Load::default() });
                    self.front.loading.groups.entry(progress.group).or_insert(load);
                }
                // Others are to know that there is nothing older than the loss in it.
                State::Following | State::Copying if outflow.is_own => {
                    let (group, now) = (progress.group, self.front.now);
                    let told_at = self.front.loading.told.get(&group);
                    if told_at.is_none_or(|at| now >= at.saturating_add(TELL_AGAIN_AFTER)) {
                        self.front.loading.told.insert(group, now);
                        let page = Page { is_old: false, ..self.front.page(group, None) };
                        self.front.shared.outlet.iter().for_each(|outlet| outlet.read(self.front.id, page.clone()));
                    }
                }
                State::Following | State::Copying | State::Claiming => {}
            }
        }
    }

    /// Takes a page of rows, or why there is none.
    pub(super) fn take_page(&mut self, group: GroupId, rows: Result<Vec<Row>, Halt>) {
        let Some(load) = self.front.loading.groups.get_mut(&group) else { return };
        load.is_reading = false;
        let rows = match rows {
            // `advance_loading` ends it.
            Ok(_) if load.loss_gen != self.front.router.table().loss_gen(group) => return,
            Ok(rows) => rows,
            Err(halt) => {
                load.halt = Some(halt);
                return;
            }
        };
        if rows.is_empty() {
            self.front.loading.groups.remove(&group);
            tracing::info!(group = group.0, "restored the group from the database");
            if let Some(outflow) = &mut self.outflow {
                outflow.sink.overwrite(self.front.now, &self.engine, Some(group));
            }
            return;
        }
        load.last = rows.last().map(|row| Row { slot: row.slot, key: row.key.clone(), stored: None });
        for Row { key, stored, .. } in rows {
            let Some(stored) = stored else {
                let why = format!("the stored value of key {} is unreadable; correct or delete it", key.escape_ascii());
                load.halt = Some(Halt::Failed(why));
                return;
            };
            if !is_over(&stored) {
                load.rows.push_back(Writes::new(key, stored));
            }
        }
    }

    /// Goes on with what is being loaded.
    pub(super) fn advance_loading(&mut self) {
        for group in self.front.loading.groups.keys().copied().collect::<Vec<_>>() {
            while let Some(load) = self.front.loading.groups.get_mut(&group)
                && load.halt.is_none()
                && load.under_way < UNDER_WAY_MAX
                && let Some(row) = load.rows.front_mut()
            {
                let Some(write) = row.next() else {
                    load.rows.pop_front();
                    continue;
                };
                load.under_way += 1;
                self.write_loaded(group, &write);
            }
            let Some(load) = self.front.loading.groups.get_mut(&group) else { continue };
            if load.under_way > 0 || load.is_reading {
                continue;
            }
            if load.loss_gen != self.front.router.table().loss_gen(group) {
                load.halt = Some(Halt::Retry(String::from("the group lost data again during the load")));
            }
            if let Some(halt) = load.halt.take() {
                let (loss_gen, last) = (load.loss_gen, load.before.take());
                let resumed = Load { loss_gen, before: last.clone(), last, ..Load::default() };
                self.front.loading.groups.remove(&group);
                match &halt {
                    Halt::Retry(why) => {
                        tracing::debug!(group = group.0, why, "the load is suspended");
                        self.front.loading.suspended.insert(group, resumed);
                    }
                    Halt::Failed(why) => tracing::warn!(group = group.0, why, "cannot restore the group"),
                }
                self.front.shared.outlet.iter().for_each(|outlet| outlet.record_halt(group, halt.clone()));
                continue;
            }
            load.is_reading = true;
            let after = load.last.take();
            self.front.loading.loaded += u64::from(after != load.before);
            load.before.clone_from(&after);
            let page = self.front.page(group, after);
            if let Some(outlet) = &self.front.shared.outlet {
                outlet.read(self.front.id, page);
            }
        }
    }

    /// Writes a row, or a piece of one, to its key's group. The slot is recomputed, since the table may have been
    /// edited.
    fn write_loaded(&mut self, loading: GroupId, command: &[u8]) {
        let write = Command::decode(command).expect("made below");
        let slot = slot_of(write.routing_key());
        let group = self.front.router.table().group_of(slot);
        let (origin, level) = (Origin::Loaded { group: loading }, Level::Restored);
        if self.engine.serves(group).is_some() {
            return self.write_here(origin, (group, slot), command, level);
        }
        self.execute(origin, &Task { level, ..Task::new(group, slot, command) });
    }
}

impl Front {
    fn page(&self, group: GroupId, after: Option<Row>) -> Page {
        // Nodes that are about to become members have files too.
        let mut members = Vec::new();
        if let Some(news) = self.router.table().news(group) {
            let configs = news.pending.iter().map(|change| &change.config).chain([&news.active]);
            members.extend(configs.flat_map(|config| &config.members).map(|member| member.node));
            members.extend(news.learners.iter().map(|learner| learner.node));
        }
        Page {
            group,
            slots: self.router.table().slots_around(group),
            after,
            is_old: true,
            node: self.facts.node,
            loss_gen: self.router.table().loss_gen(group),
            members,
        }
    }
}

/// Whether the time of a key has ended meanwhile.
fn is_over(stored: &Stored) -> bool {
    stored.ends_at_ns.is_some_and(|at| at <= i64::try_from(clock::wall_clock_ns()).unwrap_or(i64::MAX))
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
        resolve_absolute(&mut bytes, i64::try_from(clock::wall_clock_ns()).unwrap_or(i64::MAX));
        Some(bytes)
    }
}
