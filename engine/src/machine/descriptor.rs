//! What the rest of the system needs to know about a command, declared once by its family. Not a stable API.
//!
//! Validation, size limits, permissions, fencing, expiry, invalidation, memory reservation, transactions, change streams and
//! the feature gate all read [`Command::descriptor`]. A descriptor covers only the command itself: those that are nested in
//! it have their own.

pub(crate) mod growth;
mod layout;

use std::borrow::Cow;

use super::answer::AnswerSink;
use super::command::{Command, items};
use super::keys::kv::{Kv, Moment};
use crate::base::ids::Slot;

pub use layout::Layout;

/// The properties of a command. Start from a constructor, and override fields with `..`.
#[derive(Clone, Copy, Debug)]
pub struct Descriptor {
    /// The RESP command whose permission it needs; empty for a wrapper that needs none of its own.
    pub name: &'static str,
    /// A second command whose permission it needs.
    pub also_needs: Option<&'static str>,
    /// Where its keys are.
    pub keys: Keys,
    /// The permission that it needs for them.
    pub right: Right,
    /// Where its answer names keys, whose prefix a standalone connection must not see.
    pub named_keys: NamedKeys,
    /// The permission for the keys after the first, if that is another.
    pub(super) later_right: Option<Right>,
    pub(super) access: Access,
    /// Whether the leader runs it and logs its [effects](super::extension::evaluation).
    pub(super) is_evaluated: bool,
    /// Whether the arguments are any number of items, each of which may be as long as a value.
    pub(crate) has_listed_arguments: bool,
    pub(super) fencing: Fencing,
    pub(super) record_change: RecordChange,
    /// Whether a cluster refuses it until the upgrade to feature version 7 is finalized.
    pub(super) needs_upgrade: bool,
    /// The arguments are one or more groups of this many items; 0 if they are no list.
    pub(crate) group_len: usize,
    /// Checks untrusted arguments, and which commands are nested. It must bound their depth, as they are validated next.
    pub(super) is_valid: Option<Property<bool>>,
    /// The length and the limit of an argument that is too long.
    pub(crate) oversized: Property<Option<(usize, usize)>>,
    /// The most bytes that applying it can add, whatever the keys hold. With 0 it is admitted when memory is full.
    pub(super) growth: Property<usize>,
    /// The time to live that it may give its keys, in nanoseconds.
    pub(super) ttl: Property<Option<i64>>,
    /// Its keyspace event, if that is not its name.
    pub(crate) event: Option<Property<&'static str>>,
    /// Emits its records for change streams. The default is one per key, without details.
    pub(crate) records: for<'a> fn(&Command<'a>, &mut Emit<'a, '_>),
    /// Replaces [`Command::request_digest`], to leave out what may differ between retries.
    pub(super) request_digest: Option<Property<u64>>,
    /// Whether it may wait for `Command::time` nanoseconds.
    pub(super) blocks: bool,
    /// Whether a transaction may contain it.
    pub(super) is_transactional: bool,
    /// Whether a leader marks it as [revised](super::legacy).
    pub(super) has_revision: bool,
    /// Whether the leader's host puts its wall clock into `Command::time`, unless that is set.
    pub(super) needs_wall_clock: bool,
    /// Executes an envelope on the keys. Plain operations are dispatched statically, and records by their family.
    pub(super) run: Option<Run>,
}

impl Descriptor {
    /// Of an unknown command, which is invalid.
    pub(super) const UNKNOWN: Self = Self { is_valid: Some(|_| false), ..Self::read(INTERNAL, Keys::Name) };

    pub(super) const fn read(name: &'static str, keys: Keys) -> Self {
        Self {
            name,
            also_needs: None,
            keys,
            right: Right::Read,
            named_keys: if matches!(keys, Keys::Name) { NamedKeys::Errors } else { NamedKeys::None },
            later_right: None,
            access: Access::Read,
            is_evaluated: false,
            has_listed_arguments: false,
            fencing: Fencing::Exempt,
            record_change: RecordChange::Never,
            needs_upgrade: false,
            group_len: match keys {
                Keys::Items => 1,
                Keys::Pairs => 2,
                Keys::One | Keys::Listed(_) | Keys::Name | Keys::All | Keys::None => 0,
            },
            is_valid: None,
            oversized: |_| None,
            growth: |_| 0,
            ttl: |_| None,
            event: None,
            records: |command, emit| command.descriptor().keys.of(command).for_each(|key| emit(Some(key), Vec::new())),
            request_digest: None,
            blocks: false,
            is_transactional: keys.are_values(),
            has_revision: false,
            needs_wall_clock: false,
            run: None,
        }
    }

    pub(super) const fn write(name: &'static str, keys: Keys, growth: Property<usize>) -> Self {
        let fencing = match keys {
            Keys::One | Keys::Items | Keys::Pairs | Keys::Listed(_) => Fencing::Required,
            Keys::Name => Fencing::Optional,
            Keys::All | Keys::None => Fencing::Exempt,
        };
        let record_change = if matches!(keys, Keys::Name) { RecordChange::WithDigest } else { RecordChange::Never };
        Self { right: Right::Write, access: Access::Write, fencing, record_change, growth, ..Self::read(name, keys) }
    }

