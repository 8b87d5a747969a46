//! Transactions: commands on the keys of one slot, executed by one log entry.
//!
//! The answer is an array with one answer per command, or nil if a watched key has changed. As in Redis, a command that
//! fails on the data (`WRONGTYPE`) does not undo the others. A transaction that neither writes nor watches is a read.
//!
//! The leader checks the watched keys before it appends and records its verdict in the entry. Replicas cannot check
//! them at apply: one that is installing a snapshot may hold the written key but not yet the watched one. An aborted
//! transaction is logged too, so that the retry of a committed one finds its stored answer.
//!
//! With a request id the answer is stored and digested, so the answers of the accepted reads must never change.
//!
//! A *logged read* is a transaction of one read that takes an entry all the same. It has the answer of that read, without an array.
//!
//! ```text
//!  arguments  items: epoch (8 bytes), index (8 bytes), watched key
//!  time       set by the leader: -1 if aborted, else the longest answer in bytes
//!  key        the first key written, whose lease decides about staging
//! ```

use super::{Encoded, digest_with, only_nested, push_command, set_reply_limit, set_value_limit};
use crate::base::ids::{EntryId, Epoch, LogIndex, Slot};
use crate::machine::answer::AnswerSink;
use crate::machine::collections::ELEMENTS_MAX;
use crate::machine::command::{Command, HEAD_BYTES, Module, Op, Opcode, TIME_AT, count_items, items, push_item};
use crate::machine::database;
use crate::machine::descriptor::{Descriptor, Keys, Run};
use crate::machine::keys::kv::{Kv, Moment};
use crate::machine::keys::strings::STRING_BYTES_MAX;
use crate::machine::table::numbers;

const EXECUTE: u8 = 0;
const READ: u8 = 1;
const LOGGED_READ: u8 = 2;
const ABORTED: i64 = -1;

/// Most watched keys of one transaction.
pub const COMMANDS_MAX: usize = 50_000;
/// Most commands of one transaction. Their group does nothing else while it applies them.
#[doc(hidden)]
pub const LARGE_COMMANDS_MAX: usize = 250_000;

/// Each scan step visits thousands of fields, however short its answer.
const SCANS_MAX: usize = 16;

pub(crate) const REPLY_DROPPED: &str =
    "EXECUTED the transaction was applied, but its reply does not fit limits.output_max; read less at a time";

/// Builds a transaction.
///
/// ```
/// use quorate_engine::machine::command::{Command, Op};
/// use quorate_engine::machine::extension::transaction::Transaction;
///
/// let mut transfer = Transaction::default();
/// transfer.push(&Command { number: -5, ..Command::new(Op::Increment, b"{bank}a") });
/// transfer.push(&Command { number: 5, ..Command::new(Op::Increment, b"{bank}b") });
/// assert!(transfer.build().command().validate().is_ok());
/// ```
#[derive(Clone, Debug, Default)]
pub struct Transaction {
    watches: Vec<u8>,
    commands: Vec<u8>,
}

impl Transaction {
    /// Whether a transaction may contain `command`: a read or write of named keys.
    #[must_use]
    pub fn accepts(command: &Command<'_>) -> bool {
        command.descriptor().is_transactional
    }

    /// Aborts the transaction if `key` has changed after entry `seen`, the position in the reply to a read of it.
    pub fn watch(&mut self, key: &[u8], seen: EntryId) {
        push_watch(&mut self.watches, key, seen);
    }

    /// Adds a command. The transaction is invalid unless it [accepts](Self::accepts) all of them.
    pub fn push(&mut self, command: &Command<'_>) {
        push_command(&mut self.commands, command);
    }

    /// Removes all watches and commands, and keeps at most `bytes_max` of memory for either.
    #[doc(hidden)]
    pub fn clear(&mut self, bytes_max: usize) {
        for list in [&mut self.watches, &mut self.commands] {
            list.clear();
            list.shrink_to(bytes_max);
        }
    }

    /// Encodes the transaction.
    #[must_use]
    pub fn build(&self) -> Encoded {
        let (id, key) = self.id_and_key();
        Encoded::with_list(id, key, &self.watches, &self.commands)
    }

    /// As [`Transaction::build`], without a second buffer.
    #[doc(hidden)]
    #[must_use]
    pub fn into_encoded(self) -> Encoded {
        let (id, key) = self.id_and_key();
        let key = key.to_vec();
        Encoded::in_list(id, &key, &self.watches, self.commands)
    }

