//! The numbered databases of the standalone listener. Not a stable API.
//!
//! Key `k` of database `n` is stored as `{dbn}k`, so a database lies in one slot. Other keys may share that slot.
//!
//! An [`Op::Count`], [`Op::Scan`] or [`Op::RandomKey`] whose key is the prefix of a database reads only
//! that database, and answers with full names. Its flush is an [extension](super::extension) on that key.
//!
//! A script or transaction may contain these commands. The leader then evaluates it: a replica that installs a snapshot has only
//! some of the keys, and replicas differ in the order of a scan.

use super::answer::AnswerSink;
use super::command::{Command, Module, Op, Opcode};
use super::descriptor::{Descriptor, Fencing, Keys, Run};
use super::extension::Encoded;
use super::keys::kv::{Kv, Moment};
use crate::base::ids::Slot;
use crate::base::slots::{hash_tag, slot_of};

/// The keyspace event of a flush.
pub const FLUSH_EVENT: &str = "flushdb";

/// As the `number` of a count, these ask for another figure.
pub(super) const EXPIRING: i64 = 1;
pub(super) const MEAN_TTL_MS: i64 = 2;

const PREFIXES: [&str; Database::COUNT as usize] = [
    "{db0}", "{db1}", "{db2}", "{db3}", "{db4}", "{db5}", "{db6}", "{db7}", "{db8}", "{db9}", "{db10}", "{db11}",
    "{db12}", "{db13}", "{db14}", "{db15}",
];

/// One database. The default is database 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Database(u8);

impl Database {
    /// How many there are.
    pub const COUNT: u8 = 16;

    /// Returns `None` if the number is out of range.
    #[must_use]
    pub fn new(number: i64) -> Option<Self> {
        u8::try_from(number).ok().filter(|number| *number < Self::COUNT).map(Self)
    }

    /// Iterates over all, by number.
    pub fn all() -> impl Iterator<Item = Self> + Clone {
        (0..Self::COUNT).map(Self)
    }

    /// Returns the database of a stored key, and the key's name in it.
    #[inline]
    #[must_use]
    pub fn split(key: &[u8]) -> Option<(Self, &[u8])> {
        match key.strip_prefix(b"{db")? {
            [digit @ b'0'..=b'9', b'}', name @ ..] => Some((Self(*digit - b'0'), name)),
            [b'1', digit @ b'0'..=b'5', b'}', name @ ..] => Some((Self(10 + (*digit - b'0')), name)),
            _ => None,
        }
    }

    /// Returns the database of a stored key.
    #[inline]
    pub(crate) fn of_key(key: &[u8]) -> Option<Self> {
        Self::split(key).map(|(database, _)| database)
    }

    /// Returns the database that has exactly this prefix.
    pub(super) fn of_prefix(key: &[u8]) -> Option<Self> {
        Self::split(key).filter(|(_, name)| name.is_empty()).map(|(database, _)| database)
    }

    /// Returns its number, from 0.
    #[must_use]
    pub fn number(self) -> u8 {
        self.0
    }

    /// Returns what all its stored keys begin with.
    #[inline]
    #[must_use]
    pub fn prefix(self) -> &'static [u8] {
        PREFIXES[usize::from(self.0)].as_bytes()
    }

    /// Returns the slot of its keys.
    #[must_use]
    pub fn slot(self) -> Slot {
        slot_of(self.prefix())
    }

    /// Returns the read that counts its keys.
    #[must_use]
    pub fn count(self) -> Command<'static> {
        Command::new(Op::Count, self.prefix())
    }

    /// Returns the reads of how many keys it has, how many of them expire, and their mean time to live in milliseconds.
    #[must_use]
    pub fn figures(self) -> [Command<'static>; 3] {
        [0, EXPIRING, MEAN_TTL_MS].map(|number| Command { number, ..self.count() })
    }

    /// Builds the write that deletes its keys.
    #[must_use]
    pub fn flush(self) -> Encoded {
        Encoded::new((Module::Database, 0), self.prefix(), b"", None)
    }
}

