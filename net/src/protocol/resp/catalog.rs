//! The commands a server offers: the public table plus the commands registered by name.
//!
//! [`CommandId`] is a closed public enum, so new commands have no id. They carry [`CommandId::UNLISTED`] and are reachable
//! only through a [`Catalog`], which keeps that placeholder out of the public API.

mod names;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use super::Args;
use super::table::{self, CommandId, CommandSpec, Reject};

pub(crate) use names::NameMap;

/// Top-level commands, each with all of its subcommands.
#[derive(Debug)]
pub(crate) struct Catalog {
    commands: Vec<CommandSpec>,
    /// Indexes into `commands`.
    positions: NameMap<usize>,
}

/// The public table alone.
pub(super) static BASE: LazyLock<Catalog> = LazyLock::new(|| Catalog::new([]));

impl Catalog {
    /// Merges `added` into the public table. A spec named `container|verb` joins that container.
    ///
    /// Leaks the merged subcommand lists, so build a catalog once, in a static.
    ///
    /// # Panics
    /// If a name is taken, a container is missing, or a spec has a public id.
    pub(crate) fn new(added: impl IntoIterator<Item = &'static CommandSpec>) -> Self {
        let mut commands: Vec<CommandSpec> = table::commands().copied().collect();
        let mut merged: BTreeMap<usize, Vec<CommandSpec>> = BTreeMap::new();
        for spec in added {
            assert_eq!(spec.id, CommandId::UNLISTED, "{} is not built with CommandSpec::named", spec.name);
            let Some((name, _)) = spec.name.split_once('|') else {
                commands.push(*spec);
                continue;
            };
            let container = commands.iter().position(|command| command.name == name);
            let container = container.expect("a container is registered before its subcommands");
            let subcommands = merged.entry(container).or_insert_with(|| commands[container].subcommands.to_vec());
            assert!(subcommands.iter().all(|other| other.name != spec.name), "{} is registered twice", spec.name);
            subcommands.insert(subcommands.partition_point(|other| other.name < spec.name), *spec);
        }
        for (container, subcommands) in merged {
            commands[container].subcommands = subcommands.leak();
        }
        Self { positions: commands.iter().map(|spec| spec.name).zip(0..).collect(), commands }
    }

    /// Like [`table::resolve`]. Registered commands are looked up after a miss in the public table.
    #[inline]
    pub(crate) fn resolve(&'static self, args: Args<'_>) -> Result<&'static CommandSpec, Reject> {
        let name = args.first().expect("an empty request is not looked up");
        let frequent = match name {
            b"GET" | b"get" => Some(CommandId::Get.spec()),
            b"SET" | b"set" => Some(CommandId::Set.spec()),
            _ => None,
        };
        if let Some(spec) =
            frequent.or_else(|| table::find(name)).and_then(|command| table::resolve_in(command, args).ok())
        {
            return Ok(spec);
        }
        // Explaining an unknown name is slow, so it comes last.
        self.find(name).map_or_else(|| table::resolve(args), |command| table::resolve_in(command, args))
    }

    /// Finds a command or subcommand by its full name: `get`, `client|id`.
    pub(crate) fn find_full(&self, name: &[u8]) -> Option<&CommandSpec> {
        match name.iter().position(|&byte| byte == b'|') {
            None => self.find(name),
            Some(bar) => table::subcommand(self.find(&name[..bar])?, &name[bar + 1..]),
        }
    }

    /// Returns the top-level commands.
    pub(crate) fn commands(&self) -> &[CommandSpec] {
        &self.commands
    }

    /// Iterates over commands and subcommands.
    pub(crate) fn all(&self) -> impl Iterator<Item = &CommandSpec> {
        self.commands.iter().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands))
    }

    fn find(&self, name: &[u8]) -> Option<&CommandSpec> {
        self.positions.get(name).map(|position| &self.commands[position])
    }
}
