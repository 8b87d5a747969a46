//! Answers `COMMAND` and its subcommands, and the `HELP` of every container, from the command table.
//!
//! Clients are strict about these replies: redis-cli exits on a wrong type, and some libraries accept a `COMMAND` entry
//! only with at most seven or exactly ten elements. So entries have ten elements. Names, summary, since, group and tips
//! are bulk strings; flags are a set of simple strings; arguments are an array; and subcommands in `DOCS` are a map.
//!
//! Unlike in Redis, key specifications and subcommands are arrays rather than sets, because several clients require set
//! members to be hashable.
//!
//! # Bounds
//! The whole of `COMMAND DOCS` is some 150 KiB, written straight into the send buffer.
//!
//! # Source
//! The reply schemas of the public commands; element order as Redis 7 writes it.

use super::catalog::Catalog;
use super::session::Call;
use super::table::{Argument, ArgumentKind, Categories, CommandRow, KeyFlags, KeySearch, Reject};
use super::{Args, Encoder, ReplyBuffer, glob};

impl Catalog {
    /// Answers `COMMAND`.
    pub(super) fn write_all<B: ReplyBuffer + ?Sized>(&self, out: &mut Encoder<'_, B>) {
        let commands = self.commands().iter();
        out.array(commands.len());
        commands.for_each(|row| write_entry(row, out));
    }

    /// Answers `COMMAND COUNT`.
    pub(super) fn write_count<B: ReplyBuffer + ?Sized>(&self, out: &mut Encoder<'_, B>) {
        out.count(self.commands().len() as u64);
    }

    /// Answers `COMMAND INFO [name ...]`, with null for an unknown name.
    pub(super) fn write_info<B: ReplyBuffer + ?Sized>(&self, args: Args<'_>, out: &mut Encoder<'_, B>) {
        let names = args.skip(2);
        if names.is_empty() {
            return self.write_all(out);
        }
        out.array(names.len());
        for name in names.iter() {
            match self.find_full(name) {
                Some(row) => write_entry(row, out),
                None => out.null(),
            }
        }
    }

    /// Answers `COMMAND DOCS [name ...]`, without the unknown names.
    pub(super) fn write_docs<B: ReplyBuffer + ?Sized>(&self, args: Args<'_>, out: &mut Encoder<'_, B>) {
        let names = args.skip(2);
        if names.is_empty() {
            let commands = self.commands().iter();
            out.map(commands.len());
            commands.for_each(|row| write_documented(row, out));
        } else {
            out.map(names.iter().filter_map(|name| self.find_full(name)).count());
            names.iter().filter_map(|name| self.find_full(name)).for_each(|row| write_documented(row, out));
        }
    }

    /// Answers `COMMAND LIST [FILTERBY MODULE name | ACLCAT category | PATTERN pattern]`, with subcommands.
    pub(super) fn write_list<B: ReplyBuffer + ?Sized>(&self, args: Args<'_>, out: &mut Encoder<'_, B>) {
        let Some(filter) = Filter::read(args.skip(2)) else {
            return out.error("ERR syntax error");
        };
        let names = || self.all().filter(|row| filter.keeps(row));
        out.array(names().count());
        names().for_each(|row| out.text(row.name));
    }

    /// Answers `COMMAND GETKEYS command [arg ...]`.
    pub(super) fn write_keys<B: ReplyBuffer + ?Sized>(&self, args: Args<'_>, out: &mut Encoder<'_, B>) {
        let request = args.skip(2);
        let row = match self.resolve(request) {
            Ok(row) => row,
            Err(Reject::Arity(_)) => return out.error("ERR Invalid number of arguments specified for command"),
            Err(_) => return out.error("ERR Invalid command specified"),
        };
        let has_keys = row.key_searches().any(|search| !search.flags().contains(KeyFlags::NOT_KEY));
        if !has_keys {
            return out.error("ERR The command has no key arguments");
        }
        let count = row.keys(request).count();
        // Only a script may have no keys.
        if count == 0 && !row.categories.contains(Categories::SCRIPTING) {
            return out.error("ERR Invalid arguments specified for command");
        }
        out.array(count);
        row.keys(request).for_each(|(_, key)| out.bulk(key));
    }
}

