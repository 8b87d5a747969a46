//! Translates between the key names of a standalone connection and the stored ones, which begin with the prefix of a [`Database`].
//!
//! [`Prefixer`] rewrites a request before it is planned, and [`Names`] rewrites an answer before it is rendered. Clients and scripts
//! use both, so all that lies between them sees only stored names.
//!
//! # Bounds
//! A prefix is no longer than the framing of an argument, so a request at most doubles, and its offsets still fit in 32 bits.

use quorate_engine::machine::answer::typed::{Token, Tokens};
use quorate_engine::machine::answer::{Answer, AnswerSink};
use quorate_engine::machine::command::Command;
pub use quorate_engine::machine::database::Database;
use quorate_engine::machine::descriptor::NamedKeys;
use quorate_engine::machine::strings::parse_integer;
use thiserror::Error;

use super::Args;
use super::catalog::Catalog;
use super::table::{CommandRow, Group, KeyFlags, Property};

/// What a [`Prefixer`] keeps from one request to the next.
const KEPT_BYTES_MAX: usize = 1 << 20;

/// A request with one of these needs more than a prefix before each key of its row.
const SPECIAL: u32 = Property::bits(&[
    Property::Nests,
    Property::NeedsFullNames,
    Property::SelectsDatabase,
    Property::TargetsDatabase,
    Property::UnpublishedKey,
]);

/// Why a request cannot be served in a database. The text is the reply.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum Refused {
    #[error("ERR This instance has cluster support disabled")]
    Cluster,
    #[error("ERR DB index is out of range")]
    OutOfRange,
    #[error("ERR value is not an integer or out of range")]
    NotInteger,
    #[error("ERR a transaction or script stays in one database; send SELECT before WATCH, MULTI or EVAL")]
    SecondDatabase,
    #[error(
        "ERR MOVE, SWAPDB and COPY to another database are not supported: databases may be on different nodes; \
         read the value and write it after SELECT, or use `quorate copy`"
    )]
    BetweenDatabases,
    #[error("ERR leases and SM.WATCH are not supported on listen.standalone; use listen.resp")]
    NeedsFullNames,
    #[error("ERR key of {len} bytes is longer than the limit of {max} (limits.key_max, less the database's prefix)")]
    KeyTooLong { len: usize, max: usize },
}

impl Refused {
    /// Returns the refusal of a request that may have no row, or that the session would answer.
    #[inline]
    pub fn of_request(row: Option<&CommandRow>, args: Args<'_>) -> Option<Self> {
        match row {
            Some(row) => (row.group == Group::Cluster).then_some(Self::Cluster),
            None => Self::of_unresolved(&args[0]),
        }
    }

    #[cold]
    fn of_unresolved(name: &[u8]) -> Option<Self> {
        let is_any = |names: &[&str]| names.iter().any(|known| known.as_bytes().eq_ignore_ascii_case(name));
        if is_any(&["asking", "cluster"]) {
            return Some(Self::Cluster);
        }
        is_any(&["move", "swapdb"]).then_some(Self::BetweenDatabases)
    }
}

/// Reads the argument of `SELECT`.
pub(crate) fn parse_database(text: &[u8]) -> Result<Database, Refused> {
    Database::new(parse_integer(text).ok_or(Refused::NotInteger)?).ok_or(Refused::OutOfRange)
}

/// Returns the client's name for a stored key. One outside the databases stays as it is.
#[must_use]
pub fn name_of(key: &[u8]) -> &[u8] {
    Database::split(key).map_or(key, |(_, name)| name)
}

/// A reusable buffer for a request with stored names.
#[derive(Debug, Default)]
pub struct Prefixer {
    bytes: Vec<u8>,
    ranges: Vec<(u32, u32)>,
}