    /// A write that is never applied itself.
    pub(super) const fn evaluated(name: &'static str, keys: Keys) -> Self {
        let run =
            Some(Run::Write(|_, _, _, answer| answer.error("ERR an evaluated command does not belong in the log")));
        Self { is_evaluated: true, is_transactional: true, run, ..Self::write(name, keys, |_| 0) }
    }

    /// A write that only the leader appends.
    pub(super) const fn internal(keys: Keys) -> Self {
        Self {
            access: Access::Internal,
            fencing: Fencing::Exempt,
            record_change: RecordChange::Never,
            is_transactional: false,
            ..Self::write(INTERNAL, keys, |_| 0)
        }
    }

    /// An envelope that adds a rule to the commands nested in it.
    pub(super) const fn wrapper(name: &'static str, keys: Keys, is_valid: Property<bool>, run: Run) -> Self {
        let base = if let Run::Read(_) = run { Self::read(name, keys) } else { Self::write(name, keys, |_| 0) };
        Self {
            fencing: Fencing::Nested,
            record_change: RecordChange::Never,
            is_valid: Some(is_valid),
            run: Some(run),
            ..base
        }
    }
}

/// Where the keys of a command are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Keys {
    /// It accesses the value of `Command::key`.
    One,
    /// It accesses the values of all items of its arguments.
    Items,
    /// It accesses the values of every other item of its arguments.
    Pairs,
    /// It needs permission for `Command::key` but leaves its value alone, as a lease does.
    Name,
    /// It concerns the whole group, and needs permission for all keys.
    All,
    /// It needs permission for no key.
    None,
    /// It accesses the values of some items of its arguments.
    Listed(Layout),
}

impl Keys {
    /// Iterates over the keys that `command` names.
    #[inline(always)]
    pub fn of<'a>(self, command: &Command<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut single =
            matches!(self, Self::One | Self::Name | Self::Listed(Layout::OneAndCounted)).then_some(command.key);
        let (list, mut positions) = match self {
            Self::Items | Self::Pairs => (command.arguments(), 0..usize::MAX),
            Self::Listed(layout) => (command.arguments(), layout.positions(items(command.arguments()))),
            Self::One | Self::Name | Self::All | Self::None => (&[][..], 0..0),
        };
        let (mut list, mut skipped, gap) = (items(list), positions.start, usize::from(self == Self::Pairs));
        // A chain of adapters takes longer to build than most commands take to list their keys.
        core::iter::from_fn(move || {
            if single.is_some() {
                return single.take();
            }
            positions.next()?;
            list.nth(core::mem::replace(&mut skipped, gap))
        })
    }

    pub(crate) const fn are_values(self) -> bool {
        matches!(self, Self::One | Self::Items | Self::Pairs | Self::Listed(_))
    }

    /// Whether [`Keys::of`] can yield anything but `Command::key`.
    pub(super) const fn are_in_arguments(self) -> bool {
        match self {
            Self::Items | Self::Pairs | Self::Listed(_) => true,
            Self::One | Self::Name | Self::All | Self::None => false,
        }
    }
}

/// Where an answer names keys. If a result does, an error may too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NamedKeys {
    /// Nowhere.
    None,
    /// Only in errors. This is the default for [`Keys::Name`].
    Errors,
    /// In the first string of a typed answer.
    First,
    /// In the string after each [`Token::Name`](super::answer::typed::Token::Name).
    Labels,
    /// In every string of a plain answer.
    All,
}

/// A permission for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Right {
    /// To read it.
    Read,
    /// To write it.
    Write,
    /// For a write whose reply shows something of the value.
    Both,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
    /// A write that is refused from clients.
    Internal,
}

/// How a write is checked against the leases of its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fencing {
    /// A leased or protected key needs the current token.
    Required,
    /// It needs no token, but one that it presents must be current.
    Optional,
    /// As `Required`, also for the nested writes that it stores. A later entry runs them unchecked.
    Deferring,
    /// The writes nested in it are checked.
    Nested,
    Exempt,
}

/// When a write counts as a change of the record under its [`Keys::Name`], which ends the watches of that name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordChange {
    Never,
    /// If it changes the digest of its family's records.
    WithDigest,
    /// Whenever it is executed, because no digest covers what it changes.
    Always,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Run {
    Read(fn(&Kv, Moment, &Command<'_>, &mut AnswerSink<'_>)),
    /// Its effect on a key must not depend on any other key: a replica that is installing a snapshot holds only some.
    Write(fn(&mut Kv, (Slot, Moment), &Command<'_>, &mut AnswerSink<'_>)),
}

type Property<T> = fn(&Command<'_>) -> T;

/// Takes the key of a change, or `None` for any key, and its named details.
pub(crate) type Emit<'a, 'f> = dyn FnMut(Option<&'a [u8]>, Vec<(&'static str, Cow<'a, [u8]>)>) + 'f;

/// No RESP command has this name, so no user has the permission.
pub(super) const INTERNAL: &str = "internal";

pub(super) const UNKNOWN: &str = "ERR unknown extension command";