/// Answers the `HELP` of any container.
pub(super) fn help(Call { session, row, out, .. }: Call<'_, '_>) {
    let container = session.catalog().find(row.container().as_bytes()).expect("a subcommand has a container");
    let name = container.name.to_ascii_uppercase();
    out.array(1 + 2 * container.subcommands.len());
    out.simple(&format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    for row in container.subcommands {
        out.simple(row.syntax().to_string().trim_start_matches(name.as_str()).trim_start());
        out.simple(&format!("    {}", row.summary));
    }
}

/// One entry of `COMMAND`: ten elements.
fn write_entry<B: ReplyBuffer + ?Sized>(row: &CommandRow, out: &mut Encoder<'_, B>) {
    out.array(10);
    out.text(row.name);
    out.integer(i64::from(row.arity));
    out.set(row.flags.len());
    row.flags.names().for_each(|name| out.simple(name));
    match row.keys {
        Some(keys) => {
            out.integer(i64::from(keys.first));
            out.integer(keys.last_published());
            out.integer(i64::from(keys.step));
        }
        None => (0..3).for_each(|_| out.integer(0)),
    }
    out.set(row.categories.len());
    row.categories.names().for_each(|name| out.simple_parts("@", name));
    out.set(row.tips.len());
    row.tips.iter().for_each(|tip| out.text(tip));
    out.array(row.key_searches().count());
    row.key_searches().for_each(|search| write_key_spec(search, out));
    out.array(row.subcommands.len());
    row.subcommands.iter().for_each(|child| write_entry(child, out));
}

fn write_key_spec<B: ReplyBuffer + ?Sized>(search: KeySearch, out: &mut Encoder<'_, B>) {
    out.map(3);
    out.text("flags");
    out.set(search.flags().len());
    search.flags().names().for_each(|name| out.simple(name));
    let (index, (kind, fields)) = match search {
        KeySearch::Range(keys) => (keys.first, range(keys.last.into(), keys.step.into(), 0)),
        KeySearch::Counted(at, _) => (at, ("keynum", [("keynumidx", 0), ("firstkey", 1), ("keystep", 1)])),
        KeySearch::Streams(from, _) => (from, range(-1, 1, 2)),
    };
    if let KeySearch::Streams(..) = search {
        write_search_head(("begin_search", "keyword"), 2, out);
        ["keyword", "STREAMS", "startfrom"].into_iter().for_each(|text| out.text(text));
    } else {
        write_search_head(("begin_search", "index"), 1, out);
        out.text("index");
    }
    out.integer(index.into());
    write_search_head(("find_keys", kind), fields.len(), out);
    for (name, number) in fields {
        out.text(name);
        out.integer(number);
    }
}

fn range(last: i64, step: i64, limit: i64) -> (&'static str, [(&'static str, i64); 3]) {
    ("range", [("lastkey", last), ("keystep", step), ("limit", limit)])
}

/// Begins one step of a key specification; `field_count` pairs follow.
fn write_search_head<B: ReplyBuffer + ?Sized>(
    (step, kind): (&str, &str),
    field_count: usize,
    out: &mut Encoder<'_, B>,
) {
    out.text(step);
    out.map(2);
    ["type", kind, "spec"].into_iter().for_each(|text| out.text(text));
    out.map(field_count);
}

