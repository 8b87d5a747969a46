//! One row of the command table: all that is known about a command.
//!
//! A request is looked up once. Its row then says who executes it, what it waits for and which permissions it needs.

use std::any::Any;
use std::fmt;
use std::panic::RefUnwindSafe;

use super::argument::Argument;
use super::bits::{Categories, Flags, KeyFlags};
use super::key_search::KeySearch;
use super::needs::{Check, Checked, Denial, Need, Needs};
use super::spec::{Deprecated, Group, KeySpec, Syntax, split_trailing_ack};
use crate::Args;
use crate::plan::Planner;
use crate::session::Answer;

/// A command or subcommand.
///
/// A request goes to `answer`, `planner` and `handler` in turn, until one of them takes it.
#[derive(Clone, Copy)]
pub struct CommandRow {
    /// In lower case. That of a subcommand includes its container: `client|id`.
    pub name: &'static str,
    /// The number of arguments, with the name. If negative, at least that many.
    pub arity: i16,
    pub flags: Flags,
    /// Its access categories, including those that follow from the flags.
    pub categories: Categories,
    /// Where its keys are, as far as that is fixed. [`CommandRow::keys`] finds all of them.
    pub keys: Option<KeySpec>,
    /// The keys that `keys` cannot find, or that have other flags than the first.
    pub further_keys: Option<KeySearch>,
    /// Hints for clients that spread a command over nodes.
    pub tips: &'static [&'static str],
    pub group: Group,
    pub summary: &'static str,
    /// The version of Redis that added it, or of Quorate for our own.
    pub since: &'static str,
    pub complexity: &'static str,
    pub deprecated: Option<Deprecated>,
    pub arguments: &'static [Argument],
    pub subcommands: &'static [Self],
    /// Whether it accepts `ACK level` as its last two arguments, which are then not keys.
    pub has_trailing_ack: bool,
    /// Answers it in the session.
    pub answer: Option<Answer>,
    /// Translates it into engine commands.
    pub planner: Option<Planner>,
    /// Serves it at a node. Its type belongs to the server, which this layer cannot name.
    pub handler: Option<&'static (dyn Any + Sync + RefUnwindSafe)>,
    pub control: Option<Control>,
    pub barrier: Barrier,
    /// Checks the permissions that the descriptors of its engine commands do not state, such as those for channels.
    pub needs: Option<Needs>,
    /// One bit for each [`Property`]. Subcommands also get those of their container.
    pub properties: u32,
    /// Its position among all rows of its catalog.
    pub index: u16,
}

/// Which earlier requests of its connection a command waits for, besides those that conflict with its keys.
#[derive(Clone, Copy, Debug)]
pub enum Barrier {
    None,
    Writes,
    All,
    /// For a command that runs alone, all; for another with this barrier, one that runs alone.
    Versioned {
        runs_alone: bool,
    },
}

/// A command that begins or ends a transaction, or watches keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Control {
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
}

/// Something about a command that a node acts on. Unlike [`Flags`], it is not published.
#[derive(Clone, Copy, Debug)]
pub enum Property {
    /// Counts toward `keyspace_hits` and `keyspace_misses`.
    Lookup,
    /// Covers all keys, or on a per-CPU port those that the CPU leads.
    Enumerates,
    /// Runs a script.
    Script,
    /// May compile or try out a script at the client's node, which takes a share of the turn.
    MayCompile,
    /// Reaches the session only once all earlier replies have left, since it changes how later ones are made.
    RunsAlone,
    /// May change the connection's user.
    LogsIn,
    /// May change the rights of the connection's own user.
    ChangesRights,
    /// May turn tracking on, with `BCAST` for keys that the client has not read.
    Tracks,
    /// May change the connection's tracking, or the protocol of its invalidations.
    ChangesTracking,
    /// Subscribes to channels.
    Subscribes,
    /// Its arguments may name the channels of keyspace notifications.
    KeyEvents,
    /// Ends subscriptions.
    Unsubscribes,
    /// Closes other connections.
    KillsClients,
    /// Gives the next command its request id.
    SetsRequestId,
    /// Runs the command that follows its `DO`.
    Nests,
    /// Cannot work with the key names of a standalone connection, and is refused there.
    NeedsFullNames,
    /// Its first argument is the number of a database.
    SelectsDatabase,
    /// Its two keys may be followed by `DB` and the number of a database.
    TargetsDatabase,
    /// A key follows the name of the subcommand. The row does not publish it, so that cluster clients do not route by it.
    UnpublishedKey,
    /// Publishes a message, so it waits while other nodes or CPUs lag.
    Publishes,
    /// Its channels are shard channels, to which committed writes never publish.
    ShardChannels,
    /// Returns the slot map that a redirected client fetches.
    ReportsSlots,
    /// Counts the keys of the numbered databases if an argument is `keyspace`.
    ReportsKeyspace,
    /// Can return a stale value without a quorum, so its client has a use for a node that is cut off.
    MayReadStale,
}

