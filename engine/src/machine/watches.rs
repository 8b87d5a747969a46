//! The watches that connections hold on keys. Not a stable API.
//!
//! A missing key has no place for the index of its last change, and that of an existing key is lost in a snapshot. So the
//! leader logs each `WATCH`, and every replica keeps a record of it until the key changes or the watch is released.
//! The records travel with snapshots and cutovers, so any later leader can decide the transaction.
//!
//! A watch covers everything under its name: the key, and the records of state machines, leases and the
//! other families.
//!
//! # Invariants
//! I1. While a name has a watch for entry `seen`, no later entry has changed anything under it, other than by an
//! write that is marked as *unwatched*.
//! I2. Two watchers never share a record: the leader gives them different entries.
//!
//! Losing a record is safe, as the leader then falls back on the history of its replica. Records are not in
//! the digest, so that a replay of the commands still gives that digest.
//!
//! # Bounds
//! One record for each watcher and key, counted as used memory. One whose release was lost ends after an hour.

use core::ops::Bound;
use core::time::Duration;

use super::answer::{Answer, AnswerSink};
use super::command::{Command, Module, Op, Opcode, count_items};
use super::descriptor::{Access, Descriptor, Keys, RecordChange, UNKNOWN};
use super::extension::transaction::{Transaction, push_watch, watches_in};
use super::extension::{Encoded, open};
use super::keys::kv::digest_of_key;
use super::module::{Append, Context, ModuleState};
use super::table::{AnyTable as _, Divisible, RECORD_OVERHEAD_BYTES, Record, Table, Totals, numbers};
use super::versions::write::Operation;
use crate::base::ids::{EntryId, Epoch, LogIndex, Slot};
use crate::base::time::{LogTime, nanos};

const REGISTER: u8 = 0;
const RELEASE: u8 = 1;

/// The `time` of a read-only transaction that is a `WATCH`.
const WATCHING: i64 = 1;
const LIFETIME: Duration = Duration::from_secs(3600);
/// What a record takes beside its key: the three numbers of its name, and its end.
const RECORD_BYTES: usize = RECORD_OVERHEAD_BYTES + 4 * size_of::<u64>();

/// Builds a `WATCH` of keys in one slot: a read that only the leader answers. See [`registered_at`].
pub fn request<'a>(keys: impl IntoIterator<Item = &'a [u8]>) -> Encoded {
    let mut read = Transaction::default();
    keys.into_iter().for_each(|key| read.push(&Command::new(Op::Type, key)));
    read.build().with_time(WATCHING)
}

/// Returns the entry after which the keys of a [`request`] are watched, from its answer. With `None` there is nothing to release,
/// and the position of the reply takes its place.
#[must_use]
pub fn registered_at(answer: &[u8]) -> Option<EntryId> {
    let (Answer::Bulk(list), _) = Answer::read(answer)? else { return None };
    watches_in(list).next().map(|(_, seen)| seen)
}

#[inline]
pub(crate) fn is_request(command: &Command<'_>) -> bool {
    command.is_transaction() && !command.op.is_write() && command.time == WATCHING
}

/// Whether a command registers or releases watches. No other command can see its effect.
#[inline]
pub(crate) fn is_bookkeeping(command: &Command<'_>) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Watches, _))
}

/// Returns the watches that a command registers or releases.
pub(crate) fn listed<'a>(command: &Command<'a>) -> impl Iterator<Item = (&'a [u8], EntryId)> + use<'a> {
    watches_in(open(command, Module::Watches).map_or(&[], |(_, list)| list))
}

/// Calls `visit` for the name of each record, such as a state machine, that an [executed](Command::executed) write may change.
#[inline]
pub(crate) fn visit_changed_records(write: &Command<'_>, mut visit: impl FnMut(&[u8])) {
    if write.descriptor().record_change == RecordChange::Never {
        return;
    }
    match Operation::of(write) {
        None | Some(Operation::SetRule(_) | Operation::Reset(_)) => visit(write.key),
        Some(Operation::Writes { writes, .. }) => writes.iter().for_each(|write| visit(&write.key)),
        Some(Operation::Retire(_) | Operation::Barrier) => {}
    }
}

/// Returns the most memory that a registration takes.
pub(crate) fn growth_of(registration: &Command<'_>) -> usize {
    listed(registration).map(|(key, _)| RECORD_BYTES + key.len()).sum()
}

/// Watches on keys of one slot.
#[derive(Debug, Default)]
pub struct WatchList(Vec<u8>);

impl WatchList {
    /// Adds keys that are watched after entry `seen`.
    #[must_use]
    pub fn with<'a>(mut self, keys: impl IntoIterator<Item = &'a [u8]>, seen: EntryId) -> Self {
        keys.into_iter().for_each(|key| push_watch(&mut self.0, key, seen));
        self
    }

    /// Returns its encoded size.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.0.len()
    }

    /// Builds the write that ends these watches. It is idempotent.
    #[must_use]
    pub fn release(&self) -> Encoded {
        self.encode(RELEASE)
    }

    pub(crate) fn registration(&self) -> Encoded {
        self.encode(REGISTER)
    }

    fn encode(&self, subcommand: u8) -> Encoded {
        let key = watches_in(&self.0).next().map(|(key, _)| key);
        Encoded::new((Module::Watches, subcommand), key.unwrap_or_default(), &self.0, None)
    }
}

