//! `LOG READ`: pages through the committed entries of this node's replica of a group.
//!
//! Commands are shown as client commands, so that the log can be replayed elsewhere. Entries without a client
//! equivalent (a new epoch, a clock tick, an expiry, the flush of one group) are shown by kind. Command arguments count
//! in milliseconds, so exact times to live are separate fields.
//!
//! # Time and units
//! `time_ns` and `ends_at_ns` are on the group's own clock, including the downtime that keys count; `ttl_ns` counts
//! from `time_ns`. Times in command arguments and `until_ns` count from the Unix epoch.
//!
//! # Bounds
//! A page has at most `COUNT_MAX` entries and about `PAGE_BYTES_MAX` bytes, but always has space for one entry.

use quorate_resp::Args;

use core::ops::ControlFlow;

use quorate_engine::entry::{Entry, EntryHeader, EntryKind};
use quorate_engine::ids::LogIndex;
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::application::ApplicationId;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::extension::{evaluation, eviction};
use quorate_engine::machine::proposed::ACCEPTED;
use quorate_engine::machine::scope::Scope;
use quorate_engine::router::Task;

use crate::cpu::commands::log_args;
use crate::cpu::origin::Shard;
use crate::cpu::subscriptions::core_events::{SYNTAX, number};

const COUNT_DEFAULT: u64 = 100;
const COUNT_MAX: u64 = 4096;
/// Well below what a CPU takes on for one reply, and not too long for its turn.
const PAGE_BYTES_MAX: usize = 256 << 10;

/// What is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Page {
    from: LogIndex,
    count: u64,
}

/// Parses `LOG READ group FROM index [COUNT count]` into a query for the CPU that owns the group.
pub(crate) fn query(args: Args<'_>) -> Result<Vec<u8>, String> {
    Page::read(args).map(Page::encode)
}

/// Answers such a query.
pub(crate) fn read(shard: &Shard, task: &Task<'_>, answer: &mut Vec<u8>) {
    let (group, page, engine) = (task.group, Page::decode(task.bytes), shard.engine());
    if !shard.holds(group) && engine.successors_of(group).is_none() {
        let text = format!("ERR this node holds no replica of group {group}");
        return AnswerSink::into(answer).error(&text);
    }
    let (mut count, mut bytes, mut written) = (0, 0, Vec::new());
    let (mut epoch, mut downtime_ns) = (None, 0);
    let read = engine.read_log(group, page.from, |entry| {
        if count == page.count || (count > 0 && bytes + entry.body().len() > PAGE_BYTES_MAX) {
            return ControlFlow::Break(());
        }
        (count, bytes) = (count + 1, bytes + entry.body().len());
        let is_tick = Command::decode(entry.body()).is_ok_and(|command| command.op == Op::Tick);
        if epoch.replace(entry.id().epoch) != Some(entry.id().epoch) || is_tick {
            downtime_ns = engine.downtime_ns_at(group, entry.id().index);
        }
        write_entry(entry, downtime_ns, &mut AnswerSink::into(&mut written));
        ControlFlow::Continue(())
    });
    match read {
        Err(error) => AnswerSink::into(answer).error(&format!("ERR {error}")),
        Ok(commit) => {
            let sink = &mut AnswerSink::into(answer);
            sink.map(3);
            field(sink, "commit", commit.0);
            field(sink, "next", page.from.0 + count);
            sink.bulk(b"entries");
            sink.array(usize::try_from(count).expect("at most COUNT_MAX"));
            answer.append(&mut written);
        }
    }
}

impl Page {
    fn read(args: Args<'_>) -> Result<Self, String> {
        let mut page = Self { from: LogIndex(0), count: COUNT_DEFAULT };
        let mut words = args.iter().skip(3);
        while let Some(word) = words.next() {
            let value = words.next().ok_or(SYNTAX.to_owned()).and_then(number)?;
            match word.to_ascii_lowercase().as_slice() {
                b"from" => page.from = LogIndex(value),
                b"count" => page.count = value.min(COUNT_MAX),
                _ => return Err(SYNTAX.to_owned()),
            }
        }
        match page.from {
            LogIndex(0) => Err("ERR expected FROM and an index; the first entry of a log is 1".to_owned()),
            // The index of the next page must not overflow.
            LogIndex(from) if from > u64::MAX - COUNT_MAX => Err("ERR there is no such index".to_owned()),
            _ => Ok(page),
        }
    }

    /// Writes it as a command, which is what CPUs pass to each other.
    fn encode(self) -> Vec<u8> {
        let number = |value: u64| i64::from_le_bytes(value.to_le_bytes());
        let mut question = Vec::new();
        Command { number: number(self.from.0), time: number(self.count), ..Command::new(Op::Count, b"") }
            .encode_into(&mut question);
        question
    }

    fn decode(question: &[u8]) -> Self {
        let command = Command::decode(question).expect("made by this node");
        let number = |value: i64| u64::from_le_bytes(value.to_le_bytes());
        Self { from: LogIndex(number(command.number)), count: number(command.time) }
    }
}