impl Prefixer {
    /// Puts the prefix before each key of a request, and of the command behind its `DO`. `key_bytes_max` is for stored keys.
    ///
    /// Cost: at most one copy of the request; no allocation once the buffer has grown.
    pub fn apply<'a>(
        &'a mut self,
        target: (Database, usize),
        catalog: &Catalog,
        (row, args): (&'static CommandRow, Args<'a>),
    ) -> Result<Args<'a>, Refused> {
        self.clear();
        if row.properties & SPECIAL != 0 || row.further_keys.is_some() {
            self.push_special(target, catalog, (row, args))?;
        } else if let Some(keys) = row.keys.filter(|keys| !keys.flags.contains(KeyFlags::NOT_KEY)) {
            let mut left = keys.span(row.without_ack(args).len());
            self.push(target, args, |at| {
                let is_key = at == left.start && at < left.end;
                if is_key {
                    left.start += usize::from(keys.step);
                }
                is_key
            })?;
        } else {
            return Ok(args);
        }
        Ok(Args::new(&self.bytes, &self.ranges))
    }

    /// Returns the request that [`Prefixer::apply`] has just translated, or `None` if it needed no change.
    #[inline]
    #[must_use]
    pub fn translated(&self) -> Option<Args<'_>> {
        (!self.ranges.is_empty()).then(|| Args::new(&self.bytes, &self.ranges))
    }

    /// Frees its spare capacity above `bytes_max`, unless its request is longer. Returns whether it did.
    pub fn try_shrink_to(&mut self, bytes_max: usize) -> bool {
        let fits = self.bytes.len() <= bytes_max;
        if fits {
            self.bytes.shrink_to(bytes_max);
            self.ranges.shrink_to(bytes_max / size_of::<(u32, u32)>());
        }
        fits
    }

    #[inline]
    fn clear(&mut self) {
        if self.bytes.capacity() + self.ranges.capacity() * size_of::<(u32, u32)>() > KEPT_BYTES_MAX {
            *self = Self::default();
        }
        self.bytes.clear();
        self.ranges.clear();
    }

    /// Appends any request.
    #[inline(never)]
    fn push_special(
        &mut self,
        (database, key_bytes_max): (Database, usize),
        catalog: &Catalog,
        request: (&'static CommandRow, Args<'_>),
    ) -> Result<(), Refused> {
        let mut next = Some(request);
        while let Some((row, args)) = next {
            if row.has(Property::NeedsFullNames) {
                return Err(Refused::NeedsFullNames);
            }
            // One that does not resolve is refused when it is planned.
            next = nested_in(row, args).and_then(|nested| Some((catalog.resolve(nested).ok()?, nested)));
            let own = args.take(args.len() - next.map_or(0, |(_, nested)| nested.len()));
            let (first, mut keys) = (self.ranges.len(), key_indexes(row, own).peekable());
            self.push((database, key_bytes_max), own, |at| keys.next_if_eq(&at).is_some())?;
            if row.has(Property::SelectsDatabase) {
                self.replace_database(database, first + 1, Refused::SecondDatabase)?;
            } else if row.has(Property::TargetsDatabase) {
                for at in (4..own.len()).filter(|at| own[*at - 1].eq_ignore_ascii_case(b"db")) {
                    self.replace_database(database, first + at, Refused::BetweenDatabases)?;
                }
            }
        }
        Ok(())
    }

    /// Appends the arguments of one command. `is_key` is asked for each index in turn.
    ///
    /// All from one key up to the next is copied at once, with the framing between the arguments.
    #[inline]
    fn push(
        &mut self,
        (database, key_bytes_max): (Database, usize),
        args: Args<'_>,
        mut is_key: impl FnMut(usize) -> bool,
    ) -> Result<(), Refused> {
        let offset = |len: usize| u32::try_from(len).expect("requests are far shorter than 4 GiB");
        let (prefix, (bytes, ranges)) = (database.prefix(), args.raw());
        let max = key_bytes_max.saturating_sub(prefix.len());
        let name_start = ranges[0].0 as usize;
        let mut uncopied = name_start..name_start;
        for (at, &(start, end)) in ranges.iter().enumerate() {
            let (start, end) = (start as usize, end as usize);
            let stored_start = self.bytes.len() + (start - uncopied.start);
            if is_key(at) {
                if end - start > max {
                    return Err(Refused::KeyTooLong { len: end - start, max });
                }
                self.bytes.extend_from_slice(&bytes[uncopied.start..start]);
                self.bytes.extend_from_slice(prefix);
                uncopied.start = start;
            }
            uncopied.end = end;
            self.ranges.push((offset(stored_start), offset(self.bytes.len() + (end - uncopied.start))));
        }
        self.bytes.extend_from_slice(&bytes[uncopied]);
        Ok(())
    }

    /// Replaces the number of a database by 0, which to the planners and the engine is the current one. Refuses any other.
    fn replace_database(&mut self, current: Database, at: usize, refused: Refused) -> Result<(), Refused> {
        let (start, end) = self.ranges[at];
        let number = &mut self.bytes[start as usize..end as usize];
        if parse_database(number)? != current {
            return Err(refused);
        }
        number[0] = b'0';
        self.ranges[at] = (start, start + 1);
        Ok(())
    }
}

