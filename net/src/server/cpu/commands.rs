//! The registry of RESP commands that have no public [`CommandId`].
//!
//! To add a command family, implement [`Family`] in one file and list it in [`FAMILIES`]. Arity and authentication checks,
//! `COMMAND`, `COMMAND DOCS`, `ACL CAT` and `HELP` then follow from its specs.

mod backup;
pub(super) mod consistent_core;
mod events;
mod monitoring;
mod ordering;
mod partitions;
mod quorums;
pub(super) mod server;
mod shards;
mod stopping;
pub(super) mod token;
mod transactions;
mod upgrade;
pub(crate) mod users;
pub(crate) mod versions;

use std::borrow::Cow;
use std::sync::LazyLock;

use quorate_engine::machine::command::Command;

use super::Cpu;
use super::connections::resp::Step;
use crate::io::transport::ConnId;
use crate::protocol::resp::catalog::Catalog;
use crate::protocol::resp::plan::{self, Context, Parts, Plan, PlanError, Planner};
use crate::protocol::resp::session::{ClientRecord, ServerView};
use crate::protocol::resp::table::{Categories, Flags, Group};
use crate::protocol::resp::{Args, CommandId, CommandSpec, Session};

pub(crate) use partitions::Format;

static FAMILIES: &[&dyn Family] = &[
    // One line per family.
    &backup::Backup,
    &events::Events,
    &monitoring::Monitoring,
    &ordering::Ordering,
    &partitions::Partitions,
    &quorums::Quorums,
    &upgrade::Upgrade,
    &shards::Shards,
    &stopping::Stopping,
    &transactions::Transactions,
    &super::sink::SinkProgress,
    &users::Users,
    &versions::VersionVectors,
];

/// Every command that a node serves.
pub(crate) static CATALOG: LazyLock<Catalog> = LazyLock::new(|| Catalog::new(specs()));

/// Related commands. `name` is always the full lower-case name from the spec, such as `client|ordered`.
pub(crate) trait Family: Sync {
    /// Returns specs built with [`CommandSpec::named`], as a flat list: a new container, then its `container|verb` rows.
    /// The session answers `container|help`.
    fn specs(&self) -> &'static [CommandSpec];

    /// Returns the planner of a data command, or `None` if [`Family::serve`] handles the command.
    fn planner(&self, _name: &str) -> Option<Planner> {
        None
    }

    /// Handles a command that has no planner. After [`Step::Stall`] it is called again with the same request.
    fn serve(&self, cpu: &mut Cpu, conn: ConnId, name: &str, _args: Args<'_>) -> Step {
        cpu.front.reply_now(conn, |out| out.error_args(format_args!("ERR '{name}' is not implemented")));
        Step::Handled
    }

    /// Formats a log entry of this family as a client command, for `LOG READ`. Returns `None` for other entries.
    fn log_args<'a>(&self, _command: &Command<'a>) -> Option<Vec<Cow<'a, [u8]>>> {
        None
    }
}

/// Starts the spec of a command that Redis does not have.
const fn row(name: &'static str, arity: i16, flags: &[Flags]) -> CommandSpec {
    CommandSpec::named(name, arity, Group::Quorate).flags(flags).category(Categories::QUORATE)
}

/// Returns the family that registered `spec`.
#[inline]
pub(crate) fn family_of(spec: &CommandSpec) -> Option<&'static dyn Family> {
    if spec.id != CommandId::UNLISTED {
        return None;
    }
    FAMILIES.iter().copied().find(|family| family.specs().iter().any(|own| own.name == spec.name))
}

/// Iterates over the commands of all families.
pub fn specs() -> impl Iterator<Item = &'static CommandSpec> {
    FAMILIES.iter().flat_map(|family| family.specs())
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
    context: &Context,
    parts: &mut Parts,
) -> Result<Plan, PlanError> {
    match family_of(spec) {
        None => plan::plan(spec, args, context, parts),
        Some(family) => plan::Request { spec, args, context }.plan(family.planner(spec.name), parts),
    }
}

/// Formats a log entry that a registered command wrote.
pub(crate) fn log_args<'a>(command: &Command<'a>) -> Option<Vec<Cow<'a, [u8]>>> {
    FAMILIES.iter().find_map(|family| family.log_args(command))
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
