//! The command table: names, arguments, flags and documentation.
//!
//! Each command family has a file of rows. Dispatch, ACLs, `COMMAND`, help texts and the reference page all read them,
//! and only implemented commands are listed. A name that is missing is checked against the known unsupported commands
//! before it is reported as unknown.
//!
//! A node adds rows of its own to these, in its [`Catalog`](crate::catalog::Catalog).
//!
//! # Source
//! Names, arities and key positions of the public commands are facts of the Redis protocol; a test compares them with the
//! published schemas. The texts are ours.

mod argument;
mod bits;
mod connection;
mod hashes;
mod key_search;
mod keys;
mod leases;
mod machines;
mod misplaced;
pub mod needs;
mod ours;
mod pubsub;
mod refused;
mod requests;
mod row;
mod server;
mod sink;
mod spec;
mod streams;
mod strings;
pub mod tips;
mod waitlist;

pub use argument::{Argument, ArgumentKind};
pub use bits::{Categories, Flags, KeyFlags};
pub(crate) use key_search::KeySearch;
pub use misplaced::{Misplaced, WriteOption};
pub(crate) use refused::explain;
pub use refused::is_missing;
pub use refused::{NOT_BUILT_FAMILIES, REFUSED, RefusedFamily};
pub use row::{Barrier, CommandRow, Control, Property};
pub use spec::{Deprecated, Group, KeySpec, split_trailing_ack};

use super::catalog::BASE;
use super::{Args, Encoder, ReplyBuffer};

/// Finds the command of a request and checks that it has a legal number of arguments.
///
/// `args` is not empty. Cost: O(1) for a command, O(subcommands) for a subcommand; only the first call allocates.
///
/// # Errors
/// [`Reject`], which knows how to answer; the connection goes on unless [`Reject::closes`].
///
/// # Panics
/// If `args` is empty: an empty request is ignored before it is looked up.
pub fn resolve(args: Args<'_>) -> Result<&'static CommandRow, Reject> {
    BASE.resolve(args)
}

/// Finds a command by name, ignoring case.
#[must_use]
pub fn find(name: &[u8]) -> Option<&'static CommandRow> {
    BASE.find(name)
}

/// Finds a command or subcommand by its full name: `get`, `client|id`.
#[must_use]
pub fn find_full(name: &[u8]) -> Option<&'static CommandRow> {
    BASE.find_full(name)
}

/// All commands, without subcommands, family after family.
pub fn commands() -> impl ExactSizeIterator<Item = &'static CommandRow> + Clone {
    BASE.commands().iter()
}

/// Iterates over the top-level rows.
pub(super) fn rows() -> impl Iterator<Item = &'static CommandRow> {
    FAMILIES.into_iter().flatten()
}