impl Property {
    /// Returns their bits in [`CommandRow::properties`].
    pub(crate) const fn bits(mut properties: &[Self]) -> u32 {
        let mut bits = 0;
        while let [property, rest @ ..] = properties {
            bits |= 1 << *property as u32;
            properties = rest;
        }
        bits
    }
}

impl CommandRow {
    /// Starts a row with what every row has; the functions below add the rest.
    pub const fn new(name: &'static str, arity: i16, group: Group) -> Self {
        Self {
            name,
            arity,
            flags: Flags::NONE,
            categories: Categories::SLOW,
            keys: None,
            further_keys: None,
            tips: &[],
            group,
            summary: "",
            since: "",
            complexity: "O(1)",
            deprecated: None,
            arguments: &[],
            subcommands: &[],
            has_trailing_ack: false,
            answer: None,
            planner: None,
            handler: None,
            control: None,
            barrier: Barrier::None,
            needs: None,
            properties: 0,
            index: 0,
        }
    }

    /// Adds flags, and the categories that follow from them.
    pub const fn flags(mut self, flags: &[Flags]) -> Self {
        let mut index = 0;
        while index < flags.len() {
            self.flags = self.flags.with(flags[index]);
            index += 1;
        }
        let implied = [
            (Flags::WRITE, Categories::WRITE),
            (Flags::READONLY, Categories::READ),
            (Flags::ADMIN, Categories::ADMIN.with(Categories::DANGEROUS)),
            (Flags::PUBSUB, Categories::PUBSUB),
            (Flags::BLOCKING, Categories::BLOCKING),
        ];
        let mut categories = if self.flags.contains(Flags::FAST) { Categories::FAST } else { Categories::SLOW };
        index = 0;
        while index < implied.len() {
            if self.flags.contains(implied[index].0) {
                categories = categories.with(implied[index].1);
            }
            index += 1;
        }
        self.categories = categories;
        self
    }

    /// Adds a category to those that follow from the flags; call it after [`Self::flags`].
    pub const fn category(mut self, category: Categories) -> Self {
        self.categories = self.categories.with(category);
        self
    }

    /// Says that the first argument is the only key.
    pub const fn one_key(self, flags: &[KeyFlags]) -> Self {
        self.key_range(0, 1, flags)
    }

    /// Says that every argument is a key.
    pub const fn all_keys(self, flags: &[KeyFlags]) -> Self {
        self.key_range(-1, 1, flags)
    }

    /// Says that keys start at the first argument, go on to `last` and stand `step` apart.
    pub const fn key_range(mut self, last: i8, step: u8, flags: &[KeyFlags]) -> Self {
        self.keys = Some(KeySpec { first: 1, last, step, flags: union(flags) });
        self
    }

    /// Says that the only key follows the name of the subcommand.
    pub const fn key_after_verb(self, flags: &[KeyFlags]) -> Self {
        let mut row = self.one_key(flags);
        if let Some(keys) = &mut row.keys {
            keys.first = 2;
        }
        row
    }

    /// Gives other flags to the keys after the first; call it after [`Self::key_range`].
    pub const fn later_keys(mut self, flags: &[KeyFlags]) -> Self {
        let KeySpec { first, last, step, .. } = self.keys.expect("the row has keys");
        let last = if last < 0 { last } else { last - step.cast_signed() };
        self.further_keys = Some(KeySearch::Range(KeySpec { first: first + step, last, step, flags: union(flags) }));
        self
    }

    /// Says that the argument at this index counts the keys that follow it.
    pub const fn counted_keys(mut self, at: u8, flags: &[KeyFlags]) -> Self {
        self.further_keys = Some(KeySearch::Counted(at, union(flags)));
        self
    }

    /// Says that keys and as many ids follow the word `STREAMS`, which is searched from this index on.
    pub const fn stream_keys(mut self, from: u8, flags: &[KeyFlags]) -> Self {
        self.further_keys = Some(KeySearch::Streams(from, union(flags)));
        self
    }

    /// Sets the documentation fields.
    pub const fn docs(mut self, since: &'static str, complexity: &'static str, summary: &'static str) -> Self {
        self.since = since;
        self.complexity = complexity;
        self.summary = summary;
        self
    }

