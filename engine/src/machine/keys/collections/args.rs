//! Reads the arguments of a command, with Redis's errors.

use core::ops::Range;

use super::Outcome;
use crate::machine::command::{Command, Items, items};
use crate::machine::keys::strings::{NOT_INTEGER, parse_integer};

pub(super) const SYNTAX: &str = "ERR syntax error";
pub(super) const NEGATIVE_COUNT: &str = "ERR value is out of range, must be positive";
pub(super) const NO_SUCH_KEY: &str = "ERR no such key";

/// The arguments that are left.
#[derive(Clone, Debug)]
pub(super) struct Args<'a>(Items<'a>);

impl<'a> Iterator for Args<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        self.0.next()
    }
}

impl<'a> Args<'a> {
    pub(super) fn of(command: &Command<'a>) -> Self {
        Self(items(command.arguments()))
    }

    /// Reads a part of a command's arguments.
    pub(super) fn within(bytes: &'a [u8]) -> Self {
        Self(items(bytes))
    }

    pub(super) fn peek(&self) -> Option<&'a [u8]> {
        self.clone().next()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.peek().is_none()
    }

    pub(super) fn len(&self) -> usize {
        self.clone().count()
    }

    pub(super) fn value(&mut self) -> Outcome<&'a [u8]> {
        self.next().ok_or(SYNTAX.into())
    }

    pub(super) fn integer(&mut self) -> Outcome<i64> {
        self.integer_or(NOT_INTEGER)
    }

    pub(super) fn integer_or(&mut self, fault: &'static str) -> Outcome<i64> {
        parse_integer(self.value()?).ok_or(fault.into())
    }

    /// Reads a number of at least `min`. Anything else is this fault.
    pub(super) fn at_least(&mut self, min: usize, fault: &'static str) -> Outcome<usize> {
        usize::try_from(self.integer_or(fault)?).ok().filter(|number| *number >= min).ok_or(fault.into())
    }

    /// Reads the count of a pop, if there is one.
    pub(super) fn optional_count(&mut self) -> Outcome<Option<usize>> {
        (!self.is_empty()).then(|| self.at_least(0, NEGATIVE_COUNT)).transpose()
    }

    /// Takes the next argument if it is this word.
    pub(super) fn flag(&mut self, word: &str) -> bool {
        self.peek().is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes())) && self.next().is_some()
    }

    /// As [`Args::flag`], for a word that a value must follow.
    pub(super) fn option(&mut self, word: &str) -> bool {
        self.clone().nth(1).is_some() && self.flag(word)
    }

    pub(super) fn choice<T: Copy>(&mut self, choices: &[(&str, T)]) -> Outcome<T> {
        choices.iter().find(|(word, _)| self.flag(word)).map(|(_, choice)| *choice).ok_or(SYNTAX.into())
    }

    /// Takes the next `count` arguments.
    pub(super) fn list(&mut self, count: usize) -> Outcome<Vec<&'a [u8]>> {
        (0..count).map(|_| self.value()).collect()
    }

    pub(super) fn end(&self) -> Outcome {
        if self.is_empty() { Ok(()) } else { Err(SYNTAX.into()) }
    }
}

/// Returns the ranks from `first` through `last`, where negative ones count from the end.
pub(super) fn ranks_between(first: i64, last: i64, len: usize) -> Range<usize> {
    let from_start = |rank: i64| if rank < 0 { rank.saturating_add_unsigned(len as u64) } else { rank };
    let clamped = |rank: i64| usize::try_from(rank).unwrap_or(0).min(len);
    let (start, end) = (clamped(from_start(first)), clamped(from_start(last).saturating_add(1)));
    start..end.max(start)
}

/// Returns the error for a wrong number of arguments.
pub(super) fn arity(name: &str) -> super::Fault {
    format!("ERR wrong number of arguments for '{name}' command").into()
}

/// A client's bytes in an error.
pub(super) fn shown(text: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(&text[..text.len().min(128)])
}

/// An end of a list or sorted set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    First,
    Last,
}

impl End {
    pub(super) const SIDES: [(&str, Self); 2] = [("left", Self::First), ("right", Self::Last)];
    pub(super) const EXTREMES: [(&str, Self); 2] = [("min", Self::First), ("max", Self::Last)];

    /// Returns up to `count` of `len` ranks at this end.
    pub(super) fn ranks(self, count: usize, len: usize) -> Range<usize> {
        match self {
            Self::First => 0..count.min(len),
            Self::Last => len.saturating_sub(count)..len,
        }
    }

    pub(super) fn pick<T>(self, first: T, last: T) -> T {
        if self == Self::First { first } else { last }
    }
}
