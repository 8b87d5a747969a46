//! The registry of RESP command families. See `docs/extending.md`.
//!
//! Every command belongs to one [`Family`]. Arity and authentication checks, `COMMAND`, `COMMAND DOCS`, `ACL CAT` and `HELP`
//! follow from its specs. The specs and planners of commands with a [`CommandId`] are public, so they lie in `protocol::resp`.

mod backup;
pub(super) mod consistent_core;
mod context;
mod data;
mod events;
mod monitoring;
mod ordering;
mod partitions;
mod quorums;
pub(super) mod server;
mod services;
mod shards;
mod stopping;
mod token;
mod transactions;
mod upgrade;
mod users;
mod versions;
mod voters;

use std::borrow::Cow;
use std::sync::LazyLock;

use quorate_engine::machine::command::Command;
use quorate_engine::machine::extension::Extension;

use crate::protocol::resp::catalog::{Catalog, NameMap};
use crate::protocol::resp::plan::{self, Parts, Plan, PlanError, Planner};
use crate::protocol::resp::session::{ClientRecord, ServerView};
use crate::protocol::resp::table::{Categories, Flags, Group};
use crate::protocol::resp::{Args, CommandId, CommandSpec, Session};
use crate::server::access::Denial;
use crate::server::access::needs::{Check, Need};
use crate::server::metrics::{Page, Scrape};

pub(crate) use context::{Context, Served};
pub(crate) use data::scripts;
pub use data::scripts::run_script;

static FAMILIES: &[&dyn Family] = &[
    // One line per family.
    &backup::Backup,
    &data::automata::Automata,
    &data::collections::LISTS,
    &data::collections::MOVES,
    &data::collections::SETS,
    &data::collections::SORTED_SETS,
    &data::collections::STREAMS,
    &data::definitions::SharedDefinitions,
    #[cfg(test)]
    &data::example::Example,
    &data::feed::Feed,
    &data::keys::Hashes,
    &data::keys::Keys,
    &data::keys::Strings,
    &data::leases::Leases,
    &data::machines::Machines,
    &data::requests::Requests,
    &data::run::Run,
    &data::scripts::Scripts,
    &data::waitlist::WaitingList,
    &events::Events,
    &monitoring::Monitoring,
    &ordering::Ordering,
    &partitions::Partitions,
    &quorums::Quorums,
    &upgrade::Upgrade,
    &services::ChangeStreams,
    &services::Cluster,
    &services::Connection,
    &services::PubSub,
    &services::Server,
    &services::Sink,
    &shards::Shards,
    &stopping::Stopping,
    &transactions::Transactions,
    &super::sink::SinkProgress,
    &users::Users,
    &versions::VersionVectors,
    &voters::Voters,
    // After the containers that it adds to.
    &data::listing::Listings,
];

/// Every command that a node serves.
pub(crate) static CATALOG: LazyLock<Catalog> = LazyLock::new(|| Catalog::new(specs()));

/// The family of each command and subcommand.
static BY_NAME: LazyLock<NameMap<&dyn Family>> = LazyLock::new(|| {
    let rows = |family: &dyn Family| family.specs().iter().flat_map(|spec| spec.subcommands.iter().chain([spec]));
    FAMILIES.iter().flat_map(|&family| rows(family).map(move |spec| (spec.name, family))).collect()
});

/// The same by [`CommandId`], which saves hashing the names of frequent commands.
static BY_ID: LazyLock<Vec<&dyn Family>> = LazyLock::new(|| {
    let family = |id: &CommandId| BY_NAME.get(id.spec().name.as_bytes()).expect("every row has a family");
    CommandId::ALL.iter().map(family).collect()
});

/// Related commands. `name` is always the full lower-case name from the spec, such as `client|ordered`.
pub(crate) trait Family: Sync {
    /// Returns specs built with [`CommandSpec::named`], as a flat list: a new container, then its `container|verb` rows.
    /// The session answers `container|help`.
    fn specs(&self) -> &'static [CommandSpec];

    /// Returns the planner of a data command, or `None` if [`Family::serve`] handles the command.
    fn planner(&self, _name: &str) -> Option<Planner> {
        None
    }

    /// Returns which earlier requests of its connection a command waits for, besides those that conflict with its keys.
    fn barrier(&self, _name: &str) -> Barrier {
        Barrier::None
    }

    /// Handles a command that has no planner.
    fn serve(&self, _cx: &mut Context<'_>, name: &str, _args: Args<'_>) -> Served {
        Err(format!("ERR '{name}' is not implemented").into())
    }

