//! The commands that a server offers: the rows of the table, completed and extended by the server's own.

use std::sync::{LazyLock, OnceLock};

use super::name_map::NameMap;
use super::table::{self, CommandId, CommandRow, CommandSpec, Misplaced, Unresolved};
use super::{Args, docs};

/// Top-level commands, each with all of its subcommands.
#[derive(Debug)]
pub struct Catalog {
    commands: &'static [CommandRow],
    by_name: NameMap<&'static CommandRow>,
    /// These two are found without hashing.
    get: &'static CommandRow,
    set: &'static CommandRow,
    /// See [`Catalog::spec`]. A node never fills it.
    specs_without_id: OnceLock<NameMap<&'static CommandSpec>>,
}

/// The row of a request whose number of arguments is legal.
pub type Resolved = Result<&'static CommandRow, Unresolved>;

/// The table alone.
pub(super) static BASE: LazyLock<Catalog> = LazyLock::new(|| Catalog::new([]));

impl Catalog {
    /// Merges `rows` into the table. One from [`table::public`] replaces its original, and one named `container|verb` joins
    /// that container.
    ///
    /// Leaks the merged rows, so build a catalog once, in a static.
    ///
    /// # Panics
    /// If the name of a new row is taken, or its container is missing.
    pub fn new(rows: impl IntoIterator<Item = &'static CommandRow>) -> Self {
        let with_id = |row: &CommandRow| CommandRow { id: CommandId::named(row.name), ..*row };
        let mut all: Vec<(CommandRow, Vec<CommandRow>)> =
            table::rows().map(|row| (with_id(row), row.subcommands.iter().map(with_id).collect())).collect();
        for row in rows {
            let Some((command, subcommands)) = all.iter_mut().find(|(command, _)| command.name == row.container())
            else {
                assert_eq!(row.name, row.container(), "a container is registered before its subcommands");
                all.push((*row, Vec::new()));
                continue;
            };
            if let Some(known) = subcommands.iter_mut().chain([command]).find(|known| known.name == row.name) {
                assert!(row.id.is_some(), "{} is registered twice", row.name);
                *known = *row;
            } else {
                subcommands.insert(subcommands.partition_point(|other| other.name < row.name), *row);
            }
        }
        let merged = all.iter_mut().flat_map(|(command, subcommands)| std::iter::once(command).chain(subcommands));
        merged.zip(0..).for_each(|(row, index)| row.index = index);
        let commands: &[CommandRow] =
            all.into_iter().map(|(row, children)| nest(row, children)).collect::<Vec<_>>().leak();
        let by_name: NameMap<_> = commands.iter().map(|row| (row.name, row)).collect();
        let [get, set] = [b"get", b"set"].map(|name| by_name.get(name).expect("the table has it"));
        Self { commands, by_name, get, set, specs_without_id: OnceLock::new() }
    }

    /// [Resolves](Catalog::resolve) what a client or script has sent, and refuses a write that would take an option for data.
    /// Behind the `DO` of `REQUEST.RUN`, such words are meant as data.
    #[inline]
    pub fn resolve_request(&self, args: Args<'_>) -> Resolved {
        match self.resolve(args) {
            Ok(row) | Err(Unresolved::Arity(row)) if let Some(misplaced) = Misplaced::find(row, args) => {
                Err(Unresolved::Misplaced(misplaced))
            }
            resolved => resolved,
        }
    }

    /// Finds the row of a command, which is not empty, and checks its number of arguments.
    #[inline]
    pub fn resolve(&self, args: Args<'_>) -> Resolved {
        let command = match args.first().expect("an empty request is not looked up") {
            b"GET" | b"get" => self.get,
            b"SET" | b"set" => self.set,
            name => self.find(name).ok_or_else(|| Unresolved::Name(table::explain(name)))?,
        };
        let row = if command.subcommands.is_empty() || args.len() == 1 {
            command
        } else {
            command.subcommand(&args[1]).ok_or(Unresolved::Subcommand(command))?
        };
        if row.accepts(args.len()) { Ok(row) } else { Err(Unresolved::Arity(row)) }
    }

    /// Finds a top-level command, ignoring case.
    #[inline]
    pub(crate) fn find(&self, name: &[u8]) -> Option<&'static CommandRow> {
        self.by_name.get(name)
    }

    /// Finds a command or subcommand by its full name: `get`, `client|id`.
    pub fn find_full(&self, name: &[u8]) -> Option<&'static CommandRow> {
        match name.iter().position(|&byte| byte == b'|') {
            None => self.find(name),
            Some(bar) => self.find(&name[..bar])?.subcommand(&name[bar + 1..]),
        }
    }

    /// Returns the top-level commands.
    pub(crate) fn commands(&self) -> &'static [CommandRow] {
        self.commands
    }

    /// Iterates over commands and subcommands.
    pub fn all(&self) -> impl Iterator<Item = &'static CommandRow> + use<> {
        self.commands.iter().flat_map(|row| std::iter::once(row).chain(row.subcommands))
    }

    /// Describes one of its rows, for the public functions that return a [`CommandSpec`].
    #[doc(hidden)]
    pub fn spec(&self, row: &CommandRow) -> &'static CommandSpec {
        if let Some(id) = row.id {
            return id.spec();
        }
        let specs = self.specs_without_id.get_or_init(|| {
            let specs: Vec<CommandSpec> = self.all().filter(|row| row.id.is_none()).map(CommandSpec::of).collect();
            specs.leak().iter().map(|spec| (spec.name, spec)).collect()
        });
        specs.get(row.name.as_bytes()).expect("the row is from this catalog")
    }
}

/// Returns `command` with its subcommands, which inherit its properties. The session answers `HELP`.
fn nest(command: CommandRow, mut subcommands: Vec<CommandRow>) -> CommandRow {
    for row in &mut subcommands {
        row.properties |= command.properties;
        if row.verb() == "help" {
            row.answer = Some(docs::help);
        }
    }
    command.subcommands(subcommands.leak())
}