/// Iterates over the indexes of a request's keys, in ascending order.
fn key_indexes<'a>(row: &CommandRow, args: Args<'a>) -> impl Iterator<Item = usize> + use<'a> {
    let are_keys = row.keys.is_none_or(|keys| !keys.flags.contains(KeyFlags::NOT_KEY));
    let unpublished = row.has(Property::UnpublishedKey).then_some(2);
    row.keys(args).filter(move |_| are_keys).map(|(at, _)| at).chain(unpublished)
}

/// Returns the command behind `DO`, which follows the plain arguments and any options of one value each.
fn nested_in<'a>(row: &CommandRow, args: Args<'a>) -> Option<Args<'a>> {
    if !row.has(Property::Nests) {
        return None;
    }
    let first = 1 + row.arguments.iter().take_while(|argument| argument.token.is_none()).count();
    let at = (first..args.len()).step_by(2).find(|at| args[*at].eq_ignore_ascii_case(b"do"))?;
    Some(args.skip(at + 1)).filter(|nested| !nested.is_empty())
}

/// Where the answer to a command names keys of a database.
#[derive(Clone, Copy, Debug)]
pub struct Names {
    database: Database,
    place: NamedKeys,
}

impl Names {
    /// Returns `None` if the answers to a planned command need no change.
    #[inline]
    #[must_use]
    pub fn of(database: Database, command: &Command<'_>) -> Option<Self> {
        let place = command.descriptor().named_keys;
        (place != NamedKeys::None).then_some(Self { database, place })
    }

    /// Returns an answer with the client's names, or `None` if it has none.
    #[must_use]
    pub fn strip(self, answer: &[u8]) -> Option<Vec<u8>> {
        let (prefix, mut stripped) = (self.database.prefix(), Vec::new());
        let mut sink = AnswerSink::into(&mut stripped);
        if let (Answer::Error(text), _) = Answer::read(answer)? {
            let at = text.windows(prefix.len()).position(|window| window == prefix)?;
            sink.token(Token::Plain(Answer::Error(&[&text[..at], &text[at + prefix.len()..]].concat())));
            return Some(stripped);
        }
        match self.place {
            NamedKeys::None | NamedKeys::Errors => return None,
            NamedKeys::All => self.strip_list(answer, &mut sink),
            NamedKeys::First | NamedKeys::Labels => {
                let tokens = Tokens::of(answer)?;
                sink.typed(|sink| self.strip_typed(tokens, sink));
            }
        }
        Some(stripped)
    }

    fn strip_typed(self, tokens: Tokens<'_>, sink: &mut AnswerSink<'_>) {
        let mut is_key_next = self.place == NamedKeys::First;
        for token in tokens {
            match token {
                Token::Plain(Answer::Bulk(key)) if is_key_next => {
                    is_key_next = false;
                    sink.bulk(name_of(key));
                }
                _ => {
                    is_key_next |= token == Token::Name && self.place == NamedKeys::Labels;
                    sink.token(token);
                }
            }
        }
    }

    fn strip_list(self, answer: &[u8], sink: &mut AnswerSink<'_>) {
        let nodes = std::iter::successors(Answer::read(answer), |(_, rest)| Answer::read(rest));
        for (at, (node, _)) in nodes.enumerate() {
            match node {
                Answer::Bulk(key) => sink.bulk(name_of(key)),
                // In a split partition, a finished scan is sent on to the next group.
                Answer::Int(slot) if at == 1 && slot != i64::from(self.database.slot().0) => sink.int(0),
                _ => sink.token(Token::Plain(node)),
            }
        }
    }
}