/// Returns a row of the table, for a server to complete with its handler.
///
/// # Panics
/// If there is none. In a static, the build fails.
pub const fn public(name: &str) -> CommandRow {
    const fn find(mut rows: &'static [CommandRow], name: &str) -> Option<&'static CommandRow> {
        while let [row, rest @ ..] = rows {
            if row.name.as_bytes().eq_ignore_ascii_case(name.as_bytes()) {
                return Some(row);
            } else if let Some(subcommand) = find(row.subcommands, name) {
                return Some(subcommand);
            }
            rows = rest;
        }
        None
    }
    let mut family = 0;
    while family < FAMILIES.len() {
        if let Some(row) = find(FAMILIES[family], name) {
            return *row;
        }
        family += 1;
    }
    panic!("the table has no command of this name")
}

/// Why a request is not executed.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Reject {
    /// There is no such command.
    Unknown,
    /// The command has no such subcommand.
    UnknownSubcommand(&'static CommandRow),
    /// Too few or too many arguments.
    Arity(&'static CommandRow),
    /// An option would be taken for data. Only [`Catalog::resolve_request`](crate::catalog::Catalog::resolve_request) finds that.
    Misplaced(Misplaced),
    /// A command of Redis that we do not have, with what to do instead.
    NotSupported(&'static RefusedFamily),
    /// A command of ours that is not built yet.
    NotBuilt,
    /// The start of an HTTP request, possibly a cross-protocol attack through a browser. The connection is closed so
    /// that the body is not executed.
    CrossProtocol,
}

impl Reject {
    /// Whether the connection must be closed, without a reply.
    #[must_use]
    pub fn closes(self) -> bool {
        matches!(self, Self::CrossProtocol)
    }

    /// Writes the error. `args`: the request as it was given to [`resolve`].
    pub fn write<B: ReplyBuffer + ?Sized>(self, args: Args<'_>, out: &mut Encoder<'_, B>) {
        match self {
            Self::Unknown => write_unknown(args, out),
            Self::UnknownSubcommand(command) => write_unknown_subcommand(command.name, args, out),
            Self::Arity(row) => write_arity(row, out),
            Self::Misplaced(misplaced) => out.error_args(format_args!("{misplaced}")),
            // Redisson probes for it before taking a lock, and fails on any other wording.
            Self::NotSupported(family) if args[0].eq_ignore_ascii_case(b"waitaof") => {
                out.error_args(format_args!(
                    "ERR unknown command 'WAITAOF', which is not supported: {}",
                    family.instead
                ));
            }
            Self::NotSupported(family) => {
                out.error_args(format_args!("ERR {} is not supported: {}", UpperBytes(&args[0]), family.instead));
            }
            Self::NotBuilt => {
                out.error_args(format_args!("ERR {} is not built yet", UpperBytes(&args[0])));
            }
            Self::CrossProtocol => {}
        }
    }
}

fn write_unknown_subcommand<B: ReplyBuffer + ?Sized>(name: &'static str, args: Args<'_>, out: &mut Encoder<'_, B>) {
    let container = Upper(name);
    if let Some(advice) = refused::subcommand_advice(name, &args[1]) {
        let verb = UpperBytes(&args[1]);
        return out.error_args(format_args!("ERR {container} {verb} is not supported: {advice}"));
    }
    out.error_args(format_args!(
        "ERR unknown subcommand '{}'. Try {container} HELP.",
        Quoted(&args[1][..args[1].len().min(QUOTED_BYTES_MAX)])
    ));
}

fn write_arity<B: ReplyBuffer + ?Sized>(row: &CommandRow, out: &mut Encoder<'_, B>) {
    let (name, syntax) = (row.name, row.syntax());
    if row.group.is_public() {
        out.error_args(format_args!("ERR wrong number of arguments for '{name}' command"));
    } else {
        // Redis does not document these commands, so show the syntax.
        out.error_args(format_args!("ERR wrong number of arguments for '{name}' command: {syntax}"));
    }
}

/// Names the command and shows the first arguments, at most 128 bytes of them, as Redis does.
fn write_unknown<B: ReplyBuffer + ?Sized>(args: Args<'_>, out: &mut Encoder<'_, B>) {
    let name = &args[0][..args[0].len().min(QUOTED_BYTES_MAX)];
    let mut left = QUOTED_BYTES_MAX;
    let mut shown: usize = 0;
    for argument in args.skip(1).iter() {
        if left == 0 {
            break;
        }
        left = left.saturating_sub(argument.len() + QUOTING_BYTES);
        shown += 1;
    }
    out.error_args(format_args!(
        "ERR unknown command '{}', with args beginning with: {}",
        Quoted(name),
        Beginning(args.skip(1).take(shown))
    ));
}

/// The arguments of an unknown command, each in quotes.
struct Beginning<'a>(Args<'a>);

impl std::fmt::Display for Beginning<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut left = QUOTED_BYTES_MAX;
        for argument in self.0.iter() {
            let shown = &argument[..argument.len().min(left)];
            write!(f, "'{}' ", Quoted(shown))?;
            left = left.saturating_sub(shown.len() + QUOTING_BYTES);
        }
        Ok(())
    }
}

/// A client's own bytes in an error: what is not text is shown as the replacement character.
struct Quoted<'a>(&'a [u8]);

impl std::fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for chunk in self.0.utf8_chunks() {
            f.write_str(chunk.valid())?;
            if !chunk.invalid().is_empty() {
                f.write_str("\u{fffd}")?;
            }
        }
        Ok(())
    }
}

/// The name of a command in upper case.
struct Upper(&'static str);

impl std::fmt::Display for Upper {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        UpperBytes(self.0.as_bytes()).fmt(f)
    }
}

/// Bytes known to be ASCII letters and signs, in upper case.
struct UpperBytes<'a>(&'a [u8]);

impl std::fmt::Display for UpperBytes<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        use std::fmt::Write as _;
        self.0.iter().take(QUOTED_BYTES_MAX).try_for_each(|&byte| f.write_char(char::from(byte.to_ascii_uppercase())))
    }
}

/// `ACK level`, our option of writes: when the write is acknowledged.
pub(crate) const ACK: Argument = Argument::one_of(
    "acknowledged",
    &[
        Argument::word("accepted", "ACCEPTED"),
        Argument::word("commit", "COMMIT"),
        Argument::word("coherent", "COHERENT"),
        Argument::word("sink", "SINK"),
    ],
)
.token("ACK")
.optional();

/// What the documentation says of every `HELP`.
pub(crate) const HELP_SUMMARY: &str = "Returns what the subcommands are for.";

/// Bytes of a client's request that are shown in an error.
const QUOTED_BYTES_MAX: usize = 128;

/// Two quotes and a space.
const QUOTING_BYTES: usize = 3;

const FAMILIES: [&[CommandRow]; 13] = [
    connection::ROWS,
    server::ROWS,
    strings::ROWS,
    keys::ROWS,
    hashes::ROWS,
    streams::ROWS,
    pubsub::ROWS,
    leases::ROWS,
    requests::ROWS,
    machines::ROWS,
    waitlist::ROWS,
    ours::ROWS,
    sink::ROWS,
];

#[cfg(test)]
mod tests;