    /// Checks the permissions that the descriptors of a request's engine commands do not state, such as those for channels.
    fn needs(&self, _name: &str, _args: Args<'_>, _check: Check<'_>) -> Result<Checked, Denial> {
        Ok(Checked::Partly)
    }

    /// Adds the family's metrics to `/metrics`.
    fn metrics(&self, _scrape: &Scrape<'_>, _page: &mut Page) {}

    /// Formats a log entry of this family as a client command, for `LOG READ`. Returns `None` for other entries.
    fn log_args<'a>(&self, _command: &Command<'a>) -> Option<LogArgs<'a>> {
        None
    }
}

/// See [`Family::barrier`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Barrier {
    None,
    Writes,
    All,
    /// For a command that runs alone, all; for another of its family, one that runs alone.
    Versioned {
        runs_alone: bool,
    },
}

/// How much of a request [`Family::needs`] has checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Checked {
    Fully,
    /// The engine commands that it is planned into must be checked too.
    Partly,
}

/// The name and arguments of a client command.
pub(crate) type LogArgs<'a> = Vec<Cow<'a, [u8]>>;

fn text<'a>(value: impl ToString) -> Cow<'a, [u8]> {
    value.to_string().into_bytes().into()
}

/// Iterates over options that each have a name and one value.
fn pairs(args: Args<'_>) -> impl Iterator<Item = (&[u8], &[u8])> {
    args.iter().zip(args.iter().skip(1)).step_by(2)
}

/// Starts the spec of a command that Redis does not have.
const fn row(name: &'static str, arity: i16, flags: &[Flags]) -> CommandSpec {
    CommandSpec::named(name, arity, Group::Quorate).flags(flags).category(Categories::QUORATE)
}

/// Returns the family that plans and serves `spec`; `None` for commands that are dispatched by their id.
#[inline]
pub(crate) fn family_of(spec: &CommandSpec) -> Option<&'static dyn Family> {
    if spec.id == CommandId::UNLISTED { BY_NAME.get(spec.name.as_bytes()) } else { None }
}

/// Iterates over the commands that the public table lacks.
pub fn specs() -> impl Iterator<Item = &'static CommandSpec> {
    FAMILIES.iter().flat_map(|family| family.specs()).filter(|spec| spec.id.spec().name != spec.name)
}

/// Starts a session that accepts every command that a node serves.
#[must_use]
pub fn session(record: ClientRecord, view: &dyn ServerView) -> Session {
    Session::with_catalog(record, view, &CATALOG)
}

/// Like [`plan::plan`], for every command that a node serves.
///
/// # Errors
/// [`PlanError`], whose text is the reply.
#[inline]
pub fn plan(
    spec: &'static CommandSpec,
    args: Args<'_>,
    context: &plan::Context,
    parts: &mut Parts,
) -> Result<Plan, PlanError> {
    match family_of(spec) {
        // These serve change streams too, so they have ids.
        None if matches!(spec.id, CommandId::Xrange | CommandId::Xread) => {
            plan::Request { spec, args, context }.plan(Some(data::collections::plan_stream), parts)
        }
        None => plan::plan(spec, args, context, parts),
        Some(family) => plan::Request { spec, args, context }.plan(family.planner(spec.name), parts),
    }
}

/// Checks the permissions that a request's name and arguments show. Returns whether it needs no others.
pub(crate) fn check_needs(spec: &CommandSpec, args: Args<'_>, check: Check<'_>) -> Result<bool, Denial> {
    check(Need::Command(spec.name))?;
    let family = family_of(spec).unwrap_or_else(|| BY_ID[spec.id as usize]);
    Ok(family.needs(spec.name, args, check)? == Checked::Fully)
}

/// Adds the metrics of all families.
pub(crate) fn add_metrics(scrape: &Scrape<'_>, page: &mut Page) {
    FAMILIES.iter().for_each(|family| family.metrics(scrape, page));
}

/// Formats a logged write as a client command, if there is one. By default a wrapper is shown as the write in it.
pub(crate) fn log_args<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    let wrapped = || log_args(&Extension::of(command).filter(|_| !command.is_internal())?.commands().next()?);
    FAMILIES.iter().find_map(|family| family.log_args(command)).or_else(wrapped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registered_commands_are_documented_and_dispatched() {
        for spec in specs() {
            assert!(spec.summary.ends_with('.') && !spec.since.is_empty(), "{}", spec.name);
            assert!(spec.subcommands.is_empty(), "{}: list subcommands as rows of their own", spec.name);
            let found = CATALOG.find_full(spec.name.to_ascii_uppercase().as_bytes()).unwrap();
            assert_eq!(found.name, spec.name.to_ascii_lowercase());
            assert!(family_of(found).is_some(), "{}", spec.name);
        }
    }
}