    /// Makes room for the watches so far, and for `count` commands whose keys and values have `bytes` in all.
    #[doc(hidden)]
    pub fn reserve(&mut self, count: usize, bytes: usize) {
        self.commands.reserve(self.watches.len() + (count + 1) * (size_of::<u32>() + HEAD_BYTES) + bytes);
    }

    #[inline(always)]
    fn id_and_key(&self) -> ((Module, u8), &[u8]) {
        let commands = || items(&self.commands).filter_map(|bytes| Command::decode(bytes).ok());
        let logged = first_written(commands()).or_else(|| watches_in(&self.watches).next().map(|(key, _)| key));
        let key = logged.or_else(|| commands().find(|read| !read.is_slotless()).map(|read| read.routing_key()));
        let is_logged = logged.is_some() || commands().any(|command| command.op.is_write());
        ((Module::Transaction, if is_logged { EXECUTE } else { READ }), key.unwrap_or_default())
    }
}

fn first_written<'a>(mut commands: impl Iterator<Item = Command<'a>>) -> Option<&'a [u8]> {
    commands.find(|command| command.op.is_write() && !command.is_slotless()).map(|write| write.routing_key())
}

pub(in crate::machine) fn push_watch(list: &mut Vec<u8>, key: &[u8], seen: EntryId) {
    push_item(list, &[&seen.epoch.0.to_le_bytes(), &seen.index.0.to_le_bytes(), key].concat());
}

pub(in crate::machine) fn watches_in(list: &[u8]) -> impl Iterator<Item = (&[u8], EntryId)> {
    let watches = items(list).map_while(numbers);
    watches.map(|([epoch, index], key)| (key, EntryId { epoch: Epoch(epoch), index: LogIndex(index) }))
}

impl Command<'_> {
    /// Whether this is a transaction.
    #[inline]
    #[must_use]
    pub fn is_transaction(&self) -> bool {
        matches!(self.opcode(), Opcode::Extension(Module::Transaction, _))
    }

    /// Whether this is a transaction that the leader has aborted: it has no effect.
    #[must_use]
    pub fn is_aborted(&self) -> bool {
        self.is_transaction() && self.time == ABORTED
    }
}

/// Returns the transaction that `command` is, carries or settles.
pub(crate) fn within<'a>(command: &Command<'a>) -> Option<Command<'a>> {
    Some(command.executed()).filter(Command::is_transaction)
}

/// Whether a read can be [logged](logged_read). Such a one is never costly enough to be evaluated.
pub(crate) fn can_log(read: &Command<'_>) -> bool {
    read.reads_keys() && Transaction::accepts(read)
}

/// Wraps a read as a write without effect, which answers it when its entry is applied.
pub(crate) fn logged_read(read: &Command<'_>) -> Encoded {
    Encoded::around((Module::Transaction, LOGGED_READ), &[], read)
}

#[inline]
pub(crate) fn is_logged_read(command: &Command<'_>) -> bool {
    command.opcode() == Opcode::Extension(Module::Transaction, LOGGED_READ)
}

/// Returns a `WATCH` that is answered with the entry at which it was [registered](crate::machine::watches::registered_at). It never
/// leaves the leader: a valid read has no arguments.
pub(crate) fn answering_with(watch: &Command<'_>, seen: EntryId) -> Encoded {
    let mut read = Transaction::default();
    read.watch(watch.key, seen);
    watch.nested().for_each(|command| read.push(&command));
    Encoded::with_list((Module::Transaction, READ), watch.key, &read.watches, &read.commands)
}

/// Returns the keys that a command watches, each with the entry at which it was read.
pub fn watches<'a>(command: &Command<'a>) -> impl Iterator<Item = (&'a [u8], EntryId)> + use<'a> {
    let executed = command.executed();
    watches_in(if executed.is_transaction() { executed.arguments() } else { &[] })
}

/// What the leader has found out about the watched keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Commit,
    Abort,
}

/// The leader's limits, which every replica must apply alike.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) answer_bytes_max: usize,
    pub(crate) value_bytes_max: usize,
}

/// Encodes a transaction, carried or not, with the leader's verdict and limits.
pub(crate) fn decided(command: &Command<'_>, verdict: Verdict, limits: Limits) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode_into(&mut bytes);
    let envelope = &mut bytes[command.encoded_len() - command.executed().encoded_len()..];
    let time = match verdict {
        Verdict::Commit => i64::try_from(limits.answer_bytes_max).unwrap_or(i64::MAX),
        Verdict::Abort => ABORTED,
    };
    envelope[TIME_AT..HEAD_BYTES].copy_from_slice(&time.to_le_bytes());
    if command.executed().nested().any(|nested| nested.op == Op::Append || nested.is_extension()) {
        set_value_limit(envelope, limits.value_bytes_max);
        set_reply_limit(envelope, limits.answer_bytes_max / 2);
    }
    bytes
}

