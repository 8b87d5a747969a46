//! The registry of RESP command families. See `docs/extending.md`.
//!
//! A `Family` lists the rows of its commands. Arity and authentication checks, dispatch, `COMMAND`, `COMMAND DOCS`, `ACL CAT` and
//! `HELP` follow from them. The rows of commands with a public id begin in `protocol::resp::table`, with their planners; a family
//! takes those that a node serves itself from there, and adds their handlers.

mod backup;
mod client;
mod cluster;
pub(super) mod consistent_core;
mod context;
mod data;
mod events;
mod monitoring;
mod partitions;
mod pubsub;
mod quorums;
mod sentinel;
pub(super) mod server;
mod stopping;
mod token;
mod transactions;
mod upgrade;
mod users;
mod versions;
mod voters;

use std::any::Any;
use std::borrow::Cow;
use std::str::FromStr;
use std::sync::LazyLock;

use quorate_engine::machine::command::Command;
use quorate_resp::catalog::Catalog;
pub use quorate_resp::plan;
use quorate_resp::session::{ClientRecord, ServerView};
use quorate_resp::table::{Categories, CommandRow, Flags, Group};
use quorate_resp::{Args, Session};

use crate::metrics::{Page, Scrape};

pub(crate) use context::{Context, Served};
pub(crate) use data::scripts;
pub use data::scripts::run_script;

/// One line per family. `COMMAND` and `/metrics` keep this order.
static FAMILIES: &[&Family] = &[
    &backup::FAMILY,
    &data::automata::FAMILY,
    &data::cache::FAMILY,
    &data::changes::FAMILY,
    &data::collections::BITMAPS,
    &data::collections::HYPERLOGLOGS,
    &data::collections::LISTS,
    &data::collections::MOVES,
    &data::collections::SETS,
    &data::collections::SORTED_SETS,
    &data::collections::STREAMS,
    &data::definitions::FAMILY,
    #[cfg(test)]
    &data::example::FAMILY,
    &data::feed::FAMILY,
    &data::inspection::FAMILY,
    &data::keys::HASHES,
    &data::keys::KEYS,
    &data::keys::STRINGS,
    &data::leases::FAMILY,
    &data::machines::FAMILY,
    &data::requests::FAMILY,
    &data::run::FAMILY,
    &data::scripts::FAMILY,
    &data::waitlist::FAMILY,
    &events::FAMILY,
    &monitoring::FAMILY,
    &client::FAMILY,
    &partitions::FAMILY,
    &quorums::FAMILY,
    &upgrade::FAMILY,
    &consistent_core::FAMILY,
    &pubsub::FAMILY,
    &sentinel::FAMILY,
    &server::FAMILY,
    &cluster::FAMILY,
    &stopping::FAMILY,
    &transactions::FAMILY,
    &super::sink::COMMANDS,
    &users::FAMILY,
    &versions::FAMILY,
    &voters::FAMILY,
    // After the containers that it adds to.
    &data::listing::FAMILY,
];

/// Every command that a node serves.
pub static CATALOG: LazyLock<Catalog> = LazyLock::new(|| Catalog::new(rows()));

/// Related commands.
pub(crate) struct Family {
    /// A flat list: a new container, then its `container|verb` rows. The session answers `container|help`.
    pub(crate) rows: &'static [CommandRow],
    /// Adds the family's metrics to `/metrics`.
    pub(crate) metrics: fn(&Scrape<'_>, &mut Page),
    /// Formats a log entry of this family as a client command, for `LOG READ`. Returns `None` for other entries.
    pub(crate) log_args: for<'a> fn(&Command<'a>) -> Option<LogArgs<'a>>,
}

impl Family {
    pub(crate) const fn of(rows: &'static [CommandRow]) -> Self {
        Self { rows, metrics: |_, _| {}, log_args: |_| None }
    }
}

/// Serves a command that is not planned. This is the type of [`CommandRow::handler`].
pub(crate) struct Handler(pub(crate) fn(&mut Context<'_>, Args<'_>) -> Served);

impl Handler {
    fn of(row: &CommandRow) -> Option<&'static Self> {
        let handler: &dyn Any = row.handler?;
        handler.downcast_ref()
    }
}