/// Writes one pair of `COMMAND DOCS`: the name and its documentation.
fn write_documented<B: ReplyBuffer + ?Sized>(row: &CommandRow, out: &mut Encoder<'_, B>) {
    out.text(row.name);
    let optional = [!row.arguments.is_empty(), !row.subcommands.is_empty()].iter().filter(|&&given| given).count();
    out.map(4 + optional + if row.deprecated.is_some() { 3 } else { 0 });
    out.text("summary");
    out.text(row.summary);
    out.text("since");
    out.text(row.since);
    out.text("group");
    out.text(row.group.name());
    out.text("complexity");
    out.text(row.complexity);
    if let Some(deprecated) = row.deprecated {
        out.text("doc_flags");
        out.set(1);
        out.simple("deprecated");
        out.text("deprecated_since");
        out.text(deprecated.since);
        out.text("replaced_by");
        out.text(deprecated.replaced_by);
    }
    if !row.arguments.is_empty() {
        out.text("arguments");
        write_arguments(row.arguments, out);
    }
    if !row.subcommands.is_empty() {
        out.text("subcommands");
        out.map(row.subcommands.len());
        row.subcommands.iter().for_each(|child| write_documented(child, out));
    }
}

fn write_arguments<B: ReplyBuffer + ?Sized>(arguments: &[Argument], out: &mut Encoder<'_, B>) {
    out.array(arguments.len());
    arguments.iter().for_each(|argument| write_argument(argument, out));
}

fn write_argument<B: ReplyBuffer + ?Sized>(argument: &Argument, out: &mut Encoder<'_, B>) {
    let flags = [
        (argument.is_optional, "optional"),
        (argument.is_multiple, "multiple"),
        (argument.is_multiple_token, "multiple_token"),
    ];
    let flags = || flags.iter().filter(|(is_set, _)| *is_set).map(|&(_, name)| name);
    let key_spec = match argument.kind {
        ArgumentKind::Key(index) => Some(index),
        _ => None,
    };
    let is_group = !argument.arguments.is_empty();
    let optional = [
        !is_group,
        key_spec.is_some(),
        argument.token.is_some(),
        argument.since.is_some(),
        flags().next().is_some(),
        is_group,
    ];
    out.map(2 + optional.iter().filter(|&&given| given).count());
    out.text("name");
    out.text(argument.name);
    out.text("type");
    out.text(argument.kind.name());
    if !is_group {
        out.text("display_text");
        out.text(argument.name);
    }
    if let Some(index) = key_spec {
        out.text("key_spec_index");
        out.integer(i64::from(index));
    }
    if let Some(token) = argument.token {
        out.text("token");
        out.text(token);
    }
    if let Some(since) = argument.since {
        out.text("since");
        out.text(since);
    }
    if flags().next().is_some() {
        out.text("flags");
        out.set(flags().count());
        flags().for_each(|name| out.simple(name));
    }
    if is_group {
        out.text("arguments");
        write_arguments(argument.arguments, out);
    }
}

/// Which names `COMMAND LIST` returns.
#[derive(Clone, Copy)]
enum Filter<'a> {
    All,
    /// Nothing: there are no modules, or there is no such category.
    Nothing,
    Category(Categories),
    Pattern(&'a [u8]),
}

impl<'a> Filter<'a> {
    /// `None`: a syntax error.
    fn read(options: Args<'a>) -> Option<Self> {
        if options.is_empty() {
            return Some(Self::All);
        }
        if options.len() != 3 || !options[0].eq_ignore_ascii_case(b"FILTERBY") {
            return None;
        }
        let value = options.get(2)?;
        match options.get(1)?.to_ascii_uppercase().as_slice() {
            b"MODULE" => Some(Self::Nothing),
            b"ACLCAT" => Some(Categories::named(value).map_or(Self::Nothing, Self::Category)),
            b"PATTERN" => Some(Self::Pattern(value)),
            _ => None,
        }
    }

    fn keeps(self, row: &CommandRow) -> bool {
        match self {
            Self::All => true,
            Self::Nothing => false,
            Self::Category(category) => row.categories.contains(category),
            Self::Pattern(pattern) => glob::matches(pattern, row.name.as_bytes()),
        }
    }
}