    pub const fn args(mut self, arguments: &'static [Argument]) -> Self {
        self.arguments = arguments;
        self
    }

    pub const fn tips(mut self, tips: &'static [&'static str]) -> Self {
        self.tips = tips;
        self
    }

    pub const fn deprecated(mut self, since: &'static str, replaced_by: &'static str) -> Self {
        self.deprecated = Some(Deprecated { since, replaced_by });
        self
    }

    pub(crate) const fn subcommands(mut self, subcommands: &'static [Self]) -> Self {
        self.subcommands = subcommands;
        self
    }

    pub(crate) const fn trailing_ack(mut self) -> Self {
        self.has_trailing_ack = true;
        self
    }

    pub(crate) const fn answer(mut self, answer: Answer) -> Self {
        self.answer = Some(answer);
        self
    }

    pub const fn planner(mut self, planner: Planner) -> Self {
        self.planner = Some(planner);
        self
    }

    pub const fn handler(mut self, handler: &'static (dyn Any + Sync + RefUnwindSafe)) -> Self {
        self.handler = Some(handler);
        self
    }

    pub const fn control(mut self, control: Control) -> Self {
        self.control = Some(control);
        self
    }

    pub const fn barrier(mut self, barrier: Barrier) -> Self {
        self.barrier = barrier;
        self
    }

    pub const fn needs(mut self, needs: Needs) -> Self {
        self.needs = Some(needs);
        self
    }

    pub const fn properties(mut self, properties: &[Property]) -> Self {
        self.properties |= Property::bits(properties);
        self
    }

    #[inline]
    pub fn has(&self, property: Property) -> bool {
        self.properties & (1 << property as u32) != 0
    }

    /// Whether it is `MULTI` or a data command, and a node need not act on anything else in its row.
    #[inline]
    pub fn is_plain(&self) -> bool {
        self.control.map_or(self.planner.is_some(), |control| control == Control::Multi)
            && matches!(self.barrier, Barrier::None)
            && self.answer.is_none()
            && self.properties & !(1 << Property::Lookup as u32) == 0
            && !self.flags.contains(Flags::BLOCKING)
    }

    /// Returns the name of its container, or its own if it has none.
    pub(crate) fn container(&self) -> &'static str {
        self.name.split_once('|').map_or(self.name, |(container, _)| container)
    }

    /// Returns its name without that of its container.
    pub(crate) fn verb(&self) -> &'static str {
        self.name.split_once('|').map_or(self.name, |(_, verb)| verb)
    }

    /// Finds a subcommand by the word after the command's name.
    pub(crate) fn subcommand(&self, verb: &[u8]) -> Option<&'static Self> {
        self.subcommands.iter().find(|row| row.verb().as_bytes().eq_ignore_ascii_case(verb))
    }

    /// Whether `count` arguments, the name included, are a legal number.
    #[inline]
    pub fn accepts(&self, count: usize) -> bool {
        let arity = usize::from(self.arity.unsigned_abs());
        if self.arity < 0 { count >= arity } else { count == arity }
    }

    /// Iterates over a request's keys with their argument indexes, including arguments that are only routed like keys.
    pub fn keys<'a>(&self, args: Args<'a>) -> impl Iterator<Item = (usize, &'a [u8])> + use<'a> {
        let args = self.without_ack(args);
        let indexes = self.key_searches().flat_map(move |search| search.indexes(args));
        indexes.filter_map(move |index| args.get(index).map(|key| (index, key)))
    }

    /// Returns a request without a trailing `ACK level` that would be taken for keys.
    #[inline]
    pub(crate) fn without_ack<'a>(&self, args: Args<'a>) -> Args<'a> {
        if self.has_trailing_ack { split_trailing_ack(args).0 } else { args }
    }

    /// Checks the permissions that a request's name and arguments show. Returns whether it needs no others.
    pub fn check_needs(&self, args: Args<'_>, check: Check<'_>) -> Result<bool, Denial> {
        check(Need::Command(self.name))?;
        self.needs.map_or(Ok(false), |needs| Ok(needs(args, check)? == Checked::Fully))
    }

    pub fn syntax(&self) -> Syntax {
        Syntax { name: self.name, arguments: self.arguments }
    }
}

impl fmt::Debug for CommandRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CommandRow").field(&self.name).finish()
    }
}

const fn union(mut flags: &[KeyFlags]) -> KeyFlags {
    let mut all = KeyFlags::NONE;
    while let [flag, rest @ ..] = flags {
        all = all.with(*flag);
        flags = rest;
    }
    all
}