fn write_entry(entry: &Entry<'_>, downtime_ns: u64, sink: &mut AnswerSink<'_>) {
    let command = match entry.kind() {
        EntryKind::View => None,
        EntryKind::Command => Some(Command::decode(entry.body()).expect("entries hold checked commands")),
    };
    let entry = &EntryHeader { time: entry.time().after(downtime_ns), ..entry.header() };
    let Some(command) = command else {
        return write_fields(entry, "view", 0, sink);
    };
    let command = match command.op {
        Op::Tick => return write_fields(entry, "tick", 0, sink),
        // A write to sync keys is shown where it takes effect.
        Op::Propose => return write_fields(entry, "sink_proposed", 0, sink),
        Op::Settle if !command.flags.has(ACCEPTED) => return write_fields(entry, "sink_refused", 0, sink),
        Op::Settle => Command::decode(command.value).expect("entries hold checked commands"),
        _ => command,
    };
    let brought = if command.op == Op::Carry { Carried::read(&command) } else { None };
    let (carried, command) = brought.unwrap_or((Carried::default(), command));
    let brought = usize::from(carried.fence.is_some()) + usize::from(carried.request.is_some());
    if command.is_transaction() || evaluation::is_effects(&command) {
        write_transaction(entry, &command, brought, sink);
        return write_carried(&carried, sink);
    }
    if eviction::is_eviction(&command) && command.is_internal() {
        write_fields(entry, "evicted", 1, sink);
        sink.bulk(b"key");
        return sink.bulk(command.key);
    }
    let args = log_args(&command);
    if command.is_extension() && args.is_none() {
        return write_internal(entry, command.key, &command, sink);
    }
    match args {
        Some(words) => {
            let command = command.nested().next().filter(|_| !command.defers()).unwrap_or(command);
            let has_end = command.flags.has(Flags::TTL);
            write_fields(entry, "command", brought + if has_end { 3 } else { 1 }, sink);
            sink.bulk(b"command");
            sink.array(words.len());
            words.iter().for_each(|word| sink.bulk(word));
            if has_end {
                sink.bulk(b"ttl_ns");
                sink.int(command.time);
                sink.bulk(b"until_ns");
                sink.int(command.number);
            }
            write_carried(&carried, sink);
        }
        None if command.is_internal() => {
            write_fields(entry, end_of(&command), 2, sink);
            sink.bulk(b"key");
            sink.bulk(command.key);
            sink.bulk(b"ends_at_ns");
            // The deadline of a key includes it already.
            sink.int(command.time.saturating_add_unsigned(if command.op == Op::Expired { 0 } else { downtime_ns }));
        }
        // Flushes one group, whereas a client can only flush all.
        None => write_fields(entry, "flush", 0, sink),
    }
}

/// Writes an entry that the leader appended for a module, with the write that it executes, if any.
fn write_internal(entry: &EntryHeader, key: &[u8], extension: &Command<'_>, sink: &mut AnswerSink<'_>) {
    let write = extension.nested().next().and_then(|write| log_args(&write)).unwrap_or_default();
    write_fields(entry, "internal", 2, sink);
    sink.bulk(b"key");
    sink.bulk(key);
    sink.bulk(b"write");
    sink.array(write.len());
    write.iter().for_each(|word| sink.bulk(word));
}

/// Writes the entry of a transaction, or of a script's effects; `more` fields follow. Answers cannot nest deeper, so the
/// arguments of all writes form one list, and `lengths` says where to split it.
fn write_transaction(entry: &EntryHeader, transaction: &Command<'_>, more: usize, sink: &mut AnswerSink<'_>) {
    if transaction.is_aborted() {
        return write_fields(entry, "transaction_aborted", more, sink);
    }
    let writes: Vec<_> = transaction.nested().filter_map(|command| log_args(&command)).collect();
    write_fields(entry, "transaction", more + 2, sink);
    sink.bulk(b"commands");
    sink.array(writes.iter().map(Vec::len).sum());
    writes.iter().flatten().for_each(|word| sink.bulk(word));
    sink.bulk(b"lengths");
    sink.array(writes.len());
    writes.iter().for_each(|words| sink.count(words.len()));
}

/// Returns the kind of an expiry entry.
fn end_of(command: &Command<'_>) -> &'static str {
    match command.op {
        Op::Lease => "lease_expired",
        Op::Pending => "request_expired",
        Op::RequestForget => "answers_forgotten",
        _ => "expired",
    }
}

fn write_carried(carried: &Carried<'_>, sink: &mut AnswerSink<'_>) {
    if let Some(fence) = carried.fence {
        sink.bulk(b"fence");
        sink.bulk(fence.to_string().as_bytes());
    }
    if let Some(id) = carried.request {
        sink.bulk(b"request");
        let (_, id) = Scope::split(id);
        sink.bulk(ApplicationId::decode(id).map_or(id, |id| id.id()));
    }
}

/// Writes the head of an entry's map, and what all entries have; `more` fields follow.
fn write_fields(entry: &EntryHeader, kind: &str, more: usize, sink: &mut AnswerSink<'_>) {
    sink.map(4 + more);
    field(sink, "index", entry.id.index.0);
    field(sink, "epoch", entry.id.epoch.0);
    field(sink, "time_ns", entry.time.0);
    sink.bulk(b"kind");
    sink.bulk(kind.as_bytes());
}

fn field(sink: &mut AnswerSink<'_>, name: &str, value: u64) {
    sink.bulk(name.as_bytes());
    sink.int(i64::try_from(value).unwrap_or(i64::MAX));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_travels_between_cpus() {
        let page = Page { from: LogIndex(u64::MAX - COUNT_MAX), count: 7 };
        assert_eq!(Page::decode(&page.encode()), page);
    }
}