pub(super) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    const OF_LEADER: Descriptor = Descriptor {
        is_valid: Some(|it| count_items(it.arguments()) == Some(listed(it).count()) && it.nested().next().is_none()),
        records: |_, _| {},
        ..Descriptor::internal(Keys::Name)
    };
    match command.subcommand() {
        REGISTER => Some(&OF_LEADER),
        // The watcher's node submits it like a client's write.
        RELEASE => Some(&Descriptor { access: Access::Write, ..OF_LEADER }),
        _ => None,
    }
}

/// The watches of one group whose keys are unchanged. A record's name is the digest of the key, the entry, and the key.
#[derive(Debug, Default)]
pub(crate) struct WatchTable(Table<Watch>);

impl WatchTable {
    pub(crate) fn contains(&self, slot: Slot, key: &[u8], seen: EntryId) -> bool {
        self.0.has(slot) && self.0.get(slot, &name_of(key, seen)).is_some()
    }

    pub(super) fn is_watched(&self, slot: Slot, key: &[u8]) -> bool {
        self.0.has(slot) && self.names_of(slot, key).next().is_some()
    }

    /// Iterates over the keys of all watches, with their slots.
    pub(super) fn keys(&self) -> impl Iterator<Item = (Slot, &[u8])> {
        self.0.iter().filter_map(|(slot, name, _)| Some((slot, watch_of(name)?.0)))
    }

    /// Ends all watches of a key (I1).
    pub(super) fn invalidate(&mut self, slot: Slot, key: &[u8]) {
        for name in self.names_of(slot, key).map(<[u8]>::to_vec).collect::<Vec<_>>() {
            self.0.change(slot, &name, |watch| *watch = None);
        }
    }

    /// Has the snapshots in progress send the watches of a key again.
    pub(super) fn resend(&mut self, slot: Slot, key: &[u8]) {
        for name in self.names_of(slot, key).map(<[u8]>::to_vec).collect::<Vec<_>>() {
            self.0.resend(slot, &name);
        }
    }

    fn names_of(&self, slot: Slot, key: &[u8]) -> impl Iterator<Item = &[u8]> {
        let prefix = digest_of_key(key).to_le_bytes();
        let names = self.0.range(slot, (Bound::Included(&prefix), Bound::Unbounded)).map(|(name, _)| name);
        let names = names.take_while(move |name| name.starts_with(&prefix));
        names.filter(move |name| watch_of(name).is_some_and(|(watched, _)| watched == key))
    }
}

impl ModuleState for WatchTable {
    fn table(&self) -> &dyn Divisible {
        &self.0
    }

    fn table_mut(&mut self) -> &mut dyn Divisible {
        &mut self.0
    }

    fn totals(&self) -> Totals {
        Totals { digest: 0, has_watches: !self.0.is_empty(), ..self.0.totals() }
    }

    fn apply(&mut self, context: &mut Context<'_>, command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        let new = (command.subcommand() == REGISTER).then(|| Watch { until: context.at.time.after(nanos(LIFETIME)) });
        for (key, seen) in listed(command) {
            self.0.change(context.at.slot, &name_of(key, seen), |watch| *watch = new);
        }
        answer.ok();
    }

    fn read(&self, _time: LogTime, _command: &Command<'_>, answer: &mut AnswerSink<'_>) {
        answer.error(UNKNOWN);
    }

    fn due(&self, time: LogTime, max: usize, append: &mut Append<'_>) {
        for (slot, (key, seen)) in self.0.due(time).take(max).filter_map(|(_, slot, it)| Some((slot, watch_of(it)?))) {
            append(slot, &WatchList::default().with([key], seen).release().command());
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Watch {
    until: LogTime,
}

impl Record for Watch {
    const KIND: u8 = 60;

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.until.0.to_le_bytes());
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        Some(Self { until: LogTime(u64::from_le_bytes(bytes.try_into().ok()?)) })
    }

    fn is_name(name: &[u8]) -> bool {
        watch_of(name).is_some_and(|(key, seen)| name_of(key, seen) == name)
    }

    fn due(&self) -> Option<LogTime> {
        Some(self.until)
    }

    fn delay(&mut self, ns: u64) {
        self.until = self.until.after(ns);
    }
}

fn name_of(key: &[u8], seen: EntryId) -> Vec<u8> {
    [[digest_of_key(key), seen.epoch.0, seen.index.0].map(u64::to_le_bytes).as_flattened(), key].concat()
}

fn watch_of(name: &[u8]) -> Option<(&[u8], EntryId)> {
    numbers(name).map(|([_, epoch, index], key)| (key, EntryId { epoch: Epoch(epoch), index: LogIndex(index) }))
}
