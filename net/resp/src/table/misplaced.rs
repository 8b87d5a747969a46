//! Finds a `FENCE token` or `ACK level` at the end of a write that does not take it.
//!
//! Most writes take any number of arguments, and would store such words as data: unfenced, and without the wait that was asked for.

use std::fmt;

use super::spec::is_ack_level;
use super::{CommandRow, Flags, Property};
use crate::Args;
use crate::plan::token;

/// An option that `REQUEST.RUN` adds to any write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOption {
    Fence,
    Ack,
}

impl WriteOption {
    /// Returns the option that two words spell, if its value is well-formed.
    #[inline]
    pub fn of(name: &[u8], value: &[u8]) -> Option<Self> {
        if name.eq_ignore_ascii_case(b"FENCE") {
            token(value).is_ok().then_some(Self::Fence)
        } else {
            (name.eq_ignore_ascii_case(b"ACK") && is_ack_level(value)).then_some(Self::Ack)
        }
    }

    /// Returns the option that a request ends in.
    #[inline]
    fn ending(args: Args<'_>) -> Option<Self> {
        // Before it come at least the name of the command and a key.
        let at = args.len().checked_sub(2).filter(|at| *at >= 2)?;
        Self::of(&args[at], &args[at + 1])
    }

    /// Returns its name, and what its value is called.
    fn words(self) -> [&'static str; 2] {
        match self {
            Self::Fence => ["FENCE", "token"],
            Self::Ack => ["ACK", "level"],
        }
    }
}

/// A write that ends in an option which its command does not take. Its text is the error reply, whose code is not
/// `ERR` because phpredis would return `false` for that.
#[derive(Clone, Copy, Debug)]
pub struct Misplaced {
    pub(super) row: &'static CommandRow,
    option: WriteOption,
}

impl Misplaced {
    /// Checks a request, whose number of arguments need not be legal.
    #[inline]
    pub(crate) fn find(row: &'static CommandRow, args: Args<'_>) -> Option<Self> {
        WriteOption::ending(args)?;
        Self::find_in_write(row, args)
    }

    #[inline(never)]
    fn find_in_write(row: &'static CommandRow, args: Args<'_>) -> Option<Self> {
        let may_write =
            row.flags.contains(Flags::WRITE) || (row.has(Property::Script) && row.flags.contains(Flags::MAY_REPLICATE));
        let args = row.without_ack(args);
        // If the command is incomplete without the words, they are its operands, as in `XACK stream fence 1-0`.
        let option = WriteOption::ending(args).filter(|_| may_write && row.accepts(args.len() - 2))?;
        // The one `ACK` that may follow a list of keys is gone already.
        let is_taken = !row.has_trailing_ack && row.arguments.iter().any(|it| it.token == Some(option.words()[0]));
        (!is_taken).then_some(Self { row, option })
    }
}

impl fmt::Display for Misplaced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ([name, value], command) = (self.option.words(), self.row.name.to_uppercase().replace('|', " "));
        write!(
            f,
            "MISPLACED {command} takes no {name} option; send REQUEST.RUN key {name} {value} DO {command} ..., or \
             REQUEST.RUN key DO {command} ... if the last two words are data"
        )
    }
}
