//! The terms in which a row states the permissions of a request.

pub use quorate_engine::machine::descriptor::Right;

use crate::Args;

#[derive(Clone, Copy, Debug)]
pub enum Need<'a> {
    Command(&'static str),
    Key(&'a [u8], Right),
    /// Every key that begins with this.
    Prefix(&'a [u8], Right),
    /// Reading every key that this glob matches.
    Matching(&'a [u8]),
    Channel(&'a [u8]),
    ChannelPattern(&'a [u8]),
}

pub const READ_ALL: Need<'static> = Need::Prefix(b"", Right::Read);
pub const WRITE_ALL: Need<'static> = Need::Prefix(b"", Right::Write);

/// Checks one need. The first denial ends the walk.
pub type Check<'c> = &'c dyn Fn(Need<'_>) -> Result<(), Denial>;

/// Walks the needs of a request, whose number of arguments is legal.
pub type Needs = fn(Args<'_>, Check<'_>) -> Result<Checked, Denial>;

/// How much of a request `Needs` has checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checked {
    Fully,
    /// The engine commands that it is planned into must be checked too.
    Partly,
}

/// A refused request.
#[derive(Debug)]
pub struct Denial {
    /// As in `ACL LOG`.
    pub reason: &'static str,
    /// The command, key or channel, cut to a length that an error may quote.
    pub object: Vec<u8>,
    /// The error without its code.
    pub text: String,
}

/// Checks a request that needs these and nothing else.
pub fn only<'a>(needs: impl IntoIterator<Item = Need<'a>>, check: Check<'_>) -> Result<Checked, Denial> {
    needs.into_iter().try_for_each(check).map(|()| Checked::Fully)
}