/// The name and arguments of a client command.
pub(crate) type LogArgs<'a> = Vec<Cow<'a, [u8]>>;

fn text<'a>(value: impl ToString) -> Cow<'a, [u8]> {
    value.to_string().into_bytes().into()
}

fn parse<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Iterates over options that each have a name and one value.
fn pairs(args: Args<'_>) -> impl Iterator<Item = (&[u8], &[u8])> {
    args.iter().zip(args.iter().skip(1)).step_by(2)
}

/// Starts the row of a command that Redis does not have.
pub(super) const fn row(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    CommandRow::new(name, arity, Group::Quorate).flags(flags).category(Categories::QUORATE)
}

/// Returns the row of a container that Redis does not have.
const fn container(name: &'static str, since: &'static str, summary: &'static str) -> CommandRow {
    CommandRow::new(name, -2, Group::Quorate).docs(since, "Depends on subcommand.", summary)
}

/// Returns the row of such a container's `HELP`.
const fn help(name: &'static str, since: &'static str) -> CommandRow {
    CommandRow::new(name, 2, Group::Quorate).flags(&[Flags::LOADING, Flags::STALE]).docs(
        since,
        "O(1)",
        "Lists the subcommands.",
    )
}

fn rows() -> impl Iterator<Item = &'static CommandRow> {
    FAMILIES.iter().flat_map(|family| family.rows)
}

/// Runs the handler of a request that has no plan.
pub(crate) fn serve(cx: &mut Context<'_>, row: &CommandRow, args: Args<'_>) {
    let served = match Handler::of(row) {
        Some(Handler(handler)) => handler(cx, args),
        None => Err(format!("ERR '{}' is not implemented", row.name).into()),
    };
    if let Err(error) = served {
        cx.reply(|out| out.error(&error.to_string()));
    }
}

/// Iterates over the commands that a node adds to the table.
pub fn specs() -> impl Iterator<Item = &'static CommandRow> {
    CATALOG.all().filter(|row| quorate_resp::table::find_full(row.name.as_bytes()).is_none())
}

/// Starts a session that accepts every command that a node serves.
#[must_use]
pub fn session(record: ClientRecord, view: &dyn ServerView) -> Session {
    Session::new(record, view, &CATALOG)
}

/// Adds the metrics of all families.
pub(crate) fn add_metrics(scrape: &Scrape<'_>, page: &mut Page) {
    FAMILIES.iter().for_each(|family| (family.metrics)(scrape, page));
}

/// Formats a logged write as a client command, if there is one. By default a wrapper is shown as the write in it.
pub(crate) fn log_args<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    let wrapped = || log_args(&command.nested().next().filter(|_| !command.is_internal())?);
    FAMILIES.iter().find_map(|family| (family.log_args)(command)).or_else(wrapped)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn registered_commands_are_documented_and_found() {
        let mut names = BTreeSet::new();
        for row in rows() {
            assert!(names.insert(row.name), "{} is in two families", row.name);
            assert!(row.summary.ends_with('.') && !row.since.is_empty(), "{}", row.name);
            assert!(row.subcommands.is_empty(), "{}: list subcommands as rows of their own", row.name);
            let found = CATALOG.find_full(row.name.to_ascii_uppercase().as_bytes()).unwrap();
            assert_eq!(found.name, row.name.to_ascii_lowercase());
        }
    }

    #[test]
    fn every_row_has_its_own_counter_of_calls() {
        assert!(CATALOG.all().enumerate().all(|(position, row)| usize::from(row.index) == position));
        assert!(CATALOG.all().count() <= crate::context::calls::Calls::ROWS_MAX);
    }

    #[test]
    fn every_command_that_a_request_can_name_is_executed() {
        for row in CATALOG.all().filter(|row| row.subcommands.is_empty() || row.accepts(1)) {
            assert_eq!(Handler::of(row).is_some(), row.handler.is_some(), "{}", row.name);
            let is_executed =
                row.answer.is_some() || row.planner.is_some() || row.handler.is_some() || row.control.is_some();
            assert!(is_executed, "{}", row.name);
        }
    }
}
