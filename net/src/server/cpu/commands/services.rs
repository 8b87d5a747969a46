//! The families of commands that a node answers without planning them, and dispatches by their ids.

use super::{Checked, Family};
use crate::protocol::resp::{Args, CommandId, CommandSpec, table};
use crate::server::access::Denial;
use crate::server::access::needs::{Check, Need, READ_ALL, Right};
use crate::server::cpu::subscriptions::streams::is_change_stream;
use crate::server::metrics::{Labels, Page, Scrape, whole};

pub(crate) struct Server;

impl Family for Server {
    fn specs(&self) -> &'static [CommandSpec] {
        table::server::COMMANDS
    }
}

pub(crate) struct Connection;

impl Family for Connection {
    fn specs(&self) -> &'static [CommandSpec] {
        table::connection::COMMANDS
    }

    fn needs(&self, name: &str, args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
        if name == "client|tracking" { of_tracking(args, check).map(|()| Checked::Fully) } else { Ok(Checked::Partly) }
    }
}

pub(crate) struct ChangeStreams;

impl Family for ChangeStreams {
    fn specs(&self) -> &'static [CommandSpec] {
        table::streams::COMMANDS
    }

    fn needs(&self, name: &str, args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
        let spec = if name == "xrange" { CommandId::Xrange } else { CommandId::Xread }.spec();
        let mut names = spec.keys(args).map(|(_, name)| name).filter(|name| is_change_stream(name));
        // Other streams are keys, which the planned command names.
        names.try_for_each(|name| check(of_stream(name))).map(|()| Checked::Partly)
    }
}

pub(crate) struct PubSub;

impl Family for PubSub {
    fn specs(&self) -> &'static [CommandSpec] {
        table::pubsub::COMMANDS
    }

    fn needs(&self, name: &str, args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
        match name {
            "subscribe" | "ssubscribe" => args.iter().skip(1).try_for_each(|channel| check(Need::Channel(channel))),
            "psubscribe" => args.iter().skip(1).try_for_each(|pattern| check(Need::ChannelPattern(pattern))),
            "publish" | "spublish" => check(Need::Channel(&args[1])),
            _ => return Ok(Checked::Partly),
        }?;
        Ok(Checked::Fully)
    }
}

pub(crate) struct Cluster;

impl Family for Cluster {
    fn specs(&self) -> &'static [CommandSpec] {
        table::ours::COMMANDS
    }

    fn needs(&self, name: &str, args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
        match name {
            "coherence|check" => check(Need::Key(&args[2], Right::Read)),
            "core.get" => check(Need::Key(&args[1], Right::Read)),
            "core.set" | "core.del" => check(Need::Key(&args[1], Right::Write)),
            "core.watch" => check(Need::Prefix(&args[1], Right::Read)),
            "log|read" => check(READ_ALL),
            _ => return Ok(Checked::Partly),
        }?;
        Ok(Checked::Fully)
    }
}

pub(crate) struct Sink;

impl Family for Sink {
    fn specs(&self) -> &'static [CommandSpec] {
        table::sink::COMMANDS
    }

    fn needs(&self, name: &str, _args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
        match name {
            "sink|load" | "sink|overwrite" => check(Need::Prefix(b"", Right::Write)).map(|()| Checked::Fully),
            _ => Ok(Checked::Partly),
        }
    }

    fn metrics(&self, scrape: &Scrape<'_>, page: &mut Page) {
        let Some(sink_queue) = &scrape.shared.sink_queue else { return };
        let (board, groups) = (sink_queue.board(), sink_queue.progress());
        let waiting = groups.iter().map(|group| group.waiting as u64).sum();
        page.one("sink_queue_entries", "Keys that the database has still to get from this node", whole(waiting));
        let is_stuck = f64::from(u8::from(sink_queue.is_stuck()));
        page.one("sink_stuck", "Whether nothing can be written to the database: it fails, or that is paused", is_stuck);
        for (name, help, count) in [
            ("sink_transactions", "Transactions of this node that the database has committed", board.transactions),
            ("sink_rows", "Rows written in them", board.rows),
            ("sink_errors", "Attempts that have failed", board.failures),
            ("sink_refused_rows", "Rows that the database does not take", board.refused_count),
        ] {
            page.counter(name, help, [(Labels::new(), whole(count))]);
        }
    }
}

/// `log:GROUP[:PREFIX]`.
fn of_stream(name: &[u8]) -> Need<'_> {
    Need::Prefix(name.splitn(3, |byte| *byte == b':').nth(2).unwrap_or_default(), Right::Read)
}

/// With `BCAST` the names of keys are sent that the client has not read.
fn of_tracking(args: Args<'_>, check: Check<'_>) -> Result<(), Denial> {
    let (mut rest, mut is_broadcast, mut prefixes) = (args.iter().skip(3), false, Vec::new());
    while let Some(word) = rest.next() {
        match word.to_ascii_lowercase().as_slice() {
            b"bcast" => is_broadcast = true,
            b"prefix" => prefixes.extend(rest.next()),
            _ => {}
        }
    }
    if is_broadcast && prefixes.is_empty() {
        prefixes.push(b"");
    }
    prefixes.into_iter().try_for_each(|prefix| check(Need::Prefix(prefix, Right::Read)))
}
