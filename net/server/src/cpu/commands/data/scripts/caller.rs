//! Who runs a script, and in which database. This travels with the script to its leader.

use std::borrow::Cow;

use quorate_engine::machine::extension::evaluation::Invocation;
use quorate_resp::database::{Database, name_of};

/// Precedes the prefix of the database. No user's name has a space.
const MARK: &[u8] = b" ";

#[derive(Clone, Copy, Debug)]
pub(super) struct Caller<'a> {
    /// That of a standalone connection.
    pub(super) database: Option<Database>,
    /// The user's name and rules; empty for `default`.
    pub(super) user: &'a [u8],
}

impl<'a> Caller<'a> {
    pub(super) fn encode(self) -> Cow<'a, [u8]> {
        match self.database {
            Some(database) => [MARK, database.prefix(), self.user].concat().into(),
            None => self.user.into(),
        }
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Self {
        match bytes.strip_prefix(MARK).and_then(Database::split) {
            Some((database, user)) => Self { database: Some(database), user },
            None => Self { database: None, user: bytes },
        }
    }
}

/// Returns an invocation with `KEYS` as the client has named them.
pub(super) fn as_sent<'a, 'b>(invocation: &'b Invocation<'a>) -> Cow<'b, Invocation<'a>> {
    let mut sent = Cow::Borrowed(invocation);
    if Caller::decode(invocation.script.caller).database.is_some() {
        sent.to_mut().keys = invocation.keys.iter().copied().map(name_of).collect();
    }
    sent
}