pub(in crate::machine) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    COMMANDS.get(usize::from(command.subcommand()))
}

/// By subcommand.
const COMMANDS: &[Descriptor] = &[
    row(Run::Write(apply)),
    row(Run::Read(read)),
    Descriptor { is_valid: Some(is_valid_logged_read), ..row(Run::Write(apply)) },
];

const fn row(run: Run) -> Descriptor {
    Descriptor {
        has_revision: true,
        // Leaves out the watches: a retry on a new connection cannot repeat them.
        request_digest: Some(|envelope| digest_with(envelope, b"")),
        ..Descriptor::wrapper("exec", Keys::None, is_valid, run)
    }
}

fn is_valid(envelope: &Command<'_>) -> bool {
    let (mut count, mut scans, mut listed, mut has_write, mut written) = (0, 0, 0, false, None);
    for command in envelope.nested() {
        if !Transaction::accepts(&command) && !database::is_whole(&command) {
            return false;
        }
        count += 1;
        scans += usize::from(command.op == Op::HashScan);
        listed += listed_count(&command);
        has_write |= command.op.is_write();
        written = written.or_else(|| first_written([command].into_iter()));
    }
    let watched = watches_in(envelope.arguments()).count();
    count_items(envelope.arguments()) == Some(watched)
        && watched <= COMMANDS_MAX
        && count <= LARGE_COMMANDS_MAX
        && scans <= SCANS_MAX
        && written.is_none_or(|key| key == envelope.key)
        && (envelope.subcommand() == EXECUTE) == (watched > 0 || has_write)
        && listed <= ELEMENTS_MAX + 4 * COMMANDS_MAX.max(count)
}

fn is_valid_logged_read(envelope: &Command<'_>) -> bool {
    envelope.arguments().is_empty() && only_nested(envelope).is_some_and(|read| can_log(&read))
}

fn listed_count(command: &Command<'_>) -> usize {
    if command.descriptor().has_listed_arguments { items(command.arguments()).count() } else { 0 }
}

/// Returns the longest answer of a logged transaction, unless `command` is none or is aborted.
#[inline]
pub(in crate::machine) fn answer_limit(command: &Command<'_>) -> Option<usize> {
    let is_transaction = command.opcode() == Opcode::Extension(Module::Transaction, EXECUTE);
    (is_transaction && command.time != ABORTED).then(|| answer_bytes_max(command))
}

fn answer_bytes_max(envelope: &Command<'_>) -> usize {
    usize::try_from(envelope.time).ok().filter(|max| *max > 0).unwrap_or(STRING_BYTES_MAX)
}

fn apply(kv: &mut Kv, at: (Slot, Moment), envelope: &Command<'_>, answer: &mut AnswerSink<'_>) {
    if envelope.time == ABORTED {
        return answer.nil();
    }
    if !answer.try_within(answer_bytes_max(envelope), |answer| kv.batch(|kv| execute(kv, at, envelope, answer))) {
        answer.error(REPLY_DROPPED);
    }
}

fn read(kv: &Kv, moment: Moment, envelope: &Command<'_>, answer: &mut AnswerSink<'_>) {
    if !envelope.arguments().is_empty() {
        return answer.bulk(envelope.arguments());
    }
    answer.array(envelope.nested().count());
    for command in envelope.nested() {
        if answer.has_room() {
            kv.read(moment, &command, answer);
        }
    }
}

fn execute(kv: &mut Kv, (slot, moment): (Slot, Moment), envelope: &Command<'_>, answer: &mut AnswerSink<'_>) {
    if envelope.subcommand() != LOGGED_READ && answer.is_wanted() {
        answer.array(envelope.nested().count());
    }
    for (position, command) in envelope.nested().enumerate() {
        if command.op.is_write() {
            let before = kv.change_count();
            kv.apply_in(slot, moment, &command, answer);
            if kv.change_count() == before {
                kv.history_mut().record_idle_write(position);
            }
        } else if answer.has_room() {
            kv.read(moment, &command, answer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_has_a_limit_on_its_commands() {
        let is_valid = |count: usize| {
            let mut transaction = Transaction::default();
            (0..count).for_each(|_| transaction.push(&Command::new(Op::Set, b"k")));
            transaction.build().command().validate().is_ok()
        };
        assert!(is_valid(COMMANDS_MAX + 1));
        assert!(!is_valid(LARGE_COMMANDS_MAX + 1));
    }
}
