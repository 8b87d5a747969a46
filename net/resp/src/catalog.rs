//! The commands that a server offers: the rows of the table, completed and extended by the server's own.

use std::collections::HashSet;
use std::sync::LazyLock;

use super::name_map::NameMap;
use super::table::{self, CommandRow, Misplaced, Reject};
use super::{Args, docs};

/// Top-level commands, each with all of its subcommands.
#[derive(Debug)]
pub struct Catalog {
    commands: &'static [CommandRow],
    by_name: NameMap<&'static CommandRow>,
    /// These two are found without hashing.
    get: &'static CommandRow,
    set: &'static CommandRow,
}

/// The row of a request whose number of arguments is legal.
pub type Resolved = Result<&'static CommandRow, Reject>;

/// The table alone.
pub static BASE: LazyLock<Catalog> = LazyLock::new(|| Catalog::new([]));

impl Catalog {
    /// Merges `rows` into the table. One from [`table::public`] replaces its original, and one named `container|verb` joins
    /// that container.
    ///
    /// Leaks the merged rows, so build a catalog once, in a static.
    ///
    /// # Panics
    /// If a name is given twice, the table has the name of a new row, or a container is missing.
    pub fn new(rows: impl IntoIterator<Item = &'static CommandRow>) -> Self {
        let mut all: Vec<(CommandRow, Vec<CommandRow>)> =
            table::rows().map(|row| (*row, row.subcommands.to_vec())).collect();
        let mut names = HashSet::new();
        for row in rows {
            assert!(names.insert(row.name), "{} is registered twice", row.name);
            let Some((command, subcommands)) = all.iter_mut().find(|(command, _)| command.name == row.container())
            else {
                assert_eq!(row.name, row.container(), "a container is registered before its subcommands");
                all.push((*row, Vec::new()));
                continue;
            };
            if let Some(known) = subcommands.iter_mut().chain([command]).find(|known| known.name == row.name) {
                assert_eq!(known.summary, row.summary, "the table already has {}", row.name);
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
        Self { commands, by_name, get, set }
    }

    /// [Resolves](Catalog::resolve) what a client or script has sent, and refuses a write that would take an option for data.
    /// Behind the `DO` of `REQUEST.RUN`, such words are meant as data.
    #[inline]
    pub fn resolve_request(&self, args: Args<'_>) -> Resolved {
        match self.resolve(args) {
            Ok(row) | Err(Reject::Arity(row)) if let Some(misplaced) = Misplaced::find(row, args) => {
                Err(Reject::Misplaced(misplaced))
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
            name => self.find(name).ok_or_else(|| table::explain(name))?,
        };
        let row = if command.subcommands.is_empty() || args.len() == 1 {
            command
        } else {
            command.subcommand(&args[1]).ok_or(Reject::UnknownSubcommand(command))?
        };
        if row.accepts(args.len()) { Ok(row) } else { Err(Reject::Arity(row)) }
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

#[cfg(test)]
mod tests {
    use super::table::Group;
    use super::*;

    #[test]
    #[should_panic(expected = "novel is registered twice")]
    fn a_new_row_cannot_be_listed_twice() {
        static ROW: CommandRow = CommandRow::new("novel", 1, Group::Generic);
        Catalog::new([&ROW, &ROW]);
    }

    #[test]
    #[should_panic(expected = "get is registered twice")]
    fn a_row_of_the_table_cannot_be_replaced_twice() {
        static ROW: CommandRow = table::public("get");
        Catalog::new([&ROW, &ROW]);
    }

    #[test]
    #[should_panic(expected = "the table already has get")]
    fn a_new_row_cannot_take_a_name_of_the_table() {
        static ROW: CommandRow = CommandRow::new("get", 2, Group::String);
        Catalog::new([&ROW]);
    }
}