/// Whether a command is a [`Database::flush`].
#[inline]
#[must_use]
pub fn is_flush(command: &Command<'_>) -> bool {
    matches!(command.opcode(), Opcode::Extension(Module::Database, _))
}

/// Whether a command counts, lists or picks the keys of one database. The key of an [`Op::Keys`] may go on beyond the prefix.
#[inline]
pub(super) fn is_listing(command: &Command<'_>) -> bool {
    if command.op == Op::Keys {
        return Database::of_key(command.key).is_some();
    }
    matches!(command.op, Op::Count | Op::Scan | Op::RandomKey) && Database::of_prefix(command.key).is_some()
}

/// Whether a command reads or flushes one database as a whole.
#[inline]
#[must_use]
pub fn is_whole(command: &Command<'_>) -> bool {
    is_listing(command) || is_flush(command)
}

pub(super) fn describe(command: &Command<'_>) -> Option<&'static Descriptor> {
    (command.subcommand() == 0).then_some(&FLUSH)
}

static FLUSH: Descriptor = Descriptor {
    // All its keys have one hash tag, and so one lease.
    fencing: Fencing::Required,
    is_valid: Some(|flush| Database::of_prefix(flush.key).is_some() && flush.nested().next().is_none()),
    event: Some(|_| FLUSH_EVENT),
    records: |flush, emit| emit(None, vec![("tag", hash_tag(flush.key).into())]),
    run: Some(Run::Write(apply)),
    ..Descriptor::write("flushdb", Keys::All, |_| 0)
};

fn apply(kv: &mut Kv, _: (Slot, Moment), flush: &Command<'_>, answer: &mut AnswerSink<'_>) {
    if let Some(database) = Database::of_prefix(flush.key) {
        kv.flush_database(database);
    }
    answer.ok();
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::machine::command::Change;
    use crate::machine::extension::transaction::Transaction;

    #[test]
    fn each_database_has_its_own_slot_and_prefix() {
        assert_eq!(Database::all().map(Database::slot).collect::<BTreeSet<_>>().len(), 16);
        for database in Database::all() {
            let key = format!("{{db{}}}{{db1}}k", database.number());
            assert_eq!(Database::split(key.as_bytes()), Some((database, &b"{db1}k"[..])));
            assert_eq!(slot_of(key.as_bytes()), database.slot());
        }
        for key in ["db0", "x{db0}", "{db16}k", "{db00}k", "{db01}k", "{db}k", "{db0", "{DB0}k"] {
            assert_eq!(Database::split(key.as_bytes()), None, "{key}");
        }
    }

    #[test]
    fn a_flush_changes_its_slot_at_once() {
        let (encoded, mut changes) = (Database(3).flush(), Vec::new());
        let flush = encoded.command();
        flush.changes(|change| changes.push(change));
        assert!(matches!(changes[..], [Change::Slot]));
        assert_eq!(flush.validate(), Ok(()));
        assert!(flush.op.is_write() && !flush.is_deferrable() && !Transaction::accepts(&flush));
        assert!(Command { key: b"{db3}k", ..flush }.validate().is_err());
    }

    #[test]
    fn a_transaction_on_a_whole_database_is_evaluated() {
        let around = |command: Command<'_>| {
            let mut transaction = Transaction::default();
            transaction.push(&command);
            transaction.build()
        };
        let flush = Database(3).flush();
        for command in [flush.command(), Database(3).count(), Command::new(Op::Keys, b"{db3}k")] {
            let built = around(command);
            let transaction = built.command();
            assert_eq!(transaction.validate(), Ok(()));
            assert!(transaction.is_evaluated() && transaction.lies_in(Database(3).slot()));
        }
        assert!(around(Command::new(Op::Count, b"")).command().validate().is_err());
    }
}
